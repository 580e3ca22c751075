//! The classic rebalance protocol of one group. Pure: the caller supplies the time, in milliseconds, and new ids.
//!
//! A rebalance waits for all members to join, begins a generation, and then waits for the leader's assignment. It
//! never looks inside subscriptions or assignments, so eager and cooperative members are the same to it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::stored::Blob;
use crate::Code;

const SESSION_MS: std::ops::RangeInclusive<i32> = 1000..=1_800_000;
const MAX_MEMBERS: usize = 1000;
/// For the subscriptions of all members, and again for their assignments.
const MAX_GROUP_BYTES: usize = 4 << 20;
const MAX_PROTOCOLS: usize = 32;
/// An empty group waits this long for further members, which tend to start together.
const FIRST_JOIN_DELAY_MS: u64 = 500;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) phase: Phase,
    pub(crate) generation: i32,
    pub(crate) protocol_type: String,
    pub(crate) protocol: String,
    leader: String,
    pub(crate) members: BTreeMap<String, Member>,
    /// Ids that were handed out and have not joined yet, with their expiry.
    #[serde(skip)]
    pending: BTreeMap<String, u64>,
    /// The earliest and the latest end of the phase.
    #[serde(skip)]
    window: (u64, u64),
    /// Whether the next coordinator should learn of a change.
    #[serde(skip)]
    pub(super) dirty: bool,
}

/// The names are Kafka's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Empty,
    PreparingRebalance,
    CompletingRebalance,
    Stable,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Member {
    /// Set for a static member.
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) host: String,
    session_ms: u64,
    rebalance_ms: u64,
    protocols: Vec<(String, Blob)>,
    pub(crate) assignment: Blob,
    #[serde(skip)]
    seen_ms: u64,
    /// It has joined or synced in this phase, and sends no heartbeats until it has the answer.
    #[serde(skip)]
    waiting: bool,
}

/// Who a request claims to be from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender<'a> {
    pub(crate) id: &'a str,
    pub(crate) instance: Option<&'a str>,
}

#[derive(Clone, Debug)]
pub(crate) struct Join<'a> {
    pub(crate) sender: Sender<'a>,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) session_ms: i32,
    pub(crate) rebalance_ms: i32,
    pub(crate) protocol_type: String,
    pub(crate) protocols: Vec<(String, Bytes)>,
    /// Whether the client understands [`Code::MemberIdRequired`].
    pub(crate) takes_id: bool,
}

/// The answer to a join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Joined {
    pub(crate) generation: i32,
    pub(crate) protocol: String,
    pub(crate) leader: String,
    /// For the leader: the id, instance and subscription of each member.
    pub(crate) members: Vec<(String, Option<String>, Bytes)>,
}

impl Member {
    pub(crate) fn subscription(&self, protocol: &str) -> Option<Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, blob)| blob.0.clone())
    }

    fn size(&self) -> usize {
        let protocols: usize = self.protocols.iter().map(|(name, blob)| name.len() + blob.0.len()).sum();
        protocols + self.client_id.len() + self.instance.as_ref().map_or(0, String::len)
    }
}

impl Group {
    /// Takes over a stored group. Its members go on without a rebalance, unless one was in progress.
    pub(super) fn resume(&mut self, now: u64) {
        self.members.values_mut().for_each(|member| member.seen_ms = now);
        if !matches!(self.phase, Phase::Empty | Phase::Stable) {
            self.phase = Phase::Stable;
            self.rebalance(now);
        }
    }

    /// Adds or updates the member `id`, which is new if the request has none. `None`: ask [`Group::joined`].
    pub(crate) fn join(&mut self, join: Join<'_>, id: &str, now: u64) -> Result<Option<Joined>, Code> {
        let Join { sender, protocol_type, .. } = join.clone();
        let replaced = sender.instance.and_then(|instance| self.id_of(instance)).filter(|_| sender.id.is_empty());
        let member = self.admit(join.clone(), replaced.as_deref().unwrap_or(id), now)?;

        if sender.id.is_empty() && sender.instance.is_none() && join.takes_id {
            // A client that gives up on this request then leaves no member behind.
            self.pending.insert(id.into(), now + member.session_ms);
            return Err(Code::MemberIdRequired);
        }
        if !sender.id.is_empty() && (sender.instance.is_some() || self.pending.remove(id).is_none()) {
            self.member(sender)?;
        }

        let old = self.members.remove(replaced.as_deref().unwrap_or(id));
        let unchanged = match &old {
            Some(_) if replaced.is_some() => {
                self.phase == Phase::Stable && member.subscription(&self.protocol).is_some()
            }
            // A leader joins again to have the assignment recomputed.
            Some(old) => old.protocols == member.protocols && (self.phase != Phase::Stable || self.leader != id),
            None => false,
        };

        self.members.insert(id.into(), Member { assignment: old.unwrap_or_default().assignment, ..member });
        self.protocol_type = protocol_type;

        if unchanged && self.phase != Phase::PreparingRebalance {
            // A restarted leader is told its former id as the leader's, so that it does not assign again.
            let joined = self.answer(id);
            if let Some(replaced) = replaced {
                self.leader = if self.leader == replaced { id.into() } else { self.leader.clone() };
                self.dirty = true;
            }
            return Ok(Some(joined));
        }

        self.rebalance(now);
        self.member(Sender { id, ..sender })?.waiting = true;
        Ok(None)
    }

    /// The answer to a join that was made in generation `since`, once the next has begun.
    pub(crate) fn joined(&mut self, sender: Sender<'_>, since: i32) -> Result<Option<Joined>, Code> {
        self.member(sender)?;
        Ok((self.generation != since).then(|| self.answer(sender.id)))
    }

    /// A member's assignment; `None` until the leader has sent them. It can be asked again.
    pub(crate) fn sync(
        &mut self,
        sender: Sender<'_>,
        generation: i32,
        assignments: &[(String, Bytes)],
        now: u64,
    ) -> Result<Option<Bytes>, Code> {
        self.heartbeat(sender, generation, now)?;
        if self.phase == Phase::CompletingRebalance && self.leader == sender.id {
            if assignments.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > MAX_GROUP_BYTES {
                return Err(Code::GroupMaxSizeReached);
            }
            self.members.values_mut().for_each(|member| member.assignment = Blob::default());
            for (id, bytes) in assignments {
                self.members.get_mut(id).into_iter().for_each(|member| member.assignment = Blob::copy(bytes));
            }
            self.enter(Phase::Stable, now);
        }

        let stable = self.phase == Phase::Stable;
        let member = self.member(sender)?;
        member.waiting = !stable;
        Ok(stable.then(|| member.assignment.0.clone()))
    }

    pub(crate) fn heartbeat(&mut self, sender: Sender<'_>, generation: i32, now: u64) -> Result<(), Code> {
        self.check(sender, generation, now)?;
        if self.phase == Phase::PreparingRebalance { Err(Code::RebalanceInProgress) } else { Ok(()) }
    }

    /// Members may commit until the next generation begins. A consumer outside the group may if the group is empty.
    pub(crate) fn may_commit(&mut self, sender: Sender<'_>, generation: i32, now: u64) -> Result<(), Code> {
        if generation < 0 && self.phase == Phase::Empty {
            return Ok(());
        }
        self.check(sender, generation, now)?;
        if self.phase == Phase::CompletingRebalance { Err(Code::RebalanceInProgress) } else { Ok(()) }
    }

    /// A static member can be removed by its instance alone.
    pub(crate) fn leave(&mut self, sender: Sender<'_>, now: u64) -> Result<(), Code> {
        let by_instance = sender.instance.filter(|_| sender.id.is_empty()).and_then(|instance| self.id_of(instance));
        let id = by_instance.as_deref().unwrap_or(sender.id);
        if self.pending.remove(id).is_none() {
            self.member(Sender { id, ..sender })?;
            self.members.remove(id);
            self.rebalance(now);
        }
        Ok(())
    }

    /// Removes silent members, and ends a phase that is complete or overdue.
    pub(crate) fn tick(&mut self, now: u64) {
        self.pending.retain(|_, until| now < *until);

        let before = self.members.len();
        let overdue = now >= self.window.1 && self.phase != Phase::Stable;
        self.members.retain(|_, member| member.waiting || !overdue && now < member.seen_ms + member.session_ms);
        if self.members.len() < before {
            self.rebalance(now);
        }

        let all_joined = self.members.values().all(|member| member.waiting);
        if self.phase == Phase::PreparingRebalance && all_joined && now >= self.window.0 {
            self.generation = self.generation.wrapping_add(1) & i32::MAX;
            self.protocol = self.vote().unwrap_or_default();
            if !self.members.contains_key(&self.leader) {
                self.leader = self.members.keys().next().cloned().unwrap_or_default();
            }
            self.enter(if self.members.is_empty() { Phase::Empty } else { Phase::CompletingRebalance }, now);
        }
    }

    /// The topics that the members consume. `None` if they are not consumers.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        let mut topics = BTreeSet::new();
        for (_, subscription) in self.members.values().flat_map(|member| &member.protocols) {
            // A version, and then an array of names.
            let mut rest = subscription.0.get(2..).filter(|_| self.protocol_type == "consumer")?;
            for _ in 0..rest.try_get_i32().ok()? {
                let len = rest.try_get_u16().ok()?;
                topics.insert(String::from_utf8_lossy(rest.split_off(..len.into())?).into_owned());
            }
        }
        Some(topics)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.phase == Phase::Empty && self.pending.is_empty() && !self.dirty
    }

    /// Checks a join against the limits, and against the members other than `id`.
    fn admit(&self, join: Join<'_>, id: &str, now: u64) -> Result<Member, Code> {
        let others = || self.members.iter().filter(|(other, _)| *other != id).map(|(_, member)| member);
        if !SESSION_MS.contains(&join.session_ms) {
            return Err(Code::InvalidSessionTimeout);
        }

        let shared = |(name, _): &(String, Bytes)| others().all(|other| other.subscription(name).is_some());
        let same_type =
            !join.protocol_type.is_empty() && (others().count() == 0 || join.protocol_type == self.protocol_type);
        if !same_type || join.protocols.len() > MAX_PROTOCOLS || !join.protocols.iter().any(shared) {
            return Err(Code::InconsistentGroupProtocol);
        }

        let member = Member {
            instance: join.sender.instance.map(Into::into),
            client_id: join.client_id,
            host: join.host,
            session_ms: join.session_ms as u64,
            rebalance_ms: u64::try_from(join.rebalance_ms).unwrap_or(join.session_ms as u64),
            protocols: join.protocols.into_iter().map(|(name, bytes)| (name, Blob::copy(&bytes))).collect(),
            seen_ms: now,
            ..Member::default()
        };

        let count = others().count();
        let bytes = others().map(Member::size).sum::<usize>() + member.size();
        let pending = if join.sender.id.is_empty() { self.pending.len() } else { 0 };
        if count + pending >= MAX_MEMBERS || bytes > MAX_GROUP_BYTES {
            Err(Code::GroupMaxSizeReached)
        } else {
            Ok(member)
        }
    }

    fn id_of(&self, instance: &str) -> Option<String> {
        self.members.iter().find(|(_, member)| member.instance.as_deref() == Some(instance)).map(|(id, _)| id.clone())
    }

    fn member(&mut self, sender: Sender<'_>) -> Result<&mut Member, Code> {
        if sender.instance.and_then(|instance| self.id_of(instance)).is_some_and(|id| id != sender.id) {
            return Err(Code::FencedInstanceId);
        }
        self.members.get_mut(sender.id).ok_or(Code::UnknownMemberId)
    }

    fn check(&mut self, sender: Sender<'_>, generation: i32, now: u64) -> Result<(), Code> {
        self.member(sender)?.seen_ms = now;
        if generation == self.generation { Ok(()) } else { Err(Code::IllegalGeneration) }
    }

    fn rebalance(&mut self, now: u64) {
        let delay = if self.phase == Phase::Empty { FIRST_JOIN_DELAY_MS } else { 0 };
        if self.phase != Phase::PreparingRebalance {
            self.enter(Phase::PreparingRebalance, now);
            self.window.0 = now + delay;
        }
    }

    fn enter(&mut self, phase: Phase, now: u64) {
        for member in self.members.values_mut().filter(|member| member.waiting) {
            member.waiting = false;
            member.seen_ms = now;
        }

        let longest = self.members.values().map(|member| member.rebalance_ms).max().unwrap_or(0);
        self.phase = phase;
        self.window = (now, now + longest.max(FIRST_JOIN_DELAY_MS));
        self.dirty |= matches!(phase, Phase::Empty | Phase::Stable);
    }

    /// Each member votes for the first of its protocols that all support.
    fn vote(&self) -> Option<String> {
        let first = self.members.values().next()?.protocols.iter().map(|(name, _)| name);
        let shared = first.filter(|name| self.members.values().all(|member| member.subscription(name).is_some()));
        let mut votes: BTreeMap<&String, usize> = shared.map(|name| (name, 0)).collect();

        for member in self.members.values() {
            let (choice, _) = member.protocols.iter().find(|(name, _)| votes.contains_key(name))?;
            *votes.get_mut(choice)? += 1;
        }
        votes.into_iter().max_by_key(|(_, count)| *count).map(|(name, _)| name.clone())
    }

    fn answer(&self, id: &str) -> Joined {
        let members = self.members.iter().filter(|_| self.leader == id).map(|(id, member)| {
            (id.clone(), member.instance.clone(), member.subscription(&self.protocol).unwrap_or_default())
        });
        let protocol = self.protocol.clone();
        let leader = self.leader.clone();
        Joined { generation: self.generation, protocol, leader, members: members.collect() }
    }
}
