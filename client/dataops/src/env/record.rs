//! What publishing adds to an environment: the files that its lock file needs, and its Python version.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;
use weft_client::fs::Fs;

use super::check;
use super::lock::{self, Local, PYPROJECT, PYTHON_VERSION, Tool};
use crate::error::{Error, Result};
use crate::path::split;
use crate::release::listing::{Listing, Scope};
use crate::release::{Provenance, Source};

/// Completes the listing and the provenance, and fails if the environment can never be built. Returns warnings.
pub(crate) async fn record(
    fs: &Fs,
    listing: &mut Listing,
    python: Option<&str>,
    provenance: &mut Provenance,
) -> Result<Vec<String>> {
    if let Some(python) = python.filter(|python| !lock::is_python_version(python)) {
        return Err(Error::Invalid(format!("{python:?} is not a Python version such as 3.12")));
    }

    let is_copy = provenance.lock_file.is_some();
    let chosen = match provenance.lock_file.take() {
        Some(inherited) if listing.include(fs, &inherited).await? => Ok(inherited),
        _ => choose(fs, listing).await?,
    };
    let file = match chosen {
        Ok(file) => file,
        Err(_) if listing.entries.iter().any(|entry| entry.path == "oci-layout") => return Ok(Vec::new()),
        Err(why) => return Ok(vec![format!("`weft env run` cannot build this environment: {why}")]),
    };

    let text = listing.root.read_text(fs, &file).await?;
    let tool = lock::tool(&file, &text);
    let mut warnings = Vec::new();
    if tool == Some(Tool::UvProject) {
        let shown = listing.root.shown(&file);
        if !listing.include(fs, PYPROJECT).await? {
            return Err(Error::Invalid(format!("{shown} needs the {PYPROJECT} beside it")));
        }
        if !is_copy {
            warnings.extend(check::lock_is_fresh(&listing.root, &shown).await?);
        }

        let members = lock::needed_members(&text);
        provenance.installs_members = !members.is_empty();
        for member in members {
            if let Some(dir) = lock::resolve("", &member)
                && listing.include(fs, &dir).await?
            {
                continue;
            }

            // A job may import the members from its own checkout.
            provenance.installs_members = false;
            warnings.push(format!(
                "the version lacks {member}, so no member of the workspace is installed: publish the directory that \
                 holds {shown} to include them"
            ));
        }
    }
    warnings.extend(include_locals(fs, listing, &file).await?);

    if tool == Some(Tool::Conda) {
        if python.is_some() {
            return Err(Error::Invalid(format!("conda takes the Python version from {file}: state it there")));
        }
        provenance.python = lock::conda_python(&text);
    } else {
        let pinned = match listing.include(fs, PYTHON_VERSION).await? {
            true => lock::pinned_python(&listing.root.read_text(fs, PYTHON_VERSION).await?),
            false => None,
        };
        provenance.python = match python.map(String::from).or(provenance.python.take()).or(pinned) {
            None => python_in_use(&listing.root, lock::requires_python(&text)).await,
            known => known,
        };
        if provenance.python.is_none() {
            warnings.push("no Python was found, so each machine chooses its own: --python records a version".into());
        }
    }

    provenance.lock_file = Some(file);
    Ok(warnings)
}

async fn choose(fs: &Fs, listing: &Listing) -> Result<Result<String, &'static str>> {
    if let Scope::Files(files) = &listing.scope
        && let [file] = &files[..]
        && lock::may_be_lock_file(file)
        && lock::tool(file, &listing.root.read_text(fs, file).await?).is_some()
    {
        return Ok(Ok(file.clone()));
    }

    let names: Vec<&str> = listing.entries.iter().map(|entry| entry.path.as_str()).collect();
    let chosen = lock::choose(&names);
    // A conda file that includes the requirements describes more than they do.
    if let Ok(chosen) = chosen
        && let Some(conda) = lock::conda_file(&names)
    {
        let locals = lock::locals(conda, &listing.root.read_text(fs, conda).await?);
        let is_chosen = |path: &str| lock::resolve("", path).is_some_and(|path| path == chosen);
        if locals.iter().any(|local| matches!(local, Local::Requirements(path) if is_chosen(path))) {
            return Ok(Ok(conda.into()));
        }
    }
    Ok(chosen.map(String::from))
}

/// Takes in the local files that the lock file names, directly or not. Returns warnings.
async fn include_locals(fs: &Fs, listing: &mut Listing, lock_file: &str) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let mut seen = BTreeSet::from([lock_file.to_string()]);
    let mut unread = vec![lock_file.to_string()];

    while let Some(file) = unread.pop() {
        let shown = listing.root.shown(&file);
        for local in lock::locals(&file, &listing.root.read_text(fs, &file).await?) {
            let (dir, given) = match &local {
                Local::Requirements(path) => (split(&file).0, path),
                Local::Package(path) => ("", path),
            };
            if given.starts_with('/') && Path::new(given).exists() {
                warnings.push(format!("{shown} names {given}, so it can be built only on machines that have that"));
                continue;
            }

            let remedy = "publish a directory that holds both, with relative paths";
            let lacking = || Error::Invalid(format!("{shown} names {given}, which the version would lack: {remedy}"));
            let path = lock::resolve(dir, given).filter(|_| !given.starts_with('/')).ok_or_else(lacking)?;
            if !listing.include(fs, &path).await? {
                return Err(lacking());
            }
            if matches!(local, Local::Requirements(_)) && seen.insert(path.clone()) {
                unread.push(path);
            }
        }
    }
    Ok(warnings)
}

/// The major and minor version of the interpreter that uv would take here. Other machines may lack its patch release.
async fn python_in_use(root: &Source, required: Option<String>) -> Option<String> {
    let mut uv = Command::new("uv");
    uv.args(["python", "find", "--show-version"]).args(&required);
    if let Source::Local(dir) = root {
        uv.current_dir(Path::new(".").join(dir));
    }

    let mut python = Command::new("python3");
    python.args(["-c", "import platform; print(platform.python_version())"]);
    match version_from(&mut uv).await {
        None if required.is_none() => version_from(&mut python).await,
        found => found,
    }
}

async fn version_from(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.trim().split('.').map(str::parse::<u32>);
    Some(format!("{}.{}", numbers.next()?.ok()?, numbers.next()?.ok()?))
}
