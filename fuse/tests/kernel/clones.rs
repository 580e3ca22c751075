//! Clones on a mount: they behave like any volume, and promotion swaps them in place.

use std::fs;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use weft_client::{Cred, Ino, Name, SlotRef};

use crate::Rig;

fn name(text: &str) -> Name {
    Name::parse(text.to_string()).unwrap()
}

/// Waits until a file has the expected contents. The test cluster has no fences, so mounts follow within a second.
async fn wait_for_contents(path: &Path, text: &str) {
    let since = Instant::now();
    while fs::read_to_string(path).ok().as_deref() != Some(text) {
        assert!(since.elapsed() < Duration::from_secs(60), "{} never reads {text:?}", path.display());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn clone_diverges_and_replaces_its_origin_on_promotion() {
    let rig = Rig::start(2).await;
    let here = rig.path(0);
    let there = rig.path(1);
    let cred = Cred::root();
    let root = rig.clients[0].volume("root").await.unwrap();
    let other = rig.clients[0].volume("other").await.unwrap();
    let slot = SlotRef { space: other.info().space, slot: other.info().slot };
    root.create_junction(&cred, Ino::ROOT, name("other"), slot).await.unwrap();
    fs::create_dir(here.join("other/dir")).unwrap();
    for file in ["a", "b"] {
        fs::write(here.join("other/dir").join(file), "origin").unwrap();
    }
    let taken = other.take_snapshot(&cred, name("v1"), &[]).await.unwrap();
    let fork = rig.clients[0].clone_volume(&other, &taken, "fork", Some(b"/fork")).await.unwrap();

    fs::write(here.join("fork/dir/a"), "fork").unwrap();
    fs::remove_file(here.join("fork/dir/b")).unwrap();
    fs::write(here.join("fork/dir/c"), "new").unwrap();
    let read = |path: &str| fs::read_to_string(there.join(path)).ok();
    assert_eq!(
        ["a", "b", "c"].map(|file| read(&format!("other/dir/{file}"))),
        [Some("origin".into()), Some("origin".into()), None]
    );
    assert_eq!(
        ["a", "b", "c"].map(|file| read(&format!("fork/dir/{file}"))),
        [Some("fork".into()), None, Some("new".into())]
    );
    let inode = |path: &str| fs::metadata(here.join(path)).unwrap().ino();
    assert_ne!(inode("other/dir/a"), inode("fork/dir/a"), "the files have distinct inode numbers");
    let moved = fs::rename(here.join("fork/dir/c"), here.join("other/dir/c"));
    assert_eq!(moved.unwrap_err().raw_os_error(), Some(libc::EXDEV));

    let mut open = fs::File::open(there.join("other/dir/a")).unwrap();
    rig.clients[0].promote(&fork, "other").await.unwrap();
    for mount in [&here, &there] {
        wait_for_contents(&mount.join("other/dir/a"), "fork").await;
        wait_for_contents(&mount.join("fork/dir/a"), "origin").await;
        assert!(!mount.join("other/dir/b").exists());
    }
    let mut text = String::new();
    open.seek(SeekFrom::Start(0)).unwrap();
    open.read_to_string(&mut text).unwrap();
    assert_eq!(text, "origin", "an open file stays on the old volume");
    drop(open);

    let former = rig.clients[0].volume("fork").await.unwrap();
    assert_eq!(former.id(), other.id());
    rig.clients[0].promote(&former, "other").await.unwrap();
    wait_for_contents(&there.join("other/dir/b"), "origin").await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn junction_resolves_after_promotion_and_immediate_deletion_of_the_old_volume() {
    let rig = Rig::start(2).await;
    let client = &rig.clients[0];
    let cred = Cred::root();
    let other = client.volume("other").await.unwrap();
    let taken = other.take_snapshot(&cred, name("v1"), &[]).await.unwrap();
    let former = client.clone_volume(&other, &taken, "former", Some(b"/data")).await.unwrap();
    other.create(&cred, Ino::ROOT, name("file"), 0o644, true).await.unwrap();
    rig.clients[1].refresh_map().await.unwrap();
    assert!(!rig.path(1).join("data/file").exists());

    client.promote(&other, "former").await.unwrap();
    rig.site.delete(former.id());
    fs::metadata(rig.path(1).join("data/file")).unwrap();
    rig.stop().await;
}
