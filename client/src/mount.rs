//! Hooks for mounts, and for other front ends that keep their own cache. Ordinary programs do not need them.
//!
//! # Cache coherence
//! A front end that caches results subscribes with `Client::invalidations`, and keeps each result for no longer than
//! its TTL. Before another client may change the data, the front end receives an [`Invalidation`]. It evicts the
//! entries, then drops the invalidation to acknowledge it. Without a lease, the TTL for a live volume is zero.
//!
//! # Methods
//! These methods are public, but hidden from the pages of their types. Their full documentation is in this module's
//! source.
//!
//! | method | purpose |
//! |---|---|
//! | `Client::invalidations` | Subscribes to invalidations |
//! | `Client::write_loss_count` | Detects lost write-back batches, which invalidate caches keyed by file version |
//! | `Client::serve_guests` | Keeps data under strict policies out of caches that several local users share |
//! | `Client::lease_stats` | Returns the [`LeaseStats`] |
//! | `Volume::cache_ttl` | The TTL of results about a directory |
//! | `Volume::attr_cache_ttl` | The TTL of an inode's attributes |
//! | `Volume::entry_cache_ttl` | The TTL of a directory entry |
//! | `Volume::update_atimes` | Reports a batch of reads ([`Access`]) |
//! | `Volume::view`, `Volume::with_view` | The high bits of inode numbers, which keep volumes and snapshots apart |
//! | `File::acquire_read_lease`, `File::is_leased` | Ensures that invalidations cover a file's cached data |
//! | `File::parent` | The directory whose lease covers the file |
//! | `File::cached_attr`, `File::versions` | Cached attributes and content versions, without a request |
//! | `File::append_part` | Appends a write that the kernel has split, atomically |
//! | `File::write_pages` | Buffers the pages that the kernel writes back for a shared mapping |
//! | `File::clear_suid_on_commit` | Clears set-user-ID and set-group-ID for an unprivileged writer |
//! | `File::holds_locks`, `File::was_locked` | Local lock state, without a request |
//! | `File::release` | The final flush of a handle, which cannot return an error |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, ViewId};
pub use weft_core::namespace::atime::Access;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::lock::LockKind;
use weft_core::namespace::op::Op;

pub use crate::chunks::allow_blocking;
use crate::client::{Client, Shared};
#[doc(hidden)]
#[allow(deprecated)]
pub use crate::deprecated::Forget;
use crate::error::Result;
use crate::file::File;
use crate::lease::MAX_TTL;
pub use crate::lease::{Invalidation, LeaseStats};
use crate::snapshot::HandleState;
use crate::volume::Volume;

/// Mount hooks.
#[doc(hidden)]
impl Client {
    /// Subscribes to invalidations. A caller that caches this client's results for up to [`Volume::cache_ttl`] is sent
    /// the entries to drop before another client may change them.
    pub fn invalidations(&self) -> mpsc::UnboundedReceiver<Invalidation> {
        self.shared.leases.listeners.listen()
    }

    /// How many times changes acknowledged under a write lease were lost. A loss lets file versions be reused, so a
    /// cache keyed by version is valid only while this count is unchanged.
    pub fn write_loss_count(&self) -> u64 {
        self.shared.losses.load(Ordering::Acquire)
    }

    /// Declares that some callers are [guests](Cred::into_guest). The client then gets no lease under a strict policy.
    /// Call it before the first request to a volume.
    pub fn serve_guests(&self) {
        self.shared.servers.serve_guests();
    }

    /// Lease counters, including the requests that leases have saved.
    pub fn lease_stats(&self) -> LeaseStats {
        self.shared.leases.stats()
    }
}

/// Mount hooks.
#[doc(hidden)]
impl Volume {
    /// How long a result about a directory, requested at or after `asked`, may be cached. No other client can change it
    /// in that time without an invalidation on [`Client::invalidations`]. At most one second, and zero without a lease.
    pub fn cache_ttl(&self, dir: Ino, asked: Instant) -> Duration {
        self.ttl_under_lease(dir, dir, asked)
    }

    /// Like [`Volume::cache_ttl`], for any inode. A file is covered by the lease on the directory where it was last
    /// linked ([`Attr::parent`]).
    pub fn attr_cache_ttl(&self, attr: &Attr, asked: Instant) -> Duration {
        let dir = if attr.kind == Kind::Directory { attr.ino } else { attr.parent };
        self.ttl_under_lease(dir, attr.ino, asked)
    }

    /// Like [`Volume::cache_ttl`], for an inode's entry in a directory.
    pub fn entry_cache_ttl(&self, dir: Ino, attr: &Attr, asked: Instant) -> Duration {
        let servers = &self.client.shared.servers;
        match self.state {
            HandleState::Live => self.client.shared.sure_of_name(self.info.id, dir, attr, asked),
            // A guest must not follow a name that another user has looked up.
            HandleState::At(_) if servers.has_guests() && servers.is_guarded(self.info.space) => Duration::ZERO,
            // A deleted snapshot may stay visible for this long.
            HandleState::List | HandleState::At(_) => MAX_TTL,
        }
    }

    fn ttl_under_lease(&self, dir: Ino, ino: Ino, asked: Instant) -> Duration {
        match self.state {
            HandleState::Live => self.client.shared.sure(self.info.id, dir, ino, asked),
            // The snapshot directory's attributes derive from those of the root directory.
            HandleState::List => self.client.shared.sure(self.info.id, Ino::ROOT, Ino::ROOT, asked),
            HandleState::At(_) => MAX_TTL,
        }
    }

    /// Reports reads of files and directories, at most [`weft_core::limits::MAX_ACCESSES`] in a call, and updates their
    /// atimes by `relatime` rules. A caller that reports its own reads uses [`File::keep_atime`]. Lease holders,
    /// including this client, may keep returning the old atimes.
    pub async fn update_atimes(&self, cred: &Cred, reads: Vec<Access>) -> Result<()> {
        self.apply(cred, Op::Accessed { reads }).await.map(drop)
    }

    /// The volume's view: the high 24 bits of its inode numbers on mounts.
    pub fn view(&self) -> ViewId {
        self.info.view
    }

    /// The same handle with a different view, so that several states of a volume get distinct inode numbers on one
    /// mount.
    #[must_use]
    pub fn with_view(&self, view: ViewId) -> Volume {
        let info = weft_core::site::Volume { view, ..(*self.info).clone() };
        Volume { info: info.into(), ..self.clone() }
    }
}

/// Mount hooks.
#[doc(hidden)]
impl File {
    /// Acquires the read lease that covers the file, for a caller that caches the data it reads from now on. Returns
    /// whether the lease is held. Only then does [`Client::invalidations`] deliver invalidations for the file.
    pub async fn acquire_read_lease(&self) -> bool {
        self.state().is_leased() || self.state().acquire_read_lease(self.cred()).await
    }

    /// Whether a lease already covers the file. See [`File::acquire_read_lease`].
    pub fn is_leased(&self) -> bool {
        self.state().is_leased()
    }

    /// The directory where the file was last linked, whose lease covers it.
    pub fn parent(&self) -> Option<Ino> {
        self.state().parent()
    }

    /// Like [`File::attr`], but from the cache, without revalidation.
    pub fn cached_attr(&self) -> Option<Attr> {
        self.state().cached_attr()
    }

    /// Returns the file's content version, and the version since which only this client has changed it. A write-through
    /// cache filled at or after the second version is still valid.
    pub fn versions(&self) -> (u64, u64) {
        self.state().versions()
    }

    /// Like [`File::append`], for one write that is split into parts. With `more`, the next part must follow
    /// immediately, and no other client's data is placed between them.
    ///
    /// # Errors
    /// As [`File::write_at`].
    pub async fn append_part(&self, data: Bytes, more: bool) -> Result<u64> {
        self.append_with(data, more).await
    }

    /// Like [`File::write_at`], for the dirty pages of a shared mapping, which the kernel sends only once. They are
    /// buffered even after an earlier failure, or while the client waits for a new credential.
    ///
    /// # Errors
    /// EIO if the pages are lost, as when the buffer is full and cannot be uploaded. The file's writable handles then
    /// fail until they are closed, and so does the next [`Volume::sync`].
    pub async fn write_pages(&self, offset: u64, data: Bytes) -> Result<()> {
        self.writable()?;
        self.state().write_pages(self.cred(), offset, data).await
    }

    /// Makes the next commit clear the set-user-ID and set-group-ID bits. Call it before writing for a caller that
    /// lacks the privilege to keep them.
    pub fn clear_suid_on_commit(&self) {
        self.state().clear_suid_on_commit();
    }

    /// Whether an owner holds any lock of this kind on the file.
    pub fn holds_locks(&self, kind: LockKind, owner: u64) -> bool {
        let state = self.state();
        let (volume, ino) = state.key();
        !state.is_in_snapshot() && self.shared().holds_locks(volume, ino, kind, owner)
    }

    /// Whether any owner in this client holds, or recently held, a lock on the file.
    pub fn was_locked(&self) -> bool {
        let state = self.state();
        let (volume, ino) = state.key();
        !state.is_in_snapshot() && self.shared().locks.knows(volume, ino)
    }

    /// The final flush of a handle, for callers that cannot return an error, such as FUSE `RELEASE`. [`Volume::sync`]
    /// reports any lost data.
    pub async fn release(&self) {
        let state = self.state();
        if self.writable().is_err() || !state.is_dirty() {
            return;
        }

        let (volume, ino) = state.key();
        let _uploading = self.shared().begin_upload(volume, ino, 0);
        if let Err(error) = state.settle().await {
            tracing::warn!(%volume, %ino, %error, "flush on release failed");
            if error.reason().needs_new_credential() {
                state.keep_pages().await;
            }
        }
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.volume().client.shared
    }
}

/// A virtual extended attribute of every file in a mount, which holds its [`identity`]. It is never listed.
pub const IDENTITY_XATTR: &str = "system.weft.identity";

/// Likewise, the name of one strict or inherited policy of the file. It is empty if there is none.
pub const STRICT_XATTR: &str = "system.weft.strict";

/// The ids of an inode's cluster, its volume and itself, and `live` or `snapshot`, separated by spaces.
pub fn identity(volume: &Volume, ino: Ino) -> String {
    let site = volume.client().cluster_map().site;
    let view = if volume.is_live() { "live" } else { "snapshot" };
    format!("{} {} {} {view}", site.0, volume.id().0, ino.0)
}
