//! A graph as a text tree, as Graphviz, and as OpenLineage events. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::{Value, json};

use super::{Graph, Lineage, Node, Origin};
use crate::release::content::sha256;
use crate::release::{Erasure, Kind};

const SPEC: &str = "https://openlineage.io/spec";
const PRODUCER: &str = concat!("urn:weft:", env!("CARGO_PKG_VERSION"));
/// Beyond this depth the tree is not indented further, so that its size stays linear.
const MAX_INDENT: usize = 32;

impl Lineage {
    /// As [`Graph::tree`].
    pub fn tree(&self) -> String {
        self.graph.tree_with(&self.erasures, &self.inherited)
    }

    /// OpenLineage's START and COMPLETE events for each publication, in the namespace `weft://CLUSTER`. The run's id is
    /// the same in every export.
    pub fn openlineage(&self) -> Vec<Value> {
        self.graph.run_events(&format!("weft://{}", self.cluster))
    }

    /// The graph as JSON. The node of an erased release also has `erased`, and one with inherited policies `inherited`.
    pub fn json(&self) -> Value {
        let mut graph = json!(self.graph);
        for (nth, node) in self.graph.nodes.iter().enumerate() {
            if let Some(erasure) = self.erasures.get(&node.id) {
                graph["nodes"][nth]["erased"] = json!(erasure);
            }
            if let Some(all) = self.inherited.get(&node.id) {
                graph["nodes"][nth]["inherited"] = json!(all);
            }
        }
        graph
    }
}

impl Graph {
    /// An indented tree. A node that is reached again is not expanded again.
    pub fn tree(&self) -> String {
        self.tree_with(&BTreeMap::new(), &BTreeMap::new())
    }

    fn tree_with(&self, erasures: &BTreeMap<String, Erasure>, inherited: &BTreeMap<String, Vec<Origin>>) -> String {
        let nodes = self.by_id();
        let mut children: HashMap<&str, Vec<&str>> = HashMap::new();
        for edge in &self.edges {
            let (parent, child) = if self.downstream { (&edge.from, &edge.to) } else { (&edge.to, &edge.from) };
            children.entry(parent).or_default().push(child);
        }

        let mut out = String::new();
        let mut stack = vec![(self.root.as_str(), 0)];
        let mut shown = HashSet::new();
        while let Some((id, depth)) = stack.pop() {
            let indent = "  ".repeat(depth.min(MAX_INDENT));
            let arrow = if self.downstream { "-> " } else { "<- " };
            let first = shown.insert(id);
            let mut details = if first { nodes[id].details(erasures.get(id)) } else { "see above".into() };
            details.extend(inherited.get(id).into_iter().flatten().map(|origin| format!(", {origin}")));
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

    pub(crate) fn run_events(&self, namespace: &str) -> Vec<Value> {
        let nodes = self.by_id();
        let mut inputs = HashMap::<&str, Vec<Value>>::new();
        for edge in &self.edges {
            inputs.entry(&edge.to).or_default().push(nodes[edge.from.as_str()].dataset(namespace));
        }

        let mut events = Vec::new();
        for node in &self.nodes {
            let Some(time) = &node.time else { continue };
            let hash = sha256(format!("{namespace} {} {time}", node.id));
            // A version 8 UUID.
            let run =
                format!("{}-{}-8{}-8{}-{}", &hash[..8], &hash[8..12], &hash[13..16], &hash[17..20], &hash[20..32]);
            let inputs = inputs.remove(node.id.as_str()).unwrap_or_default();

            events.extend(["START", "COMPLETE"].map(|kind| {
                json!({
                    "eventType": kind,
                    "eventTime": time,
                    "producer": PRODUCER,
                    "schemaURL": format!("{SPEC}/2-0-2/OpenLineage.json#/$defs/RunEvent"),
                    "run": { "runId": run },
                    "job": { "namespace": namespace, "name": format!("publish {}", node.path) },
                    "inputs": inputs,
                    "outputs": [node.dataset(namespace)],
                })
            }));
        }
        events
    }

    fn by_id(&self) -> HashMap<&str, &Node> {
        self.nodes.iter().map(|node| (node.id.as_str(), node)).collect()
    }
}

impl Node {
    /// As OpenLineage names datasets: a URI is split after its authority.
    fn dataset(&self, namespace: &str) -> Value {
        if self.is_external() {
            let (scheme, rest) = self.id.split_once(':').unwrap_or_default();
            return match rest.strip_prefix("//").map(|rest| rest.split_once('/').unwrap_or((rest, "/"))) {
                Some(("", name)) => json!({ "namespace": scheme, "name": format!("/{name}") }),
                Some((authority, name)) => json!({ "namespace": format!("{scheme}://{authority}"), "name": name }),
                None => json!({ "namespace": scheme, "name": rest }),
            };
        }

        let version = self.snapshot.clone().or(self.version.map(|version| version.to_string()));
        let schema = format!("{SPEC}/facets/1-0-1/DatasetVersionDatasetFacet.json#/$defs/DatasetVersionDatasetFacet");
        let facet = json!({ "_producer": PRODUCER, "_schemaURL": schema, "datasetVersion": version });
        json!({ "namespace": namespace, "name": self.path, "facets": { "version": facet } })
    }

    fn title(&self) -> &str {
        if self.snapshot.is_some() { &self.path } else { &self.id }
    }

    fn details(&self, erasure: Option<&Erasure>) -> String {
        let external = if self.path.starts_with("runs:/") { "run" } else { "outside the cluster" };
        let kind = self.kind.map(Kind::name).or(self.is_external().then_some(external)).map(String::from);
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
        let of = |cluster: &str| Lineage {
            graph: diamond(),
            erasures: BTreeMap::new(),
            cluster: cluster.into(),
            inherited: BTreeMap::new(),
        };
        let all = of("lab").openlineage();
        assert_eq!([&all[0]["eventType"], &all[1]["eventType"]], ["START", "COMPLETE"]);
        assert_eq!(all[0]["run"], all[1]["run"]);
        assert_eq!(all[0]["outputs"][0]["namespace"], "weft://lab");
        assert_ne!(all[0]["run"], of("edge").openlineage()[0]["run"]);

        let events: Vec<_> = all.into_iter().step_by(2).collect();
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
