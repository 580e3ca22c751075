//! State transitions of placement group members.
//!
//! **Removal.** A member that is surplus or due for replacement is removed only while the other serving members provide
//! the full replication factor. A member that is down is removed directly. One that is up is first marked as leaving,
//! and removed once it reports that it has adopted that epoch: see [`crate::site::fencing`].
//!
//! **Full or failed disks.** A write is acknowledged once every live member has it, so one such disk would block the
//! group. That member is marked as leaving as soon as enough others serve to acknowledge writes, but it stays in the
//! group: it serves reads and executes deletions, without which it would never regain space. Once it has space, it
//! backfills like a member that was down. If too few others have space, it keeps serving and writers get an
//! out-of-space error.
//!
//! **Recovery.** When all serving members are lost permanently (their data directories were reinitialised, or their
//! nodes removed), another member may still be complete. A chunk acknowledged at an epoch is on every live member of
//! that epoch, and a member serving at an epoch has every chunk acknowledged up to it. So a member is complete, and
//! serves again, if it last served at or after the last epoch at which a write can have been acknowledged. Later epochs
//! had too few live members: with a factor above one, a lone member accepts no writes. Any other member may lack
//! chunks. If none is complete the group is left unchanged, so that an operator notices and restores a former serving
//! member.

use super::Round;
use crate::ids::NodeId;
use crate::site::{MemberState, Pg, PgHistory, PgMember, min_write_copies};

/// Advances the members' states by one step. `kept` are the members that should remain in the end.
pub(super) fn step(round: &Round<'_>, pg: &mut Pg, kept: &[NodeId]) {
    revive(round, pg);
    let serves_on = |member: &PgMember| member.state == MemberState::Serving && !round.is_silent(member.replica);
    let some_serve_on = pg.members.iter().any(serves_on);
    let key = (pg.id, pg.epoch);
    let is_done =
        |member: &PgMember| round.report(member.replica.node).is_some_and(|report| report.complete.contains(&key));
    for member in &mut pg.members {
        if round.is_lost(member.replica) {
            // The node's new incarnation starts empty, provided that other members still have the data.
            if some_serve_on {
                let reincarnated = round.node(member.replica.node).filter(|node| kept.contains(&node.id));
                member.replica = reincarnated.map_or(member.replica, |node| node.replica());
                member.state = MemberState::Away;
            }
            continue;
        }
        let silent = round.is_silent(member.replica);
        member.state = match member.state {
            MemberState::Serving if silent && some_serve_on => MemberState::Away,
            MemberState::Behind if silent => MemberState::Away,
            MemberState::Behind if is_done(member) => MemberState::Serving,
            same => same,
        };
    }
    let refuses = |member: &PgMember| !round.is_lost(member.replica) && round.refuses(member.replica.node);
    let copies = usize::from(pg.factor);
    // Whether the group has all its copies without this member.
    let spares = |member: &PgMember| kept.iter().filter(|node| **node != member.replica.node).count() >= copies;
    let stays = |member: &PgMember| kept.contains(&member.replica.node) && member.state != MemberState::Leaving;
    let enough = pg.members.iter().filter(|member| stays(member) && serves_on(member)).count() >= copies;
    let replaced = kept.len() >= copies;
    let id = pg.id;
    pg.members.retain_mut(|member| {
        let alive = round.is_alive(member.replica.node) && !round.is_lost(member.replica);
        match member.state {
            MemberState::Away if stays(member) || !(replaced || enough) => {
                let gone = round.is_lost(member.replica);
                let useless = gone || (round.is_silent(member.replica) && !round.ever_served(id, member));
                if alive {
                    member.state = if refuses(member) { MemberState::Leaving } else { MemberState::Behind };
                }
                !(useless && some_serve_on)
            }
            MemberState::Away => {
                let useless = round.is_lost(member.replica) || !round.ever_served(id, member);
                !(enough || (useless && some_serve_on))
            }
            MemberState::Leaving if enough => !(round.is_silent(member.replica) || is_done(member)),
            // The member is needed after all, because it has no replacement.
            MemberState::Leaving if round.is_silent(member.replica) => {
                member.state = MemberState::Away;
                true
            }
            MemberState::Leaving if !spares(member) && is_done(member) && !refuses(member) => {
                member.state = MemberState::Behind;
                true
            }
            MemberState::Serving if enough && !stays(member) => {
                member.state = MemberState::Leaving;
                true
            }
            MemberState::Behind if replaced && !stays(member) => {
                member.state = MemberState::Leaving;
                true
            }
            _ => true,
        }
    });
    // This comes last, so that a member newly marked as leaving is not mistaken for one that has adopted that state.
    if enough_writable(round, pg) {
        let closed = pg.members.iter_mut().filter(|member| member.state.is_live() && refuses(member));
        closed.for_each(|member| member.state = MemberState::Leaving);
    }
}

/// Whether enough serving members accept chunks to acknowledge writes without the others.
fn enough_writable(round: &Round<'_>, pg: &Pg) -> bool {
    let takes = |member: &&PgMember| {
        member.state == MemberState::Serving
            && !round.is_silent(member.replica)
            && round.node(member.replica.node).is_some_and(|node| !node.status.is_closed())
    };
    pg.members.iter().filter(takes).count() >= min_write_copies(pg.factor)
}

fn revive(round: &Round<'_>, pg: &mut Pg) {
    let serves = |member: &PgMember| member.state == MemberState::Serving && !round.is_lost(member.replica);
    if pg.members.iter().any(serves) {
        return;
    }
    let Some(past) = round.map.past(pg.id) else { return };
    for member in &mut pg.members {
        if is_complete(past, member) && !round.is_lost(member.replica) && round.is_alive(member.replica.node) {
            member.state = MemberState::Serving;
        }
    }
}

/// Whether a member has every chunk that was ever acknowledged.
pub(in crate::site) fn is_complete(past: &PgHistory, member: &PgMember) -> bool {
    past.served(member.replica).is_some_and(|served| served >= past.took)
}
