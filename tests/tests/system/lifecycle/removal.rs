//! `rm -rf` on a user's mount, while a step runs.

use std::process::Child;

use super::model::{MAIN, USERS};
use super::site::{Script, Site};
use super::steps::Step;

/// The removal of a tree that the model does not know.
pub(super) struct Removal {
    path: String,
    rm: Child,
}

impl Removal {
    /// Returns `None` if the site has no mounts.
    pub(super) fn begin(site: &Site, script: &mut Script) -> Option<Removal> {
        let mount = site.mounts.get(USERS[0])?;
        let path = format!("/{MAIN}/scratch{}", script.0.len());
        let make = "mkdir -p scratch/{a..e}/{a..e}; for dir in scratch/*/*; do echo >$dir/file; done";
        site.run(script, format!("{make}; weft put -r scratch {path}"));

        // The mount may still show a volume that was replaced. The pauses let the step meet the removal leases.
        let command = format!(
            "tree={}{path}; until [ -d $tree ]; do sleep 0.1; done
             for part in $tree/*/*; do rm -r $part; sleep 0.02; done; rm -r $tree; weft sync $(dirname $tree)",
            mount.path.display()
        );
        script.0.push(format!("({command}) &"));
        Some(Removal { path, rm: site.shell.command(&command).spawn().unwrap() })
    }

    /// A removal may fail only if the step has replaced its volume.
    pub(super) async fn check(mut self, site: &Site, step: &Step) {
        if step.swaps {
            self.rm.kill().unwrap();
        }
        let status = self.rm.wait().unwrap();

        let is_gone = site.admin.metadata(&self.path).await.is_err_and(|error| error.errno() == libc::ENOENT);
        assert!(step.swaps || status.success() && is_gone, "the removal of {}: {status}", self.path);
    }
}
