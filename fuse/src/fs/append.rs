//! Writes with `O_APPEND`.
//!
//! The kernel may split one write into several requests and does not mark the last. Through the page cache it gathers
//! all buffers of a `writev` and splits only at page boundaries, so the split can be recognised. But it also caches the
//! bytes at the end of the file as it knows it, which is wrong after another mount's append.

use std::io;
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{FsResult, State};
use crate::handles::OpenFile;
use crate::request::{Invalidate, NodeId};
use crate::transport::MAX_REQUEST;

/// How long a write waits for an invalidation, which can be blocked by a page that this write has locked.
const MAX_INVALIDATION: Duration = Duration::from_millis(100);

impl State {
    /// Appends `data`, which the kernel assumes to go to `offset`. Returns where it went; if that is elsewhere, its
    /// pages have been invalidated.
    pub(super) async fn append(&self, node: NodeId, open: &OpenFile, offset: u64, data: Bytes) -> FsResult<u64> {
        let len = data.len() as u64;
        let page = page_size();
        self.inodes.appends(node, open.direct.then_some(offset));
        let unlocked = unlocked_end(offset, len, page);
        self.inodes.set_locked_page(node, (!open.direct && unlocked < offset + len).then_some(unlocked));
        let appended = open.file.append_part(data, may_continue(offset, len, page, open.direct)).await;
        self.inodes.set_locked_page(node, None);
        let at = appended.inspect_err(|_| self.inodes.appends(node, None))?;
        if open.direct {
            // A cached last page has zeroes in the place of these bytes.
            if self.inodes.take_pages_after(node, 0) {
                self.invalidator.drop_pages(node).await;
            }
        } else if at != offset {
            // The misplaced bytes become readable with the reply. A partly written last page is either cached from an
            // earlier read, or locked by this write and discarded after it.
            if self.inodes.take_pages_after(node, unlocked) {
                self.invalidate_for_write(move |kernel| kernel.inode(node)).await;
            } else if unlocked > offset {
                self.invalidate_for_write(move |kernel| kernel.range(node, offset, unlocked)).await;
            }
        }
        self.inodes.appends(node, None);
        Ok(at)
    }

    /// Bypasses the invalidation thread, which may be waiting for the page that this write has locked.
    async fn invalidate_for_write(&self, send: impl FnOnce(&dyn Invalidate) -> io::Result<()> + Send + 'static) {
        let Some(kernel) = self.kernel.get().and_then(Weak::upgrade) else { return };
        let (start, started) = oneshot::channel();
        let sent = tokio::task::spawn_blocking(move || {
            let _ = start.send(());
            send(&*kernel)
        });

        // On a busy machine the thread may start late, which is no sign of a locked page.
        let _ = started.await;
        if let Ok(Ok(Err(error))) = tokio::time::timeout(MAX_INVALIDATION, sent).await {
            tracing::debug!(%error, "could not invalidate the pages of an append");
        }
    }
}

pub(super) fn page_size() -> u64 {
    rustix::param::page_size() as u64
}

/// Whether the rest of the same write may follow. The kernel ends a request when it is full and, in the page cache,
/// after a first page that it fills only in part.
fn may_continue(offset: u64, len: u64, page: u64, direct: bool) -> bool {
    let full = len > u64::from(MAX_REQUEST) - page;
    if direct { full } else { (offset + len).is_multiple_of(page) && (full || len < page) }
}

/// Where the last page of a write begins, or where the write ends if it covers that page wholly.
pub(super) fn unlocked_end(offset: u64, len: u64, page: u64) -> u64 {
    let end = offset + len;
    if end.is_multiple_of(page) && len >= page { end } else { end.saturating_sub(1) / page * page }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_write_is_split_after_a_partial_first_page_or_a_full_request() {
        assert!(may_continue(5000, 3192, 4096, false) && may_continue(5000, MIB - 904, 4096, false));
        assert!(may_continue(5000, 60_536, 65_536, false), "with large pages");
        assert!(!may_continue(5000, 3191, 4096, false) && !may_continue(8192, MIB - 3192, 4096, false));
        assert!(!may_continue(4096, 4096, 4096, false) && !may_continue(5000, 3192 + 4096, 4096, false));
        assert!(may_continue(0, MIB - 1, 4096, true) && !may_continue(5000, 3192, 4096, true));
    }

    #[test]
    fn only_a_partly_written_last_page_is_locked() {
        for (offset, len, unlocked) in [(0, 4096, 4096), (0, 4097, 4096), (5000, 3192, 4096), (5000, 7288, 12_288)] {
            assert_eq!(unlocked_end(offset, len, 4096), unlocked, "{len} bytes at {offset}");
        }
    }
}
