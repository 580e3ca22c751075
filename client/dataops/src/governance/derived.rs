//! Finds the products that are derived from a policy's data: a breadth-first search over the inputs that the servers
//! report. It reads no file, so it needs no right under any policy.

mod files;
mod recorded;
mod unrecorded;
mod untraceable;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::OnceLock;

use futures::future::BoxFuture;
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_client::governance::TenantId;
use weft_client::inheritance::Governing;
use weft_client::strict::Product;
use weft_client::{Ino, VolumeId, site};
use weft_core::governance::hints::Birth;

use self::files::GovernedFiles;
use self::recorded::{Place, prefer};
use super::name_index::NameIndex;
use super::strict::{Coverage, Covered, Orphans, check_not_inherited};
use super::{governance, origins, policies};
use crate::error::{Error, Result};
use crate::locate::{Outage, Route, VolumePaths, find_paths};
use crate::path::{join, split, without_snapshot};
use crate::release::whereabouts::KeptFiles;
use crate::release::{Input, Provenance, ReleaseId};
use crate::tracking::{Dataset, spark_paths};

const MAX_NAMED_ORPHANS: usize = 100;

/// The keys of a manifest, a run and a logged model that name inputs.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Document {
    digest: String,
    inputs: Vec<Input>,
    environment: Option<ReleaseId>,
    #[serde(flatten)]
    provenance: Provenance,
    datasets: Vec<Dataset>,
    model_inputs: Vec<String>,
    model_outputs: Vec<(String, i64)>,
    run_id: String,
    /// Of a nested run.
    parent_run: String,
    /// What Spark's autologging has seen a run read.
    spark_tag: String,
    /// An endpoint's log topic, whose name is no id.
    is_log: bool,
    /// The birth of the product that it was restored from.
    copy_of: Option<String>,
    /// A restored file, which cannot inherit.
    is_file: bool,
    /// Of the contents of a version's files, unless it has too many.
    fingerprints: Option<BTreeSet<u64>>,
}

/// A product in one volume.
struct Node {
    volume: site::Volume,
    /// Of its directory, in the cluster.
    path: String,
    product: Product,
    document: Document,
}

/// Where an input leads.
#[derive(Clone, PartialEq)]
enum Source {
    Node(usize),
    /// A path under the policy.
    Governed(String),
    /// A directory, with the products that are below it now.
    Tree(String),
    /// A product or volume that cannot be found, so that its own inputs and policies are unknown.
    Missing(String),
    /// A version that may have been read. If the policy reaches it, the product is an orphan.
    Possible(usize),
    /// Governed data that a local path or URL may have meant. The product is an orphan.
    Namesake(String),
    /// Any other location that cannot be identified. The product is an orphan.
    Uncertain(String),
    /// The source of a version that has not recorded it. The product is an orphan.
    Unrecorded,
    /// With the cause.
    Unknown(String),
}

impl Source {
    fn makes_orphan(&self) -> bool {
        !matches!(self, Source::Node(_) | Source::Governed(_) | Source::Tree(_) | Source::Unknown(_))
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Birth(Birth),
    Digest(String),
    Path(String),
    /// The versions of this path.
    Ledger(String),
    /// Of a run or logged model.
    Id(String),
    /// The run that made the logged model with this id.
    MakerOf(String),
}

struct Graph<'a> {
    fs: &'a Fs,
    policy: &'a str,
    /// The caller's, if it governs only that tenant.
    tenant: Option<TenantId>,
    /// The paths that the policy is attached to.
    attached: Vec<String>,
    nodes: Vec<Node>,
    index: BTreeMap<Key, Vec<usize>>,
    tops: BTreeMap<VolumeId, VolumePaths>,
    places: BTreeMap<Birth, Vec<Place>>,
    /// What has moved under the policy since its last complete search, or while a copy had it.
    arrivals: BTreeSet<(Birth, VolumeId)>,
    /// By the birth of the volumes' root.
    governed_files: BTreeMap<String, Vec<GovernedFiles>>,
    /// Loaded for the first input that needs it.
    names: OnceLock<NameIndex>,
}

/// Those that have not inherited the policy yet.
pub(super) fn find<'a>(
    fs: &'a Fs,
    policy: &'a str,
    attaching: Option<String>,
    orphans: Orphans,
) -> BoxFuture<'a, Result<Coverage>> {
    Box::pin(async move {
        let (all, mut problems) = policies::list_available(fs).await?;
        let known = all.into_iter().find(|each| each.name == policy);
        let mut attached = known.ok_or_else(|| policies::missing(policy))?.paths;
        attached.extend(attaching);
        // A mirror may bring results without the data that they inherit from.
        // A detached policy still passes on from the directories that have inherited it.
        if attached.is_empty() && (!problems.is_empty() || Box::pin(check_not_inherited(fs, policy)).await.is_ok()) {
            return Ok(Coverage { problems, ..Coverage::default() });
        }

        let caller = governance(fs).await?.caller;
        let mut graph = Graph {
            fs,
            policy,
            tenant: caller.map(|user| user.tenant).filter(|tenant| tenant.0 != 0),
            attached,
            nodes: Vec::new(),
            index: BTreeMap::new(),
            tops: BTreeMap::new(),
            places: BTreeMap::new(),
            arrivals: BTreeSet::new(),
            governed_files: BTreeMap::new(),
            names: OnceLock::new(),
        };
        problems.extend(Box::pin(graph.load()).await?);
        let mut sources = Vec::new();
        for node in &graph.nodes {
            sources.push(Box::pin(graph.sources(node)).await);
        }

        graph.exempt_copies(&mut sources);
        for (node, own) in graph.nodes.iter().zip(&mut sources) {
            own.extend(node.origins().flat_map(|origin| graph.of_origin(origin)));
            own.extend(node.files().filter_map(|record| graph.of_read_files(record)));
            own.extend(graph.possible_bases(node));
            own.extend(graph.of_restored(node));
            own.extend(node.lacks_record().then_some(Source::Unrecorded));
        }

        let mut found = graph.search(&sources, orphans);
        found.problems.extend(problems);
        found.warnings.extend(Box::pin(graph.untraceable_warning()).await);
        Ok(found)
    })
}

/// A deleted volume counts while it can be brought back.
pub(super) async fn volumes(fs: &Fs) -> Result<Vec<site::Volume>> {
    let mut all = fs.client().volumes().await?;
    all.retain(|volume| volume.is_live() || volume.is_retained());
    Ok(all)
}

impl Graph<'_> {
    /// Returns a problem for each volume that could not be searched.
    async fn load(&mut self) -> Result<Vec<String>> {
        let fs = self.fs;
        let volumes = volumes(fs).await?;
        let live: BTreeSet<VolumeId> = volumes.iter().filter(|each| each.is_live()).map(|each| each.id).collect();
        self.tops = find_paths(fs, &live, None, Outage::Tolerated).await?;

        let mut problems = Vec::new();
        for volume in &volumes {
            let products = fs.client().products_with_earlier_logs(fs.cred(), volume).await;
            if let Err(error) = &products {
                problems.push(format!("volume {} was not examined: {error}", volume.name));
            }
            for product in products.unwrap_or_default() {
                let path = self.shown(volume, &Route::parse(&product.path));
                self.add(volume, path, product);
            }
        }

        match fs.client().arrivals(self.policy).await {
            Ok(all) => self.arrivals.extend(all.into_iter().map(|(volume, inode)| (inode, volume))),
            Err(error) => problems.push(format!("the data that has just moved was not examined: {error}")),
        }
        problems.extend(Box::pin(self.locate_origins(&volumes)).await);
        Ok(problems)
    }

    fn shown(&self, volume: &site::Volume, below: &Route) -> String {
        match self.tops.get(&volume.id) {
            Some(top) => top.shown(below),
            None => format!("{}:{}", volume.name, below.text()),
        }
    }

    fn add(&mut self, volume: &site::Volume, path: String, mut product: Product) {
        let parsed = serde_json::from_str::<Document>(&std::mem::take(&mut product.inputs));
        if let Err(error) = &parsed {
            product.problem.get_or_insert_with(|| format!("it is damaged: {error}"));
        }
        let document = parsed.unwrap_or_default();

        let mut keys = vec![Key::Birth(product.dir), Key::Path(path.clone())];
        match document.digest.as_str() {
            "" if document.is_log || document.copy_of.is_some() => {}
            "" => keys.push(Key::Id(split(&path).1.into())),
            digest => keys.push(Key::Digest(digest.into())),
        }
        keys.extend(document.model_outputs.iter().map(|(id, _)| Key::MakerOf(id.clone())));

        let node = Node { volume: volume.clone(), path, product, document };
        if node.version().is_some() {
            keys.push(Key::Ledger(ledger_of(&node.path)));
        }
        for key in keys {
            self.index.entry(key).or_default().push(self.nodes.len());
        }
        self.nodes.push(node);
    }

    fn get(&self, key: Key) -> Vec<usize> {
        self.index.get(&key).cloned().unwrap_or_default()
    }

    async fn sources(&self, node: &Node) -> Vec<Source> {
        let Document { inputs, environment, provenance, datasets, .. } = &node.document;
        let mut found: Vec<Source> = node.product.problem.iter().cloned().map(Source::Unknown).collect();
        let mut releases: Vec<&ReleaseId> = environment.iter().chain(&provenance.origin).collect();

        for input in inputs {
            match input {
                Input::Release(id) => releases.push(id),
                Input::Snapshot { path, snapshot_path, volume, snapshot } => {
                    let identity = provenance.identities.snapshot(volume, snapshot);
                    let files = KeptFiles { path: snapshot_path, volume, snapshot, identity };
                    found.extend(self.of_files(path, &files).await);
                }
            }
        }

        let mut locations = provenance.external_inputs.clone();
        for path in spark_paths(&node.document.spark_tag) {
            match path {
                Some(path) => locations.push(path.into()),
                None => found.push(Source::Uncertain("what Spark has read".into())),
            }
        }
        for dataset in datasets {
            match &dataset.release {
                Some(id) => {
                    releases.push(id);
                    locations.extend(dataset.locations().into_iter().skip(1));
                }
                None => {
                    found.extend(dataset.is_opaque().then(|| Source::Uncertain(dataset.uri())));
                    locations.extend(dataset.locations());
                    locations.extend(dataset.name.starts_with('/').then(|| dataset.name.clone()));
                }
            }
        }
        let mut all: BTreeSet<String> = datasets.iter().flat_map(Dataset::locations).collect();
        all.extend(locations.iter().cloned());
        if let Some(resolved) = &provenance.resolved {
            locations.retain(|location| !resolved.locations.contains(location));
        }

        let unknown = |error: Error| vec![Source::Unknown(error.to_string())];
        for location in &locations {
            for id in location.split('/') {
                found.extend(self.get(Key::Id(id.into())).into_iter().map(Source::Node));
            }
            found.extend(Box::pin(self.of_location(location)).await.unwrap_or_else(unknown));
        }
        if !self.governs(&node.path, &node.product.governing) {
            for location in &all {
                found.extend(Box::pin(self.of_namesakes(node, location)).await.unwrap_or_else(unknown));
            }
        }

        for id in releases {
            let copies = self.versions(id, provenance);
            if copies.is_empty() {
                found.extend(self.of_path(&id.path).await);
                found.push(Source::Missing(id.to_string()));
            }
            found.extend(copies.into_iter().map(Source::Node));
        }
        found.extend(self.runs_and_models(node).into_iter().map(Source::Node));
        found.extend(self.removed_runs_and_models(node));
        found
    }

    /// Those that alone have recorded a part of its lineage. Those of a version are among its origins.
    fn removed_runs_and_models(&self, node: &Node) -> Vec<Source> {
        let Document { model_inputs, run_id, parent_run, .. } = &node.document;
        let named = model_inputs.iter().chain([run_id, parent_run]).filter(|id| !id.is_empty());
        named.filter(|id| self.get(Key::Id(id.to_string())).is_empty()).cloned().map(Source::Missing).collect()
    }

    fn runs_and_models(&self, node: &Node) -> Vec<usize> {
        let Document { provenance, model_inputs, run_id, parent_run, .. } = &node.document;
        let mut texts: Vec<&String> =
            model_inputs.iter().chain([run_id, parent_run]).chain(&provenance.external_inputs).collect();
        if let Some(registration) = &provenance.registration {
            texts.extend([&registration.source, &registration.run_id, &registration.model_id]);
        }

        let mut found = self.get(Key::MakerOf(split(&node.path).1.into()));
        for id in texts.into_iter().flat_map(|text| text.split('/')) {
            found.extend(self.get(Key::Id(id.into())));
        }
        found
    }

    /// The copies of a version.
    fn versions(&self, id: &ReleaseId, provenance: &Provenance) -> Vec<usize> {
        let path = join(&id.path, id.version);
        let copies = match provenance.identities.release(id) {
            Some(identity) => self.get(Key::Birth(identity.tree)),
            None => {
                // A version cannot move within its volume.
                let mut same = self.get(Key::Digest(id.digest.clone()));
                same.retain(|at| path.ends_with(without_snapshot(&self.nodes[*at].product.path)));
                same
            }
        };
        prefer(copies, |at| self.nodes[*at].path == path)
    }

    /// A directory that is an input includes the governed directories below it.
    async fn of_files(&self, path: &str, files: &KeptFiles<'_>) -> Vec<Source> {
        if self.attached.iter().any(|top| is_within(top, path) || is_within(path, top)) {
            return vec![Source::Governed(path.into())];
        }

        let mut found = self.of_path(path).await;
        found.push(Source::Tree(path.trim_end_matches('/').into()));
        let kept = files.find(self.fs, "/").await;
        match kept {
            Ok(Some(kept)) => found.extend(self.of_path(&kept).await),
            Ok(None) => {}
            Err(error) => found.push(Source::Unknown(error.to_string())),
        }
        found
    }

    fn of_tree(&self, dir: &str) -> Source {
        if self.attached.iter().any(|top| is_within(top, dir)) {
            return Source::Governed(dir.into());
        }
        Source::Tree(dir.trim_end_matches('/').into())
    }

    async fn of_path(&self, path: &str) -> Vec<Source> {
        let found = Box::pin(self.follow(path)).await;
        match found {
            Ok(found) => found,
            Err(error) if error.is_bad_path() => Vec::new(),
            Err(error) => vec![Source::Unknown(error.to_string())],
        }
    }

    async fn follow(&self, given: &str) -> Result<Vec<Source>> {
        let path = origins::resolve(self.fs, given).await?;
        let nearest = origins::nearest(self.fs, &path).await?;
        if self.governs(&path, &nearest.governing) {
            return Ok(vec![Source::Governed(given.into())]);
        }

        let mut found = Vec::new();
        let mut above = path.as_str();
        while !above.is_empty() {
            found.extend(self.get(Key::Path(above.into())).into_iter().map(Source::Node));
            above = split(above).0;
        }
        found.extend(nearest.obstacle.filter(Error::is_denied).map(|error| Source::Unknown(error.to_string())));
        Ok(found)
    }

    /// The paths stand in for the servers in a dry run, before the policy is strict or attached.
    fn governs(&self, path: &str, governing: &Governing) -> bool {
        self.decides(governing) || self.attached.iter().any(|top| is_within(path, top))
    }

    fn decides(&self, governing: &Governing) -> bool {
        governing.attached.iter().chain(&governing.strict).any(|name| name == self.policy)
    }

    /// Also if it was lifted.
    fn has_inherited(&self, at: usize) -> bool {
        self.nodes[at].product.governing.inherited.iter().any(|each| each.policy == self.policy)
    }

    /// A copy repeats the inputs of its origin. They count only through the origin, which may have been cleared.
    fn exempt_copies(&self, sources: &mut [Vec<Source>]) {
        let all = sources.to_vec();
        for (node, own) in self.nodes.iter().zip(sources) {
            let provenance = &node.document.provenance;
            for origin in provenance.origin.iter().flat_map(|id| self.versions(id, provenance)) {
                if self.nodes[origin].product.dir != node.product.dir {
                    own.retain(|source| *source == Source::Node(origin) || !all[origin].contains(source));
                }
            }
        }
    }

    fn search(&self, sources: &[Vec<Source>], orphans: Orphans) -> Coverage {
        let is_governed: Vec<bool> =
            self.nodes.iter().map(|node| self.governs(&node.path, &node.product.governing)).collect();
        let mut users = vec![Vec::new(); self.nodes.len()];
        let mut trees: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        let mut queue = VecDeque::new();
        for (at, own) in sources.iter().enumerate() {
            let restricts_orphan = orphans == Orphans::Restrict && !is_governed[at];
            for source in own {
                match source {
                    _ if source.makes_orphan() && !restricts_orphan => {}
                    Source::Node(input) | Source::Possible(input) if is_governed[*input] => {
                        queue.push_back((at, self.nodes[*input].name()))
                    }
                    Source::Node(input) | Source::Possible(input) => users[*input].push(at),
                    Source::Governed(path) => queue.push_back((at, path.clone())),
                    Source::Tree(dir) => trees.entry(dir.as_str()).or_default().push(at),
                    Source::Missing(id) | Source::Namesake(id) | Source::Uncertain(id) => {
                        queue.push_back((at, id.clone()))
                    }
                    Source::Unrecorded => queue.push_back((at, "its unrecorded source".into())),
                    Source::Unknown(_) => {}
                }
            }
        }
        for (node, is_governed) in self.nodes.iter().zip(&is_governed) {
            if *is_governed {
                queue.extend(node.take_users_above(&mut trees));
            }
        }

        let mut found = Coverage::default();
        let mut reached = BTreeSet::new();
        while let Some((at, input)) = queue.pop_front() {
            if self.has_inherited(at) || !reached.insert(at) {
                continue;
            }
            let node = &self.nodes[at];
            queue.extend(users[at].iter().map(|user| (*user, node.name())));
            queue.extend(node.take_users_above(&mut trees));
            if node.document.is_file {
                if !is_governed[at] && !found.covered.iter().any(|dir| is_within(&node.path, &dir.path)) {
                    found.problems.push(format!(
                        "{} is a restored file of {input}: attach the policy to its directory, move it under the \
                         policy, or delete it and its snapshots",
                        node.path
                    ));
                }
                continue;
            }
            if node.product.dir.ino == Ino::ROOT {
                if !is_governed[at] {
                    let name = node.name();
                    found.problems.push(format!("{name} is a volume with data of {input}: attach the policy to it"));
                }
                continue;
            }
            let volume = node.volume.clone();
            found.covered.push(Covered { path: node.name(), input, volume, dir: node.product.dir });
        }

        self.report_open(sources, orphans, |at| is_governed[at] || reached.contains(&at), &mut found);
        found
    }

    /// Adds the doubts about the products that stay open.
    fn report_open(
        &self,
        sources: &[Vec<Source>],
        orphans: Orphans,
        is_closed: impl Fn(usize) -> bool,
        found: &mut Coverage,
    ) {
        let mut open = Vec::new();
        for (at, node) in self.nodes.iter().enumerate() {
            if is_closed(at) || self.has_inherited(at) {
                continue;
            }
            let unknown = sources[at].iter().find(|each| matches!(each, Source::Unknown(_)));
            if unknown.is_some() && self.tenant.is_some_and(|tenant| tenant != node.volume.tenant) {
                found.needs_cluster_search = true;
            } else if let Some(Source::Unknown(why)) = unknown {
                found.problems.push(format!("{} was not examined: {why}", node.name()));
            }

            let cause = sources[at].iter().find_map(|source| match source {
                Source::Missing(id) => Some(format!(
                    "its input {id} is deleted, at another site, only partly recorded, or of an unknown version"
                )),
                Source::Namesake(path) => Some(format!("one of its inputs may be {path}")),
                Source::Possible(input) if is_closed(*input) => {
                    Some(format!("it has not recorded whether it was made from {}", self.nodes[*input].name()))
                }
                Source::Uncertain(path) => Some(format!("its input ({path}) cannot be identified")),
                Source::Unrecorded => Some("the Weft that published it did not record its source".into()),
                _ => None,
            });
            if let Some(cause) = cause {
                open.push(format!("{} stays open, since {cause}", node.name()));
                found.doubtful.insert(node.product.dir);
            }
        }

        if found.needs_cluster_search {
            let text = "you cannot examine all results in shared volumes, so the cluster searches those";
            found
                .warnings
                .push(format!("{text}: `weft cluster status` reports `derived_data_open` while any may be open"));
        }
        if open.is_empty() {
            return;
        }
        if open.len() > MAX_NAMED_ORPHANS {
            let rest = open.drain(MAX_NAMED_ORPHANS..).count();
            open.push(format!("so do {rest} more results, which `--dry-run --orphans restrict` lists"));
        }

        if orphans == Orphans::Skip {
            found.warnings.extend(open);
        } else {
            found.problems.extend(open);
            found.problems.push(format!(
                "add `--orphans restrict` to let them all inherit policy {}, or attach it to those that hold its data \
                 and add `--orphans skip`",
                self.policy
            ));
        }
    }
}

impl Node {
    /// Takes the products that have a directory above this one as an input, each with this one's name.
    fn take_users_above(&self, trees: &mut BTreeMap<&str, Vec<usize>>) -> Vec<(usize, String)> {
        let above = self.path.match_indices('/').map(|(end, _)| &self.path[..end]);
        above.filter_map(|dir| trees.remove(dir)).flatten().map(|user| (user, self.name())).collect()
    }

    fn version(&self) -> Option<u64> {
        if self.document.digest.is_empty() { None } else { split(&self.path).1.parse().ok() }
    }

    /// Whether it is a version whose source is unknown.
    fn lacks_record(&self) -> bool {
        let Provenance { resolved, origin, registration, .. } = &self.document.provenance;
        self.version().is_some() && resolved.is_none() && origin.is_none() && registration.is_none()
    }

    fn name(&self) -> String {
        match self.version() {
            Some(version) => format!("{}@{version}", split(&self.path).0),
            None => self.path.clone(),
        }
    }
}

/// The live path of a version's ledger, also if only a snapshot has the version.
fn ledger_of(version: &str) -> String {
    let (top, below) = version.split_at(version.find("/.snapshot/").unwrap_or(0));
    format!("{top}{}", split(without_snapshot(below)).0)
}

fn is_within(path: &str, top: &str) -> bool {
    path.strip_prefix(top.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
