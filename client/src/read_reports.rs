//! Reports reads to the audit trail, from feature level 12 on. Only the client knows them: it fetches files ahead, and
//! serves them from its caches.
//!
//! The first reads of each minute are reported before they return, so that a short process that is killed hides none.
//! The others are batched. A report stays queued until a leader has it, and a full queue holds up reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::timeout;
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
const PROMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The reads that one queue holds.
const MAX_QUEUED: usize = 16 << 10;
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
    minute: i64,
    /// The reads that have waited in that minute.
    prompt: BTreeSet<(Scope, Read)>,
}

impl ReadReports {
    /// Returns whether the read waits for its report.
    fn push(&self, scope: Scope, read: Read, minute: i64) -> bool {
        let mut state = self.0.lock();
        if state.minute != minute {
            state.minute = minute;
            state.prompt.clear();
        }

        state.queues.entry(scope).or_default().insert(read);
        state.prompt.len() < MAX_PROMPT && state.prompt.insert((scope, read))
    }

    fn queued(&self, scope: Scope) -> usize {
        self.0.lock().queues.get(&scope).map_or(0, BTreeSet::len)
    }

    fn peek(&self, scope: Scope, limit: usize) -> Vec<Read> {
        self.0.lock().queues.get(&scope).into_iter().flatten().take(limit).copied().collect()
    }

    fn remove(&self, scope: Scope, reads: &[Read]) {
        let mut state = self.0.lock();
        let Some(queue) = state.queues.get_mut(&scope) else { return };
        for read in reads {
            queue.remove(read);
        }
        if queue.is_empty() {
            state.queues.remove(&scope);
        }
    }
}

impl Volume {
    /// Tells the audit trail that the caller got the contents of a file, or of files below a directory, from a copy or
    /// a cache. It is recorded if that is governed or released. [`crate::File`] reports its reads itself.
    ///
    /// # Errors
    /// Too many reports are waiting, and the cluster takes none.
    pub async fn report_read(&self, cred: &Cred, ino: Ino) -> Result<()> {
        self.report_read_in(cred, ino, ino).await
    }

    pub(crate) fn report_read_in<'a>(&'a self, cred: &'a Cred, dir: Ino, ino: Ino) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let shared = &self.client.shared;
            if !shared.servers.reports_reads() || !self.client.is_authenticated() {
                return Ok(());
            }

            let epoch = (!self.is_live()).then(|| self.epoch());
            let scope = Scope { group: self.info.group, volume: self.info.id, epoch, tag: tag_in(cred.pid) };
            let reports = &shared.read_reports;
            if reports.queued(scope) >= MAX_QUEUED {
                send(shared, scope, &reports.peek(scope, MAX_BATCH)).await?;
            }

            if reports.push(scope, (dir, ino), shared.parts.clock.now().secs / 60) {
                // After a failure it is still queued.
                let _ = timeout(PROMPT_TIMEOUT, send(shared, scope, &[(dir, ino)])).await;
            }
            Ok(())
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
    let reads = shared.read_reports.peek(scope, usize::MAX);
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
