//! An in-memory record store with memory accounting.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The overhead of one record in bytes, on top of its key and value.
const RECORD_COST: usize = 96;

#[derive(Debug, Default)]
pub(super) struct Memory {
    pub(super) records: BTreeMap<Bytes, Bytes>,
    /// Approximate memory use.
    pub(super) bytes: usize,
}

impl Memory {
    /// Sets a record, or removes it.
    pub(super) fn put(&mut self, key: Bytes, value: Option<Bytes>) {
        let beside = key.len() + RECORD_COST;
        let old = match value {
            Some(value) => {
                self.bytes += beside + value.len();
                self.records.insert(key, value)
            }
            None => self.records.remove(&key),
        };
        if let Some(old) = old {
            self.bytes -= beside + old.len();
        }
    }

    /// Removes all records in a key range.
    pub(super) fn remove_all(&mut self, (from, to): (Bytes, Bytes)) {
        let gone: Vec<Bytes> = self.records.range(from..to).map(|(key, _)| key.clone()).collect();
        for key in gone {
            self.put(key, None);
        }
    }
}
