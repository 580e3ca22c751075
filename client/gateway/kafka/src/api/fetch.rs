//! Fetch and ListOffsets.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, select_all};
use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use kafka_protocol::messages::{FetchRequest, FetchResponse, ListOffsetsRequest, ListOffsetsResponse};
use kafka_protocol::protocol::Encodable;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use weft_client::File;

use super::answer::{Answer, Stored};
use super::{Context, Reply, code_of};
use crate::Code;
use crate::batch::Batch;
use crate::broker::TICK;
use crate::error::Result;
use crate::log::Slice;
use crate::metrics::METRICS;
use crate::partition::Partition;
use crate::records::Record;
use crate::topic::{READ, Topic};

/// A response exceeds this by less than one batch.
const MAX_FETCH_BYTES: usize = 8 << 20;
const MAX_WAIT: Duration = Duration::from_secs(30);
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;

/// For each partition that a connection reads: the topic's id, and the offsets at which it may go on. Pure.
#[derive(Default)]
pub(crate) struct Positions(HashMap<(String, i32), (u32, RangeInclusive<i64>)>);

impl Positions {
    const MAX_PARTITIONS: usize = 10_000;

    /// Refuses, once, a position in a deleted topic of the same name. The consumer would skip the records before it.
    fn check(&mut self, topic: &str, partition: i32, id: u32, offset: i64, end: i64) -> Result<()> {
        if self.0.len() >= Positions::MAX_PARTITIONS {
            self.0.clear();
        }
        match self.0.insert((topic.into(), partition), (id, offset..=end)) {
            Some((old, offsets)) if old != id && offset > 0 && offsets.contains(&offset) => {
                Err(Code::OffsetOutOfRange.into())
            }
            _ => Ok(()),
        }
    }
}

/// What a fetch found in one partition.
struct Found {
    offsets: std::ops::Range<i64>,
    slice: Option<Slice>,
    /// Whether the limits of the request have left records out.
    has_more: bool,
}

/// What it read there.
struct Read {
    offsets: std::ops::Range<i64>,
    batches: Bytes,
    /// Their file, and their position in it.
    place: Option<(File, u64)>,
}

pub(super) async fn fetch(cx: &Context, request: FetchRequest) -> Reply {
    let deadline = Instant::now() + Duration::from_millis(size(request.max_wait_ms) as u64).min(MAX_WAIT);
    let (found, bytes) = loop {
        let (found, mut growing) = locate(cx, &request).await;
        let bytes: usize = found.iter().flatten().filter_map(|found| found.slice.as_ref()).map(Slice::size).sum();
        let is_final = |found: &Result<Found>| found.as_ref().map_or(true, |found| found.has_more);
        let enough = bytes >= size(request.min_bytes).min(MAX_FETCH_BYTES) || found.iter().any(is_final);
        if enough || growing.is_empty() || Instant::now() >= deadline {
            break (found, bytes);
        }

        // A mirror, a change of leader and a change of rights wake no one.
        let grown = select_all(growing.iter_mut().map(|grown| Box::pin(grown.changed())));
        let _ = timeout_at(deadline.min(Instant::now() + TICK), grown).await;
    };

    let memory = match bytes {
        0 => None,
        _ => cx.broker.fetch_budget.clone().acquire_many_owned(bytes as u32).await.ok(),
    };

    let read = join_all(found.into_iter().map(read)).await;
    let (response, places) = respond(cx, request, read);
    match cx.reply(&response) {
        Reply::Frame(frame) => {
            let stored = stored_ranges(&response, places, frame.len(), cx.version());
            Reply::Records(Answer { frame: frame.freeze(), stored, memory })
        }
        failed => failed,
    }
}

/// Also returns the place of each partition's records.
fn respond(cx: &Context, request: FetchRequest, read: Vec<Result<Read>>) -> (FetchResponse, Vec<Option<(File, u64)>>) {
    let mut read = read.into_iter();
    let mut response = FetchResponse::default();
    let mut places = Vec::new();
    let mut used = 0;

    for topic in request.topics {
        let partitions = topic.partitions.iter().zip(&mut read).map(|(asked, read)| {
            let data = PartitionData::default().with_partition_index(asked.partition).with_error_code(code_of(&read));
            let Read { offsets, batches, place } =
                read.unwrap_or(Read { offsets: -1..-1, batches: Bytes::new(), place: None });
            let limit = size(asked.partition_max_bytes).min(size(request.max_bytes).saturating_sub(used));
            let records = whole_batches(batches, limit, used == 0);

            if !records.is_empty() {
                METRICS.fetched(cx.broker.label(&topic.topic), records.len() as u64);
            }
            used += records.len();
            places.push(place);

            let data = data.with_high_watermark(offsets.end).with_last_stable_offset(offsets.end);
            data.with_log_start_offset(offsets.start).with_records(Some(records))
        });
        let partitions = partitions.collect();
        response.responses.push(FetchableTopicResponse::default().with_topic(topic.topic).with_partitions(partitions));
    }
    (response, places)
}

/// Finds the records in a frame of `end` bytes. In the versions that are served, they are the last field of a partition,
/// as the partitions are of a topic, and the topics of the response.
fn stored_ranges(
    response: &FetchResponse,
    mut places: Vec<Option<(File, u64)>>,
    mut end: usize,
    version: i16,
) -> Vec<Stored> {
    let mut stored = Vec::new();
    for topic in response.responses.iter().rev() {
        let topic_start = end - topic.compute_size(version).expect("it was encoded");
        for partition in topic.partitions.iter().rev() {
            let range = end - partition.records.as_ref().map_or(0, Bytes::len)..end;
            stored.extend(places.pop().flatten().map(|(file, position)| Stored { range, file, position }));
            end -= partition.compute_size(version).expect("it was encoded");
        }
        end = topic_start;
    }

    stored.reverse();
    stored
}

/// One result for each partition of the request, and the means to wait for appends after them.
async fn locate(cx: &Context, request: &FetchRequest) -> (Vec<Result<Found>>, Vec<watch::Receiver<()>>) {
    let mut all = Vec::new();
    let mut growing = Vec::new();
    let mut left = size(request.max_bytes).clamp(1, MAX_FETCH_BYTES);

    for asked in &request.topics {
        let topic = cx.topic(&asked.topic, READ).await;
        let open = join_all(asked.partitions.iter().map(|asked| open(cx, &topic, asked.partition))).await;
        for (asked, open) in asked.partitions.iter().zip(open) {
            let found = async {
                let (topic, partition) = open?;
                let mut grown = partition.grown.clone();
                grown.mark_unchanged();
                growing.push(grown);

                let end = partition.reader.offsets().end;
                cx.peer.positions.lock().check(&topic.name, asked.partition, topic.id, asked.fetch_offset, end)?;
                if asked.fetch_offset > end {
                    // The consumer may have seen a newer leader, and would lose its position.
                    cx.broker.confirm(topic).await?;
                    partition.reconcile(topic.clone(), asked.fetch_offset).await?;
                }

                let slice =
                    partition.reader.locate(asked.fetch_offset, size(asked.partition_max_bytes).min(left)).await?;
                let has_more = slice.as_ref().is_some_and(|slice| slice.is_cut || left == 0);
                let slice = slice.filter(|_| left > 0);
                if slice.is_some() {
                    Box::pin(cx.report_read(&topic.name)).await?;
                }
                left = left.saturating_sub(slice.as_ref().map_or(0, Slice::size));
                Ok(Found { offsets: partition.reader.offsets(), slice, has_more })
            };
            all.push(found.await);
        }
    }
    (all, growing)
}

async fn open<'a>(cx: &Context, topic: &'a Result<Arc<Topic>>, index: i32) -> Result<(&'a Arc<Topic>, Arc<Partition>)> {
    let topic = topic.as_ref().map_err(Clone::clone)?;
    Ok((topic, cx.broker.partition(topic, index).await?))
}

async fn read(found: Result<Found>) -> Result<Read> {
    let Found { offsets, slice, .. } = found?;
    let Some(slice) = slice else { return Ok(Read { offsets, batches: Bytes::new(), place: None }) };

    let batches = slice.read().await?;
    Ok(Read { offsets, place: slice.tail(batches.len()), batches })
}

/// The batches that fit into `limit`. The first one of a response is sent even if it does not.
fn whole_batches(all: Bytes, limit: usize, at_least_one: bool) -> Bytes {
    let mut rest = all.clone();
    let mut len = 0;
    while let Ok(Some(batch)) = Batch::take(&mut rest)
        && (len + batch.bytes().len() <= limit || len == 0 && at_least_one)
    {
        len += batch.bytes().len();
    }
    all.slice(..len)
}

fn size(value: i32) -> usize {
    value.max(0) as usize
}

pub(super) async fn list_offsets(cx: &Context, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let mut response = ListOffsetsResponse::default();
    for asked in request.topics {
        let topic = async {
            let topic = cx.topic(&asked.name, READ).await?;
            cx.broker.confirm(&topic).await.map(|()| topic)
        };
        let topic = topic.await;

        let mut partitions = Vec::new();
        let open = join_all(asked.partitions.iter().map(|asked| open(cx, &topic, asked.partition_index))).await;
        for (asked, open) in asked.partitions.iter().zip(open) {
            let found = async { find_offset(&open?.1, asked.timestamp).await }.await;
            let partition = ListOffsetsPartitionResponse::default().with_error_code(code_of(&found));
            let (offset, timestamp) = found.unwrap_or((-1, -1));
            partitions.push(
                partition.with_partition_index(asked.partition_index).with_offset(offset).with_timestamp(timestamp),
            );
        }

        response.topics.push(ListOffsetsTopicResponse::default().with_name(asked.name).with_partitions(partitions));
    }
    response
}

/// An offset and its timestamp; -1 for none.
async fn find_offset(partition: &Partition, time_ms: i64) -> Result<(i64, i64)> {
    let position = |record: Record| (record.offset, record.timestamp_ms);
    Ok(match time_ms {
        LATEST => (partition.reader.offsets().end, -1),
        EARLIEST => (partition.reader.offsets().start, -1),
        MAX_TIMESTAMP => partition.reader.latest().await?.map_or((-1, -1), position),
        ..0 => return Err(Code::UnsupportedVersion.into()),
        _ => partition.reader.first_at(time_ms).await?.map_or((-1, -1), position),
    })
}
