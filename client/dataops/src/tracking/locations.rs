//! From the URI or path of an input to what it names in the cluster, for the sake of its policies.

use futures::future::BoxFuture;
use weft_client::Flags;

use super::dataset_source::{PERHAPS_LOCAL, unchained};
use super::datasets::candidates;
use super::suffixes::Match;
use super::{Dataset, ModelId, Roots, RunId, Tracking};
use crate::error::{Error, Result, visible};
use crate::governance::inputs::Origins;
use crate::iceberg::paths::{Meaning, NamePath};
use crate::path::{components, join};
use crate::release::{Ledger, Ref, Source};

const ARTIFACTS_ROUTE: &str = "/api/2.0/mlflow-artifacts/artifacts/";
/// The rest of such a URL is a path in the cluster.
const CONSOLE_ROUTES: [&str; 4] = ["raw/", "files/", "releases/", "catalog/"];

/// A path in the cluster that a location may stand for.
pub(crate) struct Candidate {
    pub(crate) path: String,
    /// It assumes a mount point or a gateway's host, so it counts only if it exists.
    pub(crate) is_guess: bool,
}

/// How far a path leads.
pub(super) enum Reached {
    /// To this object, or to a pattern that selects entries below it.
    Whole(String),
    /// To this directory. The rest is missing, or closed to this user.
    Part(String),
}

impl Tracking {
    pub(super) async fn add_dataset(&self, origins: &mut Origins, dataset: &Dataset) -> Result<()> {
        if let Some(id) = &dataset.release {
            origins.add_tree(&self.fs, &join(&id.path, id.version), &id.to_string()).await?;
        }

        if dataset.is_opaque() {
            origins.add_unsearched(&self.fs, &dataset.uri()).await?;
        }

        let by_name = dataset.name.starts_with('/').then(|| dataset.name.clone());
        for location in dataset.locations().into_iter().chain(by_name) {
            // Under any other spelling, the release may be a namesake.
            let rest = dataset.release.as_ref().and_then(|id| location.strip_prefix(id.path.as_str()));
            let is_release = rest.is_some_and(|rest| rest.starts_with('@'));
            if !is_release {
                self.add_location(origins, &location).await?;
            }
        }
        Ok(())
    }

    /// Adds nothing for a location outside the cluster.
    pub(crate) fn add_location<'a>(&'a self, origins: &'a mut Origins, location: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let given = location;
            let location = unchained(location);
            let artifact = url_path(location).and_then(|path| path.split_once(ARTIFACTS_ROUTE));
            let location =
                artifact.map_or_else(|| location.to_string(), |(_, rest)| format!("mlflow-artifacts:/{rest}"));
            if !self.fs.client().is_authenticated() {
                return Ok(());
            }

            let resolved = self.add_resolved(origins, &location).await?;
            if resolved.is_some() {
                origins.locations.insert(given.into());
            } else if let Some(path) = Box::pin(self.removed_path(&location)).await? {
                origins.add_removed(&self.fs, &path).await?;
            }
            Box::pin(self.add_by_suffix(origins, &location, resolved)).await
        })
    }

    /// Adds what a location names under these roots.
    pub(crate) fn add_resolved<'a>(
        &'a self,
        origins: &'a mut Origins,
        location: &'a str,
    ) -> BoxFuture<'a, Result<Option<Match>>> {
        Box::pin(async move {
            if !self.fs.client().is_authenticated() {
                return Ok(None);
            }
            let uri = self.stored_uri(location).await?;
            if let Some(("runs" | "models" | "mlflow-artifacts", rest)) = uri.split_once(':') {
                return self.add_artifact(origins, &uri, rest).await;
            }

            for Candidate { path, is_guess } in possible_paths(location, &self.roots) {
                let length = components(&path).count();
                let table = Box::pin(self.add_named_table(origins, &path)).await?;
                match self.reach(&path).await? {
                    Reached::Whole(path) if !path.is_empty() => {
                        origins.add_tree(&self.fs, &path, &path).await?;
                        return Ok(Some(Match { path, length }));
                    }
                    Reached::Part(dir) if !is_guess && !dir.is_empty() => {
                        origins.add_path(&self.fs, &dir, &dir).await?
                    }
                    _ => {}
                }
                if let Some(path) = table {
                    return Ok(Some(Match { path, length }));
                }
            }
            Ok(None)
        })
    }

    /// Adds the Iceberg table that a path names, if it is in another directory. A location may mean either.
    async fn add_named_table(&self, origins: &mut Origins, path: &str) -> Result<Option<String>> {
        let Some(name) = NamePath::of(&self.fs, &Source::Cluster(path.into())).await? else { return Ok(None) };
        match name.meaning(&self.fs).await {
            Ok(Meaning::Elsewhere(Source::Cluster(dir))) => {
                origins.add_tree(&self.fs, &dir, &dir).await.map(|()| Some(dir))
            }
            Ok(_) => Ok(None),
            Err(error) if error.is_transient() => Err(error),
            Err(_) => origins.add_unsearched(&self.fs, path).await.map(|()| None),
        }
    }

    async fn add_artifact(&self, origins: &mut Origins, uri: &str, rest: &str) -> Result<Option<Match>> {
        // An id also leads to a run or model that is deleted, or has its files elsewhere.
        let first = components(rest).next().unwrap_or_default();
        let mut paths = Vec::new();
        paths.extend(first.parse::<RunId>().ok().map(|id| self.run_path(id)));
        paths.extend(first.parse::<ModelId>().ok().map(|id| self.logged_model_path(id)));
        if let Some((owner, _)) = visible(Box::pin(self.find_source(uri)).await)? {
            paths.extend(self.path_below(&owner, "").ok());
        }

        let mut found = None;
        for path in paths {
            if visible(origins.add_tree(&self.fs, &path, uri).await)?.is_some() {
                found = Some(Match { path, length: components(rest).count() });
            }
        }
        Ok(found)
    }

    /// Follows a path, in which `PATH@REF` and the `PATH` of releases stand for a version.
    pub(super) async fn reach(&self, path: &str) -> Result<Reached> {
        let parts: Vec<&str> = components(path).collect();
        let mut dir = String::new();
        for (nth, part) in parts.iter().enumerate() {
            let next = join(&dir, part);
            let found = visible(self.fs.metadata(&next).await.map_err(Error::from))?;
            let (ledger, at) = match (found, part.split_once('@')) {
                (Some(attr), _) if attr.flags().has(Flags::LEDGER) && nth + 1 == parts.len() => (next, "latest"),
                (Some(_), _) => {
                    dir = next;
                    continue;
                }
                (None, Some((name, at))) => (join(&dir, name), at),
                (None, None) if part.contains(['*', '?', '[', '{']) => return Ok(Reached::Whole(dir)),
                (None, None) => return Ok(Reached::Part(dir)),
            };

            let resolve = async {
                let at = at.parse::<Ref>()?;
                Ledger::open(&self.fs, &ledger).await?.resolve_revision(&at).await
            };
            if let Some(version) = visible(resolve.await)? {
                return Ok(Reached::Whole(join(&ledger, version)));
            }
            let exists = visible(self.fs.metadata(&ledger).await.map_err(Error::from))?.is_some();
            return Ok(Reached::Part(if exists { ledger } else { dir }));
        }
        Ok(Reached::Whole(dir))
    }
}

/// Most likely first.
pub(crate) fn possible_paths(location: &str, roots: &Roots) -> Vec<Candidate> {
    let mut paths = paths_of(location, roots);
    let decoded = urlencoding::decode(location).unwrap_or(location.into());
    if decoded != location {
        paths.extend(paths_of(&decoded, roots));
    }

    let is_url = url_path(location).is_some();
    paths.into_iter().enumerate().map(|(nth, path)| Candidate { path, is_guess: is_url || nth > 0 }).collect()
}

pub(super) fn paths_of(location: &str, roots: &Roots) -> Vec<String> {
    if let Some(path) = url_path(location) {
        let mut paths = hub_uri(location).map_or_else(Vec::new, |uri| candidates(&uri, roots));
        paths.extend(bucket_paths(location, path).into_iter().map(|path| join(&roots.buckets, path)));
        paths.extend(CONSOLE_ROUTES.iter().filter_map(|route| below_route(path, route)).map(|path| join("/", path)));
        return paths;
    }
    if location.starts_with(PERHAPS_LOCAL) {
        return Vec::new();
    }

    match location.split_once(":/") {
        Some(("s3" | "s3a" | "s3n", key)) => candidates(&join(&roots.buckets, key.trim_start_matches('/')), roots),
        Some(("models", version)) if version.contains(['/', '@']) => vec![join(&roots.models, version)],
        Some(("mlflow-artifacts", rest)) => {
            Vec::from_iter(rest.strip_prefix("models/").map(|rest| join(&roots.models, rest)))
        }
        Some(("runs" | "models", _)) => Vec::new(),
        _ => candidates(location, roots),
    }
}

/// The `hf:` URI for a URL of the Hub's API.
pub(super) fn hub_uri(url: &str) -> Option<String> {
    below_route(url_path(url)?, "hub/").map(|rest| format!("hf://{}", rest.replacen("/resolve/", "@", 1)))
}

/// A proxy may put a prefix before the route.
fn below_route<'a>(path: &'a str, route: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(route).or_else(|| Some(path.split_once(&format!("/{route}"))?.1));
    rest.filter(|rest| !rest.is_empty())
}

/// `BUCKET/KEY` for a path-style URL, and then for a virtual-hosted one, whose bucket may have dots.
fn bucket_paths(url: &str, path: &str) -> Vec<String> {
    if path.is_empty() {
        return Vec::new();
    }

    let host = url.split('/').nth(2).and_then(|authority| authority.rsplit('@').next()).unwrap_or_default();
    let hosted = host.match_indices('.').map(|(end, _)| join(&host[..end], path));
    std::iter::once(path.to_string()).chain(hosted).collect()
}

/// The path of an HTTP URL, without the first slash.
pub(super) fn url_path(location: &str) -> Option<&str> {
    let rest = location.strip_prefix("https://").or_else(|| location.strip_prefix("http://"))?;
    Some(rest.split(['?', '#']).next()?.split_once('/')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_urls_of_a_gateway_lead_to_paths() {
        let roots = Roots { buckets: "/lake".into(), ..Roots::default() };
        for (location, path, is_guess) in [
            ("s3://risk/a.csv", "/lake/risk/a.csv", false),
            ("https://gateway:9000/risk/a.csv?signature=1", "/lake/risk/a.csv", true),
            ("https://gateway/hub/datasets/team/d/resolve/main/a.csv", "/datasets/team/d@latest", true),
            ("models:/knn/2", "/models/knn/2", false),
        ] {
            let first = possible_paths(location, &roots).remove(0);
            assert_eq!((first.path.as_str(), first.is_guess), (path, is_guess));
        }
    }
}
