//! Lists the releases of other paths that come from an erased version's run, and have one of its files.

use std::collections::BTreeSet;

use super::{Content, ErasePlan, Holder, HolderKind, Ledger, Manifest};
use crate::error::{Result, optional};
use crate::governance::consumers;
use crate::path::split;

impl Ledger {
    /// `owners` are the directories of runs and logged models. No failure here may prevent the erasure.
    pub(super) async fn list_siblings(&self, owners: &BTreeSet<String>, files: &[(u64, u64)], plan: &mut ErasePlan) {
        let mut results: BTreeSet<String> = BTreeSet::new();
        for owner in owners {
            match Box::pin(consumers::registered_paths(&self.fs, owner)).await {
                Ok(paths) => results.extend(paths),
                Err(error) => plan.warnings.push(format!("other releases from {owner} are not listed: {error}")),
            }
        }

        let files: BTreeSet<(u64, u64)> = files.iter().copied().collect();
        for dir in &results {
            let (path, version) = split(dir);
            let holder = Holder { kind: HolderKind::Version, name: format!("{path}@{version}") };
            let is_listed = plan.holders.iter().any(|known| known.name == holder.name);
            if is_listed || path == self.path || version.parse::<u64>().is_err() {
                continue;
            }

            match Box::pin(self.has_any_file(dir, &files)).await {
                Ok(true) => plan.holders.push(holder),
                Ok(false) => {}
                Err(error) => plan.warnings.push(format!("{} may have the same files: {error}", holder.name)),
            }
        }
    }

    async fn has_any_file(&self, dir: &str, files: &BTreeSet<(u64, u64)>) -> Result<bool> {
        // A missing path may have moved, whereas a missing version was removed.
        self.fs.metadata(split(dir).0).await?;
        let Some(manifest) = optional(Manifest::read(&self.fs, dir).await)? else { return Ok(false) };

        Ok(manifest.files.iter().any(|entry| {
            let Content::File { size, sha256, .. } = &entry.content else { return false };
            let prefix = sha256.get(..16).map(|digits| u64::from_str_radix(digits, 16));
            matches!(prefix, Some(Ok(hash)) if files.contains(&(*size, hash)))
        }))
    }
}
