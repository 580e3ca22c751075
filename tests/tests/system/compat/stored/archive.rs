//! Unpacks a fixture, starts its nodes, and connects to them.

use std::path::PathBuf;
use std::sync::Arc;

use weft_client::fsck::{FsckOptions, Verdict};
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Credential, Ino, Name};
use weft_core::ids::{ClientId, GroupId};
use weft_core::machine;
use weft_core::namespace::query::Query;
use weft_node::env::Clock;
use weft_node::identity::DataDirLock;
use weft_node::node::Node;
use weft_node::real;
use weft_node::settings::Settings;
use weft_proto::link::Dial;
use weft_proto::trust::{SecureDial, Trust};
use weft_tests::{PATIENCE, run, until};

use super::world::World;
use crate::compat::{fixture, format_of};

/// An unpacked fixture. Nodes 1 to 3 are the cluster `home`, which uses TLS, and node 4 is a second cluster.
pub(super) struct Stored {
    dir: tempfile::TempDir,
    world: Arc<World>,
}

pub(super) struct Running {
    pub(super) node: Node,
    _lock: DataDirLock,
}

impl Stored {
    pub(super) fn unpack(format: u32) -> Stored {
        weft_tests::capture_logs();

        let dir = tempfile::tempdir().unwrap();
        let archive = fixture(&format!("format-{format}/data.tar.gz"));
        run("tar", &["--no-same-owner", "-xzf", archive.to_str().unwrap(), "-C", dir.path().to_str().unwrap()]);

        let written_at = std::fs::read_to_string(dir.path().join("written-at")).unwrap().trim().parse().unwrap();
        Stored { dir, world: Arc::new(World::new(written_at, (1..=4).map(stored_addr))) }
    }

    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    /// A text file that `make.sh` put beside the data directories.
    pub(super) fn text(&self, file: &str) -> String {
        std::fs::read_to_string(self.path(file)).expect(file).trim().into()
    }

    pub(super) fn json(&self, file: &str) -> serde_json::Value {
        serde_json::from_str(&self.text(file)).expect(file)
    }

    fn settings(&self, n: u32) -> Settings {
        let settings = Settings::load(&self.path(&format!("n{n}.toml"))).unwrap();
        Settings { data: self.path(&format!("n{n}")), advertise: stored_addr(n), ..settings }
    }

    pub(super) async fn start(&self, n: u32) -> Running {
        let (mut parts, _lock) = real::open(&self.settings(n)).unwrap();
        parts.clock = self.world.clone();
        parts.dial = self.world.clone();
        parts.listen = self.world.clone();
        parts.datagrams = self.world.clone();

        Running { node: Node::start(self.settings(n), parts).await.unwrap(), _lock }
    }

    /// Connects to node `n` with the stored credential of a user.
    pub(super) async fn connect(&self, user: &str, n: u32) -> Client {
        self.connect_with(&Credential::load(&self.path(&format!("{user}.credential"))).unwrap(), n).await
    }

    pub(super) async fn connect_with(&self, credential: &Credential, n: u32) -> Client {
        let world = self.world.clone();
        let trust = Trust::new(&credential.held, Arc::new(move || Clock::now(&*world).secs.unsigned_abs())).unwrap();

        self.connect_over(Arc::new(SecureDial::new(self.world.clone(), trust)), n).await
    }

    pub(super) async fn connect_without_tls(&self, n: u32) -> Client {
        self.connect_over(self.world.clone(), n).await
    }

    async fn connect_over(&self, dial: Arc<dyn Dial>, n: u32) -> Client {
        let env = ClientEnv { dial, clock: self.world.clone(), ..ClientEnv::real() };
        Client::connect(connect_options(n), env).await.unwrap()
    }

    pub(super) fn format(&self, n: u32) -> u32 {
        format_of(&self.settings(n).data)
    }

    /// The formats of the nodes of `home`.
    pub(super) fn formats(&self) -> [u32; 3] {
        [1, 2, 3].map(|n| self.format(n))
    }

    /// Checks that `/data/late` is only in the Raft logs of `home`. Opening the stores changes them, so this consumes
    /// the copy.
    pub(super) async fn assert_the_last_write_is_unapplied(self) {
        for n in 1..=3 {
            let settings = self.settings(n);
            let (parts, _lock) = real::open(&settings).unwrap();
            let records = settings.data.join("records");

            let system = parts.records.open(&records, GroupId::SYSTEM).await.unwrap();
            let map = weft_core::site::map(&*system).unwrap();
            let volume = map.volumes.iter().find(|volume| volume.name == "data").unwrap();

            let group = parts.records.open(&records, volume.group).await.unwrap();
            let lookup = Query::Lookup { parent: Ino::ROOT, name: name("late") };
            let found = machine::query(&*group, volume.id, ClientId(0), &Cred::root(), &lookup).unwrap();
            assert!(found.is_err(), "node {n} has nothing to replay");
        }
    }
}

fn stored_addr(n: u32) -> String {
    format!("127.0.0.1:741{n}")
}

pub(super) fn connect_options(n: u32) -> ConnectOptions {
    let mut options = ConnectOptions::new([stored_addr(n)]);
    options.deadline = PATIENCE;
    options
}

pub(super) fn name(text: &str) -> Name {
    Name::parse(text.as_bytes().to_vec()).unwrap()
}

pub(super) fn user(uid: u32) -> Cred {
    Cred { uid, gid: uid, ..Cred::default() }
}

/// The output of `seq 1 LAST`.
pub(super) fn numbers(last: u32) -> String {
    (1..=last).map(|n| format!("{n}\n")).collect()
}

/// Runs a deep check. It is incomplete, and repeated, while a replica is still catching up after the start.
pub(super) async fn assert_clean(admin: &Client) {
    until("a complete check", async || {
        let report = admin.fsck(&FsckOptions { deep: true, ..FsckOptions::default() }, &|_| ()).await.unwrap();
        assert_ne!(report.verdict(), Verdict::Damaged, "{report:?}");
        report.verdict() == Verdict::Clean
    })
    .await;
}
