//! Releases of one kind.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use weft_dataops::release::{self, Annotation, Git, Kind, Packaging, PruneOptions, PublishOptions, Query, Source};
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
    exclude: Vec<String>,
    follow_symlinks: bool,
    python: Option<String>,
    dry_run: bool,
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

    /// A list of objects, whose keys together describe the result.
    fn publish(
        &self,
        py: Python<'_>,
        source: PathBuf,
        path: &str,
        options: Options,
        progress: Py<PyAny>,
    ) -> PyResult<String> {
        let Options { inputs, env, params, metrics, tags, alias, message, unlisted, .. } = options;
        let mut packaging = Packaging::default();
        packaging.exclude = options.exclude;
        packaging.follow_symlinks = options.follow_symlinks;
        packaging.python = options.python;

        let progress = Progress::new(progress);
        self.0.run_with(py, Some(&progress), async |releases| {
            let env = env.map(|env| env.parse()).transpose()?;
            let git = Git::of(".".as_ref()).await;
            let given = PublishOptions { inputs, env, params, metrics, tags, alias, message, git, unlisted };
            let releases = releases.clone().with_progress(progress.counts.clone()).with_packaging(packaging);
            let source = Source::parse(source)?;
            if options.dry_run {
                return Ok(json(&[releases.plan_publish(&source, path, &given).await?]));
            }

            let published = match options.execute {
                true => report::execute(&releases, &source, path, &given).await?,
                false => releases.publish(&source, path, &given).await?,
            };
            // The version exists, so the call has succeeded even if this cannot be read.
            Ok(json(&(&published, releases.provenance(&published.release).await.unwrap_or_default())))
        })
    }

    fn get(
        &self,
        py: Python<'_>,
        release: &str,
        dir: Option<PathBuf>,
        manifest: Option<bool>,
        progress: Py<PyAny>,
    ) -> PyResult<OsString> {
        let progress = Progress::new(progress);
        self.0.run_with(py, Some(&progress), async |releases| {
            let release = releases.show(&release.parse()?).await?;
            let releases = releases.clone().with_progress(progress.counts.clone());
            let manifest = manifest.unwrap_or(release.info.kind.copies_manifest());
            Ok(match dir {
                Some(dir) => releases.get_with(&release, &dir, manifest).await.map(|()| dir)?.into(),
                None => releases.cached_with(&release, manifest).await?.into(),
            })
        })
    }

    fn verify(&self, py: Python<'_>, release: &str, dir: Option<PathBuf>, progress: Py<PyAny>) -> PyResult<String> {
        let progress = Progress::new(progress);
        self.0.run_with(py, Some(&progress), async |releases| {
            let release = releases.show(&release.parse()?).await?;
            let releases = releases.clone().with_progress(progress.counts.clone());
            Ok(json(&releases.verify(&release, dir.as_deref()).await?))
        })
    }

    fn show(&self, py: Python<'_>, release: &str) -> PyResult<String> {
        self.0.run(py, async |releases| Ok(json(&releases.details(&release.parse()?).await?)))
    }

    fn versions(
        &self,
        py: Python<'_>,
        path: &str,
        filters: Vec<String>,
        tags: Vec<String>,
        sort: Option<String>,
        ascending: bool,
    ) -> PyResult<String> {
        self.0.run(py, async |releases| {
            let mut query = Query::default();
            query.filters = filters.iter().map(|filter| filter.parse()).collect::<Result<_, _>>()?;
            query.tags = tags;
            query.sort = sort;
            query.ascending = ascending;

            Ok(json(&query.apply(releases.all_details(path).await?)?))
        })
    }

    /// The version, and warnings.
    fn annotate(
        &self,
        py: Python<'_>,
        release: &str,
        metrics: BTreeMap<String, f64>,
        tags: Vec<String>,
        comment: String,
    ) -> PyResult<String> {
        let mut annotation = Annotation::default();
        annotation.metrics = metrics;
        annotation.tags = tags;
        annotation.comment = comment;
        self.0.run(py, async |releases| Ok(json(&releases.annotate(&release.parse()?, annotation).await?)))
    }

    fn prune(
        &self,
        py: Python<'_>,
        path: &str,
        keep: usize,
        older_than: Option<Duration>,
        dry_run: bool,
    ) -> PyResult<String> {
        let mut options = PruneOptions::keep(keep);
        options.older_than = older_than;
        options.dry_run = dry_run;
        self.0.run(py, async |releases| Ok(json(&releases.prune(path, options).await?)))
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

    fn retire(&self, py: Python<'_>, release: &str, force: bool) -> PyResult<Vec<String>> {
        self.0.run(py, async |releases| {
            let (path, version) = release.parse::<release::Reference>()?.exact()?;
            if force {
                return Ok(releases.force_retire(&path, version).await?);
            }
            Ok(releases.retire(&path, version).await?)
        })
    }

    fn delete(&self, py: Python<'_>, path: &str) -> PyResult<Vec<String>> {
        self.0.run(py, async |releases| Ok(releases.delete(path).await?))
    }
}
