//! Background work: sends audit events, ends grants, and recalls the leases that were granted under earlier rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use weft_core::governance::Change;
use weft_core::ids::GroupId;

use super::Enforcer;
use crate::meta::{Group, Groups};
use crate::shutdown::stopped;

const INTERVAL: Duration = Duration::from_millis(250);
/// How long one round waits for the holders. Those that remain are recalled again in the next.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A request that was decided under the old rules may still get its lease after the first round.
const ROUNDS: u8 = 2;

pub(crate) async fn run(enforcer: Arc<Enforcer>, groups: Arc<Groups>, mut stop: watch::Receiver<bool>) {
    let report = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let now = enforcer.clock.now().secs;
            enforcer.reporter.advance(now, enforcer.rules().version);
            enforcer.reporter.flush().await;
            if enforcer.rules().grants.iter().any(|grant| grant.until <= now)
                && enforcer.reporter.leads_the_cluster()
                && let Err(refusal) = enforcer.reporter.change(Change::Expire).await
            {
                tracing::debug!(%refusal, "failed to end expired grants");
            }
        }
    };
    let recall = async {
        // For each group: the term and the rules for which leases were recalled, and in how many rounds.
        let mut done: BTreeMap<GroupId, (Epoch, u8)> = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let rules = enforcer.rules();
            let now = enforcer.clock.now().secs;
            let rules = (rules.version, rules.grants.iter().filter(|grant| grant.until <= now).count());
            let due = groups.all().into_iter().filter_map(|group| {
                let epoch = (group.led_term().filter(|_| rules.0 > 0)?, rules);
                let rounds =
                    done.get(&group.id()).filter(|(known, _)| *known == epoch).map_or(0, |(_, rounds)| *rounds);
                (rounds < ROUNDS).then(|| round(group, epoch, rounds))
            });
            let results = futures::future::join_all(due.collect::<Vec<_>>()).await;
            done.extend(results);
        }
    };
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = report => {}
        () = recall => {}
    }
}

/// A leader's term, the version of the rules, and the number of grants in them that have run out.
type Epoch = (u64, (u64, usize));

async fn round(group: Arc<Group>, epoch: Epoch, rounds: u8) -> (GroupId, (Epoch, u8)) {
    let recalled = group.recall_guarded(Instant::now() + RECALL_TIMEOUT).await;
    (group.id(), (epoch, rounds + u8::from(recalled.is_ok())))
}
