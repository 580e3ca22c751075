//! A leader's work for volume snapshots and clones. Before a snapshot, it recalls write leases so that mounts flush
//! their write-back batches. After a snapshot is deleted, it frees the versions that only that snapshot referenced. It
//! also runs snapshot schedules and flattens clones.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::entry::{Caller, Command};
use weft_core::ids::VolumeId;
use weft_core::namespace::clone;
use weft_core::namespace::lease::{self, LeaseInfo, Requester};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::snapshot;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use super::claims::{Claim, ClaimScope};
use super::group::Group;
use super::groups::Groups;

/// The retry delay for a write lease requested while a snapshot is being taken.
const RETRY_AFTER_MS: u32 = 20;
/// Interval between passes when there is no work.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Time slice for one group.
const TIME_SLICE: Duration = Duration::from_secs(1);
/// Interval between checks of the schedules; shorter in tests.
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// Maximum volumes per time slice.
const MAX_VOLUMES: usize = 64;

impl Group {
    /// Called before every proposal. For a snapshot, quiesces the volumes: recalls their write leases and blocks new
    /// ones while `claim` lives.
    ///
    /// # Errors
    /// `Busy`: a new write lease is blocked, or some are still held. `NotLeader`, `DiskFailed`.
    pub(super) async fn quiesce(
        &self,
        claim: &mut Claim<'_>,
        caller: Option<&Caller>,
        command: &Command,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let Command::Op { volume, op } = command else { return Ok(()) };
        match op {
            Op::TakeSnapshot { also, .. } => {
                let volumes: BTreeSet<VolumeId> = also.iter().copied().chain([*volume]).collect();
                // Recall nothing for a caller without permission; the state machine rejects the request.
                if let Some(caller) = caller
                    && !self.read_local(|view| snapshot::may_take(view, &caller.cred, &volumes))?
                {
                    return Ok(());
                }
                volumes.iter().for_each(|volume| claim.add(ClaimScope::Writers(*volume)));
                // Read leases have no write-back state.
                let mut leases = self.read_local(|view| lease::write_leases(view, None))?;
                leases.retain(|lease| volumes.contains(&lease.volume));
                self.recall_all(&leases, Requester::READER, deadline).await
            }
            Op::Lease { dir, .. } | Op::Reserve { dir, .. } if self.claims().blocks_write_leases(*volume) => {
                // The current holder may get more inode numbers, or it could not finish its batch.
                let held = self.read_local(|view| lease::leases_on(view, *volume, *dir))?;
                let own = |lease: &LeaseInfo| Some(lease.client) == caller.map(|caller| caller.client);
                match held.iter().any(|lease| !lease.shared && own(lease)) {
                    true => Ok(()),
                    false => Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS }),
                }
            }
            _ => Ok(()),
        }
    }
}

/// Periodically frees the data of deleted snapshots and flattens clones, in the groups that this node leads.
pub(super) async fn run(node: Weak<Groups>) {
    let mut more = false;
    loop {
        if !std::mem::take(&mut more) {
            tokio::time::sleep(PASS_INTERVAL).await;
        }
        let Some(groups) = node.upgrade() else { return };
        for group in groups.at_work() {
            match work(&group, !groups.is_packed()).await {
                Ok(unfinished) => more |= unfinished,
                Err(Refusal::NotLeader { .. } | Refusal::Busy { .. }) => {}
                Err(refusal) => tracing::warn!(group = %group.id(), %refusal, "snapshot and clone maintenance failed"),
            }
        }
    }
}

/// Proposes steps for one time slice and returns whether work remains. Sleeps after each step for as long as it took,
/// leaving half of the group's time to clients.
async fn work(group: &Group, has_room: bool) -> Result<bool, Refusal> {
    let dying = group.read_local(|view| snapshot::unfinished(view, MAX_VOLUMES))?;
    // Flattening adds records, so it needs free space.
    let limit = if has_room { MAX_VOLUMES } else { 0 };
    let settling = group.read_local(|view| clone::settling(view, limit))?;
    let free = dying.into_iter().map(|volume| Step::FreePast { volume });
    let mut steps: Vec<Step> = free.chain(settling.into_iter().map(|volume| Step::Settle { volume })).collect();
    let until = Instant::now() + TIME_SLICE;
    while !steps.is_empty() && Instant::now() < until {
        let mut unfinished = Vec::new();
        for step in steps {
            let began = Instant::now();
            match group.propose(None, Command::Step(step.clone())).await {
                Ok(Outcome::Stepped { more: true }) => unfinished.push(step),
                // The volume was deleted in the meantime, with its snapshots.
                Ok(_) | Err(Refusal::NoVolume { .. }) => {}
                Err(refusal) => return Err(refusal),
            }
            tokio::time::sleep(began.elapsed()).await;
        }
        steps = unfinished;
    }
    Ok(!steps.is_empty())
}

/// Runs the snapshot schedules of the groups that this node leads.
pub(super) async fn run_schedules(node: Weak<Groups>) {
    loop {
        tokio::time::sleep(SCHEDULE_INTERVAL).await;
        let Some(groups) = node.upgrade() else { return };
        for group in groups.at_work() {
            match run_due(&group, &groups, !groups.is_packed()).await {
                Ok(()) | Err(Refusal::NotLeader { .. }) => {}
                Err(refusal) => tracing::warn!(group = %group.id(), %refusal, "failed to run snapshot schedules"),
            }
        }
    }
}

/// Runs one group's schedules. A failure in one volume does not block the others. No snapshots are taken on a
/// critically full disk, because they would pin the data that users delete to free space.
async fn run_due(group: &Group, groups: &Groups, has_room: bool) -> Result<(), Refusal> {
    let now = group.stamp();
    for (volume, due) in group.read_local(|view| snapshot::due_by(view, now, group.settled_now()))? {
        if groups.map().index().volume(volume).is_some_and(|volume| volume.is_retained()) {
            continue;
        }

        let take = due.take.filter(|_| has_room);
        let take = take.map(|name| Op::TakeSnapshot { name, id: groups.rng().roll(), also: Vec::new() });
        let delete = due.delete.into_iter().map(|name| Op::DropSnapshot { name });
        for op in take.into_iter().chain(delete) {
            match group.propose(None, Command::Op { volume, op }).await {
                // Lost a race with another request, or the volume was deleted in the meantime.
                Ok(_)
                | Err(
                    Refusal::SnapshotExists { .. }
                    | Refusal::NoSnapshot { .. }
                    | Refusal::InUse { .. }
                    | Refusal::Cloned { .. }
                    | Refusal::Mirrored
                    | Refusal::NoVolume { .. },
                ) => {}
                Err(refusal @ Refusal::NotLeader { .. }) => return Err(refusal),
                Err(refusal) => {
                    tracing::warn!(group = %group.id(), %volume, %refusal, "a scheduled snapshot operation failed");
                    break;
                }
            }
        }
    }
    Ok(())
}
