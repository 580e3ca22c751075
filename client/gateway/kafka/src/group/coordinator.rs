//! The groups that a gateway coordinates.
//!
//! Invariant: a group's file is replaced only if it is as this gateway last saw it. Two gateways that both take
//! themselves for the coordinator therefore lose no commit: the one that is behind drops the group and reads it again.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_client::{Expect, Revision};

use super::state::{Group, Phase, Sender};
use super::stored::{Offsets, Stored, file_name};
use crate::Code;
use crate::dir::Dir;
use crate::error::{Error, Result, found};
use crate::log::arrival;

/// Groups in memory. One without members is dropped within a second.
const MAX_GROUPS: usize = 10_000;
/// For the offsets of one group, as they are stored.
const MAX_OFFSET_BYTES: usize = 2 << 20;
/// How often a waiting request looks at the group's deadlines.
const POLL: Duration = Duration::from_millis(100);

pub(crate) struct Coordinator {
    pub(crate) dir: Dir,
    /// The map version of the swap that brought the volume to its path, or 0.
    arrived: u64,
    /// The map version up to which there has been no further swap.
    checked: AtomicU64,
    slots: Mutex<HashMap<String, Arc<Slot>>>,
}

/// A group in memory.
pub(crate) struct Slot {
    dir: Dir,
    file: String,
    arrived: u64,
    loaded: Instant,
    /// Its offsets are the durable ones.
    stored: Mutex<Stored>,
    changed: Notify,
    /// The file's revision, locked during a write.
    revision: tokio::sync::Mutex<Option<Revision>>,
    dropped: AtomicBool,
}

pub(crate) fn home(dir: &Dir) -> String {
    format!("{}-{}", dir.volume.client().cluster_map().site, dir.volume.id())
}

impl Coordinator {
    pub(crate) async fn new(dir: Dir) -> Result<Coordinator> {
        let history = dir.volume.slot_history().await?;
        Ok(Coordinator {
            dir,
            arrived: arrival(&history),
            checked: history.map_version.into(),
            slots: Mutex::default(),
        })
    }

    /// Fails if the volume has left its path, even if it is back.
    pub(crate) async fn check_swaps(&self) -> Result<()> {
        if self.dir.volume.client().cluster_map().version == self.checked.load(Ordering::Relaxed) {
            return Ok(());
        }

        let history = self.dir.volume.slot_history().await?;
        if arrival(&history) != self.arrived {
            return Err(Error::new(Code::NotLeaderOrFollower, "its topics were rolled back or promoted"));
        }
        self.checked.store(history.map_version, Ordering::Relaxed);
        Ok(())
    }

    /// A group that does not exist is empty, and has no file until it changes.
    pub(crate) async fn load(&self, group: &str) -> Result<Arc<Slot>> {
        let live = |slots: &HashMap<String, Arc<Slot>>| slots.get(group).filter(|slot| !slot.is_dropped()).cloned();
        if let Some(slot) = live(&self.slots.lock()) {
            return Ok(slot);
        }

        let (revision, stored) = Stored::read(&self.dir, group).await?.unzip();
        let mut stored = stored.unwrap_or_default();
        stored.settle_in(&home(&self.dir));
        // After a rollback is undone, the file lists members that have since joined under other ids.
        if stored.arrived < self.arrived && !stored.group.members.is_empty() {
            stored.drop_members();
        }
        stored.group.resume(0);

        let mut slots = self.slots.lock();
        if let Some(slot) = live(&slots) {
            return Ok(slot);
        }
        if slots.len() >= MAX_GROUPS {
            return Err(Code::CoordinatorNotAvailable.into());
        }

        let slot = Arc::new(Slot {
            dir: self.dir.clone(),
            file: file_name(group)?,
            arrived: self.arrived,
            loaded: Instant::now(),
            stored: Mutex::new(stored),
            changed: Notify::new(),
            revision: revision.into(),
            dropped: AtomicBool::new(false),
        });
        slots.insert(group.into(), slot.clone());
        Ok(slot)
    }

    /// Expires members, and drops the groups that are idle or no longer this gateway's.
    pub(crate) async fn tick(&self, is_own: impl Fn(&str) -> bool) {
        let mut slots = Vec::new();
        self.slots.lock().retain(|group, slot| {
            let idle = slot.with(|group, _| Ok(group.is_idle())).unwrap_or(true) && Arc::strong_count(slot) == 1;
            if idle || !is_own(group) {
                slot.dropped.store(true, Ordering::Release);
            }
            if !slot.is_dropped() {
                slots.push(slot.clone());
            }
            !slot.is_dropped()
        });

        futures::future::join_all(slots.iter().map(|slot| slot.save_members())).await;
    }
}

impl Slot {
    /// Runs one step of the protocol.
    pub(crate) fn with<T>(&self, step: impl FnOnce(&mut Group, u64) -> Result<T, Code>) -> Result<T, Code> {
        if self.is_dropped() {
            return Err(Code::NotCoordinator);
        }

        // The clock is read under the lock, so that time never runs backwards for the group.
        let mut stored = self.stored.lock();
        let now = self.loaded.elapsed().as_millis() as u64;

        let group = &mut stored.group;
        let before = (group.phase, group.generation);
        group.tick(now);
        let result = step(group, now);
        group.tick(now);

        if (group.phase, group.generation) != before {
            self.changed.notify_waiters();
        }
        result
    }

    /// Repeats a step until it has an answer.
    pub(crate) async fn until<T>(&self, step: impl Fn(&mut Group, u64) -> Result<Option<T>, Code>) -> Result<T, Code> {
        loop {
            let changed = self.changed.notified();
            if let Some(answer) = self.with(&step)? {
                return Ok(answer);
            }
            // Notified or not, the step runs again.
            let _ = tokio::time::timeout(POLL, changed).await;
        }
    }

    /// The topics for which the group has offsets.
    pub(crate) fn topics(&self) -> Vec<String> {
        self.stored.lock().offsets.keys().cloned().collect()
    }

    /// The committed offsets, once it is certain that no other gateway has changed them. `None` if there is no file.
    pub(crate) async fn offsets(&self) -> Result<Option<Offsets>> {
        let revision = self.revision.lock().await;
        if found(self.dir.lookup(&self.file).await)?.as_ref().map(Revision::from) != *revision {
            return Err(self.drop_group());
        }
        Ok(revision.map(|_| self.stored.lock().offsets.clone()))
    }

    pub(crate) async fn commit(&self, sender: Sender<'_>, generation: i32, new: Offsets) -> Result<()> {
        let mut revision = self.revision.lock().await;
        self.with(|group, now| group.may_commit(sender, generation, now))?;

        let mut offsets = self.stored.lock().offsets.clone();
        for (topic, (id, partitions)) in new {
            let old = offsets.remove(&topic).filter(|(old, _)| *old == id).unwrap_or_default().1;
            offsets.insert(topic, (id, old.into_iter().chain(partitions).collect()));
        }

        if offsets == self.stored.lock().offsets
            && self.dir.lookup(&self.file).await.ok().as_ref().map(Revision::from) == *revision
        {
            return Ok(());
        }
        if serde_json::to_vec(&offsets).map_or(0, |json| json.len()) > MAX_OFFSET_BYTES {
            return Err(Code::InvalidCommitOffsetSize.into());
        }

        self.save(&mut revision, offsets).await
    }

    /// Forgets the offsets of these partitions, except in the topics that members consume. Returns those topics.
    pub(crate) async fn delete_offsets(&self, partitions: &[(&str, i32)]) -> Result<BTreeSet<String>> {
        let mut revision = self.revision.lock().await;
        revision.ok_or(Code::GroupIdNotFound)?;
        let in_use = self.with(|group, _| group.subscribed_topics().ok_or(Code::NonEmptyGroup))?;

        let mut offsets = self.stored.lock().offsets.clone();
        for (topic, index) in partitions.iter().filter(|(topic, _)| !in_use.contains(*topic)) {
            offsets.get_mut(*topic).map(|(_, committed)| committed.remove(index));
        }
        offsets.retain(|_, (_, committed)| !committed.is_empty());

        self.save(&mut revision, offsets).await.map(|()| in_use)
    }

    /// Stores the members if they have changed, so that a change of coordinator needs no rebalance.
    pub(crate) async fn save_members(&self) {
        if self.stored.lock().group.dirty {
            let mut revision = self.revision.lock().await;
            let offsets =
                Some(self.stored.lock()).filter(|stored| stored.group.dirty).map(|stored| stored.offsets.clone());
            if let Some(offsets) = offsets {
                // After a failure the group is read again, and its members join again if need be.
                let _ = self.save(&mut revision, offsets).await;
            }
        }
    }

    pub(crate) async fn delete(&self) -> Result<()> {
        let revision = self.revision.lock().await;
        self.with(|group, _| if group.phase == Phase::Empty { Ok(()) } else { Err(Code::NonEmptyGroup) })?;
        let expect = Expect::Entry(revision.ok_or(Code::GroupIdNotFound)?);
        let removed = self.dir.remove(&self.file, expect).await;
        let dropped = self.drop_group();
        removed.map_err(|_| dropped)
    }

    async fn save(&self, revision: &mut Option<Revision>, offsets: Offsets) -> Result<()> {
        let group = self.with(|group, _| {
            group.dirty = false;
            Ok(group.clone())
        })?;
        let stored = Stored { group, offsets, home: home(&self.dir), arrived: self.arrived };

        match self.dir.write_vital(&self.file, revision.map_or(Expect::Absent, Expect::Entry), &stored).await {
            Ok(written) => {
                *revision = Some(written);
                self.stored.lock().offsets = stored.offsets;
            }
            // Nothing has changed, and the members can go on reading.
            Err(error) if error.is_full() => {
                tracing::warn!(file = self.file, %error, "a group has no room for its offsets");
                return Err(Code::KafkaStorageError.into());
            }
            Err(error) => {
                tracing::warn!(file = self.file, %error, "failed to store a group");
                return Err(self.drop_group());
            }
        }
        Ok(())
    }

    fn is_dropped(&self) -> bool {
        self.dropped.load(Ordering::Acquire)
    }

    fn drop_group(&self) -> Error {
        self.dropped.store(true, Ordering::Release);
        Code::NotCoordinator.into()
    }
}
