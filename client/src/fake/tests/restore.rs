//! Restoring files from a snapshot.

use std::path::PathBuf;

use weft_core::name::XattrName;
use weft_core::namespace::op::XattrMode;

use super::model::run;
use crate::fake::Fake;
use crate::fs::{Fs, RestoreOptions};
use crate::{Cred, Name, SetAttr, SetTime, Timestamp};

const FILE_BYTES: usize = 100_000;

/// Replaces three entries in `/d`. They always get the same sizes and times, and `same` also the same bytes.
async fn unpack(fs: &Fs, digit: u8) {
    fs.create_dir_all("/d").await.unwrap();
    fs.write("/d/file", [vec![0; FILE_BYTES], vec![digit]].concat()).await.unwrap();
    fs.write("/d/same", vec![7; FILE_BYTES]).await.unwrap();
    fs.symlink(digit.to_string(), "/new-link").await.unwrap();
    fs.rename("/new-link", "/d/link").await.unwrap();

    for path in ["/d/file", "/d/same", "/d/link"] {
        let set = SetAttr { mtime: Some(SetTime::To(Timestamp { secs: 86_400, nanos: 0 })), ..SetAttr::default() };
        fs.set_symlink_metadata(path, set).await.unwrap();
    }
}

#[test]
fn the_same_size_and_time_do_not_pass_for_the_same_content() {
    run(async {
        let fake = Fake::new(930);
        let fs = Fs::new(fake.client().await, Cred::root());
        unpack(&fs, 1).await;
        let root = fs.locate("/").await.unwrap().volume;
        root.take_snapshot(fs.cred(), Name::parse("good").unwrap(), &[]).await.unwrap();
        unpack(&fs, 9).await;

        let mut kept = fs.restore("/d", &RestoreOptions::default()).await.unwrap().kept;
        kept.sort();
        assert_eq!(kept, [PathBuf::from("/d/file"), PathBuf::from("/d/link")]);

        let overwrite = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
        assert_eq!(fs.restore("/d", &overwrite).await.unwrap().files, 2);
        assert_eq!(fs.read("/d/file").await.unwrap()[FILE_BYTES], 1);
        assert_eq!(fs.read_link("/d/link").await.unwrap(), PathBuf::from("1"));

        // This client has nothing cached.
        let other = Fs::new(fake.client().await, Cred::root());
        let reads = fake.counts().gets;
        assert_eq!(other.restore("/d/file", &overwrite).await.unwrap().files, 0);
        assert_eq!(fake.counts().gets, reads, "shared extents are proof enough");
    });
}

#[test]
fn overwriting_resets_modes_owners_and_extended_attributes() {
    run(async {
        let fake = Fake::new(931);
        let fs = Fs::new(fake.client().await, Cred::root());
        unpack(&fs, 1).await;
        let root = fs.locate("/").await.unwrap().volume;
        let dir = fs.metadata("/d").await.unwrap();
        let file = fs.metadata("/d/file").await.unwrap();
        let label = XattrName::parse("user.label").unwrap();
        root.set_xattr(fs.cred(), file.ino, label.clone(), "x".into(), XattrMode::Set).await.unwrap();
        root.take_snapshot(fs.cred(), Name::parse("good").unwrap(), &[]).await.unwrap();

        root.remove_xattr(fs.cred(), file.ino, label.clone()).await.unwrap();
        for path in ["/d", "/d/same"] {
            let set = SetAttr { mode: Some(0o777), uid: Some(1234), ..SetAttr::default() };
            fs.set_symlink_metadata(path, set).await.unwrap();
        }

        let kept = fs.restore("/d", &RestoreOptions::default()).await.unwrap().kept;
        assert_eq!(kept, ["/d", "/d/file", "/d/same"].map(PathBuf::from));

        let overwrite = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
        let restored = fs.restore("/d", &overwrite).await.unwrap();
        assert_eq!((restored.files, restored.directories), (2, 1));
        assert_eq!(root.get_xattr(fs.cred(), file.ino, label).await.unwrap(), "x");
        for (path, mode) in [("/d", dir.mode), ("/d/same", file.mode)] {
            let found = fs.metadata(path).await.unwrap();
            assert_eq!((found.mode, found.uid), (mode, 0), "{path}");
        }
        assert!(fs.restore("/d", &RestoreOptions::default()).await.unwrap().kept.is_empty());
    });
}

#[test]
fn overwriting_does_not_open_a_directory_with_newer_entries() {
    run(async {
        let fake = Fake::new(932);
        let fs = Fs::new(fake.client().await, Cred::root());
        let mode = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
        for (path, old_mode) in [("/d/all", 0o755), ("/d/group", 0o750), ("/d/same", 0o755)] {
            fs.create_dir_all(format!("{path}/below")).await.unwrap();
            fs.write(format!("{path}/below/old"), vec![1]).await.unwrap();
            fs.set_symlink_metadata(path, mode(old_mode)).await.unwrap();
        }
        let root = fs.locate("/").await.unwrap().volume;
        root.take_snapshot(fs.cred(), Name::parse("good").unwrap(), &[]).await.unwrap();

        for path in ["/d/all", "/d/group", "/d/same"] {
            fs.set_symlink_metadata(path, mode(0o700)).await.unwrap();
        }
        for path in ["/d/all/below/new", "/d/group/new", "/d/same/below/old"] {
            fs.write(path, vec![2, 2]).await.unwrap();
        }

        let overwrite = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
        assert_eq!(fs.restore("/d", &overwrite).await.unwrap().kept, ["/d/all", "/d/group"].map(PathBuf::from));
        for (path, expected) in [("/d/all", 0o700), ("/d/group", 0o700), ("/d/same", 0o755)] {
            assert_eq!(fs.metadata(path).await.unwrap().mode & 0o777, expected, "{path}");
        }
    });
}

#[test]
fn a_file_gains_no_readers_through_a_recreated_directory() {
    run(async {
        let fake = Fake::new(934);
        let fs = Fs::new(fake.client().await, Cred::root());
        let mode = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
        fs.create_dir_all("/d").await.unwrap();
        for (path, file_mode) in [("/d/open", 0o644), ("/d/private", 0o600)] {
            fs.write(path, vec![1]).await.unwrap();
            fs.set_symlink_metadata(path, mode(file_mode)).await.unwrap();
        }
        fs.set_symlink_metadata("/d", mode(0o700)).await.unwrap();
        let root = fs.locate("/").await.unwrap().volume;
        root.take_snapshot(fs.cred(), Name::parse("good").unwrap(), &[]).await.unwrap();

        fs.remove_dir_all("/d").await.unwrap();
        fs.create_dir_all("/d").await.unwrap();
        fs.set_symlink_metadata("/d", mode(0o755)).await.unwrap();
        for path in ["/d/open", "/d"] {
            let error = fs.restore(path, &RestoreOptions::default()).await.unwrap_err();
            assert!(error.to_string().contains("recreated"), "{error}");
        }
        assert!(!fs.try_exists("/d/open").await.unwrap());
        assert!(fs.try_exists("/d/private").await.unwrap());

        let overwrite = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
        assert_eq!(fs.restore("/d", &overwrite).await.unwrap().files, 1);
        assert_eq!(fs.metadata("/d").await.unwrap().mode & 0o777, 0o700);
    });
}

#[test]
fn a_missing_name_is_linked_to_one_that_comes_later_in_the_walk() {
    run(async {
        let fake = Fake::new(933);
        let fs = Fs::new(fake.client().await, Cred::root());
        fs.create_dir_all("/d/below").await.unwrap();
        fs.write("/d/a", vec![1]).await.unwrap();
        let file = fs.metadata("/d/a").await.unwrap().ino;
        let below = fs.metadata("/d/below").await.unwrap().ino;
        let root = fs.locate("/").await.unwrap().volume;
        root.link(fs.cred(), file, below, Name::parse("b").unwrap()).await.unwrap();
        root.take_snapshot(fs.cred(), Name::parse("good").unwrap(), &[]).await.unwrap();

        fs.remove_file("/d/a").await.unwrap();
        fs.restore("/d", &RestoreOptions::default()).await.unwrap();
        assert_eq!(fs.metadata("/d/a").await.unwrap().ino, file);
    });
}
