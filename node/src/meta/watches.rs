//! Collects the keys that change in a replica's records, so that periodic work need not scan them all.
//!
//! Invariant: a watch has every key in its scope that was written since it began or was last taken, or else says that
//! the changes are unknown. Nothing is stored, and a replica without watches collects nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use weft_core::changed::{ChangedKeys, owner_of};
use weft_core::keys;
use weft_core::view::Changes;

/// The keys that a watch collects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// Those that images carry.
    Carried,
    /// Those of the volume or space with this id.
    Owner(u64),
}

/// The watches of one replica.
#[derive(Default)]
pub(crate) struct Watches(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    next: u64,
    /// By the number of the watch.
    changed: BTreeMap<u64, ChangedKeys>,
    scopes: BTreeSet<(Scope, u64)>,
    continuity: Option<u64>,
}

/// Collects changes until it is dropped.
pub(crate) struct Watch {
    state: Arc<Mutex<State>>,
    number: u64,
}

impl Watches {
    pub(crate) fn watch(&self, scope: Scope) -> Watch {
        let mut state = self.0.lock();
        let number = state.next;
        state.next += 1;
        state.changed.insert(number, ChangedKeys::default());
        state.scopes.insert((scope, number));
        Watch { state: self.0.clone(), number }
    }

    /// Whether a watch is of this replica, and not of one that was open before it.
    pub(crate) fn owns(&self, watch: &Watch) -> bool {
        Arc::ptr_eq(&self.0, &watch.state)
    }

    /// A number that stays the same for as long as this replica is open and only applies entries.
    pub(crate) fn continuity(&self, random: u64) -> u64 {
        *self.0.lock().continuity.get_or_insert(random)
    }

    /// Call it after a write, before readers can see that.
    pub(super) fn note(&self, changes: &Changes) {
        let State { changed, scopes, .. } = &mut *self.0.lock();
        if scopes.is_empty() {
            return;
        }

        for key in changes.keys() {
            let of_key =
                keys::is_carried(key).then_some(Scope::Carried).into_iter().chain(owner_of(key).map(Scope::Owner));
            for (_, number) in of_key.flat_map(|scope| scopes.range((scope, 0)..=(scope, u64::MAX))) {
                if let Some(changed) = changed.get_mut(number) {
                    changed.insert(key);
                }
            }
        }
    }

    /// Call it when the records are replaced. The changes of all present watches are unknown from then on.
    pub(super) fn reset(&self) {
        let mut state = self.0.lock();
        *state = State { next: state.next, ..State::default() };
    }
}

impl Watch {
    /// Collects these keys too, from now on.
    pub(crate) fn widen(&self, scope: Scope) {
        self.state.lock().scopes.insert((scope, self.number));
    }

    /// The changes so far, which it then forgets; `None` if they are unknown.
    pub(crate) fn take(&self) -> Option<ChangedKeys> {
        self.state.lock().changed.get_mut(&self.number).map(std::mem::take)
    }

    /// Looks at the changes so far, which blocks the state machine; `None` if they are unknown.
    pub(crate) fn read<T>(&self, ask: impl FnOnce(&ChangedKeys) -> T) -> Option<T> {
        self.state.lock().changed.get(&self.number).map(ask)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.changed.remove(&self.number);
        state.scopes.retain(|(_, number)| *number != self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_records_make_the_changes_unknown_for_good() {
        let watches = Watches::default();
        let old = watches.watch(Scope::Carried);
        assert!(old.take().is_some() && !Watches::default().owns(&old));
        assert_eq!([1, 2].map(|random| watches.continuity(random)), [1, 1]);

        watches.reset();
        let new = watches.watch(Scope::Carried);
        assert!(old.take().is_none() && old.read(|_| ()).is_none());
        assert_eq!(watches.continuity(3), 3);

        drop(old);
        assert!(new.take().is_some());
    }
}
