//! Finds out whether the chunk servers have the chunks that a group has records of, from their listings and repair
//! queues. It reads no data, so corruption counts once a read or the scrub has found it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use weft_core::ids::{ChunkId, ClientId, GroupId, PgId, ReplicaId, SpaceId};
use weft_core::image::{ImageAsk, ImageReply};
use weft_core::machine::ReferencedChunk;
use weft_core::refusal::Refusal;
use weft_core::site::MemberState;
use weft_proto::image::{ImageCalls, unexpected};
use weft_proto::pb;

use super::chunks::STATE_QUERY_CHUNKS;
use super::cursor::Key;
use super::rpc::Rpc;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::retry::Retry;

/// Placement groups that are listed concurrently.
const LISTINGS: usize = 16;
/// A listing asks for this many more chunks than are wanted, since others lie between them.
const SLACK: u32 = 32;
const RECHECK_DELAY: Duration = Duration::from_millis(500);

/// The chunks that no member was found to have, and why that proves nothing, if so.
type Unlisted = (Vec<ReferencedChunk>, Option<String>);

/// Looks for lost chunks, for a cluster administrator. A chunk is lost if all serving members of its placement group
/// answer, and no member has a copy that it takes for intact.
pub struct Census {
    client: Client,
    rpc: Rpc,
    /// The repair queues that have been fetched.
    damaged: Mutex<BTreeMap<ReplicaId, Arc<BTreeSet<Key>>>>,
    /// The servers that have failed to answer. They are asked last.
    silent: Mutex<BTreeSet<ReplicaId>>,
}

impl Census {
    /// Asks nothing yet.
    pub fn new(client: &Client) -> Census {
        let rpc = Rpc::new(Arc::clone(&client.shared));
        Census { client: client.clone(), rpc, damaged: Mutex::default(), silent: Mutex::default() }
    }

    /// The lost ones among `chunks`, which an import has received. `None` if the group's leader is of a release
    /// that cannot say where they are.
    ///
    /// # Errors
    /// The group does not answer, or the only servers that may have a chunk stay silent until the client's deadline.
    pub async fn lost_received(
        &self,
        group: GroupId,
        space: SpaceId,
        chunks: &[ChunkId],
    ) -> Result<Option<Vec<ChunkId>>> {
        let found = match self.client.call(group, ImageAsk::Find { space, chunks: chunks.to_vec() }).await {
            Ok(ImageReply::Counted(found)) => found,
            Ok(_) => return Err(unexpected().into()),
            Err(Error::Refused(Refusal::Invalid { .. })) => return Ok(None),
            Err(error) => return Err(error),
        };

        let known: Vec<ReferencedChunk> = found.into_iter().map(|(known, _)| known).collect();
        Ok(Some(self.lost(space, known).await?.into_iter().map(|known| known.chunk).collect()))
    }

    /// The lost chunks that a space references.
    ///
    /// # Errors
    /// As [`Census::lost_received`].
    pub async fn lost_referenced(&self, group: GroupId, space: SpaceId) -> Result<Vec<ChunkId>> {
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let (named, next) = self.rpc.named(group, space, after).await?;
            let lost: Vec<ChunkId> = self.lost(space, named).await?.into_iter().map(|known| known.chunk).collect();

            // They may have been freed, or moved to a tier, since they were named.
            for some in lost.chunks(STATE_QUERY_CHUNKS) {
                let states = some.iter().zip(self.rpc.states(group, space, some).await?);
                found.extend(states.filter(|(_, state)| state.standing() == pb::Standing::Named).map(|(id, _)| *id));
            }

            after = next;
            if after.is_none() {
                return Ok(found);
            }
        }
    }

    /// The first look may use an old map and old repair queues, so it proves only that chunks are there.
    async fn lost(&self, space: SpaceId, chunks: Vec<ReferencedChunk>) -> Result<Vec<ReferencedChunk>> {
        let (mut left, _) = self.look(space, chunks).await;

        let mut retry = Retry::new(&self.rpc.shared.options);
        let mut why = String::from("no server lists a chunk");
        while !left.is_empty() {
            retry.pause(&*self.rpc.shared.parts.dice, RECHECK_DELAY, &why).await?;
            self.client.refresh_map().await?;
            self.damaged.lock().clear();

            let (unlisted, doubt) = self.look(space, left).await;
            let Some(doubt) = doubt else { return Ok(unlisted) };
            left = unlisted;
            why = doubt;
        }
        Ok(left)
    }

    async fn look(&self, space: SpaceId, mut chunks: Vec<ReferencedChunk>) -> Unlisted {
        chunks.sort_unstable_by_key(|known| known.chunk);
        let mut pgs: BTreeMap<PgId, Vec<ReferencedChunk>> = BTreeMap::new();
        for known in chunks {
            pgs.entry(known.pg).or_default().push(known);
        }

        let looks: Vec<_> = pgs.into_iter().map(|(pg, chunks)| self.look_in(pg, space, chunks)).collect();
        let answers: Vec<Unlisted> = futures::stream::iter(looks).buffered(LISTINGS).collect().await;

        let doubt = answers.iter().find_map(|(_, doubt)| doubt.clone());
        (answers.into_iter().flat_map(|(left, _)| left).collect(), doubt)
    }

    /// One member that has a chunk is enough, so a silent one matters only for those that the others lack.
    async fn look_in(&self, pg: PgId, space: SpaceId, mut left: Vec<ReferencedChunk>) -> Unlisted {
        let mut members = self.rpc.map().pg(pg).map_or_else(Vec::new, |found| found.members.clone());
        members.retain(|member| member.state != MemberState::Away);
        let silent = self.silent.lock().clone();
        members.sort_by_key(|member| (silent.contains(&member.replica), member.state != MemberState::Serving));

        let is_served = members.iter().any(|member| member.state == MemberState::Serving);
        let mut doubt = (!is_served).then(|| format!("placement group {pg} has no serving member"));
        for member in members {
            match self.intact_on(member.replica, pg, space, &left).await {
                Ok(intact) => left.retain(|known| !intact.contains(&((space, known.chunk), known.len))),
                Err(refusal) => {
                    self.silent.lock().insert(member.replica);
                    if member.state == MemberState::Serving {
                        let node = member.replica.node;
                        doubt = Some(format!("node {node} does not say which chunks it has: {refusal}"));
                    }
                }
            }
            if left.is_empty() {
                return (left, None);
            }
        }
        (left, doubt)
    }

    /// Chunks of a server that await no repair, with their lengths. They include all such of `wanted`, which is sorted.
    async fn intact_on(
        &self,
        server: ReplicaId,
        pg: PgId,
        space: SpaceId,
        mut wanted: &[ReferencedChunk],
    ) -> Result<BTreeSet<(Key, u32)>, Refusal> {
        let damaged = self.damaged_on(server).await?;

        let mut found = BTreeSet::new();
        while let Some(first) = wanted.first() {
            let from = (space, first.chunk);
            let (page, is_last) = self.rpc.list(server, pg, before(from), wanted.len() as u32 + SLACK, true).await?;

            let last = page.last().map_or(from, |(key, _)| from.max(*key));
            found.extend(page.into_iter().filter(|(key, _)| !damaged.contains(key)));
            if is_last {
                break;
            }
            wanted = &wanted[wanted.partition_point(|known| (space, known.chunk) <= last)..];
        }
        Ok(found)
    }

    async fn damaged_on(&self, server: ReplicaId) -> Result<Arc<BTreeSet<Key>>, Refusal> {
        let known = self.damaged.lock().get(&server).cloned();
        if let Some(known) = known {
            return Ok(known);
        }

        let queue: BTreeSet<Key> = self.rpc.damaged_chunks(server).await?.into_iter().map(|(key, _)| key).collect();
        let queue = Arc::new(queue);
        self.damaged.lock().insert(server, Arc::clone(&queue));
        Ok(queue)
    }
}

/// The preceding key, if there is one.
fn before((space, chunk): Key) -> Option<Key> {
    match (chunk.client.0.checked_sub(1), chunk.counter.checked_sub(1)) {
        (_, Some(counter)) => Some((space, ChunkId { counter, ..chunk })),
        (Some(client), None) => Some((space, ChunkId { client: ClientId(client), counter: u64::MAX })),
        (None, None) => super::chunks::before(space),
    }
}
