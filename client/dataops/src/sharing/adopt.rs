//! Gives a tree that moves to another directory the permissions that it would have if it had been created there.

use std::collections::BTreeMap;

use weft_client::fs::Fs;
use weft_client::{Attr, Cred, Flags, Kind, SetAttr, XattrMode, XattrName};
use weft_core::access::{WRITE, verdict};

use super::as_administrator;
use super::grantee::find_user;
use super::rights::{Acls, is_sealed};
use super::tree::{Node, Walk};
use crate::error::{At, Error, Result, optional};

const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";

/// An entry whose owner may not write to `to` gets the owner of that. So only an administrator adopts such a tree, or that of
/// another user. `from` is its present parent, unless an earlier call may have been interrupted.
pub(crate) async fn adopt(fs: &Fs, path: &str, from: Option<&Attr>, to: &Attr, pass: Pass) -> Result<()> {
    let top = Box::pin(Node::open(fs, path)).await?;
    let attr = &top.inode.found;
    if from.is_some_and(|from| Acls::of(from) == Acls::of(to)) && has_inherited(attr, to) {
        return Ok(());
    }

    let caller = fs.client().effective_cred(fs.cred())?.uid;
    let fs = &Box::pin(as_administrator(fs, path)).await?;
    let is_root = fs.client().effective_cred(fs.cred())?.uid == 0;
    let mut adoption = Adoption { fs, to, caller, is_root, may_own: BTreeMap::from([(0, true), (caller, true)]) };
    Box::pin(adoption.walk(top, pass)).await
}

/// Whether an entry has the permissions that a directory gives to new ones.
pub(crate) fn has_inherited(entry: &Attr, dir: &Attr) -> bool {
    Acls::of(entry) == Acls::inherited(entry, dir)
}

struct Adoption<'a> {
    fs: &'a Fs,
    to: &'a Attr,
    caller: u32,
    is_root: bool,
    /// Whether each uid keeps its entries.
    may_own: BTreeMap<u32, bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Changes nothing, and fails if the caller could not change all.
    Check,
    Change,
}

impl Adoption<'_> {
    async fn walk(&mut self, top: Node, pass: Pass) -> Result<()> {
        let mut walk = Walk::below(self.fs, &top);
        let mut next = Some(top);
        while let Some(node) = next {
            if node.inode.found.kind != Kind::Symlink {
                optional(Box::pin(self.visit(&node, pass)).await)?;
            }
            next = walk.next_node().await?;
        }
        walk.failures.describe("these cannot be read").map_or(Ok(()), |list| Err(Error::Denied(list)))
    }

    async fn visit(&mut self, node: &Node, pass: Pass) -> Result<()> {
        let Adoption { fs, to, caller, is_root, .. } = *self;
        let attr = &node.inode.found;
        let keeps_owner = match self.may_own.get(&attr.uid) {
            Some(known) => *known,
            None => may_write(fs, attr.uid, to).await?,
        };
        self.may_own.insert(attr.uid, keeps_owner);

        let (old, new) = (Acls::of(attr), Acls::inherited(attr, to));
        if keeps_owner && old == new {
            return Ok(());
        }
        if is_sealed(attr) || attr.flags().has(Flags::LEDGER) {
            return Err(Error::Invalid(format!("{} is a release, which cannot move with a table", node.shown())));
        }
        if !is_root && attr.uid != caller {
            return Err(Error::Denied(format!("{} is another user's", node.shown())));
        }
        if pass == Pass::Check {
            return Ok(());
        }

        // As by `setfacl`: no share ends, so a rollback of the move brings the former ones back.
        let volume = &node.inode.volume;
        for (name, old, new) in
            [(ACCESS_ACL, Some(old.access), Some(new.access)), (DEFAULT_ACL, old.default, new.default)]
        {
            if let Some(acl) = new.filter(|new| Some(new) != old.as_ref()) {
                let name = XattrName::parse(name).expect("it is a valid name");
                volume.set_xattr(fs.cred(), attr.ino, name, acl.to_value(), XattrMode::Set).await.at(&node.path)?;
            }
        }
        if !keeps_owner {
            let owner = SetAttr { uid: Some(to.uid), ..SetAttr::default() };
            volume.setattr(fs.cred(), attr.ino, owner).await.at(&node.path)?;
        }
        Ok(())
    }
}

async fn may_write(fs: &Fs, uid: u32, dir: &Attr) -> Result<bool> {
    let gids = match fs.client().name_ids(vec![uid], Vec::new()).await?.users.pop().flatten() {
        Some(name) => find_user(fs, &name).await?.gids,
        None => Vec::new(),
    };
    Ok(verdict(&Cred { uid, gid: u32::MAX, gids, ..Cred::default() }, dir.into(), WRITE).is_allowed())
}
