//! Lineage: the graph of what a release was made from, or of what was made from it.

mod render;

use std::collections::{BTreeMap, HashMap, VecDeque};

use serde::Serialize;
use weft_client::Refusal;
use weft_client::fs::Fs;

use crate::error::{Error, Result};
use crate::release::copies::MovedVolumes;
use crate::release::{Erasure, Git, Info, Input, Kind, Ledger, Ref, Reference, Release, ReleaseId, copies};

/// The most nodes of a graph.
pub const MAX_NODES: usize = 10_000;
const MISSING: &str = "missing";
/// Of files in a snapshot of another site, which a lazy mirror does not have.
const REMOTE: &str = "remote";
const DENIED: &str = "denied";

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

/// A release, ordinary files in a snapshot, or an input outside the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Node {
    /// `PATH@VERSION`, `PATH@SNAPSHOT`, or a URI.
    pub id: String,
    /// The path.
    pub path: String,
    /// Where its bytes can be read.
    pub location: String,
    /// Why they cannot: `missing`, `erased`, `denied`, or `replaced` if the version has another digest.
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

/// A graph, and who erased the releases in it that are erased.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Lineage {
    /// The graph.
    pub graph: Graph,
    /// By node id.
    pub erasures: BTreeMap<String, Erasure>,
    /// The name of the cluster.
    pub cluster: String,
}

/// Follows a release's inputs and environment or, with `downstream`, the releases that name it.
pub async fn lineage(fs: &Fs, reference: &Reference, downstream: bool) -> Result<Graph> {
    Ok(trace(fs, reference, downstream).await?.graph)
}

/// As [`lineage`], with the details of erasures.
pub async fn trace(fs: &Fs, reference: &Reference, downstream: bool) -> Result<Lineage> {
    let root = load(fs, reference).await?;
    let graph = Graph { root: root.to_string(), downstream, nodes: vec![Node::of(&root)], edges: Vec::new() };
    let known = HashMap::from([(root.to_string(), Some(root.clone()))]);

    let moved = MovedVolumes::default();
    let mut search = Search { fs, known, graph, erasures: BTreeMap::new(), queue: [root].into(), moved };
    while let Some(release) = search.queue.pop_front() {
        match downstream {
            true => search.add_dependents(&release).await?,
            false => search.add_dependencies(&release).await?,
        }
    }
    Ok(Lineage { graph: search.graph, erasures: search.erasures, cluster: fs.client().cluster_map().name.clone() })
}

struct Search<'a> {
    fs: &'a Fs,
    graph: Graph,
    erasures: BTreeMap<String, Erasure>,
    /// By node id. `None` for ordinary files, and for a release that cannot be read.
    known: HashMap<String, Option<Release>>,
    queue: VecDeque<Release>,
    moved: MovedVolumes,
}

impl Search<'_> {
    async fn add_dependencies(&mut self, release: &Release) -> Result<()> {
        for input in &release.info.inputs {
            let from = match input {
                Input::Release(id) => self.add_release(Node::named(id), release).await?,
                Input::Snapshot { path, snapshot_path, volume, snapshot } => {
                    let found = self.locate_files(snapshot_path, volume, snapshot, release).await?;
                    let node = Node {
                        id: format!("{path}@{snapshot}"),
                        path: path.clone(),
                        problem: found.as_ref().err().copied(),
                        location: found.unwrap_or_else(|_| snapshot_path.clone()),
                        snapshot: Some(snapshot.clone()),
                        ..Node::default()
                    };
                    self.add(node, None)?
                }
            };
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "input" });
        }

        let (_, provenance) = Info::read_with_provenance(self.fs, &release.directory()).await?;
        // An origin in a snapshot is no input, since nothing keeps it.
        if let Some(id) = provenance.origin.filter(|id| !release.info.dependencies().any(|input| input == id)) {
            let from = self.add_release(Node::named(&id), release).await?;
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "input" });
        }
        for uri in provenance.external_inputs {
            let from = self.add(Node { id: uri.clone(), path: uri.clone(), location: uri, ..Node::default() }, None)?;
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "input" });
        }

        if let Some(id) = &release.info.environment {
            let from = self.add_release(Node::named(id), release).await?;
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "environment" });
        }
        Ok(())
    }

    async fn add_dependents(&mut self, release: &Release) -> Result<()> {
        let ledger = Ledger::open(self.fs, &release.path).await?;
        for Reference { path, at } in ledger.dependents(release.info.version, &mut self.moved).await? {
            let Ref::Version(version) = at else { continue };
            let to = self.add_release(Node::at(path, version), release).await?;
            let environment = self.known[&to].as_ref().and_then(|dependent| dependent.info.environment.as_ref());
            // The path may have changed since it was recorded.
            let is_it = |id: &ReleaseId| *id == ReleaseId { path: id.path.clone(), ..release.id() };
            let role = if environment.is_some_and(is_it) { "environment" } else { "input" };
            self.graph.edges.push(Edge { from: release.to_string(), to, role });
        }
        Ok(())
    }

    /// Where files in a snapshot are now. After a rollback or a promotion, a pin may be in a related volume.
    async fn locate_files(
        &mut self,
        path: &str,
        volume: &str,
        snapshot: &str,
        user: &Release,
    ) -> Result<Result<String, &'static str>> {
        let fs = self.fs;
        let exists = async |path: &str| readable(fs.metadata(path).await.map_err(Error::from));
        // Only the name of a pin is unique.
        let is_pin = snapshot.starts_with("pin-");
        match exists(path).await? {
            // Another volume has taken the path, or this is a mirror under another name.
            Ok(_) if !is_pin && fs.locate(path).await?.volume.info().name != volume => {
                return Ok(Ok(self.in_moved_volume(path, volume).await?.unwrap_or_else(|| path.into())));
            }
            Err(MISSING) if is_pin => {}
            Err(MISSING) => return Ok(self.in_moved_volume(path, volume).await?.ok_or(MISSING)),
            found => return Ok(found.map(|_| path.into())),
        }

        for copy in self.copies(path, user).await? {
            if copy.contains(&format!("/.snapshot/{snapshot}")) && exists(&copy).await?.is_ok() {
                return Ok(Ok(copy));
            }
        }
        Ok(Err(if copies::is_subscribed(self.fs, &user.path).await? { REMOTE } else { MISSING }))
    }

    /// The new path of files in the volume of this name, if its junction has moved.
    async fn in_moved_volume(&mut self, path: &str, volume: &str) -> Result<Option<String>> {
        for candidate in self.moved.candidates(self.fs, path).await? {
            let resolved = readable(self.fs.locate(&candidate).await.map_err(Error::from))?;
            if resolved.is_ok_and(|resolved| resolved.volume.info().name == volume) {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    async fn copies(&mut self, path: &str, user: &Release) -> Result<Vec<String>> {
        let mut found = copies::in_relatives(self.fs, path).await?;
        found.extend(self.moved.candidates(self.fs, path).await?);
        found.extend(copies::at_site_of(self.fs, path, &user.path).await?);
        found.extend(copies::near(self.fs, path, &user.path).await?);
        Ok(found)
    }

    /// Reads the release that a node names, and returns the id of the node that it adds. `user` led to it.
    async fn add_release(&mut self, node: Node, user: &Release) -> Result<String> {
        let Some(version) = node.version else { return Ok(node.id) };
        let is_it = |found: &Release| node.digest.as_ref().is_none_or(|digest| *digest == found.info.digest);
        if self.known.get(&node.id).is_some_and(|known| known.as_ref().is_none_or(is_it)) {
            return Ok(node.id);
        }

        let fs = self.fs;
        let read = async |path: String| readable(load(fs, &Reference { path, at: Ref::Version(version) }).await);
        let find_erasure = async |path: &str| Erasure::find(fs, path, version, node.digest.as_deref()).await;
        // The same files may have been published under the same number, after the path was deleted.
        let is_successor = async |found: &Release| {
            let is_newer = node.digest.is_some() && found.info.time > user.info.time;
            Result::<_>::Ok(is_newer && find_erasure(&node.path).await?.is_some_and(|it| it.time <= found.info.time))
        };

        let problem = match read(node.path.clone()).await? {
            Ok(found) if is_it(&found) && !is_successor(&found).await? => {
                return self.add(Node::of(&found), Some(found));
            }
            found => found.err().unwrap_or("replaced"),
        };

        // An erasure at the path that the manifest names counts before a copy that is left elsewhere.
        let mut erasure = find_erasure(&node.path).await?;
        if erasure.is_none() && problem != DENIED && node.digest.is_some() {
            for copy in self.copies(&node.path, user).await? {
                if let Some(found) = read(copy.clone()).await?.ok().filter(is_it) {
                    return self.add(Node::of(&found), Some(found));
                }
                erasure = erasure.or(find_erasure(&copy).await?);
            }
        }

        let problem = if erasure.is_some() { "erased" } else { problem };
        self.erasures.extend(erasure.map(|erasure| (node.id.clone(), erasure)));
        self.add(Node { problem: Some(problem), ..node }, None)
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
    /// Whether it is the URI of an input outside the cluster.
    pub fn is_external(&self) -> bool {
        self.version.is_none() && self.snapshot.is_none()
    }

    fn at(path: String, version: u64) -> Node {
        let id = format!("{path}@{version}");
        let location = crate::path::join(&path, version);
        Node { id, path, location, version: Some(version), ..Node::default() }
    }

    fn named(id: &ReleaseId) -> Node {
        Node { kind: Some(id.kind), digest: Some(id.digest.clone()), ..Node::at(id.path.clone(), id.version) }
    }

    fn of(release: &Release) -> Node {
        let info = &release.info;
        let time = Some(info.time.clone());
        let publisher = Some(info.publisher.name.clone());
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
        Err(error) if error.refusal() == Some(&Refusal::Denied) => Ok(Err(DENIED)),
        Err(error) if error.errno() == rustix::io::Errno::NOENT.raw_os_error() || copies::is_unreachable(&error) => {
            Ok(Err(MISSING))
        }
        Err(error) => Err(error),
    }
}
