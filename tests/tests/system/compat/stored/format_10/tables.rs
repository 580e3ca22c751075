//! A document table, and the versions that its writer was given.

use futures::TryStreamExt;
use weft_dataops::Error;
use weft_dataops::table::{Condition, Json, Range, Table, Version};

use super::Clusters;

async fn open(clusters: &Clusters) -> Table {
    Table::open(&clusters.home, "/data/users").await.unwrap()
}

fn version(clusters: &Clusters, file: &str) -> Version {
    clusters.stored.text(file).parse().unwrap()
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    let table = open(clusters).await;
    let expected = [
        (".hidden", "null"),
        ("a/b c%", "[1,2.50]"),
        ("ada", r#"{"plan":"pro"}"#),
        ("bob", r#"{"id":"bob"}"#),
        ("eve", r#"{"id":"eve"}"#),
    ];

    let documents: Vec<_> = table.scan(Range::default()).try_collect().await.unwrap();
    let scanned: Vec<_> = documents.iter().map(|document| (document.key.as_str(), document.value.as_str())).collect();
    assert_eq!(scanned, expected);

    for (key, value) in expected {
        assert_eq!(table.get(key).await.unwrap().expect(key).value.as_str(), value);
    }
    assert_eq!(table.get("ada").await.unwrap().unwrap().version, version(clusters, "ada.version"));
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let table = open(clusters).await;
    let value = Json::parse(b"7").unwrap();

    let stale = table.put("ada", &value, Condition::Version(version(clusters, "ada.old-version"))).await;
    assert!(matches!(stale, Err(Error::Conflict(_))), "{stale:?}");

    table.put("ada", &value, Condition::Version(version(clusters, "ada.version"))).await.unwrap();
    table.put("gone", &value, Condition::Absent).await.unwrap();
    for key in ["ada", "gone"] {
        assert_eq!(table.get(key).await.unwrap().expect(key).value.as_str(), "7");
    }
}
