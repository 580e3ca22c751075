//! The state machine's read interface to records, and overlays that buffer changes before they are written.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

pub use crate::deprecated::view::*;
use bytes::Bytes;

/// A failure of the record store. The replica must stop using the store; this is never returned to a client as a
/// request error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record store: {0}")]
pub struct ViewError(pub String);

/// A consistent, ordered, read-only view of records.
pub trait View {
    /// The value of a key.
    ///
    /// # Errors
    /// The store failed or detected corruption.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError>;

    /// Calls `each` for the records with `from <= key < to`, in key order, until it breaks.
    ///
    /// # Errors
    /// The store failed or detected corruption.
    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError>;
}

/// A set of record changes: each key maps to its new value, or to `None` for a removal.
pub type Changes = BTreeMap<Bytes, Option<Bytes>>;

/// A view with buffered changes on top, which later reads see.
pub struct Overlay<'a> {
    base: &'a dyn View,
    changes: Changes,
}

impl<'a> Overlay<'a> {
    /// An overlay without changes.
    pub fn new(base: &'a dyn View) -> Overlay<'a> {
        Overlay { base, changes: Changes::new() }
    }

    /// An overlay that starts with `changes`.
    pub fn with(base: &'a dyn View, changes: Changes) -> Overlay<'a> {
        Overlay { base, changes }
    }

    /// Sets a record.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.changes.insert(key.into(), Some(value.into()));
    }

    /// Removes a record.
    pub fn remove(&mut self, key: impl Into<Bytes>) {
        self.changes.insert(key.into(), None);
    }

    /// Merges later changes into the overlay.
    pub fn absorb(&mut self, changes: Changes) {
        self.changes.extend(changes);
    }

    /// Discards the change to `key`, so that reads see the base again.
    pub(crate) fn undo(&mut self, key: &[u8]) {
        self.changes.remove(key);
    }

    /// The changes so far.
    pub(crate) fn changes(&self) -> &Changes {
        &self.changes
    }

    /// The number of changed records.
    pub fn changed(&self) -> usize {
        self.changes.len()
    }

    /// Consumes the overlay and returns its changes.
    pub fn into_changes(self) -> Changes {
        self.changes
    }
}

impl View for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        BorrowedOverlay { base: self.base, changes: &self.changes }.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        BorrowedOverlay { base: self.base, changes: &self.changes }.scan(from, to, each)
    }
}

/// Like [`Overlay`], but read-only and with borrowed changes.
pub struct BorrowedOverlay<'a> {
    /// The underlying view.
    pub base: &'a dyn View,
    /// The changes on top of it.
    pub changes: &'a Changes,
}

impl View for BorrowedOverlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match self.changes.get(key) {
            Some(change) => Ok(change.clone()),
            None => self.base.get(key),
        }
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        let mut overlaid = self.changes.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))).peekable();
        let mut stopped = false;
        self.base.scan(from, to, &mut |key, value| {
            while let Some((at, change)) = overlaid.next_if(|(at, _)| &at[..] < key) {
                if let Some(change) = change
                    && each(at, change).is_break()
                {
                    stopped = true;
                    return ControlFlow::Break(());
                }
            }
            let flow = match overlaid.next_if(|(at, _)| &at[..] == key) {
                Some((_, None)) => ControlFlow::Continue(()),
                Some((at, Some(change))) => each(at, change),
                None => each(key, value),
            };
            stopped = flow.is_break();
            flow
        })?;
        if stopped {
            return Ok(());
        }
        for (at, change) in overlaid {
            if let Some(change) = change
                && each(at, change).is_break()
            {
                break;
            }
        }
        Ok(())
    }
}

/// An in-memory view, for tests and small tools.
impl View for BTreeMap<Bytes, Bytes> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        for (key, value) in self.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))) {
            if each(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }
}
