//! The write queue of one file. A thread drains it in batches, merges adjacent writes into one call, and flushes once
//! per batch (group commit).
//!
//! The thread starts with the first job, and exits when the queue stays empty for a while or the file is dropped.
//! Queued jobs are always finished. After a failed flush the kernel may have dropped the dirty pages and cleared the
//! error, so the file can no longer be trusted and every later job fails.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::direct::{Direct, MIN_DIRECT_BYTES};
use super::sys;
use crate::env::WriteDone;

/// The thread exits after this long without work; the next job starts another.
const IDLE: Duration = Duration::from_secs(5);
/// Maximum jobs per batch.
const MAX_JOBS: usize = 4096;
/// Maximum bytes per batch, which bounds the latency of its first job.
const MAX_BYTES: u64 = 32 << 20;
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

pub(super) enum Job {
    Write { offset: u64, parts: Vec<Bytes>, durable: bool, done: WriteDone },
    Sync { done: WriteDone },
    Punch { offset: u64, len: u64, done: WriteDone },
}

impl Job {
    fn into_done(self) -> WriteDone {
        match self {
            Job::Write { done, .. } | Job::Sync { done } | Job::Punch { done, .. } => done,
        }
    }

    fn parts(&self) -> &[Bytes] {
        match self {
            Job::Write { parts, .. } => parts,
            Job::Sync { .. } | Job::Punch { .. } => &[],
        }
    }

    fn bytes(&self) -> u64 {
        self.parts().iter().map(|part| part.len() as u64).sum()
    }

    fn wants_flush(&self) -> bool {
        matches!(self, Job::Write { durable: true, .. } | Job::Sync { .. })
    }
}

pub(super) struct Writer {
    file: Arc<File>,
    name: String,
    len: Arc<AtomicU64>,
    is_log: bool,
    queue: Mutex<Queue>,
    wake: Condvar,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    running: bool,
    closed: bool,
    /// Something was written and not yet flushed.
    dirty: bool,
    failed: Option<Failed>,
}

/// Why a flush failed.
#[derive(Clone)]
struct Failed {
    kind: io::ErrorKind,
    text: String,
}

impl Failed {
    fn new(name: &str, error: &io::Error) -> Failed {
        Failed { kind: error.kind(), text: format!("{name}: flush: {error}") }
    }

    fn error(&self) -> io::Error {
        io::Error::new(self.kind, self.text.clone())
    }
}

impl Writer {
    /// Creates the writer of an open file. `len` is raised to the end of each completed write. `is_log` means that the
    /// file was opened for appending.
    pub(super) fn new(file: Arc<File>, name: String, len: Arc<AtomicU64>, is_log: bool) -> Arc<Writer> {
        Arc::new(Writer { file, name, len, is_log, queue: Mutex::default(), wake: Condvar::new() })
    }

    /// Queues a job and wakes or starts the thread.
    pub(super) fn submit(self: &Arc<Writer>, job: Job) {
        let mut queue = self.queue.lock();
        queue.jobs.push_back(job);
        if queue.running {
            drop(queue);
            self.wake.notify_one();
            return;
        }
        queue.running = true;
        let writer = self.clone();
        let started = std::thread::Builder::new().name("weft-disk".into()).spawn(move || writer.run());
        if let Err(error) = started {
            queue.running = false;
            let jobs = std::mem::take(&mut queue.jobs);
            drop(queue);
            for job in jobs {
                job.into_done()(Err(io::Error::new(error.kind(), format!("start a disk thread: {error}"))));
            }
        }
    }

    /// Lets the thread end once the queue is empty.
    pub(super) fn close(&self) {
        self.queue.lock().closed = true;
        self.wake.notify_one();
    }

    fn run(&self) {
        let mut direct = if self.is_log { Direct::of_log(self.len.load(Ordering::Acquire)) } else { Direct::default() };
        let mut queue = self.queue.lock();
        loop {
            while queue.jobs.is_empty() {
                if queue.closed || self.wake.wait_for(&mut queue, IDLE).timed_out() && queue.jobs.is_empty() {
                    queue.running = false;
                    return;
                }
            }
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < MAX_JOBS
                && bytes < MAX_BYTES
                && let Some(job) = queue.jobs.pop_front()
            {
                bytes += job.bytes();
                batch.push(job);
            }
            let mut dirty = queue.dirty;
            let mut failed = queue.failed.clone();
            drop(queue);
            let results = self.run_batch(&batch, &mut direct, &mut dirty, &mut failed);
            {
                // Update the state before the callbacks run, so that a retry from one of them sees the failure.
                let mut queue = self.queue.lock();
                queue.dirty = dirty;
                queue.failed = failed;
            }
            for (job, result) in batch.into_iter().zip(results) {
                job.into_done()(result);
            }
            queue = self.queue.lock();
        }
    }

    /// Runs the jobs in order, and flushes once if any of them requires it.
    fn run_batch(
        &self,
        jobs: &[Job],
        direct: &mut Direct,
        dirty: &mut bool,
        failed: &mut Option<Failed>,
    ) -> Vec<io::Result<()>> {
        if let Some(failed) = failed {
            return jobs.iter().map(|_| Err(failed.error())).collect();
        }
        let flush = jobs.iter().any(Job::wants_flush);
        let runs = runs_of(jobs);
        let one_write = runs.len() == 1 && jobs.iter().all(|job| matches!(job, Job::Write { .. }));
        // Fast path: one `RWF_DSYNC` write. Not for long runs, which may take several calls that would each flush.
        if flush && !*dirty && one_write && jobs.iter().map(Job::bytes).sum::<u64>() < MIN_DIRECT_BYTES {
            match self.write_run(jobs, direct, true) {
                Ok(()) => return jobs.iter().map(|_| Ok(())).collect(),
                // A full disk has not failed, and not every file system supports the flag. The whole run is written
                // again below, so a successful flush there covers all of it.
                Err(error) if super::is_full(error.kind()) || error.kind() == io::ErrorKind::Unsupported => {}
                Err(error) => {
                    let broken = Failed::new(&self.name, &error);
                    *failed = Some(broken.clone());
                    return jobs.iter().map(|_| Err(broken.error())).collect();
                }
            }
        }
        let mut results = Vec::with_capacity(jobs.len());
        for run in runs {
            let jobs = &jobs[run];
            let result = match jobs {
                [Job::Sync { .. }] => Ok(()),
                [Job::Punch { offset, len, .. }] => self.punch(*offset, *len),
                _ => self.write_run(jobs, direct, false),
            };
            *dirty |= !matches!(jobs, [Job::Sync { .. }]);
            results.extend(jobs.iter().map(|_| match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", self.name))),
            }));
        }
        // Failed jobs need no flush, and a failed flush would poison the file.
        if jobs.iter().zip(&results).any(|(job, result)| job.wants_flush() && result.is_ok()) {
            match self.file.sync_data() {
                Ok(()) => *dirty = false,
                Err(error) => {
                    let broken = Failed::new(&self.name, &error);
                    for (job, result) in jobs.iter().zip(&mut results) {
                        if job.wants_flush() && result.is_ok() {
                            *result = Err(broken.error());
                        }
                    }
                    *failed = Some(broken);
                }
            }
        }
        results
    }

    /// Writes adjacent jobs in one run, with direct I/O where suitable.
    fn write_run(&self, jobs: &[Job], direct: &mut Direct, durable: bool) -> io::Result<()> {
        let [Job::Write { offset, .. }, ..] = *jobs else { return Ok(()) };
        let len = jobs.iter().map(Job::bytes).sum();
        let parts = || jobs.iter().flat_map(Job::parts).filter(|part| !part.is_empty()).map(|part| &part[..]);
        if !(direct.suits(offset, len) && direct.write(&self.file, parts(), offset, durable)?) {
            sys::write_all(&self.file, &mut parts().map(IoSlice::new).collect::<Vec<_>>(), offset, durable)?;
        }
        self.len.fetch_max(offset + len, Ordering::AcqRel);
        Ok(())
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        let end = (offset + len).min(self.len.load(Ordering::Acquire));
        if end <= offset {
            return Ok(());
        }
        match sys::punch(&self.file, offset, end - offset) {
            // Not every file system can punch holes; zeroes read the same.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                let mut at = offset;
                while at < end {
                    let len = (end - at).min(ZEROES.len() as u64);
                    std::os::unix::fs::FileExt::write_all_at(&*self.file, &ZEROES[..len as usize], at)?;
                    at += len;
                }
                Ok(())
            }
            result => result,
        }
    }
}

/// Splits jobs into runs that one call can handle: adjacent writes, or any other job alone.
fn runs_of(jobs: &[Job]) -> Vec<std::ops::Range<usize>> {
    let mut runs: Vec<std::ops::Range<usize>> = Vec::new();
    let mut end = None;
    for (n, job) in jobs.iter().enumerate() {
        let next = match job {
            Job::Write { offset, .. } => Some((*offset, offset + job.bytes())),
            Job::Sync { .. } | Job::Punch { .. } => None,
        };
        match (runs.last_mut(), next) {
            (Some(run), Some((start, _))) if end == Some(start) => run.end = n + 1,
            _ => runs.push(n..n + 1),
        }
        end = next.map(|(_, end)| end);
    }
    runs
}
