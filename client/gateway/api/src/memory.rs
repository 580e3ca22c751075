//! The memory for the bodies of requests, which is charged as their bytes arrive.
//!
//! Incomplete bodies could fill the pool and wait for each other. So one that finds it empty may instead take all that
//! it still needs from a reserve, in one step. A holder of the reserve never waits for memory, which rules out deadlock.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

const POOL_BYTES: usize = 64 << 20;
const RESERVE_BYTES: usize = 32 << 20;
/// So much of a body waits for no other. The number of connections bounds it.
pub(crate) const FREE_BYTES: usize = 32 << 10;
/// How long a slow sender may hold scarce memory.
const HOLD: Duration = Duration::from_secs(2);

pub(crate) struct Memory {
    pool: Semaphore,
    reserve: Semaphore,
}

/// The memory of one buffer.
pub(crate) struct Share {
    memory: &'static Memory,
    limit_bytes: usize,
    covered_bytes: usize,
    pooled: Option<SemaphorePermit<'static>>,
    reserved: Option<SemaphorePermit<'static>>,
    /// When its sender counts as slow.
    due: Instant,
}

impl Memory {
    pub(crate) const fn new() -> Memory {
        Memory { pool: Semaphore::const_new(POOL_BYTES), reserve: Semaphore::const_new(RESERVE_BYTES) }
    }

    /// For a buffer that may grow to `limit_bytes`.
    pub(crate) fn share(&'static self, limit_bytes: usize) -> Share {
        let due = Instant::now() + HOLD;
        Share { memory: self, limit_bytes, covered_bytes: FREE_BYTES, pooled: None, reserved: None, due }
    }
}

impl Share {
    /// Waits until the buffer may hold `len` bytes.
    pub(crate) async fn grow_to(&mut self, len: usize) {
        if len <= self.covered_bytes || self.reserved.is_some() {
            return;
        }

        let memory = self.memory;
        let more = len - self.covered_bytes;
        let rest = self.limit_bytes.saturating_sub(self.covered_bytes).min(RESERVE_BYTES);
        let began = Instant::now();

        tokio::select! {
            biased;
            permit = memory.pool.acquire_many(more as u32) => {
                let mut permit = permit.expect("the pool is never closed");
                if let Some(earlier) = self.pooled.take() {
                    permit.merge(earlier);
                }
                self.pooled = Some(permit);
            }
            permit = memory.reserve.acquire_many(rest as u32) => {
                self.reserved = Some(permit.expect("the reserve is never closed"));
            }
        }

        self.covered_bytes = len;
        self.due += began.elapsed();
    }

    /// Completes when the sender is slow, and holds memory that is scarce.
    pub(crate) async fn recalled(&self) {
        sleep_until(self.due).await;
        while !self.is_scarce() {
            sleep(HOLD).await;
        }
    }

    fn is_scarce(&self) -> bool {
        self.reserved.is_some() || (self.pooled.is_some() && self.memory.pool.available_permits() < POOL_BYTES / 2)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn incomplete_bodies_do_not_deadlock() {
        static MEMORY: Memory = Memory::new();
        let bodies = (0..20).map(|_| async {
            let mut share = MEMORY.share(32 * MIB);
            for received in 1..=32 {
                share.grow_to(received * MIB).await;
                sleep(Duration::from_millis(1)).await;
            }
        });

        timeout(10 * HOLD, futures::future::join_all(bodies)).await.unwrap();
        assert_eq!(MEMORY.pool.available_permits(), POOL_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_sender_holds_what_it_sent_until_memory_is_scarce() {
        static MEMORY: Memory = Memory::new();
        let mut slow = MEMORY.share(4 * MIB);
        slow.grow_to(FREE_BYTES + 1).await;
        assert_eq!(MEMORY.pool.available_permits(), POOL_BYTES - 1);
        timeout(10 * HOLD, slow.recalled()).await.unwrap_err();

        let mut large = MEMORY.share(POOL_BYTES);
        large.grow_to(POOL_BYTES).await;
        timeout(10 * HOLD, slow.recalled()).await.unwrap();
        timeout(10 * HOLD, MEMORY.share(MIB).recalled()).await.unwrap_err();
    }
}
