//! A write buffer that coalesces small batches in front of a store. Consecutive log entries mostly change the same
//! records (applied position, clock, session, volume head, the inode being written), and applying an entry should not
//! wait for the store.
//!
//! A crash loses the buffered changes like any other unpersisted ones: as a suffix of whole batches.
//!
//! Writes and snapshots run on the runtime's threads, which also send heartbeats. So while the store's database is
//! locked for flushes, they do not wait for it: the buffer grows instead.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{RecursiveRwLock, RwLock};
use weft_core::view::{BorrowedOverlay, Changes, View, ViewError};

use super::RecordStore;

/// The buffer is flushed at this many changes or value bytes. Reads block during the flush.
const MAX_CHANGES: usize = 256;
const MAX_BYTES: usize = 128 << 10;
/// While the database is locked, the buffer grows to this many times its size. Then writes wait.
const MAX_GROWTH: usize = 64;

/// Held for writing by whatever locks a database while it waits for the disk.
pub(super) type Gate = Arc<RwLock<()>>;

/// A store behind a write buffer.
pub(super) struct WriteBuffer<S: RecordStore> {
    store: S,
    gate: Gate,
    /// Recursive, because a scan callback may read again.
    buffered: RecursiveRwLock<Buffered>,
}

#[derive(Default)]
struct Buffered {
    changes: Changes,
    /// Total bytes of all buffered values, including those since overwritten.
    bytes: usize,
}

impl Buffered {
    fn exceeds(&self, times: usize) -> bool {
        self.changes.len() >= times * MAX_CHANGES || self.bytes >= times * MAX_BYTES
    }
}

impl<S: RecordStore> WriteBuffer<S> {
    pub(super) fn before(store: S, gate: Gate) -> WriteBuffer<S> {
        WriteBuffer { store, gate, buffered: RecursiveRwLock::default() }
    }

    fn flush_buffer(&self, buffered: &mut Buffered) -> Result<(), ViewError> {
        if !buffered.changes.is_empty() {
            self.store.write(&buffered.changes)?;
            *buffered = Buffered::default();
        }
        Ok(())
    }

    /// Flushes the buffer and returns the store.
    fn flushed(&self) -> Result<&S, ViewError> {
        // First, so that readers of the buffer do not wait for the gate too.
        let _open = self.gate.read();
        self.flush_buffer(&mut self.buffered.write())?;
        Ok(&self.store)
    }

    fn read<T>(&self, ask: impl FnOnce(&dyn View) -> T) -> T {
        let buffered = self.buffered.read();
        ask(&BorrowedOverlay { base: &self.store, changes: &buffered.changes })
    }
}

impl<S: RecordStore> Drop for WriteBuffer<S> {
    fn drop(&mut self) {
        if let Err(error) = self.flushed() {
            // The Raft log has these changes.
            tracing::debug!(%error, "cannot flush the write buffer of a closing store");
        }
    }
}

impl<S: RecordStore> View for WriteBuffer<S> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.read(|view| view.get(key))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.read(|view| view.scan(from, to, each))
    }
}

impl<S: RecordStore> RecordStore for WriteBuffer<S> {
    fn write(&self, changes: &Changes) -> Result<(), ViewError> {
        let open = self.gate.try_read();
        let mut buffered = self.buffered.write();
        let bytes: usize = changes.values().flatten().map(Bytes::len).sum();
        if open.is_some() && (changes.len() >= MAX_CHANGES || bytes >= MAX_BYTES) {
            self.flush_buffer(&mut buffered)?;
            return self.store.write(changes);
        }

        buffered.changes.extend(changes.iter().map(|(key, change)| (key.clone(), change.clone())));
        buffered.bytes += bytes;
        match buffered.exceeds(if open.is_some() { 1 } else { MAX_GROWTH }) {
            true => self.flush_buffer(&mut buffered),
            false => Ok(()),
        }
    }

    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
        if let Some(_open) = self.gate.try_read() {
            let mut buffered = self.buffered.write();
            self.flush_buffer(&mut buffered)?;
            return self.store.snapshot();
        }

        let buffered = self.buffered.read();
        Ok(Arc::new(BufferedSnapshot { base: self.store.snapshot()?, changes: buffered.changes.clone() }))
    }

    fn persist_blocking(&self) -> Result<(), ViewError> {
        self.flushed()?.persist_blocking()
    }

    fn load_blocking(&self, changes: &Changes) -> Result<(), ViewError> {
        self.flushed()?.load_blocking(changes)
    }

    fn stored_bytes(&self) -> u64 {
        self.store.stored_bytes()
    }

    fn tidy_blocking(&self) -> Result<(), ViewError> {
        self.flushed()?.tidy_blocking()
    }
}

/// A snapshot of the store, with the changes that were still buffered.
struct BufferedSnapshot {
    base: Arc<dyn View + Send + Sync>,
    changes: Changes,
}

impl View for BufferedSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        BorrowedOverlay { base: &*self.base, changes: &self.changes }.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        BorrowedOverlay { base: &*self.base, changes: &self.changes }.scan(from, to, each)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use parking_lot::Mutex;

    use super::*;

    /// Records the batches that it receives.
    #[derive(Default)]
    struct Batches(Mutex<Vec<Changes>>);

    impl Batches {
        fn records(&self) -> BTreeMap<Bytes, Bytes> {
            let all: Changes = self.0.lock().iter().flatten().map(|(key, to)| (key.clone(), to.clone())).collect();
            all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
        }
    }

    impl View for Batches {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
            View::get(&self.records(), key)
        }

        fn scan(
            &self,
            from: &[u8],
            to: &[u8],
            each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
        ) -> Result<(), ViewError> {
            self.records().scan(from, to, each)
        }
    }

    impl RecordStore for Batches {
        fn write(&self, changes: &Changes) -> Result<(), ViewError> {
            self.0.lock().push(changes.clone());
            Ok(())
        }

        fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError> {
            Ok(Arc::new(self.records()))
        }

        fn persist_blocking(&self) -> Result<(), ViewError> {
            Ok(())
        }
    }

    #[test]
    fn the_store_receives_few_whole_batches_in_order() {
        let buffer = WriteBuffer::before(Batches::default(), Gate::default());
        let number = |n: usize| Bytes::from(n.to_string());
        for n in 1..=1000 {
            let value = Bytes::from(vec![0; if n == 700 { MAX_BYTES } else { 10 }]);
            buffer.write(&[(number(n), Some(value)), (number(0), Some(number(n)))].into()).unwrap();
            assert_eq!(buffer.get(&number(0)), Ok(Some(number(n))));
            let there = buffer.store.records();
            assert_eq!(
                there.get(&number(0)),
                there.len().checked_sub(1).map(number).as_ref(),
                "the store is at a batch boundary"
            );
            assert!(n < there.len() + MAX_CHANGES);
        }
        buffer.persist_blocking().unwrap();
        assert_eq!(buffer.store.records().len(), 1001);
        assert!(buffer.store.0.lock().len() < 10);
    }

    #[test]
    fn writes_and_snapshots_do_not_wait_for_a_locked_database() {
        let gate = Gate::default();
        let buffer = WriteBuffer::before(Batches::default(), gate.clone());
        let key = |n: usize| Bytes::from(format!("{n:08}"));
        let put = |keys: std::ops::Range<usize>| buffer.write(&keys.map(|n| (key(n), Some(key(n)))).collect()).unwrap();
        put(0..MAX_CHANGES);

        let locked = gate.write();
        put(MAX_CHANGES..3 * MAX_CHANGES);
        buffer.write(&[(key(0), None)].into()).unwrap();
        let snapshot = buffer.snapshot().unwrap();
        assert_eq!(buffer.store.0.lock().len(), 1);

        put(3 * MAX_CHANGES..(MAX_GROWTH + 1) * MAX_CHANGES);
        assert_eq!(buffer.store.0.lock().len(), 2, "the buffer is bounded");
        drop(locked);

        let seen = crate::records::collect(&*snapshot, &[], usize::MAX).unwrap();
        assert_eq!(seen, (1..3 * MAX_CHANGES).map(|n| (key(n), key(n))).collect::<Vec<_>>());
    }
}
