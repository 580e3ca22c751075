//! Applies the erasures and revocations of later backups to the one that is being read.
//!
//! The later backups are those of the same cluster and of its successors. A restore forks the history, so the newest of
//! each branch counts; for a space that was purged, the newest that still has it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use tokio::runtime::Handle;
use weft_core::governance::erasures::Erasure;
use weft_core::ids::SpaceId;
use weft_core::image::Part;
use weft_core::image::amend::{self, LaterState, Withdrawn};
use weft_core::level::FeatureLevel;
use weft_core::mirror::restrictions::erased;
use weft_core::namespace::inode::ExtentBody;

use crate::error::{Error, Result, damage};
use crate::format::Manifest;
use crate::get::image::Image;
use crate::history::{History, Made};
use crate::index::Index;
use crate::repository::{Backup, Repository};
use crate::transfer::{Transfer, compute};

/// What later backups have changed in a backup that was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Amended {
    /// The ids of the backups whose erasures and revocations were applied, the newest first.
    pub by: Vec<String>,
    /// The ids of those that could not be read.
    pub skipped: Vec<String>,
    /// What they have taken away.
    pub withdrawn: Withdrawn,
    /// The feature level that the amendments need.
    pub(crate) level: FeatureLevel,
}

/// The backup to amend.
pub(crate) struct Wanted<'a> {
    pub(crate) id: &'a str,
    pub(crate) manifest: &'a Manifest,
    /// If not, only erasures are applied.
    pub(crate) has_revocations: bool,
}

impl Repository {
    pub(crate) async fn amended(
        &self,
        history: History,
        wanted: Wanted<'_>,
        index: &Arc<Index>,
        transfer: &Transfer,
    ) -> Result<(Image, Amended)> {
        let later: Vec<Made> = history.0.into_iter().rev().take_while(|made| made.id != wanted.id).collect();
        let mut job = Job {
            repository: self.clone(),
            index: index.clone(),
            backup: wanted.manifest.backup(wanted.id)?,
            image: Image::new(self.clone(), wanted.id, wanted.manifest.clone())?,
            has_revocations: wanted.has_revocations,
            done: BTreeMap::new(),
            amended: Amended::default(),
        };

        let skips_unreadable = transfer.skips_unreadable;
        compute(move || {
            for Made { id, manifest } in later {
                // The branch of an unreadable manifest is unknown, so any newer backup stands in for it.
                if manifest.as_ref().is_err_and(Error::is_damage) && !job.amended.by.is_empty() {
                    continue;
                }
                match manifest.and_then(|manifest| job.apply(&id, &manifest)) {
                    Ok(()) => {}
                    Err(_) if skips_unreadable => job.amended.skipped.push(id),
                    Err(cause) => return Err(Error::LaterUnreadable { id, cause: cause.to_string() }),
                }
            }
            Ok((job.image, job.amended))
        })
        .await
    }
}

/// It runs on a blocking thread, since records are read through a synchronous view.
struct Job {
    repository: Repository,
    index: Arc<Index>,
    backup: Backup,
    image: Image,
    has_revocations: bool,
    /// The spaces that have been applied, by the site, term and skip of each branch.
    done: BTreeMap<(u32, u64, u64), BTreeSet<SpaceId>>,
    amended: Amended,
}

impl Job {
    /// Applies all parts of a later backup that can be read, and returns the first error.
    fn apply(&mut self, id: &str, manifest: &Manifest) -> Result<()> {
        let cluster = manifest.backup(id)?.cluster;
        let site = self.backup.cluster.site;
        if cluster.site != site && !manifest.predecessors.contains(&site.0) {
            return Ok(());
        }

        // Below feature level 12, a space has no restrictions.
        let mut known: BTreeSet<SpaceId> = [Part::Cluster.space()].into();
        if cluster.level >= FeatureLevel::REFERENCES {
            known.extend(cluster.volumes.iter().map(|volume| volume.space));
        }

        let branch = (cluster.site.0, manifest.term, manifest.skip);
        let done = self.done.entry(branch).or_default();
        let mut spaces: Vec<SpaceId> = self.backup.cluster.parts().iter().map(|(_, part)| part.space()).collect();
        spaces.retain(|space| known.contains(space) && !done.contains(space));
        if spaces.is_empty() {
            return Ok(());
        }

        let with_pages = Handle::current().block_on(self.repository.manifest(id))?;
        let later = Image::new(self.repository.clone(), id, with_pages)?;
        let mut result = Ok(());
        for space in spaces {
            let applied = match space == Part::Cluster.space() {
                true => self.apply_cluster(&later, &known),
                false => self.apply_space(&later, space),
            };
            if applied.is_ok() {
                self.done.entry(branch).or_default().insert(space);
            }
            result = result.and(applied);
        }

        for space in self.image.amendments.keys() {
            let needed = if *space == Part::Cluster.space() { cluster.level } else { FeatureLevel::REFERENCES };
            self.amended.level = self.amended.level.max(needed);
        }
        result?;
        self.amended.by.push(id.into());
        Ok(())
    }

    fn apply_space(&mut self, later: &Image, space: SpaceId) -> Result<()> {
        let dirs = later.ask(space, |view| erased(view, space))?;
        self.image.amend(space, |out| amend::erase(out, space, &dirs))
    }

    /// The later backup has the restrictions of the `known` spaces.
    fn apply_cluster(&mut self, later: &Image, known: &BTreeSet<SpaceId>) -> Result<()> {
        let space = Part::Cluster.space();
        let state = later.ask(space, LaterState::read)?;
        if self.has_revocations {
            self.image.amend(space, |out| state.revoke(out, &mut self.amended.withdrawn))?;
        }

        let mut result = Ok(());
        for erasure in self.image.amend(space, |out| state.add_erasures(out))? {
            self.amended.withdrawn.versions.push(format!("{}@{}", erasure.path, erasure.version));
            result = result.and(self.erase_by_path(&erasure, known));
        }
        result
    }

    /// An erasure has no restriction if its space was purged, or if it was made below feature level 12. Its path may have
    /// belonged to another release, so the digest decides if there is one.
    fn erase_by_path(&mut self, erasure: &Erasure, known: &BTreeSet<SpaceId>) -> Result<()> {
        let path = Path::new(&erasure.path).join(erasure.version.to_string());
        let dir = match self.image.resolve(&path) {
            // It is absent, or erased already.
            Err(Error::Invalid(_)) => return Ok(()),
            dir => dir?,
        };

        let is_same = match erasure.digest.is_empty() {
            true => !known.contains(&dir.space),
            false => damage(self.has_digest(&path, &erasure.digest))?.unwrap_or(true),
        };
        if is_same {
            self.image.amend(dir.space, |out| amend::erase(out, dir.space, &[dir.birth()]))?;
        }
        Ok(())
    }

    /// A version's digest is the first in its manifest, near the start.
    fn has_digest(&self, version: &Path, digest: &str) -> Result<bool> {
        let manifest = match self.image.resolve(&version.join("weft-release.json")) {
            Err(Error::Invalid(_)) => return Ok(false),
            manifest => manifest?,
        };

        let start = match self.image.extents(&manifest, 0)?.into_iter().next().map(|extent| extent.body) {
            Some(ExtentBody::Inline(data)) => data.to_vec(),
            Some(ExtentBody::Chunk { chunk, at, .. }) => {
                let read =
                    Handle::current().block_on(self.index.read(&self.repository, &[chunk], &Transfer::default()))?;
                read.first().and_then(|(_, data)| data.get(at as usize..)).unwrap_or_default().to_vec()
            }
            Some(ExtentBody::Zero) | None => return Ok(false),
        };
        let text = String::from_utf8_lossy(&start);
        Ok(text.find("sha256:").is_some_and(|at| text[at..].starts_with(digest)))
    }
}
