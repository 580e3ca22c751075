//! Compares and resets the mode, owner, ACLs and extended attributes of an entry that is otherwise unchanged.
//!
//! Only what the caller's restore would set is compared, so a repeated restore finds no difference.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use weft_core::access::guard::tables::keeps_out_a_reader;
use weft_core::access::{Acl, Who};
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::MAX_READDIR;
use weft_core::name::XattrName;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::SetAttr;
use weft_core::refusal::Refusal;

use super::Job;
use crate::{Result, Volume};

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
            || Box::pin(self.would_expose(source, existing)).await?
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

    /// Whether the snapshot's attributes would open data that its readers never had: that of a directory which has
    /// taken the place of the snapshot's, or newer entries anywhere below.
    async fn would_expose(&self, source: &Attr, existing: &Attr) -> Result<bool> {
        let is_replaced = source.ino != existing.ino;
        if !is_replaced && source.kind != Kind::Directory {
            return Ok(false);
        }

        let restricted = self.restricted(source.clone()).await?;
        if is_replaced && keeps_out_a_reader(existing, &restricted) {
            return Ok(true);
        }
        if source.kind != Kind::Directory || !admits_more_readers(&restricted, existing) {
            return Ok(false);
        }

        match self.has_newer_entries(source.ino, existing.ino).await {
            Err(error) if error.refusal() == Some(&Refusal::Denied) => Ok(true),
            found => found,
        }
    }

    /// Whether a tree that has been restored has anything that the snapshot lacks, which includes any junction.
    async fn has_newer_entries(&self, source: Ino, existing: Ino) -> Result<bool> {
        let mut left = vec![(source, existing)];
        while let Some((source, existing)) = left.pop() {
            let old_entries = list(&self.then, &self.fs.cred, source).await?;
            let new_entries = list(&self.now, &self.fs.cred, existing).await?;

            for (name, new) in new_entries {
                let Some(Some(old)) = old_entries.get(&name) else { return Ok(true) };
                let Some(new) = new else { return Ok(true) };

                if old.kind == Kind::Directory && new.kind == Kind::Directory {
                    left.push((old.ino, new.ino));
                } else if (old.kind, old.size, old.mtime) != (new.kind, new.size, new.mtime) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// A directory's entries by name. A junction has no attributes, nor has any entry without search permission.
async fn list(volume: &Volume, cred: &Cred, dir: Ino) -> Result<BTreeMap<Vec<u8>, Option<Attr>>> {
    let mut entries = BTreeMap::new();
    let mut after = None;
    loop {
        let page = volume.readdir(cred, dir, after, MAX_READDIR, true).await?;
        after = page.entries.last().map(|last| last.name.clone());
        entries.extend(page.entries.into_iter().map(|entry| (entry.name.as_bytes().to_vec(), entry.attr)));
        if page.end || after.is_none() {
            return Ok(entries);
        }
    }
}

/// Whether some user or group may list or search the directory `source`, but not `existing`.
pub(super) fn admits_more_readers(source: &Attr, existing: &Attr) -> bool {
    let all = principals(&[source, existing]);
    all.into_iter().any(|who| reading_rights(source, who) & !reading_rights(existing, who) != 0)
}

/// All the users and groups that the permissions of some inodes tell apart.
pub(super) fn principals(inodes: &[&Attr]) -> Vec<Who> {
    let mut all = vec![Who::Others];
    for inode in inodes {
        all.extend([Who::User(inode.uid), Who::Group(inode.gid)]);
        if let Some(acl) = &inode.acl {
            all.extend(acl.users().map(Who::User));
            all.extend(acl.groups().map(Who::Group));
        }
    }
    all
}

pub(super) fn reading_rights(dir: &Attr, who: Who) -> u8 {
    const LIST_AND_SEARCH: u8 = 0o5;
    let who = match who {
        Who::User(uid) if uid == 0 || uid == dir.uid => return LIST_AND_SEARCH,
        Who::Group(gid) if gid == dir.gid => Who::OwningGroup,
        other => other,
    };

    let acl = dir.acl.clone().unwrap_or_else(|| Acl::from_mode(dir.mode));
    acl.effective(who).or(acl.effective(Who::Others)).unwrap_or(0) & LIST_AND_SEARCH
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
