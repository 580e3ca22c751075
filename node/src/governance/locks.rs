//! Keeps readers from the [locks of writers](weft_core::namespace::reserved_lock), on a group's leader.

use weft_core::access::guard::LockRights;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::namespace::lock::Lock;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;
use weft_core::view::View;

use super::Request;
use crate::meta::Group;

impl Request<'_> {
    /// Reduces a lock update to what its user may hold.
    pub(crate) async fn screen_locks(&self, group: &Group, cred: &Cred, op: &mut Op) -> Result<(), Refusal> {
        let Op::Lock { ino, held, alone } = op else { return Ok(()) };
        if held.is_empty() && !*alone {
            return Ok(());
        }

        let rights = self.lock_rights(group, cred, *ino).await?;
        *held = held.allowed(rights.is_writer);
        *alone &= rights.may_delegate;
        Ok(())
    }

    /// Whether a lock that becomes free may be kept for this waiter, which holds up others as the lock would.
    pub(crate) async fn may_reserve(&self, group: &Group, cred: &Cred, ino: Ino, lock: Lock) -> Result<bool, Refusal> {
        Ok(!lock.is_reserved() || self.lock_rights(group, cred, ino).await?.is_writer)
    }

    async fn lock_rights(&self, group: &Group, cred: &Cred, ino: Ino) -> Result<LockRights, Refusal> {
        // Without TLS any client can act as root.
        if self.enforcer.key_store.is_none() {
            return Ok(LockRights::ALL);
        }

        let is_root_squashed = self.is_confined_in(self.volume);
        let decide = |view: &dyn View| self.judging(view, cred, |judge| judge.lock_rights(ino, is_root_squashed));
        let rights = group.read_local(decide)?;
        // This replica may lag, and a writer's lock must never be dropped.
        if rights.is_writer { Ok(rights) } else { group.read(decide).await }
    }
}
