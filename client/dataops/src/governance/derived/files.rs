//! Follows the [files that products have read](crate::governance::read_files) to where they are now.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::{Ino, Volume, VolumeId, site};
use weft_core::governance::hints::Birth;

use super::recorded::prefer;
use super::{Graph, Node, Source};
use crate::error::Result;
use crate::governance::read_files::{InoRanges, ReadFiles};

/// The recorded files that are under the policy in one live volume.
pub(super) struct GovernedFiles {
    volume: String,
    volume_id: VolumeId,
    /// With their birth times, in Unix seconds.
    files: BTreeMap<Ino, i64>,
}

impl Graph<'_> {
    /// Adds a volume with this root to `governed_files`.
    pub(super) async fn locate_files(&mut self, info: &site::Volume, volume: &Volume, root: Birth) -> Result<()> {
        let root = root.to_string();
        let records = self.nodes.iter().flat_map(Node::files).filter(|record| record.root == root);
        let ranges: InoRanges = records.flat_map(|record| record.inodes.iter()).collect();
        let mut left: Vec<(Ino, Ino)> = ranges.iter().collect();

        let moved = volume.moved_inodes(self.fs.cred(), self.policy).await?;
        self.arrivals.extend(moved.into_iter().map(|inode| (inode, info.id)));

        let arrived = self.arrivals.iter().filter(|(_, of)| *of == info.id);
        let mut files: BTreeMap<Ino, i64> = arrived.map(|(inode, _)| (inode.ino, inode.time.secs)).collect();
        while !left.is_empty() {
            let page = volume.take_parents(self.fs.cred(), &mut left).await?;
            let dirs = Vec::from_iter(page.iter().map(|(_, dir)| *dir).collect::<BTreeSet<_>>());
            let places = self.find_places(info, volume, dirs).await?;

            let governed: BTreeSet<Ino> =
                places.iter().filter(|(_, it)| it.is_governed).map(|(dir, _)| dir.ino).collect();
            let found = page.into_iter().filter(|(_, dir)| governed.contains(dir));
            files.extend(found.map(|(file, _)| (file.ino, file.time.secs)));
        }

        let found = GovernedFiles { volume: info.name.clone(), volume_id: info.id, files };
        self.governed_files.entry(root).or_default().push(found);
        Ok(())
    }

    /// Whether a directory has moved under the policy in the volume of this name, or in any if that is gone.
    pub(super) fn has_arrived(&self, dir: Birth, volume: &str) -> bool {
        let mut all = self.arrivals.range((dir, VolumeId(0))..=(dir, VolumeId(u64::MAX)));
        let own = self.governed_files.values().flatten().find(|there| there.volume == volume);
        all.any(|(_, id)| own.is_none_or(|own| own.volume_id == *id))
    }

    pub(super) fn of_read_files(&self, record: &ReadFiles) -> Option<Source> {
        let volumes: Vec<&GovernedFiles> = self.governed_files.get(&record.root)?.iter().collect();
        let has_one = |there: &GovernedFiles| {
            let is_same = there.volume_id.0 == record.volume_id;
            record.inodes.select(&there.files).any(|born| is_same || *born <= record.time)
        };
        let own = volumes.iter().copied().find(|there| there.volume_id.0 == record.volume_id);
        if !prefer(volumes, |there| there.volume == record.volume).into_iter().chain(own).any(has_one) {
            return None;
        }

        let name = if record.path.is_empty() { format!("{}:/", record.volume) } else { record.path.clone() };
        Some(if record.approximate { Source::Uncertain(name) } else { Source::Governed(name) })
    }
}

impl Node {
    pub(super) fn files(&self) -> impl Iterator<Item = &ReadFiles> {
        self.document.provenance.resolved.iter().flat_map(|resolved| &resolved.files)
    }
}
