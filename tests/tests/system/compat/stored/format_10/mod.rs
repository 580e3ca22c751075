//! The fixture of Weft 0.2. Each module has `assert_intact`, which changes nothing that `make.sh` stored, and
//! `assert_usable`, which builds on it.

mod audit;
mod catalog;
mod keys;
mod objects;
mod policies;
mod releases;
mod streams;
mod tables;
mod tenants;

use weft_client::Cred;
use weft_client::fs::Fs;
use weft_node::identity::FORMAT;
use weft_tests::until;

use super::archive::{Stored, assert_clean, user};

/// The node of the cluster without TLS.
const PLAIN: u32 = 4;

/// Both clusters of the fixture, as their administrators see them.
struct Clusters {
    stored: Stored,
    home: Fs,
    plain: Fs,
}

impl Clusters {
    /// The cluster `home`, as one of its users sees it.
    async fn login(&self, name: &str) -> Fs {
        let uid = match name {
            "gateway" | "lena" | "rita" => 0,
            "maria" => 1001,
            "intern" => 1002,
            "anna" => 1003,
            "ben" => 1004,
            "carl" => 1005,
            "dora" => 1006,
            "emil" => 1007,
            _ => panic!("the fixture has no user {name}"),
        };
        let cred = if uid == 0 { Cred::root() } else { user(uid) };

        Fs::new(self.stored.connect(name, 1).await, cred)
    }

    async fn assert_intact(&self) {
        assert_eq!(self.home.read("/data/late").await.unwrap(), "late\n");

        releases::assert_intact(self).await;
        tables::assert_intact(self).await;
        streams::assert_intact(self).await;
        objects::assert_intact(self).await;
        keys::assert_intact(self).await;
        tenants::assert_intact(self).await;
        policies::assert_intact(self).await;
        catalog::assert_intact(self).await;

        self.assert_clean().await;
    }

    async fn assert_usable(&self) {
        releases::assert_usable(self).await;
        tables::assert_usable(self).await;
        streams::assert_usable(self).await;
        objects::assert_usable(self).await;
        keys::assert_usable(self).await;
        tenants::assert_usable(self).await;
        policies::assert_usable(self).await;
        catalog::assert_usable(self).await;
        audit::assert_usable(self).await;

        self.assert_clean().await;
    }

    async fn assert_clean(&self) {
        assert_clean(self.home.client()).await;
        assert_clean(self.plain.client()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_10_opens_intact_and_stays_format_10_until_the_upgrade() {
    Stored::unpack(10).assert_the_last_write_is_unapplied().await;

    let stored = Stored::unpack(10);
    let mut nodes = Vec::new();
    for n in 1..=4 {
        nodes.push(stored.start(n).await);
    }
    let home = Fs::new(stored.connect("home", 1).await, Cred::root());
    let plain = Fs::new(stored.connect_without_tls(PLAIN).await, Cred::root());
    let clusters = Clusters { stored, home, plain };

    // The other checks add to the audit trail.
    audit::assert_intact(&clusters).await;
    clusters.assert_intact().await;
    clusters.home.write("/data/before-upgrade", "old level").await.unwrap();
    assert_eq!(clusters.stored.formats(), [10; 3]);
    assert_eq!(clusters.stored.format(PLAIN), 10);

    for admin in [&clusters.home, &clusters.plain] {
        until("the upgrade", async || admin.client().upgrade().await.unwrap().blockers.is_empty()).await;
    }
    until("the new format", async || (1..=4).all(|n| clusters.stored.format(n) == FORMAT)).await;
    assert_eq!(clusters.home.read("/data/before-upgrade").await.unwrap(), "old level");
    clusters.assert_intact().await;
    clusters.assert_usable().await;

    for running in nodes {
        running.node.shutdown().await;
    }
}
