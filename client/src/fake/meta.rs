//! The fake's metadata group: the real state machine, behind a leader that drops requests and replies.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use weft_core::entry::{Caller, Command, Entry};
use weft_core::ids::{ClientId, GroupId, Ino, NodeId, SpaceId, VolumeId};
use weft_core::limits::LEASE_MS;
use weft_core::machine;
use weft_core::namespace::clone::{self, Origin};
use weft_core::namespace::fence;
use weft_core::namespace::inode::Attr;
use weft_core::namespace::lease::{self, Announcement, InvalidationId, LeaseInfo, Requester};
use weft_core::namespace::lock;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_core::view::View;
use weft_proto::convert::Watching;
use weft_proto::pb;

use super::{Fake, GROUP, NODES, State};
use crate::servers::{Call, PromotionScope, Recalls};

/// Retries of a mutation before the leases of clients that have not acknowledged its invalidation are recalled.
const MAX_INVALIDATION_RETRIES: u32 = 8;

/// A mutation that is waiting for its invalidation to be acknowledged.
pub(super) struct Announced {
    id: InvalidationId,
    volume: VolumeId,
    plan: Announcement,
    tries: u32,
}

impl State {
    /// The command to log for a client's mutation. Returns `None` if the client must retry after the watchers have
    /// acknowledged the invalidation.
    fn announce(&mut self, caller: &Caller, volume: VolumeId, op: &Op) -> Option<Command> {
        let command = Command::Op { volume, op: op.clone() };
        let key = (caller.client, caller.seq);
        let entry = Entry { time: Timestamp::default(), caller: Some(caller.clone()), command };
        let watching = |lease: &LeaseInfo| self.watched.get(&(lease.client, volume));
        let watches = |lease: &LeaseInfo| watching(lease).is_some_and(|watching| watching.dirs.contains(&lease.dir));
        let plan = lease::announce(&self.records, GROUP, &entry, watches).expect("the in-memory store cannot fail");
        let before = self.announced.remove(&key);
        let tries = before.as_ref().map_or(0, |before| before.tries + 1);
        let Some(plan) = plan.filter(|_| tries < MAX_INVALIDATION_RETRIES) else { return Some(entry.command) };
        let new = InvalidationId { term: 1, leader: NodeId(1), number: self.counts.applies };
        let id = before.filter(|before| before.plan == plan).map_or(new, |before| before.id);
        let heeds = |lease| watching(lease).is_some_and(|watching| watching.open.contains(&(id, true)));
        if plan.notice.is_empty() || plan.leases.iter().all(heeds) {
            return Some(plan.command(volume, op));
        }
        self.announced.insert(key, Announced { id, volume, plan, tries });
        None
    }

    /// Applies an entry as if it had been committed.
    pub(super) fn log(&mut self, caller: Option<Caller>, command: Command) -> Result<Outcome, Refusal> {
        self.time += 1_000_000;
        let entry = Entry { time: Timestamp::from_nanos(1_700_000_000_000_000_000 + self.time), caller, command };
        let applied = machine::apply(&self.records, GROUP, &entry).expect("the in-memory store cannot fail");
        for (key, value) in applied.changes {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
        applied.reply
    }

    /// One round of the leader's background work. Unreferenced chunks are deleted without a grace period.
    fn background(&mut self) {
        let pending = machine::pending_steps(&self.records).expect("the in-memory store cannot fail");
        for (volume, ino) in pending.cuts {
            self.step(Step::FinishCut { volume, ino });
        }
        let settling = clone::settling(&self.records, 10).expect("the in-memory store cannot fail");
        for volume in settling {
            self.step(Step::Settle { volume });
        }
        let spaces: Vec<SpaceId> = self.map.volumes.iter().map(|volume| volume.space).collect();
        for space in spaces {
            let freed =
                machine::freed_chunks(&self.records, space, None, 10_000).expect("the in-memory store cannot fail");
            for freed in freed {
                (1..=NODES).for_each(|node| drop(self.chunks.remove(&(node, freed.chunk))));
            }
        }
    }

    /// Swaps two volumes, and does what their group does then. A retry waits for the leases.
    pub(super) fn promote(
        &mut self,
        promoted: VolumeId,
        name: &str,
        scope: PromotionScope,
    ) -> Result<pb::PromoteVolumeReply, Refusal> {
        let volumes = &mut self.map.volumes;
        let missing = || Refusal::NoVolume { what: name.to_string() };
        let one = volumes.iter().position(|known| known.id == promoted).ok_or_else(missing)?;
        let other = volumes.iter().position(|known| known.name == name).ok_or_else(missing)?;

        if one != other {
            let there = (volumes[other].name.clone(), volumes[other].slot);
            (volumes[other].name, volumes[other].slot) = (volumes[one].name.clone(), volumes[one].slot);
            (volumes[one].name, volumes[one].slot) = there;
            let former = volumes[other].id;
            self.map.version += 1;
            self.replaced = Some((former, self.map.version));
        }
        let Some((former, map_version)) = self.replaced else { return Ok(pb::PromoteVolumeReply::default()) };

        let mut is_leased = false;
        for volume in [former, promoted] {
            self.log(None, Command::Step(Step::Fence { volume, map_version }))?;
            for held in lease::leases_in(&self.records, volume).expect("the in-memory store cannot fail") {
                self.recall_leases(volume, held.dir, Requester::GROUP);
                is_leased = true;
            }
        }
        if is_leased {
            return Err(Refusal::Busy { retry_after_ms: 3 });
        }

        if scope == PromotionScope::Names {
            return Ok(pb::PromoteVolumeReply { fenced: true, ..pb::PromoteVolumeReply::default() });
        }
        self.log(None, Command::Step(Step::SwapSettings { promoted, former, map_version }))?;
        let kept_quotas = fence::kept_quotas(&self.records, promoted).expect("the in-memory store cannot fail");
        Ok(pb::PromoteVolumeReply { fenced: true, former: former.0, kept_quotas })
    }

    /// Applies a background step. If leases block it, recalls them; a later round retries the step.
    fn step(&mut self, step: Step) {
        match self.log(None, Command::Step(step)) {
            Ok(_) => {}
            Err(Refusal::Leased { volume, dir }) => self.recall_leases(volume, dir, Requester::GROUP),
            Err(refusal) => panic!("background step rejected: {refusal}"),
        }
    }

    fn recall_leases(&mut self, volume: VolumeId, dir: Ino, asker: Requester) {
        let found =
            lease::conflicting_leases(&self.records, volume, dir, asker).expect("the in-memory store cannot fail");
        self.recalled.extend(found.into_iter().map(|lease| (lease.client, volume, dir, asker.changes)));
    }

    /// Turns a lease or lock delegation conflict into a recall, and a `Busy` reply so that the caller retries.
    fn recall<T>(&mut self, volume: VolumeId, asker: Requester, answer: Result<T, Refusal>) -> Result<T, Refusal> {
        match answer {
            Err(Refusal::Locked { ino, client, yields: true, .. }) => {
                self.lock_recalls.insert((client, volume, ino));
                Err(Refusal::Busy { retry_after_ms: 3 })
            }
            Err(Refusal::Leased { volume, dir }) => {
                self.recall_leases(volume, dir, asker);
                Err(Refusal::Busy { retry_after_ms: 3 })
            }
            answer => answer,
        }
    }

    /// Injects the faults that can hit a metadata request before it is applied.
    pub(super) fn arrive(&mut self, addr: &str, group: GroupId) -> Result<(), Refusal> {
        self.check_credential()?;
        if self.happens(|faults| faults.elections) {
            self.leader = (self.roll() % u64::from(NODES)) as u32 + 1;
        }
        if self.happens(|faults| faults.lost_requests) {
            return Err(Refusal::Unknown { why: "the request was lost".into() });
        }
        if addr != format!("node{}:1", self.leader) {
            let leader = (!self.roll().is_multiple_of(4)).then_some(NodeId(self.leader));
            return Err(Refusal::NotLeader { group, leader });
        }
        if self.happens(|faults| faults.busy) {
            return Err(Refusal::Busy { retry_after_ms: 3 });
        }
        Ok(())
    }

    /// Injects the loss of a reply.
    pub(super) fn answer<T>(&mut self, answer: Result<T, Refusal>) -> Result<T, Refusal> {
        match self.happens(|faults| faults.lost_answers) {
            true => Err(Refusal::Unknown { why: "the reply was lost".into() }),
            false => answer,
        }
    }
}

impl Fake {
    pub(crate) fn add_volume(&self, name: &str, replication: u8) -> VolumeId {
        self.make_volume(name, replication, 0, None).expect("volume created")
    }

    pub(super) fn make_volume(
        &self,
        name: &str,
        replication: u8,
        token: u64,
        from: Option<Origin>,
    ) -> Result<VolumeId, Refusal> {
        let mut state = self.state.lock();
        if let Some(there) = state.map.volumes.iter().find(|volume| volume.name == name && volume.token == token) {
            return Ok(there.id);
        }
        let mut record = Fake::volume_record(&state, name, replication, token);
        let command = match from {
            None => Command::AttachVolume(AttachVolume {
                volume: record.id,
                space: record.space,
                mode: 0o777,
                uid: 0,
                gid: 0,
            }),
            Some(from) => {
                let of = state.map.volumes.iter().find(|volume| volume.id == from.volume);
                record.space = of.ok_or_else(|| Refusal::NoVolume { what: from.volume.to_string() })?.space;
                record.origin = Some(from);
                Command::CloneVolume { volume: record.id, from }
            }
        };
        state.log(None, command)?;
        let id = record.id;
        state.map.volumes.push(record);
        state.map.version += 1;
        Ok(id)
    }

    pub(super) fn do_apply(&self, addr: &str, call: Call, volume: VolumeId, op: &Op) -> Result<Outcome, Refusal> {
        let mut state = self.state.lock();
        state.arrive(addr, GROUP)?;
        state.counts.applies += 1;
        if matches!(op, Op::Commit(_)) {
            state.counts.commits += 1;
        }
        let held: &[_] = if let Op::Held { items, .. } = op { items } else { &[] };
        for op in held.iter().map(|item| &item.op).chain([op]) {
            if let Op::Commit(commit) = op {
                state.check_chunks(&commit.extents);
            }
        }
        let asker = Requester { client: Some(call.client), changes: true };
        let caller = Caller {
            client: call.client,
            space: call.space,
            seq: call.seq,
            acked_below: call.acked_below,
            cred: call.cred,
        };
        let command = state.announce(&caller, volume, op).ok_or(Refusal::Busy { retry_after_ms: 3 })?;
        let reply = state.log(Some(caller), command.fenced(call.fence_version));
        if let Op::Held { give_up, .. } = op {
            state
                .recalled
                .retain(|(client, of, dir, _)| (*client, *of) != (call.client, volume) || !give_up.contains(dir));
        }
        let reply = match op {
            // A conflicting lease request does not trigger a recall; the client continues without the lease.
            Op::Lease { .. } | Op::Share { .. } | Op::LeaseForRemoval { .. } => reply,
            _ => state.recall(volume, asker, reply),
        };
        state.background();
        state.answer(reply)
    }

    pub(super) fn do_query(&self, addr: &str, call: Call, volume: VolumeId, query: &Query) -> Result<Answer, Refusal> {
        let mut state = self.state.lock();
        state.arrive(addr, GROUP)?;
        state.counts.queries += 1;
        if !matches!(query, Query::At { .. }) {
            fence::check(&state.records, volume, call.fence_version).expect("the in-memory store cannot fail")?;
        }
        let answer = machine::query(&state.records, volume, call.client, &call.cred, query)
            .expect("the in-memory store cannot fail");
        let answer = state.recall(volume, Requester { client: Some(call.client), changes: false }, answer);
        state.answer(answer)
    }

    pub(super) fn do_recalls(
        &self,
        addr: &str,
        call: Call,
        held: Vec<(VolumeId, Ino)>,
        watching: &Watching,
    ) -> Result<Recalls, Refusal> {
        let mut state = self.state.lock();
        state.arrive(addr, GROUP)?;
        let leases = lease::lease_list(&state.records).expect("the in-memory store cannot fail");
        let lost_shared =
            lease::revocation_count(&state.records, call.client, call.space).expect("the in-memory store cannot fail");
        let held_by = |client: ClientId, volume: VolumeId, dir: Ino| {
            leases.iter().find(|lease| (lease.client, lease.volume, lease.dir) == (client, volume, dir))
        };
        let lost = held.into_iter().filter(|(volume, dir)| held_by(call.client, *volume, *dir).is_none()).collect();
        state.recalled.retain(|(client, volume, dir, changes)| {
            held_by(*client, *volume, *dir).is_some_and(|lease| *changes || !lease.shared)
        });
        let own = state.recalled.iter().filter(|(client, ..)| *client == call.client);
        let recalled = own.map(|(_, volume, dir, _)| (*volume, *dir)).collect();
        let lease = Duration::from_millis(LEASE_MS.into());
        state.watched.insert((call.client, watching.volume), watching.clone());
        let is_notified = |open: &&Announced| {
            open.volume == watching.volume && open.plan.leases.iter().any(|lease| lease.client == call.client)
        };
        let open = state.announced.values().filter(is_notified).map(|open| (open.id, open.plan.notice.clone()));
        let notices = open.collect::<BTreeMap<_, _>>().into_iter().collect();
        state.answer(Ok(Recalls { lease, recalled, lost, lost_shared, notices }))
    }

    pub(super) fn do_lock_recalls(&self, addr: &str, call: Call) -> Result<Recalls, Refusal> {
        let mut state = self.state.lock();
        state.arrive(addr, GROUP)?;
        machine::session(&state.records, call.client, call.space).expect("the in-memory store cannot fail")?;
        let wanted: Vec<_> = state.lock_recalls.iter().filter(|(client, ..)| *client == call.client).copied().collect();
        let mut recalled = Vec::new();
        for (client, volume, ino) in wanted {
            match lock::yields(&state.records, volume, ino, client).expect("the in-memory store cannot fail") {
                true => recalled.push((volume, ino)),
                false => {
                    state.lock_recalls.remove(&(client, volume, ino));
                }
            }
        }
        let lease = Duration::from_millis(LEASE_MS.into());
        state.answer(Ok(Recalls { lease, recalled, lost: Vec::new(), lost_shared: 0, notices: Vec::new() }))
    }

    pub(super) fn session(&self, addr: &str, call: Call, open: bool) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        state.arrive(addr, GROUP)?;
        let client = call.client;
        let space = call.space;
        let reply = match open {
            true => state.log(None, Command::OpenSession { client, space }),
            false => state.log(None, Command::EndSession { client, space }),
        };
        state.answer(reply.map(drop))
    }

    /// Ends a session without telling the client.
    pub(crate) fn end_session(&self, client: ClientId, space: SpaceId) {
        self.state.lock().log(None, Command::EndSession { client, space }).expect("session ended");
    }

    /// Whether a session holds the delegation or the append lock of a file.
    pub(crate) fn has_delegation(&self, client: ClientId, volume: VolumeId, ino: Ino) -> bool {
        lock::yields(&self.state.lock().records, volume, ino, client).expect("the in-memory store cannot fail")
    }

    /// Revokes all leases on a directory.
    pub(crate) fn revoke(&self, volume: VolumeId, dir: Ino) {
        let mut state = self.state.lock();
        for lease in lease::leases_on(&state.records, volume, dir).expect("the in-memory store cannot fail") {
            let command = Command::Revoke { volume, dir, client: lease.client };
            state.log(None, command).expect("lease revoked");
        }
    }

    /// Sets a volume's byte quota.
    pub(crate) fn limit(&self, volume: VolumeId, max_bytes: u64) {
        let command = Command::SetQuota { volume, max_bytes, max_inodes: 0 };
        self.state.lock().log(None, command).expect("quota set");
    }

    /// Applies a mutation directly on the server, outside any session.
    pub(crate) fn as_root(&self, volume: VolumeId, op: Op) -> Result<Outcome, Refusal> {
        let mut state = self.state.lock();
        let reply = state.log(None, Command::Op { volume, op });
        state.background();
        reply
    }

    pub(crate) fn stat(&self, volume: VolumeId, ino: weft_core::ids::Ino) -> Attr {
        let state = self.state.lock();
        let answer = machine::query(&state.records, volume, ClientId(0), &crate::Cred::root(), &Query::Getattr { ino });
        match answer.expect("the in-memory store cannot fail") {
            Ok(Answer::Attr(attr)) => attr,
            other => panic!("{other:?}"),
        }
    }

    /// Checks that all counts in the metadata are consistent, and that it is not empty.
    pub(crate) fn check(&self) {
        let state = self.state.lock();
        let wrong = machine::recount(&state.records).expect("the in-memory store cannot fail");
        assert!(wrong.is_empty(), "{wrong:?}");
        let mut records = 0;
        state
            .records
            .scan(&[], &[0xff; 16], &mut |_, _| {
                records += 1;
                ControlFlow::Continue(())
            })
            .expect("the in-memory store cannot fail");
        assert!(records > 0);
    }
}
