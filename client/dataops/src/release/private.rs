//! Private paths, as the Hugging Face Hub has them: closed to outsiders, and not in the catalog.
//!
//! All of a team's paths have the same permissions, so an attribute marks the private ones.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use weft_client::fs::Fs;
use weft_client::{Attr, Refusal, SetAttr, XattrMode, XattrName};
use weft_core::access::group_gids::GROUP_GIDS;
use weft_core::access::unshared::PRIVATE_XATTR;
use weft_core::access::{Acl, EXECUTE, Who, owns};

use super::Releases;
use super::ledger::{Ledger, user_name};
use crate::catalog::Catalog;
use crate::dir::Dir;
use crate::error::{At, Error, Result, optional, visible};
use crate::path::split;
use crate::task::detached;

/// Whose shares of a directory above also open a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    Everyone,
    /// It is private.
    Groups,
    /// It is private, under a user's name.
    Nobody,
}

/// Whether the catalog may describe a version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Visibility {
    Listed,
    Unlisted,
    /// Only once its path is made public.
    Private,
}

impl Releases {
    /// Whether only its owner can enter a path, or it was made private and is still closed to others.
    pub fn is_private<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<bool>> {
        is_private(&self.fs, path)
    }

    /// Makes a path private as [`Releases::create`] does, or restores its permissions and its entry in the catalog.
    /// It is for the owner. Repeating it completes an interrupted call.
    pub async fn set_private(&self, path: &str, is_private: bool) -> Result<()> {
        let ledger = self.ledger(path).await?;
        detached(move || if is_private { hide(ledger).boxed_local() } else { reveal(ledger).boxed_local() }).await
    }

    /// Whether a path is private, and its owner has not listed it all the same.
    pub(super) async fn is_hidden(&self, path: &str) -> Result<bool> {
        let catalog = Catalog::new(self.fs.clone());
        Ok(optional(self.is_private(path).await)? == Some(true) && !matches!(catalog.find(path).await, Ok(Some(_))))
    }
}

/// A path that the caller may not read counts as private.
pub(crate) async fn audience(fs: &Fs, path: &str) -> Result<Audience> {
    if visible(is_private(fs, path).await)? == Some(false) {
        return Ok(Audience::Everyone);
    }
    Ok(if is_user(fs, namespace(path)).await? { Audience::Nobody } else { Audience::Groups })
}

fn namespace(path: &str) -> &str {
    split(split(path).0.trim_end_matches('/')).1
}

async fn hide(ledger: Ledger) -> Result<()> {
    let Ledger { fs, path, .. } = &ledger;
    if !is_private(fs, path).await? {
        let dir = Dir::open(fs, path).await?;
        // This comes first, since any writer could set the mark.
        close(&dir, dir.attr.acl.as_ref(), &user_name(fs).await?).await?;
        set(&dir, PRIVATE_XATTR, format!("{:03o}", dir.attr.mode & 0o777).into()).await?;
    }
    optional(Catalog::new(fs.clone()).remove(path).await).map(drop)
}

async fn reveal(ledger: Ledger) -> Result<()> {
    let Ledger { fs, path, volume, ino, .. } = &ledger;
    let dir = Dir::open(fs, path).await?;
    let mark = match volume.get_xattr(fs.cred(), *ino, xattr(PRIVATE_XATTR)).await {
        Err(weft_client::Error::Refused(Refusal::NoXattr)) if dir.attr.mode & 0o077 != 0 => return Ok(()),
        Err(weft_client::Error::Refused(Refusal::NoXattr)) => Bytes::new(),
        mark => mark.at(path)?,
    };
    set_access(&dir, &reopened(&dir.attr, &mark)).await?;

    for version in ledger.versions().await?.into_iter().rev() {
        if ledger.visibility(version).await? != Some(Visibility::Unlisted) {
            Catalog::new(fs.clone()).add_version(path, version).await?;
            break;
        }
    }

    match volume.remove_xattr(fs.cred(), *ino, xattr(PRIVATE_XATTR)).await {
        Err(weft_client::Error::Refused(Refusal::NoXattr)) => Ok(()),
        removed => removed.at(path),
    }
}

/// Entries come back from the default ACL, which `weft share` keeps current. A saved ACL would undo revocations.
fn reopened(attr: &Attr, mark: &[u8]) -> Acl {
    let former = match u16::from_str_radix(&String::from_utf8_lossy(mark), 8) {
        Ok(mode) if mark.len() == 3 => mode,
        _ => attr.default_acl.as_ref().map(Acl::mode).filter(|mode| mode & 0o077 != 0).unwrap_or(0o755),
    };
    let mode = attr.mode | former;

    let mut acl = attr.acl.clone().unwrap_or_else(|| Acl::from_mode(mode)).with_mode(mode);
    if let Some(default) = &attr.default_acl {
        for who in default.users().map(Who::User).chain(default.groups().map(Who::Group)).chain([Who::OwningGroup]) {
            if acl.effective(who).unwrap_or(0) == 0 {
                acl = acl.with_entry(who, default.effective(who));
            }
        }
    }
    acl.with_mode(mode)
}

/// Admits the owner and, unless the parent directory has a user's name, the groups of `shared`.
async fn close(dir: &Dir, shared: Option<&Acl>, user: &str) -> Result<()> {
    let namespace = namespace(&dir.path);
    let groups = shared
        .map(|acl| for_groups(acl, dir.attr.default_acl.as_ref()))
        .filter(|acl| !acl.is_mode() && namespace != user);
    match groups {
        Some(acl) if !is_user(&dir.fs, namespace).await? => set_access(dir, &acl).await,
        _ => set_access(dir, &Acl::from_mode(0o700)).await,
    }
}

/// A leaver counts too.
async fn is_user(fs: &Fs, name: &str) -> Result<bool> {
    Ok(fs.client().is_authenticated() && Box::pin(fs.client().user_ids(name)).await?.is_some())
}

/// A minimal ACL is set as a mode, which masks the directory's named entries and keeps them.
async fn set_access(dir: &Dir, acl: &Acl) -> Result<()> {
    // No rollback undoes a swap. Below feature level 12 there is none.
    let seen = dir.volume.getattr(dir.fs.cred(), dir.attr.ino).await.at(&dir.path)?;
    if dir.fs.client().is_authenticated() && owns(&dir.fs.client().effective_cred(dir.fs.cred())?, seen.uid) {
        let masked = seen.acl.clone().filter(|_| acl.is_mode()).map(|old| old.with_mode(acl.mode()));
        let swap = dir.volume.swap_acl(dir.fs.cred(), &seen, Bytes::new(), false, masked.as_ref().unwrap_or(acl));
        match Box::pin(swap).await {
            Err(weft_client::Error::Refused(Refusal::UpgradeRequired { .. } | Refusal::Invalid { .. })) => {}
            swapped => return swapped.at(&dir.path),
        }
    }

    if !acl.is_mode() {
        return set(dir, "system.posix_acl_access", acl.to_value()).await;
    }
    let mode = Some((dir.attr.mode & 0o7000) | acl.mode());
    dir.fs.set_metadata(&dir.path, SetAttr { mode, ..SetAttr::default() }).await?;
    Ok(())
}

fn is_private<'a>(fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let dir = fs.locate(path).await?;
        let is_closed = dir.found.mode & 0o077 == 0;
        if is_closed || dir.found.acl.is_none() || dir.found.mode & 0o007 != 0 {
            return Ok(is_closed);
        }

        match dir.volume.get_xattr(fs.cred(), dir.found.ino, xattr(PRIVATE_XATTR)).await {
            Err(weft_client::Error::Refused(Refusal::NoXattr)) => Ok(false),
            mark => mark.map(|_| true).at(path),
        }
    })
}

/// An empty directory may be there already. One that holds files is never changed.
pub(super) async fn make_private(parent: &Dir, name: &str, user: &str) -> Result<()> {
    let dir = parent.make_shared(name, 0o700).await?;
    let fs = &dir.fs;
    let is_own = dir.attr.uid == fs.client().effective_cred(fs.cred())?.uid;

    if is_own && fs.read_dir(&dir.path).await?.try_next().await?.is_none() {
        set(&dir, PRIVATE_XATTR, Bytes::from_static(b"1")).await?;
        close(&dir, parent.attr.default_acl.as_ref(), user).await?;
    }

    if !is_own || !is_private(fs, &dir.path).await? {
        let why = format!("{} exists, and others can read it: remove it, or use another name", dir.path);
        return Err(Error::Invalid(why));
    }
    Ok(())
}

/// Admits the owner, and the groups that an ACL has from `weft share`. A guest's passage would lead to the versions.
fn for_groups(shared: &Acl, default: Option<&Acl>) -> Acl {
    let is_inherited = |who: Who| default.is_some_and(|acl| acl.effective(who).is_some());
    let groups = shared.groups().filter(|gid| GROUP_GIDS.contains(gid)).map(Who::Group);
    let groups = groups.filter(|who| shared.effective(*who) != Some(EXECUTE) || is_inherited(*who));
    groups.fold(Acl::from_mode(0o700), |acl, group| acl.with_entry(group, shared.effective(group)))
}

async fn set(dir: &Dir, name: &'static str, value: Bytes) -> Result<()> {
    dir.volume.set_xattr(dir.fs.cred(), dir.attr.ino, xattr(name), value, XattrMode::Set).await.at(&dir.path)
}

fn xattr(name: &'static str) -> XattrName {
    XattrName::parse(name).expect("a valid name")
}
