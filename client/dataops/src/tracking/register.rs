//! Registering a version: a release of a run's or a logged model's files, with the run as its lineage.

use std::cmp::Reverse;

use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use serde::Serialize;
use weft_client::Kind;

use super::artifacts::{self, Owner};
use super::claim::Overlap;
use super::inheritance::{WARNING_TAG, as_tag};
use super::names::check_length;
use super::registry::{MAX_TEXT_CHARS, check_texts};
use super::{Dataset, LoggedModel, ModelId, Pairs, Run, RunId, Stage, Tracking, Version};
use crate::dir::{Dir, encode};
use crate::error::{Error, Result, optional, visible};
use crate::governance::inputs::Origins;
use crate::governance::policies;
use crate::release::content::Hasher;
use crate::release::{Git, LATEST, Ledger, PublishOptions, Ref, Registration, Source};
use crate::task::detached;

const COMMIT_TAG: &str = "mlflow.source.git.commit";
const DIRTY_TAG: &str = "mlflow.source.git.dirty";

/// What to register. Texts may be empty, except for the source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NewVersion {
    /// `models:/m-ID`, `models:/NAME/VERSION`, `runs:/RUN/PATH` or `mlflow-artifacts:/PATH`.
    pub source: String,
    /// The run that made it. By default that of the source.
    pub run_id: String,
    /// A link to that run on another server.
    pub run_link: String,
    /// The logged model. By default that of the source.
    pub model_id: String,
    /// It becomes the release's message.
    pub description: String,
    /// Its first tags.
    pub tags: Pairs,
}

impl Tracking {
    /// Publishes the next version of a registered model. A retry joins the request that it repeats.
    pub fn register<'a>(&'a self, name: &'a str, mut new: NewVersion) -> BoxFuture<'a, Result<Version>> {
        Box::pin(async move {
            // MLflow's client sends back all keys of a version that it copies. The copy inherits Weft's tags anyway.
            if new.source.starts_with("models:/") {
                new.tags.retain(|key, value| !value.is_empty() || super::names::check_key("tag", key).is_ok());
            }

            check_texts(&new.description, &new.tags)?;
            for text in [&new.source, &new.run_id, &new.run_link, &new.model_id] {
                check_length("a source, id or link", text, MAX_TEXT_CHARS)?;
            }

            let ledger = self.registered(name).await?;
            let stored = self.stored_uri(&new.source).await?;
            let new = NewVersion { source: stored, ..new };
            let (owner, source, files) = self.source_files(&new.source).await?;

            // With other files, it is another request.
            let request = (&new, files);
            let claim = self.claim(Dir::open(&self.fs, &ledger.staging_path()).await?, &request, Overlap::Join).await?;

            let nonce = format!("{:032x}", claim.nonce);
            let is_ours = |version: &Version| version.registration.request == nonce;
            if let Some(version) = self.registered_model(name).await?.versions.into_iter().find(is_ours) {
                return claim.conclude(Ok(version)).await;
            }

            let mut origins = Origins::default();
            let (options, registration) = match Box::pin(self.lineage(&owner, new, name, &mut origins)).await {
                Ok(lineage) => lineage,
                Err(error) => return claim.conclude(Err(error)).await,
            };
            let run = registration.run_id.parse::<RunId>().ok();
            let is_of_run = !options.inputs.is_empty();
            let models =
                self.models().deriving_from(origins).registering(Registration { request: nonce, ..registration });
            let publish = move || {
                async move { Ok((models.publish(&Source::Cluster(source), &ledger.path, &options).await, claim)) }
                    .boxed_local()
            };
            let (published, claim) = detached(publish).await?;

            let version = match published {
                Ok(published) => {
                    if is_of_run && let Some(run) = run {
                        // An input that was logged during the commit has not found this version.
                        self.cover_from(&self.run_path(run), &published.release.directory()).await?;
                    }
                    Ok(Box::pin(self.with_warnings(name, published.release.info.version, &published.warnings)).await?)
                }
                Err(error) => Err(error),
            };
            claim.conclude(version).await
        })
    }

    /// Fails unless the source of a new version has files.
    pub fn check_version_source<'a>(&'a self, source: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let stored = self.stored_uri(source).await?;
            self.source_files(&stored).await.map(drop)
        })
    }

    /// The owner, path and fingerprint of a source.
    fn source_files<'a>(&'a self, source: &'a str) -> BoxFuture<'a, Result<(Owner, String, String)>> {
        Box::pin(async move {
            let (owner, rest) = self.find_source(source).await?;
            if let Owner::Run(run) = &owner
                && source.starts_with("runs:")
            {
                Box::pin(self.check_unmixed(*run, &rest)).await?;
            }
            let path = self.path_below(&owner, &rest)?;

            let files = optional(self.fingerprint(&path).await)?.flatten();
            let missing = || Error::NotFound(format!("the source {source} has no files: log the model first"));
            Ok((owner, path, files.ok_or_else(missing)?))
        })
    }

    /// A new version, tagged with the warnings of its publication. The reply has the tag even if storing it fails.
    async fn with_warnings(&self, name: &str, number: u64, warnings: &[String]) -> Result<Version> {
        let mut version = self.version(name, Ref::Version(number)).await?;
        if !warnings.is_empty() {
            let text = as_tag(&warnings.join("\n"));
            tracing::warn!("{text}");
            if let Err(error) = self.tag_version(name, number, WARNING_TAG, Some(&text)).await {
                tracing::warn!(%error, "the warning was not stored");
            }
            version.tags.insert(WARNING_TAG.into(), text);
        }
        Ok(version)
    }

    /// The owner of a source, and its path there. Nothing outside the cluster is ever fetched.
    pub(super) async fn find_source(&self, source: &str) -> Result<(Owner, String)> {
        let (scheme, path) = source.split_once(':').unwrap_or_default();
        // A host can only be a gateway of this cluster.
        let path = path.strip_prefix("//").map_or(path, |rest| rest.find('/').map_or("", |at| &rest[at..]));
        let (first, rest) = path.trim_matches('/').split_once('/').unwrap_or((path.trim_matches('/'), ""));

        match (scheme, first.parse::<ModelId>()) {
            ("mlflow-artifacts", _) => artifacts::parse(path),
            ("runs", _) => self.find_in_run(self.run(first.parse()?).await?, rest).await,
            ("models", Ok(id)) => {
                check_inside(self.logged_model(id).await?.artifact_location)?;
                Ok((Owner::LoggedModel(id), artifacts::inside(rest)?))
            }
            ("models", Err(_)) => Ok((self.find_version(path.trim_matches('/')).await?, String::new())),
            _ => {
                let known = "log the model to a run, and register its models:/, runs:/ or mlflow-artifacts:/ URI";
                Err(Error::Invalid(format!("Invalid model version source {source:?}: {known}")))
            }
        }
    }

    /// As in MLflow 3, a path that the run lacks may be the name of a model that it has logged.
    async fn find_in_run(&self, run: Run, path: &str) -> Result<(Owner, String)> {
        check_inside(run.artifact_location.clone())?;
        let path = artifacts::inside(path)?;
        if !self.fs.try_exists(self.path_below(&Owner::Run(run.id), &path)?).await?
            && let Some((id, rest)) = self.find_output(&run, &path).await?
        {
            return Ok((Owner::LoggedModel(id), rest));
        }
        Ok((Owner::Run(run.id), path))
    }

    /// The logged model that a path in a run starts with, and the rest. MLflow's client loads the newest of that name.
    async fn find_output(&self, run: &Run, path: &str) -> Result<Option<(ModelId, String)>> {
        let (name, rest) = path.split_once('/').unwrap_or((path, ""));
        let mut models = Vec::new();
        for (id, _) in &run.model_outputs {
            models.extend(self.readable_model(id).await?.filter(|model| model.name == name));
        }
        let newest = models.into_iter().min_by_key(|model| (Reverse(model.created_ms), model.id.to_string()));
        Ok(newest.map(|model| (model.id, rest.to_string())))
    }

    /// MLflow's client lays a logged model over the run's files of that name, but a version is a copy of one directory.
    async fn check_unmixed(&self, run: RunId, path: &str) -> Result<()> {
        let run = self.run(run).await?;
        let Some((id, rest)) = self.find_output(&run, path).await? else { return Ok(()) };
        let logged = self.path_below(&Owner::LoggedModel(id), &rest)?;
        if optional(self.fingerprint(&logged).await)?.flatten().is_none() {
            return Ok(());
        }

        let remedy = format!("register models:/{id}, and add any files that it needs with log_model_artifacts");
        Err(Error::Invalid(format!("{path:?} names both files of the run and a logged model: {remedy}")))
    }

    /// `NAME/VERSION`, `NAME/STAGE`, `NAME/latest` or `NAME@ALIAS`.
    async fn find_version(&self, path: &str) -> Result<Owner> {
        let invalid = || Error::Invalid(format!("models:/{path} names no version: add /VERSION or @ALIAS"));
        let (name, at) = path.rsplit_once('/').or_else(|| path.rsplit_once('@')).ok_or_else(invalid)?;

        let version = match at.parse::<Stage>() {
            Ok(stage) if path.contains('/') => {
                let model = self.registered_model(name).await?;
                let newest = model.latest_in(&[stage])?.pop().cloned();
                newest.ok_or_else(|| Error::NotFound(format!("{name} has no version in the stage {at}")))?
            }
            _ if at.eq_ignore_ascii_case(LATEST) => self.version(name, Ref::latest()).await?,
            _ => self.version(name, at.parse()?).await?,
        };
        Ok(Owner::Version { name: name.into(), version: version.number() })
    }

    /// A hash of the revisions of the files at a path; `None` if there are none.
    async fn fingerprint(&self, path: &str) -> Result<Option<String>> {
        let top = self.fs.metadata(path).await?;
        if top.kind != Kind::Directory {
            return Ok(Some(format!("{} {}", top.ino.0, top.version)));
        }

        let mut hasher = None;
        let mut entries = self.fs.walk(path);
        while let Some(entry) = entries.try_next().await? {
            let attr = entry.metadata().await?;
            hasher.get_or_insert_with(Hasher::new).update(&encode(&(attr.ino.0, attr.version)));
        }
        Ok(hasher.map(Hasher::finish))
    }

    /// A copy of a version inherits its lineage when it is published.
    async fn lineage(
        &self,
        owner: &Owner,
        new: NewVersion,
        name: &str,
        origins: &mut Origins,
    ) -> Result<(PublishOptions, Registration)> {
        let NewVersion { source, mut run_id, run_link, mut model_id, description, tags } = new;
        let mut options = PublishOptions { message: description, ..PublishOptions::default() };
        match owner {
            Owner::Run(id) => fill(&mut run_id, id),
            Owner::LoggedModel(id) => model_id = id.to_string(),
            Owner::Version { name, version } => {
                let origin = self.version(name, Ref::Version(*version)).await?.registration;
                fill(&mut run_id, origin.run_id);
                fill(&mut model_id, origin.model_id);
            }
        }

        if !matches!(owner, Owner::Version { .. }) {
            let target = &self.registered_path(name)?;
            self.keep_policies(&self.path_below(owner, "")?, &source, target, origins).await?;

            let model = self.readable_model(&model_id).await?;
            if let Some(model) = &model {
                let uri = format!("models:/{}", model.id);
                self.keep_policies(&self.logged_model_path(model.id), &uri, target, origins).await?;
                fill(&mut run_id, &model.run_id);
            }
            let run = match run_id.parse() {
                Ok(id) => visible(self.run(id).await)?,
                Err(_) => None,
            };

            if let Some(run) = &run {
                let uri = format!("runs:/{}", run.id);
                self.keep_policies(&self.run_path(run.id), &uri, target, origins).await?;
                options.inputs.push(uri);
            }
            let run = run.unwrap_or_default();
            for user in [&run].into_iter().chain(&Box::pin(self.ancestors(&run)).await?) {
                Box::pin(self.add_inputs_of(user, &mut options.inputs, origins)).await?;
            }
            describe(&mut options, run, model.unwrap_or_default());
        }

        let registration = Registration { source, run_id, run_link, model_id, labels: tags, ..Registration::default() };
        Ok((options, Registration { time_ms: self.creation_ms(), ..registration }))
    }

    /// A version repeats them, since its run may be removed.
    async fn add_inputs_of(&self, run: &Run, inputs: &mut Vec<String>, origins: &mut Origins) -> Result<()> {
        origins.ignores_removed = true;
        for dataset in &run.datasets {
            let input = self.input(dataset).await?;
            if !inputs.contains(&input) {
                inputs.push(input);
            }
            if dataset.release.is_none() {
                self.add_dataset(origins, dataset).await?;
            }
        }
        for model in &run.model_inputs {
            visible(self.add_location(origins, &format!("models:/{model}")).await)?;
        }
        Ok(())
    }

    /// A manifest copies the parameters and metrics of a run or logged model, so their policies must hold for it too.
    async fn keep_policies(&self, dir: &str, uri: &str, target: &str, origins: &mut Origins) -> Result<()> {
        origins.add_path(&self.fs, dir, uri).await?;
        let attr = self.fs.metadata(dir).await?;
        let inodes = [(attr.volume, attr.ino)];

        // A policy that is not strict is inherited only where it would refuse the copy.
        let checked = Box::pin(policies::check_copy(&self.fs, &inodes, &origins.policies, target)).await;
        if !matches!(checked, Err(Error::Conflict(_))) {
            return checked;
        }
        origins.pass_on_to(&self.fs, target).await?;
        Box::pin(policies::check_copy(&self.fs, &inodes, &origins.policies, target)).await
    }

    /// The release that a dataset was read from, while that is there and readable. Otherwise its URI.
    async fn input(&self, dataset: &Dataset) -> Result<String> {
        let Some(id) = &dataset.release else { return Ok(dataset.uri()) };
        let read = async { Ledger::open(&self.fs, &id.path).await?.release(&Ref::Version(id.version)).await };
        let is_there = visible(read.await)?.is_some_and(|release| release.id() == *id);
        Ok(if is_there { format!("weft:{}/{}", id.path, id.version) } else { dataset.uri() })
    }

    pub(super) async fn readable_model(&self, id: &str) -> Result<Option<LoggedModel>> {
        let Ok(id) = id.parse() else { return Ok(None) };
        visible(self.logged_model(id).await)
    }
}

/// The logged model's values count before the run's. A manifest holds only finite numbers.
fn describe(options: &mut PublishOptions, run: Run, model: LoggedModel) {
    let tag = |key: &str| run.tags.get(key).or(model.tags.get(key));
    let dirty = tag(DIRTY_TAG).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    options.git = tag(COMMIT_TAG).map(|commit| Git { commit: commit.clone(), dirty });

    options.params = run.params.into_iter().chain(model.params).collect();
    let points = run.metrics.into_iter().chain(model.metrics.into_iter().map(|metric| (metric.key, metric.point)));
    options.metrics = points.map(|(key, point)| (key, point.value.0)).collect();
    options.metrics.retain(|_, value| value.is_finite());
}

fn fill(text: &mut String, default: impl ToString) {
    if text.is_empty() {
        *text = default.to_string();
    }
}

fn check_inside(location: Option<String>) -> Result<()> {
    let Some(uri) = location else { return Ok(()) };
    let remedy = "log the model in an experiment without an artifact_location";
    Err(Error::Invalid(format!("the files are at {uri}, outside the cluster, and cannot be sealed: {remedy}")))
}
