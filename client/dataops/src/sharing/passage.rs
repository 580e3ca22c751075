//! A *passage* is a search-only ACL entry in a closed directory of a team's volume, which leads to a share
//! below it. Each directory between a passage and its share has one too, so a directory's entries tell if it is in use.

use std::path::{Path, PathBuf};

use futures::StreamExt;
use futures::future::BoxFuture;
use weft_client::fs::{Entries, Fs};
use weft_client::{Attr, Cred, Flags, Ino, Kind};
use weft_core::access::{Acl, EXECUTE, Object, READ, Who, teams, verdict};

use super::grantee::Subject;
use super::rights::Acls;
use super::tree::Node;
use crate::error::{At, Error, Result, optional, visible};
use crate::release::private::{Audience, audience};
use crate::tracking::BY_NAME;

/// Opens those that a subject needs for `shared`. Returns warnings of them, and of the remaining obstacles.
pub(super) async fn open_way(fs: &Fs, shared: &Path, subject: &Subject) -> Result<Vec<String>> {
    let Subject { name, who, .. } = subject;
    let names = match shared.parent() {
        Some(parent) => Box::pin(experiment_names(fs, parent)).await?,
        None => None,
    };

    let mut warnings = Vec::new();
    let mut passable: Vec<Node> = Vec::new();
    for dir in names.iter().map(|names| names.path.as_path()).chain(shared.ancestors().skip(1)) {
        let node = Node { path: dir.into(), inode: fs.locate_fenced(dir).await? };
        let attr = &node.inode.found;
        let mut has_passage = Acls::of(attr).access.effective(*who) == Some(EXECUTE);

        // A user's share must outlast those of the user's groups, and the membership in them.
        let lasting: &[u32] = if matches!(who, Who::User(_)) { &[] } else { &subject.gids };
        if !has_passage && !may(*who, lasting, attr, EXECUTE) {
            has_passage = Box::pin(open(fs, &node, shared, *who)).await?;
            let dir = dir.display();
            if has_passage && !may(*who, &subject.gids, attr, READ | EXECUTE) {
                warnings.push(format!("{name} cannot list {dir}, but now reaches the entries that admit it by name"));
            } else if !may(*who, &subject.gids, attr, EXECUTE) {
                warnings.push(format!("{name} cannot reach it through {dir}: `weft share {dir} --with {name}`"));
            }
        }

        passable.retain(|below| below.inode.volume.id() == node.inode.volume.id());
        if has_passage {
            for below in passable.drain(..) {
                set(fs, &below, *who, Some(EXECUTE)).await?;
            }
        } else if shared.starts_with(dir)
            && may(*who, &subject.gids, attr, EXECUTE)
            && !is_private_repository(fs, &node).await?
        {
            passable.push(node);
        }
    }
    Ok(warnings)
}

fn may(who: Who, gids: &[u32], dir: &Attr, rights: u8) -> bool {
    // No inode has the id `u32::MAX`.
    let uid = if let Who::User(uid) = who { uid } else { u32::MAX };
    let cred = Cred { uid, gid: u32::MAX, gids: gids.to_vec(), ..Cred::default() };
    verdict(&cred, Object::from(dir), rights).is_allowed()
}

/// Opens one, unless the caller may not, or it would expose other entries than the way to `shared`.
async fn open(fs: &Fs, node: &Node, shared: &Path, who: Who) -> Result<bool> {
    let closes_new_entries = node.inode.found.default_acl.as_ref().is_some_and(|acl| acl.mode() & 0o007 == 0);
    if !closes_new_entries || is_private_repository(fs, node).await? {
        return Ok(false);
    }

    // Elsewhere, a later `chmod` of any entry would admit the group.
    let root = Box::pin(node.inode.volume.getattr(fs.cred(), Ino::ROOT)).await.at(&node.path)?;
    if !teams::is_team_root((&root).into()) {
        return Ok(false);
    }

    // A nested volume has its own root, so only that root's mode keeps the group out.
    let is_exposed = |(path, attr): &(PathBuf, Attr)| path != shared && attr.ino == Ino::ROOT && attr.mode & 0o007 != 0;
    let exposes = async {
        let mut entries = fs.read_dir(&node.path).await?;
        while let Some(entry) = next_entry(&mut entries).await? {
            if is_exposed(&entry) {
                return Ok(true);
            }
        }
        Ok(false)
    };
    Ok(visible(Box::pin(exposes).await)? == Some(false) && set(fs, node, who, Some(EXECUTE)).await?)
}

/// Its versions have the shares that only its top holds back.
async fn is_private_repository(fs: &Fs, node: &Node) -> Result<bool> {
    Ok(node.inode.found.flags().has(Flags::LEDGER) && audience(fs, &node.shown()).await? != Audience::Everyone)
}

/// Opens one in a shared directory, and in all that are created below it.
pub(crate) async fn open_tree(fs: &Fs, dir: &str, gid: u32) -> Result<()> {
    let who = Who::Group(gid);
    let add = |acl: Acl| if acl.effective(who).is_none() { acl.with_entry(who, Some(EXECUTE)) } else { acl };
    Node::open(fs, dir).await?.store(fs, &|attr: &Attr| Acls::of(attr).map(add)).await.map(drop)
}

/// The directory that names the experiments in `dir`. Clients reach a shared experiment through it.
async fn experiment_names(fs: &Fs, dir: &Path) -> Result<Option<Node>> {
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
    for dir in unshared.ancestors().skip(1) {
        let node = Node { path: dir.into(), inode: fs.locate_fenced(dir).await? };
        let names = Box::pin(experiment_names(fs, dir)).await?;
        if !names.iter().chain([&node]).any(|each| is_passage(&each.inode.found, who))
            || visible(close_below(fs, dir, who).await)? != Some(true)
            || !is_passage(&node.inode.found, who)
            || !set(fs, &node, who, None).await?
        {
            break;
        }
    }
    Ok(())
}

/// Closes those in a directory until it finds a share. Returns whether nothing there admits `who` any more.
fn close_below<'a>(fs: &'a Fs, dir: &'a Path, who: Who) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let mut names = None;
        let mut entries = fs.read_dir(dir).await?;
        while let Some((path, attr)) = next_entry(&mut entries).await? {
            if Acls::of(&attr).access.effective(who).is_none() {
                continue;
            }
            // Junctions can form a cycle.
            if !is_passage(&attr, who) || attr.ino == Ino::ROOT {
                return Ok(false);
            }

            let node = Node { inode: fs.locate_fenced(&path).await?, path };
            if node.path.ends_with(BY_NAME) {
                names = Some(node);
            } else if !close_below(fs, &node.path, who).await? || !set(fs, &node, who, None).await? {
                return Ok(false);
            }
        }

        match names {
            Some(names) => set(fs, &names, who, None).await,
            None => Ok(true),
        }
    })
}

/// The governors' entry is none: new directories inherit it.
fn is_passage(attr: &Attr, who: Who) -> bool {
    let Acls { access, default } = Acls::of(attr);
    let is_inherited = default.is_some_and(|default| default.effective(who).is_some());
    attr.kind == Kind::Directory && access.effective(who) == Some(EXECUTE) && !is_inherited
}

/// Leaves a share as it is. Returns whether it has changed the entry.
async fn set(fs: &Fs, dir: &Node, who: Who, rights: Option<u8>) -> Result<bool> {
    let change = |attr: &Attr| {
        let mut acls = Acls::of(attr);
        if acls.access.effective(who).is_none_or(|has| has == EXECUTE) {
            acls.access = acls.access.with_entry(who, rights);
        }
        acls
    };
    match dir.store(fs, &change).await {
        Err(error) if error.is_unwritable() => Ok(false),
        changed => changed,
    }
}

/// Leaves out symlinks.
async fn next_entry(entries: &mut Entries) -> Result<Option<(PathBuf, Attr)>> {
    while let Some(entry) = entries.next().await {
        let entry = entry?;
        if let Some(attr) = optional(Box::pin(entry.metadata()).await)?.filter(|attr| attr.kind != Kind::Symlink) {
            return Ok(Some((entry.path().into(), attr)));
        }
    }
    Ok(None)
}
