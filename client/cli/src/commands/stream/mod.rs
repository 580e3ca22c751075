//! `weft stream`.

mod consume;
mod produce;

use std::time::Duration;

use serde_json::json;
use weft_client::health::units;
use weft_kafka::status::{self, TopicStatus};
use weft_kafka::topic::{Config, Topics};

use crate::args::{ConnectArgs, StreamArgs, StreamCommand};
use crate::confirm;
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::output;
use crate::path::escape;
use crate::table::Align::{Left, Right};
use crate::table::Table;

pub(crate) async fn run(to: &ConnectArgs, StreamArgs { command, streams, json }: StreamArgs) -> Result<(), Failure> {
    let fs = until_interrupted(connect_fs(to)).await?;
    let topics = Topics::new(fs.clone(), &streams);
    let done = match command {
        StreamCommand::Produce { topic, partition } => produce::run(topics, &topic, partition, json).await,
        command => until_interrupted(dispatch(&topics, command, json)).await,
    };
    done.and(close(fs.client()).await)
}

async fn dispatch(topics: &Topics, command: StreamCommand, json: bool) -> Result<(), Failure> {
    match command {
        StreamCommand::Create { topic, partitions, retention, retention_bytes } => {
            let config = Config::new(partitions, retention.map(|limit| limit.as_millis() as u64), retention_bytes);
            let path = topics.path(&topic);
            let created = topics.create(&topic, config).await.doing(format!("create {path}"))?;
            let status = status::topic(&created).await.doing("read the topic")?;
            match json {
                true => output::exact_json(&status),
                false => {
                    output::line(format!("created topic {topic} at {path}; retention: {}", self::retention(&status)))
                }
            }
        }
        StreamCommand::List => list(topics, json).await,
        StreamCommand::Show { topic } => {
            let status = async { status::topic(&topics.open(&topic).await?).await }.await.doing("show the topic")?;
            if json { output::exact_json(&status) } else { output::line(describe(&status, &topics.path(&topic))) }
        }
        StreamCommand::Delete { topic, yes } => {
            if !yes {
                topics.open(&topic).await.doing("delete the topic")?;
                confirm::typed("delete the topic", "all its records will be deleted permanently", &topic).await?;
            }
            topics.delete(&topic).await.doing("delete the topic")?;
            output::done(json, json!({ "topic": topic }), format!("deleted topic {topic}"))
        }
        StreamCommand::Groups => groups(topics, json).await,
        StreamCommand::Consume { topic, from_beginning, follow, partition } => {
            let topic = topics.open(&topic).await.doing("consume")?;
            consume::run(&topic, partition, from_beginning, follow || !from_beginning, json).await
        }
        StreamCommand::Produce { .. } => unreachable!("it handles interrupts itself"),
    }
}

async fn list(topics: &Topics, json: bool) -> Result<(), Failure> {
    let mut all = Vec::new();
    for topic in topics.list().await.doing("list the topics")? {
        all.push(status::topic(&topic).await.doing(format!("read topic {}", topic.name))?);
    }
    if json {
        return output::exact_json(&all);
    } else if all.is_empty() {
        output::note(format!("no topics in {}: `weft stream create TOPIC` makes one", topics.path("")));
        return Ok(());
    }
    let mut table =
        Table::new([("TOPIC", Left), ("PARTITIONS", Right), ("RECORDS", Right), ("SIZE", Right), ("RETENTION", Left)]);
    for topic in all {
        let (partitions, retention) = (topic.partitions.len().to_string(), retention(&topic));
        table.row([topic.topic, partitions, topic.records.to_string(), units::bytes(topic.bytes), retention]);
    }
    output::line(table.render().trim_end())
}

async fn groups(topics: &Topics, json: bool) -> Result<(), Failure> {
    let groups = status::groups(topics).await.doing("list the groups")?;
    if json {
        return output::exact_json(&groups);
    } else if groups.is_empty() {
        output::note("no consumer groups: a Kafka consumer with a group.id makes one");
        return Ok(());
    }
    let mut table =
        Table::new([("GROUP", Left), ("STATE", Left), ("MEMBERS", Right), ("LAG", Right), ("TOPICS", Left)]);
    for group in groups {
        let mut topics: Vec<_> = group.offsets.into_iter().map(|position| position.topic).collect();
        topics.dedup();
        table.row([
            escape(group.group.as_bytes()),
            group.state,
            group.members.to_string(),
            group.lag.to_string(),
            topics.join(", "),
        ]);
    }
    output::line(table.render().trim_end())
}

fn describe(topic: &TopicStatus, path: &str) -> String {
    let mut table = Table::new(["PARTITION", "START", "END", "SEGMENTS", "SIZE"].map(|name| (name, Right)));
    for each in &topic.partitions {
        let numbers = [each.partition.into(), each.start_offset, each.end_offset, each.segments as i64];
        table.row(numbers.iter().map(i64::to_string).chain([units::bytes(each.bytes)]));
    }
    let (mode, size) = (if topic.read_only { " (read-only)" } else { "" }, units::bytes(topic.bytes));
    format!(
        "{path}{mode}: {} records, {size}\nretention: {}\n\n{}",
        topic.records,
        retention(topic),
        table.render().trim_end()
    )
}

fn retention(topic: &TopicStatus) -> String {
    let time = topic.retention_ms.map(|ms| humantime::format_duration(Duration::from_millis(ms)).to_string());
    let size = topic.retention_bytes.map(|bytes| format!("{} a partition", units::bytes(bytes)));
    time.into_iter().chain(size).reduce(|time, size| format!("{time} or {size}")).unwrap_or_else(|| "unlimited".into())
}
