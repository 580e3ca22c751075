//! Metadata, and the creation, deletion and configuration of topics.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::{StreamExt, stream};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult};
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, CreateTopicsRequest, CreateTopicsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
    DescribeConfigsRequest, DescribeConfigsResponse, MetadataRequest, MetadataResponse,
};

use super::{Context, Reply, code_of, message_of, text};
use crate::Code;
use crate::batch::MAX_BATCH_BYTES;
use crate::error::{Error, Result};
use crate::topic::{CONCURRENCY, Config, READ, Topic, WRITE, check_name};

const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;
const TOPIC_SOURCE: i8 = 1;
/// Settings that have one possible value.
const FIXED: [(&str, &str); 3] =
    [("cleanup.policy", "delete"), ("compression.type", "producer"), ("message.timestamp.type", "CreateTime")];

pub(super) async fn metadata(cx: &Context, request: MetadataRequest) -> Reply {
    let named = request.topics.filter(|topics| !topics.is_empty() || cx.version() > 0);
    let (all, create) = (named.is_none(), named.is_some() && request.allow_auto_topic_creation);
    let names: BTreeSet<String> = match named {
        Some(topics) => topics.into_iter().map(|topic| topic.name.unwrap_or_default().to_string()).collect(),
        None => match cx.broker.topics.names().await {
            Ok(names) => names.into_iter().collect(),
            Err(error) => return Reply::Close(format!("list the topics: {error}")),
        },
    };
    let find = |name: String| async move { (visible(cx, &name, create).await, name) };
    let topics: Vec<_> = stream::iter(names).map(find).buffered(CONCURRENCY).collect().await;
    let (members, mut response) = (cx.broker.latest_members().await, MetadataResponse::default());
    for (topic, name) in topics.into_iter().filter(|(topic, _)| topic.is_ok() || !all) {
        let partitions = (0..topic.as_ref().map_or(0, |topic| topic.config.partitions)).map(|index| {
            let leader = BrokerId(members.leader(&name, index).map_or(-1, |(id, _)| *id));
            let partition = MetadataResponsePartition::default().with_partition_index(index).with_leader_id(leader);
            partition.with_replica_nodes(vec![leader]).with_isr_nodes(vec![leader])
        });
        let code = match topic.as_ref().map_err(Error::code) {
            Err(Code::NotLeaderOrFollower | Code::RequestTimedOut) => Code::LeaderNotAvailable.code(),
            _ => code_of(&topic),
        };
        let topic = MetadataResponseTopic::default().with_error_code(code).with_partitions(partitions.collect());
        response.topics.push(topic.with_name(Some(text(name).into())));
    }
    for (id, member) in &members.0 {
        let broker = MetadataResponseBroker::default().with_node_id(BrokerId(*id));
        response.brokers.push(broker.with_host(text(&member.host)).with_port(member.port.into()));
    }
    cx.reply(&response.with_cluster_id(Some(text(&cx.broker.cluster_id))).with_controller_id(BrokerId(cx.broker.id)))
}

/// A topic that the user may read or write. With `create`, a missing one is created if the user may do that.
async fn visible(cx: &Context, name: &str, create: bool) -> Result<Arc<Topic>> {
    match cx.topic(name, READ).await {
        Err(denied) if denied.code() == Code::TopicAuthorizationFailed => cx.topic(name, WRITE).await.or(Err(denied)),
        Err(error) if error.code() == Code::UnknownTopicOrPartition && create => {
            let created = cx.topics().create(name, Config::new(1, None, None)).await;
            tracing::debug!(name, error = ?created.err(), "creating a topic on first use");
            cx.topic(name, READ).await
        }
        found => found,
    }
}

pub(super) async fn create(cx: &Context, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let mut response = CreateTopicsResponse::default();
    for asked in request.topics {
        let create = async {
            let config = check_name(&asked.name).and_then(|()| config_of(&asked))?;
            match request.validate_only {
                false => cx.topics().create(&asked.name, config).await.map(drop),
                true if cx.broker.topics.open(&asked.name).await.is_ok() => Err(Code::TopicAlreadyExists.into()),
                true => Ok(()),
            }
        };
        let created = create.await;
        cx.broker.forget(&asked.name);
        let result = CreatableTopicResult::default().with_name(asked.name).with_error_code(code_of(&created));
        response.topics.push(result.with_error_message(message_of(&created)));
    }
    response
}

/// The replication factor and the placement are the volume's, whatever is asked.
fn config_of(asked: &CreatableTopic) -> Result<Config> {
    let (mut retention_ms, mut retention_bytes, mut segment_bytes) = (None, None, None);
    for setting in &asked.configs {
        let (name, Some(value)) = (setting.name.as_str(), setting.value.as_deref().map(str::trim)) else { continue };
        let invalid = |why: &str| Error::new(Code::InvalidConfig, format!("{name}={value}: {why}"));
        let limit = || match value.parse::<i64>() {
            Ok(number @ -1..) => Ok(u64::try_from(number).ok()),
            _ => Err(invalid("expected a whole number, or -1 for no limit")),
        };
        match name {
            "retention.ms" => retention_ms = limit()?,
            "retention.bytes" => retention_bytes = limit()?,
            "segment.bytes" => segment_bytes = limit()?,
            "min.insync.replicas" => {}
            "max.message.bytes" if limit()?.is_some_and(|bytes| bytes <= MAX_BATCH_BYTES as u64) => {}
            _ if FIXED.contains(&(name, value)) => {}
            "cleanup.policy" => return Err(invalid("Weft does not support compacted topics")),
            _ => return Err(invalid("not supported; a topic has retention.ms, retention.bytes and segment.bytes")),
        }
    }
    if asked.replication_factor == 0 || asked.replication_factor < -1 {
        return Err(Code::InvalidReplicationFactor.into());
    }
    let partitions =
        if asked.num_partitions == -1 { asked.assignments.len().max(1) as i32 } else { asked.num_partitions };
    let mut config = Config::new(partitions, retention_ms, retention_bytes);
    config.segment_bytes = segment_bytes.unwrap_or(config.segment_bytes);
    config.check().map(|()| config)
}

pub(super) async fn delete(cx: &Context, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let mut response = DeleteTopicsResponse::default();
    for name in request.topic_names {
        let deleted = cx.topics().delete(&name).await;
        cx.broker.forget(&name);
        response
            .responses
            .push(DeletableTopicResult::default().with_name(Some(name)).with_error_code(code_of(&deleted)));
    }
    response
}

pub(super) async fn describe_configs(cx: &Context, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    let mut response = DescribeConfigsResponse::default();
    for asked in request.resources {
        let settings = match asked.resource_type {
            TOPIC_RESOURCE => visible(cx, &asked.resource_name, false).await.map(|topic| settings_of(&topic.config)),
            BROKER_RESOURCE => Ok(vec![("message.max.bytes", MAX_BATCH_BYTES.to_string())]),
            _ => Err(Code::InvalidRequest.into()),
        };
        let keys = asked.configuration_keys.unwrap_or_default();
        let wanted =
            settings.iter().flatten().filter(|(name, _)| keys.is_empty() || keys.iter().any(|key| key == *name));
        let configs = wanted.map(|(name, value)| {
            let setting = DescribeConfigsResourceResult::default().with_name(text(name)).with_value(Some(text(value)));
            setting.with_read_only(true).with_config_source(TOPIC_SOURCE)
        });
        let result =
            DescribeConfigsResult::default().with_configs(configs.collect()).with_resource_type(asked.resource_type);
        let result = result.with_resource_name(asked.resource_name).with_error_code(code_of(&settings));
        response.results.push(result.with_error_message(message_of(&settings)));
    }
    response
}

fn settings_of(config: &Config) -> Vec<(&'static str, String)> {
    let limits = [
        ("retention.ms", config.retention_ms),
        ("retention.bytes", config.retention_bytes),
        ("segment.bytes", Some(config.segment_bytes)),
        ("max.message.bytes", Some(MAX_BATCH_BYTES as u64)),
    ];
    let limits = limits.into_iter().map(|(name, limit)| (name, limit.map_or("-1".into(), |limit| limit.to_string())));
    limits.chain(FIXED.map(|(name, value)| (name, value.into()))).collect()
}
