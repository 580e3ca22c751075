//! An in-memory record store with memory accounting.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::keys::KeyRange;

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
        let overhead = key.len() + RECORD_COST;
        let old = match value {
            Some(value) => {
                self.bytes += overhead + value.len();
                self.records.insert(key, value)
            }
            None => self.records.remove(&key),
        };
        if let Some(old) = old {
            self.bytes -= overhead + old.len();
        }
    }

    /// Removes all records in a key range.
    pub(super) fn remove_all(&mut self, range: KeyRange) {
        let gone: Vec<Bytes> = self.records.range(range).map(|(key, _)| key.clone()).collect();
        for key in gone {
            self.put(key, None);
        }
    }
}
