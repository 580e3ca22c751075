//! The offsets that groups commit.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic};
use kafka_protocol::messages::offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use kafka_protocol::messages::offset_fetch_response::{OffsetFetchResponsePartition, OffsetFetchResponseTopic};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse,
};

use super::groups::{code_of, group, sender};
use super::{Context, text};
use crate::Code;
use crate::error::{Error, Result};
use crate::group::{Committed, Offsets};
use crate::topic::READ;

const MAX_NOTE_BYTES: usize = 4096;

pub(super) async fn commit(cx: &Context, request: OffsetCommitRequest) -> OffsetCommitResponse {
    let mut response = OffsetCommitResponse::default();
    let mut offsets = Offsets::new();
    for asked in request.topics {
        let topic = cx.topic(&asked.name, READ).await.map_err(|error| match error.code() {
            Code::TopicAuthorizationFailed => Code::TopicAuthorizationFailed.into(),
            _ => error,
        });

        let partitions = asked.partitions.into_iter().map(|partition| {
            let index = partition.partition_index;
            let note = partition.committed_metadata.unwrap_or_default();
            let accepted = topic.clone().and_then(|topic| {
                topic.check_partition(index)?;
                if note.len() > MAX_NOTE_BYTES {
                    return Err(Code::OffsetMetadataTooLarge.into());
                }

                let (_, committed) = offsets.entry(topic.name.clone()).or_insert_with(|| (topic.id, BTreeMap::new()));
                committed.insert(index, Committed(partition.committed_offset, note.to_string()));
                Ok(())
            });
            OffsetCommitResponsePartition::default().with_partition_index(index).with_error_code(code_of(&accepted))
        });
        let partitions = partitions.collect();
        response.topics.push(OffsetCommitResponseTopic::default().with_name(asked.name).with_partitions(partitions));
    }

    let sender = sender(&request.member_id, &request.group_instance_id);
    let generation = request.generation_id_or_member_epoch;
    let stored = async { group(cx, &request.group_id).await?.commit(sender, generation, offsets).await }.await;

    let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    partitions
        .filter(|partition| partition.error_code == 0)
        .for_each(|partition| partition.error_code = code_of(&stored));
    response
}

pub(super) async fn fetch(cx: &Context, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let offsets = current(cx, &request.group_id).await;
    let code = code_of(&offsets);
    let offsets = offsets.unwrap_or_default();

    let mut wanted = BTreeMap::<String, BTreeSet<i32>>::new();
    match request.topics {
        Some(topics) => topics
            .into_iter()
            .for_each(|topic| wanted.entry(topic.name.to_string()).or_default().extend(topic.partition_indexes)),
        None => wanted
            .extend(offsets.iter().map(|(topic, (_, committed))| (topic.clone(), committed.keys().copied().collect()))),
    }

    let topics = wanted.into_iter().map(|(topic, indexes)| {
        let partitions = indexes.into_iter().map(|index| {
            let committed = offsets.get(&topic).and_then(|(_, committed)| committed.get(&index));
            let (offset, note) = committed.map_or((-1, ""), |Committed(offset, note)| (*offset, note));
            let partition = OffsetFetchResponsePartition::default().with_partition_index(index).with_error_code(code);
            partition.with_committed_offset(offset).with_metadata(Some(text(note)))
        });
        OffsetFetchResponseTopic::default().with_partitions(partitions.collect()).with_name(text(&topic).into())
    });
    OffsetFetchResponse::default().with_topics(topics.collect()).with_error_code(code)
}

pub(super) async fn delete(cx: &Context, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    let mut unwanted = Vec::new();
    let mut checked = Vec::new();
    for asked in &request.topics {
        let topic = cx.topic(&asked.name, READ).await;
        let check = |index| topic.clone().and_then(|topic| topic.check_partition(index));
        let partitions: Vec<_> =
            asked.partitions.iter().map(|each| (each.partition_index, check(each.partition_index))).collect();
        unwanted.extend(
            partitions.iter().filter(|(_, valid)| valid.is_ok()).map(|(index, _)| (asked.name.as_str(), *index)),
        );
        checked.push((asked.name.clone(), partitions));
    }

    let in_use = async { group(cx, &request.group_id).await?.delete_offsets(&unwanted).await }.await;
    let response = OffsetDeleteResponse::default().with_error_code(code_of(&in_use));
    let Ok(in_use) = in_use else { return response };

    let topics = checked.into_iter().map(|(name, partitions)| {
        let unused = if in_use.contains(name.as_str()) { Err(Code::GroupSubscribedToTopic.into()) } else { Ok(()) };
        let partitions = partitions.into_iter().map(|(index, valid)| {
            let partition = OffsetDeleteResponsePartition::default().with_partition_index(index);
            partition.with_error_code(super::code_of(&valid.and(unused.clone())))
        });
        OffsetDeleteResponseTopic::default().with_partitions(partitions.collect()).with_name(name)
    });
    response.with_topics(topics.collect())
}

/// A group's offsets, without those of deleted topics.
async fn current(cx: &Context, name: &str) -> Result<Offsets> {
    let mut current = Offsets::new();
    for (name, offsets) in group(cx, name).await?.offsets().await?.unwrap_or_default() {
        // The cached topic may be one that was deleted since.
        cx.broker.forget(&name);
        match cx.broker.topic(&name).await {
            Ok(topic) if topic.id == offsets.0 => drop(current.insert(name, offsets)),
            Err(error @ Error::Cluster(_)) => return Err(error),
            _ => {}
        }
    }
    Ok(current)
}
