//! The output of Spark's streaming file sink. Its log lists the committed files by absolute URL, and Spark finds no rows
//! in a copy. So a version has exactly those files, and no log.

use std::collections::HashSet;

use serde::Deserialize;

use super::{Changes, Table};
use crate::error::Result;
use crate::path::components;

pub(crate) const LOG: &str = "_spark_metadata";
const COMPACTED: &str = ".compact";
const WHAT: &str = "the output of a Spark stream";

#[derive(Deserialize)]
struct Line {
    path: String,
    action: Option<String>,
}

pub(super) async fn prepare(table: &Table<'_>) -> Result<Changes> {
    let mut committed = HashSet::new();
    for batch in batches(table).map_err(|why| table.refusal(WHAT, why))? {
        for Line { path: url, action } in table.files.decode(batch, |bytes| parse(&bytes)).await? {
            // The directory may have moved since, and each name holds a UUID.
            let path = urlencoding::decode(&url).map_or(url.clone(), String::from);
            let found = path.match_indices('/').map(|(at, _)| &path[at + 1..]).find(|end| table.has_file(end));

            match (found, action.as_deref()) {
                (found, Some("delete")) => drop(committed.remove(found.unwrap_or_default())),
                (Some(found), _) => drop(committed.insert(found.to_string())),
                (None, _) => return Err(table.refusal(WHAT, format!("its file {url} is missing or excluded"))),
            }
        }
    }

    // Without the log, Spark reads every file that is not hidden.
    let is_hidden = |path: &str| components(path).any(|part| part.starts_with(['.', '_']) && !part.contains('='));
    let is_kept = |path: &str| committed.contains(path) || is_hidden(path) && components(path).next() != Some(LOG);
    let removed = table.all_but(is_kept);

    let others = removed.iter().filter(|path| table.has_file(path) && !is_hidden(path)).count();
    let warning =
        format!("{others} files in {} are left out, since its stream has not committed them", table.files.shown);
    Ok(Changes { removed, warnings: Vec::from_iter((others > 0).then_some(warning)), ..Changes::default() })
}

pub(super) async fn pointing_outside(table: &Table<'_>) -> Result<Option<String>> {
    for batch in batches(table).unwrap_or_else(|_| table.files_in(LOG).map(|(_, path)| path).collect()) {
        if table.files.decode(batch, |bytes| Ok(parse(&bytes).is_ok_and(|lines| !lines.is_empty()))).await? {
            return Ok(Some(batch.into()));
        }
    }
    Ok(None)
}

/// The last compacted batch, which repeats the earlier ones, and those after it.
fn batches<'a>(table: &Table<'a>) -> Result<Vec<&'a str>, String> {
    let number = |(name, path): (&str, &'a str)| Some((batch_number(name)?, name.ends_with(COMPACTED), path));
    let mut all: Vec<_> = table.files_in(LOG).filter_map(number).collect();
    all.sort_unstable();

    let compacted = all.iter().rposition(|(_, is_compact, _)| *is_compact);
    let all = &all[compacted.unwrap_or(0)..];
    let first = compacted.map_or(0, |_| all[0].0);
    match (first..=u64::MAX).zip(all).find(|(expected, (number, ..))| expected != number) {
        Some((expected, _)) => Err(format!("batch {expected} of its log is missing or excluded")),
        None => Ok(all.iter().map(|(.., path)| *path).collect()),
    }
}

pub(super) fn batch_number(name: &str) -> Option<u64> {
    name.strip_suffix(COMPACTED).unwrap_or(name).parse().ok()
}

fn parse(batch: &[u8]) -> Result<Vec<Line>, String> {
    let lines = batch.strip_prefix(b"v1").ok_or("it is not a log of version 1")?;
    let lines = serde_json::Deserializer::from_slice(lines).into_iter();
    lines.collect::<Result<_, _>>().map_err(|error| error.to_string())
}
