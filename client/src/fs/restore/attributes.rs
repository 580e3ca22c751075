//! Compares and resets the mode, owner, ACLs and extended attributes of an entry that is otherwise unchanged.
//!
//! Only what the caller's restore would set is compared, so a repeated restore finds no difference.

use std::path::Path;

use bytes::Bytes;
use weft_core::access::guard::tables::keeps_out_a_reader;
use weft_core::entry::Cred;
use weft_core::name::XattrName;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::SetAttr;
use weft_core::refusal::Refusal;

use super::Job;
use crate::Result;

/// These describe the live entry, such as the start of a partition, and are never rolled back on it.
const OWN_XATTRS: [&str; 3] = ["user.weft.", "system.weft.", "trusted.weft."];

impl Job<'_> {
    pub(super) async fn has_same_attributes(&self, source: &Attr, existing: &Attr) -> Result<bool> {
        let cred = &self.fs.client().effective_cred(&self.fs.cred)?;
        if !has_same_permissions(cred, source, existing) {
            let restricted = self.restricted(source.clone()).await?;
            if !has_same_permissions(cred, &restricted, existing) {
                return Ok(false);
            }
        }

        match self.has_xattrs_of(source, existing).await {
            Err(error) if error.refusal() == Some(&Refusal::Denied) => {
                Ok(source.ino == existing.ino && source.ctime == existing.ctime)
            }
            compared => compared,
        }
    }

    /// Gives an entry the snapshot's attributes if it is to be overwritten and that is allowed, or lists it as kept.
    pub(super) async fn reset_attributes(&self, source: &Attr, existing: &Attr, path: &Path) -> Result<()> {
        let cred = &self.fs.client().effective_cred(&self.fs.cred)?;
        if !self.options.overwrite
            || (cred.uid != 0 && cred.uid != existing.uid)
            || self.would_open_another(source, existing).await?
        {
            self.kept_attributes.lock().push(path.to_path_buf());
            return Ok(());
        }

        let source = self.without_ended_shares(source.clone()).await?;
        let xattrs = self.xattrs_to_reset(&source).await?;

        // Even the owner needs write permission to set an extended attribute.
        if !xattrs.is_empty() && existing.mode & 0o200 == 0 {
            let writable = SetAttr { mode: Some(existing.mode | 0o200), ..SetAttr::default() };
            self.now.setattr(cred, existing.ino, writable).await?;
        }
        self.set_attributes_with(&source, existing.ino, xattrs).await?;

        let mut restored = self.restored.lock();
        match source.kind {
            Kind::Directory => restored.directories += 1,
            _ => restored.files += 1,
        }
        Ok(())
    }

    /// The names of the extended attributes that the caller may give a copy, without the ACLs.
    pub(super) async fn xattrs_to_copy(&self, source: &Attr) -> Result<Vec<Bytes>> {
        if source.xattr_list == 0 {
            return Ok(Vec::new());
        }

        let cred = &self.fs.client().effective_cred(&self.fs.cred)?;
        let mut names = self.then.list_xattr(cred, source.ino).await?;
        names.retain(|name| cred.uid == 0 || name.starts_with(b"user.") || name.starts_with(b"system."));
        names.retain(|name| !name.starts_with(b"system.posix_acl_"));
        Ok(names)
    }

    async fn xattrs_to_reset(&self, source: &Attr) -> Result<Vec<Bytes>> {
        let mut names = self.xattrs_to_copy(source).await?;
        names.retain(|name| !OWN_XATTRS.iter().any(|prefix| name.starts_with(prefix.as_bytes())));
        Ok(names)
    }

    /// Those that were added since the snapshot do not count, because a restore removes nothing.
    async fn has_xattrs_of(&self, source: &Attr, existing: &Attr) -> Result<bool> {
        let wanted = self.xattrs_to_reset(source).await?;
        if wanted.is_empty() {
            return Ok(true);
        }

        let cred = &self.fs.cred;
        let present = self.now.list_xattr(cred, existing.ino).await?;
        for name in wanted {
            if !present.contains(&name) {
                return Ok(false);
            }

            let name = XattrName::parse(name)?;
            let value = self.then.get_xattr(cred, source.ino, name.clone()).await?;
            if self.now.get_xattr(cred, existing.ino, name).await? != value {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A directory that has taken the place of the snapshot's may hold data that the former's readers never had.
    async fn would_open_another(&self, source: &Attr, existing: &Attr) -> Result<bool> {
        if source.ino == existing.ino {
            return Ok(false);
        }
        let restricted = self.restricted(source.clone()).await?;
        Ok(keeps_out_a_reader(existing, &restricted))
    }
}

fn has_same_permissions(cred: &Cred, source: &Attr, existing: &Attr) -> bool {
    let is_root = cred.uid == 0;
    let may_set_group = is_root || source.gid == cred.gid || cred.gids.contains(&source.gid);
    if (is_root && source.uid != existing.uid) || (may_set_group && source.gid != existing.gid) {
        return false;
    }

    // A copy with another owner or group may have lost its set-id bits.
    let compared_bits = if (source.uid, source.gid) == (existing.uid, existing.gid) { 0o7777 } else { 0o1777 };
    let has_same_mode = source.kind == Kind::Symlink || (source.mode ^ existing.mode) & compared_bits == 0;
    has_same_mode && source.acl == existing.acl && source.default_acl == existing.default_acl
}
