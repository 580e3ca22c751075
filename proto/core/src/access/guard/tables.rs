//! Where the names of Iceberg tables lead, for a governor who may not read them. The layout is that of
//! `docs/internals/iceberg.md`. Its files are so small that they are in their records.

use serde_json::Value;

use super::erased::entries;
use super::ledger::{descend, inline_text};
use super::paths::{names_to, text};
use super::{Judge, seen, split};
use crate::access::ended_shares::first_of;
use crate::access::{Acl, EXECUTE, READ, Who};
use crate::governance::governs;
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Attr, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::{clone, records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// The directory in a namespace that has an entry for each name.
pub const NAMES_DIR: &str = ".iceberg";
/// Ends the file name of an entry.
pub const ENTRY_SUFFIX: &str = ".table";
/// The file in a table's directory. It is hidden, so that an engine's removal of orphan files leaves it.
pub const POINTER: &str = ".weft-table.json";
const PAGE: usize = 1024;

/// Where to look for tables. Paths begin at the volume's root, which is the empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableSearch {
    /// The snapshot, if any.
    pub epoch: Option<Epoch>,
    /// A namespace, its [`NAMES_DIR`], an entry in that, or a table's directory.
    pub path: String,
    /// Whether to look for namespaces in a directory that is none.
    pub is_bucket: bool,
    /// The [`TablePage::next`] of the page before.
    pub after: Option<Name>,
}

/// The answer to a [`TableSearch`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TablePage {
    /// What it has found.
    pub tables: Vec<TableLink>,
    /// The paths to search too.
    pub below: Vec<String>,
    /// `None` on the last page.
    pub next: Option<Name>,
    /// On a governor's first page: the next snapshot that has something at the path. The live volume counts as the first.
    pub later: Option<Epoch>,
}

/// An entry of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct TableLink {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// Where it leads.
    pub directory: String,
    /// False if it is left over from a former table.
    pub is_current: bool,
}

impl TableSearch {
    /// The first page of a path.
    pub fn new(epoch: Option<Epoch>, path: &str) -> TableSearch {
        TableSearch { epoch, path: path.trim_end_matches('/').into(), ..TableSearch::default() }
    }
}

impl TablePage {
    /// The searches that follow the one that this page answers.
    pub fn further(&self, search: &TableSearch) -> Vec<TableSearch> {
        let below = self.below.iter().map(|path| TableSearch::new(search.epoch, path));
        below.chain(self.next.is_some().then(|| TableSearch { after: self.next.clone(), ..search.clone() })).collect()
    }
}

impl TableLink {
    /// The path of its entry.
    pub fn entry(&self) -> String {
        let (namespace, name) = self.name.rsplit_once('/').unwrap_or_default();
        format!("{namespace}/{NAMES_DIR}/{name}{ENTRY_SUFFIX}")
    }
}

/// A name as a file name. Engines disagree about `%` and other signs in URLs, so each of their bytes becomes `~XX`.
pub fn escape(name: &str) -> String {
    let mut escaped = String::new();
    for (at, letter) in name.char_indices() {
        if letter.is_alphanumeric() || matches!(letter, '_' | '-') || letter == '.' && at > 0 {
            escaped.push(letter);
        } else {
            escaped.extend(letter.to_string().bytes().map(|byte| format!("~{byte:02X}")));
        }
    }
    escaped
}

/// Where a relative path leads; `None` if that is above the root.
pub fn follow(from: &str, way: &str) -> Option<String> {
    let mut parts = components(from);
    for part in components(way) {
        if part == ".." {
            parts.pop()?;
        } else {
            parts.push(part);
        }
    }
    Some(format!("/{}", parts.join("/")))
}

fn components(path: &str) -> Vec<&str> {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect()
}

impl Judge<'_> {
    /// A user who is no governor finds only what it may read.
    ///
    /// # Errors
    /// The store failed. The inner error: the volume or the snapshot is gone.
    pub fn tables(&self, search: &TableSearch) -> Result<Result<TablePage, Refusal>, ViewError> {
        let find = || -> Result<TablePage, Fail> {
            let is_governor = governs(self.subject.user, self.subject.tenant);
            let state = State { layers: seen(self.view, self.volume, search.epoch)?, volume: self.volume };

            // The name of a table is known to all who may read that.
            let guarded = state.link(&search.path)?.map_or_else(|| search.path.clone(), |table| table.directory);
            let may_read = |ino| Ok::<_, ViewError>(self.inspect_at(search.epoch, ino)?.is_some_and(|it| it.readable));

            let mut page = TablePage::default();
            if let Some(ino) = state.find(&search.path)?
                && (is_governor || state.find(&guarded)?.map_or(Ok(false), may_read)?)
            {
                page = state.page(search, ino)?;
            }
            if is_governor && search.after.is_none() {
                page.later = self.later_snapshot(search)?;
            }
            Ok(page)
        };
        split(find())
    }

    fn later_snapshot(&self, search: &TableSearch) -> Result<Option<Epoch>, Fail> {
        let path = &search.path;
        let is_own_sign = path.is_empty() || entry_of(path).is_some();
        let sign = if is_own_sign { path.clone() } else { format!("{path}/{NAMES_DIR}") };

        // A clone also has the earlier snapshots of its origins.
        let mut epoch = search.epoch.unwrap_or(Epoch(0));
        for (holder, last) in clone::ancestry(self.view, self.volume)?.into_iter().rev() {
            while let Some(next) = snapshot::above(self.view, holder, epoch)?.filter(|next| next.epoch <= last) {
                epoch = next.epoch;
                let state = State { layers: seen(self.view, self.volume, Some(epoch))?, volume: self.volume };
                if state.find(&sign)?.is_some() {
                    return Ok(Some(epoch));
                }
            }
        }
        Ok(None)
    }
}

/// As [`Judge::tables`], for the cluster itself.
///
/// # Errors
/// The store failed. The inner error: the volume or the snapshot is gone.
pub fn page(view: &dyn View, volume: VolumeId, search: &TableSearch) -> Result<Result<TablePage, Refusal>, ViewError> {
    let find = || {
        let state = State { layers: seen(view, volume, search.epoch)?, volume };
        state.find(&search.path)?.map_or_else(|| Ok(TablePage::default()), |ino| state.page(search, ino))
    };
    split(find())
}

/// For the path of an entry: that of its namespace, and the escaped name.
pub fn entry_of(path: &str) -> Option<(&str, &str)> {
    let (names, file) = path.rsplit_once('/')?;
    let (namespace, last) = names.rsplit_once('/').unwrap_or(("", names));
    Some((namespace, file.strip_suffix(ENTRY_SUFFIX).filter(|_| last == NAMES_DIR)?))
}

/// Whether the text of an entry leads out of its namespace.
pub fn leads_out(entry: &[u8]) -> bool {
    let entry: Value = serde_json::from_slice(entry).unwrap_or_default();
    entry["directory"].as_str().is_some_and(|way| way.starts_with("../"))
}

/// The namespace of the name that a pointer in `dir` claims.
pub fn namespace_of(dir: &str, pointer: &[u8]) -> Option<String> {
    let name = claimed_name(dir, &serde_json::from_slice(pointer).ok()?)?;
    Some(name.rsplit_once('/')?.0.into())
}

/// Whether a namespace is closed to someone who may read a table's directory.
pub fn keeps_out_a_reader(namespace: &Attr, table: &Attr) -> bool {
    let acl_of = |attr: &Attr| attr.acl.clone().unwrap_or_else(|| Acl::from_mode(attr.mode));
    let namespace = acl_of(namespace);
    let table = acl_of(table);

    let all = table.users().map(Who::User).chain(table.groups().map(Who::Group)).chain([Who::Others]);
    let mut readers = all.filter(|who| table.effective(*who).unwrap_or(0) & READ != 0);
    readers.any(|who| namespace.effective(who).or(namespace.effective(Who::Others)).unwrap_or(0) & EXECUTE == 0)
}

fn claimed_name(dir: &str, pointer: &Value) -> Option<String> {
    let has_moved = pointer["moving"]["to"].as_str().is_some_and(|to| dir.ends_with(to));
    let name = if has_moved { &pointer["moving"]["name"] } else { &pointer["name"] };
    follow(dir, &format!("{}/{}", name["namespace"].as_str()?, escape(name["table"].as_str()?)))
}

/// The paths that directories have in another volume or snapshot of their space. One that was restored may have its original's.
///
/// # Errors
/// The store failed. The inner error: a volume or a snapshot is gone.
pub fn places_in(
    view: &dyn View,
    (volume, epoch): (VolumeId, Option<Epoch>),
    dirs: &[String],
    (other, other_epoch): (VolumeId, Option<Epoch>),
) -> Result<Result<Vec<Option<String>>, Refusal>, ViewError> {
    let find = || -> Result<_, Fail> {
        let space = records::head(view, volume)?.space;
        let here = State { layers: seen(view, volume, epoch)?, volume };
        let there = seen(view, other, other_epoch)?;

        let place_of = |dir: &String| {
            let Some(ino) = here.find(dir)? else { return Ok(None) };
            let own = Birth { ino, time: records::inode(&here.layers, volume, ino)?.btime };
            for birth in [own, first_of(view, space, own)?] {
                let found = records::inode_if(&there, other, birth.ino)?;
                if found.is_some_and(|it| it.kind == Kind::Directory && it.btime == birth.time && it.nlink > 0) {
                    return Ok(Some(text(&names_to(&there, other, birth.ino)?)));
                }
            }
            Ok(None)
        };
        dirs.iter().map(place_of).collect()
    };
    split(find())
}

/// The inode at a path of a volume, whoever may follow it.
///
/// # Errors
/// The store failed. The inner error: the volume or the path is gone.
pub fn inode_at(view: &dyn View, volume: VolumeId, path: &str) -> Result<Result<Ino, Refusal>, ViewError> {
    let find = || -> Result<Ino, Fail> {
        let state = State { layers: seen(view, volume, None)?, volume };
        Ok(state.find(path)?.ok_or(Refusal::NoEntry)?)
    };
    split(find())
}

/// A volume, now or in a snapshot.
struct State<'a> {
    layers: Layers<'a>,
    volume: VolumeId,
}

impl State<'_> {
    fn find(&self, path: &str) -> Result<Option<Ino>, ViewError> {
        descend(&self.layers, self.volume, Ino::ROOT, &components(path))
    }

    fn has(&self, dir: Ino, name: &str) -> Result<bool, ViewError> {
        Ok(descend(&self.layers, self.volume, dir, &[name])?.is_some())
    }

    /// Null if it is missing or malformed. The catalog then serves no table by it.
    fn document(&self, path: &str) -> Result<Value, ViewError> {
        let Some(file) = self.find(path)? else { return Ok(Value::Null) };
        let text = inline_text(&self.layers, self.volume, file)?;
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }

    fn page(&self, search: &TableSearch, ino: Ino) -> Result<TablePage, Fail> {
        let path = &search.path;
        let is_names = components(path).last() == Some(&NAMES_DIR);
        let mut page = TablePage::default();
        if !is_names && !search.is_bucket && !self.has(ino, NAMES_DIR)? {
            let own = self.name_of(path)?.map(|name| TableLink { name, ..TableLink::default() }.entry());
            page.tables.extend(self.link(own.as_ref().unwrap_or(path))?);
            page.tables.retain(|table| own.is_none() || table.directory == *path);
            return Ok(page);
        }

        let listed = entries(&self.layers, self.volume, ino, search.after.as_ref(), PAGE)?;
        page.next = listed.get(PAGE - 1).map(|(name, _)| Name::parse(name.clone())).transpose()?;
        for (name, ino) in listed {
            let below = format!("{path}/{name}");
            if is_names {
                page.tables.extend(self.link(&below)?);
            } else if name == NAMES_DIR || self.has(ino, NAMES_DIR)? {
                page.below.push(below);
            }
        }
        Ok(page)
    }

    fn link(&self, entry: &str) -> Result<Option<TableLink>, ViewError> {
        let Some((namespace, escaped)) = entry_of(entry) else { return Ok(None) };
        let entry = self.document(entry)?;
        let name = format!("{namespace}/{escaped}");

        let mut link = None;
        for directory in ["former", "directory"].iter().filter_map(|key| follow(namespace, entry[key].as_str()?)) {
            let is_current = self.name_of(&directory)?.as_ref() == Some(&name);
            link = Some(TableLink { name: name.clone(), directory, is_current });
            if is_current {
                break;
            }
        }
        Ok(link)
    }

    /// The name that the pointer in a directory claims.
    fn name_of(&self, dir: &str) -> Result<Option<String>, ViewError> {
        Ok(claimed_name(dir, &self.document(&format!("{dir}/{POINTER}"))?))
    }
}
