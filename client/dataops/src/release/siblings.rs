//! Lists the other releases that have a file of a version, and the restored copies of it and of its runs.
//!
//! A release need not have recorded its source, so the search goes by content. The leaders report fingerprints of
//! each release's files, and only the manifests of the matches are read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use weft_client::erasures::{CopySearch, VersionTrace};
use weft_client::strict::Product;
use weft_client::{SpaceId, site};
use weft_core::access::guard::is_boilerplate;
use weft_core::governance::hints::Birth;

use super::run_copy::is_out_of_reach;
use super::{Content, ErasePlan, Holder, HolderKind, Ledger, Manifest};
use crate::error::Result;
use crate::locate::{Outage, Route, find_paths};
use crate::path::{join, split, without_snapshot};

/// The erased version.
struct Erased {
    tree: Option<Birth>,
    /// The size of each file, and the first 64 bits of its hash.
    files: BTreeSet<(u64, u64)>,
    /// The first 48 bits.
    fingerprints: BTreeSet<u64>,
    /// The directories of the runs and logged models that made it.
    makers: BTreeSet<String>,
    /// The space in which each of those is or was.
    spaces: Vec<SpaceId>,
}

/// The erased version and its makers, as one volume has them.
struct Originals {
    births: BTreeSet<String>,
    /// Those of the makers.
    places: BTreeSet<PathBuf>,
    /// The births of all products, if a maker of this space is not among them.
    others: Option<BTreeSet<String>>,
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
        let mut erased = Erased { tree: trace.tree, files, fingerprints, makers: makers.clone(), spaces: Vec::new() };
        for maker in makers {
            // The search for the files in it has reported any failure.
            erased.spaces.extend(Box::pin(self.approach(maker, maker)).await.map(|(volume, ..)| volume.info().space));
        }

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
        let originals = Originals::among(&candidates, volume.space, erased);
        let is_copy = |product: &Product| originals.has_copy(erased, product);
        candidates
            .retain(|product| erased.may_share_with(product) || is_copy(product) || originals.may_have_copy(product));
        if candidates.is_empty() {
            return Ok(());
        }

        let live = if volume.is_live() { BTreeSet::from([volume.id]) } else { BTreeSet::new() };
        let tops = find_paths(&self.fs, &live, None, Outage::Tolerated).await?;

        let mut unnamed = 0_usize;
        for product in candidates {
            let shown = |path: &str| match tops.get(&volume.id) {
                Some(top) => top.shown(&Route::parse(path)),
                None => format!("{}:{path}", volume.name),
            };
            let dir = shown(&product.path);
            if is_copy(&product) {
                plan.leave(format!("the restored copy {dir} stays until it is deleted, with its snapshots"));
                continue;
            }
            if originals.may_have_copy(&product)
                && Box::pin(self.may_hold(&shown(without_snapshot(&product.path)), erased)).await?
            {
                plan.leave(format!("the restored copy {dir} may be of its removed run: delete it, with its snapshots"));
                continue;
            }
            if !erased.may_share_with(&product) {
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

    /// Whether a copy may have one of the erased files. The leader searches only artifacts, so any other is in doubt.
    async fn may_hold(&self, dir: &str, erased: &Erased) -> Result<bool> {
        if !dir.starts_with('/') {
            return Ok(true);
        }

        let mut search = CopySearch::default();
        search.files = erased.files.iter().copied().collect();
        match self.erase_copies(split(dir).0, &join(dir, "artifacts"), &mut search, None).await {
            Ok((_, found)) => Ok(!found.holders.is_empty() || !found.rewritten.is_empty() || !found.has_other_files),
            Err(error) if is_out_of_reach(&error) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

impl Originals {
    fn among(products: &[Product], space: SpaceId, erased: &Erased) -> Originals {
        let makers: Vec<&Product> = products.iter().filter(|product| erased.is_maker(product)).collect();
        let births = makers.iter().map(|product| product.dir).chain(erased.tree).map(|birth| birth.to_string());

        // A product's path begins at the root of its volume, and that of a copy may be a shorter suffix.
        let mut places = BTreeSet::new();
        for maker in &erased.makers {
            let suffixes =
                makers.iter().map(|product| place(product)).filter(|place| Path::new(maker).ends_with(place));
            places.extend(suffixes.max_by_key(|place| place.as_os_str().len()).map(Path::to_path_buf));
        }

        let has_lost_maker = places.len() < erased.spaces.iter().filter(|its| **its == space).count();
        let others = has_lost_maker.then(|| products.iter().map(|product| product.dir.to_string()).collect());
        Originals { births: births.collect(), places, others }
    }

    /// A copy has a mark, or its original's id in another place. Those inside a maker are erased with the version.
    fn has_copy(&self, erased: &Erased, product: &Product) -> bool {
        let is_marked = original_of(product).is_some_and(|birth| self.births.contains(&birth));
        (is_marked || erased.is_maker(product)) && !self.is_inside(product)
    }

    /// Whether a product is a copy of something that is gone, as a maker may be.
    fn may_have_copy(&self, product: &Product) -> bool {
        let Some(others) = &self.others else { return false };
        original_of(product).is_some_and(|birth| !others.contains(&birth)) && !self.is_inside(product)
    }

    fn is_inside(&self, product: &Product) -> bool {
        place(product).ancestors().any(|dir| self.places.contains(dir))
    }
}

/// Its live path, relative to the root of its volume.
fn place(product: &Product) -> &Path {
    Path::new(without_snapshot(&product.path).trim_start_matches('/'))
}

fn original_of(product: &Product) -> Option<String> {
    serde_json::from_str::<Summary>(&product.inputs).ok()?.copy_of
}

impl Erased {
    /// Whether it has the id of one of the makers.
    fn is_maker(&self, product: &Product) -> bool {
        self.makers.iter().any(|maker| split(maker).1 == split(&product.path).1)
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
