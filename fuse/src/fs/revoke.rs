//! Makes all present descriptors of a file fail with `EIO`. FUSE has no message for that, but the kernel gives up an inode
//! once a reply shows it with another file type. The mount provokes a request for such a reply by calling `stat` on itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use weft_client::{Attr, Kind};

use super::State;
use crate::handles::OpenFile;
use crate::mountinfo;
use crate::request::{Attributes, Entry, NodeId, Ttl};

/// The length of the name that is looked up, which no file can have.
const NAME_LEN: usize = 300;

impl State {
    /// Returns whether it has succeeded. `device` is that of the mount. Only one call may run at a time.
    pub(super) async fn revoke(self: &Arc<Self>, open: Arc<OpenFile>, device: Option<String>) -> bool {
        let Some(kernel) = self.kernel.get().and_then(Weak::upgrade) else { return false };
        let state = self.clone();

        let revoke = move || {
            // No invalidation reaches the pages afterwards.
            let node = open.node;
            if kernel.inode(node).is_err() {
                return false;
            }
            *state.revoking.lock() = Some(open);

            // The mount may have been moved, or detached from this namespace.
            let mounts = mountinfo::read().into_iter().filter(|mount| Some(&mount.device) == device.as_ref());
            let names = mounts.map(|mount| mount.path.join("-".repeat(NAME_LEN)));
            for path in names.chain(descriptors(state.shown_ino(node))) {
                let _ = fs::metadata(path);
                if state.revoking.lock().is_none() {
                    break;
                }
            }
            state.revoking.lock().take().is_none()
        };
        tokio::task::spawn_blocking(revoke).await.unwrap_or(false)
    }

    /// The reply to a lookup, if [`State::revoke`] has made it.
    pub(super) fn revoking_entry(&self, name: &[u8]) -> Option<Entry> {
        let (node, attr) = self.take_revoking(|_| name.len() == NAME_LEN)?;
        self.inodes.looked_up(node, &self.inode_ref(node).ok()?, None);
        Some(Entry { node, attr, ttl: Ttl::default() })
    }

    /// The reply to a request for attributes, if the node is being revoked.
    pub(super) fn revoking_attributes(&self, node: NodeId) -> Option<Attributes> {
        let (_, attr) = self.take_revoking(|revoked| revoked == node)?;
        Some(Attributes { st_ino: self.shown_ino(node), attr, ttl: Duration::ZERO })
    }

    fn take_revoking(&self, is_asked_for: impl FnOnce(NodeId) -> bool) -> Option<(NodeId, Attr)> {
        let open = self.revoking.lock().take_if(|open| is_asked_for(open.node))?;
        let mut attr = open.file.cached_attr()?;
        attr.kind = Kind::Fifo;
        Some((open.node, attr))
    }
}

/// The paths in `/proc` of the descriptors of files with an inode number.
fn descriptors(st_ino: u64) -> impl Iterator<Item = PathBuf> {
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    list(Path::new("/proc")).flat_map(move |process| {
        let process = process.path();
        let line = format!("\nino:\t{st_ino}\n");
        list(&process.join("fdinfo"))
            .filter(move |info| fs::read_to_string(info.path()).is_ok_and(|text| text.contains(&line)))
            .map(move |info| process.join("fd").join(info.file_name()))
    })
}
