//! The mapping between mirrored chunks and their originals. A chunk received from another site gets a local id.
//!
//! Across sites a chunk is identified by its *origin*: the id under which it was first uploaded. A source sends the
//! origin of every chunk that it references, so a chunk is deduplicated by whichever route it arrives, even back at its
//! original site.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::codec;
use crate::ids::{ChunkId, Ino, PgId, SpaceId, VolumeId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::namespace::inode::ExtentBody;
use crate::namespace::records;
use crate::view::{Overlay, View, ViewError};

/// A local chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copy {
    /// Its local id.
    pub chunk: ChunkId,
    /// The placement group that stores it.
    pub pg: PgId,
    /// Its length in bytes.
    pub len: u32,
}

/// Those of `chunks` that came from another site, each with its origin.
pub(crate) fn origins(
    view: &dyn View,
    space: SpaceId,
    chunks: &BTreeSet<ChunkId>,
) -> Result<Vec<(ChunkId, ChunkId)>, ViewError> {
    let mut found = Vec::new();
    for chunk in chunks {
        if let Some(origin) = records::get(view, &keys::origin(space, *chunk))? {
            found.push((*chunk, origin));
        }
    }
    Ok(found)
}

/// Finds a space's chunk with the given origin. An unreferenced chunk counts as absent, since it may be deleted at any
/// time. A record is no proof that the data can be read.
///
/// # Errors
/// The store failed.
pub fn find(view: &dyn View, space: SpaceId, origin: ChunkId) -> Result<Option<Copy>, ViewError> {
    let copy: Option<ChunkId> = records::get(view, &keys::copy(space, origin))?;
    for chunk in copy.into_iter().chain([origin]) {
        if let Some(known) = records::chunk_ref(view, space, chunk)? {
            return Ok(Some(Copy { chunk, pg: known.pg, len: known.len }));
        }
    }
    Ok(None)
}

/// Whether a file of a mirror's head references `chunk` at `offset` already.
///
/// # Errors
/// The store failed.
pub fn is_at(view: &dyn View, volume: VolumeId, ino: Ino, offset: u64, chunk: ChunkId) -> Result<bool, ViewError> {
    let Some(inode) = records::inode_if(view, volume, ino)? else { return Ok(false) };

    let mut found = false;
    records::extents(view, volume, ino, inode.generation, offset, |extent| {
        found = extent.offset <= offset && matches!(extent.body, ExtentBody::Chunk { chunk: its, .. } if its == chunk);
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// Records that `copy` is a copy of `origin`.
pub(crate) fn remember(out: &mut Overlay<'_>, space: SpaceId, copy: ChunkId, origin: ChunkId) {
    out.put(keys::origin(space, copy), codec::encode(&origin));
    out.put(keys::copy(space, origin), codec::encode(&copy));
}

/// Removes the mapping of a chunk that has been deleted.
pub(crate) fn forget(out: &mut Overlay<'_>, space: SpaceId, chunk: ChunkId) -> Result<(), Fail> {
    let key = keys::origin(space, chunk);
    let Some(origin) = records::get::<ChunkId>(out, &key)? else { return Ok(()) };
    out.remove(key);
    let back = keys::copy(space, origin);
    // The origin may map to a newer copy by now.
    if records::get::<ChunkId>(out, &back)? == Some(chunk) {
        out.remove(back);
    }
    Ok(())
}
