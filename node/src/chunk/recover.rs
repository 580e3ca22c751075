//! Startup recovery: reconciles the index with the segments, which are the source of truth.
//!
//! A store with a manifest reads only the segments that may have changed since its last commit (`quick`). A small
//! store, and one in which anything contradicts the manifest, reads all segments and the whole index (`full`). The
//! store serves requests only after that, so it never reports a stored chunk as absent.

mod full;
mod header;
mod quick;
mod replay;
mod scan;
mod segments;

use std::io;
use std::path::Path;
use std::sync::Arc;

use weft_core::broken::Bug;

use super::index::{ChunkIndex, ChunkIndexes, IndexError};
use super::manifest::Manifest;
use super::marker::Marker;
use super::segment;
use super::store::{OpenError, State, index_dir};
use crate::env::{Disk, Rng};

/// The result of recovery.
pub(crate) struct Recovered {
    pub(crate) index: Arc<dyn ChunkIndex>,
    pub(crate) state: State,
    pub(crate) recovery: RecoveryReport,
    /// The stamp of the last commit.
    pub(crate) stamp: u64,
    /// Segment files that were read.
    pub(crate) read: usize,
}

/// Corruption found in a store at startup, or by the later checks of its segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The index was corrupt or lost, and was rebuilt from the segments.
    pub index: bool,
    /// Segments quarantined because their headers are corrupt or a part of them is unreadable. The files are kept, and
    /// take no new records; other members have their chunks.
    pub set_aside: u64,
}

/// The store that is recovered.
#[derive(Clone, Copy)]
pub(crate) struct Recovery<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) indexes: &'a dyn ChunkIndexes,
    pub(crate) rng: &'a dyn Rng,
    pub(crate) dir: &'a Path,
    pub(crate) segments: &'a Path,
}

impl Recovery<'_> {
    /// Brings the index up to date.
    pub(crate) async fn run(self) -> Result<Recovered, OpenError> {
        self.disk.make_folder(self.segments).await.map_err(failed("create the segment directory"))?;
        let marker = Marker::read(self.disk, self.dir).await?;
        let index = self.open_index(marker).await?;

        let is_ours = |manifest: &Manifest| {
            matches!(marker, Marker::Stamps(stamps) if stamps.contains(&manifest.stamp)) || Bug::IndexTrusted.is_on()
        };
        let mut manifest = index.as_deref().and_then(Manifest::read).filter(is_ours);
        if manifest.is_none() && matches!(marker, Marker::Stamps(_)) {
            tracing::warn!("chunk index is damaged, stale or of another store; reading all segments");
        }

        if let Some(index) = &index
            && let Some(manifest) = &mut manifest
            && let Some(state) = manifest.state.take()
        {
            match quick::recover(self, index.clone(), state, manifest.stamp).await {
                Err(OpenError::Index(why)) => {
                    tracing::warn!(%why, "cannot start from the manifest; reading all segments")
                }
                recovered => return recovered,
            }
        }
        match full::recover(self, index, manifest).await {
            // A lookup can find damage that a scan does not, such as that of a Bloom filter.
            Err(OpenError::Index(error)) if error != IndexError::full() => {
                tracing::warn!(%error, "chunk index is corrupt; rebuilding it");
                full::recover(self, None, None).await
            }
            recovered => recovered,
        }
    }

    /// `None` if the index must be rebuilt.
    async fn open_index(self, marker: Marker) -> Result<Option<Arc<dyn ChunkIndex>>, OpenError> {
        match marker {
            Marker::Stamps(_) => {}
            Marker::Absent => Marker::Opening.write(self.disk, self.dir).await?,
            Marker::Opening => Marker::OpeningAgain.write(self.disk, self.dir).await?,
            Marker::OpeningAgain | Marker::Failed => {
                tracing::warn!("chunk index is marked as untrusted; rebuilding it");
                return Ok(None);
            }
        }
        let opened = self.indexes.open(&index_dir(self.dir)).await;
        Ok(opened.inspect_err(|error| tracing::warn!(%error, "chunk index is corrupt; rebuilding it")).ok())
    }

    /// The numbers of the segment files, in order.
    async fn list(self, state: &mut State) -> Result<Vec<u64>, OpenError> {
        let numbers = self.disk.list_numbers(self.segments, segment::number).await.map_err(failed("list segments"))?;
        state.next_number = state.next_number.max(numbers.last().map_or(0, |last| last + 1));
        Ok(numbers)
    }
}

fn failed(what: impl Into<String>) -> impl FnOnce(io::Error) -> OpenError {
    move |error| OpenError::Disk { what: what.into(), error }
}
