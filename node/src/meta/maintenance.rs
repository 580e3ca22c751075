//! Background tasks of the metadata groups. Every replica persists its records and requests a snapshot if it lost them.
//! A leader also finishes truncations, reaps orphan inodes, expires sessions and removes ended ones, and backfills the
//! index of names.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::{Ino, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::{STEP_ORPHANS, STEP_RECORDS};
use weft_core::machine;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::namespace::{moves, names};
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};

use super::disk_space;
use super::group::Group;
use super::groups::Groups;
use super::sessions::{InodeKey, Orphan};

/// Interval at which records are made durable. It bounds log replay after a crash.
const PERSIST_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between a leader's maintenance passes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// After this long a pass starts no more steps of one kind, so that steps which yield to clients delay nothing else.
const MAX_RUN: Duration = Duration::from_secs(3);
/// Maximum consecutive steps for one inode, for fairness.
const MAX_STEPS_PER_INODE: usize = 16;
/// Maximum inodes handled per pass.
const MAX_INODES_PER_PASS: usize = 8192;
/// Inodes processed concurrently, so that their steps share log writes.
const CONCURRENCY: usize = 64;
/// Maximum sessions ended per pass.
const MAX_SESSIONS_PER_PASS: usize = 64;
/// Maximum ended sessions removed per pass.
const MAX_REMOVALS_PER_PASS: usize = 8 * STEP_RECORDS;
/// Timeout of a replica's request for a snapshot.
const SNAPSHOT_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Periodically makes records durable.
pub(super) async fn persist(node: Weak<Groups>) {
    loop {
        tokio::time::sleep(PERSIST_INTERVAL).await;
        let Some(groups) = node.upgrade() else { return };
        for group in groups.all() {
            group.machine().marks().drop_expired();
            match group.machine().persist_if_dirty().await {
                Ok(()) if group.machine().failure().is_none() => groups.note_records_work(group.id()),
                Ok(()) => {}
                Err(error) => tracing::error!(group = %group.id(), %error, "failed to persist records"),
            }
        }
    }
}

/// Periodically reclaims the disk space of deleted records. This can be slow, so it has its own task.
pub(super) async fn reclaim_space(node: Weak<Groups>) {
    loop {
        tokio::time::sleep(PERSIST_INTERVAL).await;
        let Some(groups) = node.upgrade() else { return };
        for group in groups.all() {
            // Compaction rewrites live data before it frees anything, so skip it on a critically full disk.
            if !groups.disk_space().is_packed()
                && let Err(error) = group.machine().compact_if_idle().await
            {
                tracing::warn!(group = %group.id(), %error, "failed to reclaim the space of deleted records");
            }
        }
    }
}

/// Periodically runs group maintenance.
pub(super) async fn run(node: Weak<Groups>) {
    loop {
        tokio::time::sleep(PASS_INTERVAL).await;
        let Some(groups) = node.upgrade() else { return };
        groups.discard_log_if_lost().await;
        disk_space::run_pass(&groups).await;
        for group in groups.all() {
            group.advance().check_clock(group.stamp());
            // For its effect: it tracks the voters' progress between two status requests.
            group.consensus().stalled_voters();
            if group.consensus().ask_for_snapshot(SNAPSHOT_REQUEST_TIMEOUT).await || !group.leading() {
                continue;
            }
            match run_pass(&group, !groups.is_packed()).await {
                Ok(()) | Err(Refusal::NotLeader { .. } | Refusal::Busy { .. }) => {}
                Err(refusal) => tracing::warn!(group = %group.id(), %refusal, "group maintenance failed"),
            }
        }
    }
}

async fn run_pass(group: &Arc<Group>, has_room: bool) -> Result<(), Refusal> {
    let after = group.sessions().lock().after();
    let (pending, (sessions, mut ended)) = group.read_local(|view| {
        Ok((machine::pending_behind(view, after, MAX_INODES_PER_PASS)?, group.machine().sessions(view)?))
    })?;
    let orphans = group.read_local(|view| describe(view, &pending.orphans))?;
    let due = {
        let mut table = group.sessions().lock();
        let now = Instant::now();
        table.rotate_pages(now, &pending.orphans, pending.orphans.len() < MAX_INODES_PER_PASS);
        table.due(now, &sessions, &orphans)
    };
    group.leases().lock().retain(&sessions);
    group.lockers().lock().retain(&sessions);
    for (client, space) in due.end.into_iter().take(MAX_SESSIONS_PER_PASS) {
        tracing::info!(group = %group.id(), %client, %space, "ending an expired session");
        group.propose(None, Command::EndSession { client, space }).await?;
    }
    if !ended.is_empty() && group.level()? >= FeatureLevel::SCALE {
        ended.truncate(MAX_REMOVALS_PER_PASS);
        let steps = ended.chunks(STEP_RECORDS).map(|sessions| Step::RemoveSessions { sessions: sessions.to_vec() });
        run_concurrently(group, steps.collect::<Vec<_>>().into_iter(), 1).await?;
    }
    // A standby has an index of its own.
    if has_room && group.read_local(names::is_backfilling)? {
        take(group, Step::IndexNames).await?;
    }
    if group.is_frozen() {
        return Ok(());
    }
    let cuts = pending.cuts.into_iter().map(|(volume, ino)| Step::FinishCut { volume, ino });
    run_concurrently(group, cuts, CONCURRENCY).await?;

    // Policies and erasures find an open file by the directories above it, and so does the search for moved data.
    let mut kept = group.read_local(|view| moves::unexamined(view, &pending.orphans))?;
    kept.extend(group.read_local(|view| machine::removed_parents(view, due.held.iter().chain(&kept).copied()))?);
    let reap = due.reap.into_iter().filter(|inode| !kept.contains(inode)).collect();
    run_concurrently(group, batch_orphans(reap), CONCURRENCY / STEP_ORPHANS).await
}

/// Leaves out the orphans of a volume that is gone.
fn describe(view: &dyn View, orphans: &[InodeKey]) -> Result<Vec<Orphan>, ViewError> {
    if orphans.is_empty() {
        return Ok(Vec::new());
    }
    let spaces: BTreeMap<VolumeId, SpaceId> = machine::volume_list(view)?.into_iter().collect();

    let mut found = Vec::new();
    for &(volume, ino) in orphans {
        if let Some(&space) = spaces.get(&volume) {
            found.push(Orphan { inode: (volume, ino), space, was_named: machine::was_named(view, volume, ino)? });
        }
    }
    Ok(found)
}

async fn run_concurrently(group: &Group, steps: impl Iterator<Item = Step>, limit: usize) -> Result<(), Refusal> {
    let deadline = Instant::now() + MAX_RUN;
    let steps = steps.take_while(|_| Instant::now() < deadline);

    let mut steps = futures::stream::iter(steps.map(|step| take(group, step))).buffer_unordered(limit);
    while let Some(taken) = steps.next().await {
        taken?;
    }
    Ok(())
}

/// Batches orphans into steps. Reaping each one separately would cost as much as the unlink that orphaned it.
fn batch_orphans(orphans: Vec<(VolumeId, Ino)>) -> impl Iterator<Item = Step> {
    let mut by_volume: BTreeMap<VolumeId, Vec<Ino>> = BTreeMap::new();
    for (volume, ino) in orphans {
        by_volume.entry(volume).or_default().push(ino);
    }
    by_volume.into_iter().flat_map(|(volume, inos)| {
        let steps: Vec<_> =
            inos.chunks(STEP_ORPHANS).map(|inos| Step::ReapOrphans { volume, inos: inos.to_vec() }).collect();
        steps
    })
}

async fn take(group: &Group, step: Step) -> Result<(), Refusal> {
    let limit = match &step {
        Step::ReapOrphans { inos, .. } => MAX_STEPS_PER_INODE * inos.len(),
        // Requests may be waiting for it.
        Step::IndexNames => 8 * MAX_STEPS_PER_INODE,
        _ => MAX_STEPS_PER_INODE,
    };
    let mut claim = group.claims().begin();
    for _ in 0..limit {
        match group.background_step(&mut claim, step.clone()).await {
            Ok(Outcome::Stepped { more: true }) => {}
            Ok(_) => return Ok(()),
            // The inode or volume was deleted in the meantime.
            Err(Refusal::NoInode { .. } | Refusal::NoVolume { .. }) => return Ok(()),
            // A reader that does not release its lease must not block other work. The next pass retries the step.
            Err(Refusal::Busy { .. }) => return Ok(()),
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(())
}
