//! The state machine of a directory's lease, read or write. It has no side effects: the callers invalidate caches and
//! send requests. `docs/internals/leases.md` has the diagram.
//!
//! Expiry, acquisition, removal of the directory and requests in flight are not states, because each can coincide with
//! several of them. They are tracked in [`super::Writes`] and [`super::Reads`].
//!
//! Invariants:
//! - A closed lease stays closed until its release or downgrade completes.
//! - No release is sent while the lease waits for an invalidation.
//! - Only an active lease can begin a downgrade, and a cancelled downgrade never resumes.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::ids::Ino;

/// How far the release of a lease has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseState {
    /// No release is in progress. The lease serves requests if it is held and has not expired.
    Active,
    /// Waiting for downstream caches to acknowledge an invalidation. The lease still serves requests, without a TTL.
    Invalidating,
    /// Closed, and still waiting for that acknowledgement.
    Fenced,
    /// Closed, and waiting for the mutations, uploads and requests under it. It will then be released.
    Draining,
    /// Like `Draining`, but this write lease will then become a read lease.
    DrainingToDowngrade,
    /// The release is in flight.
    Releasing,
    /// The downgrade, or the last batch before it, is in flight.
    Downgrading,
}

use LeaseState::{Active, Downgrading, Draining, DrainingToDowngrade, Fenced, Invalidating, Releasing};

/// The transitions. Each leaves a state that it does not apply to unchanged.
impl LeaseState {
    /// Begins an orderly release, after a recall or for eviction.
    pub(super) fn begin_release(self) -> LeaseState {
        match self {
            Active => Invalidating,
            other => other,
        }
    }

    /// Downstream caches have acknowledged the invalidation.
    pub(super) fn finish_invalidation(self) -> LeaseState {
        match self {
            Invalidating | Fenced => Draining,
            other => other,
        }
    }

    /// Stops serving requests at once.
    pub(super) fn close(self) -> LeaseState {
        match self {
            Active => Draining,
            Invalidating => Fenced,
            other => other,
        }
    }

    /// Begins to turn a write lease into a read lease. Cached data stays valid, so there is no invalidation.
    pub(super) fn begin_downgrade(self) -> LeaseState {
        match self {
            Active => DrainingToDowngrade,
            other => other,
        }
    }

    /// Turns a downgrade into a release, because the lease was abandoned or its directory removed.
    pub(super) fn cancel_downgrade(self) -> LeaseState {
        match self {
            DrainingToDowngrade => Draining,
            Downgrading => Releasing,
            other => other,
        }
    }

    /// The lease has drained, and the write-back task has added it to a batch.
    pub(super) fn send(self) -> LeaseState {
        match self {
            Draining => Releasing,
            DrainingToDowngrade => Downgrading,
            other => other,
        }
    }

    /// The downgrade was denied, or its outcome is unknown. This applies in every state: the group may now record a
    /// read lease, which must be invalidated and released.
    pub(super) fn fail_downgrade(self) -> LeaseState {
        Fenced
    }

    /// The release or downgrade has completed. An outstanding invalidation is still awaited.
    pub(super) fn finish_release(self) -> LeaseState {
        match self {
            Invalidating | Fenced => Invalidating,
            Active | Draining | DrainingToDowngrade | Releasing | Downgrading => Active,
        }
    }
}

impl LeaseState {
    /// Whether a release or downgrade has begun.
    pub(super) fn is_ending(self) -> bool {
        self != Active
    }

    /// Whether the lease has stopped serving requests.
    pub(super) fn is_closed(self) -> bool {
        !matches!(self, Active | Invalidating)
    }

    pub(super) fn awaits_invalidation(self) -> bool {
        matches!(self, Invalidating | Fenced)
    }

    pub(super) fn is_downgrade(self) -> bool {
        matches!(self, DrainingToDowngrade | Downgrading)
    }

    /// Whether the release or downgrade has been sent, so that nothing more can be queued before it.
    pub(super) fn is_sent(self) -> bool {
        matches!(self, Releasing | Downgrading)
    }
}

/// The states of a volume's leases, by directory.
///
/// A directory can have a state before the client knows of its lease, because a recall can overtake the grant.
#[derive(Default)]
pub(super) struct LeaseStates {
    /// Every state but `Active`.
    ending: BTreeMap<Ino, LeaseState>,
    /// An index of the closed leases, so that the write-back task need not scan the others.
    closed: BTreeSet<Ino>,
}

impl LeaseStates {
    pub(super) fn get(&self, dir: Ino) -> LeaseState {
        self.ending.get(&dir).copied().unwrap_or(Active)
    }

    /// Applies one of the transitions of [`LeaseState`], and returns whether the state changed.
    pub(super) fn apply(&mut self, dir: Ino, transition: fn(LeaseState) -> LeaseState) -> bool {
        let before = self.get(dir);
        let after = transition(before);
        if after == before {
            return false;
        }

        match after {
            Active => self.ending.remove(&dir),
            _ => self.ending.insert(dir, after),
        };
        match after.is_closed() {
            true => self.closed.insert(dir),
            false => self.closed.remove(&dir),
        };
        true
    }

    /// The closed leases, in inode order.
    pub(super) fn closed(&self) -> impl Iterator<Item = Ino> {
        self.closed.iter().copied()
    }

    pub(super) fn any_closed(&self) -> bool {
        !self.closed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Transition = fn(LeaseState) -> LeaseState;

    const DIR: Ino = Ino(7);
    const STATES: [LeaseState; 7] =
        [Active, Invalidating, Fenced, Draining, DrainingToDowngrade, Releasing, Downgrading];
    /// All transitions but `finish_release`.
    const BEFORE_FINISH: [Transition; 7] = [
        LeaseState::begin_release,
        LeaseState::finish_invalidation,
        LeaseState::close,
        LeaseState::begin_downgrade,
        LeaseState::cancel_downgrade,
        LeaseState::send,
        LeaseState::fail_downgrade,
    ];

    /// Asserts that each transition leads to the state beside it, starting from `Active`.
    fn assert_path(path: &[(Transition, LeaseState)]) {
        let mut states = LeaseStates::default();
        for (step, (transition, expected)) in path.iter().enumerate() {
            let before = states.get(DIR);
            assert_eq!(states.apply(DIR, *transition), before != *expected, "step {step}");
            assert_eq!((states.get(DIR), states.any_closed()), (*expected, expected.is_closed()), "step {step}");
            assert_eq!(states.ending.is_empty(), *expected == Active, "active leases take no memory");
        }
    }

    #[test]
    fn recalled_lease_is_invalidated_then_drained_then_released() {
        assert_path(&[
            (LeaseState::finish_invalidation, Active),
            (LeaseState::begin_release, Invalidating),
            (LeaseState::begin_release, Invalidating),
            (LeaseState::finish_invalidation, Draining),
            (LeaseState::begin_release, Draining),
            (LeaseState::send, Releasing),
            (LeaseState::finish_release, Active),
        ]);
    }

    #[test]
    fn lease_closed_during_an_invalidation_still_waits_for_it() {
        assert_path(&[
            (LeaseState::begin_release, Invalidating),
            (LeaseState::close, Fenced),
            (LeaseState::finish_release, Invalidating),
            (LeaseState::close, Fenced),
            (LeaseState::finish_invalidation, Draining),
        ]);
    }

    #[test]
    fn downgrade_needs_no_invalidation_and_survives_a_recall_or_close() {
        assert_path(&[
            (LeaseState::begin_downgrade, DrainingToDowngrade),
            (LeaseState::begin_release, DrainingToDowngrade),
            (LeaseState::close, DrainingToDowngrade),
            (LeaseState::send, Downgrading),
            (LeaseState::finish_release, Active),
        ]);
    }

    #[test]
    fn cancelled_downgrade_becomes_a_release() {
        assert_path(&[(LeaseState::begin_downgrade, DrainingToDowngrade), (LeaseState::cancel_downgrade, Draining)]);
        assert_path(&[
            (LeaseState::begin_downgrade, DrainingToDowngrade),
            (LeaseState::send, Downgrading),
            (LeaseState::cancel_downgrade, Releasing),
            (LeaseState::send, Releasing),
        ]);
    }

    #[test]
    fn failed_downgrade_is_invalidated_before_its_release() {
        assert_path(&[
            (LeaseState::begin_downgrade, DrainingToDowngrade),
            (LeaseState::send, Downgrading),
            (LeaseState::fail_downgrade, Fenced),
            (LeaseState::finish_invalidation, Draining),
            (LeaseState::send, Releasing),
        ]);
    }

    #[test]
    fn every_transition_keeps_the_invariants() {
        for before in STATES {
            for after in BEFORE_FINISH.map(|transition| transition(before)) {
                assert!(!before.is_closed() || after.is_closed(), "{before:?} reopened as {after:?}");
                assert!(!before.awaits_invalidation() || !after.is_sent(), "{before:?} was sent as {after:?}");
                let began_downgrade = after.is_downgrade() && !before.is_downgrade();
                assert!(!began_downgrade || before == Active, "{before:?} became {after:?}");
            }
        }
    }

    #[test]
    fn closed_leases_are_listed_in_inode_order() {
        let mut states = LeaseStates::default();
        states.apply(Ino(9), LeaseState::close);
        states.apply(Ino(8), LeaseState::begin_release);
        states.apply(Ino(7), LeaseState::begin_downgrade);
        assert_eq!(states.closed().collect::<Vec<_>>(), [Ino(7), Ino(9)]);
    }
}
