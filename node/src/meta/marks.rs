//! Snapshots of the records taken at marker entries in the log, so that fsck can compare replicas at the same index.
//! Only the last few are kept, for a limited time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::view::View;

/// Maximum number of snapshots kept.
const MAX_MARKS: usize = 2;
/// How long a snapshot is kept.
const RETENTION: Duration = Duration::from_secs(30);

struct Marked {
    mark: u64,
    since: Instant,
    view: Arc<dyn View + Send + Sync>,
}

/// The marker snapshots of one replica.
#[derive(Default)]
pub(crate) struct Marks(Mutex<VecDeque<Marked>>);

impl Marks {
    /// Stores the snapshot for a marker.
    pub(crate) fn keep(&self, mark: u64, view: Arc<dyn View + Send + Sync>) {
        let mut marks = self.0.lock();
        marks.push_back(Marked { mark, since: Instant::now(), view });
        if marks.len() > MAX_MARKS {
            marks.pop_front();
        }
    }

    /// The snapshot for a marker, if it is still kept.
    pub(crate) fn view(&self, mark: u64) -> Option<Arc<dyn View + Send + Sync>> {
        self.0.lock().iter().find(|marked| marked.mark == mark).map(|marked| marked.view.clone())
    }

    /// Drops all snapshots.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Drops expired snapshots. Readers that hold one are unaffected.
    pub(crate) fn drop_expired(&self) {
        self.0.lock().retain(|marked| marked.since.elapsed() < RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_marks_are_kept_and_they_expire() {
        let marks = Marks::default();
        for mark in 1..=3 {
            marks.keep(mark, Arc::new(BTreeMap::<Bytes, Bytes>::new()));
        }
        assert_eq!([1, 2, 3].map(|mark| marks.view(mark).is_some()), [false, true, true]);
        tokio::time::advance(RETENTION).await;
        marks.drop_expired();
        assert!(marks.view(3).is_none());
    }
}
