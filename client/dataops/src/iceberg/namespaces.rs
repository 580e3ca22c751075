//! Namespaces: directories with a `.iceberg` directory, which holds their properties and the names of their tables.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::{Attr, Expect, Kind};
pub(crate) use weft_core::access::guard::tables::{ENTRY_SUFFIX, NAMES_DIR, entry_of};
use weft_core::access::guard::tables::{TableLink, TableSearch};

use super::error::{Error, Result, invalid};
use super::files::Files;
use super::names::{self, TableName, escape, namespace_path, unescape};
use super::pointer::{POINTER, Pointer};
use super::{Warehouse, releases};
use crate::dir::{Dir, encode};
use crate::error::At;
use crate::path::{is_within, split};
use crate::release::{FileLock, Source};

pub(crate) const PROPERTIES: &str = "namespace.json";
/// Its holder gives out names in the namespace, or drops it.
const LOCK: &str = "lock";
/// Trino puts new tables below it.
const LOCATION: &str = "location";
const CONCURRENCY: usize = 32;

type Properties = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct Stored {
    properties: Properties,
}

/// A table's name in its namespace.
#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The way from the namespace to the table's directory. It is relative, so a copy never leads to its origin.
    directory: String,
    /// The way to where the table is until its directory has moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    former: Option<String>,
}

impl Entry {
    /// The way from a namespace to the directory that the entry with this escaped name leads to.
    pub(crate) async fn way(fs: &Fs, namespace: &Source, escaped: &str) -> crate::Result<String> {
        let decode = |json: Bytes| serde_json::from_slice::<Entry>(&json).map_err(|error| error.to_string());
        let entries = Files::new(fs, namespace.below(NAMES_DIR));
        let Entry { directory, former } = entries.decode(&format!("{escaped}{ENTRY_SUFFIX}"), decode).await?;
        match former {
            Some(former) if namespace.find(fs, &directory).await?.is_none() => Ok(former),
            _ => Ok(directory),
        }
    }
}

/// The REST specification's `UpdateNamespacePropertiesResponse`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PropertyChanges {
    /// The keys that were set.
    pub updated: Vec<String>,
    /// The keys that were removed.
    pub removed: Vec<String>,
    /// The keys to remove that the namespace did not have.
    pub missing: Vec<String>,
}

#[derive(Clone)]
pub(super) struct Namespace {
    pub(super) dir: Dir,
    names: Dir,
}

/// A name that may be a table's.
pub(super) struct Candidate {
    name: String,
    /// The caller may not read the pointer that would tell.
    is_denied: bool,
}

/// A table that has a name.
pub(super) struct Found {
    pub(super) dir: Dir,
    pub(super) pointer: Pointer,
    /// That of the pointer's file.
    pub(super) revision: Attr,
    /// That of the entry in the namespace, if the caller may read it.
    entry_revision: Option<Attr>,
}

impl Warehouse {
    /// The namespaces in `parent`, which is empty for the top.
    pub async fn namespaces(&self, parent: &[String]) -> Result<Vec<Vec<String>>> {
        let dir = match parent {
            [] => self.root.clone(),
            _ if releases::reference(parent).is_some() => return Ok(Vec::new()),
            _ => self.namespace(parent).await?.dir,
        };

        let name_of = |(escaped, attr): (String, Attr)| {
            let dir = dir.listed(&escaped, attr);
            async move {
                match Namespace::of(dir).await {
                    Err(Error::Other(error)) if error.is_denied() || error.is_gone() => Ok(None),
                    found => Ok::<_, Error>(found?.and(unescape(&escaped))),
                }
            }
        };
        let names = stream::iter(dir.subdirectories().await?).map(name_of).buffered(CONCURRENCY);
        let names: Vec<Option<String>> = names.try_collect().await?;
        Ok(names.into_iter().flatten().map(|name| [parent, &[name]].concat()).collect())
    }

    /// Creates a namespace, in a directory that may exist. Returns its properties.
    pub async fn create_namespace(&self, namespace: &[String], mut properties: Properties) -> Result<Properties> {
        releases::check_writable(namespace)?;
        let path = namespace_path(namespace)?;
        self.take_location(&path, &mut properties)?;
        self.check_can_govern().await?;

        let parent = match &namespace[..namespace.len() - 1] {
            [] => self.root.clone(),
            parent => self.namespace(parent).await?.dir,
        };
        let dir = self.make(&parent, split(&path).1).await?;
        if dir.entry(POINTER).await?.is_some() {
            return Err(Error::Exists(format!("{} is the directory of a table", self.url(&path))));
        }

        let names = self.make(&dir, NAMES_DIR).await?;
        if !names.swap(PROPERTIES, encode(&Stored { properties: properties.clone() }), None).await? {
            return Err(Error::Exists(format!("the namespace {} already exists", namespace.join("."))));
        }
        properties.insert(LOCATION.into(), self.url(&path));
        Ok(properties)
    }

    /// The properties of a namespace. They include its `location`.
    pub async fn namespace_properties(&self, namespace: &[String]) -> Result<Properties> {
        if releases::reference(namespace).is_some() {
            return Ok(Properties::from([(LOCATION.into(), self.url(""))]));
        }

        let Namespace { dir, names } = self.namespace(namespace).await?;
        let Stored { mut properties } = names.read(PROPERTIES).await?.ok_or_else(|| no_namespace(namespace))?;
        properties.insert(LOCATION.into(), self.url(&dir.path));
        Ok(properties)
    }

    /// Sets and removes properties, all or none.
    pub async fn update_namespace(
        &self,
        namespace: &[String],
        mut updates: Properties,
        removals: BTreeSet<String>,
    ) -> Result<PropertyChanges> {
        releases::check_writable(namespace)?;
        let found = self.namespace(namespace).await?;
        let updated = updates.keys().cloned().collect();
        self.take_location(&found.dir.path, &mut updates)?;

        let _lock = found.lock(namespace).await?;
        let stored = found.names.read_revision(PROPERTIES).await?;
        let (Stored { mut properties }, revision) = stored.ok_or_else(|| no_namespace(namespace))?;
        let (removed, missing) = removals.into_iter().partition(|key| properties.remove(key).is_some());
        properties.extend(updates);

        if !found.names.swap(PROPERTIES, encode(&Stored { properties }), Some(revision)).await? {
            return Err(Error::Conflict("the namespace's properties were replaced".into()));
        }
        Ok(PropertyChanges { updated, removed, missing })
    }

    /// Drops a namespace without tables and namespaces. Its directory stays, with its policies and any other files.
    pub async fn drop_namespace(&self, namespace: &[String]) -> Result<()> {
        releases::check_writable(namespace)?;
        let found = self.namespace(namespace).await?;
        let _lock = found.lock(namespace).await?;

        if !self.tables(namespace).await?.is_empty() || !self.namespaces(namespace).await?.is_empty() {
            return Err(Error::NotEmpty(namespace.join(".")));
        }
        Ok(found.names.remove(PROPERTIES).await?)
    }

    /// The tables of a namespace, including those that the caller may not read.
    pub async fn tables(&self, namespace: &[String]) -> Result<Vec<TableName>> {
        if let Some(at) = releases::reference(namespace) {
            let names = Box::pin(self.released_tables(&at)).await?;
            return Ok(names.iter().map(|name| TableName::new(namespace, name)).collect());
        }

        let found = self.namespace(namespace).await?;
        let mut candidates = Box::pin(self.candidates(&found)).await?;
        if candidates.iter().any(|each| each.is_denied) {
            let stale = Box::pin(self.stale_names(&found)).await?;
            candidates.retain(|each| !each.is_denied || !stale.contains(&each.name));
        }
        Ok(candidates.iter().map(|each| TableName::new(namespace, &each.name)).collect())
    }

    /// The names in a namespace, except those that the caller can see to be left over.
    pub(super) async fn candidates(&self, found: &Namespace) -> Result<Vec<Candidate>> {
        let entries = found.names.entries_of_kind(Kind::File).await?;
        let names: Vec<String> =
            entries.iter().filter_map(|(entry, _)| unescape(entry.strip_suffix(ENTRY_SUFFIX)?)).collect();

        let check = |name: String| async move {
            let table = self.find_in(found, &name).await;
            let is_denied = matches!(&table, Err(Error::Other(error)) if error.is_denied());
            let may_exist = match table {
                Err(Error::Other(error)) if !error.is_transient() => true,
                table => table?.is_some(),
            };
            Ok::<_, Error>(may_exist.then_some(Candidate { name, is_denied }))
        };
        let all: Vec<Option<Candidate>> = stream::iter(names).map(check).buffered(CONCURRENCY).try_collect().await?;
        Ok(all.into_iter().flatten().collect())
    }

    /// The names that renamed or dropped tables have left. The cluster reads the pointers that the caller may not.
    async fn stale_names(&self, namespace: &Namespace) -> Result<BTreeSet<String>> {
        let names = &namespace.names;
        if !names.fs.client().is_authenticated() {
            return Ok(BTreeSet::new());
        }

        let links = self.links(names, &names.path).await?;
        let stale = links.iter().filter(|link| !link.is_current);
        Ok(stale.filter_map(|link| unescape(split(&link.name).1)).collect())
    }

    /// Asks the cluster where the entries at a path lead. `names` is the directory that holds them.
    async fn links(&self, names: &Dir, path: &str) -> Result<Vec<TableLink>> {
        let bucket = self.path_in_volume().await?;
        let epoch = (!names.volume.is_live()).then(|| names.volume.epoch());
        let search = TableSearch::new(epoch, &format!("{bucket}{path}"));

        let links = Box::pin(names.fs.client().tables(names.fs.cred(), names.volume.info(), search)).await;
        Ok(links.at(&names.path)?)
    }

    pub(super) async fn namespace(&self, namespace: &[String]) -> Result<Namespace> {
        let Some(dir) = self.directory(&namespace_path(namespace)?).await? else { return Err(no_namespace(namespace)) };
        Namespace::of(dir).await?.ok_or_else(|| no_namespace(namespace))
    }

    /// Whether this namespace is the nearest above a path.
    pub(super) async fn is_inside(&self, path: &str, namespace: &Namespace) -> Result<bool> {
        let mut above = split(path).0;
        while above != namespace.dir.path && is_within(above, &namespace.dir.path) {
            if let Some(dir) = self.directory(above).await?
                && Namespace::of(dir).await?.is_some()
            {
                return Ok(false);
            }
            above = split(above).0;
        }
        Ok(above == namespace.dir.path)
    }

    /// An entry that leads to no table of that name is left over from an interrupted call, and counts as absent.
    pub(super) async fn find_in(&self, namespace: &Namespace, name: &str) -> Result<Option<Found>> {
        let entry = namespace.names.unreported().read_revision::<Entry>(&entry_name(name)?).await?;
        let Some((entry, entry_revision)) = entry else { return Ok(None) };
        let ways = [Some(&entry.directory), entry.former.as_ref()];
        for path in ways.into_iter().flatten().filter_map(|way| names::follow(&namespace.dir.path, way)) {
            if let Some(found) = self.find_at(namespace, name, &path).await? {
                return Ok(Some(Found { entry_revision: Some(entry_revision), ..found }));
            }
        }
        Ok(None)
    }

    /// For a user who has a share of the table alone, and may not read the names of its namespace.
    pub(super) async fn find_shared(&self, table: &TableName) -> Result<Option<(Namespace, Found)>> {
        let Some(dir) = self.directory(&namespace_path(&table.namespace)?).await? else { return Ok(None) };
        let Some(names) = dir.subdirectory(NAMES_DIR).await? else { return Ok(None) };

        let bucket = self.path_in_volume().await?;
        let entry = format!("{}/{}", names.path, entry_name(&table.name)?);
        let links = self.links(&names, &entry).await?;
        let Some(path) = links.first().and_then(|link| link.directory.strip_prefix(bucket)) else { return Ok(None) };

        let namespace = Namespace { dir, names };
        Ok(self.find_at(&namespace, &table.name, path).await?.map(|found| (namespace, found)))
    }

    async fn find_at(&self, namespace: &Namespace, name: &str, path: &str) -> Result<Option<Found>> {
        let Some(dir) = self.directory(path).await? else { return Ok(None) };
        let Some((pointer, revision)) = dir.unreported().read_revision::<Pointer>(POINTER).await? else {
            return Ok(None);
        };

        let pointer = pointer.checked(&self.url(path))?;
        let is_named = pointer.name == Some(namespace.name_for(&dir.path, name));
        Ok(is_named.then_some(Found { dir, pointer, revision, entry_revision: None }))
    }

    /// Whether a name leads to the directory with this pointer. None does to a copy.
    pub(super) async fn is_named(&self, dir: &Dir, pointer: &Pointer) -> Result<bool> {
        let Some(name) = &pointer.name else { return Ok(false) };
        let Some(namespace) = names::follow(&dir.path, &name.namespace) else { return Ok(false) };
        Ok(self.directory_of(&namespace, &name.table).await?.is_some_and(|found| found.path == dir.path))
    }

    /// The directory of a table, by the path of its namespace and its name.
    pub(super) async fn directory_of(&self, namespace: &str, name: &str) -> Result<Option<Dir>> {
        let Some(dir) = self.directory(namespace).await? else { return Ok(None) };
        let Some(namespace) = Namespace::of(dir).await? else { return Ok(None) };
        Ok(self.find_in(&namespace, name).await?.map(|found| found.dir))
    }

    /// Tidies up after a table has lost its name. Another may have taken that since.
    pub(super) async fn remove_entry(&self, namespace: &Namespace, name: &str, former: &Found) {
        let (Ok(entry), Some(revision)) = (entry_name(name), &former.entry_revision) else { return };
        if self.has_own_policy(&former.dir, &namespace.dir).await {
            return;
        }
        if let Err(error) = namespace.names.remove_revision(&entry, revision).await {
            tracing::debug!(%error, "an entry without a table stays");
        }
    }

    /// The location follows from the name, so that a clone has its own.
    fn take_location(&self, path: &str, properties: &mut Properties) -> Result<()> {
        let url = self.url(path);
        match properties.remove(LOCATION) {
            Some(given) if super::format::Location::new(&given).as_str() != url => {
                Err(invalid(format!("the location of this namespace is always {url}: leave out the property")))
            }
            _ => Ok(()),
        }
    }
}

impl Namespace {
    pub(super) async fn of(dir: Dir) -> Result<Option<Namespace>> {
        let Some(names) = dir.subdirectory(NAMES_DIR).await? else { return Ok(None) };
        Ok(names.entry(PROPERTIES).await?.map(|_| Namespace { dir, names }))
    }

    /// Fails if the namespace has been dropped meanwhile.
    pub(super) async fn lock(&self, shown: &[String]) -> Result<FileLock> {
        let (lock, _) = self.names.lock(LOCK).await?;
        self.names.entry(PROPERTIES).await?.map(|_| lock).ok_or_else(|| no_namespace(shown))
    }

    pub(super) fn name_for(&self, dir: &str, name: &str) -> super::pointer::Name {
        super::pointer::Name { namespace: names::relative(dir, &self.dir.path), table: name.into() }
    }

    /// The caller holds the lock, and has found the name free. It takes effect with the table's pointer.
    pub(super) async fn put_entry(&self, name: &str, dir: &str, former: Option<&str>, _lock: &FileLock) -> Result<()> {
        let way = |path| names::relative(&self.dir.path, path);
        let entry = Entry { directory: way(dir), former: former.map(way) };
        self.names.put(&entry_name(name)?, encode(&entry), None, Expect::Any).await?;
        Ok(())
    }

    /// Undoes [`Namespace::put_entry`] for a name that no table has got. It counts as absent even if this fails.
    pub(super) async fn withdraw_entry(&self, name: &str, former: Option<String>, lock: &FileLock) -> Result<()> {
        match former {
            Some(dir) => self.put_entry(name, &dir, None, lock).await,
            None => Ok(self.names.remove(&entry_name(name)?).await?),
        }
    }

    /// Where the entry of a free name leads, if it has stayed.
    pub(super) async fn former_path(&self, name: &str) -> Result<Option<String>> {
        let entry = self.names.unreported().read::<Entry>(&entry_name(name)?).await?;
        Ok(entry.and_then(|entry| names::follow(&self.dir.path, &entry.directory)))
    }
}

fn entry_name(table: &str) -> Result<String> {
    Ok(escape(table)? + ENTRY_SUFFIX)
}

fn no_namespace(namespace: &[String]) -> Error {
    Error::NoNamespace(namespace.join("."))
}
