//! Reports reads to the audit trail, from feature level 12 on. Only the client knows them: it fetches files ahead, and
//! serves them from its caches.
//!
//! The first reads of each minute are reported before they return, so that a short process that is killed hides none.
//! The others are batched. A report stays queued until a leader has it, and a long queue slows reads down. No read
//! fails for its report, and a circuit breaker ends all waiting for the minute once a report has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use weft_core::entry::Cred;
use weft_core::governance::VolumeAsk;
use weft_core::governance::audit::MAX_BATCH;
use weft_core::ids::{Epoch, GroupId, Ino, VolumeId};
use weft_core::refusal::Refusal;

use crate::client::Shared;
use crate::error::{Error, Result};
use crate::origins::tag_in;
use crate::retry::Retry;
use crate::volume::Volume;

/// The reads in a minute that wait for their report.
const MAX_PROMPT: usize = 64;
/// The longest wait of one read. Once those of a minute add up to this, only backpressure causes more.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// From this length of a queue on, readers send its batches themselves.
const BACKPRESSURE_LEN: usize = 16 << 10;
/// The reads that all queues hold. Without a leader, only cached files add to them.
const MAX_QUEUED: usize = 1 << 20;
const INTERVAL: Duration = Duration::from_millis(250);
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF: Duration = Duration::from_secs(5);

/// A directory, and the inode that was read in it.
type Read = (Ino, Ino);

/// What the reads of one report share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    group: GroupId,
    volume: VolumeId,
    epoch: Option<Epoch>,
    /// See [`crate::origins`].
    tag: u32,
}

#[derive(Default)]
pub(crate) struct ReadReports(Mutex<State>);

#[derive(Default)]
struct State {
    /// None is empty.
    queues: BTreeMap<Scope, BTreeSet<Read>>,
    /// The sum of their lengths.
    len: usize,
    minute: Minute,
}

#[derive(Default)]
struct Minute {
    number: i64,
    /// The reads that have waited for their own report.
    prompt: BTreeSet<(Scope, Read)>,
    waited: Duration,
    has_failed: bool,
    has_dropped: bool,
}

impl ReadReports {
    /// Queues a read, and returns the reports that it waits for.
    fn push(&self, scope: Scope, read: Read, number: i64) -> Vec<Read> {
        let mut state = self.0.lock();
        let State { queues, len, minute } = &mut *state;
        if minute.number != number {
            *minute = Minute { number, ..Minute::default() };
        }

        if *len >= MAX_QUEUED {
            if !std::mem::replace(&mut minute.has_dropped, true) {
                tracing::error!("reads are missing from the audit trail: the cluster takes no reports");
            }
            return Vec::new();
        }
        let queue = queues.entry(scope).or_default();
        *len += usize::from(queue.insert(read));

        if minute.has_failed {
            return Vec::new();
        }
        if queue.len() >= BACKPRESSURE_LEN {
            // The background task starts at the other end.
            return queue.iter().rev().take(MAX_BATCH).copied().collect();
        }
        let may_wait = minute.waited < MAX_WAIT && minute.prompt.len() < MAX_PROMPT;
        if may_wait && minute.prompt.insert((scope, read)) { vec![read] } else { Vec::new() }
    }

    fn note_wait(&self, waited: Duration, has_arrived: bool) {
        let mut state = self.0.lock();
        state.minute.waited += waited;
        state.minute.has_failed |= !has_arrived;
    }

    fn peek(&self, scope: Scope) -> Vec<Read> {
        self.0.lock().queues.get(&scope).into_iter().flatten().copied().collect()
    }

    fn remove(&self, scope: Scope, reads: &[Read]) {
        let mut state = self.0.lock();
        let State { queues, len, .. } = &mut *state;
        let Some(queue) = queues.get_mut(&scope) else { return };
        for read in reads {
            *len -= usize::from(queue.remove(read));
        }
        if queue.is_empty() {
            queues.remove(&scope);
        }
    }
}

impl Volume {
    /// Tells the audit trail that the caller got the contents of a file, or of files below a directory, from a copy or
    /// a cache. It is recorded if that is governed or released. [`crate::File`] reports its reads itself.
    pub async fn report_read(&self, cred: &Cred, ino: Ino) {
        self.report_read_in(cred, ino, ino).await;
    }

    pub(crate) fn report_read_in<'a>(&'a self, cred: &'a Cred, dir: Ino, ino: Ino) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let shared = &self.client.shared;
            if !shared.servers.reports_reads() || !self.client.is_authenticated() {
                return;
            }

            let epoch = (!self.is_live()).then(|| self.epoch());
            let scope = Scope { group: self.info.group, volume: self.info.id, epoch, tag: tag_in(cred.pid) };
            let awaited = shared.read_reports.push(scope, (dir, ino), shared.parts.clock.now().secs / 60);
            if awaited.is_empty() {
                return;
            }

            // After a failure they are still queued.
            let started = Instant::now();
            let sent = timeout(MAX_WAIT, send(shared, scope, &awaited)).await;
            shared.read_reports.note_wait(started.elapsed(), matches!(sent, Ok(Ok(()))));
        })
    }
}

/// Sends the queued reports until the client is closed or dropped.
pub(crate) async fn run(shared: Weak<Shared>) {
    let mut pause = INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        let Some(shared) = shared.upgrade().filter(|shared| shared.open().is_ok()) else { return };
        pause = if flush(&shared).await { INTERVAL } else { BACKOFF };
    }
}

/// Returns whether all reports that were queued have arrived.
pub(crate) fn flush(shared: &Shared) -> BoxFuture<'_, bool> {
    let scopes: Vec<Scope> = shared.read_reports.0.lock().queues.keys().copied().collect();
    let all = join_all(scopes.into_iter().map(|scope| flush_queue(shared, scope)));
    Box::pin(async move { !all.await.contains(&false) })
}

async fn flush_queue(shared: &Shared, scope: Scope) -> bool {
    let reads = shared.read_reports.peek(scope);
    for batch in reads.chunks(MAX_BATCH) {
        if !matches!(timeout(BATCH_TIMEOUT, send(shared, scope, batch)).await, Ok(Ok(()))) {
            return false;
        }
    }
    true
}

/// Unlike [`Volume::ask`] it flushes no lease, whose release may be waiting for this very read.
fn send<'a>(shared: &'a Shared, scope: Scope, reads: &'a [Read]) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let ask = VolumeAsk::ReportReads { epoch: scope.epoch, reads: reads.to_vec() }.encode();
        let mut retry = Retry::new(&shared.options);
        let sent = shared.at_leader(scope.group, &mut retry, |addr, wait| {
            let mut call = shared.plain_call(wait);
            call.cred.pid = scope.tag;
            let ask = ask.clone();
            async move { shared.servers.govern(&addr, call, Some((scope.group, scope.volume)), ask).await }
        });

        match sent.await.map_err(Error::from) {
            Ok(_) | Err(Error::Refused(Refusal::NoVolume { .. })) => shared.read_reports.remove(scope, reads),
            Err(error) => return Err(error),
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_stop_waiting_for_a_slow_or_absent_leader() {
        let reports = ReadReports::default();
        let scope = Scope { group: GroupId(1), volume: VolumeId(1), epoch: None, tag: 0 };
        let awaited = |ino: usize, minute: i64| reports.push(scope, (Ino::ROOT, Ino(ino as u64)), minute).len();

        assert_eq!(awaited(0, 0), 1);
        reports.note_wait(MAX_WAIT, true);
        assert_eq!(awaited(1, 0), 0);
        assert_eq!(awaited(1, 1), 1);

        reports.note_wait(Duration::ZERO, false);
        assert!((0..BACKPRESSURE_LEN).all(|ino| awaited(ino, 1) == 0));
        assert_eq!(awaited(0, 2), MAX_BATCH);

        reports.remove(scope, &reports.peek(scope));
        assert_eq!(reports.0.lock().len, 0);
    }
}
