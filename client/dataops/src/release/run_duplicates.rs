//! Lists the files elsewhere in a version's run that may be its own under other names, such as a checkpoint.
//!
//! They are not erased, because another model of the run may need them. Only sizes are compared, so that an erasure
//! does not make its governor a reader.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use weft_client::erasures::VersionTrace;
use weft_core::namespace::inode::Kind;

use super::{Entry, ErasePlan, Holder, HolderKind, Info, Ledger, Manifest};
use crate::error::{Result, optional};
use crate::path::{components, join};
use crate::tracking::{RunId, experiment_of, source_path};

impl Ledger {
    /// A publisher chooses the run, so a failure here must not prevent an erasure.
    pub(super) async fn list_run_duplicates(
        &self,
        trace: &VersionTrace,
        manifest: Option<&Manifest>,
        plan: &mut ErasePlan,
    ) {
        let sources: Vec<String> = trace.sources.iter().filter_map(|source| source_path(source)).collect();
        if sources.is_empty() {
            return;
        }

        let unsearched = "the rest of its run was not searched for copies, such as checkpoints";
        let Some(manifest) = manifest else {
            plan.warnings.push(format!("{unsearched}: that needs a version that you can read"));
            return;
        };

        match self.run_duplicates(&sources, manifest).await {
            Ok(found) => {
                if let Some(first) = found.first() {
                    plan.leave(format!("other files in its run have the sizes of its own, and stay, such as {first}"));
                }
                plan.holders.extend(found.into_iter().map(|name| Holder { kind: HolderKind::Input, name }));
            }
            Err(error) => plan.leave(format!("{unsearched}: {error}")),
        }
    }

    async fn run_duplicates(&self, sources: &[String], manifest: &Manifest) -> Result<Vec<String>> {
        let (_, provenance) = Info::read_with_provenance(&self.fs, &join(&self.path, manifest.info.version)).await?;
        let run = provenance.registration.map(|from| from.run_id.parse::<RunId>());
        let sizes: BTreeSet<u64> = manifest.files.iter().map(Entry::size).filter(|size| *size > 0).collect();

        // The servers compare these files themselves.
        let mut compared: BTreeSet<String> = sources.iter().cloned().collect();
        let mut dirs: BTreeSet<String> = BTreeSet::new();
        for source in sources {
            compared.extend(manifest.files.iter().map(|entry| join(source, &entry.path)));

            let Some(experiment) = experiment_of(source) else { continue };
            let owner: Vec<&str> = components(&source[experiment.len()..]).take(3).collect();
            dirs.insert(join(experiment, owner.join("/")));
            if let Some(Ok(run)) = &run {
                dirs.insert(format!("{experiment}/runs/{run}/artifacts"));
            }
        }

        let mut found = Vec::new();
        while let Some(dir) = dirs.pop_first() {
            let Some(mut entries) = optional(self.fs.read_dir(&dir).await)? else { continue };
            while let Some(entry) = entries.try_next().await? {
                let path = entry.path().to_string_lossy().into_owned();
                let attr = entry.metadata().await?;
                if attr.kind == Kind::Directory {
                    dirs.insert(path);
                } else if attr.kind == Kind::File && sizes.contains(&attr.size) && !compared.contains(&path) {
                    found.push(path);
                }
            }
        }
        Ok(found)
    }
}
