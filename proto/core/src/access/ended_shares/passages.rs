//! Finds the passages that an older state would bring back without a share behind them.
//!
//! A *passage* is a search-only entry in a closed directory of a team's volume. It is needed while a share remains
//! behind it. The record of its closing decides only behind a junction, where this search cannot see, and in a
//! repository, which loses its passages when it is made private.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::{Acls, Present, access_acl, chain, named, store};
use crate::access::guard::seen;
use crate::access::teams::{EXPERIMENT_NAMES, is_team_root};
use crate::access::{EXECUTE, Who};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::records;
use crate::view::{View, ViewError};

impl Present<'_> {
    /// The passages in `acls` that lead to no remaining share.
    pub(super) fn dead_ends(
        &self,
        volume: VolumeId,
        epoch: Option<Epoch>,
        ino: Ino,
        acls: &Acls,
    ) -> Result<BTreeSet<Who>, Fail> {
        let mut unused = passages(acls);
        if unused.is_empty() {
            return Ok(unused);
        }

        let layers = seen(self.view, volume, epoch)?;
        let theirs = chain(&layers, volume, ino)?;
        if !theirs.last().is_some_and(|(_, root)| is_team_root(root.into())) {
            return Ok(BTreeSet::new());
        }

        let mut closed = self.closed(&theirs)?;
        closed.retain(|who| unused.contains(who));

        // The names of the experiments lead to the shares beside them.
        let parent = theirs[0].1.parent;
        let names = records::dirent(&layers, volume, parent, &Name::parse(EXPERIMENT_NAMES)?)?;
        let mut left = vec![if names == Some(Dirent::Inode { ino, kind: Kind::Directory }) { parent } else { ino }];

        while let Some(dir) = left.pop().filter(|_| !unused.is_empty()) {
            for entry in entries(&layers, volume, dir)? {
                let Dirent::Inode { ino: child, .. } = entry else {
                    unused.retain(|who| closed.contains(who));
                    continue;
                };
                let inode = records::named_inode(&layers, volume, child)?;
                if !inode.acl.is_some_and(|acl| unused.iter().any(|who| acl.rights(*who).is_some())) {
                    continue;
                }

                let (access, _) = self.without_ended(volume, epoch, child)?;
                unused.retain(|who| access.rights(*who).unwrap_or(0) & !EXECUTE == 0);
                if inode.kind == Kind::Directory && unused.iter().any(|who| access.rights(*who).is_some()) {
                    left.push(child);
                }
            }
        }

        if theirs[0].1.flags().has(Flags::LEDGER) {
            unused.extend(closed);
        }
        Ok(unused)
    }

    /// The passages of a chain's first directory that were closed, and are not open here again.
    fn closed(&self, theirs: &[(Birth, Inode)]) -> Result<BTreeSet<Who>, Fail> {
        let (depth, ours) = self.nearest(theirs)?;
        let is_open = |who: Who| depth == 0 && access_acl(&ours[0].1).effective(who).unwrap_or(0) & EXECUTE != 0;

        let mut all = store::closed_passages(self.view, self.space, theirs[0].0)?;
        all.retain(|(who, volume)| self.follows(*volume) && !is_open(*who));
        Ok(all.into_iter().map(|(who, _)| who).collect())
    }
}

/// One that new directories inherit, as the governors' is, leads to no share in particular.
fn passages((access, default): &Acls) -> BTreeSet<Who> {
    let Some(default) = default.as_ref().filter(|acl| acl.mode() & 0o007 == 0) else { return BTreeSet::new() };
    named(access).filter(|who| access.effective(*who) == Some(EXECUTE) && default.rights(*who).is_none()).collect()
}

fn entries(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<Vec<Dirent>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::dirents(volume, dir, None), |key, value| {
        found.push(records::born(key, value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    found.retain(|entry| !matches!(entry, Dirent::Inode { kind: Kind::Symlink, .. }));
    Ok(found)
}
