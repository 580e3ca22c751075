//! The releases that were made from a version.
//!
//! A version has only hints of them, which any reader can add. Each hint leads to a dependent, is proven to lead to
//! none, or is *unresolved*. An unresolved one keeps the version as a dependent does, unless the user overrides it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use weft_client::{Ino, Timestamp};
use weft_core::governance::hints::{self, Hint, HintKind};

use super::erase::permitted;
use super::ledger::{DEPENDENTS, Ledger};
use super::resolve::{self, Staging};
use super::wanted::Wanted;
use super::{Info, Ref, Reference, Release};
use crate::error::{At, Error, Result, optional};
use crate::path::join;

/// A release that needs a version, or may.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Dependent {
    /// Its present path if it is [`State::Published`], and otherwise the one that it registered.
    pub(crate) path: String,
    pub(crate) version: u64,
    pub(crate) state: State,
}

/// What is known of a [`Dependent`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// It exists, or this user may not look.
    Published,
    /// Its publisher may still commit it.
    Publishing,
    /// It exists in this volume, but this user has no path to it.
    Pathless { volume: String },
    /// The mirror at this site has reported it.
    Remote { site: String },
    /// It was neither found nor proven gone.
    Unresolved { why: String },
}

/// All that is registered with a version.
pub(super) struct Hints {
    pub(super) all: Vec<Hint>,
    /// The texts of those in this cluster's index. The others are links, which a mirror may have brought.
    pub(super) indexed: BTreeSet<String>,
    /// The birth time of each link, by its text.
    linked: BTreeMap<String, Timestamp>,
}

impl Hints {
    /// Whether a hint's path was registered before a ledger was created, which then has only taken over that path. A
    /// wrong clock makes a hint unresolved at worst.
    pub(super) fn predates(&self, hint: &Hint, ledger: Timestamp) -> bool {
        self.linked.get(&hint.release()).is_some_and(|linked| ledger.is_ahead_of(*linked))
    }

    /// The paths that no identity stands for, each as `PATH@VERSION`. A tree is staged before it registers, so a later
    /// one is of another release.
    pub(super) fn unidentified(&self) -> BTreeSet<String> {
        let mut all = self.all.clone();
        all.retain(|hint| !matches!(&hint.kind, HintKind::Identity(it) if self.predates(hint, it.tree.time)));
        hints::unidentified(&all).into_iter().map(Hint::release).collect()
    }
}

impl Dependent {
    pub(super) fn of(hint: &Hint, state: State) -> Dependent {
        Dependent { path: hint.path.clone(), version: hint.version, state }
    }

    pub(crate) fn reference(&self) -> Reference {
        Reference { path: self.path.clone(), at: Ref::Version(self.version) }
    }

    /// Whether it is another version of a ledger.
    pub(super) fn is_in(&self, ledger: &Ledger) -> bool {
        self.state == State::Published && self.path == ledger.path
    }

    /// Whether `retire --force` passes over it: this user cannot find out here whether it still exists.
    pub(super) fn can_be_overridden(&self) -> bool {
        matches!(self.state, State::Remote { .. } | State::Unresolved { .. })
    }
}

impl fmt::Display for Dependent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let release = self.reference();
        match &self.state {
            State::Published => write!(f, "{release}"),
            State::Publishing => write!(f, "{release}, which is being published"),
            State::Pathless { volume } => write!(f, "the release of volume {volume} that was {release}"),
            State::Remote { site } => write!(f, "{release} at site {site}"),
            State::Unresolved { why } => write!(f, "{release} (unresolved: {why})"),
        }
    }
}

impl Ledger {
    /// The releases that depend on a version, or may. Those that are still being published are left out.
    pub(crate) fn dependents(&self, version: u64) -> BoxFuture<'_, Result<Vec<Dependent>>> {
        Box::pin(async move { resolve::dependents(&Wanted::of(self, version).await?, Staging::Skip).await })
    }

    /// As [`Ledger::dependents`], but waits for those that are being published.
    pub(crate) fn await_dependents(&self, version: u64) -> BoxFuture<'_, Result<Vec<Dependent>>> {
        Box::pin(async move { resolve::dependents(&Wanted::of(self, version).await?, Staging::Await).await })
    }

    /// Whether a release has registered with a version under its present path.
    pub(crate) async fn has_hint_of(&self, version: u64, user: &Release) -> Result<bool> {
        let dir = self.version_dir(version).await?;
        let hints = self.hints(version, dir.ino).await?;
        Ok(hints.all.iter().any(|hint| hint.path == user.path && hint.version == user.info.version))
    }

    /// `None` if the version's manifest cannot be parsed.
    pub(super) async fn digest(&self, version: u64) -> Result<Option<String>> {
        match Info::read(&self.fs, &join(&self.path, version)).await {
            Err(Error::Corrupt(_) | Error::NewerFormat(_)) => Ok(None),
            info => Ok(Some(info?.digest)),
        }
    }

    /// Of the version in `dir`.
    pub(super) async fn hints(&self, version: u64, dir: Ino) -> Result<Hints> {
        let indexed = optional(self.volume.dependents(self.fs.cred(), dir).await.at(&self.path))?.unwrap_or_default();
        let indexed: BTreeSet<String> = indexed.into_iter().collect();
        let linked = permitted(self.links(version).await)?.unwrap_or_default();

        let texts: BTreeSet<&String> = indexed.iter().chain(linked.keys()).collect();
        let all = texts.into_iter().filter_map(|text| Hint::parse(text)).collect();
        Ok(Hints { all, indexed, linked })
    }

    async fn links(&self, version: u64) -> Result<BTreeMap<String, Timestamp>> {
        let prefix = format!("{version}-");
        let mut targets = BTreeMap::new();
        let mut links = self.fs.read_dir(join(&self.path, DEPENDENTS)).await?;
        while let Some(link) = links.try_next().await? {
            if link.kind() == weft_client::Kind::Symlink && link.name().as_bytes().starts_with(prefix.as_bytes()) {
                let target = link.read_link().await?.to_string_lossy().into_owned();
                targets.insert(target, link.metadata().await?.btime);
            }
        }
        Ok(targets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_ledger_does_not_stand_for_an_earlier_one_at_its_path() {
        let unidentified = |linked_s| {
            let all = ["/m@1", "id:7,0,5,6,9.5000.0,12.5001.0:/m@1"].map(|text| Hint::parse(text).unwrap()).into();
            let linked = BTreeMap::from([("/m@1".to_string(), Timestamp { secs: linked_s, nanos: 0 })]);
            Hints { all, indexed: BTreeSet::new(), linked }.unidentified()
        };

        assert!(unidentified(5002).is_empty());
        assert!(unidentified(4999).is_empty(), "the clocks of two groups differ a little");
        assert_eq!(unidentified(1000), BTreeSet::from(["/m@1".to_string()]));
    }
}
