//! Namespace operations: lookup, create, link, rename and remove.

use bytes::Bytes;
use tokio::time::Instant;
use weft_client::{Attr, Cred, Found, Kind, RenameMode, SlotRef, Volume};

use super::{FsResult, MAX_ATTEMPTS, State, parse_name};
use crate::request::{Entry, Errno, NodeId, Process, Ttl};

const WHITEOUT_NO_REPLACE: u32 = libc::RENAME_WHITEOUT | libc::RENAME_NOREPLACE;

/// The mode requested for a new inode.
#[derive(Clone, Copy, Debug)]
pub(super) struct CreateMode {
    /// The file type and permissions, before the umask is applied.
    pub(super) bits: u32,
    pub(super) umask: u16,
}

impl State {
    pub(super) async fn lookup(&self, cred: &Cred, parent: NodeId, name: Bytes) -> FsResult<Entry> {
        let place = self.inode_ref(parent)?;
        let parsed = parse_name(name.clone())?;
        if let Some(entry) = self.lookup_snapshot(cred, parent, &place, &parsed).await? {
            return Ok(entry);
        }
        let mut left = MAX_ATTEMPTS;
        loop {
            left -= 1;
            let asked = self.inodes.now();
            let at = Instant::now();
            match place.volume.lookup(cred, place.ino, parsed.clone()).await? {
                Found::Inode(attr) => {
                    if attr.kind != Kind::Directory {
                        self.readdirplus.file_looked_up(parent, at);
                    }
                    let node = self.sibling(&place, attr.ino);
                    let unchanged = self.inodes.unchanged_since(node, asked);
                    if unchanged || left == 0 {
                        let mut entry = self.named(parent, &name, &place, attr, at).await?;
                        if !unchanged || !self.inodes.names_unchanged_since(parent, asked) {
                            entry.ttl = Ttl::default();
                        }
                        return Ok(entry);
                    }
                }
                Found::Junction(slot) => {
                    let (volume, attr, at) = cross(cred, &place.volume, slot).await?;
                    return self.entry(&volume, attr, Some(parent), at).await;
                }
            }
        }
    }

    pub(super) async fn readlink(&self, process: Process, node: NodeId) -> FsResult<Bytes> {
        let place = self.inode_ref(node)?;
        Ok(place.volume.readlink(&self.cred(process), place.ino).await?)
    }

    pub(super) async fn mknod(
        &self,
        process: Process,
        parent: NodeId,
        name: Bytes,
        mode: CreateMode,
        rdev: u32,
    ) -> FsResult<Entry> {
        let place = self.inode_ref(parent)?;
        let kind = match mode.bits & libc::S_IFMT {
            // A file type of zero means a regular file; see mknod(2).
            0 | libc::S_IFREG => Kind::File,
            libc::S_IFIFO => Kind::Fifo,
            libc::S_IFSOCK => Kind::Socket,
            libc::S_IFCHR => Kind::CharDevice,
            libc::S_IFBLK => Kind::BlockDevice,
            _ => return Err(Errno(libc::EINVAL)),
        };
        let cred = Cred { umask: mode.umask, ..self.cred(process) };
        let asked = Instant::now();
        let new = parse_name(name.clone())?;
        let attr = place.volume.mknod(&cred, place.ino, new, kind, permissions(mode.bits), rdev).await?;
        self.inodes.renamed(parent);
        self.named(parent, &name, &place, attr, asked).await
    }

    pub(super) async fn mkdir(
        &self,
        process: Process,
        parent: NodeId,
        name: Bytes,
        mode: CreateMode,
    ) -> FsResult<Entry> {
        let place = self.inode_ref(parent)?;
        let cred = Cred { umask: mode.umask, ..self.cred(process) };
        let asked = Instant::now();
        let attr = place.volume.mkdir(&cred, place.ino, parse_name(name.clone())?, permissions(mode.bits)).await?;
        self.inodes.renamed(parent);
        self.named(parent, &name, &place, attr, asked).await
    }

    pub(super) async fn symlink(
        &self,
        process: Process,
        parent: NodeId,
        name: Bytes,
        target: Bytes,
    ) -> FsResult<Entry> {
        let place = self.inode_ref(parent)?;
        let asked = Instant::now();
        let attr = place.volume.symlink(&self.cred(process), place.ino, parse_name(name.clone())?, target).await?;
        self.inodes.renamed(parent);
        self.named(parent, &name, &place, attr, asked).await
    }

    pub(super) async fn link(&self, process: Process, node: NodeId, parent: NodeId, name: Bytes) -> FsResult<Entry> {
        let source = self.inode_ref(node)?;
        let place = self.inode_ref(parent)?;
        if !source.volume.is_same(&place.volume) {
            return Err(Errno(libc::EXDEV));
        }
        let asked = Instant::now();
        let attr = place.volume.link(&self.cred(process), source.ino, place.ino, parse_name(name.clone())?).await?;
        self.inodes.changed(node);
        self.inodes.renamed(parent);
        self.named(parent, &name, &place, attr, asked).await
    }

    pub(super) async fn unlink(&self, process: Process, parent: NodeId, name: Bytes) -> FsResult<()> {
        let place = self.inode_ref(parent)?;
        let attr = place.volume.unlink(&self.cred(process), place.ino, parse_name(name)?).await?;
        self.inodes.changed(self.sibling(&place, attr.ino));
        self.inodes.renamed(parent);
        Ok(())
    }

    pub(super) async fn rmdir(&self, process: Process, parent: NodeId, name: Bytes) -> FsResult<()> {
        let place = self.inode_ref(parent)?;
        let attr = place.volume.rmdir(&self.cred(process), place.ino, parse_name(name)?).await?;
        self.inodes.renamed(self.sibling(&place, attr.ino));
        self.inodes.renamed(parent);
        Ok(())
    }

    pub(super) async fn rename(
        &self,
        process: Process,
        parent: NodeId,
        name: Bytes,
        new_parent: NodeId,
        new_name: Bytes,
        flags: u32,
    ) -> FsResult<()> {
        let mode = match flags {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            libc::RENAME_WHITEOUT => RenameMode::Whiteout,
            WHITEOUT_NO_REPLACE => RenameMode::WhiteoutNoReplace,
            _ => return Err(Errno(libc::EINVAL)),
        };
        let source = self.inode_ref(parent)?;
        let target = self.inode_ref(new_parent)?;
        if !source.volume.is_same(&target.volume) {
            return Err(Errno(libc::EXDEV));
        }
        let name = parse_name(name)?;
        let new_name = parse_name(new_name)?;
        let cred = self.cred(process);
        let asked = Instant::now();
        let renamed = source.volume.rename(&cred, source.ino, name.clone(), target.ino, new_name.clone(), mode).await?;
        // Do this first, so that a concurrent lookup of the old name gets no TTL.
        self.inodes.renamed(parent);
        self.inodes.renamed(new_parent);
        self.track_renamed(new_parent, new_name.to_bytes(), &target, &renamed.attr, asked);
        let mut moved = vec![self.sibling(&source, renamed.attr.ino)];
        if let Some(replaced) = &renamed.replaced {
            self.inodes.renamed(self.sibling(&source, replaced.ino));
        }
        if mode == RenameMode::Exchange
            && let Ok(Found::Inode(other)) = source.volume.lookup(&cred, source.ino, name.clone()).await
        {
            self.track_renamed(parent, name.to_bytes(), &source, &other, asked);
            moved.push(self.sibling(&source, other.ino));
        }
        for node in moved {
            self.inodes.changed(node);
            if parent != new_parent {
                // The file is now covered by another directory's lease, if any. Its attributes and pages were cached
                // under the old one.
                self.invalidator.drop_pages(node).await;
            }
        }
        Ok(())
    }
}

/// Follows a junction. Returns the target volume, the attributes of its root, and when they were requested.
pub(super) async fn cross(cred: &Cred, from: &Volume, slot: SlotRef) -> FsResult<(Volume, Attr, Instant)> {
    let asked = Instant::now();
    let root = from.client().cross_junction(cred, slot).await?;
    // Each path lookup comes through here again. What the kernel holds below, such as a working directory, stays.
    Ok((root.volume.unfenced(), root.found, asked))
}

/// The permission bits of a mode. The umask is sent to the servers separately.
pub(super) fn permissions(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}
