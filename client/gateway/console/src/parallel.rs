//! A parallel-coordinates plot, as inline SVG: one vertical axis for each dimension, and one line for each run.

use std::collections::BTreeSet;

use maud::{Markup, html};

use crate::axis::{Axis, Scale};
use crate::layout::number;
use crate::plot::color;

/// In pixels, as are the next five. The axes spread over this width, unless that would crowd them.
const USUAL_WIDTH: usize = 720;
const MIN_SPACING: usize = 140;
const MARGIN: usize = 120;
const TOP: f64 = 50.0;
const BOTTOM: f64 = 290.0;
/// The place of values that are missing or not finite.
const UNDEFINED: f64 = 322.0;
const MAX_TICKS: usize = 16;
const MAX_LABEL_CHARS: usize = 16;

pub(crate) struct Dimension<'a> {
    /// Such as `params`.
    pub(crate) group: &'a str,
    pub(crate) name: &'a str,
    /// One for each line. The axis is numeric if all are numbers, and categorical otherwise.
    pub(crate) values: Vec<Option<String>>,
}

/// The vertical coordinates of one dimension.
#[derive(Default)]
struct Placed {
    lines: Vec<f64>,
    ticks: Vec<(f64, String)>,
}

/// There must be at least two dimensions.
pub(crate) fn plot(names: &[String], dimensions: &[Dimension<'_>]) -> Markup {
    let placed: Vec<Placed> = dimensions.iter().map(|each| place(&each.values)).collect();
    let last = dimensions.len() - 1;
    let left = |nth: usize| MARGIN + nth * MIN_SPACING.max(USUAL_WIDTH / last);
    let points = |line: usize| {
        let all = placed.iter().enumerate().map(|(nth, axis)| format!("{},{}", left(nth), axis.lines[line]));
        all.collect::<Vec<_>>().join(" ")
    };

    html! {
        figure.card.parallel {
            div tabindex="0" {
                svg width=(left(last) + MARGIN) height=(UNDEFINED + 12.0) role="img" aria-label="Parallel coordinates" {
                    @for (nth, name) in names.iter().enumerate() {
                        polyline.(color(nth)) points=(points(nth)) data-nth=(nth) { title { (name) } }
                    }
                    @for (nth, dimension) in dimensions.iter().enumerate() {
                        g transform={ "translate(" (left(nth)) ")" } {
                            text.group y="12" { (dimension.group) }
                            text.name y="29" { (label(dimension.name)) }
                            path d={ "M0 " (TOP) "V" (BOTTOM) } {}
                            @for (y, tick) in &placed[nth].ticks {
                                path d={ "M-4 " (y) "h8" } {}
                                text x="-8" y=(y) dy="4" { (label(tick)) }
                            }
                        }
                    }
                }
            }
            p.keys { @for (nth, name) in names.iter().enumerate() {
                span.key.(color(nth)) data-nth=(nth) { span title=(name) { (name) } }
            } }
        }
    }
}

fn place(values: &[Option<String>]) -> Placed {
    let numbers: Result<Vec<f64>, _> =
        values.iter().map(|value| value.as_deref().map_or(Ok(f64::NAN), str::parse::<f64>)).collect();
    let mut placed = match numbers {
        Ok(numbers) => numeric(&numbers),
        Err(_) => categorical(values),
    };

    let undefined = values.iter().zip(&placed.lines).filter(|(_, y)| **y == UNDEFINED);
    let undefined: BTreeSet<&str> = undefined.map(|(value, _)| value.as_deref().unwrap_or("none")).collect();
    if !undefined.is_empty() {
        placed.ticks.push((UNDEFINED, Vec::from_iter(undefined).join(", ")));
    }
    placed
}

fn numeric(values: &[f64]) -> Placed {
    let finite: Vec<f64> = values.iter().copied().filter(|value| value.is_finite()).collect();
    if finite.is_empty() {
        return Placed { lines: vec![UNDEFINED; values.len()], ticks: Vec::new() };
    }

    let axis = Axis::over(finite.iter().copied(), Scale::suiting(&finite));
    let lines = values.iter().map(|value| if value.is_finite() { height(axis.share(*value)) } else { UNDEFINED });
    let ticks = axis.ticks().map(|(share, value)| (height(share), number(value))).collect();
    Placed { lines: lines.collect(), ticks }
}

/// There must be a value.
fn categorical(values: &[Option<String>]) -> Placed {
    let categories: BTreeSet<&String> = values.iter().flatten().collect();
    let at = |nth: usize| height(1.0 - (nth as f64 + 0.5) / categories.len() as f64);

    let mut placed = Placed::default();
    for value in values {
        placed.lines.push(categories.iter().position(|each| Some(*each) == value.as_ref()).map_or(UNDEFINED, at));
    }
    for (nth, category) in categories.iter().enumerate().step_by(categories.len().div_ceil(MAX_TICKS)) {
        placed.ticks.push((at(nth), String::clone(category)));
    }
    placed
}

fn height(share: f64) -> f64 {
    (BOTTOM - share * (BOTTOM - TOP)).round()
}

/// A long text keeps its end, where paths and nested keys differ, and is whole in its tooltip.
fn label(text: &str) -> Markup {
    let surplus = text.chars().count().saturating_sub(MAX_LABEL_CHARS);
    let end: String = text.chars().skip(surplus).collect();
    html! { @if surplus > 0 { title { (text) } "…" } (end) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_categories_and_undefined_values_have_their_places() {
        for (values, expected) in [
            ([Some("1"), Some("10"), Some("100")], [BOTTOM, 170.0, TOP]),
            ([Some("sgd"), Some("1"), None], [230.0, 110.0, UNDEFINED]),
            ([Some("NaN"), Some("3"), None], [UNDEFINED, 170.0, UNDEFINED]),
            ([Some("inf"), None, None], [UNDEFINED; 3]),
        ] {
            assert_eq!(place(&values.map(|value| value.map(String::from))).lines, expected);
        }
    }
}
