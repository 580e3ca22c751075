//! The fake's chunk servers, and its implementation of [`Servers`].

use std::time::Duration;

use bytes::Bytes;
use weft_core::checksum::{block_sums, first_bad_block};
use weft_core::entry::Command;
use weft_core::ids::{ClientId, GroupId, Ino, NodeId, SiteId, VolumeId};
use weft_core::limits::BLOCK;
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site::ClusterMap;
use weft_proto::convert::Watching;
use weft_proto::pb;

use super::{Fake, State};
use crate::findings::{ClockReport, Findings};
use crate::releases::HeldReleases;
use crate::servers::{
    Call, GetChunk, KeepAlive, KeptAlive, Located, MapUpdate, NewVolume, NodeCommand, Piece, PromotionScope, PutChunk,
    Quota, Recalls, Servers,
};
use crate::status::NodeReport;

impl State {
    /// Checks that every stored replica of a committed chunk has the committed length.
    pub(super) fn check_chunks(&self, extents: &[Extent]) {
        for extent in extents {
            let ExtentBody::Chunk { chunk, pg, chunk_len, .. } = &extent.body else { continue };
            let pg = self.map.pgs.iter().find(|known| known.id == *pg).expect("a known placement group");
            for member in &pg.members {
                let held = self.chunks.get(&(member.replica.node.0, *chunk));
                // A chunk freed by a later write may already be deleted when a retried commit arrives.
                if let Some(held) = held {
                    assert_eq!(held.len() as u32, *chunk_len);
                }
            }
        }
    }
}

fn node_of(addr: &str) -> u32 {
    addr.trim_start_matches("node").trim_end_matches(":1").parse().expect("an address of the fake")
}

impl State {
    /// The currently valid capability.
    fn current_capability(&self) -> Bytes {
        if self.key == 0 { Bytes::new() } else { vec![self.key].into() }
    }

    fn check_capability(&self, call: &Call) -> Result<(), Refusal> {
        self.check_credential()?;
        match call.capability == self.current_capability() {
            true => Ok(()),
            false => Err(Refusal::NotTrusted { why: "the capability is no longer valid".into() }),
        }
    }
}

#[async_trait::async_trait]
impl Servers for Fake {
    fn has_fences(&self) -> bool {
        true
    }

    async fn map(&self, _addr: &str, _call: Call, have: u64, _digest: u64) -> Result<MapUpdate, Refusal> {
        let mut state = self.state.lock();
        if state.happens(|faults| faults.lost_requests) {
            return Err(Refusal::Unknown { why: "the request was lost".into() });
        }
        Ok(MapUpdate { map: (state.map.version > have).then(|| state.map.clone()), weights: None })
    }

    async fn client_id(&self, _addr: &str, _call: Call) -> Result<ClientId, Refusal> {
        let mut state = self.state.lock();
        state.next_client += 1;
        let id = ClientId::new(SiteId(77), state.next_client);
        state.answer(Ok(id))
    }

    async fn create_volume(&self, _addr: &str, _call: Call, new: NewVolume) -> Result<VolumeId, Refusal> {
        let made = self.make_volume(&new.name, new.replication, new.token, new.from);
        self.state.lock().answer(made)
    }

    async fn delete_volume(
        &self,
        _: &str,
        _: Call,
        volume: VolumeId,
        _: crate::servers::Deletion,
    ) -> Result<pb::DeleteVolumeReply, Refusal> {
        let mut state = self.state.lock();
        let known = state.map.volumes.iter_mut().find(|known| known.id == volume);
        known.ok_or_else(|| Refusal::NoVolume { what: volume.to_string() })?.deleting = true;
        state.map.version += 1;
        Ok(pb::DeleteVolumeReply { unfenced: !state.try_deletion_fence() })
    }

    async fn fence_deleted_volume(&self, _: &str, _: Call, _: VolumeId) -> Result<(), Refusal> {
        let is_fenced = self.state.lock().try_deletion_fence();
        if is_fenced { Ok(()) } else { Err(Refusal::Busy { retry_after_ms: 100 }) }
    }

    async fn promote_volume(
        &self,
        _: &str,
        _: Call,
        volume: VolumeId,
        name: &str,
        _: HeldReleases,
        scope: PromotionScope,
    ) -> Result<pb::PromoteVolumeReply, Refusal> {
        let mut state = self.state.lock();
        let promoted = state.promote(volume, name, scope);
        state.answer(promoted)
    }

    async fn set_volume_quota(
        &self,
        addr: &str,
        _call: Call,
        group: GroupId,
        volume: VolumeId,
        Quota { bytes, inodes, soft }: Quota,
    ) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        state.arrive(addr, group)?;
        let command = match soft {
            true => Command::SetSoftLimits { volume, bytes, inodes },
            false => Command::SetQuota { volume, max_bytes: bytes, max_inodes: inodes },
        };
        let done = state.log(None, command).map(drop);
        state.answer(done)
    }

    async fn node_status(&self, _addr: &str, _call: Call) -> Result<(NodeReport, Findings), Refusal> {
        let time = self.state.lock().sign_in.as_ref().map(|sign_in| sign_in.cluster_time());
        let clock = time.map(|shown| ClockReport { shown, settled: shown });
        Ok((NodeReport::default(), Findings { clock, ..Findings::default() }))
    }

    async fn command_node(
        &self,
        _addr: &str,
        _call: Call,
        node: NodeId,
        order: NodeCommand,
    ) -> Result<ClusterMap, Refusal> {
        let mut state = self.state.lock();
        if !state.map.nodes.iter().any(|known| known.id == node) {
            return Err(Refusal::Invalid { why: format!("the cluster has no node {node}") });
        }
        match order {
            NodeCommand::Drain { on } => {
                state.map.nodes.iter_mut().filter(|known| known.id == node).for_each(|known| known.draining = on);
            }
            NodeCommand::Remove { .. } => state.map.nodes.retain(|known| known.id != node),
        }
        state.map.version += 1;
        let map = state.map.clone();
        state.answer(Ok(map))
    }

    async fn apply(
        &self,
        addr: &str,
        call: Call,
        _group: GroupId,
        volume: VolumeId,
        op: &Op,
    ) -> Result<Outcome, Refusal> {
        tokio::time::sleep(Duration::from_micros(200)).await;
        self.do_apply(addr, call, volume, op)
    }

    async fn query(
        &self,
        addr: &str,
        call: Call,
        _group: GroupId,
        volume: VolumeId,
        query: &Query,
    ) -> Result<Answer, Refusal> {
        tokio::time::sleep(Duration::from_micros(100)).await;
        let answer = self.do_query(addr, call, volume, query);
        if let (Query::Obstacle { wait: true, .. }, Ok(Answer::Obstacle(Some(_)))) = (query, &answer) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        answer
    }

    async fn open_session(&self, addr: &str, call: Call, _group: GroupId) -> Result<(Duration, Bytes), Refusal> {
        self.session(addr, call, true)?;
        Ok((Duration::from_secs(1), self.state.lock().current_capability()))
    }

    async fn end_session(&self, addr: &str, call: Call, _group: GroupId) -> Result<(), Refusal> {
        self.session(addr, call, false)
    }

    async fn keep_alive(&self, addr: &str, _call: Call, group: GroupId, sent: KeepAlive) -> Result<KeptAlive, Refusal> {
        let mut state = self.state.lock();
        state.arrive(addr, group)?;
        state.not_open.extend(sent.not_open);
        Ok(KeptAlive { asked: state.ask.clone(), round: 0, capability: state.current_capability() })
    }

    async fn recalls(
        &self,
        addr: &str,
        call: Call,
        _group: GroupId,
        held: Vec<(VolumeId, Ino)>,
        watching: &Watching,
    ) -> Result<Recalls, Refusal> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.do_recalls(addr, call, held, watching)
    }

    async fn lock_recalls(&self, addr: &str, call: Call, _group: GroupId) -> Result<Recalls, Refusal> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.do_lock_recalls(addr, call)
    }

    async fn put(&self, addr: &str, call: Call, put: PutChunk) -> Result<u32, Refusal> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut state = self.state.lock();
        state.check_capability(&call)?;
        state.counts.puts += 1;
        assert_eq!(first_bad_block(put.chunk, 0, &put.data, &put.sums), None, "the client's checksums are correct");
        let at = state.map.pgs.iter().position(|pg| pg.id == put.pg).expect("a known placement group");
        if state.happens(|faults| faults.stale_placement) {
            state.map.pgs[at].epoch.0 += 1;
            state.map.version += 1;
        }
        let pg = state.map.pgs[at].clone();
        if pg.epoch != put.epoch {
            return Err(Refusal::StalePlacement { pg: put.pg, epoch: pg.epoch });
        }
        assert_eq!(put.to.node.0, node_of(addr));
        assert!(pg.members.iter().any(|member| member.replica == put.to), "the recipient is a member");
        if pg.members.iter().any(|member| member.state.is_live() && state.full.contains(&member.replica.node.0)) {
            return Err(Refusal::NoSpace { why: "the disk is full".into() });
        }
        if state.happens(|faults| faults.busy_puts) {
            return Err(Refusal::Busy { retry_after_ms: 50 });
        }
        if state.happens(|faults| faults.failed_puts) {
            return match state.roll() % 4 {
                0 => Err(Refusal::NoSpace { why: "the disk is full".into() }),
                1 => Err(Refusal::MayNotAcknowledge { why: "no lease".into() }),
                2 => Err(Refusal::Busy { retry_after_ms: 1 }),
                _ => Err(Refusal::Unknown { why: "the request was lost".into() }),
            };
        }
        for member in &pg.members {
            state.chunks.insert((member.replica.node.0, put.chunk), put.data.clone());
        }
        let copies = pg.members.len() as u32;
        state.answer(Ok(copies))
    }

    async fn get(&self, addr: &str, call: Call, get: GetChunk) -> Result<Vec<Piece>, Refusal> {
        self.state.lock().check_capability(&call)?;
        let (slow, bad) = {
            let mut state = self.state.lock();
            let bad = state.bad_node == Some(node_of(addr));
            (state.happens(|faults| faults.slow_gets) || bad, bad)
        };
        tokio::time::sleep(Duration::from_millis(if slow { 1500 } else { 1 })).await;
        let mut state = self.state.lock();
        state.counts.gets += 1;
        state.counts.got_bytes += u64::from(get.len);
        let data = state.chunks.get(&(node_of(addr), get.chunk)).cloned().ok_or(Refusal::NoChunk)?;
        assert!(get.offset.is_multiple_of(BLOCK), "reads are block-aligned");
        let mut pieces = Vec::new();
        let mut at = get.offset;
        let end = get.offset + get.len;
        while at < end {
            let to = (at + 16 * BLOCK).min(end);
            let bytes = data.slice(at as usize..to as usize);
            pieces.push(Piece { offset: at, sums: block_sums(get.chunk, at / BLOCK, &bytes), data: bytes });
            at = to;
        }
        if state.happens(|faults| faults.corrupt_gets) || bad {
            let broken = (state.roll() % pieces.len() as u64) as usize;
            let mut bytes = pieces[broken].data.to_vec();
            bytes[0] ^= 1;
            pieces[broken].data = bytes.into();
        }
        state.answer(Ok(pieces))
    }
    async fn locate(&self, addr: &str, _call: Call, get: GetChunk) -> Result<Located, Refusal> {
        let mut state = self.state.lock();
        state.counts.locates += 1;
        let located = state.files.get(&(node_of(addr), get.chunk)).cloned();
        located.ok_or(Refusal::NoChunk)
    }

    async fn suspect(&self, addr: &str, _call: Call, get: GetChunk) -> Result<(), Refusal> {
        self.state.lock().suspected.insert((node_of(addr), get.chunk));
        Ok(())
    }
}
