//! Curves and scatter plots with numeric axes, as inline SVG.

use maud::{Markup, html};

use crate::layout::number;

/// A longer curve is downsampled to the lowest and the highest point of this many buckets, which keeps its spikes.
const BUCKETS: usize = 150;
/// The classes `c0` to `c9` of the style sheet.
const COLORS: usize = 10;

/// A curve, or a dot if it has one point.
pub(crate) struct Curve<'a> {
    pub(crate) name: &'a str,
    /// Decides its color, which is the same in all plots of a page.
    pub(crate) nth: usize,
    /// Horizontal and vertical values, from left to right.
    pub(crate) points: Vec<(f64, f64)>,
}

/// Of the vertical axis.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scale {
    Linear,
    Log,
}

struct Axis {
    low: f64,
    high: f64,
    scale: Scale,
}

/// The classes that give the `nth` curve its color.
pub(crate) fn color(nth: usize) -> String {
    format!("c{}{}", nth % COLORS, if nth < COLORS { "" } else { " dashed" })
}

/// Leaves out the points that the scale has no place for. `across` names the horizontal axis.
pub(crate) fn plot(title: &str, across: &str, mut curves: Vec<Curve<'_>>, scale: Scale) -> Markup {
    for curve in &mut curves {
        curve.points.retain(|point| scale.admits(point));
    }
    curves.retain(|curve| !curve.points.is_empty());
    if curves.is_empty() {
        return html! { figure.card { figcaption { h3 { (title) } } p.muted { "No value can be drawn." } } };
    }

    let all = || curves.iter().flat_map(|curve| &curve.points);
    let horizontal = Axis::over(all().map(|point| point.0), Scale::Linear);
    let vertical = Axis::over(all().map(|point| point.1), scale);
    let place =
        |(x, y): &(f64, f64)| format!("{:.1},{:.1} ", 300.0 * horizontal.share(*x), 100.0 - 100.0 * vertical.share(*y));
    // A line of no length is drawn as a dot.
    let line = |points: &[(f64, f64)]| {
        points.iter().map(place).collect::<String>().repeat(if points.len() == 1 { 2 } else { 1 })
    };
    let labels = |points: &[(f64, f64)]| {
        points.iter().map(|(x, y)| format!("{},{} ", number(*x), number(*y))).collect::<String>()
    };

    html! {
        figure.card.curves {
            figcaption { h3 { (title) } }
            div.plot {
                div.axis { @for share in [1.0, 0.75, 0.5, 0.25, 0.0] { span { (number(vertical.value(share))) } } }
                svg viewBox="0 0 300 100" preserveAspectRatio="none" role="img" aria-label=(title)
                    data-across=(across) {
                    path d="M0 0H300M0 25H300M0 50H300M0 75H300M0 100H300" {}
                    @for Curve { name, nth, points } in &curves {
                        polyline.(color(*nth)).dot[points.len() == 1] points=(line(points))
                            data-name=(name) data-labels=(labels(points)) {}
                    }
                }
                div.ends { span { (number(horizontal.low)) } span { (across) } span { (number(horizontal.high)) } }
            }
            p.keys {
                @for Curve { name, nth, points } in &curves {
                    span.key.(color(*nth)) { (name) " " b { (number(points[points.len() - 1].1)) } }
                }
            }
        }
    }
}

/// The points of a long curve that are worth drawing.
pub(crate) fn downsample(mut points: Vec<(f64, f64)>, scale: Scale) -> Vec<(f64, f64)> {
    points.retain(|point| scale.admits(point));
    if points.len() <= 2 * BUCKETS {
        return points;
    }

    let mut kept = vec![points[0]];
    for bucket in points.chunks(points.len().div_ceil(BUCKETS)) {
        let by_value = |a: &usize, b: &usize| bucket[*a].1.total_cmp(&bucket[*b].1);
        let lowest = (0..bucket.len()).min_by(by_value).unwrap_or_default();
        let highest = (0..bucket.len()).max_by(by_value).unwrap_or_default();
        kept.extend([bucket[lowest.min(highest)], bucket[lowest.max(highest)]]);
    }
    kept.extend(points.last());
    kept.dedup();
    kept
}

impl Scale {
    fn admits(self, (x, y): &(f64, f64)) -> bool {
        x.is_finite() && self.apply(*y).is_finite()
    }

    fn apply(self, value: f64) -> f64 {
        if self == Scale::Log { value.ln() } else { value }
    }
}

impl Axis {
    fn over(values: impl Iterator<Item = f64> + Clone, scale: Scale) -> Axis {
        let values = values.map(|value| scale.apply(value));
        Axis { low: values.clone().fold(f64::MAX, f64::min), high: values.fold(f64::MIN, f64::max), scale }
    }

    /// From 0 to 1. The halves keep the differences finite.
    fn share(&self, value: f64) -> f64 {
        let span = self.high / 2.0 - self.low / 2.0;
        if span > 0.0 { (self.scale.apply(value) / 2.0 - self.low / 2.0) / span } else { 0.5 }
    }

    fn value(&self, share: f64) -> f64 {
        let scaled = self.low * (1.0 - share) + self.high * share;
        if self.scale == Scale::Log { scaled.exp() } else { scaled }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downsampling_keeps_the_ends_and_a_spike() {
        let points: Vec<_> = (0..10_000).map(|step| (f64::from(step), f64::from(step == 4321))).collect();
        let kept = downsample(points.clone(), Scale::Linear);

        assert!(kept.len() <= 2 * BUCKETS + 2 && kept.is_sorted());
        assert!([0, 4321, 9999].iter().all(|step| kept.contains(&points[*step])));
    }

    #[test]
    fn every_coordinate_is_finite() {
        for scale in [Scale::Linear, Scale::Log] {
            let points = [f64::NAN, f64::MIN, 0.0, f64::INFINITY, f64::MAX].map(|value| (1.0, value)).to_vec();
            let svg = plot("m", "step", vec![Curve { name: "r", nth: 0, points }], scale).0;

            assert!(svg.contains("polyline") && !svg.contains("NaN"), "{svg}");
        }
    }
}
