//! Keeps a restore from bringing back the [shares that have ended](weft_core::access::ended_shares).

use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::Op;

use super::Job;
use crate::Result;
use crate::governance::{is_too_new, unexpected};

impl Job<'_> {
    /// As [`Job::restricted`], for a copy that is made and counts as restored.
    pub(super) async fn without_ended_shares(&self, source: Attr) -> Result<Attr> {
        let copy = self.restricted(source.clone()).await?;
        self.restored.lock().unshared += u64::from(copy != source);
        Ok(copy)
    }

    /// The attributes of a snapshot's inode, with the ACLs and the mode that its copy may have.
    pub(super) async fn restricted(&self, source: Attr) -> Result<Attr> {
        if !self.may_be_shared(&source) {
            return Ok(source);
        }

        let ask = VolumeAsk::RestoredAcls { epoch: self.then.epoch(), ino: source.ino };
        match self.now.ask(&self.fs.cred, ask).await {
            Ok(GovernAnswer::Acls { access, default }) => {
                let mode = (source.mode & !0o777) | access.mode();
                Ok(Attr { mode, acl: (!access.is_mode()).then_some(access), default_acl: default, ..source })
            }
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(source),
            Err(error) => Err(error),
        }
    }

    /// From now on, a share that ends for the copy ends for its original too. A copy at another path stands alone.
    pub(super) async fn note_restored(&self, source: &Attr, copy: Ino) -> Result<()> {
        if !self.is_in_place || !self.may_be_shared(source) {
            return Ok(());
        }

        let op = Op::NoteRestored { ino: copy, epoch: self.then.epoch(), original: source.ino };
        match self.now.apply(&self.fs.cred, op).await {
            Err(error) if !is_too_new(&error) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn may_be_shared(&self, inode: &Attr) -> bool {
        let is_open = inode.kind != Kind::Symlink && inode.mode & 0o077 != 0 || inode.acl.is_some();
        is_open && self.fs.client.is_authenticated()
    }
}
