//! Curves and scatter plots with numeric axes, as inline SVG.

use maud::{Markup, html};

use crate::axis::{Axis, Scale};
use crate::layout::number;

/// A longer curve is downsampled to the lowest and the highest point of this many buckets, which keeps its spikes.
const BUCKETS: usize = 150;
/// About so many of a curve's NaN and infinite values are marked, with the first and the last.
const MARKS: usize = 30;
/// The classes `c0` to `c9` of the style sheet.
const COLORS: usize = 10;

/// A curve, or a dot if it has one point.
pub(crate) struct Curve<'a> {
    pub(crate) name: &'a str,
    /// Decides its color, which is the same in all plots of a page.
    pub(crate) nth: usize,
    /// Horizontal and vertical values, from left to right.
    pub(crate) points: Vec<(f64, f64)>,
    /// For the legend: as it was logged, even if it cannot be drawn.
    pub(crate) last: f64,
}

/// A value that is NaN or infinite.
struct Mark {
    /// Of its curve.
    nth: usize,
    x: f64,
    text: String,
}

pub(crate) struct Axes<'a> {
    /// Names the horizontal axis.
    pub(crate) across: &'a str,
    pub(crate) horizontal: Scale,
    pub(crate) vertical: Scale,
}

/// The classes that give the `nth` curve its color.
pub(crate) fn color(nth: usize) -> String {
    format!("c{}{}", nth % COLORS, if nth < COLORS { "" } else { " dashed" })
}

/// Marks the values that are not finite, and leaves out the others that the scales have no place for.
pub(crate) fn plot(title: &str, axes: &Axes<'_>, mut curves: Vec<Curve<'_>>) -> Markup {
    let mut marks = Vec::new();
    for curve in &curves {
        for (x, y) in curve.points.iter().filter(|(x, y)| axes.horizontal.admits(*x) && !y.is_finite()) {
            marks.push(Mark { nth: curve.nth, x: *x, text: format!("{y} at {} {}", axes.across, number(*x)) });
        }
    }

    let legend = html! {
        p.keys { @for Curve { name, nth, last, .. } in &curves {
            span.key.(color(*nth)) data-nth=(nth) {
                span title=(name) { (name) } b { (number(*last)) }
                @if let Some(first) = marks.iter().find(|mark| mark.nth == *nth) { span.undefined { (first.text) } }
            }
        } }
    };

    for curve in &mut curves {
        curve.points.retain(|(x, y)| axes.horizontal.admits(*x) && axes.vertical.admits(*y));
    }
    curves.retain(|curve| !curve.points.is_empty());

    html! {
        figure.card.curves {
            figcaption { h3 title=(title) { (title) } }
            @if curves.is_empty() { p.muted { "No value can be drawn." } }
            @else { (drawing(title, axes, &curves, &marks)) }
            (legend)
        }
    }
}

fn drawing(title: &str, axes: &Axes<'_>, curves: &[Curve<'_>], marks: &[Mark]) -> Markup {
    let all = || curves.iter().flat_map(|curve| &curve.points);
    let horizontal = Axis::over(all().map(|point| point.0).chain(marks.iter().map(|mark| mark.x)), axes.horizontal);
    let vertical = Axis::over(all().map(|point| point.1), axes.vertical);
    let grid: String = vertical.ticks().map(|(share, _)| format!("M0 {:.1}H300", 100.0 * share)).collect();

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
        div.plot {
            div.axis { @for (_, value) in vertical.ticks().rev() { span { (number(value)) } } }
            svg viewBox="0 0 300 100" preserveAspectRatio="none" role="img" aria-label=(title)
                data-across=(axes.across) {
                path d=(grid) {}
                @for mark in marks {
                    @let x = format!("{:.1}", 300.0 * horizontal.share(mark.x));
                    line.(color(mark.nth)) x1=(x) x2=(x) y1="0" y2="100" data-nth=(mark.nth) { title { (mark.text) } }
                }
                @for Curve { name, nth, points, .. } in curves {
                    polyline.(color(*nth)).dot[points.len() == 1] points=(line(points))
                        data-nth=(nth) data-name=(name) data-labels=(labels(points)) {}
                }
            }
            div.ends { @for (_, value) in horizontal.ticks() { span { (number(value)) } } }
            div.across { (axes.across) }
        }
    }
}

/// A debiased exponential moving average, as in TensorBoard. A `weight` of 0 changes nothing.
pub(crate) fn smooth(points: &mut [(f64, f64)], weight: f64) {
    let mut sum = 0.0;
    let mut total = 0.0;
    for (_, value) in points.iter_mut().filter(|(_, value)| value.is_finite()) {
        sum = sum * weight + *value * (1.0 - weight);
        total = total * weight + (1.0 - weight);
        *value = sum / total;
    }
}

/// The points of a long curve that are worth drawing.
pub(crate) fn downsample(mut points: Vec<(f64, f64)>, scale: Scale) -> Vec<(f64, f64)> {
    let undefined: Vec<(f64, f64)> = points.iter().copied().filter(|(_, value)| !value.is_finite()).collect();
    points.retain(|(_, value)| scale.admits(*value));

    let mut kept = extremes(points);
    if let Some((last, earlier)) = undefined.split_last() {
        kept.extend(earlier.iter().step_by(undefined.len().div_ceil(MARKS)));
        kept.push(*last);
        kept.sort_by(|a, b| a.0.total_cmp(&b.0));
    }
    kept
}

fn extremes(points: Vec<(f64, f64)>) -> Vec<(f64, f64)> {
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
    fn a_long_curve_is_marked_from_where_it_diverged() {
        let points = (0..10_000).map(|step| (f64::from(step), if step < 4321 { 1.0 } else { f64::NAN })).collect();
        let points = downsample(points, Scale::Linear);
        let axes = Axes { across: "step", horizontal: Scale::Linear, vertical: Scale::Linear };
        let svg = plot("m", &axes, vec![Curve { name: "r", nth: 0, points, last: f64::NAN }]).0;

        assert!(svg.contains("NaN at step 4321") && svg.contains("NaN at step 9999"));
        assert!(svg.matches("<line").count() <= MARKS + 1);
    }

    #[test]
    fn smoothing_starts_at_the_first_value_and_skips_nan() {
        let mut points = [(0.0, 3.0), (1.0, f64::NAN), (2.0, 0.0)];
        smooth(&mut points, 0.5);

        assert_eq!(points.map(|(_, value)| number(value)), ["3", "NaN", "1"]);
    }

    #[test]
    fn every_coordinate_is_finite() {
        for scale in [Scale::Linear, Scale::Log] {
            let points = [f64::NAN, f64::MIN, 0.0, f64::INFINITY, f64::MAX].map(|value| (1.0, value)).to_vec();
            let axes = Axes { across: "step", horizontal: Scale::Linear, vertical: scale };
            let svg = plot("m", &axes, vec![Curve { name: "r", nth: 0, points, last: 0.0 }]).0;

            assert!(svg.contains("polyline") && !svg.replace("NaN at step 1", "").contains("NaN"), "{svg}");
        }
    }
}
