//! Cache coherence between two mounts of one volume.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use weft_client::{Client, ClientEnv, ConnectOptions, Ino};

use crate::Rig;
use crate::mapped::Mapped;

/// The names, modes, sizes and contents of the files in a directory.
fn shown(at: &Path) -> Vec<(String, u32, u64, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in fs::read_dir(at).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
        let about = fs::metadata(&path).unwrap();
        all.push((name.into_string().unwrap(), about.mode(), about.len(), fs::read(&path).unwrap()));
    }
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn cache_is_invalidated_before_a_remote_mutation_returns() {
    let rig = Rig::start(2).await;
    for name in ["a", "b", "c"] {
        fs::write(rig.path(0).join(name), name).unwrap();
    }
    for round in 0..40usize {
        let here = rig.path(round % 2);
        let there = rig.path((round + 1) % 2);
        assert_eq!(shown(&here), shown(&there), "before round {round}");
        match round % 7 {
            0 => fs::set_permissions(here.join("a"), fs::Permissions::from_mode(0o600 + round as u32 % 64)).unwrap(),
            1 => OpenOptions::new().write(true).open(here.join("a")).unwrap().set_len(round as u64).unwrap(),
            2 => fs::rename(here.join("b"), here.join("a")).unwrap(),
            3 => fs::write(here.join("b"), format!("in round {round}")).unwrap(),
            4 => fs::remove_file(here.join("c")).unwrap(),
            5 => drop(OpenOptions::new().write(true).create_new(true).open(here.join("c")).unwrap()),
            _ => fs::hard_link(here.join("a"), here.join(format!("link {round}"))).unwrap(),
        }
        assert_eq!(shown(&there), shown(&here), "round {round}");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn mapping_sees_remote_writes() {
    let rig = Rig::start(2).await;
    fs::write(rig.path(0).join("file"), vec![0; 10_000]).unwrap();
    let open = OpenOptions::new().read(true).write(true).open(rig.path(1).join("file")).unwrap();
    let mut mapped = Mapped::new(&open, 10_000);
    for round in 1..20u8 {
        assert!(mapped.read(0..10_000).iter().all(|byte| *byte == round - 1), "before round {round}");
        fs::write(rig.path(0).join("file"), vec![round; 10_000]).unwrap();
        assert!(mapped.read(0..10_000).iter().all(|byte| *byte == round), "round {round}");
    }
    drop(mapped);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn open_after_remote_close_sees_the_writes() {
    let rig = Rig::start(2).await;
    for round in 0..60usize {
        let here = rig.path(round % 2);
        let there = rig.path((round + 1) % 2);
        let len = [10, 100, 4096, 5000, 70_000, 0][(round * 7) % 6];
        let bytes = vec![round as u8; len];
        fs::write(here.join("file"), &bytes).unwrap();
        assert_eq!(fs::read(there.join("file")).unwrap(), bytes, "round {round}");
        assert_eq!(fs::read(here.join("file")).unwrap(), bytes, "round {round}");
    }
    rig.stop().await;
}

fn read(file: &File, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// Creates a file from outside the mounts. That recalls all leases on the directory, and their holders back off for a
/// second.
fn recall_leases(rig: &Rig, dir: &Path) {
    let ino = match dir == rig.path(0) {
        true => Ino::ROOT,
        false => Ino(fs::metadata(dir).unwrap().ino() & Ino::MAX.0),
    };
    rig.site.make(ino, ["disturbs".to_string()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn open_without_a_lease_drops_cached_pages() {
    let rig = Rig::start(2).await;
    let here = rig.path(0).join("file");
    let there = rig.path(1).join("file");
    fs::write(&here, b"before").unwrap();
    assert_eq!(fs::read(&there).unwrap(), b"before");
    recall_leases(&rig, &rig.path(0));
    let open = File::open(&there).unwrap();
    fs::write(&here, b"after!").unwrap();
    assert_eq!(read(&open, 6), b"after!");
    drop(open);
    rig.stop().await;
}

/// How many bytes of a file are in the page cache after it has been opened.
fn cached_bytes(path: &Path) -> usize {
    let file = File::open(path).unwrap();
    let len = file.metadata().unwrap().len() as usize;
    let mut pages = vec![0u8; len / 4096];

    // SAFETY: the mapping is never accessed, and `pages` has a byte for each of its pages.
    unsafe {
        let mapping = libc::mmap(std::ptr::null_mut(), len, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_eq!(libc::mincore(mapping, len, pages.as_mut_ptr()), 0);
        libc::munmap(mapping, len);
    }
    pages.iter().filter(|page| **page & 1 == 1).count() * len / pages.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn pages_of_a_large_file_outlast_its_lease_unless_it_changes() {
    const LEN: usize = 1 << 20;
    let rig = Rig::start(2).await;
    let here = rig.path(0).join("file");
    let there = rig.path(1).join("file");
    fs::write(&here, vec![1; LEN]).unwrap();
    assert!(fs::read(&there).unwrap() == vec![1; LEN]);

    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(cached_bytes(&there), LEN, "the first reads were concurrent, and all waited for the lease");

    // The kernel releases a closed file in the background, and a recall drops the pages of open ones.
    tokio::time::sleep(Duration::from_millis(200)).await;
    recall_leases(&rig, &rig.path(0));
    assert_eq!(cached_bytes(&there), LEN);

    fs::write(&here, vec![2; LEN]).unwrap();
    assert!(fs::read(&there).unwrap() == vec![2; LEN]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn renamed_open_file_sees_remote_writes() {
    let rig = Rig::start(2).await;
    let here = rig.path(0);
    let there = rig.path(1);
    ["old", "new"].iter().for_each(|dir| fs::create_dir(here.join(dir)).unwrap());
    fs::write(here.join("old/file"), b"before").unwrap();
    let open = File::open(there.join("old/file")).unwrap();
    assert_eq!(read(&open, 6), b"before");
    // Make sure that the target directory is not leased.
    assert_eq!(fs::read_dir(there.join("new")).unwrap().count(), 0);
    recall_leases(&rig, &here.join("new"));
    fs::rename(there.join("old/file"), there.join("new/file")).unwrap();
    fs::write(here.join("new/file"), b"after!").unwrap();
    assert_eq!(read(&open, 6), b"after!");
    drop(open);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn tailing_a_file_never_returns_unwritten_bytes() {
    let rig = Rig::start(2).await;
    let path = rig.path(0).join("log");
    fs::write(&path, b"").unwrap();
    let mut follower = File::open(rig.path(1).join("log")).unwrap();
    let mut wanted = Vec::new();
    let mut got = Vec::new();
    for line in 0..8 {
        let text = format!("line {line}\n").repeat(1 + line * 3);
        OpenOptions::new().append(true).open(&path).unwrap().write_all(text.as_bytes()).unwrap();
        wanted.extend_from_slice(text.as_bytes());
        let begun = Instant::now();
        while got.len() < wanted.len() {
            follower.read_to_end(&mut got).unwrap();
            assert!(wanted.starts_with(&got), "line {line}: {} bytes of {}", got.len(), wanted.len());
            assert!(begun.elapsed() < Duration::from_secs(60), "timed out waiting for line {line}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn alternating_appends_from_two_mounts_stay_in_order() {
    let rig = Rig::start(2).await;
    let mut wanted = String::new();
    for number in 0..40 {
        let line = format!("{number:04}\n");
        let path = rig.path(number % 2).join("log");
        OpenOptions::new().append(true).create(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
        wanted += &line;
    }
    for mount in 0..2 {
        assert_eq!(fs::read_to_string(rig.path(mount).join("log")).unwrap(), wanted);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn concurrent_appends_from_two_mounts_are_atomic() {
    const EACH: usize = 12;
    let rig = Rig::start(2).await;
    File::create(rig.path(0).join("log")).unwrap();
    // Up to the largest size that is guaranteed atomic, from an unaligned buffer so that the kernel sends two requests.
    let lens = [1 << 20, 100, (1 << 20) - 5, 70_000];
    let writers: Vec<_> = (0..4)
        .map(|who| {
            let mut options = OpenOptions::new();
            let mut file = options.append(true).read(who < 2).open(rig.path(who % 2).join("log")).unwrap();
            std::thread::spawn(move || {
                for nth in 0..EACH {
                    let len = lens[(who + nth) % lens.len()];
                    let mut bytes = vec![b'a' + who as u8; len + 1];
                    bytes[len] = b'\n';
                    assert_eq!(file.write(&bytes[1..]).unwrap(), len);
                }
                file.sync_all().unwrap();
            })
        })
        .collect();
    let joined = tokio::task::spawn_blocking(|| writers.into_iter().for_each(|writer| writer.join().unwrap()));
    joined.await.unwrap();
    for mount in 0..2 {
        let text = fs::read(rig.path(mount).join("log")).unwrap();
        let mut count = 0;
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            let (first, rest) = line.split_first().unwrap();
            assert!(lens.contains(&line.len()) && rest[..rest.len() - 1].iter().all(|byte| byte == first));
            count += 1;
        }
        assert_eq!(count, 4 * EACH);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn new_entries_are_immediately_visible_on_other_mounts() {
    let rig = Rig::start(2).await;
    let here = rig.path(0);
    let there = rig.path(1);
    for number in 0..20 {
        let name = format!("file{number}");
        assert!(!there.join(&name).exists());
        File::create(here.join(&name)).unwrap();
        assert!(there.join(&name).exists());
        assert!(fs::read_dir(&there).unwrap().any(|entry| entry.unwrap().file_name() == *name));
        let again = OpenOptions::new().write(true).create_new(true).open(there.join(&name));
        assert_eq!(again.unwrap_err().kind(), ErrorKind::AlreadyExists);
    }
    rig.stop().await;
}

/// Opens files with `O_RDONLY | O_CREAT`, as user and group 4000.
const OPENER: &str = "
import os, sys
os.setgroups([])
os.setgid(4000)
os.setuid(4000)
for n in range(int(sys.argv[2])):
    os.close(os.open(f'{sys.argv[1]}/{n}', os.O_RDONLY | os.O_CREAT, 0o644))
";

/// Opening a file that another mount creates concurrently needs only the permissions that the open requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn concurrently_created_files_open_on_both_mounts() {
    const FILES: usize = 300;
    let rig = Rig::start(2).await;
    let [here, there] = [0, 1].map(|mount| rig.path(mount).join("dir"));
    fs::create_dir(&here).unwrap();
    fs::set_permissions(&here, fs::Permissions::from_mode(0o777)).unwrap();
    let mut opener = Command::new("python3").args(["-c", OPENER]).arg(&there).arg(FILES.to_string()).spawn().unwrap();
    for n in 0..FILES {
        // The process that is ahead creates the files, and the other catches up.
        let mut options = OpenOptions::new();
        drop(options.read(true).write(true).create(true).truncate(false).open(here.join(n.to_string())).unwrap());
    }
    let ended = tokio::task::spawn_blocking(move || opener.wait().unwrap());
    assert!(ended.await.unwrap().success());
    rig.stop().await;
}

/// A name that always refers to some file can always be opened, however fast the file is replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn open_never_fails_while_another_mount_replaces_the_file() {
    let rig = Rig::start(2).await;
    let here = rig.path(0);
    let replace = move |round: usize| {
        fs::write(here.join("new"), format!("round {round:05}")).unwrap();
        fs::rename(here.join("new"), here.join("file")).unwrap();
    };
    replace(0);
    let replaced = Arc::new(AtomicUsize::new(0));
    let done = Arc::new(AtomicBool::new(false));
    let writer = std::thread::spawn({
        let replaced = replaced.clone();
        let done = done.clone();
        move || {
            while !done.load(Ordering::Relaxed) {
                replace(replaced.fetch_add(1, Ordering::Relaxed) + 1);
            }
        }
    });
    let path = rig.path(1).join("file");
    let mut reads = 0;
    while reads < 1000 || replaced.load(Ordering::Relaxed) <= 10 {
        reads += 1;
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("round ") && text.len() == 11, "{text:?}");
        assert_eq!(fs::metadata(&path).unwrap().len(), 11);
    }
    done.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn open_file_survives_a_remote_unlink() {
    let rig = Rig::start(2).await;
    fs::write(rig.path(0).join("file"), b"still here").unwrap();
    let open = File::open(rig.path(1).join("file")).unwrap();
    fs::remove_file(rig.path(0).join("file")).unwrap();
    let mut bytes = [0; 10];
    open.read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(&bytes, b"still here");
    drop(open);
    rig.stop().await;
}

/// Pages that a write leaves without a lease are dropped in the background, which must not discard the size that the
/// next call is waiting for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn a_read_after_a_write_gets_the_new_size_from_a_slow_cluster() {
    let mut rig = Rig::start(1).await;
    let options = ConnectOptions { read_leases: false, ..ConnectOptions::new([rig.site.addr().to_string()]) };
    let unleased = Client::connect(options, ClientEnv::real()).await.unwrap();
    fs::create_dir(rig.path(1)).unwrap();
    rig.mounted.push(crate::mount(&unleased, &rig.path(1)).await);
    rig.clients.push(unleased);

    let mut sizes = Vec::new();
    for (name, appends) in [("appended", true), ("overwritten", false)] {
        let here = File::create(rig.path(0).join(name)).unwrap();
        here.sync_all().unwrap();
        let mut there = OpenOptions::new().read(true).write(true).append(appends).open(rig.path(1).join(name)).unwrap();
        here.write_all_at(&[1; 20_000], 0).and_then(|()| here.sync_all()).unwrap();

        let mut bytes = vec![0; 50_000];
        rig.site.delay_queries(200);
        there.write_all(&[2; 5000]).unwrap();
        sizes.push(there.read_at(&mut bytes, 0).unwrap());
        rig.site.delay_queries(0);
    }
    assert_eq!(sizes, [25_000, 20_000]);

    // After five seconds the pages go anyway, and the kernel discards the size in the reply.
    let here = File::create(rig.path(0).join("late")).unwrap();
    here.sync_all().unwrap();
    let mut there = OpenOptions::new().read(true).write(true).open(rig.path(1).join("late")).unwrap();
    here.write_all_at(&[1; 20_000], 0).and_then(|()| here.sync_all()).unwrap();

    let mut bytes = vec![0; 50_000];
    rig.site.delay_queries(6000);
    let late = std::thread::scope(|scope| {
        let reader = scope.spawn(|| there.write_all(&[2; 5000]).and_then(|()| there.read_at(&mut bytes, 0)));
        std::thread::sleep(Duration::from_secs(6));
        rig.site.delay_queries(0);
        reader.join().unwrap().map_err(|error| error.raw_os_error())
    });
    assert_eq!(late, Ok(20_000));
    assert_eq!(bytes[..20_000], [&[2; 5000][..], &[1; 15_000]].concat());

    drop((here, there));
    rig.stop().await;
}
