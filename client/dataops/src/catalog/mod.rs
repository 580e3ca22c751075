//! The catalog: descriptions of data that every user of a tenant can search, including those who may not read it.

mod card;
mod columns;
mod describe;
mod formats;
mod header;
mod search;
mod stored;
mod text;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::governance::{EntryId, MAX_DOCUMENT};
use weft_client::{Kind, Refusal};

pub use self::columns::{Column, csv_rows};
pub use self::search::Search;
use self::stored::{Directory, Document, Stored, adopt, follow};
pub use self::text::decode as decode_text;
use crate::error::{At, Error, Result, optional};
use crate::governance::inspect_all;
use crate::path;
use crate::release::{self, Ledger};

/// The kinds of entries.
pub const KINDS: [&str; 7] = ["model", "dataset", "env", "report", "table", "topic", "directory"];

/// The description of a directory, as it was when it was last listed. It holds no data values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// Its current path, or `VOLUME:/path` if its volume is not attached. A name that the caller may not list is given
    /// as it was when the directory was listed, or as `…`.
    pub path: String,
    /// One of [`KINDS`].
    pub kind: String,
    /// From its `README.md`, or else its name.
    pub title: String,
    /// From its `README.md`, or else the message of its latest version.
    pub description: String,
    /// From its `README.md` and its latest version.
    pub tags: Vec<String>,
    /// The user that listed it, as the cluster authenticated it.
    pub owner: String,
    /// In bytes; for a release, of its latest version.
    pub size: u64,
    /// The newest versions of a release.
    pub versions: Vec<u64>,
    /// The columns of its Parquet, CSV, Delta and Iceberg data.
    pub columns: Vec<Column>,
}

/// An entry, as one user sees it now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Listed {
    /// The description.
    #[serde(flatten)]
    pub entry: Entry,
    /// Whether the caller may read the data.
    pub access: bool,
    /// The policies that govern the data.
    pub policies: Vec<String>,
}

/// The catalog of a cluster, as one user sees it.
#[derive(Clone)]
pub struct Catalog {
    fs: Fs,
}

impl Catalog {
    /// The catalog of a namespace.
    pub fn new(fs: Fs) -> Catalog {
        Catalog { fs }
    }

    /// Lists a release, table, topic or directory, or brings its entry up to date. Also returns warnings about files that
    /// could not be described.
    pub async fn add(&self, path: &str) -> Result<(Entry, Vec<String>)> {
        self.store(path, None).await
    }

    /// With `newest`, updates the entry of releases to end with that version, and keeps its owner.
    async fn store(&self, path: &str, newest: Option<u64>) -> Result<(Entry, Vec<String>)> {
        let path = path::canonicalize(&self.fs, &path::normalize(path)?).await?;
        let dir = self.fs.locate(&path).await?;
        if dir.found.kind != Kind::Directory || !dir.volume.is_live() {
            return Err(Error::Invalid(format!("{path} is a file or in a snapshot: only directories are listed")));
        }

        let (mut entry, mut warnings) = describe::describe(&self.fs, &path, newest.unwrap_or(u64::MAX)).await?;
        let directory = Directory::of(&self.fs, &dir.volume, dir.found.ino).await?;
        let encode = |entry: &Entry| {
            serde_json::to_string(&Document { entry: entry.clone(), directory }).expect("the keys are strings")
        };
        let all = entry.columns.len();
        while encode(&entry).len() > MAX_DOCUMENT && !entry.columns.is_empty() {
            entry.columns.truncate(entry.columns.len() * 3 / 4);
        }
        if entry.columns.len() < all {
            warnings.push(format!("the catalog lists the first {} of {all} columns", entry.columns.len()));
        }

        let stored = match newest {
            Some(_) => dir.volume.update_catalog_entry(self.fs.cred(), dir.found.ino, encode(&entry)).await,
            None => dir.volume.set_catalog_entry(self.fs.cred(), dir.found.ino, Some(encode(&entry))).await,
        };
        stored.at(&path)?;
        Ok((entry, warnings))
    }

    /// Removes the entries of a path, whether or not the directory is still there. The data stays.
    pub async fn remove(&self, path: &str) -> Result<()> {
        let path = path::normalize(path)?;
        let ids: Vec<_> = self.stored(&path).await?.into_iter().map(|stored| stored.id).collect();
        for (slot, ino) in &ids {
            let volume = self.volume(*slot).await?.ok_or_else(|| unlisted(&path))?;
            volume.set_catalog_entry(self.fs.cred(), *ino, None).await.at(&path)?;
        }
        if ids.is_empty() { Err(unlisted(&path)) } else { Ok(()) }
    }

    /// The entry of a path.
    pub async fn show(&self, path: &str) -> Result<Listed> {
        let path = path::normalize(path)?;
        self.find(&path).await?.ok_or_else(|| unlisted(&path))
    }

    /// The entries that match, best first.
    pub async fn search(&self, search: &Search) -> Result<Vec<Listed>> {
        search.check()?;
        let mut all = self.entries(Some(search.words.clone())).await?;
        follow(&self.fs, &mut all).await?;
        let mut ranked = search.rank(existing(all)).into_iter();
        let limit = search.limit.unwrap_or(usize::MAX);

        let mut found = Vec::new();
        // Entries of deleted directories drop out, so one round may not fill the list.
        while found.len() < limit && ranked.len() > 0 {
            found.extend(self.listed(ranked.by_ref().take(limit - found.len()).collect()).await?);
        }
        Ok(found)
    }

    pub(crate) async fn find(&self, path: &str) -> Result<Option<Listed>> {
        Ok(self.listed(existing(self.stored(path).await?)).await?.pop())
    }

    /// Brings the entry of a path up to date, if it has one. Returns warnings.
    pub(crate) async fn refresh(&self, path: &str) -> Vec<String> {
        let refresh = async {
            let Some(Stored { entry, .. }) = self.stored(path).await?.pop() else { return Ok(()) };
            match optional(Ledger::open(&self.fs, path).await)? {
                Some(ledger) => self.update(&ledger, &entry, Redescribe::IfNumbersDiffer).await,
                None if self.fs.try_exists(path).await? => self.add(path).await.map(drop),
                None => self.remove(path).await,
            }
        };
        refresh.await.err().map(|error| outdated(path, &error)).into_iter().collect()
    }

    /// Describes a version again, if the entry of its path describes it. Returns warnings.
    pub(crate) async fn refresh_version(&self, path: &str, version: u64) -> Vec<String> {
        let refresh = async {
            match self.stored(path).await?.pop() {
                Some(Stored { entry, .. }) if entry.versions.last() == Some(&version) => {
                    self.store(path, Some(version)).await.map(drop)
                }
                _ => Ok(()),
            }
        };
        refresh.await.err().map(|error| outdated(path, &error)).into_iter().collect()
    }

    /// Keeps the directories of a promoted volume listed that were listed while it had the slot `left`.
    pub(crate) async fn follow_promotion(
        &self,
        promoted: &weft_client::Volume,
        left: weft_client::SlotId,
    ) -> Result<()> {
        adopt(&self.fs, promoted, left, &self.entries(None).await?).await
    }

    /// Brings the entries of a volume's releases up to date after a rollback or a promotion. Returns warnings.
    pub async fn refresh_volume(&self, volume: &weft_client::Volume) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        let mut entries = match self.entries(None).await {
            // Below feature level 4 there is no catalog.
            Err(error) if matches!(error.refusal(), Some(Refusal::UpgradeRequired { .. })) => Vec::new(),
            entries => entries?,
        };

        entries.retain(|each| each.id.0 == volume.info().slot && release::Kind::parse(&each.entry.kind).is_some());
        follow(&self.fs, &mut entries).await?;

        // An entry whose directory is gone is not shown, and counts again if the rollback is undone.
        for (id, entry) in existing(entries) {
            let update = async {
                // Where the current path is not known, the entry's may lead to another directory.
                if !entry.path.starts_with('/') || optional(self.id_of(&entry.path).await)? != Some(id) {
                    return Ok(());
                }
                let Some(ledger) = optional(Ledger::open(&self.fs, &entry.path).await)? else { return Ok(()) };
                self.update(&ledger, &entry, Redescribe::Always).await
            };
            warnings.extend(update.await.err().map(|error| outdated(&entry.path, &error)));
        }
        Ok(warnings)
    }

    /// Describes the newest version that was not published as unlisted, or removes the entry if all were.
    async fn update(&self, ledger: &Ledger, entry: &Entry, when: Redescribe) -> Result<()> {
        let mut versions = ledger.versions().await?;
        let had_any = !versions.is_empty();
        while let Some(newest) = versions.last()
            && Some(newest) != entry.versions.last()
            && !ledger.is_listed(*newest).await?.unwrap_or_else(|| entry.versions.contains(newest))
        {
            versions.pop();
        }

        let shown = &versions[versions.len().saturating_sub(describe::MAX_VERSIONS)..];
        let mut is_current = shown == entry.versions;
        if is_current
            && when == Redescribe::Always
            && let Some(newest) = versions.last()
        {
            // An unlisted version is described only on request.
            is_current = ledger.is_listed(*newest).await? == Some(false);
        }

        match versions.last() {
            None if had_any => self.remove(&ledger.path).await,
            _ if is_current => Ok(()),
            newest => self.store(&ledger.path, Some(newest.copied().unwrap_or(0))).await.map(drop),
        }
    }

    /// The entries at a path. If the caller can follow it, only its directory's own entry counts, so that no other
    /// entry can pose as that. Otherwise those of directories that are gone count too.
    async fn stored(&self, path: &str) -> Result<Vec<Stored>> {
        let found = self.id_of(path).await;
        let is_followed = found.is_ok();
        let mut all = self.entries(None).await?;
        match found {
            Ok(id) => all.retain(|each| each.id == id),
            // An entry shows a path that leads nowhere only with the name that it was listed under.
            Err(error) if error.is_gone() => all.retain(|each| path::split(&each.entry.path).1 == path::split(path).1),
            Err(error) if error.refusal() == Some(&Refusal::Denied) => {}
            Err(error) => return Err(error),
        }

        follow(&self.fs, &mut all).await?;
        all.retain(|each| if is_followed { !each.is_gone } else { each.is_at(path) });
        Ok(all)
    }

    async fn id_of(&self, path: &str) -> Result<EntryId> {
        let dir = self.fs.locate(path).await?;
        Ok((dir.volume.info().slot, dir.found.ino))
    }

    /// All entries, with the paths at which they were listed.
    async fn entries(&self, words: Option<String>) -> Result<Vec<Stored>> {
        Ok(self.fs.client().catalog_entries(words).await?.into_iter().filter_map(Stored::parse).collect())
    }

    async fn volume(&self, slot: weft_client::SlotId) -> Result<Option<weft_client::Volume>> {
        let client = self.fs.client();
        match client.volumes().await?.into_iter().find(|volume| volume.slot == slot && volume.is_live()) {
            Some(volume) => Ok(Some(client.volume_by_id(volume.id).await?)),
            None => Ok(None),
        }
    }

    /// Adds the caller's access, and drops the entries whose directory is gone.
    async fn listed(&self, entries: Vec<(EntryId, Entry)>) -> Result<Vec<Listed>> {
        let mut slots = BTreeMap::<_, Vec<_>>::new();
        entries.iter().for_each(|((slot, ino), _)| slots.entry(*slot).or_default().push(*ino));

        let mut found = BTreeMap::new();
        for (slot, inos) in slots {
            let Some(volume) = self.volume(slot).await? else { continue };
            found.extend(inos.iter().map(|ino| (slot, *ino)).zip(inspect_all(&self.fs, &volume, &inos).await?));
        }

        let listed = |(id, entry)| {
            found.remove(&id).flatten().map(|dir| Listed { entry, access: dir.readable, policies: dir.policies })
        };
        Ok(entries.into_iter().filter_map(listed).collect())
    }
}

/// When the entry of releases is written again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Redescribe {
    IfNumbersDiffer,
    /// A clone and its origin give the same numbers to different versions.
    Always,
}

fn existing(entries: Vec<Stored>) -> Vec<(EntryId, Entry)> {
    entries.into_iter().filter(|each| !each.is_gone).map(|each| (each.id, each.entry)).collect()
}

fn outdated(path: &str, error: &Error) -> String {
    format!("the catalog entry of {path} is out of date: {error}")
}

fn unlisted(path: &str) -> Error {
    Error::NotFound(format!("{path} is not in the catalog: its owner can list it with `weft catalog add`"))
}
