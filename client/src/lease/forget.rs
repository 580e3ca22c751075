//! Who goes on believing what this client answered: the kernel behind a mount. It is told what to forget before the lease ends
//! under which that was so.

use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use weft_core::ids::{Ino, VolumeId};
use weft_core::namespace::lease::Notice;

/// For so long something may be believed at the most.
pub(crate) const BELIEVED: Duration = Duration::from_secs(1);
/// Believing may begin so much later than it was allowed.
const SLACK: Duration = Duration::from_millis(20);

/// Something that is to be forgotten by whoever goes on believing what this client answered ([`crate::Client::forgets`]).
/// To drop it says that it is forgotten. After a second it counts as forgotten anyway.
#[derive(Debug)]
pub struct Forget {
    /// In which volume.
    pub volume: VolumeId,
    /// Directories: what was said of them, of the names in them, and of files that last got a name there.
    pub dirs: Vec<Ino>,
    /// Those of them that were removed by this client, with all names in them: of those nobody has to be told.
    pub removed: Vec<Ino>,
    /// Inodes of which only what `stat` shows is to be forgotten, and the bytes: their directories stay leased.
    pub changed: Vec<Ino>,
    /// Those of them whose names are to be forgotten too.
    pub unnamed: Vec<Ino>,
    _forgotten: oneshot::Sender<()>,
}

/// All who want to hear.
#[derive(Default)]
pub(crate) struct Listeners(Mutex<Vec<mpsc::UnboundedSender<Forget>>>);

impl Listeners {
    /// One more.
    pub(crate) fn listen(&self) -> mpsc::UnboundedReceiver<Forget> {
        let (send, hear) = mpsc::unbounded_channel();
        self.0.lock().push(send);
        hear
    }

    /// Tells them; `None`: there is nobody. The future is over when all have forgotten.
    pub(super) fn tell(
        &self,
        volume: VolumeId,
        dirs: &[Ino],
        removed: &[Ino],
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.send(volume, [dirs, removed, &[], &[]])
    }

    /// The same of what a change of others is about.
    pub(super) fn tell_of(&self, volume: VolumeId, notice: &Notice) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.send(volume, [&[], &[], &[&notice.dirs[..], &notice.files].concat(), notice.unnamed()])
    }

    fn send(&self, volume: VolumeId, lists: [&[Ino]; 4]) -> Option<impl Future<Output = ()> + Send + use<>> {
        let mut told = Vec::new();
        self.0.lock().retain(|listener| {
            let (forgotten, wait) = oneshot::channel();
            let [dirs, removed, changed, unnamed] = lists.map(<[Ino]>::to_vec);
            let listens =
                listener.send(Forget { volume, dirs, removed, changed, unnamed, _forgotten: forgotten }).is_ok();
            if listens {
                told.push(wait);
            }
            listens
        });
        (!told.is_empty()).then_some(async move {
            let _ = tokio::time::timeout(BELIEVED + SLACK, join_all(told)).await;
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const DIRS: [Ino; 2] = [Ino(5), Ino(6)];

    #[tokio::test(start_paused = true)]
    async fn all_have_forgotten_before_a_lease_ends_or_believe_nothing_any_more() {
        let listeners = Listeners::default();
        assert!(listeners.tell(VolumeId(1), &DIRS, &[]).is_none());
        let (mut quick, mut slow) = (listeners.listen(), listeners.listen());
        let start = Instant::now();
        let told = listeners.tell(VolumeId(1), &DIRS, &[]).expect("there are two");
        let (first, second) = (quick.recv().await.expect("told"), slow.recv().await.expect("told"));
        assert_eq!((first.volume, &first.dirs[..]), (VolumeId(1), &DIRS[..]));
        drop(first);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(300)).await;
            drop(second);
        });
        told.await;
        assert_eq!(start.elapsed(), Duration::from_millis(300));

        let told = listeners.tell(VolumeId(1), &DIRS, &[]).expect("there are two");
        told.await;
        assert!(start.elapsed() >= Duration::from_millis(300) + BELIEVED, "nobody was heard of");
        drop((quick, slow));
        assert!(listeners.tell(VolumeId(1), &DIRS, &[]).is_none(), "they are gone");
    }
}
