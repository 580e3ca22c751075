//! Which reads of an open file are [reported](crate::read_reports).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use weft_core::namespace::flags::Flags;

use super::File;
use crate::buffers;
use crate::error::Result;
use crate::read_reports::Via;

/// A handle reports once in each such period. It is well below the trail's minute, since the clocks may differ.
const PERIOD_S: i64 = 10;

impl File {
    /// As [`crate::Volume::report_read`], for a caller that serves this file from a cache of its own.
    pub async fn report_read(&self) -> Result<()> {
        let handle = &self.handle;
        let shared = &handle.volume.client.shared;
        let period = shared.parts.clock.now().secs / PERIOD_S;
        if !handle.read || handle.audited_period.load(Ordering::Relaxed) == period {
            return Ok(());
        }

        let (dir, may_be_released) = match self.cached_attr() {
            Some(attr) => (attr.parent, attr.flags().has(Flags::SEALED)),
            None => (self.ino(), true),
        };
        if may_be_released || shared.servers.is_guarded(handle.volume.info.space) {
            let (dir, ino) = self.former_ledger().map_or((dir, self.ino()), |ledger| (ledger, ledger));
            if handle.is_audited.load(Ordering::Relaxed) {
                handle.volume.queue_read(handle.cred.pid, dir, ino);
            } else {
                let via = Via::Open { is_sealed: self.is_sealed() };
                handle.volume.report_read_in(&handle.cred, dir, ino, via).await?;
                handle.is_audited.store(true, Ordering::Relaxed);
            }
        }
        handle.audited_period.store(period, Ordering::Relaxed);
        Ok(())
    }

    /// As [`File::read_at`], for Weft's own metadata, such as a schema. The audit trail has only the `open`.
    #[doc(hidden)]
    pub async fn read_metadata_at(&self, offset: u64, len: usize) -> Result<Bytes> {
        self.read_unreported(offset, len).await.map(buffers::joined)
    }
}
