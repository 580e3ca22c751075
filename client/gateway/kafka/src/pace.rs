//! Lets compaction give way to producers, with which it shares processors and disks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long compaction works before it looks at the producers.
const TURN: Duration = Duration::from_millis(50);
/// A longer turn was spent waiting, not working.
const LONGEST_REST: Duration = Duration::from_millis(500);
/// Producers that send less leave enough for both.
const BUSY_BYTES_PER_S: f64 = 5e6;

/// The pace of one compaction.
pub(crate) struct Pace<'a> {
    /// The bytes that the gateway has appended to any partition.
    appended: &'a AtomicU64,
    turn: Mutex<Turn>,
}

#[derive(Clone, Copy)]
struct Turn {
    began: Instant,
    appended: u64,
}

impl Turn {
    fn begin(appended: &AtomicU64) -> Turn {
        Turn { began: Instant::now(), appended: appended.load(Ordering::Relaxed) }
    }
}

impl Pace<'_> {
    pub(crate) fn new(appended: &AtomicU64) -> Pace<'_> {
        Pace { appended, turn: Mutex::new(Turn::begin(appended)) }
    }

    /// Rests at the end of a turn, if producers were busy during it.
    pub(crate) async fn give_way(&self) {
        let turn = *self.turn.lock();
        let worked = turn.began.elapsed();
        if worked < TURN {
            return;
        }

        if let Some(rest) = rest(worked, self.appended.load(Ordering::Relaxed) - turn.appended) {
            tokio::time::sleep(rest).await;
        }
        *self.turn.lock() = Turn::begin(self.appended);
    }
}

/// Compaction keeps half of the time, so that it ends under any load.
fn rest(worked: Duration, appended_bytes: u64) -> Option<Duration> {
    let is_busy = appended_bytes as f64 >= BUSY_BYTES_PER_S * worked.as_secs_f64();
    is_busy.then(|| worked.min(LONGEST_REST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_busy_producers_slow_compaction_and_at_most_by_half() {
        assert_eq!(rest(TURN, 0), None);
        assert_eq!(rest(TURN, 10_000), None);
        assert_eq!(rest(TURN, 1 << 30), Some(TURN));
        assert_eq!(rest(Duration::from_secs(60), 1 << 30), Some(LONGEST_REST));
    }
}
