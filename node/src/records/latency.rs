//! Keeps reads that wait for the disk from holding up a runtime thread.
//!
//! A store cannot tell beforehand whether a read hits the page cache, and handing a thread's tasks to another thread
//! costs more than a cached read. So that is done only while recent work of the same kind has been slow. Simulated time
//! stands still during a call, so there nothing is ever slow.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The average duration from which work is slow: about twenty handovers.
const SLOW_US: u64 = 300;
/// A sample has the weight of one in `WINDOW`. It is capped, so that a single preemption does not pass for a slow disk.
const WINDOW: u64 = 8;
const MAX_SAMPLE: Duration = Duration::from_millis(2);
/// Further calls stay on their threads, and so leave the blocking pool to the disks.
const MAX_THREADS: usize = 16;

/// An exponential moving average of the duration of one kind of work.
pub(crate) struct Latency {
    average_us: AtomicU64,
    threads: Semaphore,
}

impl Latency {
    pub(crate) fn new() -> Latency {
        Latency { average_us: AtomicU64::new(0), threads: Semaphore::new(MAX_THREADS) }
    }

    /// Whether the work is slow, and the runtime can run other tasks meanwhile.
    pub(crate) fn yields_thread(&self) -> bool {
        self.average_us.load(Ordering::Relaxed) >= SLOW_US
            && Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
    }

    /// Runs and times `work`.
    pub(crate) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let timed = || {
            let began = Instant::now();
            let result = work();
            self.note(began.elapsed());
            result
        };

        if self.yields_thread()
            && let Ok(_thread) = self.threads.try_acquire()
        {
            return tokio::task::block_in_place(timed);
        }
        timed()
    }

    /// A concurrent sample may get lost.
    fn note(&self, took: Duration) {
        let sample_us = took.min(MAX_SAMPLE).as_micros() as u64;
        let average_us = self.average_us.load(Ordering::Relaxed);
        self.average_us.store((average_us * (WINDOW - 1) + sample_us) / WINDOW, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_work_that_has_been_slow() {
        let reader = tokio::spawn(async {
            let latency = Latency::new();
            latency.note(Duration::from_secs(1));
            assert!(!latency.yields_thread());
            latency.note(Duration::from_millis(8));

            let (done, wait) = std::sync::mpsc::channel();
            tokio::spawn(async move { done.send(()) });
            latency.run(|| wait.recv_timeout(Duration::from_secs(60))).expect("the other task runs");

            (0..20).for_each(|_| latency.note(Duration::from_micros(20)));
            assert!(!latency.yields_thread());
        });
        reader.await.unwrap();
    }
}
