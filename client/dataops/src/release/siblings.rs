//! Lists the other releases that have a file of a version, and its restored copies.
//!
//! A release need not have recorded its source, so the search goes by content. The leaders report fingerprints of
//! each release's files, and only the manifests of the matches are read.

use std::collections::BTreeSet;

use serde::Deserialize;
use weft_client::erasures::VersionTrace;
use weft_client::site;
use weft_client::strict::Product;
use weft_core::access::guard::is_boilerplate;
use weft_core::governance::hints::Birth;

use super::{Content, ErasePlan, Holder, HolderKind, Ledger, Manifest};
use crate::error::Result;
use crate::locate::{Outage, Route, find_paths};
use crate::path::split;

/// The erased version.
struct Erased {
    tree: Option<Birth>,
    /// The size of each file, and the first 64 bits of its hash.
    files: BTreeSet<(u64, u64)>,
    /// The first 48 bits.
    fingerprints: BTreeSet<u64>,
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
    pub(super) async fn list_siblings(&self, trace: &VersionTrace, plan: &mut ErasePlan) {
        let files: BTreeSet<(u64, u64)> = trace.files.iter().flatten().copied().collect();
        let fingerprints = files.iter().map(|(_, hash)| *hash >> 16).collect();
        let erased = Erased { tree: trace.tree, files, fingerprints };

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
        candidates.retain(|product| erased.may_share_with(product) || erased.is_restored_as(product));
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
            if erased.is_restored_as(&product) {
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
    fn is_restored_as(&self, product: &Product) -> bool {
        let original = serde_json::from_str::<Summary>(&product.inputs).ok().and_then(|summary| summary.copy_of);
        self.tree.is_some_and(|tree| original == Some(tree.to_string()))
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
