//! When a wait gives up: its work has a cause of failure that cannot pass by itself.
//!
//! Such a cause must last for a grace period first, because a change that an operator has just made takes a moment to
//! reach every node. The wait then fails with [`Reason::Stalled`]. The work itself is not cancelled.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{GroupId, SiteId};
use weft_core::refusal::{Reason, Refusal};
use weft_core::storage::{FailedAttempt, StorageAsk, StorageReply};
use weft_proto::storage::unexpected;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::volume::Volume;

/// For a cause that only an operator removes. It allows for a script at the other site, and for a node that has just
/// started with an old cluster map.
pub const SHORT_GRACE: Duration = Duration::from_secs(15);
/// For a cause that work in the background may remove: garbage collection, a repair, an upgrade or a node's join.
pub const LONG_GRACE: Duration = Duration::from_secs(120);

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The error that ends a wait. `why` names the cause and its remedy.
pub fn stalled(why: impl Display) -> Error {
    Refusal::new(Reason::Stalled, why.to_string()).into()
}

/// Measures how long a stall has lasted without a break.
#[derive(Debug, Default)]
pub struct StallTimer {
    since: Option<Instant>,
}

impl StallTimer {
    /// Takes the present state, and returns the length of the stall; zero if there is none.
    pub fn observe(&mut self, is_stalled: bool) -> Duration {
        let now = Instant::now();
        self.since = is_stalled.then_some(self.since.unwrap_or(now));
        self.since.map_or(Duration::ZERO, |since| now - since)
    }
}

/// Ends the wait for a mirror or a subscription that is stalled. Check it in each round of the wait: it limits its own
/// requests, and these cut the backoff between the leader's attempts short.
#[derive(Debug)]
pub struct StallWatch {
    timer: StallTimer,
    /// `None` once the leader has proved too old to be asked.
    next_check: Option<Instant>,
}

impl Default for StallWatch {
    fn default() -> StallWatch {
        StallWatch { timer: StallTimer::default(), next_check: Some(Instant::now() + CHECK_INTERVAL) }
    }
}

impl StallWatch {
    /// # Errors
    /// [`Reason::NoSource`] or [`Reason::Stalled`], or the volume's group did not answer.
    pub async fn check_mirror(&mut self, volume: &Volume) -> Result<()> {
        self.check(volume.client(), volume.info().group, StorageAsk::RetryMirror { volume: volume.id() }).await
    }

    /// # Errors
    /// [`Reason::Stalled`], or as [`Client::subscription_statuses`].
    pub async fn check_subscription(&mut self, client: &Client, site: SiteId) -> Result<()> {
        self.check(client, GroupId::SYSTEM, StorageAsk::RetrySubscription { site }).await
    }

    async fn check(&mut self, client: &Client, group: GroupId, ask: StorageAsk) -> Result<()> {
        let asked = Instant::now();
        if self.next_check.is_none_or(|next| asked < next) {
            return Ok(());
        }
        self.next_check = Some(asked + CHECK_INTERVAL);

        match client.shared.ask_storage(group, ask).await {
            Ok(StorageReply::Failing(attempt)) => self.judge(attempt, asked),
            Ok(_) => Err(unexpected().into()),
            Err(Error::Refused(refusal)) if is_unknown_request(&refusal) => {
                self.next_check = None;
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Only an attempt that began after the grace period counts: an earlier one may predate the operator's remedy.
    fn judge(&mut self, attempt: Option<FailedAttempt>, asked: Instant) -> Result<()> {
        let grace = attempt.as_ref().and_then(|attempt| grace_for(&attempt.cause));
        let lasted = self.timer.observe(grace.is_some());
        let (Some(attempt), Some(grace)) = (attempt, grace) else { return Ok(()) };

        let age = Duration::from_millis(attempt.age_ms).saturating_add(asked.elapsed());
        if lasted.saturating_sub(age) < grace { Ok(()) } else { Err(with_remedy(attempt.cause)) }
    }
}

/// The replies of nodes from before these requests.
fn is_unknown_request(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Invalid { .. } | Refusal::Unsupported { .. }) || refusal.reason() == Reason::NodesOnly
}

/// `None` for an error of a mirror that passes by itself, such as that of a link.
fn grace_for(cause: &Refusal) -> Option<Duration> {
    match cause {
        _ if cause.reason() == Reason::SourceNotReady => None,
        _ if cause.is_offline() => Some(LONG_GRACE),
        Refusal::Invalid { .. }
        | Refusal::NotTrusted { .. }
        | Refusal::Denied
        | Refusal::NoVolume { .. }
        | Refusal::VolumeExists { .. }
        | Refusal::SnapshotExists { .. }
        | Refusal::TooLarge { .. }
        | Refusal::Unsupported { .. }
        | Refusal::WrongVersion { .. } => Some(SHORT_GRACE),
        Refusal::QuotaExceeded
        | Refusal::UpgradeRequired { .. }
        | Refusal::NoSpace { .. }
        | Refusal::NoChunk
        | Refusal::BadSum { .. } => Some(LONG_GRACE),
        _ => None,
    }
}

fn with_remedy(cause: Refusal) -> Error {
    let remedy = match &cause {
        _ if cause.reason() == Reason::NoSource => return cause.into(),
        _ if cause.is_offline() => "see `weft cluster status` on both sites",
        Refusal::Invalid { .. } => {
            return stalled(cause.to_string().trim_start_matches("invalid argument: "));
        }
        Refusal::NotTrusted { .. } => "each site needs the other's bundle, from `weft site trust export`",
        Refusal::SnapshotExists { .. } => "the source has another of that name: delete the mirror's own",
        Refusal::QuotaExceeded => "raise it with `weft volume quota`",
        Refusal::Unsupported { .. } | Refusal::UpgradeRequired { .. } | Refusal::WrongVersion { .. } => {
            "upgrade the older of the two sites"
        }
        Refusal::NoSpace { .. } => "free some space, or add a node",
        Refusal::NoChunk | Refusal::BadSum { .. } => "run `weft fsck --deep` on the source",
        _ => "see `weft mirror list` and `weft site list`",
    };
    stalled(format!("{cause}; {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which a wait ends, within ten minutes. `attempt` gives the last failure at each second.
    async fn ends_at(attempt: impl Fn(u64) -> Option<FailedAttempt>) -> Option<(u64, Reason)> {
        let mut watch = StallWatch::default();
        for second in 0..600 {
            if let Err(error) = watch.judge(attempt(second), Instant::now()) {
                return Some((second, error.reason()));
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        None
    }

    fn just_failed(cause: &Refusal) -> FailedAttempt {
        FailedAttempt::new(cause.clone(), Duration::ZERO)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_cause_that_needs_an_operator_ends_a_wait() {
        let cases = [
            (Refusal::new(Reason::NoSource, "data"), Some((15, Reason::NoSource))),
            (Refusal::NotTrusted { why: "a stranger".into() }, Some((15, Reason::Stalled))),
            (Refusal::SnapshotExists { name: "daily".into() }, Some((15, Reason::Stalled))),
            (Refusal::offline("tier cold is unavailable".into()), Some((120, Reason::Stalled))),
            (Refusal::QuotaExceeded, Some((120, Reason::Stalled))),
            (Refusal::NoSpace { why: "full".into() }, Some((120, Reason::Stalled))),
            (Refusal::new(Reason::SourceNotReady, "data is being flattened"), None),
            (Refusal::Unknown { why: "no answer".into() }, None),
        ];
        for (cause, expected) in cases {
            assert_eq!(ends_at(|_| Some(just_failed(&cause))).await, expected, "{cause}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_that_is_old_or_passes_ends_no_wait() {
        let cause = Refusal::Denied;
        let before_a_long_transfer = |second| Some(FailedAttempt::new(cause.clone(), Duration::from_secs(second)));
        assert_eq!(ends_at(before_a_long_transfer).await, None);
        assert_eq!(ends_at(|second| (second % 15 < 14).then(|| just_failed(&cause))).await, None);
    }
}
