//! Lineage: the graph of what a release was made from, or of what was made from it.

mod render;

use std::collections::{HashMap, VecDeque};

use serde::Serialize;
use weft_client::Refusal;
use weft_client::fs::Fs;

use crate::error::{Error, Result};
use crate::release::{Git, Input, Kind, Ledger, Ref, Reference, Release, ReleaseId};

/// The most nodes of a graph.
pub const MAX_NODES: usize = 10_000;

/// Releases and pinned files, and how they depend on each other.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Graph {
    /// The id of the release that was asked about.
    pub root: String,
    /// Whether the graph holds what was made from the root, rather than what it was made from.
    pub downstream: bool,
    /// In breadth-first order.
    pub nodes: Vec<Node>,
    /// Each from a dependency to the release that uses it.
    pub edges: Vec<Edge>,
}

/// A release, or ordinary files in a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Node {
    /// `PATH@VERSION`, or `PATH@SNAPSHOT`.
    pub id: String,
    /// The path.
    pub path: String,
    /// Where its bytes can be read.
    pub location: String,
    /// Why they cannot: `missing`, `denied`, or `replaced` if the version has another digest.
    pub problem: Option<&'static str>,
    /// `None` for ordinary files.
    pub kind: Option<Kind>,
    /// The version of a release.
    pub version: Option<u64>,
    /// The digest of a release.
    pub digest: Option<String>,
    /// The snapshot of ordinary files.
    pub snapshot: Option<String>,
    /// When a release was published.
    pub time: Option<String>,
    /// The user that published it.
    pub publisher: Option<String>,
    /// The code that made it.
    pub git: Option<Git>,
}

/// A dependency.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Edge {
    /// The id of the dependency.
    pub from: String,
    /// The id of the release that uses it.
    pub to: String,
    /// `input` or `environment`.
    pub role: &'static str,
}

/// Follows a release's inputs and environment or, with `downstream`, the releases that name it.
pub async fn lineage(fs: &Fs, reference: &Reference, downstream: bool) -> Result<Graph> {
    let root = load(fs, reference).await?;
    let graph = Graph { root: root.to_string(), downstream, nodes: vec![Node::of(&root)], edges: Vec::new() };
    let mut search =
        Search { fs, known: HashMap::from([(root.to_string(), Some(root.clone()))]), graph, queue: [root].into() };
    while let Some(release) = search.queue.pop_front() {
        match downstream {
            true => search.add_dependents(&release).await?,
            false => search.add_dependencies(&release).await?,
        }
    }
    Ok(search.graph)
}

struct Search<'a> {
    fs: &'a Fs,
    graph: Graph,
    /// By node id. `None` for ordinary files, and for a release that cannot be read.
    known: HashMap<String, Option<Release>>,
    queue: VecDeque<Release>,
}

impl Search<'_> {
    async fn add_dependencies(&mut self, release: &Release) -> Result<()> {
        for input in &release.info.inputs {
            let from = match input {
                Input::Release(id) => self.add_release(Node::named(id)).await?,
                Input::Snapshot { path, snapshot_path, snapshot, .. } => {
                    let problem = readable(self.fs.metadata(snapshot_path).await.map_err(Error::from))?.err();
                    let (id, snapshot) = (format!("{path}@{snapshot}"), Some(snapshot.clone()));
                    let (path, location) = (path.clone(), snapshot_path.clone());
                    self.add(Node { id, path, location, problem, snapshot, ..Node::default() }, None)?
                }
            };
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "input" });
        }
        if let Some(id) = &release.info.environment {
            let from = self.add_release(Node::named(id)).await?;
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "environment" });
        }
        Ok(())
    }

    async fn add_dependents(&mut self, release: &Release) -> Result<()> {
        for Reference { path, at } in
            Ledger::open(self.fs, &release.path).await?.dependents(release.info.version).await?
        {
            let Ref::Version(version) = at else { continue };
            let to = self.add_release(Node::at(path, version)).await?;
            let environment = self.known[&to].as_ref().and_then(|dependent| dependent.info.environment.as_ref());
            let role = if environment == Some(&release.id()) { "environment" } else { "input" };
            self.graph.edges.push(Edge { from: release.to_string(), to, role });
        }
        Ok(())
    }

    /// Reads the release that a node names, and returns the node's id.
    async fn add_release(&mut self, node: Node) -> Result<String> {
        let Some(version) = node.version.filter(|_| !self.known.contains_key(&node.id)) else { return Ok(node.id) };
        let reference = Reference { path: node.path.clone(), at: Ref::Version(version) };
        match readable(load(self.fs, &reference).await)? {
            Ok(found) if node.digest.as_ref().is_none_or(|digest| *digest == found.info.digest) => {
                self.add(Node::of(&found), Some(found))
            }
            found => self.add(Node { problem: Some(found.err().unwrap_or("replaced")), ..node }, None),
        }
    }

    fn add(&mut self, node: Node, release: Option<Release>) -> Result<String> {
        let id = node.id.clone();
        if self.known.len() >= MAX_NODES {
            return Err(Error::Invalid(format!(
                "the lineage of {} has more than {MAX_NODES} entries",
                self.graph.root
            )));
        } else if self.known.insert(id.clone(), release.clone()).is_none() {
            self.graph.nodes.push(node);
            self.queue.extend(release);
        }
        Ok(id)
    }
}

impl Node {
    fn at(path: String, version: u64) -> Node {
        let (id, location) = (format!("{path}@{version}"), crate::path::join(&path, version));
        Node { id, path, location, version: Some(version), ..Node::default() }
    }

    fn named(id: &ReleaseId) -> Node {
        Node { kind: Some(id.kind), digest: Some(id.digest.clone()), ..Node::at(id.path.clone(), id.version) }
    }

    fn of(release: &Release) -> Node {
        let info = &release.info;
        let (time, publisher) = (Some(info.time.clone()), Some(info.publisher.name.clone()));
        Node { time, publisher, git: info.git.clone(), ..Node::named(&release.id()) }
    }
}

async fn load(fs: &Fs, reference: &Reference) -> Result<Release> {
    Ledger::open(fs, &reference.path).await?.release(&reference.at).await
}

/// Separates the errors that only affect one node.
fn readable<T>(result: Result<T>) -> Result<Result<T, &'static str>> {
    match result {
        Ok(found) => Ok(Ok(found)),
        Err(error) if error.refusal() == Some(&Refusal::Denied) => Ok(Err("denied")),
        Err(error) if error.errno() == rustix::io::Errno::NOENT.raw_os_error() => Ok(Err("missing")),
        Err(error) => Err(error),
    }
}
