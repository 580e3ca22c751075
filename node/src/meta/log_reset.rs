//! Opens a node's Raft log, and discards it if it is corrupt.
//!
//! A log that lost durable data may have lost votes and entries that other nodes rely on. Using the remainder could
//! elect two leaders or lose acknowledged writes. So the node discards the log and rejoins its groups as a new member:
//! the number of logs it has discarded is part of its Raft identity. Its next heartbeat reports this, and the leaders
//! add the new member and remove the old one. The node keeps its chunks.
//!
//! Invariants:
//! - A log is read only by the member that wrote it. The new log generation is durable before the old log is touched,
//!   and the new log is created only once the log directory is empty.
//! - A corrupt log that is the only copy of a group is never discarded automatically.
//!
//! A log is also discarded when the cluster map records it as lost: after a forced recovery on another node
//! (`force_recovery`), or because the data directory is a stale copy of one that has since discarded the log.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use weft_core::ids::{GroupId, NodeId, ReplicaId};
use weft_core::site::ClusterMap;
use weft_proto::convert::Envelope;
use weft_proto::trust::ExpectedPeer;
use weft_proto::{link, pb};

use super::log::{LogError, LogSettings, LogState, SegmentLog};
use super::machine::POSITION;
use super::raft;
use crate::env::{Disk, NodeEnv};
use crate::identity::{DataDir, DataDirError, LogGeneration};
use crate::peers::client;
use crate::records::OpenError;
use crate::settings::RaftSettings;

/// Directory of the shared log, relative to the data directory.
pub(super) const LOG_DIR: &str = "raft";
/// Directory that keeps the last discarded log for inspection.
pub(super) const QUARANTINE_DIR: &str = "raft-damaged";
/// Timeout for asking another node which groups it leads.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The node's log after recovery.
pub(super) struct Opened {
    pub(super) log: Arc<SegmentLog>,
    /// The recovered state of each group.
    pub(super) groups: BTreeMap<GroupId, LogState>,
    /// Number of logs discarded before this one.
    pub(super) lost: u32,
}

/// The number of logs that a node has lost, according to the cluster map.
pub(super) fn lost_by(map: &ClusterMap, me: ReplicaId) -> u32 {
    map.nodes.iter().find(|known| known.replica() == me).map_or(0, |known| known.lost_logs)
}

/// Opens the log of node `me`. The log is quarantined and replaced by an empty one, under a new Raft identity, if `map`
/// records it as lost, or if it is corrupt and other nodes hold its groups.
///
/// # Errors
/// The disk failed, or the log is corrupt and cannot be discarded.
pub(super) async fn open(
    env: &NodeEnv,
    settings: &RaftSettings,
    records: &Path,
    me: ReplicaId,
    map: &ClusterMap,
) -> io::Result<Opened> {
    let data_dir = DataDir(&*env.disk);
    let there = env.disk.list(Path::new(LOG_DIR)).await?.iter().any(|name| name.starts_with("segment-"));
    let mut life = match data_dir.log_life().await.map_err(unusable)? {
        Some(life) => life,
        None => LogGeneration { lost: 0, begun: there },
    };
    let lost = lost_by(map, me);
    if life.begun && lost > life.lost {
        tracing::error!(
            "the cluster has recorded this node's Raft log as lost: discarding the log and its votes; the \
             node will rejoin its groups as a new member"
        );
        life = LogGeneration { lost: lost.saturating_add(1), begun: false };
    }
    if life.begun {
        let opened = match there {
            true => open_log(env, settings).await,
            false => {
                Err(LogError::Damaged { segment: LOG_DIR.into(), offset: 0, what: "all segments are missing".into() })
            }
        };
        match opened {
            Ok((log, groups)) => return Ok(Opened { log, groups, lost: life.lost }),
            Err(error @ LogError::Damaged { .. }) => {
                if let Some(why) = sole_holder(env, records, me.node, map).await? {
                    return Err(io::Error::other(format!(
                        "{error}; {why}, so the lost entries have no other copy: restore the data directory \
                         from a backup"
                    )));
                }
                tracing::error!(%error, "discarding the corrupt Raft log and its votes; the node will rejoin its groups as a new member");
            }
            Err(error) => return Err(error.into()),
        }
        life = LogGeneration { lost: life.lost.saturating_add(1), begun: false };
    }
    data_dir.set_log_life(life).await.map_err(unusable)?;
    quarantine(&*env.disk, life.lost).await?;
    let (log, groups) = open_log(env, settings).await?;
    data_dir.set_log_life(LogGeneration { begun: true, ..life }).await.map_err(unusable)?;
    Ok(Opened { log, groups, lost: life.lost })
}

/// Returns a reason if the log must not be discarded because it may be the only copy of a group. The voters in intact
/// records take precedence over the map, whose replicas may not have joined yet.
async fn sole_holder(env: &NodeEnv, records: &Path, node: NodeId, map: &ClusterMap) -> io::Result<Option<String>> {
    if map.version == 0 {
        return Ok(Some("this node does not know which other nodes hold its metadata groups".into()));
    }
    for group in map.groups.iter().filter(|group| group.replicas.iter().any(|replica| replica.node == node)) {
        let mut holders: Vec<NodeId> = group.replicas.iter().map(|replica| replica.node).collect();
        // Leave unreadable records untouched: they may be the only copy.
        let position = match env.records.try_open(records, group.id).await {
            Ok(store) => store.get(POSITION).ok().flatten(),
            Err(OpenError::Corrupt(_)) => None,
            Err(error) => return Err(io::Error::other(format!("{}: {error}", records.display()))),
        };
        if let Some(voters) = position.and_then(|position| raft::voters_at(position).ok()) {
            holders.retain(|holder| voters.iter().any(|voter| voter.node == *holder));
        }
        if holders.iter().all(|holder| *holder == node) && !is_led_elsewhere(env, node, map, group.id).await {
            return Ok(Some(format!("no other node holds metadata group {}", group.id)));
        }
    }
    Ok(None)
}

/// Whether another node reports that it leads a group. The local map and records lag by a few seconds, so they may
/// predate the addition of other replicas.
async fn is_led_elsewhere(env: &NodeEnv, me: NodeId, map: &ClusterMap, group: GroupId) -> bool {
    let asked = map.nodes.iter().filter(|node| node.meta && node.id != me).map(|node| async move {
        let mut site = client(link::channel_to(env.dial.clone(), &node.addr, ExpectedPeer::Node(node.id)).ok()?);
        let question = pb::NodeStatusRequest { envelope: Some(Envelope::default().to_wire()) };
        let status = tokio::time::timeout(STATUS_TIMEOUT, site.node_status(question)).await.ok()?.ok()?.into_inner();
        let leads = status.groups.iter().any(|held| held.group == group.0 && held.leader);
        Some(leads && status.incarnation == node.incarnation.0)
    });
    join_all(asked).await.contains(&Some(true))
}

/// Empties the log directory by moving its files to quarantine, where they replace those of earlier generations.
async fn quarantine(disk: &dyn Disk, lost: u32) -> io::Result<()> {
    let from = Path::new(LOG_DIR);
    let to = Path::new(QUARANTINE_DIR);
    let names = disk.list(from).await?;
    if names.is_empty() {
        return Ok(());
    }
    disk.make_folder(to).await?;
    let ours = format!("{lost}-");
    for old in disk.list(to).await?.into_iter().filter(|old| !old.starts_with(&ours)) {
        disk.remove(&to.join(old)).await?;
    }
    for name in names {
        disk.rename(&from.join(&name), &to.join(format!("{ours}{name}"))).await?;
    }
    Ok(())
}

/// Opens the log without ever discarding it.
///
/// # Errors
/// The log is corrupt, or the disk failed.
pub(super) async fn open_log(
    env: &NodeEnv,
    settings: &RaftSettings,
) -> Result<(Arc<SegmentLog>, BTreeMap<GroupId, LogState>), LogError> {
    let cache_bytes = usize::try_from(settings.cache_mib << 20).unwrap_or(usize::MAX);
    let settings = LogSettings { cache_bytes, segment_bytes: settings.segment_mib << 20, ..LogSettings::default() };
    SegmentLog::open_with(env.disk.clone(), Path::new(LOG_DIR), env.dice.clone(), settings).await
}

fn unusable(error: DataDirError) -> io::Error {
    io::Error::other(error)
}
