//! The `.snapshot` directory on a mount.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use weft_client::{Cred, Ino, Name, SlotRef, Snapshot};

use crate::Rig;

fn listed(path: &Path) -> Vec<String> {
    let names = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

fn name(text: &str) -> Name {
    Name::parse(text.to_string()).unwrap()
}

async fn take(rig: &Rig, volume: &str, called: &str) -> Snapshot {
    let volume = rig.clients[0].volume(volume).await.unwrap();
    volume.take_snapshot(&Cred::root(), name(called), &[]).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn snapshots_show_old_contents_beside_the_live_volume() {
    let rig = Rig::start(1).await;
    let root = rig.path(0);
    let dir = root.join("dir");
    let file = root.join("dir/file");
    fs::create_dir(&dir).unwrap();
    fs::write(&file, "first").unwrap();
    symlink("file", dir.join("link")).unwrap();
    take(&rig, "root", "one").await;
    fs::write(&file, "second, and longer").unwrap();
    take(&rig, "root", "two").await;
    fs::remove_dir_all(&dir).unwrap();
    fs::write(root.join("new"), "new").unwrap();

    assert_eq!(listed(&root), ["new"], "`.snapshot` is hidden from listings");
    let snapshots = root.join(".snapshot");
    assert_eq!(listed(&snapshots), ["one", "two"]);
    let one = snapshots.join("one");
    let two = snapshots.join("two");
    assert_eq!((listed(&one), listed(&two.join("dir"))), (vec!["dir".into()], vec!["file".into(), "link".into()]));
    assert_eq!(fs::read_to_string(one.join("dir/file")).unwrap(), "first");
    assert_eq!(fs::read_to_string(two.join("dir/link")).unwrap(), "second, and longer");
    // The kernel holds all of them at once, with distinct inode numbers.
    let numbers = [
        &root,
        &snapshots,
        &one,
        &two,
        &one.join("dir"),
        &two.join("dir"),
        &one.join("dir/file"),
        &two.join("dir/file"),
    ]
    .map(|path| fs::metadata(path).unwrap().ino());
    let mut different = numbers.to_vec();
    different.sort_unstable();
    different.dedup();
    assert_eq!(different.len(), numbers.len(), "{numbers:?}");
    assert_eq!(fs::canonicalize(one.join("dir/../../..")).unwrap(), fs::canonicalize(&root).unwrap());

    let volume = rig.clients[0].volume("root").await.unwrap();
    volume.delete_snapshot(&Cred::root(), name("one")).await.unwrap();
    assert_eq!(listed(&snapshots), ["two"]);
    assert_eq!(fs::read_to_string(two.join("dir/file")).unwrap(), "second, and longer");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn snapshots_are_read_only() {
    let rig = Rig::start(1).await;
    let root = rig.path(0);
    fs::write(root.join("file"), "text").unwrap();
    fs::create_dir(root.join("dir")).unwrap();
    take(&rig, "root", "s").await;
    let old = root.join(".snapshot/s");
    let refused = [
        fs::write(old.join("file"), "x"),
        fs::write(old.join("new"), "x"),
        fs::create_dir(old.join("new")),
        fs::create_dir(root.join(".snapshot/new")),
        fs::remove_file(old.join("file")),
        fs::remove_dir(old.join("dir")),
        fs::remove_dir(&old),
        fs::rename(old.join("file"), old.join("other")),
        fs::set_permissions(old.join("file"), std::os::unix::fs::PermissionsExt::from_mode(0o600)),
    ];
    for (nth, result) in refused.into_iter().enumerate() {
        assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EROFS), "{nth}");
    }
    // Rename and link between a snapshot and the live volume fail in both directions.
    for (from, to) in [(old.join("file"), root.join("out")), (root.join("file"), old.join("in"))] {
        assert_eq!(fs::rename(&from, &to).unwrap_err().raw_os_error(), Some(libc::EXDEV));
        assert_eq!(fs::hard_link(&from, &to).unwrap_err().raw_os_error(), Some(libc::EXDEV));
    }
    assert_eq!(fs::create_dir(root.join(".snapshot")).unwrap_err().kind(), ErrorKind::AlreadyExists);
    // A file can be restored by copying it.
    fs::write(root.join("file"), "changed").unwrap();
    assert_eq!(fs::copy(old.join("file"), root.join("file")).unwrap(), 4);
    assert_eq!(fs::read_to_string(root.join("file")).unwrap(), "text");
    assert_eq!(listed(&root), ["dir", "file"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn each_volume_has_its_own_snapshot_directory() {
    let rig = Rig::start(1).await;
    let root = rig.path(0);
    let volumes = (rig.clients[0].volume("root").await.unwrap(), rig.clients[0].volume("other").await.unwrap());
    let slot = SlotRef { space: volumes.1.info().space, slot: volumes.1.info().slot };
    volumes.0.create_junction(&Cred::root(), Ino::ROOT, name("other"), slot).await.unwrap();
    fs::write(root.join("other/file"), "text").unwrap();
    take(&rig, "root", "of-root").await;
    take(&rig, "other", "of-other").await;
    fs::remove_file(root.join("other/file")).unwrap();
    assert_eq!(listed(&root.join(".snapshot")), ["of-root"]);
    assert_eq!(listed(&root.join("other/.snapshot")), ["of-other"]);
    assert_eq!(fs::read_to_string(root.join("other/.snapshot/of-other/file")).unwrap(), "text");
    assert_eq!(listed(&root.join(".snapshot/of-root")), [""; 0], "a snapshot does not include other volumes");
    assert_eq!(fs::metadata(root.join(".snapshot/of-root/other")).unwrap_err().kind(), ErrorKind::NotFound);
    fs::create_dir(root.join("dir")).unwrap();
    assert!(!root.join("dir/.snapshot").exists(), "only in the root of a volume");
    rig.stop().await;
}
