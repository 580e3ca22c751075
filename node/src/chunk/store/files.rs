//! An LRU cache of open segment files.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::env::DiskFile;

const MAX_OPEN_FILES: usize = 256;

#[derive(Default)]
pub(crate) struct Files {
    open: BTreeMap<u64, (Arc<dyn DiskFile>, u64)>,
    used: u64,
}

impl Files {
    pub(super) fn get(&mut self, number: u64) -> Option<Arc<dyn DiskFile>> {
        self.used += 1;
        let (file, used) = self.open.get_mut(&number)?;
        *used = self.used;
        Some(file.clone())
    }

    pub(crate) fn insert(&mut self, number: u64, file: Arc<dyn DiskFile>) {
        self.used += 1;
        self.open.insert(number, (file, self.used));
        if self.open.len() > MAX_OPEN_FILES {
            let oldest = self.open.iter().min_by_key(|(_, (_, used))| *used).map(|(number, _)| *number);
            oldest.map(|number| self.open.remove(&number));
        }
    }

    pub(crate) fn remove(&mut self, number: u64) {
        self.open.remove(&number);
    }
}
