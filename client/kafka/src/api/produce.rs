//! Produce and InitProducerId.

use bytes::Bytes;
use futures::future::join_all;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse};
use tokio::sync::Semaphore;

use super::{Context, NO_TRANSACTIONS, Reply, code_of, message_of};
use crate::Code;
use crate::batch::Batch;
use crate::error::{Error, Result};
use crate::topic::WRITE;

/// Batches that are being decompressed, each on a thread of its own and with a buffer of its own.
static DECOMPRESSORS: Semaphore = Semaphore::const_new(2);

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
        let queue = async |index: i32, records: Option<Bytes>| {
            let topic = topic.clone()?;
            let (partition, batch) =
                (cx.broker.partition(&topic, index).await?, check(records.unwrap_or_default()).await?);
            Result::<_>::Ok((partition.append(&topic.config, batch), partition.reader.offsets().start))
        };
        let indexes: Vec<_> = data.partition_data.iter().map(|data| data.index).collect();
        let appends = join_all(data.partition_data.into_iter().map(|data| queue(data.index, data.records))).await;
        queued.push((data.name, indexes, appends));
    }
    async move {
        let (mut response, mut failure) = (ProduceResponse::default(), None);
        for (name, indexes, appends) in queued {
            let mut partitions = Vec::new();
            for (index, append) in indexes.into_iter().zip(appends) {
                let result =
                    async { append.map(|(durable, start)| async move { Ok((durable.await?, start)) })?.await }.await;
                let (offset, start) = result.clone().unwrap_or((-1, -1));
                let partition = PartitionProduceResponse::default().with_index(index).with_base_offset(offset);
                let partition = partition.with_log_start_offset(start).with_error_code(code_of(&result));
                partitions.push(partition.with_error_message(message_of(&result)));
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

async fn check(records: Bytes) -> Result<Batch> {
    if !Batch::take(&mut records.clone())?.is_some_and(|batch| batch.is_compressed()) {
        return Batch::produced(records);
    }
    let _permit = DECOMPRESSORS.acquire().await;
    tokio::task::spawn_blocking(|| Batch::produced(records)).await.map_err(|_| Code::UnknownServerError)?
}

/// Ids are random, so that gateways and sites need not agree on them.
pub(super) fn init_producer(request: &InitProducerIdRequest) -> InitProducerIdResponse {
    let response = InitProducerIdResponse::default();
    match request.transactional_id {
        Some(_) => response.with_error_code(NO_TRANSACTIONS.0.code()).with_producer_epoch(-1),
        None => response.with_producer_id(rand::random_range(0..i64::MAX).into()),
    }
}
