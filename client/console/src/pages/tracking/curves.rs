//! The metrics of runs by step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maud::{Markup, html};
use weft_dataops::tracking::{Run, Tracking};

use super::run_name;
use crate::error::Result;
use crate::params::Params;
use crate::plot::{Curve, Scale, downsample, plot};

const MAX_PLOTS: usize = 24;

/// One plot for each metric that has several points in one of the runs.
pub(super) async fn render(tracking: &Tracking, runs: &[Arc<Run>], params: &Params) -> Result<Markup> {
    let wanted = params.get("metric");
    let scale = if params.get("scale") == "log" { Scale::Log } else { Scale::Linear };
    let keys: BTreeSet<&str> = runs.iter().flat_map(|run| run.metrics.keys()).map(String::as_str).collect();
    let mut keys: Vec<&str> = keys.into_iter().filter(|key| key.contains(wanted)).collect();

    // Metrics that went beyond step 0 come first, and the machine's own come last.
    let has_steps = |key: &str| runs.iter().any(|run| run.metrics.get(key).is_some_and(|point| point.step != 0));
    keys.sort_by_cached_key(|key| (!has_steps(key), key.starts_with("system/")));
    let is_cut = keys.get(MAX_PLOTS).is_some_and(|key| has_steps(key));
    keys.truncate(MAX_PLOTS);

    let names: Vec<String> = runs.iter().map(|run| run_name(run)).collect();
    let mut plots = BTreeMap::<usize, Vec<Curve<'_>>>::new();
    for (nth, run) in runs.iter().enumerate() {
        for (place, history) in tracking.histories(run.id, &keys).await?.iter().enumerate() {
            let mut points: Vec<_> = history.iter().map(|point| (point.step as f64, point.value.0)).collect();
            points.sort_by(|a, b| a.0.total_cmp(&b.0));
            plots.entry(place).or_default().push(Curve { name: &names[nth], nth, points: downsample(points, scale) });
        }
    }
    plots.retain(|_, curves| curves.iter().any(|curve| curve.points.len() > 1));

    Ok(html! {
        @if !plots.is_empty() || !wanted.is_empty() || scale == Scale::Log {
            h2 #curves { "Curves" }
            form.row action="#curves" {
                (params.carry(&["metric", "scale"]))
                label { "Metrics that contain" input type="search" name="metric" value=(wanted); }
                label.check { input type="checkbox" name="scale" value="log" checked[scale == Scale::Log]; "Log scale" }
                button { "Draw" }
            }
            div.grid.plots { @for (place, curves) in plots { (plot(keys[place], "step", curves, scale)) } }
            @if is_cut { p.muted { "These are the first " (MAX_PLOTS) " metrics. Search for the others by name." } }
        }
    })
}
