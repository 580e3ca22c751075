//! An idempotent producer that needs only a connection to the cluster.
//!
//! A live gateway does not give up its lock, so batches go to it if there is one. Otherwise the producer takes the lock for
//! each batch itself.

pub(crate) mod key;
pub(crate) mod link;
mod partitioner;
mod resume;
mod sequences;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use weft_client::Refusal;
use weft_client::env::{Clock, SystemClock};

use self::key::TemporaryKey;
use self::link::Link;
use self::sequences::Sequences;
use crate::Code;
use crate::api::admit;
use crate::batch::Batch;
use crate::dir::Dir;
use crate::error::{Error, Result, found};
use crate::log::{Now, Writer};
use crate::membership::{GATEWAYS, Member, Members};
use crate::records::{Pair, millis};
use crate::topic::{Topic, Topics, WRITE};
use crate::upkeep::{self, Schedule};

/// Long enough for one gateway to take over from another.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Appends to one partition, or to the partition of each key. Call [`Producer::close`] at the end.
pub struct Producer {
    topics: Topics,
    topic: Topic,
    /// `None` if the keys choose it.
    partition: Option<i32>,
    sequences: Sequences,
    /// Of the partitions that it appends to without a gateway.
    schedules: HashMap<i32, Schedule>,
    routes: Routes,
    key: Option<TemporaryKey>,
    /// See [`Producer::resuming`].
    resumes: bool,
    /// Whether the client of `topics` is this producer's own, in place of the caller's.
    has_reconnected: bool,
}

/// The ways to the partitions. After any failure all are dropped, since a change of gateways moves many partitions.
#[derive(Default)]
struct Routes {
    /// By partition.
    leaders: HashMap<i32, Member>,
    /// By broker id.
    links: HashMap<i32, Link>,
}

impl Producer {
    /// Checks that the user may write. The client of `topics` opens no second session from now on.
    pub async fn new(topics: Topics, name: &str, partition: i32) -> Result<Producer> {
        Producer::open(topics, name, Some(partition)).await
    }

    /// As [`Producer::new`], but a record goes to the partition that Kafka's Java client gives its key: the murmur2
    /// hash without its sign bit, modulo the number of partitions. One without a key goes to partition 0.
    pub async fn by_key(topics: Topics, name: &str) -> Result<Producer> {
        Producer::open(topics, name, None).await
    }

    async fn open(topics: Topics, name: &str, partition: Option<i32>) -> Result<Producer> {
        topics.fs.client().forbid_new_sessions();
        let topic = topics.open(name).await?;
        topic.check_writable().and(topic.check_partition(partition.unwrap_or(0)))?;
        topics.check_access(name, WRITE).await?;

        Ok(Producer {
            topics,
            topic,
            partition,
            sequences: Sequences::new(),
            schedules: HashMap::new(),
            routes: Routes::default(),
            key: None,
            resumes: false,
            has_reconnected: false,
        })
    }

    /// Appends records without keys, once. Returns the offset of the first when they are durable.
    pub async fn send(&mut self, values: &[Bytes]) -> Result<i64> {
        self.send_pairs(&values.iter().map(|value| (None, Some(value.clone()))).collect::<Vec<_>>()).await
    }

    /// The topic, as it was when the producer was made or last followed a rollback.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// [`Producer::send`] with keys. Records of different partitions go in several batches, as do those that exceed
    /// `max.message.bytes` together. After an error, some of the batches may be stored.
    pub async fn send_pairs(&mut self, pairs: &[Pair]) -> Result<i64> {
        if let Some(partition) = self.partition {
            return self.send_to(partition, pairs).await;
        }

        let (first_key, _) = pairs.first().ok_or_else(|| Error::new(Code::InvalidRecord, "there are no records"))?;
        // Producers agree on a key's partition only if they all notice added ones.
        let partitions = loop {
            let opened = self.topics.open(&self.topic.name).await;
            match opened {
                Err(error) if self.resumes_after(&error) => self.resume(error).await?,
                opened => break opened?.config.partitions,
            }
        };

        let mut offsets = HashMap::new();
        for (partition, share) in partitioner::split(pairs, partitions) {
            let offset = self.send_to(partition, &share).await?;
            offsets.insert(partition, offset);
        }
        Ok(offsets[&partitioner::partition_of(first_key.as_deref(), partitions)])
    }

    async fn send_to(&mut self, partition: i32, pairs: &[Pair]) -> Result<i64> {
        let sequence = self.sequences.next(partition, pairs);
        let batch = Batch::of_pairs(pairs, millis(SystemClock.now()), Some(sequence))?;

        match admit(&self.topic, batch.bytes().clone()) {
            Err(error) if error.code() == Code::MessageTooLarge && pairs.len() > 1 => {
                let (front, back) = pairs.split_at(pairs.len() / 2);
                let offset = Box::pin(self.send_to(partition, front)).await?;
                Box::pin(self.send_to(partition, back)).await.map(|_| offset)
            }
            admitted => {
                let batch = admitted?;
                self.sequences.begin(partition, pairs);
                let offset = self.send_batch(partition, &batch).await?;
                self.sequences.confirm(partition, batch.count);
                Ok(offset)
            }
        }
    }

    async fn send_batch(&mut self, partition: i32, batch: &Batch) -> Result<i64> {
        let mut deadline = Instant::now() + SEND_TIMEOUT;
        let mut warn_at = Some(Instant::now() + ATTEMPT_TIMEOUT);
        loop {
            let result = self.attempt(partition, batch).await;
            if let Err(error) = &result
                && warn_at.take_if(|at| *at <= Instant::now()).is_some()
            {
                tracing::warn!(%error, "partition {partition} of {} has not accepted a batch yet", self.topic.name);
            }

            match result {
                Ok(offset) => return Ok(offset),
                Err(error) if self.resumes_after(&error) => {
                    self.resume(error).await?;
                    deadline = Instant::now() + SEND_TIMEOUT;
                }
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(error) if self.may_precede_expiry(&error) => {}
                Err(Error::Refused(Code::NotLeaderOrFollower | Code::RequestTimedOut, _)) => {}
                // The gateway may still have had a deleted topic of this name.
                Err(Error::Refused(Code::UnknownTopicOrPartition, _)) if self.is_current().await => {}
                Err(Error::Refused(Code::KafkaStorageError, _)) => return Err(Box::pin(self.storage_error()).await),
                Err(error) if error.is_replaced() || matches!(error.refusal(), Some(Refusal::Locked { .. })) => {}
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// A partition whose segments are being deleted has the same code as a full one.
    async fn storage_error(&self) -> Error {
        let name = &self.topic.name;
        match self.topics.open_latest(name).await {
            Ok(now) if now.is_same_as(&self.topic) => {
                Error::new(Code::KafkaStorageError, "the topic's quota or the cluster's disks are full")
            }
            Err(error) if error.code() != Code::UnknownTopicOrPartition => error,
            _ => Error::new(Code::UnknownTopicOrPartition, format!("topic {name} has been deleted")),
        }
    }

    /// Revokes the access key, if one was needed.
    pub async fn close(self) -> Result<()> {
        let revoked = match &self.key {
            Some(key) => key.revoke(&self.topics.fs).await,
            None => Ok(()),
        };
        revoked.and(self.close_own_client().await)
    }

    /// Whether the topic's name still leads to the topic that was opened.
    pub(crate) async fn is_current(&self) -> bool {
        self.topics.open_latest(&self.topic.name).await.is_ok_and(|now| now.identity() == self.topic.identity())
    }

    async fn attempt(&mut self, partition: i32, batch: &Batch) -> Result<i64> {
        let mut routes = std::mem::take(&mut self.routes);
        let leader: &Member = match routes.leaders.entry(partition) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => match self.leader(partition).await? {
                Some(leader) => unknown.insert(leader),
                None => return self.append(partition, batch).await,
            },
        };

        let link = match routes.links.entry(leader.id()) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(missing) => missing.insert(self.connect(leader).await?),
        };

        let offset = within(link.produce(&self.topic.name, partition, batch)).await??;
        self.routes = routes;
        Ok(offset)
    }

    async fn leader(&self, partition: i32) -> Result<Option<Member>> {
        let path = format!("{}/{GATEWAYS}", self.topics.state_path().await?);
        let find = async {
            let Some(dir) = found(Dir::open(&self.topics.fs, &path).await)? else { return Ok(None) };
            Ok(Members::read(&dir, None).await?.leader(&self.topic.name, partition).map(|(_, member)| member.clone()))
        };

        find.await.map_err(|error: Error| match error.code() {
            Code::TopicAuthorizationFailed => {
                let remedy = format!("use a Kafka client, or ask an administrator to `weft share {path}` with you");
                Error::new(error.code(), format!("you may not read the list of gateways: {remedy}"))
            }
            _ => error,
        })
    }

    async fn connect(&mut self, leader: &Member) -> Result<Link> {
        let mut link = within(Link::connect(leader)).await?;
        let fs = &self.topics.fs;
        if !fs.client().is_authenticated() {
            return Ok(link);
        }

        if let Some(key) = &self.key {
            let Err(refusal) = within(link.log_in(&key.id, &key.secret)).await? else { return Ok(link) };
            if !key.needs_renewal(refusal, SystemClock.now().secs) {
                return Err(key.refused(refusal));
            }
            // A gateway closes the connection after a refusal.
            link = within(Link::connect(leader)).await?;
        }

        let key = self.key.insert(TemporaryKey::create(fs).await?);
        within(link.log_in(&key.id, &key.secret)).await?.map_err(|refusal| key.refused(refusal))?;
        Ok(link)
    }

    async fn append(&mut self, partition: i32, batch: &Batch) -> Result<i64> {
        if self.topic.dir.volume.is_replaced() {
            let topic = self.topics.open(&self.topic.name).await?;
            topic.check_writable().and(topic.check_partition(partition))?;
            self.topic = topic;
        }

        let mut writer = Writer::open(self.topic.make_partition(partition).await?).await?;

        let schedule = self.schedules.entry(partition).or_default();
        let is_upkeep_due = schedule.take_turn(&self.topic.settings, Instant::now());
        schedule.count_append(batch.bytes().len());

        let appended = async {
            writer.follow_swaps(&self.topic, partition, None).await?;
            if is_upkeep_due {
                self.keep_up(&mut writer).await?;
            }
            Result::<_>::Ok(writer.append(std::slice::from_ref(batch), &self.topic.config).await?[0]?)
        };

        let offset = appended.await;
        let closed = writer.close().await;
        offset.and_then(|offset| closed.map(|()| offset))
    }

    /// The settings that it started with and its own clock only tell it whether to ask for the present ones.
    async fn keep_up(&self, writer: &mut Writer) -> Result<()> {
        if !writer.needs_upkeep(&self.topic.settings, SystemClock.now()).await? {
            return Ok(());
        }

        match self.present().await {
            Ok((topic, now)) if topic.continues(&self.topic) => writer.keep_up_at(&topic.settings, now).await,
            Ok(_) => Ok(()),
            Err(error) => {
                tracing::warn!(topic = self.topic.name, %error, "retention waits for the settings and the time");
                Ok(())
            }
        }
    }

    async fn present(&self) -> Result<(Topic, Now)> {
        let topic = self.topics.open(&self.topic.name).await?;
        let now = upkeep::read_time(self.topics.fs.client()).await?;
        Ok((topic, now))
    }
}

async fn within<T>(call: impl Future<Output = std::io::Result<T>>) -> Result<T> {
    let result = timeout_at(Instant::now() + ATTEMPT_TIMEOUT, call).await.unwrap_or_else(|late| Err(late.into()));
    result.map_err(|error| {
        Error::new(Code::RequestTimedOut, format!("the partition's gateway cannot be reached: {error}"))
    })
}
