//! Fails each call of a standby's round: by an error, a lost reply, or a listing that omits an entry. The standby then
//! has one whole state of its source, and catches up afterwards.

mod clients;
mod handover;
mod losses;

#[allow(dead_code, unreachable_pub, clippy::duplicate_mod, reason = "shared with other tests")]
#[path = "../../../../tests/src/support.rs"]
mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use weft_client::fs::Fs;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Ino, XattrMode, XattrName};
use weft_core::ids::SiteId;
use weft_core::limits::MAX_XATTR_VALUE;
use weft_proto::link::Tcp;

use self::support::{PATIENCE, PATIENT_SETTINGS, capture_logs, free_port, until};
use super::faults::{Entry, Fault, Method, Rounds, Trace};
use crate::chunk::index::MemoryIndexes;
use crate::disk::MemDisk;
use crate::env::NodeEnv;
use crate::node::Node;
use crate::real::{RealClock, SystemRng, Udp};
use crate::records::memory::MemoryRecords;
use crate::settings::Settings;
use crate::site::setup;

/// A directory of the root volume, and the junction of another volume.
const DIRS: [&str; 2] = ["/data", "/other"];
/// Too large to be stored inline, so each file is one chunk.
const FILE_BYTES: usize = 32 << 10;
/// Directories that give the root volume more than one small page.
const FILLERS: usize = 150;
/// A starved machine can fail a round that has no fault.
const ATTEMPTS: usize = 3;

/// The contents of the files in [`DIRS`], and the extended attributes of the volume `other`.
type Files = BTreeMap<PathBuf, Bytes>;

/// A cluster of one node, with its disk and records in memory. Each volume has a group of its own.
struct Cluster {
    node: Node,
    client: Client,
    settings: Settings,
    env: NodeEnv,
}

impl Cluster {
    async fn start(name: &str) -> Cluster {
        let mut settings = Settings::parse(PATIENT_SETTINGS, "the tests").unwrap();
        settings.listen = format!("127.0.0.1:{}", free_port());
        settings.http = String::new();
        settings.chunks.reserve_mib = 0;

        let env = NodeEnv {
            clock: Arc::new(RealClock),
            dice: Arc::new(SystemRng),
            disk: Arc::new(MemDisk::new()),
            dial: Arc::new(Tcp),
            listen: Arc::new(Tcp),
            datagrams: Arc::new(Udp),
            records: Arc::new(MemoryRecords::default()),
            indexes: Arc::new(MemoryIndexes),
        };
        setup::init(&settings, name, 2, 1, &env).await.unwrap();
        Cluster::open(settings, env).await
    }

    async fn open(settings: Settings, env: NodeEnv) -> Cluster {
        let node = Node::start(settings.clone(), env.clone()).await.unwrap();

        let client = connect(&node).await;
        until("the root volume", async || {
            let map = client.refresh_map().await.unwrap();
            !map.pgs.is_empty() && map.volumes.iter().any(|volume| volume.ready)
        })
        .await;
        Cluster { node, client, settings, env }
    }

    /// Reads with a new client, which has nothing cached.
    async fn files(&self) -> Files {
        let client = connect(&self.node).await;
        let fs = Fs::new(client.clone(), Cred::root());

        let mut files = Files::new();
        for dir in DIRS {
            let mut entries = fs.read_dir(dir).await.unwrap();
            while let Some(entry) = entries.try_next().await.unwrap() {
                files.insert(entry.path().to_path_buf(), fs.read(entry.path()).await.unwrap());
            }
        }

        let other = client.volume("other").await.unwrap();
        for name in other.list_xattr(&Cred::root(), Ino::ROOT).await.unwrap() {
            let path = PathBuf::from(std::str::from_utf8(&name).unwrap());
            let name = XattrName::parse(name).unwrap();
            files.insert(path, other.get_xattr(&Cred::root(), Ino::ROOT, name).await.unwrap());
        }

        let fillers: Vec<_> = fs.read_dir("/fillers").await.unwrap().try_collect().await.unwrap();
        assert_eq!(fillers.len(), FILLERS);

        client.close().await.unwrap();
        files
    }

    async fn stop(self) {
        self.client.close().await.unwrap();
        drop(self.client);
        self.node.shutdown().await;
    }
}

async fn connect(node: &Node) -> Client {
    Client::connect(ConnectOptions::new([node.addr()]), ClientEnv::real()).boxed_local().await.unwrap()
}

/// A source and its standby.
struct Pair {
    source: Cluster,
    standby: Cluster,
    site: SiteId,
    rounds: Rounds,
    generation: u32,
    /// The source's files, and those of the standby's last complete round.
    written: Files,
    copied: Files,
}

impl Pair {
    async fn start() -> Pair {
        Pair::of(Cluster::start("source").boxed_local().await).boxed_local().await
    }

    async fn of(source: Cluster) -> Pair {
        let standby = Cluster::start("standby").boxed_local().await;

        let of_source = source.client.trust_bundle().await.unwrap();
        let of_standby = standby.client.trust_bundle().await.unwrap();
        let site = of_source.site;
        source.client.trust_site(&of_standby).await.unwrap();
        standby.client.trust_site(&of_source).await.unwrap();
        until("the source's trust", async || source.client.allow_standby(of_standby.site, true).await.is_ok()).await;

        let fs = Fs::new(source.client.clone(), Cred::root());
        source.client.create_volume("other", 1, Some(DIRS[1].as_bytes())).await.unwrap();
        fs.create_dir(DIRS[0]).await.unwrap();
        fs.create_dir("/fillers").await.unwrap();
        for n in 0..FILLERS {
            fs.create_dir(format!("/fillers/{n}")).await.unwrap();
        }

        let rounds = Rounds::hold(site);
        until("the standby's trust", async || standby.client.start_standby(site).await.is_ok()).await;

        let mut pair =
            Pair { source, standby, site, rounds, generation: 0, written: Files::new(), copied: Files::new() };
        pair.add_attribute("user.a".into(), MAX_XATTR_VALUE).await;
        pair.add_attribute("user.z".into(), 1).await;
        pair.change().boxed_local().await;
        until("the first copy", async || pair.catch_up().await).await;
        pair
    }

    /// Adds a file to each volume and an attribute, and removes those before.
    ///
    /// The attribute and `user.a` each fill a small page. So it has the last page but one to itself, and the last page
    /// is unchanged.
    async fn change(&mut self) {
        let fs = Fs::new(self.source.client.clone(), Cred::root());
        let other = self.source.client.volume("other").await.unwrap();
        for (path, data) in std::mem::take(&mut self.written) {
            let name = path.to_str().unwrap().to_string();
            if path.is_absolute() {
                fs.remove_file(path).await.unwrap();
            } else if name.starts_with("user.m") {
                other.remove_xattr(&Cred::root(), Ino::ROOT, XattrName::parse(name).unwrap()).await.unwrap();
            } else {
                self.written.insert(path, data);
            }
        }

        for dir in DIRS {
            self.add_file(dir).await;
        }
        self.add_attribute(format!("user.m{:04}", self.generation), MAX_XATTR_VALUE).await;
    }

    async fn add_file(&mut self, dir: &str) {
        self.generation += 1;
        let path = format!("{dir}/{}", self.generation);
        let data: Bytes = path.bytes().cycle().take(FILE_BYTES).collect();

        Fs::new(self.source.client.clone(), Cred::root()).write(&path, &data).await.unwrap();
        self.written.insert(path.into(), data);
    }

    async fn add_attribute(&mut self, name: String, len: usize) {
        let other = self.source.client.volume("other").await.unwrap();
        let value = Bytes::from(vec![7; len]);
        let parsed = XattrName::parse(name.clone()).unwrap();

        other.set_xattr(&Cred::root(), Ino::ROOT, parsed, value.clone(), XattrMode::Set).await.unwrap();
        self.written.insert(name.into(), value);
    }

    /// Runs a round that has a change to bring, and checks that it brought all of it or none. Returns whether it did.
    async fn round(&mut self, fault: Option<(usize, Fault)>) -> (bool, Trace) {
        if self.copied == self.written {
            self.change().boxed_local().await;
        }

        self.standby.client.start_standby(self.site).await.unwrap();
        let trace = tokio::time::timeout(PATIENCE, self.rounds.run_one(fault)).await.expect("the round ends");
        let is_complete = self.standby.client.import_status().await.unwrap().import.unwrap().is_caught_up();
        self.check(is_complete, fault).await;
        (is_complete, trace)
    }

    /// Runs a round that no command has asked for, after a change in one group. It begins by probing the source.
    async fn unrequested_round(&mut self, dir: &str, fault: Fault) {
        self.add_file(dir).boxed_local().await;

        let fault = Some((0, fault));
        let trace = tokio::time::timeout(PATIENCE, self.rounds.run_one(fault)).await.expect("the round ends");
        let is_complete = self.standby.client.import_status().await.unwrap().import.unwrap().trouble.is_none();
        assert!(!is_complete || trace.omitted == Some(Entry::Volume), "{trace:?}");
        self.check(is_complete, fault).await;
    }

    async fn check(&mut self, is_complete: bool, fault: Option<(usize, Fault)>) {
        if is_complete {
            self.copied.clone_from(&self.written);
        }

        if !self.copied.is_empty() {
            let files = self.standby.files().boxed_local().await;
            assert!(files == self.copied, "after {fault:?}: {:?} instead of {:?}", files.keys(), self.copied.keys());
        }
    }

    async fn catch_up(&mut self) -> bool {
        for _ in 0..ATTEMPTS {
            if self.round(None).boxed_local().await.0 {
                return true;
            }
        }
        false
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_round_that_meets_a_fault_is_applied_whole_or_not_at_all() {
    capture_logs();
    let mut pair = Pair::start().boxed_local().await;
    pair.unrequested_round(DIRS[0], Fault::OmitFirst).boxed_local().await;
    pair.unrequested_round(DIRS[1], Fault::OmitLast).boxed_local().await;

    // Only the first tables of the cluster state are compared, also after a round that failed late.
    assert!(pair.catch_up().await);
    let (_, sound) = pair.round(None).boxed_local().await;
    let (is_complete, _) = pair.round(Some((sound.calls / 2, Fault::Error))).boxed_local().await;
    let (_, next) = pair.round(None).boxed_local().await;
    assert!(!is_complete && sound.summaries <= 1 && next.summaries <= 1, "{sound:?}, then {next:?}");

    let mut omitted = BTreeSet::new();
    for fault in [Fault::Error, Fault::LostReply, Fault::OmitFirst, Fault::OmitLast, Fault::OmitLastButOne] {
        let is_patched = matches!(fault, Fault::LostReply | Fault::OmitFirst);
        pair.rounds.set_method(if is_patched { Method::Patch } else { Method::Compare });
        for call in 0.. {
            let (is_complete, trace) = pair.round(Some((call, fault))).boxed_local().await;
            if is_complete && trace.calls <= call {
                break;
            }
            let lacks_data = matches!(trace.omitted, Some(Entry::Chunk | Entry::Record | Entry::Span));
            assert!(!is_complete || !lacks_data, "{fault:?} at call {call} went unnoticed");
            omitted.extend(trace.omitted);

            // An omission changes nothing in a reply that has no listing.
            if matches!(fault, Fault::Error | Fault::LostReply) || trace.omitted.is_some() || !is_complete {
                assert!(pair.catch_up().await, "the standby does not catch up after {fault:?} at call {call}");
            }
        }
    }
    assert_eq!(omitted, BTreeSet::from([Entry::Chunk, Entry::Record, Entry::Span, Entry::Summary, Entry::Volume]));

    pair.standby.stop().boxed_local().await;
    pair.source.stop().boxed_local().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_keeps_its_own_group_on_a_standby() {
    let mut pair = Pair::start().boxed_local().await;
    pair.source.client.create_volume_in_own_group(0, "large", 1, Some(b"/large")).boxed_local().await.unwrap();
    assert!(pair.catch_up().await);
    for name in ["a", "b", "c"] {
        pair.source.client.create_volume(name, 1, None).boxed_local().await.unwrap();
    }
    pair.add_file("/large").boxed_local().await;
    let path = PathBuf::from(format!("/large/{}", pair.generation));
    let data = pair.written.remove(&path).unwrap();
    assert!(pair.catch_up().await);

    let volumes = pair.standby.client.volumes().await.unwrap();
    let own = volumes.iter().find(|volume| volume.name == "large").unwrap().group;
    assert_eq!((volumes.len(), volumes.iter().filter(|volume| volume.group == own).count()), (6, 1));

    let fs = Fs::new(pair.standby.client.clone(), Cred::root());
    assert_eq!(fs.read(&path).await.unwrap(), data);
    assert!(fs.create_dir("/large/new").await.is_err(), "the new group is read-only too");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_with_its_own_group_takes_none_from_the_others() {
    let source = Cluster::start("source").boxed_local().await;
    source.client.create_volume("plain", 1, None).boxed_local().await.unwrap();
    source.client.create_volume_in_own_group(0, "large", 1, None).boxed_local().await.unwrap();

    let pair = Pair::of(source).boxed_local().await;
    let groups: BTreeSet<_> = pair.standby.client.volumes().await.unwrap().iter().map(|volume| volume.group).collect();
    assert_eq!(groups.len(), 3);
}
