//! `weft fsck` on a real cluster: it is clean even under load, and it finds corrupt chunks and names their files.

use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use weft_tests::{Cluster, OPTIMISED, say, unshare_fd_table};

/// In each file of a directory, flips a bit in the first occurrence of `needle` within 4 MiB. Returns the number of
/// flips.
pub(crate) fn flip(directory: &Path, needle: &[u8]) -> usize {
    let mut flipped = 0;
    for entry in fs::read_dir(directory).expect("list the segments") {
        let path = entry.expect("an entry").path();
        let file = fs::File::options().read(true).write(true).open(path).expect("open a segment");
        let mut bytes = Vec::new();
        (&file).take(8 << 20).read_to_end(&mut bytes).expect("read a segment");
        let Some(at) = bytes.windows(needle.len()).position(|bytes| bytes == needle) else { continue };
        let at = at + needle.len() / 2;
        file.write_all_at(&[bytes[at] ^ 1], at as u64).expect("write into a segment");
        flipped += 1;
    }
    flipped
}

#[test]
fn corruption_is_found_and_its_file_is_named() {
    // Otherwise the scrubber could repair the corruption before fsck finds it.
    let mut cluster = Cluster::start_on(&[None; 3], "[chunks]\nscrub_mib_s = 0\n");
    let content: Vec<u8> = (0..200_000u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
    let file = cluster.directory().join("content");
    fs::write(&file, &content).expect("write a file");
    let file = file.to_str().expect("a UTF-8 path").to_string();
    cluster.weft(&["mkdir", "-p", "/some/where"]);
    for name in ["one", "two"] {
        cluster.weft(&["put", &file, &format!("/some/where/{name}")]);
    }
    let found: serde_json::Value = serde_json::from_str(&cluster.weft(&["fsck", "--deep", "--json"])).expect("JSON");
    assert_eq!((&found["verdict"], &found["chunks"], &found["copies"]), (&"clean".into(), &2.into(), &6.into()));
    assert!(found["groups"].as_array().expect("groups").iter().all(|group| group["equal"] == true), "{found}");
    assert!(cluster.weft(&["fsck"]).ends_with("clean\n"));
    assert_eq!(cluster.try_weft(&["fsck", "nothing"]).status.code(), Some(1), "no such volume");

    // Corrupt it while it runs: after a restart it would fetch what it has lost.
    let segments = |node: usize| cluster.nodes[node].directory.join("data/chunks/segments");
    assert_eq!(flip(&segments(1), &content[100_000..100_064]), 1, "the first copy in the segment");
    let damaged = cluster.try_weft(&["fsck", "--deep", "--rate", "1000"]);
    let said = String::from_utf8_lossy(&damaged.stdout);
    assert_eq!(damaged.status.code(), Some(3), "{damaged:?}");
    let named = said.contains("in /some/where/one") || said.contains("in /some/where/two");
    assert!(named && said.contains("on node 2: corrupt") && said.contains("has an intact replica"), "{said}");
    assert!(!said.contains("NO INTACT REPLICA"), "{said}");

    // A chunk that is corrupt on all nodes cannot be repaired.
    let lost: Vec<u8> = content.iter().map(|byte| byte ^ 0x5a).collect();
    fs::write(&file, &lost).expect("write a file");
    cluster.weft(&["put", &file, "/some/where/lost"]);
    for node in 0..3 {
        assert_eq!(flip(&segments(node), &lost[100_000..100_064]), 1, "node {}", node + 1);
    }
    let damaged = cluster.try_weft(&["fsck", "--deep"]);
    let said = String::from_utf8_lossy(&damaged.stdout);
    assert_eq!(damaged.status.code(), Some(3), "{damaged:?}");
    assert!(said.contains("NO INTACT REPLICA on any serving node") && said.contains("in /some/where/lost"), "{said}");
    cluster.weft(&["rm", "/some/where/lost"]);

    // The copies on a node that is down cannot be checked.
    cluster.nodes[1].kill();
    let away = cluster.try_weft(&["fsck", "--timeout", "10"]);
    assert_eq!(away.status.code(), Some(4), "{away:?}");
}

/// Files created and removed during a check are not reported as damage, and the check blocks no writer.
#[test]
#[ignore = "system tier: needs a mount"]
fn fsck_is_clean_under_load() {
    const CHECKS: usize = 3;
    const FILES: u64 = if OPTIMISED { 500 } else { 100 };
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let done = AtomicBool::new(false);
    let written = AtomicU64::new(0);
    let work = |root: &Path| {
        unshare_fd_table();
        fs::create_dir(root).expect("create a directory");
        for n in 0u64.. {
            if done.load(Ordering::Relaxed) {
                return;
            }
            let path = root.join((n % 20).to_string());
            let content = vec![n as u8 | 1; 3000 + (n % 7) as usize * 20_000];
            fs::write(&path, &content).expect("write");
            assert!(fs::read(&path).expect("read") == content, "{} differs", path.display());
            if n % 3 == 0 {
                fs::remove_file(&path).expect("remove");
            }
            written.fetch_add(1, Ordering::Relaxed);
        }
    };
    let checks: Vec<Output> = std::thread::scope(|scope| {
        let workers = ["one", "two"].map(|name| (mount.path.join(name), &work));
        let workers = workers.map(|(root, work)| scope.spawn(move || work(&root)));
        let mut checks = Vec::new();
        while (checks.len() < CHECKS || written.load(Ordering::Relaxed) < FILES)
            && workers.iter().all(|worker| !worker.is_finished())
        {
            checks.push(cluster.try_weft(&["fsck", "--deep"]));
        }
        done.store(true, Ordering::Relaxed);
        checks
    });
    say(&format!("{} checks while {} files were written", checks.len(), written.into_inner()));
    for check in checks {
        // Exit code 4: a node was too busy to answer.
        assert!(matches!(check.status.code(), Some(0 | 4)), "{check:?}");
    }
    mount.unmount();
    cluster.weft(&["fsck", "--deep"]);
}
