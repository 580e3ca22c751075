//! The files of a version in the run or logged model that it was published from. They are erased with it.

use weft_client::erasures::{SourceCopies, VersionTrace};
use weft_client::{Refusal, Volume, VolumeId, XattrMode, XattrName};
use weft_core::access::guard::SOURCE_XATTR;

use super::erase::permitted;
use super::staging::Staged;
use super::{ErasePlan, Holder, HolderKind, Ledger, Source};
use crate::error::{At, Error, Result, optional};
use crate::path::{self, join};
use crate::tracking::{experiment_of, source_path};

impl Staged {
    /// The manifest names only the source of a registration, and by a URI.
    pub(super) async fn set_source(&self, source: &Source) -> Result<()> {
        let Source::Cluster(source) = source else { return Ok(()) };
        if experiment_of(source).is_none() {
            return Ok(());
        }

        let Ledger { fs, volume, path, .. } = &self.ledger;
        let name = XattrName::parse(SOURCE_XATTR).expect("a valid name");
        volume.set_xattr(fs.cred(), self.ino, name, source.clone().into(), XattrMode::Set).await.at(path)
    }
}

impl Ledger {
    /// Without a reason, only adds them to the plan. Returns the volumes that were searched.
    pub(super) async fn erase_run_copies(
        &self,
        trace: &VersionTrace,
        reason: Option<&str>,
        plan: &mut ErasePlan,
    ) -> Result<Vec<Volume>> {
        let mut paths: Vec<String> = trace.sources.iter().filter_map(|source| source_path(source)).collect();
        paths.dedup();
        if paths.is_empty() && trace.tree.is_some() {
            if let Some(source) = trace.sources.first() {
                plan.leave(format!("files in {source} stay: that is no run or logged model of this cluster"));
            } else if trace.files.is_none() {
                plan.leave(
                    "its manifest is missing, unreadable, malformed or too long: any files in its run stay".into(),
                );
            }
        }

        let mut volumes = Vec::new();
        let mut is_found = false;
        for path in &paths {
            let left = match self.erase_source(path, trace, reason).await {
                Ok((volume, copies)) => {
                    is_found |= !copies.holders.is_empty();
                    self.list_copies(path, volume.id(), &copies, plan).await?;
                    volumes.push(volume);
                    copies
                        .has_changed_files
                        .then(|| "they have other contents, now or in a snapshot or clone".to_string())
                }
                Err(error) if is_out_of_reach(&error) => Some(error.to_string()),
                Err(error) => return Err(error),
            };
            if let Some(why) = left {
                is_found = true;
                plan.holders.push(Holder { kind: HolderKind::Input, name: path.clone() });
                plan.leave(format!("files in {path} stay: {why}"));
            }
        }

        if !is_found && !paths.is_empty() {
            let missing = format!("its files were not found in {}", paths.join(" or "));
            if trace.is_erased {
                plan.warnings.push(format!("{missing}: an earlier erase has removed them, or they have moved"));
            } else {
                plan.leave(format!("{missing}: they may have moved"));
            }
        }
        Ok(volumes)
    }

    async fn erase_source(
        &self,
        source: &str,
        trace: &VersionTrace,
        reason: Option<&str>,
    ) -> Result<(Volume, SourceCopies)> {
        // The run may be closed to the governor, or be only in snapshots. The leader follows the rest of the path.
        let mut above = experiment_of(source).unwrap_or_default();
        while !above.is_empty() && permitted(optional(self.fs.metadata(above).await))?.flatten().is_none() {
            above = path::split(above).0;
        }

        let dir = self.fs.locate(join(above, "")).await?;
        let copies =
            dir.volume.erase_source(self.fs.cred(), dir.found.ino, &source[above.len()..], trace, reason).await;
        Ok((dir.volume, copies.at(source)?))
    }

    async fn list_copies(&self, path: &str, own: VolumeId, copies: &SourceCopies, plan: &mut ErasePlan) -> Result<()> {
        let volumes = self.fs.client().volumes().await?;
        for (id, snapshot) in &copies.holders {
            let name = volumes.iter().find(|each| each.id == *id).map_or_else(|| id.to_string(), |it| it.name.clone());
            let holder = match snapshot {
                Some(snapshot) => Holder { kind: HolderKind::Snapshot, name: format!("{name}@{snapshot}") },
                None if *id != own => Holder { kind: HolderKind::Clone, name },
                None => {
                    plan.artifacts.push(path.into());
                    continue;
                }
            };
            if plan.holders.iter().all(|known| known.name != holder.name) {
                plan.holders.push(holder);
            }
        }
        Ok(())
    }
}

/// Whether no repetition could remove the files. A publisher chooses the source, so this must not prevent an erasure.
fn is_out_of_reach(error: &Error) -> bool {
    let is_unfit = matches!(error.refusal(), Some(Refusal::Invalid { .. } | Refusal::TooLarge { .. }));
    is_unfit || error.is_bad_path() || error.is_gone() || error.is_unwritable()
}
