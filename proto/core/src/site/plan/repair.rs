//! Adds members to under-replicated placement groups, those with the fewest copies first.
//!
//! Invariants: no member is added to a group without a serving member, since there is nothing to copy from. Concurrent
//! backfills are limited only per server, so a larger cluster repairs faster.

use super::Round;
use super::choice::{candidate, stay};
use super::loads::Loads;
use crate::broken::{self, Variant};
use crate::site::Pg;

pub(super) fn add_members(round: &Round<'_>, pgs: &mut [Pg], loads: &mut Loads<'_>) {
    let mut short: Vec<&mut Pg> =
        pgs.iter_mut().filter(|pg| round.is_served(pg) && stay(round, pg).len() < usize::from(pg.factor)).collect();
    if short.is_empty() || broken::is(Variant::PlaceEmpty) {
        return;
    }

    short.sort_by_cached_key(|pg| (round.sources(pg).count(), pg.id));
    for pg in short {
        let mut kept = stay(round, pg);
        let is_urgent = pg.factor > 1 && round.sources(pg).count() == 1;
        while kept.len() < usize::from(pg.factor) && (is_urgent || loads.has_source(round, pg)) {
            let Some(node) = candidate(round, loads, pg, &kept) else { break };
            loads.start_backfill(round, pg, node);
            kept.push(node.id);
        }
    }
}
