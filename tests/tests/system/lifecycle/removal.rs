//! `rm -rf` on a user's mount, while a step runs.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use weft_client::{Ino, Name};
use weft_tests::unshare_fd_table;

use super::model::{MAIN, USERS};
use super::site::{Script, Site};
use super::steps::Step;
use super::writers::Event;

/// The subdirectories on each of the tree's two levels. Those of the lower one hold a file.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// The pauses let the step meet the removal leases.
const PAUSE: Duration = Duration::from_millis(20);

/// The removal of a tree that the model does not know.
pub(super) struct Removal {
    path: String,
    /// Dropping it ends the pauses.
    pausing: Sender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl Removal {
    /// Returns `None` if the site has no mounts.
    pub(super) async fn begin(site: &Site, script: &mut Script) -> Option<Removal> {
        let mount = site.mounts.get(USERS[0])?;
        let name = format!("scratch{}", script.0.len());
        make_tree(site, &name).await;

        let path = format!("/{MAIN}/{name}");
        script.0.push(format!("# a mount removes the tree {path} during the next step"));
        let tree = mount.path.join(&path[1..]);
        let (pausing, paused) = mpsc::channel();
        Some(Removal { path, pausing, thread: std::thread::spawn(move || remove_tree(&tree, &paused)) })
    }

    /// A removal may fail only if the step has replaced its volume.
    pub(super) async fn check(self, site: &Site, step: &Step) {
        drop(self.pausing);
        let removed = self.thread.join().unwrap();
        if matches!(step.event, Some(Event::Replaces { .. })) {
            return;
        }

        let is_gone = site.admin.metadata(&self.path).await.is_err_and(|error| error.errno() == libc::ENOENT);
        assert!(removed.is_ok() && is_gone, "the removal of {}: {removed:?}", self.path);
    }
}

async fn make_tree(site: &Site, name: &str) {
    let volume = site.admin.locate(format!("/{MAIN}")).await.unwrap().volume;
    let cred = site.admin.cred();
    let parse = |name: &str| Name::parse(name.to_string()).unwrap();

    let top = volume.mkdir(cred, Ino::ROOT, parse(name), 0o755).await.unwrap();
    for upper in NAMES {
        let upper = volume.mkdir(cred, top.ino, parse(upper), 0o755).await.unwrap();
        for lower in NAMES {
            let lower = volume.mkdir(cred, upper.ino, parse(lower), 0o755).await.unwrap();
            volume.put_files(cred, lower.ino, 0o644, vec![(parse("file"), Bytes::from("\n"))]).await.unwrap();
        }
    }
}

fn remove_tree(tree: &Path, paused: &Receiver<()>) -> io::Result<()> {
    unshare_fd_table();
    for upper in NAMES {
        for lower in NAMES {
            std::fs::remove_dir_all(tree.join(upper).join(lower))?;
            // No message ever comes.
            let _ = paused.recv_timeout(PAUSE);
        }
    }

    std::fs::remove_dir_all(tree)?;
    File::open(tree.parent().unwrap())?.sync_all()
}
