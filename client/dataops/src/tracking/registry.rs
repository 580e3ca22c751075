//! The model registry. A registered model is a path with releases, and its aliases are theirs.
//!
//! A version's later tags, description and stage are annotations. Those of the model are a file in `.staging`.

use std::collections::BTreeMap;
use std::str::FromStr;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use weft_client::Flags;

use super::experiment::check_format;
use super::filter::{Attribute, Entity, Filter, Key, PROMPT_TAG, Schema, Value};
use super::names::{check_length, check_pairs, model_name, model_path, no_such, uri_component};
use super::search::{Plan, Searchable};
use super::{FORMAT, Page, Pairs, Search, Tracking, ms_of, now_ms};
use crate::dir::Dir;
use crate::error::{Error, Result, optional, visible};
use crate::path::{self, join};
use crate::release::{Annotation, Details, Kind, LATEST, Ledger, Ref, Reference, Registration, Releases, Tags};
use crate::task::detached;

pub(super) const MAX_TEXT_CHARS: usize = 100_000;
const DOCUMENT: &str = "model.json";
/// Models that are read at once. The versions of each are too.
const CONCURRENCY: usize = 8;

/// A path with releases of models, as MLflow shows it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RegisteredModel {
    /// Its path below the models' directory.
    pub name: String,
    /// In Unix milliseconds.
    pub created_ms: i64,
    /// In Unix milliseconds.
    pub updated_ms: i64,
    /// Free text.
    pub description: String,
    /// Its tags.
    pub tags: Pairs,
    /// Oldest first.
    pub versions: Vec<Version>,
    /// The newest version that this user may not read. Its stage is unknown.
    newest_denied: Option<u64>,
}

/// A release of a model, with its annotations applied.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Version {
    /// The name of its registered model.
    pub name: String,
    /// The release.
    pub details: Details,
    /// Where it came from. For one that `weft model publish` made, only the source and the time are set.
    pub registration: Registration,
    /// In Unix milliseconds.
    pub updated_ms: i64,
    /// Free text.
    pub description: String,
    /// Each tag of the release is a key with the empty value. `KEY=VALUE` also gives `KEY` its value.
    pub tags: Pairs,
    /// Its stage.
    pub stage: Stage,
}

/// MLflow's older way to mark a version. Unlike an alias, it cannot be protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Stage {
    /// Not marked.
    #[default]
    None,
    /// Being tested.
    Staging,
    /// In use.
    Production,
    /// Out of use.
    Archived,
}

/// `model.json`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Card {
    format: u32,
    updated_ms: i64,
    description: String,
    tags: Pairs,
    /// Of the request that created the model, if that had an idempotency key.
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<String>,
    /// When an imported model was created on its former server.
    #[serde(skip_serializing_if = "Option::is_none")]
    created_ms: Option<i64>,
}

impl Stage {
    /// As MLflow writes it.
    pub fn name(self) -> &'static str {
        match self {
            Stage::None => "None",
            Stage::Staging => "Staging",
            Stage::Production => "Production",
            Stage::Archived => "Archived",
        }
    }

    /// The stage of a version with these annotations.
    pub(crate) fn after(annotations: &[Annotation]) -> Stage {
        annotations.iter().rev().find_map(|each| each.stage.as_ref()?.parse::<Stage>().ok()).unwrap_or(Stage::None)
    }
}

impl FromStr for Stage {
    type Err = Error;

    fn from_str(text: &str) -> Result<Stage> {
        let all = [Stage::None, Stage::Staging, Stage::Production, Stage::Archived];
        let invalid = || format!("Invalid Model Version stage {text:?}: use None, Staging, Production or Archived");
        all.into_iter().find(|stage| stage.name().eq_ignore_ascii_case(text)).ok_or_else(|| Error::Invalid(invalid()))
    }
}

impl RegisteredModel {
    /// The newest version in each stage, unless a later one is closed to this user and so may be in that stage.
    pub fn latest_versions(&self) -> Vec<&Version> {
        let by_stage: BTreeMap<_, _> = self.versions.iter().map(|version| (version.stage, version)).collect();
        by_stage.into_values().filter(|version| Some(version.number()) > self.newest_denied).collect()
    }

    /// The newest version in each of these stages, or in all. Fails if the newest in a given stage, or the newest of
    /// all, may be closed to this user.
    pub fn latest_in(&self, stages: &[Stage]) -> Result<Vec<&Version>> {
        let mut latest = self.latest_versions();
        latest.retain(|version| stages.is_empty() || stages.contains(&version.stage));

        let has_all = stages.iter().all(|stage| latest.iter().any(|version| version.stage == *stage));
        match self.newest_denied {
            Some(denied) if latest.is_empty() || !has_all => Err(Error::Denied(format!(
                "you may not read version {denied} of {}, which may be the one that you ask for: request access, or \
                 name a version by its number or an alias",
                self.name
            ))),
            _ => Ok(latest),
        }
    }
}

impl Version {
    /// A release of the model `name`.
    pub fn new(name: &str, details: Details) -> Version {
        let info = &details.release.info;
        let time_ms = |time: &str| humantime::parse_rfc3339(time).map_or(0, ms_of);
        let registration = details.provenance.registration.clone().unwrap_or_else(|| Registration {
            source: download_uri(name, info.version),
            time_ms: time_ms(&info.time),
            ..Registration::default()
        });

        let mut version = Version {
            name: name.into(),
            updated_ms: registration.time_ms,
            description: info.message.clone(),
            tags: Tags::of(&details).labels,
            stage: Stage::after(&details.annotations),
            registration,
            details,
        };

        for Annotation { time, description, .. } in &version.details.annotations {
            version.updated_ms = version.updated_ms.max(time_ms(time));
            version.description = description.clone().unwrap_or(version.description);
        }
        version
    }

    /// Its number.
    pub fn number(&self) -> u64 {
        self.details.release.info.version
    }

    /// Its aliases, without `latest`.
    pub fn aliases(&self) -> impl Iterator<Item = &str> {
        self.details.release.aliases.iter().map(String::as_str).filter(|alias| *alias != LATEST)
    }

    /// Where MLflow's clients read the sealed files.
    pub fn download_uri(&self) -> String {
        download_uri(&self.name, self.number())
    }
}

fn download_uri(name: &str, version: u64) -> String {
    format!("mlflow-artifacts:/models/{}/{version}", uri_component(name))
}

impl Tracking {
    /// The path that holds the versions of a registered model.
    pub fn registered_path(&self, name: &str) -> Result<String> {
        Ok(join(&self.roots.models, model_path(name)?))
    }

    /// The name under which the releases at a path are registered; `None` outside the models' directory.
    pub fn registered_name(&self, path: &str) -> Option<String> {
        path.strip_prefix(&join(&self.roots.models, "")).map(model_name)
    }

    /// Creates a registered model without versions.
    pub async fn create_registered_model(&self, name: &str, description: &str, tags: &Pairs) -> Result<()> {
        if name.contains(['/', ':']) {
            return Err(Error::Invalid(format!("Invalid model name {name:?}: names cannot contain '/' or ':'")));
        }
        check_texts(description, tags)?;

        if !self.models().create(&self.registered_path(name)?, false).await? {
            let card = self.card(&self.registered(name).await?).await?;
            if self.is_retry_of(card.request_id.as_deref()) {
                return Ok(());
            }
            return Err(Error::Exists(format!("Registered Model (name={name}) already exists")));
        }

        if description.is_empty() && tags.is_empty() && self.request_id.is_none() && self.import_ms.is_none() {
            return Ok(());
        }
        let describe = |card: &mut Card| {
            card.description = description.into();
            card.tags.extend(tags.clone());
            card.request_id.clone_from(&self.request_id);
            card.created_ms = self.import_ms;
        };
        self.update_card(name, &describe).await
    }

    /// A registered model with its versions.
    pub fn registered_model<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<RegisteredModel>> {
        Box::pin(async move {
            let ledger = self.registered(name).await?;
            let details = self.models().all_details(&ledger.path).await?;
            let versions: Vec<_> = details.into_iter().map(|details| Version::new(name, details)).collect();
            let newest_denied = Box::pin(newest_denied(&ledger, &versions)).await?;
            let card = self.card(&ledger).await?;

            let created_ms = ledger.created.secs * 1000 + i64::from(ledger.created.nanos / 1_000_000);
            let created_ms = card.created_ms.unwrap_or(created_ms);
            let changes = versions.iter().map(|version| version.updated_ms);
            let updated_ms = changes.fold(created_ms.max(card.updated_ms), i64::max);
            let Card { description, tags, .. } = card;
            Ok(RegisteredModel {
                name: name.into(),
                created_ms,
                updated_ms,
                description,
                tags,
                versions,
                newest_denied,
            })
        })
    }

    /// Replaces the description of a registered model.
    pub async fn describe_model(&self, name: &str, description: &str) -> Result<()> {
        check_texts(description, &Pairs::new())?;
        self.update_card(name, &|card| card.description = description.into()).await
    }

    /// Sets a tag of a registered model or, without a value, removes it.
    pub async fn tag_model(&self, name: &str, key: &str, value: Option<&str>) -> Result<()> {
        check_tag(key, value)?;
        let set = |card: &mut Card| match value {
            Some(value) => drop(card.tags.insert(key.into(), value.into())),
            None => drop(card.tags.remove(key)),
        };
        self.update_card(name, &set).await
    }

    /// Retires all versions, and removes the path. Nothing is retired if an alias or a release needs one of them.
    pub async fn delete_registered_model(&self, name: &str) -> Result<()> {
        self.models().retire_and_delete(&self.registered(name).await?.path).await
    }

    /// A version by its number or an alias.
    pub async fn version(&self, name: &str, at: Ref) -> Result<Version> {
        let path = self.registered(name).await?.path;
        Ok(Version::new(name, self.models().details(&Reference { path, at }).await?))
    }

    /// Replaces the description of a version.
    pub async fn describe_version(&self, name: &str, number: u64, description: &str) -> Result<Version> {
        check_texts(description, &Pairs::new())?;
        let version = self.version(name, Ref::Version(number)).await?;
        if version.description == description {
            return Ok(version);
        }
        self.annotate(&version, Annotation { description: Some(description.into()), ..Annotation::default() }).await
    }

    /// Sets a tag of a version or, without a value, removes it.
    pub async fn tag_version(&self, name: &str, number: u64, key: &str, value: Option<&str>) -> Result<()> {
        check_tag(key, value)?;
        let version = self.version(name, Ref::Version(number)).await?;
        if version.tags.get(key).map(String::as_str) == value {
            return Ok(());
        }
        let labels = [(key.into(), value.map(String::from))].into();
        self.annotate(&version, Annotation { labels, ..Annotation::default() }).await.map(drop)
    }

    /// Moves a version to a stage. With `archives_others`, it is the only one there afterwards.
    pub async fn stage_version(&self, name: &str, number: u64, stage: Stage, archives_others: bool) -> Result<Version> {
        if archives_others && !matches!(stage, Stage::Staging | Stage::Production) {
            return Err(Error::Invalid("only a move to Staging or Production can archive other versions".into()));
        }

        // Detached, so that a caller that hangs up does not leave half of a transition.
        let store = self.clone();
        let name = name.to_owned();
        let work = move || async move { store.transition(&name, number, stage, archives_others).await };
        detached(move || work().boxed_local()).await
    }

    /// The version enters the stage before the others leave it, so a crash never leaves the stage empty.
    async fn transition(&self, name: &str, number: u64, stage: Stage, archives_others: bool) -> Result<Version> {
        // Concurrent promotions would archive each other.
        let ledger = self.registered(name).await?;
        let _lock = ledger.lock().await?;

        if archives_others {
            // A version that is closed to this user may be in that stage, and would stay there.
            for other in ledger.versions().await? {
                optional(ledger.read_release(other, Vec::new()).await)?;
            }
        }
        let to = |stage: Stage| Annotation { stage: Some(stage.name().into()), ..Annotation::default() };

        let mut version = self.version(name, Ref::Version(number)).await?;
        if version.stage != stage {
            version = self.annotate(&version, to(stage)).await?;
        }
        if archives_others {
            for other in self.registered_model(name).await?.versions {
                if other.stage == stage && other.number() != number {
                    self.annotate(&other, to(Stage::Archived)).await?;
                }
            }
        }
        Ok(version)
    }

    /// Retires a version, unless an alias or a release needs it.
    pub async fn delete_version(&self, name: &str, number: u64) -> Result<()> {
        let path = self.registered(name).await?.path;
        let models = self.models();
        detached(move || async move { models.retire(&path, number).await.map(drop) }.boxed_local()).await
    }

    /// Points an alias to a version or, without one, removes it if it exists.
    pub async fn set_alias(&self, name: &str, alias: &str, to: Option<u64>) -> Result<()> {
        let path = self.registered(name).await?.path;
        match self.models().alias(&path, alias, to, None).await {
            Err(Error::NotFound(_)) if to.is_none() => Ok(()),
            moved => moved.map(drop),
        }
    }

    /// The registered models that match, among those that this user may read. They come by name by default.
    pub async fn search_registered_models(&self, search: &Search) -> Result<Page<RegisteredModel>> {
        let plan = Plan::new(search, &REGISTERED_MODELS, &[])?;
        Ok(plan.select(self.registered_models(&plan.filter).await?))
    }

    /// The versions that match, among those that this user may read. The last changed come first by default.
    pub async fn search_versions(&self, search: &Search) -> Result<Page<Version>> {
        let mut plan = Plan::new(search, &VERSIONS, &[("last_updated_timestamp", true)])?;
        self.add_former_ids(&mut plan.filter).await?;

        let models = self.registered_models(&plan.filter).await?;
        Ok(plan.select(models.into_iter().flat_map(|model| model.versions).collect()))
    }

    pub(super) fn models(&self) -> Releases {
        Releases::new(self.fs.clone(), Kind::Model)
    }

    pub(super) fn registered<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Ledger>> {
        Box::pin(async move {
            let ledger = optional(self.models().ledger(&self.registered_path(name)?).await)?;
            ledger.ok_or_else(|| no_such("registered model", format!("{name:?}")))
        })
    }

    /// Those whose names the filter admits.
    pub(super) fn registered_models<'a>(&'a self, filter: &'a Filter) -> BoxFuture<'a, Result<Vec<RegisteredModel>>> {
        Box::pin(async move {
            let Some(root) = visible(path::canonicalize(&self.fs, &self.roots.models).await)? else {
                return Ok(Vec::new());
            };
            let found = visible(self.models().find(&root).await)?.unwrap_or_default();
            let names = found.iter().filter_map(|each| each.path.strip_prefix(&join(&root, "")).map(model_name));
            let mut names: Vec<String> = names.filter(|name| filter.admits("name", name)).collect();

            // A model that is shared by itself may be in no listing that this user can read.
            if let Some(exact) = filter.exact_names() {
                for name in exact {
                    if !names.contains(name)
                        && let Ok(path) = self.registered_path(name)
                        && visible(self.fs.symlink_metadata(&path).await.map_err(Error::from))?
                            .is_some_and(|attr| attr.flags().has(Flags::LEDGER))
                        && visible(self.models().summary(&path).await)?.flatten().is_some()
                    {
                        names.push(name.clone());
                    }
                }
            }

            let reads = stream::iter(names).map(|name| async move { visible(self.registered_model(&name).await) });
            let all: Vec<_> = reads.buffered(CONCURRENCY).try_collect().await?;
            Ok(all.into_iter().flatten().collect())
        })
    }

    fn annotate<'a>(&'a self, version: &'a Version, annotation: Annotation) -> BoxFuture<'a, Result<Version>> {
        Box::pin(async move {
            let reference =
                Reference { path: version.details.release.path.clone(), at: Ref::Version(version.number()) };
            Ok(Version::new(&version.name, self.models().annotate(&reference, annotation).await?.0))
        })
    }

    async fn card(&self, ledger: &Ledger) -> Result<Card> {
        let read = async { Dir::open(&self.fs, &ledger.staging_path()).await?.read::<Card>(DOCUMENT).await };
        Ok(visible(read.await)?.flatten().unwrap_or_default())
    }

    fn update_card<'a>(&'a self, name: &'a str, change: &'a (dyn Fn(&mut Card) + Sync)) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let dir = Dir::open(&self.fs, &self.registered(name).await?.staging_path()).await?;
            let updated = dir.update(DOCUMENT, |stored: Option<Card>| {
                let mut card = stored.unwrap_or_default();
                check_format(&dir, card.format)?;
                change(&mut card);
                Ok(Card { format: FORMAT, updated_ms: now_ms(), ..card })
            });
            updated.await.map(drop)
        })
    }
}

async fn newest_denied(ledger: &Ledger, readable: &[Version]) -> Result<Option<u64>> {
    let mut others = ledger.versions().await?;
    others.retain(|number| readable.binary_search_by_key(number, Version::number).is_err());

    // One may also have been published or retired meanwhile.
    while let Some(number) = others.pop() {
        match optional(ledger.details(number, Vec::new()).await) {
            Ok(_) => {}
            Err(error) if error.is_denied() => return Ok(Some(number)),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn check_tag(key: &str, value: Option<&str>) -> Result<()> {
    check_texts("", &Pairs::from([(key.into(), value.unwrap_or_default().into())]))
}

pub(super) fn check_texts(description: &str, tags: &Pairs) -> Result<()> {
    if tags.get(PROMPT_TAG).is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Err(Error::Invalid("Weft does not support prompts: log the template as an artifact".into()));
    }
    check_length("the description", description, MAX_TEXT_CHARS)?;
    check_pairs("tag", tags, MAX_TEXT_CHARS)
}

/// What the filters of registered models can name.
pub const REGISTERED_MODELS: Schema = Schema {
    entities: &[Entity::Tag],
    attributes: &[
        Attribute::listable(&["name"]),
        Attribute::number(&["creation_timestamp"]),
        Attribute::number(&["last_updated_timestamp", "timestamp"]),
    ],
    has_null: false,
    has_lists: false,
    tie_breakers: &[("name", false)],
};

/// What the filters of versions can name.
pub const VERSIONS: Schema = Schema {
    entities: &[Entity::Tag],
    attributes: &[
        Attribute::listable(&["name"]),
        Attribute::listable(&["run_id"]),
        Attribute::text(&["source_path"]),
        Attribute::number(&["version_number"]),
        Attribute::number(&["creation_timestamp"]),
        Attribute::number(&["last_updated_timestamp"]),
    ],
    has_null: false,
    has_lists: false,
    tie_breakers: &[("name", false), ("version_number", true)],
};

impl Searchable for RegisteredModel {
    fn value(&self, key: &Key) -> Value<'_> {
        match (key.entity, key.name.as_str()) {
            (Entity::Attribute, "name") => Some(&self.name).into(),
            (Entity::Attribute, "creation_timestamp") => Value::Number(self.created_ms as f64),
            (Entity::Attribute, _) => Value::Number(self.updated_ms as f64),
            (_, tag) => self.tags.get(tag).into(),
        }
    }
}

impl Searchable for Version {
    fn value(&self, key: &Key) -> Value<'_> {
        match (key.entity, key.name.as_str()) {
            (Entity::Attribute, "name") => Some(&self.name).into(),
            (Entity::Attribute, "run_id") => Some(&self.registration.run_id).into(),
            (Entity::Attribute, "source_path") => Some(&self.registration.source).into(),
            (Entity::Attribute, "version_number") => Value::Number(self.number() as f64),
            (Entity::Attribute, "creation_timestamp") => Value::Number(self.registration.time_ms as f64),
            (Entity::Attribute, _) => Value::Number(self.updated_ms as f64),
            (_, tag) => self.tags.get(tag).into(),
        }
    }
}
