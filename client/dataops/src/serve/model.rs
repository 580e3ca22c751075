//! A version on this machine: a verified copy, and its environment. It can be started again without the cluster.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use tempfile::TempDir;
use tokio::process::Command;

use super::transport::Socket;
use crate::cache;
use crate::env::Environment;
use crate::error::{At, Error, Result, blocking};
use crate::release::{Ref, Reference, Releases};

const MLFLOW: &str = "models serve --model-uri {dir} --port {port} --env-manager local";
/// Copies of Weft 0.2 have another prefix. They are not locked, and may be in use.
const PREFIX: &str = "version-";

pub(super) struct Model {
    version: u64,
    pub(super) digest: String,
    copy: TempDir,
    /// The copy's directory, locked.
    _in_use: File,
    environment: Environment,
}

impl Model {
    pub(super) async fn fetch(models: &Releases, path: &str, version: u64, is_governed: bool) -> Result<Model> {
        let release = models.show(&Reference { path: path.into(), at: Ref::Version(version) }).await?;
        let parent = cache::dir("serve")?;
        let lock = cache::lock(&parent).await?;
        let (copy, in_use) = blocking(move || new_copy(&parent)).await?;
        drop(lock);

        if is_governed || cache::is_governed(models.fs(), release.directory()).await {
            cache::make_private(copy.path())?;
        }

        models.get(&release, copy.path()).await?;
        let environment = Environment::of_release(models.fs(), &release).await?;
        Ok(Model { version, digest: release.info.digest, copy, _in_use: in_use, environment })
    }

    /// Closes the copy to the other users of this machine.
    pub(super) fn make_private(&self) -> Result<()> {
        cache::make_private(self.copy.path())
    }

    /// The command of one replica. Without `words`, it is MLflow's.
    pub(super) fn command(
        &self,
        words: &[String],
        port: u16,
        socket: Option<&Socket>,
        replica: usize,
    ) -> Result<Command> {
        let dir = self.copy.path();
        let fill = |word: &str| {
            let mut word = word.replace("{port}", &port.to_string()).replace("{replica}", &replica.to_string());
            if let Some(socket) = socket {
                word = word.replace("{socket}", &socket.path.to_string_lossy());
            }
            word.replace("{dir}", &dir.to_string_lossy())
        };

        let mut command = match words.first() {
            Some(program) => {
                self.environment.check_program(program.as_ref())?;
                let mut command = Command::from(self.environment.command(fill(program)));
                command.args(words[1..].iter().map(|word| fill(word)));
                command
            }
            None if dir.join("MLmodel").exists() => {
                let mut command = self.environment.tool("mlflow")?;
                command.args(MLFLOW.split(' ').map(fill));
                match socket {
                    // MLflow has no option for a socket. It runs gunicorn or, in later versions, uvicorn.
                    Some(socket) => command.arg("--host").arg(socket.host()).env("UVICORN_UDS", &socket.path),
                    None => command.args(["--host", "127.0.0.1"]),
                };
                command
            }
            None => {
                let why = "it has no MLmodel file: name its server after `--`, with {dir} and {port} as arguments";
                return Err(Error::Invalid(why.into()));
            }
        };

        command.stdin(Stdio::null()).stdout(std::io::stderr());
        command.env("WEFT_MODEL_DIR", dir).env("WEFT_MODEL_VERSION", self.version.to_string());
        command.env("WEFT_MODEL_REPLICA", replica.to_string());
        if socket.is_none() {
            command.env("WEFT_MODEL_PORT", port.to_string());
        }
        Ok(command)
    }
}

/// Removes the copies of endpoints that were killed. Their versions may have been erased since.
pub(super) async fn sweep() -> Result<()> {
    let parent = cache::dir("serve")?;
    let _lock = cache::lock(&parent).await?;
    blocking(move || remove_abandoned(&parent)).await
}

fn remove_abandoned(parent: &Path) -> Result<()> {
    for entry in std::fs::read_dir(parent).at(parent)?.flatten() {
        let is_ours = entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes());
        if is_ours && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
            // What stays is tried again with the next copy.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
    Ok(())
}

fn new_copy(parent: &Path) -> Result<(TempDir, File)> {
    remove_abandoned(parent)?;

    let copy = tempfile::Builder::new().prefix(PREFIX).tempdir_in(parent).at(parent)?;
    let in_use = File::open(copy.path()).at(copy.path())?;
    in_use.lock_shared().at(copy.path())?;
    Ok((copy, in_use))
}
