//! The cache memory that the clients in one pool share, such as those of a gateway's users. None sees another's entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::chunks::Pieces;

/// Above this total, the metadata caches get equal shares.
const METADATA_BYTES: usize = 128 << 20;

#[derive(Default)]
pub(crate) struct Pool {
    pub(crate) pieces: Pieces,
    metadata_bytes: AtomicUsize,
    metadata_caches: AtomicUsize,
}

/// One metadata cache's part of a pool.
pub(crate) struct MetadataShare {
    pool: Arc<Pool>,
    bytes: usize,
}

impl MetadataShare {
    pub(crate) fn new(pool: Arc<Pool>) -> MetadataShare {
        pool.metadata_caches.fetch_add(1, Ordering::Relaxed);
        MetadataShare { pool, bytes: 0 }
    }

    /// Records the size of the cache, and returns its limit.
    pub(crate) fn limit(&mut self, bytes: usize) -> usize {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        let total = self.pool.metadata_bytes.fetch_add(change, Ordering::Relaxed).wrapping_add(change);
        if total <= METADATA_BYTES {
            return METADATA_BYTES;
        }
        METADATA_BYTES / self.pool.metadata_caches.load(Ordering::Relaxed)
    }
}

impl Drop for MetadataShare {
    fn drop(&mut self) {
        self.pool.metadata_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.pool.metadata_caches.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_are_limited_only_while_the_pool_is_full() {
        let pool = Arc::new(Pool::default());
        let [mut large, mut small, mut closing, _idle] = [(); 4].map(|()| MetadataShare::new(pool.clone()));
        assert_eq!(large.limit(METADATA_BYTES / 2), METADATA_BYTES);
        assert_eq!(closing.limit(METADATA_BYTES / 2), METADATA_BYTES);
        assert_eq!(small.limit(1), METADATA_BYTES / 4);
        assert_eq!(large.limit(METADATA_BYTES / 4), METADATA_BYTES);

        drop(closing);
        assert_eq!(large.limit(METADATA_BYTES - 1), METADATA_BYTES);
        assert_eq!(small.limit(2), METADATA_BYTES / 3);
    }
}
