//! Tables in a release. Their logs hold absolute paths and depend on file times, so a plain copy would read its source,
//! or nothing. A version either reads as its source did, with that gone, or is refused.

pub(super) mod by_name;
mod delta;
pub(super) mod frozen;
mod iceberg;
mod namespaces;
mod spark;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use weft_client::fs::Fs;

use self::namespaces::Names;
use super::content::sha256;
use super::listing::{Listing, Scope};
use super::upload::Blob;
use super::{Content, Entry, Release, Source};
use crate::error::{At, Error, Result};
use crate::iceberg::files::Files;
use crate::iceberg::namespaces::NAMES_DIR;
use crate::iceberg::pointer::{METADATA_DIR, POINTER, metadata_number};
use crate::path::{components, join, split};

pub(crate) use self::delta::LOG as DELTA_LOG;
pub(crate) use self::spark::LOG as SPARK_LOG;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Format {
    Iceberg,
    /// The output of Spark's streaming file sink.
    SparkSink,
    Delta,
    /// It needs only to be copied at one moment.
    Lance,
}

/// The tables among some entries, by their directories. Pure.
pub(super) fn find(entries: &[Entry]) -> BTreeSet<(String, Format)> {
    let table_of = |entry: &Entry| {
        let (dir, name) = split(&entry.path);
        let (above, last) = split(dir);
        match last {
            _ if name == POINTER => Some((dir.into(), Format::Iceberg)),
            METADATA_DIR if metadata_number(name).is_some() => Some((above.into(), Format::Iceberg)),
            DELTA_LOG => Some((above.into(), Format::Delta)),
            SPARK_LOG if spark::batch_number(name).is_some() => Some((above.into(), Format::SparkSink)),
            "_versions" if name.ends_with(".manifest") => Some((above.into(), Format::Lance)),
            _ => None,
        }
    };
    entries.iter().filter_map(table_of).collect()
}

/// For the metadata file of an Iceberg table: the table's directory, and the path of the file there. Any other source
/// stays as it is.
pub(super) async fn named_table(fs: &Fs, source: &Source) -> Result<(Source, Option<String>)> {
    let shown = source.shown("");
    let (dir, name) = split(&shown);
    if split(dir).1 != METADATA_DIR || metadata_number(name).is_none() {
        return Ok((source.clone(), None));
    }

    let table = match source {
        Source::Local(file) => Source::Local(file.parent().unwrap_or(file).join("..").canonicalize().at(file)?),
        Source::Cluster(file) => Source::Cluster(join(split(split(file).0).0, "")),
    };
    let file = join(METADATA_DIR, name);
    let is_iceberg = iceberg::location_in(&Files::new(fs, table.clone()), &file).await?.is_some();
    Ok(if is_iceberg { (table, Some(file)) } else { (source.clone(), None) })
}

/// Delta finds a table's version at a given time by the modification times of its log.
pub(super) fn keeps_time(path: &str) -> bool {
    is_delta_log(path)
}

/// Whether a Delta table cannot be read without this file, although no commit names it by its path.
pub(super) fn is_of_delta(path: &str) -> bool {
    is_delta_log(path) && (path.ends_with(".json") || path.ends_with(".parquet"))
        || split(path).1.starts_with("deletion_vector_")
}

fn is_delta_log(path: &str) -> bool {
    split(split(path).0).1 == DELTA_LOG
}

/// The version that the tables are prepared for.
pub(super) struct Target<'a> {
    /// The path of its ledger.
    pub(super) path: &'a str,
    pub(super) version: u64,
    /// The path in the cluster that the source has, or had before it was frozen.
    pub(super) source: Option<&'a str>,
    /// The metadata file that the user has named as the current one of the table at the top.
    pub(super) metadata_file: Option<&'a str>,
}

impl Target<'_> {
    /// How messages name a directory of the source, which may be read from a snapshot.
    fn shown(&self, tree: &Files, dir: &str) -> String {
        self.source.map_or_else(|| tree.root.shown(dir), |source| Source::Cluster(source.into()).shown(dir))
    }
}

/// The entries of a version, as they are uploaded.
pub(super) struct Prepared {
    /// Sorted.
    pub(super) entries: Vec<Entry>,
    /// The files that the source does not have.
    pub(super) blobs: HashMap<String, Blob>,
    /// Whether they are valid only under the target's number.
    pub(super) needs_number: bool,
    pub(super) warnings: Vec<String>,
}

pub(super) async fn prepare(fs: &Fs, listing: &Listing, target: &Target<'_>) -> Result<Prepared> {
    let mut prepared =
        Prepared { entries: listing.entries.clone(), blobs: HashMap::new(), needs_number: false, warnings: Vec::new() };
    let mut tables = find(&listing.entries);
    let has_names = listing.entries.iter().any(|entry| split(&entry.path).1 == NAMES_DIR);
    if tables.is_empty() && !has_names || matches!(listing.scope, Scope::Files(_)) {
        return Ok(prepared);
    }

    let mut all: BTreeMap<_, _> = prepared.entries.drain(..).map(|entry| (entry.path, entry.content)).collect();
    let tree = Table::new(fs, &listing.root, "", &listing.entries);
    let Names { named, unnamed, stale, warnings } = Box::pin(Names::of(fs, &tree, target, &mut tables)).await?;
    prepared.warnings = warnings;
    stale.iter().for_each(|entry| drop(all.remove(entry)));

    for dir in &unnamed {
        let table = Table::new(fs, &listing.root, dir, &listing.entries);
        let paths = table.entries.keys().filter(|path| !is_shared(&tables, dir, None, path));
        paths.for_each(|path| drop(all.remove(&table.path_of(path))));
        all.remove(dir);
    }

    for (dir, format) in &tables {
        let mut table = Table::new(fs, &listing.root, dir, &listing.entries);
        table.files.shown = target.shown(&tree.files, dir);
        let Changes { mut removed, added, warnings } = match format {
            Format::Iceberg => Box::pin(iceberg::prepare(&table, target, named.contains(dir))).await?,
            Format::SparkSink => Box::pin(spark::prepare(&table)).await?,
            Format::Delta => Box::pin(delta::prepare(&table, &listing.excluded_logs)).await?,
            Format::Lance => continue,
        };

        prepared.warnings.extend(warnings);
        prepared.needs_number |= !added.is_empty();
        removed.retain(|path| !is_shared(&tables, dir, Some(*format), path));
        removed.iter().for_each(|path| drop(all.remove(&table.path_of(path))));
        for (path, bytes) in added {
            let file = Content::File { size: bytes.len() as u64, sha256: sha256(&bytes), executable: false };
            all.insert(table.path_of(&path), file);
            prepared.blobs.insert(table.path_of(&path), Blob::Bytes(bytes));
        }
    }

    let parents: BTreeSet<&str> = all.keys().flat_map(|path| directories_above(path)).collect();
    let missing: Vec<String> = parents.into_iter().filter(|dir| !all.contains_key(*dir)).map(String::from).collect();
    all.extend(missing.into_iter().map(|dir| (dir, Content::Directory)));

    prepared.entries = all.into_iter().map(|(path, content)| Entry { path, content }).collect();
    if prepared.entries.is_empty() {
        prepared.warnings.insert(0, format!("{} has no committed files to publish", target.shown(&tree.files, "")));
        return Err(Error::Invalid(prepared.warnings.join("; ")));
    }
    super::tree::check(&prepared.entries).map_err(Error::Invalid)?;
    Ok(prepared)
}

/// Whether a path in the table `dir` may also belong to a namespace, to a table further down, or to one of another
/// format in the same directory. Pure.
fn is_shared(tables: &BTreeSet<(String, Format)>, dir: &str, own: Option<Format>, path: &str) -> bool {
    let formats = |dir: String| {
        tables
            .range((dir.clone(), Format::Iceberg)..)
            .take_while(move |(its, _)| *its == dir)
            .map(|(_, format)| *format)
    };
    let is_table = |below: &str| formats(join(dir, below).trim_start_matches('/').into()).next().is_some();
    let is_own_log = matches!(components(path).next(), Some(METADATA_DIR | SPARK_LOG | POINTER));

    components(path).any(|part| part == NAMES_DIR)
        || directories_above(path).chain([path]).any(is_table)
        || !is_own_log && formats(dir.into()).any(|format| Some(format) != own)
}

fn directories_above(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

/// The first Iceberg table of a version that names another directory, as it does in a clone or a mirror.
pub(super) async fn moved(fs: &Fs, release: &Release, entries: &[Entry]) -> Result<Option<String>> {
    let root = Source::Cluster(release.directory());
    for (dir, _) in find(entries).into_iter().filter(|(_, format)| *format == Format::Iceberg) {
        if Box::pin(iceberg::pointing_outside(&Table::new(fs, &root, &dir, entries), release)).await?.is_some() {
            return Ok(Some(root.shown(&dir)));
        }
    }
    Ok(None)
}

/// The files of a version that name data outside it: it was published by Weft 0.2, or under another volume name.
pub(super) async fn pointing_outside(fs: &Fs, release: &Release, entries: &[Entry]) -> Result<Vec<String>> {
    let root = Source::Cluster(release.directory());
    let mut found = Vec::new();
    for (dir, format) in find(entries) {
        let table = Table::new(fs, &root, &dir, entries);
        let file = match format {
            Format::Iceberg => Box::pin(iceberg::pointing_outside(&table, release)).await?,
            Format::SparkSink => Box::pin(spark::pointing_outside(&table)).await?,
            Format::Delta => Box::pin(delta::absolute_path(&table)).await?.map(|(file, _)| file),
            Format::Lance => None,
        };
        found.extend(file.map(|file| table.path_of(&file)));
    }
    Ok(found)
}

/// One table of a source or a version. Paths are relative to its directory.
struct Table<'a> {
    files: Files,
    /// From the top of the tree.
    dir: &'a str,
    entries: BTreeMap<&'a str, &'a Entry>,
}

/// How a version differs from its source in one table.
#[derive(Default)]
struct Changes {
    removed: Vec<String>,
    added: BTreeMap<String, Bytes>,
    warnings: Vec<String>,
}

impl<'a> Table<'a> {
    fn new(fs: &Fs, root: &Source, dir: &'a str, sorted: &'a [Entry]) -> Table<'a> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let first = sorted.partition_point(|entry| entry.path < prefix);
        let entries = sorted[first..].iter().map_while(|entry| Some((entry.path.strip_prefix(&prefix)?, entry)));

        Table { files: Files::new(fs, root.below(dir)), dir, entries: entries.collect() }
    }

    /// From the top of the tree.
    fn path_of(&self, path: &str) -> String {
        if self.dir.is_empty() { path.into() } else { join(self.dir, path) }
    }

    fn has_file(&self, path: &str) -> bool {
        self.entries.get(path).is_some_and(|entry| entry.content != Content::Directory)
    }

    /// The names and paths of the files in a subdirectory.
    fn files_in(&self, dir: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let files = self.entries.keys().copied().filter(move |path| split(path).0 == dir && self.has_file(path));
        files.map(|path| (split(path).1, path))
    }

    /// The entries that are not kept, without the directories above those that are.
    fn all_but(&self, is_kept: impl Fn(&str) -> bool) -> Vec<String> {
        let kept: Vec<&str> = self.entries.keys().copied().filter(|path| is_kept(path)).collect();
        let above = kept.iter().flat_map(|path| directories_above(path));
        let kept: BTreeSet<&str> = above.chain(kept.iter().copied()).collect();
        self.entries.keys().filter(|path| !kept.contains(*path)).map(|path| path.to_string()).collect()
    }

    fn refusal(&self, what: &str, why: impl std::fmt::Display) -> Error {
        Error::Invalid(format!("{} is {what}, and cannot be published: {why}", self.files.shown))
    }
}
