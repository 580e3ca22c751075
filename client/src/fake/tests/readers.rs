//! Read leases and the metadata cache.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_core::ids::Ino;
use weft_core::limits::{LEASE_MS, MAX_LEASES_AT_ONCE, MAX_READ_LEASE_HOLDERS};
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::namespace::op::{Commit, Op};
use weft_core::namespace::outcome::Outcome;

use super::files::name;
use super::leases::{at, new_dir, put};
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{Attr, Client, Cred, Kind, Refusal, RenameMode, SetAttr, Volume, XattrMode, XattrName};

async fn reading(fake: &Fake, writes: bool) -> (Client, Volume) {
    let client = fake.client_with(|options| (options.write_leases, options.read_leases) = (writes, true)).await;
    let volume = client.volume("root").await.expect("there");
    (client, volume)
}

/// Stats and reads everything in the volume, and returns the number of entries.
async fn walk(volume: &Volume) -> usize {
    let cred = Cred::root();
    let mut found = 0;
    let mut dirs = vec![Ino::ROOT];
    while let Some(dir) = dirs.pop() {
        for entry in volume.readdir(&cred, dir, None, 100, true).await.expect("listed").entries {
            let ino = at_name(volume, dir, entry.name).await;
            let attr = volume.getattr(&cred, ino).await.expect("there");
            match attr.kind {
                Kind::Directory => dirs.push(ino),
                _ => {
                    let file = volume.open(&cred, ino, true, false).await.expect("opened");
                    assert_eq!(file.read_at(0, 1 << 20).await.expect("read").len() as u64, attr.size);
                    file.close().await.expect("closed");
                }
            }
            found += 1;
        }
    }
    found
}

async fn at_name(volume: &Volume, dir: Ino, name: crate::Name) -> Ino {
    match volume.lookup(&Cred::root(), dir, name).await.expect("there") {
        crate::Found::Inode(attr) => attr.ino,
        crate::Found::Junction(_) => panic!("unexpected junction"),
    }
}

#[test]
fn cached_tree_needs_no_requests() {
    run(async {
        let fake = Fake::new(70);
        let maker = fake.client().await.volume("root").await.expect("there");
        for dir in 0..5 {
            let dir = maker.mkdir(&Cred::root(), Ino::ROOT, name(&format!("{dir}")), 0o755).await.expect("made").ino;
            let below = maker.mkdir(&Cred::root(), dir, name("below"), 0o755).await.expect("made").ino;
            for file in 0..20 {
                put(&maker, if file % 2 == 0 { dir } else { below }, &format!("{file}"), 100).await.expect("made");
            }
        }
        let (client, volume) = reading(&fake, false).await;
        for _ in 0..3 {
            assert_eq!(walk(&volume).await, 5 * 22);
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let before = fake.counts();
        assert_eq!(walk(&volume).await, 5 * 22);
        assert!(volume.lookup(&Cred::root(), Ino::ROOT, name("missing")).await.is_err());
        assert_eq!(fake.counts(), before);
        assert_eq!(client.lease_stats().shared, 11);

        // Only the directory that another client changes is fetched again.
        put(&maker, at(&maker, "3").await.expect("there"), "new", 100).await.expect("made");
        assert_eq!(walk(&volume).await, 5 * 22 + 1);
        assert_eq!(client.lease_stats().recalled, 1);
        assert!(fake.counts().queries - before.queries < 60);
        fake.check();
    });
}

#[test]
fn first_pass_through_a_directory_is_prefetched() {
    run(async {
        const FILES: usize = 100;
        let fake = Fake::new(86);
        let maker = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&maker).await;
        for file in 0..FILES {
            put(&maker, dir, &format!("{file}"), 100).await.expect("made");
        }
        let (_client, volume) = reading(&fake, false).await;
        let before = fake.counts().queries;
        for file in 0..FILES {
            let ino = at_name(&volume, dir, name(&format!("{file}"))).await;
            let file = volume.open(&Cred::root(), ino, true, false).await.expect("opened");
            assert_eq!(file.read_at(0, 200).await.expect("read").len(), 100);
            file.close().await.expect("closed");
            // Let the prefetch complete.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let asked = fake.counts().queries - before;
        assert!(asked < FILES as u64 / 2, "{asked} queries; without prefetch each file needs several");
        fake.check();
    });
}

#[test]
fn only_frequent_readers_reacquire_the_lease_on_a_changing_directory() {
    run(async {
        const ROUNDS: u64 = 10;
        let fake = Fake::new(88);
        let maker = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&maker).await;
        for file in 0..100 {
            put(&maker, dir, &format!("{file}"), 10).await.expect("made");
        }
        for (looks, leases) in [(2, 0), (100, 1)] {
            let (client, volume) = reading(&fake, false).await;
            volume.readdir(&Cred::root(), dir, None, 1000, true).await.expect("listed");
            let before = fake.counts().queries;
            for round in 0..ROUNDS {
                let new = format!("{looks}-{round}");
                let ino = put(&maker, dir, &new, 10).await.expect("made");
                // The reader creates entries too.
                put(&volume, dir, &format!("own {new}"), 10).await.expect("made");
                for file in 0..looks {
                    // As a kernel does.
                    volume.getattr(&Cred::root(), dir).await.expect("there");
                    at_name(&volume, dir, name(&format!("{file}"))).await;
                }
                assert_eq!(at_name(&volume, dir, name(&new)).await, ino);
            }
            let asked = fake.counts().queries - before;
            assert!(asked <= 30 * ROUNDS, "{asked} queries");
            assert_eq!(client.lease_stats().shared, 1 + leases);
            assert_eq!(client.lease_stats().noticed >= ROUNDS, leases > 0);
            client.close().await.expect("closed");
        }
        fake.check();
    });
}

#[test]
fn watcher_invalidates_only_the_affected_inodes_before_the_mutation() {
    run(async {
        let fake = Fake::new(90);
        let root = Cred::root();
        let other = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&other).await;
        let goes = put(&other, dir, "goes", 10).await;
        let stays = put(&other, dir, "stays", 10).await;
        let [goes, stays] = [goes, stays].map(|ino| fake.stat(other.id(), ino.expect("made")));
        let (client, volume) = reading(&fake, false).await;
        volume.readdir(&root, dir, None, 100, true).await.expect("listed");
        put(&other, dir, "first", 10).await.expect("made");
        for _ in 0..50 {
            volume.readdir(&root, dir, None, 100, true).await.expect("listed");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let mut invalidations = client.invalidations();
        let asked = Instant::now();
        let is_sure = |attr| !volume.attr_cache_ttl(attr, asked).is_zero();
        assert!(is_sure(&goes) && is_sure(&stays));

        let removed = tokio::spawn(async move { other.unlink(&Cred::root(), dir, name("goes")).await });
        let invalidation = invalidations.recv().await.expect("an invalidation");
        assert_eq!(
            (&invalidation.dirs[..], &invalidation.changed[..], &invalidation.unnamed[..]),
            (&[][..], &[dir, goes.ino][..], &[goes.ino][..])
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert_eq!(fake.stat(volume.id(), goes.ino).nlink, 1, "the mutation waits for the acknowledgement");
        drop(invalidation);
        removed.await.expect("no panic").expect("removed");
        assert!(!is_sure(&goes) && is_sure(&stays) && volume.cache_ttl(dir, asked).is_zero());
        let before = fake.counts().queries;
        assert_eq!((at_name(&volume, dir, name("stays")).await, fake.counts().queries), (stays.ino, before));
        let gone = volume.lookup(&root, dir, name("goes")).await.expect_err("it is gone");
        assert_eq!((gone.refusal(), client.lease_stats().recalled), (Some(&Refusal::NoEntry), 1));
    });
}

#[test]
fn lookups_stay_cached_after_a_rename_until_permissions_change() {
    run(async {
        let fake = Fake::new(89);
        let root = Cred::root();
        let user = Cred { uid: 7, gid: 7, ..Cred::default() };
        let maker = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&maker).await;
        for file in ["stays", "goes"] {
            put(&maker, dir, file, 10).await.expect("made");
        }
        let (_client, volume) = reading(&fake, false).await;
        volume.readdir(&root, dir, None, 100, true).await.expect("listed");
        volume.rename(&root, dir, name("goes"), dir, name("went"), RenameMode::Replace).await.expect("moved");
        let before = fake.counts();
        volume.lookup(&user, dir, name("stays")).await.expect("there");
        assert_eq!(fake.counts(), before);

        // The result of setting an ACL has no directory attributes, so none are cached afterwards.
        let closed: Vec<u8> =
            [[2, 0, 0, 0], [1, 0, 7, 0], [255; 4], [4, 0, 0, 0], [255; 4], [32, 0, 0, 0], [255; 4]].concat();
        let list = XattrName::parse("system.posix_acl_access").expect("a name");
        volume.set_xattr(&root, dir, list, closed.into(), XattrMode::Set).await.expect("the ACL is set");
        let refused = volume.lookup(&user, dir, name("stays")).await.expect_err("the ACL denies access");
        assert_eq!(refused.refusal(), Some(&Refusal::Denied));
        fake.check();
    });
}

#[test]
fn query_waits_for_at_most_one_lease_request() {
    run(async {
        const DIRS: usize = 2 * MAX_LEASES_AT_ONCE + 50;
        let fake = Fake::new(74);
        let maker = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&maker).await;
        for n in 0..DIRS {
            maker.mkdir(&Cred::root(), dir, name(&format!("{n}")), 0o755).await.expect("made");
        }
        let (client, volume) = reading(&fake, false).await;
        let mut shared = Vec::new();
        for _ in 0..8 {
            let before = fake.counts().applies;
            let listed = volume.readdir(&Cred::root(), dir, None, 1000, true).await.expect("listed");
            assert_eq!(listed.entries.len(), DIRS);
            assert!(fake.counts().applies - before <= 1);
            shared.push(client.lease_stats().shared);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(shared.last(), Some(&(1 + DIRS as u64)), "{shared:?}");
        let before = fake.counts();
        volume.readdir(&Cred::root(), dir, None, 1000, true).await.expect("listed");
        assert_eq!(fake.counts(), before);
        fake.check();
    });
}

#[test]
fn traversal_prefetches_each_directory_once() {
    run(async {
        const DIRS: u64 = 3 * MAX_LEASES_AT_ONCE as u64;
        let fake = Fake::new(87);
        let cred = Cred::root();
        let maker = fake.client().await.volume("root").await.expect("there");
        let top = new_dir(&maker).await;
        let mut dirs = Vec::new();
        for n in 0..DIRS {
            dirs.push(maker.mkdir(&cred, top, name(&format!("{n}")), 0o755).await.expect("made").ino);
        }
        // A fast reader reaches directories whose prefetch is still in flight.
        for (hurries, with_attrs) in [(true, true), (false, true), (true, false), (false, false)] {
            let (_client, volume) = reading(&fake, false).await;
            let before = fake.counts().queries;
            volume.readdir(&cred, top, None, 1000, true).await.expect("listed");
            let mut waited = Duration::ZERO;
            for (nth, dir) in dirs.iter().enumerate() {
                let start = Instant::now();
                volume.readdir(&cred, *dir, None, 1000, with_attrs).await.expect("listed");
                if nth > 1 {
                    waited += start.elapsed();
                }
                if !hurries {
                    tokio::time::sleep(Duration::from_millis(3)).await;
                }
            }
            let asked = fake.counts().queries - before;
            assert!(asked <= DIRS + 3, "{asked} queries");
            assert!(hurries || waited.is_zero(), "{waited:?}");
        }
        fake.check();
    });
}

#[test]
fn plain_listing_is_cached_and_attribute_misses_fetch_a_full_one() {
    run(async {
        let fake = Fake::new(88);
        let cred = Cred::root();
        let (maker, made) = reading(&fake, false).await;
        let dir = new_dir(&made).await;
        for n in 0..40 {
            put(&made, dir, &format!("{n}"), 10).await.expect("made");
        }
        maker.close().await.expect("closed");
        let (_client, volume) = reading(&fake, false).await;
        let before = fake.counts().queries;
        for _ in 0..10 {
            assert_eq!(volume.readdir(&cred, dir, None, 1000, false).await.expect("listed").entries.len(), 40);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(fake.counts().queries - before, 2, "once without a lease, and once under it");
        let look_at_all = async |volume: &Volume| {
            let before = fake.counts().queries;
            for n in 0..40 {
                volume.lookup(&cred, dir, name(&format!("{n}"))).await.expect("there");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            assert_eq!(fake.counts().queries - before, 3, "two lookups and a listing");
        };
        look_at_all(&volume).await;
        // The kernel lists the first page with attributes and the rest without.
        let (_client, volume) = reading(&fake, false).await;
        let first = volume.readdir(&cred, dir, None, 10, true).await.expect("listed").entries;
        let after = first.last().map(|last| last.name.clone());
        assert!(volume.readdir(&cred, dir, after, 1000, false).await.expect("listed").end);
        look_at_all(&volume).await;
        fake.check();
    });
}

#[test]
fn new_directory_gets_no_read_lease_before_its_write_lease() {
    run(async {
        let fake = Fake::new(77);
        let cred = Cred::root();
        let maker = fake.client().await.volume("root").await.expect("there");
        let top = new_dir(&maker).await;
        maker.mkdir(&cred, top, name("there before"), 0o755).await.expect("made");
        let (client, volume) = reading(&fake, true).await;
        volume.readdir(&cred, top, None, 100, true).await.expect("listed");
        let mut dirs = Vec::new();
        for n in 0..40 {
            let dir = volume.mkdir(&cred, top, name(&format!("{n}")), 0o755).await.expect("made").ino;
            volume.getattr(&cred, dir).await.expect("there");
            put(&volume, dir, "file", 10).await.expect("made");
            dirs.push(dir);
        }
        let stats = client.lease_stats();
        assert_eq!((stats.shared, stats.recalled), (2, 0), "only the parent and the existing directory");
        client.close().await.expect("closed");
        assert!(dirs.iter().all(|dir| fake.stat(volume.id(), *dir).size == 1));
        fake.check();
    });
}

#[test]
fn denied_read_lease_is_requested_once_a_second() {
    run(async {
        let fake = Fake::new(76);
        let maker = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&maker).await;
        let file = put(&maker, dir, "file", 10).await.expect("made");
        let mut sharers = Vec::new();
        for _ in 0..MAX_READ_LEASE_HOLDERS {
            let (client, volume) = reading(&fake, false).await;
            volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
            sharers.push(client);
        }
        let (client, volume) = reading(&fake, false).await;
        let file = volume.open(&Cred::root(), file, true, false).await.expect("opened");
        for (max, seconds) in [(2, 0), (1, 1), (1, 1)] {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            let before = fake.counts().applies;
            for _ in 0..20 {
                assert!(!file.acquire_read_lease().await, "the lease has the maximum number of holders");
            }
            assert_eq!(fake.counts().applies - before, max);
        }
        sharers.pop().expect("a holder").close().await.expect("closed");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(file.acquire_read_lease().await);
        assert_eq!(client.lease_stats().shared, 1);
    });
}

#[test]
fn durable_write_by_the_sole_user_takes_one_request() {
    run(async {
        let fake = Fake::new(79);
        let cred = Cred::root();
        let maker = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&maker).await;
        let ino = put(&maker, dir, "log", 8192).await.expect("made");
        for writes in [false, true] {
            let (client, volume) = reading(&fake, writes).await;
            let file = volume.open(&cred, ino, true, true).await.expect("opened");
            let step = async |nth: u64| {
                match nth % 2 {
                    0 => drop(file.append(Bytes::from(vec![1; 100])).await.expect("appended")),
                    _ => file.write_at(4096, Bytes::from(vec![2; 4096])).await.expect("written"),
                }
                file.flush().await.expect("durable");
                let found = volume.getattr(&cred, ino).await;
                let known = file.attr().await;
                assert_eq!(found.expect("there").size, known.expect("known").size);
            };
            for nth in 0..6 {
                step(nth).await;
            }
            // This caches the directory entry and its attributes.
            volume.lookup(&cred, dir, name("log")).await.expect("there");
            let before = fake.counts();
            for nth in 0..100 {
                step(nth).await;
            }
            let after = fake.counts();
            assert_eq!((after.applies - before.applies, after.queries - before.queries), (100, 0), "{writes}");
            file.close().await.expect("closed");
            client.close().await.expect("closed");
        }
        fake.check();
    });
}

#[test]
fn downstream_cache_is_invalidated_before_a_remote_mutation() {
    run(async {
        let fake = Fake::new(71);
        let other = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&other).await;
        put(&other, dir, "file", 10).await.expect("made");
        let (client, volume) = reading(&fake, false).await;
        let mut invalidations = client.invalidations();
        assert!(volume.cache_ttl(dir, Instant::now()).is_zero(), "there is no lease");
        let early = Instant::now();
        tokio::time::sleep(Duration::from_millis(1)).await;
        volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(volume.cache_ttl(dir, Instant::now()), Duration::from_secs(1));
        let file = volume.getattr(&Cred::root(), at_name(&volume, dir, name("file")).await).await.expect("there");
        assert_eq!(volume.entry_cache_ttl(dir, &file, Instant::now()), Duration::from_secs(1));
        assert!(
            volume.cache_ttl(dir, early).is_zero(),
            "another client may have changed it before the lease was granted"
        );

        let start = Instant::now();
        let made = tokio::spawn(async move { put(&other, dir, "new", 10).await });
        let invalidation = invalidations.recv().await.expect("an invalidation");
        assert_eq!((invalidation.volume, &invalidation.dirs[..]), (volume.id(), &[dir][..]));
        assert!(volume.cache_ttl(dir, start).is_zero(), "no TTL is granted during a recall");
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(!made.is_finished());
        drop(invalidation);
        made.await.expect("no panic").expect("made");
        assert!(at(&volume, "dir/new").await.is_ok());
        fake.check();
    });
}

#[test]
fn sole_reader_upgrades_to_a_write_lease_and_keeps_its_cache() {
    run(async {
        let fake = Fake::new(72);
        let maker = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&maker).await;
        for file in 0..50 {
            put(&maker, dir, &format!("{file}"), 10).await.expect("made");
        }
        let (client, volume) = reading(&fake, true).await;
        let mut invalidations = client.invalidations();
        volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
        let before = fake.counts();
        for file in 0..40 {
            volume.unlink(&Cred::root(), dir, name(&format!("{file}"))).await.expect("removed");
        }
        assert_eq!((fake.counts().applies - before.applies, fake.counts().queries), (1, before.queries));
        assert_eq!(client.lease_stats().taken, 1);
        assert!(!volume.cache_ttl(dir, Instant::now()).is_zero());

        // A rename out of the directory downgrades the lease, and invalidates nothing.
        let moved = volume.rename(&Cred::root(), dir, name("45"), Ino::ROOT, name("45"), RenameMode::Replace).await;
        moved.expect("moved");
        assert!(invalidations.try_recv().is_err());
        assert!(!volume.cache_ttl(dir, Instant::now()).is_zero());
        assert_eq!(fake.stat(volume.id(), dir).size, 9);

        // Another client's mutation recalls it.
        put(&maker, dir, "new", 10).await.expect("made");
        assert!(volume.cache_ttl(dir, Instant::now()).is_zero());
        assert_eq!(volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed").entries.len(), 10);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn downgrade_of_a_large_tree_keeps_the_cache() {
    run(async {
        let fake = Fake::new(78);
        let (client, volume) = reading(&fake, true).await;
        let cred = Cred::root();
        let dir = new_dir(&volume).await;
        let mut dirs = vec![dir];
        for n in 0..3 * MAX_LEASES_AT_ONCE {
            dirs.push(volume.mkdir(&cred, dir, name(&format!("{n}")), 0o755).await.expect("made").ino);
        }
        put(&volume, dir, "file", 10).await.expect("made");
        let mut invalidations = client.invalidations();
        let moved = volume.rename(&cred, dir, name("file"), Ino::ROOT, name("file"), RenameMode::Replace).await;
        moved.expect("moved");
        assert!(invalidations.try_recv().is_err(), "nothing is invalidated");
        let now = Instant::now();
        assert!(dirs.iter().all(|dir| !volume.cache_ttl(*dir, now).is_zero()));
        let stats = client.lease_stats();
        assert_eq!((stats.taken > 0, stats.recalled, stats.lost, stats.expired), (true, 0, 0, 0));
        assert_eq!(fake.stat(volume.id(), dir).size, 3 * MAX_LEASES_AT_ONCE as u64);
        put(&fake.client().await.volume("root").await.expect("there"), dirs[1], "new", 10).await.expect("made");
        assert!(volume.cache_ttl(dirs[1], Instant::now()).is_zero());
        fake.check();
    });
}

/// Removes a directory and its files.
async fn remove(volume: &Volume, top: Ino, called: &str, files: usize) {
    let cred = Cred::root();
    let dir = at_name(volume, top, name(called)).await;
    for file in 0..files {
        volume.unlink(&cred, dir, name(&format!("{file}"))).await.expect("removed");
    }
    volume.rmdir(&cred, top, name(called)).await.expect("removed");
}

#[test]
fn removing_a_cached_tree_takes_fewer_log_entries_than_it_has_directories() {
    run(async {
        let fake = Fake::new(84);
        let cred = Cred::root();
        let maker = fake.client().await.volume("root").await.expect("there");
        let top = new_dir(&maker).await;
        let dirs: Vec<usize> = (0..100).map(|n| [0, 1, 2, 3, 10][n % 5]).collect();
        for (n, files) in dirs.iter().enumerate() {
            let dir = maker.mkdir(&cred, top, name(&format!("{n}")), 0o755).await.expect("made").ino;
            for file in 0..*files {
                put(&maker, dir, &format!("{file}"), 10).await.expect("made");
            }
        }
        let (client, volume) = reading(&fake, true).await;
        for _ in 0..3 {
            walk(&volume).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let before = fake.counts().applies;
        for (n, files) in dirs.iter().enumerate() {
            remove(&volume, top, &format!("{n}"), *files).await;
        }

        // The timer writes back the rest, and releases the remaining leases.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let asked = fake.counts().applies - before;
        assert!(asked < dirs.len() as u64 / 4, "{asked} entries");
        let stats = client.lease_stats();
        assert_eq!((stats.recalled, stats.lost), (0, 0));
        assert_eq!(fake.stat(volume.id(), top).size, 0);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn rmdir_under_a_write_lease_is_visible_to_readers_of_the_parent() {
    run(async {
        let fake = Fake::new(85);
        let cred = Cred::root();
        let maker = fake.client().await.volume("root").await.expect("there");
        let top = new_dir(&maker).await;
        let dir = maker.mkdir(&cred, top, name("below"), 0o755).await.expect("made").ino;
        for file in 0..5 {
            put(&maker, dir, &format!("{file}"), 10).await.expect("made");
        }
        let (client, volume) = reading(&fake, true).await;
        let (_other, other) = reading(&fake, false).await;
        for (volume, dir) in [(&volume, top), (&volume, dir), (&other, top)] {
            volume.readdir(&cred, dir, None, 100, true).await.expect("listed");
        }
        assert!(!other.cache_ttl(top, Instant::now()).is_zero());
        remove(&volume, top, "below", 5).await;
        assert!(other.lookup(&cred, top, name("below")).await.is_err());
        assert!(other.readdir(&cred, top, None, 100, true).await.expect("listed").entries.is_empty());
        assert_eq!((client.lease_stats().taken, client.lease_stats().lost), (1, 0));
        volume.sync().await.expect("nothing is lost");
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn reader_drops_its_cache_when_its_leases_are_revoked() {
    run(async {
        let fake = Fake::new(73);
        let other = fake.client().await.volume("root").await.expect("there");
        let dir = new_dir(&other).await;
        let file = put(&other, dir, "file", 10).await.expect("made");
        let (client, volume) = reading(&fake, true).await;
        volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
        let seen = volume.getattr(&Cred::root(), file).await.expect("there");
        fake.revoke(volume.id(), dir);
        let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        other.setattr(&Cred::root(), file, set).await.expect("no lease conflicts");
        // A real leader revokes a lease only after its term has expired.
        tokio::time::sleep(Duration::from_secs(6)).await;
        let now = volume.getattr(&Cred::root(), file).await.expect("there");
        assert_eq!((seen.mode, now.mode, client.lease_stats().expired), (0o644, 0o600, 1));
        fake.check();
    });
}

/// Partitions the client from the cluster for `ms`. Before the partition heals, the group revokes the lease on `dir`,
/// and a file in it is renamed and overwritten.
async fn cut_off(fake: &Fake, volume: &Volume, dir: Ino, ms: u64) {
    fake.faults(Faults { lost_requests: 1000, ..Faults::default() });
    tokio::time::sleep(Duration::from_millis(ms)).await;
    fake.revoke(volume.id(), dir);
    let new_name = name("new");
    let name = name("b");
    let mode = RenameMode::Replace;
    let renamed = fake.as_root(volume.id(), Op::Rename { parent: dir, name, new_parent: dir, new_name, mode });
    let Ok(Outcome::Renamed { attr: Attr { ino, .. }, .. }) = renamed else { panic!("{renamed:?}") };
    let extents = vec![Extent { offset: 0, len: 3, body: ExtentBody::Inline("new".into()) }];
    let commit = Commit { ino, extents, size_at_least: 0, mtime: None, set: SetAttr::default(), clear_suid: false };
    fake.as_root(volume.id(), Op::Commit(commit)).expect("written");
    fake.faults(Faults::default());
}

#[test]
fn partition_during_lease_upgrade_drops_the_cache() {
    run(async {
        for ms in (5_500..8_000).step_by(50) {
            let fake = Fake::new(ms);
            let maker = fake.client().await.volume("root").await.expect("there");
            let dir = new_dir(&maker).await;
            put(&maker, dir, "a", 10).await.expect("made");
            let file = put(&maker, dir, "b", 10).await.expect("made");
            let (_client, volume) = reading(&fake, true).await;
            volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
            volume.open(&Cred::root(), file, true, false).await.expect("opened");
            tokio::time::sleep(Duration::from_millis(100)).await;
            let cred = Cred::root();
            let early = Instant::now();
            let moved = volume.rename(&cred, dir, name("a"), dir, name("c"), RenameMode::Replace);
            tokio::join!(moved, cut_off(&fake, &volume, dir, ms)).0.expect("moved");
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(volume.cache_ttl(dir, early).is_zero(), "{ms}");
            let listed = volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed").entries;
            let names: Vec<&[u8]> = listed.iter().map(|entry| entry.name.as_bytes()).collect();
            assert_eq!(names, [&b"c"[..], b"new"], "{ms}");
            let file = volume.open(&cred, file, true, false).await.expect("opened");
            assert_eq!(&file.read_at(0, 3).await.expect("read")[..], b"new", "{ms}");
        }
    });
}

#[test]
fn partition_during_lease_downgrade_drops_the_cache() {
    run(async {
        for ms in (5_500..8_000).step_by(50) {
            let fake = Fake::new(ms);
            let (_client, volume) = reading(&fake, true).await;
            let cred = Cred::root();
            let dir = new_dir(&volume).await;
            put(&volume, dir, "a", 10).await.expect("made");
            put(&volume, dir, "b", 10).await.expect("made");
            volume.sync().await.expect("durable");
            let early = Instant::now();
            assert!(!volume.cache_ttl(dir, early).is_zero());
            let moved = volume.rename(&cred, dir, name("a"), Ino::ROOT, name("a"), RenameMode::Replace);
            tokio::join!(moved, cut_off(&fake, &volume, dir, ms)).0.expect("moved");
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(volume.cache_ttl(dir, early).is_zero(), "{ms}");
        }
    });
}

#[test]
fn downstream_cache_is_invalidated_when_the_lease_expires() {
    run(async {
        for (writes, ms) in (0..2_000).step_by(90).flat_map(|ms| [(false, ms), (true, ms)]) {
            let fake = Fake::new(ms);
            let (client, volume) = reading(&fake, writes).await;
            let dir = new_dir(&volume).await;
            put(&volume, dir, "file", 10).await.expect("made");
            volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
            volume.sync().await.expect("durable");
            let mut invalidations = client.invalidations();
            tokio::time::sleep(Duration::from_millis(1_000 + ms)).await;
            assert!(!volume.cache_ttl(dir, Instant::now()).is_zero());
            fake.faults(Faults { lost_requests: 1000, ..Faults::default() });
            let term = Duration::from_millis(u64::from(LEASE_MS) + 10);
            let invalidation =
                tokio::time::timeout(term, invalidations.recv()).await.expect("in time").expect("an invalidation");
            assert!(invalidation.dirs.contains(&dir), "{writes} {ms}");
            fake.faults(Faults::default());
            tokio::time::sleep(Duration::from_secs(2)).await;
            volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(!volume.cache_ttl(dir, Instant::now()).is_zero(), "again {writes} {ms}");
        }
    });
}

#[test]
fn results_from_before_a_gap_in_the_lease_get_no_ttl() {
    run(async {
        for seed in 0..60 {
            let fake = Fake::new(seed);
            let other = fake.client().await.volume("root").await.expect("there");
            let (_client, volume) = reading(&fake, true).await;
            let dir = new_dir(&volume).await;
            put(&volume, dir, "file", 10).await.expect("made");
            fake.faults(Faults { busy: 500, lost_answers: 200, ..Faults::default() });
            put(&other, dir, "new", 10).await.expect("made");
            let before = Instant::now();
            tokio::time::sleep(Duration::from_millis(1)).await;
            put(&other, dir, "last", 10).await.expect("made");
            fake.faults(Faults::default());
            // Wait out the longest backoff.
            tokio::time::sleep(Duration::from_secs(70)).await;
            volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(!volume.cache_ttl(dir, Instant::now()).is_zero(), "{seed}");
            assert!(volume.cache_ttl(dir, before).is_zero(), "{seed}");
        }
    });
}
