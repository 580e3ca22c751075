//! Atime follows `relatime`, unless mount options or open flags disable it.

use std::fs::{self, File, FileTimes};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use tokio::runtime::Handle;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Timestamp};
use weft_fuse::MountOptions;

use crate::Rig;

fn atime(path: &Path) -> SystemTime {
    fs::metadata(path).unwrap().accessed().unwrap()
}

fn set_atime(path: &Path, time: SystemTime) {
    File::options().write(true).open(path).unwrap().set_times(FileTimes::new().set_accessed(time)).unwrap();
}

/// Whether a call updates atime to the time of the call. Asserts that the other timestamps do not change.
fn moves(path: &Path, call: impl FnOnce()) -> bool {
    let before = fs::metadata(path).unwrap();
    let begun = SystemTime::now();
    call();
    let after = fs::metadata(path).unwrap();
    let others = |of: &fs::Metadata| (of.modified().unwrap(), of.ctime(), of.ctime_nsec());
    assert_eq!(others(&before), others(&after));
    let was = before.accessed().unwrap();
    let is = after.accessed().unwrap();
    assert!(is == was || (begun..=SystemTime::now()).contains(&is), "from {was:?} to {is:?}");
    is != was
}

fn read_moves(path: &Path) -> bool {
    moves(path, || drop(fs::read(path).unwrap()))
}

/// The atime stored on the servers.
async fn stored(rig: &Rig, path: &str) -> SystemTime {
    let client = Client::connect(ConnectOptions::new([rig.site.addr()]), ClientEnv::real()).await.unwrap();
    let Timestamp { secs, nanos } = client.resolve(&Cred::root(), path.as_bytes()).await.unwrap().found.atime;
    client.close().await.unwrap();
    SystemTime::UNIX_EPOCH + Duration::new(secs as u64, nanos)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn first_read_after_a_modification_updates_atime() {
    let rig = Rig::start(2).await;
    let root = rig.path(0);
    let path = rig.path(0).join("file");
    fs::write(rig.path(1).join("file"), [1; 8192]).unwrap();
    assert!(
        !moves(&path, || (0..3).for_each(|_| drop(File::open(&path).unwrap()))),
        "an open without cached pages is not a read"
    );
    assert!(read_moves(&path) && !read_moves(&path));
    // The kernel keeps these pages, and sends no READ.
    fs::write(&path, [2; 8192]).unwrap();
    let unnoticed = || File::options().read(true).custom_flags(libc::O_NOATIME).open(&path).unwrap();
    assert!(!moves(&path, || assert_eq!(unnoticed().read_to_end(&mut Vec::new()).unwrap(), 8192)));
    assert!(read_moves(&path) && !read_moves(&path));

    let list = || assert_eq!(fs::read_dir(&root).unwrap().count(), 1);
    assert!(moves(&root, list) && !moves(&root, list));

    let since = Instant::now();
    while (stored(&rig, "/file").await, stored(&rig, "/").await) != (atime(&path), atime(&root)) {
        assert!(since.elapsed() < Duration::from_secs(120), "the atime never reached the servers");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn explicit_atime_overrides_pending_reads_and_unmount_flushes_the_rest() {
    let rig = Rig::start(2).await;
    let names = ["read", "put-back", "set-elsewhere"];
    let [read, put_back, elsewhere] = names.map(|name| rig.path(0).join(name));
    let long_ago = SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789);
    let other = SystemTime::UNIX_EPOCH;
    for path in [&read, &put_back, &elsewhere] {
        fs::write(path, b"x").unwrap();
        set_atime(path, long_ago);
        assert!(read_moves(path));
    }
    // As `tar --atime-preserve` does.
    set_atime(&put_back, long_ago);
    set_atime(&rig.path(1).join("set-elsewhere"), other);
    let shown = [&read, &put_back, &elsewhere].map(|path| atime(path));
    assert_eq!(shown[1..], [long_ago, other]);
    rig.mounted[0].unmount().await.unwrap();
    for (name, shown) in names.into_iter().zip(shown) {
        assert_eq!(stored(&rig, &format!("/{name}")).await, shown, "{name}");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn noatime_and_read_only_mounts_do_not_update_atime() {
    let mut rig = Rig::start(1).await;
    fs::write(rig.path(0).join("file"), b"x").unwrap();
    let plain = MountOptions::default();
    for options in [MountOptions { no_atime: true, ..plain.clone() }, MountOptions { read_only: true, ..plain }] {
        let client = rig.site.client().await;
        let path = rig.path(rig.mounted.len());
        fs::create_dir(&path).unwrap();
        let volume = client.volume("root").await.unwrap();
        let says_so = options.no_atime;
        rig.mounted.push(weft_fuse::mount(client.clone(), volume, &path, options, Handle::current()).unwrap());
        rig.clients.push(client);
        assert!(!read_moves(&path.join("file")));
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let line = mounts.lines().find(|line| line.contains(path.to_str().unwrap())).unwrap();
        assert_eq!(line.contains("noatime"), says_so, "{line}");
    }
    rig.stop().await;
}
