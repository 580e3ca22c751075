//! Layered views: the records of a volume, either current or as of a snapshot.
//!
//! A clone stores only the records that were changed in it, and tombstones for removed ones. All other lookups fall
//! through to the next layer: the origin volume as of the origin snapshot, and so on if that is itself a clone.
//! Operations and queries run on this view and are unaware of the layers.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::codec;
use crate::ids::{Epoch, VolumeId};
use crate::keys;
use crate::namespace::clone::{self, Origin};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Inode;
use crate::namespace::records::{self, damaged};
use crate::record::Head;
use crate::view::{View, ViewError};

/// The batch size of a scan starts small, because many queries need only one or two records, and then grows.
const MIN_SCAN_BATCH: usize = 32;
const MAX_SCAN_BATCH: usize = 2048;
/// The number of consecutive versions of one record that a scan skips before it seeks instead. With thousands of
/// snapshots, a record may have thousands of versions.
const SKIPS_BEFORE_SEEK: usize = 32;

/// The records that one volume stores itself.
#[derive(Clone, Copy, Debug)]
struct Layer {
    volume: VolumeId,
    /// The snapshot epoch to read at: versions born in or before it that died after it. `None` for the current state.
    at: Option<Epoch>,
}

/// A view that merges the layers of one volume. All other keys pass through unchanged.
pub(crate) struct Layers<'a> {
    view: &'a dyn View,
    volume: VolumeId,
    /// Topmost first. The first layer with a record or a tombstone wins.
    layers: Vec<Layer>,
    /// Fast path: the view is just the volume's own current records.
    plain: bool,
}

/// The records in a key range (`None` for hidden ones), and the key to resume at.
type RangePage = (BTreeMap<Bytes, Option<Bytes>>, Option<Bytes>);

impl<'a> Layers<'a> {
    /// The current state of a volume.
    pub(crate) fn now(view: &'a dyn View, volume: VolumeId, head: &Head) -> Result<Layers<'a>, ViewError> {
        let layers = [Layer { volume, at: None }].into_iter().chain(below(view, head.origin)?).collect();
        Ok(Layers { view, volume, layers, plain: head.origin.is_none() })
    }

    /// As [`Layers::now`], but reads the volume header itself. The volume need not exist.
    pub(crate) fn of(view: &'a dyn View, volume: VolumeId) -> Result<Layers<'a>, ViewError> {
        match records::get(view, &keys::head(volume))? {
            Some(head) => Layers::now(view, volume, &head),
            None => Ok(Layers::own(view, volume)),
        }
    }

    /// Only the records that the volume stores itself.
    pub(crate) fn own(view: &'a dyn View, volume: VolumeId) -> Layers<'a> {
        Layers { view, volume, layers: vec![Layer { volume, at: None }], plain: true }
    }

    /// The state at the snapshot of `epoch`, which must exist.
    pub(crate) fn at(view: &'a dyn View, volume: VolumeId, epoch: Epoch) -> Result<Layers<'a>, Fail> {
        let (holder, head) = clone::holder(view, volume, epoch)?;
        let first = Layer { volume: holder, at: Some(epoch) };
        let layers = [first].into_iter().chain(below(view, head.origin)?).collect();
        Ok(Layers { view, volume, layers, plain: false })
    }

    /// Only the inherited layers; `None` if there are none.
    pub(crate) fn inherited(&self) -> Option<Layers<'a>> {
        let layers = self.layers[1..].to_vec();
        (!layers.is_empty()).then_some(Layers { view: self.view, volume: self.volume, layers, plain: false })
    }

    /// The number of layers.
    pub(crate) fn count(&self) -> usize {
        self.layers.len()
    }

    /// Merges a range of versioned records. Reads about `limit` records at most from each layer.
    pub(crate) fn read_range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<RangePage, ViewError> {
        let mut all = BTreeMap::new();
        let mut next = None::<Bytes>;
        for layer in &self.layers {
            let until = next.as_deref().unwrap_or(to);
            let from = keys::moved(from, layer.volume);
            let until = keys::moved(until, layer.volume);
            let (found, more) = layer.read_range(self.view, &from, &until, limit)?;
            for (key, value) in found {
                if let Entry::Vacant(place) = all.entry(keys::moved(&key, self.volume)) {
                    place.insert(layer.visible(&key, value)?);
                }
            }
            next = more.map(|more| keys::moved(&more, self.volume)).or(next);
        }
        if let Some(next) = &next {
            drop(all.split_off(next));
        }
        Ok((all, next))
    }
}

impl View for Layers<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if self.plain || !keys::is_versioned(self.volume, key) {
            return self.view.get(key);
        }
        for layer in &self.layers {
            let key = keys::moved(key, layer.volume);
            if let Some(value) = layer.get(self.view, &key)? {
                return layer.visible(&key, value);
            }
        }
        Ok(None)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if self.plain || from >= to || !keys::is_versioned(self.volume, from) {
            return self.view.scan(from, to, each);
        }
        let mut from = Bytes::copy_from_slice(from);
        let mut limit = MIN_SCAN_BATCH;
        loop {
            let (found, next) = self.read_range(&from, to, limit)?;
            for (key, value) in &found {
                if let Some(value) = value
                    && each(key, value).is_break()
                {
                    return Ok(());
                }
            }
            let Some(next) = next else { return Ok(()) };
            from = next;
            limit = (4 * limit).min(MAX_SCAN_BATCH);
        }
    }
}

impl Layer {
    /// This layer's record or tombstone for a key.
    fn get(&self, view: &dyn View, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let present = view.get(key)?;
        let Some(epoch) = self.at else { return Ok(present) };
        if let Some(value) = present
            && born(key, &value)? <= epoch
        {
            return Ok(Some(value));
        }
        let mut found = None;
        records::scan(view, keys::past_after(key, epoch), |past, value| {
            found = (born(past, value)? <= epoch).then(|| value.clone());
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }

    /// Current records and old versions are in separate key ranges. The result ends where the shorter of the two scans
    /// ends.
    fn read_range(
        &self,
        view: &dyn View,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<(BTreeMap<Bytes, Bytes>, Option<Bytes>), ViewError> {
        let mut found = BTreeMap::new();
        let mut next = None;
        let mut left = limit;
        records::scan(view, from.clone()..to.clone(), |key, value| {
            if left == 0 {
                next = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            left -= 1;
            let visible = match self.at {
                Some(epoch) => born(key, value)? <= epoch,
                None => true,
            };
            if visible {
                found.insert(Bytes::copy_from_slice(key), value.clone());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let Some(epoch) = self.at else { return Ok((found, next)) };
        let to = next.clone().unwrap_or_else(|| to.clone());
        let mut left = limit;
        // The last key scanned, whether its version for this snapshot is resolved, and how many of its versions were
        // skipped.
        let mut last = Bytes::new();
        let mut resolved = false;
        let mut skipped = 0;
        let old_versions = keys::past_between(self.volume, from, &to);
        let mut seek_to = Some(old_versions.start);
        while let Some(start) = seek_to.take() {
            records::scan(view, start..old_versions.end.clone(), |key, value| {
                let (record, death) = keys::past_parts(key).map_err(|err| damaged(key, &err))?;
                if record < *from {
                    return Ok(ControlFlow::Continue(()));
                }
                if record != last {
                    if left == 0 {
                        next = Some(record);
                        return Ok(ControlFlow::Break(()));
                    }
                    last = record;
                    resolved = false;
                    skipped = 0;
                }
                left = left.saturating_sub(1);
                // The only candidate is the first version that died after the epoch.
                if !resolved && death > epoch {
                    resolved = true;
                    skipped = 0;
                    if born(key, value)? <= epoch {
                        found.insert(last.clone(), value.clone());
                    }
                    return Ok(ControlFlow::Continue(()));
                }
                skipped += 1;
                if skipped < SKIPS_BEFORE_SEEK {
                    return Ok(ControlFlow::Continue(()));
                }
                let later = keys::past_after(&last, epoch);
                seek_to = Some(if resolved { later.end } else { later.start });
                skipped = 0;
                Ok(ControlFlow::Break(()))
            })?;
        }
        if let Some(next) = &next {
            drop(found.split_off(next));
        }
        Ok((found, next))
    }

    /// The visible value of a record in this layer; `None` if it is hidden.
    fn visible(&self, key: &[u8], value: Bytes) -> Result<Option<Bytes>, ViewError> {
        if codec::is_gone(&value) {
            return Ok(None);
        }
        // Snapshots exclude unlinked files, which may be reclaimed at any moment.
        if self.at.is_some() && keys::is_inode(key) && records::born::<Inode>(key, &value)?.nlink == 0 {
            return Ok(None);
        }
        Ok(Some(value))
    }
}

/// The layers that a clone inherits.
fn below(view: &dyn View, origin: Option<Origin>) -> Result<Vec<Layer>, ViewError> {
    let mut layers = Vec::new();
    let mut next = origin;
    while let Some(Origin { volume, epoch }) = next.filter(Origin::is_below) {
        layers.push(Layer { volume, at: Some(epoch) });
        let head: Option<Head> = records::get(view, &keys::head(volume))?;
        next = head.ok_or_else(|| ViewError(format!("volume {volume} is missing, but a clone depends on it")))?.origin;
    }
    Ok(layers)
}

fn born(key: &[u8], value: &[u8]) -> Result<Epoch, ViewError> {
    codec::birth(value).map_err(|err| damaged(key, &err))
}
