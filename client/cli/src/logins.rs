//! What `weft login` keeps beside the contexts: for each, `logins/NAME.credential` and `logins/NAME.json`.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weft_client::{ContextError, Contexts, Credential};
use weft_oidc::Endpoints;

use crate::failure::{Doing, Failure};

/// Where a credential came from.
#[derive(Serialize, Deserialize)]
pub(crate) struct Login {
    /// The console's address.
    pub(crate) url: String,
    pub(crate) ca_cert: Option<PathBuf>,
    pub(crate) endpoints: Endpoints,
    #[serde(default)]
    pub(crate) user: String,
    /// The token of a job, with which the credential is renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token_file: Option<PathBuf>,
    /// Whether a renewal makes a P-256 key.
    #[serde(default)]
    pub(crate) is_p256: bool,
}

impl Login {
    /// The login that wrote a credential, if one did.
    pub(crate) fn of(credential: &Path) -> Option<Login> {
        credential.parent().filter(|parent| dir().is_ok_and(|dir| dir == *parent))?;
        serde_json::from_slice(&std::fs::read(credential.with_extension("json")).ok()?).ok()
    }

    /// The login that made a context, if one did.
    pub(crate) fn of_context(contexts: &Contexts, name: &str) -> Option<Login> {
        Login::of(contexts.get(name).ok()?.credential.as_ref()?)
    }

    /// Stores it with its credential, and returns the credential's path.
    pub(crate) fn store(&self, name: &str, credential: &Credential) -> Result<PathBuf, Failure> {
        let path = dir()?.join(format!("{name}.credential"));
        credential.replace(&path).map_err(|error| Failure::new(error.to_string()))?;

        let record = path.with_extension("json");
        let draft = path.with_extension(format!("json.{}", std::process::id()));
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::other);
        let written =
            text.and_then(|text| std::fs::write(&draft, text)).and_then(|()| std::fs::rename(&draft, &record));
        written.doing(format!("write {}", record.display()))?;
        Ok(path)
    }

    /// Deletes a credential and its login.
    pub(crate) fn remove(credential: &Path) -> Result<(), Failure> {
        for path in [credential.into(), credential.with_extension("json")] {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.doing(format!("delete {}", path.display()))?,
            }
        }
        Ok(())
    }
}

fn dir() -> Result<PathBuf, Failure> {
    let dir = Contexts::path().ok_or(ContextError::NoHome)?.with_file_name("logins");
    std::path::absolute(&dir).doing(format!("find {}", dir.display()))
}
