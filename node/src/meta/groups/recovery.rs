//! The changes that recovery makes to a replica, each while it is stopped: a new floor, a takeover, and its removal.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use weft_core::codec;
use weft_core::entry::{Command, Entry};
use weft_core::ids::GroupId;
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::site::{self, SiteCommand};

use super::{Groups, RECORDS_DIR, supervise};
use crate::env::NodeEnv;
use crate::identity::{DataDir, Identity};
use crate::map::SharedMap;
use crate::meta::log::GroupLog;
use crate::meta::log_reset;
use crate::meta::machine::{POSITION, Verify};
use crate::meta::raft::codec::{SnapshotPiece, encode};
use crate::meta::raft::{self, OfflineReplica};
use crate::records;
use crate::recovery::ReplicaGuard;
use crate::recovery::markers::{Floor, Forced, GroupMarker};
use crate::recovery::survey::ReplicaState;
use crate::settings::Settings;

/// The directory of the replicas that a recovery has superseded, relative to the data directory.
const SET_ASIDE_DIR: &str = "set-aside";
/// The size of one file of such a replica: in records, and in bytes of log entries.
const RECORDS_PER_FILE: usize = 4096;
const LOG_BYTES_PER_FILE: usize = 4 << 20;

/// Whether a stopped replica is to be started again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Then {
    Start,
    StayStopped,
}

impl Groups {
    /// The states of the local replicas, and the eras of the groups that have left this node.
    pub(crate) async fn replica_states(&self) -> Vec<ReplicaState> {
        let mut states = Vec::new();
        for group in self.all() {
            let state = group.consensus().state().await;
            let changed = group.read_local(machine::group_time).ok().flatten().map_or(0, |time| time.secs);
            states.push(with_markers(ReplicaState { changed, ..state }, &self.guard));
        }

        for (id, marker) in self.guard.markers.get().groups {
            if states.iter().all(|state| state.group.0 != id) {
                let absent = ReplicaState { group: GroupId(id), replica: self.me(), ..ReplicaState::default() };
                states.push(ReplicaState { era: marker.era, ..absent });
            }
        }
        states
    }

    /// The number of replicas set aside since the node started.
    pub(crate) fn replicas_set_aside(&self) -> u32 {
        self.set_aside.load(Ordering::Relaxed)
    }

    /// Stores the floor of a reverted replica, which was found in `era`, and restarts the replica with it.
    pub(crate) async fn raise_floor(self: &Arc<Self>, id: GroupId, era: u64, floor: Floor) -> io::Result<()> {
        let was_open = self.group(id).is_some();
        self.while_stopped(id, async {
            if self.guard.markers.group(id).era != era {
                return Err(io::Error::other("the group has been recovered from quorum loss"));
            }
            self.guard.markers.update_group(id, |marker| marker.floor = marker.floor.max(floor)).await?;
            Ok(if was_open { Then::Start } else { Then::StayStopped })
        })
        .await
    }

    /// Deletes a replica that its group has removed, unless it has changed since `seen`.
    pub(crate) async fn remove_replica(self: &Arc<Self>, seen: &ReplicaState) -> io::Result<()> {
        let id = seen.group;
        self.while_stopped(id, async {
            let now = raft::floor_of(self.group_log(id)).await?;
            // A leader that has added it again counts on the entries that it has, before it sends new ones.
            let is_wanted = self.guard.addressed.lock().contains(&id);
            if is_wanted || now.last != seen.last || self.guard.markers.group(id).era != seen.era {
                return Ok(Then::Start);
            }

            self.erase(id).await?;
            tracing::info!(group = %id, "removed a replica that has moved to another node");
            Ok(Then::StayStopped)
        })
        .await
    }

    /// Follows a group into a later era. The local replica, if there is one, is set aside.
    pub(crate) async fn enter_era(self: &Arc<Self>, id: GroupId, era: u64) -> io::Result<()> {
        self.while_stopped(id, async {
            if era <= self.guard.markers.group(id).era {
                return Ok(Then::Start);
            }

            self.set_aside(id, era).await?;
            self.guard
                .markers
                .update_group(id, |marker| *marker = GroupMarker { era, ..GroupMarker::default() })
                .await?;
            Ok(Then::StayStopped)
        })
        .await
    }

    /// Sets aside a replica that has applied entries which its leader lacks.
    pub(crate) async fn give_up_diverged(self: &Arc<Self>, id: GroupId) -> io::Result<()> {
        self.while_stopped(id, async {
            self.set_aside(id, self.env.clock.now().millis().unsigned_abs()).await?;
            Ok(Then::StayStopped)
        })
        .await
    }

    /// Makes the local replica its group's only voter in a new era, unless an era after `from_era` has begun already.
    /// With `empty`, the group starts again without records.
    pub(crate) async fn force(self: &Arc<Self>, id: GroupId, from_era: u64, empty: bool) -> io::Result<()> {
        self.while_stopped(id, async {
            let own_era = self.guard.markers.group(id).era;
            if own_era > from_era {
                return Ok(Then::Start);
            }
            // By the clock, so that two recoveries that know nothing of each other start different eras.
            let era = (from_era + 1).max(self.env.clock.now().millis().unsigned_abs());
            if empty {
                self.set_aside(id, era).await?;
            } else if own_era < from_era || self.inspect(id).await?.is_none() {
                return Err(io::Error::other("this node has no current replica of the group"));
            }

            // Earlier releases know nothing of eras, and must not start on this directory again.
            self.fence.raise(FeatureLevel::RECOVERY).await.map_err(io::Error::other)?;
            let forced = GroupMarker { era, floor: Floor::default(), forced: Some(Forced::Pending) };
            self.guard.markers.update_group(id, |marker| *marker = forced).await?;
            Ok(Then::Start)
        })
        .await
    }

    /// Writes a pending takeover into the log. It runs before the replica starts, and may be repeated after a crash.
    pub(super) async fn finish_force(&self, id: GroupId) -> io::Result<()> {
        if self.guard.markers.group(id).forced != Some(Forced::Pending) {
            return Ok(());
        }

        if let Some(replica) = self.inspect(id).await? {
            let skip =
                [Command::RaiseFeatureLevel(FeatureLevel::RECOVERY.0), Command::Site(SiteCommand::SkipLostChanges)];
            let entry = |command| codec::encode_entry(&Entry { time: self.env.clock.now(), caller: None, command });
            let commands = skip.into_iter().filter(|_| id == GroupId::SYSTEM).map(entry).collect();
            replica.make_sole_voter(self.me(), &self.addr, commands).await?;
        }
        self.guard.markers.update_group(id, |marker| marker.forced = Some(Forced::Unassigned)).await
    }

    /// Stops a group's replica, if it runs, and then does `work`. After a failure the replica is started again.
    async fn while_stopped(
        self: &Arc<Self>,
        id: GroupId,
        work: impl Future<Output = io::Result<Then>>,
    ) -> io::Result<()> {
        let opening = self.opening.lock().await;
        if !*opening {
            return Err(io::Error::other("the node is shutting down"));
        }

        let stopped = self.open.lock().remove(&id);
        if let Some(group) = &stopped {
            group.set_retired(true);
            group.close().await;
            group.machine().release();
        }

        let done = match work.await {
            Ok(Then::Start) => self.open_locked(id, Verify::AtOpen).await.map(drop),
            other => other.map(drop),
        };
        if let Some(group) = stopped.filter(|_| done.is_err()) {
            group.set_retired(false);
            self.in_background(supervise(Arc::downgrade(self), group));
        }
        done
    }

    /// Copies a stopped replica to `set-aside/`, and then deletes it.
    async fn set_aside(&self, id: GroupId, era: u64) -> io::Result<()> {
        let log = self.group_log(id);
        if log.state().last.is_some() || log.state().purge.is_some() {
            let dir = Path::new(SET_ASIDE_DIR).join(format!("group-{id}-before-{era}"));
            self.env.disk.make_folder(&dir).await?;
            self.copy_records(id, &dir).await?;
            self.copy_log(&log, &dir).await?;

            self.set_aside.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                group = %id,
                kept = %dir.display(),
                "the cluster has recorded this node's Raft log as lost for this group, in a recovery or a restore: \
                 the replica is set aside, and is fetched again"
            );
        }
        self.erase(id).await
    }

    async fn copy_records(&self, id: GroupId, dir: &Path) -> io::Result<()> {
        let store = self.env.records.open(&self.records, id).await.map_err(io::Error::other)?;
        let mut from = Vec::new();
        for number in 0.. {
            let records = records::collect(&*store, &from, RECORDS_PER_FILE).map_err(io::Error::other)?;
            let Some((last, _)) = records.last() else { break };
            from = [&last[..], &[0]].concat();
            self.write_piece(dir.join(format!("records-{number:08}")), records).await?;
        }
        Ok(())
    }

    async fn copy_log(&self, log: &GroupLog, dir: &Path) -> io::Result<()> {
        let mut from = 0;
        for number in 0.. {
            let entries = log.read(from..u64::MAX, LOG_BYTES_PER_FILE).await?;
            let Some((last, _)) = entries.last() else { break };
            from = last + 1;

            let keyed = entries.into_iter().map(|(index, entry)| (Bytes::copy_from_slice(&index.to_be_bytes()), entry));
            self.write_piece(dir.join(format!("log-{number:08}")), keyed.collect()).await?;
        }
        Ok(())
    }

    async fn write_piece(&self, path: PathBuf, records: Vec<(Bytes, Bytes)>) -> io::Result<()> {
        self.env.disk.write_small(&path, &encode(&SnapshotPiece { records })).await
    }

    /// Deletes a stopped replica. Its floor stays, in case the group adds this node again.
    async fn erase(&self, id: GroupId) -> io::Result<()> {
        let floor = raft::floor_of(self.group_log(id)).await?;
        self.guard.markers.update_group(id, |marker| marker.floor = marker.floor.max(floor)).await?;

        raft::erase_log(&self.group_log(id)).await?;
        self.env.records.wipe(&self.records, id).await.map_err(io::Error::other)?;
        self.note_records_work(id);
        Ok(())
    }

    async fn inspect(&self, id: GroupId) -> io::Result<Option<OfflineReplica>> {
        let store = self.env.records.open(&self.records, id).await.map_err(io::Error::other)?;
        OfflineReplica::inspect(self.group_log(id), store.get(POSITION).map_err(io::Error::other)?).await
    }

    fn group_log(&self, id: GroupId) -> GroupLog {
        self.log.read().group(id)
    }
}

/// The states of a stopped node's replicas. Offers the cluster map in its records to `map`.
///
/// # Errors
/// The log or the records cannot be opened.
pub(crate) async fn stopped_replicas(
    settings: &Settings,
    env: &NodeEnv,
    identity: &Identity,
    guard: &ReplicaGuard,
    map: &SharedMap,
) -> io::Result<Vec<ReplicaState>> {
    let life = DataDir(&*env.disk).log_life().await.map_err(io::Error::other)?;
    let Some(life) = life.filter(|life| life.begun) else { return Ok(Vec::new()) };
    let me = identity.replica().after_lost_logs(life.lost);
    let (log, groups) = log_reset::open_log(env, &settings.raft).await?;

    let mut states = Vec::new();
    // The database stays open for as long as one of its stores does.
    let mut stores = Vec::new();
    for group in groups.into_keys() {
        let store = env.records.open(&settings.data.join(RECORDS_DIR), group).await.map_err(io::Error::other)?;
        if group == GroupId::SYSTEM {
            map.offer(site::map(&*store).map_err(io::Error::other)?);
        }

        let position = store.get(POSITION).map_err(io::Error::other)?;
        let state = match OfflineReplica::inspect(log.group(group), position).await {
            Ok(replica) => replica.map(|replica| replica.state()).unwrap_or_default(),
            Err(error) => {
                tracing::warn!(%group, %error, "this node's replica cannot be used");
                ReplicaState { damaged: true, ..ReplicaState::default() }
            }
        };
        let applied = machine::group_time(&*store).ok().flatten().map_or(0, |time| time.secs);
        let era = guard.markers.group(group).era;
        let state = ReplicaState { group, replica: me, era, changed: state.changed.max(applied), ..state };
        states.push(with_markers(state, guard));
        stores.push(store);
    }
    log.close().await;
    Ok(states)
}

fn with_markers(state: ReplicaState, guard: &ReplicaGuard) -> ReplicaState {
    let marker = guard.markers.group(state.group);
    let fenced = guard.generations.is_fenced(state.group) || state.last < marker.floor.last;
    ReplicaState { fenced, forced: marker.forced.is_some(), ..state }
}
