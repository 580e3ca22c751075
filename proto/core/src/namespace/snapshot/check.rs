//! Checks the snapshot invariants, for the audit and the recount.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{NONE, Snapshot, SnapshotSummary, born};
use crate::codec;
use crate::ids::{Epoch, VolumeId};
use crate::keys;
use crate::namespace::records::{self, damaged};
use crate::view::{View, ViewError};

/// Checks the old versions of a volume, one at a time.
pub(crate) struct SnapshotCheck {
    kept: SnapshotSummary,
    /// The sorted epochs of all snapshots, including those being reclaimed.
    epochs: Vec<Epoch>,
    bytes: u64,
}

impl SnapshotCheck {
    /// Checks the snapshot records themselves.
    pub(crate) fn new(
        view: &dyn View,
        volume: VolumeId,
        report: &mut dyn FnMut(String),
    ) -> Result<SnapshotCheck, ViewError> {
        let kept: SnapshotSummary = records::get(view, &keys::kept(volume))?.unwrap_or_default();
        let mut epochs = Vec::new();
        let mut before = NONE;
        let mut count = 0;
        records::scan(view, keys::snapshots(volume, NONE), |key, value| {
            let snapshot: Snapshot = codec::decode(value).map_err(|err| damaged(key, &err))?;
            let Snapshot { epoch, name, before: its_before, .. } = snapshot;
            if its_before != before {
                report(format!("snapshot {name}: predecessor is epoch {its_before}, but epoch {before} found"));
            }
            if records::get::<Epoch>(view, &keys::snapshot_name(volume, &name))? != Some(epoch) {
                report(format!("the name index does not point to snapshot {name}"));
            }
            before = epoch;
            count += 1;
            epochs.push(epoch);
            Ok(ControlFlow::Continue(()))
        })?;
        if (kept.newest, kept.snapshots) != (before, count) {
            let newest = kept.newest;
            let snapshots = kept.snapshots;
            report(format!("{snapshots} snapshots up to epoch {newest}, but {count} up to epoch {before} found"));
        }
        records::scan(view, keys::dying_of(volume, NONE), |key, _| {
            let (_, epoch) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
            epochs.push(Epoch(epoch));
            Ok(ControlFlow::Continue(()))
        })?;
        epochs.sort_unstable();
        Ok(SnapshotCheck { kept, epochs, bytes: 0 })
    }

    /// Checks the next old version.
    pub(crate) fn check_version(
        &mut self,
        view: &dyn View,
        key: &[u8],
        value: &Bytes,
        report: &mut dyn FnMut(String),
    ) -> Result<(), ViewError> {
        let (record, death) = keys::past_parts(key).map_err(|err| damaged(key, &err))?;
        let born = born(key, value)?;
        let next = self.epochs.partition_point(|epoch| *epoch < born);
        if self.epochs.get(next).is_none_or(|epoch| *epoch >= death) {
            report(format!("old version of record {record:02x?} (epochs {born} to {death}) is in no snapshot"));
        }
        if view.get(&keys::changed(death, &record))?.is_none() {
            report(format!("record {record:02x?} changed in epoch {death} but has no change marker"));
        }
        self.bytes += records::extent(key, value)?.map_or(0, |extent| u64::from(extent.len));
        Ok(())
    }

    /// Checks the totals, after the last old version.
    pub(crate) fn end(self, report: &mut dyn FnMut(String)) {
        if self.kept.bytes != self.bytes {
            report(format!("{} bytes retained for snapshots, but {} found", self.kept.bytes, self.bytes));
        }
    }
}
