//! Paces replication to each follower.
//!
//! An entry commits on a quorum. As many followers as a quorum needs get every entry immediately. The others get one
//! batch per [`BATCH_INTERVAL`], so the third copy costs a fraction of the CPU time and flushes of the second. No entry is
//! delayed longer than that for any follower, so the choice affects only performance. If a needed follower stops
//! responding, the next one replaces it.
//!
//! The commit index is piggybacked on entries, at most once per [`COMMIT_INTERVAL`]. Followers serve no clients, so they can learn
//! it slightly later and apply several entries at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::ReplicaId;

use super::types::{LogId, Membership, TypeConfig};

type Request = AppendEntriesRequest<TypeConfig>;

/// Minimum interval between batches to a follower that is not needed for the quorum.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum interval between commit index updates to a follower.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);
/// A needed follower with a reply outstanding for this long is replaced.
const REPLY_TIMEOUT: Duration = Duration::from_millis(25);
/// A message with more entries than this means that the follower is catching up, so the next one is not delayed.
const CATCH_UP_ENTRIES: usize = 64;

/// Tracks which followers are needed for the quorum. Shared by all of a leader's senders.
pub(crate) struct Pacer {
    me: ReplicaId,
    followers: Mutex<Followers>,
}

impl Pacer {
    /// Creates the state for a replica whose membership is not known yet.
    pub(crate) fn new(me: ReplicaId) -> Arc<Pacer> {
        Arc::new(Pacer { me, followers: Mutex::default() })
    }

    /// Records the group's membership.
    pub(super) fn note_members(&self, members: &Membership) {
        self.followers.lock().note_members(self.me, members.get_joint_config());
    }

    /// The index, among the other voters, of the first needed follower.
    pub(super) fn first(&self) -> usize {
        self.followers.lock().first
    }

    /// Rotates to the next follower, unless another task has done so since `first` was read.
    pub(super) fn rotate(&self, first: usize) {
        self.followers.lock().rotate(first);
    }

    fn needs(&self, follower: ReplicaId) -> bool {
        self.followers.lock().needs(follower)
    }

    /// Records that a request was sent.
    pub(super) fn asked(&self, follower: ReplicaId) {
        self.followers.lock().outstanding.entry(follower).or_insert_with(Instant::now);
    }

    /// Records a reply, and whether more are outstanding.
    pub(super) fn answered(&self, follower: ReplicaId, owes_more: bool) {
        let mut followers = self.followers.lock();
        match owes_more {
            true => followers.outstanding.insert(follower, Instant::now()),
            false => followers.outstanding.remove(&follower),
        };
    }
}

/// The voters other than the leader, and which of them are currently needed.
#[derive(Default)]
struct Followers {
    /// Empty during a membership change, when all followers are needed.
    others: Vec<ReplicaId>,
    /// How many of them form a quorum with the leader.
    needed: usize,
    /// Index of the first needed follower.
    first: usize,
    /// Since when each follower has had a reply outstanding.
    outstanding: BTreeMap<ReplicaId, Instant>,
}

impl Followers {
    fn note_members(&mut self, me: ReplicaId, config: &[BTreeSet<ReplicaId>]) {
        self.others.clear();
        if let [voters] = config {
            self.others.extend(voters.iter().filter(|id| **id != me));
            // A leader that is not a voter needs a majority of the others.
            self.needed = (voters.len() / 2 + 1).saturating_sub(usize::from(voters.contains(&me)));
        }
        self.first = self.first.checked_rem(self.others.len()).unwrap_or(0);
    }

    fn needs(&self, follower: ReplicaId) -> bool {
        let count = self.others.len();
        match self.others.iter().position(|id| *id == follower) {
            Some(at) => (at + count - self.first) % count < self.needed,
            None => count == 0,
        }
    }

    fn rotate(&mut self, first: usize) {
        if self.first == first && !self.others.is_empty() {
            self.first = (first + 1) % self.others.len();
        }
    }

    /// Rotates if a needed follower is unresponsive.
    fn rotate_if_unresponsive(&mut self, now: Instant) {
        let check_expired =
            |id: &ReplicaId| self.outstanding.get(id).is_some_and(|since| now >= *since + REPLY_TIMEOUT);
        if self.others.iter().any(|id| self.needs(*id) && check_expired(id)) {
            self.rotate(self.first);
        }
    }
}

/// Paces openraft's requests to one follower. openraft builds each request on demand from all entries then in the log,
/// so delaying the poll batches them.
pub(super) fn feed<S>(input: S, to: ReplicaId, pace: Arc<Pacer>) -> impl Stream<Item = Request> + Send
where
    S: Stream<Item = Request> + Send + Unpin + 'static,
{
    let feed = Feed { input: input.fuse(), to, pace, last_sent: None, commit_sent: None };
    futures::stream::unfold(feed, |mut feed| async move { Some((feed.next().await?, feed)) })
}

struct Feed<S> {
    input: Fuse<S>,
    to: ReplicaId,
    pace: Arc<Pacer>,
    /// When the last request was sent; `None` while the follower is catching up.
    last_sent: Option<Instant>,
    /// When the commit index was last sent, and its value.
    commit_sent: Option<(Instant, Option<LogId>)>,
}

impl<S: Stream<Item = Request> + Unpin> Feed<S> {
    async fn next(&mut self) -> Option<Request> {
        if let Some(from) = self.last_sent
            && !self.pace.needs(self.to)
        {
            tokio::time::sleep_until(from + BATCH_INTERVAL).await;
            self.pace.followers.lock().rotate_if_unresponsive(Instant::now());
        }
        let mut request = self.input.next().await?;
        // openraft sends an empty request after each commit. Wait for the next entry, which carries the same
        // information. The first request of a stream is not delayed, because it may be a probe.
        let due = Instant::now() + COMMIT_INTERVAL;
        while request.entries.is_empty() && self.commit_sent.is_some() {
            match tokio::time::timeout_at(due, self.input.next()).await {
                Ok(Some(next)) => request = next,
                Ok(None) | Err(_) => break,
            }
        }
        let now = Instant::now();
        // openraft sends another request when the last of these entries commits, so the update is only deferred.
        let commit_will_advance = request.entries.last().is_some_and(|last| request.leader_commit < Some(last.log_id));
        match self.commit_sent {
            Some((at, commit)) if commit_will_advance && now < at + COMMIT_INTERVAL => request.leader_commit = commit,
            _ => self.commit_sent = Some((now, request.leader_commit)),
        }
        self.last_sent = (request.entries.len() <= CATCH_UP_ENTRIES).then_some(now);
        Some(request)
    }
}

#[cfg(test)]
mod tests;
