//! `weft stream consume`. It reads the topic's files, and needs no gateway.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use weft_client::Client;
use weft_kafka::batch::Batch;
use weft_kafka::log::Reader;
use weft_kafka::records::{self, Record};
use weft_kafka::topic::{Topic, Topics};

use crate::failure::{Doing, Failure};
use crate::output;

const READ_BYTES: usize = 1 << 20;
const POLL: Duration = Duration::from_millis(200);
/// How often the topic's name is looked up again.
const ROUNDS_PER_CHECK: usize = 5;
/// Compaction may replace a segment while it is read.
const ATTEMPTS: usize = 5;

struct Position {
    partition: i32,
    reader: Reader,
    offset: i64,
}

/// The partitions of a topic that are read.
struct Positions {
    topic: Topic,
    only: Option<i32>,
    open: Vec<Position>,
}

pub(super) async fn run(
    client: &Client,
    topics: &Topics,
    name: &str,
    only: Option<i32>,
    from_beginning: bool,
    follow: bool,
    json: bool,
) -> Result<(), Failure> {
    let mut positions = Positions { topic: topics.open(name).await.doing("consume")?, only, open: Vec::new() };
    positions.open_others(from_beginning).await.doing("consume")?;
    if !from_beginning && output::stderr_is_terminal() {
        output::note("waiting for new records; --from-beginning prints the earlier ones");
    }

    for round in (0..ROUNDS_PER_CHECK).cycle() {
        for position in &mut positions.open {
            let doing = format!("read partition {}", position.partition);
            loop {
                let read = match position.read(&positions.topic).await {
                    // The refresh below fails too, and waits.
                    Err(error) if follow && error.reason().needs_new_credential() => None,
                    read => read.doing(&doing)?,
                };
                let Some(mut batches) = read else { break };

                while let Some(batch) = Batch::take(&mut batches).doing(&doing)? {
                    output::bytes(&position.lines(&batch, json).doing(&doing)?)?;
                }
            }
        }
        if !follow {
            break;
        }

        tokio::time::sleep(POLL).await;
        if positions.refresh().await.is_err() || round == 0 {
            match positions.follow_name(topics, from_beginning).await {
                Err(error) if error.reason().needs_new_credential() => client.wait_for_credential().await,
                followed => followed.doing(format!("follow topic {name}"))?,
            }
        }
    }
    Ok(())
}

impl Positions {
    async fn open_others(&mut self, from_beginning: bool) -> weft_kafka::Result<()> {
        let open: BTreeSet<i32> = self.open.iter().map(|position| position.partition).collect();
        let wanted = self.only.map_or(0..=self.topic.config.partitions - 1, |only| only..=only);
        for partition in wanted.filter(|partition| !open.contains(partition)) {
            let reader = self.topic.reader(partition).await?;
            self.open.extend(reader.map(|reader| Position::new(partition, reader, from_beginning)));
        }
        Ok(())
    }

    async fn refresh(&self) -> weft_kafka::Result<()> {
        for position in &self.open {
            position.reader.refresh().await?;
        }
        Ok(())
    }

    /// Notices new partitions, a rollback, and a new topic of the same name.
    async fn follow_name(&mut self, topics: &Topics, from_beginning: bool) -> weft_kafka::Result<()> {
        let now = topics.open_latest(&self.topic.name).await?;
        if now.continues(&self.topic) {
            self.topic = now;
            return self.refresh().await.and(self.open_others(true).await);
        }

        let is_same = now.is_same_as(&self.topic);
        let mut next = Positions { topic: now, only: self.only, open: Vec::new() };
        next.open_others(true).await?;

        let goes_on = is_same && !from_beginning;
        if goes_on {
            next.resume_from(self);
        }
        output::note(format!(
            "topic {} was {}: {}",
            self.topic.name,
            if is_same { "rolled back" } else { "replaced" },
            if goes_on { "going on with its new records" } else { "starting again" }
        ));
        *self = next;
        Ok(())
    }

    /// A rollback reuses no offset, but a log ends early until a writer has skipped the discarded ones.
    fn resume_from(&mut self, before: &Positions) {
        for position in &mut self.open {
            if let Some(earlier) = before.open.iter().find(|earlier| earlier.partition == position.partition) {
                position.offset = earlier.offset.min(position.reader.offsets().end);
            }
        }
    }
}

impl Position {
    fn new(partition: i32, reader: Reader, from_beginning: bool) -> Position {
        let offset = if from_beginning { reader.offsets().start } else { reader.offsets().end };
        Position { partition, reader, offset }
    }

    async fn read(&mut self, topic: &Topic) -> weft_kafka::Result<Option<Bytes>> {
        let mut attempts = 0..ATTEMPTS;
        loop {
            self.reader.drop_cache();
            let error = match self.reader.locate(self.offset, READ_BYTES).await {
                Ok(None) => return Ok(None),
                Ok(Some(slice)) => match slice.read().await {
                    Ok(batches) => return Ok(Some(batches)),
                    Err(error) => error,
                },
                Err(error) => error,
            };

            // The reader's files have ended with the session, as after an hour without a credential.
            if error.is_session_end()
                && let Some(reader) = topic.reader(self.partition).await?
            {
                self.reader = reader;
            }

            self.reader.refresh().await?;
            let start = self.reader.offsets().start;
            if self.offset >= start {
                attempts.next().ok_or(error)?;
                continue;
            }

            output::note(format!(
                "the offsets {} to {} of partition {} were deleted before they were read",
                self.offset,
                start - 1,
                self.partition
            ));
            self.offset = start;
        }
    }

    fn lines(&mut self, batch: &Batch, json: bool) -> weft_kafka::Result<Vec<u8>> {
        let mut lines = Vec::new();
        for record in records::decode(batch)? {
            match record? {
                record if record.offset < self.offset => continue,
                record if json => lines.extend(self.json(&record).to_string().into_bytes()),
                record => lines.extend_from_slice(&record.value.unwrap_or_default()),
            }
            lines.push(b'\n');
        }
        self.offset = batch.next_offset();
        Ok(lines)
    }

    fn json(&self, record: &Record) -> Value {
        let headers = record.headers().map(|(name, value)| json!([text(Some(&name)), text(value.as_ref())]));
        json!({
            "partition": self.partition,
            "offset": record.offset,
            "timestamp_ms": record.timestamp_ms,
            "key": text(record.key.as_ref()),
            "value": text(record.value.as_ref()),
            "headers": headers.collect::<Vec<_>>(),
        })
    }
}

/// A string or null, or `{"base64": ..}` for bytes that are not UTF-8.
fn text(bytes: Option<&Bytes>) -> Value {
    let encoded = |bytes: &Bytes| json!({ "base64": BASE64_STANDARD.encode(bytes) });
    bytes.map_or(Value::Null, |bytes| str::from_utf8(bytes).map_or_else(|_| encoded(bytes), Value::from))
}
