//! Data is ordered before renames and links: killing a mount, or all nodes with it, never leaves a name pointing to a
//! torn file.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use weft_tests::{Cluster, NodeProcess, is_mount, run, signal, wait_for};

use crate::posix::text;

#[derive(Clone, Copy, Debug)]
enum Way {
    Rename,
    /// `RENAME_EXCHANGE` of the new file with the old one.
    Exchange,
    /// The same, with the arguments swapped.
    ExchangeBack,
    /// A hard link to the new file, under a name that did not exist.
    Link,
}

fn exchange(a: &Path, b: &Path) {
    let (a, b) = [a, b].map(|path| CString::new(path.as_os_str().as_bytes()).expect("a UTF-8 path")).into();
    // SAFETY: both are NUL-terminated strings that outlive the call.
    let done =
        unsafe { libc::renameat2(libc::AT_FDCWD, a.as_ptr(), libc::AT_FDCWD, b.as_ptr(), libc::RENAME_EXCHANGE) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
}

#[test]
#[ignore = "system tier: needs a mount"]
fn killing_the_mount_leaves_no_torn_file() {
    check_no_torn_files(false);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn killing_the_mount_and_all_nodes_leaves_no_torn_file() {
    check_no_torn_files(true);
}

fn check_no_torn_files(nodes_too: bool) {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    // In a leased directory the mount acknowledges changes before sending them.
    fs::create_dir(mount.path.join("own")).expect("a directory");
    let ways = [Way::Rename, Way::Exchange, Way::ExchangeBack, Way::Link];
    let places: Vec<(&str, Way, usize)> = ["", "own"]
        .into_iter()
        .flat_map(|directory| ways.into_iter().flat_map(move |way| [(directory, way, 1000), (directory, way, 300_000)]))
        .collect();
    let names = |root: &Path, (directory, way, len): (&str, Way, usize)| -> [PathBuf; 2] {
        let name = root.join(directory).join(format!("{way:?}{len}"));
        [name.clone(), name.with_extension("new")]
    };
    for place in places.iter().filter(|place| !matches!(place.1, Way::Link)) {
        fs::write(&names(&mount.path, *place)[0], vec![b'o'; place.2]).expect("the old content");
    }
    cluster.weft(&["sync", text(&mount.path)]);
    // The new files stay open, so that only the rename or link flushes their data.
    let open: Vec<File> = places
        .iter()
        .map(|place| {
            let [name, new] = names(&mount.path, *place);
            let mut file = File::create(&new).expect("a new file");
            file.write_all(&vec![b'n'; place.2]).expect("the new content");
            match place.1 {
                Way::Rename => fs::rename(&new, &name).expect("rename"),
                Way::Exchange => exchange(&new, &name),
                Way::ExchangeBack => exchange(&name, &new),
                Way::Link => fs::hard_link(&new, &name).expect("link"),
            }
            file
        })
        .collect();
    signal(mount.child().expect("a process").id(), libc::SIGKILL);
    if nodes_too {
        cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    }
    mount.forget();
    drop(open);
    run("umount", &["-l", text(&mount.path)]);
    wait_for("the end of the mount", || !is_mount(&mount.path));
    if nodes_too {
        cluster.nodes.iter_mut().for_each(NodeProcess::start);
        cluster.wait_healthy();
    }

    let mut mount = cluster.mount();
    for place in places {
        let [name, new] = names(&mount.path, place);
        if matches!(place.1, Way::Link) && place.0 == "own" && !name.try_exists().expect("look for the name") {
            // The link was still in the write-back batch, and was lost with the mount.
            continue;
        }
        let found = fs::read(&name).expect("a file under the name");
        let old_whole = found == vec![b'o'; place.2];
        let new_whole = found == vec![b'n'; place.2];
        assert!(new_whole || old_whole && place.0 == "own", "{place:?}: {} bytes, torn or old", found.len());
        if new_whole && matches!(place.1, Way::Exchange | Way::ExchangeBack) {
            assert!(fs::read(&new).expect("the other file") == vec![b'o'; place.2], "{place:?}: the old content");
        }
    }
    mount.unmount();
}
