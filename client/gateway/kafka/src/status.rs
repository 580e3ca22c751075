//! The state of topics and groups, read from their files.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use weft_client::fs::Fs;

use crate::Code;
use crate::dir::Dir;
use crate::error::{Result, found};
use crate::group::{GROUPS, Stored, ask_gateways, home};
use crate::log::History;
use crate::topic::{CONCURRENCY, Topic, Topics};

/// Compaction may replace segments while their records are counted.
const COUNT_ATTEMPTS: usize = 5;

/// A topic with its settings and offsets.
#[derive(Clone, Debug, Serialize)]
pub struct TopicStatus {
    /// Its name.
    pub topic: String,
    /// Whether it is in a mirror or a snapshot.
    pub read_only: bool,
    /// As in [`crate::topic::Config`].
    pub retention_ms: Option<u64>,
    /// As in [`crate::topic::Config`].
    pub retention_bytes: Option<u64>,
    /// In all partitions, without those that compaction has removed.
    pub records: i64,
    /// In all partitions.
    pub bytes: u64,
    /// By index.
    pub partitions: Vec<PartitionStatus>,
}

/// The extent of a partition.
#[derive(Clone, Debug, Serialize)]
pub struct PartitionStatus {
    /// Its index.
    pub partition: i32,
    /// The first offset that is kept.
    pub start_offset: i64,
    /// The offset that the next record gets.
    pub end_offset: i64,
    /// The size of its segments.
    pub bytes: u64,
    /// The number of its segments.
    pub segments: usize,
}

/// A consumer group, as its coordinator last stored it.
#[derive(Clone, Debug, Serialize)]
pub struct GroupStatus {
    /// Its id.
    pub group: String,
    /// Kafka's name for its state.
    pub state: String,
    /// The number of its members.
    pub members: usize,
    /// Records that it has yet to commit, in the partitions for which it has an offset.
    pub lag: i64,
    /// By topic and partition.
    pub offsets: Vec<Position>,
}

/// A group's position in one partition.
#[derive(Clone, Debug, Serialize)]
pub struct Position {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The offset at which the group goes on.
    pub committed: i64,
    /// The offsets from there to the end, without those that were skipped after a rollback.
    pub lag: i64,
}

/// A group, as its file or its coordinator describes it.
pub(crate) struct Summary {
    pub(crate) name: String,
    pub(crate) state: String,
    pub(crate) members: usize,
    pub(crate) offsets: Vec<TopicOffsets>,
}

#[derive(Default)]
pub(crate) struct TopicOffsets {
    pub(crate) name: String,
    /// `None` if a coordinator has checked that they are those of the present topic.
    pub(crate) id: Option<u32>,
    /// By partition.
    pub(crate) committed: BTreeMap<i32, i64>,
}

/// Reads the ends of a topic's partitions.
pub async fn topic(topic: &Topic) -> Result<TopicStatus> {
    let (partitions, records): (Vec<_>, Vec<_>) = partitions(topic, topic.was_compacted).await?.into_iter().unzip();
    Ok(TopicStatus {
        topic: topic.name.clone(),
        read_only: topic.read_only.is_some(),
        retention_ms: topic.config.retention_ms,
        retention_bytes: topic.config.retention_bytes,
        records: records.into_iter().sum(),
        bytes: partitions.iter().map(|partition| partition.bytes).sum(),
        partitions,
    })
}

/// Each with its number of records, or without `exact` of offsets.
async fn partitions(topic: &Topic, exact: bool) -> Result<Vec<(PartitionStatus, i64)>> {
    let partitions = stream::iter(0..topic.config.partitions).map(|index| partition(topic, index, exact));
    partitions.buffered(CONCURRENCY).try_collect().await
}

async fn partition(topic: &Topic, partition: i32, exact: bool) -> Result<(PartitionStatus, i64)> {
    let sizes = segment_sizes(topic, partition).await?;
    let mut status =
        PartitionStatus { partition, start_offset: 0, end_offset: 0, bytes: sizes.iter().sum(), segments: sizes.len() };
    let reader = if sizes.is_empty() { None } else { topic.reader(partition).await? };
    let Some(reader) = reader else { return Ok((status, 0)) };

    let mut records = if exact { reader.count().await } else { Ok(reader.offsets().end - reader.offsets().start) };
    for _ in 0..COUNT_ATTEMPTS {
        if records.is_err() {
            records = async { reader.refresh().await.and(reader.count().await) }.await;
        }
    }

    status.start_offset = reader.offsets().start;
    status.end_offset = reader.offsets().end;
    Ok((status, records?))
}

pub(crate) async fn segment_sizes(topic: &Topic, partition: i32) -> Result<Vec<u64>> {
    let Some(dir) = found(topic.partition(partition).await)? else { return Ok(Vec::new()) };
    let entries = dir.list(true).await?.into_iter();
    Ok(entries.filter(|(name, _)| name.ends_with(".log")).filter_map(|(_, attr)| Some(attr?.size)).collect())
}

/// The groups whose topics the user can read. A user to whom their files are closed needs a running gateway.
pub async fn groups(topics: &Topics) -> Result<Vec<GroupStatus>> {
    groups_through(topics, &topics.fs).await
}

/// [`groups`] for a gateway, which reads the groups' files as itself, and the topics as their user.
pub async fn groups_through(topics: &Topics, gateway: &Fs) -> Result<Vec<GroupStatus>> {
    groups_among(topics, gateway, &|_| true).await
}

pub(crate) async fn groups_among(
    topics: &Topics,
    reader: &Fs,
    is_wanted: &(dyn Fn(&str) -> bool + Sync),
) -> Result<Vec<GroupStatus>> {
    let path = topics.state_path().await?;
    let Some(state) = found(Dir::open(&topics.fs, &path).await)? else { return Ok(Vec::new()) };
    state.volume.access(&state.cred, state.ino(), weft_core::access::EXECUTE).await?;

    let summaries = match read_groups(reader, &path, is_wanted).await {
        Err(error) if error.code() == Code::TopicAuthorizationFailed => ask_gateways(topics, &state).await?,
        read => read?,
    };

    let mut groups = Vec::new();
    let mut known = BTreeMap::new();
    'groups: for Summary { name, state, members, offsets } in summaries {
        let mut positions = Vec::new();
        for TopicOffsets { name, id, committed } in offsets {
            if !known.contains_key(&name) {
                known.insert(name.clone(), with_id(topics, &name).await);
            }
            let partitions = match &known[&name] {
                Ok((current, partitions)) if id.is_none_or(|id| id == *current) => partitions,
                Err(error) if error.code() == Code::TopicAuthorizationFailed => continue 'groups,
                Err(error) if error.code() != Code::UnknownTopicOrPartition => return Err(error.clone()),
                _ => continue,
            };

            for (status, history) in partitions {
                let PartitionStatus { partition, start_offset, end_offset, .. } = *status;
                let Some(committed) = committed.get(&partition).copied() else { continue };
                let lag = history.used_among(committed.clamp(start_offset, end_offset)..end_offset);
                positions.push(Position { topic: name.clone(), partition, committed, lag });
            }
        }

        let lag = positions.iter().map(|position| position.lag).sum();
        groups.push(GroupStatus { group: name, state, members, lag, offsets: positions });
    }
    Ok(groups)
}

async fn read_groups(fs: &Fs, state_path: &str, is_wanted: &(dyn Fn(&str) -> bool + Sync)) -> Result<Vec<Summary>> {
    let path = format!("{state_path}/{GROUPS}");
    let Some(dir) = found(Dir::open(fs, &path).await)? else { return Ok(Vec::new()) };

    let mut groups = Vec::new();
    for name in Stored::names(&dir).await?.into_iter().filter(|name| is_wanted(name)) {
        let Some((_, mut stored)) = Stored::read(&dir, &name).await? else { continue };
        stored.settle_in(&home(&dir));

        let mut offsets = Vec::new();
        for (name, (id, partitions)) in stored.offsets {
            let committed = partitions.into_iter().map(|(partition, committed)| (partition, committed.0)).collect();
            offsets.push(TopicOffsets { name, id: Some(id), committed });
        }

        let state = format!("{:?}", stored.group.phase);
        groups.push(Summary { name, state, members: stored.group.members.len(), offsets });
    }
    Ok(groups)
}

async fn with_id(topics: &Topics, name: &str) -> Result<(u32, Vec<(PartitionStatus, History)>)> {
    let topic = topics.open(name).await?;
    let partitions = stream::iter(0..topic.config.partitions).map(|index| with_history(&topic, index));
    Ok((topic.id, partitions.buffered(CONCURRENCY).try_collect().await?))
}

async fn with_history(topic: &Topic, index: i32) -> Result<(PartitionStatus, History)> {
    let (status, _) = partition(topic, index, false).await?;
    if !topic.was_compacted || status.segments == 0 {
        return Ok((status, History::default()));
    }
    Ok((status, History::read(&topic.partition(index).await?).await?))
}
