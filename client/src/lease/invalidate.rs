//! Invalidation of downstream caches, such as the kernel behind a mount. They are invalidated before the lease that
//! covers their contents is released.

use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use weft_core::ids::{Ino, VolumeId};
use weft_core::namespace::lease::LeaseInvalidation;

/// The longest TTL given to a downstream cache.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(1);
/// Allowance for the delay between granting a TTL and the cache starting to count it.
const SLACK: Duration = Duration::from_millis(20);

/// An invalidation request for a cache of this client's results; see [`crate::Client::invalidations`]. Drop it to
/// acknowledge. After a second it counts as acknowledged, because every TTL has expired by then.
#[derive(Debug)]
pub struct Invalidation {
    /// The volume that the inodes belong to.
    pub volume: VolumeId,
    /// Directories to invalidate entirely: their attributes, their entries, and the files that were last linked into
    /// them.
    pub dirs: Vec<Ino>,
    /// The subset of `dirs` that this client removed. Their entries are already gone and need no invalidation.
    pub removed: Vec<Ino>,
    /// Inodes of which only attributes and data must be invalidated. Their directories stay leased.
    pub changed: Vec<Ino>,
    /// The subset of `changed` whose directory entries must be invalidated too.
    pub unnamed: Vec<Ino>,
    _ack: oneshot::Sender<()>,
}

/// The subscribers to invalidations.
#[derive(Default)]
pub(crate) struct Listeners(Mutex<Vec<mpsc::UnboundedSender<Invalidation>>>);

impl Listeners {
    /// Adds a subscriber.
    pub(crate) fn listen(&self) -> mpsc::UnboundedReceiver<Invalidation> {
        let (send, receive) = mpsc::unbounded_channel();
        self.0.lock().push(send);
        receive
    }

    /// Invalidates whole directories. The future completes when all subscribers have acknowledged; `None` if there are
    /// no subscribers.
    pub(super) fn invalidate_dirs(
        &self,
        volume: VolumeId,
        dirs: &[Ino],
        removed: &[Ino],
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.send(volume, [dirs, removed, &[], &[]])
    }

    /// Like [`Self::invalidate_dirs`], for the inodes that another client's mutation affects.
    pub(super) fn invalidate_inodes(
        &self,
        volume: VolumeId,
        notice: &LeaseInvalidation,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.send(volume, [&[], &[], &[&notice.dirs[..], &notice.files].concat(), notice.unnamed()])
    }

    fn send(&self, volume: VolumeId, lists: [&[Ino]; 4]) -> Option<impl Future<Output = ()> + Send + use<>> {
        let mut acks = Vec::new();
        self.0.lock().retain(|listener| {
            let (invalidated, wait) = oneshot::channel();
            let [dirs, removed, changed, unnamed] = lists.map(<[Ino]>::to_vec);
            let listens =
                listener.send(Invalidation { volume, dirs, removed, changed, unnamed, _ack: invalidated }).is_ok();
            if listens {
                acks.push(wait);
            }
            listens
        });

        (!acks.is_empty()).then_some(async move {
            let _ = tokio::time::timeout(MAX_TTL + SLACK, join_all(acks)).await;
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const DIRS: [Ino; 2] = [Ino(5), Ino(6)];

    #[tokio::test(start_paused = true)]
    async fn invalidation_completes_on_acknowledgement_or_ttl_expiry() {
        let listeners = Listeners::default();
        assert!(listeners.invalidate_dirs(VolumeId(1), &DIRS, &[]).is_none());
        let mut quick = listeners.listen();
        let mut slow = listeners.listen();
        let start = Instant::now();
        let acks = listeners.invalidate_dirs(VolumeId(1), &DIRS, &[]).expect("two subscribers");
        let first = quick.recv().await.expect("an invalidation");
        let second = slow.recv().await.expect("an invalidation");
        assert_eq!((first.volume, &first.dirs[..]), (VolumeId(1), &DIRS[..]));
        drop(first);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(300)).await;
            drop(second);
        });
        acks.await;
        assert_eq!(start.elapsed(), Duration::from_millis(300));

        let acks = listeners.invalidate_dirs(VolumeId(1), &DIRS, &[]).expect("two subscribers");
        acks.await;
        assert!(
            start.elapsed() >= Duration::from_millis(300) + MAX_TTL,
            "without acknowledgements it waits for the TTL"
        );
        drop((quick, slow));
        assert!(listeners.invalidate_dirs(VolumeId(1), &DIRS, &[]).is_none(), "the subscribers are gone");
    }
}
