//! A graph as a text tree, as Graphviz, and as OpenLineage events. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::{Value, json};

use super::{Graph, Lineage, Node};
use crate::release::Erasure;
use crate::release::content::sha256;

const SPEC: &str = "https://openlineage.io/spec";
/// Beyond this depth the tree is not indented further, so that its size stays linear.
const MAX_INDENT: usize = 32;

impl Lineage {
    /// As [`Graph::tree`].
    pub fn tree(&self) -> String {
        self.graph.tree_with(&self.erasures)
    }

    /// The graph as JSON. The node of an erased release also has `erased`.
    pub fn json(&self) -> Value {
        let mut graph = json!(self.graph);
        for (nth, node) in self.graph.nodes.iter().enumerate() {
            if let Some(erasure) = self.erasures.get(&node.id) {
                graph["nodes"][nth]["erased"] = json!(erasure);
            }
        }
        graph
    }
}

impl Graph {
    /// An indented tree. A node that is reached again is not expanded again.
    pub fn tree(&self) -> String {
        self.tree_with(&BTreeMap::new())
    }

    fn tree_with(&self, erasures: &BTreeMap<String, Erasure>) -> String {
        let nodes = self.by_id();
        let mut children: HashMap<&str, Vec<&str>> = HashMap::new();
        for edge in &self.edges {
            let (parent, child) = if self.downstream { (&edge.from, &edge.to) } else { (&edge.to, &edge.from) };
            children.entry(parent).or_default().push(child);
        }
        let (mut out, mut stack, mut shown) = (String::new(), vec![(self.root.as_str(), 0)], HashSet::new());
        while let Some((id, depth)) = stack.pop() {
            let (indent, arrow) = ("  ".repeat(depth.min(MAX_INDENT)), if self.downstream { "-> " } else { "<- " });
            let first = shown.insert(id);
            let details = if first { nodes[id].details(erasures.get(id)) } else { "see above".into() };
            let line = format!("{indent}{}{} ({details})", if depth == 0 { "" } else { arrow }, nodes[id].title());
            out.extend(line.chars().map(|letter| if letter.is_control() { '?' } else { letter }).chain(['\n']));
            let below = children.get(id).filter(|_| first).into_iter().flatten();
            stack.extend(below.rev().map(|child| (*child, depth + 1)));
        }
        out
    }

    /// A Graphviz digraph, with arrows from the inputs to the results.
    pub fn dot(&self) -> String {
        let quoted =
            |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
        let mut out = String::from("digraph lineage {\n  rankdir=LR;\n  node [shape=box];\n");
        for node in &self.nodes {
            let label = quoted(&format!("{}\n{}", node.title(), node.kind.map_or("files", |kind| kind.name())));
            out += &format!("  {} [label={label}];\n", quoted(&node.id));
        }
        for edge in &self.edges {
            out += &format!("  {} -> {} [label={}];\n", quoted(&edge.from), quoted(&edge.to), quoted(edge.role));
        }
        out + "}\n"
    }

    /// One OpenLineage run event for each publication. The run's id is the same in every export.
    pub fn openlineage(&self) -> Vec<Value> {
        let producer = concat!("urn:weft:", env!("CARGO_PKG_VERSION"));
        let dataset = |node: &Node| {
            let version = node.snapshot.clone().or(node.version.map(|version| version.to_string()));
            let schema =
                format!("{SPEC}/facets/1-0-1/DatasetVersionDatasetFacet.json#/$defs/DatasetVersionDatasetFacet");
            let facet = json!({ "_producer": producer, "_schemaURL": schema, "datasetVersion": version });
            json!({ "namespace": "weft", "name": node.path, "facets": { "version": facet } })
        };
        let (nodes, mut inputs) = (self.by_id(), HashMap::<&str, Vec<Value>>::new());
        for edge in &self.edges {
            inputs.entry(&edge.to).or_default().push(dataset(nodes[edge.from.as_str()]));
        }
        let event = |node: &Node| {
            let time = node.time.as_ref()?;
            let hash = sha256(format!("{} {time}", node.id));
            // A version 8 UUID.
            let run =
                format!("{}-{}-8{}-8{}-{}", &hash[..8], &hash[8..12], &hash[13..16], &hash[17..20], &hash[20..32]);
            Some(json!({
                "eventType": "COMPLETE",
                "eventTime": time,
                "producer": producer,
                "schemaURL": format!("{SPEC}/2-0-2/OpenLineage.json#/$defs/RunEvent"),
                "run": { "runId": run },
                "job": { "namespace": "weft", "name": format!("publish {}", node.path) },
                "inputs": inputs.remove(node.id.as_str()).unwrap_or_default(),
                "outputs": [dataset(node)],
            }))
        };
        self.nodes.iter().filter_map(event).collect()
    }

    fn by_id(&self) -> HashMap<&str, &Node> {
        self.nodes.iter().map(|node| (node.id.as_str(), node)).collect()
    }
}

impl Node {
    fn title(&self) -> &str {
        if self.snapshot.is_some() { &self.path } else { &self.id }
    }

    fn details(&self, erasure: Option<&Erasure>) -> String {
        let kind = self.kind.map(|kind| kind.to_string());
        let pinned = self.snapshot.as_ref().map(|_| format!("kept at {}", self.location));
        let by = self.publisher.as_ref().map(|publisher| format!("by {publisher}"));
        let git = self
            .git
            .as_ref()
            .map(|git| format!("git {:.12}{}", git.commit, if git.dirty { " with changes" } else { "" }));
        let erased = erasure.map(|Erasure { by, time }| format!("erased by {by} at {time}"));
        let parts = [kind, pinned, self.time.clone(), by, git, erased.or(self.problem.map(str::to_uppercase))];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::super::Edge;
    use super::*;

    fn diamond() -> Graph {
        let node = |path: &str| Node { time: Some("2026-01-02T03:04:05Z".into()), ..Node::at(path.into(), 1) };
        let edge = |from: &str, to: &str| Edge { from: format!("{from}@1"), to: format!("{to}@1"), role: "input" };
        let nodes = ["/m", "/a", "/b\"\n", "/raw"].map(node).to_vec();
        let edges = vec![edge("/a", "/m"), edge("/b\"\n", "/m"), edge("/raw", "/a"), edge("/raw", "/b\"\n")];
        Graph { root: "/m@1".into(), downstream: false, nodes, edges }
    }

    #[test]
    fn a_shared_input_is_expanded_once() {
        let tree = diamond().tree().replace(" (2026-01-02T03:04:05Z)", "");
        assert_eq!(tree, "/m@1\n  <- /a@1\n    <- /raw@1\n  <- /b\"?@1\n    <- /raw@1 (see above)\n");
    }

    #[test]
    fn paths_stay_text_in_dot() {
        assert!(diamond().dot().contains(r#""/b\"\n@1" -> "/m@1""#));
    }

    #[test]
    fn each_release_is_one_run_with_its_inputs() {
        let events = diamond().openlineage();
        assert_eq!(
            events.iter().map(|event| event["inputs"].as_array().unwrap().len()).collect::<Vec<_>>(),
            [2, 1, 1, 0]
        );
        assert_eq!(events[0]["outputs"][0]["facets"]["version"]["datasetVersion"], "1");
        assert_eq!(
            events[0]["run"]["runId"].as_str().unwrap().split('-').map(str::len).collect::<Vec<_>>(),
            [8, 4, 4, 4, 12]
        );
    }
}
