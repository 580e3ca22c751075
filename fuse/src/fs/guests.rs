//! Keeps a file's pages from a guest of a shared mount who has lost the right to read it, but still has it open. The kernel
//! has one page cache for all users, so the mounter must not fill it meanwhile.
//!
//! Reads and opens can be refused in time. A write cannot, because the kernel copies it into the pages first. So the
//! descriptors that could write are [revoked](super::revoke).

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use weft_client::File;

use super::{FsResult, State};
use crate::request::{Errno, NodeId};

const INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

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
}

/// Revokes the descriptors of each file that the mounter can write to, once one of its guests is denied.
pub(super) async fn watch(state: Weak<State>, device: Option<String>) {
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
            if !matches!(check, Ok(Err(_))) {
                continue;
            }

            let ino = open.file.ino().0;
            if state.revoke(open, device.clone()).await {
                revoked.insert(handle);
            } else {
                tracing::warn!(ino, "could not revoke the descriptors of a file; trying again");
            }
        }
    }
}
