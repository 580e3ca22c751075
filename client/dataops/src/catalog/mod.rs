//! The catalog: descriptions of data that every user of a tenant can search, including those who may not read it.

mod card;
mod columns;
mod describe;
mod formats;
mod header;
mod revise;
mod search;
mod stored;
mod text;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::governance::{EntryId, MAX_DOCUMENT};
use weft_client::site::ROOT_VOLUME;
use weft_client::{Ino, Kind, Reason, Refusal, Volume};

pub use self::columns::{Column, csv_rows};
pub(crate) use self::columns::{of_fields as columns_of_schema, on_large_stack};
use self::revise::Revision;
pub use self::search::Search;
use self::stored::{Directory, Document, Source, Stored, VersionId, follow};
pub use self::text::decode as decode_text;
use crate::error::{At, Error, Result, optional};
use crate::governance::{INSPECTED, inspect_all};
use crate::path;
use crate::release::{self, Ledger};

/// The kinds of entries.
pub const KINDS: [&str; 7] = ["model", "dataset", "env", "report", "table", "topic", "directory"];
/// How many entries of deleted directories a full catalog drops at a time.
const EVICTED: usize = 100;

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
        self.store(path, None, false).await
    }

    /// Lists an Iceberg table. Unless it is new, it keeps its owner.
    pub(crate) async fn add_table(&self, path: &str, is_new: bool) -> Result<()> {
        self.store(path, None, !is_new).await.map(drop)
    }

    pub(crate) async fn has(&self, path: &str) -> Result<bool> {
        Ok(!self.stored(path).await?.is_empty())
    }

    /// Lists releases up to a version.
    pub(crate) async fn add_version(&self, path: &str, newest: u64) -> Result<()> {
        self.store(path, Some(newest), false).await.map(drop)
    }

    /// Lets readers find a path's first version, even if its publisher is killed before it lists that.
    pub(crate) async fn announce(&self, path: &str, volume: &Volume, dir: Ino, kind: release::Kind) -> Result<()> {
        let entry = Entry { path: path.into(), kind: kind.to_string(), ..Entry::default() };
        let document = Document::placeholder(entry, Directory::of(&self.fs, volume, dir).await?);
        volume.set_catalog_entry(self.fs.cred(), dir, Some(document)).await.at(path)
    }

    /// With `newest`, the entry of releases ends with that version. An update keeps its owner.
    async fn store(&self, path: &str, newest: Option<u64>, is_update: bool) -> Result<(Entry, Vec<String>)> {
        let path = path::canonicalize(&self.fs, &path::normalize(path)?).await?;
        let dir = self.fs.locate(&path).await?;
        if dir.found.kind != Kind::Directory || !dir.volume.is_live() {
            return Err(Error::Invalid(format!("{path} is a file or in a snapshot: only directories are listed")));
        }

        let (mut entry, mut warnings) = describe::describe(&self.fs, &path, newest.unwrap_or(u64::MAX)).await?;
        let directory = Directory::of(&self.fs, &dir.volume, dir.found.ino).await?;
        let version = match entry.versions.last() {
            Some(newest) => Some(VersionId::of(&Ledger::open(&self.fs, &path).await?, *newest).await?),
            None => None,
        };
        let source = Some(Source { volume: dir.volume.id().0, version });

        let encode = |entry: &Entry| {
            serde_json::to_string(&Document { entry: entry.clone(), directory, source }).expect("the keys are strings")
        };
        let all = entry.columns.len();
        while encode(&entry).len() > MAX_DOCUMENT && !entry.columns.is_empty() {
            entry.columns.truncate(entry.columns.len() * 3 / 4);
        }
        if entry.columns.len() < all {
            warnings.push(format!("the catalog lists the first {} of {all} columns", entry.columns.len()));
        }

        let mut stored = match is_update {
            true => dir.volume.update_catalog_entry(self.fs.cred(), dir.found.ino, encode(&entry)).await,
            false => dir.volume.set_catalog_entry(self.fs.cred(), dir.found.ino, Some(encode(&entry))).await,
        };
        if matches!(stored, Err(weft_client::Error::Refused(Refusal::NoSpace { .. }))) && !is_update {
            self.evict().await?;
            stored = dir.volume.set_catalog_entry(self.fs.cred(), dir.found.ino, Some(encode(&entry))).await;
        }
        stored.at(&path)?;
        Ok((entry, warnings))
    }

    /// Makes room in a full catalog, at the cost of entries that only a rollback could show again.
    async fn evict(&self) -> Result<()> {
        let mut all = self.entries(None).await?;
        follow(&self.fs, &mut all).await?;
        all.retain(|each| each.is_gone);
        all.truncate(EVICTED);

        for Stored { id: (slot, dir), .. } in all {
            let Some(volume) = self.volume(slot).await? else { continue };
            if let Err(error) = volume.set_catalog_entry(self.fs.cred(), dir, None).await {
                tracing::debug!(%error, "the entry of a deleted directory stays");
            }
        }
        Ok(())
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
        let mut ranked = search.rank(self.current(all).await?).into_iter();
        let limit = search.limit.unwrap_or(usize::MAX);

        let mut found = Vec::new();
        // Entries of deleted directories drop out, so one round may not fill the list.
        while found.len() < limit && ranked.len() > 0 {
            let mut listed = self.listed(ranked.by_ref().take(limit - found.len()).collect()).await?;
            // A match must not reveal a column that is withheld.
            listed.retain(|each| each.access || !search.rank(vec![((), each.entry.clone())]).is_empty());
            found.extend(listed);
        }
        Ok(found)
    }

    /// The current paths of all entries.
    pub(crate) async fn paths(&self) -> Result<Vec<String>> {
        let mut all = self.entries(None).await?;
        follow(&self.fs, &mut all).await?;
        Ok(all.into_iter().map(|stored| stored.entry.path).collect())
    }

    pub(crate) async fn find(&self, path: &str) -> Result<Option<Listed>> {
        let current = self.current(self.stored(path).await?).await?;
        Ok(self.listed(current).await?.pop())
    }

    /// Brings the entry of a path up to date, if it has one. Returns warnings.
    pub(crate) async fn refresh(&self, path: &str) -> Vec<String> {
        let refresh = async {
            let Some(stored) = self.stored(path).await?.pop() else { return Ok(()) };
            if let Some(ledger) = optional(Ledger::open(&self.fs, path).await)? {
                return self.update(&ledger.path, &stored, Revision::of(&ledger, &stored).await?).await;
            }
            if !stored.is_withdrawn && self.fs.try_exists(path).await? {
                return self.add(path).await.map(drop);
            }

            // The entry of a deleted directory is not shown. It stays wherever a rollback can bring that back.
            match self.volume(stored.id.0).await? {
                Some(volume) if volume.info().name == ROOT_VOLUME => self.remove(path).await,
                _ => Ok(()),
            }
        };
        refresh.await.err().map(|error| outdated(path, &error)).into_iter().collect()
    }

    /// Describes a version again, if the entry of its path describes it. Returns warnings.
    pub(crate) async fn refresh_version(&self, path: &str, version: u64) -> Vec<String> {
        let refresh = async {
            match self.stored(path).await?.pop() {
                Some(stored) if stored.is_stale => self.update_stale(&stored).await,
                Some(Stored { entry, .. }) if entry.versions.last() == Some(&version) => {
                    self.store(path, Some(version), true).await.map(drop)
                }
                _ => Ok(()),
            }
        };
        refresh.await.err().map(|error| outdated(path, &error)).into_iter().collect()
    }

    /// Stores the entries of a volume's releases again after a rollback or a promotion. Until then, each reader
    /// describes those that it may read. Returns warnings.
    pub async fn refresh_volume(&self, volume: &Volume) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        let mut entries = match self.entries(None).await {
            // Below feature level 4 there is no catalog.
            Err(error) if matches!(error.refusal(), Some(Refusal::UpgradeRequired { .. })) => Vec::new(),
            entries => entries?,
        };

        entries.retain(|each| each.id.0 == volume.info().slot && each.may_have_versions());
        follow(&self.fs, &mut entries).await?;

        // An entry whose directory is gone is not shown, and counts again if the rollback is undone.
        entries.retain(|each| !each.is_gone);
        for mut stored in entries {
            stored.is_stale = true;
            warnings.extend(self.update_stale(&stored).await.err().map(|error| outdated(&stored.entry.path, &error)));
        }
        Ok(warnings)
    }

    /// Takes an erased version out of the entries that its ledger has in related volumes. Returns warnings.
    pub(crate) async fn refresh_copies(&self, own: &Volume, ledger: Ino, version: u64) -> Result<Vec<String>> {
        let mut entries = self.entries(None).await?;
        entries.retain(|each| each.id.1 == ledger && each.entry.versions.contains(&version));
        follow(&self.fs, &mut entries).await?;

        let mut warnings = Vec::new();
        for volume in own.relatives().await? {
            let slot = volume.info().slot;
            let Some(stored) = entries.iter().find(|each| each.id.0 == slot && !each.is_gone) else { continue };
            // A clone gives the same numbers to other versions.
            if !volume.erased_versions(self.fs.cred(), ledger).await?.contains(&version) {
                continue;
            }

            let path = &stored.entry.path;
            let is_updated = match self.revision(stored).await {
                Ok(Some(revision)) => self.update(path, stored, revision).await.is_ok(),
                _ => false,
            };
            if !is_updated {
                volume.set_catalog_entry(self.fs.cred(), ledger, None).await.at(path)?;
                warnings.push(format!("{path} was taken out of the catalog: `weft catalog add` lists it again"));
            }
        }
        Ok(warnings)
    }

    async fn update_stale(&self, stored: &Stored) -> Result<()> {
        let Some(revision) = self.revision(stored).await? else { return Ok(()) };
        self.update(&stored.entry.path, stored, revision).await
    }

    async fn update(&self, path: &str, stored: &Stored, revision: Revision) -> Result<()> {
        match revision {
            Revision::Keep => Ok(()),
            Revision::Describe(newest) => self.store(path, Some(newest), true).await.map(drop),
            Revision::Withdraw => {
                let (slot, dir) = stored.id;
                let volume = self.volume(slot).await?.ok_or_else(|| unlisted(path))?;
                volume.update_catalog_entry(self.fs.cred(), dir, stored.withdrawal(volume.id())).await.at(path)
            }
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

    async fn volume(&self, slot: weft_client::SlotId) -> Result<Option<Volume>> {
        let client = self.fs.client();
        match client.volumes().await?.into_iter().find(|volume| volume.slot == slot && volume.is_live()) {
            Some(volume) => Ok(Some(client.volume_by_id(volume.id).await?)),
            None => Ok(None),
        }
    }

    /// Adds the caller's access to what each entry describes, and drops the entries and versions that are gone.
    async fn listed(&self, entries: Vec<(EntryId, Entry)>) -> Result<Vec<Listed>> {
        let mut slots = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        for ((slot, dir), entry) in &entries {
            let (dirs, versions) = slots.entry(*slot).or_default();
            dirs.push(*dir);
            versions.extend(entry.versions.iter().map(|version| (*dir, *version)));
        }

        let mut found = BTreeMap::new();
        let mut present = BTreeMap::new();
        for (slot, (dirs, versions)) in slots {
            let Some(volume) = self.volume(slot).await? else { continue };
            let inspections = match inspect_all(&self.fs, &volume, &dirs).await {
                Err(error) if error.reason() == Reason::RecordsLost => continue,
                inspections => inspections?,
            };
            found.extend(dirs.iter().map(|dir| (slot, *dir)).zip(inspections));

            for some in versions.chunks(INSPECTED) {
                let inspections = volume.inspect_versions(self.fs.cred(), some).await?;
                let keys = some.iter().map(|(dir, version)| ((slot, *dir), *version));
                present.extend(keys.zip(inspections).filter_map(|(key, inspection)| Some((key, inspection?))));
            }
        }

        let mut listed = Vec::new();
        for (id, mut entry) in entries {
            let Some(Some(mut data)) = found.remove(&id) else { continue };
            // A version may have policies that its path lacks. Nodes below feature level 12 find no version.
            if let Some(newest) = entry.versions.last().and_then(|newest| present.get(&(id, *newest))) {
                data = newest.clone();
                entry.versions.retain(|version| present.contains_key(&(id, *version)));
            }

            // Columns without a type may be a record. The servers withhold them by policies, but not by permissions.
            if !data.readable {
                entry.columns.retain(|column| column.kind.is_some());
            }
            listed.push(Listed { entry, access: data.readable, policies: data.policies });
        }
        Ok(listed)
    }
}

fn outdated(path: &str, error: &Error) -> String {
    format!("the catalog entry of {path} is out of date: {error}")
}

fn unlisted(path: &str) -> Error {
    Error::NotFound(format!("{path} is not in the catalog: its owner can list it with `weft catalog add`"))
}
