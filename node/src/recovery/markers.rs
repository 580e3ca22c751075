//! The file `recovery`: each group's era and floor, and recovery work that must survive a restart.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use weft_core::ids::GroupId;

use super::survey::LogPosition;
use crate::env::Disk;
use crate::identity::{DataDir, DataDirError};

const FILE: &str = "recovery";

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stored {
    pub(crate) groups: BTreeMap<u32, GroupMarker>,
    pub(crate) request: Option<RecoveryRequest>,
    /// Credentials that were issued from this directory while the node was stopped, and are not audited yet.
    pub(crate) issued: Vec<IssuedCredential>,
    /// The [birth](Disk::birth) of the file `stamp`.
    pub(crate) stamp: Option<String>,
}

/// What a node remembers of a group, whether or not it has a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GroupMarker {
    /// Rises with each forced recovery; 0 before the first.
    pub(crate) era: u64,
    pub(crate) floor: Floor,
    pub(crate) forced: Option<Forced>,
}

/// An upper bound on the vote and the log that a replica had before it was reverted or removed. It starts with at least
/// that vote, and votes for no shorter log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Floor {
    pub(crate) vote: Option<LogPosition>,
    pub(crate) last: Option<LogPosition>,
}

/// The progress of a replica that becomes its group's only voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Forced {
    /// Its log does not say so yet.
    Pending,
    /// The cluster map does not say so yet.
    Unassigned,
}

/// An operator's decision to recover from quorum loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RecoveryRequest {
    /// The nodes that must answer before anything is decided.
    pub(crate) survivors: Vec<u32>,
    /// Whether the operator has declared all other nodes lost.
    pub(crate) others_lost: bool,
    /// The groups that are left; `None` before the first decision.
    pub(crate) groups: Option<Vec<u32>>,
}

/// An administrator's credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IssuedCredential {
    pub(crate) name: String,
    pub(crate) until: i64,
}

impl Floor {
    /// The floor that covers both.
    pub(crate) fn max(self, other: Floor) -> Floor {
        Floor { vote: self.vote.max(other.vote), last: self.last.max(other.last) }
    }
}

/// The file, cached.
pub(crate) struct Markers {
    disk: Arc<dyn Disk>,
    stored: Mutex<Stored>,
    writing: tokio::sync::Mutex<()>,
}

impl Markers {
    /// # Errors
    /// The file is corrupt, or the disk failed.
    pub(crate) async fn open(disk: Arc<dyn Disk>) -> Result<Markers, DataDirError> {
        let stored = DataDir(&*disk).read_json(FILE).await?;
        Ok(Markers { disk, stored: Mutex::new(stored), writing: tokio::sync::Mutex::default() })
    }

    pub(crate) fn group(&self, id: GroupId) -> GroupMarker {
        self.stored.lock().groups.get(&id.0).copied().unwrap_or_default()
    }

    pub(crate) fn get(&self) -> Stored {
        self.stored.lock().clone()
    }

    /// Makes a change durable, and then visible.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn update(&self, change: impl FnOnce(&mut Stored)) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        let mut stored = self.get();
        change(&mut stored);
        if stored == *self.stored.lock() {
            return Ok(());
        }

        DataDir(&*self.disk).write_json(FILE, &stored).await.map_err(io::Error::other)?;
        *self.stored.lock() = stored;
        Ok(())
    }

    /// [`Markers::update`] for one group.
    pub(crate) async fn update_group(&self, id: GroupId, change: impl FnOnce(&mut GroupMarker)) -> io::Result<()> {
        self.update(|stored| change(stored.groups.entry(id.0).or_default())).await
    }
}
