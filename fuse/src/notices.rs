//! What the kernel must drop from its caches because somebody else changed it. The kernel may keep a notice waiting
//! until reads and writes of the pages are over, so notices are sent by a thread of their own, which nothing that they
//! could wait for depends on.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::request::{Invalidate, NodeId};

/// The way to the notice thread.
pub(crate) struct Notices {
    queue: Mutex<Option<Sender<Notice>>>,
}

/// The notices that wait, for the thread that sends them.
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
    /// With the pages from this byte on.
    Tail(u64),
    Everything,
}

impl Notices {
    pub(crate) fn new() -> (Notices, Waiting) {
        let (send, wait) = channel();
        (Notices { queue: Mutex::new(Some(send)) }, Waiting(wait))
    }

    /// The kernel asks for the attributes again before it uses them. Returns when it knows.
    pub(crate) async fn drop_attributes(&self, node: NodeId) {
        self.send(node, What::Attributes).await;
    }

    /// The kernel drops attributes and pages. Returns when it has. Must not be waited for by an answer to a read or
    /// write of the inode, whose pages are locked until then.
    pub(crate) async fn drop_pages(&self, node: NodeId) {
        self.send(node, What::Everything).await;
    }

    /// The same of the pages from the byte at `from` on. The answer to a write may wait for it if that went past the kernel's
    /// pages, since it has none of them locked.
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

    /// Ends the thread once what waits is sent.
    pub(crate) fn close(&self) {
        self.queue.lock().take();
    }

    async fn send(&self, node: NodeId, what: What) {
        self.send_if(node, what, None).await;
    }

    async fn send_if(&self, node: NodeId, what: What, condition: Option<Condition>) -> bool {
        // After the end of the mount there are no caches left to speak to.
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
                tracing::debug!(node = node.0, ?what, %error, "tell the kernel to drop what it cached");
            }
            // Whoever asked may have been cancelled.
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
