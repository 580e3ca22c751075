//! Conditional renames, seals, ledgers and pins. They need [`crate::FeatureLevel::RELEASES`].

use bytes::Bytes;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::MAX_SEAL_ENTRIES;
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::Attr;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::snapshot::Snapshot;
use weft_core::namespace::switch::{Revision, Source, Switch};
use weft_core::refusal::Refusal;

use crate::error::{Error, Result};
use crate::file::File;
use crate::governance::is_too_new;
use crate::volume::Volume;

impl Volume {
    /// Changes a name atomically if a condition holds. Returns the attributes of the inode that now has the name or,
    /// if the name was removed, of the one that had it. This client's writes to an unnamed source are durable first.
    ///
    /// # Errors
    /// [`Refusal::Exists`](crate::Refusal::Exists) or [`Refusal::Changed`](crate::Refusal::Changed) if the condition
    /// does not hold.
    pub async fn switch(&self, cred: &Cred, switch: Switch) -> Result<Attr> {
        if let Source::Unnamed { ino, .. } = switch.source {
            self.settle(ino).await?;
        }
        self.client.shared.wait_for_closed_files(self.info.id).await?;
        match self.apply(cred, Op::Switch(Box::new(switch))).await? {
            Outcome::Renamed { attr, .. } | Outcome::Removed { attr } => Ok(self.merged(attr)),
            _ => Err(Error::unexpected("a switch")),
        }
    }

    /// Moves a version into or out of a ledger and changes symlinks there, in order and all or none. The locks of
    /// `fence` must not have been lost, and the directory of `unchanged` must still have that revision.
    ///
    /// More than the move alone needs [`crate::FeatureLevel::REFERENCES`]. Below that, it returns false and changes
    /// nothing.
    ///
    /// # Errors
    /// As [`Volume::switch`]. [`Refusal::SessionEnded`] if the session in which `fence` was opened has ended.
    pub async fn switch_all(
        &self,
        cred: &Cred,
        fence: &File,
        switches: Vec<Switch>,
        unchanged: Option<Revision>,
    ) -> Result<bool> {
        self.check_writable()?;
        if fence.session().space != self.info.space {
            return Err(Refusal::CrossVolume.into());
        }

        let op = match (switches.as_slice(), unchanged) {
            ([only], None) => Op::Switch(Box::new(only.clone())),
            _ => Op::Switches { switches, unchanged },
        };
        let shared = &self.client.shared;
        shared.wait_for_closed_files(self.info.id).await?;
        match shared.apply_in(fence.session(), cred, self.target(), &op).await.map_err(Error::from) {
            Err(error) if matches!(op, Op::Switches { .. }) && is_too_new(&error) => Ok(false),
            switched => switched.map(|_| true),
        }
    }

    /// Removes the empty directory `dir`, which is called `name`, unless its attribute `xattr` has `value`. Below
    /// [`crate::FeatureLevel::REFERENCES`], it returns false and changes nothing.
    ///
    /// # Errors
    /// As [`Volume::rmdir`]. [`Refusal::Changed`] if it has that value, or if another directory has the name.
    pub async fn rmdir_unless(
        &self,
        cred: &Cred,
        dir: &Attr,
        name: Name,
        xattr: XattrName,
        value: Bytes,
    ) -> Result<bool> {
        match self.apply(cred, Op::RmdirUnless { parent: dir.parent, name, dir: dir.ino, xattr, value }).await {
            Err(error) if is_too_new(&error) => Ok(false),
            removed => removed.map(|_| true),
        }
    }

    /// Creates or replaces up to 256 files of at most 4 KiB with one log entry, all or none.
    ///
    /// # Errors
    /// As [`Volume::switch`]; E2BIG beyond the limits.
    pub async fn put_files(&self, cred: &Cred, dir: Ino, mode: u16, files: Vec<(Name, Bytes)>) -> Result<()> {
        self.apply(cred, Op::PutFiles { dir, mode, files }).await.map(drop)
    }

    /// Makes a directory and these entries of it immutable, also for root. Seal subdirectories first. Writes that are
    /// not committed yet will fail.
    ///
    /// # Errors
    /// [`Refusal::Changed`](crate::Refusal::Changed) if an entry does not have its revision; EINVAL if it has other
    /// hard links or is a special file; EPERM unless `cred` owns everything.
    pub async fn seal(&self, cred: &Cred, dir: Ino, entries: &[(Name, Revision)]) -> Result<Attr> {
        let mut left = entries;
        loop {
            let (batch, rest) = left.split_at(left.len().min(MAX_SEAL_ENTRIES));
            let attr = self.attr(cred, Op::Seal { dir, entries: batch.to_vec() }).await?;
            if rest.is_empty() {
                return Ok(attr);
            }
            left = rest;
        }
    }

    /// Allows a sealed directory and its entries to be removed. Discard its parent first, if that is sealed.
    ///
    /// # Errors
    /// EPERM if it is part of a ledger or of another sealed tree.
    pub async fn discard(&self, cred: &Cred, dir: Ino) -> Result<()> {
        self.attr(cred, Op::Discard { dir }).await.map(drop)
    }

    /// Makes a directory a ledger: only [`Volume::switch`] changes its names, and appends a record to `.history`. The
    /// ledger and the directories above it cannot be moved.
    ///
    /// # Errors
    /// EEXIST if it has a history; ENOTEMPTY if it has a name that does not begin with a dot.
    pub async fn begin_ledger(&self, cred: &Cred, dir: Ino, note: String) -> Result<Attr> {
        self.attr(cred, Op::BeginLedger { dir, note }).await
    }

    /// Makes a ledger an ordinary directory, whose `.history` can be removed.
    ///
    /// # Errors
    /// ENOTEMPTY if it has a name that does not begin with a dot; EPERM unless `cred` owns it.
    pub async fn end_ledger(&self, cred: &Cred, dir: Ino) -> Result<()> {
        self.attr(cred, Op::EndLedger { dir }).await.map(drop)
    }

    /// Whether the volume has a ledger, and so published releases or their history.
    ///
    /// # Errors
    /// The volume has been deleted.
    pub async fn holds_releases(&self, cred: &Cred) -> Result<bool> {
        Ok(self.getattr(cred, Ino::ROOT).await?.flags().holds_ledger())
    }

    /// As [`Volume::pin`], for a user who may not list the volume's root. `None` below
    /// [`crate::FeatureLevel::REFERENCES`].
    ///
    /// # Errors
    /// EACCES unless `cred` owns the directory `dir`, or that inode has an ACL and is readable.
    pub async fn pin_for(&self, cred: &Cred, id: u64, dir: Ino) -> Result<Option<Snapshot>> {
        match self.apply(cred, Op::PinFor { id, dir }).await {
            Ok(Outcome::Snapshot(taken)) => Ok(Some(*taken)),
            Ok(_) => Err(Error::unexpected("a pin")),
            Err(error) if is_too_new(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Takes a protected snapshot, which `cred` can delete with [`Volume::unpin`] without owning the volume.
    ///
    /// # Errors
    /// EACCES unless `cred` may list the volume's root.
    pub async fn pin(&self, cred: &Cred, id: u64) -> Result<Snapshot> {
        match self.apply(cred, Op::Pin { id }).await? {
            Outcome::Snapshot(taken) => Ok(*taken),
            _ => Err(Error::unexpected("a pin")),
        }
    }

    /// Deletes the snapshot that the user `uid` took with [`Volume::pin`].
    ///
    /// # Errors
    /// EPERM unless `cred` is that user or owns the volume's root; EBUSY if a clone depends on it, or if the release
    /// that it was taken for exists.
    pub async fn unpin(&self, cred: &Cred, uid: u32, id: u64) -> Result<()> {
        let deleted = self.apply(cred, Op::Unpin { uid, id }).await;
        self.client.shared.snapshot_cache.invalidate(self.info.id);
        deleted.map(drop)
    }
}
