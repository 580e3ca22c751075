//! Everything about a new version that is known before the first change: its description and its list of files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures::future::{BoxFuture, LocalBoxFuture};
use serde::Serialize;
use weft_core::access::{EXECUTE, WRITE};

use super::erase::permitted;
use super::identity::Identities;
use super::ledger::{Ledger, user_name};
use super::listing::{Listing, Scope};
use super::reference::parse_version;
use super::tables::frozen::TableSource;
use super::tables::{self, Target};
use super::{Content, Details, Info, Input, Kind, Provenance, PublishOptions, Publisher, Ref, Reference, ReleaseId};
use super::{Release, Releases, Source, Tags, alias, inputs, manifest, tree, whereabouts};
use crate::error::{At, Error, Result, optional, visible};
use crate::governance::inputs::Origins;
use crate::governance::policies;
use crate::tracking::Tracking;
use crate::{RevisionCache, env, mount, path, random};

/// How a source becomes a version. See [`Releases::with_packaging`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Packaging {
    /// Patterns of entries to leave out, as in `.gitignore`. They count before those in `.weftignore` files.
    pub exclude: Vec<String>,
    /// Publish what symlinks lead to, in their place.
    pub follow_symlinks: bool,
    /// The Python version of an environment. By default that of `.python-version`, or else of the interpreter in use.
    pub python: Option<String>,
}

/// What publishing would do.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PublishPlan {
    /// The version as far as it is known: its number is 0, and its digest is empty.
    #[serde(flatten)]
    pub release: Release,
    /// The sizes of its files by path. A symlink has 0.
    pub files: BTreeMap<String, u64>,
    /// What else its manifest would record.
    #[serde(flatten)]
    pub provenance: Provenance,
    /// Problems that would not prevent it.
    pub warnings: Vec<String>,
}

pub(super) struct Draft {
    pub(super) path: String,
    /// Without what depends on the files and the version.
    pub(super) info: Info,
    pub(super) provenance: Provenance,
    pub(super) listing: Listing,
    /// `None` unless the source is in the cluster, and has tables.
    pub(super) tables: Option<TableSource>,
    /// The metadata file by which the user has named an Iceberg table.
    pub(super) metadata_file: Option<String>,
    pub(super) origins: Origins,
    pub(super) warnings: Vec<String>,
}

impl Releases {
    /// Makes the checks of [`Releases::publish`], and changes nothing.
    pub async fn plan_publish(&self, source: &Source, path: &str, options: &PublishOptions) -> Result<PublishPlan> {
        let draft = self.draft(source, path, options).await?;
        let Draft { path, info, provenance, listing, metadata_file, mut warnings, .. } = draft;
        optional(self.ledger(&path).await)?;
        self.check_writable(&path).await?;

        let target = Target { path: &path, version: 0, source: None, metadata_file: metadata_file.as_deref() };
        let mut prepared = Box::pin(tables::prepare(&self.fs, &listing, &target)).await?;
        warnings.append(&mut prepared.warnings);

        let files = prepared.entries.iter().filter(|entry| entry.content != Content::Directory);
        let files: BTreeMap<_, _> = files.map(|entry| (entry.path.clone(), entry.size())).collect();
        let info = Info { digest: String::new(), ..manifest::completed(info, &prepared.entries) };
        Ok(PublishPlan { release: Release { path, aliases: Vec::new(), info }, files, provenance, warnings })
    }

    /// Checks everything but the source, so that a caller can fail before it produces the files.
    pub async fn check_publish(&self, path: &str, options: &PublishOptions) -> Result<()> {
        optional(self.ledger(&self.check_target(path).await?).await)?;
        self.describe(options).await.map(drop)
    }

    pub(super) fn draft<'a>(
        &'a self,
        source: &'a Source,
        path: &'a str,
        options: &'a PublishOptions,
    ) -> LocalBoxFuture<'a, Result<Draft>> {
        Box::pin(async move {
            let path = self.check_target(path).await?;
            let (info, provenance) = self.describe(options).await?;
            let (source, note) = tables::by_name::source(&self.fs, source).await?;
            let (source, metadata_file) = tables::named_table(&self.fs, &source).await?;
            let listing = self.list_source(&source).await?;
            let tables = Box::pin(TableSource::of(&self.fs, &listing)).await?;
            // Before a copy takes over the inputs of its origin, from which their policies may have been lifted.
            let origins = Box::pin(self.origins_of_inputs(&info, &provenance)).await?;
            let mut draft = Draft {
                path,
                info,
                provenance,
                listing,
                tables,
                metadata_file,
                origins,
                warnings: Vec::from_iter(note),
            };

            let origin = self.origin(&draft.listing).await?;
            if let Some(origin) = &origin {
                self.inherit(&mut draft, origin).await?;
            }

            draft.provenance.registration = self.registration.as_deref().cloned();
            if self.kind == Kind::Env {
                let python = self.packaging.python.as_deref();
                let warnings = env::record(&self.fs, &mut draft.listing, python, &mut draft.provenance).await?;
                draft.warnings.extend(warnings);
            }

            draft.provenance.identities = Identities::of(&self.fs, &draft.info).await?;
            Box::pin(self.add_listing(&mut draft.origins, &draft.listing)).await?;
            // The locations of a run's datasets may hold secrets.
            draft.origins.locations.retain(|location| draft.provenance.external_inputs.contains(location));
            draft.provenance.resolved = draft.origins.resolved(&self.fs).await?;
            check_size(&draft.info, &draft.provenance)?;

            policies::check_copy(&self.fs, &draft.listing.origins, &draft.origins.policies, &draft.path).await?;
            draft.warnings.extend(draft.origins.warning(&self.fs, &draft.path).await?);

            draft
                .warnings
                .extend(draft.provenance.external_inputs.iter().filter_map(|uri| inputs::password_warning(uri)));
            draft.warnings.append(&mut draft.listing.warnings);
            Ok(draft)
        })
    }

    /// A new path that is really one on a mount would be created, whole, in the cluster.
    async fn check_target(&self, given: &str) -> Result<String> {
        let path = check_path(given)?;
        if given.starts_with("weft:") || self.fs.try_exists(path::join(path::split(&path).0, "")).await? {
            return Ok(path);
        }

        let local = Path::new(&path).ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("/"));
        let Ok(Some(dir)) = mount::cluster_path(&self.fs, local).await else { return Ok(path) };
        let meant = path::normalize(&format!("{dir}{}", &path[local.as_os_str().len()..]))?;
        Err(Error::Invalid(format!("{path} is on a mount: publish to {meant}, its path in the cluster")))
    }

    /// For a dry run: checks the right to write to a path, or to the nearest directory above it.
    pub(super) async fn check_writable(&self, path: &str) -> Result<()> {
        for dir in Path::new(path).ancestors() {
            let Some(dir) = optional(self.fs.locate(dir).await)? else { continue };
            if !dir.volume.is_live() {
                return Err(Error::Invalid(format!("{path} is in a snapshot or a mirror, which is read-only")));
            }
            return dir.volume.access(self.fs.cred(), dir.found.ino, WRITE | EXECUTE).await.at(path);
        }
        Ok(())
    }

    async fn list_source(&self, source: &Source) -> Result<Listing> {
        let source = match source {
            Source::Cluster(path) => Source::Cluster(self.directory_of(path).await?),
            Source::Local(_) => source.clone(),
        };
        let scope = if self.registration.is_some() { Scope::Everything } else { Scope::Tree(self.packaging.clone()) };
        let listing = Listing::of(&self.fs, &source, scope).await?;

        let shown = source.shown("");
        if listing.entries.is_empty() {
            return Err(Error::Invalid(format!("{shown} is empty, or all is excluded: there is nothing to publish")));
        }
        tree::check(&listing.entries).map_err(|why| Error::Invalid(format!("{shown}: {why}")))?;
        Ok(listing)
    }

    /// The directory of the version that a source names as `PATH@REF` or `PATH`. Any other source stays as it is.
    async fn directory_of(&self, source: &str) -> Result<String> {
        let reference = match self.fs.try_exists(source).await? {
            true => Ok(Reference { path: source.into(), at: Ref::latest() }),
            false => source.parse(),
        };
        let Ok(Reference { path, at }) = reference else { return Ok(source.into()) };
        let Some(ledger) = optional(Ledger::open(&self.fs, &path).await)? else { return Ok(source.into()) };
        Ok(path::join(&ledger.path, ledger.resolve(&at).await?))
    }

    pub(super) fn describe<'a>(&'a self, options: &'a PublishOptions) -> BoxFuture<'a, Result<(Info, Provenance)>> {
        Box::pin(async move {
            options.alias.as_deref().map(alias::check_name).transpose()?;
            manifest::check_metrics(&options.metrics)?;
            if self.packaging.python.is_some() && self.kind != Kind::Env {
                return Err(Error::Invalid(format!("a {} has no Python version: name its environment", self.kind)));
            }

            let uid = self.fs.client().effective_cred(self.fs.cred())?.uid;
            let pin_id = random::unique();
            let mut inputs = Vec::new();
            let mut provenance = Provenance::default();
            // Erasures and policies find an imported run by its stored id.
            let tracking = Tracking::new(self.fs.clone(), Arc::default(), Arc::new(RevisionCache::new(0)));
            for given in &options.inputs {
                match inputs::is_uri(given) {
                    true => add_new(&mut provenance.external_inputs, tracking.stored_uri(given).await?),
                    false => {
                        let table = Box::pin(tables::by_name::input(&self.fs, given)).await?;
                        add_new(&mut inputs, inputs::resolve(&self.fs, table.as_ref().unwrap_or(given), pin_id).await?);
                    }
                }
            }

            let environment = match &options.env {
                Some(env) => Some(Releases::new(self.fs.clone(), Kind::Env).show(env).await?.id()),
                None => None,
            };
            let info = Info {
                format: manifest::FORMAT,
                kind: self.kind,
                version: 0,
                digest: manifest::digest(&[]),
                size: 0,
                file_count: 0,
                publisher: Publisher { name: user_name(&self.fs).await?, uid },
                time: String::new(),
                message: options.message.clone(),
                inputs,
                environment,
                git: options.git.clone(),
                params: options.params.clone(),
                metrics: options.metrics.clone(),
                tags: options.tags.clone(),
            };
            check_size(&info, &provenance)?;
            Ok((info, provenance))
        })
    }

    /// The release whose directory is the source, in the cluster or on a mount.
    async fn origin(&self, listing: &Listing) -> Result<Option<Details>> {
        let dir = match (&listing.scope, &listing.root) {
            (Scope::Files(_), _) => None,
            (_, Source::Cluster(dir)) => Some(dir.clone()),
            // Only a version has a manifest. A mount of another cluster is a source like any local one.
            (_, Source::Local(dir)) if dir.join(super::MANIFEST).exists() => {
                mount::cluster_path(&self.fs, dir).await.ok().flatten()
            }
            (_, Source::Local(_)) => None,
        };
        let Some((path, name)) = dir.as_deref().map(path::split) else { return Ok(None) };
        let Some(version) = parse_version(name.as_bytes()) else { return Ok(None) };

        let ledger = permitted(optional(Ledger::open(&self.fs, &path::join(path, "")).await))?.flatten();
        let Some(ledger) = ledger else { return Ok(None) };
        Ok(Some(ledger.details(version, Vec::new()).await?))
    }

    /// Takes over the origin's description, except where the options have given one.
    ///
    /// The origin becomes an input, and so keeps its own pins: two manifests that named one pin could free it early.
    async fn inherit(&self, draft: &mut Draft, origin: &Details) -> Result<()> {
        let Draft { info, provenance, origins, warnings, .. } = draft;
        let id = origin.release.id();
        let theirs = origin.annotated().info;

        let releases = theirs.inputs.iter().filter_map(|input| match input {
            Input::Release(id) => Some(id),
            Input::Snapshot { .. } => None,
        });
        for input in releases {
            if let Some(input) = self.find_dependency(input, &origin.provenance, &id.path).await? {
                add_new(&mut info.inputs, Input::Release(input));
            }
        }
        if self.can_depend_on(&id).await? {
            add_new(&mut info.inputs, Input::Release(id.clone()));
        }

        if let Some(env) = theirs.environment.filter(|_| info.environment.is_none()) {
            info.environment = self.find_dependency(&env, &origin.provenance, &id.path).await?;
            if info.environment.is_none() {
                warnings.push(format!("{env}, the environment of {id}, cannot be read, and is not recorded"));
            }
        }

        if info.message.is_empty() {
            info.message = theirs.message;
        }
        info.git = theirs.git;
        info.params = theirs.params.into_iter().chain(std::mem::take(&mut info.params)).collect();
        info.metrics = theirs.metrics.into_iter().chain(std::mem::take(&mut info.metrics)).collect();

        let mut tags = Tags::of(origin);
        tags.add(&info.tags);
        // MLflow's client sends the labels that its copy is to have.
        let labels = if self.registration.is_none() { tags.labels_of_copy() } else { BTreeMap::new() };
        info.tags = tags.listed;

        // Its URIs count only through it.
        origins.locations.extend(origin.provenance.external_inputs.iter().cloned());
        let given = std::mem::replace(provenance, Provenance { origin: Some(id), labels, ..origin.provenance.clone() });
        for uri in given.external_inputs {
            add_new(&mut provenance.external_inputs, uri);
        }
        Ok(())
    }

    /// A release that the manifest of one at the path `user` names, at the path that it has now.
    pub(super) async fn find_dependency(
        &self,
        id: &ReleaseId,
        provenance: &Provenance,
        user: &str,
    ) -> Result<Option<ReleaseId>> {
        if self.can_depend_on(id).await? {
            return Ok(Some(id.clone()));
        }

        for path in whereabouts::ledger_paths(&self.fs, &id.path, provenance.identities.release(id), Some(user)).await?
        {
            let moved = ReleaseId { path, ..id.clone() };
            if visible(self.can_depend_on(&moved).await)? == Some(true) {
                return Ok(Some(moved));
            }
        }
        Ok(None)
    }

    /// Whether this user finds the release at its path, in a live volume.
    async fn can_depend_on(&self, id: &ReleaseId) -> Result<bool> {
        let check = async {
            let ledger = Ledger::open(&self.fs, &id.path).await?;
            Ok(ledger.volume.is_live() && ledger.release(&Ref::Version(id.version)).await?.id() == *id)
        };
        let checked: Result<bool> = check.await;
        Ok(permitted(optional(checked))?.flatten() == Some(true))
    }
}

pub(super) fn add_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

pub(super) fn check_path(given: &str) -> Result<String> {
    let path = path::normalize(given)?;
    if path == "/" || path::split(&path).1.contains('@') {
        let why = "publish to a path such as /models/churn, without `@`: versions are numbered automatically";
        return Err(Error::Invalid(format!("{given}: {why}")));
    }
    Ok(path)
}

fn check_size(info: &Info, provenance: &Provenance) -> Result<()> {
    if manifest::encode(info, provenance, &[]).len() > manifest::MAX_INFO_BYTES {
        return Err(Error::Invalid("the message, parameters and metrics exceed 1 MiB: put them in a file".into()));
    }
    Ok(())
}
