//! A store that answers every request with `503 SlowDown` for two minutes, from the middle of the work.

use weft_tests::Cluster;

use super::azurite::Azurite;
use super::minio::Minio;
use super::proxy::Fault;
use super::{CREATE_TIER, MOVE, Site, Store, bounded};

const FAULTS: &[Fault] = &[Fault::Pass, Fault::Throttle];

#[test]
#[ignore = "long tier: installs MinIO, and takes minutes"]
fn a_backup_on_minio_outlasts_throttling() {
    check_backup(Minio::start);
}

#[test]
#[ignore = "long tier: installs Azurite, and takes minutes"]
fn a_backup_on_azurite_outlasts_throttling() {
    check_backup(Azurite::start);
}

#[test]
#[ignore = "long tier: installs MinIO, and takes minutes"]
fn a_tier_on_minio_outlasts_throttling() {
    check_tier(Minio::start);
}

#[test]
#[ignore = "long tier: installs Azurite, and takes minutes"]
fn a_tier_on_azurite_outlasts_throttling() {
    check_tier(Azurite::start);
}

fn check_backup<S: Store>(start_store: fn(&Cluster) -> S) {
    // Enough for several packs.
    let site = Site::start(10, "4M");
    let restored = site.start_empty();
    let store = start_store(&site.cluster);
    let (proxy, shell) = store.proxied(&site.shell);

    shell.run("weft backup init $REPO");
    proxy.inject(FAULTS, || shell.run(&bounded("weft backup create $REPO")));

    // Each reader has a proxy of its own, so that they wait side by side.
    let readers =
        ["weft backup restore $REPO", "weft backup get $REPO latest /data/tree out", "weft backup verify $REPO --deep"];
    std::thread::scope(|scope| {
        for command in readers {
            let (proxy, shell) = store.proxied(&restored.shell);
            scope.spawn(move || proxy.inject(FAULTS, || shell.run(&bounded(command))));
        }
    });
    shell.run("diff -r tree out/tree");
    restored.check_tree();
}

fn check_tier<S: Store>(start_store: fn(&Cluster) -> S) {
    let site = Site::start(10, "4M");
    let store = start_store(&site.cluster);
    let (proxy, shell) = store.proxied(&site.shell);

    shell.run(CREATE_TIER);
    proxy.inject(FAULTS, || shell.run(&bounded(MOVE)));
    assert_eq!(site.local_bytes(), 0);
    site.cluster.wait_healthy();

    proxy.inject(FAULTS, || site.check_tree());
    site.cluster.wait_healthy();
    shell.run("weft fsck --deep");
}
