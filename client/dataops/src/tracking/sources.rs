//! Where the files of a registered version came from.

use super::artifacts::{self, Owner};
use super::experiment::{MODELS, RUNS};
use super::runs::ARTIFACTS;
use super::{ModelId, Roots, RunId};
use crate::path;

/// The directory of the experiment, if a path is among the artifacts of a run or logged model.
pub(crate) fn experiment_of(path: &str) -> Option<&str> {
    path.match_indices('/').find_map(|(at, _)| {
        let names: Vec<&str> = path[at + 1..].split('/').take(3).collect();
        let is_owner = match names[..] {
            [RUNS, id, ARTIFACTS] => id.parse::<RunId>().is_ok(),
            [MODELS, id, ARTIFACTS] => id.parse::<ModelId>().is_ok(),
            _ => false,
        };
        is_owner.then_some(&path[..at])
    })
}

/// The artifacts that a path names, or a URI under the default roots. `None` for anything else.
pub(crate) fn source_path(source: &str) -> Option<String> {
    let given = if source.starts_with('/') { source.to_string() } else { path_of_uri(source)? };
    path::normalize(&given).ok().filter(|path| experiment_of(path).is_some())
}

fn path_of_uri(uri: &str) -> Option<String> {
    let (scheme, path) = uri.split_once(':')?;
    let path = path.strip_prefix("//").map_or(path, |rest| rest.find('/').map_or("", |at| &rest[at..]));
    let path = artifacts::inside(path).ok()?;
    let (first, rest) = path.split_once('/').unwrap_or((path.as_str(), ""));
    let (owner, rest) = match scheme {
        "mlflow-artifacts" => artifacts::parse(&path).ok()?,
        "runs" => (Owner::Run(first.parse().ok()?), rest.to_string()),
        "models" => (Owner::LoggedModel(first.parse().ok()?), rest.to_string()),
        _ => return None,
    };

    let root = Roots::default().experiments;
    match owner {
        Owner::Run(id) => Some(format!("{root}/{}/{RUNS}/{id}/{ARTIFACTS}/{rest}", id.experiment())),
        Owner::LoggedModel(id) => Some(format!("{root}/{}/{MODELS}/{id}/{ARTIFACTS}/{rest}", id.experiment())),
        Owner::Version { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_artifacts_are_sources() {
        let run = "00000007ffffffffffffffffffffffff";
        let path = format!("/experiments/7/runs/{run}/artifacts/model");
        assert_eq!(experiment_of(&path), Some("/experiments/7"));
        assert_eq!(source_path(&format!("runs:/{run}/model")), Some(path));

        for other in ["/data/runs/a/artifacts", "models:/name/1", "models:/", "s3://b/k", ""] {
            assert_eq!(source_path(other), None, "{other}");
        }
    }
}
