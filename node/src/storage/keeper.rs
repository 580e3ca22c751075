//! Runs the background work of each space that has a tier rule or locators, on the leader of its group.
//!
//! All its state is soft: the locators and the directory show a new leader what is left to do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::storage::locator::{self, Listed, LocatorStep};
use weft_core::storage::{StorageUsage, TierId};
use weft_proto::pb;
use weft_proto::rate::RateLimiter;

use super::Storage;
use crate::meta::Group;
use crate::meta::copier::Copier;
use crate::settings::ChunkSettings;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Locators read at a time, and the pause between two pages of any scan.
pub(super) const PAGE: usize = 512;
pub(super) const PAGE_PAUSE: Duration = Duration::from_millis(2);
/// Chunks that this node moves at a time.
pub(super) const TRANSFERS: usize = 4;
/// After this many failed scrubs in a row, the status shows why.
const MAX_FAILED_SCRUBS: u32 = 3;

/// What the leader knows of a space.
#[derive(Default)]
pub(super) struct SpaceState {
    /// `None` until the first count.
    pub(super) usage: Option<StorageUsage>,
    pub(super) mover_trouble: Option<String>,
    pub(super) janitor_trouble: Option<String>,
    /// The uploads that failed in the mover's present pass.
    pub(super) failed_uploads: usize,
    /// The tiers that the space has used in this term.
    pub(super) tiers: BTreeSet<TierId>,
    /// For each tier's name, how many scrubs have failed in a row, and why.
    failed_scrubs: BTreeMap<String, (u32, String)>,
}

impl SpaceState {
    pub(super) fn note_scrub(&mut self, tier: String, failure: Option<Refusal>) {
        let (count, _) = self.failed_scrubs.remove(&tier).unwrap_or_default();
        self.failed_scrubs.extend(failure.map(|why| (tier, (count + 1, why.to_string()))));
    }

    fn troubles(&self) -> impl Iterator<Item = pb::TierTrouble> {
        let lasting = self.failed_scrubs.iter().filter(|(_, (count, _))| *count >= MAX_FAILED_SCRUBS);
        lasting.map(|(tier, (_, why))| pb::TierTrouble { tier: tier.clone(), why: why.clone(), ..Default::default() })
    }
}

/// The spaces that this node works on.
#[derive(Default)]
pub(super) struct Spaces(Mutex<BTreeMap<SpaceId, SpaceState>>);

impl Spaces {
    pub(super) fn with<T>(&self, space: SpaceId, use_it: impl FnOnce(&mut SpaceState) -> T) -> Option<T> {
        self.0.lock().get_mut(&space).map(use_it)
    }

    pub(super) fn troubles(&self) -> Vec<pb::TierTrouble> {
        self.0.lock().values().flat_map(SpaceState::troubles).collect()
    }
}

/// What the keepers of a node share.
pub(crate) struct Keepers {
    pub(super) copier: Copier,
    pub(super) transfers: Semaphore,
    pub(super) pace: RateLimiter,
    /// `None` if scrubbing is off.
    pub(super) scrub_interval: Option<Duration>,
    /// How long an upload that failed may take to arrive all the same.
    pub(super) late_uploads: Duration,
}

/// The work on one space.
pub(super) struct Keeper {
    pub(super) node: Arc<Keepers>,
    pub(super) storage: Arc<Storage>,
    pub(super) group: Arc<Group>,
    pub(super) space: SpaceId,
}

impl Keepers {
    pub(crate) fn new(copier: Copier, settings: &ChunkSettings) -> Arc<Keepers> {
        Arc::new(Keepers {
            copier,
            transfers: Semaphore::new(TRANSFERS),
            pace: RateLimiter::new(settings.catch_up_mib_s << 20),
            scrub_interval: (settings.scrub_mib_s > 0).then(|| Duration::from_secs(settings.scrub_pause_s)),
            late_uploads: Duration::from_secs(settings.scrub_pause_s),
        })
    }

    /// Runs for ever.
    pub(crate) async fn run(self: Arc<Self>) {
        futures::future::join3(self.clone().sweep(), self.clone().run_disposal(), self.start_keepers()).await;
    }

    /// Starts a keeper for each space that needs one.
    async fn start_keepers(self: Arc<Self>) {
        let storage = self.copier.storage.clone();
        let mut keepers = JoinSet::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            while let Some(ended) = keepers.try_join_next() {
                ended.map(|space| storage.spaces.0.lock().remove(&space)).expect("a keeper does not panic");
            }

            for group in storage.groups.iter().flat_map(|groups| groups.at_work()) {
                for space in storage.spaces_to_keep(&group) {
                    if storage.spaces.with(space, |_| ()).is_none() {
                        storage.spaces.0.lock().insert(space, SpaceState::default());
                        let keeper =
                            Keeper { node: self.clone(), storage: storage.clone(), group: group.clone(), space };
                        keepers.spawn(keeper.run());
                    }
                }
            }
        }
    }
}

impl Storage {
    fn spaces_to_keep(&self, group: &Group) -> BTreeSet<SpaceId> {
        let directory = self.directory();
        // Without a directory, it would seem that all data is to be recalled.
        if directory.version == 0 || !group.level().is_ok_and(|level| level >= FeatureLevel::LOCATORS) {
            return BTreeSet::new();
        }

        let ruled = directory.rules.iter().map(|rule| rule.space);
        let ruled = ruled.filter(|space| self.group_of(*space) == Some(group.id()));
        let located = group.read_local(locator::spaces).unwrap_or_default();
        let with_losses = group.with_lost_objects(|all| Vec::from_iter(all.keys().copied())).unwrap_or_default();
        ruled.chain(located).chain(with_losses).collect()
    }

    /// Whether a space has a rule or locators.
    pub(super) fn needs_keeper(&self, group: &Group, space: SpaceId) -> Result<bool, Refusal> {
        let has_rule = self.directory().rule(space).is_some();
        Ok(has_rule || !group.read_local(|view| locator::list(view, space, None, 1))?.is_empty())
    }
}

impl Keeper {
    async fn run(self) -> SpaceId {
        let term = self.group.led_term();
        let deposed = async {
            while term.is_some() && self.group.led_term() == term && !self.group.is_frozen() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        let work = async {
            tokio::select! {
                biased;
                () = self.run_mover() => {}
                () = self.run_janitor() => {}
                () = self.run_scrub() => {}
            }
            self.forget_freed_losses().await;

            // The next sweep may come after the space is gone.
            if self.tracks_objects() == Ok(false) {
                self.scrub_tiers().await;
            }
        };

        tokio::select! {
            biased;
            () = deposed => {}
            () = work => {}
        }
        self.space
    }

    /// Whether the group has a table of unneeded objects. Without it, objects are deleted at once, and orphans are found
    /// by listing the store.
    pub(super) fn tracks_objects(&self) -> Result<bool, Refusal> {
        Ok(self.group.level()? >= FeatureLevel::HANDOVER)
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut SpaceState)) {
        self.storage.spaces.with(self.space, change);
    }

    /// The next page of the space's locators; `None` after the last.
    pub(super) async fn next_locators(&self, after: &mut Option<ChunkId>) -> Result<Option<Vec<Listed>>, Refusal> {
        tokio::time::sleep(PAGE_PAUSE).await;
        let page = self.group.read_local(|view| locator::list(view, self.space, *after, PAGE))?;
        *after = page.last().map(|last| last.chunk);
        Ok(after.map(|_| page))
    }

    pub(super) async fn commit(&self, step: LocatorStep) -> Result<(), Refusal> {
        self.group.propose(None, Command::Step(Step::Locate { space: self.space, step })).await.map(drop)
    }
}

/// The pause between two scans of this many chunks, which keeps their cost to a small share of a processor.
pub(super) fn scan_pause(chunks: u64, is_busy: bool) -> Duration {
    if is_busy { Duration::from_millis(300 + chunks / 100) } else { Duration::from_millis(2000 + chunks) }
}

/// The text of an error, unless it passes by itself within moments.
pub(super) fn trouble_of<T>(result: &Result<T, Refusal>) -> Option<String> {
    let lasts = |refusal: &&Refusal| !matches!(refusal, Refusal::Busy { .. } | Refusal::NotLeader { .. });
    result.as_ref().err().filter(lasts).map(Refusal::to_string)
}
