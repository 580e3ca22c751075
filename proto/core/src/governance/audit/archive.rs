//! Keeps the events that leave a ring, from feature level 12 on.
//!
//! Invariants:
//! - An archived event stays at its position, so searches and cursors find it. It only moves from the ring's indexes to
//!   a FIFO queue, of which each ring has one.
//! - No wall clock is involved. The leader advances the archive's age by monotonic time.
//! - An event that is dropped before its time is counted.

use std::ops::ControlFlow;

use crate::governance::change::{Context, invalid, refused};
use crate::governance::governs;
use crate::ids::TenantId;
use crate::namespace::fail::Fail;
use crate::namespace::records::{self, damaged};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The events of each ring that one command purges.
const MAX_PURGED: usize = 512;

/// The settings and the state of the audit trail's archive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditArchive {
    /// How long an event is kept after it has left its ring.
    pub retention_s: u64,
    /// The most events that are kept of each ring.
    pub max_records: u64,
    /// The archived accesses.
    pub accesses: u64,
    /// The archived changes.
    pub changes: u64,
    /// The events that were dropped for lack of room. It returns to 0 once they would all have expired.
    pub dropped: u64,
    /// For how long the cluster has run with archived events.
    pub age_s: u64,
    /// The age at which the last of the dropped events had been archived.
    pub(crate) dropped_age_s: u64,
}

impl AuditArchive {
    /// The step by which the age advances.
    pub const TICK_S: u64 = 60;

    /// The stored state, or the defaults.
    ///
    /// # Errors
    /// The store failed, or the record does not decode.
    pub fn read(view: &dyn View) -> Result<AuditArchive, ViewError> {
        Ok(records::get(view, &keys::site_audit_archive())?.unwrap_or(AuditArchive {
            retention_s: 90 * 86_400,
            max_records: 1_000_000,
            accesses: 0,
            changes: 0,
            dropped: 0,
            age_s: 0,
            dropped_age_s: 0,
        }))
    }

    fn count(&mut self, ring: bool) -> &mut u64 {
        if ring { &mut self.changes } else { &mut self.accesses }
    }

    /// The event may have been archived at the very end of its tick.
    fn has_expired(&self, archived_s: u64) -> bool {
        self.age_s.saturating_sub(archived_s) >= self.retention_s.saturating_add(AuditArchive::TICK_S)
    }

    /// Removes up to `limit` of a ring's events that have expired or have no room.
    fn purge(&mut self, out: &mut Overlay<'_>, ring: bool, limit: usize) -> Result<(), ViewError> {
        let mut oldest: Vec<(u64, u64)> = Vec::new();
        records::scan(out, keys::site_archived_events(ring), |key, value| {
            oldest.push(codec::decode(value).map_err(|err| damaged(key, &err))?);
            Ok(if oldest.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;

        for (archived_s, position) in oldest {
            let count = *self.count(ring);
            if !self.has_expired(archived_s) {
                if count <= self.max_records {
                    break;
                }
                self.dropped += 1;
                self.dropped_age_s = self.dropped_age_s.max(archived_s);
            }

            out.remove(keys::site_archived_event(ring, archived_s, position));
            super::remove(out, ring, position)?;
            *self.count(ring) = count.saturating_sub(1);
        }
        Ok(())
    }
}

/// Takes over an event that its ring has evicted.
pub(super) fn admit(out: &mut Overlay<'_>, ring: bool, position: u64) -> Result<(), ViewError> {
    let mut archive = AuditArchive::read(out)?;
    out.put(keys::site_archived_event(ring, archive.age_s, position), codec::encode(&(archive.age_s, position)));
    *archive.count(ring) += 1;

    if *archive.count(ring) > archive.max_records {
        archive.purge(out, ring, 1)?;
    }
    out.put(keys::site_audit_archive(), codec::encode(&archive));
    Ok(())
}

/// Advances the age, and purges a batch.
pub(in crate::governance) fn age(out: &mut Overlay<'_>, age_s: u64) -> Result<(), ViewError> {
    let mut archive = AuditArchive::read(out)?;
    archive.age_s = archive.age_s.max(age_s);
    if archive.has_expired(archive.dropped_age_s) {
        archive.dropped = 0;
    }

    for ring in [false, true] {
        archive.purge(out, ring, MAX_PURGED)?;
    }
    out.put(keys::site_audit_archive(), codec::encode(&archive));
    Ok(())
}

/// Drops a batch of the oldest accesses, while there are more than `accesses`.
pub(in crate::governance) fn trim(out: &mut Overlay<'_>, accesses: u64) -> Result<(), ViewError> {
    let mut archive = AuditArchive::read(out)?;
    let max_records = std::mem::replace(&mut archive.max_records, accesses);
    archive.purge(out, false, MAX_PURGED)?;

    out.put(keys::site_audit_archive(), codec::encode(&AuditArchive { max_records, ..archive }));
    Ok(())
}

pub(in crate::governance) fn configure(
    cx: &mut Context<'_, '_>,
    retention_s: Option<u64>,
    max_records: Option<u64>,
) -> Result<(), Fail> {
    if !governs(cx.user()?, TenantId(0)) {
        return Err(refused("all tenants share the audit archive: only a governor of the cluster changes it".into()));
    }

    let old = AuditArchive::read(cx.out)?;
    let retention_s = retention_s.unwrap_or(old.retention_s);
    let max_records = max_records.unwrap_or(old.max_records);
    if retention_s == 0 || max_records == 0 {
        return Err(invalid("the archive's retention period and its number of records must be above 0".into()));
    }

    let new = AuditArchive { retention_s, max_records, ..old };
    if new == old {
        return Ok(());
    }
    cx.out.put(keys::site_audit_archive(), codec::encode(&new));
    cx.record(TenantId(0), "audit-archive-changed", format!("for {retention_s} s, up to {max_records} records"))
}
