//! The first step of recovery from quorum loss, on a stopped survivor: shows what would be lost, and records the
//! operator's decision. The node carries it out at its next start.
//!
//! Recovery breaks Raft's guarantees, because acknowledged entries that only the lost nodes had are gone. It therefore
//! never starts by itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_core::codec;
use weft_core::ids::{GroupId, NodeId};
use weft_core::refusal::Refusal;
use weft_core::site::ClusterMap;
use weft_core::time::Timestamp;
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::trust::SecureDial;

use super::ReplicaGuard;
use super::markers::RecoveryRequest;
use super::plan::{Verdict, decide};
use super::survey::{Survey, metadata_nodes};
use crate::env::NodeEnv;
use crate::identity::{DataDir, DataDirError, Identity};
use crate::map::SharedMap;
use crate::meta::stopped_replicas;
use crate::peers::Peers;
use crate::settings::Settings;
use crate::trust::KeyStore;

/// How long a started node waits for survivors that were neither running nor named when the loss was accepted.
pub const GRACE: Duration = Duration::from_secs(10);

/// Why a data directory cannot start a recovery.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QuorumLossError {
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log or the records cannot be read, or the decision cannot be stored.
    #[error(transparent)]
    Disk(#[from] std::io::Error),
    /// The node has no metadata role, or has never seen the cluster map.
    #[error("this node holds no metadata: run the recovery on a metadata node")]
    NoMetadata,
    /// A node that was named as lost is not another node of the cluster.
    #[error("node {0} cannot be lost: it is this node, or not a member of the cluster")]
    NotAMember(NodeId),
    /// A node that was named as lost is running.
    #[error("node {node} is reachable at {addr}, so it is not lost: leave it out of --lost, or stop it")]
    NotLost { node: NodeId, addr: String },
    /// A survivor runs a release without this recovery.
    #[error("node {node} is reachable at {addr}, and runs an earlier release: install this one there, and restart it")]
    TooOld { node: NodeId, addr: String },
}

/// What a recovery would do with a group, judged by the nodes that answer now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outlook {
    /// The group has a quorum, and loses nothing.
    HasQuorum,
    /// It continues from this node's replica. Later changes are lost.
    Recovered { node: NodeId, last_index: u64, changed: Option<Timestamp> },
    /// It stays unavailable until a node with a replica starts.
    Unavailable,
    /// It starts again without records.
    Emptied,
}

/// A stopped metadata node, and the answers of the nodes that run.
pub struct QuorumLoss {
    identity: Identity,
    map: Arc<ClusterMap>,
    survey: Survey,
    lost: BTreeSet<NodeId>,
    guard: Arc<ReplicaGuard>,
}

impl QuorumLoss {
    /// Reads a stopped node's replicas and asks the other nodes for theirs. It changes no replica.
    ///
    /// If `lost` is not empty, it must list every metadata node that will not come back.
    ///
    /// # Errors
    /// The directory is unusable, or `lost` is wrong.
    pub async fn inspect(settings: &Settings, env: &NodeEnv, lost: &[NodeId]) -> Result<QuorumLoss, QuorumLossError> {
        let data_dir = DataDir(&*env.disk);
        let identity = data_dir.identity().await?.ok_or(DataDirError::Fresh)?;
        if !settings.meta {
            return Err(QuorumLossError::NoMetadata);
        }

        let map = SharedMap::default();
        if let Some(last) = data_dir.last_map().await.and_then(|bytes| codec::decode_sitemap(&bytes).ok()) {
            map.offer(last);
        }
        let guard = ReplicaGuard::open(env.disk.clone()).await?;
        let own = stopped_replicas(settings, env, &identity, &guard, &map).await?;
        if map.get().version == 0 {
            return Err(QuorumLossError::NoMetadata);
        }

        let mut survey = ask_others(env, &identity, &map).await;
        survey.answered.insert(identity.node);
        survey.replicas.extend(own);

        let inspected = QuorumLoss { identity, map: map.get(), survey, lost: lost.iter().copied().collect(), guard };
        inspected.check_nodes()?;
        Ok(inspected)
    }

    fn check_nodes(&self) -> Result<(), QuorumLossError> {
        let addr = |node: NodeId| self.map.node(node).map(|known| known.addr.clone()).unwrap_or_default();
        if let Some(&node) = self.lost.iter().find(|id| **id == self.identity.node || self.map.node(**id).is_none()) {
            return Err(QuorumLossError::NotAMember(node));
        }
        if let Some(&node) = self.lost.intersection(&self.survey.answered).next() {
            return Err(QuorumLossError::NotLost { node, addr: addr(node) });
        }

        match self.survey.silent.iter().find(|(_, why)| matches!(why, Refusal::Unsupported { .. })) {
            Some((&node, _)) => Err(QuorumLossError::TooOld { node, addr: addr(node) }),
            None => Ok(()),
        }
    }

    /// The identity of the stopped node.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The newest cluster map that any of the nodes has.
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// The metadata nodes that were inspected: the stopped one, and those that answered.
    pub fn inspected(&self) -> Vec<NodeId> {
        self.survey.answered.iter().copied().collect()
    }

    /// The metadata nodes that neither answered nor were named as lost.
    pub fn unaccounted(&self) -> Vec<NodeId> {
        let others = self.map.nodes.iter().filter(|node| node.meta).map(|node| node.id);
        others.filter(|node| !self.survey.answered.contains(node) && !self.lost.contains(node)).collect()
    }

    /// What a recovery would do with each group.
    pub fn outlook(&self) -> Vec<(GroupId, Outlook)> {
        let others_lost = !self.lost.is_empty() && self.unaccounted().is_empty();
        let outlook = |group| match decide(&self.map, group, &self.survey, others_lost) {
            Verdict::HasQuorum => Outlook::HasQuorum,
            Verdict::Recover(state) => Outlook::Recovered {
                node: state.replica.node,
                last_index: state.last.map_or(0, |last| last.index),
                changed: (state.changed != 0).then_some(Timestamp { secs: state.changed, nanos: 0 }),
            },
            Verdict::Wait => Outlook::Unavailable,
            Verdict::Restart => Outlook::Emptied,
        };
        self.map.groups.iter().map(|group| (group.id, outlook(group))).collect()
    }

    /// Records the decision to recover. If every group has a quorum by the next start, nothing happens then.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn accept(self) -> Result<(), QuorumLossError> {
        let others_lost = !self.lost.is_empty();
        let mut survivors = self.inspected();
        if others_lost {
            survivors.extend(self.unaccounted());
        }

        let request =
            RecoveryRequest { survivors: survivors.iter().map(|node| node.0).collect(), others_lost, groups: None };
        Ok(self.guard.markers.update(|stored| stored.request = Some(request)).await?)
    }
}

async fn ask_others(env: &NodeEnv, identity: &Identity, map: &SharedMap) -> Survey {
    let dial = match KeyStore::open(env.disk.clone(), env.clock.clone()).await {
        Ok(Some(key_store)) => Arc::new(SecureDial::new(env.dial.clone(), key_store.trust.clone())),
        Ok(None) => env.dial.clone(),
        Err(error) => {
            // The node renews an expired certificate when it starts.
            tracing::warn!(%error, "cannot ask the other nodes");
            return Survey::default();
        }
    };

    let mut others = metadata_nodes(map);
    others.remove(&identity.node);
    let request = pb::SurveyRequest {
        envelope: Some(Envelope::default().to_wire()),
        site: identity.site.0,
        from: None,
        have_map: map.get().version,
        is_original: false,
    };
    Survey::ask(&Peers::new(dial, map.clone()), map, &others, &request, |_| {}).await
}
