//! The catalog, as a user sees it who may not read the data.

use weft_dataops::catalog::{Catalog, Search};

use super::Clusters;

async fn search(catalog: &Catalog, words: &str) -> Vec<String> {
    let found = catalog.search(&Search { words: words.into(), ..Search::default() }).await.unwrap();
    found.into_iter().map(|listed| listed.entry.path).collect()
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    let catalog = Catalog::new(clusters.login("dora").await);
    assert_eq!(search(&catalog, "consumer").await, ["/risk/loans"]);
    assert!(search(&catalog, "consumer amount").await.is_empty());

    let listed = catalog.show("/risk/loans").await.unwrap();
    assert!(!listed.access);
    assert_eq!(listed.policies, ["risk"]);

    let entry = listed.entry;
    assert_eq!([entry.kind, entry.title, entry.description], ["dataset", "Consumer loans", "All loans since 2020."]);
    assert_eq!(entry.tags, ["credit"]);
    assert_eq!(entry.versions, [1]);
    assert!(entry.columns.is_empty(), "they may be a record");

    let entry = Catalog::new(clusters.login("anna").await).show("/risk/loans").await.unwrap().entry;
    assert_eq!(entry.columns.into_iter().map(|column| column.name).collect::<Vec<_>>(), ["customer_id", "amount"]);
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let catalog = Catalog::new(clusters.home.clone());

    catalog.add("/streams/events").await.unwrap();
    assert_eq!(search(&catalog, "events").await, ["/streams/events"]);

    // Publishing and retiring have replaced the stored entry.
    assert_eq!(catalog.show("/releases/churn").await.unwrap().entry.versions, [2, 4]);
}
