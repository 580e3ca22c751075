//! A topic and a consumer group. A Kafka client wrote partition 0, with gzip, and `weft stream produce` partition 1.

use bytes::Bytes;
use weft_kafka::batch::Batch;
use weft_kafka::log::Reader;
use weft_kafka::records::{self, Record};
use weft_kafka::topic::{Config, Topic, Topics};
use weft_kafka::{Producer, status};

use super::Clusters;

async fn read(topic: &Topic, partition: i32) -> Vec<Record> {
    let reader = Reader::open(topic.partition(partition).await.unwrap()).await.unwrap();

    let mut all = Vec::new();
    while let Some(slice) = reader.locate(all.len() as i64, 1 << 20).await.unwrap() {
        let mut bytes = slice.read().await.unwrap();
        while let Some(batch) = Batch::take(&mut bytes).unwrap() {
            all.extend(records::decode(&batch).unwrap().map(Result::unwrap));
        }
    }
    all
}

async fn values(topic: &Topic, partition: i32) -> Vec<Bytes> {
    read(topic, partition).await.into_iter().map(|record| record.value.unwrap()).collect()
}

/// The committed offset and the lag of the only group, in each partition.
async fn positions(topics: &Topics) -> Vec<(i64, i64)> {
    let groups = status::groups(topics).await.unwrap();
    let [group] = &groups[..] else { panic!("unexpected groups: {groups:?}") };
    assert_eq!(group.group, "etl/1");

    group.offsets.iter().map(|position| (position.committed, position.lag)).collect()
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    let topics = Topics::new(clusters.home.clone(), "/streams");
    let topic = topics.open("events").await.unwrap();
    assert_eq!(topic.config.partitions, 2);
    assert_eq!(topic.config.retention_bytes, Some(1 << 30));

    let records = read(&topic, 0).await;
    assert_eq!(records.len(), 5);
    for (n, record) in (0..).zip(records) {
        assert_eq!(record.offset, n);
        assert_eq!(record.timestamp_ms, 1_700_000_000_000 + n);
        assert_eq!(record.headers().collect::<Vec<_>>(), [("origin".into(), Some("plant".into()))]);
        assert_eq!(record.key.unwrap(), format!("key {n}"));
        assert_eq!(record.value.unwrap(), format!("value {n}").repeat(20));
    }

    assert_eq!(values(&topic, 1).await, ["first", "second"]);
    assert_eq!(positions(&topics).await, [(3, 2), (2, 0)]);
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let topics = Topics::new(clusters.home.clone(), "/streams");

    for (partition, end) in [(0, 5), (1, 2)] {
        let mut producer = Producer::new(topics.clone(), "events", partition).await.unwrap();
        assert_eq!(producer.send(&["third".into()]).await.unwrap(), end);
        producer.close().await.unwrap();
    }

    assert_eq!(values(&topics.open("events").await.unwrap(), 1).await, ["first", "second", "third"]);
    assert_eq!(positions(&topics).await, [(3, 3), (2, 1)]);

    // A deletion renames the topic, and then removes its files.
    topics.create("doomed", Config::new(1, None, None)).await.unwrap();
    let mut producer = Producer::new(topics.clone(), "doomed", 0).await.unwrap();
    producer.send(&["first".into()]).await.unwrap();
    clusters.home.rename("/streams/doomed", "/streams/.@gone").await.unwrap();
    clusters.home.remove_file(format!("/streams/.@gone/0/{:020}.log", 0)).await.unwrap();
    assert_eq!(producer.send(&["second".into()]).await.unwrap_err().to_string(), "topic doomed has been deleted");
    producer.close().await.unwrap();
    clusters.home.remove_dir_all("/streams/.@gone").await.unwrap();
}
