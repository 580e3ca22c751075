//! Finds the chunks that a standby has lost. A round compares only records, and so would never notice.
//!
//! Each round checks the chunks that the servers know to be damaged. No server knows of a chunk that all of them lack,
//! as after `weft cluster accept-chunk-loss`, so a *walk* compares all referenced chunks with their listings. One
//! begins with a new leader, a change of the placement groups, a command, and as a routine. Each round advances it for
//! a moment. A round that a command waits for finishes it, unless an earlier one has covered the present placement.
//!
//! A walk ends with the objects that a former source has in tiers. Stores charge for each lookup, so once all were found,
//! the walks of the next day leave them out, except after a command.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{ChunkId, PgEpoch, PgId, SpaceId};
use weft_core::image::import::Import;
use weft_core::image::{Description, Part};
use weft_core::limits::MAX_CHANGES;
use weft_core::site::{ClusterMap, MemberState, NodeStatus, Pg, PgMember};
use weft_core::time::Timestamp;

use super::repair::{Medium, Page, Place, Repaired, Repairer, unchecked};

/// Routine walks begin this far apart, plus a multiple of the time that the last one has worked.
const WALK_INTERVAL: Duration = Duration::from_secs(3600);
/// The same while the source has lost chunks too, which may be healed there.
const SHARED_LOSS_INTERVAL: Duration = Duration::from_secs(30);
const REST_FACTOR: u32 = 100;
const MAX_REST: Duration = Duration::from_secs(7 * 86_400);
const OBJECTS_INTERVAL: Duration = Duration::from_secs(86_400);
/// How long a round advances a walk: as a routine, and while chunks may be lost.
const SLICE: Duration = Duration::from_secs(1);
const URGENT_SLICE: Duration = Duration::from_secs(10);

/// The epoch of each placement group, and whether a serving member is up.
type Placement = Vec<(PgId, PgEpoch, bool)>;

/// A leader's soft state about the data of its standby.
#[derive(Default)]
pub(super) struct Audit {
    walk: Option<Walk>,
    /// The placement when the last walk began, if that left nothing lost.
    proven: Option<Placement>,
    /// When the next routine walk begins; `None` for at once.
    due: Option<Instant>,
    /// From when walks include the objects in tiers; `None` for at once.
    objects_due: Option<Instant>,
    /// The last request of a command.
    served: Option<Timestamp>,
    /// What a walk has found, until one leaves nothing lost.
    loss: Option<String>,
    trouble: Option<String>,
    /// Whether the last walk has met chunks that the source's tier has archived.
    has_archived: bool,
}

struct Walk {
    placement: Placement,
    /// The spaces that are left, and the last chunk that was checked of the first.
    places: VecDeque<(Place, Medium)>,
    after: Option<ChunkId>,
    has_left_loss: bool,
    /// The spaces with chunks that the source has lost too.
    shared: BTreeSet<SpaceId>,
    has_archived: bool,
}

impl Audit {
    /// Why the standby's copy was not whole at the last check.
    pub(super) fn trouble(&self) -> Option<&str> {
        self.trouble.as_deref()
    }

    /// Why the source must not hand over, although the standby has all that it can get.
    pub(super) fn obstacle(&self) -> Option<&str> {
        let why = "the source has data in archived objects, which the standby lacks: restore those that `weft fsck` lists \
                   there, or delete their files";
        self.has_archived.then_some(why)
    }

    /// Starts over, since a round has left chunks without their data.
    pub(super) fn distrust(&mut self) {
        self.walk = None;
        self.proven = None;
    }

    /// Checks and repairs, before a round. `is_awaited` if a command waits for that.
    pub(super) async fn run(&mut self, repairer: &Repairer<'_>, import: &Import, is_awaited: bool) {
        if self.served.replace(import.wanted) != Some(import.wanted) {
            self.due = None;
            self.objects_due = None;
        }

        let reported = repair_reported(repairer).await;
        let walked = self.advance(repairer, is_awaited).await;
        self.trouble = reported.and(walked).err().or_else(|| self.loss.clone());
    }

    async fn advance(&mut self, repairer: &Repairer<'_>, is_awaited: bool) -> Result<(), String> {
        let began = Instant::now();
        // It is fixed here, or a rebalancing could keep a command waiting for ever.
        let placement = placement_of(&repairer.mirrors.map.get());
        loop {
            let is_proven = self.proven.as_ref() == Some(&placement);
            let slice = if is_proven { SLICE } else { URGENT_SLICE };
            if began.elapsed() >= slice && (is_proven || !is_awaited) {
                return Ok(());
            }

            if self.walk.is_none() {
                if is_proven && self.due.is_some_and(|due| Instant::now() < due) {
                    return Ok(());
                }
                let is_whole = repairer.system.losses().shared().is_empty();
                let interval = if is_whole { WALK_INTERVAL } else { SHARED_LOSS_INTERVAL };
                self.begin(placement.clone(), &places(repairer).await?, interval);
            }

            let stepped = Instant::now();
            self.step(repairer).await?;
            self.due = self.due.map(|due| (due + stepped.elapsed() * REST_FACTOR).min(stepped + MAX_REST));
        }
    }

    fn begin(&mut self, placement: Placement, all: &[Place], interval: Duration) {
        let now = Instant::now();
        let mut places: VecDeque<_> = all.iter().map(|place| (*place, Medium::Replicas)).collect();
        if self.objects_due.is_none_or(|due| due <= now) {
            places.extend(all.iter().map(|place| (*place, Medium::Objects)));
            self.objects_due = Some(now + OBJECTS_INTERVAL);
        }

        self.walk = Some(Walk {
            placement,
            places,
            after: None,
            has_left_loss: false,
            shared: BTreeSet::new(),
            has_archived: false,
        });
        self.due = Some(now + interval);
    }

    /// Checks and repairs the next chunks of the walk, or ends it.
    async fn step(&mut self, repairer: &Repairer<'_>) -> Result<(), String> {
        let Some(walk) = &mut self.walk else { return Ok(()) };
        let Some((place, medium)) = walk.places.front().copied() else {
            self.has_archived = walk.has_archived;
            repairer.system.losses().set_shared(std::mem::take(&mut walk.shared));
            self.proven = self.walk.take().filter(|walk| !walk.has_left_loss).map(|walk| walk.placement);
            if self.proven.is_some() {
                self.loss = None;
            }
            return Ok(());
        };

        let checked = match medium {
            Medium::Replicas => Ok(repairer.check_replicas(place, walk.after).await?),
            Medium::Objects => Box::pin(repairer.check_objects(place, walk.after)).await,
        };

        // It goes on after a failure too, so that one chunk or store keeps no others from their repair.
        let next = checked.as_ref().ok().and_then(|page| page.next);
        let repaired = match checked {
            Ok(Page { lost, .. }) if !lost.is_empty() => {
                if !repairer.system.losses().shared().contains(&place.space) {
                    self.proven = None;
                    self.loss = Some(repairer.repairing(place.space));
                }
                repairer.repair(place.space, medium, lost).await
            }
            checked => checked.map(|_| Repaired::All),
        };

        walk.after = next;
        if next.is_none() {
            walk.places.pop_front();
        }
        if let Ok(left @ (Repaired::LostAtSource | Repaired::ArchivedAtSource)) = repaired {
            walk.shared.insert(place.space);
            walk.has_archived |= left == Repaired::ArchivedAtSource;
        }
        if let Err(why) = &repaired {
            walk.has_left_loss = true;
            self.proven = None;
            self.loss = Some(why.clone());
            if medium == Medium::Objects {
                self.objects_due = None;
            }
        }
        if medium == Medium::Replicas && next.is_none() && !walk.has_left_loss && !walk.shared.contains(&place.space) {
            repairer.note_whole(place).await;
        }
        repaired.map(drop)
    }
}

/// Repairs the chunks that the servers have reported, and cannot repair themselves.
async fn repair_reported(repairer: &Repairer<'_>) -> Result<(), String> {
    let damaged = repairer.census.damaged();
    if damaged.is_empty() {
        return Ok(());
    }

    let mut result = Ok(());
    for place in places(repairer).await? {
        let Some(chunks) = damaged.get(&place.space) else { continue };
        let mut lost = Vec::new();
        for some in chunks.chunks(MAX_CHANGES) {
            lost.extend(repairer.lost(place, some.to_vec()).await?);
        }

        let repaired = repairer.repair(place.space, Medium::Replicas, lost).await;
        result = result.and(repaired.map(drop));
    }
    result
}

async fn places(repairer: &Repairer<'_>) -> Result<Vec<Place>, String> {
    let volumes = repairer.system.read(Description::read).await.map_err(unchecked)?.volumes;
    Ok(Part::of_volumes(&volumes).into_iter().map(|(group, part)| Place { space: part.space(), group }).collect())
}

/// A group keeps its epoch when its last serving member goes down or is wiped.
fn placement_of(map: &ClusterMap) -> Placement {
    let serves = |member: &PgMember| {
        let is_up = map.node_of(member.replica).is_some_and(|node| node.status != NodeStatus::Away);
        member.state == MemberState::Serving && is_up
    };
    map.pgs.iter().map(|pg: &Pg| (pg.id, pg.epoch, pg.members.iter().any(serves))).collect()
}

#[cfg(test)]
mod tests {
    use weft_core::ids::Incarnation;
    use weft_core::site::Node;

    use super::*;

    #[test]
    fn the_loss_of_a_last_replica_changes_the_placement_before_and_after_it_is_accepted() {
        let node = Node::default();
        let members = vec![PgMember { replica: node.replica(), state: MemberState::Serving }];
        let pg = Pg { id: PgId(1), factor: 1, epoch: PgEpoch(1), members };
        let map = ClusterMap { nodes: vec![node], pgs: vec![pg], ..ClusterMap::default() };

        let changes: [fn(&mut ClusterMap); 3] = [
            |map| map.nodes[0].status = NodeStatus::Away,
            |map| map.nodes[0].incarnation = Incarnation(9),
            |map| map.pgs[0].epoch = PgEpoch(2),
        ];
        for change in changes {
            let mut changed = map.clone();
            change(&mut changed);
            assert_ne!(placement_of(&changed), placement_of(&map));
        }
    }
}
