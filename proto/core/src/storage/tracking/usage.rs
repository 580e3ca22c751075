//! Counts where the referenced chunks of a space are.

use std::collections::BTreeMap;

use super::pages::Pages;
use crate::changed::ChangedKeys;
use crate::ids::SpaceId;
use crate::namespace::records::damaged;
use crate::record::ChunkRef;
use crate::storage::{TierId, locator};
use crate::view::{View, ViewError};
use crate::{codec, keys};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Local,
    /// Without a tier, at the source of a lazy mirror.
    External {
        tier: Option<TierId>,
        has_replicas: bool,
    },
}

/// The bytes of a space's chunks, by where they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// Without a locator.
    pub local_bytes: u64,
    /// With one.
    pub external_bytes: u64,
    /// Of those, in another tier than the wanted one.
    pub misplaced_bytes: u64,
    /// Of the other external ones, those that still have replicas.
    pub replicated_bytes: u64,
    /// The wanted tier, and then the others that hold chunks.
    pub tiers: Vec<TierId>,
}

/// Running totals of a space's chunks.
#[derive(Debug)]
pub struct UsageTracker {
    space: SpaceId,
    pages: Pages<Vec<(Place, u64)>>,
    bytes: BTreeMap<Place, u64>,
}

impl UsageTracker {
    /// A tracker that has read nothing yet.
    pub fn new(space: SpaceId) -> UsageTracker {
        UsageTracker { space, pages: Pages::new([keys::chunks_of(space)]), bytes: BTreeMap::new() }
    }

    /// Begins a pass.
    pub fn begin(&mut self, changed: &ChangedKeys) {
        let chunks = keys::chunks_of(self.space).start;
        let locators = keys::locators_of(self.space).start;
        for range in changed.mapped(&chunks, &chunks).chain(changed.mapped(&locators, &chunks)) {
            for (place, bytes) in self.pages.invalidate_range(&range).into_iter().flatten() {
                *self.bytes.entry(place).or_default() -= bytes;
            }
        }
    }

    /// Counts the next page, and returns the number of its records; `None` at the end of the pass.
    ///
    /// # Errors
    /// The store failed.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<usize>, ViewError> {
        let Some((range, records)) = self.pages.read_stale(view)? else { return Ok(None) };

        let mut page = BTreeMap::<Place, u64>::new();
        for (key, value) in &records {
            let (_, chunk) = keys::space_chunk(key).map_err(|error| damaged(key, &error))?;
            let ChunkRef { len, .. } = codec::decode(value).map_err(|error| damaged(key, &error))?;
            let place = match locator::get(view, self.space, chunk)? {
                Some(locator) => Place::External { tier: locator.location.tier(), has_replicas: locator.has_replicas },
                None => Place::Local,
            };
            *page.entry(place).or_default() += u64::from(len);
        }

        for (place, bytes) in &page {
            *self.bytes.entry(*place).or_default() += bytes;
        }
        self.pages.insert(range, page.into_iter().collect());
        Ok(Some(records.len()))
    }

    /// The totals at the end of a pass, for a space whose rule names the tier `wanted`.
    pub fn totals(&self, wanted: Option<TierId>) -> Totals {
        let mut totals = Totals { tiers: Vec::from_iter(wanted), ..Totals::default() };
        for (place, bytes) in self.bytes.iter().filter(|(_, bytes)| **bytes > 0) {
            let Place::External { tier, has_replicas } = *place else {
                totals.local_bytes += bytes;
                continue;
            };

            totals.external_bytes += bytes;
            if tier.is_some() && tier != wanted {
                totals.misplaced_bytes += bytes;
                totals.tiers.extend(tier);
            } else if has_replicas {
                totals.replicated_bytes += bytes;
            }
        }
        totals.tiers.dedup();
        totals
    }
}
