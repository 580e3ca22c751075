//! Hysteresis for the disk-full state.
//!
//! A server that accepts no chunks is taken out of its placement groups, and backfills when it returns. With only a
//! little free space it would fill up again before finishing, and stall every writer each time.

use std::time::Duration;

use tokio::time::Instant;

use super::store::StoreFacts;

/// A disk that was full recovers once one part in this many is free for chunks.
const RECOVERY_DIVISOR: u64 = 32;

/// The time at which the store became full, until it has enough free space again.
#[derive(Debug, Default)]
pub(crate) struct LowSpace(Option<Instant>);

impl LowSpace {
    /// Updates the state and returns how long the store has been low on space, or `None` if it is not. `reserve` bytes
    /// of the disk are unavailable for chunks.
    pub(super) fn update(&mut self, facts: &StoreFacts, reserve: u64, now: Instant) -> Option<Duration> {
        let free = facts.space.free_bytes.saturating_sub(reserve);
        if facts.full {
            self.0 = self.0.or(Some(now));
        } else if free >= facts.space.total_bytes / RECOVERY_DIVISOR {
            self.0 = None;
        }
        self.0.map(|since| now.duration_since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::Space;

    #[test]
    fn a_full_store_recovers_only_above_the_free_space_threshold() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let facts = |full, free_bytes| StoreFacts {
            full,
            space: Space { total_bytes: 3200, free_bytes },
            ..StoreFacts::default()
        };
        let mut low_space = LowSpace::default();
        assert_eq!(low_space.update(&facts(false, 0), 50, at(0)), None, "it was never full");
        assert_eq!(low_space.update(&facts(true, 0), 50, at(1)), Some(Duration::ZERO));
        assert_eq!(
            low_space.update(&facts(false, 149), 50, at(3)),
            Some(Duration::from_secs(2)),
            "just below the threshold"
        );
        assert_eq!(low_space.update(&facts(true, 149), 50, at(4)), Some(Duration::from_secs(3)));
        assert_eq!(low_space.update(&facts(false, 150), 50, at(5)), None);
        assert_eq!(low_space.update(&facts(false, 0), 50, at(6)), None, "filling up, but still accepting chunks");
    }
}
