//! `weft stream`.

mod consume;
mod produce;
mod settings;

use serde::Serialize;
use serde_json::json;
use weft_client::Client;
use weft_client::health::units;
use weft_kafka::settings::{Given, Settings};
use weft_kafka::status::{self, TopicStatus};
use weft_kafka::topic::{Topic, Topics};

use crate::args::{ConnectArgs, StreamArgs, StreamCommand};
use crate::confirm;
use crate::connect::{close, connect_fs, connect_lasting};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::output;
use crate::path::escape;
use crate::table::Align::{Left, Right};
use crate::table::Table;

/// A topic as the commands print it.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    status: TopicStatus,
    compacted: bool,
    settings: Given,
    #[serde(skip)]
    retention: String,
}

impl Shown {
    async fn of(topic: &Topic) -> weft_kafka::Result<Shown> {
        let all = topic.settings();
        let status = status::topic(topic).await?;
        Ok(Shown {
            status,
            compacted: all.is_compacted(),
            settings: all.given().clone(),
            retention: settings::retention(all),
        })
    }

    fn print(&self, json: bool, text: String) -> Result<(), Failure> {
        if json { output::exact_json(self) } else { output::line(text) }
    }
}

pub(crate) async fn run(to: &ConnectArgs, StreamArgs { command, streams, json }: StreamArgs) -> Result<(), Failure> {
    let fs = match &command {
        StreamCommand::Produce { .. } | StreamCommand::Consume { .. } => until_interrupted(connect_lasting(to)).await?,
        _ => until_interrupted(connect_fs(to)).await?,
    };
    let topics = Topics::new(fs.clone(), &streams);
    let done = match command {
        StreamCommand::Produce { topic, partition, key_separator } => {
            produce::run(topics, &topic, partition, key_separator, json).await
        }
        command => until_interrupted(dispatch(fs.client(), &topics, command, json)).await,
    };
    done.and(close(fs.client()).await)
}

async fn dispatch(client: &Client, topics: &Topics, command: StreamCommand, json: bool) -> Result<(), Failure> {
    match command {
        StreamCommand::Create { topic, partitions, settings } => {
            let path = topics.path(&topic);
            let create = async {
                let settings = Settings::new(partitions, settings::apply(Given::new(), &settings, &[])?)?;
                Shown::of(&topics.create_with(&topic, &settings).await?).await
            };
            let shown = create.await.doing(format!("create {path}"))?;
            shown.print(json, format!("created topic {topic} at {path}; retention: {}", shown.retention))
        }
        StreamCommand::Alter { topic, partitions, settings, unset } => {
            if settings.retention.is_some_and(|limit| limit.lacks_unit) {
                return Err(Failure::usage("--retention needs a unit, such as 7d or 12h"));
            }

            let alteration = |old: &Settings| {
                let given = settings::apply(old.given().clone(), &settings, &unset)?;
                Settings::new(partitions.unwrap_or(old.config().partitions), given)
            };
            let alter = async { Shown::of(&topics.alter(&topic, &alteration).await?).await };
            let shown = alter.await.doing(format!("alter {}", topics.path(&topic)))?;
            shown.print(json, describe(&shown, &topics.path(&topic)))
        }
        StreamCommand::List => list(topics, json).await,
        StreamCommand::Show { topic, all_settings } => {
            let found = topics.open(&topic).await.doing("show the topic")?;
            let mut shown = Shown::of(&found).await.doing("show the topic")?;
            if all_settings {
                shown.settings = found.settings().all().map(|(name, value)| (name.into(), value)).collect();
            }
            shown.print(json, describe(&shown, &topics.path(&topic)))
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
            consume::run(client, topics, &topic, partition, from_beginning, follow || !from_beginning, json).await
        }
        StreamCommand::Produce { .. } => unreachable!("it handles interrupts itself"),
    }
}

async fn list(topics: &Topics, json: bool) -> Result<(), Failure> {
    let mut all = Vec::new();
    for topic in topics.list().await.doing("list the topics")? {
        match Shown::of(&topic).await {
            Ok(shown) => all.push(shown),
            Err(weft_kafka::Error::Cluster(error)) if error.refusal().is_none() => {
                Err(error).doing("list the topics")?
            }
            // One that is damaged, or that the user may only write to, must not hide the others.
            failed => failed.doing(format!("read topic {}", topic.name)).err().iter().for_each(output::warning),
        }
    }

    if json {
        return output::exact_json(&all);
    } else if all.is_empty() {
        output::note(format!("no topics in {}: `weft stream create TOPIC` makes one", topics.path("")));
        return Ok(());
    }

    let mut table =
        Table::new([("TOPIC", Left), ("PARTITIONS", Right), ("RECORDS", Right), ("SIZE", Right), ("RETENTION", Left)]);
    for Shown { status: topic, retention, .. } in all {
        let partitions = topic.partitions.len().to_string();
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

fn describe(Shown { status: topic, settings, retention, .. }: &Shown, path: &str) -> String {
    let mut table = Table::new(["PARTITION", "START", "END", "SEGMENTS", "SIZE"].map(|name| (name, Right)));
    for each in &topic.partitions {
        let numbers = [each.partition.into(), each.start_offset, each.end_offset, each.segments as i64];
        table.row(numbers.iter().map(i64::to_string).chain([units::bytes(each.bytes)]));
    }

    let mode = if topic.read_only { " (read-only)" } else { "" };
    let size = units::bytes(topic.bytes);
    let settings: String =
        settings.iter().map(|(name, value)| format!("  {name}={}\n", escape(value.as_bytes()))).collect();
    format!(
        "{path}{mode}: {} records, {size}\nretention: {retention}\n{settings}\n{}",
        topic.records,
        table.render().trim_end()
    )
}
