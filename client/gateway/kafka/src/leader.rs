//! The task that owns a partition's [`Writer`]. It commits all waiting batches together, and keeps up the segments.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_client::Timestamp;
use weft_client::env::{Clock, SystemClock};

use crate::Code;
use crate::batch::Batch;
use crate::error::Result;
use crate::log::{Change, Compactor, Reader, Writer};
use crate::metrics::METRICS;
use crate::pace::Pace;
use crate::settings::Settings;
use crate::topic::Topic;
use crate::upkeep::{self, Schedule};

/// A commit takes no further batch beyond this size.
const GROUP_BYTES: usize = 8 << 20;
const COMPACTION_RETRY: Duration = Duration::from_secs(15);

/// One partition is compacted at a time, which bounds the memory.
static COMPACTING: Semaphore = Semaphore::const_new(1);
/// The bytes appended to all partitions, which set the pace of compaction.
static APPENDED: AtomicU64 = AtomicU64::new(0);

/// A channel that is dropped tells its receiver that the partition has another leader.
pub(crate) type Answer<T> = oneshot::Sender<Result<T>>;

/// With the topic as its sender saw it.
pub(crate) type Queued = (Arc<Topic>, Job);

pub(crate) enum Job {
    Append(Batch, Answer<i64>),
    /// Delete the records before this offset.
    DeleteBefore(i64, Answer<i64>),
    /// A consumer is at this offset, past the end of the log.
    Reconcile(i64, Answer<()>),
    /// Retention and compaction, if they are due.
    KeepUp,
}

pub(crate) struct Leader {
    writer: Writer,
    index: i32,
    growing: watch::Sender<()>,
    compaction_memory: u64,
    /// At most one task, which ends with the leader.
    compaction: JoinSet<()>,
    /// The settings that `schedule` and `compaction` follow.
    settings: Option<Settings>,
    schedule: Schedule,
}

impl Leader {
    pub(crate) fn new(writer: Writer, index: i32, growing: watch::Sender<()>, compaction_memory: u64) -> Leader {
        Leader {
            writer,
            index,
            growing,
            compaction_memory,
            compaction: JoinSet::new(),
            settings: None,
            schedule: Schedule::default(),
        }
    }

    /// Returns when the queue is closed and empty.
    pub(crate) async fn lead(&mut self, mut queue: mpsc::UnboundedReceiver<Queued>) -> Result<()> {
        let (install, mut changes) = mpsc::channel::<(Change, Answer<()>)>(1);
        loop {
            tokio::select! {
                queued = queue.recv() => {
                    let Some((topic, job)) = queued else { return Ok(()) };
                    self.work(&topic, job, &mut queue).await?;
                    if let Some(settled) = self.keep_up(&topic).await? {
                        self.start_compaction(topic, settled, &install);
                    }
                }
                Some((change, answer)) = changes.recv() => {
                    let installed = self.writer.install(change).await;
                    self.answer(answer, installed)?;
                }
            }
        }
    }

    /// Releases the lock; see [`Writer::close`].
    pub(crate) async fn resign(mut self) -> Result<()> {
        self.compaction.abort_all();
        self.writer.close().await
    }

    /// Does a job, and those that wait behind it.
    async fn work(&mut self, topic: &Topic, first: Job, queue: &mut mpsc::UnboundedReceiver<Queued>) -> Result<()> {
        let mut appends = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(job) = next {
            match job {
                Job::Append(batch, answer) => {
                    bytes += batch.bytes().len();
                    appends.push((batch, answer));
                }
                Job::DeleteBefore(offset, answer) => {
                    let start = self.writer.delete_before(offset).await;
                    self.answer(answer, start)?;
                }
                Job::Reconcile(position, answer) => {
                    self.writer.follow_swaps(topic, self.index, Some(position)).await?;
                    self.answer(answer, Ok(()))?;
                }
                Job::KeepUp => {}
            }
            next = if bytes < GROUP_BYTES { queue.try_recv().ok().map(|(_, job)| job) } else { None };
        }

        if appends.is_empty() {
            return Ok(());
        }

        let (batches, answers): (Vec<_>, Vec<_>) = appends.into_iter().unzip();
        let offsets = self.writer.append(&batches, &topic.config).await;
        self.growing.send_replace(());
        for (nth, answer) in answers.into_iter().enumerate() {
            // The producer may be gone.
            let _ = answer.send(offsets.as_ref().map_err(Clone::clone).and_then(|offsets| Ok(offsets[nth]?)));
        }

        self.schedule.count_append(bytes);
        APPENDED.fetch_add(bytes as u64, Ordering::Relaxed);
        offsets.map(drop)
    }

    /// Passes a result on, and fails if it has left the writer in doubt.
    fn answer<T: Clone>(&self, answer: Answer<T>, result: Result<T>) -> Result<()> {
        // Its receiver may be gone.
        let _ = answer.send(result.clone());
        if self.writer.is_in_doubt() { result.map(drop) } else { Ok(()) }
    }

    /// Returns the settled time, if upkeep was due and is done.
    async fn keep_up(&mut self, topic: &Topic) -> Result<Option<Timestamp>> {
        if self.settings.as_ref() != Some(&topic.settings) {
            self.compaction.abort_all();
            self.settings = Some(topic.settings.clone());
            self.schedule = Schedule::default();
        }
        if !self.schedule.take_turn(&topic.settings, Instant::now()) {
            return Ok(None);
        }

        let now = match upkeep::read_time(topic.dir.volume.client()).await {
            Ok(now) => now,
            Err(error) => {
                tracing::warn!(topic = topic.name, %error, "retention and compaction wait for the cluster's time");
                return Ok(None);
            }
        };
        self.writer.keep_up_at(&topic.settings, now).await?;
        Ok(Some(now.settled))
    }

    fn start_compaction(
        &mut self,
        topic: Arc<Topic>,
        settled: Timestamp,
        install: &mpsc::Sender<(Change, Answer<()>)>,
    ) {
        while self.compaction.try_join_next().is_some() {}
        if topic.settings.is_compacted() && self.compaction.is_empty() {
            let reader = self.writer.reader().clone();
            self.compaction.spawn(compact(topic, self.index, reader, self.compaction_memory, settled, install.clone()));
        }
    }
}

fn compact(
    topic: Arc<Topic>,
    index: i32,
    reader: Arc<Reader>,
    memory_bytes: u64,
    settled: Timestamp,
    leader: mpsc::Sender<(Change, Answer<()>)>,
) -> BoxFuture<'static, ()> {
    let install = move |change: Change| {
        let leader = leader.clone();
        let installed = async move {
            let (answer, result) = oneshot::channel();
            leader.send((change, answer)).await.map_err(|_| Code::NotLeaderOrFollower)?;
            result.await.map_err(|_| Code::NotLeaderOrFollower)?
        };
        installed.boxed()
    };

    Box::pin(async move {
        let turn = COMPACTING.acquire().await;
        let started = Instant::now();
        let now = || SystemClock.now();
        let pace = Pace::new(&APPENDED);
        let compactor = Compactor::new(&reader, &topic.settings, memory_bytes, &now, &install);
        let compacted = compactor.settled_at(settled).paced(&pace).run().await;
        drop(turn);

        match compacted {
            Ok(false) => {}
            Ok(true) => {
                METRICS.compactions.inc();
                tracing::debug!(topic = topic.name, index, took = ?started.elapsed(), "compacted a partition");
            }
            Err(error) => {
                METRICS.compaction_failures.inc();
                tracing::warn!(topic = topic.name, index, %error, "failed to compact a partition");
                tokio::time::sleep(COMPACTION_RETRY).await;
            }
        }
    })
}
