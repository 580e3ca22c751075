//! Adds members to under-replicated placement groups, those with the fewest copies first.
//!
//! Invariants: no member is added to a group without a serving member, since there is nothing to copy from. Concurrent
//! backfills are limited per server and per cluster.

use super::Round;
use super::choice::{Loads, moving, stay};
use crate::broken::{self, Variant};
use crate::limits::MOVES_PER_SITE;
use crate::site::{MemberState, Pg, PgMember};

pub(super) fn add_members(round: &Round<'_>, pgs: &mut [Pg], loads: &mut Loads) {
    let serves = |member: &&PgMember| member.state == MemberState::Serving && !round.is_silent(member.replica);
    let serving = |pg: &Pg| pg.members.iter().filter(serves).count();
    let mut short: Vec<&mut Pg> =
        pgs.iter_mut().filter(|pg| serving(pg) > 0 && stay(round, pg).len() < usize::from(pg.factor)).collect();
    if short.is_empty() || broken::is(Variant::PlaceEmpty) {
        return;
    }
    short.sort_by_key(|pg| (serving(pg), pg.id));
    let mut room = MOVES_PER_SITE.saturating_sub(moving(round, &round.map.pgs));
    for pg in short {
        let mut kept = stay(round, pg);
        while kept.len() < usize::from(pg.factor) && room > 0 {
            let Some(node) = loads.candidate(round, pg, &kept).and_then(|node| round.node(node)) else { break };
            pg.members.push(PgMember { replica: node.replica(), state: MemberState::Behind });
            loads.add(pg.factor, node.id);
            *loads.backfills.entry(node.id).or_default() += 1;
            kept.push(node.id);
            room -= 1;
        }
    }
}
