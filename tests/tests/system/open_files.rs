//! Files that stay open on one mount while another mount changes them.

use std::fs::{self, File, OpenOptions};
use std::io::{IoSlice, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};
use weft_tests::{Cluster, Mount, OPTIMISED, number, run, wait_for};

fn two_mounts() -> (Mount, Mount, Cluster) {
    let mut cluster = Cluster::start(3);
    (cluster.mount(), cluster.mount(), cluster)
}

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn appender(path: &Path) -> File {
    OpenOptions::new().append(true).create(true).open(path).unwrap()
}

/// Without a read lease the kernel's cache of a file lasts for 10 ms after its use, which is documented.
fn let_unleased_cache_expire() {
    std::thread::sleep(Duration::from_millis(30));
}

/// A durable change of a file and of its model.
type Change = fn(&Path, &File, &mut Vec<u8>, usize);

const CHANGES: [(&str, Change); 7] = [
    ("append", |path, _, model, len| {
        appender(path).write_all(&vec![b'b'; len]).unwrap();
        model.resize(model.len() + len, b'b');
    }),
    ("write after a hole", |_, file, model, len| {
        file.write_all_at(b"w", (model.len() + len) as u64).unwrap();
        model.resize(model.len() + len, 0);
        model.push(b'w');
    }),
    ("overwrite", |_, file, model, len| {
        model.fill(len as u8);
        file.write_all_at(model, 0).unwrap();
    }),
    ("grow", |_, file, model, len| {
        model.resize(model.len() + len, 0);
        file.set_len(model.len() as u64).unwrap();
    }),
    ("shrink", |_, file, model, _| {
        model.truncate(model.len() / 2);
        file.set_len(model.len() as u64).unwrap();
    }),
    ("fallocate", |_, file, model, len| {
        model.resize(model.len() + len, 0);
        fallocate(file, FallocateFlags::empty(), 0, model.len() as u64).unwrap();
    }),
    ("rewrite", |path, _, model, len| {
        *model = vec![b'r'; len];
        fs::write(path, &model).unwrap();
    }),
];

/// A call that depends on the size, checked against the model.
type Call = fn(&File, &mut Vec<u8>) -> bool;

const CALLS: [(&str, Call); 7] = [
    ("pread", |file, model| {
        let mut bytes = vec![0; 4 << 20];
        let len = file.read_at(&mut bytes, 0).unwrap();
        bytes[..len] == model[..]
    }),
    ("fstat", |file, model| file.metadata().unwrap().len() == model.len() as u64),
    ("lseek", |mut file, model| file.seek(SeekFrom::End(0)).unwrap() == model.len() as u64),
    ("lseek and write", |mut file, model| {
        let end = file.seek(SeekFrom::End(0)).unwrap();
        file.write_all(b"ccc").and_then(|()| file.sync_all()).unwrap();
        model.extend(b"ccc");
        end + 3 == model.len() as u64
    }),
    ("SEEK_HOLE", |file, model| {
        let last = model.len().saturating_sub(1) as u64;
        rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(last)).map_or(model.is_empty(), |hole| hole >= last)
    }),
    ("fstat and sendfile", |file, model| {
        let len = file.metadata().unwrap().len();
        let mut copy = tempfile::tempfile().unwrap();
        let mut bytes = Vec::new();
        rustix::fs::sendfile(&copy, file, Some(&mut 0), len as usize).unwrap();
        copy.rewind().and_then(|()| copy.read_to_end(&mut bytes)).unwrap();
        bytes == *model
    }),
    ("O_APPEND and pread", |mut file, model| {
        rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::APPEND).unwrap();
        file.write_all(&[b'a'; 5000]).and_then(|()| file.sync_all()).unwrap();
        rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::empty()).unwrap();
        model.extend([b'a'; 5000]);
        CALLS[0].1(file, model)
    }),
];

#[test]
#[ignore = "system tier: needs a mount"]
fn the_first_call_after_a_remote_change_has_the_new_size() {
    let (a, b, _cluster) = two_mounts();
    let mut wrong = Vec::new();
    for (change, make) in CHANGES {
        for ((call, check), cached) in CALLS.into_iter().flat_map(|call| [(call, false), (call, true)]) {
            let name = format!("{call} after {change}, cached: {cached}");
            let path = a.path.join(&name);
            let mut model = b"aaaa".to_vec();
            fs::write(&path, &model).unwrap();
            let here = open(&path);
            let there = open(&b.path.join(&name));
            assert!(!cached || CALLS[0].1(&there, &mut model));
            let_unleased_cache_expire();
            make(&path, &here, &mut model, 3);
            here.sync_all().unwrap();
            if !check(&there, &mut model) || fs::read(&path).unwrap() != model {
                wrong.push(name);
            }
        }
    }
    assert_eq!(wrong, Vec::<String>::new());
}

/// A read that ends below the old size is not preceded by a GETATTR, and the kernel splits it into concurrent requests.
#[test]
#[ignore = "system tier: needs a mount"]
fn a_long_read_after_a_remote_truncate_ends_at_the_new_size() {
    let (a, b, _cluster) = two_mounts();
    for n in 0..20 {
        let here = open(&a.path.join(n.to_string()));
        let mut bytes = vec![0; 900_000];
        here.write_all_at(&vec![1; 1 << 20], 0).and_then(|()| here.sync_all()).unwrap();
        let there = open(&b.path.join(n.to_string()));
        here.set_len(10_000 + n).unwrap();
        assert_eq!(there.read_at(&mut bytes, 0).unwrap() as u64, 10_000 + n);
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn descriptors_on_two_mounts_follow_one_model() {
    let (a, b, _cluster) = two_mounts();
    let seed = number("WEFT_SEED", 1);
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut model = Vec::new();
    fs::create_dir(a.path.join("dir")).unwrap();
    let paths = [&a, &b].map(|mount| mount.path.join("dir/file"));
    let files = [0, 1].map(|side| open(&paths[side]));
    let mut history = Vec::new();
    for _ in 0..number("WEFT_ROUNDS", 300) {
        let side = rng.random_range(0..2);
        if history.last().is_some_and(|(last, _)| *last != side) {
            let_unleased_cache_expire();
        }
        if rng.random_bool(0.4) {
            let (change, make) = CHANGES[rng.random_range(0..CHANGES.len())];
            make(&paths[side], &files[side], &mut model, rng.random_range(1..9000));
            files[side].sync_all().unwrap();
            history.push((side, change));
        } else {
            let (call, check) = CALLS[rng.random_range(0..CALLS.len())];
            history.push((side, call));
            assert!(check(&files[side], &mut model), "seed {seed}: {:?}", &history[history.len().saturating_sub(8)..]);
        }
    }
}

#[test]
#[ignore = "long tier: slow, and needs a mount"]
fn vectored_appends_of_two_mounts_are_not_torn() {
    let (a, b, _cluster) = two_mounts();
    for (parts, len, records) in [(600, 50, 400), (200, 5000, 8)] {
        let name = format!("log-{parts}");
        File::create(a.path.join(&name)).unwrap();
        std::thread::scope(|scope| {
            for (mount, tag) in [(&a, b'a'), (&b, b'b')] {
                let mut file = appender(&mount.path.join(&name));
                let part = vec![tag; len];
                scope.spawn(move || {
                    for _ in 0..records {
                        assert_eq!(file.write_vectored(&vec![IoSlice::new(&part); parts]).unwrap(), parts * len);
                    }
                });
            }
        });
        let log = fs::read(a.path.join(&name)).unwrap();
        let torn = log.chunks(parts * len).filter(|record| record.iter().any(|byte| *byte != record[0])).count();
        assert_eq!((log.len(), torn), (2 * records * parts * len, 0), "{parts} parts");
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_large_direct_append_keeps_its_order() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    let path = mount.path.join("log");
    let record: Vec<u8> = (0..4u8).flat_map(|mib| std::iter::repeat_n(mib, 1 << 20)).collect();
    let mut file =
        OpenOptions::new().read(true).append(true).create(true).custom_flags(libc::O_DIRECT).open(&path).unwrap();
    for _ in 0..12 {
        file.write_all(&record).unwrap();
    }
    drop(file);
    assert!(fs::read(&path).unwrap().chunks(record.len()).all(|found| found == record));
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_reader_follows_a_writer_that_never_pauses_or_closes() {
    let (a, b, _cluster) = two_mounts();
    let mut writer = appender(&a.path.join("log"));
    let stop = AtomicBool::new(false);
    let mut reader = File::open(b.path.join("log")).unwrap();
    let start = Instant::now();
    let mut text = String::new();
    let mut lags = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) && start.elapsed() < weft_tests::PATIENCE {
                writer.write_all(format!("{}\n", start.elapsed().as_millis()).as_bytes()).unwrap();
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        wait_for("new lines, three times", || {
            text.clear();
            reader.read_to_string(&mut text).unwrap();
            lags.extend(
                text.lines().next().map(|written| start.elapsed().as_millis() - written.parse::<u128>().unwrap()),
            );
            lags.len() == 3
        });
        stop.store(true, Ordering::Relaxed);
    });
    // `tail -F` adds up to a second of its own. The client's unit tests check the bound on a simulated clock.
    assert!(!OPTIMISED || lags.iter().all(|lag| *lag < 1000), "{lags:?} ms");
    weft_tests::say(&format!("lags: {lags:?} ms"));
}

#[test]
#[ignore = "system tier: needs a mount"]
fn ctime_stays_as_fstat_showed_it() {
    let (a, b, cluster) = two_mounts();
    let times = |found: fs::Metadata| ((found.ctime(), found.ctime_nsec()), (found.mtime(), found.mtime_nsec()));
    let mut shown = Vec::new();
    for n in 0..20 {
        fs::create_dir(a.path.join(n.to_string())).unwrap();
        let name = PathBuf::from(format!("{n}/file"));
        let mut file = File::create(a.path.join(&name)).unwrap();
        file.write_all(b"x").unwrap();
        shown.push((name, times(file.metadata().unwrap())));
    }
    cluster.weft(&["sync", a.path.to_str().unwrap()]);
    for (name, (ctime, mtime)) in shown {
        assert!(ctime >= mtime);
        for mount in [&b, &a] {
            assert_eq!(times(fs::metadata(mount.path.join(&name)).unwrap()), (ctime, mtime), "{name:?}");
        }
    }
}

#[test]
#[ignore = "long tier: makes thousands of files"]
fn a_large_directory_is_changed_in_batches() {
    let (a, b, cluster) = two_mounts();
    let files = number("WEFT_FILES", 5000);
    fs::create_dir(a.path.join("dir")).unwrap();
    (0..files).for_each(|n| drop(File::create(a.path.join(format!("dir/{n}"))).unwrap()));
    cluster.weft(&["sync", a.path.to_str().unwrap()]);
    let before = cluster.requests("Meta/Apply");
    let dir = b.path.join("dir");
    for n in 0..500 {
        File::create(dir.join(format!("new{n}"))).unwrap();
        fs::rename(dir.join(n.to_string()), dir.join(format!("moved{n}"))).unwrap();
    }
    run("rm", &["-rf", dir.to_str().unwrap()]);
    let requests = cluster.requests("Meta/Apply") - before;
    assert!(requests < 600 + files / 50, "{requests} requests for {files} files");
    assert!(!a.path.join("dir").exists());
}

const WAL: &str = "
import sqlite3, sys
def connect(mount):
    base = sqlite3.connect(mount + '/wal.db', isolation_level=None)
    base.execute('PRAGMA journal_mode=WAL')
    return base
count = lambda base: base.execute('SELECT count(*) FROM t').fetchone()[0]
first, second = connect(sys.argv[1]), connect(sys.argv[1])
first.execute('CREATE TABLE t (n)')
second.execute('INSERT INTO t VALUES (1)')
try:
    connect(sys.argv[2]).execute('INSERT INTO t VALUES (0)')
    sys.exit('the second mount was let in')
except sqlite3.OperationalError:
    pass
first.execute('INSERT INTO t VALUES (2)')
assert count(second) == 2
first.close()
second.close()
later = connect(sys.argv[2])
later.execute('INSERT INTO t VALUES (3)')
assert count(later) == 3 and later.execute('PRAGMA integrity_check').fetchone() == ('ok',)
";

#[test]
#[ignore = "system tier: needs a mount"]
fn sqlite_in_wal_mode_works_on_one_mount_at_a_time() {
    let (a, b, cluster) = two_mounts();
    run("python3", &["-c", WAL, a.path.to_str().unwrap(), b.path.to_str().unwrap()]);
    assert!(cluster.mount_log().contains("WAL mode"), "{}", cluster.mount_log());

    // A file that stays is free for another mount after its last close.
    let lock = |mount: &Mount| {
        let file = open(&mount.path.join("kept-shm"));
        rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::NonBlockingLockShared).map(|()| file)
    };
    let held = lock(&a).unwrap();
    assert_eq!(lock(&b).map(|file| file.as_raw_fd()), Err(rustix::io::Errno::NOLCK));
    drop(held);
    wait_for("the other mount to be let in", || lock(&b).is_ok());
}
