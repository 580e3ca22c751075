//! Builds the entry of a directory from its files.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::{BoxFuture, OptionFuture};
use weft_client::Kind;
use weft_client::fs::{Fs, WalkOptions};

use super::columns::{self, Column};
use super::{Entry, card, formats, text};
use crate::error::{Result, optional};
use crate::iceberg::Summary;
use crate::path::{self, join};
use crate::release::{Ledger, Tags};

/// How much is read of a README or a CSV file.
const START_BYTES: usize = 256 << 10;
/// The entries that are examined in a release, whose size is known, and in any other directory.
const MAX_EXAMINED: [usize; 2] = [2_000, 200_000];
const MAX_DATA_FILES: usize = 16;
pub(super) const MAX_VERSIONS: usize = 100;
const MAX_TAGS: usize = 64;

/// What a walk of the directory found.
#[derive(Default)]
struct Survey {
    size: u64,
    is_partial: bool,
    readme: Option<String>,
    /// Parquet and CSV files.
    data: Vec<String>,
    /// The directories of the logs of Delta tables, which may have no data files.
    logs: BTreeSet<String>,
}

/// The entry of a directory, and warnings. For releases, it ends with the version `newest`.
pub(super) fn describe<'a>(fs: &'a Fs, path: &'a str, newest: u64) -> BoxFuture<'a, Result<(Entry, Vec<String>)>> {
    Box::pin(async move {
        let mut entry = Entry { path: path.into(), title: path::split(path).1.into(), ..Entry::default() };
        let mut warnings = Vec::new();
        let mut dir = Some(path.to_string());

        let ledger = optional(Ledger::open(fs, path).await)?;
        let table = if ledger.is_none() { Summary::read(fs, path).await? } else { None };
        if let Some(ledger) = &ledger {
            let mut versions = ledger.versions().await?;
            versions.retain(|version| *version <= newest);
            let latest = OptionFuture::from(versions.last().map(|last| ledger.details(*last, Vec::new())));
            let details = latest.await.transpose()?;
            entry.tags = details.as_ref().map(|details| Tags::of(details).in_force()).unwrap_or_default();

            let latest = details.map(|details| details.release);
            dir = latest.as_ref().map(|latest| latest.directory());

            entry.kind = ledger.kind.to_string();
            entry.versions = versions[versions.len().saturating_sub(MAX_VERSIONS)..].to_vec();
            if let Some(info) = latest.map(|latest| latest.info) {
                entry.size = info.size;
                entry.description = info.message;
                entry.owner = info.publisher.name;
            }
        } else {
            let is = async |marker| fs.try_exists(join(path, marker)).await;
            let kind = if table.is_some() || is(crate::table::MARKER).await? {
                "table"
            } else if is("topic.json").await? {
                "topic"
            } else {
                "directory"
            };
            entry.kind = kind.into();
            entry.owner = crate::release::user_name(fs).await?;
        }

        let found = match &dir {
            // Its metadata has the size, and a commit must not walk its files.
            Some(dir) if table.is_some() => survey(fs, dir, 0).await?,
            Some(dir) => survey(fs, dir, MAX_EXAMINED[usize::from(ledger.is_none())]).await?,
            None => Survey::default(),
        };
        if let Some(table) = &table {
            entry.size = table.size;
            entry.title = table.name.clone().unwrap_or(entry.title);
            entry.description.clone_from(&table.comment);
            entry.tags.push("iceberg".into());
        } else if ledger.is_none() {
            entry.size = found.size;
            if found.is_partial {
                warnings.push(format!("the size counts only the first {} entries", MAX_EXAMINED[1]));
            }
        }

        if let Some(readme) = &found.readme {
            let card = read(fs, readme, 0, START_BYTES)
                .await
                .and_then(|start| text::decode(&start))
                .map(|text| card::parse(&text));
            let card = card.unwrap_or_else(|why| card::Card { warning: Some(why), ..Default::default() });
            warnings.extend(card.warning.map(|why| format!("{readme}: {why}")));
            entry.tags.extend(card.tags);
            for (field, said) in [(&mut entry.title, card.title), (&mut entry.description, card.description)] {
                *field = Some(said).filter(|said| !said.is_empty()).unwrap_or(std::mem::take(field));
            }
        }

        let top = dir.as_deref().unwrap_or_default().trim_end_matches('/');
        entry.columns = match table {
            Some(table) => table.columns,
            None => all_columns(fs, top, &found, &mut warnings).await,
        };

        entry.title = text::line(&entry.title, 200);
        entry.description = text::line(&entry.description, 2000);

        let mut seen = BTreeSet::from([String::new()]);
        entry.tags = entry
            .tags
            .iter()
            .map(|tag| text::line(tag, 64))
            .filter(|tag| seen.insert(tag.clone()))
            .take(MAX_TAGS)
            .collect();
        Ok((entry, warnings))
    })
}

async fn survey(fs: &Fs, dir: &str, most: usize) -> Result<Survey> {
    let mut found = Survey::default();
    let mut left = 0..most;
    let mut walk = fs.walk_with(dir, WalkOptions::default().same_volume(true));

    while let Some(entry) = walk.try_next().await? {
        if left.next().is_none() {
            found.is_partial = true;
            break;
        }

        let Some(path) = entry.path().to_str().filter(|_| entry.kind() == Kind::File) else { continue };
        found.size += optional(entry.metadata().await)?.map_or(0, |attr| attr.size);

        let parent = path::split(path).0;
        let name = path::split(path).1.to_lowercase();
        match name.rsplit_once('.') {
            _ if name.starts_with('.') => {}
            Some((_, "json")) if parent.ends_with("/_delta_log") => drop(found.logs.insert(parent.into())),
            Some((_, "parquet" | "pq" | "csv" | "tsv")) if !parent.contains("/_delta_log") => {
                found.data.push(path.into())
            }
            _ => {}
        }
    }

    // By name, since the walk may have ended early.
    for name in ["README.md", "readme.md", "Readme.md", "README.MD"] {
        if found.readme.is_none()
            && optional(fs.metadata(join(dir, name)).await)?.is_some_and(|attr| attr.kind == Kind::File)
        {
            found.readme = Some(join(dir, name));
        }
    }

    found.data.sort();
    Ok(found)
}

/// The columns of an even sample of the data files, which reaches each of several partitioned tables.
async fn all_columns(fs: &Fs, top: &str, found: &Survey, warnings: &mut Vec<String>) -> Vec<Column> {
    let mut all = Vec::new();
    // The directories that were examined, and whether each is a table.
    let mut is_table = BTreeMap::new();
    let sample = found.data.iter().step_by(found.data.len().div_ceil(MAX_DATA_FILES).max(1));

    'files: for file in found.logs.iter().take(MAX_DATA_FILES).chain(sample) {
        let dirs = file.match_indices('/').map(|(end, _)| &file[..end]).filter(|dir| dir.len() >= top.len());
        for dir in dirs {
            if !is_table.contains_key(dir) {
                let columns = formats::columns_of(fs, dir).await;
                is_table.insert(dir, columns.is_some());
                note(dir, columns.unwrap_or(Ok(Vec::new())), &mut all, warnings);
            }
            if is_table[dir] {
                continue 'files;
            }
        }

        if !found.logs.contains(file) {
            note(file, file_columns(fs, file).await, &mut all, warnings);
            all.extend(columns::of_partitions(&file[top.len()..]));
        }
    }

    columns::deduplicate(&mut all);
    all
}

fn note(path: &str, columns: Result<Vec<Column>, String>, all: &mut Vec<Column>, warnings: &mut Vec<String>) {
    match columns {
        Ok(columns) => all.extend(columns),
        Err(why) => warnings.push(format!("{path}: the catalog lists none of its columns: {why}")),
    }
}

async fn file_columns(fs: &Fs, file: &str) -> Result<Vec<Column>, String> {
    if file.to_lowercase().ends_with("sv") {
        return columns::of_csv(&read(fs, file, 0, START_BYTES).await?);
    }
    let footer = read_footer(fs, file, columns::MAX_SCHEMA_BYTES).await?;
    columns::on_large_stack(move || columns::of_parquet(&footer)).await
}

/// The start of a Parquet file's footer.
pub(super) async fn read_footer(fs: &Fs, file: &str, most: usize) -> Result<Bytes, String> {
    let end = fs.metadata(file).await.map_err(|error| error.cause.to_string())?.size.saturating_sub(8);
    let length = columns::parquet_footer(&read(fs, file, end, 8).await?)?;
    let start = end.checked_sub(length).ok_or("its footer is damaged")?;
    read(fs, file, start, most.min(length as usize)).await
}

pub(super) async fn read(fs: &Fs, path: &str, offset: u64, len: usize) -> Result<Bytes, String> {
    let read = async {
        let mut file = fs.open(path).await?;
        let size = file.metadata().await?.size;
        let data = file.handle().read_metadata_at(offset, len.min(size.saturating_sub(offset) as usize)).await;
        let data = data.map_err(|cause| weft_client::fs::Error::new(std::path::Path::new(path), cause))?;
        file.close().await.map(|()| data)
    };
    read.await.map_err(|error| error.cause.to_string())
}
