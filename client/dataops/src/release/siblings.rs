//! Lists the other releases that have a file of a version, and the restored copies of it and of its runs.
//!
//! A release need not have recorded its source, so the search goes by content. The leaders report fingerprints of
//! each release's files, and only the manifests of the matches are read.

use std::collections::BTreeSet;
use std::path::Path;

use serde::Deserialize;
use weft_client::erasures::VersionTrace;
use weft_client::site;
use weft_client::strict::Product;
use weft_core::access::guard::is_boilerplate;
use weft_core::governance::hints::Birth;

use super::{Content, ErasePlan, Holder, HolderKind, Ledger, Manifest};
use crate::error::Result;
use crate::locate::{Outage, Route, find_paths};
use crate::path::{split, without_snapshot};

/// The erased version.
struct Erased {
    tree: Option<Birth>,
    /// The size of each file, and the first 64 bits of its hash.
    files: BTreeSet<(u64, u64)>,
    /// The first 48 bits.
    fingerprints: BTreeSet<u64>,
    /// The directories of the runs and logged models that made it.
    makers: BTreeSet<String>,
}

/// The part of [`Product::inputs`] that describes a release's files.
#[derive(Deserialize)]
struct Summary {
    digest: Option<String>,
    /// The birth of the product that it was restored from.
    copy_of: Option<String>,
    /// `None` if it has too many files.
    fingerprints: Option<BTreeSet<u64>>,
}

impl Ledger {
    /// No failure here may prevent the erasure.
    pub(super) async fn list_siblings(&self, trace: &VersionTrace, makers: &BTreeSet<String>, plan: &mut ErasePlan) {
        let files: BTreeSet<(u64, u64)> = trace.files.iter().flatten().copied().collect();
        let fingerprints = files.iter().map(|(_, hash)| *hash >> 16).collect();
        let erased = Erased { tree: trace.tree, files, fingerprints, makers: makers.clone() };

        let volumes = self.fs.client().volumes().await;
        let mut volumes = match volumes {
            Ok(volumes) => volumes,
            Err(error) => {
                plan.warnings.push(format!("other releases with its files are not listed: {error}"));
                return;
            }
        };
        volumes.retain(|volume| volume.is_live() || volume.is_retained());

        for volume in &volumes {
            if let Err(error) = Box::pin(self.list_siblings_in(volume, &erased, plan)).await {
                plan.warnings
                    .push(format!("releases with its files in volume {} are not listed: {error}", volume.name));
            }
        }
    }

    async fn list_siblings_in(&self, volume: &site::Volume, erased: &Erased, plan: &mut ErasePlan) -> Result<()> {
        let mut candidates = self.fs.client().products(self.fs.cred(), volume).await?;
        let makers = candidates.iter().filter(|product| erased.is_maker(product)).map(|product| product.dir);
        let originals: BTreeSet<String> = makers.chain(erased.tree).map(|birth| birth.to_string()).collect();
        let is_copy = |product: &Product| erased.is_restored_as(product, &originals);
        candidates.retain(|product| erased.may_share_with(product) || is_copy(product));
        if candidates.is_empty() {
            return Ok(());
        }

        let live = if volume.is_live() { BTreeSet::from([volume.id]) } else { BTreeSet::new() };
        let tops = find_paths(&self.fs, &live, None, Outage::Tolerated).await?;

        let mut unnamed = 0_usize;
        for product in candidates {
            let dir = match tops.get(&volume.id) {
                Some(top) => top.shown(&Route::parse(&product.path)),
                None => format!("{}:{}", volume.name, product.path),
            };
            if is_copy(&product) {
                plan.leave(format!("the restored copy {dir} stays until it is deleted, with its snapshots"));
                continue;
            }

            let (path, version) = split(&dir);
            unnamed += usize::from(version.starts_with('#'));

            let name = format!("{path}@{version}");
            if version.parse::<u64>().is_err() || plan.holders.iter().any(|known| known.name == name) {
                continue;
            }
            match Box::pin(Manifest::read(&self.fs, &dir)).await {
                Ok(other) if erased.shares_with(&other) => {
                    plan.holders.push(Holder { kind: HolderKind::Version, name })
                }
                Ok(_) => {}
                Err(error) => plan.warnings.push(format!("{name} may have the same files: {error}")),
            }
        }

        if unnamed > 0 {
            plan.warnings
                .push(format!("{unnamed} results in volume {} could not be searched for its files", volume.name));
        }
        Ok(())
    }
}

impl Erased {
    /// Whether it has the id of one of the makers.
    fn is_maker(&self, product: &Product) -> bool {
        self.makers.iter().any(|maker| split(maker).1 == split(&product.path).1)
    }

    /// A copy has a mark, or its original's id in another place. Those inside a maker are erased with the version.
    fn is_restored_as(&self, product: &Product, originals: &BTreeSet<String>) -> bool {
        let original = serde_json::from_str::<Summary>(&product.inputs).ok().and_then(|summary| summary.copy_of);
        if !self.is_maker(product) && original.is_none_or(|birth| !originals.contains(&birth)) {
            return false;
        }

        // A product's path begins at the root of its volume.
        let is_maker_at = |dir: &Path| self.makers.iter().any(|maker| Path::new(maker).ends_with(dir));
        let below = Path::new(without_snapshot(&product.path).trim_start_matches('/'));
        !below.ancestors().any(|dir| dir.file_name().is_some() && is_maker_at(dir))
    }

    fn may_share_with(&self, product: &Product) -> bool {
        if product.governing.is_erased || Some(product.dir) == self.tree {
            return false;
        }

        // The leader could not read its document.
        let Ok(summary) = serde_json::from_str::<Summary>(&product.inputs) else { return true };
        summary.digest.is_some() && summary.fingerprints.is_none_or(|theirs| !theirs.is_disjoint(&self.fingerprints))
    }

    fn shares_with(&self, other: &Manifest) -> bool {
        other.files.iter().any(|entry| {
            let Content::File { size, sha256, .. } = &entry.content else { return false };
            let Some(Ok(hash)) = sha256.get(..16).map(|digits| u64::from_str_radix(digits, 16)) else { return false };
            *size > 0 && self.files.contains(&(*size, hash)) && !is_boilerplate(split(&entry.path).1)
        })
    }
}
