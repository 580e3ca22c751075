//! Gives a tree that moves to another directory the permissions that it would have if it had been created there.

use std::collections::BTreeMap;

use weft_client::fs::Fs;
use weft_client::{Attr, Cred, Kind, SetAttr};
use weft_core::access::{WRITE, verdict};

use super::as_administrator;
use super::grantee::find_user;
use super::rights::Acls;
use super::tree::{Node, Walk};
use crate::error::{At, Error, Result, optional};

/// An entry whose owner may not write to `to` gets the owner of that. So only an administrator adopts such a tree, or that of
/// another user. Anyone else is refused before the first change. It can be repeated.
pub(crate) async fn adopt(fs: &Fs, path: &str, from: &Attr, to: &Attr) -> Result<()> {
    let top = Box::pin(Node::open(fs, path)).await?;
    let attr = &top.inode.found;
    if Acls::of(from) == Acls::of(to) && Acls::of(attr) == Acls::inherited(attr, to) {
        return Ok(());
    }

    let caller = fs.client().effective_cred(fs.cred())?.uid;
    let fs = &Box::pin(as_administrator(fs, path)).await?;
    let mut adoption = Adoption { fs, to, caller, may_own: BTreeMap::from([(0, true), (caller, true)]) };
    if fs.client().effective_cred(fs.cred())?.uid != 0 {
        Box::pin(adoption.walk(top.clone(), Pass::Check)).await?;
    }
    Box::pin(adoption.walk(top, Pass::Change)).await
}

struct Adoption<'a> {
    fs: &'a Fs,
    to: &'a Attr,
    caller: u32,
    /// Whether each uid keeps its entries.
    may_own: BTreeMap<u32, bool>,
}

#[derive(Clone, Copy)]
enum Pass {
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
        let Adoption { fs, to, caller, .. } = *self;
        let attr = &node.inode.found;
        let keeps_owner = match self.may_own.get(&attr.uid) {
            Some(known) => *known,
            None => may_write(fs, attr.uid, to).await?,
        };
        self.may_own.insert(attr.uid, keeps_owner);

        match pass {
            Pass::Check if attr.uid == caller || keeps_owner && Acls::of(attr) == Acls::inherited(attr, to) => {}
            Pass::Check => return Err(Error::Denied(format!("{} is another user's", node.shown()))),
            Pass::Change => {
                node.store(fs, &|seen: &Attr| Acls::inherited(seen, to)).await?;
                if !keeps_owner {
                    let owner = SetAttr { uid: Some(to.uid), ..SetAttr::default() };
                    node.inode.volume.setattr(fs.cred(), attr.ino, owner).await.at(&node.path)?;
                }
            }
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
