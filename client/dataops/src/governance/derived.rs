//! Finds the products that are derived from a policy's data: a breadth-first search over the inputs that the servers
//! report. It reads no file, so it needs no right under any policy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures::future::BoxFuture;
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_client::inheritance::Governing;
use weft_client::strict::Product;
use weft_client::{VolumeId, site};
use weft_core::governance::hints::Birth;

use super::strict::{Coverage, Covered, Orphans, check_not_inherited};
use super::{origins, policies};
use crate::error::{Error, Result};
use crate::locate::{Outage, Route, find_paths};
use crate::path::{components, join, split};
use crate::release::whereabouts::KeptFiles;
use crate::release::{Input, Provenance, ReleaseId};
use crate::tracking::Dataset;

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
    /// A version that no volume or snapshot has, so that its own inputs are unknown.
    Missing(String),
    /// With the cause.
    Unknown(String),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Birth(Birth),
    Digest(String),
    Path(String),
    /// Of a run or logged model.
    Id(String),
    /// The run that made the logged model with this id.
    MakerOf(String),
}

struct Graph<'a> {
    fs: &'a Fs,
    policy: &'a str,
    /// The paths that the policy is attached to.
    attached: Vec<String>,
    nodes: Vec<Node>,
    index: BTreeMap<Key, Vec<usize>>,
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
        if attached.is_empty()
            && Box::pin(super::strict::check_not_inherited(fs, policy)).await.is_ok()
            && (!problems.is_empty() || check_not_inherited(fs, policy).await.is_ok())
        {
            return Ok(Coverage { problems, ..Coverage::default() });
        }

        let mut graph = Graph { fs, policy, attached, nodes: Vec::new(), index: BTreeMap::new() };
        problems.extend(Box::pin(graph.load()).await?);
        let mut sources = Vec::new();
        for node in &graph.nodes {
            sources.push(Box::pin(graph.sources(node)).await);
        }

        graph.exempt_copies(&mut sources);
        let mut found = graph.search(&sources, orphans);
        found.problems.extend(problems);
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
        let tops = find_paths(fs, &live, None, Outage::Tolerated).await?;

        let mut problems = Vec::new();
        for volume in &volumes {
            let products = fs.client().products(fs.cred(), volume).await;
            if let Err(error) = &products {
                problems.push(format!("volume {} was not examined: {error}", volume.name));
            }
            for product in products.unwrap_or_default() {
                let path = match tops.get(&volume.id) {
                    Some(top) => top.shown(&Route::parse(&product.path)),
                    None => format!("{}:{}", volume.name, product.path),
                };
                self.add(volume, path, product);
            }
        }
        Ok(problems)
    }

    fn add(&mut self, volume: &site::Volume, path: String, mut product: Product) {
        let parsed = serde_json::from_str::<Document>(&std::mem::take(&mut product.inputs));
        if let Err(error) = &parsed {
            product.problem.get_or_insert_with(|| format!("it is damaged: {error}"));
        }
        let document = parsed.unwrap_or_default();

        let mut keys = vec![Key::Birth(product.dir), Key::Path(path.clone())];
        keys.push(match document.digest.as_str() {
            "" => Key::Id(split(&path).1.into()),
            digest => Key::Digest(digest.into()),
        });
        keys.extend(document.model_outputs.iter().map(|(id, _)| Key::MakerOf(id.clone())));
        for key in keys {
            self.index.entry(key).or_default().push(self.nodes.len());
        }
        self.nodes.push(Node { volume: volume.clone(), path, product, document });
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
        for dataset in datasets {
            match &dataset.release {
                Some(id) => releases.push(id),
                None => found.extend(self.of_dataset(dataset).await),
            }
        }
        for uri in &provenance.external_inputs {
            let source = serde_json::json!({ "uri": uri }).to_string();
            found.extend(self.of_dataset(&Dataset { source, ..Dataset::default() }).await);
        }

        for id in releases {
            let copies = self.versions(id, provenance);
            if copies.is_empty() {
                found.extend(self.of_path(&id.path, false).await);
                found.push(Source::Missing(id.to_string()));
            }
            found.extend(copies.into_iter().map(Source::Node));
        }
        found.extend(self.runs_and_models(node).into_iter().map(Source::Node));
        found
    }

    fn runs_and_models(&self, node: &Node) -> Vec<usize> {
        let Document { provenance, model_inputs, run_id, .. } = &node.document;
        let mut texts: Vec<&String> = model_inputs.iter().chain([run_id]).chain(&provenance.external_inputs).collect();
        if let Some(registration) = &provenance.registration {
            texts.extend([&registration.source, &registration.run_id, &registration.model_id]);
        }

        let mut found = self.get(Key::MakerOf(split(&node.path).1.into()));
        for id in texts.into_iter().flat_map(|text| text.split('/')) {
            found.extend(self.get(Key::Id(id.into())));
        }
        found
    }

    /// The copies of a version. A clone may have policies of its own, so the one at the recorded path is preferred.
    fn versions(&self, id: &ReleaseId, provenance: &Provenance) -> Vec<usize> {
        let path = join(&id.path, id.version);
        let mut copies = match provenance.identities.release(id) {
            Some(identity) => self.get(Key::Birth(identity.tree)),
            None => {
                // A version cannot move within its volume.
                let mut same = self.get(Key::Digest(id.digest.clone()));
                same.retain(|at| path.ends_with(without_snapshot(&self.nodes[*at].product.path)));
                same
            }
        };
        if copies.iter().any(|at| self.nodes[*at].path == path) {
            copies.retain(|at| self.nodes[*at].path == path);
        }
        copies
    }

    /// A directory that is an input includes the governed directories below it.
    async fn of_files(&self, path: &str, files: &KeptFiles<'_>) -> Vec<Source> {
        if self.attached.iter().any(|top| is_within(top, path) || is_within(path, top)) {
            return vec![Source::Governed(path.into())];
        }

        let mut found = self.of_path(path, false).await;
        found.push(Source::Tree(path.trim_end_matches('/').into()));
        let kept = files.find(self.fs, "/").await;
        match kept {
            Ok(Some(kept)) => found.extend(self.of_path(&kept, false).await),
            Ok(None) => {}
            Err(error) => found.push(Source::Unknown(error.to_string())),
        }
        found
    }

    async fn of_dataset(&self, dataset: &Dataset) -> Vec<Source> {
        let mut found = Vec::new();
        let mut exists = false;
        for each in dataset.possible_paths_near(&self.attached) {
            // As when the input was logged, guessing ends at the first path that exists.
            if exists && each.is_guess {
                continue;
            }
            found.extend(self.of_path(&each.path, each.is_guess).await);

            let dir = before_glob(&each.path);
            exists = false;
            if !dir.is_empty() {
                match self.fs.try_exists(&dir).await.map_err(Error::from) {
                    Ok(is_there) => exists = is_there,
                    // `of_path` has reported a denial that matters.
                    Err(error) if error.is_bad_path() || error.is_denied() => {}
                    Err(error) => {
                        // A wrong guess would restrict the result for good.
                        exists = true;
                        found.push(Source::Unknown(error.to_string()));
                    }
                }

                let is_governed = self.attached.iter().any(|top| is_within(top, &dir));
                found.push(if is_governed { Source::Governed(dir) } else { Source::Tree(dir) });
            }
        }
        found
    }

    async fn of_path(&self, path: &str, must_exist: bool) -> Vec<Source> {
        let found = Box::pin(self.follow(path, must_exist)).await;
        match found {
            Ok(found) => found,
            Err(error) if error.is_bad_path() => Vec::new(),
            Err(error) => vec![Source::Unknown(error.to_string())],
        }
    }

    async fn follow(&self, given: &str, must_exist: bool) -> Result<Vec<Source>> {
        let path = origins::resolve(self.fs, given).await?;
        let nearest = origins::nearest(self.fs, &path).await?;
        if must_exist && nearest.obstacle.as_ref().is_some_and(|error| !error.is_denied()) {
            return Ok(Vec::new());
        }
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
        governing.attached.iter().chain(&governing.strict).any(|name| name == self.policy)
            || self.attached.iter().any(|top| is_within(path, top))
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
            for source in own {
                match source {
                    Source::Node(input) if is_governed[*input] => queue.push_back((at, self.nodes[*input].name())),
                    Source::Node(input) => users[*input].push(at),
                    Source::Governed(path) => queue.push_back((at, path.clone())),
                    Source::Tree(dir) => trees.entry(dir.as_str()).or_default().push(at),
                    Source::Missing(id) if orphans == Orphans::Restrict && !is_governed[at] => {
                        queue.push_back((at, id.clone()))
                    }
                    Source::Missing(_) | Source::Unknown(_) => {}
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
            let volume = node.volume.clone();
            found.covered.push(Covered { path: node.name(), input, volume, dir: node.product.dir });
        }

        for (at, node) in self.nodes.iter().enumerate() {
            if is_governed[at] || self.has_inherited(at) || reached.contains(&at) {
                continue;
            }
            if let Some(Source::Unknown(why)) = sources[at].iter().find(|each| matches!(each, Source::Unknown(_))) {
                found.problems.push(format!("{} was not examined: {why}", node.name()));
            }
            if let Some(Source::Missing(id)) = sources[at].iter().find(|each| matches!(each, Source::Missing(_))) {
                let open = format!("{} stays open, since its input {id} is deleted or at another site", node.name());
                if orphans == Orphans::Skip {
                    found.warnings.push(open);
                } else {
                    found.problems.push(format!("{open}: add `--orphans restrict` or `--orphans skip`"));
                }
            }
        }
        found
    }
}

impl Node {
    /// Takes the products that have a directory above this one as an input, each with this one's name.
    fn take_users_above(&self, trees: &mut BTreeMap<&str, Vec<usize>>) -> Vec<(usize, String)> {
        let above = self.path.match_indices('/').map(|(end, _)| &self.path[..end]);
        above.filter_map(|dir| trees.remove(dir)).flatten().map(|user| (user, self.name())).collect()
    }

    fn name(&self) -> String {
        let (ledger, version) = split(&self.path);
        let is_version = !self.document.digest.is_empty() && version.parse::<u64>().is_ok();
        if is_version { format!("{ledger}@{version}") } else { self.path.clone() }
    }
}

/// Empty for the root.
fn before_glob(path: &str) -> String {
    let fixed = components(path).take_while(|part| !part.contains(['*', '?', '[', '{']));
    fixed.fold(String::new(), |dir, part| join(&dir, part))
}

fn is_within(path: &str, top: &str) -> bool {
    path.strip_prefix(top.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn without_snapshot(path: &str) -> &str {
    path.strip_prefix("/.snapshot/").and_then(|rest| Some(&rest[rest.find('/')?..])).unwrap_or(path)
}
