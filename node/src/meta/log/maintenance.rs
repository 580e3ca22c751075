//! The log's maintenance task: prepares the next segment ahead of time, cleans and frees old segments, and writes a
//! durability mark when the log goes idle.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::record::{FIRST_RECORD, Kind, Position};
use super::segment::Name;
use super::state::{Entry, PendingRecord, SharedState, SingletonRecord};
use super::{LogError, Shared};

/// Payload bytes relocated per batch.
const RELOCATE_BYTES: usize = 4 << 20;
/// Free files kept for recycling; the rest are deleted.
const MAX_FREE: usize = 2;
/// Delay before a failed maintenance operation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// If no segment can be created for this long while appends are waiting, the log fails.
const NO_SEGMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Spawns the task. It ends, dropping `tending`, when the log is dropped or fails.
pub(super) fn start(shared: &Arc<Shared>, tending: watch::Sender<()>) {
    let weak = Arc::downgrade(shared);
    let work = shared.work.clone();
    let quiet = shared.settings.quiet;
    tokio::spawn(async move {
        let _tending = tending;
        let mut upkeep = Maintainer { log: weak, failing: None };
        loop {
            match upkeep.turn().await {
                Progress::Over => return,
                Progress::Again => {}
                Progress::Retry => sleep(RETRY_DELAY).await,
                Progress::Idle { unmarked: true } => {
                    let until = Instant::now() + quiet;
                    tokio::select! {
                        biased;
                        () = work.notified() => {}
                        () = sleep_until(until) => upkeep.mark(),
                    }
                }
                Progress::Idle { unmarked: false } => work.notified().await,
            }
        }
    });
}

struct Maintainer {
    log: Weak<Shared>,
    /// When segment creation started to fail.
    failing: Option<Instant>,
}

enum Progress {
    /// Work was done; there may be more.
    Again,
    /// An operation failed and should be retried later.
    Retry,
    Idle {
        unmarked: bool,
    },
    Over,
}

/// What to do with the oldest segment.
enum Cleaning {
    /// Keep it.
    Stays,
    /// It has no live records and can be freed.
    Empty { number: u32, next: u32 },
    /// Relocate this batch of its live records.
    Relocate(Vec<Relocated>),
}

/// A live record of the oldest segment.
struct Relocated {
    kind: Kind,
    group: u32,
    index: u64,
    at: Position,
    /// The payload, if it is in memory.
    payload: Option<Bytes>,
}

impl Maintainer {
    /// Performs the most urgent piece of maintenance.
    async fn turn(&mut self) -> Progress {
        let Some(log) = self.log.upgrade() else { return Progress::Over };
        let (need_spare, oldest, surplus) = {
            let mut state = log.state.lock();
            if state.broken.is_some() {
                return Progress::Over;
            }
            let surplus = if state.free.len() > MAX_FREE { state.free.pop() } else { None };
            (state.spare.is_none(), oldest(&state), surplus)
        };
        if need_spare {
            return self.make_spare(&log).await;
        }
        if let Some(name) = surplus {
            if let Err(error) = log.disk.remove(&name.path(&log.dir)).await {
                tracing::warn!(%error, "failed to delete a free log segment");
            }
            return Progress::Again;
        }
        let done = match oldest {
            Cleaning::Stays => return Progress::Idle { unmarked: log.state.lock().unmarked },
            Cleaning::Empty { number, next } => self.while_making_spares(&log, set_free(&log, number, next)).await,
            Cleaning::Relocate(records) => self.while_making_spares(&log, relocate(&log, records)).await,
        };
        match done {
            Ok(()) => Progress::Again,
            Err(error) => {
                // Nothing is lost: the segment is kept, and appends continue.
                tracing::error!(%error, "failed to free a log segment");
                Progress::Retry
            }
        }
    }

    /// Runs `work`, which appends to the log, while still preparing spare segments. Otherwise `work` could deadlock
    /// waiting for a segment that only this task creates.
    async fn while_making_spares(
        &mut self,
        log: &Arc<Shared>,
        work: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = log.work.notified() => {}
            }
            while log.state.lock().spare.is_none() {
                match self.make_spare(log).await {
                    Progress::Over => break,
                    Progress::Retry => sleep(RETRY_DELAY).await,
                    _ => {}
                }
            }
        }
    }

    async fn make_spare(&mut self, log: &Arc<Shared>) -> Progress {
        if log.state.lock().broken.is_some() {
            return Progress::Over;
        }
        match log.prepare_segment().await {
            Ok(segment) => {
                self.failing = None;
                let mut state = log.state.lock();
                state.spare = Some(segment);
                state.place_queued();
                drop(state);
                log.issue();
                Progress::Again
            }
            Err(error) => {
                let since = *self.failing.get_or_insert_with(Instant::now);
                let waiting = !log.state.lock().queue.is_empty();
                tracing::error!(%error, waiting, "failed to create the next log segment");
                if waiting && since.elapsed() >= NO_SEGMENT_TIMEOUT {
                    log.fail(&error);
                    return Progress::Over;
                }
                Progress::Retry
            }
        }
    }

    /// Writes a durability mark, if everything is durable and not yet marked.
    fn mark(&self) {
        let Some(log) = self.log.upgrade() else { return };
        {
            let state = log.state.lock();
            if !state.unmarked || !state.flights.is_empty() || !state.queue.is_empty() {
                return;
            }
        }
        // The next append detects a failure.
        log.submit(|_| Ok(vec![PendingRecord::mark(None)]), Box::new(|_| ()));
    }
}

/// The cleaning policy. The oldest segment is freed when it has no live records. Its live records are relocated when
/// they are few, or when most of the log's disk space is dead.
fn oldest(state: &SharedState) -> Cleaning {
    let Some(first) = state.chain.front() else { return Cleaning::Stays };
    let Some(second) = state.chain.get(1) else { return Cleaning::Stays };
    // While records are waiting for a segment, relocation would only queue behind them.
    if !state.queue.is_empty() {
        return Cleaning::Stays;
    }
    let number = first.segment.number;
    if first.live == 0 {
        return Cleaning::Empty { number, next: second.segment.number };
    }
    let full = u64::from(state.segment_bytes - FIRST_RECORD);
    let all = state.chain.len() as u64;
    let needed: u64 = state.chain.iter().map(|link| link.live).sum();
    let little = all > 2 && first.live <= full / 4;
    // Relocated records fill segments at least half, so cleaning terminates.
    let wasteful = all > 4 && needed * 3 < (all - 1) * full;
    if !little && !wasteful {
        return Cleaning::Stays;
    }
    let mut records = Vec::new();
    let mut bytes = 0;
    for (id, group) in &state.groups {
        for (kind, kept) in [(Kind::Vote, &group.vote), (Kind::Purge, &group.purge)] {
            if let Some(SingletonRecord { index, payload, at: Some(at), .. }) = kept
                && at.segment() == number
            {
                bytes += payload.len();
                let payload = Some(payload.clone());
                records.push(Relocated { kind, group: *id, index: *index, at: *at, payload });
            }
        }
        for (index, entry) in (group.first..).zip(&group.entries) {
            let Entry { at: Some(at), len, payload, .. } = entry else { continue };
            if at.segment() == number {
                bytes += *len as usize;
                records.push(Relocated { kind: Kind::Relocated, group: *id, index, at: *at, payload: payload.clone() });
            }
            if bytes > RELOCATE_BYTES {
                return Cleaning::Relocate(records);
            }
        }
    }
    Cleaning::Relocate(records)
}

/// Rewrites records at the head of the log and waits until they are durable.
async fn relocate(log: &Arc<Shared>, records: Vec<Relocated>) -> io::Result<()> {
    let mut payloads = BTreeMap::new();
    for Relocated { group, index, at, payload, .. } in &records {
        if payload.is_none() {
            // Read them one by one: there are few, or the segment would not be cleaned.
            match log.read(*group, *index..*index + 1, usize::MAX).await {
                Ok(read) => {
                    if let Some((_, payload)) = read.into_iter().next() {
                        payloads.insert(*at, payload);
                    }
                }
                Err(error @ LogError::Damaged { .. }) => {
                    let error = io::Error::from(error);
                    log.fail(&error);
                    return Err(error);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    let (done, wait) = tokio::sync::oneshot::channel();
    log.submit(
        |state| {
            let mut again = Vec::new();
            for Relocated { kind, group, index, at, payload } in records {
                if let Some(payload) = payload.or_else(|| payloads.remove(&at))
                    && let Some(ticket) = still_needed(state, kind, group, index, at)
                {
                    if kind == Kind::Relocated {
                        state.cache(group, index, ticket, &payload);
                    }
                    again.push(PendingRecord { kind, group, index, payload, ticket, tail: None });
                }
            }
            Ok(again)
        },
        Box::new(move |result| {
            // The task may have ended.
            let _ = done.send(result);
        }),
    );
    wait.await.unwrap_or_else(|_| Err(io::Error::other("the disk was shut down")))
}

/// If the item is still at `at`, gives it a new ticket, so that the record about to be written replaces it.
fn still_needed(state: &mut SharedState, kind: Kind, group: u32, index: u64, at: Position) -> Option<u64> {
    let ticket = state.ticket();
    let group = state.groups.get_mut(&group)?;
    let (held_at, held_ticket) = match kind {
        Kind::Vote => group.vote.as_mut().map(|kept| (kept.at, &mut kept.ticket))?,
        Kind::Purge => group.purge.as_mut().map(|kept| (kept.at, &mut kept.ticket))?,
        _ => group.entry_mut(index).map(|entry| (entry.at, &mut entry.ticket))?,
    };
    if held_at != Some(at) {
        return None;
    }
    *held_ticket = ticket;
    Some(ticket)
}

/// Frees the oldest segment, after a durable record has advanced the log's tail past it.
async fn set_free(log: &Arc<Shared>, number: u32, next: u32) -> io::Result<()> {
    log.durable(vec![PendingRecord::mark(Some(next))]).await?;
    let mut state = log.state.lock();
    let first = state.chain.front().map(|link| (link.segment.number, link.live));
    assert_eq!(first, Some((number, 0)), "only this task removes the oldest segment, and a dead segment stays dead");
    state.chain.pop_front();
    state.free.push(Name::Segment(number));
    Ok(())
}
