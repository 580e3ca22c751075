//! The catalog's store. The cluster decides who may write and see an entry, and leaves its content to clients.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::change::Context;
use super::rules::Counters;
use crate::access::principal::Principal;
use crate::ids::{Ino, SlotId, VolumeId};
use crate::limits::{MAX_CHANGES, MAX_SNAPSHOT_RECORDS};
use crate::namespace::fail::Fail;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::site::{self, ClusterMap, Volume};
use crate::storage::listings;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most entries of a cluster.
pub const MAX_ENTRIES: u64 = 100_000;
/// The largest document of an entry, in bytes.
pub const MAX_DOCUMENT: usize = 64 << 10;
/// A page ends once its documents have this size.
const PAGE_BYTES: usize = 2 << 20;
/// The most entries that are saved for one replaced volume. One log entry restores them.
const MAX_SAVED: u64 = 2000;
/// The most records that a promotion changes here. The rest of the log entry's limit is for its other parts.
const MAX_PROMOTION_CHANGES: usize = MAX_SNAPSHOT_RECORDS + MAX_CHANGES / 2;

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

/// A volume whose entries have stayed in `slot`, for the volume that replaced it. That one may give their inode numbers
/// to other directories, so the entries are copied on write, and restored if this volume is promoted again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplacedVolume {
    pub(crate) volume: VolumeId,
    pub(crate) slot: SlotId,
    /// The number of copies.
    pub(crate) saved: u64,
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
            match records::get::<CatalogEntry>(cx.out, &key)? {
                // An update is about the same directory. Without users, it looks like a new listing.
                Some(old) if entry.user.is_empty() && !old.user.is_empty() => entry.user = old.user,
                Some(old) => save(cx.out, &old)?,
                None => {}
            }
            cx.out.put(key, codec::encode(&entry));
        }
        None => cx.out.remove(key),
    }
    cx.counters.catalog_entries = others + u64::from(entry.is_some());
    Ok(())
}

/// Gives a promoted volume its entries in its new slot. The two volumes have swapped their slots already.
pub(crate) fn follow_promotion(out: &mut Overlay<'_>, promoted: &Volume, former: &Volume) -> Result<(), Fail> {
    let mut counters = Counters::read(out)?;
    let saved = take_saved(out, promoted.id)?;
    let moved = move_entries(out, &mut counters, former.slot, promoted.slot)?;

    let key = keys::site_replaced(former.id);
    let earlier = records::get::<ReplacedVolume>(out, &key)?.map_or(0, |earlier| earlier.saved);
    out.put(key, codec::encode(&ReplacedVolume { volume: former.id, slot: promoted.slot, saved: earlier }));

    for entry in saved.into_iter().filter(|entry| !moved.contains(&entry.id.1)) {
        match records::get::<CatalogEntry>(out, &keys::site_catalog(promoted.slot, entry.id.1))? {
            Some(replaced) => save(out, &replaced)?,
            None => counters.catalog_entries += 1,
        }
        put_in(out, promoted.slot, entry);
        check_changes(out)?;
    }

    out.put(keys::site_counters(), codec::encode(&counters));
    Ok(())
}

/// Removes and returns the entries that were saved for a volume, and saves no more.
pub(crate) fn take_saved(out: &mut Overlay<'_>, volume: VolumeId) -> Result<Vec<CatalogEntry>, ViewError> {
    let mut saved: Vec<CatalogEntry> = Vec::new();
    if out.get(&keys::site_replaced(volume))?.is_none() {
        return Ok(saved);
    }

    let range = keys::site_saved_entry(volume, Ino(0))..keys::site_saved_entry(volume, Ino(u64::MAX));
    records::scan(out, range, |key, value| {
        saved.push(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;

    out.remove(keys::site_replaced(volume));
    saved.iter().for_each(|entry| out.remove(keys::site_saved_entry(volume, entry.id.1)));
    Ok(saved)
}

/// Copies an entry that is about to be overwritten, for each volume that was replaced in its slot and has no copy.
fn save(out: &mut Overlay<'_>, entry: &CatalogEntry) -> Result<(), Fail> {
    let (slot, dir) = entry.id;
    for mut replaced in site::records::table::<ReplacedVolume>(out, &keys::site_replaced(VolumeId(0)))? {
        let key = keys::site_saved_entry(replaced.volume, dir);
        if replaced.slot != slot || out.get(&key)?.is_some() {
            continue;
        }
        if replaced.saved >= MAX_SAVED {
            let why = format!(
                "the catalog keeps {MAX_SAVED} entries for undoing a promotion, and can keep no more: remove the \
                 replaced volume (id {}) with `weft volume delete --now`",
                replaced.volume
            );
            return Err(Refusal::InUse { why }.into());
        }

        replaced.saved += 1;
        out.put(key, codec::encode(entry));
        out.put(keys::site_replaced(replaced.volume), codec::encode(&replaced));
        check_changes(out)?;
    }
    Ok(())
}

/// Takes the entries along from the slot that a volume has `left`, and returns their inodes. Each changes places with
/// the entry of the same inode, or is copied if there is none, so that undoing the promotion restores both.
fn move_entries(
    out: &mut Overlay<'_>,
    counters: &mut Counters,
    left: SlotId,
    taken: SlotId,
) -> Result<BTreeSet<Ino>, Fail> {
    let mut moved = BTreeSet::new();
    loop {
        let page = listings::catalog(out, left, moved.last().copied().unwrap_or(Ino(0)))?;
        if page.is_empty() {
            return Ok(moved);
        }

        for entry in page {
            let dir = entry.id.1;
            match records::get::<CatalogEntry>(out, &keys::site_catalog(taken, dir))? {
                Some(replaced) => {
                    save(out, &replaced)?;
                    put_in(out, left, replaced);
                }
                None if counters.catalog_entries < MAX_ENTRIES => counters.catalog_entries += 1,
                None => out.remove(keys::site_catalog(left, dir)),
            }
            put_in(out, taken, entry);
            moved.insert(dir);
            check_changes(out)?;
        }
    }
}

fn check_changes(out: &Overlay<'_>) -> Result<(), Refusal> {
    if out.changed() <= MAX_PROMOTION_CHANGES {
        return Ok(());
    }
    let why = "the volume has too many catalog entries to move at once: remove some, and add them again afterwards";
    Err(Refusal::InUse { why: why.into() })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_cannot_be_saved_is_not_overwritten() {
        let records = std::collections::BTreeMap::<bytes::Bytes, bytes::Bytes>::new();
        let mut out = Overlay::new(&records);
        let replaced = ReplacedVolume { volume: VolumeId(2), slot: SlotId(1), saved: MAX_SAVED - 1 };
        out.put(keys::site_replaced(replaced.volume), codec::encode(&replaced));

        let entry = |dir| CatalogEntry { id: (SlotId(1), Ino(dir)), user: String::new(), document: String::new() };
        assert_eq!([1, 1, 2].map(|dir| save(&mut out, &entry(dir)).is_ok()), [true, true, false]);
    }

    #[test]
    fn a_promotion_that_would_overfill_its_log_entry_is_refused() {
        let records = std::collections::BTreeMap::<bytes::Bytes, bytes::Bytes>::new();
        let mut stored = Overlay::new(&records);
        for dir in 1..=(MAX_CHANGES + MAX_SNAPSHOT_RECORDS) as u64 {
            let entry = CatalogEntry { id: (SlotId(2), Ino(dir)), user: String::new(), document: String::new() };
            put_in(&mut stored, SlotId(2), entry);
        }

        let [promoted, former] = [1, 2].map(|id| Volume { id: VolumeId(id), slot: SlotId(id), ..Volume::default() });
        let followed = follow_promotion(&mut Overlay::new(&stored), &promoted, &former);
        assert!(matches!(followed, Err(Fail::Refused(Refusal::InUse { .. }))));
    }
}
