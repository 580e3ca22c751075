//! The volumes, and who may read and change their files, as the guide to policies describes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::contents::{Contents, Facts};
use super::nested::Nested;

/// The volume that all others are made from.
pub(super) const MAIN: &str = "v";
/// Each policy has the name of the one user, beside the administrator, that it lets read and write.
pub(super) const USERS: [&str; 2] = ["ana", "ben"];
/// The strict policy of the datasets, which lets the administrator and those users read.
pub(super) const STRICT: &str = "sets";
/// A colleague of theirs who lifts that policy, and may not read under it.
pub(super) const OPERATOR: &str = "olga";
/// That of those users and of all volumes.
pub(super) const TENANT: &str = "acme";
/// The administrator of another tenant.
pub(super) const OUTSIDER: &str = "eve";

/// The number of the file or directory at each path in a volume. Files are those with an extension.
pub(super) type Tree = BTreeMap<PathBuf, u64>;
pub(super) type Policies = BTreeSet<&'static str>;

#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) policy: &'static str,
    path: PathBuf,
    /// The directory that it follows; `None` if it holds for the path.
    dir: Option<u64>,
    /// The name of the volume that it was made in.
    owner: String,
    /// The same in each volume that has it.
    id: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Volume {
    pub(super) tree: Tree,
    pub(super) contents: Contents,
    pub(super) snapshots: Vec<Snapshot>,
    pub(super) rules: Vec<Rule>,
    /// It was the main volume before a rollback or a promotion, and is only read.
    pub(super) is_kept: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) name: String,
    pub(super) tree: Tree,
    pub(super) contents: Contents,
}

#[derive(Debug)]
pub(super) struct Model {
    pub(super) facts: Facts,
    pub(super) volumes: BTreeMap<String, Volume>,
    /// `None` at a site that has only the main volume.
    pub(super) nested: Option<Nested>,
    last_number: u64,
}

pub(super) fn is_file(path: &Path) -> bool {
    path.extension().is_some()
}

pub(super) fn allows(policies: &Policies, user: &str) -> bool {
    user == "admin" || policies.iter().all(|policy| *policy == user)
}

impl Volume {
    /// The policies of a path in the volume or in one of its snapshots, apart from where its files are now.
    pub(super) fn policies_in(&self, tree: &Tree, path: &Path) -> Policies {
        let governs = |rule: &&Rule| match rule.dir {
            None => path.starts_with(&rule.path),
            Some(dir) => path.ancestors().any(|above| tree.get(above) == Some(&dir)),
        };
        self.rules.iter().filter(governs).map(|rule| rule.policy).collect()
    }

    pub(super) fn policies(&self, path: &Path) -> Policies {
        self.policies_in(&self.tree, path)
    }

    /// Reading follows a path, so the places where its directories are now count too.
    pub(super) fn to_read(&self, tree: &Tree, path: &Path) -> Policies {
        let now = path.ancestors().filter_map(|above| self.path_of(*tree.get(above)?));
        now.flat_map(|now| self.policies(now)).chain(self.policies_in(tree, path)).collect()
    }

    /// The policies whose right to write it takes to remove or replace what is at a path.
    pub(super) fn to_replace(&self, path: &Path) -> Policies {
        let place = |rule: &Rule| rule.dir.map_or(Some(rule.path.clone()), |dir| self.path_of(dir).cloned());
        let below = self.rules.iter().filter(|rule| place(rule).is_some_and(|place| place.starts_with(path)));
        below.map(|rule| rule.policy).chain(self.policies(path)).collect()
    }

    /// Where `weft policy list` shows a rule.
    pub(super) fn shown<'a>(&'a self, rule: &'a Rule) -> &'a PathBuf {
        rule.dir.and_then(|dir| self.path_of(dir)).unwrap_or(&rule.path)
    }

    /// Whether `weft policy list` is sure to show a rule.
    pub(super) fn is_listed(&self, rule: &Rule) -> bool {
        rule.dir.is_none_or(|dir| self.path_of(dir).is_some())
    }

    fn path_of(&self, number: u64) -> Option<&PathBuf> {
        self.tree.iter().find(|(_, its)| **its == number).map(|(path, _)| path)
    }
}

impl Model {
    pub(super) fn new() -> Model {
        let volumes = BTreeMap::from([(MAIN.into(), Volume::default())]);
        Model { facts: Facts::default(), volumes, nested: None, last_number: 0 }
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn volume(&mut self, name: &str) -> &mut Volume {
        self.volumes.get_mut(name).unwrap()
    }

    pub(super) fn attach(&mut self, volume: &str, policy: &'static str, path: &Path) {
        let dir = self.volumes[volume].tree[path];
        self.bind(volume, policy, path, None);
        self.bind(volume, policy, path, Some(dir));
    }

    fn bind(&mut self, volume: &str, policy: &'static str, path: &Path, dir: Option<u64>) {
        let rule = Rule { policy, path: path.into(), dir, owner: volume.into(), id: self.next_number() };
        let reached = self.volumes.iter_mut().filter(|(name, _)| volume == MAIN || *name == volume);
        reached.for_each(|(_, reached)| reached.rules.push(rule.clone()));
    }

    /// Returns false, and changes nothing, if the volume inherits a rule there.
    pub(super) fn detach(&mut self, name: &str, policy: &str, path: &Path) -> bool {
        let volume = &self.volumes[name];
        let there = volume.rules.iter().filter(|rule| rule.policy == policy && volume.shown(rule) == path);
        if name != MAIN && there.clone().any(|rule| rule.owner != name) {
            return false;
        }

        let own: Vec<u64> = there.map(|rule| rule.id).collect();
        self.volumes.values_mut().for_each(|volume| volume.rules.retain(|rule| !own.contains(&rule.id)));
        true
    }

    /// A directory takes the policy of its path along.
    pub(super) fn rename(&mut self, name: &str, from: &Path, to: &Path) {
        for rule in self.volumes[name].rules.clone() {
            let volume = &self.volumes[name];
            let left =
                volume.tree.get(&rule.path).copied().filter(|_| rule.dir.is_none() && rule.path.starts_with(from));
            if left.is_some() && !volume.rules.iter().any(|other| other.dir == left && other.policy == rule.policy) {
                self.bind(name, rule.policy, &rule.path, left);
            }
        }

        let moved =
            |path: PathBuf| path.strip_prefix(from).map_or(path.clone(), |rest| to.iter().chain(rest).collect());
        let tree = &mut self.volume(name).tree;
        *tree = std::mem::take(tree).into_iter().map(|(path, number)| (moved(path), number)).collect();
    }

    /// Clones the `nth` snapshot of the main volume.
    pub(super) fn clone_snapshot(&mut self, nth: usize, name: &str) {
        let mut clone = self.volumes[MAIN].clone();
        clone.snapshots.truncate(nth + 1);
        clone.tree = clone.snapshots[nth].tree.clone();
        clone.contents = clone.snapshots[nth].contents.clone();
        self.volumes.insert(name.into(), clone);
    }

    /// Swaps a clone with the main volume.
    pub(super) fn promote(&mut self, name: &str) {
        let clone = self.volumes.remove(name).unwrap();
        let former = std::mem::replace(self.volume(MAIN), clone);
        self.volumes.insert(name.into(), Volume { is_kept: true, ..former });
    }
}
