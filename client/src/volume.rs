//! A volume: the calls of POSIX on inode numbers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, ViewId, VolumeId};
use weft_core::name::{Name, XattrName};
use weft_core::namespace::atime::Access;
use weft_core::namespace::inode::{Attr, Dirent, Kind, SlotRef};
use weft_core::namespace::op::{AllocateMode, Op, RenameMode, SetAttr, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, ListedEntry, Query, VolumeUse};
use weft_core::refusal::Refusal;
use weft_core::site;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::{File, FileState};
use crate::lease::BELIEVED;
use crate::servers::Limits;
use crate::snapshot::Sight;
use crate::trial::Trial;

/// Files made durable at the same time.
const AT_ONCE: usize = 32;

/// A volume of the site. Cloning it is cheap. Every method takes the credentials on whose behalf it is made and fails
/// with what POSIX says for the call ([`Error::errno`]).
#[derive(Clone)]
pub struct Volume {
    pub(crate) client: Client,
    pub(crate) info: Arc<site::Volume>,
    pub(crate) sight: Sight,
}

/// A part of a directory's listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// In name order. Go on after the last one's name.
    pub entries: Vec<ListedEntry>,
    /// Whether the directory ends here.
    pub end: bool,
    /// The directory itself.
    pub dir: Attr,
    /// All this was so at some moment after this one: [`Volume::sure_for`] tells for how long it stays so.
    pub asked: Instant,
}

/// What a rename did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renamed {
    /// The inode that moved, after it.
    pub attr: Attr,
    /// What the new name stood for before, after losing it: `nlink` 0 if that was its last.
    pub replaced: Option<Attr>,
}

impl Volume {
    /// Its id.
    pub fn id(&self) -> VolumeId {
        self.info.id
    }

    /// The high 24 bits of its inode numbers on mounts.
    pub fn view(&self) -> ViewId {
        self.info.view
    }

    /// What the site knows of it.
    pub fn info(&self) -> &site::Volume {
        &self.info
    }

    /// The client it belongs to.
    pub fn client(&self) -> &Client {
        &self.client
    }

    // -- questions --

    /// What a name in a directory stands for.
    pub async fn lookup(&self, cred: &Cred, parent: Ino, name: Name) -> Result<Found> {
        match self.query(cred, &Query::Lookup { parent, name }).await? {
            Answer::Found(Found::Inode(attr)) => Ok(Found::Inode(self.merged(attr))),
            // It would lead to the present.
            Answer::Found(Found::Junction(_)) if !self.is_live() => Err(Error::Refused(Refusal::NoEntry)),
            Answer::Found(junction) => Ok(junction),
            _ => Err(Error::unexpected("lookup")),
        }
    }

    /// An inode's attributes, with the size and times of what this client has written and not committed yet.
    pub async fn getattr(&self, cred: &Cred, ino: Ino) -> Result<Attr> {
        match self.query(cred, &Query::Getattr { ino }).await? {
            Answer::Attr(attr) => Ok(self.merged(attr)),
            _ => Err(Error::unexpected("getattr")),
        }
    }

    /// Up to `limit` entries of a directory after a name, in name order.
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
        self.settle_rights(ino).await;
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

    /// Use and limits of the volume.
    pub async fn statfs(&self, cred: &Cred) -> Result<VolumeUse> {
        match self.query(cred, &Query::Statfs).await? {
            Answer::Statfs(used) => Ok(used),
            _ => Err(Error::unexpected("statfs")),
        }
    }

    /// Whether `cred` may do what `mask` says: 4 read, 2 write, 1 execute. EACCES if not.
    pub async fn access(&self, cred: &Cred, ino: Ino, mask: u8) -> Result<()> {
        self.settle_rights(ino).await;
        match self.query(cred, &Query::Access { ino, mask }).await? {
            Answer::Done => Ok(()),
            _ => Err(Error::unexpected("access")),
        }
    }

    /// Sets how many bytes and inodes the volume may hold; 0: no limit. What is there already stays, and nothing is added
    /// while it is more. For administrators.
    ///
    /// # Errors
    /// The volume is gone, or a mount does not give back what it works on alone.
    pub async fn set_limits(&self, max_bytes: u64, max_inodes: u64) -> Result<()> {
        self.limit(Limits { bytes: max_bytes, inodes: max_inodes, soft: false }).await
    }

    /// Sets from where on [`Volume::usage`] tells that the volume holds much; 0: never. Nothing is refused for it. For
    /// administrators.
    ///
    /// # Errors
    /// The volume is gone.
    pub async fn set_soft_limits(&self, bytes: u64, inodes: u64) -> Result<()> {
        self.limit(Limits { bytes, inodes, soft: true }).await
    }

    async fn limit(&self, limits: Limits) -> Result<()> {
        let (shared, id, group) = (&self.client.shared, self.info.id, self.info.group);
        let mut trial = Trial::new(&shared.options);
        let set = shared.at_leader(group, &mut trial, |addr, wait| {
            let (servers, call) = (shared.servers.clone(), shared.plain_call(wait));
            async move { servers.limit_volume(&addr, call, group, id, limits).await }
        });
        Ok(set.await?)
    }

    /// Makes durable what this client was answered below write leases, and what it wrote to files of the volume.
    ///
    /// # Errors
    /// The first of them, after everything else was made durable: some of it is lost (told once), or can't be made durable
    /// within the deadline.
    pub async fn sync(&self) -> Result<()> {
        if !self.is_live() {
            return Ok(());
        }
        let files = self.client.shared.files.dirty(self.info.id).into_iter();
        let settled = futures::stream::iter(files.map(|file| async move { file.settle().await }));
        let first = settled.buffer_unordered(AT_ONCE).fold(Ok(()), |first, result| async { first.and(result) }).await;
        first.and(self.client.shared.settle_leases(self.info.id).await)
    }

    /// For how long nobody else changes what was asked at `asked` or later about a directory, unless [`Client::forgets`] says so
    /// before: up to a second, and no time at all without a lease.
    pub fn sure_for(&self, dir: Ino, asked: Instant) -> Duration {
        self.sure((dir, dir), asked)
    }

    /// The same of any inode. A file is leased with the directory where it last got a name ([`Attr::parent`]).
    pub fn sure_of(&self, attr: &Attr, asked: Instant) -> Duration {
        self.sure((if attr.kind == Kind::Directory { attr.ino } else { attr.parent }, attr.ino), asked)
    }

    fn sure(&self, leased: (Ino, Ino), asked: Instant) -> Duration {
        match self.sight {
            Sight::Live => self.client.shared.sure(self.info.id, leased, asked),
            // Its attributes are those of the root directory.
            Sight::List => self.client.shared.sure(self.info.id, (Ino::ROOT, Ino::ROOT), asked),
            Sight::At(_) => BELIEVED,
        }
    }

    /// The same of the name that an inode has in a directory.
    pub fn sure_of_name(&self, dir: Ino, attr: &Attr, asked: Instant) -> Duration {
        match self.sight {
            Sight::Live => self.client.shared.sure_of_name(self.info.id, dir, attr, asked),
            // A snapshot that is deleted may be shown for as long.
            Sight::List | Sight::At(_) => BELIEVED,
        }
    }

    // -- changes of the tree --

    /// Makes a directory.
    pub async fn mkdir(&self, cred: &Cred, parent: Ino, name: Name, mode: u16) -> Result<Attr> {
        self.created(cred, Op::Mkdir { parent, name, mode }).await.map(|(attr, _)| attr)
    }

    /// Makes a regular file without opening it. Without `exclusive` an existing one is returned, `false` beside it.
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

    /// Makes a file of any kind but directory and symbolic link.
    pub async fn mknod(&self, cred: &Cred, parent: Ino, name: Name, kind: Kind, mode: u16, rdev: u32) -> Result<Attr> {
        self.created(cred, Op::Mknod { parent, name, kind, mode, rdev }).await.map(|(attr, _)| attr)
    }

    /// Makes a symbolic link.
    pub async fn symlink(&self, cred: &Cred, parent: Ino, name: Name, target: Bytes) -> Result<Attr> {
        self.created(cred, Op::Symlink { parent, name, target }).await.map(|(attr, _)| attr)
    }

    /// Makes another name of a file. What this client wrote to it is durable before the name is there, and so is what it wrote to
    /// any file and closed.
    pub async fn link(&self, cred: &Cred, ino: Ino, parent: Ino, name: Name) -> Result<Attr> {
        self.settle(ino).await?;
        self.client.shared.settle_closed(self.info.id).await?;
        self.attr(cred, Op::Link { ino, parent, name }).await
    }

    /// Removes a name of anything but a directory. Returns the inode after it: `nlink` 0 if that was its last name.
    pub async fn unlink(&self, cred: &Cred, parent: Ino, name: Name) -> Result<Attr> {
        self.removed(cred, Op::Unlink { parent, name }).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, cred: &Cred, parent: Ino, name: Name) -> Result<Attr> {
        self.removed(cred, Op::Rmdir { parent, name }).await
    }

    /// Moves a name. What this client wrote to the file, and to one that changes places with it, is durable before the new
    /// name is there; if some of it is lost, that is said (once) and nothing is moved. What it wrote to any file and closed is
    /// durable before, too: whoever moves a directory to its place, or a file that names others, has written those first.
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
        if !shared.files.dirty(self.info.id).is_empty() || shared.has_lost(self.info.id) {
            let other = (mode == RenameMode::Exchange).then_some((new_parent, &new_name));
            for (dir, named) in std::iter::once((parent, &name)).chain(other) {
                if let Found::Inode(attr) = self.lookup(cred, dir, named.clone()).await? {
                    self.settle(attr.ino).await?;
                }
            }
        }
        shared.settle_closed(self.info.id).await?;
        match self.apply(cred, Op::Rename { parent, name, new_parent, new_name, mode }).await? {
            Outcome::Renamed { attr, replaced } => {
                Ok(Renamed { attr: self.merged(attr), replaced: replaced.map(|attr| self.merged(*attr)) })
            }
            _ => Err(Error::unexpected("rename")),
        }
    }

    /// Makes a junction: a name that stands for the root of the volume in a slot. Superuser only.
    pub async fn make_junction(&self, cred: &Cred, parent: Ino, name: Name, slot: SlotRef) -> Result<()> {
        self.apply(cred, Op::MakeJunction { parent, name, slot }).await.map(drop)
    }

    /// Removes a junction; the volume stays. Superuser only.
    pub async fn remove_junction(&self, cred: &Cred, parent: Ino, name: Name) -> Result<()> {
        self.apply(cred, Op::RemoveJunction { parent, name }).await.map(drop)
    }

    /// The volume a junction leads to.
    pub async fn follow(&self, slot: SlotRef) -> Result<Volume> {
        self.client.follow(slot).await
    }

    // -- changes of an inode --

    /// Sets attributes. For a file with written data not committed yet, they ride in its next commit, but for rights to what
    /// others can read of it already.
    pub async fn setattr(&self, cred: &Cred, ino: Ino, set: SetAttr) -> Result<Attr> {
        if let Some(state) = self.open_state(ino)
            && state.is_dirty()
        {
            return state.setattr(cred, set).await;
        }
        self.attr(cred, Op::Setattr { ino, set }).await
    }

    /// Says that files were read and directories listed, [`weft_core::limits::MAX_ACCESSES`] at the most: their times of access
    /// move as with `relatime`. Reading by itself moves none. Whoever has a lease, this client too, may go on answering with the
    /// former times.
    pub async fn accessed(&self, cred: &Cred, reads: Vec<Access>) -> Result<()> {
        self.apply(cred, Op::Accessed { reads }).await.map(drop)
    }

    /// Sets the size, and attributes with it.
    pub async fn truncate(&self, cred: &Cred, ino: Ino, size: u64, set: SetAttr) -> Result<Attr> {
        if let Some(state) = self.open_state(ino) {
            return state.truncate(cred, size, set, false).await;
        }
        let attr = self.attr(cred, Op::Truncate { ino, size, set, opened: false }).await?;
        if size == 0 {
            self.client.shared.take_lost(self.info.id, ino);
        }
        Ok(attr)
    }

    /// Reserves, punches or zeroes a span.
    pub async fn allocate(&self, cred: &Cred, ino: Ino, mode: AllocateMode, offset: u64, len: u64) -> Result<Attr> {
        self.settle(ino).await?;
        self.attr(cred, Op::Allocate { ino, mode, offset, len }).await
    }

    /// Shares the bytes of a span of `source` in this volume with `target` in `target_volume`, which must be of the
    /// same space (EXDEV otherwise, and for what a snapshot saw). Returns how many bytes were shared, fewer than asked at
    /// the source's end or the bound of one command, and the target's attributes.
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
            // The group reads the source as it has it.
            self.client.shared.push_leases(self.info.id).await?;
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
            // The commit of what was written before would end it.
            self.settle(ino).await?;
        }
        self.settle_rights(ino).await;
        let set = self.apply(cred, Op::SetXattr { ino, name, value, mode }).await;
        self.outdate(ino);
        set.map(drop)
    }

    /// Removes an extended attribute.
    pub async fn remove_xattr(&self, cred: &Cred, ino: Ino, name: XattrName) -> Result<()> {
        self.settle_rights(ino).await;
        let removed = self.apply(cred, Op::RemoveXattr { ino, name }).await;
        self.outdate(ino);
        removed.map(drop)
    }

    // -- files --

    /// Opens a regular file. EACCES unless `cred` may read and write as asked; rights are decided now, not at each
    /// call.
    pub async fn open(&self, cred: &Cred, ino: Ino, read: bool, write: bool) -> Result<File> {
        File::open(self, cred, ino, read, write).await
    }

    /// Makes a regular file, or without `exclusive` opens the one that is there, for reading and writing. Returns
    /// whether it is new.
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

    /// Makes a regular file that has no name yet, in the place of one in `parent`, and opens it. [`Volume::link`] gives
    /// it a name; without one it goes when it is closed.
    pub async fn create_nameless(&self, cred: &Cred, parent: Ino, mode: u16) -> Result<(File, Attr)> {
        File::create_nameless(self, cred, parent, mode).await
    }

    // -- below --

    pub(crate) async fn apply(&self, cred: &Cred, op: Op) -> Result<Outcome> {
        self.may_change()?;
        self.client.shared.apply(self.info.space, cred, self.info.id, &op).await
    }

    async fn query(&self, cred: &Cred, query: &Query) -> Result<Answer> {
        self.query_when(cred, query, &mut Instant::now()).await
    }

    /// The same, and says when: the answer was right at some moment after `asked`.
    async fn query_when(&self, cred: &Cred, query: &Query, asked: &mut Instant) -> Result<Answer> {
        let (space, volume) = (self.info.space, self.info.id);
        match self.sight {
            Sight::Live => self.client.shared.query_when(space, cred, volume, query, asked).await,
            Sight::List => self.ask_list(cred, query).await,
            Sight::At(epoch) => {
                let query = Query::At { epoch, query: Box::new(query.clone()) };
                self.client.shared.query(space, cred, volume, &query).await
            }
        }
    }

    /// The state of an inode that is open in this client.
    fn open_state(&self, ino: Ino) -> Option<Arc<FileState>> {
        self.is_live().then(|| self.client.shared.files.find(self.info.id, ino)).flatten()
    }

    /// Commits what this client wrote to an inode.
    async fn settle(&self, ino: Ino) -> Result<()> {
        if let Some(state) = self.open_state(ino) {
            state.settle().await?;
        }
        self.client.shared.tell_lost(self.info.id, ino)
    }

    /// Has the group know what this client changed of who may do what with an inode.
    async fn settle_rights(&self, ino: Ino) {
        if let Some(state) = self.open_state(ino) {
            state.settle_rights().await;
        }
    }

    /// What is known of an open file's attributes is not all.
    fn outdate(&self, ino: Ino) {
        if let Some(state) = self.open_state(ino) {
            state.outdate();
        }
    }

    async fn created(&self, cred: &Cred, op: Op) -> Result<(Attr, bool)> {
        match self.apply(cred, op).await? {
            Outcome::Created { attr, fresh } => Ok((attr, fresh)),
            _ => Err(Error::unexpected("a creation")),
        }
    }

    async fn attr(&self, cred: &Cred, op: Op) -> Result<Attr> {
        match self.apply(cred, op).await? {
            Outcome::Attr(attr) => Ok(self.merged(attr)),
            _ => Err(Error::unexpected("a change of attributes")),
        }
    }

    async fn removed(&self, cred: &Cred, op: Op) -> Result<Attr> {
        match self.apply(cred, op).await? {
            Outcome::Removed { attr } => Ok(self.merged(attr)),
            _ => Err(Error::unexpected("a removal")),
        }
    }

    /// With what this client wrote to the inode and has not committed.
    fn merged(&self, attr: Attr) -> Attr {
        match self.open_state(attr.ino) {
            Some(state) => state.observe(attr),
            None => attr,
        }
    }
}
