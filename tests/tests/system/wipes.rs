//! Wipes each node in turn, waiting for repair in between. No original copy remains, yet all data must be intact.

use weft_tests::{Fabric, OPTIMISED, make_tree, run, say};

#[test]
fn a_tree_outlives_the_folders_of_all_nodes() {
    let mut fabric = Fabric::start(3);
    let source = fabric.folder().join("source");
    std::fs::create_dir(&source).expect("create a directory");
    make_tree(&source, if OPTIMISED { 300 } else { 60 }, 5).expect("make a tree");
    let mut mount = fabric.mount();
    let (from, to) = (source.display().to_string(), mount.path.join("tree").display().to_string());
    run("cp", &["-a", &from, &to]);
    fabric.weft(&["sync", &mount.path.display().to_string()]);
    for node in 0..3 {
        fabric.wait_whole();
        say(&format!("wiping node {}", node + 1));
        fabric.wipe(node);
    }
    fabric.wait_whole();
    fabric.weft(&["fsck", "--deep"]);
    run("diff", &["-r", &from, &to]);
    // Again with empty caches.
    let mut fresh = fabric.mount();
    run("diff", &["-r", &from, &fresh.path.join("tree").display().to_string()]);
    fresh.unmount();
    mount.unmount();
}
