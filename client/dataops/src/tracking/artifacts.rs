//! From the path in an `mlflow-artifacts:` URI to the file in the cluster.

use super::names::{from_uri_component, no_such};
use super::runs::ARTIFACTS;
use super::{ExperimentId, ModelId, RunId, Tracking};
use crate::error::{Error, Result};
use crate::path::join;

/// What a tree of artifacts belongs to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Run(RunId),
    LoggedModel(ModelId),
    Version { name: String, version: u64 },
}

/// The owner of a path, and the rest of the path.
pub(super) fn parse(path: &str) -> Result<(Owner, String)> {
    let path = inside(path)?;
    let parts: Vec<&str> = path.split('/').collect();

    let unknown = || no_such("artifact location", format!("{path:?}"));
    let is_in = |experiment: ExperimentId| parts[0] == experiment.to_string();
    let (owner, rest) = match &parts[..] {
        ["models", name, version, rest @ ..] => {
            (Owner::Version { name: from_uri_component(name), version: version.parse().map_err(|_| unknown())? }, rest)
        }
        [_, "models", id, ARTIFACTS, rest @ ..] => (Owner::LoggedModel(id.parse()?), rest),
        // The second is the layout of MLflow's server, which programs put together themselves.
        [_, "runs", id, ARTIFACTS, rest @ ..] | [_, id, ARTIFACTS, rest @ ..] => (Owner::Run(id.parse()?), rest),
        _ => return Err(unknown()),
    };
    match owner {
        Owner::Run(id) if !is_in(id.experiment()) => Err(unknown()),
        Owner::LoggedModel(id) if !is_in(id.experiment()) => Err(unknown()),
        owner => Ok((owner, rest.join("/"))),
    }
}

/// A relative path without empty components, which cannot lead out of its directory.
pub(super) fn inside(path: &str) -> Result<String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if parts.contains(&"..") || path.contains('\0') {
        return Err(Error::Invalid(format!("Invalid path {path:?}: it must stay inside the artifacts")));
    }
    Ok(parts.join("/"))
}

impl Tracking {
    /// The path in the cluster of an artifact, which need not exist.
    pub fn artifact_path(&self, path: &str) -> Result<String> {
        let (owner, rest) = parse(path)?;
        self.path_below(&owner, &rest)
    }

    /// The directory of the run, logged model or version that an artifact belongs to.
    pub fn artifact_owner_path(&self, path: &str) -> Result<String> {
        match parse(path)?.0 {
            Owner::Run(id) => Ok(self.run_path(id)),
            Owner::LoggedModel(id) => Ok(self.logged_model_path(id)),
            version @ Owner::Version { .. } => self.path_below(&version, ""),
        }
    }

    /// As [`Tracking::artifact_path`], but only in a run or logged model that is not deleted.
    pub async fn writable_artifact_path(&self, path: &str) -> Result<String> {
        let (owner, rest) = parse(path)?;
        match &owner {
            Owner::Run(id) => drop(self.writable_run(*id).await?),
            Owner::LoggedModel(id) => drop(self.writable_model(*id).await?),
            Owner::Version { name, version } => {
                let why = format!("version {version} of {name} is sealed, and cannot change: register a new version");
                return Err(Error::Denied(why));
            }
        }
        self.path_below(&owner, &rest)
    }

    pub(super) fn path_below(&self, owner: &Owner, rest: &str) -> Result<String> {
        let top = match owner {
            Owner::Run(id) => join(&self.run_path(*id), ARTIFACTS),
            Owner::LoggedModel(id) => join(&self.logged_model_path(*id), ARTIFACTS),
            Owner::Version { name, version } => join(&self.registered_path(name)?, version),
        };
        Ok(if rest.is_empty() { top } else { join(&top, rest) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "00000007ffffffffffffffffffffffff";

    #[test]
    fn only_paths_inside_artifacts_are_accepted() {
        let owner = Owner::Run(RUN.parse().unwrap());
        assert_eq!(parse(&format!("/7/runs/{RUN}/artifacts//a/./b/")).unwrap(), (owner, "a/b".into()));

        for path in ["7/runs/RUN/run.json", "7/runs/RUN/artifacts/../run.json", "8/runs/RUN/artifacts", "", "models/m"]
        {
            assert!(parse(&path.replace("RUN", RUN)).is_err(), "{path}");
        }
    }
}
