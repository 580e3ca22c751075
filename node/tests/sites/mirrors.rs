//! Tests of mirroring between in-process sites, with real gRPC and QUIC over loopback and in-memory disks and records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use weft_client::mirrors::{DestinationState, Done, MirrorPolicy, State};
use weft_client::site::peers::PeerSite;
use weft_client::{
    Client, ClientEnv, ConnectOptions, Cred, Dirent, Error, Ino, Kind, MirrorOp, Name, Refusal, RenameMode, SetAttr,
    Timestamp, Volume, XattrMode, XattrName,
};

use weft_core::ids::{Incarnation, NodeId, ReplicaId, SiteId};
use weft_core::mirror::frame::ALPN;
use weft_node::env::Clock;
use weft_node::real::RealClock;
use weft_node::trust::authority;
use weft_proto::trust::{Identity, Name as Named, NodeName, SiteTls, new_key};

use crate::sites::common::{Machine, machine, machine_at, until};
use crate::sites::site::status_of;

const MIB: usize = 1 << 20;

/// The system clock plus an adjustable offset in seconds.
#[derive(Clone, Default)]
struct OffsetClock(Arc<AtomicI64>);

impl Clock for OffsetClock {
    fn now(&self) -> Timestamp {
        let Timestamp { secs, nanos } = RealClock.now();
        Timestamp { secs: secs + self.0.load(Ordering::Relaxed), nanos }
    }
}

fn name(text: &str) -> Name {
    Name::parse(text.as_bytes().to_vec()).expect("a name")
}

fn attribute(text: &str) -> XattrName {
    XattrName::parse(text.as_bytes().to_vec()).expect("a name")
}

/// Pseudo-random bytes, different for each seed.
fn noise(seed: u64, len: usize) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_be_bytes()
    });
    next.flatten().take(len).collect()
}

/// A site of one node.
struct Site {
    name: &'static str,
    client: Client,
    machine: Machine,
}

impl Site {
    async fn new(name: &'static str) -> Site {
        Site::at(name, Arc::new(RealClock)).await
    }

    /// A site with a custom clock.
    async fn at(name: &'static str, clock: Arc<dyn Clock>) -> Site {
        let machine = machine_at(None, clock, |settings| settings.http = "127.0.0.1:0".into()).await;
        let client = Client::connect(ConnectOptions::new([machine.node.addr()]), ClientEnv::real()).await;
        Site { name, client: client.expect("connect"), machine }
    }

    async fn bundle(&self) -> PeerSite {
        let bundle = self.client.trust_bundle().await.expect("the site's trust bundle");
        assert_eq!(bundle.addrs, [self.machine.node.addr()]);
        PeerSite { name: self.name.into(), ..bundle }
    }

    async fn trust(&self, bundle: &PeerSite) {
        self.client.trust_site(bundle).await.expect("trust a site");
    }

    /// Reads a metric from the HTTP endpoint.
    async fn metric(&self, name: &str) -> u64 {
        let mut page =
            TcpStream::connect(self.machine.node.http_addr().expect("an HTTP address")).await.expect("connect");
        page.write_all(b"GET /metrics HTTP/1.1\r\nhost: weft\r\nconnection: close\r\n\r\n").await.expect("ask");
        let mut text = String::new();
        page.read_to_string(&mut text).await.expect("the metrics page");
        let found = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        found.unwrap_or_else(|| panic!("{name} is not in {text}"))
    }

    async fn mirror_troubles(&self) -> Vec<weft_proto::pb::MirrorTrouble> {
        status_of(&self.machine.node).await.findings.expect("findings").mirrors
    }

    async fn volume(&self, name: &str) -> Volume {
        self.client.create_volume(name, 1, None).await.expect("a volume")
    }

    /// Makes a volume a continuous mirror of a volume of another site.
    async fn follow(&self, volume: &Volume, source: &Site, of: &str, keep: &str) {
        self.follow_by(MirrorPolicy::default(), volume, source, of, keep).await;
    }

    async fn follow_by(&self, policy: MirrorPolicy, volume: &Volume, source: &Site, of: &str, keep: &str) {
        let follow = MirrorOp::Follow {
            token: volume.new_mirror_token(),
            site: source.client.cluster_map().site,
            site_name: source.name.into(),
            volume: of.into(),
            terms: policy,
            keep: name(keep),
        };
        volume.configure_mirror(follow).await.expect("follow");
    }
}

async fn two_sites() -> (Site, Site) {
    let north = Site::new("north").await;
    let south = Site::new("south").await;
    north.trust(&south.bundle().await).await;
    south.trust(&north.bundle().await).await;
    (north, south)
}

async fn target(volume: &Volume) -> DestinationState {
    volume.mirror_state(&Cred::root()).await.expect("the mirror state").target.expect("a mirror")
}

/// Waits until a mirror has everything that its source has now.
async fn caught_up(mirror: &Volume) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    let now = Timestamp { secs: now.as_secs() as i64, nanos: now.subsec_nanos() };
    until("the mirror to catch up", async || {
        let target = target(mirror).await;
        target.base.id != 0 && target.transfer.is_none() && target.current >= now
    })
    .await;
}

/// The transfers completed after `last`.
async fn since(mirror: &Volume, last: Option<Done>) -> Vec<Done> {
    let mut done = target(mirror).await.history;
    let seen = last.and_then(|last| done.iter().position(|done| *done == last));
    done.drain(..seen.map_or(0, |seen| seen + 1));
    done
}

/// An inode as applications see it, without its atime.
#[derive(Clone, Debug, PartialEq, Eq)]
struct InodeState {
    ino: Ino,
    kind: Kind,
    mode: u16,
    owner: (u32, u32),
    nlink: u32,
    size: u64,
    allocated: u64,
    times: [Timestamp; 3],
    content: Bytes,
    attributes: BTreeMap<Bytes, Bytes>,
}

/// The full contents of a volume, by path.
async fn tree(volume: &Volume) -> BTreeMap<String, InodeState> {
    let cred = Cred::root();
    let mut found = BTreeMap::new();
    let mut left = vec![(String::new(), Ino::ROOT)];
    while let Some((path, ino)) = left.pop() {
        let attr = volume.getattr(&cred, ino).await.expect("attributes");
        let content = match attr.kind {
            Kind::Directory => {
                let listing = volume.readdir(&cred, ino, None, 1000, false).await.expect("a directory");
                assert!(listing.end);
                let lookup = listing.entries.into_iter().map(|entry| match entry.dirent {
                    Dirent::Inode { ino, .. } => {
                        (format!("{path}/{}", String::from_utf8_lossy(entry.name.as_bytes())), ino)
                    }
                    other => panic!("{other:?}"),
                });
                left.extend(lookup);
                Bytes::new()
            }
            Kind::Symlink => volume.readlink(&cred, ino).await.expect("a link"),
            _ => {
                let file = volume.open(&cred, ino, true, false).await.expect("open");
                let content = file.read_at(0, attr.size as usize).await.expect("read");
                file.close().await.expect("close");
                content
            }
        };
        let mut attributes = BTreeMap::new();
        for name in volume.list_xattr(&cred, ino).await.expect("names of attributes") {
            let value = volume.get_xattr(&cred, ino, XattrName::parse(name.clone()).expect("a name")).await;
            attributes.insert(name, value.expect("an attribute"));
        }
        let seen = InodeState {
            ino,
            kind: attr.kind,
            mode: attr.mode,
            owner: (attr.uid, attr.gid),
            nlink: attr.nlink,
            size: attr.size,
            allocated: attr.allocated,
            times: [attr.mtime, attr.ctime, attr.btime],
            content,
            attributes,
        };
        found.insert(path, seen);
    }
    found
}

async fn write(volume: &Volume, dir: Ino, file: &str, parts: &[(u64, Bytes)]) -> Ino {
    let (file, attr, _) = volume.create_file(&Cred::root(), dir, name(file), 0o640, false).await.expect("create");
    for (offset, data) in parts {
        file.write_at(*offset, data.clone()).await.expect("write");
    }
    file.close().await.expect("close");
    attr.ino
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_matches_its_source_and_transfers_only_differences() {
    let cred = Cred::root();
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    let dir = source.mkdir(&cred, Ino::ROOT, name("dir"), 0o2750).await.expect("mkdir").ino;
    let big = write(&source, dir, "big", &[(0, noise(1, 5 * MIB))]).await;
    let sparse = write(&source, dir, "sparse", &[(0, noise(2, 10)), (8 << 20, noise(3, 300_000))]).await;
    write(&source, Ino::ROOT, "small", &[(0, Bytes::from_static(b"a few bytes"))]).await;
    source.link(&cred, big, Ino::ROOT, name("another name")).await.expect("link");
    source.symlink(&cred, dir, name("link"), Bytes::from_static(b"../small")).await.expect("symlink");
    let colour = attribute("user.colour");
    source.set_xattr(&cred, sparse, colour, Bytes::from_static(b"blue"), XattrMode::Set).await.expect("an attribute");
    let owner = SetAttr { uid: Some(1000), gid: Some(100), ..SetAttr::default() };
    source.setattr(&cred, sparse, owner).await.expect("an owner");

    south.follow(&mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;
    let first = tree(&source).await;
    assert_eq!(first.len(), 7, "{:?}", first.keys());
    assert_eq!(tree(&mirror).await, first);
    let done = since(&mirror, None).await;
    let sent: u64 = done.iter().map(|done| done.tally.sent_bytes).sum();
    assert!(sent >= 5 * MIB as u64 && sent < 6 * MIB as u64, "{done:?}");

    // A mirror is read-only.
    let refused = mirror.mkdir(&cred, Ino::ROOT, name("mine"), 0o755).await;
    assert!(matches!(refused, Err(Error::Refused(Refusal::Mirrored))), "{refused:?}");

    // Renames and shared chunks transfer no data.
    let last = done.last().copied();
    let moved = source.rename(&cred, dir, name("big"), Ino::ROOT, name("huge"), RenameMode::Replace).await;
    moved.expect("rename");
    let (twin, attr, _) = source.create_file(&cred, dir, name("twin"), 0o600, true).await.expect("create");
    source.copy_range(&cred, big, 0, &source, attr.ino, 0, MIB as u64).await.expect("share bytes");
    twin.close().await.expect("close");
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
    let done = since(&mirror, last).await;
    assert!(!done.is_empty() && done.iter().all(|done| done.tally.sent_bytes == 0), "{done:?}");

    // Deletions are replicated.
    source.unlink(&cred, dir, name("sparse")).await.expect("unlink");
    write(&source, Ino::ROOT, "small", &[(2, Bytes::from_static(b"other bytes"))]).await;
    caught_up(&mirror).await;
    let second = tree(&source).await;
    assert!(!second.contains_key("/dir/sparse"));
    assert_eq!(tree(&mirror).await, second);
    mirror.configure_mirror(MirrorOp::Verify).await.expect("ask for a comparison");
    until("a comparison", async || target(&mirror).await.check.is_some_and(|check| check.done.is_some())).await;
    let check = target(&mirror).await.check.expect("it was asked for");
    // All inodes, and all names except the root's.
    assert_eq!((check.compared, check.differ), (2 * second.len() as u64 - 2, 0), "{check:?}");

    // The source holds nothing for a deleted mirror.
    let followers = async || source.mirror_state(&cred).await.expect("the source's mirror state").followers.len();
    assert_eq!(followers().await, 1);
    mirror.configure_mirror(MirrorOp::Forget).await.expect("delete the mirror");
    until("the source to release the mirror", async || followers().await == 0).await;
}

/// Deletes every replica of a site, and returns how many there were.
async fn lose_chunks(site: &Site) -> u64 {
    let store = site.machine.node.chunk().expect("a chunk server").store();
    let map = site.machine.node.map().get();

    let mut keys = Vec::new();
    for pg in &map.pgs {
        keys.extend(store.list(pg.id, None, 1000).expect("a listing").into_iter().map(|(key, _)| key));
    }
    store.delete_many(&keys).await.expect("delete")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_chunk_is_fetched_again_when_it_is_reused_or_verified() {
    let cred = Cred::root();
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    let file = write(&source, Ino::ROOT, "file", &[(0, noise(70, MIB))]).await;
    south.follow(&mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;

    let chunks = lose_chunks(&south).await;
    assert!(chunks > 0);
    let check = mirror.verify_mirror(true, |_| ()).await.expect("a deep verification");
    assert_eq!(check.differ, 0, "{check:?}");

    assert_eq!(lose_chunks(&south).await, chunks, "the verification has stored them again");
    let (twin, attr, _) = source.create_file(&cred, Ino::ROOT, name("twin"), 0o600, true).await.expect("create");
    source.copy_range(&cred, file, 0, &source, attr.ino, 0, MIB as u64).await.expect("share bytes");
    twin.close().await.expect("close");
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_source_can_mirror_a_promoted_volume() {
    let cred = Cred::root();
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("data").await;
    write(&source, Ino::ROOT, "big", &[(0, noise(4, 3 * MIB))]).await;
    south.follow(&mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;

    // Replication stops, and both volumes are modified.
    mirror.configure_mirror(MirrorOp::Pause { on: true }).await.expect("pause");
    write(&source, Ino::ROOT, "late", &[(0, noise(5, MIB))]).await;
    mirror.configure_mirror(MirrorOp::Promote).await.expect("promote");
    assert!(matches!(target(&mirror).await.state, State::Promoted(_)));
    let new = write(&mirror, Ino::ROOT, "new", &[(0, noise(6, MIB))]).await;
    assert!(tree(&source).await.values().all(|seen| seen.ino != new), "inode numbers do not collide");
    until("the divergence to be reported", async || {
        target(&mirror).await.trouble.is_some_and(|error| error.why.contains("has also changed"))
    })
    .await;
    // Diffing against the snapshot named in the message shows each side's own changes.
    let why = target(&mirror).await.trouble.expect("the error persists").why;
    let common = why.split("data@").nth(1).and_then(|rest| rest.split('`').next()).expect("a snapshot that both have");
    for (volume, only) in [(&source, "late"), (&mirror, "new")] {
        let both = volume.snapshot(&cred, name(common)).await.expect("it is there");
        let found = volume.diff(&cred, &both, None).all().await.expect("a difference");
        let paths: Vec<&[u8]> = found.iter().map(|found| &found.path[..]).collect();
        assert_eq!(paths, [only.as_bytes()]);
    }
    let promoted = tree(&mirror).await;
    assert_eq!(promoted.keys().collect::<Vec<_>>(), ["", "/big", "/new"]);

    // Reverse the mirror. The old source's own changes are kept in a snapshot.
    north.follow(&source, &south, "data", "unsent").await;
    caught_up(&source).await;
    assert_eq!(tree(&source).await, promoted);
    let kept = source.snapshot(&cred, name("unsent")).await.expect("a snapshot");
    let kept = tree(&source.at(&kept)).await;
    assert_eq!(kept.keys().collect::<Vec<_>>(), ["", "/big", "/late"]);
    assert_eq!(kept["/late"].content, noise(5, MIB));
    let sent: u64 = since(&source, None).await.iter().map(|done| done.tally.sent_bytes).sum();
    assert_eq!(sent, MIB as u64, "only new data is sent");

    // Replication continues in the new direction.
    write(&mirror, Ino::ROOT, "newer", &[(0, noise(7, 1000))]).await;
    caught_up(&source).await;
    assert_eq!(tree(&source).await, tree(&mirror).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reversed_mirror_rolls_back_even_if_its_source_has_nothing_new() {
    let cred = Cred::root();
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("data").await;
    write(&source, Ino::ROOT, "sent", &[(0, noise(10, 1000))]).await;
    south.follow(&mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;
    mirror.configure_mirror(MirrorOp::Promote).await.expect("promote");
    write(&source, Ino::ROOT, "unsent", &[(0, noise(11, 1000))]).await;

    north.follow(&source, &south, "data", "kept").await;
    caught_up(&source).await;
    assert_eq!(tree(&source).await, tree(&mirror).await);
    let kept = source.snapshot(&cred, name("kept")).await.expect("a snapshot");
    assert!(tree(&source.at(&kept)).await.contains_key("/unsent"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switching_sources_queries_the_new_one_and_releases_the_old_one() {
    let cred = Cred::root();
    let (north, south) = two_sites().await;
    let west = Site::new("west").await;
    south.trust(&west.bundle().await).await;
    west.trust(&south.bundle().await).await;
    // All volumes have the same name, so that a request to the wrong site would also get an answer.
    let first = north.volume("data").await;
    let middle = south.volume("data").await;
    let last = west.volume("data").await;
    write(&first, Ino::ROOT, "file", &[(0, noise(12, 1000))]).await;
    south.follow(&middle, &north, "data", "empty").await;
    caught_up(&middle).await;
    west.follow(&last, &south, "data", "empty").await;
    caught_up(&last).await;

    last.configure_mirror(MirrorOp::Promote).await.expect("promote");
    middle.configure_mirror(MirrorOp::Promote).await.expect("promote");
    write(&first, Ino::ROOT, "north", &[(0, noise(13, 1000))]).await;
    write(&last, Ino::ROOT, "west", &[(0, noise(14, 1000))]).await;
    south.follow(&middle, &west, "data", "kept").await;
    caught_up(&middle).await;
    let shown = tree(&middle).await;
    assert_eq!(shown.keys().collect::<Vec<_>>(), ["", "/file", "/west"]);
    assert_eq!(shown, tree(&last).await);
    let followers = async || first.mirror_state(&cred).await.expect("the old source's mirror state").followers.len();
    until("the old source to release the mirror", async || followers().await == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_resumes_through_a_node_without_a_replica() {
    let north = Site::new("north").await;
    let south = Site::new("south").await;
    let mut others = Vec::new();
    for _ in 0..3 {
        others.push(machine(Some(north.machine.node.addr())).await);
    }
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    write(&source, Ino::ROOT, "file", &[(0, noise(9, 3 * MIB))]).await;
    let mut without = Vec::new();
    until("three of four nodes to have the records", async || {
        let map = north.client.refresh_map().await.expect("the map");
        let Some(group) = map.groups.iter().find(|group| group.id == source.info().group) else { return false };
        let nodes = map.nodes.iter().filter(|node| group.replicas.iter().all(|replica| replica.node != node.id));
        without = nodes.map(|node| node.addr.clone()).collect();
        group.replicas.len() == 3 && without.len() == 1
    })
    .await;
    north.trust(&south.bundle().await).await;
    let bundle = north.client.trust_bundle().await.expect("the site's trust bundle");
    let bundle = PeerSite { name: "north".into(), addrs: without, ..bundle };
    south.trust(&bundle).await;
    south
        .follow_by(MirrorPolicy { limit_kbit: 400, ..MirrorPolicy::default() }, &mirror, &north, "data", "empty")
        .await;
    until("a transfer", async || target(&mirror).await.transfer.is_some()).await;

    // This drops all state about the other site, but not the transfer.
    south.client.untrust_site(bundle.site).await.expect("stop trusting the site");
    tokio::time::sleep(Duration::from_secs(2)).await;
    mirror.configure_mirror(MirrorOp::Change { terms: MirrorPolicy::default() }).await.expect("change the policy");
    assert!(target(&mirror).await.transfer.is_some());
    south.trust(&bundle).await;
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_untrusted_site_is_told_why() {
    let north = Site::new("north").await;
    let south = Site::new("south").await;
    let west = Site::new("west").await;
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    write(&source, Ino::ROOT, "file", &[(0, noise(8, 1000))]).await;
    // North listens for other sites, but does not trust south.
    north.trust(&west.bundle().await).await;
    south.trust(&north.bundle().await).await;
    south.follow(&mirror, &north, "data", "empty").await;
    let wait_for_error = async |what: &str| {
        let why = async || target(&mirror).await.trouble.map_or(String::new(), |error| error.why);
        until(what, async || why().await.contains(what)).await;
    };
    wait_for_error("the other site says").await;

    // A certificate from another CA is rejected.
    let bundle = south.bundle().await;
    north.trust(&PeerSite { authorities: west.bundle().await.authorities, ..bundle.clone() }).await;
    wait_for_error("not signed by").await;
    assert_eq!(target(&mirror).await.base.id, 0, "nothing was transferred");

    // Access is limited to other volumes. A site with another CA counts as another site.
    north.client.untrust_site(bundle.site).await.expect("remove the site");
    north.trust(&PeerSite { only: vec!["other".into()], ..bundle.clone() }).await;
    wait_for_error("data of site").await;

    north.trust(&bundle).await;
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_of_an_empty_mirror_is_stalled_while_that_one_is() {
    let (north, south) = two_sites().await;
    let middle = south.client.create_mirror_volume("middle", 1, None).await.expect("a volume");
    let last = north.volume("last").await;
    north.follow(&last, &south, "middle", "empty").await;
    let has_error = async |text: &str| target(&last).await.trouble.is_some_and(|error| error.why.contains(text));
    until("the reserved volume's refusal", async || has_error("has not started").await).await;

    south.follow(&middle, &north, "data", "empty").await;
    until("the mirror's refusal", async || has_error("stalled mirror").await).await;
    until("the stall", async || north.mirror_troubles().await.iter().any(|trouble| trouble.stalled)).await;

    north.volume("data").await;
    caught_up(&last).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_report_of_dependents_is_in_the_status() {
    let (north, south) = two_sites().await;
    north.volume("data").await;
    let middle = south.volume("middle").await;
    south.follow(&middle, &north, "data", "empty").await;
    caught_up(&middle).await;

    // A paused mirror has no error of its own, and one that has a mirror reports even an empty list.
    middle.configure_mirror(MirrorOp::Pause { on: true }).await.expect("pause");
    let last = north.volume("last").await;
    north.trust(&PeerSite { only: vec!["other".into()], ..south.bundle().await }).await;
    north.follow(&last, &south, "middle", "empty").await;
    let is_reported = async || south.mirror_troubles().await.iter().any(|trouble| trouble.why.contains("dependents"));
    until("the failure", async || is_reported().await).await;

    north.trust(&south.bundle().await).await;
    until("the next report", async || !is_reported().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_source_connects_outbound() {
    let north = Site::new("north").await;
    let south = Site::new("south").await;
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    write(&source, Ino::ROOT, "file", &[(0, noise(20, MIB))]).await;
    // South trusts north, but has no address for it.
    south.trust(&PeerSite { addrs: Vec::new(), ..north.bundle().await }).await;
    north.trust(&PeerSite { call: true, ..south.bundle().await }).await;
    let policy = MirrorPolicy { waits: true, ..MirrorPolicy::default() };
    south.follow_by(policy, &mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
    // Reverse the direction: north is now the destination, and connects as usual.
    mirror.configure_mirror(MirrorOp::Promote).await.expect("promote");
    write(&mirror, Ino::ROOT, "new", &[(0, noise(21, MIB))]).await;
    north.follow(&source, &south, "copy", "kept").await;
    caught_up(&source).await;
    assert_eq!(tree(&source).await, tree(&mirror).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rate_limit_covers_chunks_and_inline_data() {
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    write(&source, Ino::ROOT, "large", &[(0, noise(22, MIB))]).await;
    // These files travel inline in the deltas, not as chunks.
    for n in 0..250 {
        write(&source, Ino::ROOT, &format!("small{n}"), &[(0, noise(100 + n, 4000))]).await;
    }
    south
        .follow_by(MirrorPolicy { limit_kbit: 6000, ..MirrorPolicy::default() }, &mirror, &north, "data", "empty")
        .await;
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
    let done = since(&mirror, None).await;
    let began = done[0].began;
    let shown = done[done.len() - 1].shown;
    let took = (shown.secs - began.secs) as f64 + (f64::from(shown.nanos) - f64::from(began.nanos)) / 1e9;
    // A lower bound on any machine. The last piece of each response need not be waited for.
    let least = (MIB + 250 * 4000 - (256 << 10)) as f64 / 750_000.0;
    assert!(took >= least, "took {took} s, expected at least {least}: {done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_waits_for_its_time_window_without_blocking_another() {
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let one = south.volume("one").await;
    let other = south.volume("other").await;
    write(&source, Ino::ROOT, "file", &[(0, noise(23, 1000))]).await;
    let minute = (RealClock.now().secs / 60 % 1440) as u16;
    let window = ((minute + 720) % 1440, (minute + 721) % 1440);
    south.follow_by(MirrorPolicy { window, ..MirrorPolicy::default() }, &other, &north, "data", "empty").await;
    south.follow(&one, &north, "data", "empty").await;
    for n in 0..3 {
        caught_up(&one).await;
        write(&source, Ino::ROOT, &format!("more{n}"), &[(0, noise(24 + n, 1000))]).await;
    }
    caught_up(&one).await;
    let waiting = target(&other).await;
    assert!(waiting.base.id == 0 && waiting.transfer.is_none(), "{waiting:?}");
    other.configure_mirror(MirrorOp::Change { terms: MirrorPolicy::default() }).await.expect("change the policy");
    caught_up(&other).await;
    assert_eq!(tree(&other).await, tree(&source).await);
    assert_eq!(source.mirror_state(&Cred::root()).await.expect("the source's mirror state").followers.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_of_a_mirror_gets_the_same_snapshots() {
    let cred = Cred::root();
    let (north, south) = two_sites().await;
    let west = Site::new("west").await;
    south.trust(&west.bundle().await).await;
    west.trust(&south.bundle().await).await;
    let first = north.volume("data").await;
    let middle = south.volume("relay").await;
    let last = west.volume("copy").await;
    let file = write(&first, Ino::ROOT, "file", &[(0, noise(30, 3 * MIB))]).await;
    // West starts polling before the relay has any data.
    west.follow(&last, &south, "relay", "empty").await;
    south.follow(&middle, &north, "data", "empty").await;
    let through = async || {
        caught_up(&middle).await;
        until("the last mirror to catch up", async || target(&last).await.base.id == target(&middle).await.base.id)
            .await;
        let shown = tree(&first).await;
        assert_eq!(tree(&middle).await, shown);
        assert_eq!(tree(&last).await, shown);
    };
    through().await;
    let given = south.metric("weft_mirror_given_bytes_total").await;
    assert!(given >= 3 * MIB as u64, "{given} bytes");

    // Renames and copies on the first site transfer no data to the last.
    let dir = first.mkdir(&cred, Ino::ROOT, name("dir"), 0o755).await.expect("mkdir").ino;
    first.rename(&cred, Ino::ROOT, name("file"), dir, name("moved"), RenameMode::Replace).await.expect("rename");
    let (twin, attr, _) = first.create_file(&cred, dir, name("twin"), 0o600, true).await.expect("create");
    first.copy_range(&cred, file, 0, &first, attr.ino, 0, MIB as u64).await.expect("share bytes");
    twin.close().await.expect("close");
    through().await;
    assert_eq!(south.metric("weft_mirror_given_bytes_total").await, given);

    // Sources hold only the last common snapshot, and any in transfer.
    let held =
        async |volume: &Volume| volume.mirror_state(&cred).await.expect("the mirror state").followers[0].held.len();
    until("old snapshots to be released", async || held(&first).await == 1 && held(&middle).await == 1).await;

    // The relay is lost. The last site mirrors the first, starting from their common snapshot.
    middle.configure_mirror(MirrorOp::Pause { on: true }).await.expect("pause");
    west.trust(&north.bundle().await).await;
    north.trust(&west.bundle().await).await;
    last.configure_mirror(MirrorOp::Promote).await.expect("promote");
    write(&first, Ino::ROOT, "new", &[(0, noise(31, MIB))]).await;
    west.follow(&last, &north, "data", "unsent").await;
    until("the new data", async || target(&last).await.history.last().is_some_and(|done| done.tally.chunks > 0)).await;
    assert_eq!(tree(&last).await, tree(&first).await);
    let sent: u64 = since(&last, None).await.iter().map(|done| done.tally.sent_bytes).sum();
    assert_eq!(sent, MIB as u64, "only new data is sent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_shared_with_a_clone_are_not_sent_again() {
    let cred = Cred::root();
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("data").await;
    write(&source, Ino::ROOT, "file", &[(0, noise(60, 3 * MIB))]).await;
    south.follow(&mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;
    let given = north.metric("weft_mirror_given_bytes_total").await;

    let taken = source.take_snapshot(&cred, name("taken"), &[]).await.expect("a snapshot");
    let clone = north.client.clone_volume(&source, &taken, "clone", None).await.expect("a clone");
    write(&clone, Ino::ROOT, "more", &[(0, noise(61, MIB))]).await;
    clone.flatten_clone(&cred).await.expect("flatten the clone");
    until("the clone to be flattened", async || clone.usage().await.expect("its usage").cloned.is_none()).await;
    let other = south.volume("clone").await;
    south.follow(&other, &north, "clone", "empty").await;
    caught_up(&other).await;
    assert_eq!(tree(&other).await, tree(&clone).await);
    let now = north.metric("weft_mirror_given_bytes_total").await;
    assert_eq!(now - given, MIB as u64, "only the clone's new data is sent");
    let done = since(&other, None).await;
    let (sent, saved) =
        done.iter().fold((0, 0), |(sent, saved), done| (sent + done.tally.sent_bytes, saved + done.tally.saved_bytes));
    assert_eq!((sent, saved), (MIB as u64, 3 * MIB as u64));

    // The second mirror has its own copies, independent of the first.
    mirror.configure_mirror(MirrorOp::Forget).await.expect("delete the mirror");
    south.client.delete_volume("data").await.expect("delete the volume");
    assert_eq!(tree(&other).await, tree(&clone).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_that_was_disconnected_for_months_catches_up() {
    let clock = OffsetClock::default();
    let north = Site::at("north", Arc::new(clock.clone())).await;
    let south = Site::at("south", Arc::new(clock.clone())).await;
    north.trust(&south.bundle().await).await;
    south.trust(&north.bundle().await).await;
    let source = north.volume("data").await;
    let mirror = south.volume("data").await;
    write(&source, Ino::ROOT, "before", &[(0, noise(40, 1000))]).await;
    south.follow(&mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;
    let shown = target(&mirror).await.base.id;

    // While disconnected, all certificates that the sites have exchanged expire.
    mirror.configure_mirror(MirrorOp::Pause { on: true }).await.expect("pause");
    clock.0.store(100 * 86_400, Ordering::Relaxed);
    write(&source, Ino::ROOT, "meanwhile", &[(0, noise(41, 1000))]).await;
    let own = south.volume("own").await;
    write(&own, Ino::ROOT, "written alone", &[(0, noise(42, 1000))]).await;
    mirror.configure_mirror(MirrorOp::Pause { on: false }).await.expect("resume");
    until("the changes made while paused", async || target(&mirror).await.base.id != shown).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
    assert!(tree(&mirror).await.contains_key("/meanwhile"));
    assert!(tree(&own).await.contains_key("/written alone"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_is_compressed_on_a_rate_limited_link() {
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    let text: Bytes = b"weft and warp ".iter().copied().cycle().take(6 * MIB).collect();
    write(&source, Ino::ROOT, "text", &[(0, text)]).await;
    write(&source, Ino::ROOT, "noise", &[(0, noise(50, 2 * MIB))]).await;
    south
        .follow_by(MirrorPolicy { limit_kbit: 80_000, ..MirrorPolicy::default() }, &mirror, &north, "data", "empty")
        .await;
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
    let given = north.metric("weft_mirror_given_bytes_total").await;
    let sent = north.metric("weft_mirror_link_bytes_total").await;
    assert!(given >= 8 * MIB as u64 && sent < given / 2, "{sent} bytes were sent for {given}");
}

/// TLS settings for a node of a made-up site, valid from `from` to `until`, and that site's CA certificate.
fn foreign_tls(site: SiteId, protocol: &[u8], from: i64, until: i64) -> (SiteTls, Bytes) {
    let now = RealClock.now().secs;
    let signs = authority::make(site, now, None).expect("a CA");
    let key = new_key().expect("a key");
    let replica = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
    let certificate = authority::sign(&signs, &Named::Node(NodeName { site, replica }), &key.public, from, until);
    let held = Identity {
        certificate: certificate.expect("a certificate"),
        key: key.private,
        authorities: vec![signs.certificate.to_vec()],
        crosses: Vec::new(),
    };
    let shown = SiteTls::new(&held, protocol, Arc::new(move || now.unsigned_abs())).expect("TLS settings");
    (shown, signs.certificate)
}

/// A listening endpoint of a made-up site, and its trust bundle.
fn foreign_site(protocol: &[u8], from: i64, until: i64) -> (quinn::Endpoint, PeerSite) {
    let site = SiteId(77);
    let (shown, authority) = foreign_tls(site, protocol, from, until);
    let crypto = QuicServerConfig::try_from(shown.server).expect("a QUIC configuration");
    let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    let endpoint = quinn::Endpoint::server(config, "127.0.0.1:0".parse().expect("an address")).expect("a port");
    let addrs = vec![endpoint.local_addr().expect("an address").to_string()];
    (endpoint, PeerSite { site, name: "somebody".into(), authorities: vec![authority], addrs, ..PeerSite::default() })
}

/// Creates a mirror of a volume of `there`, and waits until its last error contains `what`.
async fn expect_mirror_error(here: &Site, there: &PeerSite, what: &str) {
    let mirror = here.volume("copy").await;
    here.trust(there).await;
    let follow = MirrorOp::Follow {
        token: mirror.new_mirror_token(),
        site: there.site,
        site_name: there.name.clone(),
        volume: "data".into(),
        terms: MirrorPolicy::default(),
        keep: name("empty"),
    };
    mirror.configure_mirror(follow).await.expect("follow");
    until(what, async || target(&mirror).await.trouble.is_some_and(|error| error.why.contains(what))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incompatible_protocol_version_is_reported() {
    let south = Site::new("south").await;
    let now = RealClock.now().secs;
    let (endpoint, bundle) = foreign_site(b"weft-mirror/99", now, now + 3600);
    let server = tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            assert!(incoming.await.is_err(), "no protocol in common");
        }
    });
    expect_mirror_error(&south, &bundle, "incompatible protocol version").await;
    assert!(!server.is_finished());
}

/// Starts handshakes and never completes them. Each goes to a silent socket, and only its first packet is forwarded to
/// `to`.
async fn start_half_open_handshakes(to: SocketAddr, begun: Arc<AtomicUsize>) {
    let now = RealClock.now().secs;
    let (shown, _) = foreign_tls(SiteId(78), ALPN, now, now + 3600);
    let crypto = QuicClientConfig::try_from(shown.client).expect("a QUIC configuration");
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    let any: SocketAddr = "127.0.0.1:0".parse().expect("an address");
    let endpoint = quinn::Endpoint::client(any).expect("a port");
    let receiver = UdpSocket::bind(any).await.expect("a port");
    let silent = UdpSocket::bind(any).await.expect("a port");
    let meant_for = receiver.local_addr().expect("an address");
    let mut seen = BTreeSet::new();
    let mut datagram = [0; 2048];
    loop {
        let _call = endpoint.connect_with(config.clone(), meant_for, "weft.invalid").expect("start connecting");
        let first = loop {
            let len = receiver.recv(&mut datagram).await.expect("a datagram");
            // The destination connection id follows the header's flags and version.
            if seen.insert(datagram[6..6 + usize::from(datagram[5])].to_vec()) {
                break &datagram[..len];
            }
        };
        silent.send_to(first, to).await.expect("forward the packet");
        begun.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_open_handshakes_do_not_lock_out_a_site() {
    let (north, south) = two_sites().await;
    let source = north.volume("data").await;
    let mirror = south.volume("copy").await;
    write(&source, Ino::ROOT, "file", &[(0, noise(60, 1000))]).await;
    let begun = Arc::new(AtomicUsize::new(0));
    let addr = north.machine.node.addr().parse().expect("an address");
    let crowd = tokio::spawn(start_half_open_handshakes(addr, begun.clone()));
    until("many half-open handshakes", async || begun.load(Ordering::Relaxed) > 4000).await;
    south.follow(&mirror, &north, "data", "empty").await;
    caught_up(&mirror).await;
    assert_eq!(tree(&mirror).await, tree(&source).await);
    assert!(!crowd.is_finished(), "the handshakes kept coming");
    crowd.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_is_rejected_and_both_sites_learn_why() {
    let south = Site::new("south").await;
    let now = RealClock.now().secs;
    let (endpoint, bundle) = foreign_site(ALPN, now - 7200, now - 3600);
    let (reason_tx, mut reason_rx) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let over = match incoming.await {
                Ok(conn) => conn.closed().await,
                Err(error) => error,
            };
            // The test may be over.
            let _ = reason_tx.send(over.to_string());
        }
    });
    expect_mirror_error(&south, &bundle, "expired").await;
    until("the other site to get the reason", async || reason_rx.try_recv().is_ok_and(|why| why.contains("expired")))
        .await;
}
