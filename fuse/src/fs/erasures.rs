//! Drops the kernel's pages of an open sealed or snapshot file once it may be erased or denied. They need no lease, so no
//! recall drops them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::State;
use crate::handles::OpenFile;
use crate::request::{HandleId, Invalidate};

const INTERVAL: Duration = Duration::from_secs(1);

impl State {
    pub(super) fn watch_for_erasure(&self, handle: HandleId) {
        if let Some(open) = self.handles.file(handle)
            && open.is_immutable
            && let Some(kernel) = self.kernel.get()
        {
            tokio::spawn(watch(Arc::downgrade(&open), version_of(&open), kernel.clone()));
        }
    }
}

fn version_of(open: &OpenFile) -> Option<u64> {
    open.file.cached_attr().map(|attr| attr.version)
}

/// Runs until the release, because another handle may fill the cache again.
async fn watch(open: Weak<OpenFile>, mut version: Option<u64>, kernel: Weak<dyn Invalidate>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(open) = open.upgrade() else { return };
        let may_stay = open.file.may_stay_cached(INTERVAL).await;
        // A mirror takes over whatever its source has under an inode number.
        let before = std::mem::replace(&mut version, version_of(&open));
        if may_stay && version == before {
            continue;
        }

        // This blocks while a read waits for the leader, so it stays out of the shared queue.
        let Some(kernel) = kernel.upgrade() else { return };
        let node = open.node;
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || kernel.inode(node)).await {
            tracing::debug!(node = node.0, %error, "could not invalidate the kernel's cache");
        }
    }
}
