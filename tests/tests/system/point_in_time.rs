//! Takes five snapshots per second of a volume with many files while two mounts write to it. Each snapshot must be
//! readable, and point-in-time across both mounts.
//!
//! The system tier uses few files and seconds. For the full length: `WEFT_FILES=200000 WEFT_SECONDS=60 cargo test
//! --release -p weft-tests --test system point_in_time -- --include-ignored --nocapture`.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use weft_tests::{Cluster, PATIENCE, number, say};

use crate::snapshots::StopOnDrop;

/// Interval between snapshots, unless taking and checking one takes longer.
const EVERY: Duration = Duration::from_millis(200);
/// Files per directory.
const FILES_PER_DIR: u64 = 1000;
const WRITERS: u64 = 2;

/// One writer's paths below the root of a mount or a snapshot.
struct WriterPaths<'a> {
    root: &'a Path,
    writer: u64,
    /// Number of files in the volume, for all writers together.
    files: u64,
}

impl WriterPaths<'_> {
    /// The directory that it writes first, through one mount; `last` is the one written through the other.
    fn first(&self) -> PathBuf {
        self.root.join(format!("first{}", self.writer))
    }

    fn last(&self) -> PathBuf {
        self.root.join(format!("last{}", self.writer))
    }

    /// The file of the large set that a round writes.
    fn one_of_many(&self, round: u64) -> PathBuf {
        let nth = (round * WRITERS + self.writer) % self.files;
        self.root.join(format!("many/{}/{nth}", nth / FILES_PER_DIR))
    }
}

/// Overwrites a file's number in place.
fn put(path: &Path, n: u64) {
    let file = File::options().create(true).truncate(false).write(true).open(path);
    let done = file.and_then(|mut file| file.write_all(format!("{n:020}").as_bytes()));
    done.unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
}

fn get(path: &Path) -> u64 {
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
    text.parse().unwrap_or_else(|_| panic!("{}: {text:?} is not a number", path.display()))
}

/// Each round writes its number to a file, a file name and one of the large set through one mount, then to a file
/// through the other.
fn write(here: &WriterPaths<'_>, there: &WriterPaths<'_>, stop: &AtomicBool) {
    let at = |round: u64| here.first().join(format!("at-{round}"));
    for round in 1.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        put(&here.first().join("number"), round);
        fs::rename(at(round - 1), at(round)).expect("rename");
        put(&here.one_of_many(round), round);
        put(&there.last().join("number"), round);
    }
}

/// Checks that a snapshot has a prefix of a writer's operations. Returns its last finished round.
fn check_snapshot(places: &WriterPaths<'_>) -> u64 {
    let root = places.root.display();
    let writer = places.writer;
    let begun = get(&places.first().join("number"));
    let done = get(&places.last().join("number"));
    let names = fs::read_dir(places.first()).unwrap_or_else(|error| panic!("list in {root}: {error}"));
    let names = names.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8"));
    let renamed: Vec<u64> =
        names.filter_map(|name| name.strip_prefix("at-").map(|n| n.parse().expect("a number"))).collect();
    assert_eq!(renamed.len(), 1, "{root}: writer {writer}: a renamed file has one name: {renamed:?}");
    let in_order = done <= renamed[0] && renamed[0] <= begun && begun <= done + 1;
    assert!(in_order, "{root}: writer {writer}: began round {begun}, renamed in {renamed:?}, finished {done}");
    if done > 0 {
        assert_eq!(get(&places.one_of_many(done)), done, "{root}: writer {writer}: one of the many files");
    }
    done
}

#[test]
#[ignore = "system tier: needs a mount"]
fn frequent_snapshots_of_many_files_are_point_in_time() {
    // At least two per writer, so that the next round does not overwrite the last finished round's file.
    let files = number("WEFT_FILES", 400).next_multiple_of(WRITERS).max(2 * WRITERS);
    let length = Duration::from_secs(number("WEFT_SECONDS", 2));
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let began = Instant::now();
    for nth in 0..files {
        let directory = a.path.join(format!("many/{}", nth / FILES_PER_DIR));
        if nth % FILES_PER_DIR == 0 {
            fs::create_dir_all(&directory).expect("create a directory");
        }
        put(&directory.join(nth.to_string()), 0);
    }
    say(&format!("{files} files created in {:.1?}", began.elapsed()));
    // Each writer starts on a different mount, which creates the directory and may lease it.
    let sides = [(&a.path, &b.path), (&b.path, &a.path)].into_iter().zip(0..WRITERS);
    let sides = sides.map(|((here, there), writer)| [here, there].map(|root| WriterPaths { root, writer, files }));
    let sides: Vec<[WriterPaths<'_>; 2]> = sides.collect();
    for [here, there] in &sides {
        for directory in [here.first(), there.last()] {
            fs::create_dir(&directory).expect("create a directory");
            put(&directory.join("number"), 0);
        }
        put(&here.first().join("at-0"), 0);
    }

    let look_at = |nth: usize| -> Vec<u64> {
        let root = [&a.path, &b.path][nth % 2].join(format!(".snapshot/s{nth}"));
        (0..WRITERS).map(|writer| check_snapshot(&WriterPaths { root: &root, writer, files })).collect()
    };
    let stop = &AtomicBool::new(false);
    let mut seen = Vec::new();
    let mut longest = Duration::ZERO;
    std::thread::scope(|scope| {
        let _stops = StopOnDrop(stop);
        for [here, there] in &sides {
            scope.spawn(move || write(here, there, stop));
        }
        let began = Instant::now();
        let advanced = |seen: &[Vec<u64>]| seen.last().is_some_and(|last| seen[0].iter().zip(last).all(|(a, b)| a < b));
        while began.elapsed() < length || !advanced(&seen) {
            assert!(began.elapsed() < length + PATIENCE, "the writers make no progress: {seen:?}");
            let asked = Instant::now();
            cluster.weft(&["snapshot", "create", &format!("root@s{}", seen.len())]);
            longest = longest.max(asked.elapsed());
            seen.push(look_at(seen.len()));
            std::thread::sleep(EVERY.saturating_sub(asked.elapsed()));
        }
    });
    say(&format!("{} snapshots, each taken within {longest:.1?}", seen.len()));
    // Later writes have not changed the snapshots.
    for nth in (0..seen.len()).step_by(seen.len().div_ceil(10)) {
        assert_eq!(look_at(nth), seen[nth], "snapshot {nth}");
    }
    a.unmount();
    b.unmount();
    cluster.weft(&["fsck", "--deep"]);
}
