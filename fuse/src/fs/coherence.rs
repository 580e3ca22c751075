//! Keeps the kernel's cached size and pages of a file consistent with the attributes that it is given.
//!
//! The kernel discards a reply's attributes if the inode was invalidated while the request was in flight, and the
//! system call then continues with the old size. Therefore:
//! - A reply that changes the size comes without an invalidation. The kernel drops the pages itself when it accepts the
//!   size.
//! - Background invalidations wait, for a bounded time, until a refresh of the size has completed. A read counts as one
//!   if it may come back short, because that is how the kernel learns that a file has shrunk.
//! - A GETATTR that outlasts that time gives the kernel a larger size by a notification. A smaller one cannot be given so.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use weft_client::{Attr, Error, Kind};
use weft_core::limits::LEASE_MS;

use super::{FsResult, State};
use crate::request::{Errno, Invalidate, NodeId};

/// How long the kernel may take to apply a reply.
const APPLY: Duration = Duration::from_millis(5);
/// How long an invalidation waits for refreshes. A program that polls the size must not hold it up.
const MAX_DEFERRAL: Duration = Duration::from_millis(50);
/// How long unleased pages wait for a GETATTR: as long as leased ones outlast the contact with the cluster.
const MAX_REVALIDATION: Duration = Duration::from_millis(LEASE_MS as u64);
/// How long a read beyond the end waits for lower ones.
const MAX_READ_ORDERING: Duration = Duration::from_secs(1);

/// A request in flight whose reply may change the size.
pub(super) struct Refresh<'a>(&'a State, NodeId, Option<u64>);

impl Drop for Refresh<'_> {
    fn drop(&mut self) {
        self.0.inodes.refreshing(self.1, self.2, false);
    }
}

/// Sends background invalidations, and marks the GETATTRs that they overtake. One may block for long, so each is marked as
/// it is sent.
pub(super) struct Marking {
    pub(super) fs: Arc<State>,
    pub(super) kernel: Arc<dyn Invalidate>,
}

impl Marking {
    fn marked(&self, node: NodeId) -> &dyn Invalidate {
        self.fs.inodes.invalidating(node);
        &*self.kernel
    }
}

impl Invalidate for Marking {
    fn inode(&self, node: NodeId) -> io::Result<()> {
        self.marked(node).inode(node)
    }

    fn tail(&self, node: NodeId, from: u64) -> io::Result<()> {
        self.marked(node).tail(node, from)
    }

    fn range(&self, node: NodeId, from: u64, to: u64) -> io::Result<()> {
        self.marked(node).range(node, from, to)
    }

    fn attributes(&self, node: NodeId) -> io::Result<()> {
        self.marked(node).attributes(node)
    }

    fn name(&self, dir: NodeId, name: &[u8]) -> io::Result<()> {
        self.kernel.name(dir, name)
    }
}

impl State {
    /// `read_at` is the offset of a read, or `None` for a GETATTR.
    pub(super) fn begin_refresh(&self, node: NodeId, read_at: Option<u64>) -> Refresh<'_> {
        self.inodes.refreshing(node, read_at, true);
        Refresh(self, node, read_at)
    }

    /// To be awaited before the reply to a read at `offset` that ends at `end`, below the kernel's size.
    ///
    /// Of concurrent short reads the kernel takes the size from the first reply only, and shows zeroes up to it. So a
    /// read beyond the end lets lower ones go first.
    pub(super) async fn short_read(&self, node: NodeId, offset: u64, end: u64) {
        let deadline = Instant::now() + MAX_READ_ORDERING;
        let mut waits = end == offset && offset > 0;
        while waits && Instant::now() < deadline {
            waits = self.inodes.reads_below(node, offset);
            tokio::time::sleep(APPLY).await;
            waits |= self.inodes.reads_below(node, offset);
        }
        self.inodes.shrink(node, end);
    }

    /// Returns when invalidating these inodes would discard no size.
    pub(super) async fn after_refreshes(&self, nodes: impl IntoIterator<Item = NodeId>) {
        let deadline = Instant::now() + MAX_DEFERRAL;
        for node in nodes {
            while self.inodes.is_refreshing(node, APPLY) && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    /// Drops the pages when that would discard no size, and calls `before` just before. No other client waits for this,
    /// so it takes more care than [`State::after_refreshes`].
    ///
    /// Every GETATTR drops stale pages itself, so waiting for a slow one, or for a series, keeps none for longer than
    /// one request takes.
    pub(super) async fn drop_pages_between_refreshes(self: Arc<Self>, node: NodeId, before: fn(&State, NodeId)) {
        let began = Instant::now();
        loop {
            let fs = self.clone();
            let waited = began.elapsed();
            let dropped = self.invalidator.drop_pages_if(node, move |kernel| {
                let must_wait = if waited < MAX_DEFERRAL {
                    kernel.has_requests() || fs.inodes.is_refreshing(node, MAX_DEFERRAL)
                } else {
                    waited < MAX_REVALIDATION && fs.inodes.is_revalidating(node, MAX_DEFERRAL)
                };
                if !must_wait {
                    fs.inodes.invalidating(node);
                    before(&fs, node);
                }
                !must_wait
            });
            if dropped.await {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Gives the kernel the size in `attr`, since it will discard the reply that has it, and keep the size `kept`.
    ///
    /// # Errors
    /// ESTALE if the file has shrunk, or the kernel refuses.
    pub(super) async fn force_size(&self, node: NodeId, kept: u64, attr: &Attr) -> FsResult<()> {
        const STALE: Errno = Errno(libc::ESTALE);
        if attr.size < kept {
            return Err(STALE);
        }
        let Some(last) = attr.size.checked_sub(1) else { return Ok(()) };

        // Another thread may read the byte before it is dropped again, unless no handle can read.
        let mut byte = 0;
        for open in self.handles.all_of_node(node) {
            match open.file.read_metadata_at(last, 1).await {
                Err(Error::BadHandle { .. }) => continue,
                read => byte = *read?.first().ok_or(STALE)?,
            }
            break;
        }

        // The old last page has zeroes in the place of the new bytes.
        self.invalidator.drop_pages(node).await;
        let kernel = self.kernel.get().and_then(Weak::upgrade).ok_or(STALE)?;
        let extended = tokio::task::spawn_blocking(move || kernel.extend(node, last, byte)).await;
        self.invalidator.drop_tail(node, last).await;

        if matches!(extended, Ok(Ok(()))) { Ok(()) } else { Err(STALE) }
    }

    /// Must be awaited before the kernel is given attributes, so that it never combines them with pages of another
    /// version.
    pub(super) async fn reconcile(&self, node: NodeId, attr: &Attr) {
        self.claim_own_changes(node);
        // After a resize the pages stay marked as stale, in case the kernel had that size already and keeps them.
        let invalidate = !self.inodes.resize(node, attr) && self.inodes.needs_invalidation(node, attr.version);
        self.record_attributes(node, attr, invalidate).await;
    }

    /// The same before the reply to a SETATTR. The kernel never discards that, but keeps its pages below the new size.
    pub(super) async fn reconcile_own_change(&self, node: NodeId, attr: &Attr) {
        self.record_attributes(node, attr, !self.inodes.cache_validity(node, attr.version).pages).await;
    }

    async fn record_attributes(&self, node: NodeId, attr: &Attr, invalidate: bool) {
        if invalidate {
            self.invalidator.drop_pages(node).await;
            self.inodes.cached(node, attr.version);
        }
        if let Some(from) = self.inodes.appending(node) {
            // The size may count those bytes already, while a page has zeroes in their place.
            self.invalidator.drop_tail(node, from).await;
        }
        self.inodes.sent_attributes(node, attr);
        if attr.kind == Kind::Directory {
            self.inodes.has_names(node, attr.size);
        }
    }
}
