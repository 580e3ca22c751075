//! Keeps a restore from bringing back the [shares that have ended](weft_core::access::ended_shares).

use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::namespace::inode::{Attr, Kind};

use super::Job;
use crate::Result;
use crate::governance::{is_too_new, unexpected};

impl Job<'_> {
    /// The attributes of a snapshot's inode, with the ACLs and the mode that its copy may have.
    pub(super) async fn without_ended_shares(&self, source: Attr) -> Result<Attr> {
        let may_be_shared = source.kind != Kind::Symlink && source.mode & 0o077 != 0 || source.acl.is_some();
        if !may_be_shared || !self.fs.client.is_authenticated() {
            return Ok(source);
        }

        let ask = VolumeAsk::RestoredAcls { epoch: self.then.epoch(), ino: source.ino };
        match self.now.ask(&self.fs.cred, ask).await {
            Ok(GovernAnswer::Acls { access, default }) => {
                let mode = (source.mode & !0o777) | access.mode();
                let copy =
                    Attr { mode, acl: (!access.is_mode()).then_some(access), default_acl: default, ..source.clone() };
                self.restored.lock().unshared += u64::from(copy != source);
                Ok(copy)
            }
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(source),
            Err(error) => Err(error),
        }
    }
}
