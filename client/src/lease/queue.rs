//! The write-back queue: mutations that were executed under a write lease and have yet to reach the metadata group.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::ids::{ClientId, Ino};
use weft_core::limits::MAX_WRITE_BACK_RECORDS;
use weft_core::name::Name;
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::lease::WriteBackItem;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;

use crate::error::Error;

/// Limit on queued mutations; beyond it new ones block (backpressure).
const MAX_QUEUED: usize = 4096;
/// The same limit in bytes.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// New mutations block while the oldest queued one is older than this.
pub(super) const MAX_QUEUE_AGE: Duration = Duration::from_secs(1);
/// Limits on one batch: mutations and bytes.
const BATCH_MUTATIONS: usize = 512;
const BATCH_BYTES: usize = 1 << 20;

/// Receives the result of a queued mutation: `Ok(None)` if it was applied, `Ok(Some(_))` if it was rejected, `Err` if
/// the outcome is unknown.
pub(super) type Waiter = oneshot::Sender<Result<Option<Refusal>, Error>>;

#[derive(Default)]
pub(super) struct WriteBackQueue {
    queued: VecDeque<Queued>,
    bytes: usize,
    /// The sequence number of the next mutation.
    next: u64,
    /// All mutations below this sequence number are applied or lost.
    done_below: u64,
    /// A caller is waiting for all mutations below this sequence number.
    wanted_below: u64,
    /// What the acknowledged mutations of the batch in flight modify.
    in_flight: Vec<Subject>,
    /// The lowest counter among this session's chunks that the batch in flight references.
    in_flight_chunk: Option<u64>,
}

struct Queued {
    item: WriteBackItem,
    weight: usize,
    bytes: usize,
    since: Instant,
    /// Set if a caller is waiting for the result. All other mutations have already been acknowledged.
    waiter: Option<Waiter>,
}

/// What a mutation modifies, for the report of its loss.
#[derive(Clone, Default)]
pub(super) struct Subject {
    pub(super) file: Option<Ino>,
    name: Option<Name>,
}

/// Mutations that are sent in one log entry, in order.
pub(super) struct Batch {
    pub(super) items: Vec<WriteBackItem>,
    /// The callers waiting for a result, by index in `items`.
    pub(super) awaited: BTreeMap<u32, Waiter>,
}

impl WriteBackQueue {
    pub(super) fn push(&mut self, item: WriteBackItem, weight: usize, waiter: Option<Waiter>, now: Instant) {
        let bytes = 256 + bytes_of(&item.op);
        self.bytes += bytes;
        self.queued.push_back(Queued { item, weight, bytes, since: now, waiter });
        self.next += 1;
    }

    /// Asks for all mutations so far to be sent without delay. Returns the barrier to wait for with
    /// [`Self::has_passed`], or `None` if all are done.
    pub(super) fn request_flush(&mut self) -> Option<u64> {
        if self.done_below == self.next {
            return None;
        }
        self.wanted_below = self.next;
        Some(self.next)
    }

    /// The barrier after all mutations so far.
    pub(super) fn barrier(&self) -> u64 {
        self.next
    }

    /// Whether all mutations before `barrier` are applied or lost.
    pub(super) fn has_passed(&self, barrier: u64) -> bool {
        self.done_below >= barrier
    }

    pub(super) fn is_flush_requested(&self) -> bool {
        self.wanted_below > self.done_below
    }

    /// The queued mutations in order, without the batch in flight.
    pub(super) fn items(&self) -> impl ExactSizeIterator<Item = &WriteBackItem> {
        self.queued.iter().map(|queued| &queued.item)
    }

    /// The age of the oldest queued mutation.
    pub(super) fn age(&self, now: Instant) -> Option<Duration> {
        self.queued.front().map(|oldest| now.saturating_duration_since(oldest.since))
    }

    /// Whether new mutations must wait.
    pub(super) fn is_full(&self, now: Instant) -> bool {
        self.queued.len() >= MAX_QUEUED
            || self.bytes >= MAX_QUEUED_BYTES
            || self.age(now).is_some_and(|age| age >= MAX_QUEUE_AGE)
    }

    pub(super) fn has_full_batch(&self) -> bool {
        self.queued.len() >= BATCH_MUTATIONS || self.bytes >= BATCH_BYTES
    }

    /// Whether the mutation just queued moves the next batch forward. Only then is the write-back task woken.
    pub(super) fn is_sooner_due(&self) -> bool {
        self.queued.len() == 1 || self.has_full_batch()
    }

    /// Takes the next batch, which is in flight until [`Self::finish_batch`].
    pub(super) fn begin_batch(&mut self, client: ClientId) -> Batch {
        let mut items: Vec<WriteBackItem> = Vec::new();
        let mut weight: usize = 0;
        let mut size: usize = 0;
        let mut awaited = BTreeMap::new();
        while let Some(next) = self.queued.front() {
            let full = items.len() >= BATCH_MUTATIONS
                || weight + next.weight > MAX_WRITE_BACK_RECORDS
                || size + next.bytes > BATCH_BYTES;
            if full && !items.is_empty() {
                break;
            }

            let Some(Queued { item, weight: more, bytes, waiter, .. }) = self.queued.pop_front() else { break };
            weight += more;
            size += bytes;
            self.bytes -= bytes;
            awaited.extend(waiter.map(|waiter| (items.len() as u32, waiter)));
            items.push(item);
        }

        if broken::is(Variant::HeldReordered)
            && let [.., one, last] = &mut items[..]
            && [&*one, &*last].iter().all(|item| matches!(item.op, Op::Commit(_) | Op::Truncate { .. }))
        {
            std::mem::swap(one, last);
        }

        let acknowledged = items.iter().zip(0u32..).filter(|(_, at)| !awaited.contains_key(at));
        self.in_flight = acknowledged.map(|(item, _)| Subject::of(item)).collect();
        self.in_flight_chunk = items.iter().filter_map(|item| lowest_chunk(item, client)).min();
        Batch { items, awaited }
    }

    /// Records that the `count` mutations in flight are applied or lost.
    pub(super) fn finish_batch(&mut self, count: usize) {
        self.in_flight.clear();
        self.in_flight_chunk = None;
        self.done_below += count as u64;
    }

    /// What the mutations that are in flight or queued modify.
    pub(super) fn unconfirmed(&self) -> Vec<Subject> {
        self.in_flight.iter().cloned().chain(self.items().map(Subject::of)).collect()
    }

    /// Drops the queued mutations as lost.
    pub(super) fn discard(&mut self) {
        self.done_below += self.queued.len() as u64;
        self.queued.clear();
        self.bytes = 0;
    }

    /// The lowest counter among the chunks of `client` that a mutation queued or in flight references.
    pub(super) fn lowest_chunk(&self, client: ClientId) -> Option<u64> {
        self.items().filter_map(|item| lowest_chunk(item, client)).chain(self.in_flight_chunk).min()
    }
}

impl Subject {
    pub(super) fn of(item: &WriteBackItem) -> Subject {
        let name = match &item.op {
            Op::Mkdir { name, .. }
            | Op::Create { name, .. }
            | Op::Mknod { name, .. }
            | Op::Symlink { name, .. }
            | Op::Link { name, .. }
            | Op::Unlink { name, .. }
            | Op::Rmdir { name, .. }
            | Op::Rename { new_name: name, .. } => Some(name.clone()),
            _ => None,
        };
        Subject { file: file_of(item), name }
    }

    /// Lists the names, and the inode numbers of the other files.
    pub(super) fn list(subjects: &[Subject]) -> String {
        let mut seen = BTreeSet::new();
        let mut listed = Vec::new();
        for Subject { file, name } in subjects {
            let is_first = file.is_some_and(|file| seen.insert(file));
            match (name, file) {
                (Some(name), _) => listed.push(name.to_string()),
                (None, Some(file)) if is_first => listed.push(format!("inode {file}")),
                (None, _) => {}
            }
        }
        listed.join(", ")
    }
}

/// The file that a mutation creates or modifies.
pub(super) fn file_of(item: &WriteBackItem) -> Option<Ino> {
    item.new_ino.or(match &item.op {
        Op::Commit(commit) => Some(commit.ino),
        Op::Truncate { ino, .. } | Op::Setattr { ino, .. } | Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } => {
            Some(*ino)
        }
        _ => None,
    })
}

/// The lowest counter among the chunks of `client` that a mutation references.
fn lowest_chunk(item: &WriteBackItem, client: ClientId) -> Option<u64> {
    let Op::Commit(commit) = &item.op else { return None };
    let own = commit.extents.iter().filter_map(|extent| match extent.body {
        ExtentBody::Chunk { chunk, .. } => (chunk.client == client).then_some(chunk.counter),
        _ => None,
    });
    own.min()
}

/// The approximate size of an operation's payload.
fn bytes_of(op: &Op) -> usize {
    match op {
        Op::Commit(commit) => commit
            .extents
            .iter()
            .map(|extent| match &extent.body {
                ExtentBody::Inline(bytes) => 32 + bytes.len(),
                _ => 64,
            })
            .sum(),
        Op::SetXattr { value, .. } => value.len(),
        Op::Symlink { target, .. } => target.len(),
        _ => 0,
    }
}
