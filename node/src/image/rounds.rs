//! What has changed since the views that standbys have read.
//!
//! A watch begins before its view is taken. The source does not learn which round a standby has applied until that
//! begins the next, so it keeps the watches of both.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::changed::ChangedKeys;
use weft_core::ids::GroupId;
use weft_core::image::patch::MarkedView;

use crate::meta::Group;
use crate::meta::watches::Watch;

/// For each group and standby. Each watch costs an insertion for each changed key.
const MAX_ROUNDS: usize = 2;
/// A standby that is silent for this long is due for a full comparison anyway.
const TIMEOUT: Duration = Duration::from_secs(86_400);

struct Round {
    view: MarkedView,
    watch: Watch,
    used: Instant,
}

/// By the group and the id of the standby's marks, oldest first.
#[derive(Default)]
pub(super) struct Rounds(Mutex<BTreeMap<(GroupId, u64), Vec<Round>>>);

impl Rounds {
    /// In its first request of a round, a standby has `seen` the count of the view that it has applied.
    pub(super) fn add(&self, group: GroupId, marks: u64, seen: u64, view: MarkedView, watch: Watch) {
        let mut all = self.0.lock();
        let rounds = all.entry((group, marks)).or_default();
        rounds.retain(|round| round.view.id != view.id);
        let applied = rounds.iter().position(|round| round.view.count == seen);
        rounds.drain(..applied.unwrap_or(0));

        rounds.push(Round { view, watch, used: Instant::now() });
        if rounds.len() > MAX_ROUNDS {
            // The oldest stays: while rounds keep failing, it is the one that the standby has.
            rounds.remove(1);
        }
    }

    /// Keeps the watch of a round that takes long.
    pub(super) fn renew(&self, id: u64) {
        for round in self.0.lock().values_mut().flatten().filter(|round| round.view.id == id) {
            round.used = Instant::now();
        }
    }

    /// Looks at the changes since a view; `None` if they are unknown.
    pub(super) fn read<T>(&self, group: &Group, since: MarkedView, ask: impl FnOnce(&ChangedKeys) -> T) -> Option<T> {
        let is_wanted = |round: &Round| round.view == since && group.watches().owns(&round.watch);
        self.0.lock().values().flatten().find(|round| is_wanted(round))?.watch.read(ask)
    }

    pub(super) fn expire(&self) {
        self.0.lock().retain(|_, rounds| {
            rounds.retain(|round| round.used.elapsed() < TIMEOUT);
            !rounds.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::watches::{Scope, Watches};

    #[test]
    fn the_applied_round_outlasts_failed_ones_and_repeated_requests() {
        let rounds = Rounds::default();
        let watches = Watches::default();
        for (id, seen, count) in [(1, 0, 1), (2, 1, 2), (3, 2, 3), (3, 3, 4), (4, 2, 5), (5, 2, 6)] {
            rounds.add(GroupId(1), 9, seen, MarkedView::new(id, count), watches.watch(Scope::Carried));
        }

        let kept: Vec<u64> = rounds.0.lock().values().flatten().map(|round| round.view.id).collect();
        assert_eq!(kept, [2, 5]);
    }
}
