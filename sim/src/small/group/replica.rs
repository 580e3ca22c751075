//! A replica of the group's records: applies the log in its own batches, and rolls back when it crashes.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_core::codec;
use weft_core::ids::GroupId;
use weft_core::machine;
use weft_core::view::{Changes, Overlay, ViewError};

use super::sessions::Reply;
use crate::run::Violation;
use crate::small::broken;

pub(in crate::small) type Records = BTreeMap<Bytes, Bytes>;

pub(super) const GROUP: GroupId = GroupId(1);

/// A log entry, and the fingerprint of its first application.
pub(super) struct Logged {
    pub(super) bytes: Bytes,
    pub(super) fingerprint: u32,
}

/// A checksum of an entry's reply and changes.
pub(super) fn entry_fingerprint(reply: &Reply, changes: &Changes) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&codec::encode_reply(reply));
    for (key, value) in changes {
        hasher.update(key);
        hasher.update(&[u8::from(value.is_some())]);
        hasher.update(value.as_deref().unwrap_or_default());
    }
    hasher.finalize()
}

pub(in crate::small) fn write(records: &mut Records, changes: Changes) {
    for (key, value) in changes {
        match value {
            Some(value) => drop(records.insert(key, value)),
            None => drop(records.remove(&key)),
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct Replica {
    pub(super) records: Records,
    /// Entries applied.
    pub(super) applied: usize,
    /// The state that survives a crash.
    saved: (Records, usize),
}

impl Replica {
    /// Applies the next entries, at most `max`, in one batch.
    pub(super) fn advance(&mut self, log: &[Logged], max: usize) -> Result<u64, Violation> {
        let end = log.len().min(self.applied.saturating_add(max));
        let mut overlay = Overlay::new(&self.records);
        for (at, logged) in log.iter().enumerate().take(end).skip(self.applied) {
            let entry = codec::decode_entry(&logged.bytes).map_err(|error| broken("codec", error.to_string()))?;
            let applied = machine::apply(&overlay, GROUP, &entry).map_err(|error| damaged(&error))?;
            if entry_fingerprint(&applied.reply, &applied.changes) != logged.fingerprint {
                let what = format!("entry {at} had a different result on another replica: {:?}", applied.reply);
                return Err(broken("replicas are equal", what));
            }
            overlay.absorb(applied.changes);
        }
        let changes = overlay.into_changes();
        write(&mut self.records, changes);
        let count = end - self.applied;
        self.applied = end;
        Ok(count as u64)
    }

    /// Persists the current state.
    pub(super) fn save(&mut self) {
        self.saved = (self.records.clone(), self.applied);
    }

    pub(super) fn crash(&mut self) {
        (self.records, self.applied) = self.saved.clone();
    }

    /// Copies another replica's records, like installing a Raft snapshot.
    pub(super) fn install(&mut self, from: &Replica) {
        *self = Replica { records: from.records.clone(), applied: from.applied, saved: Default::default() };
        self.save();
    }
}

pub(super) fn damaged(error: &ViewError) -> Violation {
    broken("records are readable", error.to_string())
}
