//! An idempotent producer that needs only a connection to the cluster.
//!
//! A live gateway does not give up its lock, so batches go to it if there is one. Otherwise the producer takes the lock for
//! each batch itself.

mod link;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use weft_client::Refusal;
use weft_client::env::{Clock, SystemClock};

use self::link::Link;
use crate::Code;
use crate::api::admit;
use crate::batch::{Batch, Sequence};
use crate::dir::Dir;
use crate::error::{Error, Result, found};
use crate::log::Writer;
use crate::membership::{GATEWAYS, Member, Members};
use crate::records::{Pair, millis};
use crate::topic::{Topic, Topics, WRITE};

/// Long enough for one gateway to take over from another.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Appends to one partition. Call [`Producer::close`] at the end.
pub struct Producer {
    topics: Topics,
    topic: Topic,
    partition: i32,
    sequence: Sequence,
    link: Option<Link>,
    /// An access key and its secret, created to log in to a gateway.
    key: Option<(String, String)>,
}

impl Producer {
    /// Checks that the user may write. The client of `topics` opens no second session from now on.
    pub async fn new(topics: Topics, name: &str, partition: i32) -> Result<Producer> {
        topics.fs.client().forbid_new_sessions();
        let topic = topics.open(name).await?;
        topic.check_writable().and(topic.check_partition(partition))?;
        topics.check_access(name, WRITE).await?;
        let sequence = Sequence { producer: rand::random_range(0..i64::MAX), epoch: 0, first: 0 };
        Ok(Producer { topics, topic, partition, sequence, link: None, key: None })
    }

    /// Appends records without keys, once. Returns the offset of the first when they are durable.
    pub async fn send(&mut self, values: &[Bytes]) -> Result<i64> {
        self.send_pairs(&values.iter().map(|value| (None, Some(value.clone()))).collect::<Vec<_>>()).await
    }

    /// The topic, as it was when the producer was made.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// [`Producer::send`] with keys. Records that exceed `max.message.bytes` together go in several batches.
    pub async fn send_pairs(&mut self, pairs: &[Pair]) -> Result<i64> {
        let batch = Batch::of_pairs(pairs, millis(SystemClock.now()), Some(self.sequence))?;
        match admit(&self.topic, batch.bytes().clone()) {
            Err(error) if error.code() == Code::MessageTooLarge && pairs.len() > 1 => {
                let (front, back) = pairs.split_at(pairs.len() / 2);
                let offset = Box::pin(self.send_pairs(front)).await?;
                Box::pin(self.send_pairs(back)).await.map(|_| offset)
            }
            admitted => self.send_batch(admitted?).await,
        }
    }

    async fn send_batch(&mut self, batch: Batch) -> Result<i64> {
        let deadline = Instant::now() + SEND_TIMEOUT;
        loop {
            match self.attempt(&batch).await {
                Ok(offset) => {
                    self.sequence.first = self.sequence.first.wrapping_add(batch.count) & i32::MAX;
                    return Ok(offset);
                }
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(Error::Refused(Code::NotLeaderOrFollower | Code::RequestTimedOut, _)) => {}
                // The gateway may still have had a deleted topic of this name.
                Err(Error::Refused(Code::UnknownTopicOrPartition, _)) if self.is_current().await => {}
                Err(Error::Refused(code @ Code::KafkaStorageError, _)) => {
                    return Err(Error::new(code, "the topic's quota or the cluster's disks are full"));
                }
                Err(error) if matches!(error.refusal(), Some(Refusal::Locked { .. })) => {}
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Revokes the access key, if one was needed.
    pub async fn close(self) -> Result<()> {
        let Some((key, _)) = self.key else { return Ok(()) };
        match self.topics.fs.client().revoke_access_key(&key).await {
            Err(error) if error.refusal() != Some(&Refusal::NoEntry) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Whether the topic's name still leads to the topic that was opened.
    pub(crate) async fn is_current(&self) -> bool {
        self.topics.open_latest(&self.topic.name).await.is_ok_and(|now| now.identity() == self.topic.identity())
    }

    async fn attempt(&mut self, batch: &Batch) -> Result<i64> {
        let mut link = match self.link.take() {
            Some(link) => link,
            None => match self.leader().await? {
                Some(leader) => self.connect(&leader).await?,
                None => return self.append(batch).await,
            },
        };
        let offset = within(link.produce(&self.topic.name, self.partition, batch)).await??;
        self.link = Some(link);
        Ok(offset)
    }

    async fn leader(&self) -> Result<Option<Member>> {
        let path = format!("{}/{GATEWAYS}", self.topics.state_path().await?);
        let Some(dir) = found(Dir::open(&self.topics.fs, &path).await)? else { return Ok(None) };
        Ok(Members::read(&dir, None).await?.leader(&self.topic.name, self.partition).map(|(_, member)| member.clone()))
    }

    async fn connect(&mut self, leader: &Member) -> Result<Link> {
        let mut link = within(Link::connect(leader)).await?;
        let fs = &self.topics.fs;
        if !fs.client().is_authenticated() {
            return Ok(link);
        }

        if let Some((key, secret)) = &self.key {
            match within(link.log_in(key, secret)).await? {
                Ok(()) => return Ok(link),
                // The key has ended with the sign-in that made it.
                Err(_) if fs.client().federated_ids().is_some() => link = within(Link::connect(leader)).await?,
                Err(code) => return Err(code.into()),
            }
        }

        let (key, secret) = fs.client().create_access_key(fs.cred(), None).await?;
        let (key, secret) = self.key.insert((key.id, secret));
        within(link.log_in(key, secret)).await??;
        Ok(link)
    }

    async fn append(&self, batch: &Batch) -> Result<i64> {
        let mut writer = Writer::open(self.topic.make_partition(self.partition).await?).await?;
        let appended = async {
            if self.topic.settings.upkeep_interval_ms().is_some() {
                writer.keep_up(&self.topic.settings, SystemClock.now()).await?;
            }
            Result::<_>::Ok(writer.append(std::slice::from_ref(batch), &self.topic.config).await?[0]?)
        };

        let offset = appended.await;
        let closed = writer.close().await;
        offset.and_then(|offset| closed.map(|()| offset))
    }
}

async fn within<T>(call: impl Future<Output = std::io::Result<T>>) -> Result<T> {
    let result = timeout_at(Instant::now() + ATTEMPT_TIMEOUT, call).await.unwrap_or_else(|late| Err(late.into()));
    result.map_err(|error| {
        Error::new(Code::RequestTimedOut, format!("the partition's gateway cannot be reached: {error}"))
    })
}
