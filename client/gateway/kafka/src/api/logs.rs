//! DeleteRecords and DescribeLogDirs.

use std::sync::Arc;

use kafka_protocol::messages::delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult};
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, DescribeLogDirsRequest, DescribeLogDirsResponse,
};

use super::{Context, code_of, text};
use crate::Code;
use crate::error::{Error, Result};
use crate::status;
use crate::topic::{READ, Topic, WRITE};

/// In place of an offset: the end of the log.
const ALL: i64 = -1;

pub(super) async fn delete_records(cx: &Context, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let mut response = DeleteRecordsResponse::default();
    for asked in request.topics {
        let topic = deletable(cx, &asked.name).await;
        let mut partitions = Vec::new();
        for asked in asked.partitions {
            let delete = async {
                let topic = topic.clone()?;
                let partition = cx.broker.partition(&topic, asked.partition_index).await?;
                let offset = if asked.offset == ALL { partition.reader.offsets().end } else { asked.offset };
                partition.delete_before(topic, offset).await
            };
            let start = delete.await;

            let result = DeleteRecordsPartitionResult::default().with_partition_index(asked.partition_index);
            partitions.push(result.with_error_code(code_of(&start)).with_low_watermark(start.unwrap_or(-1)));
        }
        response.topics.push(DeleteRecordsTopicResult::default().with_name(asked.name).with_partitions(partitions));
    }
    response
}

async fn deletable(cx: &Context, name: &str) -> Result<Arc<Topic>> {
    cx.broker.forget(name);
    let topic = cx.topic(name, WRITE).await?;
    cx.topics().check_manager(&topic).await?;
    if topic.settings.deletes { Ok(topic) } else { Err(Code::PolicyViolation.into()) }
}

/// The partitions that this gateway leads, of the topics that the user may read.
pub(super) async fn describe_dirs(cx: &Context, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse {
    let topics = sizes(cx, request).await;
    let dir = DescribeLogDirsResult::default().with_log_dir(text(cx.broker.topics.path("").trim_end_matches('/')));
    let dir = dir.with_error_code(code_of(&topics)).with_topics(topics.unwrap_or_default());
    DescribeLogDirsResponse::default().with_results(vec![dir])
}

async fn sizes(cx: &Context, request: DescribeLogDirsRequest) -> Result<Vec<DescribeLogDirsTopic>> {
    let wanted: std::collections::BTreeMap<String, Option<Vec<i32>>> = match request.topics {
        Some(topics) => topics.into_iter().map(|asked| (asked.topic.to_string(), Some(asked.partitions))).collect(),
        None => cx.broker.topics.names().await?.into_iter().map(|name| (name, None)).collect(),
    };

    let mut topics = Vec::new();
    for (name, indexes) in wanted {
        let topic = match cx.topic(&name, READ).await {
            Err(error @ Error::Cluster(_)) if error.code() != Code::TopicAuthorizationFailed => return Err(error),
            Err(_) => continue,
            Ok(topic) => topic,
        };

        let mut partitions = Vec::new();
        let is_wanted = |index: &i32| indexes.as_ref().is_none_or(|all| all.contains(index));
        for index in (0..topic.config.partitions).filter(is_wanted).filter(|index| cx.broker.leads(&name, *index)) {
            let bytes: u64 = status::segment_sizes(&topic, index).await?.iter().sum();
            partitions.push(
                DescribeLogDirsPartition::default().with_partition_index(index).with_partition_size(bytes as i64),
            );
        }
        topics.push(DescribeLogDirsTopic::default().with_name(text(name).into()).with_partitions(partitions));
    }
    Ok(topics)
}
