//! Finds the volumes that have lost every replica of a chunk. Chunk servers compare their listings only with each other,
//! so none of them knows of a chunk that all lack.
//!
//! A group's leader walks each space's references slowly, and compares them with the listings: after its election, at
//! the scrub's interval, when a server's start may have lost chunks, and when a placement group goes on without its
//! serving members. A walk stays at a page with a lost chunk until that is stored again or freed. The loss is recorded in
//! the group, so that it outlasts the leader. A standby has a check of its own, which also repairs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image::intake;
use weft_core::machine;
use weft_core::site::{ClusterMap, MemberState, Pg};
use weft_core::storage::locator;
use weft_core::storage::losses::Loss;

use super::copier::Copier;
use super::known_losses::LostObjects;
use super::{Group, Groups};
use crate::chunk::Census;
use crate::map::SharedMap;
use crate::settings::ChunkSettings;

/// References checked at a time, and the pause after them.
const PAGE: usize = 2048;
const PAGE_PAUSE: Duration = Duration::from_millis(100);
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// Keeps the walk out of a start or a failover.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
/// The pause before a page is checked again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// A leader's soft state about the losses of its group. It starts empty in every term.
#[derive(Default)]
pub(crate) struct Losses {
    walks: Mutex<BTreeMap<SpaceId, Walk>>,
    /// `None` until the recorded ones have been read.
    pub(super) objects: Mutex<Option<BTreeMap<SpaceId, LostObjects>>>,
    /// In a standby's system group: the spaces with chunks that the source has lost too.
    shared: Mutex<BTreeSet<SpaceId>>,
}

impl Losses {
    pub(crate) fn clear(&self) {
        self.walks.lock().clear();
        self.objects.lock().take();
        self.shared.lock().clear();
    }

    /// Those whose walk has met a loss.
    pub(super) fn spaces(&self) -> Vec<SpaceId> {
        self.walks.lock().iter().filter(|(_, walk)| walk.has_loss).map(|(space, _)| *space).collect()
    }

    pub(crate) fn shared(&self) -> BTreeSet<SpaceId> {
        self.shared.lock().clone()
    }

    pub(crate) fn set_shared(&self, spaces: BTreeSet<SpaceId>) {
        *self.shared.lock() = spaces;
    }
}

/// Runs the walks of the groups that this node leads.
pub(crate) struct Finder {
    groups: Arc<Groups>,
    map: SharedMap,
    census: Census,
    /// The pause between two walks; `None` if scrubbing is off.
    interval: Option<Duration>,
}

impl Finder {
    pub(crate) fn new(groups: Arc<Groups>, copier: &Copier, settings: &ChunkSettings) -> Finder {
        let interval = (settings.scrub_mib_s > 0).then(|| Duration::from_secs(settings.scrub_pause_s).max(RETRY_PAUSE));
        Finder { groups, map: copier.map.clone(), census: Census::of_listings(&copier.peers, &copier.map), interval }
    }

    /// Runs for ever.
    pub(crate) async fn run(self) {
        let mut map = self.map.get();
        let mut recoveries = 0;
        loop {
            let before = std::mem::replace(&mut map, self.map.get());
            let is_cut = |old: &Pg| map.pg(old.id).is_some_and(|new| !keeps_a_member(old, new));
            let has_recovered =
                std::mem::replace(&mut recoveries, self.map.recoveries()) != recoveries && recoveries != 0;
            let restarts = has_recovered || (before.version != map.version && before.pgs.iter().any(is_cut));

            let mut is_idle = true;
            for group in self.groups.at_work() {
                // A walk would end the losses of an image whose records are yet to come.
                if group.read_local(intake::is_importing) != Ok(false) {
                    continue;
                }
                for (space, after) in self.due(&group, &map, restarts) {
                    self.advance(&group, space, after).await;
                    is_idle = false;
                    tokio::time::sleep(PAGE_PAUSE).await;
                }
            }
            if is_idle {
                tokio::time::sleep(IDLE_PAUSE).await;
            }
        }
    }

    /// The spaces whose next page is to be checked now, with their cursors.
    fn due(&self, group: &Group, map: &ClusterMap, restarts: bool) -> Vec<(SpaceId, Option<ChunkId>)> {
        let volumes = map.volumes.iter().filter(|volume| volume.group == group.id() && !volume.deleting);
        // The walk of a space that is gone ends its loss.
        let lost = group.spaces_with_lost_chunks();
        let spaces: BTreeSet<SpaceId> = volumes.map(|volume| volume.space).chain(lost.iter().copied()).collect();
        let now = Instant::now();
        let first = now + self.interval.unwrap_or(FIRST_PAUSE).min(FIRST_PAUSE);

        let mut walks = group.losses().walks.lock();
        walks.retain(|space, _| spaces.contains(space));

        let mut due = Vec::new();
        for space in spaces {
            let walk = walks.entry(space).or_insert_with(|| Walk { due: Some(first), ..Walk::default() });
            // An earlier leader, or an import, has recorded it.
            let is_news = lost.contains(&space) && !std::mem::replace(&mut walk.has_loss, true);
            if is_news || restarts {
                walk.after = None;
                walk.due = Some(now);
            }
            if walk.due.is_some_and(|due| due <= now) {
                due.push((space, walk.after));
            }
        }
        due
    }

    async fn advance(&self, group: &Group, space: SpaceId, after: Option<ChunkId>) {
        let advanced = async {
            let page = self.check(group, space, after).await?;
            let Some(mut walk) = group.losses().walks.lock().get(&space).cloned() else { return Ok(()) };

            // The record comes first, so that the status shows nothing that a new leader would forget.
            walk.note(page, Instant::now(), self.interval);
            if let Some(lost) = walk.verdict() {
                group.record_loss(Loss::new(space, None, lost)).await.map_err(|refusal| refusal.to_string())?;
            }
            group.losses().walks.lock().entry(space).and_modify(|stored| *stored = walk);
            Ok::<_, String>(())
        };

        // The status shows a node that does not answer.
        if let Err(why) = advanced.await {
            tracing::debug!(%space, why, "cannot look for lost chunks; will retry");
            group.losses().walks.lock().entry(space).and_modify(|walk| walk.due = Some(Instant::now() + RETRY_PAUSE));
        }
    }

    async fn check(&self, group: &Group, space: SpaceId, after: Option<ChunkId>) -> Result<Page, String> {
        let read = group.read_local(|view| {
            let named = machine::named_chunks(view, space, after, PAGE)?;
            let next = named.get(PAGE - 1).map(|last| last.chunk);

            let mut replicated = Vec::new();
            for known in named {
                if locator::get(view, space, known.chunk)?.is_none() {
                    replicated.push(known);
                }
            }
            Ok((replicated, next))
        });
        let (replicated, next) = read.map_err(|refusal| refusal.to_string())?;

        let missing = self.census.lost(space, replicated).await?;
        Ok(Page { missing: missing.into_iter().map(|known| known.chunk).collect(), next })
    }
}

#[derive(Clone, Default)]
struct Walk {
    after: Option<ChunkId>,
    /// When the next page is checked.
    due: Option<Instant>,
    /// What the last check has missed. A chunk may be freed or moved during a check, so only a second one proves a loss.
    suspects: BTreeSet<ChunkId>,
    /// It holds until the walk ends.
    has_loss: bool,
}

/// The result of one check.
struct Page {
    missing: BTreeSet<ChunkId>,
    /// The chunk after which the next page starts; `None` after the last.
    next: Option<ChunkId>,
}

impl Walk {
    fn note(&mut self, page: Page, now: Instant, interval: Option<Duration>) {
        if !page.missing.is_empty() {
            self.has_loss |= !self.suspects.is_disjoint(&page.missing);
            self.due = Some(now + RETRY_PAUSE);
        } else if page.next.is_some() {
            self.after = page.next;
        } else {
            *self = Walk { due: interval.and_then(|interval| now.checked_add(interval)), ..Walk::default() };
        }
        self.suspects = page.missing;
    }

    /// The chunks to record as lost. `None` while an earlier loss is neither confirmed nor ruled out.
    fn verdict(&self) -> Option<BTreeSet<ChunkId>> {
        match self.has_loss {
            true => Some(self.suspects.clone()).filter(|lost| !lost.is_empty()),
            false => Some(BTreeSet::new()),
        }
    }
}

/// Whether a member that served a placement group still supplies its chunks.
fn keeps_a_member(old: &Pg, new: &Pg) -> bool {
    let served = |replica| old.members.iter().any(|was| was.replica == replica && was.state == MemberState::Serving);
    let supplies = |state| matches!(state, MemberState::Serving | MemberState::Leaving);
    old.epoch == new.epoch || new.members.iter().any(|member| supplies(member.state) && served(member.replica))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_needs_two_checks_and_is_reported_until_the_walk_ends() {
        let chunk = |counter| ChunkId { counter, ..ChunkId::default() };
        let mut walk = Walk::default();
        for (missing, next, has_loss, after) in [
            (Some(1), Some(9), false, None),
            (Some(2), Some(9), false, None),
            (Some(2), Some(9), true, None),
            (None, Some(9), true, Some(9)),
            (None, None, false, None),
        ] {
            let page = Page { missing: missing.into_iter().map(chunk).collect(), next: next.map(chunk) };
            walk.note(page, Instant::now(), None);
            assert_eq!((walk.has_loss, walk.after), (has_loss, after.map(chunk)));
        }
    }
}
