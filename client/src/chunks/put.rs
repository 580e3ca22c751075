//! Chunk uploads. Picks a healthy placement group; after a failure, retries on another one under a new chunk id.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use weft_core::broken::{self, Variant};
use weft_core::checksum::block_sums;
use weft_core::ids::{ChunkId, PgId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, MemberState, Pg};

use super::{ChunkLocation, MAX_RENEWALS, RENEWAL_DELAY, StoredChunk};
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::retry::Retry;
use crate::servers::{Call, PutChunk};
use crate::session::Session;

impl Shared {
    /// Stores a chunk on every live member of a placement group with this replication factor. Durable on return.
    pub(crate) fn put_chunk<'a>(
        &'a self,
        session: &'a Session,
        factor: u8,
        data: Bytes,
    ) -> BoxFuture<'a, Result<StoredChunk>> {
        Box::pin(async move {
            assert!(!data.is_empty(), "the flush planner never produces empty chunks");

            let mut retry = Retry::new(&self.options);
            let mut avoid = BTreeSet::new();
            let mut last =
                Refusal::Unknown { why: format!("no usable placement group with replication factor {factor}") };
            let mut renewals = 0;

            loop {
                self.open()?;
                session.check()?;
                let Some((pg, to, addr)) = self.choose_pg(factor, &avoid) else {
                    self.back_off(&mut retry, Duration::ZERO, &last).await?;
                    self.try_refresh().await;
                    avoid.clear();
                    continue;
                };

                // Each attempt gets a new id, because the outcome of the previous one is unknown.
                let ticket = self.uncommitted.begin();
                let chunk = ChunkId { client: session.client, counter: ticket.counter() };
                let stored = |len: usize| {
                    let place = ChunkLocation { chunk, pg: pg.id, len: len as u32 };
                    StoredChunk { place, ticket: Arc::new(ticket) }
                };
                let put = PutChunk {
                    chunk,
                    pg: pg.id,
                    epoch: pg.epoch,
                    to,
                    data: data.clone(),
                    sums: block_sums(chunk, 0, &data),
                };

                let node = to.node;
                let wait = retry.transfer_timeout();
                let capability = session.capability();
                let call = Call {
                    client: session.client,
                    space: session.space,
                    map_version: self.topology.map().version,
                    capability: capability.clone(),
                    wait,
                    ..Call::default()
                };

                if broken::is(Variant::ExtentFirst) {
                    let servers = self.servers.clone();
                    tokio::spawn(async move { servers.put(&addr, call, put).await });
                    return Ok(stored(data.len()));
                }

                let refusal = match tokio::time::timeout(wait + TIMEOUT_SLACK, self.servers.put(&addr, call, put)).await
                {
                    Ok(Ok(_copies)) => {
                        self.topology.clear_failed(node);
                        return Ok(stored(data.len()));
                    }
                    Ok(Err(refusal)) => refusal,
                    Err(_) => Refusal::Unknown { why: format!("chunk upload to node {node} timed out") },
                };

                tracing::debug!(%chunk, pg = %pg.id, %node, %refusal, "chunk upload attempt failed");
                match &refusal {
                    Refusal::StalePlacement { .. } => {
                        self.back_off(&mut retry, Duration::ZERO, &refusal).await?;
                        self.try_refresh().await;
                    }
                    Refusal::MayNotAcknowledge { .. } | Refusal::NoSpace { .. } | Refusal::DiskFailed { .. } => {
                        // A member is unresponsive or cannot write, and the cluster map does not show it yet. Other
                        // placement groups may include the same node, and each attempt can leave an orphan, so retry
                        // slowly until the map changes.
                        avoid.insert(pg.id);
                        let before = self.topology.map().version;
                        self.try_refresh().await;
                        let map = self.topology.map();
                        if let Some(refusal) = map.no_room(factor) {
                            return Err(Error::Refused(refusal));
                        }
                        if map.version == before {
                            self.back_off(&mut retry, STALE_MAP_DELAY, &refusal).await?;
                        }
                    }
                    Refusal::Busy { retry_after_ms } => {
                        // The other placement groups are probably as loaded. Back off instead of adding to it.
                        avoid.insert(pg.id);
                        retry.extend_for_busy();
                        self.back_off(&mut retry, Duration::from_millis(u64::from(*retry_after_ms)), &refusal).await?;
                    }
                    Refusal::NotServed { .. } | Refusal::WrongRecipient { .. } => {
                        avoid.insert(pg.id);
                        self.try_refresh().await;
                    }
                    Refusal::Unknown { .. } => {
                        self.topology.mark_failed(node);
                        avoid.insert(pg.id);
                        self.try_refresh().await;
                    }
                    Refusal::BadSum { .. } => {
                        avoid.insert(pg.id);
                    }
                    Refusal::NotTrusted { .. } if renewals < MAX_RENEWALS => {
                        renewals += 1;
                        if renewals > 1 {
                            // The server's clock may be skewed.
                            avoid.insert(pg.id);
                            retry.pause(&*self.parts.dice, RENEWAL_DELAY, &refusal.to_string()).await?;
                        }
                        self.renew_capability(session, &capability).await?;
                    }
                    _ => return Err(Error::Refused(refusal)),
                }

                last = refusal;
                if retry.left().is_zero() {
                    return Err(deadline_error(retry.over(&last.to_string()), &last));
                }
            }
        })
    }

    /// Backs off before the next attempt. Fails once the deadline has passed.
    async fn back_off(&self, retry: &mut Retry, least: Duration, why: &Refusal) -> Result<()> {
        retry.pause(&*self.parts.dice, least, &why.to_string()).await.map_err(|over| deadline_error(over, why))
    }

    async fn try_refresh(&self) {
        if let Err(refusal) = self.refresh().await {
            tracing::debug!(%refusal, "failed to refresh the cluster map");
        }
    }

    /// Picks the healthiest usable placement group of a random sample, and the member to send the chunk to.
    fn choose_pg(&self, factor: u8, avoid: &BTreeSet<PgId>) -> Option<(Pg, ReplicaId, String)> {
        let map = self.topology.index();
        let weights = self.topology.write_weights();
        let seed = self.parts.dice.roll();
        let start = self.parts.dice.roll();

        // Health comes before the weights: any group, even a closed one, is used if those drawn are worse.
        let drawn = weights.draw(seed, |random| map.sample_pgs(factor, 1, random).next()).take(PG_SAMPLE);
        let candidates = drawn.chain(map.sample_pgs(factor, usize::MAX, start)).filter(|pg| !avoid.contains(&pg.id));
        let usable = candidates.filter_map(|pg| Some((pg, self.rank(&map, pg)?)));

        let mut best = None;
        let mut lowest = usize::MAX;
        for (pg, (penalty, to)) in usable.take(2 * PG_SAMPLE) {
            if penalty < lowest {
                lowest = penalty;
                best = Some((pg, to));
            }
            if penalty == 0 {
                break;
            }
        }

        let (pg, to) = best?;
        Some((pg.clone(), to, map.node(to.node)?.addr.clone()))
    }

    /// The penalty of a usable placement group, and its first serving member.
    fn rank(&self, map: &ClusterMap, pg: &Pg) -> Option<(usize, ReplicaId)> {
        let serving: Vec<_> = pg.members.iter().filter(|member| member.state == MemberState::Serving).collect();
        if serving.len() < usize::from(pg.factor.min(2)) {
            return None;
        }

        let first = serving.first()?.replica;
        let node = map.node(first.node)?;
        let failing = serving.iter().filter(|member| self.topology.failed_recently(member.replica.node)).count();

        // Penalties, worst first: a full disk (the upload fails), an unresponsive first member (a timeout), a missing
        // replica (less redundancy), another unresponsive member (a delay).
        let full = usize::from(map.closed_member(pg).is_some());
        let missing = usize::from(pg.factor).saturating_sub(serving.len());
        let first_up = if self.topology.appears_up(node) { 0 } else { 100 };
        Some((full * 1000 + first_up + missing * 10 + failing, first))
    }
}

/// The error to return at the deadline. The chunk will never be referenced even if it was stored, so a disk error from
/// the last attempt is a definite failure, not an unknown outcome.
fn deadline_error(over: Error, last: &Refusal) -> Error {
    match last {
        Refusal::NoSpace { .. } | Refusal::DiskFailed { .. } => Error::Refused(last.clone()),
        _ => over,
    }
}

/// The placement groups that an upload draws by weight. It compares as many others, however large the cluster is.
const PG_SAMPLE: usize = 32;

/// Minimum delay between attempts while the cluster map is unchanged.
const STALE_MAP_DELAY: Duration = Duration::from_millis(250);

/// An attempt enforces its own timeout. The outer timeout, a backstop, is longer by this much.
const TIMEOUT_SLACK: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::Fake;

    #[tokio::test]
    async fn uploads_follow_the_weights_and_fall_back_to_a_closed_group() {
        let shared = Fake::new(1).client().await.shared;
        let pgs = [300, 301, 302, 303].map(PgId);
        shared.topology.set_write_weights(pgs.into_iter().zip([0, 0, 16, 48]).collect());
        let choose = |avoid: &[PgId]| shared.choose_pg(3, &avoid.iter().copied().collect()).map(|(pg, ..)| pg.id);

        let chosen: Vec<_> = (0..1000).map(|_| choose(&[])).collect();
        let counts = pgs.map(|pg| chosen.iter().filter(|id| **id == Some(pg)).count());
        assert!(matches!(counts, [0, 0, 200..300, 700..800]), "{counts:?}");

        assert_eq!(choose(&pgs[1..]), Some(pgs[0]));
        assert_eq!(choose(&pgs), None);
    }
}
