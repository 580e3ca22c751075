//! Opens through a stale dentry, whose name now refers to another file.
//!
//! Such an open fails with `ESTALE`, and the kernel repeats the lookup, but only once. So the second open must succeed
//! even if its file has been unlinked meanwhile. That is linearizable: the name referred to the file during the system
//! call.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_client::{Cred, Kind};

use super::{FsResult, MAX_ATTEMPTS, State};
use crate::request::{Entry, NodeId, Process};

/// Limit on tracked threads. An evicted thread may get `ESTALE` twice.
const MAX_THREADS: usize = 1024;
/// How long the file found by the repeated lookup is kept open, so that it still exists for the second open. That can
/// take seconds on a loaded machine, and there is no third attempt.
const PIN_DURATION: Duration = Duration::from_secs(10);

/// The threads whose last open got `ESTALE`, and the node that each has looked up since.
#[derive(Default)]
pub(super) struct StaleOpens {
    threads: Mutex<BTreeMap<u32, Option<NodeId>>>,
}

impl StaleOpens {
    /// Records that a thread's open got `ESTALE`.
    pub(super) fn refused(&self, thread: u32) {
        let mut threads = self.threads.lock();
        if threads.len() >= MAX_THREADS {
            threads.clear();
        }
        threads.insert(thread, None);
    }

    fn is_refused(&self, thread: u32) -> bool {
        self.threads.lock().contains_key(&thread)
    }

    /// Records the result of a thread's lookup; `None` if it failed.
    pub(super) fn looked_up(&self, thread: u32, found: Option<NodeId>) {
        let mut threads = self.threads.lock();
        if found.is_none() {
            threads.remove(&thread);
        } else if let Some(last) = threads.get_mut(&thread) {
            *last = found;
        }
    }

    /// Whether this open is a retry after `ESTALE`, of the node that the thread has looked up since.
    pub(super) fn looked_again(&self, thread: u32, node: NodeId) -> bool {
        self.threads.lock().remove(&thread) == Some(Some(node))
    }
}

impl State {
    /// Handles a LOOKUP request.
    pub(super) async fn handle_lookup(&self, process: Process, parent: NodeId, name: Bytes) -> FsResult<Entry> {
        let mut left = MAX_ATTEMPTS;
        loop {
            left -= 1;
            let found = self.lookup(&self.cred(process), parent, name.clone()).await;
            if self.stale.is_refused(process.pid)
                && let Ok(Entry { node, attr, .. }) = &found
                && attr.kind == Kind::File
            {
                let place = self.inode_ref(*node)?;
                match place.volume.open(&Cred::root(), place.ino, true, false).await {
                    Ok(file) => drop(tokio::spawn(async move {
                        tokio::time::sleep(PIN_DURATION).await;
                        drop(file);
                    })),
                    // The file was already replaced and deleted, so do not return it to the kernel.
                    Err(error) if error.errno() == libc::ESTALE && left > 0 => {
                        self.inodes.forget(*node, 1);
                        continue;
                    }
                    // The open will report the error.
                    Err(_) => {}
                }
            }
            self.stale.looked_up(process.pid, found.as_ref().ok().map(|entry| entry.node));
            return found;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_retry_after_estale_may_open_an_unlinked_file() {
        let stale = StaleOpens::default();
        let file = NodeId(7);
        let other = NodeId(8);
        stale.looked_up(1, Some(file));
        assert!(!stale.looked_again(1, file), "there was no ESTALE");
        stale.refused(1);
        assert!(!stale.looked_again(1, file), "there was no lookup");
        stale.refused(1);
        stale.looked_up(2, Some(file));
        stale.looked_up(1, Some(other));
        stale.looked_up(1, Some(file));
        assert!(!stale.looked_again(2, file), "another thread");
        assert!(stale.looked_again(1, file));
        assert!(!stale.looked_again(1, file), "the exemption covers one open");
        stale.refused(1);
        stale.looked_up(1, None);
        stale.looked_up(1, Some(file));
        assert!(!stale.looked_again(1, file), "the lookup failed, which ended that open");
    }
}
