//! Tells an input that is gone from one outside the cluster. The policies that it had inherited have gone with it.

use weft_client::{Flags, Found};

use super::locations::{Candidate, Reached, hub_uri, possible_paths};
use super::suffixes::{Matching, is_url, local_path};
use super::{Roots, Tracking};
use crate::error::{At, Error, Result, visible};
use crate::governance::inputs::Origins;
use crate::governance::name_index::NameIndex;
use crate::path::{components, join, name, split};

/// How far a suffix of an input leads.
pub(super) struct Remains<'a> {
    pub(super) dir: String,
    /// The number of names that lead to `dir`.
    pub(super) existing: usize,
    pub(super) suffix: &'a str,
}

/// From here on, a number in a path is more likely a year or a date than a version.
const FIRST_YEAR: u64 = 1900;

impl Tracking {
    /// The path of what an unresolved location has named, if that seems to have been in the cluster.
    pub(super) async fn removed_path(&self, location: &str) -> Result<Option<String>> {
        if location.starts_with('/')
            && split(location).1.contains('@')
            && visible(self.fs.metadata(join(split(location).0, "")).await.map_err(Error::from))?.is_some()
        {
            return Ok(Some(location.into()));
        }

        for Candidate { path, is_guess } in possible_paths(location, &self.roots) {
            // The other paths of an S3 URI lack its bucket.
            if is_guess && is_s3(location) {
                continue;
            }
            if let Reached::Part(dir) = self.reach(&path).await?
                && let Some(attr) = visible(self.fs.metadata(join(&dir, "")).await.map_err(Error::from))?
                && (attr.flags().has(Flags::LEDGER) || was_here(location, &path, &dir, &self.roots))
            {
                return Ok(Some(path));
            }
        }

        if is_s3(location) {
            let bucket = components(location).nth(1).unwrap_or_default();
            return Ok(self.is_deleted_volume(bucket).await?.then(|| location.into()));
        }
        Ok(None)
    }

    /// For a bucket that leads nowhere. A deletion removes the junction that has the volume's name, and leaves any other.
    async fn is_deleted_volume(&self, bucket: &str) -> Result<bool> {
        let Ok(name) = name(bucket) else { return Ok(false) };
        let entry = async {
            let dir = self.fs.locate(&self.roots.buckets).await?;
            dir.volume.lookup(self.fs.cred(), dir.found.ino, name).await.at(bucket)
        };
        if matches!(visible(entry.await)?, Some(Found::Junction(_))) {
            return Ok(true);
        }

        let volumes = self.fs.client().volumes().await?;
        Ok(volumes.iter().any(|volume| volume.name == bucket && volume.is_retained()))
    }

    /// Accounts for an input of which only the first names exist, in some directories.
    pub(super) async fn add_remains(
        &self,
        origins: &mut Origins,
        index: &NameIndex,
        matching: &Matching<'_>,
        remains: Vec<Remains<'_>>,
    ) -> Result<()> {
        let Matching { location, input, best, .. } = *matching;
        if origins.ignores_removed || local_path(location).is_none() && !is_url(location) {
            return Ok(());
        }

        for Remains { dir, existing, suffix } in remains {
            if existing < best.max(1) {
                continue;
            }
            let missing: Vec<&str> = components(suffix).skip(existing).collect();
            if best == 0 && is_in_bucket(location, existing) || begins_with_version(&missing) {
                return origins.add_removed(&self.fs, input).await;
            }

            // No file leaves a version.
            let attr = visible(self.fs.metadata(&dir).await.map_err(Error::from))?;
            if attr.is_none_or(|attr| attr.flags().has(Flags::SEALED)) {
                continue;
            }

            let mut own = Origins::default();
            visible(own.add_path(&self.fs, &dir, &dir).await)?;
            let policies: Vec<String> = own.policies.inherited().into_iter().map(|each| each.policy).collect();
            if policies.iter().all(|policy| index.policies.contains(policy)) && !origins.passes_on_all(&policies) {
                origins.add_path(&self.fs, &dir, &dir).await?;
                origins.add_doubt(format!("the input {input} may have been in {dir}, and passes on its policies"));
            }
        }
        Ok(())
    }
}

/// Decides for one of a location's possible paths, which leads only to `dir`.
fn was_here(location: &str, path: &str, dir: &str, roots: &Roots) -> bool {
    let depth_in = |root: &String| {
        let is_below = join(dir, "").starts_with(&join(root, ""));
        is_below.then(|| components(dir).count() - components(root).count())
    };
    let among_releases = depth_in(&roots.datasets).or(depth_in(&roots.models));
    let missing: Vec<&str> = components(path).skip(components(dir).count()).collect();
    // The owner of a repository may be gone too.
    let has_version = begins_with_version(&missing)
        || among_releases.is_some() && begins_with_version(missing.get(1..).unwrap_or_default());

    let scheme = if hub_uri(location).is_some() { "hf" } else { location.split_once(':').unwrap_or_default().0 };
    match scheme {
        "weft" => true,
        "models" | "mlflow-artifacts" => among_releases.is_some(),
        // Its owner is here, or it has none.
        "hf" => among_releases.is_some() && (missing.len() == 1 || path.rsplit('@').next().is_some_and(is_version)),
        _ if has_version && (!dir.is_empty() || among_releases.is_some()) => true,
        _ => depth_in(&roots.buckets).is_some_and(|depth| is_in_bucket(location, depth)),
    }
}

/// Whether these names begin with that of a release, and a version or an alias.
fn begins_with_version(names: &[&str]) -> bool {
    let is_reference = |name: &&str| name.starts_with('@') || is_version(name);
    names.first().is_some_and(|name| name.contains('@')) || names.get(1).is_some_and(is_reference)
}

fn is_version(name: &str) -> bool {
    !name.starts_with('0') && name.parse::<u64>().is_ok_and(|number| number < FIRST_YEAR)
}

/// Whether a URL leads into a bucket of the cluster, if so many of its first names exist there. Many web sites have a
/// path that begins with `datasets` or `models`.
fn is_in_bucket(location: &str, existing: usize) -> bool {
    is_url(location) && existing >= if is_s3(location) { 1 } else { 2 }
}

fn is_s3(location: &str) -> bool {
    is_url(location) && location.starts_with("s3")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_input_was_here_if_its_bucket_or_owner_is() {
        for (location, dir, expected) in [
            ("s3://risk/gone/a.csv", "/risk", true),
            ("s3://other/a.csv", "", false),
            ("weft:///gone/a.csv", "", true),
            ("hf://datasets/team/d@main", "/datasets/team", true),
            ("hf://datasets/_/d@main", "/datasets", true),
            ("hf://datasets/other/d@main", "/datasets", false),
            ("https://gateway/hub/team/m/resolve/main/f", "/models/team", true),
            ("https://example.org/datasets/other/a.csv", "/datasets", false),
            ("https://gateway/datasets/d/3/a.csv", "/datasets", true),
            ("/datasets/d/@best/a.csv", "/datasets", true),
            ("/lake/d/2/a.csv", "/lake", true),
            ("/datasets/census/2023/a.csv", "/datasets", false),
            ("/home/2/a.csv", "", false),
            ("/datasets/a.csv", "/datasets", false),
        ] {
            let roots = Roots::default();
            let path = possible_paths(location, &roots).remove(0).path;
            assert_eq!(was_here(location, &path, dir, &roots), expected, "{location}");
        }
    }
}
