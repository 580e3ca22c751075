//! Data directories that Weft 0.1 wrote (`fixtures/format-5/make.sh`) open intact, and can be upgraded.
//!
//! The nodes run in this process on the real disk and stores. Their clock starts at the time when the fixture was
//! written, so its certificates never expire, and the addresses in it are mapped to free ports.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use weft_client::fsck::{FsckOptions, Verdict};
use weft_client::{
    Blocker, Client, ClientEnv, ConnectOptions, Cred, Credential, Error, FeatureLevel, Ino, Name, NodeId, Refusal,
    Timestamp, XattrName,
};
use weft_core::entry::Command;
use weft_core::ids::{ClientId, GroupId, VolumeId};
use weft_core::machine;
use weft_core::namespace::op::{Held, Op};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::Query;
use weft_node::identity::{DataDirLock, FORMAT};
use weft_node::node::Node;
use weft_node::parts::{Clock, DatagramSocket, Datagrams};
use weft_node::real::{self, Udp};
use weft_node::settings::Settings;
use weft_proto::link::{Accept, Dial, Link, Listen, Tcp};
use weft_proto::trust::{SecureDial, Trust};
use weft_tests::{PATIENCE, free_port, run, until};

use super::{fixture, format_of};

/// The clock and the network of the fixture.
struct World {
    written_at: i64,
    started: Instant,
    addrs: BTreeMap<String, String>,
}

impl World {
    fn addr(&self, stored: &str) -> io::Result<&str> {
        self.addrs.get(stored).map(String::as_str).ok_or_else(|| io::Error::other(format!("no node at {stored}")))
    }
}

impl Clock for World {
    fn now(&self) -> Timestamp {
        let elapsed = self.started.elapsed();
        Timestamp { secs: self.written_at + 1 + elapsed.as_secs() as i64, nanos: elapsed.subsec_nanos() }
    }
}

impl weft_client::env::Clock for World {
    fn now(&self) -> Timestamp {
        Clock::now(self)
    }
}

#[tonic::async_trait]
impl Dial for World {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        Tcp.dial(self.addr(addr)?).await
    }
}

#[tonic::async_trait]
impl Listen for World {
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Accept>> {
        Tcp.listen(self.addr(addr)?).await
    }
}

#[tonic::async_trait]
impl Datagrams for World {
    async fn bind(&self, addr: &str) -> io::Result<Arc<dyn DatagramSocket>> {
        Udp.bind(addr).await
    }

    async fn find(&self, addr: &str) -> io::Result<SocketAddr> {
        Udp.find(self.addr(addr)?).await
    }
}

/// The unpacked fixture: nodes 1 to 3 are cluster `home`, node 4 is cluster `edge`.
struct Stored {
    dir: tempfile::TempDir,
    world: Arc<World>,
}

struct Running {
    node: Node,
    _lock: DataDirLock,
}

impl Stored {
    fn unpack() -> Stored {
        weft_tests::capture_logs();
        let dir = tempfile::tempdir().unwrap();
        let text = |path: &Path| path.to_str().unwrap().to_string();
        run("tar", &["--no-same-owner", "-xzf", &text(&fixture("format-5/data.tar.gz")), "-C", &text(dir.path())]);
        let written_at = std::fs::read_to_string(dir.path().join("written-at")).unwrap().trim().parse().unwrap();
        let addrs = (1..=4).map(|n| (stored_addr(n), format!("127.0.0.1:{}", free_port()))).collect();
        Stored { dir, world: Arc::new(World { written_at, started: Instant::now(), addrs }) }
    }

    fn settings(&self, n: u32) -> Settings {
        let settings = Settings::load(&self.dir.path().join(format!("n{n}.toml"))).unwrap();
        Settings { data: self.dir.path().join(format!("n{n}")), advertise: stored_addr(n), ..settings }
    }

    async fn start(&self, n: u32) -> Running {
        let (mut parts, _lock) = real::open(&self.settings(n)).unwrap();
        (parts.clock, parts.dial) = (self.world.clone(), self.world.clone());
        (parts.listen, parts.datagrams) = (self.world.clone(), self.world.clone());
        Running { node: Node::start(self.settings(n), parts).await.unwrap(), _lock }
    }

    async fn connect(&self, user: &str, n: u32) -> Client {
        let credential = Credential::load(&self.dir.path().join(format!("{user}.credential"))).unwrap();
        let world = self.world.clone();
        let trust = Trust::new(&credential.held, Arc::new(move || Clock::now(&*world).secs.unsigned_abs())).unwrap();
        let dial = Arc::new(SecureDial::new(self.world.clone(), trust));
        let mut options = ConnectOptions::new([stored_addr(n)]);
        options.deadline = PATIENCE;
        Client::connect(options, ClientEnv { dial, clock: self.world.clone(), ..ClientEnv::real() }).await.unwrap()
    }

    fn formats(&self) -> Vec<u32> {
        (1..=3).map(|n| format_of(&self.settings(n).data)).collect()
    }

    /// Whether a stopped node's records have `/data/late`, as opposed to only its log.
    async fn has_applied_the_last_write(&self, n: u32) -> bool {
        let settings = self.settings(n);
        let (parts, _lock) = real::open(&settings).unwrap();
        let records = settings.data.join("records");
        let system = parts.records.open(&records, GroupId::SYSTEM).await.unwrap();
        let map = weft_core::site::map(&*system).unwrap();
        let volume = map.volumes.iter().find(|volume| volume.name == "data").unwrap();
        let group = parts.records.open(&records, volume.group).await.unwrap();
        let lookup = Query::Lookup { parent: Ino::ROOT, name: name("late") };
        machine::query(&*group, volume.id, ClientId(0), &Cred::root(), &lookup).unwrap().is_ok()
    }
}

fn stored_addr(n: u32) -> String {
    format!("127.0.0.1:741{n}")
}

fn name(text: &str) -> Name {
    Name::parse(text.as_bytes().to_vec()).unwrap()
}

fn user(uid: u32) -> Cred {
    Cred { uid, gid: uid, ..Cred::default() }
}

fn numbers(last: u32) -> String {
    (1..=last).map(|n| format!("{n}\n")).collect()
}

async fn read_as(client: &Client, cred: &Cred, path: &str) -> Result<String, Error> {
    let mut bytes = Vec::new();
    client.copy_out(cred, path.as_bytes(), &mut bytes, &mut |_| ()).await?;
    Ok(String::from_utf8(bytes).unwrap())
}

async fn write(client: &Client, volume: &str, file: &str, text: &'static str) {
    let volume = client.volume(volume).await.unwrap();
    let (file, ..) = volume.create_file(&Cred::root(), Ino::ROOT, name(file), 0o644, true).await.unwrap();
    file.write_at(0, Bytes::from(text)).await.unwrap();
    file.close().await.unwrap();
}

/// Everything that `make.sh` stored.
async fn assert_intact(home: &Client, alice: &Client) {
    let root = Cred::root();
    let files = [
        ("/data/inline", "small\n".to_string()),
        ("/data/hardlink", "small\n".into()),
        ("/data/chunked", numbers(20_000)),
        ("/data/symlink", numbers(20_000)),
        ("/data/sparse", "\0".repeat(1_000_000) + "tail\n"),
        ("/data/edited", "second\n".into()),
        ("/data/late", "late\n".into()),
        ("/data/.snapshot/before/edited", "first\n".into()),
        ("/data/.snapshot/before/removed", "doomed\n".into()),
        ("/fork/edited", "forked\n".into()),
        ("/fork/removed", "doomed\n".into()),
        ("/fork/chunked", numbers(20_000)),
        ("/photos/photo", numbers(9000)),
    ];
    for (path, text) in files {
        assert!(read_as(home, &root, path).await.expect(path) == text, "{path} differs");
    }
    for n in 1..=60 {
        assert_eq!(read_as(home, &root, &format!("/data/many/{n}")).await, Ok(format!("{n}\n")));
    }
    assert_eq!(read_as(home, &root, "/data/removed").await, Err(Refusal::NoEntry.into()));

    let inline = home.resolve(&root, b"/data/inline").await.unwrap();
    assert_eq!(inline.found.nlink, 2);
    let colour = inline.volume.get_xattr(&root, inline.found.ino, XattrName::parse("user.colour").unwrap());
    assert_eq!(colour.await.unwrap(), "blue");

    assert_eq!(read_as(alice, &user(1000), "/data/private/file").await, Ok("secret\n".into()));
    assert_eq!(read_as(home, &user(1001), "/data/private/file").await, Err(Refusal::Denied.into()));
    assert!(home.resolve(&root, b"/data/private").await.unwrap().found.default_acl.is_some());

    // Incomplete while a replica is still catching up after the start.
    until("a complete check", async || {
        let report = home.fsck(&FsckOptions { deep: true, ..FsckOptions::default() }, &|_| ()).await.unwrap();
        assert_ne!(report.verdict(), Verdict::Damaged, "{report:?}");
        report.verdict() == Verdict::Clean
    })
    .await;
}

/// Proposes a write-back batch that Weft 0.1 cannot decode, to the leader of group 1.
async fn propose_level_1(nodes: &[Running]) -> Result<Outcome, Refusal> {
    let op = Op::Tmpfile { parent: Ino::ROOT, mode: 0o600 };
    let item = Held { root: Ino::ROOT, new_ino: None, time: Timestamp::default(), cred: Cred::root(), op };
    let command = Command::Op { volume: VolumeId(99), op: Op::Held { items: vec![item], give_up: Vec::new() } };
    let mut answer = None;
    until("a leader", async || {
        for running in nodes {
            match running.node.groups().unwrap().group(GroupId(1)).unwrap().propose(None, command.clone()).await {
                Err(Refusal::NotLeader { .. } | Refusal::Unknown { .. } | Refusal::Busy { .. }) => {}
                other => answer = Some(other),
            }
        }
        answer.is_some()
    })
    .await;
    answer.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_5_opens_intact_and_stays_format_5_until_the_upgrade() {
    let stored = Stored::unpack();
    let unapplied = Stored::unpack();
    for n in 1..=3 {
        assert!(!unapplied.has_applied_the_last_write(n).await, "node {n} has nothing to replay");
    }

    let mut nodes = vec![stored.start(1).await, stored.start(2).await];
    let home = stored.connect("home", 1).await;
    let blocked = home.upgrade().await.unwrap();
    assert!(blocked.blockers.contains(&Blocker { node: NodeId(3), max_level: None }), "{blocked:?}");

    nodes.push(stored.start(3).await);
    let alice = stored.connect("alice", 1).await;
    assert_intact(&home, &alice).await;
    let refused = Refusal::UpgradeRequired { needed: FeatureLevel::EXTENSIONS, current: FeatureLevel::BASE };
    assert_eq!(propose_level_1(&nodes).await, Err(refused));
    write(&home, "data", "before-upgrade", "old level").await;
    assert_eq!(stored.formats(), [5; 3]);

    until("the upgrade", async || home.upgrade().await.unwrap().blockers.is_empty()).await;
    assert_eq!(stored.formats(), [FORMAT; 3]);
    assert!(matches!(propose_level_1(&nodes).await, Err(Refusal::NoVolume { .. })), "it reaches the state machine");
    assert_intact(&home, &alice).await;
    assert_eq!(read_as(&home, &Cred::root(), "/data/before-upgrade").await, Ok("old level".into()));

    // The mirror resumes, from a cluster that is still at level 0.
    let source = stored.start(4).await;
    write(&stored.connect("edge", 4).await, "photos", "new", "taken later").await;
    until("the mirror", async || read_as(&home, &Cred::root(), "/photos/new").await == Ok("taken later".into())).await;
    assert_eq!(format_of(&stored.settings(4).data), 5);

    for running in nodes.into_iter().chain([source]) {
        running.node.shutdown().await;
    }
}
