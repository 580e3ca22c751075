//! A namespace of the catalog is published with the tables that it has, under their names. Its directory may also hold
//! tables that were dropped or renamed, and lack those that were renamed into it.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

use weft_client::fs::Fs;

use super::{Changes, Format, Table, Target};
use crate::error::{Error, Result};
use crate::iceberg::files::Files;
use crate::iceberg::names::{follow, relative, unescape};
use crate::iceberg::namespaces::{Entry, NAMES_DIR, PROPERTIES, entry_of};
use crate::path::join;

/// Takes the tables without a name out of `tables`. Returns the directories of those with one. `tree` is all the source.
pub(super) async fn prepare(
    fs: &Fs,
    tree: &Table<'_>,
    target: &Target<'_>,
    tables: &mut BTreeSet<(String, Format)>,
) -> Result<(Changes, BTreeSet<String>)> {
    let mut changes = Changes::default();
    let mut named = BTreeSet::new();
    for (path, (namespace, escaped)) in tree.entries.keys().filter_map(|path| Some((*path, entry_of(path)?))) {
        let Some(name) = unescape(escaped).filter(|_| is_namespace(tree, namespace)) else { continue };
        let decode = |bytes: bytes::Bytes| serde_json::from_slice(&bytes).map_err(|error| error.to_string());
        let Entry { directory } = tree.files.decode(path, decode).await?;

        let inside = follow(namespace, &directory).map(|dir| dir[1..].to_string());
        let way = inside.clone().unwrap_or_else(|| join(namespace, &directory).trim_start_matches('/').into());
        let link = Files::new(fs, tree.files.root.below(&way)).pointer().await?.and_then(|pointer| pointer.name);
        let link = link.filter(|link| link.table == name);

        match inside {
            Some(dir)
                if link.as_ref().is_some_and(|link| link.namespace == relative(&dir, namespace))
                    && tables.contains(&(dir.clone(), Format::Iceberg)) =>
            {
                named.insert(dir);
            }
            None if link.is_some() => {
                return Err(Error::Invalid(format!(
                    "the table {name} of {} was renamed from another namespace, and its files are in {directory}: \
                     publish a directory above both, or publish it alone and leave out {path} with --exclude",
                    target.shown(&tree.files, namespace)
                )));
            }
            _ => changes.removed.push(path.into()),
        }
    }

    let is_unnamed = |(dir, format): &(String, Format)| {
        let is_in_namespace =
            is_namespace(tree, "") || dir.match_indices('/').any(|(end, _)| is_namespace(tree, &dir[..end]));
        *format == Format::Iceberg && is_in_namespace && !named.contains(dir) && !dir.is_empty()
    };
    for (dir, _) in tables.extract_if(.., is_unnamed) {
        let below = tree.entries.range::<str, _>((Included(dir.as_str()), Unbounded)).map(|(path, _)| *path);
        let below = below.map_while(|path| Some((path, path.strip_prefix(&dir)?)));
        changes
            .removed
            .extend(below.filter(|(_, rest)| rest.is_empty() || rest.starts_with('/')).map(|(path, _)| path.into()));

        let shown = target.shown(&tree.files, &dir);
        changes
            .warnings
            .push(format!("{shown} is left out: its table was dropped or renamed, or is of another catalog"));
    }
    Ok((changes, named))
}

fn is_namespace(tree: &Table<'_>, dir: &str) -> bool {
    tree.has_file(format!("{dir}/{NAMES_DIR}/{PROPERTIES}").trim_start_matches('/'))
}
