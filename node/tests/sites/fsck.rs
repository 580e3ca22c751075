//! Runs fsck on a three-node in-process cluster whose stores are corrupted on purpose.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_client::fsck::{DamageKind, DamagedChunk, FsckOptions, FsckReport, Verdict};
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Ino, Name};
use weft_core::ids::{GroupId, SpaceId};
use weft_core::view::Changes;
use weft_node::chunk::index::ChunkKey;
use weft_node::env::Disk;

use crate::sites::common::{Machine, PATIENCE, machine_with, store_of};

async fn check(client: &Client, deep: bool) -> FsckReport {
    client.fsck(&FsckOptions { deep, ..FsckOptions::default() }, &|_| ()).await.expect("run fsck")
}

/// File contents derived from the name, so that they can be located in a segment.
fn content(name: &str) -> Bytes {
    let seed = name.bytes().map(u32::from).sum::<u32>();
    (0..100_000u32).map(|at| ((at ^ seed).wrapping_mul(2_654_435_761) >> 13) as u8).collect()
}

/// The chunks stored on a node.
fn held(machine: &Machine) -> Vec<(ChunkKey, u32)> {
    let store = machine.node.chunk().expect("a chunk server").store();
    let pgs = &machine.node.map().get().pgs;
    pgs.iter().flat_map(|pg| store.list(pg.id, None, 1000).expect("a list")).collect()
}

/// Corrupts one byte of a file on one node's disk.
async fn corrupt(machine: &Machine, name: &str) {
    let segments = Path::new("chunks/segments");
    let needle = &content(name)[50_000..50_032];
    for file in machine.disk.list(segments).await.expect("a list") {
        let path = segments.join(file);
        let bytes = machine.disk.bytes(&path);
        if let Some(at) = bytes.windows(needle.len()).position(|bytes| bytes == needle) {
            machine.disk.corrupt(&path, at, 1);
        }
    }
}

fn one(report: &FsckReport) -> &DamagedChunk {
    assert_eq!(report.verdict(), Verdict::Damaged, "{report:?}");
    assert_eq!(report.damage.len(), 1, "{report:?}");
    &report.damage[0]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fsck_finds_and_locates_injected_damage() {
    let first = machine_with(None, no_scrub).await;
    let second = machine_with(Some(first.node.addr()), no_scrub).await;
    let third = machine_with(Some(first.node.addr()), no_scrub).await;
    let client = Client::connect(ConnectOptions::new([first.node.addr()]), ClientEnv::real()).await.expect("connect");
    let since = Instant::now();
    let clean = loop {
        // Wait until the cluster is healthy, because fsck reports a degraded one.
        let report = check(&client, true).await;
        let map = client.cluster_map();
        let whole = map.groups.iter().all(|group| group.replicas.len() == 3);
        if whole && report.verdict() == Verdict::Clean && map.volumes.iter().any(|volume| volume.ready) {
            break report;
        }
        assert!(since.elapsed() < PATIENCE, "{report:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    assert_eq!(clean.chunks, 0);

    let volume = client.volume("root").await.expect("the root volume");
    let cred = Cred::root();
    let name = |text: &str| Name::parse(text.as_bytes().to_vec()).expect("a name");
    let since = Instant::now();
    let dir = loop {
        match volume.mkdir(&cred, Ino::ROOT, name("dir"), 0o755).await {
            Ok(dir) => break dir.ino,
            Err(error) => assert!(since.elapsed() < PATIENCE, "{error}"),
        }
    };
    for text in ["deleted", "flipped", "kept"] {
        let (file, _, _) = volume.create_file(&cred, dir, name(text), 0o644, true).await.expect("create");
        file.write_at(0, content(text)).await.expect("write");
        file.close().await.expect("close");
    }
    let since = Instant::now();
    let clean = loop {
        let report = check(&client, true).await;
        if report.verdict() == Verdict::Clean && report.copies == 9 {
            break report;
        }
        assert!(since.elapsed() < PATIENCE, "{report:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    assert_eq!((clean.chunks, clean.bytes, clean.reread), (3, 300_000, 900_000));
    assert!(clean.digests.iter().all(|digest| digest.replicas.len() == 3), "{clean:?}");

    // Delete a volume with an open file: all its data goes, and the counts stay correct.
    let team = client.create_volume("team", 3, Some(b"/team")).await.expect("create a volume");
    let (open, _, _) = team.create_file(&cred, Ino::ROOT, name("file"), 0o644, true).await.expect("create");
    open.write_at(0, content("file")).await.expect("write");
    open.flush().await.expect("flush");
    let refused = client.delete_volume("root").await;
    assert!(refused.is_err(), "the root volume cannot be deleted");
    client.delete_volume("team").await.expect("delete a volume");
    assert!(client.volume("team").await.is_err() && client.resolve(&cred, b"/team").await.is_err());
    let since = Instant::now();
    while client.volumes().await.expect("volumes").iter().any(|volume| volume.id == team.id()) {
        assert!(since.elapsed() < PATIENCE, "the volume is still there");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    open.write_at(0, content("more")).await.expect("write");
    let refused = open.flush().await.expect_err("the file no longer exists");
    assert!(refused.refusal().is_some(), "{refused}");
    assert!(client.delete_volume("team").await.is_err(), "the volume no longer exists");
    let report = check(&client, true).await;
    assert_eq!((report.verdict(), report.chunks), (Verdict::Clean, 3), "{report:?}");
    let extra = report.surplus;

    // Corruption on one disk is found only by a deep check.
    corrupt(&second, "flipped").await;
    assert_eq!(check(&client, false).await.verdict(), Verdict::Clean);
    let report = check(&client, true).await;
    let corrupted = one(&report);
    let node = second.node.identity().node;
    assert_eq!(
        (corrupted.what, corrupted.node, corrupted.whole_on.len()),
        (DamageKind::Rotten, node, 2),
        "{corrupted:?}"
    );
    assert_eq!(corrupted.files[0].paths, [b"/dir/flipped"], "{corrupted:?}");

    // A chunk deleted directly from a store is found by comparing listings.
    let corrupted = (corrupted.space, corrupted.chunk);
    let another = |key: &ChunkKey| key.space == corrupted.0 && key.chunk != corrupted.1;
    let (gone, _) = held(&third).into_iter().find(|(key, _)| another(key)).expect("another chunk");
    assert!(third.node.chunk().expect("a chunk server").store().delete(gone).await.expect("delete"));
    let report = check(&client, false).await;
    let missing = one(&report);
    assert_eq!(
        (missing.what, missing.chunk, missing.node),
        (DamageKind::Missing, gone.chunk, third.node.identity().node)
    );
    assert!(missing.files[0].paths[0].starts_with(b"/dir/"), "{missing:?}");
    assert_eq!(check(&client, true).await.damage.len(), 2);

    // An unreferenced chunk is reported, but is not damage.
    let store = first.node.chunk().expect("a chunk server").store();
    let spare = ChunkKey { space: SpaceId(99), ..gone };
    let data = Bytes::from_static(b"spare");
    let sums = vec![weft_core::checksum::block_sum(spare.chunk, 0, &data)];
    let spare = weft_node::chunk::store::NewChunk { key: spare, uploader: spare.chunk.client, data, sums };
    store.put(spare).await.expect("put");
    let report = check(&client, false).await;
    assert_eq!((report.surplus.unknown, report.damage.len()), (extra.unknown + 1, 1), "{report:?}");

    // First a record differs on one replica, then a reference count is lost on all of them.
    let group = volume.info().group;
    let stray = Changes::from([(Bytes::from_static(b"\x0astray"), Some(Bytes::from_static(b"x")))]);
    store_of(&second, group).write(&stray).expect("write");
    let report = check(&client, true).await;
    let differ: Vec<GroupId> =
        report.digests.iter().filter(|digest| !digest.agree()).map(|digest| digest.group).collect();
    assert_eq!(differ, [group], "{report:?}");
    let mut count = None;
    let found = |key: &[u8], _: &Bytes| {
        count = Some(Bytes::copy_from_slice(key));
        ControlFlow::Break(())
    };
    let mut found = found;
    store_of(&first, group).scan(b"\x09", b"\x0a", &mut found).expect("a scan");
    let lost = Changes::from([(count.expect("a counted chunk"), None)]);
    for machine in [&first, &second, &third] {
        store_of(machine, group).write(&lost).expect("write");
    }
    let report = check(&client, false).await;
    let wrong: Vec<&String> = report.audits.iter().flat_map(|audit| &audit.wrong).collect();
    assert!(matches!(wrong[..], [wrong] if wrong.ends_with("no reference count, but 1 found")), "{wrong:?}");

    // With a node down its replicas are not checked, and the report must say so.
    let third_node = third.node.identity().node;
    third.node.shutdown().await;
    let options = FsckOptions { volumes: vec!["root".into()], ..FsckOptions::default() };
    let report = client.fsck(&options, &|_| ()).await.expect("run fsck");
    let reported = report.unseen.iter().any(|what| what.contains(&format!("node {third_node}")));
    assert!(reported || report.degraded.iter().any(|pg| pg.lacking.contains(&third_node)), "{report:?}");
    assert!(client.close().await.is_err(), "data was written to a deleted file");
    for machine in [first, second] {
        machine.node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shallow_fsck_reports_corruption_that_servers_already_know_of() {
    let first = machine_with(None, no_scrub).await;
    let second = machine_with(Some(first.node.addr()), no_scrub).await;
    let third = machine_with(Some(first.node.addr()), no_scrub).await;
    let client = Client::connect(ConnectOptions::new([first.node.addr()]), ClientEnv::real()).await.expect("connect");
    let volume = client.volume("root").await.expect("the root volume");
    let cred = Cred::root();
    let mut inodes = Vec::new();
    for name in ["kept", "lost"] {
        let parsed = Name::parse(name.as_bytes().to_vec()).expect("a name");
        let (file, attr, _) = volume.create_file(&cred, Ino::ROOT, parsed, 0o644, true).await.expect("create");
        file.write_at(0, content(name)).await.expect("write");
        file.close().await.expect("close");
        inodes.push(attr.ino);
    }
    let since = Instant::now();
    while check(&client, false).await.copies < 6 {
        assert!(since.elapsed() < PATIENCE, "all nodes should serve");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    for machine in [&first, &second, &third] {
        corrupt(machine, "lost").await;
    }
    assert_eq!(check(&client, false).await.damage, [], "the chunk has not been read yet");

    // A new client has an empty cache, so it tries all servers.
    let options = ConnectOptions { deadline: Duration::from_secs(5), ..ConnectOptions::new([first.node.addr()]) };
    let reader = Client::connect(options, ClientEnv::real()).await.expect("connect");
    let volume = reader.volume("root").await.expect("the root volume");
    let [kept, lost] = inodes[..] else { panic!("two files") };
    let file = volume.open(&cred, kept, true, false).await.expect("open");
    assert_eq!(file.read_at(0, 100_000).await.expect("read"), content("kept"));
    let file = volume.open(&cred, lost, true, false).await.expect("open");
    file.read_at(0, 100_000).await.expect_err("no replica is intact");
    let report = check(&client, false).await;
    assert_eq!(report.verdict(), Verdict::Damaged, "{report:?}");
    assert_eq!(report.damage.len(), 3, "{report:?}");
    for damaged in &report.damage {
        assert_eq!((damaged.what, &damaged.whole_on[..]), (DamageKind::Rotten, &[][..]), "{damaged:?}");
        assert_eq!(damaged.files[0].paths, [b"/lost"], "{damaged:?}");
    }
    for machine in [first, second, third] {
        machine.node.shutdown().await;
    }
}

/// The scrubber would repair the injected corruption before the tests see it.
fn no_scrub(settings: &mut weft_node::settings::Settings) {
    settings.chunks.scrub_mib_s = 0;
}
