//! Keeps SQLite's WAL mode on one mount at a time.
//!
//! Its connections coordinate through a shared mapping of the file `NAME-shm`, which cannot span machines. So before a
//! mount uses record locks on such a file, it takes a lock on a byte that no program can address, until its last close.

use std::time::Duration;

use weft_client::{File, Lock, LockKind, Span};

use super::{FsResult, State};
use crate::request::{Errno, NodeId};

/// Lock owners are distinct between mounts, and the kernel's offsets end at `i64::MAX`.
const CLAIM: Lock = Lock {
    kind: LockKind::Range,
    owner: u64::MAX,
    span: Span { start: u64::MAX - 1, end: u64::MAX },
    write: true,
    pid: 0,
};
/// The kernel reports the last close asynchronously, so the other mount's claim may be about to end.
const MAX_ATTEMPTS: usize = 10;
const PAUSE: Duration = Duration::from_millis(20);

pub(super) fn is_shm(name: &[u8]) -> bool {
    name.ends_with(b"-shm")
}

impl State {
    /// Fails with `ENOLCK` if this is a shared-memory file that another mount uses.
    pub(super) async fn claim_shm(&self, node: NodeId, file: &File) -> FsResult<()> {
        if !self.inodes.is_shm(node) || !file.volume().is_live() || file.holds_locks(CLAIM.kind, CLAIM.owner) {
            return Ok(());
        }
        for _ in 0..MAX_ATTEMPTS {
            match file.lock(CLAIM, false).await {
                Err(error) if error.errno() == libc::EAGAIN => tokio::time::sleep(PAUSE).await,
                taken => {
                    // The previous holder may have changed the file.
                    if taken? {
                        self.invalidator.drop_pages(node).await;
                    }
                    return Ok(());
                }
            }
        }
        tracing::warn!(
            ino = %file.ino(),
            "refused a lock on a *-shm file that another mount uses: SQLite's WAL mode works on one mount at a time; \
             use journal_mode=DELETE to share a database"
        );
        Err(Errno(libc::ENOLCK))
    }

    pub(super) async fn release_shm(&self, node: NodeId, file: &File) {
        if self.handles.of_node(node).is_none() {
            self.release_locks(file, CLAIM.kind, CLAIM.owner).await;
        }
    }
}
