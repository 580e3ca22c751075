//! The queue of inode invalidations for the kernel. The kernel may block an invalidation until reads and writes of the
//! pages finish, so they are sent by a dedicated thread on which those reads and writes do not depend.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::request::{Invalidate, NodeId};

/// The sending side of the queue.
pub(crate) struct Invalidator {
    queue: Mutex<Option<Sender<Invalidation>>>,
}

/// The receiving side, for the invalidation thread.
pub(crate) struct InvalidationQueue(Receiver<Invalidation>);

struct Invalidation {
    node: NodeId,
    what: Extent,
    condition: Option<Condition>,
    /// Gets whether the condition held.
    done: oneshot::Sender<bool>,
}

type Condition = Box<dyn FnOnce(&dyn Invalidate) -> bool + Send>;

#[derive(Clone, Copy, Debug)]
enum Extent {
    Attributes,
    /// Attributes, and the pages from this offset on.
    Tail(u64),
    Everything,
}

impl Invalidator {
    pub(crate) fn new() -> (Invalidator, InvalidationQueue) {
        let (send, wait) = channel();
        (Invalidator { queue: Mutex::new(Some(send)) }, InvalidationQueue(wait))
    }

    /// Invalidates an inode's attributes, and waits for that.
    pub(crate) async fn drop_attributes(&self, node: NodeId) {
        self.send(node, Extent::Attributes).await;
    }

    /// Invalidates attributes and pages, and waits for that. The reply to a read or write of the inode must not await
    /// this, because the pages are locked until that reply.
    pub(crate) async fn drop_pages(&self, node: NodeId) {
        self.send(node, Extent::Everything).await;
    }

    /// The same for the pages from offset `from` on. The reply to a direct write may await this, because it has no page
    /// locked.
    pub(crate) async fn drop_tail(&self, node: NodeId, from: u64) {
        self.send(node, Extent::Tail(from)).await;
    }

    /// As `drop_pages`, if `now` agrees at the last moment. Returns false if it did not.
    pub(crate) async fn drop_pages_if(
        &self,
        node: NodeId,
        now: impl FnOnce(&dyn Invalidate) -> bool + Send + 'static,
    ) -> bool {
        self.send_if(node, Extent::Everything, Some(Box::new(now))).await
    }

    /// Stops the thread once the queue is empty.
    pub(crate) fn close(&self) {
        self.queue.lock().take();
    }

    async fn send(&self, node: NodeId, what: Extent) {
        self.send_if(node, what, None).await;
    }

    async fn send_if(&self, node: NodeId, what: Extent, condition: Option<Condition>) -> bool {
        // After an unmount there are no caches to invalidate.
        let Some(queue) = self.queue.lock().clone() else { return true };
        let (done, wait) = oneshot::channel();
        queue.send(Invalidation { node, what, condition, done }).is_err() || wait.await.unwrap_or(true)
    }
}

impl InvalidationQueue {
    /// Starts the thread.
    pub(crate) fn start(self, kernel: Arc<dyn Invalidate>) -> io::Result<()> {
        std::thread::Builder::new().name("weft-notices".into()).spawn(move || self.send(&*kernel)).map(drop)
    }

    fn send(self, kernel: &dyn Invalidate) {
        for Invalidation { node, what, condition, done } in self.0 {
            if condition.is_some_and(|holds| !holds(kernel)) {
                let _ = done.send(false);
                continue;
            }
            let result = match what {
                Extent::Attributes => kernel.attributes(node),
                Extent::Tail(from) => kernel.tail(node, from),
                Extent::Everything => kernel.inode(node),
            };
            if let Err(error) = result {
                tracing::debug!(node = node.0, ?what, %error, "could not invalidate the kernel's cache");
            }
            // The requester may have been cancelled.
            let _ = done.send(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Recorder(Mutex<Vec<(u64, bool)>>);

    impl Invalidate for Recorder {
        fn inode(&self, node: NodeId) -> io::Result<()> {
            self.0.lock().push((node.0, true));
            Ok(())
        }
        fn tail(&self, _: NodeId, _: u64) -> io::Result<()> {
            unreachable!("nothing is appended here")
        }
        fn attributes(&self, node: NodeId) -> io::Result<()> {
            self.0.lock().push((node.0, false));
            Ok(())
        }
        fn name(&self, _: NodeId, _: &[u8]) -> io::Result<()> {
            unreachable!("names are not dropped here")
        }
    }

    #[tokio::test]
    async fn invalidation_is_sent_before_the_call_returns() {
        let (invalidator, waiting) = Invalidator::new();
        let recorder = Arc::new(Recorder::default());
        waiting.start(recorder.clone()).unwrap();
        invalidator.drop_attributes(NodeId(5)).await;
        assert!(!invalidator.drop_pages_if(NodeId(7), |_| false).await);
        invalidator.drop_pages(NodeId(6)).await;
        assert_eq!(*recorder.0.lock(), [(5, false), (6, true)]);
    }

    #[tokio::test]
    async fn invalidation_returns_immediately_after_shutdown() {
        let (invalidator, waiting) = Invalidator::new();
        invalidator.close();
        invalidator.drop_pages(NodeId(6)).await;
        let (open, gone) = Invalidator::new();
        drop(gone);
        open.drop_pages(NodeId(6)).await;
        drop(waiting);
    }
}
