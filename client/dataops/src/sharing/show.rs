//! The ACL of one path, by name.

use serde::Serialize;
use weft_client::Flags;
use weft_client::fs::Fs;
use weft_core::access::{EXECUTE, WRITE, Who, owns};

use super::grantee::Resolver;
use super::rights::Acls;
use super::tree::Node;
use crate::error::Result;

/// How a path is shared. Entries below it may differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Sharing {
    /// Without symlinks.
    pub path: String,
    /// A user's name, or else `uid N`.
    pub owner: String,
    /// Users first, then groups.
    pub shares: Vec<Share>,
    /// Whether the mode gives a right to everyone.
    pub public: bool,
    /// Whether the caller owns it, or is root.
    pub may_change: bool,
}

/// One entry of an ACL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Share {
    /// The text of a [`super::Grantee`]. An id without a name, or whose name a newer user has, is `u:#ID` or `g:#ID`.
    pub with: String,
    /// Whether it allows changes.
    pub write: bool,
}

/// Lists the shares of a path.
pub async fn show(fs: &Fs, path: &str) -> Result<Sharing> {
    crate::iceberg::paths::check_is_directory(fs, path).await?;
    let top = Box::pin(Node::open(fs, path)).await?;
    let attr = &top.inode.found;
    let mut acls = Acls::of(attr);
    // That of a private repository has the shares for when it is made public.
    acls.default.take_if(|_| attr.flags().has(Flags::LEDGER) && attr.mode & 0o007 == 0);

    let mut uids = vec![attr.uid];
    let mut gids = Vec::new();
    for acl in acls.default.iter().chain([&acls.access]) {
        uids.extend(acl.users());
        gids.extend(acl.groups());
    }
    for ids in [&mut uids, &mut gids] {
        ids.sort_unstable();
        ids.dedup();
    }

    let resolver = Box::pin(Resolver::new(fs, top.inode.volume.info().tenant)).await?;
    let names = Box::pin(fs.client().name_ids(uids.clone(), gids.clone())).await?;

    let mut owner = format!("uid {}", attr.uid);
    let mut shares = Vec::new();
    for (uid, name) in uids.into_iter().zip(names.users) {
        if uid == attr.uid {
            owner = name.unwrap_or(owner);
        } else {
            let name = name.unwrap_or_else(|| format!("#{uid}"));
            shares.extend(entry(&acls, Who::User(uid), format!("u:{name}")));
        }
    }
    for (gid, group) in gids.into_iter().zip(names.groups) {
        let name = group.map_or_else(|| format!("#{gid}"), |(tenant, name)| resolver.group_name(tenant, &name));
        shares.extend(entry(&acls, Who::Group(gid), format!("g:{name}")));
    }

    let may_change = top.inode.volume.is_live() && owns(&fs.client().effective_cred(fs.cred())?, attr.uid);
    Ok(Sharing { path: top.shown(), owner, shares, public: attr.mode & 0o007 != 0, may_change })
}

/// `None` if the mask leaves it no rights, or it is only a passage.
fn entry(acls: &Acls, who: Who, with: String) -> Option<Share> {
    match acls.access.effective(who).or_else(|| acls.default.as_ref()?.effective(who))? {
        0 | EXECUTE => None,
        rights => Some(Share { with, write: rights & WRITE != 0 }),
    }
}
