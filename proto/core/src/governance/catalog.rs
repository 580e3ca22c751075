//! The catalog's store. The cluster decides who may write and see an entry, and leaves its content to clients.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::change::Context;
use super::rules::Counters;
use crate::access::principal::Principal;
use crate::ids::{Ino, SlotId};
use crate::namespace::fail::Fail;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::site::ClusterMap;
use crate::storage::listings;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most entries of a cluster.
pub const MAX_ENTRIES: u64 = 100_000;
/// The largest document of an entry, in bytes.
pub const MAX_DOCUMENT: usize = 64 << 10;
/// A page ends once its documents have this size.
const PAGE_BYTES: usize = 2 << 20;

/// A directory, by the slot of its volume, which a rollback keeps.
pub type EntryId = (SlotId, Ino);

/// The description of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogEntry {
    /// The directory.
    pub id: EntryId,
    /// The user that listed it last. A change without one keeps it.
    pub user: String,
    /// JSON, by convention.
    pub document: String,
}

pub(super) fn set(cx: &mut Context<'_, '_>, id: EntryId, entry: Option<&CatalogEntry>) -> Result<(), Fail> {
    let key = keys::site_catalog(id.0, id.1);
    let others = cx.counters.catalog_entries - u64::from(cx.out.get(&key)?.is_some());
    match entry {
        Some(_) if others >= MAX_ENTRIES => {
            return Err(Refusal::NoSpace { why: format!("the catalog has {MAX_ENTRIES} entries: remove some") }.into());
        }
        Some(entry) => {
            Refusal::check_size("the catalog entry", entry.document.len() as u64, MAX_DOCUMENT as u64)?;
            let mut entry = entry.clone();
            if entry.user.is_empty() {
                entry.user = records::get::<CatalogEntry>(cx.out, &key)?.map(|old| old.user).unwrap_or_default();
            }
            cx.out.put(key, codec::encode(&entry));
        }
        None => cx.out.remove(key),
    }
    cx.counters.catalog_entries = others + u64::from(entry.is_some());
    Ok(())
}

/// Takes the entries of a promoted volume along from the slot that it has `left`. Each changes places with the entry of
/// the same inode, or is copied if there is none, so that undoing the promotion restores both.
pub(crate) fn follow_promotion(out: &mut Overlay<'_>, left: SlotId, taken: SlotId) -> Result<(), ViewError> {
    let mut counters = Counters::read(out)?;
    let mut after = Ino(0);
    loop {
        let page = listings::catalog(out, left, after)?;
        let Some(last) = page.last() else { return Ok(()) };
        after = last.id.1;

        for entry in page {
            let dir = entry.id.1;
            match records::get::<CatalogEntry>(out, &keys::site_catalog(taken, dir))? {
                Some(replaced) => put_in(out, left, replaced),
                None if counters.catalog_entries < MAX_ENTRIES => counters.catalog_entries += 1,
                None => out.remove(keys::site_catalog(left, dir)),
            }
            put_in(out, taken, entry);
        }
        out.put(keys::site_counters(), codec::encode(&counters));
    }
}

fn put_in(out: &mut Overlay<'_>, slot: SlotId, entry: CatalogEntry) {
    let dir = entry.id.1;
    out.put(keys::site_catalog(slot, dir), codec::encode(&CatalogEntry { id: (slot, dir), ..entry }));
}

/// The entries after `after` in the volumes that the caller sees. The last page is empty.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn page(
    view: &dyn View,
    map: &ClusterMap,
    caller: Option<&Principal>,
    after: EntryId,
) -> Result<Vec<CatalogEntry>, ViewError> {
    let seen =
        map.volumes.iter().filter(|volume| !volume.deleting && caller.is_none_or(|user| user.sees(volume.tenant)));
    let slots: BTreeSet<SlotId> = seen.map(|volume| volume.slot).collect();
    let first = keys::site_catalog(after.0, Ino(after.1.0.saturating_add(1)));
    let end = keys::site_table(&first).end;
    let mut entries = Vec::new();
    let mut bytes = 0;
    records::scan(view, first..end, |key, value| {
        let entry: CatalogEntry = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if slots.contains(&entry.id.0) {
            bytes += value.len();
            entries.push(entry);
        }
        Ok(if bytes < PAGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(entries)
}
