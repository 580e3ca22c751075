//! Batches linearizable reads: one ReadIndex round serves all reads that arrived before it began.
//!
//! There is no background task. A read that finds no round in progress runs one itself. Reads that arrive meanwhile
//! wait, and one of them runs the next round for all of them. A runner that is cancelled hands the round to a waiter.

use std::future::Future;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use weft_core::refusal::Refusal;

enum Signal {
    /// The round has finished.
    Done(Result<(), Refusal>),
    /// Run the next round.
    Lead,
}

#[derive(Default)]
struct Queue {
    running: bool,
    waiting: Vec<oneshot::Sender<Signal>>,
}

/// The queue of reads that wait for a round.
#[derive(Default)]
pub(crate) struct Reads {
    queue: Mutex<Queue>,
}

impl Reads {
    /// Returns the result of a round that began after this call. `round` runs one.
    pub(crate) async fn wait<F>(&self, round: impl FnOnce() -> F) -> Result<(), Refusal>
    where
        F: Future<Output = Result<(), Refusal>>,
    {
        let waiting = {
            let mut queue = self.queue.lock();
            if queue.running {
                let (signal, wait) = oneshot::channel();
                queue.waiting.push(signal);
                Some(wait)
            } else {
                queue.running = true;
                None
            }
        };
        if let Some(wait) = waiting {
            let mut waiter = Waiter { reads: self, signal: wait };
            match (&mut waiter.signal).await {
                Ok(Signal::Done(result)) => return result,
                Ok(Signal::Lead) => {}
                Err(_) => return Err(Refusal::Unknown { why: "the read was abandoned".into() }),
            }
        }
        let mut runner = Runner { reads: self, served: std::mem::take(&mut self.queue.lock().waiting) };
        let result = round().await;
        for signal in std::mem::take(&mut runner.served) {
            // The waiter may have been cancelled.
            let _ = signal.send(Signal::Done(result.clone()));
        }
        result
    }
}

/// Hands the round on if its read is cancelled between being chosen and starting. Otherwise no round would ever run
/// again.
struct Waiter<'a> {
    reads: &'a Reads,
    signal: oneshot::Receiver<Signal>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.signal.close();
        if matches!(self.signal.try_recv(), Ok(Signal::Lead)) {
            drop(Runner { reads: self.reads, served: Vec::new() });
        }
    }
}

/// Chooses the next runner when a round ends or its runner is cancelled.
struct Runner<'a> {
    reads: &'a Reads,
    served: Vec<oneshot::Sender<Signal>>,
}

impl Drop for Runner<'_> {
    fn drop(&mut self) {
        let mut queue = self.reads.queue.lock();
        let mut waiting = std::mem::take(&mut self.served);
        waiting.append(&mut queue.waiting);
        let mut waiting = waiting.into_iter();
        queue.running = waiting.by_ref().any(|signal| signal.send(Signal::Lead).is_ok());
        queue.waiting = waiting.collect();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_reads_share_a_round() {
        let reads = Reads::default();
        let rounds = Cell::new(0);
        let one = || async {
            rounds.set(rounds.get() + 1);
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok(())
        };
        let all = futures::future::join_all((0..100).map(|_| reads.wait(one))).await;
        assert!(all.iter().all(Result::is_ok));
        assert_eq!(rounds.get(), 2, "the first runs alone, the other 99 together");
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_runner_hands_the_round_on() {
        let reads = Reads::default();
        let never = reads.wait(|| async {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            Ok(())
        });
        let first = tokio::time::timeout(Duration::from_millis(10), never);
        let second = reads.wait(|| async { Ok(()) });
        let (first, second) = tokio::join!(first, second);
        assert!(first.is_err());
        assert!(second.is_ok());
        assert!(reads.wait(|| async { Ok(()) }).await.is_ok(), "no round is left running");
    }

    #[test]
    fn a_waiter_cancelled_after_being_chosen_hands_the_round_on() {
        let reads = Reads::default();
        let (finish, finished) = oneshot::channel();
        let mut first = Box::pin(reads.wait(|| async { finished.await.unwrap() }));
        let [mut second, mut third] = [(); 2].map(|()| Box::pin(reads.wait(|| async { Ok(()) })));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(first.as_mut().poll(&mut context).is_pending());
        assert!(second.as_mut().poll(&mut context).is_pending() && third.as_mut().poll(&mut context).is_pending());
        finish.send(Ok(())).unwrap();
        assert!(first.as_mut().poll(&mut context).is_ready());
        drop(second);
        assert!(third.as_mut().poll(&mut context).is_ready());
    }
}
