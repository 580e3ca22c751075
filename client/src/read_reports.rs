//! Reports reads to the audit trail, from feature level 12 on. Only the client knows them: it fetches files ahead, and
//! serves them from its caches.
//!
//! Invariant: a handle's first read returns only once a leader has acknowledged a read of its directory in this minute.
//! A process that is killed can thus lose the names of further files, which are batched, but not that it was a reader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use weft_core::entry::Cred;
use weft_core::governance::audit::{MAX_BATCH, Origin};
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::{Epoch, GroupId, Ino, VolumeId};
use weft_core::refusal::Refusal;

use crate::client::Shared;
use crate::error::{Error, Result};
use crate::origins::tag_in;
use crate::retry::Retry;
use crate::volume::Volume;

/// The first reads of a minute all wait for their report, so that a short process names each of its files.
const MAX_PROMPT: usize = 64;
/// That ends early once the waits add up to this.
const MAX_PROMPT_WAIT: Duration = Duration::from_secs(1);
/// From this length of a queue on, readers send its batches themselves.
const BACKPRESSURE_LEN: usize = 16 << 10;
/// The most addresses of callers without a key that are named in a minute, or during an outage.
const MAX_ADDRESSES: usize = 256;
const INTERVAL: Duration = Duration::from_millis(250);
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF: Duration = Duration::from_secs(5);

/// A directory, and the inode that was read in it.
type Read = (Ino, Ino);

/// How a reader came to the contents.
#[derive(Clone, Copy)]
pub(crate) enum Via {
    /// It opened a file, whose version or snapshot may have been removed since. The leader then refuses the read.
    Open { is_sealed: bool },
    /// It has just resolved the path.
    Other,
}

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
    minute: Minute,
}

#[derive(Default)]
struct Minute {
    number: i64,
    /// The directories with an acknowledged read.
    directories: BTreeSet<(Scope, Ino)>,
    /// The first acknowledged reads.
    prompt: BTreeSet<(Scope, Read)>,
    waited: Duration,
    /// The versions that have answered callers without a key, with their addresses.
    calls: BTreeSet<(VolumeId, Ino, Option<IpAddr>)>,
}

impl Minute {
    fn advance(&mut self, number: i64) {
        if self.number != number {
            *self = Minute { number, ..Minute::default() };
        }
    }
}

impl ReadReports {
    /// Returns the report that a read must wait for, or else queues it. A read that fails is thus never sent later.
    fn admit(&self, scope: Scope, read: Read, number: i64) -> Option<Vec<Read>> {
        let mut state = self.0.lock();
        let State { queues, minute } = &mut *state;
        minute.advance(number);

        let is_early = minute.waited < MAX_PROMPT_WAIT && minute.prompt.len() < MAX_PROMPT;
        if !minute.directories.contains(&(scope, read.0)) || is_early && !minute.prompt.contains(&(scope, read)) {
            return Some(vec![read]);
        }

        let queue = queues.entry(scope).or_default();
        if queue.len() >= BACKPRESSURE_LEN {
            // The background task starts at the other end.
            return Some(queue.iter().rev().take(MAX_BATCH - 1).copied().chain([read]).collect());
        }
        queue.insert(read);
        None
    }

    /// The origin to report for a call without a key, unless this minute has it already.
    fn admit_call(&self, volume: VolumeId, ino: Ino, from: IpAddr, number: i64) -> Option<Origin> {
        let mut state = self.0.lock();
        state.minute.advance(number);

        let has_room = state.minute.calls.len().max(state.queues.len()) < MAX_ADDRESSES;
        if !state.minute.calls.insert((volume, ino, has_room.then_some(from))) {
            return None;
        }

        let mut origin = Origin::default();
        origin.protocol = "endpoint".into();
        origin.address = if has_room { from.to_canonical().to_string() } else { "others".into() };
        Some(origin)
    }

    fn acknowledge(&self, scope: Scope, read: Read, waited: Duration) {
        let minute = &mut self.0.lock().minute;
        minute.waited += waited;
        minute.directories.insert((scope, read.0));
        if minute.prompt.len() < MAX_PROMPT {
            minute.prompt.insert((scope, read));
        }
    }

    fn peek(&self, scope: Scope) -> Vec<Read> {
        self.0.lock().queues.get(&scope).into_iter().flatten().copied().collect()
    }

    fn remove(&self, scope: Scope, reads: &[Read]) {
        let queues = &mut self.0.lock().queues;
        let Some(queue) = queues.get_mut(&scope) else { return };
        for read in reads {
            queue.remove(read);
        }
        if queue.is_empty() {
            queues.remove(&scope);
        }
    }
}

impl Volume {
    /// Tells the audit trail that the caller gets the contents of a file, or of files below a directory, from a copy or
    /// a cache. It is recorded if that is governed or released. [`crate::File`] reports its reads itself.
    ///
    /// # Errors
    /// No leader has taken the report. The contents must then not be handed out.
    pub async fn report_read(&self, cred: &Cred, ino: Ino) -> Result<()> {
        self.report_read_in(cred, ino, ino, Via::Other).await
    }

    pub(crate) fn report_read_in<'a>(
        &'a self,
        cred: &'a Cred,
        dir: Ino,
        ino: Ino,
        via: Via,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let shared = &self.client.shared;
            let Some(scope) = self.report_scope(cred.pid) else { return Ok(()) };
            let minute = shared.parts.clock.now().secs / 60;
            let Some(awaited) = shared.read_reports.admit(scope, (dir, ino), minute) else { return Ok(()) };

            let started = Instant::now();
            match via {
                // A batch follows an acknowledged read of the same directory.
                Via::Open { is_sealed } if awaited.len() == 1 => {
                    let ask = VolumeAsk::ReportFirstRead { epoch: scope.epoch, dir, ino, is_sealed }.encode();
                    ask_leader(shared, scope.group, scope.volume, scope.tag, ask).await?;
                }
                _ => send(shared, scope, &awaited).await?,
            }
            shared.read_reports.acknowledge(scope, (dir, ino), started.elapsed());
            Ok(())
        })
    }

    /// Reports that an endpoint answers a caller without a key from the version `ino`, as a read of this client's user
    /// from that address. It does not wait, because such an endpoint outlasts an outage of the cluster.
    #[doc(hidden)]
    pub fn report_anonymous_call(&self, from: IpAddr, ledger: Ino, ino: Ino) {
        let shared = &self.client.shared;
        let Some(origins) = shared.servers.origins() else { return };

        let minute = shared.parts.clock.now().secs / 60;
        if let Some(origin) = shared.read_reports.admit_call(self.info.id, ino, from, minute) {
            self.queue_read(origins.tag(origin.to_string()), ledger, ino);
        }
    }

    pub(crate) fn queue_read(&self, pid: u32, dir: Ino, ino: Ino) {
        if let Some(scope) = self.report_scope(pid) {
            self.client.shared.read_reports.0.lock().queues.entry(scope).or_default().insert((dir, ino));
        }
    }

    /// `None` if this client reports no reads.
    fn report_scope(&self, pid: u32) -> Option<Scope> {
        if !self.client.shared.servers.reports_reads() || !self.client.is_authenticated() {
            return None;
        }

        let epoch = (!self.is_live()).then(|| self.epoch());
        Some(Scope { group: self.info.group, volume: self.info.id, epoch, tag: tag_in(pid) })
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

fn send<'a>(shared: &'a Shared, scope: Scope, reads: &'a [Read]) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let ask = VolumeAsk::ReportReads { epoch: scope.epoch, reads: reads.to_vec() }.encode();
        match ask_leader(shared, scope.group, scope.volume, scope.tag, ask).await {
            Ok(_) | Err(Error::Refused(Refusal::NoVolume { .. })) => shared.read_reports.remove(scope, reads),
            Err(error) => return Err(error),
        }
        Ok(())
    })
}

/// Unlike [`Volume::ask`] it flushes no lease, whose release may be waiting for this very read.
pub(crate) fn ask_leader(
    shared: &Shared,
    group: GroupId,
    volume: VolumeId,
    tag: u32,
    ask: Bytes,
) -> BoxFuture<'_, Result<GovernAnswer>> {
    Box::pin(async move {
        let mut retry = Retry::new(&shared.options);
        let sent = shared.at_leader(group, &mut retry, |addr, wait| {
            let mut call = shared.plain_call(wait);
            call.cred.pid = tag;
            let ask = ask.clone();
            async move { shared.servers.govern(&addr, call, Some((group, volume)), ask).await }
        });
        sent.await.map_err(Error::from)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_wait_until_their_directory_is_acknowledged() {
        let reports = ReadReports::default();
        let scope = Scope { group: GroupId(1), volume: VolumeId(1), epoch: None, tag: 0 };
        let awaited = |dir: u64, ino: usize, minute: i64| {
            reports.admit(scope, (Ino(dir), Ino(ino as u64)), minute).map_or(0, |reads| reads.len())
        };

        assert_eq!([awaited(1, 0, 0), awaited(1, 0, 0)], [1, 1]);
        assert!(reports.peek(scope).is_empty());

        reports.acknowledge(scope, (Ino(1), Ino(0)), MAX_PROMPT_WAIT);
        assert!((0..BACKPRESSURE_LEN).all(|ino| awaited(1, ino, 0) == 0));
        assert_eq!([awaited(1, 0, 0), awaited(2, 0, 0), awaited(1, 0, 1)], [MAX_BATCH, 1, 1]);
    }
}
