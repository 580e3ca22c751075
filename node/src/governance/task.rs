//! Background work: sends audit events, ends grants and the pins of purged releases, and recalls the leases that were
//! granted under earlier rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use weft_core::governance::{Change, Grant};
use weft_core::ids::GroupId;

use super::Enforcer;
use crate::meta::{Group, Groups};
use crate::shutdown::stopped;

const INTERVAL: Duration = Duration::from_millis(250);
/// How long one round waits for the holders. Those that remain are recalled again in the next, with all new leases, so
/// this outlasts a lease. Newer rules end a round early.
const RECALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A request that was decided under the old rules may still get its lease after the first round.
const ROUNDS: u8 = 2;

pub(crate) async fn run(enforcer: Arc<Enforcer>, groups: Arc<Groups>, mut stop: watch::Receiver<bool>) {
    let report = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let now = enforcer.clock.now().secs;
            enforcer.reporter.advance(now, enforcer.rules().version);
            if let Err(refusal) = enforcer.reporter.flush().await {
                tracing::warn!(%refusal, "audit events are only in memory");
            }
            if may_expire(&enforcer.rules().grants, now, enforcer.clock.settled().secs)
                && enforcer.reporter.leads_the_cluster()
                && let Err(refusal) = enforcer.reporter.change(Change::Expire).await
            {
                tracing::debug!(%refusal, "failed to end expired grants");
            }
        }
    };
    let rules_now = || {
        let rules = enforcer.rules();
        let now = enforcer.clock.now().secs;
        (rules.version, rules.grants.iter().filter(|grant| grant.until <= now).count())
    };
    let recall = async {
        // For each group: the term and the rules for which leases were recalled, and in how many rounds.
        let mut done: BTreeMap<GroupId, (Epoch, u8)> = BTreeMap::new();
        let mut running: BTreeMap<GroupId, (Epoch, AbortHandle)> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            running.retain(|_, (_, task)| !task.is_finished());
            done.extend(std::iter::from_fn(|| tasks.try_join_next()).flatten());

            let rules = rules_now();
            for group in groups.all() {
                let Some(term) = group.led_term().filter(|_| rules.0 > 0) else { continue };
                let epoch = (term, rules);
                let rounds =
                    done.get(&group.id()).filter(|(known, _)| *known == epoch).map_or(0, |(_, rounds)| *rounds);
                if rounds >= ROUNDS || running.get(&group.id()).is_some_and(|(known, _)| *known == epoch) {
                    continue;
                }

                let id = group.id();
                if let Some((_, outdated)) = running.insert(id, (epoch, tasks.spawn(round(group, epoch, rounds)))) {
                    outdated.abort();
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = report => {}
        () = recall => {}
        () = Box::pin(super::resend::run(&enforcer, &groups)) => {}
        () = Box::pin(super::below::reconcile(&enforcer, &groups)) => {}
        () = Box::pin(super::archive::run(&enforcer.reporter, &groups)) => {}
        () = Box::pin(super::holds::follow_purges(&enforcer, &groups)) => {}
    }
}

/// Whether to propose [`Change::Expire`]. That ends for good all grants that are over `now`, so the settled time must
/// agree about each. Enforcement does not wait for it.
fn may_expire(grants: &[Grant], now: i64, settled: i64) -> bool {
    let last_end = grants.iter().map(|grant| grant.until).filter(|until| *until <= now).max();
    last_end.is_some_and(|until| until <= settled)
}

/// A leader's term, the version of the rules, and the number of grants in them that have run out.
type Epoch = (u64, (u64, usize));

async fn round(group: Arc<Group>, epoch: Epoch, rounds: u8) -> (GroupId, (Epoch, u8)) {
    let recalled = group.recall_guarded(Instant::now() + RECALL_TIMEOUT).await;
    (group.id(), (epoch, rounds + u8::from(recalled.is_ok())))
}

#[cfg(test)]
mod tests {
    use weft_core::ids::PrincipalId;

    use super::*;

    #[test]
    fn a_jump_of_the_clock_ends_no_grant() {
        let grants = [100, 200].map(|until| Grant { request: 1, user: PrincipalId(1), policy: "p".into(), until });
        for (now, settled, expected) in [(99, 99, false), (100, 100, true), (900, 100, false), (900, 200, true)] {
            assert_eq!(may_expire(&grants, now, settled), expected, "at {now}, settled {settled}");
        }
    }
}
