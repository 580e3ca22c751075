//! Recognises the mutation that publishes a version, or stores a run, a logged model or an artifact.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::products::{MANIFEST, MAX_READ_BYTES, may_be_tracked};
use super::{Product, Target, UnreadProduct, is_ledger, path_of, seen, split};
use crate::ids::{Ino, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, ExtentBody};
use crate::namespace::records;
use crate::namespace::switch::{Source, Switch};
use crate::view::{View, ViewError};

/// The documents that name the inputs of a result.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum StoredResult {
    /// A version's manifest.
    Version(Box<UnreadProduct>),
    /// The first document of a run or logged model.
    Created,
    /// A later one, with the one that it replaces.
    Updated { old: Box<UnreadProduct>, new: Box<UnreadProduct> },
}

/// The result that a switch stores, if it stores one.
///
/// # Errors
/// The store failed.
pub fn result_of(view: &dyn View, volume: VolumeId, switch: &Switch) -> Result<Option<StoredResult>, ViewError> {
    // The switch itself reports what is missing.
    Ok(split(recognise(view, volume, switch))?.ok().flatten())
}

/// Whether a directory holds artifacts of a run or logged model.
///
/// # Errors
/// The store failed.
pub fn holds_artifacts(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<bool, ViewError> {
    let path = path_of(view, volume, &Target { epoch: None, ino: dir, name: None })?;
    Ok(is_in_artifacts(&path))
}

fn is_in_artifacts(path: &str) -> bool {
    let names: Vec<&str> = path.split('/').collect();
    names.windows(3).any(|names| matches!(names, ["runs" | "models", id, "artifacts"] if may_be_tracked(id)))
}

fn recognise(view: &dyn View, volume: VolumeId, switch: &Switch) -> Result<Option<StoredResult>, Fail> {
    let layers = seen(view, volume, None)?;
    let entry = |dir: Ino, name: &Name| -> Result<Option<Ino>, Fail> {
        let Some(Dirent::Inode { ino, .. }) = records::dirent(&layers, volume, dir, name)? else { return Ok(None) };
        Ok(Some(ino))
    };

    if let Source::Entry { parent, name } = &switch.source
        && is_ledger(view, volume, switch.parent)?
        && let Some(tree) = entry(*parent, name)?
        && let Some(manifest) = entry(tree, &Name::parse(MANIFEST)?)?
    {
        return Ok(Some(StoredResult::Version(stored(view, volume, manifest)?)));
    }

    if !matches!(switch.name.as_bytes(), b"run.json" | b"model.json") {
        return Ok(None);
    }
    let path = path_of(view, volume, &Target { epoch: None, ino: switch.parent, name: None })?;
    if !may_be_tracked(path.rsplit('/').next().unwrap_or_default()) {
        return Ok(None);
    }

    let new = match &switch.source {
        Source::Inline { data, .. } => {
            let extent = Extent { offset: 0, len: data.len() as u32, body: ExtentBody::Inline(data.clone()) };
            unread(view, volume, data.len() as u64, vec![extent])?
        }
        Source::Unnamed { ino, .. } => stored(view, volume, *ino)?,
        _ => return Ok(None),
    };
    Ok(Some(match entry(switch.parent, &switch.name)? {
        Some(old) => StoredResult::Updated { old: stored(view, volume, old)?, new },
        None => StoredResult::Created,
    }))
}

fn stored(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Box<UnreadProduct>, Fail> {
    let layers = seen(view, volume, None)?;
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
    unread(view, volume, len, extents)
}

fn unread(view: &dyn View, volume: VolumeId, len: u64, extents: Vec<Extent>) -> Result<Box<UnreadProduct>, Fail> {
    let space = records::head(view, volume)?.space;
    let product = Product::default();
    Ok(Box::new(UnreadProduct { product, cursor: Bytes::new(), space, len, extents, is_sample: false }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_runs_and_logged_models_have_artifacts() {
        let check = |path: &str| is_in_artifacts(&path.replace("ID", &"7".repeat(32)));
        for path in ["/7/runs/ID/artifacts", "/e/7/models/m-ID/artifacts/a/b", "/7/runs/#12/artifacts"] {
            assert!(check(path), "{path}");
        }
        for path in ["", "/7/runs/ID", "/runs/nightly/artifacts", "/builds/ID/artifacts"] {
            assert!(!check(path), "{path}");
        }
    }
}
