//! Building a published lock file into a Python environment, with `uv`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::Command;
use weft_client::fs::Fs;

use crate::cache;
use crate::error::{At, Error, Result};
use crate::release::{Kind, Ref, Reference, ReleaseId, Releases};

/// Marks an environment whose build has finished. A virtual environment cannot be renamed into place.
const COMPLETE: &str = ".weft-complete";

/// Where a program runs: in a virtual environment on this machine or, by default, in this process's environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    venv: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
enum LockFile<'a> {
    Uv,
    /// What `uv pip install -r` reads.
    Pip(&'a str),
}

impl Environment {
    /// Builds a published environment, or finds it in the cache. The output of `uv` goes to standard error.
    pub async fn build(fs: &Fs, reference: &Reference) -> Result<Environment> {
        let envs = Releases::new(fs.clone(), Kind::Env);
        let release = envs.show(reference).await?;
        let venv = cache::dir("envs")?.join(&release.info.digest["sha256:".len()..][..32]);
        let _lock = cache::lock(&venv).await?;
        // The interpreter is a symlink to one that may have been uninstalled.
        if venv.join(COMPLETE).exists() && venv.join("bin/python").exists() {
            return Ok(Environment { venv: Some(venv) });
        }
        let files = envs.files(&release).await?;
        let names: Vec<&str> = files.iter().map(|entry| entry.path.as_str()).collect();
        let lock_file = lock_file(&names).map_err(|why| Error::Invalid(format!("{release} cannot be run: {why}")))?;
        let source = venv.with_extension("source");
        cache::remove(&venv).await?;
        cache::remove(&source).await?;
        envs.get(&release, &source).await?;
        let uv = |args: &[&str]| {
            let mut uv = Command::new("uv");
            uv.args(args).current_dir(&source).env("UV_PROJECT_ENVIRONMENT", &venv).env("VIRTUAL_ENV", &venv);
            uv
        };
        match lock_file {
            LockFile::Uv => run(&mut uv(&["sync", "--frozen", "--no-install-workspace"])).await?,
            LockFile::Pip(file) => {
                run(uv(&["venv", "--quiet", "--no-project"]).arg(&venv)).await?;
                run(&mut uv(&["pip", "install", "--requirements", file])).await?;
            }
        }
        std::fs::write(venv.join(COMPLETE), release.to_string()).at(&venv)?;
        Ok(Environment { venv: Some(venv) })
    }

    /// The environment that a release records, if any.
    pub async fn of(fs: &Fs, id: Option<&ReleaseId>) -> Result<Environment> {
        let Some(id) = id else { return Ok(Environment::default()) };
        let reference = Reference { path: id.path.clone(), at: Ref::Version(id.version) };
        // On another site, the same path may hold something else.
        if Releases::new(fs.clone(), Kind::Env).show(&reference).await?.info.digest != id.digest {
            return Err(Error::Conflict(format!("{id} is not the environment that the release records")));
        }
        Environment::build(fs, &reference).await
    }

    /// The virtual environment's directory.
    pub fn venv(&self) -> Option<&Path> {
        self.venv.as_deref()
    }

    /// A command that runs as if the environment were activated.
    pub fn command(&self, program: impl AsRef<OsStr>) -> std::process::Command {
        let mut command = std::process::Command::new(program);
        if let Some(venv) = &self.venv {
            let mut path = venv.join("bin").into_os_string();
            if let Some(inherited) = std::env::var_os("PATH") {
                path.extend([OsStr::new(":"), &inherited]);
            }
            command.env("PATH", path).env("VIRTUAL_ENV", venv).env_remove("PYTHONHOME");
        }
        command
    }
}

fn lock_file<'a>(names: &[&'a str]) -> Result<LockFile<'a>, &'static str> {
    let like = |prefix: &str, suffix: &str| {
        let exact = names.iter().find(|name| **name == format!("{prefix}{suffix}"));
        let mut similar = names.iter().filter(|name| name.starts_with(prefix) && name.ends_with(suffix));
        exact.or(similar.next().filter(|_| similar.next().is_none())).copied()
    };
    match like("pylock", ".toml").or_else(|| like("requirements", ".txt")) {
        _ if names.contains(&"uv.lock") && names.contains(&"pyproject.toml") => Ok(LockFile::Uv),
        Some(file) => Ok(LockFile::Pip(file)),
        None if names.contains(&"uv.lock") => Err("its uv.lock needs the pyproject.toml beside it"),
        None if names.contains(&"oci-layout") => {
            Err("it is an OCI image: run it with a container engine, from a mount")
        }
        None => Err("it has no uv.lock, pylock.toml or requirements.txt"),
    }
}

/// Runs a tool to completion. Its output goes to standard error, since standard output is for results.
pub(crate) async fn run(command: &mut Command) -> Result<()> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).kill_on_drop(true).status().await;
    match status.map_err(|error| start_error(&program, &error))? {
        status if status.success() => Ok(()),
        status => Err(Error::Program(format!("{program} failed ({status}): its output above has the cause"))),
    }
}

pub(crate) fn start_error(program: &str, error: &std::io::Error) -> Error {
    Error::Program(match error.kind() {
        std::io::ErrorKind::NotFound if program == "uv" => "uv is not installed: `pip install uv` adds it".into(),
        std::io::ErrorKind::NotFound => format!("{program} was not found: install it, or add it to the environment"),
        _ => format!("cannot start {program}: {error}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_exact_lock_file_is_used() {
        assert_eq!(lock_file(&["pyproject.toml", "requirements.txt", "uv.lock"]), Ok(LockFile::Uv));
        assert_eq!(lock_file(&["pylock.toml", "requirements.txt"]), Ok(LockFile::Pip("pylock.toml")));
        assert_eq!(lock_file(&["requirements-dev.txt", "requirements.txt"]), Ok(LockFile::Pip("requirements.txt")));
        assert_eq!(lock_file(&["requirements-gpu.txt"]), Ok(LockFile::Pip("requirements-gpu.txt")));
        assert!(lock_file(&["requirements-a.txt", "requirements-b.txt"]).is_err());
        assert!(lock_file(&["uv.lock"]).unwrap_err().contains("pyproject.toml"));
        assert!(lock_file(&["index.json", "oci-layout"]).unwrap_err().contains("OCI"));
    }
}
