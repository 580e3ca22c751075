//! Produce and InitProducerId.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use kafka_protocol::messages::produce_request::PartitionProduceData;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse};
use tokio::sync::Semaphore;
use weft_client::env::{Clock, SystemClock};

use super::{Context, NO_TRANSACTIONS, Reply, code_of, message_of};
use crate::Code;
use crate::batch::{Batch, Sequence};
use crate::error::{Error, Result};
use crate::metrics::METRICS;
use crate::records::millis;
use crate::topic::{Topic, WRITE, check_name};

/// Batches that are being decompressed or compressed, each on a thread of its own and with a buffer of its own.
static CODERS: Semaphore = Semaphore::const_new(2);

/// The last batch that a connection has sent to each partition, unless it is known to be stored. Pure.
///
/// A partition takes any sequence number from a producer that it does not know. This keeps it from taking the second
/// batch of a new producer after the first has failed.
#[derive(Default)]
pub(crate) struct Unconfirmed(HashMap<(String, i32), Sequence>);

impl Unconfirmed {
    const MAX_PARTITIONS: usize = 10_000;

    /// Returns whether an earlier batch is outstanding. A producer that sends again begins with the first such batch.
    fn send(&mut self, topic: &str, partition: i32, sent: Sequence) -> bool {
        if self.0.len() >= Unconfirmed::MAX_PARTITIONS {
            self.0.clear();
        }
        let last = self.0.insert((topic.into(), partition), sent);
        last.is_some_and(|last| (last.producer, last.epoch) == (sent.producer, sent.epoch) && last.first < sent.first)
    }

    fn confirm(&mut self, topic: &str, partition: i32, stored: Sequence) {
        let key = (topic.to_string(), partition);
        if self.0.get(&key) == Some(&stored) {
            self.0.remove(&key);
        }
    }
}

/// A batch that is queued.
struct Append {
    offset: BoxFuture<'static, Result<i64>>,
    sequence: Option<Sequence>,
    records: u64,
    bytes: u64,
    append_time_ms: Option<i64>,
    log_start: i64,
}

/// Queues the batches. The future answers when they are durable.
pub(super) async fn begin(cx: Context, request: ProduceRequest) -> impl Future<Output = Reply> {
    let refusal = match request.acks {
        _ if request.transactional_id.is_some() => Some(Error::new(NO_TRANSACTIONS.0, NO_TRANSACTIONS.1)),
        -1..=1 => None,
        _ => Some(Code::InvalidRequiredAcks.into()),
    };

    let mut queued = Vec::new();
    for data in request.topic_data {
        let topic = match &refusal {
            Some(refusal) => Err(refusal.clone()),
            None => cx.topic(&data.name, WRITE).await,
        };
        let queue_one = |each: PartitionProduceData| {
            let index = each.index;
            queue(&cx, &data.name, topic.clone(), each).map(move |append| (index, append))
        };
        let appends = join_all(data.partition_data.into_iter().map(queue_one)).await;
        queued.push((data.name, appends));
    }

    async move {
        let mut response = ProduceResponse::default();
        let mut failure = None;
        for (name, appends) in queued {
            let mut partitions = Vec::new();
            for (index, append) in appends {
                let result = async { finish(&cx, &name, index, append?).await }.await;
                let refused =
                    PartitionProduceResponse::default().with_base_offset(-1).with_error_message(message_of(&result));
                let partition = result.clone().unwrap_or(refused);
                partitions.push(partition.with_index(index).with_error_code(code_of(&result)));
                failure = failure.or(result.err());
            }

            if failure.is_some() {
                cx.broker.forget(&name);
            }
            response
                .responses
                .push(TopicProduceResponse::default().with_name(name).with_partition_responses(partitions));
        }

        match (request.acks, failure) {
            // A producer that reads no answers looks for the leader again when its connection closes.
            (0, Some(error)) => Reply::Close(format!("a request with acks=0 failed: {error}")),
            (0, None) => Reply::Nothing,
            _ => cx.reply(&response),
        }
    }
}

async fn queue(cx: &Context, name: &str, topic: Result<Arc<Topic>>, data: PartitionProduceData) -> Result<Append> {
    let records = data.records.unwrap_or_default();
    let sent = Batch::take(&mut records.clone()).ok().flatten().filter(|_| check_name(name).is_ok());
    let sequence = sent.as_ref().and_then(|batch| batch.sequence);
    let follows_unconfirmed = sequence.is_some_and(|sent| cx.peer.unconfirmed.lock().send(name, data.index, sent));

    let topic = topic?;
    let partition = cx.broker.partition(&topic, data.index).await?;
    let is_costly = sent.is_some_and(|batch| batch.is_compressed() || topic.settings.recompresses(&batch));
    let mut batch = if is_costly { admit_aside(topic.clone(), records).await? } else { admit(&topic, records)? };
    batch.follows_unconfirmed = follows_unconfirmed;

    Ok(Append {
        sequence,
        records: batch.count as u64,
        bytes: batch.bytes().len() as u64,
        append_time_ms: batch.append_time_ms(),
        log_start: partition.reader.offsets().start,
        offset: partition.append(topic, batch).boxed(),
    })
}

async fn finish(cx: &Context, topic: &str, index: i32, append: Append) -> Result<PartitionProduceResponse> {
    let offset = append.offset.await?;
    if let Some(stored) = append.sequence {
        cx.peer.unconfirmed.lock().confirm(topic, index, stored);
    }
    METRICS.produced(cx.broker.label(topic), append.records, append.bytes);

    let stored = PartitionProduceResponse::default().with_base_offset(offset).with_log_start_offset(append.log_start);
    Ok(stored.with_log_append_time_ms(append.append_time_ms.unwrap_or(-1)))
}

pub(crate) fn admit(topic: &Topic, records: Bytes) -> Result<Batch> {
    let (batch, summary) = Batch::checked(records)?;
    topic.settings.admit(batch, summary, millis(SystemClock.now()))
}

async fn admit_aside(topic: Arc<Topic>, records: Bytes) -> Result<Batch> {
    let _permit = CODERS.acquire().await;
    tokio::task::spawn_blocking(move || admit(&topic, records)).await.map_err(|_| Code::UnknownServerError)?
}

/// Ids are random, so that gateways and sites need not agree on them.
pub(super) fn init_producer(request: &InitProducerIdRequest) -> InitProducerIdResponse {
    let response = InitProducerIdResponse::default();
    match request.transactional_id {
        Some(_) => response.with_error_code(METRICS.error(NO_TRANSACTIONS.0)).with_producer_epoch(-1),
        None => response.with_producer_id(rand::random_range(0..i64::MAX).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_follows_an_unconfirmed_one_until_that_is_stored_or_sent_again() {
        let mut sent = Unconfirmed::default();
        let at = |first| Sequence { producer: 1, epoch: 0, first };
        assert_eq!([0, 2, 4, 0, 2].map(|first| sent.send("t", 0, at(first))), [false, true, true, false, true]);

        sent.confirm("t", 0, at(2));
        assert!(!sent.send("t", 0, at(4)));
    }
}
