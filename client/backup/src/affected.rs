//! Names the files of a backup that have lost data.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use weft_core::ids::{ChunkId, SpaceId};
use weft_core::namespace::search::{FoundFile, Search};

use crate::error::{Result, damage};
use crate::format::Manifest;
use crate::get::image::Image;
use crate::repository::Repository;
use crate::transfer::{Transfer, compute};

const STEP_RECORDS: usize = 1 << 16;

/// What a backup lacks.
#[derive(Clone, Default)]
pub(crate) struct Losses {
    pub(crate) chunks: BTreeMap<SpaceId, BTreeSet<ChunkId>>,
    /// Those that have lost records.
    pub(crate) spaces: BTreeSet<SpaceId>,
}

impl Losses {
    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.spaces.is_empty()
    }

    pub(crate) fn add(&mut self, space: SpaceId, chunk: ChunkId) {
        self.chunks.entry(space).or_default().insert(chunk);
    }

    pub(crate) fn has(&self, space: SpaceId, chunk: ChunkId) -> bool {
        self.chunks.get(&space).is_some_and(|chunks| chunks.contains(&chunk))
    }
}

impl Repository {
    /// Gives `transfer` the path of each file and snapshot with a lost chunk, and of each volume with lost records.
    pub(crate) async fn name_losses(
        &self,
        id: &str,
        manifest: &Manifest,
        losses: &Losses,
        transfer: &Transfer,
    ) -> Result<()> {
        if losses.is_empty() {
            return Ok(());
        }

        let image = Image::new(self.clone(), id, manifest.clone())?;
        let losses = losses.clone();
        transfer.add_damaged(compute(move || paths(&image, losses)).await?);
        Ok(())
    }
}

fn paths(image: &Image, Losses { chunks, mut spaces }: Losses) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for (space, chunks) in chunks {
        if spaces.contains(&space) {
            continue;
        }
        let Ok(Some(files)) = damage(search(image, space, &Vec::from_iter(chunks)))? else {
            spaces.insert(space);
            continue;
        };

        let mut roots = BTreeMap::new();
        for file in files {
            let root: &PathBuf = roots.entry(file.volume).or_insert_with(|| image.path_of(file.volume));
            if file.paths.is_empty() {
                paths.push(root.join(format!("<unlinked file {}>", file.ino)));
            }
            paths.extend(file.paths.iter().map(|path| root.join(OsStr::from_bytes(&path[1..]))));
        }
    }

    let is_lost = |space: SpaceId| spaces.contains(&space) || spaces.contains(&SpaceId(0));
    paths.extend(image.volumes().iter().filter(|volume| is_lost(volume.space)).map(|volume| image.path_of(volume.id)));
    Ok(paths)
}

/// `None` if one chunk is in too many files to list.
fn search(image: &Image, space: SpaceId, chunks: &[ChunkId]) -> Result<Option<Vec<FoundFile>>> {
    let mut files = Vec::new();
    let mut batches = vec![chunks];
    while let Some(batch) = batches.pop() {
        let (found, is_truncated) = image.ask(space, |view| {
            let mut search = Search::new(view, space, batch.iter().copied().collect())?;
            while search.step(view, STEP_RECORDS)? {}
            Ok(search.into_found())
        })?;

        match is_truncated {
            false => files.extend(found),
            true if batch.len() == 1 => return Ok(None),
            true => batches.extend(batch.chunks(batch.len().div_ceil(2))),
        }
    }
    Ok(Some(files))
}
