//! Volumes: POSIX operations on inode numbers.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use tokio::time::Instant;
use weft_core::access::Acl;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, VolumeId};
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::{Attr, Dirent, Kind, SlotRef};
use weft_core::namespace::op::{AllocateMode, Op, RenameMode, SetAttr, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, ListedEntry, Query, VolumeUse};
use weft_core::refusal::Refusal;
use weft_core::site;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::fence::{Fencing, is_deleted};
use crate::file::{File, FileState};
use crate::releases;
use crate::retry::Retry;
use crate::servers::Quota;
use crate::snapshot::HandleState;

/// Maximum number of files flushed concurrently.
const MAX_CONCURRENT_FLUSHES: usize = 32;

/// A handle to a volume. Cloning it is cheap. File system operations take the caller's credentials and fail with the
/// errors that POSIX specifies ([`Error::errno`]).
///
/// It stays with its volume through a rollback or a promotion, as an open file does, unless it is
/// [fenced](Volume::fenced).
#[derive(Clone)]
pub struct Volume {
    pub(crate) client: Client,
    pub(crate) info: Arc<site::Volume>,
    pub(crate) state: HandleState,
    pub(crate) fencing: Fencing,
}

/// One page of a directory listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// Sorted by name. Pass the last name as `after` to continue.
    pub entries: Vec<ListedEntry>,
    /// Whether this is the last page.
    pub end: bool,
    /// The directory's own attributes.
    pub dir: Attr,
    /// The listing was current at some point after this instant. A cache derives its TTL from it.
    pub asked: Instant,
}

/// The result of a rename.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renamed {
    /// The moved inode's attributes after the rename.
    pub attr: Attr,
    /// The replaced inode's attributes after the rename. `nlink` is 0 if that was its last link.
    pub replaced: Option<Attr>,
}

impl Volume {
    /// The volume's id.
    pub fn id(&self) -> VolumeId {
        self.info.id
    }

    /// Its entry in the cluster map, as of when this handle was created.
    pub fn info(&self) -> &site::Volume {
        &self.info
    }

    /// The client it belongs to.
    pub fn client(&self) -> &Client {
        &self.client
    }

    // -- queries --

    /// Looks up a name in a directory.
    pub async fn lookup(&self, cred: &Cred, parent: Ino, name: Name) -> Result<Found> {
        match self.query(cred, &Query::Lookup { parent, name }).await? {
            Answer::Found(Found::Inode(attr)) => Ok(Found::Inode(self.merged(attr))),
            // A junction would lead out of the snapshot into a live volume.
            Answer::Found(Found::Junction(_)) if !self.is_live() => Err(Error::Refused(Refusal::NoEntry)),
            Answer::Found(junction) => Ok(junction),
            _ => Err(Error::unexpected("lookup")),
        }
    }

    /// An inode's attributes. The size and times include this client's uncommitted writes.
    pub async fn getattr(&self, cred: &Cred, ino: Ino) -> Result<Attr> {
        match self.query(cred, &Query::Getattr { ino }).await? {
            Answer::Attr(attr) => Ok(self.merged(attr)),
            _ => Err(Error::unexpected("getattr")),
        }
    }

    /// Lists up to `limit` entries of a directory, sorted by name and starting after `after`.
    ///
    /// The [manifest](crate::releases::MANIFEST) of a published version is left out, as `.snapshot` is, so that a
    /// program that reads every file of the directory does not take it for data.
    pub async fn readdir(
        &self,
        cred: &Cred,
        dir: Ino,
        mut after: Option<Name>,
        limit: u32,
        with_attrs: bool,
    ) -> Result<Listing> {
        loop {
            let mut asked = Instant::now();
            match self.query_when(cred, &Query::Readdir { dir, after, limit, with_attrs }, &mut asked).await? {
                Answer::Entries { mut entries, end, dir } => {
                    after = entries.last().map(|last| last.name.clone());

                    if !self.is_live() {
                        entries.retain(|entry| !matches!(entry.dirent, Dirent::Junction(_)));
                    }
                    if releases::is_version(&dir) {
                        entries.retain(|entry| entry.name.as_bytes() != releases::MANIFEST.as_bytes());
                    }
                    for entry in &mut entries {
                        entry.attr = entry.attr.take().map(|attr| self.merged(attr));
                    }

                    if !entries.is_empty() || end || after.is_none() {
                        return Ok(Listing { entries, end, dir, asked });
                    }
                }
                _ => return Err(Error::unexpected("readdir")),
            }
        }
    }

    /// A symbolic link's target.
    pub async fn readlink(&self, cred: &Cred, ino: Ino) -> Result<Bytes> {
        match self.query(cred, &Query::Readlink { ino }).await? {
            Answer::Bytes(target) => Ok(target),
            _ => Err(Error::unexpected("readlink")),
        }
    }

    /// An extended attribute's value.
    pub async fn get_xattr(&self, cred: &Cred, ino: Ino, name: XattrName) -> Result<Bytes> {
        self.flush_permissions(ino).await;
        match self.query(cred, &Query::GetXattr { ino, name }).await? {
            Answer::Bytes(value) => Ok(value),
            _ => Err(Error::unexpected("getxattr")),
        }
    }

    /// Names of an inode's extended attributes.
    pub async fn list_xattr(&self, cred: &Cred, ino: Ino) -> Result<Vec<Bytes>> {
        match self.query(cred, &Query::ListXattr { ino }).await? {
            Answer::Names(names) => Ok(names),
            _ => Err(Error::unexpected("listxattr")),
        }
    }

    /// The volume's usage and quotas.
    pub async fn statfs(&self, cred: &Cred) -> Result<VolumeUse> {
        match self.query(cred, &Query::Statfs).await? {
            Answer::Statfs(used) => Ok(used),
            _ => Err(Error::unexpected("statfs")),
        }
    }

    /// Checks that `cred` has the permissions in `mask` (4 read, 2 write, 1 execute). Fails with EACCES otherwise.
    pub async fn access(&self, cred: &Cred, ino: Ino, mask: u8) -> Result<()> {
        self.flush_permissions(ino).await;
        match self.query(cred, &Query::Access { ino, mask }).await? {
            Answer::Done => Ok(()),
            _ => Err(Error::unexpected("access")),
        }
    }

    /// Sets the hard quotas for bytes and inodes; 0 means unlimited. Existing data is kept, but nothing can be added
    /// while usage exceeds a quota. Administrators only.
    ///
    /// # Errors
    /// The volume has been deleted, or a client does not return its write leases.
    pub async fn set_quota(&self, max_bytes: u64, max_inodes: u64) -> Result<()> {
        self.send_quota(Quota { bytes: max_bytes, inodes: max_inodes, soft: false }).await
    }

    /// Sets the soft quotas for bytes and inodes; 0 means none. [`Volume::usage`] reports when one is exceeded, but
    /// writes still succeed. Administrators only.
    ///
    /// # Errors
    /// The volume has been deleted.
    pub async fn set_soft_quota(&self, bytes: u64, inodes: u64) -> Result<()> {
        self.send_quota(Quota { bytes, inodes, soft: true }).await
    }

    async fn send_quota(&self, limits: Quota) -> Result<()> {
        let shared = &self.client.shared;
        let id = self.info.id;
        let group = self.info.group;

        let mut retry = Retry::new(&shared.options);
        let set = shared.at_leader(group, &mut retry, |addr, wait| {
            let servers = shared.servers.clone();
            let call = shared.plain_call(wait);
            async move { servers.set_volume_quota(&addr, call, group, id, limits).await }
        });
        Ok(set.await?)
    }

    /// Makes durable this client's writes to the volume's files, and the changes it buffered under write leases.
    ///
    /// # Errors
    /// Returns the first error, after syncing everything else: data was lost (reported once), or cannot be made durable
    /// within the deadline.
    pub async fn sync(&self) -> Result<()> {
        if !self.is_live() {
            return Ok(());
        }
        let files = self.client.shared.files.dirty(self.info.id).into_iter();
        let settled = futures::stream::iter(files.map(|file| async move { file.settle().await }));
        let first = settled
            .buffer_unordered(MAX_CONCURRENT_FLUSHES)
            .fold(Ok(()), |first, result| async { first.and(result) })
            .await;
        first.and(self.client.shared.sync_leases(self.info.id).await)
    }

    // -- namespace mutations --

    /// Creates a directory.
    pub async fn mkdir(&self, cred: &Cred, parent: Ino, name: Name, mode: u16) -> Result<Attr> {
        self.created(cred, Op::Mkdir { parent, name, mode }).await.map(|(attr, _)| attr)
    }

    /// Creates a regular file without opening it, and returns whether it is new. Without `exclusive`, an existing file
    /// is returned.
    pub async fn create(
        &self,
        cred: &Cred,
        parent: Ino,
        name: Name,
        mode: u16,
        exclusive: bool,
    ) -> Result<(Attr, bool)> {
        self.created(cred, Op::Create { parent, name, mode, exclusive }).await
    }

    /// Creates a file of any type except directory and symbolic link.
    pub async fn mknod(&self, cred: &Cred, parent: Ino, name: Name, kind: Kind, mode: u16, rdev: u32) -> Result<Attr> {
        self.created(cred, Op::Mknod { parent, name, kind, mode, rdev }).await.map(|(attr, _)| attr)
    }

    /// Creates a symbolic link.
    pub async fn symlink(&self, cred: &Cred, parent: Ino, name: Name, target: Bytes) -> Result<Attr> {
        self.created(cred, Op::Symlink { parent, name, target }).await.map(|(attr, _)| attr)
    }

    /// Creates a hard link. This client's writes to the file, and to any file it has closed, are durable before the new
    /// name appears.
    pub async fn link(&self, cred: &Cred, ino: Ino, parent: Ino, name: Name) -> Result<Attr> {
        self.settle(ino).await?;
        self.client.shared.wait_for_closed_files(self.info.id).await?;
        self.attr(cred, Op::Link { ino, parent, name }).await
    }

    /// Removes a name that is not a directory. Returns the inode's attributes afterwards; `nlink` is 0 if that was its
    /// last link.
    pub async fn unlink(&self, cred: &Cred, parent: Ino, name: Name) -> Result<Attr> {
        self.removed(cred, Op::Unlink { parent, name }).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, cred: &Cred, parent: Ino, name: Name) -> Result<Attr> {
        self.removed(cred, Op::Rmdir { parent, name }).await
    }

    /// Renames a file or directory. This client's writes to the file (to both files in an exchange) are durable before
    /// the new name appears. If some were lost, the loss is reported once and nothing is renamed. Writes to any file
    /// that this client has closed become durable first too, because a rename often publishes a directory, or a
    /// manifest that refers to other files.
    pub async fn rename(
        &self,
        cred: &Cred,
        parent: Ino,
        name: Name,
        new_parent: Ino,
        new_name: Name,
        mode: RenameMode,
    ) -> Result<Renamed> {
        let shared = &self.client.shared;
        if !shared.files.dirty(self.info.id).is_empty() || shared.has_write_back_errors(self.info.id) {
            let other = (mode == RenameMode::Exchange).then_some((new_parent, &new_name));
            for (dir, named) in std::iter::once((parent, &name)).chain(other) {
                if let Found::Inode(attr) = self.lookup(cred, dir, named.clone()).await? {
                    self.settle(attr.ino).await?;
                }
            }
        }
        shared.wait_for_closed_files(self.info.id).await?;
        match self.apply(cred, Op::Rename { parent, name, new_parent, new_name, mode }).await? {
            Outcome::Renamed { attr, replaced } => {
                Ok(Renamed { attr: self.merged(attr), replaced: replaced.map(|attr| self.merged(*attr)) })
            }
            _ => Err(Error::unexpected("rename")),
        }
    }

    /// Creates a junction: a directory entry that leads to the root of the volume in `slot`. Superuser only.
    pub async fn create_junction(&self, cred: &Cred, parent: Ino, name: Name, slot: SlotRef) -> Result<()> {
        self.apply(cred, Op::MakeJunction { parent, name, slot }).await.map(drop)
    }

    /// Removes a junction, but not its volume. Superuser only.
    pub async fn remove_junction(&self, cred: &Cred, parent: Ino, name: Name) -> Result<()> {
        self.forget_junction(parent, &name);
        self.apply(cred, Op::RemoveJunction { parent, name }).await.map(drop)
    }

    /// The volume a junction leads to.
    pub async fn follow_junction(&self, slot: SlotRef) -> Result<Volume> {
        self.client.follow_junction(slot).await
    }

    // -- inode mutations --

    /// Sets attributes. If the file has uncommitted writes, the change is piggybacked on the next commit. The exception
    /// is a change of mode or owner on a file with committed data, which is applied immediately.
    pub async fn setattr(&self, cred: &Cred, ino: Ino, set: SetAttr) -> Result<Attr> {
        if let Some(state) = self.open_state(ino)
            && state.is_dirty()
        {
            return state.setattr(cred, set).await;
        }
        self.attr(cred, Op::Setattr { ino, set }).await
    }

    /// Sets the size, together with the attributes in `set`.
    pub async fn truncate(&self, cred: &Cred, ino: Ino, size: u64, set: SetAttr) -> Result<Attr> {
        if let Some(state) = self.open_state(ino) {
            return state.truncate(cred, size, set, false).await;
        }
        let attr = self.attr(cred, Op::Truncate { ino, size, set, opened: false }).await?;
        if size == 0 {
            self.client.shared.take_write_back_error(self.info.id, ino);
        }
        Ok(attr)
    }

    /// Preallocates, punches a hole in, or zeroes a range, like `fallocate`.
    pub async fn allocate(&self, cred: &Cred, ino: Ino, mode: AllocateMode, offset: u64, len: u64) -> Result<Attr> {
        self.settle(ino).await?;
        self.attr(cred, Op::Allocate { ino, mode, offset, len }).await
    }

    /// Copies a range of `source` in this volume to `target` in `target_volume` by sharing chunks (a reflink). Fails
    /// with EXDEV if the volumes are in different spaces or the source is in a snapshot. Returns the number of bytes
    /// copied and the target's attributes. The count is short at the end of the source, or at the size limit of one
    /// command.
    #[allow(clippy::too_many_arguments)]
    pub async fn copy_range(
        &self,
        cred: &Cred,
        source: Ino,
        source_offset: u64,
        target_volume: &Volume,
        target: Ino,
        target_offset: u64,
        len: u64,
    ) -> Result<(u64, Attr)> {
        if !self.is_live() {
            return Err(Error::Refused(Refusal::CrossVolume));
        }

        self.settle(source).await?;
        target_volume.settle(target).await?;
        if self.info.id != target_volume.info.id {
            // The metadata group reads the source from its own records, so send the buffered changes first.
            self.client.shared.flush_leases(self.info.id).await?;
        }

        let op = Op::CopyRange { source_volume: self.info.id, source, source_offset, target, target_offset, len };
        match target_volume.apply(cred, op).await? {
            Outcome::Copied { len, attr } => Ok((len, target_volume.merged(attr))),
            _ => Err(Error::unexpected("copy_range")),
        }
    }

    /// Sets an extended attribute.
    pub async fn set_xattr(&self, cred: &Cred, ino: Ino, name: XattrName, value: Bytes, mode: XattrMode) -> Result<()> {
        if name == XattrName::capability() {
            // A later commit of earlier writes would clear `security.capability`.
            self.settle(ino).await?;
        }
        self.flush_permissions(ino).await;
        let set = self.apply(cred, Op::SetXattr { ino, name, value, mode }).await;
        self.mark_attrs_stale(ino);
        set.map(drop)
    }

    /// Replaces the access or default ACL of an inode whose name is `entry`. Fails with [`Refusal::Changed`] unless that
    /// ACL is still as in `seen`. Needs feature level 12.
    pub async fn swap_acl(&self, cred: &Cred, seen: &Attr, entry: Bytes, is_default: bool, new: &Acl) -> Result<()> {
        let ino = seen.ino;
        let old = match is_default {
            true => seen.default_acl.as_ref().map_or_else(Bytes::new, Acl::to_value),
            false => seen.acl.clone().unwrap_or_else(|| Acl::from_mode(seen.mode)).to_value(),
        };

        self.flush_permissions(ino).await;
        let swapped = self.apply(cred, Op::SwapAcl { ino, entry, is_default, old, new: new.to_value() }).await;
        self.mark_attrs_stale(ino);
        swapped.map(drop)
    }

    /// Removes an extended attribute.
    pub async fn remove_xattr(&self, cred: &Cred, ino: Ino, name: XattrName) -> Result<()> {
        self.flush_permissions(ino).await;
        let removed = self.apply(cred, Op::RemoveXattr { ino, name }).await;
        self.mark_attrs_stale(ino);
        removed.map(drop)
    }

    // -- files --

    /// Opens a regular file. Fails with EACCES unless `cred` has the requested access. Permissions are checked only
    /// here, not on each read or write.
    pub async fn open(&self, cred: &Cred, ino: Ino, read: bool, write: bool) -> Result<File> {
        File::open(self, cred, ino, read, write).await
    }

    /// Creates a regular file and opens it for reading and writing. Without `exclusive`, an existing file is opened.
    /// Also returns whether the file is new.
    pub async fn create_file(
        &self,
        cred: &Cred,
        parent: Ino,
        name: Name,
        mode: u16,
        exclusive: bool,
    ) -> Result<(File, Attr, bool)> {
        File::create(self, cred, parent, name, mode, exclusive).await
    }

    /// Creates and opens an unnamed regular file as if in `parent`, like `O_TMPFILE`. It is deleted on close unless
    /// [`Volume::link`] gives it a name.
    pub async fn create_tmpfile(&self, cred: &Cred, parent: Ino, mode: u16) -> Result<(File, Attr)> {
        File::create_tmpfile(self, cred, parent, mode).await
    }

    // -- helpers --

    pub(crate) async fn apply(&self, cred: &Cred, op: Op) -> Result<Outcome> {
        self.check_writable()?;
        self.client.shared.apply(self.info.space, cred, self.target(), &op).await
    }

    pub(crate) async fn query(&self, cred: &Cred, query: &Query) -> Result<Answer> {
        self.query_when(cred, query, &mut Instant::now()).await
    }

    /// Like `query`, and sets `asked`: the reply was current at some point after it.
    async fn query_when(&self, cred: &Cred, query: &Query, asked: &mut Instant) -> Result<Answer> {
        let space = self.info.space;
        let volume = self.info.id;
        match self.state {
            HandleState::Live => {
                let answer = self.client.shared.query_when(space, cred, volume, query, asked).await;
                if self.fencing == Fencing::All {
                    let was_deleted = answer.as_ref().is_err_and(is_deleted);
                    Box::pin(self.check_after_query(was_deleted)).await?;
                }
                answer
            }
            HandleState::List => self.query_snapshot_dir(cred, query).await,
            HandleState::At(epoch) => {
                let query = Query::At { epoch, query: Box::new(query.clone()) };
                self.client.shared.query(space, cred, volume, &query).await
            }
        }
    }

    /// The state of an inode, if it is open in this client.
    fn open_state(&self, ino: Ino) -> Option<Arc<FileState>> {
        self.is_live().then(|| self.client.shared.files.find(self.info.id, ino)).flatten()
    }

    /// Commits this client's writes to an inode, and reports any that were lost.
    pub(crate) async fn settle(&self, ino: Ino) -> Result<()> {
        if let Some(state) = self.open_state(ino) {
            state.settle().await?;
        }
        self.client.shared.check_write_back_error(self.info.id, ino)
    }

    /// Commits this client's pending changes to an inode's mode or owner.
    async fn flush_permissions(&self, ino: Ino) {
        if let Some(state) = self.open_state(ino) {
            state.flush_permissions().await;
        }
    }

    /// Marks the cached attributes of an open file as stale.
    fn mark_attrs_stale(&self, ino: Ino) {
        if let Some(state) = self.open_state(ino) {
            state.mark_attrs_stale();
        }
    }

    async fn created(&self, cred: &Cred, op: Op) -> Result<(Attr, bool)> {
        match self.apply(cred, op).await? {
            Outcome::Created { attr, fresh } => Ok((attr, fresh)),
            _ => Err(Error::unexpected("a create request")),
        }
    }

    pub(crate) async fn attr(&self, cred: &Cred, op: Op) -> Result<Attr> {
        match self.apply(cred, op).await? {
            Outcome::Attr(attr) => Ok(self.merged(attr)),
            _ => Err(Error::unexpected("an attribute change")),
        }
    }

    async fn removed(&self, cred: &Cred, op: Op) -> Result<Attr> {
        match self.apply(cred, op).await? {
            Outcome::Removed { attr } => Ok(self.merged(attr)),
            _ => Err(Error::unexpected("a removal")),
        }
    }

    /// Overlays this client's uncommitted changes on attributes from the server.
    pub(crate) fn merged(&self, attr: Attr) -> Attr {
        match self.open_state(attr.ino) {
            Some(state) => state.observe(attr),
            None => attr,
        }
    }
}
