//! Summaries of the pages of some tables. Each key of those is in one page or in one stale range.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::image::Record;
use crate::keys::KeyRange;
use crate::namespace::records;
use crate::view::{View, ViewError};

const PAGE_RECORDS: usize = 256;
/// A page is split only at this size, or each insertion into a full one would leave a tiny one.
const SPLIT_RECORDS: usize = 384;

#[derive(Debug)]
pub(super) struct Pages<T> {
    /// The end and the summary of each page, by its start.
    known: BTreeMap<Bytes, (Bytes, T)>,
    /// The end of each range that must be read, by its start.
    stale: BTreeMap<Bytes, Bytes>,
}

impl<T> Pages<T> {
    pub(super) fn new(tables: impl IntoIterator<Item = KeyRange>) -> Pages<T> {
        Pages { known: BTreeMap::new(), stale: tables.into_iter().map(|table| (table.start, table.end)).collect() }
    }

    pub(super) fn add_table(&mut self, table: KeyRange) {
        self.stale.insert(table.start, table.end);
    }

    /// Forgets a table whose pages have all been invalidated.
    pub(super) fn remove_table(&mut self, table: &KeyRange) {
        self.stale.retain(|start, _| !table.contains(start));
    }

    /// The starts of the pages that overlap `range`.
    pub(super) fn overlapping(&self, range: &KeyRange) -> Vec<Bytes> {
        let before_end = self.known.range::<Bytes, _>(..&range.end).rev();
        before_end.take_while(|(_, (end, _))| *end > range.start).map(|(start, _)| start.clone()).collect()
    }

    pub(super) fn get_mut(&mut self, start: &Bytes) -> Option<&mut T> {
        self.known.get_mut(start).map(|(_, summary)| summary)
    }

    /// Has a page read again, and returns its summary.
    pub(super) fn invalidate(&mut self, start: &Bytes) -> Option<T> {
        let (end, summary) = self.known.remove(start)?;
        self.stale.insert(start.clone(), end);
        Some(summary)
    }

    /// The same for all pages that overlap `range`.
    pub(super) fn invalidate_range(&mut self, range: &KeyRange) -> Vec<T> {
        self.overlapping(range).iter().filter_map(|start| self.invalidate(start)).collect()
    }

    /// The range and the records of the next stale page. It stays stale until [`Pages::insert`].
    pub(super) fn read_stale(&self, view: &dyn View) -> Result<Option<(KeyRange, Vec<Record>)>, ViewError> {
        let Some((start, end)) = self.stale.first_key_value() else { return Ok(None) };
        let mut range = start.clone()..end.clone();

        let mut found = Vec::new();
        records::scan(view, range.clone(), |key, value| {
            found.push((Bytes::copy_from_slice(key), value.clone()));
            Ok(if found.len() < SPLIT_RECORDS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;

        if found.len() == SPLIT_RECORDS {
            range.end = found[PAGE_RECORDS].0.clone();
            found.truncate(PAGE_RECORDS);
        }
        Ok(Some((range, found)))
    }

    /// Stores the summary of the page that was just read.
    pub(super) fn insert(&mut self, range: KeyRange, summary: T) {
        if let Some(end) = self.stale.remove(&range.start).filter(|end| *end > range.end) {
            self.stale.insert(range.end.clone(), end);
        }
        self.known.insert(range.start, (range.end, summary));
    }
}
