//! `weft volume tier --wait`.

use std::time::Duration;

use weft_client::health::{self, Problem};
use weft_client::stall::{LONG_GRACE, StallTimer, stalled};
use weft_client::storage::{StorageUsage, TierRule};
use weft_client::{Refusal, Result, Volume};

use crate::output;
use crate::progress::Countdown;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until a count under `rule` finds nothing left to do.
pub(super) async fn wait_for(volume: &Volume, rule: Option<TierRule>) -> Result<Option<StorageUsage>> {
    let client = volume.client();
    let name = &volume.info().name;
    output::note(format!("waiting for the data of volume {name} to move"));

    let mut countdown = Countdown::new("move");
    let mut timer = StallTimer::default();
    let mut least_bytes = u64::MAX;
    loop {
        let usage = volume.storage_usage().await?;
        if client.refresh_map().await?.volume(volume.id()).is_none_or(|known| known.deleting) {
            return Err(Refusal::NoVolume { what: name.clone() }.into());
        }

        let is_current = repeats(usage.as_ref().and_then(|usage| usage.rule), rule);
        match &usage {
            _ if is_current && usage.as_ref().is_none_or(|usage| usage.left_bytes == 0) => return Ok(usage),
            Some(usage) if is_current => countdown.show(usage.left_bytes, usage.trouble.as_deref()),
            _ if !repeats(client.storage_directory().await?.rule(volume.info().space), rule) => {
                return Err(Refusal::InUse { why: "its tier was changed again meanwhile".into() }.into());
            }
            _ => {}
        }

        let failing = usage.filter(|usage| usage.trouble.is_some());
        let is_stuck = failing.as_ref().is_some_and(|usage| usage.left_bytes >= least_bytes);
        least_bytes = failing.as_ref().map_or(u64::MAX, |usage| least_bytes.min(usage.left_bytes));
        if timer.observe(is_stuck) >= LONG_GRACE {
            let state = health::gather(client).await?;
            let no_room = state.map.no_room(volume.info().replication);
            if let Some(why) = failing.and_then(|usage| obstacle(&usage, &health::judge(&state).problems, no_room)) {
                return Err(stalled(why));
            }
            timer = StallTimer::default();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether `found` is `rule`, or a later one that says the same.
fn repeats(found: Option<TierRule>, rule: Option<TierRule>) -> bool {
    match (found, rule) {
        (Some(found), Some(rule)) => {
            found.serial >= rule.serial && (found.tier, found.after_s) == (rule.tier, rule.after_s)
        }
        _ => found == rule,
    }
}

/// Why a move that keeps failing needs an operator. `None` if a node that is down may explain it: it may be restarting.
fn obstacle(usage: &StorageUsage, problems: &[Problem], no_room: Option<Refusal>) -> Option<String> {
    let is_of_tier = |problem: &&Problem| match problem {
        Problem::TierUnavailable { tier, .. } | Problem::TierObjectsLost { tier, .. } => {
            usage.tier.as_ref() == Some(tier)
        }
        _ => false,
    };
    if let Some(problem) = problems.iter().find(is_of_tier) {
        return Some(format!("{problem}: {}", problem.remedy()));
    }
    if let Some(refusal) = no_room {
        return Some(format!("{refusal}: free some space, or add a node"));
    }

    let is_node_down = problems.iter().any(|problem| matches!(problem, Problem::NodeDown { .. }));
    let trouble = usage.trouble.clone().filter(|_| !is_node_down)?;
    match problems.iter().find(|problem| matches!(problem, Problem::ChunksLost { .. })) {
        Some(loss) => Some(format!("{trouble}; {loss}: {}", loss.remedy())),
        None => Some(trouble),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_is_down_excuses_a_lasting_error() {
        let mut usage = StorageUsage::default();
        usage.trouble = Some("the object is archived".into());
        assert_eq!(obstacle(&usage, &[], None), usage.trouble);

        let down = Problem::NodeDown { node: weft_client::NodeId(2), addr: String::new() };
        assert_eq!(obstacle(&usage, &[down], None), None);
    }

    #[test]
    fn a_count_under_another_rule_ends_no_wait() {
        let rule = |serial, after_s| {
            let mut rule = TierRule::default();
            rule.serial = serial;
            rule.after_s = after_s;
            Some(rule)
        };
        assert!(repeats(rule(6, 0), rule(5, 0)) && repeats(None, None));
        for other in [rule(4, 0), rule(6, 60), None] {
            assert!(!repeats(other, rule(5, 0)), "{other:?}");
        }
    }
}
