//! Metadata, and the creation, growth and deletion of topics.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::{StreamExt, stream};
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse, MetadataRequest, MetadataResponse, TopicName,
};
use uuid::Uuid;

use super::{Context, Reply, code_of, configs, message_of, text};
use crate::Code;
use crate::error::{Error, Result};
use crate::membership::Members;
use crate::settings::Settings;
use crate::topic::{CONCURRENCY, READ, Topic, WRITE, check_name, name_hash};

pub(super) async fn metadata(cx: &Context, request: MetadataRequest) -> Reply {
    let named = request.topics.filter(|topics| !topics.is_empty() || cx.version() > 0);
    let all = named.is_none();
    let create = !all && request.allow_auto_topic_creation;
    let (by_id, by_name): (Vec<_>, Vec<_>) = named.into_iter().flatten().partition(|topic| !topic.topic_id.is_nil());

    let existing = match all || !by_id.is_empty() {
        true => cx.broker.topics.names().await,
        false => Ok(Vec::new()),
    };
    let existing = match existing {
        Ok(names) => names,
        Err(error) => return Reply::Close(format!("list the topics: {error}")),
    };
    let names: BTreeSet<String> = match all {
        true => existing.iter().cloned().collect(),
        false => by_name.into_iter().map(|topic| topic.name.unwrap_or_default().to_string()).collect(),
    };

    let find = |name: String| async move { (visible(cx, &name, create).await, name) };
    let topics: Vec<_> = stream::iter(names).map(find).buffered(CONCURRENCY).collect().await;
    let members = cx.broker.latest_members().await;

    let mut response = MetadataResponse::default();
    for (topic, name) in topics.into_iter().filter(|(topic, _)| topic.is_ok() || !all) {
        response.topics.push(describe(&topic, &members).with_name(Some(text(name).into())));
    }

    for id in BTreeSet::from_iter(by_id.iter().map(|topic| topic.topic_id)) {
        let topic = with_id(cx, &existing, id).await;
        let name = topic.as_ref().map(|topic| text(&topic.name).into()).ok();
        // Only from version 12 on may the name be null.
        let name = name.or((cx.version() < 12).then(TopicName::default));
        response.topics.push(describe(&topic, &members).with_topic_id(id).with_name(name));
    }

    for (id, member) in &members.0 {
        let broker = MetadataResponseBroker::default().with_node_id(BrokerId(*id));
        response.brokers.push(broker.with_host(text(&member.host)).with_port(member.port.into()));
    }
    cx.reply(&response.with_cluster_id(Some(text(&cx.broker.cluster_id))).with_controller_id(BrokerId(cx.broker.id)))
}

fn describe(topic: &Result<Arc<Topic>>, members: &Members) -> MetadataResponseTopic {
    let described = MetadataResponseTopic::default();
    let topic = match topic {
        Ok(topic) => topic,
        Err(error) if matches!(error.code(), Code::NotLeaderOrFollower | Code::RequestTimedOut) => {
            return described.with_error_code(code_of::<()>(&Err(Code::LeaderNotAvailable.into())));
        }
        Err(_) => return described.with_error_code(code_of(topic)),
    };

    let partitions = (0..topic.config.partitions).map(|index| {
        let leader = BrokerId(members.leader(&topic.name, index).map_or(-1, |(id, _)| *id));
        let partition = MetadataResponsePartition::default().with_partition_index(index).with_leader_id(leader);
        partition.with_replica_nodes(vec![leader]).with_isr_nodes(vec![leader])
    });
    described.with_topic_id(topic.uuid()).with_partitions(partitions.collect())
}

/// A topic that the user may read or write. With `create`, a missing one is created if the user may do that.
pub(super) async fn visible(cx: &Context, name: &str, create: bool) -> Result<Arc<Topic>> {
    match cx.topic(name, READ).await {
        Err(denied) if denied.code() == Code::TopicAuthorizationFailed => cx.topic(name, WRITE).await.or(Err(denied)),
        Err(error) if error.code() == Code::UnknownTopicOrPartition && create => {
            let created = cx.topics().create_on_first_use(name).await;
            tracing::debug!(name, error = ?created.err(), "creating a topic on first use");
            cx.topic(name, READ).await
        }
        found => found,
    }
}

async fn with_id(cx: &Context, names: &[String], id: Uuid) -> Result<Arc<Topic>> {
    let name = names.iter().find(|name| name_hash(name) == id.as_u64_pair().0).ok_or(Code::UnknownTopicId)?;
    cx.broker.forget(name);
    match visible(cx, name, false).await {
        Ok(topic) if topic.uuid() == id => Ok(topic),
        Err(error @ Error::Cluster(_)) => Err(error),
        _ => Err(Code::UnknownTopicId.into()),
    }
}

pub(super) async fn create(cx: &Context, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let mut response = CreateTopicsResponse::default();
    for asked in request.topics {
        let created = create_one(cx, &asked, request.validate_only).await;
        cx.broker.forget(&asked.name);

        let result = CreatableTopicResult::default().with_name(asked.name).with_error_code(code_of(&created));
        let result = result.with_error_message(message_of(&created));
        response.topics.push(match created {
            Ok((settings, id)) => with_settings(result, &settings).with_topic_id(id),
            Err(_) => result,
        });
    }
    response
}

/// The replication factor and the placement are the volume's, whatever is asked.
async fn create_one(cx: &Context, asked: &CreatableTopic, validate_only: bool) -> Result<(Settings, Uuid)> {
    check_name(&asked.name)?;
    if asked.replication_factor == 0 || asked.replication_factor < -1 {
        return Err(Code::InvalidReplicationFactor.into());
    }

    let partitions =
        if asked.num_partitions == -1 { asked.assignments.len().max(1) as i32 } else { asked.num_partitions };
    let given = configs::given(asked.configs.iter().map(|setting| (&setting.name, &setting.value)));
    let settings = Settings::new(partitions, given)?;

    match validate_only {
        false => cx.topics().create_with(&asked.name, &settings).await.map(|topic| (settings, topic.uuid())),
        true if cx.broker.topics.open(&asked.name).await.is_ok() => Err(Code::TopicAlreadyExists.into()),
        true => Ok((settings, Uuid::nil())),
    }
}

fn with_settings(result: CreatableTopicResult, settings: &Settings) -> CreatableTopicResult {
    let configs = configs::described(settings).map(|(name, value, source)| {
        CreatableTopicConfigs::default().with_name(text(name)).with_value(Some(text(value))).with_config_source(source)
    });
    let result = result.with_num_partitions(settings.config().partitions).with_replication_factor(1);
    result.with_configs(Some(configs.collect()))
}

pub(super) async fn grow(cx: &Context, request: CreatePartitionsRequest) -> CreatePartitionsResponse {
    let mut response = CreatePartitionsResponse::default();
    for asked in request.topics {
        let more = |old: &Settings| match old.config().partitions {
            count if count == asked.count => {
                Err(Error::new(Code::InvalidPartitions, format!("the topic already has {count} partitions")))
            }
            _ => Settings::new(asked.count, old.given().clone()),
        };
        let grown = cx.alter(&asked.name, request.validate_only, &more).await;

        let result = CreatePartitionsTopicResult::default().with_name(asked.name).with_error_code(code_of(&grown));
        response.results.push(result.with_error_message(message_of(&grown)));
    }
    response
}

pub(super) async fn delete(cx: &Context, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let by_name = request.topic_names.into_iter().map(|name| (Some(name), Uuid::nil()));
    let mut response = DeleteTopicsResponse::default();
    for (name, id) in by_name.chain(request.topics.into_iter().map(|topic| (topic.name, topic.topic_id))) {
        let delete = async {
            let name = match &name {
                Some(name) => name.to_string(),
                None => with_id(cx, &cx.broker.topics.names().await?, id).await?.name.clone(),
            };
            let deleted = cx.topics().delete(&name).await;
            cx.broker.forget(&name);
            deleted
        };
        let deleted = delete.await;

        let result = DeletableTopicResult::default().with_name(name).with_topic_id(id);
        response.responses.push(result.with_error_code(code_of(&deleted)).with_error_message(message_of(&deleted)));
    }
    response
}
