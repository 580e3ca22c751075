//! Predicts whether a change would be refused. Unlike an attempt, this leaves no denial in the audit trail.

use super::{Judge, split};
use crate::access::{self, EXECUTE, WRITE};
use crate::governance::Right;
use crate::ids::Ino;
use crate::image::intake;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::{records, snapshot};
use crate::refusal::Refusal;
use crate::view::ViewError;

/// What decides a caller's changes in a directory. The default allows nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteRights {
    /// The volume takes changes: it is no mirror, and its cluster is not read-only.
    pub is_mutable: bool,
    /// The policies let the caller write.
    pub passes_policies: bool,
    /// The directory is not sealed, and its permissions let the caller change its entries.
    pub passes_permissions: bool,
    /// The caller owns it, or is the superuser.
    pub is_owner: bool,
}

impl WriteRights {
    /// Nothing is known to be in the way.
    pub const ALL: WriteRights =
        WriteRights { is_mutable: true, passes_policies: true, passes_permissions: true, is_owner: true };

    /// Whether the caller may add and remove entries.
    pub fn may_write(self) -> bool {
        self.is_mutable && self.passes_policies && self.passes_permissions
    }
}

impl Judge<'_> {
    /// The caller's rights in a directory.
    ///
    /// # Errors
    /// The store failed.
    pub fn write_rights(&self, dir: Ino) -> Result<Result<WriteRights, Refusal>, ViewError> {
        let find = || -> Result<WriteRights, Fail> {
            let cred = self.subject.cred;
            let place = self.place(None, dir)?;
            let inode = place.inode();
            let is_mirror = records::head(self.view, self.volume)?.shown != snapshot::NONE;
            let is_withheld = !place.is_within_shares(cred, WRITE);
            let is_permitted = place.is_reachable(cred) && access::may(cred, inode, WRITE | EXECUTE).is_ok();

            Ok(WriteRights {
                is_mutable: !is_mirror && intake::mode(self.view)? == intake::Mode::Open,
                passes_policies: self.allows(&place, Right::Write),
                passes_permissions: is_permitted && !is_withheld && !inode.flags().has(Flags::SEALED),
                is_owner: access::owns(cred, inode.uid) && !is_withheld,
            })
        };
        split(find())
    }
}
