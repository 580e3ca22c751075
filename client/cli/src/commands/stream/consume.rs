//! `weft stream consume`. It reads the topic's files, and needs no gateway.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use weft_kafka::batch::Batch;
use weft_kafka::log::Reader;
use weft_kafka::records::{self, Record};
use weft_kafka::topic::{Topic, Topics};

use crate::failure::{Doing, Failure};
use crate::output;

const READ_BYTES: usize = 1 << 20;
const POLL: Duration = Duration::from_millis(200);
/// Compaction may replace a segment while it is read.
const ATTEMPTS: usize = 5;

struct Position {
    partition: i32,
    reader: Reader,
    offset: i64,
}

pub(super) async fn run(
    topics: &Topics,
    mut topic: Topic,
    only: Option<i32>,
    from_beginning: bool,
    follow: bool,
    json: bool,
) -> Result<(), Failure> {
    let mut positions = Vec::new();
    let mut unused = Vec::new();
    for partition in only.map_or(0..=topic.config.partitions - 1, |only| only..=only) {
        match topic.reader(partition).await.doing("consume")? {
            Some(reader) => positions.push(Position::new(partition, reader, from_beginning)),
            None => unused.push(partition),
        }
    }
    if !from_beginning && output::stderr_is_terminal() {
        output::note("waiting for new records; --from-beginning prints the earlier ones");
    }
    loop {
        for position in &mut positions {
            let doing = format!("read partition {}", position.partition);
            while let Some(mut batches) = position.read().await.doing(&doing)? {
                while let Some(batch) = Batch::take(&mut batches).doing(&doing)? {
                    output::bytes(&position.lines(&batch, json).doing(&doing)?)?;
                }
            }
        }
        if !follow {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
        for position in &positions {
            position.reader.refresh().await.doing(format!("follow topic {}", topic.name))?;
        }

        // Partitions may be added meanwhile.
        if only.is_none() {
            let now = topics.open(&topic.name).await.doing(format!("follow topic {}", topic.name))?;
            unused.extend(topic.config.partitions..now.config.partitions);
            topic = now;
        }
        for partition in std::mem::take(&mut unused) {
            match topic.reader(partition).await {
                Ok(Some(reader)) => positions.push(Position::new(partition, reader, true)),
                _ => unused.push(partition),
            }
        }
    }
}

impl Position {
    fn new(partition: i32, reader: Reader, from_beginning: bool) -> Position {
        let offset = if from_beginning { reader.offsets().start } else { reader.offsets().end };
        Position { partition, reader, offset }
    }

    async fn read(&mut self) -> weft_kafka::Result<Option<Bytes>> {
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
            self.reader.refresh().await?;
            let start = self.reader.offsets().start;
            if self.offset >= start {
                attempts.next().ok_or(error)?;
                continue;
            }
            output::note(format!(
                "retention deleted the offsets {} to {} of partition {}",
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
