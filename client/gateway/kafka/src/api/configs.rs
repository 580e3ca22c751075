//! Describing and changing the settings of topics.

use kafka_protocol::messages::describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult};
use kafka_protocol::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};
use kafka_protocol::protocol::StrBytes;

use super::topics::visible;
use super::{Context, code_of, message_of, text};
use crate::Code;
use crate::batch::MAX_BATCH_BYTES;
use crate::error::{Error, Result};
use crate::settings::{self, Given, Settings};
use crate::wire::DEFAULT_SOURCE;

const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;
const TOPIC_SOURCE: i8 = 1;
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Each setting with its value, and whether that is the topic's own or the default.
pub(super) fn described(settings: &Settings) -> impl Iterator<Item = (&'static str, String, i8)> {
    let source = |name| if settings.given().contains_key(name) { TOPIC_SOURCE } else { DEFAULT_SOURCE };
    settings.all().map(move |(name, value)| (name, value, source(name)))
}

/// A setting without a value has its default.
pub(super) fn given<'a>(pairs: impl Iterator<Item = (&'a StrBytes, &'a Option<StrBytes>)>) -> Given {
    pairs.filter_map(|(name, value)| Some((name.to_string(), value.as_ref()?.to_string()))).collect()
}

pub(super) async fn describe(cx: &Context, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    let mut response = DescribeConfigsResponse::default();
    for asked in request.resources {
        let settings = match asked.resource_type {
            TOPIC_RESOURCE => {
                cx.broker.forget(&asked.resource_name);
                visible(cx, &asked.resource_name, false).await.map(|topic| described(&topic.settings).collect())
            }
            BROKER_RESOURCE => Ok(of_broker()),
            _ => Err(Code::InvalidRequest.into()),
        };

        let keys = asked.configuration_keys.unwrap_or_default();
        let is_wanted = |name: &str| keys.is_empty() || keys.iter().any(|key| key == name);
        let configs = settings.iter().flatten().filter(|(name, ..)| is_wanted(name)).map(|(name, value, source)| {
            let setting = DescribeConfigsResourceResult::default().with_name(text(name)).with_value(Some(text(value)));
            setting.with_read_only(asked.resource_type != TOPIC_RESOURCE).with_config_source(*source)
        });

        let result = DescribeConfigsResult::default().with_configs(configs.collect());
        let result = result.with_resource_type(asked.resource_type).with_resource_name(asked.resource_name);
        response.results.push(result.with_error_code(code_of(&settings)).with_error_message(message_of(&settings)));
    }
    response
}

fn of_broker() -> Vec<(&'static str, String, i8)> {
    let max_bytes = MAX_BATCH_BYTES.to_string();
    let all = [
        ("message.max.bytes", max_bytes.as_str()),
        ("auto.create.topics.enable", "true"),
        ("num.partitions", "1"),
        ("default.replication.factor", "1"),
        ("log.cleanup.policy", "delete"),
        ("log.retention.ms", "-1"),
    ];
    all.into_iter().map(|(name, value)| (name, value.into(), DEFAULT_SOURCE)).collect()
}

/// What a request does not name goes back to its default.
pub(super) async fn replace(cx: &Context, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let mut response = AlterConfigsResponse::default();
    for asked in request.resources {
        let new = |_: &Given| Ok(given(asked.configs.iter().map(|setting| (&setting.name, &setting.value))));
        let altered = alter(cx, asked.resource_type, &asked.resource_name, request.validate_only, &new).await;

        let result = alter_configs_response::AlterConfigsResourceResponse::default();
        let result = result.with_resource_type(asked.resource_type).with_resource_name(asked.resource_name);
        response.responses.push(result.with_error_code(code_of(&altered)).with_error_message(message_of(&altered)));
    }
    response
}

pub(super) async fn change(cx: &Context, request: IncrementalAlterConfigsRequest) -> IncrementalAlterConfigsResponse {
    let mut response = IncrementalAlterConfigsResponse::default();
    for asked in request.resources {
        let new = |old: &Given| asked.configs.iter().try_fold(old.clone(), apply);
        let altered = alter(cx, asked.resource_type, &asked.resource_name, request.validate_only, &new).await;

        let result = incremental_alter_configs_response::AlterConfigsResourceResponse::default();
        let result = result.with_resource_type(asked.resource_type).with_resource_name(asked.resource_name);
        response.responses.push(result.with_error_code(code_of(&altered)).with_error_message(message_of(&altered)));
    }
    response
}

async fn alter(
    cx: &Context,
    resource_type: i8,
    name: &str,
    validate_only: bool,
    new: &(dyn Fn(&Given) -> Result<Given> + Sync),
) -> Result<()> {
    if resource_type != TOPIC_RESOURCE {
        return Err(Error::new(
            Code::InvalidRequest,
            "only topics can be altered: see `weft gateway --help` for the rest",
        ));
    }
    cx.alter(name, validate_only, &|old| Settings::new(old.config().partitions, new(old.given())?)).await
}

fn apply(mut given: Given, change: &AlterableConfig) -> Result<Given> {
    let name = change.name.as_str();
    settings::check_name(name)?;
    let items =
        |list: &str| list.split(',').map(|item| item.trim().to_string()).filter(|item| !item.is_empty()).collect();

    let value = match (change.config_operation, change.value.as_deref()) {
        (DELETE, _) => {
            given.remove(name);
            return Ok(given);
        }
        (SET, Some(value)) => value.to_string(),
        (APPEND | SUBTRACT, Some(value)) if settings::is_list(name) => {
            let mut list: Vec<String> = items(settings::value_of(&given, name));
            let named: Vec<String> = items(value);
            list.retain(|item| !named.contains(item));
            list.extend(named.into_iter().filter(|_| change.config_operation == APPEND));
            list.join(",")
        }
        _ => {
            return Err(Error::new(
                Code::InvalidConfig,
                format!("{name} needs a value, and only a list can be added to"),
            ));
        }
    };

    given.insert(name.into(), value);
    Ok(given)
}
