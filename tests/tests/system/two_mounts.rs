//! Cache coherence between mounts. A change on one is immediately visible on the other, whatever that had cached.
//! Unchanged data is served without requests. A killed or stopped mount blocks others only until its leases expire, and
//! loses no durable data.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Barrier;
use std::time::Duration;

use weft_tests::{Cluster, number, say, signal, wait_for};

use crate::contention::rename;

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("list {}: {error}", dir.display()));
    let mut names: Vec<String> =
        entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8")).collect();
    names.sort();
    names
}

fn exclusive(path: &Path) -> std::io::Result<File> {
    OpenOptions::new().write(true).create_new(true).open(path)
}

#[test]
#[ignore = "system tier: needs a mount"]
fn write_back_changes_are_visible_on_the_other_mount() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    for round in 0..25usize {
        let dir = format!("round {round}");
        let here = a.path.join(&dir);
        let there = b.path.join(&dir);
        fs::create_dir(&here).expect("create a directory");
        fs::create_dir(here.join("below")).expect("make another below");
        let content = |n: usize| vec![(round + n) as u8; 100 + n * 1000];
        for n in 0..20 {
            fs::write(here.join(format!("below/f{n}")), content(n)).expect("write");
        }
        fs::rename(here.join("below/f0"), here.join("g0")).expect("rename");
        fs::remove_file(here.join("below/f1")).expect("remove");
        // All of this may still be in the write-back batch; the other mount must see it anyway.
        match round % 4 {
            0 => assert_eq!(names(&there), ["below", "g0"]),
            1 => assert_eq!(fs::read(there.join("below/f7")).expect("read"), content(7)),
            2 => assert_eq!(exclusive(&there.join("g0")).expect_err("it is taken").kind(), ErrorKind::AlreadyExists),
            _ => fs::remove_file(there.join("below/f2")).expect("remove what the other made"),
        }
        // The other direction, after the first mount has cached a negative lookup.
        assert!(!here.join("new").exists());
        exclusive(&there.join("new")).expect("make").write_all(b"from b").expect("write");
        assert_eq!(exclusive(&here.join("new")).expect_err("it is taken").kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read(here.join("new")).expect("read"), b"from b");
        let mut left: Vec<String> = (2..20).filter(|n| round % 4 != 3 || *n != 2).map(|n| format!("f{n}")).collect();
        left.sort();
        assert_eq!(names(&here.join("below")), left);
        assert_eq!(names(&there.join("below")), left);
        for n in 3..20 {
            assert_eq!(fs::read(there.join(format!("below/f{n}"))).expect("read"), content(n), "{round} {n}");
        }
    }
    a.unmount();
    b.unmount();
}

/// An operation that creates a name exclusively. The first argument is an existing file, which some of them need.
type Claim = fn(&Path, &Path) -> io::Result<()>;

const CLAIMS: [Claim; 4] = [
    |_, name| exclusive(name).map(drop),
    |_, name| fs::create_dir(name),
    |own, name| fs::hard_link(own, name),
    |own, name| rename(own, name, libc::RENAME_NOREPLACE),
];

#[test]
#[ignore = "system tier: needs a mount"]
fn exactly_one_of_two_racing_exclusive_creates_succeeds() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    fs::create_dir(a.path.join("dir")).expect("create a directory");
    let dirs = [a.path.join("dir"), b.path.join("dir")];
    // Every pair of operations, twice.
    for round in 0..2 * CLAIMS.len() * CLAIMS.len() {
        let ways = [round % CLAIMS.len(), round / CLAIMS.len() % CLAIMS.len()];
        let places = [0, 1].map(|who| {
            let own = dirs[who].join(format!("own {who} {round}"));
            let name = dirs[who].join(format!("name {round}"));
            fs::write(&own, b"mine").expect("write");
            assert!(!name.exists(), "both mounts cache the negative lookup");
            (own, name)
        });
        let start = Barrier::new(2);
        let claim = |who: usize| {
            let (own, name) = &places[who];
            start.wait();
            CLAIMS[ways[who]](own, name)
        };
        let claimed = std::thread::scope(|scope| {
            let other = scope.spawn(|| claim(1));
            [claim(0), other.join().expect("no panic")]
        });
        for error in claimed.iter().filter_map(|claimed| claimed.as_ref().err()) {
            assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{ways:?}: {error}");
        }
        let got = claimed.map(|claimed| claimed.is_ok());
        assert_eq!(got.iter().filter(|got| **got).count(), 1, "{ways:?}: {got:?}");
        let [here, there] = dirs.each_ref().map(|dir| {
            let about = fs::symlink_metadata(dir.join(format!("name {round}"))).expect("the name exists");
            (about.ino(), about.is_dir())
        });
        assert_eq!(here, there, "{ways:?}");
        let winner = usize::from(got[1]);
        assert_eq!(here.1, ways[winner] == 1, "{ways:?}: {got:?}");
    }
    a.unmount();
    b.unmount();
}

/// A file that stays mapped for reading.
struct Mapped {
    at: *mut libc::c_void,
    len: usize,
}

impl Mapped {
    fn new(file: &File, len: usize) -> Mapped {
        // SAFETY: a new mapping of an open descriptor, at an address that the kernel chooses.
        let at =
            unsafe { libc::mmap(std::ptr::null_mut(), len, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        assert_ne!(at, libc::MAP_FAILED, "{}", std::io::Error::last_os_error());
        Mapped { at, len }
    }

    /// Whether every byte currently equals `byte`.
    fn is_all(&self, byte: u8) -> bool {
        // SAFETY: the mapping has `len` bytes and lives as long as `self`; other processes change them, so each read is
        // volatile.
        (0..self.len).all(|at| unsafe { self.at.cast::<u8>().add(at).read_volatile() } == byte)
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and no reference into it outlives `self`.
        unsafe { libc::munmap(self.at, self.len) };
    }
}

/// Whether an unrelated user can read a file.
fn is_public(dir: &Path, name: &str) -> bool {
    let mut cat = Command::new("setpriv");
    // Start in the directory, since other users cannot traverse the path to the mount.
    cat.current_dir(dir).args(["--reuid=4000", "--regid=4000", "--clear-groups", "cat", name]);
    cat.stdout(Stdio::null()).stderr(Stdio::null()).status().expect("run setpriv").success()
}

/// Each item is cached on one mount just before another changes it. `WEFT_ROUNDS=10000` for more.
#[test]
#[ignore = "system tier: needs a mount"]
fn cached_state_is_coherent_across_mounts() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let mut strict = cluster.mount_with(None, &["--durability", "strict"]);
    let mounts = [a.path.clone(), b.path.clone(), strict.path.clone()];
    fs::create_dir(mounts[0].join("dir")).expect("create a directory");
    for name in ["target", "gone", "cut", "mode", "mapped"] {
        fs::write(mounts[0].join("dir").join(name), vec![0; 5000]).expect("write");
    }
    let [_, there, _] = &mounts;
    let open = File::open(there.join("dir/mapped")).expect("open");
    let mapped = Mapped::new(&open, 5000);
    let rounds = number("WEFT_ROUNDS", 40) as usize;
    for round in 1..=rounds {
        if round.is_multiple_of(1000) {
            say(&format!("round {round} of {rounds}"));
        }
        let here = mounts[round % 3].join("dir");
        let there = mounts[(round + 1) % 3].join("dir");
        let bytes = vec![round as u8; 5000];
        let new = format!("new {round}");
        assert!(!there.join(&new).exists());
        assert!(!names(&there).contains(&new));
        exclusive(&here.join(&new)).expect("create a name that the other mount cached as missing");
        assert!(names(&there).contains(&new), "{round}");
        assert_eq!(exclusive(&there.join(&new)).expect_err("it is taken").kind(), ErrorKind::AlreadyExists);

        assert_eq!(fs::read(there.join("target")).expect("read").len(), 5000);
        fs::write(here.join("source"), &bytes).expect("write");
        assert!(there.join("source").exists());
        fs::rename(here.join("source"), here.join("target")).expect("rename over");
        assert!(fs::read(there.join("target")).expect("read") == bytes, "{round}");
        assert!(!there.join("source").exists());

        assert!(there.join(&new).exists());
        fs::remove_file(here.join(&new)).expect("remove");
        assert_eq!(fs::metadata(there.join(&new)).expect_err("it is gone").kind(), ErrorKind::NotFound);

        assert_eq!(fs::read(there.join("cut")).expect("read").len(), 5000);
        OpenOptions::new().write(true).open(here.join("cut")).expect("open").set_len(round as u64).expect("truncate");
        assert_eq!(fs::metadata(there.join("cut")).expect("there").len(), round as u64);
        assert_eq!(fs::read(there.join("cut")).expect("read").len(), round);
        fs::write(there.join("cut"), &bytes).expect("write back");
        assert!(fs::read(here.join("cut")).expect("read") == bytes, "{round}");

        let public = round % 2 == 0;
        is_public(&there, "mode");
        let mode = if public { 0o644 } else { 0o600 };
        fs::set_permissions(here.join("mode"), Permissions::from_mode(mode)).expect("set the mode");
        assert_eq!(is_public(&there, "mode"), public, "{round}");

        assert!(mapped.is_all((round - 1) as u8), "{round}");
        let mut file = OpenOptions::new().write(true).open(here.join("mapped")).expect("open");
        file.write_all(&bytes).expect("write");
        file.sync_all().expect("sync");
        assert!(mapped.is_all(round as u8), "{round}");
    }
    drop((mapped, open));
    a.unmount();
    b.unmount();
    strict.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_name_created_by_rename_is_invalidated_like_any_other() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    for dir in ["dir/below", "elsewhere"] {
        fs::create_dir_all(b.path.join(dir)).expect("create a directory");
    }
    // Into a directory that is also leased, and into one that is not.
    for (from, to) in [("dir/one", "dir/moved"), ("dir/other", "elsewhere/moved")] {
        fs::write(b.path.join(from), from).expect("write");
        // Entries of a recently changed directory are not cached.
        names(&a.path.join("dir"));
        std::thread::sleep(Duration::from_millis(1300));
        names(&a.path.join("dir"));
        assert!(a.path.join(from).exists());
        fs::rename(a.path.join(from), a.path.join(to)).expect("rename");
        fs::rename(b.path.join(to), b.path.join(to).with_extension("again")).expect("rename");
        assert!(!a.path.join(to).exists(), "{to}");
    }
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_frequent_reader_keeps_its_lease_and_sees_each_change() {
    const FILES: usize = 90;
    let mut cluster = Cluster::start(3);
    let mut writer = cluster.mount();
    let mut reader = cluster.mount_with(None, &["--stats"]);
    let here = writer.path.join("dir");
    let there = reader.path.join("dir");
    fs::create_dir(&here).expect("create a directory");
    (0..FILES).for_each(|file| fs::write(here.join(file.to_string()), "old").expect("write"));
    // Entries are cached only for files that have been unchanged for a while.
    std::thread::sleep(Duration::from_millis(500));
    let mut open = Vec::new();
    for file in 0..FILES {
        (file..FILES).for_each(|left| assert_eq!(fs::metadata(there.join(left.to_string())).expect("there").len(), 3));
        let name = file.to_string();
        let other = format!("{file}.new");
        let read = File::open(there.join(&name)).expect("open");
        let mapped = Mapped::new(&read, 1);
        assert!(mapped.is_all(b'o') && !there.join(&other).exists());
        let before = fs::metadata(&there).expect("there").modified().expect("a time");
        match file % 3 {
            0 => fs::remove_file(here.join(&name)).expect("remove"),
            1 => fs::rename(here.join(&name), here.join(&other)).expect("rename"),
            _ => {
                let mut write = OpenOptions::new().write(true).open(here.join(&name)).expect("open");
                write.write_all(b"newer").and_then(|()| write.sync_all()).expect("write");
                assert!(mapped.is_all(b'n'), "{file}");
                assert_eq!(fs::metadata(there.join(&name)).expect("there").len(), 5, "{file}");
                exclusive(&here.join(&other)).expect("make a file");
            }
        }
        assert_eq!((there.join(&name).exists(), there.join(&other).exists()), (file % 3 == 2, file % 3 != 0), "{file}");
        assert_ne!(fs::metadata(&there).expect("there").modified().expect("a time"), before, "{file}");
        assert_eq!(names(&there), names(&here), "{file}");
        open.push((mapped, read));
    }
    // An open file that moves out of the directory is no longer covered by its lease.
    let moved = open.pop().expect("the last one is there");
    let away = writer.path.join("away");
    fs::rename(here.join((FILES - 1).to_string()), &away).expect("rename");
    assert!(moved.0.is_all(b'n'));
    OpenOptions::new().write(true).open(&away).and_then(|mut file| file.write_all(b"x")).expect("write");
    wait_for("the write to the moved file to be visible", || moved.0.is_all(b'x'));
    drop((open, moved));
    reader.unmount();
    writer.unmount();
    let said = cluster.mount_log();
    assert!(said.contains(" invalidations;") && !said.contains(" 0 invalidations;"), "{said}");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_warm_tree_needs_no_request() {
    let mut cluster = Cluster::start(3);
    let mut maker = cluster.mount();
    for dir in 0..20 {
        let below = maker.path.join(format!("tree/{dir}/below"));
        fs::create_dir_all(&below).expect("make directories");
        for file in 0..30 {
            let path = if file % 3 == 0 { below.clone() } else { below.with_file_name("") };
            fs::write(path.join(format!("{file}")), vec![file; 100 + usize::from(file) * 300]).expect("write");
        }
    }
    maker.unmount();
    let mut mount = cluster.mount_with(None, &["--stats"]);
    // Read names, attributes and data.
    let walk = || {
        let mut dirs = vec![mount.path.join("tree")];
        let mut files = 0;
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir).expect("list") {
                let path = entry.expect("an entry").path();
                let about = fs::symlink_metadata(&path).expect("there");
                match about.is_dir() {
                    true => dirs.push(path),
                    false => {
                        assert_eq!(fs::read(&path).expect("read").len() as u64, about.len());
                        files += 1;
                    }
                }
            }
        }
        assert_eq!(files, 600);
    };
    let asked = || ["Meta/Query", "Meta/Apply"].map(|rpc| cluster.requests(rpc));
    walk();
    assert!(asked()[0] > 0, "requests are counted");
    wait_for("a walk without a request", || {
        // Longer than the kernel caches anything, so that the mount has to answer.
        std::thread::sleep(Duration::from_millis(1500));
        let before = asked();
        walk();
        asked() == before
    });
    mount.unmount();
    let said = cluster.mount_log();
    assert!(said.contains("queries served from cache"), "{said}");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn two_mounts_append_to_one_file() {
    const EACH: usize = 1_500;
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    File::create(a.path.join("log")).expect("make the file");
    let writers: Vec<_> = [&a, &b]
        .iter()
        .enumerate()
        .map(|(who, mount)| {
            // For a descriptor that is also readable, the kernel splits writes at page boundaries.
            let mut log =
                OpenOptions::new().append(true).read(who == 0).open(mount.path.join("log")).expect("open the log");
            std::thread::spawn(move || {
                for nth in 0..EACH {
                    let line = format!("{who} {nth} {}\n", "x".repeat((nth * 37) % 3000));
                    assert_eq!(log.write(line.as_bytes()).expect("append"), line.len());
                }
                log.sync_all().expect("sync");
            })
        })
        .collect();
    writers.into_iter().for_each(|writer| writer.join().expect("no panic"));
    for mount in [&a, &b] {
        let text = fs::read_to_string(mount.path.join("log")).expect("read the log");
        let mut next = [0; 2];
        for line in text.lines() {
            let mut words = line.split(' ');
            let mut number = || words.next().expect("a word").parse::<usize>().expect("a number");
            let who = number();
            let nth = number();
            assert_eq!(nth, next[who], "each line once, in its writer's order");
            assert_eq!(words.next().map(str::len), Some((nth * 37) % 3000));
            next[who] += 1;
        }
        assert_eq!(next, [EACH; 2]);
    }
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_killed_mount_loses_only_a_suffix_of_unsynced_changes() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let dir = a.path.join("dir");
    fs::create_dir(&dir).expect("create a directory");
    for n in 0..200 {
        fs::write(dir.join(format!("{n}")), vec![n as u8; 5000]).expect("write");
    }
    let synced = cluster.try_weft(&["sync", dir.to_str().expect("a UTF-8 path")]);
    assert!(synced.status.success(), "{}", String::from_utf8_lossy(&synced.stderr));
    for n in 200..400 {
        fs::write(dir.join(format!("{n}")), vec![n as u8; 5000]).expect("write");
    }
    a.child().expect("a process").kill().expect("kill the mount");
    a.forget();
    // The second mount waits for the first one's leases to expire, then sees a prefix of its changes.
    let there = b.path.join("dir");
    let found = names(&there).len();
    assert!((200..=400).contains(&found), "{found} files");
    for n in 0..found {
        let content = fs::read(there.join(format!("{n}"))).expect("read: files are lost from the end only");
        // The data of the last files may be missing, as for any unsynced file.
        assert!(content == vec![n as u8; 5000] || n >= 200 && content.is_empty(), "{n}");
    }
    fs::write(there.join("after"), b"it").expect("write");
    b.unmount();
}

/// Durable means closed on a mount with `--durability strict`, and otherwise followed by `fsync` of a file or
/// directory.
#[test]
#[ignore = "system tier: needs a mount"]
fn durable_changes_survive_a_kill_of_the_mount() {
    const FILES: u8 = 50;
    let mut cluster = Cluster::start(3);
    let mut other = cluster.mount();
    let content = |n: u8| vec![n; 5000];
    let sync = |path: &Path| File::open(path).expect("open").sync_all().expect("sync");
    for promise in ["closed", "file", "directory"] {
        let strict: &[&str] = if promise == "closed" { &["--durability", "strict"] } else { &[] };
        let mut mount = cluster.mount_with(None, strict);
        let dir = mount.path.join(promise);
        fs::create_dir(&dir).expect("create a directory");
        for n in 0..FILES {
            fs::write(dir.join(n.to_string()), content(n)).expect("write");
        }
        match promise {
            "closed" => {}
            "file" => sync(&dir.join((FILES - 1).to_string())),
            _ => sync(&dir),
        }
        mount.child().expect("a process").kill().expect("kill the mount");
        mount.forget();
    }
    for promise in ["closed", "file", "directory"] {
        let there = other.path.join(promise);
        assert_eq!(names(&there).len(), usize::from(FILES), "{promise}");
        // Syncing a file makes its own data and all earlier names durable.
        let first = if promise == "file" { FILES - 1 } else { 0 };
        for n in first..FILES {
            assert!(fs::read(there.join(n.to_string())).expect("read") == content(n), "{promise} {n}");
        }
    }
    other.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_stopped_writer_blocks_no_mount_and_serves_nothing_stale() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let here = a.path.join("dir");
    let there = b.path.join("dir");
    fs::create_dir(&here).expect("create a directory");
    fs::write(here.join("one"), b"1").expect("write");
    let mut open = File::create(here.join("two")).expect("create");
    open.write_all(b"2").expect("write");
    let pid = a.child().expect("a process").id();
    open.sync_all().expect("sync");
    signal(pid, libc::SIGSTOP);
    fs::write(there.join("three"), b"3").expect("write in the other's directory");
    fs::rename(there.join("one"), there.join("uno")).expect("rename");
    assert_eq!(names(&there), ["three", "two", "uno"]);
    signal(pid, libc::SIGCONT);
    assert_eq!(names(&here), ["three", "two", "uno"]);
    assert!(!here.join("one").exists());
    // It was written back before the stop, so losing the lease is no error.
    open.sync_all().expect("sync");
    assert_eq!(fs::read(there.join("two")).expect("read"), b"2");
    let counted = |name: &str| (0..3).filter_map(|node| cluster.metric(node, name)).sum::<u64>();
    for name in ["leases_given", "leases_recalled", "leases_expired", "lease_waits"] {
        assert!(counted(&format!("weft_{name}_total")) > 0, "{name}");
    }
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_stopped_reader_blocks_no_mount_and_serves_nothing_stale() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let here = a.path.join("dir");
    let there = b.path.join("dir");
    fs::create_dir(&there).expect("create a directory");
    ["named", "open"].iter().for_each(|name| fs::write(there.join(name), b"old").expect("write"));
    let open = File::open(here.join("open")).expect("open");
    let read = || {
        let mut bytes = [0; 3];
        std::os::unix::fs::FileExt::read_exact_at(&open, &mut bytes, 0).expect("read");
        bytes
    };
    wait_for("all reads to be served from the cache", || {
        let before = cluster.requests("Meta/Query");
        let old = &read() == b"old" && fs::read(here.join("named")).expect("read") == b"old";
        old && !here.join("new").exists() && cluster.requests("Meta/Query") == before
    });
    let pid = a.child().expect("a process").id();
    signal(pid, libc::SIGSTOP);
    ["named", "open", "new"].iter().for_each(|name| fs::write(there.join(name), b"new").expect("write"));
    signal(pid, libc::SIGCONT);
    assert_eq!(fs::read(here.join("named")).expect("read"), b"new");
    assert!(here.join("new").exists());
    // The kernel's pages could not be invalidated while the mount was stopped.
    wait_for("the open file's pages to be invalidated", || &read() == b"new");
    drop(open);
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_read_that_outlasts_its_lease_gets_what_was_appended_before_it() {
    let mut cluster = Cluster::start(1);
    let reader = cluster.mount();
    let writer = cluster.mount_with(None, &["--durability", "strict"]);
    fs::create_dir(writer.path.join("logs")).unwrap();
    let mut log = OpenOptions::new().create(true).append(true).open(writer.path.join("logs/log")).unwrap();
    let mut append = || log.write_all(&[b'x'; 5000]).and_then(|()| log.sync_all()).unwrap();

    let mut follower = File::open(reader.path.join("logs/log")).unwrap();
    let mut drain = || io::copy(&mut follower, &mut io::sink()).unwrap();
    for _ in 0..40 {
        append();
        assert_eq!(drain(), 5000);
        assert_eq!(fs::read_dir(reader.path.join("logs")).unwrap().count(), 1);
        std::thread::sleep(Duration::from_millis(50));
    }

    append();
    cluster.nodes[0].signal(libc::SIGSTOP);
    let read = std::thread::scope(|scope| {
        let reading = scope.spawn(drain);
        std::thread::sleep(Duration::from_secs(7));
        cluster.nodes[0].signal(libc::SIGCONT);
        reading.join().unwrap()
    });
    assert_eq!(read, 5000);
}
