//! A *passage* is a search-only ACL entry in a closed directory of a team's volume, which leads to a share
//! below it.

use std::path::Path;

use futures::StreamExt;
use weft_client::fs::Fs;
use weft_client::{Attr, Ino, Kind};
use weft_core::access::{Acl, EXECUTE, Who, teams};

use super::rights::Acls;
use super::tree::Node;
use crate::error::{At, Error, Result, optional, visible};
use crate::tracking::BY_NAME;

/// Opens one, unless the caller may not, or it would expose other entries than the way to `shared`.
pub(super) async fn open(fs: &Fs, dir: &Path, shared: &Path, who: Who) -> Result<bool> {
    let node = Node { path: dir.into(), inode: fs.locate_fenced(dir).await? };
    let closes_new_entries = node.inode.found.default_acl.as_ref().is_some_and(|acl| acl.mode() & 0o007 == 0);
    if !closes_new_entries {
        return Ok(false);
    }

    // Elsewhere, a later `chmod` of any entry would admit the group.
    let root = Box::pin(node.inode.volume.getattr(fs.cred(), Ino::ROOT)).await.at(dir)?;
    if !teams::is_team_root((&root).into()) {
        return Ok(false);
    }

    // A nested volume has its own root, so only that root's mode keeps the group out.
    let is_exposed = |path: &Path, attr: &Attr| path != shared && attr.ino == Ino::ROOT && attr.mode & 0o007 != 0;
    change_unless(fs, &node, &is_exposed, who, Some(EXECUTE)).await
}

/// Opens one in a shared directory, and in all that are created below it.
pub(crate) async fn open_tree(fs: &Fs, dir: &str, gid: u32) -> Result<()> {
    let who = Who::Group(gid);
    let add = |acl: Acl| if acl.effective(who).is_none() { acl.with_entry(who, Some(EXECUTE)) } else { acl };
    Node::open(fs, dir).await?.store(fs, &|attr: &Attr| Acls::of(attr).map(add)).await.map(drop)
}

/// The directory that names the experiments in `dir`. Clients reach a shared experiment through it.
pub(super) async fn experiment_names(fs: &Fs, dir: &Path) -> Result<Option<Node>> {
    let path = dir.join(BY_NAME);
    let attr = visible(fs.symlink_metadata(&path).await.map_err(Error::from))?;
    if attr.is_none_or(|attr| attr.kind != Kind::Directory) {
        return Ok(None);
    }
    let inode = visible(fs.locate_fenced(&path).await.map_err(Error::from))?;
    Ok(inode.map(|inode| Node { path, inode }))
}

/// Closes those above `unshared` that lead to no other share.
pub(super) async fn close(fs: &Fs, unshared: &Path, who: Who) -> Result<()> {
    let is_shared = |_: &Path, attr: &Attr| Acls::of(attr).access.effective(who).is_some();
    let needs_names = |path: &Path, attr: &Attr| !path.ends_with(BY_NAME) && is_shared(path, attr);
    for dir in unshared.ancestors().skip(1) {
        if let Some(names) = Box::pin(experiment_names(fs, dir)).await?
            && Acls::of(&names.inode.found).access.effective(who) == Some(EXECUTE)
            && visible(has_entry(fs, dir, &needs_names).await)? == Some(false)
        {
            change_unless(fs, &names, &is_shared, who, None).await?;
        }

        let node = Node { path: dir.into(), inode: fs.locate_fenced(dir).await? };
        let is_passage = Acls::of(&node.inode.found).access.effective(who) == Some(EXECUTE);
        if !is_passage || !change_unless(fs, &node, &is_shared, who, None).await? {
            break;
        }
    }
    Ok(())
}

type Objection<'a> = &'a (dyn Fn(&Path, &Attr) -> bool + Sync + 'a);

/// Returns false if an entry of the directory stands against the change, or the caller may not make it.
async fn change_unless(fs: &Fs, dir: &Node, objects: Objection<'_>, who: Who, rights: Option<u8>) -> Result<bool> {
    let change = |attr: &Attr| {
        let mut acls = Acls::of(attr);
        if acls.access.effective(who).is_none_or(|has| has == EXECUTE) {
            acls.access = acls.access.with_entry(who, rights);
        }
        acls
    };

    let changed = match has_entry(fs, &dir.path, objects).await {
        Ok(false) => dir.store(fs, &change).await,
        found => found.map(|_| false),
    };
    match changed {
        Err(error) if error.is_unwritable() => Ok(false),
        changed => changed,
    }
}

async fn has_entry(fs: &Fs, dir: &Path, matches: Objection<'_>) -> Result<bool> {
    let mut entries = fs.read_dir(dir).await?;
    while let Some(entry) = entries.next().await {
        let entry = entry?;
        let attr = optional(Box::pin(entry.metadata()).await)?;
        if attr.is_some_and(|attr| attr.kind != Kind::Symlink && matches(entry.path(), &attr)) {
            return Ok(true);
        }
    }
    Ok(false)
}
