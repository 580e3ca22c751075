//! Simulated clients: they number their requests, retry unanswered ones, and remember the replies.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::SmallRng;
use weft_core::entry::{Caller, Command, Cred, Entry};
use weft_core::ids::{ClientId, Seq, SpaceId, VolumeId};
use weft_core::limits::MAX_WINDOW;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::sessions::{Reply, is_transient};
use crate::run::Violation;
use crate::small::broken;

/// Maximum requests in flight per client.
const MAX_IN_FLIGHT: usize = 8;
/// Replies remembered per client.
const REMEMBERED: usize = 64;

#[derive(Clone)]
pub(super) struct Request {
    pub(super) volume: VolumeId,
    pub(super) op: Op,
    pub(super) cred: Cred,
}

/// A message in flight to the leader.
#[derive(Clone)]
pub(super) struct Message {
    pub(super) entry: Entry,
    /// The client and sequence number that await the reply.
    pub(super) from: Option<(ClientId, u64)>,
}

pub(super) struct Client {
    pub(super) id: ClientId,
    pub(super) space: SpaceId,
    next: u64,
    open: BTreeMap<u64, Request>,
    replies: BTreeMap<u64, Reply>,
    /// Number of chunks it has uploaded.
    pub(super) chunks: u64,
    /// It has learnt that its session ended.
    pub(super) over: bool,
}

impl Client {
    pub(super) fn new(id: ClientId, space: SpaceId) -> Client {
        Client { id, space, next: 1, open: BTreeMap::new(), replies: BTreeMap::new(), chunks: 0, over: false }
    }

    pub(super) fn may_ask(&self) -> bool {
        !self.over && self.open.len() < MAX_IN_FLIGHT
    }

    pub(super) fn ask(&mut self, request: Request) -> Message {
        let seq = self.next;
        self.next += 1;
        self.open.insert(seq, request);
        self.message(seq)
    }

    /// Retries a random unanswered request.
    pub(super) fn ask_again(&self, rng: &mut SmallRng) -> Option<Message> {
        let nth = rng.random_range(0..self.open.len().max(1));
        self.open.keys().nth(nth).map(|seq| self.message(*seq))
    }

    /// Retries all unanswered requests, in order.
    pub(super) fn ask_all_again(&self) -> Vec<Message> {
        self.open.keys().map(|seq| self.message(*seq)).collect()
    }

    fn message(&self, seq: u64) -> Message {
        let Request { volume, op, cred } = self.open[&seq].clone();
        let acked_below = *self.open.keys().next().unwrap_or(&self.next);
        let caller = Caller { client: self.id, space: self.space, seq: Seq(seq), acked_below: Seq(acked_below), cred };
        let command = Command::Op { volume, op };
        let entry = Entry { time: Timestamp::default(), caller: Some(caller), command };
        Message { entry, from: Some((self.id, seq)) }
    }

    /// A request with an invalid sequence number (zero, old or far ahead) and a false acknowledgement watermark.
    pub(super) fn forge(&self, rng: &mut SmallRng, request: Request) -> Message {
        let about = |rng: &mut SmallRng| match rng.random_range(0..6u32) {
            0 => 0,
            1 => u64::MAX - rng.random_range(0..2),
            2 => self.next + rng.random_range(0..3 * MAX_WINDOW),
            _ => self.next.saturating_sub(rng.random_range(0..20)),
        };
        let seq = about(rng);
        let acked = about(rng);
        // A watermark far ahead would lock the real client out, and nothing more would be tested.
        let acked_below = acked.min(*self.open.keys().next().unwrap_or(&self.next));
        let Request { volume, op, cred } = request;
        let caller = Caller { client: self.id, space: self.space, seq: Seq(seq), acked_below: Seq(acked_below), cred };
        let command = Command::Op { volume, op };
        Message { entry: Entry { time: Timestamp::default(), caller: Some(caller), command }, from: None }
    }

    /// Handles a reply.
    pub(super) fn receive(&mut self, seq: u64, reply: Reply) -> Result<(), Violation> {
        if matches!(reply, Err(Refusal::SessionEnded { .. })) {
            self.over = true;
            self.open.clear();
        }
        if let Err(Refusal::SeqTooLow { .. }) = reply
            && self.open.contains_key(&seq)
        {
            return Err(broken(
                "exactly once",
                format!("client {} got SeqTooLow for its pending request {seq}", self.id),
            ));
        }
        if is_transient(&reply) {
            return Ok(());
        }
        self.open.remove(&seq);
        if let Some(before) = self.replies.get(&seq)
            && *before != reply
        {
            let what = format!("client {} got {before:?} for request {seq}, then {reply:?}", self.id);
            return Err(broken("exactly once", what));
        }
        self.replies.insert(seq, reply);
        if self.replies.len() > REMEMBERED {
            self.replies.pop_first();
        }
        Ok(())
    }
}
