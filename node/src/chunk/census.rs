//! Finds the chunks that no server can supply, from the servers' listings and repair queues. It reads no data, so
//! corruption counts once a read or the scrub has found it.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use weft_core::ids::{ChunkId, PgId, ReplicaId, SpaceId};
use weft_core::machine::ReferencedChunk;
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Node, NodeStatus};
use weft_proto::convert::parse_chunk_ref;
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb;
use weft_proto::pb::fsck_client::FsckClient;

use super::digest::before;
use super::fetch::{answered, chunk_ref, envelope};
use super::forward::peer;
use super::index::ChunkKey;
use crate::map::SharedMap;
use crate::peers::Peers;

/// Placement groups that are listed concurrently.
const LISTINGS: usize = 16;
/// A listing asks for this many more chunks than are wanted, since others lie between them.
const SLACK: u32 = 32;

/// What the chunk servers knew to be damaged at one moment, and the means to ask what they have. An error says which
/// server did not answer.
pub(crate) struct Census {
    peers: Peers,
    map: SharedMap,
    /// The servers on which each chunk awaits repair.
    damaged: Mutex<BTreeMap<ChunkKey, Vec<ReplicaId>>>,
}

impl Census {
    /// One that knows of no damage, and so finds only the chunks that are missing.
    pub(crate) fn of_listings(peers: &Peers, map: &SharedMap) -> Census {
        Census { peers: peers.clone(), map: map.clone(), damaged: Mutex::default() }
    }

    /// Asks all chunk servers that are up.
    pub(crate) async fn take(peers: &Peers, map: &SharedMap) -> Result<Census, String> {
        let servers: Vec<ReplicaId> = map.get().nodes.iter().filter(|node| is_up(node)).map(Node::replica).collect();
        let mut calls = Vec::new();
        for server in servers.iter().copied() {
            calls.push(async move { damaged_on(peers, server).await.map_err(|refusal| silent(server, &refusal)) });
        }
        let queues = try_join_all(calls).await?;

        let mut damaged: BTreeMap<ChunkKey, Vec<ReplicaId>> = BTreeMap::new();
        for (server, queue) in servers.into_iter().zip(queues) {
            queue.into_iter().for_each(|key| damaged.entry(key).or_default().push(server));
        }
        Ok(Census { peers: peers.clone(), map: map.clone(), damaged: Mutex::new(damaged) })
    }

    /// The chunks that await repair on some server.
    pub(crate) fn damaged(&self) -> BTreeMap<SpaceId, Vec<ChunkId>> {
        let mut spaces: BTreeMap<SpaceId, Vec<ChunkId>> = BTreeMap::new();
        for key in self.damaged.lock().keys() {
            spaces.entry(key.space).or_default().push(key.chunk);
        }
        spaces
    }

    /// Notes that a chunk has been stored again.
    pub(crate) fn note_repaired(&self, key: ChunkKey) {
        self.damaged.lock().remove(&key);
    }

    /// Those of `chunks` that every serving member lacks, or knows to be damaged.
    pub(crate) async fn lost(
        &self,
        space: SpaceId,
        mut chunks: Vec<ReferencedChunk>,
    ) -> Result<Vec<ReferencedChunk>, String> {
        chunks.sort_unstable_by_key(|known| known.chunk);
        let mut pgs: BTreeMap<PgId, Vec<ReferencedChunk>> = BTreeMap::new();
        for known in chunks {
            pgs.entry(known.pg).or_default().push(known);
        }

        let checks: Vec<_> = pgs.into_iter().map(|(pg, chunks)| self.lost_in(pg, space, chunks)).collect();
        stream::iter(checks).buffered(LISTINGS).try_concat().await
    }

    async fn lost_in(
        &self,
        pg: PgId,
        space: SpaceId,
        mut left: Vec<ReferencedChunk>,
    ) -> Result<Vec<ReferencedChunk>, String> {
        let members = self.map.pg(pg).ok_or_else(|| format!("placement group {pg} is not in the cluster map"))?.members;

        let mut doubt = None;
        for member in members {
            if member.state != MemberState::Serving {
                continue;
            }
            match self.listed(member.replica, pg, space, &left).await {
                Ok(listed) => left.retain(|known| {
                    let key = ChunkKey { pg, space, chunk: known.chunk };
                    !listed.contains(&(key, known.len)) || self.is_damaged_on(member.replica, key)
                }),
                Err(refusal) => doubt = Some(silent(member.replica, &refusal)),
            }
        }

        match doubt {
            Some(why) if !left.is_empty() => Err(why),
            _ => Ok(left),
        }
    }

    fn is_damaged_on(&self, server: ReplicaId, key: ChunkKey) -> bool {
        self.damaged.lock().get(&key).is_some_and(|servers| servers.contains(&server))
    }

    /// Chunks of a member with their lengths, including all that it has of `wanted`, which is sorted.
    async fn listed(
        &self,
        member: ReplicaId,
        pg: PgId,
        space: SpaceId,
        mut wanted: &[ReferencedChunk],
    ) -> Result<BTreeSet<(ChunkKey, u32)>, Refusal> {
        let mut found = BTreeSet::new();
        while let Some(first) = wanted.first() {
            let mut last = (space, first.chunk);
            let after = before(last);
            let request = pb::ListRequest {
                envelope: Some(envelope()),
                pg: pg.0,
                after_space: after.map_or(0, |(space, _)| space.0),
                after: after.map(|(_, chunk)| chunk_ref(chunk)),
                limit: wanted.len() as u32 + SLACK,
                to_node: member.node.0,
                to_incarnation: member.incarnation.0,
                partial: true,
            };
            let mut client = peer(&self.peers, member)?;
            let page = answered(client.list(request)).await?.into_inner();

            for listed in page.chunks {
                let key = ChunkKey { pg, space: SpaceId(listed.space), chunk: parse_chunk_ref(listed.chunk)? };
                last = last.max((key.space, key.chunk));
                found.insert((key, listed.len));
            }
            if page.end {
                break;
            }
            wanted = &wanted[wanted.partition_point(|known| (space, known.chunk) <= last)..];
        }
        Ok(found)
    }
}

fn is_up(node: &Node) -> bool {
    node.chunk && node.status != NodeStatus::Away
}

async fn damaged_on(peers: &Peers, server: ReplicaId) -> Result<Vec<ChunkKey>, Refusal> {
    let request =
        pb::SickRequest { envelope: Some(envelope()), to_node: server.node.0, to_incarnation: server.incarnation.0 };
    let mut client = FsckClient::new(peers.node(server.node)?).max_decoding_message_size(MESSAGE_LIMIT);
    let reply = answered(client.sick(request)).await?.into_inner();

    let mut keys = Vec::new();
    for sick in reply.chunks {
        keys.push(ChunkKey { pg: PgId(sick.pg), space: SpaceId(sick.space), chunk: parse_chunk_ref(sick.chunk)? });
    }
    Ok(keys)
}

fn silent(server: ReplicaId, refusal: &Refusal) -> String {
    format!("node {} does not say which chunks it has: {refusal}", server.node)
}

#[cfg(test)]
impl Census {
    /// As if these replicas had been reported.
    pub(super) fn with_damage(peers: Peers, map: SharedMap, damaged: BTreeMap<ChunkKey, Vec<ReplicaId>>) -> Census {
        Census { peers, map, damaged: Mutex::new(damaged) }
    }
}
