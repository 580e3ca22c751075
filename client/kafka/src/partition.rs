//! An open partition in a gateway. One task owns its [`Writer`], and commits all waiting batches together.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::Instant;
use weft_client::Refusal;
use weft_client::env::{Clock, SystemClock};

use crate::Code;
use crate::batch::Batch;
use crate::dir::Dir;
use crate::error::Result;
use crate::log::{Reader, Writer};
use crate::topic::{Config, Topic};

/// How long to wait for the previous leader to notice a change of members.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
const HAND_OVER_POLL: Duration = Duration::from_millis(100);
/// A commit takes no further batch beyond this size.
const GROUP_BYTES: usize = 8 << 20;
const RETENTION_INTERVAL_MS: std::ops::RangeInclusive<u64> = 1000..=60_000;

/// Dropping it releases the lock, after the waiting appends.
pub(crate) struct Partition {
    pub(crate) reader: Arc<Reader>,
    /// Changes with every append.
    pub(crate) grown: watch::Receiver<()>,
    role: Role,
}

enum Role {
    /// The queue is bounded by the gateway's budget for requests.
    Leader(mpsc::UnboundedSender<(Config, Option<Append>)>),
    /// In a mirror or a snapshot. Holds the [`Topic::read_only`] that the reader reflects.
    ReadOnly { shown: Mutex<u64>, _never_grown: watch::Sender<()> },
}

type Append = (Batch, oneshot::Sender<Result<i64>>);

/// Lets the tasks of partitions end their gateway's term, and the gateway wait for them.
#[derive(Clone)]
pub(crate) struct Supervisor(pub(crate) mpsc::Sender<crate::Error>);

impl Partition {
    /// With `has_moved`, the log may have been rolled back under running producers.
    pub(crate) async fn open(
        topic: Arc<Topic>,
        index: i32,
        supervisor: Supervisor,
        has_moved: bool,
    ) -> Result<Partition> {
        let (dir, (growing, grown)) = (topic.partition(index).await?, watch::channel(()));
        if let Some(shown) = topic.read_only {
            let role = Role::ReadOnly { shown: Mutex::new(shown), _never_grown: growing };
            return Ok(Partition { reader: Arc::new(Reader::open(dir).await?), grown, role });
        }
        let started = Instant::now();
        let (mut writer, (jobs, queue)) = (take_over(dir).await?, mpsc::unbounded_channel());
        if has_moved {
            writer.expect_gaps();
        }

        let (reader, name) = (writer.reader().clone(), topic.name.clone());
        tracing::debug!(topic = name, index, took = ?started.elapsed(), "leading a partition");
        tokio::spawn(async move {
            if let Err(error) = lead(&mut writer, queue, &growing).await {
                tracing::warn!(topic = name, index, %error, "giving up a partition");
            }
            if let Err(error) = writer.close().await {
                // One report is enough.
                let _ = supervisor.0.try_send(error);
            }
        });
        Ok(Partition { reader, grown, role: Role::Leader(jobs) })
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(&self.role, Role::Leader(jobs) if jobs.is_closed())
    }

    /// Shows the snapshot that a mirror has published meanwhile.
    pub(crate) async fn catch_up(&self, topic: &Topic) -> Result<()> {
        if let (Role::ReadOnly { shown, .. }, Some(now)) = (&self.role, topic.read_only) {
            let mut shown = shown.lock().await;
            if *shown != now {
                self.reader.refresh().await?;
                *shown = now;
            }
        }
        Ok(())
    }

    /// Queues a batch at once. The future gives its offset when it is durable.
    pub(crate) fn append(&self, config: &Config, batch: Batch) -> impl Future<Output = Result<i64>> + use<> {
        let (reply, result) = oneshot::channel();
        self.send(config, Some((batch, reply)));
        async { result.await.unwrap_or_else(|_| Err(Code::NotLeaderOrFollower.into())) }
    }

    /// Enforces retention soon, if that is due.
    pub(crate) fn maintain(&self, config: &Config) {
        self.send(config, None);
    }

    fn send(&self, config: &Config, append: Option<Append>) {
        if let Role::Leader(jobs) = &self.role {
            // A reply channel that is dropped tells its producer.
            let _ = jobs.send((config.clone(), append));
        }
    }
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

async fn lead(
    writer: &mut Writer,
    mut queue: mpsc::UnboundedReceiver<(Config, Option<Append>)>,
    growing: &watch::Sender<()>,
) -> Result<()> {
    let (mut retention_due, mut appended) = (Instant::now(), 0);
    while let Some((config, first)) = queue.recv().await {
        let (mut appends, mut bytes) = (Vec::from_iter(first), 0);
        while bytes < GROUP_BYTES
            && let Ok((_, next)) = queue.try_recv()
        {
            bytes += next.as_ref().map_or(0, |(batch, _)| batch.bytes().len());
            appends.extend(next);
        }
        let (batches, replies): (Vec<_>, Vec<_>) = appends.into_iter().unzip();
        if !batches.is_empty() {
            let offsets = writer.append(&batches, &config).await;
            growing.send_replace(());
            for (nth, reply) in replies.into_iter().enumerate() {
                // The producer may be gone.
                let _ = reply.send(offsets.as_ref().map_err(Clone::clone).and_then(|offsets| Ok(offsets[nth]?)));
            }
            offsets?;
            appended += batches.iter().map(|batch| batch.bytes().len() as u64).sum::<u64>();
        }
        if config.has_retention() && (Instant::now() >= retention_due || appended >= config.segment_bytes) {
            writer.enforce_retention(&config, SystemClock.now()).await?;
            let interval_ms = config.retention_ms.map_or(u64::MAX, |limit| limit / 10);
            let interval_ms = interval_ms.clamp(*RETENTION_INTERVAL_MS.start(), *RETENTION_INTERVAL_MS.end());
            (retention_due, appended) = (Instant::now() + Duration::from_millis(interval_ms), 0);
        }
    }
    Ok(())
}
