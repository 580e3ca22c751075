//! The fixture of Weft 0.2.1. Each module has `assert_intact`, which changes nothing that `make.sh` stored, and
//! `assert_usable`, which builds on it.
//!
//! The cluster `home` has TLS and all that expires, so it runs in this process by the fixture's clock. The cluster
//! `plain` has all that needs a gateway or the store of a tier, so the binary runs it. Each has a backup in the
//! repository.

mod hub;
mod lazy_mirror;
mod mlflow;
mod plain;
mod sign_in;
mod streams;
mod tier;
mod trash;

use weft_client::Cred;
use weft_client::fs::Fs;
use weft_node::identity::FORMAT;
use weft_tests::{Cluster, Shell, until};

use self::plain::Plain;
use super::archive::{Stored, assert_clean};
use crate::compat::format_of;

/// The node of the cluster without TLS.
const PLAIN: u32 = 4;

async fn assert_home_intact(stored: &Stored, home: &Fs) {
    assert_eq!(home.read("/data/late").await.unwrap(), "late\n");

    sign_in::assert_intact(stored, home).await;
    trash::assert_intact(stored, home).await;
    lazy_mirror::assert_intact(home).await;
}

fn assert_plain_intact(plain: &Plain<'_>) {
    mlflow::assert_intact(plain);
    hub::assert_intact(plain);
    streams::assert_intact(plain);
    tier::assert_intact(plain);

    plain.shell.run("weft fsck --deep");
}

/// Restores the stored backup of the cluster `name`.
fn restore(stored: &Stored, name: &str, cluster: &Cluster) -> Shell {
    let shell = cluster.shell().with("REPO", stored.path("repository"));
    let shell = shell.with("WEFT_BACKUP_KEY_FILE", stored.path("public.key"));

    shell.run(&format!(r#"weft backup restore "$REPO" {}"#, stored.text(&format!("{name}.backup"))));
    shell
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sign_in_a_deleted_volume_and_a_lazy_mirror_of_format_15_open_intact() {
    Stored::unpack(15).assert_the_last_write_is_unapplied().await;

    let stored = Stored::unpack(15);
    let mut nodes = Vec::new();
    for n in 1..=3 {
        nodes.push(stored.start(n).await);
    }
    let home = Fs::new(stored.connect("home", 1).await, Cred::root());

    assert_home_intact(&stored, &home).await;
    home.write("/data/before-upgrade", "old level").await.unwrap();
    assert_eq!(stored.formats(), [15; 3]);

    until("the upgrade", async || home.client().upgrade().await.unwrap().blockers.is_empty()).await;
    until("the new format", async || stored.formats() == [FORMAT; 3]).await;
    assert_eq!(home.read("/data/before-upgrade").await.unwrap(), "old level");
    assert_home_intact(&stored, &home).await;

    // The source of the mirror stays at its level.
    lazy_mirror::assert_unfetched(&home).await;
    nodes.push(stored.start(PLAIN).await);
    let source = Fs::new(stored.connect_without_tls(PLAIN).await, Cred::root());
    lazy_mirror::assert_usable(&home, &source).await;
    assert_eq!(stored.format(PLAIN), 15);

    sign_in::assert_usable(&stored, &home).await;
    trash::assert_usable(&home).await;
    assert_clean(home.client()).await;

    for running in nodes {
        running.node.shutdown().await;
    }
}

#[test]
fn runs_commits_a_compacted_topic_and_a_tier_of_format_15_open_intact() {
    let stored = Stored::unpack(15);
    let cluster = plain::start(&stored);
    let plain = Plain::serve(&stored, &cluster);
    let data = cluster.nodes[0].directory.join("data");

    assert_plain_intact(&plain);
    assert_eq!(format_of(&data), 15);

    plain.shell.run("weft cluster upgrade");
    assert_eq!(format_of(&data), FORMAT);
    assert_plain_intact(&plain);

    mlflow::assert_usable(&plain);
    hub::assert_usable(&plain);
    streams::assert_usable(&plain);
    tier::assert_usable(&plain);
    plain.shell.run("weft fsck --deep");
}

#[test]
fn a_backup_of_0_2_1_restores_runs_commits_a_compacted_topic_and_tiered_data() {
    let stored = Stored::unpack(15);
    let cluster = Cluster::start(1);

    // The restored cluster finds neither the store nor the key of the tier, so the data comes from the backup.
    let shell = restore(&stored, "plain", &cluster);
    let plain = Plain::serve(&stored, &cluster);
    assert_plain_intact(&plain);
    mlflow::assert_usable(&plain);
    hub::assert_usable(&plain);

    shell.run(r#"weft backup create "$REPO""#);
    let verified = shell.json(r#"weft backup verify "$REPO" --deep --json"#);
    assert_eq!(verified["intact"].as_array().unwrap().len(), 3);
}

#[test]
fn a_backup_of_0_2_1_restores_an_account_and_a_deleted_volume() {
    let stored = Stored::unpack(15);
    let cluster = Cluster::start_secure(1);
    let shell = restore(&stored, "home", &cluster);

    let users = shell.json("weft user list --json");
    let ada = users.as_array().unwrap().iter().find(|user| user["name"] == "ada").expect("the user");
    assert_eq!(ada["account"]["issuer"], sign_in::ISSUER);
    assert_eq!(ada["account"]["subject"], sign_in::SUBJECT);
    assert_eq!(ada["groups"], serde_json::json!(["analysts"]));
    assert_eq!(shell.run("weft cat /data/people/ada"), "notes of Ada");

    trash::assert_restored(&stored, &shell);
    shell.run("seq 20000 | weft put - /data/new; weft fsck --deep");
}
