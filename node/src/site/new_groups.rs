//! Starts added metadata groups. Heartbeat replies tell the initial members to initialise Raft, until a heartbeat
//! reports that the group has a leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::ids::{GroupId, NodeId};
use weft_core::refusal::Refusal;
use weft_core::site::{self, NewGroup, SiteCommand};

use crate::meta::{Group, Groups};

/// The soft state of the system group's leader: the added groups that have reported a leader.
#[derive(Default)]
pub(super) struct NewGroups(Mutex<BTreeSet<GroupId>>);

impl NewGroups {
    /// Notes the groups that a node leads, and returns those that it must initialise.
    pub(super) fn on_heartbeat(&self, system: &Group, from: NodeId, leading: &[u32]) -> Result<Vec<Bytes>, Refusal> {
        let new = system.read_local(site::new_groups)?;
        self.0.lock().extend(new.iter().map(|group| group.id).filter(|id| leading.contains(&id.0)));
        let own = new.iter().filter(|group| group.members.iter().any(|(replica, _)| replica.node == from));
        Ok(own.map(NewGroup::encode).collect())
    }

    /// The commands that record the reports. If one fails, the next heartbeat repeats its report.
    pub(super) fn take_ready(&self) -> Vec<SiteCommand> {
        std::mem::take(&mut *self.0.lock()).into_iter().map(|group| SiteCommand::GroupReady { group }).collect()
    }
}

/// Initialises this node's replicas of the groups in a heartbeat reply, without delaying the next heartbeat.
pub(super) fn initialise(groups: &Arc<Groups>, encoded: &[Bytes]) {
    for new in encoded.iter().filter_map(|bytes| NewGroup::decode(bytes).ok()) {
        let own = groups.clone();
        groups.in_background(async move {
            if let Err(refusal) = own.initialise(&new).await {
                tracing::debug!(group = %new.id, %refusal, "failed to initialise an added group");
            }
        });
    }
}
