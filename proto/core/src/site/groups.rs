//! Adds metadata groups to a running cluster.
//!
//! Invariants: all initial members of a group initialise Raft with the same membership, which never changes, so any
//! quorum of them can elect the first leader. A group id is never reused.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::apply::invalid;
use super::records::{self, SiteHead};
use super::{Group, SiteOutcome};
use crate::codec::{self, CodecError};
use crate::ids::{GroupId, NodeId, ReplicaId};
use crate::keys;
use crate::limits::MAX_GROUPS;
use crate::namespace::fail::Fail;
use crate::view::{Overlay, View, ViewError};

/// A metadata group that is not known to have elected a leader yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewGroup {
    /// Its id.
    pub id: GroupId,
    /// Its first Raft membership, with each replica's address.
    pub members: Vec<(ReplicaId, String)>,
}

impl NewGroup {
    /// The bytes for a heartbeat reply.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// The inverse of [`NewGroup::encode`].
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<NewGroup, CodecError> {
        codec::decode(bytes)
    }
}

/// The groups that are not known to have elected a leader yet.
///
/// # Errors
/// The store failed.
pub fn new_groups(view: &dyn View) -> Result<Vec<NewGroup>, ViewError> {
    records::table(view, &keys::site_new_group(GroupId(0)))
}

pub(super) fn add(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    existing: u32,
    replicas: &[ReplicaId],
) -> Result<SiteOutcome, Fail> {
    let groups = records::groups(out)?;
    if groups.len() != existing as usize {
        return Ok(SiteOutcome::Done);
    }
    let mut members = Vec::new();
    for replica in replicas {
        let node = records::node(out, replica.node)?.filter(|node| node.meta && node.meta_replica() == *replica);
        members.extend(node.map(|node| (*replica, node.addr)));
    }
    let distinct: BTreeSet<NodeId> = members.iter().map(|(replica, _)| replica.node).collect();
    if replicas.is_empty() || distinct.len() != replicas.len() || groups.len() > MAX_GROUPS {
        return Err(invalid("a new group needs distinct metadata nodes, and room in the cluster map").into());
    }
    let id = next_id(out, &groups)?;
    out.put(keys::site_group(id), codec::encode(&Group { id, replicas: replicas.to_vec() }));
    out.put(keys::site_new_group(id), codec::encode(&NewGroup { id, members }));
    head.version += 1;
    Ok(SiteOutcome::Done)
}

pub(super) fn ready(out: &mut Overlay<'_>, id: GroupId) -> SiteOutcome {
    out.remove(keys::site_new_group(id));
    SiteOutcome::Done
}

/// After a forced recovery, removes the groups that the survivor has no replica of and that hold no volume. They would
/// never have a leader again, and as the least loaded they would get every new volume. `gap` ids are skipped.
pub(super) fn remove_lost(out: &mut Overlay<'_>, survivor: NodeId, gap: u32) -> Result<(), Fail> {
    skip_ids(out, gap)?;
    let groups = records::groups(out)?;
    let used: BTreeSet<GroupId> = records::volumes(out)?.iter().map(|volume| volume.group).collect();
    let new: BTreeSet<GroupId> = new_groups(out)?.iter().map(|group| group.id).collect();
    for Group { id, replicas } in groups {
        let survives = replicas.iter().any(|replica| replica.node == survivor) && !new.contains(&id);
        if !survives && !used.contains(&id) && id != GroupId::SYSTEM {
            out.remove(keys::site_group(id));
            out.remove(keys::site_new_group(id));
        }
    }
    Ok(())
}

/// Skips `gap` group ids.
pub(super) fn skip_ids(out: &mut Overlay<'_>, gap: u32) -> Result<(), Fail> {
    let next = GroupId(next_id(out, &records::groups(out)?)?.0 + gap);
    out.put(keys::site_next_group(), codec::encode(&next));
    Ok(())
}

fn next_id(view: &dyn View, groups: &[Group]) -> Result<GroupId, ViewError> {
    let after_last = GroupId(groups.last().map_or(0, |last| last.id.0) + 1);
    Ok(records::get(view, &keys::site_next_group())?.map_or(after_last, |next| after_last.max(next)))
}
