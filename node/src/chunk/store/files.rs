//! An LRU cache of open segment files.

use std::num::NonZero;
use std::sync::Arc;

use lru::LruCache;

use crate::env::DiskFile;

const MAX_OPEN_FILES: NonZero<usize> = NonZero::new(256).unwrap();

pub(crate) struct Files(LruCache<u64, Arc<dyn DiskFile>>);

impl Default for Files {
    fn default() -> Files {
        Files(LruCache::new(MAX_OPEN_FILES))
    }
}

impl Files {
    pub(super) fn get(&mut self, number: u64) -> Option<Arc<dyn DiskFile>> {
        self.0.get(&number).cloned()
    }

    pub(crate) fn insert(&mut self, number: u64, file: Arc<dyn DiskFile>) {
        self.0.put(number, file);
    }

    pub(crate) fn remove(&mut self, number: u64) {
        self.0.pop(&number);
    }
}
