//! Data is ordered before renames and links: killing a mount, or all nodes with it, never leaves a name pointing to a
//! torn file.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use weft_tests::{Fabric, NodeProcess, is_mount, run, signal, wait_for};

use crate::text;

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
fn a_killed_mount_leaves_no_name_over_torn_content() {
    names_are_over_whole_files(false);
}

#[test]
fn nor_do_all_nodes_killed_with_it() {
    names_are_over_whole_files(true);
}

fn names_are_over_whole_files(nodes_too: bool) {
    let mut fabric = Fabric::start(3);
    let mut mount = fabric.mount();
    // In a leased directory the mount acknowledges changes before sending them.
    fs::create_dir(mount.path.join("own")).expect("a directory");
    let ways = [Way::Rename, Way::Exchange, Way::ExchangeBack, Way::Link];
    let places: Vec<(&str, Way, usize)> = ["", "own"]
        .into_iter()
        .flat_map(|folder| ways.into_iter().flat_map(move |way| [(folder, way, 1000), (folder, way, 300_000)]))
        .collect();
    let names = |root: &Path, (folder, way, len): (&str, Way, usize)| -> [PathBuf; 2] {
        let name = root.join(folder).join(format!("{way:?}{len}"));
        [name.clone(), name.with_extension("new")]
    };
    for place in places.iter().filter(|place| !matches!(place.1, Way::Link)) {
        fs::write(&names(&mount.path, *place)[0], vec![b'o'; place.2]).expect("the old content");
    }
    fabric.weft(&["sync", text(&mount.path)]);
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
        fabric.nodes.iter_mut().for_each(NodeProcess::kill);
    }
    mount.forget();
    drop(open);
    run("umount", &["-l", text(&mount.path)]);
    wait_for("the end of the mount", || !is_mount(&mount.path));
    if nodes_too {
        fabric.nodes.iter_mut().for_each(NodeProcess::start);
        fabric.wait_whole();
    }

    let mut mount = fabric.mount();
    for place in places {
        let [name, new] = names(&mount.path, place);
        if matches!(place.1, Way::Link) && place.0 == "own" && !name.try_exists().expect("look for the name") {
            // The link was still in the write-back batch, and was lost with the mount.
            continue;
        }
        let found = fs::read(&name).expect("a file under the name");
        let (old_whole, new_whole) = (found == vec![b'o'; place.2], found == vec![b'n'; place.2]);
        assert!(new_whole || old_whole && place.0 == "own", "{place:?}: {} bytes, torn or old", found.len());
        if new_whole && matches!(place.1, Way::Exchange | Way::ExchangeBack) {
            assert!(fs::read(&new).expect("the other file") == vec![b'o'; place.2], "{place:?}: the old content");
        }
    }
    mount.unmount();
}
