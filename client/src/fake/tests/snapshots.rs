//! Snapshots through the client: reads, caching, diffs, and the interaction with write leases.

use std::time::Duration;

use bytes::Bytes;
use weft_core::refusal::errno::{EBUSY, EEXIST, EINVAL, ENOENT, EPERM, EROFS, EXDEV};

use super::files::{name, new_file};
use super::leases::put;
use super::model::run;
use crate::fake::{Fake, Faults};
use crate::{
    ChangeKind, Cred, File, Found, Ino, Kind, Lock, LockKind, RenameMode, Resolved, SNAPSHOT_DIRECTORY, SetAttr, Span,
    Volume,
};

async fn read(volume: &Volume, ino: Ino) -> Bytes {
    let file = volume.open(&Cred::root(), ino, true, false).await.expect("opened");
    file.read_at(0, 1 << 20).await.expect("read")
}

async fn write(file: &File, text: &'static str) {
    file.write_at(0, Bytes::from_static(text.as_bytes())).await.expect("written");
    file.flush().await.expect("durable");
}

async fn names(volume: &Volume, dir: Ino) -> Vec<String> {
    let listing = volume.readdir(&Cred::root(), dir, None, 100, true).await.expect("listed");
    listing.entries.iter().map(|entry| entry.name.to_string()).collect()
}

#[test]
fn live_and_snapshot_versions_of_a_file_are_read_concurrently() {
    run(async {
        let fake = Fake::new(120);
        let client = fake.client().await;
        let cred = Cred::root();
        let volume = client.volume("root").await.expect("exists");
        let file = new_file(&volume, "file").await;
        let mut snapshots = Vec::new();
        for (called, text) in [("one", "first"), ("two", "second!")] {
            write(&file, text).await;
            snapshots.push(volume.take_snapshot(&cred, name(called), &[]).await.expect("taken"));
        }
        write(&file, "now").await;
        let olds: Vec<Volume> = snapshots.iter().map(|snapshot| volume.at(snapshot)).collect();
        let open = olds[0].open(&cred, file.ino(), true, false).await.expect("opened");
        assert_eq!(read(&olds[0], file.ino()).await, "first");
        assert_eq!(read(&olds[1], file.ino()).await, "second!");
        assert_eq!(read(&volume, file.ino()).await, "nowond!");
        assert_eq!(open.attr().await.expect("queried").size, 5);
        assert_eq!(volume.snapshots(&cred).await.expect("listed"), snapshots);

        // Uncommitted writes affect only the live volume.
        file.write_at(0, Bytes::from_static(b"later")).await.expect("written");
        assert_eq!(olds[1].getattr(&cred, file.ino()).await.expect("queried").size, 7);
        assert_eq!(read(&olds[1], file.ino()).await, "second!");

        let before = fake.counts();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(open.read_at(0, 100).await.expect("read"), "first");
        assert_eq!(fake.counts().queries, before.queries, "snapshot metadata is not revalidated");

        let lock =
            |write| Lock { kind: LockKind::Whole, owner: 1, span: Span { start: 0, end: u64::MAX }, write, pid: 7 };
        open.lock(lock(false), true).await.expect("shared locks always succeed");
        assert_eq!(open.lock(lock(true), true).await.expect_err("exclusive locks always fail").errno(), EROFS);
        assert_eq!(open.conflicting_lock(lock(true)).await.expect("queried"), None);
        open.unlock(LockKind::Whole, 1, lock(false).span).await.expect("unlocked");
        file.lock(lock(true), false).await.expect("the live file has separate locks");

        volume.delete_snapshot(&cred, name("one")).await.expect("deleted");
        let gone = olds[0].open(&cred, file.ino(), true, false).await;
        assert_eq!(gone.err().expect("the snapshot was deleted").errno(), ENOENT);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn snapshot_metadata_is_prefetched_and_cached() {
    run(async {
        let fake = Fake::new(126);
        let cred = Cred::root();
        let maker = fake.client().await.volume("root").await.expect("exists");
        let dir = maker.mkdir(&cred, Ino::ROOT, name("dir"), 0o755).await.expect("created").ino;
        for file in 0..50 {
            put(&maker, dir, &format!("{file}"), 6000).await.expect("created");
        }
        let snapshot = maker.take_snapshot(&cred, name("s"), &[]).await.expect("taken");
        maker.unlink(&cred, dir, name("7")).await.expect("removed");

        let client = fake.client_with(|options| options.read_leases = true).await;
        let old = client.volume("root").await.expect("exists").at(&snapshot);
        let read_all = async || {
            for file in 0..50 {
                let found = old.lookup(&cred, dir, name(&format!("{file}"))).await.expect("exists");
                let Found::Inode(attr) = found else { panic!("there are no junctions") };
                assert_eq!(read(&old, attr.ino).await, vec![7; 6000]);
            }
            assert_eq!(old.lookup(&cred, dir, name("missing")).await.expect_err("not found").errno(), ENOENT);
            assert_eq!(names(&old, dir).await.len(), 50);
        };
        let before = fake.counts().queries;
        read_all().await;
        let first = fake.counts().queries;
        assert!(first - before <= 6, "{} queries", first - before);
        read_all().await;
        assert_eq!(fake.counts().queries, first);
        let refused = old.access(&cred, dir, 2).await;
        assert_eq!(refused.expect_err("snapshots are read-only").errno(), EROFS);

        // A deletion by another client becomes visible when the cache expires.
        maker.delete_snapshot(&cred, name("s")).await.expect("deleted");
        tokio::time::sleep(Duration::from_secs(11)).await;
        assert_eq!(old.getattr(&cred, dir).await.expect_err("the snapshot was deleted").errno(), ENOENT);
        client.close().await.expect("closed");
    });
}

#[test]
fn snapshots_are_reachable_by_path_and_read_only() {
    run(async {
        let fake = Fake::new(121);
        fake.add_volume("team", 2);
        let client = fake.client().await;
        let cred = Cred::root();
        let root = client.volume("root").await.expect("exists");
        let team = client.volume("team").await.expect("exists");
        let slot = crate::SlotRef { space: team.info().space, slot: team.info().slot };
        root.create_junction(&cred, Ino::ROOT, name("team"), slot).await.expect("created");
        let dir = team.mkdir(&cred, Ino::ROOT, name("dir"), 0o755).await.expect("created").ino;
        let file = team.create_file(&cred, dir, name("file"), 0o644, true).await.expect("created").0;
        write(&file, "text").await;
        for volume in [&root, &team] {
            volume.take_snapshot(&cred, name("monday"), &[]).await.expect("taken");
        }
        team.unlink(&cred, dir, name("file")).await.expect("removed");

        let Resolved { volume: old, found } =
            client.resolve(&cred, b"/team/.snapshot/monday/dir/file").await.expect("exists");
        assert_eq!((found.ino, read(&old, found.ino).await), (file.ino(), Bytes::from_static(b"text")));
        let up = client.resolve(&cred, b"/team/.snapshot/monday/../../dir").await.expect("exists");
        assert!(up.volume.is_live() && up.found.ino == dir);
        for (path, errno) in [(&b"/team/.snapshot/tuesday"[..], ENOENT), (&b"/team/dir/.snapshot"[..], ENOENT)] {
            assert_eq!(client.resolve(&cred, path).await.err().expect("not found").errno(), errno);
        }
        // `.snapshot` is hidden from listings, and snapshots omit junctions.
        let shown = |path: &'static [u8]| {
            let client = client.clone();
            let cred = cred.clone();
            async move {
                let Resolved { volume, found } = client.resolve(&cred, path).await.expect("exists");
                assert_eq!(found.kind, Kind::Directory);
                names(&volume, found.ino).await
            }
        };
        assert_eq!(shown(b"/").await, ["team"]);
        assert_eq!(shown(b"/.snapshot").await, ["monday"]);
        assert_eq!(shown(b"/.snapshot/monday").await, Vec::<String>::new());
        assert_eq!(
            old.lookup(&cred, Ino::ROOT, name("dir")).await.map(|found| matches!(found, Found::Inode(_))),
            Ok(true)
        );

        let list = client.resolve(&cred, b"/team/.snapshot").await.expect("exists").volume;
        assert_eq!(SNAPSHOT_DIRECTORY, b".snapshot");
        for volume in [&old, &list] {
            let refused = [
                volume.mkdir(&cred, Ino::ROOT, name("new"), 0o755).await.map(drop),
                volume.create_file(&cred, Ino::ROOT, name("new"), 0o644, false).await.map(drop),
                volume.open(&cred, file.ino(), true, true).await.map(drop),
                volume.setattr(&cred, Ino::ROOT, SetAttr { mode: Some(0), ..SetAttr::default() }).await.map(drop),
                volume.truncate(&cred, file.ino(), 0, SetAttr::default()).await.map(drop),
                volume.access(&cred, Ino::ROOT, 2).await,
                volume.take_snapshot(&cred, name("inner"), &[]).await.map(drop),
            ];
            assert!(
                refused.iter().all(|result| result.as_ref().is_err_and(|error| error.errno() == EROFS)),
                "{refused:?}"
            );
        }
        let shared = old.copy_range(&cred, file.ino(), 0, &team, dir, 0, 4).await;
        assert_eq!(shared.expect_err("reflinks from snapshots are not supported").errno(), EXDEV);
        client.close().await.expect("closed");
    });
}

#[test]
fn snapshot_includes_changes_buffered_under_write_leases() {
    run(async {
        for seed in 0..6 {
            let fake = Fake::new(seed);
            if seed > 0 {
                fake.faults(Faults::everywhere());
            }
            let client = fake.client_with(|options| options.write_leases = true).await;
            let volume = client.volume("root").await.expect("exists");
            let cred = Cred::root();
            let dir = volume.mkdir(&cred, Ino::ROOT, name("dir"), 0o755).await.expect("created").ino;
            for nth in 0..20 {
                let file =
                    volume.create_file(&cred, dir, name(&nth.to_string()), 0o644, true).await.expect("created").0;
                file.write_at(0, Bytes::from(vec![nth; 3000])).await.expect("written");
                file.close().await.expect("closed");
            }
            if seed == 0 {
                assert_eq!(fake.stat(volume.id(), dir).size, 0, "all changes are still buffered");
            }
            // Take one snapshot from another client and one from the lease holder.
            let other = fake.client().await.volume("root").await.expect("exists");
            for (taker, called) in [(&other, "theirs"), (&volume, "own")] {
                let old = taker.at(&taker.take_snapshot(&cred, name(called), &[]).await.expect("taken"));
                assert_eq!(names(&old, dir).await.len(), 20);
                let Ok(Found::Inode(last)) = old.lookup(&cred, dir, name("19")).await else { panic!("no file") };
                assert_eq!(read(&old, last.ino).await, vec![19; 3000]);
            }
            client.close().await.expect("closed");
            fake.faults(Faults::default());
            fake.check();
        }
    });
}

#[test]
fn diff_reports_paths() {
    run(async {
        let fake = Fake::new(123);
        // Changes buffered under a write lease count as part of the live volume.
        let client = fake.client_with(|options| options.write_leases = true).await;
        let volume = client.volume("root").await.expect("exists");
        let cred = Cred::root();
        let dir = |parent, called| volume.mkdir(&cred, parent, name(called), 0o755);
        let data = dir(Ino::ROOT, "data").await.expect("created").ino;
        let old = dir(data, "old").await.expect("created").ino;
        let still = dir(data, "still").await.expect("created").ino;
        for (parent, called) in
            [(old, "in"), (still, "grows"), (still, "same"), (data, "moves"), (data, "goes"), (data, "saved")]
        {
            let file = volume.create_file(&cred, parent, name(called), 0o644, true).await.expect("created").0;
            write(&file, "12345").await;
            file.close().await.expect("closed");
        }
        let before = volume.take_snapshot(&cred, name("before"), &[]).await.expect("taken");
        assert_eq!(volume.diff(&cred, &before, None).all().await, Ok(vec![]));

        let Ok(Found::Inode(grows)) = volume.lookup(&cred, still, name("grows")).await else { panic!("no file") };
        let file = volume.open(&cred, grows.ino, true, true).await.expect("opened");
        write(&file, "123456789").await;
        let rename = |parent, called, to, as_what| {
            volume.rename(&cred, parent, name(called), to, name(as_what), RenameMode::Replace)
        };
        rename(data, "old", data, "new").await.expect("renamed");
        rename(data, "moves", still, "moved").await.expect("renamed");
        // Save by renaming over the original, as editors do.
        let saved = volume.create_file(&cred, data, name("saved~"), 0o644, true).await.expect("created").0;
        write(&saved, "123").await;
        rename(data, "saved~", data, "saved").await.expect("renamed");
        volume.unlink(&cred, data, name("goes")).await.expect("removed");
        let fresh = volume.create_file(&cred, old, name("fresh"), 0o644, true).await.expect("created").0;
        write(&fresh, "1").await;
        volume.setattr(&cred, data, SetAttr { mode: Some(0o700), ..SetAttr::default() }).await.expect("set");

        let expected = [
            ("data", ChangeKind::Changed, None, None),
            ("data/goes", ChangeKind::Removed, Some(5), None),
            ("data/new", ChangeKind::Renamed { from: b"data/old".to_vec() }, None, None),
            ("data/new/fresh", ChangeKind::Added, None, Some(1)),
            ("data/saved", ChangeKind::Changed, Some(5), Some(3)),
            ("data/still/grows", ChangeKind::Changed, Some(5), Some(9)),
            ("data/still/moved", ChangeKind::Renamed { from: b"data/moves".to_vec() }, Some(5), Some(5)),
        ];
        let shown = |found: Vec<crate::Difference>| -> Vec<_> {
            let text = |path| String::from_utf8(path).expect("text");
            found.into_iter().map(|one| (text(one.path), one.how, one.size_before, one.size)).collect()
        };
        let expected: Vec<_> =
            expected.into_iter().map(|(path, how, before, size)| (path.to_string(), how, before, size)).collect();
        let now = volume.diff(&cred, &before, None).all().await.expect("compared");
        assert_eq!(shown(now), expected);
        let after = volume.take_snapshot(&cred, name("after"), &[]).await.expect("taken");
        volume.unlink(&cred, data, name("saved")).await.expect("removed");
        let then = volume.diff(&cred, &before, Some(&after)).all().await.expect("compared");
        assert_eq!(shown(then), expected);
        let back = volume.diff(&cred, &after, Some(&before)).all().await;
        assert_eq!(back.expect_err("the older snapshot must come first").errno(), EINVAL);
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn diff_is_streamed_in_pages() {
    const NEW: usize = 2500;
    run(async {
        let fake = Fake::new(125);
        let client = fake.client().await;
        let cred = Cred::root();
        let volume = client.volume("root").await.expect("exists");
        // Its old and new names sort first and last in the root, so the server reports them in different replies.
        let moved = volume.create_file(&cred, Ino::ROOT, name("aa"), 0o644, true).await.expect("created").0;
        write(&moved, "123").await;
        moved.close().await.expect("closed");
        let before = volume.take_snapshot(&cred, name("before"), &[]).await.expect("taken");
        let rename = |from, to| volume.rename(&cred, Ino::ROOT, name(from), Ino::ROOT, name(to), RenameMode::Replace);
        rename("aa", "zz").await.expect("renamed");
        for nth in 0..NEW {
            if nth == NEW / 2 {
                // A name that changed in two epochs is reported by the server twice.
                volume.take_snapshot(&cred, name("between"), &[]).await.expect("taken");
                rename("zz", "aa").await.expect("renamed");
                rename("aa", "zz").await.expect("renamed");
            }
            volume.mkdir(&cred, Ino::ROOT, name(&format!("new{nth:04}")), 0o755).await.expect("created");
        }

        let mut diff = volume.diff(&cred, &before, None);
        let mut pages = Vec::new();
        while let Some(page) = diff.page().await.expect("compared") {
            assert!(page.is_sorted_by_key(|one| &one.path));
            pages.push(page);
        }
        assert!(pages.len() > 1 && pages[0].len() < NEW / 2, "{} pages, first {}", pages.len(), pages[0].len());
        let mut all = pages.concat();
        all.sort_by(|a, b| a.path.cmp(&b.path));
        assert_eq!(volume.diff(&cred, &before, None).all().await, Ok(all.clone()));
        let last = all.pop().expect("the rename follows the additions");
        assert_eq!((last.path, last.how), (b"zz".to_vec(), ChangeKind::Renamed { from: b"aa".to_vec() }));
        assert_eq!((last.size_before, last.size), (Some(3), Some(3)));
        let expected: Vec<Vec<u8>> = (0..NEW).map(|nth| format!("new{nth:04}").into_bytes()).collect();
        assert!(all.iter().all(|one| one.how == ChangeKind::Added));
        assert_eq!(all.into_iter().map(|one| one.path).collect::<Vec<_>>(), expected, "each addition appears once");

        // The first page is returned before the later ones are requested.
        let mut diff = volume.diff(&cred, &before, None);
        assert!(diff.page().await.expect("compared").is_some());
        volume.delete_snapshot(&cred, name("before")).await.expect("deleted");
        assert_eq!(diff.page().await.expect_err("the snapshot was deleted").errno(), ENOENT);
        client.close().await.expect("closed");
    });
}

#[test]
fn root_directory_owner_can_manage_snapshots() {
    run(async {
        let fake = Fake::new(124);
        let client = fake.client().await;
        let anna = Cred { uid: 1000, gid: 100, ..Cred::default() };
        let volume = client.create_volume("team", 2, None).await.expect("created");
        let refused = volume.take_snapshot(&anna, name("monday"), &[]).await;
        assert_eq!(refused.expect_err("the superuser owns the volume").errno(), EPERM);
        volume.set_root_owner(&anna).await.expect("chowned");
        let root = volume.getattr(&anna, Ino::ROOT).await.expect("queried");
        assert_eq!((root.uid, root.gid, root.mode), (1000, 100, 0o777), "nothing else has changed");
        volume.take_snapshot(&anna, name("monday"), &[]).await.expect("taken");
        volume.delete_snapshot(&anna, name("monday")).await.expect("deleted");
        client.close().await.expect("closed");
        fake.check();
    });
}

#[test]
fn snapshot_errors_have_the_right_errno() {
    run(async {
        let fake = Fake::new(122);
        let client = fake.client().await;
        let cred = Cred::root();
        let volume = client.volume("root").await.expect("exists");
        volume.take_snapshot(&cred, name("a"), &[]).await.expect("taken");
        let again = volume.take_snapshot(&cred, name("a"), &[]).await;
        assert_eq!(again.expect_err("the name is taken").errno(), EEXIST);
        volume.protect_snapshot(&cred, name("a"), true).await.expect("protected");
        let deleted = volume.delete_snapshot(&cred, name("a")).await;
        assert_eq!(deleted.expect_err("protected").errno(), EBUSY);
        let far = Volume { info: std::sync::Arc::new(far(&volume)), ..volume.clone() };
        let both = volume.take_snapshot(&cred, name("b"), &[far]).await;
        assert_eq!(both.expect_err("the volumes are in different groups").errno(), EINVAL);
    });
}

/// A copy of the volume's record, in a different metadata group.
fn far(volume: &Volume) -> crate::site::Volume {
    crate::site::Volume { group: crate::GroupId(99), ..volume.info().clone() }
}
