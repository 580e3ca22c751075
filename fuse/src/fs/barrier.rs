//! The sync barrier of `weft unmount`.
//!
//! The kernel neither tells a FUSE server of an unmount in advance nor waits for it. So `weft unmount` first reads
//! [`SYNC_XATTR`] of the mount's root, which makes everything durable. To cover the gap until the unmount itself, every
//! reply is then durable too, for [`WRITE_THROUGH`].

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{FsResult, State};
use crate::request::{Errno, NodeId, Process};

/// A virtual extended attribute, which is never listed.
pub(crate) const SYNC_XATTR: &str = "system.weft.sync";
const WRITE_THROUGH: Duration = Duration::from_secs(5);
/// Longer than any sync takes.
const SYNCING: Duration = Duration::from_secs(86_400);

/// Until when replies are durable.
#[derive(Default)]
pub(super) struct Barrier(Mutex<Option<Instant>>);

impl State {
    pub(super) async fn sync_for_unmount(&self, process: Process) -> FsResult<()> {
        if !process.controls_mount() {
            return Err(Errno(libc::EPERM));
        }
        *self.barrier.0.lock() = Some(Instant::now() + SYNCING);
        let synced = self.sync_client().await;
        *self.barrier.0.lock() = synced.is_ok().then(|| Instant::now() + WRITE_THROUGH);
        // The unmount helper takes these two to mean that it may not ask, and would go on to unmount.
        synced.map_err(|errno| if matches!(errno.0, libc::EACCES | libc::EPERM) { Errno(libc::EIO) } else { errno })
    }

    /// Must be awaited between a mutation and its reply.
    pub(super) async fn pass_barrier(&self) -> FsResult<()> {
        let until = *self.barrier.0.lock();
        match until {
            Some(until) if Instant::now() < until => Box::pin(self.sync_client()).await,
            _ => Ok(()),
        }
    }

    async fn sync_client(&self) -> FsResult<()> {
        Ok(self.inode_ref(NodeId::ROOT)?.volume.client().sync().await?)
    }
}
