//! An open partition in a gateway, and the way to its [`Leader`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::Instant;
use weft_client::Refusal;

use crate::Code;
use crate::batch::Batch;
use crate::dir::Dir;
use crate::error::Result;
use crate::leader::{Answer, Job, Leader, Queued};
use crate::log::{Reader, Writer};
use crate::topic::Topic;

/// How long to wait for the previous leader to notice a change of members.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
const HAND_OVER_POLL: Duration = Duration::from_millis(100);

/// Dropping it releases the lock, after the waiting appends.
pub(crate) struct Partition {
    pub(crate) reader: Arc<Reader>,
    /// Changes with every append.
    pub(crate) grown: watch::Receiver<()>,
    role: Role,
}

enum Role {
    /// The queue is bounded by the gateway's budget for requests.
    Leader(mpsc::UnboundedSender<Queued>),
    /// In a mirror or a snapshot. Holds the [`Topic::read_only`] that the reader reflects.
    ReadOnly { shown: Mutex<u64>, _never_grown: watch::Sender<()> },
}

/// Lets the tasks of partitions end their gateway's term, and the gateway wait for them.
#[derive(Clone)]
pub(crate) struct Supervisor {
    pub(crate) failures: mpsc::Sender<crate::Error>,
    pub(crate) compaction_memory: u64,
}

impl Partition {
    pub(crate) async fn open(topic: Arc<Topic>, index: i32, supervisor: Supervisor) -> Result<Partition> {
        let (growing, grown) = watch::channel(());
        if let Some(shown) = topic.read_only {
            let role = Role::ReadOnly { shown: Mutex::new(shown), _never_grown: growing };
            return Ok(Partition { reader: Arc::new(Reader::open(topic.partition(index).await?).await?), grown, role });
        }

        let started = Instant::now();
        let mut writer = take_over(topic.make_partition(index).await?).await?;
        if let Err(error) = writer.follow_swaps(&topic, index, None).await {
            if let Err(error) = writer.close().await {
                // One report is enough.
                let _ = supervisor.failures.try_send(error);
            }
            return Err(error);
        }
        tracing::debug!(topic = topic.name, index, took = ?started.elapsed(), "leading a partition");

        let reader = writer.reader().clone();
        let (jobs, queue) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut leader = Leader::new(writer, index, growing, supervisor.compaction_memory);
            if let Err(error) = leader.lead(queue).await {
                tracing::warn!(topic = topic.name, index, %error, "giving up a partition");
            }
            if let Err(error) = leader.resign().await {
                // One report is enough.
                let _ = supervisor.failures.try_send(error);
            }
        });

        Ok(Partition { reader, grown, role: Role::Leader(jobs) })
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(&self.role, Role::Leader(jobs) if jobs.is_closed())
    }

    /// Shows the snapshot that a mirror has published meanwhile.
    pub(crate) async fn catch_up(&self, topic: &Topic) -> Result<()> {
        if let Role::ReadOnly { shown, .. } = &self.role
            && let Some(now) = topic.read_only
        {
            let mut shown = shown.lock().await;
            if *shown != now {
                self.reader.refresh().await?;
                *shown = now;
            }
        }
        Ok(())
    }

    /// Queues a batch at once. The future gives its offset when it is durable.
    pub(crate) fn append(&self, topic: Arc<Topic>, batch: Batch) -> impl Future<Output = Result<i64>> + use<> {
        let (answer, result) = channel();
        self.send(topic, Job::Append(batch, answer));
        result
    }

    /// Returns the first offset that is kept.
    pub(crate) async fn delete_before(&self, topic: Arc<Topic>, offset: i64) -> Result<i64> {
        let (answer, result) = channel();
        self.send(topic, Job::DeleteBefore(offset, answer));
        result.await
    }

    /// Skips past a consumer's position, if the partition may have given out that offset elsewhere.
    pub(crate) async fn reconcile(&self, topic: Arc<Topic>, position: i64) -> Result<()> {
        if matches!(self.role, Role::ReadOnly { .. }) {
            return Ok(());
        }
        let (answer, result) = channel();
        self.send(topic, Job::Reconcile(position, answer));
        result.await
    }

    /// Enforces retention and compacts soon, if that is due.
    pub(crate) fn maintain(&self, topic: Arc<Topic>) {
        self.send(topic, Job::KeepUp);
    }

    fn send(&self, topic: Arc<Topic>, job: Job) {
        if let Role::Leader(jobs) = &self.role {
            // A job that is dropped tells its sender.
            let _ = jobs.send((topic, job));
        }
    }
}

fn channel<T>() -> (Answer<T>, impl Future<Output = Result<T>>) {
    let (answer, result) = oneshot::channel();
    (answer, async { result.await.unwrap_or_else(|_| Err(Code::NotLeaderOrFollower.into())) })
}

/// [`Writer::open`], with a short wait for the lock.
pub(crate) async fn take_over(dir: Dir) -> Result<Writer> {
    let deadline = Instant::now() + HAND_OVER_TIMEOUT;
    loop {
        match Writer::open(dir.clone()).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::Locked { .. })) && Instant::now() < deadline => {
                tokio::time::sleep(HAND_OVER_POLL).await;
            }
            opened => return opened,
        }
    }
}
