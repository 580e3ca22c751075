//! The API by path.

use std::io::{ErrorKind, SeekFrom};
use std::path::PathBuf;

use futures::TryStreamExt;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use weft_core::refusal::errno::{EACCES, EBUSY, EEXIST, EINVAL, EISDIR, ELOOP, ENOENT, ENOTDIR, EXDEV};

use super::model::run;
use crate::fake::{Fake, Faults};
use crate::fs::{self, CopyMode, Entries, Fs, OpenOptions, WalkOptions};
use crate::{Cred, Name, SetAttr};

async fn start(seed: u64) -> (Fake, Fs) {
    let fake = Fake::new(seed);
    let fs = Fs::new(fake.client().await, Cred { umask: 0o022, ..Cred::root() });
    (fake, fs)
}

async fn paths(entries: Entries) -> Vec<String> {
    entries.map_ok(|entry| entry.path().display().to_string()).try_collect().await.unwrap()
}

fn errno<T>(result: fs::Result<T>) -> i32 {
    result.err().expect("an error").errno()
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|n| (n % 251) as u8).collect()
}

#[test]
fn a_writer_does_not_recreate_the_path_of_a_volume_that_can_come_back() {
    run(async {
        let (fake, fs) = start(899).await;
        let admin = fake.client().await;
        admin.create_volume("team", 2, Some(b"/team")).await.unwrap();
        fs.create_dir_all("/team/job").await.unwrap();

        // The first step of a deletion.
        let entry = admin.resolve_parent(&Cred::root(), b"/team").await.unwrap();
        entry.volume.remove_junction(&Cred::root(), entry.parent, entry.name).await.unwrap();
        assert_eq!(errno(fs.create_dir_all("/team/job").await), ENOENT);
        assert!(!fs.try_exists("/team").await.unwrap());

        admin.delete_volume("team").await.unwrap();
        fs.create_dir_all("/team/job").await.expect("the volume is gone for good");
    });
}

#[test]
fn write_replaces_atomically_and_keeps_the_mode_when_replies_are_lost() {
    run(async {
        let (fake, fs) = start(900).await;
        fake.faults(Faults { lost_requests: 40, lost_answers: 60, ..Faults::default() });
        fs.write("/f", "old").await.unwrap();
        assert_eq!(fs.metadata("f").await.unwrap().mode, 0o644);
        fs.set_metadata("f", SetAttr { mode: Some(0o640), ..SetAttr::default() }).await.unwrap();
        let mut reader = fs.open("f").await.unwrap();

        let mut abandoned = fs.create_atomic("f").await.unwrap();
        abandoned.write_all(b"never").await.unwrap();
        abandoned.flush().await.unwrap();
        drop(abandoned);
        let content = pattern((5 << 20) + 3);
        let mut file = fs.create_atomic("f").await.unwrap();
        file.write_all(&content).await.unwrap();
        file.flush().await.unwrap();
        assert_eq!(fs.read("f").await.unwrap(), "old");
        file.shutdown().await.unwrap();

        assert!(fs.read("f").await.unwrap() == content);
        assert_eq!(fs.metadata("f").await.unwrap().mode, 0o640);
        assert_eq!(reader.read_at(0, 10).await.unwrap(), "old");
        assert_eq!(paths(fs.walk("/")).await, ["/f"]);
    });
}

#[test]
fn an_atomic_file_with_a_failed_write_never_appears() {
    run(async {
        let (_fake, fs) = start(901).await;
        let mut file = fs.create_atomic("f").await.unwrap();
        assert!(file.write_at(u64::MAX - 1, "too far".into()).await.is_err());
        assert!(file.close().await.is_err());
        assert!(!fs.try_exists("f").await.unwrap());
    });
}

#[test]
fn a_file_reads_writes_and_seeks_like_a_cursor() {
    run(async {
        let (_fake, fs) = start(902).await;
        let mut file = fs.open_with("f", OpenOptions::new().read(true).write(true).create(true)).await.unwrap();
        let mut model = std::io::Cursor::new(Vec::new());
        let mut state = 7u64;
        let mut random = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        for step in 0..600 {
            let len = 1 + random(70_000) as usize;
            match random(6) {
                0 | 1 => {
                    let data = vec![step as u8; len];
                    file.write_all(&data).await.unwrap();
                    model.write_all(&data).await.unwrap();
                }
                2 => {
                    let mut got = Vec::new();
                    let mut want = Vec::new();
                    (&mut file).take(len as u64).read_to_end(&mut got).await.unwrap();
                    (&mut model).take(len as u64).read_to_end(&mut want).await.unwrap();
                    assert!(got == want, "step {step}");
                }
                3 => file.flush().await.unwrap(),
                _ => {
                    let delta = random(200_000) as i64 - 150_000;
                    let to = [SeekFrom::Start(len as u64), SeekFrom::Current(delta), SeekFrom::End(delta)];
                    let to = to[random(3) as usize];
                    let want = std::io::Seek::seek(&mut model, to);
                    assert_eq!(file.seek(to).await.ok(), want.ok(), "step {step}");
                }
            }
        }
        file.close().await.unwrap();
        assert!(fs.read("f").await.unwrap() == model.into_inner());
    });
}

#[test]
fn writes_wait_for_a_full_buffer_and_survive_a_drop() {
    run(async {
        let fake = Fake::new(903);
        let client = fake.client_with(|options| options.file_dirty_bytes = 4 << 20).await;
        let fs = Fs::new(client, Cred::root());
        let content = pattern(13 << 20);
        fs.create("f").await.unwrap().write_all(&content).await.unwrap();
        // The clock is paused, so this returns once the background work is done.
        tokio::time::sleep(std::time::Duration::from_secs(30)).await;
        assert!(Fs::new(fake.client().await, Cred::root()).read("f").await.unwrap() == content);
    });
}

#[test]
fn open_options_and_errors_follow_std() {
    run(async {
        let (_fake, fs) = start(904).await;
        fs.create_dir_all("a/b/../c/.").await.unwrap();
        fs.create_dir_all("/a/c/").await.unwrap();
        fs.write("a/f", "one").await.unwrap();
        let mut log = fs.open_with("a/f", OpenOptions::new().append(true)).await.unwrap();
        log.write_all(b"two").await.unwrap();
        assert_eq!(log.stream_position().await.unwrap(), 6);
        log.close().await.unwrap();
        fs.symlink("c/new", "a/dangling").await.unwrap();
        fs.symlink("loop", "loop").await.unwrap();
        let create_new = OpenOptions::new().write(true).create_new(true);

        assert_eq!(errno(fs.open_with("a/dangling", create_new).await), EEXIST);
        fs.write("a/dangling", "through").await.unwrap();
        assert_eq!(fs.read("a/c/new").await.unwrap(), "through");
        assert_eq!(fs.read_link("a/dangling").await.unwrap(), PathBuf::from("c/new"));
        assert_eq!(errno(fs.open_with("a/f", OpenOptions::new()).await), EINVAL);
        for directory in ["a", "a/", "/", "a/.."] {
            assert_eq!(errno(fs.write(directory, "").await), EISDIR, "{directory}");
        }
        assert_eq!(errno(fs.write("loop", "").await), ELOOP);
        assert_eq!(errno(fs.write("a/f/", "").await), ENOTDIR);
        assert_eq!(errno(fs.remove_file("a/f/").await), ENOTDIR);
        assert_eq!(errno(fs.rename("a/f", "a/g/").await), ENOTDIR);
        assert_eq!(errno(fs.create_dir_all("a/f/x").await), ENOTDIR);
        let user = Fs::new(fs.client().clone(), Cred { uid: 7, gid: 7, ..Cred::default() });
        fs.set_metadata("a", SetAttr { mode: Some(0o777), ..SetAttr::default() }).await.unwrap();
        assert_eq!(errno(user.write("a/f", "").await), EACCES);
        let missing = fs.read("a/none").await.unwrap_err();
        assert!(missing.to_string().starts_with("a/none: "), "{missing}");
        assert_eq!(std::io::Error::from(missing).kind(), ErrorKind::NotFound);
        assert_eq!(fs.read("a/f").await.unwrap(), "onetwo");
    });
}

#[test]
fn listings_span_pages_and_walks_have_a_fixed_order() {
    run(async {
        let (_fake, fs) = start(905).await;
        fs.create_dir_all("t/a/b").await.unwrap();
        fs.write("t/a/f", "").await.unwrap();
        fs.symlink("/big", "t/link").await.unwrap();
        fs.client().create_volume("other", 3, Some(b"/t/vol")).await.unwrap();
        fs.write("t/vol/x", "kept").await.unwrap();
        fs.create_dir("big").await.unwrap();
        let names: Vec<String> = (0..1100).map(|n| format!("big/{n:04}")).collect();
        for name in &names {
            fs.create_dir(name).await.unwrap();
        }

        assert_eq!(paths(fs.read_dir("big").await.unwrap()).await, names);
        assert_eq!(paths(fs.walk("t")).await, ["t/a", "t/a/b", "t/a/f", "t/link", "t/vol", "t/vol/x"]);
        let options = WalkOptions::default().contents_first(true).same_volume(true);
        assert_eq!(paths(fs.walk_with("t", options)).await, ["t/a/b", "t/a/f", "t/a", "t/link", "t/vol"]);
        assert_eq!(errno(fs.walk_with("t/link", options.no_follow(true)).try_next().await), ENOTDIR);
        assert_eq!(errno(fs.rename("t/a/f", "t/vol/f").await), EXDEV);

        for unnamed in ["/", "big/.", "t/a/.."] {
            assert_eq!(errno(fs.remove_dir_all(unnamed).await), EINVAL, "{unnamed}");
        }
        let stopped = fs.remove_dir_all("t").await.unwrap_err();
        assert_eq!((stopped.errno(), stopped.path), (EBUSY, "t/vol".into()));
        assert_eq!(fs.read("t/vol/x").await.unwrap(), "kept");
        assert_eq!(fs.metadata("big").await.unwrap().size, 1100, "the symlink was not followed");
        fs.remove_dir_all("big").await.unwrap();
        assert_eq!(errno(fs.metadata("big").await), ENOENT);
    });
}

#[test]
fn no_path_leaves_a_confined_root() {
    run(async {
        let (_fake, fs) = start(906).await;
        fs.create_dir_all("jail/sub").await.unwrap();
        fs.write("secret", "outside").await.unwrap();
        fs.write("jail/secret", "inside").await.unwrap();
        fs.client().create_volume("other", 3, Some(b"/jail/vol")).await.unwrap();
        fs.write("jail/vol/secret", "outside").await.unwrap();
        for (target, link) in [("/secret", "abs"), ("../../secret", "sub/rel"), ("/..", "up"), ("vol/secret", "via")] {
            fs.symlink(target, format!("jail/{link}")).await.unwrap();
        }
        let jail = fs.confine("jail").await.unwrap();

        for path in ["../secret", "/../../secret", "sub/../../secret", "abs", "sub/rel", "up/secret", "up/../secret"] {
            assert_eq!(jail.read(path).await.unwrap(), "inside", "{path}");
            jail.write(path, "inside").await.unwrap();
        }
        for path in ["vol/secret", "via", "vol/../secret"] {
            assert_eq!((errno(jail.read(path).await), errno(jail.write(path, "").await)), (EXDEV, EXDEV), "{path}");
        }
        assert_eq!(errno(jail.confine("vol").await), EXDEV);
        assert_eq!(errno(jail.read_dir("vol").await), EXDEV);
        assert_eq!(paths(jail.walk("/")).await, ["/abs", "/secret", "/sub", "/sub/rel", "/up", "/via", "/vol"]);
        jail.rename("secret", "../../moved").await.unwrap();
        assert_eq!(fs.read("jail/moved").await.unwrap(), "inside");
        for untouched in ["secret", "jail/vol/secret"] {
            assert_eq!(fs.read(untouched).await.unwrap(), "outside");
        }
    });
}

#[test]
fn copy_shares_chunks_where_it_can_and_keeps_holes() {
    run(async {
        let (fake, fs) = start(907).await;
        let other = fs.client().create_volume("other", 3, Some(b"/vol")).await.unwrap();
        let mut file = fs.open_with("f", OpenOptions::new().write(true).create(true).mode(0o550)).await.unwrap();
        file.write_at(1 << 20, pattern(5 << 20).into()).await.unwrap();
        file.set_len(9 << 20).await.unwrap();
        file.close().await.unwrap();
        let content = fs.read("f").await.unwrap();

        let uploads = fake.counts().puts;
        assert_eq!(fs.copy("f", "shared").await.unwrap(), 9 << 20);
        assert_eq!(fake.counts().puts, uploads, "no chunk was uploaded");
        fs.copy("f", "vol/moved").await.unwrap();
        other.take_snapshot(fs.cred(), Name::parse("s").unwrap(), &[]).await.unwrap();
        fs.copy("vol/.snapshot/s/moved", "vol/restored").await.unwrap();
        fs.copy("f", "f").await.unwrap();

        for path in ["shared", "vol/moved", "vol/restored", "f"] {
            let attr = fs.metadata(path).await.unwrap();
            assert_eq!((attr.mode, attr.size, attr.allocated), (0o550, 9 << 20, 5 << 20), "{path}");
            assert!(fs.read(path).await.unwrap() == content, "{path}");
        }
        assert_eq!(paths(fs.walk("vol/.snapshot")).await, ["vol/.snapshot/s", "vol/.snapshot/s/moved"]);
        fs.client().close().await.unwrap();
        fake.check();
    });
}

#[test]
fn a_copy_is_never_padded_when_the_source_is_truncated() {
    run(async {
        let (fake, fs) = start(908).await;
        let other = Fs::new(fake.client().await, Cred::root());
        fs.client().create_volume("other", 3, Some(b"/vol")).await.unwrap();
        fs.write("f", pattern(40 << 20)).await.unwrap();
        fs.write("vol/f", "kept").await.unwrap();
        let started = tokio::sync::Notify::new();
        let mut progress = |_| started.notify_one();
        let truncate = async {
            started.notified().await;
            other.create("f").await.unwrap();
        };
        let (copied, ()) = tokio::join!(fs.copy_with("f", "vol/f", CopyMode::Source, &mut progress), truncate);
        // The copy may also finish from the extents that it had already read.
        let expected = if copied.is_ok() { pattern(40 << 20) } else { b"kept".to_vec() };
        assert!(fs.read("vol/f").await.unwrap() == expected, "{copied:?}");
    });
}

#[test]
fn a_move_by_copying_removes_only_the_revision_that_it_copied() {
    run(async {
        let (fake, fs) = start(909).await;
        let other = Fs::new(fake.client().await, Cred::root());
        fs.client().create_volume("other", 3, Some(b"/vol")).await.unwrap();
        fs.write("f", "old").await.unwrap();

        let checked = crate::Revision::from(&fs.metadata("f").await.unwrap());
        other.write("f", "new").await.unwrap();
        assert_eq!(errno(fs.remove_revision("f".as_ref(), checked).await), EBUSY);

        fs.move_by_copying("f", "vol/f").await.unwrap();
        assert_eq!(fs.read("vol/f").await.unwrap(), "new");
        assert_eq!(errno(fs.metadata("f").await), ENOENT);
    });
}

#[test]
fn a_source_that_changes_during_a_move_stays() {
    run(async {
        let (fake, fs) = start(910).await;
        let other = Fs::new(fake.client().await, Cred::root());
        fs.client().create_volume("other", 3, Some(b"/vol")).await.unwrap();
        fs.write("f", pattern(9 << 20)).await.unwrap();

        // Whichever comes first, the new content survives.
        let (moved, written) = tokio::join!(fs.move_by_copying("f", "vol/f"), other.write("f", "new"));
        written.unwrap();
        let kept = if fs.try_exists("f").await.unwrap() { "f" } else { "vol/f" };
        assert!(fs.read(kept).await.unwrap() == "new", "{moved:?}");
    });
}
