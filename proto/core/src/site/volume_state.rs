//! The life of a volume, which the cluster map encodes in the flags `ready` and `deleting`.

use super::Volume;

/// Where a volume is between its creation and its removal from the cluster map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum VolumeState {
    /// It has its name, but its group has not created its records yet.
    Creating,
    /// It can be used.
    Live,
    /// It is deleted and its name is free, but it can still be undeleted.
    Retained,
    /// It is deleted for good, and its group is removing its records.
    Purging,
}

impl Volume {
    /// Its state.
    pub fn state(&self) -> VolumeState {
        match (self.deleting, self.ready) {
            (false, false) => VolumeState::Creating,
            (false, true) => VolumeState::Live,
            (true, false) => VolumeState::Retained,
            (true, true) => VolumeState::Purging,
        }
    }

    /// Whether it can be used: it is created, and not deleted.
    pub fn is_live(&self) -> bool {
        self.state() == VolumeState::Live
    }

    /// Whether it is deleted, but can still be brought back.
    pub fn is_retained(&self) -> bool {
        self.state() == VolumeState::Retained
    }
}
