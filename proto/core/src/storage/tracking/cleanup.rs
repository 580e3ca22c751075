//! Finds the locators that need work: those of chunks that still have replicas, and those of collected chunks.

use bytes::Bytes;

use super::pages::Pages;
use crate::changed::ChangedKeys;
use crate::ids::SpaceId;
use crate::keys;
use crate::storage::locator::Listed;
use crate::view::{View, ViewError};

/// The pages of a space's locators that may need work.
#[derive(Debug)]
pub struct CleanupTracker {
    space: SpaceId,
    pages: Pages<()>,
    /// The starts of the pages that needed work in the last pass.
    unfinished: Vec<Bytes>,
}

impl CleanupTracker {
    /// A tracker that has read nothing yet.
    pub fn new(space: SpaceId) -> CleanupTracker {
        CleanupTracker { space, pages: Pages::new([keys::locators_of(space)]), unfinished: Vec::new() }
    }

    /// Begins a pass.
    pub fn begin(&mut self, changed: &ChangedKeys) {
        for start in self.unfinished.drain(..) {
            self.pages.invalidate(&start);
        }

        let locators = keys::locators_of(self.space).start;
        for table in [keys::locators_of, keys::chunks_of, keys::freed_of] {
            for range in changed.mapped(&table(self.space).start, &locators) {
                self.pages.invalidate_range(&range);
            }
        }
    }

    /// All locators of the next such page; `None` at the end of the pass.
    ///
    /// # Errors
    /// The store failed.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<Vec<Listed>>, ViewError> {
        let Some((range, records)) = self.pages.read_stale(view)? else { return Ok(None) };
        let page = records.iter().map(|(key, value)| Listed::read(view, key, value)).collect::<Result<Vec<_>, _>>()?;

        if page.iter().any(|one| one.is_collected() || one.locator.has_replicas && one.referenced().is_some()) {
            self.unfinished.push(range.start.clone());
        }
        self.pages.insert(range, ());
        Ok(Some(page))
    }
}
