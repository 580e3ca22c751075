//! Private paths, as the Hugging Face Hub has them: closed to outsiders, and not in the catalog.
//!
//! All of a team's paths have the same permissions, so an attribute marks the private ones.

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::{Refusal, SetAttr, XattrMode, XattrName};
use weft_core::access::group_gids::GROUP_GIDS;
use weft_core::access::{Acl, Who};

use super::Releases;
use crate::dir::Dir;
use crate::error::{At, Error, Result};
use crate::path::split;

const MARK: &str = "user.weft.private";

impl Releases {
    /// Whether only its owner can enter a path, or it was created as private and is still closed to others.
    pub fn is_private<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<bool>> {
        is_private(&self.fs, path)
    }
}

fn is_private<'a>(fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let dir = fs.locate(path).await?;
        let is_closed = dir.found.mode & 0o077 == 0;
        if is_closed || dir.found.acl.is_none() || dir.found.mode & 0o007 != 0 {
            return Ok(is_closed);
        }

        match dir.volume.get_xattr(fs.cred(), dir.found.ino, xattr(MARK)).await {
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
        set(&dir, MARK, Bytes::from_static(b"1")).await?;
        let is_personal = split(parent.path.trim_end_matches('/')).1 == user;
        match parent.attr.default_acl.as_ref().map(for_groups) {
            Some(acl) if !is_personal && !acl.is_mode() => set(&dir, "system.posix_acl_access", acl.to_value()).await?,
            _ if dir.attr.mode & 0o077 == 0 => {}
            _ => _ = fs.set_metadata(&dir.path, SetAttr { mode: Some(0o700), ..SetAttr::default() }).await?,
        }
    }

    if !is_own || !is_private(fs, &dir.path).await? {
        let why = format!("{} exists, and others can read it: remove it, or use another name", dir.path);
        return Err(Error::Invalid(why));
    }
    Ok(())
}

/// Admits the owner, and the groups that a default ACL has from `weft share`.
fn for_groups(default: &Acl) -> Acl {
    let groups = default.groups().filter(|gid| GROUP_GIDS.contains(gid)).map(Who::Group);
    groups.fold(Acl::from_mode(0o700), |acl, group| acl.with_entry(group, default.effective(group)))
}

async fn set(dir: &Dir, name: &'static str, value: Bytes) -> Result<()> {
    dir.volume.set_xattr(dir.fs.cred(), dir.attr.ino, xattr(name), value, XattrMode::Set).await.at(&dir.path)
}

fn xattr(name: &'static str) -> XattrName {
    XattrName::parse(name).expect("a valid name")
}
