//! Releases of one kind.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use weft_dataops::release::{self, Git, Kind, PublishOptions, Source};
use weft_dataops::report;

use crate::connection::Connection;
use crate::json;
use crate::runtime::{Owned, Progress};

#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Releases(Owned<release::Releases>);

/// The keyword arguments of `publish`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Options {
    inputs: Vec<String>,
    env: Option<String>,
    params: BTreeMap<String, String>,
    metrics: BTreeMap<String, f64>,
    tags: Vec<String>,
    alias: Option<String>,
    message: String,
    execute: bool,
    unlisted: bool,
}

#[pymethods]
impl Releases {
    #[new]
    fn new(py: Python<'_>, connection: &Connection, kind: &str) -> PyResult<Releases> {
        let kind =
            Kind::parse(kind).ok_or_else(|| PyValueError::new_err(format!("{kind:?} is not a kind of release")))?;
        let releases = connection.0.run(py, async |fs| Ok(release::Releases::new(fs.clone(), kind)))?;
        Ok(Releases(connection.0.process.own(releases)))
    }

    fn publish(
        &self,
        py: Python<'_>,
        source: PathBuf,
        path: &str,
        options: Options,
        progress: Py<PyAny>,
    ) -> PyResult<String> {
        let (Options { inputs, env, params, metrics, tags, alias, message, execute, unlisted }, progress) =
            (options, Progress::new(progress));
        self.0.run_with(py, Some(&progress), async |releases| {
            let (env, git) = (env.map(|env| env.parse()).transpose()?, Git::of(".".as_ref()).await);
            let options = PublishOptions { inputs, env, params, metrics, tags, alias, message, git, unlisted };
            let (releases, source) = (releases.clone().with_progress(progress.counts.clone()), Source::parse(source)?);
            Ok(json(&match execute {
                true => report::execute(&releases, &source, path, &options).await?,
                false => releases.publish(&source, path, &options).await?,
            }))
        })
    }

    fn get(&self, py: Python<'_>, release: &str, dir: Option<PathBuf>, progress: Py<PyAny>) -> PyResult<OsString> {
        let progress = Progress::new(progress);
        self.0.run_with(py, Some(&progress), async |releases| {
            let (release, releases) =
                (releases.show(&release.parse()?).await?, releases.clone().with_progress(progress.counts.clone()));
            Ok(match dir {
                Some(dir) => releases.get(&release, &dir).await.map(|()| dir)?.into(),
                None => releases.cached(&release).await?.into(),
            })
        })
    }

    fn verify(&self, py: Python<'_>, release: &str, dir: Option<PathBuf>, progress: Py<PyAny>) -> PyResult<String> {
        let progress = Progress::new(progress);
        self.0.run_with(py, Some(&progress), async |releases| {
            let (release, releases) =
                (releases.show(&release.parse()?).await?, releases.clone().with_progress(progress.counts.clone()));
            Ok(json(&releases.verify(&release, dir.as_deref()).await?))
        })
    }

    fn show(&self, py: Python<'_>, release: &str) -> PyResult<String> {
        self.0.run(py, async |releases| Ok(json(&releases.show(&release.parse()?).await?)))
    }

    fn versions(&self, py: Python<'_>, path: &str) -> PyResult<String> {
        self.0.run(py, async |releases| Ok(json(&releases.versions(path).await?)))
    }

    fn find(&self, py: Python<'_>, dir: &str) -> PyResult<Vec<String>> {
        self.0.run(py, async |releases| Ok(releases.find(dir).await?.into_iter().map(|found| found.path).collect()))
    }

    fn history(&self, py: Python<'_>, path: &str) -> PyResult<String> {
        self.0.run(py, async |releases| Ok(json(&releases.history(path).await?)))
    }

    fn diff(&self, py: Python<'_>, from: &str, to: &str) -> PyResult<String> {
        self.0.run(py, async |releases| Ok(json(&releases.diff(&from.parse()?, &to.parse()?).await?)))
    }

    fn alias(
        &self,
        py: Python<'_>,
        path: &str,
        name: &str,
        version: Option<u64>,
        expect: Option<u64>,
    ) -> PyResult<Option<u64>> {
        self.0.run(py, async |releases| Ok(releases.alias(path, name, version, expect).await?.previous))
    }

    fn rollback(&self, py: Python<'_>, path: &str, name: &str) -> PyResult<u64> {
        self.0.run(py, async |releases| Ok(releases.rollback(path, name).await?.version.unwrap_or_default()))
    }

    fn propose(&self, py: Python<'_>, path: &str, name: &str, version: u64, message: &str) -> PyResult<u64> {
        let to = release::Ref::Version(version);
        self.0.run(py, async |releases| Ok(releases.propose(path, name, &to, message).await?.request.id))
    }

    fn retire(&self, py: Python<'_>, release: &str) -> PyResult<Vec<String>> {
        self.0.run(py, async |releases| {
            let (path, version) = release.parse::<release::Reference>()?.exact()?;
            Ok(releases.retire(&path, version).await?)
        })
    }

    fn delete(&self, py: Python<'_>, path: &str) -> PyResult<Vec<String>> {
        self.0.run(py, async |releases| Ok(releases.delete(path).await?))
    }
}
