//! Recognises the mutation that publishes a version, or stores a run or logged model.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::products::{MANIFEST, MAX_READ_BYTES};
use super::{Product, UnreadProduct, is_ledger, seen, split};
use crate::ids::VolumeId;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, ExtentBody};
use crate::namespace::records;
use crate::namespace::switch::{Source, Switch};
use crate::view::{View, ViewError};

/// The document with the inputs of the result that a switch stores, if it stores one.
///
/// # Errors
/// The store failed.
pub fn result_of(view: &dyn View, volume: VolumeId, switch: &Switch) -> Result<Option<UnreadProduct>, ViewError> {
    // The switch itself reports what is missing.
    Ok(split(document(view, volume, switch))?.ok().flatten())
}

fn document(view: &dyn View, volume: VolumeId, switch: &Switch) -> Result<Option<UnreadProduct>, Fail> {
    let layers = seen(view, volume, None)?;
    let space = records::head(view, volume)?.space;
    let unread = |len, extents| {
        Some(UnreadProduct { product: Product::default(), cursor: Bytes::new(), space, len, extents, is_sample: false })
    };

    let is_tracked = matches!(switch.name.as_bytes(), b"run.json" | b"model.json");
    let ino = match &switch.source {
        Source::Inline { data, .. } if is_tracked => {
            let extent = Extent { offset: 0, len: data.len() as u32, body: ExtentBody::Inline(data.clone()) };
            return Ok(unread(data.len() as u64, vec![extent]));
        }
        Source::Unnamed { ino, .. } if is_tracked => *ino,
        Source::Entry { parent, name } if is_ledger(view, volume, switch.parent)? => {
            let Some(Dirent::Inode { ino: tree, .. }) = records::dirent(&layers, volume, *parent, name)? else {
                return Ok(None);
            };
            match records::dirent(&layers, volume, tree, &Name::parse(MANIFEST)?)? {
                Some(Dirent::Inode { ino, .. }) => ino,
                _ => return Ok(None),
            }
        }
        _ => return Ok(None),
    };

    let file = records::inode(&layers, volume, ino)?;
    let len = file.size.min(MAX_READ_BYTES);
    let mut extents = Vec::new();
    records::extents(&layers, volume, ino, file.generation, 0, |extent| {
        if extent.offset >= len {
            return ControlFlow::Break(());
        }
        extents.push(extent);
        ControlFlow::Continue(())
    })?;
    Ok(unread(len, extents))
}
