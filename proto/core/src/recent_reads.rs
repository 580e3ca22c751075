//! Tells a scan of a chunk from repeated reads, which are worth caching.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::limits::MAX_CHUNK;

const SECTION: u32 = MAX_CHUNK / u64::BITS;

/// A bit for each section of a chunk in which a read has begun.
#[derive(Debug, Default)]
pub struct RecentReads(AtomicU64);

impl RecentReads {
    /// Records a read that begins at `offset`, and returns whether it repeats an earlier one.
    pub fn note(&self, offset: u32) -> bool {
        let section = 1 << (offset / SECTION % u64::BITS);
        self.0.fetch_or(section, Ordering::Relaxed) & section != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_repeats_nothing_and_a_second_one_everything() {
        let reads = RecentReads::default();
        let scan = || (0..MAX_CHUNK).step_by(256 << 10).filter(|offset| reads.note(*offset)).count();

        assert_eq!([scan(), scan()], [0, MAX_CHUNK as usize >> 18]);
    }
}
