//! The life cycle of a clone on a real cluster: a training set is cloned, cleaned, diffed, promoted, reverted and
//! flattened, with a node failure along the way.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;

use serde_json::Value;
use weft_tests::{Cluster, run, wait_for};

/// Number of files: small ones, and one of several chunks.
const PHOTOS: usize = 200;
const LARGE: usize = 9 << 20;

fn photo(n: usize) -> Vec<u8> {
    let len = if n == 0 { LARGE } else { 3000 + n * 90 };
    (0..len).map(|at| (at * 31 + n) as u8).collect()
}

fn path(dir: &Path, n: usize) -> std::path::PathBuf {
    dir.join(format!("class{}/{n}.jpg", n % 4))
}

/// Every file below a directory.
fn content(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    for class in fs::read_dir(dir).unwrap_or_else(|error| panic!("list {}: {error}", dir.display())) {
        let class = class.expect("an entry").path();
        for file in fs::read_dir(&class).expect("list a class") {
            let file = file.expect("an entry").path();
            let name = file.strip_prefix(dir).expect("below it").display().to_string();
            found.insert(name, fs::read(&file).expect("read"));
        }
    }
    found
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON from weft")
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_volume_is_cloned_diffed_promoted_reverted_and_flattened() {
    let mut cluster = Cluster::start(3);
    let mut anna = cluster.mount();
    let mut colleague = cluster.mount();
    cluster.weft(&["volume", "create", "photos"]);
    let photos = anna.path.join("photos");
    for class in 0..4 {
        fs::create_dir(photos.join(format!("class{class}"))).expect("make a class");
    }
    (0..PHOTOS).for_each(|n| fs::write(path(&photos, n), photo(n)).expect("write"));
    run("sync", &["-f", photos.to_str().expect("a UTF-8 path")]);
    cluster.weft(&["snapshot", "create", "photos@v1"]);
    cluster.weft(&["volume", "clone", "photos@v1", "clean"]);
    let first = content(&photos);
    let clean = colleague.path.join("clean");
    assert!(content(&clean) == first, "a new clone equals its origin");

    // One mount cleans the clone while the other adds to the origin, with a node down.
    cluster.nodes[1].kill();
    for n in (0..PHOTOS).step_by(5) {
        fs::remove_file(path(&clean, n)).expect("remove");
    }
    fs::write(path(&clean, 1), b"smaller").expect("write");
    fs::write(path(&photos, PHOTOS), photo(PHOTOS)).expect("write");
    cluster.nodes[1].start();
    cluster.wait_healthy();
    assert!(content(&photos).len() == PHOTOS + 1 && path(&photos, 0).exists(), "nothing is missing in the origin");
    let cleaned = content(&clean);
    let found = json(&cluster.weft(&["snapshot", "diff", "clean@v1", "--json"]));
    let count = |change: &str| found.as_array().expect("a list").iter().filter(|one| one["change"] == change).count();
    assert_eq!((count("removed"), count("changed"), count("added")), (PHOTOS / 5, 1, 0), "{found}");
    let used = &json(&cluster.weft(&["volume", "info", "clean", "--json"]))["used"]["clone"];
    assert_eq!((&used["of"], &used["own_bytes"]), (&"photos@v1".into(), &7.into()));

    // Neither the origin nor its snapshot can be deleted while the clone depends on them.
    for args in [&["snapshot", "delete", "photos@v1"][..], &["volume", "delete", "photos", "--yes"]] {
        let refused = cluster.try_weft(args);
        assert_eq!(refused.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&refused.stderr).contains("volume clean is a clone"), "{refused:?}");
    }

    // Promotion takes effect at once on all mounts, and open files keep reading the old volume.
    let mut training = fs::File::open(path(&photos, 0)).expect("open");
    let mut begun = vec![0; 1 << 20];
    training.read_exact(&mut begun).expect("read");
    let mut pod = cluster.mount_with(None, &["--volume", "photos"]);
    assert!(path(&pod.path, 0).exists());
    cluster.weft(&["volume", "promote", "clean"]);
    assert!(content(&pod.path) == cleaned, "a mount of the volume itself follows too");
    pod.unmount();
    for mount in [&anna.path, &colleague.path] {
        assert!(content(&mount.join("photos")) == cleaned);
        assert_eq!(content(&mount.join("clean")).len(), PHOTOS + 1);
    }
    training.read_to_end(&mut begun).expect("continue reading");
    assert!(begun == photo(0), "an open file keeps reading the old volume");
    drop(training);
    cluster.weft(&["volume", "promote", "clean", "--as", "photos"]);
    assert!(path(&photos, 0).exists(), "the original is visible again");

    // Promote for good: flatten the clone and delete its origin.
    cluster.weft(&["volume", "promote", "clean"]);
    cluster.weft(&["volume", "flatten", "photos"]);
    cluster.weft(&["volume", "delete", "clean", "--yes", "--now"]);
    wait_for("the origin to be gone", || {
        let volumes = json(&cluster.weft(&["volume", "list", "--json"]));
        !volumes.as_array().expect("a list").iter().any(|volume| volume["name"] == "clean")
    });
    assert!(content(&photos) == cleaned, "the flattened clone is complete");
    anna.unmount();
    colleague.unmount();
    let found = cluster.try_weft(&["fsck", "--deep"]);
    assert_eq!(found.status.code(), Some(0), "{}", String::from_utf8_lossy(&found.stdout));
}
