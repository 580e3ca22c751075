//! A producer for a process that runs for long.

use bytes::Bytes;
use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::{Connector, Cred};

use crate::error::{Error, Result};
use crate::topic::{Config, Topics};
use crate::{Code, Producer};

/// Appends to the first partition of the topic that has a name now, and creates that topic if it is missing.
///
/// It has a connection of its own, which it opens again after an error. Call [`Feed::close`] at the end.
pub struct Feed {
    connector: Connector,
    cred: Cred,
    streams: String,
    topic: String,
    open: Option<(Fs, Producer)>,
}

impl Feed {
    /// Checks that the user may write to the topic in the directory `streams`.
    pub async fn open(connector: Connector, cred: Cred, streams: &str, topic: &str) -> Result<Feed> {
        let mut feed = Feed { connector, cred, streams: streams.into(), topic: topic.into(), open: None };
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
            if let Some((_, producer)) = &self.open
                && !producer.is_current().await
            {
                self.close().await;
            }

            let open = match self.open.take() {
                Some(open) => open,
                None => self.connect().await?,
            };
            let sent = self.open.insert(open).1.send(values).await;
            if sent.is_err() {
                self.close().await;
            }
            sent.map(drop)
        })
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
            let created = topics.create(&self.topic, Config::new(1, None, None)).await;
            // Another process may have created it meanwhile.
            if created.is_err() && topics.open(&self.topic).await.is_err() {
                created?;
            }
        }
        Producer::new(topics, &self.topic, 0).await
    }
}
