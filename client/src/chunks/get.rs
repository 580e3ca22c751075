//! Chunk reads. Fails over to the next replica on an error or a checksum mismatch, and hedges when a replica is slow.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use weft_core::checksum::first_bad_block;
use weft_core::ids::{NodeId, PgId, SpaceId};
use weft_core::limits::BLOCK;
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, MemberState, PgMember};

use super::{ChunkLocation, MAX_RENEWALS, RENEWAL_DELAY};
use crate::buffers;
use crate::client::Shared;
use crate::error::{Error, Result};
use crate::retry::Retry;
use crate::servers::{GetChunk, Piece};

/// The read fails after this many rounds over all replicas have ended in a checksum mismatch, or in an outage of the
/// place where the chunk is.
const MAX_CORRUPT_ROUNDS: u32 = 3;
/// How long a read distrusts a map, or replicas, that show its chunk as lost. The node that served the map may lag.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// Why a round over all replicas has returned no data.
struct Unread {
    /// The most informative error.
    refusal: Refusal,
    all_answered: bool,
    all_lack_it: bool,
}

impl Shared {
    /// Reads and verifies bytes `at..at + len` of a chunk, and returns them in the buffers they arrived in. With
    /// `must_exist`, a chunk missing from every replica is retried, because a fresh extent map references it.
    ///
    /// # Errors
    /// [`Refusal::NoChunk`] if a replica reports that and none returns the chunk; [`Refusal::BadSum`] if none returns
    /// intact data.
    pub(crate) fn get_chunk(
        &self,
        space: SpaceId,
        place: ChunkLocation,
        at: u32,
        len: u32,
        must_exist: bool,
    ) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        Box::pin(async move {
            if len == 0 || at.checked_add(len).is_none_or(|end| end > place.len) {
                let why = format!("range {at}+{len} is invalid for chunk {} of {} bytes", place.chunk, place.len);
                return Err(Error::Refused(Refusal::Invalid { why }));
            }

            let start = at / BLOCK * BLOCK;
            let end = (at + len).next_multiple_of(BLOCK).min(place.len);
            let get = GetChunk { chunk: place.chunk, pg: place.pg, offset: start, len: end - start };
            let wanted = (at - start) as usize..(at - start + len) as usize;

            let local = match self.disk_cache.get() {
                Some(cache) => cache.read(space, get).await,
                // A full-chunk read happens only once, so locating the chunk would cost as much as fetching it.
                None if get.len < place.len => self.read_local(space, get).await,
                None => None,
            };
            if let Some(bytes) = local {
                return Ok(vec![bytes.slice(wanted)]);
            }

            let began = tokio::time::Instant::now();
            let mut retry = Retry::new(&self.options);
            let mut bad_rounds = 0;
            let mut renewals = 0;
            loop {
                self.open()?;
                let capability = self.sessions.of(space).map(|session| session.capability()).unwrap_or_default();
                let Unread { refusal, all_answered, all_lack_it } = match self.get_round(space, get, &retry).await {
                    Ok(parts) => {
                        if let Some(cache) = self.disk_cache.get() {
                            cache.write(space, get, parts.clone()).await;
                        }
                        return Ok(buffers::slice(&parts, wanted.start, wanted.len()));
                    }
                    Err(failed) => failed,
                };

                match &refusal {
                    Refusal::NoChunk if !must_exist => return Err(Error::Refused(refusal)),
                    Refusal::NoChunk if all_lack_it && began.elapsed() > LOST_AFTER => {
                        return Err(loss(&self.topology.map(), get));
                    }
                    _ if refusal.is_offline() || matches!(refusal, Refusal::BadSum { .. }) => {
                        bad_rounds += 1;
                        if bad_rounds == MAX_CORRUPT_ROUNDS {
                            return Err(Error::Refused(refusal));
                        }
                    }
                    Refusal::NotTrusted { .. } if renewals < MAX_RENEWALS => {
                        renewals += 1;
                        if renewals > 1 {
                            retry.pause(&*self.parts.dice, RENEWAL_DELAY, &refusal.to_string()).await?;
                        }
                        if let Some(session) = self.sessions.of(space) {
                            self.renew_capability(&session, &capability).await?;
                        }
                        continue;
                    }
                    // The replicas that rejected the capability may have skewed clocks; retry the others.
                    Refusal::NotTrusted { .. } if !all_answered => {}
                    Refusal::NotTrusted { .. }
                    | Refusal::Denied
                    | Refusal::NotPermitted
                    | Refusal::WrongVersion { .. } => {
                        return Err(Error::Refused(refusal));
                    }
                    _ => {}
                }

                let mut least = Duration::ZERO;
                if let Refusal::Busy { retry_after_ms } = &refusal {
                    retry.extend_for_busy();
                    least = Duration::from_millis(u64::from(*retry_after_ms));
                }
                retry.pause(&*self.parts.dice, least, &refusal.to_string()).await?;

                match self.refresh().await {
                    Ok(()) if began.elapsed() > LOST_AFTER && is_lost(&self.topology.map(), get.pg) => {
                        return Err(loss(&self.topology.map(), get));
                    }
                    Ok(()) => {}
                    Err(refusal) => tracing::debug!(%refusal, "failed to refresh the cluster map"),
                }
            }
        })
    }

    /// Tries the replicas in order until one returns intact data.
    async fn get_round(&self, space: SpaceId, get: GetChunk, retry: &Retry) -> Result<Vec<Bytes>, Unread> {
        let mut replicas = self.replicas_to_read(&get).into_iter();
        let mut asked = FuturesUnordered::new();
        let refusal = Refusal::Unknown { why: format!("no known chunk server for placement group {}", get.pg) };
        let mut unread = Unread { refusal, all_answered: true, all_lack_it: true };

        let Some((node, addr)) = replicas.next() else { return Err(Unread { all_answered: false, ..unread }) };
        asked.push(self.get_once(space, get, node, addr, retry));

        loop {
            let hedge = tokio::time::sleep(self.options.hedge_after);
            tokio::select! {
                biased;
                answer = asked.next() => match answer {
                    Some(Ok(bytes)) => return Ok(bytes),
                    Some(Err(refusal)) => {
                        unread.all_answered &= !matches!(refusal, Refusal::Unknown { .. });
                        unread.all_lack_it &= refusal == Refusal::NoChunk;
                        unread.refusal = more_informative(unread.refusal, refusal);
                        match replicas.next() {
                            Some((node, addr)) => asked.push(self.get_once(space, get, node, addr, retry)),
                            None if asked.is_empty() => return Err(unread),
                            None => {}
                        }
                    }
                    None => return Err(unread),
                },
                () = hedge, if replicas.len() > 0 => {
                    if let Some((node, addr)) = replicas.next() {
                        asked.push(self.get_once(space, get, node, addr, retry));
                    }
                }
            }
        }
    }

    async fn get_once(
        &self,
        space: SpaceId,
        get: GetChunk,
        node: NodeId,
        addr: String,
        retry: &Retry,
    ) -> Result<Vec<Bytes>, Refusal> {
        let wait = retry.transfer_timeout();
        let call = self.chunk_call(space, wait);
        let answer = match tokio::time::timeout(wait, self.servers.get(&addr, call, get)).await {
            Ok(answer) => answer,
            Err(_) => Err(Refusal::Unknown { why: format!("chunk read from node {node} timed out") }),
        };
        let answer = answer
            .and_then(|pieces| verify_pieces(get, pieces).inspect_err(|_| self.suspect(space, get, addr.clone())));

        match answer {
            Ok(bytes) => {
                self.topology.clear_failed(node);
                Ok(bytes)
            }
            Err(refusal) => {
                if matches!(refusal, Refusal::Unknown { .. }) {
                    self.topology.mark_failed(node);
                }
                if matches!(refusal, Refusal::BadSum { .. }) {
                    tracing::warn!(chunk = %get.chunk, pg = %get.pg, %node, %refusal, "replica returned corrupt data");
                }
                Err(refusal)
            }
        }
    }

    /// Reports corrupt data that the server did not detect, so that it verifies its copy. Best effort.
    pub(super) fn suspect(&self, space: SpaceId, get: GetChunk, addr: String) {
        let servers = self.servers.clone();
        let call = self.chunk_call(space, self.options.attempt);
        tokio::spawn(async move {
            if let Err(refusal) = servers.suspect(&addr, call, get).await {
                tracing::debug!(%refusal, chunk = %get.chunk, "failed to report a corrupt replica");
            }
        });
    }

    /// The replicas in read order. Complete, reachable ones come first, rotated by chunk id to spread the load.
    /// Incomplete and down ones come last, because they may still have the chunk.
    pub(super) fn replicas_to_read(&self, get: &GetChunk) -> Vec<(NodeId, String)> {
        let Some(pg) = self.topology.pg(get.pg) else { return Vec::new() };
        let map = self.topology.map();
        let mut found: Vec<(u8, NodeId, String)> = pg
            .members
            .iter()
            .filter_map(|member| {
                let node = map.node(member.replica.node)?;
                let rank = match (member.state, self.topology.appears_up(node)) {
                    (MemberState::Serving, true) => 0,
                    (MemberState::Serving, false) => 1,
                    (MemberState::Behind | MemberState::Leaving, _) => 2,
                    (MemberState::Away, _) => 3,
                };
                Some((rank, node.id, node.addr.clone()))
            })
            .collect();

        if !found.is_empty() {
            let by = (get.chunk.counter % found.len() as u64) as usize;
            found.rotate_left(by);
        }
        found.sort_by_key(|(rank, ..)| *rank);
        found.into_iter().map(|(_, node, addr)| (node, addr)).collect()
    }
}

/// Whether the nodes with all chunks of a placement group have been replaced or removed, so that waiting cannot help.
fn is_lost(map: &ClusterMap, pg: PgId) -> bool {
    let is_there = |member: &PgMember| member.state == MemberState::Serving && map.node_of(member.replica).is_some();
    map.pg(pg).is_some_and(|pg| !pg.members.iter().any(is_there))
}

/// The error for a chunk that no replica has. The loss of its whole group comes first: the old disk may still bring that back.
fn loss(map: &ClusterMap, get: GetChunk) -> Error {
    let why = match is_lost(map, get.pg) {
        true => format!("every complete replica of placement group {} is lost", get.pg),
        false => format!("chunk {} is lost: `weft backup heal` can put it back", get.chunk),
    };
    Error::Refused(Refusal::DiskFailed { why })
}

/// The more informative of two replica errors. From most to least: checksum mismatch, rejected capability, busy (the
/// replica may have the chunk), an outage, not found, no reply.
fn more_informative(a: Refusal, b: Refusal) -> Refusal {
    let rank = |refusal: &Refusal| match refusal {
        Refusal::BadSum { .. } => 5,
        Refusal::NotTrusted { .. } => 4,
        Refusal::Busy { .. } => 3,
        refusal if refusal.is_offline() => 2,
        Refusal::NoChunk => 1,
        _ => 0,
    };
    if rank(&b) >= rank(&a) { b } else { a }
}

/// Verifies that the pieces cover exactly the requested range and match their checksums, and returns their data.
fn verify_pieces(get: GetChunk, pieces: Vec<Piece>) -> Result<Vec<Bytes>, Refusal> {
    let mut expected = get.offset;
    for piece in &pieces {
        if piece.offset != expected || piece.offset % BLOCK != 0 || piece.data.is_empty() {
            return Err(Refusal::BadSum { what: format!("piece at offset {}, expected {expected}", piece.offset) });
        }
        if let Some(block) = first_bad_block(get.chunk, piece.offset / BLOCK, &piece.data, &piece.sums) {
            return Err(Refusal::BadSum { what: format!("block {block} of chunk {}", get.chunk) });
        }

        expected = match u32::try_from(piece.data.len()).ok().and_then(|len| expected.checked_add(len)) {
            Some(next) if next <= get.offset + get.len => next,
            _ => return Err(Refusal::BadSum { what: "more bytes than requested".into() }),
        };
    }

    if expected != get.offset + get.len {
        return Err(Refusal::BadSum { what: format!("received {} of {} bytes", expected - get.offset, get.len) });
    }
    Ok(pieces.into_iter().map(|piece| piece.data).collect())
}
