//! Charts and the lineage graph, as inline SVG.

use std::collections::BTreeMap;

use maud::{Markup, html};
use weft_dataops::lineage::{Graph, Node};
use weft_dataops::tracking::RunId;

use crate::layout::url;

const MAX_GRAPH_NODES: usize = 60;
const NODE: (usize, usize) = (220, 48);
const PITCH: (usize, usize) = (270, 64);

/// One line of a chart.
pub(crate) struct Series<'a> {
    pub(crate) name: &'a str,
    pub(crate) values: Vec<f64>,
}

/// Lines between a `floor`, or else their lowest value, and their highest. `ends` label the horizontal axis.
pub(crate) fn lines(
    title: &str,
    series: &[Series<'_>],
    floor: Option<f64>,
    ends: [&str; 2],
    unit: fn(f64) -> String,
) -> Markup {
    let values = || series.iter().flat_map(|series| series.values.iter().copied());
    let low = floor.unwrap_or_else(|| values().reduce(f64::min).unwrap_or_default());
    let high = values().fold(low, f64::max);
    let points = |values: &[f64]| {
        let y = |value: f64| if high > low { 95.0 - 90.0 * (value - low) / (high - low) } else { 95.0 };
        let x = |at: usize| 300.0 * at as f64 / (values.len() - 1).max(1) as f64;
        values.iter().enumerate().map(|(at, value)| format!("{:.1},{:.1} ", x(at), y(*value))).collect::<String>()
    };

    html! {
        figure.card.chart {
            figcaption {
                h3 { (title) }
                @for (nth, each) in series.iter().enumerate() {
                    span class={ "legend s" (nth) } {
                        b { (each.values.last().map_or("–".into(), |last| unit(*last))) } " " (each.name)
                    }
                }
            }
            div.plot {
                div.axis { span { (unit(high)) } span { (unit(low)) } }
                svg viewBox="0 0 300 100" preserveAspectRatio="none" role="img" aria-label=(title) {
                    path.grid d="M0 5H300M0 50H300M0 95H300" {}
                    @for (nth, each) in series.iter().enumerate() {
                        polyline class={ "s" (nth) } points=(points(&each.values)) {}
                    }
                }
                div.ends { span { (ends[0]) } span { (ends[1]) } }
            }
        }
    }
}

/// What a release was made from on its left, and what was made from it on its right.
pub(crate) fn lineage(graphs: &[Graph]) -> Markup {
    let mut columns = BTreeMap::<&str, isize>::new();
    let mut nodes = BTreeMap::<&str, &Node>::new();
    for graph in graphs {
        let mut level = vec![graph.root.as_str()];
        let step = if graph.downstream { 1 } else { -1 };
        columns.insert(&graph.root, 0);
        nodes.extend(graph.nodes.iter().map(|node| (node.id.as_str(), node)));

        for column in (1..).map(|distance| distance * step) {
            let ends = graph
                .edges
                .iter()
                .map(|edge| if graph.downstream { (&edge.from, &edge.to) } else { (&edge.to, &edge.from) });
            let next = ends.filter(|(near, _)| level.contains(&near.as_str())).map(|(_, far)| far.as_str());
            level = next
                .filter(|id| columns.len() < MAX_GRAPH_NODES && *columns.entry(id).or_insert(column) == column)
                .collect();
            if level.is_empty() {
                break;
            }
        }
    }

    let first = columns.values().copied().min().unwrap_or(0);
    let mut rows = BTreeMap::<isize, usize>::new();
    let mut place = |column: isize| {
        let row = rows.entry(column).or_default();
        *row += 1;
        (column.abs_diff(first) * PITCH.0 + 2, (*row - 1) * PITCH.1 + 2)
    };
    let places: BTreeMap<_, _> = columns.iter().map(|(id, column)| (*id, place(*column))).collect();
    let size = places.values().fold((0, 0), |size, at| (size.0.max(at.0 + NODE.0 + 2), size.1.max(at.1 + NODE.1 + 2)));

    let edges = graphs.iter().flat_map(|graph| &graph.edges);
    let edges = edges.filter_map(|edge| places.get(edge.from.as_str()).zip(places.get(edge.to.as_str())));

    html! {
        div.card.graph {
            svg width=(size.0) height=(size.1) aria-label="Lineage" {
                @for (from, to) in edges {
                    @let x1 = from.0 + NODE.0;
                    @let y1 = from.1 + NODE.1 / 2;
                    @let x2 = to.0;
                    @let y2 = to.1 + NODE.1 / 2;
                    path d=(format!("M{x1} {y1}C{0} {y1} {0} {y2} {x2} {y2}m-6 -4l6 4l-6 4", (x1 + x2) / 2)) {}
                }
                @for (node, (x, y)) in places.iter().filter_map(|(id, at)| Some((nodes.get(id)?, at))) {
                    a href=[link(node)] class=[graphs.iter().any(|graph| graph.root == node.id).then_some("root")] {
                        title { (node.id) }
                        rect x=(x) y=(y) width=(NODE.0) height=(NODE.1) rx="8" {}
                        text x=(x + 12) y=(y + 20) { (label(node)) }
                        text.muted x=(x + 12) y=(y + 38) { (caption(node)) }
                    }
                }
            }
            @if nodes.len() > places.len() {
                p.muted { (nodes.len() - places.len()) " more are in " code { "weft lineage" } "." }
            }
        }
    }
}

/// A URI outside the cluster is a publisher's text, and is never a link.
fn link(node: &Node) -> Option<String> {
    if let Some(run) = run_of(node) {
        return Some(format!("/runs/{run}"));
    }
    match node.version {
        Some(version) => Some(format!("{}?v={version}", url("/releases", &node.path))),
        None => (!node.is_external()).then(|| url("/files", &node.location)),
    }
}

fn run_of(node: &Node) -> Option<RunId> {
    node.path.strip_prefix("runs:/")?.parse().ok()
}

fn label(node: &Node) -> String {
    if run_of(node).is_some() { "Run".into() } else { tail(&node.path, 26) }
}

fn caption(node: &Node) -> String {
    if run_of(node).is_some() {
        return tail(&node.path, 13);
    }
    if node.is_external() {
        return "outside the cluster".into();
    }
    let what = node
        .kind
        .zip(node.version)
        .map_or("files in a snapshot".into(), |(kind, version)| format!("{kind}, version {version}"));
    node.problem.map_or(what.clone(), |problem| format!("{what} ({problem})"))
}

fn tail(text: &str, most: usize) -> String {
    match text.chars().count().saturating_sub(most) {
        0 => text.into(),
        over => ['…'].into_iter().chain(text.chars().skip(over + 1)).collect(),
    }
}
