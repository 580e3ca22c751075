//! Requests to metadata groups: leader discovery, redirects, and retries until the outcome is known.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use weft_core::ids::{GroupId, NodeId};
use weft_core::refusal::{Reason, Refusal};

use crate::client::Shared;
use crate::error::{Error, Result};
use crate::retry::Retry;

/// Maximum number of leader redirects followed without backing off.
const MAX_REDIRECTS: u32 = 4;
/// The cause that is reported when a leader replies `Busy` until the deadline.
const STAYED_BUSY: &str =
    "the metadata group stayed busy; if a client is slow to return a lease or lock, `weft session list PATH` names it";

/// A failed request to a group.
pub(crate) struct Failed {
    pub(crate) error: Error,
    /// Whether an earlier attempt may have been applied. If so, even a rejection does not prove that nothing changed.
    pub(crate) ambiguous: bool,
}

impl From<Failed> for Error {
    fn from(failed: Failed) -> Error {
        failed.error
    }
}

/// The next step after a failed attempt.
enum Next {
    /// Follow the redirect to this leader.
    Follow(NodeId),
    /// Try another replica.
    Elsewhere,
    /// Retry the same node after a delay.
    Later(Duration),
    /// The error is final.
    Refused,
}

fn next(refusal: &Refusal, ambiguous: &mut bool) -> Next {
    match refusal {
        Refusal::NotLeader { leader: Some(node), .. } => Next::Follow(*node),
        Refusal::NotLeader { leader: None, .. } | Refusal::NotServed { .. } | Refusal::WrongRecipient { .. } => {
            Next::Elsewhere
        }
        _ if refusal.reason() == Reason::RecordsLost => Next::Refused,
        _ if refusal.reason() == Reason::Unreturned => Next::Later(Duration::ZERO),
        Refusal::Unknown { .. } | Refusal::DiskFailed { .. } if !refusal.is_offline() => {
            *ambiguous = true;
            Next::Elsewhere
        }
        Refusal::Busy { retry_after_ms } => Next::Later(Duration::from_millis(u64::from(*retry_after_ms))),
        Refusal::WindowFull { .. } | Refusal::CutPending { .. } => Next::Later(Duration::ZERO),
        _ => Next::Refused,
    }
}

/// Why a leader that works has put a request off; `None` for any other error.
fn busy_cause(refusal: &Refusal) -> Option<&str> {
    match refusal {
        Refusal::Busy { .. } => Some(STAYED_BUSY),
        Refusal::Unknown { why } if refusal.reason() == Reason::Unreturned => Some(why.as_str()),
        _ => None,
    }
}

impl Shared {
    /// Calls `attempt` with the leader's address and a timeout, until it gets a final reply or the deadline passes.
    pub(crate) async fn at_leader<T, F, Fut>(
        &self,
        group: GroupId,
        retry: &mut Retry,
        mut attempt: F,
    ) -> Result<T, Failed>
    where
        F: FnMut(String, Duration) -> Fut,
        Fut: Future<Output = Result<T, Refusal>>,
    {
        let mut tried = BTreeSet::new();
        let mut ambiguous = false;
        let mut hops = 0;
        let mut was_busy = false;
        let mut last = format!("no replica of group {group} is known");

        loop {
            self.open().map_err(|error| Failed { error, ambiguous })?;

            let leader = self.topology.leader(group).filter(|node| !tried.contains(node));
            let target = leader.or_else(|| self.pick_replica(group, &tried));
            let Some((node, addr)) = target.and_then(|id| self.topology.node(id)).map(|node| (node.id, node.addr))
            else {
                if let Some(unknown) = target {
                    self.topology.drop_leader(group, unknown);
                    tried.insert(unknown);
                }

                // Every replica has been tried. The map may be stale, or an election may be in progress.
                retry
                    .pause(&*self.parts.dice, Duration::ZERO, &last)
                    .await
                    .map_err(|error| Failed { error, ambiguous })?;
                if let Err(refusal) = self.refresh().await {
                    last = refusal.to_string();
                }

                tried.clear();
                hops = 0;
                continue;
            };

            let until = self.parts.dial.shown_until();
            let refusal = match tokio::time::timeout(retry.wait() + TIMEOUT_SLACK, attempt(addr, retry.wait())).await {
                Ok(Ok(answer)) => {
                    self.topology.set_leader(group, node);
                    self.topology.clear_failed(node);
                    return Ok(answer);
                }
                Ok(Err(refusal)) => refusal,
                Err(_) => Refusal::Unknown { why: format!("node {node} did not answer in time") },
            };

            // An attempt at the deadline is too short to show that a busy leader has failed.
            let cause = busy_cause(&refusal);
            if cause.is_some() || !was_busy || !retry.left().is_zero() {
                was_busy = cause.is_some();
                last = cause.map_or_else(|| refusal.to_string(), String::from);
            }

            match next(&refusal, &mut ambiguous) {
                Next::Follow(to) if to != node && hops < MAX_REDIRECTS => {
                    hops += 1;
                    tried.insert(node);
                    tried.remove(&to);
                    self.topology.set_leader(group, to);
                }
                Next::Follow(_) | Next::Elsewhere => {
                    if matches!(refusal, Refusal::Unknown { .. } | Refusal::DiskFailed { .. }) {
                        self.topology.mark_failed(node);
                    }
                    self.topology.drop_leader(group, node);
                    tried.insert(node);
                }
                Next::Later(least) => {
                    self.topology.set_leader(group, node);
                    retry.pause(&*self.parts.dice, least, &last).await.map_err(|error| Failed { error, ambiguous })?;
                }
                // A node cuts off the requests in flight when their credential expires.
                Next::Refused if self.reload_after(&refusal, until).await => ambiguous = true,
                Next::Refused => return Err(Failed { error: Error::Refused(refusal), ambiguous }),
            }
        }
    }

    /// An untried replica, preferring those that appear to be up.
    fn pick_replica(&self, group: GroupId, tried: &BTreeSet<NodeId>) -> Option<NodeId> {
        let replicas = self.topology.replicas(group);
        let appears_up = |id: &NodeId| self.topology.node(*id).is_some_and(|n| self.topology.appears_up(&n));
        let mut left = replicas.iter().filter(|id| !tried.contains(id));
        left.clone().find(|id| appears_up(id)).or_else(|| left.next()).copied()
    }
}

/// An attempt enforces its own timeout. The outer timeout, a backstop, is longer by this much.
const TIMEOUT_SLACK: Duration = Duration::from_millis(500);
