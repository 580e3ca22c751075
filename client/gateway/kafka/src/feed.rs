//! A producer for a process that runs for long.

use bytes::Bytes;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use weft_client::fs::Fs;
use weft_client::inheritance::Inherited;
use weft_client::{Connector, Cred, Expect, Refusal};

use crate::api::RIGHTS_TTL;
use crate::dir::Dir;
use crate::error::{Error, Result};
use crate::topic::{Topic, Topics};
use crate::{Code, Producer};

/// Names the versions whose answers a topic has. The search for derived data reads it.
const SERVED: &str = "weft-served.json";

/// Appends to the first partition of the topic that has a name now, and creates that topic if it is missing.
///
/// It has a connection of its own, which it opens again after an error. Call [`Feed::close`] at the end.
pub struct Feed {
    connector: Connector,
    cred: Cred,
    streams: String,
    topic: String,
    open: Option<(Fs, Producer)>,
    policies: Vec<Inherited>,
    /// Whether the topic of `open` has them.
    has_inherited: bool,
    /// `None` unless it is an endpoint's log.
    origins: Option<Vec<Value>>,
    /// Whether the topic of `open` names them.
    has_recorded: bool,
}

impl Feed {
    /// Checks that the user may write to the topic in the directory `streams`.
    pub async fn open(connector: Connector, cred: Cred, streams: &str, topic: &str) -> Result<Feed> {
        let mut feed = Feed {
            connector,
            cred,
            streams: streams.into(),
            topic: topic.into(),
            open: None,
            policies: Vec::new(),
            has_inherited: false,
            origins: None,
            has_recorded: false,
        };
        feed.open = match feed.connect().await {
            // The topic is created once there is room.
            Err(error) if error.code() == Code::KafkaStorageError => None,
            open => Some(open?),
        };
        Ok(feed)
    }

    /// Returns when the records are durable. After an error they may or may not be stored.
    pub fn send<'a>(&'a mut self, values: &'a [Bytes]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let sent = async { self.prepare().await?.send(values).await }.await;
            if sent.is_err() {
                self.close().await;
            }
            sent.map(drop)
        })
    }

    /// Lets the topic inherit strict policies, and also any later topic of its name. Even after an error, nothing more
    /// is sent to a topic that lacks them.
    pub fn inherit<'a>(&'a mut self, policies: &'a [Inherited]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.policies == policies {
                return Ok(());
            }

            self.policies = policies.to_vec();
            self.has_inherited = false;
            match self.prepare().await {
                Err(error) if error.code() == Code::KafkaStorageError => Ok(()),
                prepared => prepared.map(drop),
            }
        })
    }

    /// Sets the resolved origins of the records. Nothing more is sent to a topic before it names them.
    pub fn set_origins(&mut self, origins: &[Value]) {
        if self.origins.as_deref() != Some(origins) {
            self.origins = Some(origins.to_vec());
            self.has_recorded = false;
        }
    }

    /// The producer for the topic that has the name now, once that has the policies.
    async fn prepare(&mut self) -> Result<&mut Producer> {
        if let Some((_, producer)) = &self.open
            && !producer.is_current().await
        {
            self.close().await;
        }

        self.has_inherited &= self.open.is_some();
        self.has_recorded &= self.open.is_some();
        let open = match self.open.take() {
            Some(open) => open,
            None => self.connect().await?,
        };

        let (fs, producer) = self.open.insert(open);
        // Each time, since a policy may have been lifted or detached.
        if !self.policies.is_empty() {
            Box::pin(restrict(&producer.topic().dir, &self.policies, !self.has_inherited)).await?;
            self.has_inherited = true;
        }
        if !self.has_recorded
            && fs.client().is_authenticated()
            && let Some(origins) = &self.origins
        {
            Box::pin(record(producer.topic(), origins)).await?;
            self.has_recorded = true;
        }
        Ok(producer)
    }

    /// Ends the connection.
    pub fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some((fs, producer)) = self.open.take() else { return };
            if let Err(error) = producer.close().await {
                tracing::warn!(%error, "a temporary access key was not revoked");
            }
            // A session that is not ended expires.
            let _ = fs.client().close().await;
        })
    }

    fn connect(&self) -> BoxFuture<'_, Result<(Fs, Producer)>> {
        Box::pin(async move {
            let connected = self.connector.clone().connect().await;
            let client =
                connected.map_err(|error| weft_client::Error::Local { what: "connect", why: error.to_string() })?;
            let fs = Fs::new(client, self.cred.clone());

            match self.producer(Topics::new(fs.clone(), &self.streams)).await {
                Ok(producer) => Ok((fs, producer)),
                Err(error) => {
                    let _ = fs.client().close().await;
                    Err(error)
                }
            }
        })
    }

    async fn producer(&self, topics: Topics) -> Result<Producer> {
        if let Err(Error::Refused(Code::UnknownTopicOrPartition, _)) = topics.open(&self.topic).await {
            let created = topics.create_on_first_use(&self.topic).await;
            // Another process may have created it meanwhile.
            if created.is_err() && topics.open(&self.topic).await.is_err() {
                created?;
            }
        }
        Producer::new(topics, &self.topic, 0).await
    }
}

/// Fails unless all the policies govern the topic afterwards. An attached one can be detached, so the first call lets
/// the topic inherit that too, where it can.
async fn restrict(dir: &Dir, policies: &[Inherited], is_first: bool) -> Result<()> {
    let present = dir.volume.governing(&dir.cred, &[dir.ino()]).await?.pop().flatten().unwrap_or_default();
    let (mut attached, missing): (Vec<_>, Vec<_>) =
        policies.iter().cloned().partition(|each| present.strict.contains(&each.policy));
    if !missing.is_empty() {
        dir.volume.inherit(&dir.cred, dir.ino(), missing).await?;
        // Gateways trust the rights of a connected consumer for this long.
        tokio::time::sleep(RIGHTS_TTL).await;
    }

    attached.retain(|each| present.inherited.iter().all(|known| known.policy != each.policy));
    if !is_first || attached.is_empty() {
        return Ok(());
    }
    match dir.volume.inherit(&dir.cred, dir.ino(), attached).await {
        Err(error) if matches!(error.refusal(), Some(Refusal::Denied | Refusal::Invalid { .. })) => {
            tracing::warn!(%error, "the log topic is closed only while its policy stays attached");
            Ok(())
        }
        inherited => Ok(inherited?),
    }
}

/// Adds to the origins in [`SERVED`], which several endpoints may share.
async fn record(topic: &Topic, origins: &[Value]) -> Result<()> {
    let dir = &topic.dir;
    let invalid = |why: String| Error::new(Code::InvalidConfig, format!("the topic's {SERVED} is invalid: {why}"));
    loop {
        let mut expect = Expect::Absent;
        let mut document = json!({ "format": 1, "is_log": true, "resolved": { "origins": [] } });
        if let Some((revision, stored)) = dir.read(SERVED).await? {
            expect = Expect::Entry(revision);
            document = serde_json::from_slice(&stored).map_err(|error| invalid(error.to_string()))?;
        } else if topic.reader(0).await?.is_some_and(|reader| reader.offsets().end > 0) {
            // Weft 0.2.1 may have logged any version here, so the topic is an orphan.
            document["resolved"]["origins"] = json!([{ "path": "(the source of its first records)", "partial": true }]);
        }

        let known = document.pointer_mut("/resolved/origins").and_then(Value::as_array_mut);
        let known = known.ok_or_else(|| invalid("it has no origins".into()))?;
        let new: Vec<Value> = origins.iter().filter(|origin| !known.contains(origin)).cloned().collect();
        if new.is_empty() && !matches!(expect, Expect::Absent) {
            return Ok(());
        }
        known.extend(new);

        match dir.write_json(SERVED, expect, &document).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::Changed | Refusal::Exists { .. })) => {}
            written => return written.map(drop),
        }
    }
}
