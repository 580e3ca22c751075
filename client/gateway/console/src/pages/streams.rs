//! Topics, consumer groups, and the latest records.

use axum::Extension;
use axum::extract::{Path, Query, State};
use bytes::Bytes;
use maud::{Markup, html};
use weft_client::fs::Fs;
use weft_kafka::batch::Batch;
use weft_kafka::records;
use weft_kafka::status::{self, GroupStatus, TopicStatus};
use weft_kafka::topic::{Topic, Topics};

use super::preview::cell;
use crate::App;
use crate::error::Result;
use crate::layout::{Page, Paging, bytes, empty, table, tag, time, url};

const LATEST: usize = 20;
/// The partitions whose latest records are read.
const MAX_PARTITIONS: i32 = 16;
const READ_BYTES: usize = 1 << 20;

fn rate(app: &App, topic: &TopicStatus) -> String {
    let written = topic.partitions.iter().map(|partition| partition.end_offset).sum();
    app.monitor.topic_rate(&topic.topic, written).map_or("–".into(), |rate| format!("{rate:.0}/s"))
}

fn groups(all: &[GroupStatus], topic: Option<&str>) -> Markup {
    let lag = |group: &GroupStatus| {
        group
            .offsets
            .iter()
            .filter(|at| topic.is_none_or(|topic| topic == at.topic))
            .map(|at| at.lag)
            .reduce(|a, b| a + b)
    };
    let shown: Vec<_> = all.iter().filter(|group| topic.is_none() || lag(group).is_some()).collect();
    let rows = html! {
        @for group in &shown {
            tr {
                th scope="row" { (group.group) }
                td { (tag("", &group.state)) } td { (group.members) } td { (lag(group).unwrap_or(0)) }
            }
        }
    };
    html! {
        h2 { "Consumer groups" }
        @if shown.is_empty() {
            p.muted { "None. A Kafka consumer with a group.id makes one." }
        } @else {
            (table(&["Group", "State", "Members", "Lag"], rows))
        }
    }
}

/// The topics are shown even if the groups cannot be.
async fn visible_groups(app: &App, topics: &Topics, topic: Option<&str>) -> Markup {
    match status::groups_through(topics, &app.own).await {
        Ok(all) => groups(&all, topic),
        Err(error) => html! { h2 { "Consumer groups" } p.muted { "They cannot be listed: " (error.to_string()) } },
    }
}

pub(crate) async fn list(State(app): State<App>, Extension(fs): Extension<Fs>, Query(paging): Query<Paging>) -> Result {
    let topics = Topics::new(fs, &app.options.streams);
    let all = topics.list().await?;
    let mut shown = Vec::new();
    if all.is_empty() {
        return Ok(Page::new(
            "/streams",
            "Streams",
            empty("There are no topics that you may read.", "weft stream create TOPIC"),
        )
        .live());
    }

    for topic in paging.of(&all) {
        // A topic may be listed for a user who can only write to it.
        shown.extend(status::topic(topic).await.ok());
    }

    let rows = html! {
        @for topic in &shown { tr {
            th scope="row" { a href=(url("/streams", &topic.topic)) { (topic.topic) } }
            td { (topic.partitions.len()) }
            td { (topic.records) } td { (bytes(topic.bytes)) } td { (rate(&app, topic)) }
        } }
    };

    let groups = visible_groups(&app, &topics, None).await;
    let body = html! {
        (table(&["Topic", "Partitions", "Records", "Size", "Rate"], rows)) (paging.links(all.len(), None)) (groups)
    };
    Ok(Page::new("/streams", "Streams", body).live())
}

/// The time, and the cells of a row, for the last records of a partition.
async fn latest(topic: &Topic, partition: i32) -> weft_kafka::Result<Vec<(i64, [String; 4])>> {
    let Some(reader) = topic.reader(partition).await? else { return Ok(Vec::new()) };
    let offsets = reader.offsets();
    let mut found = Vec::new();
    let mut next = offsets.start.max(offsets.end - LATEST as i64);
    let text = |field: &Option<Bytes>| {
        field.as_ref().map_or(String::new(), |data| cell(&String::from_utf8_lossy(&data[..data.len().min(1024)])))
    };

    while let Some(slice) = reader.locate(next, READ_BYTES).await?.filter(|_| next < offsets.end) {
        let mut batches = slice.read().await?;
        let first = next;
        while let Some(batch) = Batch::take(&mut batches)? {
            for record in records::decode(&batch)? {
                let record = record?;
                if (first..offsets.end).contains(&record.offset) {
                    found.push((
                        record.timestamp_ms,
                        [partition.to_string(), record.offset.to_string(), text(&record.key), text(&record.value)],
                    ));
                }
            }
            next = batch.next_offset();
        }

        if next <= first {
            break;
        }
    }
    Ok(found)
}

pub(crate) async fn show(State(app): State<App>, Extension(fs): Extension<Fs>, Path(name): Path<String>) -> Result {
    let topics = Topics::new(fs, &app.options.streams);
    let topic = topics.open(&name).await?;

    let mut records = Vec::new();
    for partition in 0..topic.config.partitions.min(MAX_PARTITIONS) {
        records.extend(latest(&topic, partition).await?);
    }
    records.sort_by_key(|(time_ms, _)| *time_ms);

    let status = status::topic(&topic).await?;
    let groups = visible_groups(&app, &topics, Some(&name)).await;

    let rows = html! {
        @for (time_ms, [partition, offset, key, value]) in records.iter().rev().take(LATEST) {
            tr {
                td { (time(time_ms / 1000)) }
                td.muted { "partition " (partition) ", offset " (offset) } td { (key) } td.wrap { code { (value) } }
            }
        }
    };

    let body = html! {
        div.grid {
            div.card.figure {
                h3 { "Records" } b { (status.records) span.muted { " in " (status.partitions.len()) " partitions" } }
            }
            div.card.figure { h3 { "Size" } b { (bytes(status.bytes)) } }
            div.card.figure { h3 { "Rate" } b { (rate(&app, &status)) } }
        }
        (groups)
        h2 {
            "Latest records" @if topic.config.partitions > MAX_PARTITIONS {
                " of the first " (MAX_PARTITIONS) " partitions"
            }
        }
        @if records.is_empty() { (empty("It has no records.", &format!("echo hello | weft stream produce {name}"))) }
        @else { div.stacked { (table(&["Time", "Position", "Key", "Value"], rows)) } }
    };
    Ok(Page::new("/streams", format!("Topic {name}"), body).live())
}
