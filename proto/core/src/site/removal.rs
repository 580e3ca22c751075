//! Draining and permanently removing nodes.
//!
//! Invariants: a placement group with more than one copy never loses its last complete member, and a metadata group
//! never loses its last replica.

use super::apply::invalid;
use super::plan::is_complete;
use super::records::{self, SiteHead};
use super::{MemberState, NodeStatus, PgMember, SiteOutcome};
use crate::codec;
use crate::ids::NodeId;
use crate::keys;
use crate::level::FeatureLevel;
use crate::namespace::fail::Fail;
use crate::refusal::{Reason, Refusal};
use crate::view::{Overlay, View};

pub(super) fn drain(out: &mut Overlay<'_>, head: &mut SiteHead, id: NodeId, on: bool) -> Result<SiteOutcome, Fail> {
    let Some(mut node) = records::node(out, id)? else { return Err(unknown(id).into()) };
    if node.draining != on {
        node.draining = on;
        out.put(keys::site_node(id), codec::encode(&node));
        head.version += 1;
    }
    Ok(SiteOutcome::Done)
}

/// Not idempotent: a retry after success reports an unknown node.
pub(super) fn remove(out: &mut Overlay<'_>, head: &mut SiteHead, id: NodeId, force: bool) -> Result<SiteOutcome, Fail> {
    let Some(node) = records::node(out, id)? else { return Err(unknown(id).into()) };
    if force && node.status != NodeStatus::Away {
        return Err(invalid(&format!("node {id} is up: stop it first, or drain it and remove it without force")).into());
    }
    if !node.draining && node.status != NodeStatus::Away {
        return Err(invalid(&format!("node {id} is in use: drain it first")).into());
    }
    if let Some(refusal) = removal_blocker(out, id, force)? {
        return Err(refusal.into());
    }
    out.remove(keys::site_node(id));
    head.version += 1;
    Ok(SiteOutcome::Done)
}

/// The reason why a node cannot be removed, if any. With `force`, only replicas that cannot be rebuilt without the node
/// count.
fn removal_blocker(view: &dyn View, id: NodeId, force: bool) -> Result<Option<Refusal>, Fail> {
    for group in records::groups(view)? {
        let held = group.replicas.iter().any(|replica| replica.node == id);
        // A group without a quorum cannot even remove a member.
        let majority_stays = 2 * (group.replicas.len().saturating_sub(1)) > group.replicas.len();
        if held && !(force && majority_stays) {
            return Ok(Some(invalid(&format!("node {id} still holds a replica of metadata group {}", group.id))));
        }
    }

    // A placement group keeps its last complete members, even those that were removed or replaced. Earlier entries
    // must be replayed as the release that wrote them applied them.
    let nodes = records::nodes(view)?;
    let is_strict = crate::machine::has_level(view, FeatureLevel::RECOVERY)?;
    let exists = |member: &PgMember| !is_strict || nodes.iter().any(|node| node.replica() == member.replica);

    let mut held = 0;
    let mut needed = 0;
    for pg in records::pgs(view)? {
        let member = pg.members.iter().any(|member| member.replica.node == id);
        let past = records::past(view, pg.id)?.unwrap_or_default();
        let has_all = |other: &PgMember| other.state == MemberState::Serving || is_complete(&past, other);
        let others = pg.members.iter().any(|other| other.replica.node != id && has_all(other) && exists(other));
        held += usize::from(member);
        needed += usize::from(member && !others && pg.factor > 1);
    }
    Ok(match (held, needed, force) {
        (0, ..) | (_, 0, true) => None,
        (_, 0, false) => Some(invalid(&format!("node {id} is still a member of {held} placement groups"))),
        (_, needed, _) => {
            let detail = format!(
                "node {id} has the only complete copy of {needed} placement groups: bring it back online, or give that \
                 data up with `weft cluster accept-chunk-loss --lost {id}`"
            );
            Some(Refusal::new(Reason::LastReplica, detail))
        }
    })
}

fn unknown(id: NodeId) -> Refusal {
    Refusal::Invalid { why: format!("the cluster has no node {id}") }
}
