//! Finds the tables that Weft's catalog does not manage, and that a clone or a promotion can therefore harm.

use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use weft_client::Kind;
use weft_client::fs::Fs;

use super::pointer::{METADATA_DIR, POINTER, metadata_number};
use crate::dir::Dir;
use crate::error::{Result, visible};
use crate::release::tables::{DELTA_LOG, SPARK_LOG};

const MAX_DIRECTORIES: usize = 5_000;
const TIME_LIMIT: Duration = Duration::from_secs(3);
const CONCURRENCY: usize = 16;
const LANCE_VERSIONS: &str = "_versions";

/// The result of a bounded search, from the top of a volume down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForeignTables {
    /// The directories of Iceberg tables of other catalogs.
    pub iceberg: Vec<String>,
    /// The directories that Spark's streams write to.
    pub spark_streams: Vec<String>,
    /// The directories of Delta tables.
    pub delta: Vec<String>,
    /// The directories of Lance tables.
    pub lance: Vec<String>,
    /// Whether the search has seen every directory that the user may read.
    pub is_complete: bool,
}

enum Seen {
    Iceberg,
    SparkStream,
    Delta,
    Lance,
    Subdirectories(Vec<Dir>),
}

impl ForeignTables {
    /// Searches a view that is confined to a volume.
    pub async fn find(fs: &Fs) -> Result<ForeignTables> {
        let deadline = Instant::now() + TIME_LIMIT;
        let mut found = ForeignTables::default();
        let mut level = vec![Dir::open(fs, "/").await?];
        let mut searched = 0;

        while !level.is_empty() {
            searched += level.len();
            let is_cut = searched > MAX_DIRECTORIES;
            level.truncate(MAX_DIRECTORIES);

            let looks = stream::iter(std::mem::take(&mut level))
                .map(|dir| async move { (visible(look(&dir).await), dir.path) });
            let mut looks = looks.buffered(CONCURRENCY);
            loop {
                let Ok(next) = tokio::time::timeout_at(deadline, looks.next()).await else { return Ok(found) };
                let Some((seen, path)) = next else { break };
                match seen? {
                    Some(Seen::Iceberg) => found.iceberg.push(path),
                    Some(Seen::SparkStream) => found.spark_streams.push(path),
                    Some(Seen::Delta) => found.delta.push(path),
                    Some(Seen::Lance) => found.lance.push(path),
                    Some(Seen::Subdirectories(below)) => level.extend(below),
                    None => {}
                }
            }
            if is_cut {
                return Ok(found);
            }
        }
        Ok(ForeignTables { is_complete: true, ..found })
    }
}

async fn look(dir: &Dir) -> Result<Seen> {
    let [pointer, delta, spark, metadata, lance] =
        dir.entries([POINTER, DELTA_LOG, SPARK_LOG, METADATA_DIR, LANCE_VERSIONS]).await?;
    if pointer.is_some() {
        return Ok(Seen::Subdirectories(Vec::new()));
    }
    if delta.is_some() {
        return Ok(Seen::Delta);
    }
    if spark.is_some() {
        return Ok(Seen::SparkStream);
    }
    if let Some(attr) = metadata.filter(|attr| attr.kind == Kind::Directory) {
        let files = dir.listed(METADATA_DIR, attr).entries_of_kind(Kind::File).await?;
        if files.iter().any(|(name, _)| metadata_number(name).is_some()) {
            return Ok(Seen::Iceberg);
        }
    }
    if let Some(attr) = lance.filter(|attr| attr.kind == Kind::Directory) {
        let files = dir.listed(LANCE_VERSIONS, attr).entries_of_kind(Kind::File).await?;
        if files.iter().any(|(name, _)| name.ends_with(".manifest")) {
            return Ok(Seen::Lance);
        }
    }

    // A table has a subdirectory, and a directory has a link for each.
    let below = dir.subdirectories().await?.into_iter().filter(|(_, attr)| attr.nlink > 2);
    Ok(Seen::Subdirectories(below.map(|(name, attr)| dir.listed(&name, attr)).collect()))
}
