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
use weft_core::site::{MemberState, Pg};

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

    /// Picks one of the healthiest usable placement groups of a random sample, and the member to send the chunk to.
    fn choose_pg(&self, factor: u8, avoid: &BTreeSet<PgId>) -> Option<(Pg, ReplicaId, String)> {
        self.choose_among(PG_SAMPLE, factor, avoid).or_else(|| self.choose_among(usize::MAX, factor, avoid))
    }

    fn choose_among(&self, sample: usize, factor: u8, avoid: &BTreeSet<PgId>) -> Option<(Pg, ReplicaId, String)> {
        let map = self.topology.index();
        let usable: Vec<(usize, &Pg, ReplicaId, &String)> = map
            .sample_pgs(factor, sample, self.parts.dice.roll())
            .filter(|pg| !avoid.contains(&pg.id))
            .filter_map(|pg| {
                let serving: Vec<_> = pg.members.iter().filter(|member| member.state == MemberState::Serving).collect();
                if serving.len() < usize::from(factor.min(2)) {
                    return None;
                }

                let first = serving.first()?;
                let node = map.node(first.replica.node)?;
                let failing =
                    serving.iter().filter(|member| self.topology.failed_recently(member.replica.node)).count();

                // Penalties, worst first: a full disk (the upload fails), an unresponsive first member (a timeout), a
                // missing replica (less redundancy), another unresponsive member (a delay).
                let closed = usize::from(map.closed_member(pg).is_some());
                let missing = usize::from(factor) - serving.len().min(usize::from(factor));
                let first_up = if self.topology.appears_up(node) { 0 } else { 100 };
                let rank = closed * 1000 + first_up + missing * 10 + failing;
                Some((rank, pg, first.replica, &node.addr))
            })
            .collect();

        let best = usable.iter().map(|(rank, ..)| *rank).min()?;
        let best: Vec<_> = usable.into_iter().filter(|(rank, ..)| *rank == best).collect();
        let (_, pg, to, addr) = best[(self.parts.dice.roll() % best.len() as u64) as usize];
        Some((pg.clone(), to, addr.clone()))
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

/// The placement groups that an upload compares, however large the cluster is.
const PG_SAMPLE: usize = 32;

/// Minimum delay between attempts while the cluster map is unchanged.
const STALE_MAP_DELAY: Duration = Duration::from_millis(250);

/// An attempt enforces its own timeout. The outer timeout, a backstop, is longer by this much.
const TIMEOUT_SLACK: Duration = Duration::from_millis(500);
