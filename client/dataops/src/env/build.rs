//! Running uv or micromamba.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use rustix::fs::Mode;
use rustix::process::umask;
use tokio::process::Command;

use super::lock::{self, PYTHON_VERSION, Tool};
use super::{run, start_error, state};
use crate::cache;
use crate::error::{At, Error, Result};
use crate::release::{Details, Releases, Source};

/// Settings with which uv would install other packages than the lock file names, or install them elsewhere.
pub(super) const UV_OVERRIDES: [&str; 12] = [
    "UV_CONSTRAINT",
    "UV_EXCLUDE",
    "UV_NO_DEFAULT_GROUPS",
    "UV_NO_DEV",
    "UV_NO_GROUP",
    "UV_NO_PROJECT",
    "UV_OVERRIDE",
    "UV_PROJECT",
    "UV_PYTHON",
    "UV_SYSTEM_PYTHON",
    "UV_WORKING_DIR",
    "UV_WORKING_DIRECTORY",
];

/// Builds an environment in `dir`, and returns the variables that activate it.
pub(super) async fn build(
    envs: &Releases,
    details: &Details,
    dir: &Path,
    is_private: bool,
) -> Result<BTreeMap<String, String>> {
    let Details { release, provenance, .. } = details;
    let files = envs.files(release).await?;
    let names: Vec<&str> = files.iter().map(|entry| entry.path.as_str()).collect();
    let recorded = provenance.lock_file.as_deref().filter(|file| names.contains(file));
    let file = recorded.map_or_else(|| lock::choose(&names), Ok);
    let file = file.map_err(|why| Error::Invalid(format!("{release} cannot be run: {why}")))?;

    let source = state::source_of(dir);
    state::remove(&source)?;
    if is_private {
        cache::make_private(&source)?;
    }
    envs.get(release, &source).await?;

    let copy = Source::Local(source.clone());
    let text = copy.read_text(envs.fs(), file).await?;
    let python = match &provenance.python {
        None if names.contains(&PYTHON_VERSION) => {
            lock::pinned_python(&copy.read_text(envs.fs(), PYTHON_VERSION).await?)
        }
        recorded => recorded.clone(),
    };

    let builder = Builder { dir, source: &source, file, is_private };
    match lock::tool(file, &text) {
        Some(Tool::Conda) => return builder.conda(&text).await,
        Some(Tool::UvProject) => {
            let omit = if provenance.installs_members { "--no-install-project" } else { "--no-install-workspace" };
            run(builder.uv(python).args(["sync", "--frozen", omit])).await?;
        }
        Some(Tool::Pip) | None => builder.pip(python).await?,
    }
    Ok(BTreeMap::new())
}

struct Builder<'a> {
    dir: &'a Path,
    source: &'a Path,
    file: &'a str,
    is_private: bool,
}

impl Builder<'_> {
    /// The tools create the environment's directory themselves, and unpack its packages in their own caches too.
    fn installer(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        if self.is_private {
            let restrict = || {
                umask(Mode::RWXG | Mode::RWXO);
                Ok(())
            };
            // SAFETY: the closure makes one system call, which is async-signal-safe.
            unsafe { command.pre_exec(restrict) };
        }
        command
    }

    /// Without a recorded version, the user's own setting chooses the interpreter.
    fn uv(&self, python: Option<String>) -> Command {
        let mut uv = self.installer("uv");
        for name in UV_OVERRIDES {
            uv.env_remove(name);
        }
        uv.envs(python.map(Into::into).or(std::env::var_os("UV_PYTHON")).map(|python| ("UV_PYTHON", python)));

        // With hard links, an edit in the environment would reach uv's cache, and so every later build.
        uv.env("UV_LINK_MODE", "copy").env("UV_PROJECT_ENVIRONMENT", self.dir).env("VIRTUAL_ENV", self.dir);
        uv.current_dir(self.source);
        uv
    }

    async fn pip(&self, python: Option<String>) -> Result<()> {
        run(self.uv(python).args(["venv", "--quiet", "--no-project"]).arg(self.dir)).await?;

        let mut install = self.uv(None);
        install.args(["pip", "install", "--python"]).arg(self.dir.join("bin/python"));
        run(install.arg(format!("--requirements={}", self.file))).await
    }

    async fn conda(&self, text: &str) -> Result<BTreeMap<String, String>> {
        // micromamba reads only UTF-8 without a byte order mark, and tells the kinds of files by their names.
        let name = Path::new(self.file).with_file_name(lock::conda_name(self.file, text));
        std::fs::write(self.source.join(&name), text).at(self.source)?;

        let mut create = self.installer("micromamba");
        create.args(["create", "--yes", "--quiet", "--always-copy", "--prefix"]).arg(self.dir).arg("--file").arg(&name);
        run(create.current_dir(self.source).env("PYTHONNOUSERSITE", "1").env_remove("PYTHONPATH")).await?;

        let mut variables = self.activation().await?;
        // Unlike a virtual environment, conda's would see the packages in the user's home.
        variables.insert("PYTHONNOUSERSITE".into(), "1".into());
        variables.insert("R_LIBS_USER".into(), self.dir.join("lib/R/library").to_string_lossy().into());
        Ok(variables)
    }

    /// Runs the packages' activation scripts once, here: some are slow, and R's writes into the environment.
    async fn activation(&self) -> Result<BTreeMap<String, String>> {
        const OWN: [&str; 8] = ["HOME", "OLDPWD", "PATH", "PS1", "PWD", "SHLVL", "_", "MAMBA_ROOT_PREFIX"];
        let mut print = Command::new("micromamba");
        print.env_clear().envs(["HOME", "PATH"].into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        print.args(["run", "--prefix"]).arg(self.dir).args(["sh", "-c", r"printf '\0'; env -0"]);

        let output = print.stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.map_err(|error| start_error("micromamba", &error))?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            return Err(Error::Program(format!("micromamba cannot activate the environment: {}", said.trim())));
        }

        // The scripts' own output comes first.
        let text = String::from_utf8_lossy(&output.stdout);
        let all = text.split('\0').skip(1).filter_map(|variable| variable.split_once('='));
        Ok(all.filter(|(name, _)| !OWN.contains(name)).map(|(name, value)| (name.into(), value.into())).collect())
    }
}
