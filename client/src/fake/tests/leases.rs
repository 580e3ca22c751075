//! Write leases. Clients with leases must return the same results as a client without, and leave the same tree.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::ids::Ino;

use super::files::name;
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Client, Cred, Error, Found, Kind, RenameMode, Result, SetAttr, Volume};

const PATHS: [&str; 9] = ["d", "e", "d/a", "d/b", "e/a", "d/s", "d/s/a", "d/s/b", "d/s/t"];

#[derive(Clone, Debug)]
enum Call {
    Mkdir(usize),
    Write { path: usize, len: usize, append: bool },
    Read(usize),
    Rename(usize, usize),
    Link(usize, usize),
    Unlink(usize),
    Rmdir(usize),
    Chmod(usize, u16),
    Truncate(usize, u64),
    CopyRange(usize, usize),
    List(usize),
    Stat(usize),
    Fsync(usize),
    Idle,
}

fn call() -> impl Strategy<Value = Call> {
    let path = || 0..PATHS.len();
    let len = prop_oneof![6 => 1usize..6_000, 1 => 100_000usize..400_000];
    prop_oneof![
        6 => path().prop_map(Call::Mkdir),
        9 => (path(), len, any::<bool>()).prop_map(|(path, len, append)| Call::Write { path, len, append }),
        3 => path().prop_map(Call::Read),
        3 => (path(), path()).prop_map(|(from, to)| Call::Rename(from, to)),
        1 => (path(), path()).prop_map(|(from, to)| Call::Link(from, to)),
        2 => path().prop_map(Call::Unlink),
        1 => path().prop_map(Call::Rmdir),
        2 => (path(), 0u16..8).prop_map(|(path, mode)| Call::Chmod(path, 0o640 + mode)),
        1 => (path(), 0u64..5_000).prop_map(|(path, size)| Call::Truncate(path, size)),
        1 => (path(), path()).prop_map(|(from, to)| Call::CopyRange(from, to)),
        2 => path().prop_map(Call::List),
        2 => path().prop_map(Call::Stat),
        1 => path().prop_map(Call::Fsync),
        1 => Just(Call::Idle),
    ]
}

/// The observable result of a call: a summary, or an errno.
type Seen = std::result::Result<String, i32>;

/// Resolves a path to its parent directory and last component.
async fn above(volume: &Volume, path: &str) -> Result<(Ino, crate::Name)> {
    let mut dir = Ino::ROOT;
    let mut parts = path.split('/').peekable();
    loop {
        let part = name(parts.next().expect("a path"));
        if parts.peek().is_none() {
            return Ok((dir, part));
        }
        dir = found(volume, dir, part).await?;
    }
}

async fn found(volume: &Volume, dir: Ino, part: crate::Name) -> Result<Ino> {
    match volume.lookup(&Cred::root(), dir, part).await? {
        Found::Inode(attr) => Ok(attr.ino),
        Found::Junction(_) => panic!("unexpected junction"),
    }
}

pub(super) async fn at(volume: &Volume, path: &str) -> Result<Ino> {
    let (dir, part) = above(volume, path).await?;
    found(volume, dir, part).await
}

async fn make(volume: &Volume, call: &Call, nth: u8) -> Seen {
    tried(volume, call, nth).await.map_err(|error| error.errno())
}

async fn tried(volume: &Volume, call: &Call, nth: u8) -> Result<String> {
    let cred = Cred::root();
    let done = Ok(String::new());
    match *call {
        Call::Mkdir(path) => {
            let (dir, part) = above(volume, PATHS[path]).await?;
            volume.mkdir(&cred, dir, part, 0o755).await?;
            done
        }
        Call::Write { path, len, append } => {
            let (dir, part) = above(volume, PATHS[path]).await?;
            let (file, ..) = volume.create_file(&cred, dir, part, 0o644, false).await?;
            let data = Bytes::from(vec![nth; len]);
            match append {
                true => drop(file.append(data).await?),
                false => file.write_at(u64::from(nth) * 7, data).await?,
            }
            file.close().await?;
            Ok(volume.getattr(&cred, file.ino()).await?.size.to_string())
        }
        Call::Read(path) => read(volume, at(volume, PATHS[path]).await?).await,
        Call::Rename(from, to) => {
            let (dir, part) = above(volume, PATHS[from]).await?;
            let (new_dir, new_part) = above(volume, PATHS[to]).await?;
            volume.rename(&cred, dir, part, new_dir, new_part, RenameMode::Replace).await?;
            done
        }
        Call::Link(from, to) => {
            let ino = at(volume, PATHS[from]).await?;
            let (dir, part) = above(volume, PATHS[to]).await?;
            Ok(volume.link(&cred, ino, dir, part).await?.nlink.to_string())
        }
        Call::Unlink(path) => {
            let (dir, part) = above(volume, PATHS[path]).await?;
            Ok(volume.unlink(&cred, dir, part).await?.nlink.to_string())
        }
        Call::Rmdir(path) => {
            let (dir, part) = above(volume, PATHS[path]).await?;
            volume.rmdir(&cred, dir, part).await?;
            done
        }
        Call::Chmod(path, mode) => {
            let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
            Ok(volume.setattr(&cred, at(volume, PATHS[path]).await?, set).await?.mode.to_string())
        }
        Call::Truncate(path, size) => {
            let ino = at(volume, PATHS[path]).await?;
            Ok(volume.truncate(&cred, ino, size, SetAttr::default()).await?.size.to_string())
        }
        Call::CopyRange(from, to) => {
            let from = at(volume, PATHS[from]).await?;
            let to = at(volume, PATHS[to]).await?;
            if from == to {
                return done;
            }
            let (copied, attr) = volume.copy_range(&cred, from, 10, volume, to, 100, 3_000).await?;
            Ok(format!("{copied} {}", attr.size))
        }
        Call::List(path) => {
            let ino = at(volume, PATHS[path]).await?;
            let listing = volume.readdir(&cred, ino, None, 100, true).await?;
            let of = |entry: &crate::ListedEntry| (entry.name.clone(), entry.attr.as_ref().map(|attr| attr.size));
            Ok(format!("{:?}", listing.entries.iter().map(of).collect::<Vec<_>>()))
        }
        Call::Stat(path) => {
            let attr = volume.getattr(&cred, at(volume, PATHS[path]).await?).await?;
            Ok(format!("{:?} {} {} {:o}", attr.kind, attr.size, attr.nlink, attr.mode))
        }
        Call::Fsync(path) => {
            let file = volume.open(&cred, at(volume, PATHS[path]).await?, true, true).await?;
            file.flush().await?;
            done
        }
        Call::Idle => {
            tokio::time::sleep(Duration::from_millis(700)).await;
            done
        }
    }
}

async fn read(volume: &Volume, ino: Ino) -> Result<String> {
    let file = volume.open(&Cred::root(), ino, true, false).await?;
    let bytes = file.read_at(0, 1 << 20).await?;
    let sum = bytes.iter().fold(0u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(*byte)));
    Ok(format!("{} {sum}", bytes.len()))
}

/// A summary of every inode, by path.
pub(super) async fn tree(volume: &Volume) -> BTreeMap<String, String> {
    let mut seen = BTreeMap::new();
    let mut dirs = vec![(String::new(), Ino::ROOT)];
    while let Some((path, dir)) = dirs.pop() {
        let listing = volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
        for entry in listing.entries {
            let path = format!("{path}/{}", String::from_utf8_lossy(entry.name.as_bytes()));
            let attr = entry.attr.expect("attributes were requested");
            let content = match attr.kind {
                Kind::File => read(volume, attr.ino).await.expect("read"),
                _ => String::new(),
            };
            seen.insert(
                path.clone(),
                format!("{:?} {} {} {:o} {content}", attr.kind, attr.size, attr.nlink, attr.mode),
            );
            if attr.kind == Kind::Directory {
                dirs.push((path, attr.ino));
            }
        }
    }
    seen
}

async fn leasing(fake: &Fake) -> Client {
    fake.client_with(|options| options.write_leases = true).await
}

fn try_all(seed: u64, faults: Faults, calls: Vec<(bool, Call)>) {
    run(async {
        let fake = Fake::new(seed);
        let plain = Fake::new(seed);
        // Write leases, read leases, or both.
        let with = async |(writes, reads)| {
            fake.client_with(|options| (options.write_leases, options.read_leases) = (writes, reads)).await
        };
        let kinds = [(true, false), (false, true), (true, true)];
        let clients = [with(kinds[(seed % 3) as usize]).await, with(kinds[(seed / 3 % 3) as usize]).await];
        let mut volumes = Vec::new();
        for client in &clients {
            volumes.push(client.volume("root").await.expect("there"));
        }
        let expected = plain.client().await.volume("root").await.expect("there");
        fake.faults(faults);
        for (nth, (second, call)) in calls.iter().enumerate() {
            let seen = make(&volumes[usize::from(*second)], call, nth as u8).await;
            assert_eq!(seen, make(&expected, call, nth as u8).await, "{nth}: {call:?}");
        }
        fake.faults(Faults::default());
        let third = fake.client().await.volume("root").await.expect("there");
        assert_eq!(tree(&third).await, tree(&expected).await, "as a third client sees it");
        for client in clients {
            client.close().await.expect("closed");
        }
        fake.check();
    });
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn leases_do_not_change_results(
        seed in any::<u64>(),
        calls in prop::collection::vec((prop::bool::weighted(0.15), call()), 1..60),
    ) {
        try_all(seed, Faults::default(), calls);
    }

    #[test]
    fn leases_do_not_change_results_under_faults(
        seed in any::<u64>(),
        calls in prop::collection::vec((prop::bool::weighted(0.15), call()), 1..60),
    ) {
        try_all(seed, Faults::everywhere(), calls);
    }
}

pub(super) async fn new_dir(volume: &Volume) -> Ino {
    volume.mkdir(&Cred::root(), Ino::ROOT, name("dir"), 0o755).await.expect("made").ino
}

pub(super) async fn put(volume: &Volume, dir: Ino, called: &str, len: usize) -> Result<Ino> {
    let (file, ..) = volume.create_file(&Cred::root(), dir, name(called), 0o644, true).await?;
    file.write_at(0, Bytes::from(vec![7; len])).await?;
    file.close().await?;
    Ok(file.ino())
}

#[test]
fn many_small_files_are_sent_in_few_requests() {
    run(async {
        let fake = Fake::new(50);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let before = fake.counts();
        for n in 0..1000 {
            assert!(volume.lookup(&Cred::root(), dir, name(&format!("{n}"))).await.is_err());
            put(&volume, dir, &format!("{n}"), 2_000).await.expect("made");
        }
        volume.sync().await.expect("durable");
        let after = fake.counts();
        assert!(after.queries - before.queries <= 1, "a leased directory needs no queries");
        assert!(after.applies - before.applies <= 20, "{} requests", after.applies - before.applies);
        let stats = client.lease_stats();
        assert_eq!((stats.taken, stats.held, stats.recalled, stats.lost), (2, 2000, 0, 0), "{stats:?}");
        assert_eq!(fake.stat(volume.id(), dir).size, 1000);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn existing_directory_is_leased_after_repeated_mutations() {
    run(async {
        let fake = Fake::new(62);
        let maker = fake.client().await;
        let client = leasing(&fake).await;
        let theirs = maker.volume("root").await.expect("there");
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&theirs).await;
        let mut kept = Ino::ROOT;
        for n in 0..500 {
            kept = put(&theirs, dir, &format!("{n:03}"), 10).await.expect("made");
        }
        let before = fake.counts();
        for n in 0..400 {
            let old = name(&format!("{n:03}"));
            let new = name(&format!("moved {n:03}"));
            volume.rename(&Cred::root(), dir, old, dir, new.clone(), RenameMode::Replace).await.expect("moved");
            volume.unlink(&Cred::root(), dir, new).await.expect("removed");
        }
        volume.sync().await.expect("durable");
        let asked = fake.counts().applies - before.applies;
        assert!(asked < 20, "{asked} requests for 800 mutations");
        assert_eq!(fake.stat(volume.id(), dir).size, 100);

        // Another client that knows a file by its inode number sees the removal.
        volume.unlink(&Cred::root(), dir, name("499")).await.expect("removed");
        assert_eq!(theirs.getattr(&Cred::root(), kept).await.map(|attr| attr.nlink).unwrap_or(0), 0);
        put(&volume, dir, "new", 10).await.expect("made");
        volume.rmdir(&Cred::root(), Ino::ROOT, name("dir")).await.expect_err("it is not empty");
        assert_eq!(client.lease_stats().lost, 0);
        fake.check();
    });
}

#[test]
fn directory_is_not_leased_if_the_user_may_not_list_it() {
    run(async {
        let fake = Fake::new(63);
        let maker = fake.client().await;
        let client = leasing(&fake).await;
        let theirs = maker.volume("root").await.expect("there");
        let volume = client.volume("root").await.expect("there");
        let user = Cred { uid: 1000, gid: 1000, ..Cred::default() };
        let dir = theirs.mkdir(&user, Ino::ROOT, name("dir"), 0o300).await.expect("made").ino;
        for n in 0..20 {
            theirs.create(&user, dir, name(&format!("{n}")), 0o644, true).await.expect("made");
        }
        for (mode, from) in [(0o300, 0), (0o700, 10)] {
            let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
            theirs.setattr(&user, dir, set).await.expect("set");
            // Wait out the backoff of one second after a useless lease.
            tokio::time::sleep(Duration::from_secs(2)).await;
            for n in from..from + 10 {
                volume.unlink(&user, dir, name(&format!("{n}"))).await.expect("removed");
            }
            assert_eq!(client.lease_stats().held > 0, mode == 0o700, "{mode:o}");
        }
        client.close().await.expect("closed");
        assert_eq!(fake.stat(volume.id(), dir).size, 0);
        fake.check();
    });
}

#[test]
fn directory_is_not_leased_while_a_copy_into_it_is_in_flight() {
    run(async {
        let fake = Fake::new(64);
        let maker = fake.client().await;
        let client = leasing(&fake).await;
        let theirs = maker.volume("root").await.expect("there");
        let volume = client.volume("root").await.expect("there");
        let root = Cred::root();
        let dir = new_dir(&theirs).await;
        let mut target = Ino::ROOT;
        for n in 0..9 {
            target = put(&theirs, dir, &format!("{n}"), 10).await.expect("made");
        }
        let own = volume.mkdir(&root, Ino::ROOT, name("own"), 0o755).await.expect("made").ino;
        let source = put(&volume, own, "source", 2_000).await.expect("made");
        for n in 0..3 {
            volume.unlink(&root, dir, name(&format!("{n}"))).await.expect("removed");
        }
        let before = client.lease_stats().taken;
        fake.faults(Faults { busy: 1000, ..Faults::default() });
        let calm = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            fake.faults(Faults::default());
        };
        let copy = volume.copy_range(&root, source, 0, &volume, target, 10, 2_000);
        let (copied, removed, ()) = tokio::join!(copy, volume.unlink(&root, dir, name("3")), calm);
        let (len, attr) = copied.expect("copied");
        assert_eq!((len, attr.size), (2_000, 2_010));
        removed.expect("removed");
        assert_eq!(client.lease_stats().taken, before);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn queued_mutations_are_sent_within_a_second() {
    run(async {
        let fake = Fake::new(51);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let ino = put(&volume, dir, "file", 300_000).await.expect("made");
        assert_eq!(fake.stat(volume.id(), dir).size, 0, "the create is still queued");
        tokio::time::sleep(Duration::from_millis(900)).await;
        assert_eq!(fake.stat(volume.id(), ino).size, 300_000);
    });
}

#[test]
fn write_back_queue_is_bounded_while_the_group_is_unreachable() {
    run(async {
        let fake = Fake::new(66);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let ino = put(&volume, dir, "file", 10).await.expect("made");
        let mode = |nth: u16| 0o600 + nth % 64;
        // Returns whether the mutation completed without blocking.
        let change = async |nth: u16| {
            let set = SetAttr { mode: Some(mode(nth)), ..SetAttr::default() };
            let changed = tokio::time::timeout(Duration::from_millis(1), volume.setattr(&Cred::root(), ino, set)).await;
            changed.map(|changed| changed.expect("executed locally")).is_ok()
        };
        let unreachable = Faults { lost_requests: 1000, ..Faults::default() };
        volume.sync().await.expect("durable");
        fake.faults(unreachable);
        let mut held = 0;
        while change(held).await {
            held += 1;
        }
        // In addition to the queue, one batch may be in flight.
        assert!((4096..=4096 + 512).contains(&held), "{held}");
        fake.faults(Faults::default());
        volume.sync().await.expect("durable");
        assert_eq!(fake.stat(volume.id(), ino).mode, mode(held - 1), "the blocked mutation was cancelled");

        fake.faults(unreachable);
        // The first mutation is in flight when the second is queued, so the second ages in the queue.
        for nth in 0..2 {
            assert!(change(nth).await);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!change(2).await, "new mutations block while the queue is stale");
        fake.faults(Faults::default());
        volume.sync().await.expect("durable");
        assert_eq!((fake.stat(volume.id(), ino).mode, client.lease_stats().lost), (mode(1), 0));
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn revoked_write_lease_fails_the_next_sync_once() {
    run(async {
        let fake = Fake::new(52);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        put(&volume, dir, "file", 10).await.expect("made");
        fake.revoke(volume.id(), dir);
        assert_eq!(volume.sync().await.expect_err("the queued mutations are lost").errno(), 5);
        volume.sync().await.expect("the error is reported only once");
        let unknown: Result<Ino> = at(&volume, "dir/file").await;
        assert!(matches!(unknown, Err(Error::Refused(crate::Refusal::NoEntry))), "{unknown:?}");
        put(&volume, dir, "file", 10).await.expect("created at the server");
        fake.check();
    });
}

#[test]
fn flush_reports_a_write_back_error_once() {
    run(async {
        let fake = Fake::new(65);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let (file, ..) = volume.create_file(&Cred::root(), dir, name("file"), 0o644, true).await.expect("made");
        fake.fill(&[1, 2, 3]);
        fake.publish_disk_states();
        file.write_at(0, Bytes::from(vec![1; 80_000])).await.expect("taken");
        file.close().await.expect("the upload continues in the background");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(file.flush().await.expect_err("all disks are full").errno(), 28);
        fake.fill(&[]);
        fake.publish_disk_states();
        file.flush().await.expect("the data is stored now");
        assert_eq!(fake.stat(volume.id(), file.ino()).size, 80_000);
        fake.check();
    });
}

#[test]
fn write_back_error_is_reported_only_for_the_affected_file() {
    run(async {
        let fake = Fake::new(55);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let create = |dir, called: &'static str| {
            let volume = volume.clone();
            async move { volume.create_file(&Cred::root(), dir, name(called), 0o644, true).await.expect("made").0 }
        };
        let lost = create(dir, "lost").await;
        let other = create(Ino::ROOT, "other").await;
        lost.flush().await.expect("durable");
        lost.write_at(0, Bytes::from_static(b"lost")).await.expect("written");
        lost.close().await.expect("queued");
        fake.revoke(volume.id(), dir);
        tokio::time::sleep(Duration::from_millis(500)).await;
        other.write_at(0, Bytes::from_static(b"other")).await.expect("written");
        other.flush().await.expect("another file is unaffected");
        assert_eq!(lost.flush().await.expect_err("the write is lost").errno(), 5);
        let session = client.shared.session(volume.info().space).await.expect("open");
        let again = volume.mkdir(&Cred::root(), Ino::ROOT, name("again"), 0o755).await.expect("made").ino;
        let gone = create(again, "gone").await;
        fake.end_session(session.client, session.space);
        assert!(at(&volume, "other").await.is_ok(), "in a new session");
        assert_eq!(gone.flush().await.expect_err("the create was lost with the session").errno(), 5);
    });
}

#[test]
fn file_operations_on_a_leased_directory_fail_with_eisdir() {
    run(async {
        let fake = Fake::new(58);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        for (nth, (of_source, of_target)) in [(true, false), (false, true), (true, true)].into_iter().enumerate() {
            let cred = Cred::root();
            let dir = volume.mkdir(&cred, Ino::ROOT, name(&format!("{nth}")), 0o755).await.expect("made").ino;
            let file = put(&volume, dir, "file", 10_000).await.expect("made");
            let of = |is_dir| if is_dir { dir } else { file };
            let copied = volume.copy_range(&cred, of(of_source), 0, &volume, of(of_target), 0, 100).await;
            assert_eq!(copied.expect_err("not a file").errno(), 21);
            let allocated =
                volume.allocate(&cred, of(of_target), weft_core::namespace::op::AllocateMode::Reserve, 0, 9).await;
            assert_eq!(allocated.map_err(|error| error.errno()).map(drop), if of_target { Err(21) } else { Ok(()) });
        }
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn remote_open_waits_for_the_upload_of_a_closed_file() {
    run(async {
        let fake = Fake::new(56);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let other = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        put(&volume, dir, "large", 7_000_000).await.expect("closed");
        let ino = at(&other, "dir/large").await.expect("found");
        let file = other.open(&Cred::root(), ino, true, false).await.expect("opened");
        assert_eq!(file.attr().await.expect("known").size, 7_000_000);
        assert_eq!(client.lease_stats().recalled, 1);
        client.close().await.expect("closed");
        fake.check();
    });
}

/// Applications publish by writing files and then renaming a manifest, or their directory, into place.
#[test]
fn rename_and_link_wait_for_uploads_of_closed_files() {
    run(async {
        let fake = Fake::new(74);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let marker = put(&volume, dir, "marker", 10).await.expect("made");
        volume.sync().await.expect("durable");
        for way in ["renamed", "linked"] {
            fake.faults(Faults { busy_puts: 1000, ..Faults::default() });
            put(&volume, dir, &format!("data of the {way}"), 100_000)
                .await
                .expect("closed before the upload completes");
            let uncommitted = async {
                let root = Cred::root();
                let new = name(way);
                let named = match way {
                    "renamed" => {
                        let moved = volume.rename(&root, dir, name("marker"), dir, new, RenameMode::Replace);
                        moved.await.map(drop)
                    }
                    _ => volume.link(&root, marker, dir, new).await.map(drop),
                };
                named.expect("renamed or linked");
                client.shared.files.dirty(volume.id()).len()
            };
            let relief = async {
                // Longer than the deadline for unresponsive servers; these are only busy.
                tokio::time::sleep(Duration::from_secs(100)).await;
                fake.faults(Faults::default());
            };
            assert_eq!(tokio::join!(uncommitted, relief).0, 0, "{way}: all uploads have completed");
        }
        client.close().await.expect("closed");
        fake.check();
    });
}

/// `tar` fails with "file changed as we read it" if the timestamps change.
#[test]
fn background_upload_does_not_change_timestamps() {
    run(async {
        let fake = Fake::new(73);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let (file, ..) = volume.create_file(&Cred::root(), dir, name("file"), 0o644, true).await.expect("made");
        file.write_at(0, Bytes::from(vec![7; 100_000])).await.expect("written");
        let times = async || {
            let attr = volume.getattr(&Cred::root(), file.ino()).await.expect("attributes");
            (attr.mtime, attr.ctime)
        };
        let written = times().await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        file.close().await.expect("closed");
        assert_eq!(times().await, written, "during the upload");
        volume.sync().await.expect("durable");
        assert_eq!(times().await, written, "after the upload");
        let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        volume.setattr(&Cred::root(), file.ino(), set).await.expect("set");
        assert!(times().await.1 > written.1);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn lost_versions_are_not_confused_with_another_clients() {
    run(async {
        let fake = Fake::new(57);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let other = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        let (file, ..) = volume.create_file(&Cred::root(), dir, name("file"), 0o644, true).await.expect("made");
        file.flush().await.expect("durable");
        for _ in 0..3 {
            file.write_at(0, Bytes::from_static(b"lost")).await.expect("written");
            file.close().await.expect("queued");
        }
        fake.revoke(volume.id(), dir);
        let theirs = other.open(&Cred::root(), file.ino(), true, true).await.expect("opened");
        for _ in 0..3 {
            theirs.write_at(0, Bytes::from_static(b"theirs")).await.expect("written");
            theirs.close().await.expect("closed");
        }
        let before = client.write_loss_count();
        assert!(file.flush().await.is_err(), "the writes are lost");
        assert!(client.write_loss_count() > before);
        assert_eq!(&file.read_at(0, 10).await.expect("read")[..], b"theirs");
        file.write_at(0, Bytes::from_static(b"mine")).await.expect("written");
        file.flush().await.expect("durable");
        assert_eq!(&file.read_at(0, 10).await.expect("read")[..], b"miners");
        assert!(volume.sync().await.is_err(), "the volume also reports the error once");
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn session_end_loses_queued_mutations_and_fails_the_next_sync() {
    run(async {
        let fake = Fake::new(53);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        put(&volume, dir, "file", 10).await.expect("made");
        let session = client.shared.session(volume.info().space).await.expect("open");
        fake.end_session(session.client, session.space);
        assert_eq!(volume.sync().await.expect_err("the queued mutations are lost").errno(), 5);
        assert!(at(&volume, "dir/file").await.is_err());
        put(&volume, dir, "file", 10).await.expect("created in a new session");
    });
}

#[test]
fn recalled_directory_stays_unleased_but_a_new_subdirectory_is_leased() {
    run(async {
        let fake = Fake::new(54);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let other = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        put(&volume, dir, "a", 10).await.expect("made");
        assert!(at(&other, "dir/a").await.is_ok(), "another client sees the file immediately");
        assert_eq!(client.lease_stats().recalled, 1);
        put(&volume, dir, "b", 10).await.expect("made");
        assert_eq!(fake.stat(volume.id(), dir).size, 2, "at the server");
        let below = volume.mkdir(&Cred::root(), dir, name("below"), 0o755).await.expect("made").ino;
        put(&volume, below, "c", 10).await.expect("made");
        assert_eq!((fake.stat(volume.id(), below).size, client.lease_stats().taken), (0, 2));
    });
}

#[test]
fn rename_fails_if_the_upload_of_the_source_failed() {
    run(async {
        let fake = Fake::new(61);
        let client = leasing(&fake).await;
        let volume = client.volume("root").await.expect("there");
        let root = Cred::root();
        let dir = new_dir(&volume).await;
        let rename = || volume.rename(&root, dir, name("new"), dir, name("good"), RenameMode::Replace);
        put(&volume, dir, "good", 70_000).await.expect("closed");
        volume.sync().await.expect("stored");
        let good = found(&volume, dir, name("good")).await.expect("there");

        fake.fill(&[1, 2, 3]);
        fake.publish_disk_states();
        let new = put(&volume, dir, "new", 80_000).await.expect("the upload continues in the background");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(rename().await.expect_err("the upload failed").errno(), 28, "no space");
        assert_eq!(found(&volume, dir, name("good")).await.expect("there"), good, "the target is unchanged");

        // A later write to the file also gets the error, once, unless it truncates the file first.
        for whole in [false, true] {
            fake.fill(&[1, 2, 3]);
            fake.publish_disk_states();
            let file = volume.open(&root, new, true, true).await.expect("opened");
            file.write_at(0, Bytes::from(vec![1; 80_000])).await.expect("taken");
            file.close().await.expect("the upload continues in the background");
            drop(file);
            tokio::time::sleep(Duration::from_secs(5)).await;
            fake.fill(&[]);
            fake.publish_disk_states();
            let file = volume.open(&root, new, true, true).await.expect("opened");
            if whole {
                file.truncate(0).await.expect("emptied");
            }
            file.write_at(0, Bytes::from_static(b"more")).await.expect("written");
            assert_eq!(file.close().await.is_ok(), whole);
        }
        rename().await.expect("all data is stored");
        assert_eq!(found(&volume, dir, name("good")).await.expect("there"), new);
        fake.check();
    });
}
