//! Mirrors over slow, lossy, high-latency links, with either side killed or out of space. Checks how much is sent, and
//! that only complete snapshots are visible. `docs/internals/testing.md` has the full sizes.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_tests::{Ballast, Cluster, LinkProfile, Relay, number, run, say, unshare_fd_table, wait_for};

use crate::mirrors::{WAN_LINK, caught_up, noise, status, trust};

const MIB: u64 = 1 << 20;
/// 200 Mbit/s, a 50 ms round trip, and 1% loss.
const LOSSY_WAN: LinkProfile = LinkProfile {
    delay: Duration::from_millis(25),
    jitter: Duration::from_millis(5),
    lost: 10,
    corrupted: 0,
    duplicated: 0,
    bytes_per_s: 25_000_000,
    cut: false,
};
/// Files per directory.
const FILES_PER_DIR: u64 = 500;

/// Two sites, the second reaching the first through a relay, and a volume at the first.
fn apart(profile: LinkProfile, disk: Option<u64>, more: &str) -> (Cluster, Cluster, Relay) {
    let north = Cluster::start(1);
    let south = north.start_beside_on(disk, more);
    let relay = Relay::start(&north.nodes[0].addr, profile);
    trust(&south, &north, "north", &relay.addr);
    trust(&north, &south, "south", &south.nodes[0].addr);
    north.weft(&["volume", "create", "data"]);
    (north, south, relay)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Compares with rsync: checksums, times, modes, owners, hard links, ACLs and xattrs.
fn same_to_rsync(one: &Path, other: &Path) {
    let from = format!("{}/", text(one));
    let to = format!("{}/", text(other));
    // A mount may serve cached state for a second.
    wait_for("rsync to find no differences", || {
        run("rsync", &["-aHAXn", "--checksum", "--delete", "--itemize-changes", &from, &to]).is_empty()
    });
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_mirror_fills_a_wan_link_and_sends_chunks_once() {
    let files = number("WEFT_FILES", 200);
    let mib = number("WEFT_MIB", 24);
    let is_full = mib >= 1024;
    let (mut north, south, relay) = apart(LOSSY_WAN, None, "");
    let there = north.mount();
    let len = (mib * MIB / files).max(5000);
    for n in 0..files {
        let directory = there.path.join(format!("data/d{}", n / FILES_PER_DIR));
        if n % FILES_PER_DIR == 0 {
            fs::create_dir(&directory).expect("create a directory");
        }
        noise(directory.join(n.to_string()), n, len);
    }
    let all = files * len;
    let since = Instant::now();
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "first", "--continuous", "--wait"]);
    let took = since.elapsed().as_secs_f64();
    let share = all as f64 / took / LOSSY_WAN.bytes_per_s as f64;
    say(&format!("{} MiB in {files} files took {took:.1} s: {:.0} % of the link", all / MIB, share * 100.0));
    assert!(!is_full || share >= 0.6, "{share} of the link was used");

    // Repeat over a link that drops every few seconds. Delete the first mirror, or its chunks would not be sent again.
    south.weft(&["mirror", "delete", "first"]);
    let given = || north.metric(0, "weft_mirror_given_bytes_total").expect("a number");
    let before = given();
    let (goes, gone) = if is_full { (5000, 1000) } else { (500, 200) };
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "second", "--continuous"]);
    let mut cuts = 0;
    let mut whole = false;
    while !whole {
        std::thread::sleep(Duration::from_millis(goes));
        relay.set(LinkProfile { cut: true, ..LOSSY_WAN });
        std::thread::sleep(Duration::from_millis(gone));
        relay.set(LOSSY_WAN);
        cuts += 1;
        whole = status(&south, "second")["whole"] == true;
    }
    caught_up(&south, "second");
    let given = given() - before;
    say(&format!("the link was cut {cuts} times: {given} bytes of chunks were sent for {all}"));
    assert!(given > all / 2 && given <= all + all * 3 / 100, "{given} bytes of chunks were sent for {all}");
    south.weft(&["mirror", "verify", "second"]);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn small_changes_send_small_deltas() {
    let files = number("WEFT_FILES", 1000);
    let mib = number("WEFT_MIB", 16);
    let (mut north, south, _relay) = apart(LOSSY_WAN, None, "");
    let mount = north.mount();
    let root = mount.path.join("data");
    let path = |n: u64| root.join(format!("d{}/{n}", n / FILES_PER_DIR));
    for n in 0..files {
        if n % FILES_PER_DIR == 0 {
            fs::create_dir(root.join(format!("d{}", n / FILES_PER_DIR))).expect("create a directory");
        }
        fs::write(path(n), format!("file {n} as it was at first\n").repeat(20)).expect("write");
    }
    noise(root.join("d0/large"), 1, mib * MIB);
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "copy", "--continuous", "--wait"]);

    // Measures one change: deltas sent, file bytes sent, and time.
    let takes = |what: &str, change: &dyn Fn()| {
        south.weft(&["mirror", "pause", "copy"]);
        let before = status(&south, "copy")["history"].as_array().expect("a list").last().cloned();
        change();
        let since = Instant::now();
        south.weft(&["mirror", "resume", "copy"]);
        let after = caught_up(&south, "copy");
        let took = since.elapsed();
        let done =
            after["history"].as_array().expect("a list").iter().rev().take_while(|done| Some(*done) != before.as_ref());
        let count = |of: &serde_json::Value, name: &str| of[name].as_u64().expect("a number");
        let (deltas, sent) = done
            .fold((0, 0), |(deltas, sent), done| (deltas + count(done, "changes"), sent + count(done, "sent_bytes")));
        say(&format!("{what}: {deltas} deltas, {sent} bytes of files, {took:?}"));
        (deltas, sent)
    };
    let changed = files / 100;
    let (deltas, _) = takes(&format!("{changed} of {files} files changed"), &|| {
        (0..files).step_by(100).for_each(|n| fs::write(path(n), b"another content").expect("write"));
    });
    assert!(deltas >= changed && deltas <= 8 * changed + 50, "{deltas} deltas for {changed} files");
    let (deltas, sent) = takes("a directory was renamed", &|| {
        fs::rename(root.join("d0"), root.join("renamed")).expect("rename");
    });
    assert!(deltas < 50 && sent == 0, "{deltas} deltas and {sent} bytes for a rename");
    south.weft(&["mirror", "verify", "copy"]);
}

/// Number of files that each round rewrites, in order and by atomic rename.
const REWRITTEN_FILES: usize = 8;

fn write_turn(root: &Path, turn: u64) -> io::Result<()> {
    for n in 0..REWRITTEN_FILES {
        let fresh = root.join("fresh");
        let mut file = fs::File::create(&fresh)?;
        // Some are stored inline, some in chunks.
        file.write_all(&turn.to_be_bytes().repeat(100 << n))?;
        file.sync_all()?;
        fs::rename(fresh, root.join(n.to_string()))?;
    }
    Ok(())
}

/// Creates every kind of file and attribute.
fn write_kinds(root: &Path) {
    let file = root.join("file");
    fs::create_dir(root).expect("create a directory");
    fs::write(&file, b"somebody's, under two names").expect("write");
    chown(&file, Some(1000), Some(100)).expect("change the owner");
    fs::hard_link(&file, root.join("twin")).expect("link");
    symlink("file", root.join("link")).expect("make a symbolic link");
    run("setfattr", &["-n", "user.origin", "-v", "a test", text(&file)]);
    run("setfacl", &["-m", "u:daemon:r-x,g:nogroup:r--", text(&file)]);
    run("setfacl", &["-d", "-m", "u:daemon:rwx", text(root)]);
    run("mkfifo", &[text(&root.join("pipe"))]);
    let sparse = fs::File::create(root.join("sparse")).expect("create");
    sparse.write_all_at(b"behind a hole", 8 * MIB).expect("write");
}

/// The round that wrote each file. Fails if the snapshot is deleted meanwhile.
fn turns(snapshot: &Path) -> io::Result<Vec<u64>> {
    let turn = |n: usize| -> io::Result<u64> {
        let bytes = fs::read(snapshot.join(n.to_string()))?;
        let first = bytes.first_chunk::<8>().copied().unwrap_or_default();
        assert!(bytes == first.repeat(100 << n), "file {n} of {} is torn", snapshot.display());
        Ok(u64::from_be_bytes(first))
    };
    (0..REWRITTEN_FILES).map(turn).collect()
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_mirror_stays_consistent_when_either_side_is_killed() {
    let rounds = number("WEFT_ROUNDS", 4);
    let mut rng = SmallRng::seed_from_u64(number("WEFT_SEED", 9));
    let (mut north, mut south, _relay) = apart(WAN_LINK, None, "");
    let there = north.mount();
    let here = south.mount();
    let source = there.path.join("data");
    let mirror = here.path.join("copy");
    write_kinds(&source.join("kinds"));
    write_turn(&source, 1).expect("write");
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "copy", "--continuous", "--wait"]);
    let over = Arc::new(AtomicBool::new(false));
    let writer = {
        let over = over.clone();
        let source = source.clone();
        std::thread::spawn(move || {
            unshare_fd_table();
            for turn in 2.. {
                if over.load(Ordering::Relaxed) {
                    return turn - 1;
                }
                write_turn(&source, turn).unwrap_or_else(|error| panic!("write turn {turn}: {error}"));
            }
            0
        })
    };
    // A snapshot is point-in-time and the files are written in order, so no file is newer than its predecessor and none
    // lags by two rounds.
    let mut last = 0;
    let mut look = || {
        let snapshots = fs::read_dir(mirror.join(".snapshot")).into_iter().flatten().flatten();
        let mut seen = 0;
        for snapshot in snapshots.map(|entry| entry.path()) {
            // An obsolete snapshot may be deleted while it is read.
            let Ok(turns) = turns(&snapshot) else { continue };
            let in_order = turns.windows(2).all(|pair| pair[0] >= pair[1]);
            assert!(
                in_order && turns[0] - turns[REWRITTEN_FILES - 1] <= 1,
                "{} has turns {turns:?}",
                snapshot.display()
            );
            seen += 1;
        }
        // It may be replaced while it is read.
        let shown = fs::read(mirror.join("0")).ok().and_then(|bytes| bytes.first_chunk::<8>().copied());
        if let Some(turn) = shown.map(u64::from_be_bytes) {
            assert!(turn >= last, "turn {turn} is shown after {last}");
            last = turn;
        }
        seen
    };
    for round in 0..rounds {
        std::thread::sleep(Duration::from_millis(rng.random_range(100..2500)));
        let (whose, site) = if rng.random_bool(0.5) { ("source", &mut north) } else { ("mirror", &mut south) };
        site.nodes[0].kill();
        site.nodes[0].start();
        let seen = look();
        say(&format!("round {round}: the {whose} was killed; {seen} snapshots are consistent"));
    }
    over.store(true, Ordering::Relaxed);
    let written = writer.join().expect("the writer");
    caught_up(&south, "copy");
    wait_for("the last turn", || turns(&mirror).is_ok_and(|turns| turns == vec![written; REWRITTEN_FILES]));
    assert!(look() > 0, "no snapshot is readable");
    south.weft(&["mirror", "verify", "copy"]);
    same_to_rsync(&source, &mirror);
    // rsync does not distinguish holes from zeroes.
    let sparse = fs::metadata(mirror.join("kinds/sparse")).expect("a file with a hole");
    assert!(sparse.len() > 8 * MIB && sparse.blocks() * 512 < MIB, "{} blocks", sparse.blocks());
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_mirror_reports_a_full_disk_and_resumes() {
    let small = "[chunks]\nsegment_mib = 16\nreserve_mib = 400\n";
    let (mut north, south, _relay) = apart(WAN_LINK, Some(900), small);
    let mount = north.mount();
    let file = |n: u64| -> PathBuf { mount.path.join(format!("data/{n}")) };
    noise(file(0), 0, MIB);
    south.weft(&["mirror", "create", "--from", "north:data", "--to", "copy", "--continuous", "--wait"]);
    let ballast = Ballast::leave(&south.nodes[0].directory, 390);
    (1..4).for_each(|n| noise(file(n), n, 8 * MIB));
    let last_error = || status(&south, "copy")["trouble"].as_str().unwrap_or_default().to_string();
    wait_for("the full disk to be reported", || last_error().contains("no space left"));
    assert_eq!(status(&south, "copy")["state"], "running");
    drop(ballast);
    let status = caught_up(&south, "copy");
    assert!(status["trouble"].is_null(), "{status}");
    south.weft(&["mirror", "verify", "copy"]);
}
