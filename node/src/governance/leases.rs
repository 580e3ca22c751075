//! Keeps a lease from outlasting the decision that allowed it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::access::guard::ErasureFilter;
use weft_core::entry::{Caller, Cred};
use weft_core::ids::{Ino, SpaceId};
use weft_core::namespace::labels::Guard;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::restrictions;
use weft_core::refusal::Refusal;

use super::Request;
use crate::meta::Group;

const RECALL_TIMEOUT: Duration = Duration::from_secs(60);

impl Request<'_> {
    /// Decides a request for leases again once it is applied: a restriction or a move that overtook it found no lease to recall.
    /// The client never learns of a lease that fails here, as after a lost reply.
    pub(crate) fn confirm_leases(
        &self,
        group: &Group,
        caller: &Caller,
        mut op: Op,
        mut outcome: Outcome,
    ) -> Result<Outcome, Refusal> {
        group.read_local(|view| {
            if let Some(erased) = ErasureFilter::of(view, self.volume)?
                && let Err(refusal) = erased.op(&mut op)?
            {
                return Ok(Err(refusal));
            }

            let Some((_, guard)) = Guard::of_volume(view, self.volume)? else { return Ok(Ok(())) };
            self.judge(view, &guard, &caller.cred).op(caller.client, &mut op)
        })??;

        if let Outcome::Shared { dirs, .. } | Outcome::LeasedForRemoval { dirs, .. } = &mut outcome
            && let Op::Share { dirs: allowed } | Op::LeaseForRemoval { dirs: allowed } = &op
        {
            dirs.retain(|dir| allowed.contains(dir));
        }
        Ok(outcome)
    }

    /// The directories that a mutation would move under a further policy.
    pub(crate) fn moved_under_policies(&self, group: &Group, cred: &Cred, op: &Op) -> Result<Vec<Ino>, Refusal> {
        if !matches!(op, Op::Rename { .. }) && op.switches().is_empty() {
            return Ok(Vec::new());
        }
        group.read_local(|view| match Guard::of_volume(view, self.volume)? {
            Some((_, guard)) => self.judge(view, &guard, cred).entering_any(op),
            None => Ok(Vec::new()),
        })
    }

    /// [`recall_within`] for trees of this volume.
    pub(crate) fn recall_moved(&self, group: &Arc<Group>, tops: Vec<Ino>) {
        if !tops.is_empty()
            && let Ok(Some(space)) = group.read_local(|view| restrictions::space_of(view, self.volume))
        {
            recall_within(group, space, tops);
        }
    }
}

/// Recalls the leases in trees that have come under a policy. It does not wait, because the mover may return its own
/// only after the reply.
pub(crate) fn recall_within(group: &Arc<Group>, space: SpaceId, tops: Vec<Ino>) {
    if tops.is_empty() {
        return;
    }

    let group = group.clone();
    tokio::spawn(async move {
        let recall = async {
            let leases = group.read_local(|view| restrictions::leases_within(view, space, &tops))?;
            group.recall_listed(&leases, Instant::now() + RECALL_TIMEOUT).await
        };
        // A new leader recalls all leases in guarded spaces.
        if let Err(refusal) = recall.await {
            tracing::debug!(%refusal, "failed to recall the leases in a moved directory");
        }
    });
}
