//! Runs request handlers, and counts those in flight so that an unmount can wait for them.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::transport::reply_poll::ReplyPoll;

/// Runs work inline if it completes without waiting, and on the runtime otherwise.
pub(crate) struct Tasks {
    runtime: Handle,
    in_flight: Arc<InFlight>,
    /// Permits to block on disk I/O inline: one fewer than the threads that receive requests.
    blocking_permits: AtomicUsize,
}

#[derive(Default)]
struct InFlight {
    running: AtomicUsize,
    idle: Notify,
    reply_poll: ReplyPoll,
}

struct Running {
    in_flight: Arc<InFlight>,
    since: Instant,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.in_flight.reply_poll.answered(self.since.elapsed());
        if self.in_flight.running.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.in_flight.idle.notify_waiters();
        }
    }
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Tasks {
    /// `threads` is the number of threads that call [`Self::run`].
    pub(crate) fn new(runtime: Handle, threads: usize) -> Tasks {
        Tasks { runtime, in_flight: Arc::default(), blocking_permits: AtomicUsize::new(threads.saturating_sub(1)) }
    }

    /// Polls `work` once on the calling thread, so that cache hits and buffered writes wake no other thread. If it is
    /// pending, it moves to the runtime when it is first woken.
    pub(crate) fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        let _context = self.runtime.enter();
        let mut work: Work = Box::pin(work);
        let parked = Arc::new(Parked { runtime: self.runtime.clone(), state: Mutex::new(ParkState::Polling) });
        let waker = Waker::from(parked.clone());
        let mut poll = || work.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        let less = |free: usize| free.checked_sub(1);
        let done = match self.blocking_permits.try_update(Ordering::AcqRel, Ordering::Relaxed, less) {
            Ok(_) => {
                let done = weft_client::allow_blocking(poll);
                self.blocking_permits.fetch_add(1, Ordering::AcqRel);
                done
            }
            Err(_) => poll(),
        };
        if !done {
            self.in_flight.running.fetch_add(1, Ordering::AcqRel);
            parked.park(work, Running { in_flight: self.in_flight.clone(), since: Instant::now() });
            self.in_flight.reply_poll.expect_reply(&self.runtime);
        }
    }

    /// Waits until no work is in flight, including work that starts meanwhile.
    pub(crate) async fn idle(&self) {
        loop {
            let mut idle = std::pin::pin!(self.in_flight.idle.notified());
            idle.as_mut().enable();
            if self.in_flight.running.load(Ordering::Acquire) == 0 {
                return;
            }
            idle.await;
        }
    }
}

/// Holds pending work until its first wake-up, which saves the runtime a poll.
struct Parked {
    runtime: Handle,
    state: Mutex<ParkState>,
}

enum ParkState {
    /// The work is still being polled by the thread that started it.
    Polling,
    /// The wake-up has arrived.
    Woken,
    Waiting(Work, Running),
}

impl Parked {
    fn park(&self, work: Work, running: Running) {
        let mut state = self.state.lock();
        if matches!(*state, ParkState::Woken) {
            drop(state);
            return self.spawn(work, running);
        }
        *state = ParkState::Waiting(work, running);
    }

    /// Moves the work to the runtime, where its next poll registers a new waker.
    fn spawn(&self, work: Work, running: Running) {
        self.runtime.spawn(async move {
            work.await;
            drop(running);
        });
    }
}

impl Wake for Parked {
    fn wake(self: Arc<Self>) {
        let before = std::mem::replace(&mut *self.state.lock(), ParkState::Woken);
        if let ParkState::Waiting(work, running) = before {
            self.spawn(work, running);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn ready_work_completes_inline() {
        let tasks = Tasks::new(Handle::current(), 1);
        let done = Arc::new(AtomicBool::new(false));
        let set = done.clone();
        tasks.run(async move { set.store(true, Ordering::Relaxed) });
        assert!(done.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn idle_waits_for_pending_work() {
        let tasks = Tasks::new(Handle::current(), 2);
        let done = Arc::new(AtomicBool::new(false));
        let set = done.clone();
        tasks.run(async move {
            for _ in 0..3 {
                tokio::time::sleep(Duration::from_millis(10)).await;
                tokio::task::yield_now().await;
            }
            set.store(true, Ordering::Relaxed);
        });
        assert!(!done.load(Ordering::Relaxed));
        tasks.idle().await;
        assert!(done.load(Ordering::Relaxed));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_is_lost() {
        let tasks = Arc::new(Tasks::new(Handle::current(), 2));
        let finished = Arc::new(AtomicUsize::new(0));
        let threads: Vec<_> = (0..2)
            .map(|_| {
                let tasks = tasks.clone();
                let finished = finished.clone();
                std::thread::spawn(move || {
                    for _ in 0..2000 {
                        let (call, wait) = tokio::sync::oneshot::channel();
                        let finished = finished.clone();
                        // The wake-up comes from another thread before, while or after the work is parked.
                        tasks.runtime.spawn(async move { call.send(()) });
                        tasks.run(async move {
                            wait.await.expect("called");
                            finished.fetch_add(1, Ordering::Relaxed);
                        });
                    }
                })
            })
            .collect();
        tokio::task::spawn_blocking(|| threads.into_iter().for_each(|thread| thread.join().expect("no panic")))
            .await
            .expect("joined");
        tokio::time::timeout(Duration::from_secs(30), tasks.idle()).await.expect("no wake-up is lost");
        assert_eq!(finished.load(Ordering::Relaxed), 4000);
    }
}
