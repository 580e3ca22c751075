//! Published environments on this machine: built by uv or micromamba, cached, and activated for a command.

mod build;
mod check;
mod lock;
mod record;
mod state;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use futures::future::BoxFuture;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::process::Command;
use weft_client::fs::Fs;

pub(crate) use self::record::record;
use self::state::Built;
use crate::cache;
use crate::error::{Error, Result, blocking, visible};
use crate::release::content::sha256;
use crate::release::{Details, Info, Kind, Ref, Reference, Release, ReleaseId, Releases, whereabouts};

/// Where a program runs: in an environment on this machine or, by default, in this process's environment.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    venv: Option<PathBuf>,
    /// What activation sets, beside `PATH`.
    variables: BTreeMap<String, String>,
    /// A shared lock, which keeps the directory from being removed.
    in_use: Option<Arc<File>>,
}

impl PartialEq for Environment {
    fn eq(&self, other: &Environment) -> bool {
        self.venv == other.venv
    }
}

impl Eq for Environment {}

impl Environment {
    /// Builds a published environment, or finds it in the cache. One that a program has changed is built again. The
    /// output of `uv` or `micromamba` goes to standard error.
    pub async fn build(fs: &Fs, reference: &Reference) -> Result<Environment> {
        let envs = Releases::new(fs.clone(), Kind::Env);
        Environment::find_or_build(&envs, &envs.details(reference).await?).await
    }

    /// The environment that a release records, if any.
    pub async fn of(fs: &Fs, id: Option<&ReleaseId>) -> Result<Environment> {
        Environment::named_by(fs, id, None).await
    }

    /// As [`Environment::of`]. The release's manifest also identifies an environment whose volume has moved.
    pub(crate) async fn of_release(fs: &Fs, release: &Release) -> Result<Environment> {
        Environment::named_by(fs, release.info.environment.as_ref(), Some(release)).await
    }

    async fn named_by(fs: &Fs, id: Option<&ReleaseId>, user: Option<&Release>) -> Result<Environment> {
        let Some(id) = id else { return Ok(Environment::default()) };
        let envs = Releases::new(fs.clone(), Kind::Env);
        let details = match envs.details(&Reference { path: id.path.clone(), at: Ref::Version(id.version) }).await {
            Err(error) if error.is_gone() => find_moved(&envs, id, user).await?.ok_or(error)?,
            Ok(other) if other.release.info.digest != id.digest => find_moved(&envs, id, user).await?.unwrap_or(other),
            details => details?,
        };

        // On another site, the same path may hold something else.
        if details.release.info.digest != id.digest {
            return Err(Error::Conflict(format!("{id} is not the environment that the release records")));
        }
        Environment::find_or_build(&envs, &details).await
    }

    fn find_or_build<'a>(envs: &'a Releases, details: &'a Details) -> BoxFuture<'a, Result<Environment>> {
        Box::pin(async move {
            let entry = cache::dir("envs")?.join(cache_key(details));
            let _lock = cache::lock(&entry).await?;

            let is_governed = cache::is_governed(envs.fs(), details.release.directory()).await;
            let name = details.release.to_string();
            let Built { dir, variables, in_use } = match blocking(move || state::find(&entry, &name)).await? {
                Ok(built) => built,
                Err(dir) => {
                    let variables = build::build(envs, details, &dir, is_governed).await?;
                    blocking(move || state::finish(dir, variables)).await?
                }
            };

            if is_governed {
                cache::make_private(&dir)?;
                cache::make_private(&state::source_of(&dir))?;
            }
            Ok(Environment { venv: Some(dir), variables, in_use: Some(Arc::new(in_use)) })
        })
    }

    /// The environment's directory.
    pub fn venv(&self) -> Option<&Path> {
        self.venv.as_deref()
    }

    /// A command that runs as if the environment were activated.
    pub fn command(&self, program: impl AsRef<OsStr>) -> std::process::Command {
        let mut command = std::process::Command::new(program);
        let Some(venv) = &self.venv else { return command };

        let mut path = venv.join("bin").into_os_string();
        if let Some(inherited) = std::env::var_os("PATH") {
            path.extend([OsStr::new(":"), &inherited]);
        }

        command.env("PATH", path).env_remove("PYTHONHOME");
        if self.variables.is_empty() {
            command.env("VIRTUAL_ENV", venv);
        } else {
            command.env_remove("VIRTUAL_ENV").envs(&self.variables);
        }

        if let Some(in_use) = self.in_use.clone() {
            // The program inherits the lock, since it may outlive this process or take its place.
            // SAFETY: the closure makes one system call, which is async-signal-safe.
            unsafe { command.pre_exec(move || Ok(fcntl_setfd(&*in_use, FdFlags::empty())?)) };
        }
        command
    }

    /// Fails if the environment lacks a program, and `PATH` leads to one that would run with another Python.
    pub fn check_program(&self, program: &OsStr) -> Result<()> {
        let Some(bin) = self.venv.as_ref().map(|venv| venv.join("bin")) else { return Ok(()) };
        if program.as_encoded_bytes().contains(&b'/') || bin.join(program).exists() || !bin.join("python").exists() {
            return Ok(());
        }

        let path = std::env::var_os("PATH").unwrap_or_default();
        match std::env::split_paths(&path).map(|dir| dir.join(program)).find(|file| file.is_file()) {
            Some(file) if brings_own_python(&file) => Err(Error::Program(format!(
                "the environment lacks {}, and {} uses the packages of another Python: add it to the environment",
                program.display(),
                file.display()
            ))),
            _ => Ok(()),
        }
    }

    /// A command for a program of the environment itself. Without an environment, `PATH` leads to it.
    pub(crate) fn tool(&self, name: &str) -> Result<Command> {
        let Some(program) = self.venv.as_ref().map(|venv| venv.join("bin").join(name)) else {
            return Ok(Command::new(name));
        };
        if !program.exists() {
            return Err(Error::Program(format!("the environment lacks {name}: publish a version that has it")));
        }

        let mut command = Command::from(self.command(program));
        command.env_remove("PYTHONPATH");
        Ok(command)
    }
}

/// The same files give another environment with another interpreter.
fn cache_key(Details { release, provenance, .. }: &Details) -> String {
    let digest = &release.info.digest;
    match (&provenance.lock_file, &provenance.python) {
        (file, python) if provenance.installs_members => {
            sha256(serde_json::json!([digest, file, python, "members"]).to_string())[..32].into()
        }
        (None, None) => digest["sha256:".len()..][..32].into(),
        (file, python) => sha256(serde_json::json!([digest, file, python]).to_string())[..32].into(),
    }
}

/// Whether a file is a Python interpreter, or a script that names one by its path.
fn brings_own_python(file: &Path) -> bool {
    let mut start = Vec::new();
    // A file that cannot be read fails when it is run.
    let _ = File::open(file).and_then(|file| file.take(512).read_to_end(&mut start));
    let start = String::from_utf8_lossy(&start);
    let script = start.strip_prefix("#!");

    // pyenv's shims, and pip's scripts for an interpreter with a long path, go through a shell.
    let is_wrapper = script.is_some_and(|script| script.contains("PYENV_ROOT") || script.contains("'''exec'"));
    let program = script.and_then(|script| script.split_whitespace().next()).map_or(file, Path::new);
    is_wrapper || program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"python"))
}

/// Runs a tool to completion. Its output goes to standard error, since standard output is for results.
pub(crate) async fn run(command: &mut Command) -> Result<()> {
    run_with_input(command, Stdio::null()).await
}

pub(crate) async fn run_with_input(command: &mut Command, input: Stdio) -> Result<()> {
    let program = Path::new(command.as_std().get_program()).file_name().unwrap_or_default().display().to_string();
    // A tool that outlived a killed command would write into the directory of the next attempt.
    // SAFETY: the closure makes one system call, which is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };

    let status = command.stdin(input).stdout(std::io::stderr()).kill_on_drop(true).status().await;
    match status.map_err(|error| start_error(&program, &error))? {
        status if status.success() => Ok(()),
        status => Err(Error::Program(format!("{program} failed ({status}): its output above has the cause"))),
    }
}

/// The environment in a volume whose junction has moved since it was recorded.
async fn find_moved(envs: &Releases, id: &ReleaseId, user: Option<&Release>) -> Result<Option<Details>> {
    let fs = envs.fs();
    let identity = match user {
        Some(user) => Info::read_with_provenance(fs, &user.directory()).await?.1.identities.release(id),
        None => None,
    };

    let near = user.map(|user| user.path.as_str());
    for path in whereabouts::ledger_paths(fs, &id.path, identity, near).await? {
        let reference = Reference { path, at: Ref::Version(id.version) };
        if let Some(details) = visible(envs.details(&reference).await)?
            && details.release.info.digest == id.digest
        {
            return Ok(Some(details));
        }
    }
    Ok(None)
}

pub(crate) fn start_error(program: &str, error: &std::io::Error) -> Error {
    Error::Program(match (error.kind(), program) {
        (std::io::ErrorKind::NotFound, "uv") => "uv is not installed: `pip install uv` adds it".into(),
        (std::io::ErrorKind::NotFound, "micromamba") => {
            "micromamba is not installed: it is one file, from https://mamba.readthedocs.io".into()
        }
        (std::io::ErrorKind::NotFound, _) => {
            format!("{program} was not found: install it, or add it to the environment")
        }
        _ => format!("cannot start {program}: {error}"),
    })
}
