//! Leadership confirmation for linearizable reads.
//!
//! This is Raft's ReadIndex (section 6.4 of Ongaro's thesis) with two costs removed: the round of appends through
//! openraft's core, and the messages to members beyond a quorum. A member answers from its saved vote.
//!
//! Safety: a member saves its vote before it grants it. If, after the read began, a quorum (including this replica) had
//! not voted for a newer leader, then no newer leader had been elected when the read began, because quorums intersect.
//! Every reply sent until then came either from this leader, which applies an entry before it replies, or from earlier
//! leaders, whose committed entries precede the first entry of this leader's term. So that entry must have been applied
//! here.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::ids::ReplicaId;

use super::types::LeaderId;
use super::{Consensus, codec, kind};

/// Hedging delay: without a reply by then, the remaining members are asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(10);
/// Timeout of one confirmation request.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The parameters of a confirmation round.
struct Round {
    leader: LeaderId,
    /// The other voters and their addresses.
    others: Vec<(ReplicaId, String)>,
    /// How many of them form a quorum with this replica.
    needed: usize,
}

impl Consensus {
    /// Whether a quorum confirmed, after this call began, that it knows of no newer leader. False means unconfirmed:
    /// the caller must fall back to openraft.
    pub(super) async fn confirm(&self) -> bool {
        let Some(round) = self.round() else { return false };
        if broken::is(Variant::ReadAlone) {
            return true;
        }
        let count = round.others.len();
        let body = codec::encode(&round.leader);
        let ask = |nth: usize| {
            let (to, addr) = &round.others[nth % count];
            let link = self.network.link(*to, addr);
            let body = body.clone();
            async move { link.call(kind::CONFIRM, body, TIMEOUT).await.map(codec::decode::<bool>) }
        };
        // Ask first the followers that get entries without delay: they are already awake.
        let pace = &self.network.pace;
        let first = pace.first();
        let mut answers: FuturesUnordered<_> = (first..first + round.needed).map(ask).collect();
        let mut asked = round.needed;
        let mut confirmed = 0;
        let due = Instant::now() + HEDGE_DELAY;
        while confirmed < round.needed {
            let answer = tokio::select! { biased;
                answer = answers.next() => answer,
                () = tokio::time::sleep_until(due), if asked < count => {
                    answers.extend((first + asked..first + count).map(ask));
                    asked = count;
                    // The next read starts with a different follower.
                    pace.rotate(first);
                    continue;
                }
            };
            match answer {
                Some(Ok(Ok(true))) => confirmed += 1,
                Some(Ok(_)) => return false,
                Some(Err(refusal)) => {
                    tracing::debug!(group = %self.group, %refusal, "leadership confirmation failed");
                    pace.rotate(first);
                    if asked < count {
                        answers.push(ask(first + asked));
                        asked += 1;
                    }
                }
                None => return false,
            }
        }
        true
    }

    /// `None` if this replica is not the leader, has not applied an entry of its own term, or the voters are changing.
    fn round(&self) -> Option<Round> {
        let leader = self.log.vote()?.leader_id;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && leader.node_id == self.me;
        if !leads || metrics.last_applied?.leader_id != leader {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let [voters] = &membership.get_joint_config()[..] else { return None };
        if !voters.contains(&self.me) {
            return None;
        }
        let addr = |id: &ReplicaId| membership.get_node(id).map(|node| node.addr.clone()).unwrap_or_default();
        let others: Vec<_> = voters.iter().filter(|id| **id != self.me).map(|id| (*id, addr(id))).collect();
        Some(Round { leader, needed: voters.len() / 2, others })
    }

    /// Answers a confirmation request: whether this replica's saved vote is still for that leader.
    pub(super) fn confirms(&self, body: Bytes) -> Result<Bytes, codec::Malformed> {
        let leader: LeaderId = codec::decode(body)?;
        Ok(codec::encode(&self.log.vote().is_some_and(|vote| vote.leader_id == leader)))
    }
}
