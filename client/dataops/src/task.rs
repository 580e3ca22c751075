//! Work that finishes even if its caller stops waiting.

use futures::future::LocalBoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::error::{Result, blocking};

/// Each holds a thread, and a publication also a piece of each file that it reads.
static SLOTS: Semaphore = Semaphore::const_new(8);

/// Runs a future that is not `Send` on a thread of its own. A server drops a request whose client has left, which must
/// not interrupt a publication.
pub(crate) async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> LocalBoxFuture<'static, Result<T>> + Send + 'static,
) -> Result<T> {
    let slot = SLOTS.acquire().await;
    let runtime = Handle::current();
    blocking(move || {
        let _slot = slot;
        runtime.block_on(work())
    })
    .await
}
