//! Work that outlives its caller.
//!
//! A request's future is dropped when its client times out or hangs up. Work with several steps must not stop there: a
//! retry would begin again and never finish on a slow disk, or find the first step done and skip the others.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::runtime::Handle;

/// Runs `work` in the caller's task. If the caller is cancelled, the rest runs in a task of its own.
pub(crate) fn shield<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Shielded<T> {
    Shielded(Some(Box::pin(work)))
}

/// The future of [`shield`].
pub(crate) struct Shielded<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Future for Shielded<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Taken out, so that work which panics is not resumed.
        let mut work = self.0.take().expect("a future is not polled after its end");
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() {
            self.0 = Some(work);
        }
        polled
    }
}

impl<T: Send + 'static> Drop for Shielded<T> {
    fn drop(&mut self) {
        if let Some(work) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(work);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_goes_on_after_its_caller_has_timed_out() {
        let (done, has_ended) = oneshot::channel();
        let work = shield(async move {
            sleep(Duration::from_secs(2)).await;
            done.send(())
        });

        assert!(timeout(Duration::from_secs(1), work).await.is_err());
        assert_eq!(has_ended.await, Ok(()));
        assert_eq!(shield(async { 7 }).await, 7);
    }
}
