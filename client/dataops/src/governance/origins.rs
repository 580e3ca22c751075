//! The inputs that a path's inherited policies come from. A user whom they deny is told too.

use std::fmt;

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::inheritance::Governing;

use super::inheritance::governing;
use crate::error::{Error, Result};
use crate::path::{self, join};
use crate::release::{Ref, Reference};

/// An inherited policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Origin {
    /// Its name.
    pub policy: String,
    /// The input that brought it, as it was named then.
    pub input: String,
    /// An approver has lifted it.
    pub lifted: bool,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lifted {
            true => write!(f, "policy {} from {} was lifted", self.policy, self.input),
            false => write!(f, "inherits policy {} from {}", self.policy, self.input),
        }
    }
}

/// The policies that a path or `PATH@VERSION` has inherited.
pub async fn of(fs: &Fs, path: &str) -> Result<Vec<Origin>> {
    let found = nearest(fs, &resolve(fs, path).await?).await?.governing.inherited.into_iter();
    Ok(found.map(|each| Origin { policy: each.policy, input: each.input, lifted: each.is_lifted }).collect())
}

/// The path of a version's directory, or of its alias.
pub(crate) fn directory(reference: &Reference) -> String {
    match &reference.at {
        Ref::Version(version) => join(&reference.path, version),
        Ref::Alias(alias) => join(&reference.path, format!("@{alias}")),
    }
}

/// Turns `PATH@VERSION` into a path, unless a file has that very name.
pub(super) async fn resolve(fs: &Fs, given: &str) -> Result<String> {
    let path = path::normalize(given)?;
    if !path::split(&path).1.contains('@') {
        return Ok(path);
    }

    let Ok(reference) = path.parse::<Reference>() else { return Ok(path) };
    let found = fs.symlink_metadata(&path).await.map_err(Error::from);
    match found {
        Ok(_) => Ok(path),
        Err(error) if error.is_absent() || error.is_denied() => Ok(directory(&reference)),
        Err(error) => Err(error),
    }
}

/// The longest beginning of a path that exists, and that the caller may follow.
pub(super) struct Nearest {
    pub(super) path: String,
    pub(super) governing: Governing,
    /// Why the whole path cannot be followed.
    pub(super) obstacle: Option<Error>,
}

pub(super) async fn nearest(fs: &Fs, mut path: &str) -> Result<Nearest> {
    let mut obstacle = None;
    loop {
        let whole = if path.is_empty() { "/" } else { path };
        match Box::pin(governing(fs, whole)).await {
            Ok(governing) => return Ok(Nearest { path: whole.into(), governing, obstacle }),
            Err(error) if whole != "/" && (error.is_denied() || error.is_absent() || error.is_bad_path()) => {
                obstacle = obstacle.or(Some(error));
                path = path::split(path).0;
            }
            Err(error) => return Err(error),
        }
    }
}
