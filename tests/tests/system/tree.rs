//! Files written through a mount read back unchanged after all nodes are restarted or killed.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use weft_tests::{Cluster, OPTIMISED, make_tree, run, unshare_fd_table, wait_for};

const FILES: usize = if OPTIMISED { 3000 } else { 300 };

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Contents by `diff -r`; modes, owners, times, links and sizes by what `find` prints.
fn assert_equal_trees(expected: &Path, found: &Path) {
    run("diff", &["-r", "--no-dereference", text(expected), text(found)]);
    let listing = |root: &Path| {
        let format = "%P %y %m %U %G %n %s %T@ %l\\n";
        let all = run("find", &[text(root), "-mindepth", "1", "-not", "-type", "d", "-printf", format]);
        let mut lines: Vec<String> = all.lines().map(str::to_string).collect();
        lines.sort();
        lines
    };
    let expected = listing(expected);
    let found = listing(found);
    for (a, b) in expected.iter().zip(&found) {
        assert_eq!(a, b);
    }
    assert_eq!(expected.len(), found.len());
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_tree_survives_a_restart_of_all_nodes() {
    let mut cluster = Cluster::start(3);
    let source = cluster.directory().join("source");
    make_tree(&source, FILES, 1).expect("make the tree");
    let mut mount = cluster.mount();
    let target = mount.path.join("tree");
    run("cp", &["-a", text(&source), text(&target)]);
    assert_equal_trees(&source, &target);
    mount.unmount();
    for node in &mut cluster.nodes {
        node.stop();
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_healthy();
    let mut mount = cluster.mount();
    assert_equal_trees(&source, &mount.path.join("tree"));
    run("rm", &["-rf", text(&mount.path.join("tree"))]);
    assert_eq!(fs::read_dir(&mount.path).expect("list").count(), 0);
    mount.unmount();
}

/// A file's name and acknowledged contents.
type Promise = (String, Vec<u8>);

/// Writers record the files that they closed or fsynced. All must survive `kill -9` of every node at once.
#[test]
#[ignore = "system tier: needs a mount"]
fn closed_and_fsynced_files_survive_kill_9_of_all_nodes() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let promised: Arc<Mutex<Vec<Promise>>> = Arc::default();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let root = mount.path.clone();
            let promised = promised.clone();
            let stop = stop.clone();
            std::thread::spawn(move || {
                unshare_fd_table();
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let name = format!("w{writer}-{n}");
                    let bytes = vec![(writer * 31 + n) as u8; 100 + (n * 7919) % 30_000];
                    let done = (|| {
                        let mut file = File::create(root.join(&name))?;
                        file.write_all(&bytes)?;
                        if n % 2 == 0 {
                            file.sync_all()?;
                            return Ok(());
                        }
                        close(file)
                    })();
                    match done {
                        Ok(()) => promised.lock().expect("promises").push((name, bytes)),
                        // The nodes are down, and this file was never acknowledged.
                        Err(_) => return,
                    }
                }
            })
        })
        .collect();
    wait_for("a hundred files to be written", || promised.lock().expect("promises").len() >= 100);
    for node in &mut cluster.nodes {
        node.kill();
    }
    stop.store(true, Ordering::Relaxed);
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_healthy();
    for writer in writers {
        writer.join().expect("a writer");
    }
    mount.unmount();
    let mut mount = cluster.mount();
    let promised = promised.lock().expect("promises");
    for (name, bytes) in promised.iter() {
        let found = fs::read(mount.path.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(&found == bytes, "{name} differs: {} bytes, {} expected", found.len(), bytes.len());
    }
    mount.unmount();
}

/// Dropping a `File` would swallow the error that close reports.
fn close(file: File) -> std::io::Result<()> {
    use std::os::fd::IntoRawFd;
    // SAFETY: the descriptor is ours alone and not used again.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
