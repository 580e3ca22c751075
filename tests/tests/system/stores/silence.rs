//! Connections that stay open and carry nothing more, as after a firewall has dropped their state.
//!
//! The files are small, because the time for which Weft waits for an upload grows with its size.

use std::time::{Duration, Instant};

use weft_tests::{Cluster, OPTIMISED};

use super::azurite::Azurite;
use super::minio::Minio;
use super::proxy::Fault;
use super::{CREATE_TIER, MOVE, Site, Store, bounded};

#[test]
#[ignore = "long tier: installs MinIO, and takes minutes"]
fn a_backup_on_minio_gets_past_silent_connections() {
    check_backup(Minio::start);
}

#[test]
#[ignore = "long tier: installs Azurite, and takes minutes"]
fn a_backup_on_azurite_gets_past_silent_connections() {
    check_backup(Azurite::start);
}

#[test]
#[ignore = "long tier: installs MinIO, and takes minutes"]
fn a_tier_on_minio_gets_past_silent_connections() {
    check_tier(Minio::start);
}

#[test]
#[ignore = "long tier: installs Azurite, and takes minutes"]
fn a_tier_on_azurite_gets_past_silent_connections() {
    check_tier(Azurite::start);
}

fn check_backup<S: Store>(start_store: fn(&Cluster) -> S) {
    let site = Site::start(2, "512K");
    let restored = site.start_empty();
    let store = start_store(&site.cluster);
    let (proxy, shell) = store.proxied(&site.shell);
    let faults = [Fault::Swallow, Fault::Stall, Fault::LoseResponse];

    shell.run("weft backup init $REPO");
    proxy.inject(&faults, || shell.run(&bounded("weft backup create $REPO")));

    let there = store.configure(restored.shell.clone(), proxy.port);
    proxy.inject(&faults, || there.run(&bounded("weft backup restore $REPO")));
    restored.check_tree();
    shell.run("weft backup verify $REPO --deep");
}

fn check_tier<S: Store>(start_store: fn(&Cluster) -> S) {
    let site = Site::start(2, "512K");
    let store = start_store(&site.cluster);
    let (proxy, shell) = store.proxied(&site.shell);
    let faults = [Fault::Stall, Fault::LoseResponse];

    shell.run(CREATE_TIER);
    promptly(|| proxy.inject(&faults, || shell.run(&bounded(MOVE))));
    assert_eq!(site.local_bytes(), 0);

    promptly(|| proxy.inject(&faults, || site.check_tree()));
    shell.run("weft fsck --deep");
}

/// Runs `work`, whose two silent requests should cost at most half a minute each.
fn promptly<T>(work: impl FnOnce() -> T) {
    let began = Instant::now();
    work();
    if OPTIMISED {
        assert!(began.elapsed() < Duration::from_secs(100), "it took {:?}", began.elapsed());
    }
}
