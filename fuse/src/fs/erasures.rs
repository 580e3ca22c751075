//! Drops the kernel's pages of an open snapshot file once it may be erased. No lease covers them, so no recall does.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::State;
use crate::handles::OpenFile;
use crate::request::{HandleId, Invalidate};

const INTERVAL: Duration = Duration::from_secs(1);

impl State {
    pub(super) fn watch_for_erasure(&self, handle: HandleId) {
        if let Some(open) = self.handles.file(handle)
            && !open.file.volume().is_live()
            && let Some(kernel) = self.kernel.get()
        {
            tokio::spawn(watch(Arc::downgrade(&open), kernel.clone()));
        }
    }
}

/// Runs until the release, because another handle may fill the cache again.
async fn watch(open: Weak<OpenFile>, kernel: Weak<dyn Invalidate>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(open) = open.upgrade() else { return };
        if open.file.may_stay_cached(INTERVAL).await {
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
