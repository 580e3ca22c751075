//! The volumes that are attached below a policy.

use std::collections::BTreeSet;

use weft_client::fs::Fs;
use weft_client::{Ino, Volume};

use super::inheritance::governing;
use super::junctions;
use crate::error::{Error, Result};
use crate::path;

/// Attaches a policy to the root of each volume below it, nested ones too. Returns their paths, sorted, including those
/// that had it already. The caller must govern the policy, and need not pass it.
pub async fn cover(fs: &Fs, policy: &str, dry_run: bool) -> Result<Vec<String>> {
    let mut asked = BTreeSet::new();
    let mut covered = BTreeSet::new();
    for volume in fs.client().volumes().await? {
        if volume.is_live() && asked.insert(volume.group) {
            let opened = fs.client().volume_by_id(volume.id).await?;
            covered.extend(opened.cover_in_group(policy, dry_run).await?);
        }
    }

    let mut paths: Vec<String> = Box::pin(junctions::prefixes(fs, covered)).await?.into_values().collect();
    paths.sort();
    Ok(paths)
}

/// A warning, if the volume at the junction `at` lacks a policy of the directory above.
pub async fn warning(fs: &Fs, at: &str) -> Result<Option<String>> {
    let at = path::normalize(at)?;
    let (parent, _) = path::split(&at);
    let above = governing(fs, if parent.is_empty() { "/" } else { parent }).await?.attached;
    if above.is_empty() {
        return Ok(None);
    }

    let own = governing(fs, &at).await?.attached;
    Ok(above.iter().find(|policy| !own.contains(policy)).map(|policy| not_covered(&at, policy)))
}

/// Refuses to swap two volumes unless their roots have the same strict policies. What is written to a governed path
/// would otherwise be open until a leader's search finds the new volume there.
pub(crate) async fn check_swap(fs: &Fs, one: &Volume, other: &Volume) -> Result<()> {
    let may_differ = fs.client().is_authenticated() && one.info().space == other.info().space;
    if !may_differ || fs.client().strict_policies().await?.is_empty() {
        return Ok(());
    }

    let first = strict_at_root(fs, one).await?;
    let second = strict_at_root(fs, other).await?;
    let Some(policy) = first.symmetric_difference(&second).next() else { return Ok(()) };

    let (governed, open) = if first.contains(policy) { (one, other) } else { (other, one) };
    Err(Error::Conflict(format!(
        "volume {} is under the strict policy {policy}, and {} would take its place: attach the policy to that first",
        governed.info().name,
        open.info().name
    )))
}

async fn strict_at_root(fs: &Fs, volume: &Volume) -> Result<BTreeSet<String>> {
    let found = volume.governing(fs.cred(), &[Ino::ROOT]).await?;
    Ok(found.into_iter().flatten().flat_map(|governing| governing.strict).collect())
}

pub(super) fn not_covered(at: &str, policy: &str) -> String {
    format!("{at} is another volume: attach the policy there too, or run `weft policy set {policy} --strict`")
}
