//! A link of 1 Mbit/s. Four chunks of 4 MiB that share it are in flight for over two minutes.

use std::time::{Duration, Instant};

use weft_tests::Cluster;

use super::azurite::Azurite;
use super::minio::Minio;
use super::{CREATE_TIER, MOVE, Site, Store, bounded};

const BITS_PER_S: u32 = 1_000_000;

#[test]
#[ignore = "long tier: installs MinIO, and takes minutes"]
fn a_backup_on_minio_works_over_a_slow_link() {
    check_backup(Minio::start);
}

#[test]
#[ignore = "long tier: installs Azurite, and takes minutes"]
fn a_backup_on_azurite_works_over_a_slow_link() {
    check_backup(Azurite::start);
}

#[test]
#[ignore = "long tier: installs MinIO, and takes minutes"]
fn a_tier_on_minio_works_over_a_slow_link() {
    check_tier(Minio::start);
}

#[test]
#[ignore = "long tier: installs Azurite, and takes minutes"]
fn a_tier_on_azurite_works_over_a_slow_link() {
    check_tier(Azurite::start);
}

fn check_backup<S: Store>(start_store: fn(&Cluster) -> S) {
    let site = Site::start(4, "4M");
    let restored = site.start_empty();
    let store = start_store(&site.cluster);
    let (proxy, shell) = store.proxied(&site.shell);
    proxy.limit(BITS_PER_S);

    shell.run("weft backup init $REPO");
    crosses_the_link(|| shell.run(&bounded("weft backup create $REPO")));

    let there = store.configure(restored.shell.clone(), proxy.port);
    crosses_the_link(|| there.run(&bounded("weft backup restore $REPO")));
    restored.check_tree();
}

fn check_tier<S: Store>(start_store: fn(&Cluster) -> S) {
    let site = Site::start(4, "4M");
    let store = start_store(&site.cluster);
    let (proxy, shell) = store.proxied(&site.shell);
    proxy.limit(BITS_PER_S);

    shell.run(CREATE_TIER);
    crosses_the_link(|| shell.run(&bounded(MOVE)));
    assert_eq!(site.local_bytes(), 0);

    crosses_the_link(|| site.check_tree());
}

/// Runs `work`, and checks that no cache has spared it the link.
fn crosses_the_link<T>(work: impl FnOnce() -> T) {
    let began = Instant::now();
    work();
    assert!(began.elapsed() > Duration::from_secs(120), "it took only {:?}", began.elapsed());
}
