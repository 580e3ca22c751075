//! Lineage: the graph of what a release was made from, or of what was made from it.

mod render;

use std::collections::{BTreeMap, HashMap, VecDeque};

use serde::Serialize;
use weft_client::Refusal;
use weft_client::fs::Fs;
use weft_core::governance::hints::{Birth, ReleaseIdentity};

use crate::error::{At, Error, Result, visible};
use crate::governance::consumers::enclosing_product;
use crate::governance::origins::{self, Origin};
use crate::release::whereabouts::{self, KeptFiles};
use crate::release::{Dependent, Erasure, Git, Info, Input, Kind, Ledger, Ref, Reference, Release, ReleaseId, State};

/// The most nodes of a graph.
pub const MAX_NODES: usize = 10_000;
const MISSING: &str = "missing";
/// Of a release at another site, and of files in a snapshot of a mirror's source.
const REMOTE: &str = "remote";
const DENIED: &str = "denied";
const ERASED: &str = "erased";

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
    /// `PATH@VERSION`, `PATH@SNAPSHOT`, or a URI. A dependent without a path here has `SITE:` or `VOLUME:` before its
    /// former path, or `?` after it if it is unresolved.
    pub id: String,
    /// The path.
    pub path: String,
    /// Where its bytes can be read.
    pub location: String,
    /// Why they cannot: `missing`, `erased`, `denied`, `remote`, or `replaced` if the version has another digest. A
    /// dependent may also be `unattached` or `unresolved`.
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
    /// The inherited policies of the releases that have any, by node id.
    pub inherited: BTreeMap<String, Vec<Origin>>,
}

/// Follows a release's inputs and environment or, with `downstream`, the releases that name it.
pub async fn lineage(fs: &Fs, reference: &Reference, downstream: bool) -> Result<Graph> {
    Ok(explore(fs, load(fs, reference).await?, downstream).await?.graph)
}

/// As [`lineage`], with the details of erasures and inherited policies. If the release itself may not be read, the
/// error names the inputs that it has inherited policies from.
pub async fn trace(fs: &Fs, reference: &Reference, downstream: bool) -> Result<Lineage> {
    let root = match load(fs, reference).await {
        Err(error) if error.is_denied() => return Err(Box::pin(explain_denial(fs, reference, error)).await),
        root => root?,
    };

    let mut found = explore(fs, root, downstream).await?;
    for node in &found.graph.nodes {
        if node.version.is_some() && matches!(node.problem, None | Some(DENIED)) {
            let all = Box::pin(origins::of(fs, &node.location)).await?;
            if !all.is_empty() {
                found.inherited.insert(node.id.clone(), all);
            }
        }
    }
    Ok(found)
}

async fn explain_denial(fs: &Fs, reference: &Reference, error: Error) -> Error {
    let all = match origins::of(fs, &origins::directory(reference)).await {
        Ok(all) => all,
        Err(cause) => return Error::Denied(format!("{error}; its inherited policies are unknown: {cause}")),
    };
    let causes: Vec<String> = all.iter().filter(|each| !each.lifted).map(Origin::to_string).collect();
    if causes.is_empty() {
        return error;
    }
    Error::Denied(format!(
        "permission denied: {reference} {}; ask with `weft access request {reference} --reason TEXT`",
        causes.join(", and ")
    ))
}

async fn explore(fs: &Fs, root: Release, downstream: bool) -> Result<Lineage> {
    let mut search = Search::new(fs, root, downstream);
    while let Some(release) = search.queue.pop_front() {
        match downstream {
            true => search.add_dependents(&release).await?,
            false => search.add_dependencies(&release).await?,
        }
    }
    let cluster = fs.client().cluster_map().name.clone();
    Ok(Lineage { graph: search.graph, erasures: search.erasures, cluster, inherited: BTreeMap::new() })
}

/// Where a release's inputs and environment are now, for those that are no longer where its manifest says. A release
/// is given as `PATH@VERSION`, and files by their path in the snapshot.
///
/// It reads no input, so it leaves no denial in the audit trail. That needs the identities in the manifest.
pub async fn moved_inputs(fs: &Fs, release: &Release) -> Result<BTreeMap<String, String>> {
    let (_, provenance) = Info::read_with_provenance(fs, &release.directory()).await?;
    let identities = &provenance.identities;

    let mut moved = BTreeMap::new();
    for id in release.info.dependencies() {
        if let Some(identity) = identities.release(id)
            && let Some(path) = whereabouts::moved_release(fs, &id.path, &identity, &release.path).await?
        {
            moved.insert(id.to_string(), format!("{path}@{}", id.version));
        }
    }
    for input in &release.info.inputs {
        let Input::Snapshot { snapshot_path, volume, snapshot, .. } = input else { continue };
        let identity = identities.snapshot(volume, snapshot);
        let files = KeptFiles { path: snapshot_path, volume, snapshot, identity };
        if let Some(now) = files.moved_to(fs).await? {
            moved.insert(snapshot_path.clone(), now);
        }
    }
    Ok(moved)
}

struct Search<'a> {
    fs: &'a Fs,
    graph: Graph,
    erasures: BTreeMap<String, Erasure>,
    /// By node id. `None` for ordinary files, and for a release that cannot be read.
    known: HashMap<String, Option<Release>>,
    queue: VecDeque<Release>,
}

impl<'a> Search<'a> {
    fn new(fs: &'a Fs, root: Release, downstream: bool) -> Search<'a> {
        let graph = Graph { root: root.to_string(), downstream, nodes: vec![Node::of(&root)], edges: Vec::new() };
        let known = HashMap::from([(root.to_string(), Some(root.clone()))]);
        Search { fs, known, graph, erasures: BTreeMap::new(), queue: [root].into() }
    }

    async fn add_dependencies(&mut self, release: &Release) -> Result<()> {
        let (_, provenance) = Info::read_with_provenance(self.fs, &release.directory()).await?;
        let identities = &provenance.identities;

        for input in &release.info.inputs {
            let from = match input {
                Input::Release(id) => self.add_input(id, identities.release(id), release).await?,
                Input::Snapshot { path, snapshot_path, volume, snapshot } => {
                    let identity = identities.snapshot(volume, snapshot);
                    let files = KeptFiles { path: snapshot_path, volume, snapshot, identity };
                    let found = self.locate_files(&files, release).await?;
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

        // An origin in a snapshot is no input, since nothing keeps it.
        if let Some(id) = provenance.origin.filter(|id| !release.info.dependencies().any(|input| input == id)) {
            let from = self.add_input(&id, None, release).await?;
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "input" });
        }
        for uri in provenance.external_inputs {
            let from = self.add(Node { id: uri.clone(), path: uri.clone(), location: uri, ..Node::default() }, None)?;
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "input" });
        }

        if let Some(id) = &release.info.environment {
            let from = self.add_input(id, identities.release(id), release).await?;
            self.graph.edges.push(Edge { from, to: release.to_string(), role: "environment" });
        }
        Ok(())
    }

    async fn add_dependents(&mut self, release: &Release) -> Result<()> {
        let ledger = Ledger::open(self.fs, &release.path).await?;
        for dependent in ledger.dependents(release.info.version).await? {
            let to = self.add_dependent(dependent).await?;
            let environment = self.known[&to].as_ref().and_then(|dependent| dependent.info.environment.as_ref());
            // The path may have changed since it was recorded.
            let is_it = |id: &ReleaseId| *id == ReleaseId { path: id.path.clone(), ..release.id() };
            let role = if environment.is_some_and(is_it) { "environment" } else { "input" };
            self.graph.edges.push(Edge { from: release.to_string(), to, role });
        }
        Ok(())
    }

    /// Returns the id of its node.
    async fn add_dependent(&mut self, dependent: Dependent) -> Result<String> {
        let reference = dependent.reference();
        let node = Node::at(dependent.path, dependent.version);
        let (id, problem) = match dependent.state {
            State::Published if self.known.contains_key(&node.id) => return Ok(node.id),
            State::Published => match readable(load(self.fs, &reference).await)? {
                Ok(found) => return self.add(Node::of(&found), Some(found)),
                Err(problem) => (node.id.clone(), problem),
            },
            State::Pathless { volume } => (format!("{volume}:{reference}"), "unattached"),
            State::Remote { site } => (format!("{site}:{reference}"), REMOTE),
            State::Publishing | State::Unresolved { .. } => (format!("{reference}?"), "unresolved"),
        };
        self.add(Node { id, problem: Some(problem), ..node }, None)
    }

    /// Where files in a snapshot are now.
    async fn locate_files(&self, files: &KeptFiles<'_>, user: &Release) -> Result<Result<String, &'static str>> {
        if let Some(found) = readable(files.find(self.fs, &user.path).await)?.transpose() {
            let Ok(path) = &found else { return Ok(found) };
            return Ok(if Box::pin(is_in_erased_version(self.fs, path)).await? { Err(ERASED) } else { found });
        }

        let volume = self.fs.locate(&user.path).await?.volume;
        let source = volume.mirror_state(self.fs.cred()).await.at(&user.path)?.target;
        Ok(Err(if source.is_some_and(|source| source.follows()) { REMOTE } else { MISSING }))
    }

    /// Reads a release that `user` names, and returns the id of the node that it adds.
    async fn add_input(&mut self, id: &ReleaseId, identity: Option<ReleaseIdentity>, user: &Release) -> Result<String> {
        let node = Node::named(id);
        let has_digest = |found: &Release| found.info.digest == id.digest;
        if self.known.get(&node.id).is_some_and(|known| known.as_ref().is_none_or(has_digest)) {
            return Ok(node.id);
        }

        let fs = self.fs;
        let at = |path: &str| Reference { path: path.into(), at: Ref::Version(id.version) };
        let at_path = match readable(load(fs, &at(&id.path)).await)? {
            Ok(found) if !has_digest(&found) => Err("replaced"),
            found => found,
        };
        if let Ok(found) = &at_path
            && is_original(fs, found, identity, user).await?
        {
            return self.add(Node::of(found), Some(found.clone()));
        }

        // An erasure at the path that the manifest names counts before a copy that is left elsewhere.
        let mut erasure = Erasure::find(fs, &id.path, id.version, Some(&id.digest)).await?;
        let may_be_at_path = at_path.is_ok() && identity.is_none();
        if erasure.is_none() && !may_be_at_path && at_path != Err(DENIED) {
            for path in whereabouts::ledger_paths(fs, &id.path, identity, Some(&user.path)).await? {
                if let Ok(found) = readable(load(fs, &at(&path)).await)?
                    && has_digest(&found)
                {
                    return self.add(Node::of(&found), Some(found));
                }
                erasure = erasure.or(Erasure::find(fs, &path, id.version, Some(&id.digest)).await?);
            }
        }

        let problem = match (erasure, at_path) {
            (Some(erasure), _) => {
                self.erasures.insert(node.id.clone(), erasure);
                ERASED
            }
            // The same files were published again.
            (None, Ok(found)) => return self.add(Node::of(&found), Some(found)),
            (None, Err(DENIED)) => DENIED,
            (None, Err(problem)) => {
                let is_erased = Box::pin(whereabouts::is_erased(fs, id, identity, &user.path)).await?;
                if is_erased { ERASED } else { problem }
            }
        };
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

/// Whether `found` is the very release that `user` was made from, and not the same files under the same number after
/// the path was deleted. If the manifest has no identity, the original is the one that `user` has registered with.
async fn is_original(fs: &Fs, found: &Release, identity: Option<ReleaseIdentity>, user: &Release) -> Result<bool> {
    if let Some(identity) = identity {
        return Ok(Birth::from(&fs.metadata(found.directory()).await?) == identity.tree);
    }

    let ledger = Ledger::open(fs, &found.path).await?;
    Ok(readable(ledger.has_hint_of(found.info.version, user).await)? == Ok(true))
}

async fn is_in_erased_version(fs: &Fs, path: &str) -> Result<bool> {
    let Some((_, tree)) = visible(enclosing_product(fs, path).await)?.flatten() else { return Ok(false) };
    let live = fs.client().volume_by_id(tree.volume.id()).await?;
    live.is_erased(fs.cred(), Birth::from(&tree.found)).await.at(path)
}

async fn load(fs: &Fs, reference: &Reference) -> Result<Release> {
    Ledger::open(fs, &reference.path).await?.release(&reference.at).await
}

/// Separates the errors that only affect one node.
fn readable<T>(result: Result<T>) -> Result<Result<T, &'static str>> {
    match result {
        Ok(found) => Ok(Ok(found)),
        Err(error) if error.refusal() == Some(&Refusal::Denied) => Ok(Err(DENIED)),
        Err(error) if error.errno() == rustix::io::Errno::NOENT.raw_os_error() || error.is_absent() => Ok(Err(MISSING)),
        Err(error) => Err(error),
    }
}
