//! A namespace of the catalog is published with the tables that it has. Its directory may also hold tables that were
//! dropped or renamed, and lack those that were renamed into it.

use std::collections::BTreeSet;

use weft_client::fs::Fs;

use super::{Format, Table, Target, directories_above};
use crate::error::{Error, Result};
use crate::iceberg::create::STAGED_XATTR;
use crate::iceberg::files::Files;
use crate::iceberg::names::{follow, unescape};
use crate::iceberg::namespaces::{Entry, NAMES_DIR, PROPERTIES, entry_of};
use crate::iceberg::pointer::METADATA_DIR;
use crate::path::{join, split};

/// What the namespaces of a source say about its Iceberg tables.
#[derive(Default)]
pub(super) struct Names {
    /// The directories of those that have a name in the source.
    pub(super) named: BTreeSet<String>,
    /// Those of the others in a namespace.
    pub(super) unnamed: Vec<String>,
    /// The entries that lead to no table of the source.
    pub(super) stale: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Names {
    /// Takes the unnamed ones out of `tables`. `tree` is all the source.
    pub(super) async fn of(
        fs: &Fs,
        tree: &Table<'_>,
        target: &Target<'_>,
        tables: &mut BTreeSet<(String, Format)>,
    ) -> Result<Names> {
        let shown = |path: &str| target.shown(&tree.files, path);
        let mut names = Names::default();
        let mut elsewhere = Vec::new();

        for (entry, (namespace, escaped)) in tree.entries.keys().filter_map(|path| Some((*path, entry_of(path)?))) {
            let Some(name) = unescape(escaped).filter(|_| is_namespace(tree, namespace)) else { continue };
            let path = below(namespace, escaped);
            let (way, has_name) = way_to_table(fs, tree, namespace, escaped, &name).await?;
            if !has_name {
                let warning = format!("{} is left out: there is no table with that name in {way}", shown(&path));
                names.warnings.extend(follow(namespace, &way).is_none().then_some(warning));
                names.stale.push(entry.into());
                continue;
            }

            let Some(dir) = follow(namespace, &way).map(|dir| dir[1..].to_string()) else {
                return Err(Error::Invalid(format!(
                    "the table {} was renamed from another namespace, and its files are in {way}: publish a directory \
                     above both, or leave it out with --exclude",
                    shown(&path)
                )));
            };
            if !tables.contains(&(dir.clone(), Format::Iceberg)) {
                names.warnings.push(format!("the table {} is left out with its directory, {dir}", shown(&path)));
                names.stale.push(entry.into());
                continue;
            }
            elsewhere.extend((dir != path).then_some(path));
            names.named.insert(dir);
        }

        if let Some(path) = elsewhere.iter().find(|path| names.named.contains(*path)) {
            return Err(Error::Invalid(format!(
                "{} is the name of one table, and the directory of another that was renamed: a reader without the \
                 catalog would get the wrong one. Drop the renamed table, or exclude it by its new name",
                shown(path)
            )));
        }

        for (dir, format) in tables.iter() {
            if *format == Format::Iceberg && !names.named.contains(dir) && lacks_its_name(fs, tree, dir).await? {
                names.unnamed.push(dir.clone());
            }
        }
        names.unnamed.iter().for_each(|dir| _ = tables.remove(&(dir.clone(), Format::Iceberg)));

        names.unnamed.extend(staged(fs, tree, tables, &names.unnamed).await?);

        let why = "its table was dropped, renamed, excluded or never committed, or is of another catalog";
        names.warnings.extend(names.unnamed.iter().map(|dir| format!("{} is left out: {why}", shown(dir))));
        Ok(names)
    }
}

/// The directories in namespaces that were prepared for a table, and have none.
async fn staged(
    fs: &Fs,
    tree: &Table<'_>,
    tables: &BTreeSet<(String, Format)>,
    unnamed: &[String],
) -> Result<Vec<String>> {
    let with_files =
        tree.entries.keys().map(|path| split(path)).filter(|(_, name)| ["data", METADATA_DIR].contains(name));
    let mut candidates: BTreeSet<&str> = with_files.map(|(dir, _)| dir).collect();
    for dir in tables.iter().map(|(dir, _)| dir).chain(unnamed) {
        candidates.remove(dir.as_str());
    }

    let mut found = Vec::new();
    for dir in candidates.into_iter().filter(|dir| !dir.is_empty() && is_in_namespace(tree, dir)) {
        if tree.files.root.has_xattr(fs, dir, STAGED_XATTR).await? {
            found.push(dir.into());
        }
    }
    Ok(found)
}

/// The way from a namespace to the directory of one of its entries, and whether a table there has that name.
async fn way_to_table(fs: &Fs, tree: &Table<'_>, namespace: &str, escaped: &str, name: &str) -> Result<(String, bool)> {
    let directory = Entry::way(fs, &tree.files.root.below(namespace), escaped).await?;
    let files = Files::new(fs, tree.files.root.below(&below(namespace, &directory)));
    let Some(link) = files.pointer().await?.and_then(|pointer| pointer.name) else { return Ok((directory, false)) };

    let start = tree.files.root.shown(namespace);
    let back = follow(&start, &join(&directory, link.namespace));
    Ok((directory, link.table == name && (back.is_none() || back == follow(&start, ""))))
}

/// For a table that no entry of the source leads to: whether one should. If the entries of its namespace are excluded, a
/// directory with the table's own name does instead.
async fn lacks_its_name(fs: &Fs, tree: &Table<'_>, dir: &str) -> Result<bool> {
    if dir.is_empty() {
        return Ok(false);
    }
    if is_in_namespace(tree, dir) {
        return Ok(true);
    }

    let pointer = Files::new(fs, tree.files.root.below(dir)).pointer().await?;
    let Some(name) = pointer.and_then(|pointer| pointer.name) else { return Ok(false) };
    let has_own_directory = name.namespace == ".." && unescape(split(dir).1) == Some(name.table);
    Ok(follow(dir, &name.namespace).is_some() && !has_own_directory)
}

fn is_in_namespace(tree: &Table<'_>, dir: &str) -> bool {
    directories_above(dir).chain([""]).any(|above| is_namespace(tree, above))
}

fn is_namespace(tree: &Table<'_>, dir: &str) -> bool {
    tree.has_file(&below(dir, &join(NAMES_DIR, PROPERTIES)))
}

fn below(dir: &str, path: &str) -> String {
    join(dir, path).trim_start_matches('/').into()
}
