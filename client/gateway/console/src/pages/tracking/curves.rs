//! The metrics of runs by step or by time.

use std::collections::BTreeSet;
use std::sync::Arc;

use maud::{Markup, html};
use weft_dataops::tracking::{Point, Run, Tracking};

use super::run_name;
use crate::axis::Scale;
use crate::error::Result;
use crate::params::Params;
use crate::plot::{Axes, Curve, downsample, plot, smooth};

const MAX_PLOTS: usize = 24;
const WEIGHTS: [&str; 4] = ["0", "0.6", "0.9", "0.99"];

/// How the user wants curves drawn.
struct Style {
    across: Across,
    scale: Scale,
    /// Of the smoothing.
    weight: &'static str,
}

#[derive(Clone, Copy, PartialEq)]
enum Across {
    Step,
    /// Since the start of the run.
    Seconds,
    /// For a metric that was logged without steps.
    Order,
}

/// One plot for each metric that has several points in one of the runs.
pub(super) async fn render(tracking: &Tracking, runs: &[Arc<Run>], params: &Params) -> Result<Markup> {
    let wanted = params.get("metric");
    let style = Style::of(params);
    let keys: BTreeSet<&str> = runs.iter().flat_map(|run| run.metrics.keys()).map(String::as_str).collect();
    let mut keys: Vec<&str> = keys.into_iter().filter(|key| key.contains(wanted)).collect();

    // Metrics that went beyond step 0 come first, and the machine's own come last.
    let has_steps = |key: &str| runs.iter().any(|run| run.metrics.get(key).is_some_and(|point| point.step != 0));
    keys.sort_by_cached_key(|key| (!has_steps(key), key.starts_with("system/")));
    let is_cut = keys.get(MAX_PLOTS).is_some_and(|key| has_steps(key));
    keys.truncate(MAX_PLOTS);

    let mut histories = Vec::new();
    for run in runs {
        histories.push(tracking.histories(run.id, &keys).await?);
    }

    let mut plots = Vec::new();
    for (place, key) in keys.iter().enumerate() {
        let of_key: Vec<&[Point]> = histories.iter().map(|of_run| of_run[place].as_slice()).collect();
        if of_key.iter().any(|history| history.len() > 1) {
            plots.push(style.plot(key, runs, &of_key));
        }
    }

    Ok(html! {
        @if !plots.is_empty() || !wanted.is_empty() {
            h2 #curves { "Curves" }
            (style.form(params))
            div.grid.plots { @for plot in plots { (plot) } }
            @if is_cut { p.muted { "These are the first " (MAX_PLOTS) " metrics. Search for the others by name." } }
        }
    })
}

impl Style {
    fn of(params: &Params) -> Style {
        Style {
            across: if params.get("by") == Across::Seconds.name() { Across::Seconds } else { Across::Step },
            scale: if params.get("scale") == "log" { Scale::Log } else { Scale::Linear },
            weight: WEIGHTS.into_iter().find(|weight| *weight == params.get("smooth")).unwrap_or(WEIGHTS[0]),
        }
    }

    fn form(&self, params: &Params) -> Markup {
        html! {
            form.row action="#curves" data-eager {
                (params.carry(&["metric", "by", "smooth", "scale"]))
                label { "Metrics that contain" input type="search" name="metric" value=(params.get("metric")); }
                label { "By" select name="by" {
                    @for each in [Across::Step, Across::Seconds] {
                        option selected[each == self.across] { (each.name()) }
                    }
                } }
                label { "Smoothing" select name="smooth" {
                    @for weight in WEIGHTS { option selected[weight == self.weight] { (weight) } }
                } }
                label.check {
                    input type="checkbox" name="scale" value="log" checked[self.scale == Scale::Log]; "Log scale"
                }
                button { "Draw" }
            }
        }
    }

    /// `histories` has one for each run.
    fn plot(&self, key: &str, runs: &[Arc<Run>], histories: &[&[Point]]) -> Markup {
        let has_steps = histories.iter().copied().flatten().any(|point| point.step != 0);
        let across = if self.across == Across::Step && !has_steps { Across::Order } else { self.across };
        let names: Vec<String> = runs.iter().map(|run| run_name(run)).collect();

        let mut curves = Vec::new();
        for (nth, (run, history)) in runs.iter().zip(histories).enumerate() {
            let Some(last) = run.metrics.get(key) else { continue };
            let mut points = across.points(run, history);
            smooth(&mut points, self.weight.parse().unwrap_or_default());

            curves.push(Curve { name: &names[nth], nth, points: downsample(points, self.scale), last: last.value.0 });
        }

        plot(key, &Axes { across: across.name(), horizontal: Scale::Linear, vertical: self.scale }, curves)
    }
}

impl Across {
    fn name(self) -> &'static str {
        match self {
            Across::Step => "step",
            Across::Seconds => "seconds",
            Across::Order => "point",
        }
    }

    fn points(self, run: &Run, history: &[Point]) -> Vec<(f64, f64)> {
        let mut sorted: Vec<&Point> = history.iter().collect();
        match self {
            Across::Step => sorted.sort_by_key(|point| (point.step, point.time_ms)),
            Across::Seconds | Across::Order => sorted.sort_by_key(|point| (point.time_ms, point.step)),
        }

        let place = |nth: usize, point: &Point| match self {
            Across::Step => point.step as f64,
            Across::Seconds => point.time_ms.saturating_sub(run.start_ms) as f64 / 1000.0,
            Across::Order => nth as f64,
        };
        sorted.into_iter().enumerate().map(|(nth, point)| (place(nth, point), point.value.0)).collect()
    }
}
