//! Publishing: check the arguments, stage the files, seal them, and switch the tree to the next number.

use std::collections::BTreeMap;

use futures::future::LocalBoxFuture;
use serde::Serialize;
use weft_client::{Attr, Expect, Flags, Refusal, Revision};

use super::alias::check_name;
use super::draft::Draft;
use super::history::note;
use super::ledger::{Ledger, Numbering, lost_race};
use super::listing::Listing;
use super::private::Visibility;
use super::reference::LATEST;
use super::staging::Staged;
use super::tables::{self, Target};
use super::upload::{Previous, Upload, Written};
use super::{Entry, Git, Info, MANIFEST, Manifest, Provenance, Reference, Release, Releases, Source};
use super::{manifest, pins, register};
use crate::catalog::Catalog;
use crate::error::{Error, Result, optional};
use crate::governance::consumers;
use crate::path::{join, name};

/// How often a publication starts again after it has lost its staged tree, or its path.
const MAX_RESTARTS: u32 = 2;
/// How often it starts again because another one has taken the number for which its tables were relocated.
const MAX_OVERTAKINGS: u32 = 20;

/// What to record with a version.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PublishOptions {
    /// What it was made from: releases (`PATH@REF`), files or directories in the cluster or on a mount, or URIs.
    pub inputs: Vec<String>,
    /// The environment that it was made in.
    pub env: Option<Reference>,
    /// Its parameters.
    pub params: BTreeMap<String, String>,
    /// Its metrics, which must be finite.
    pub metrics: BTreeMap<String, f64>,
    /// Its tags.
    pub tags: Vec<String>,
    /// An alias to point to it.
    pub alias: Option<String>,
    /// A description.
    pub message: String,
    /// The code that made it; see [`Git::of`].
    pub git: Option<Git>,
    /// Leave the catalog as it is.
    pub unlisted: bool,
}

/// The result of publishing.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Published {
    /// The new version.
    #[serde(flatten)]
    pub release: Release,
    /// The bytes that were sent. The others are shared with the source or the previous version.
    pub uploaded_bytes: u64,
    /// Problems that did not prevent it.
    pub warnings: Vec<String>,
}

impl Releases {
    /// Publishes a file or directory as the next version of `path`, which is created if necessary. The version
    /// appears whole and sealed, or not at all, and a source that changes meanwhile is an error. From feature level 12,
    /// `@latest` and [`PublishOptions::alias`] move in the same step.
    ///
    /// Tables in the source read in the version as they did there, or are refused. In the cluster they are read from a
    /// snapshot. The source may be the current metadata file of an Iceberg table.
    ///
    /// A source that is itself a release passes on its description, and becomes an input.
    pub async fn publish(&self, source: &Source, path: &str, options: &PublishOptions) -> Result<Published> {
        let draft = self.draft(source, path, options).await?;
        let path = draft.path.clone();
        let alias = options.alias.as_deref().map(check_name).transpose()?;
        let before = optional(self.fs.metadata(&path).await)?;

        // A new path is not private, whatever the umask.
        let is_ledger = before.as_ref().is_some_and(|dir| dir.flags().has(Flags::LEDGER));
        let visibility = if options.unlisted {
            Visibility::Unlisted
        } else if is_ledger && Box::pin(self.is_hidden(&path)).await? {
            Visibility::Private
        } else {
            Visibility::Listed
        };

        let attempted = self.publish_draft(draft, source, options, visibility, alias).await;
        if attempted.as_ref().is_err_and(|error| !error.is_transient())
            && let Err(error) = self.restore_path(&path, before).await
        {
            tracing::warn!(%error, path, "a path without versions may remain");
        }
        let mut published = attempted?;

        if !options.unlisted {
            let list = async {
                // It may have been made private during the upload.
                if is_ledger && self.is_hidden(&path).await? {
                    return Err(Error::Invalid("it is private".into()));
                }
                Catalog::new(self.fs.clone()).add(&path).await
            };
            published.warnings.extend(match Box::pin(list).await {
                Ok((_, warnings)) => warnings,
                Err(error) => vec![format!("{path} was not listed in the catalog: {error}")],
            });
        }

        if let Some(alias) = alias
            && !published.release.aliases.iter().any(|moved| moved == alias)
        {
            let release = &mut published.release;
            let set = self.alias(&path, alias, Some(release.info.version), None).await;
            let unset = |error: Error| {
                let why = format!("{release} was published, but {alias} was not moved: {error}");
                if error.is_denied() { Error::Denied(why) } else { Error::Conflict(why) }
            };
            let alias = set.map_err(unset)?.alias;
            release.aliases.insert(0, alias);
        }
        Ok(published)
    }

    /// Starts again if another client has taken this one for dead, and has reclaimed its tree.
    fn publish_draft<'a>(
        &'a self,
        mut draft: Draft,
        source: &'a Source,
        options: &'a PublishOptions,
        visibility: Visibility,
        alias: Option<&'a str>,
    ) -> LocalBoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let path = draft.path.clone();
            let dependencies: Vec<_> = draft.info.dependencies().cloned().collect();
            let has_tables = !tables::find(&draft.listing.entries).is_empty();
            let mut restarts = 0..MAX_RESTARTS;
            let mut overtakings = 0..MAX_OVERTAKINGS;

            loop {
                let staged = match self.stage(&draft).await {
                    // The path may have been deleted by a publisher that created it, and then failed.
                    Err(error) if error.is_gone() && restarts.next().is_some() => continue,
                    // This client was paused for so long that it lost its locks.
                    Err(error) if error.is_session_lost() && restarts.next().is_some() => continue,
                    // A reader has probed the new manifest before it was locked.
                    Err(error)
                        if matches!(error.refusal(), Some(Refusal::Locked { .. })) && restarts.next().is_some() =>
                    {
                        continue;
                    }
                    staged => staged?,
                };

                let filled = self.fill(&staged, draft, visibility, alias).await;
                let was_fenced = match &filled {
                    Ok(_) => false,
                    Err(error) => staged.was_fenced(error).await.unwrap_or(false),
                };
                let published = staged.abandon_if_failed(filled).await;
                let was_overtaken = has_tables && lost_race(&published) && overtakings.next().is_some();
                if !was_overtaken && (!was_fenced || restarts.next().is_none()) {
                    return published;
                }

                // The old pins are gone with the tree. An input whose alias has moved since is not what was used.
                draft = self.draft(source, &path, options).await?;
                if !draft.info.dependencies().eq(&dependencies) {
                    return published;
                }
            }
        })
    }

    async fn stage(&self, draft: &Draft) -> Result<Staged> {
        let ledger = Ledger::create(&self.fs, &draft.path, self.kind, &draft.info.publisher.name).await?;
        let mut info = draft.info.clone();
        info.inputs.extend(draft.tables.as_ref().and_then(|source| source.pin.clone()));
        Staged::begin(&ledger, manifest::encode(&info, &draft.provenance, &[]), &draft.origins).await
    }

    /// Leaves the path of a failed publication as it was `before`: absent, or an ordinary directory.
    async fn restore_path(&self, path: &str, before: Option<Attr>) -> Result<()> {
        if before.as_ref().is_some_and(|dir| dir.flags().has(Flags::LEDGER)) {
            return Ok(());
        }

        self.end_unused_ledger(path).await?;
        if before.is_none() {
            // This fails if another publisher uses the path.
            let _ = self.fs.remove_dir(path).await;
        }
        Ok(())
    }

    /// Uploads a state that the source had as a whole.
    async fn upload(&self, upload: &Upload<'_>, listing: &Listing, entries: &mut [Entry]) -> Result<Written> {
        let mut uploaded = upload.run(entries).await;
        if uploaded.is_ok() {
            let read = entries.iter().filter(|entry| !upload.blobs.contains_key(&entry.path));
            uploaded = listing.check_recent_files(read).await.and(uploaded);
        }

        // A file that has vanished is better reported as a change.
        match listing.check_unchanged(&self.fs).await {
            Err(error) if uploaded.is_ok() || matches!(error, Error::Conflict(_)) => Err(error),
            _ => uploaded,
        }
    }

    fn fill<'a>(
        &'a self,
        staged: &'a Staged,
        draft: Draft,
        visibility: Visibility,
        alias: Option<&'a str>,
    ) -> LocalBoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let Draft { info, provenance, listing, tables: source, metadata_file, mut warnings, .. } = draft;
            let ledger = &staged.ledger;
            warnings.extend(ledger.empty_trash().await?);
            warnings.extend(pins::take(staged, &info.inputs, &provenance.identities).await?);
            staged.set_source(&listing.root).await?;

            // The tables of a version name its directory, so its number is taken to be the next.
            let frozen = match &source {
                Some(source) => Box::pin(source.freeze(&self.fs, &listing.scope)).await?,
                None => None,
            };
            let source = source.as_ref().map(|source| source.path.as_str());
            let listing = frozen.as_ref().map_or(&listing, |frozen| &frozen.listing);
            let version = if tables::find(&listing.entries).is_empty() { 0 } else { ledger.numbering().await?.next };
            let target = Target { path: &ledger.path, version, source, metadata_file: metadata_file.as_deref() };
            let mut prepared = Box::pin(tables::prepare(&self.fs, listing, &target)).await?;
            warnings.append(&mut prepared.warnings);

            let upload = Upload {
                staged,
                root: &listing.root.clone(),
                live_root: source.filter(|_| frozen.is_some()),
                previous: previous(ledger).await?,
                blobs: prepared.blobs,
                progress: &*self.progress,
                uploaded: 0.into(),
            };
            let top = self.upload(&upload, listing, &mut prepared.entries).await?;
            if let Some(frozen) = frozen {
                warnings.extend(frozen.end(&self.fs).await);
            }

            let place = if prepared.needs_number { Place::At(version) } else { Place::Next };
            let filled = Filled { info, provenance, entries: prepared.entries, top, visibility, place };
            let release = filled.conclude(&upload, alias, &mut warnings).await?;
            Ok(Published { release, uploaded_bytes: upload.uploaded.into_inner(), warnings })
        })
    }
}

/// A staged tree that has all its files.
pub(super) struct Filled {
    pub(super) info: Info,
    pub(super) provenance: Provenance,
    pub(super) entries: Vec<Entry>,
    /// The entries of its root.
    pub(super) top: Written,
    pub(super) visibility: Visibility,
    pub(super) place: Place,
}

/// Where a tree must go among the versions. Otherwise publishing loses a race.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Next,
    /// This version, or 0, must still be the newest.
    After(u64),
    /// Its files hold this number.
    At(u64),
}

impl Filled {
    /// Numbers the tree, seals it, and moves it into the ledger. The result shows whether `alias` has moved with it.
    pub(super) async fn conclude(
        self,
        upload: &Upload<'_>,
        alias: Option<&str>,
        warnings: &mut Vec<String>,
    ) -> Result<Release> {
        let Filled { info, provenance, entries, mut top, visibility, place } = self;
        let staged = upload.staged;
        let ledger = &staged.ledger;
        staged.set_listed(visibility).await?;
        let info = manifest::completed(info, &entries);
        let provenance = Provenance { hashed_id: ledger.gives_hashed_ids().await?, ..provenance };

        // The manifest holds the number and is sealed with the tree, so the number cannot be found by retrying.
        let _locks = register::lock(ledger, &info).await?;
        let revision = ledger.revision().await?;
        if let Place::After(base) = place
            && ledger.names().await?.versions.pop_last().unwrap_or(0) != base
        {
            return Err(weft_client::Error::from(Refusal::Changed).into());
        }

        let Numbering { last, next: version, skip, is_skip_new, new_promotion } = ledger.numbering().await?;
        if matches!(place, Place::At(number) if number != version) {
            return Err(weft_client::Error::from(Refusal::Changed).into());
        }
        staged.set_skip(skip).await?;
        if version > last + 1 {
            let why = "a restore, a recovery or a failover may have lost versions with such numbers";
            warnings.push(format!("the numbers {} to {} were skipped: {why}", last + 1, version - 1));
        }

        let info = Info { version, time: manifest::now(), ..info };
        top.push((name(MANIFEST)?, staged.write_manifest(manifest::encode(&info, &provenance, &entries)).await?));
        upload.seal(staged.ino, top).await?;
        warnings.extend(register::register(staged, &info, &provenance.identities).await?);

        if last == 0 && visibility == Visibility::Listed {
            let catalog = Catalog::new(ledger.fs.clone());
            // Listing the version after the commit reports the cause.
            if let Err(error) = Box::pin(catalog.announce(&ledger.path, &ledger.volume, ledger.ino, info.kind)).await {
                tracing::debug!(%error, "the path was not announced");
            }
        }

        let dir = join(&ledger.path, version);
        consumers::register(&ledger.fs, &staged.origins, &ledger.volume, staged.ino, &dir).await?;
        Box::pin(staged.origins.apply_new(&ledger.fs, &ledger.volume, staged.ino)).await?;
        let aliases = commit(staged, &info, revision, alias).await?;
        if is_skip_new && let Err(error) = ledger.record_skip(skip).await {
            warnings.push(format!("the numbers may skip again once version {version} is retired: {error}"));
        }
        if let Some(time) = new_promotion
            && let Err(error) = ledger.record_promotion(time).await
        {
            warnings.push(format!("the numbers may skip again after version {version}: {error}"));
        }

        let mut release = Release { path: ledger.path.clone(), aliases, info };
        if release.aliases.is_empty() {
            let note = note("publish", &release.info.publisher.name);
            match ledger.set_alias(LATEST, Some(version), Expect::Any, note).await {
                Ok(()) => release.aliases.push(LATEST.into()),
                Err(error) => warnings.push(format!("@{LATEST} was not moved to {release}: {error}")),
            }
        }
        Ok(release)
    }
}

/// Gives the tree its number, which was the next one at the ledger's `revision`. Returns the aliases that have moved in
/// the same log entry: none below feature level 12.
async fn commit(staged: &Staged, info: &Info, mut revision: Revision, alias: Option<&str>) -> Result<Vec<String>> {
    let ledger = &staged.ledger;
    let version = info.version;
    let user = &info.publisher.name;
    let mut aliases: Vec<&str> = [LATEST].into_iter().chain(alias).collect();

    loop {
        let mut switches = Vec::new();
        for alias in &aliases {
            let verb = if *alias == LATEST { "publish" } else { "alias" };
            switches.push(ledger.alias_switch(alias, Some(version), Expect::Any, note(verb, user))?);
        }

        let committed = staged.publish(version, revision, note("publish", user), &switches).await;
        if lost_race(&committed) {
            // Aliases change without the lock.
            revision = ledger.revision().await?;
            if ledger.numbering().await?.next == version {
                continue;
            }
        }

        match committed {
            Ok(true) => return Ok(aliases.into_iter().rev().map(String::from).collect()),
            Ok(false) => aliases.clear(),
            // A protected alias does not keep the version back.
            Err(error) if error.is_denied() && aliases.len() > 1 => aliases.truncate(1),
            Err(error) => return Err(error),
        }
    }
}

/// The newest version's files, if this user can read them.
async fn previous(ledger: &Ledger) -> Result<Previous> {
    let Some(version) = optional(ledger.resolve(&super::Ref::latest()).await)? else { return Ok(Previous::default()) };
    let dir = join(&ledger.path, version);
    // Sharing only saves space, so an unreadable version must not prevent the next one.
    Ok(Manifest::read(&ledger.fs, &dir).await.map(|manifest| Previous::new(dir, manifest.files)).unwrap_or_default())
}
