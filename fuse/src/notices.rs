//! The queue of inode invalidations for the kernel. The kernel may block an invalidation until reads and writes of the
//! pages finish, so they are sent by a dedicated thread on which those reads and writes do not depend.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::request::{Invalidate, NodeId};

/// The sending side of the queue.
pub(crate) struct Notices {
    queue: Mutex<Option<Sender<Notice>>>,
}

/// The receiving side, for the invalidation thread.
pub(crate) struct Waiting(Receiver<Notice>);

struct Notice {
    node: NodeId,
    what: What,
    condition: Option<Condition>,
    /// Gets whether the condition held.
    done: oneshot::Sender<bool>,
}

type Condition = Box<dyn FnOnce(&dyn Invalidate) -> bool + Send>;

#[derive(Clone, Copy, Debug)]
enum What {
    Attributes,
    /// Attributes, and the pages from this offset on.
    Tail(u64),
    Everything,
}

impl Notices {
    pub(crate) fn new() -> (Notices, Waiting) {
        let (send, wait) = channel();
        (Notices { queue: Mutex::new(Some(send)) }, Waiting(wait))
    }

    /// Invalidates an inode's attributes, and waits for that.
    pub(crate) async fn drop_attributes(&self, node: NodeId) {
        self.send(node, What::Attributes).await;
    }

    /// Invalidates attributes and pages, and waits for that. The reply to a read or write of the inode must not await
    /// this, because the pages are locked until that reply.
    pub(crate) async fn drop_pages(&self, node: NodeId) {
        self.send(node, What::Everything).await;
    }

    /// The same for the pages from offset `from` on. The reply to a direct write may await this, because it has no page
    /// locked.
    pub(crate) async fn drop_tail(&self, node: NodeId, from: u64) {
        self.send(node, What::Tail(from)).await;
    }

    /// As `drop_pages`, if `now` agrees at the last moment. Returns false if it did not.
    pub(crate) async fn drop_pages_if(
        &self,
        node: NodeId,
        now: impl FnOnce(&dyn Invalidate) -> bool + Send + 'static,
    ) -> bool {
        self.send_if(node, What::Everything, Some(Box::new(now))).await
    }

    /// Stops the thread once the queue is empty.
    pub(crate) fn close(&self) {
        self.queue.lock().take();
    }

    async fn send(&self, node: NodeId, what: What) {
        self.send_if(node, what, None).await;
    }

    async fn send_if(&self, node: NodeId, what: What, condition: Option<Condition>) -> bool {
        // After an unmount there are no caches to invalidate.
        let Some(queue) = self.queue.lock().clone() else { return true };
        let (done, wait) = oneshot::channel();
        queue.send(Notice { node, what, condition, done }).is_err() || wait.await.unwrap_or(true)
    }
}

impl Waiting {
    /// Starts the thread.
    pub(crate) fn start(self, kernel: Arc<dyn Invalidate>) -> io::Result<()> {
        std::thread::Builder::new().name("weft-notices".into()).spawn(move || self.send(&*kernel)).map(drop)
    }

    fn send(self, kernel: &dyn Invalidate) {
        for Notice { node, what, condition, done } in self.0 {
            if condition.is_some_and(|holds| !holds(kernel)) {
                let _ = done.send(false);
                continue;
            }
            let result = match what {
                What::Attributes => kernel.attributes(node),
                What::Tail(from) => kernel.tail(node, from),
                What::Everything => kernel.inode(node),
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
    struct Told(Mutex<Vec<(u64, bool)>>);

    impl Invalidate for Told {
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
    async fn notices_are_sent_before_they_are_waited_out() {
        let (notices, waiting) = Notices::new();
        let told = Arc::new(Told::default());
        waiting.start(told.clone()).unwrap();
        notices.drop_attributes(NodeId(5)).await;
        assert!(!notices.drop_pages_if(NodeId(7), |_| false).await);
        notices.drop_pages(NodeId(6)).await;
        assert_eq!(*told.0.lock(), [(5, false), (6, true)]);
    }

    #[tokio::test]
    async fn after_the_end_nobody_waits() {
        let (notices, waiting) = Notices::new();
        notices.close();
        notices.drop_pages(NodeId(6)).await;
        let (open, gone) = Notices::new();
        drop(gone);
        open.drop_pages(NodeId(6)).await;
        drop(waiting);
    }
}
