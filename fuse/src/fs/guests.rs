//! Keeps a file's pages from a guest of a shared mount who has lost the right to read it, but still has it open. The kernel
//! has one page cache for all users, so the mounter must not fill it meanwhile.
//!
//! Reads and opens can be refused in time. A write cannot, because the kernel copies it into the pages first. So the
//! descriptors that could write are revoked. FUSE has no message for that, but the kernel fails all I/O on an inode once a
//! lookup gives its number another file type.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use weft_client::{File, Kind};

use super::{FsResult, State};
use crate::handles::OpenFile;
use crate::request::{Entry, Errno, NodeId, Ttl};

const INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Too long for any file to have it.
const REVOKING_NAME: &str = match str::from_utf8(&[b'-'; 300]) {
    Ok(name) => name,
    Err(_) => unreachable!(),
};

impl State {
    /// Fails for the mounter while a denied guest has the file open.
    pub(super) async fn check_guests(&self, node: NodeId, file: &File, is_guests: bool) -> FsResult<()> {
        // Leases are acquired as a guest. A snapshot has none.
        if self.mounter.is_none() || is_guests || file.volume().is_live() && file.is_leased() {
            return Ok(());
        }

        for open in self.handles.all_of_node(node) {
            if Box::pin(open.file.is_denied_to_guest()).await {
                let ino = open.file.ino().0;
                tracing::warn!(
                    ino,
                    "refusing access: another local user has the file open and may not read it; end that process"
                );
                return Err(Errno(libc::EACCES));
            }
        }
        Ok(())
    }

    /// The reply to the lookup by which [`State::revoke`] makes the kernel give up an inode.
    pub(super) fn revoking_entry(&self, name: &[u8]) -> Option<Entry> {
        if name != REVOKING_NAME.as_bytes() {
            return None;
        }
        let open = self.revoking.lock().take()?;
        let mut attr = open.file.cached_attr()?;
        attr.kind = Kind::Fifo;

        self.inodes.looked_up(open.node, &self.inode_ref(open.node).ok()?, None);
        Some(Entry { node: open.node, attr, ttl: Ttl::default() })
    }

    /// Makes all present descriptors of a file fail with `EIO`. Returns whether it has.
    async fn revoke(&self, open: Arc<OpenFile>, mount_point: &Path) -> bool {
        let Some(kernel) = self.kernel.get().and_then(Weak::upgrade) else { return false };
        let node = open.node;
        *self.revoking.lock() = Some(open);

        // No invalidation reaches the pages afterwards.
        let path = mount_point.join(REVOKING_NAME);
        let lookup = tokio::task::spawn_blocking(move || kernel.inode(node).and_then(|()| path.symlink_metadata()));
        let outcome = lookup.await;

        let is_done = self.revoking.lock().take().is_none();
        if !is_done {
            tracing::warn!(node = node.0, ?outcome, "could not revoke the descriptors of a file");
        }
        is_done
    }
}

/// Revokes the descriptors of each file that the mounter can write to, once one of its guests is denied.
pub(super) async fn watch(state: Weak<State>, mount_point: PathBuf) {
    let mut revoked = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(state) = state.upgrade() else { return };
        let mut writers = state.handles.writers_beside_guests();
        revoked.retain(|handle| writers.remove(handle).is_some());

        // A metadata group that is down must not delay the files of another.
        let checks =
            writers.values().map(|open| timeout(CHECK_TIMEOUT, state.check_guests(open.node, &open.file, false)));
        let checks = join_all(checks).await;

        for ((handle, open), check) in writers.into_iter().zip(checks) {
            if matches!(check, Ok(Err(_))) && state.revoke(open, &mount_point).await {
                revoked.insert(handle);
            }
        }
    }
}
