//! Follows [moves](weft_core::namespace::moves) under policies to the copies and the results of the data, on the leader of its group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, MissedTickBehavior};
use weft_core::access::guard::{Arrivals, MovePage, MoveSearch};
use weft_core::entry::Command;
use weft_core::governance::{Change, GovernAnswer, GovernAsk};
use weft_core::ids::{GroupId, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::moves::{self, MoveStep};
use weft_core::namespace::restrictions::space_of;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use super::Enforcer;
use super::leases::recall_within;
use crate::meta::{Group, Groups};

/// Between looks at the queues. The moves of that time share their log entries.
const INTERVAL: Duration = Duration::from_millis(250);
/// Between looks for spaces that were never searched, as after a restore.
const UNSEARCHED_INTERVAL: Duration = Duration::from_secs(60);

/// Each space has a search of its own, so that a large tree delays no other.
pub(super) async fn run(enforcer: &Enforcer, groups: &Groups) {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_looks = BTreeMap::new();
    let mut active = BTreeSet::new();
    let mut running = FuturesUnordered::new();

    loop {
        tokio::select! {
            biased;
            Some(done) = running.next() => {
                active.remove(&done);
                continue;
            }
            () = enforcer.moves_awaited.notified() => {}
            _ = ticks.tick() => {}
        }

        for group in groups.all() {
            for job in jobs(&group, &mut last_looks) {
                if active.insert((group.id(), job)) {
                    running.push(work(enforcer, group.clone(), job));
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Follow(SpaceId),
    FindUnsearched,
}

/// `last_looks` has the term and the time of each group's last [`Job::FindUnsearched`].
fn jobs(group: &Group, last_looks: &mut BTreeMap<GroupId, (u64, Instant)>) -> Vec<Job> {
    let Some(term) = group.led_term() else { return Vec::new() };
    if group.is_frozen() || !group.level().is_ok_and(|level| level >= FeatureLevel::REFERENCES) {
        last_looks.remove(&group.id());
        return Vec::new();
    }

    // A store that fails is reported elsewhere, and the queue stays.
    let spaces = group.read_local(moves::unfollowed).unwrap_or_default();
    let mut jobs: Vec<Job> = spaces.into_iter().map(Job::Follow).collect();

    let last = last_looks.get(&group.id());
    if last.is_none_or(|(known, at)| *known != term || at.elapsed() >= UNSEARCHED_INTERVAL) {
        last_looks.insert(group.id(), (term, Instant::now()));
        jobs.push(Job::FindUnsearched);
    }
    jobs
}

async fn work(enforcer: &Enforcer, group: Arc<Group>, job: Job) -> (GroupId, Job) {
    let result = match job {
        Job::Follow(space) => follow(enforcer, &group, space).await,
        Job::FindUnsearched => queue_unsearched(&group).await,
    };
    match result {
        Ok(()) | Err(Refusal::NotLeader { .. } | Refusal::Busy { .. } | Refusal::NoVolume { .. }) => {}
        Err(refusal) => tracing::warn!(group = %group.id(), ?job, %refusal, "failed to follow moves under policies"),
    }
    (group.id(), job)
}

async fn queue_unsearched(group: &Group) -> Result<(), Refusal> {
    for volume in group.query(moves::unsearched).await? {
        group.propose(None, Command::Step(Step::FollowMoves { volume, step: Box::new(MoveStep::Search) })).await?;
    }
    Ok(())
}

async fn follow(enforcer: &Enforcer, group: &Arc<Group>, space: SpaceId) -> Result<(), Refusal> {
    let mut was_long = false;
    loop {
        let map = enforcer.map.get();
        let Some(mut search) = group.query(|view| MoveSearch::new(view, &map, space, was_long)).await?? else {
            return Ok(());
        };

        let last = close_copies(group, space, &mut search).await?;
        if let Err(refusal) = Box::pin(ask_for_searches(enforcer, last.entered)).await {
            Box::pin(close_further_copies(enforcer, group, space, search)).await?;
            return Err(refusal);
        }
        propose(group, last.steps).await?;

        was_long = search.was_long();
        if !was_long && !search.was_full() {
            return Ok(());
        }
    }
}

/// Stores the records of a round. Returns its last page, whose step takes the entries from the queue.
async fn close_copies(group: &Arc<Group>, space: SpaceId, search: &mut MoveSearch) -> Result<MovePage, Refusal> {
    loop {
        let page = group.query(|view| search.step(view)).await??;
        if page.is_last {
            return Ok(page);
        }

        propose(group, page.steps).await?;
        recall_within(group, space, page.changed);
        tokio::task::yield_now().await;
    }
}

/// Goes through the rest of a queue that cannot shrink, since closing copies does not need the system group.
async fn close_further_copies(
    enforcer: &Enforcer,
    group: &Arc<Group>,
    space: SpaceId,
    mut search: MoveSearch,
) -> Result<(), Refusal> {
    let map = enforcer.map.get();
    while let Some(next) = group.query(|view| search.skip(view, &map)).await?? {
        search = next;
        close_copies(group, space, &mut search).await?;
    }
    Ok(())
}

async fn propose(group: &Group, steps: Vec<Step>) -> Result<(), Refusal> {
    for step in steps {
        group.propose(None, Command::Step(step)).await?;
    }
    Ok(())
}

/// Asks for the searches for derived data. The moves stay in the queue until then, so no crash or outage loses one.
async fn ask_for_searches(
    enforcer: &Enforcer,
    mut entered: BTreeMap<(String, VolumeId), Arrivals>,
) -> Result<(), Refusal> {
    if entered.is_empty() {
        return Ok(());
    }

    // A node that has just started may not know them.
    let GovernAnswer::StrictPolicies(strict) = enforcer.reporter.ask(GovernAsk::StrictPolicies).await? else {
        return Err(Refusal::NotServed { what: "the list of strict policies".into() });
    };
    entered.retain(|(policy, _), _| strict.contains(policy));

    for ((policy, volume), Arrivals { inodes, has_tree, .. }) in entered {
        enforcer.reporter.change(Change::NoteArrivals { policy, volume, inodes, is_deferred: !has_tree }).await?;
    }
    Ok(())
}

impl Enforcer {
    /// Waits until the copies of all that has moved in a volume's space so far are closed. Returns whether they are.
    pub(super) async fn await_moves(&self, group: &Group, volume: VolumeId, limit: Duration) -> Result<bool, Refusal> {
        let Some(space) = group.read(|view| space_of(view, volume)).await? else { return Ok(true) };
        let ticket = group.read_local(|view| moves::last_ticket(view, space))?;

        let deadline = Instant::now() + limit;
        let mut applied = group.watch_applied();
        while !group.read_local(|view| moves::is_followed(view, space, ticket))? {
            self.moves_awaited.notify_one();
            if !tokio::time::timeout_at(deadline, applied.changed()).await.is_ok_and(|changed| changed.is_ok()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
