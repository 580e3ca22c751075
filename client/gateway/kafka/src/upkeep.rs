//! When the writer of a partition enforces retention, and by which time.

use std::time::Duration;

use tokio::time::Instant;
use weft_client::Client;
use weft_client::env::{Clock, SystemClock};

use crate::error::Result;
use crate::log::Now;
use crate::settings::Settings;

/// Upkeep is due at once, and then after each interval or each segment's worth of appends.
#[derive(Default)]
pub(crate) struct Schedule {
    next: Option<Instant>,
    appended_bytes: u64,
}

impl Schedule {
    pub(crate) fn count_append(&mut self, bytes: usize) {
        self.appended_bytes += bytes as u64;
    }

    /// Returns whether upkeep is due. If so, the next interval begins.
    pub(crate) fn take_turn(&mut self, settings: &Settings, now: Instant) -> bool {
        let Some(interval_ms) = settings.upkeep_interval_ms() else { return false };
        let is_early = self.next.is_some_and(|next| now < next);
        if is_early && self.appended_bytes < settings.config().segment_bytes {
            return false;
        }

        *self = Schedule { next: Some(now + Duration::from_millis(interval_ms)), appended_bytes: 0 };
        true
    }
}

/// Asks a node for the settled time.
pub(crate) async fn read_time(client: &Client) -> Result<Now> {
    let (settled, counted) = client.settled_range().await?.into_inner();
    Ok(Now { settled, latest: SystemClock.now().max(counted) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upkeep_is_due_once_for_each_interval_or_segment() {
        let given = [("retention.ms", "100000"), ("segment.bytes", "1024")];
        let settings = Settings::new(1, given.map(|(name, value)| (name.into(), value.into())).into()).unwrap();
        let start = Instant::now();
        let later = start + Duration::from_secs(10);

        let mut schedule = Schedule::default();
        assert!(schedule.take_turn(&settings, start));
        schedule.count_append(1023);
        assert!(!schedule.take_turn(&settings, start));
        schedule.count_append(1);
        assert!(schedule.take_turn(&settings, start));
        assert!(schedule.take_turn(&settings, later));
        assert!(!schedule.take_turn(&settings, later));
    }
}
