//! An Iceberg table is published as its current snapshot, relocated to the version's directory.

use parking_lot::Mutex;
use serde::Deserialize;

use super::{Changes, Table, Target};
use crate::dir::encode;
use crate::error::{Error, Result};
use crate::iceberg::files::Files;
use crate::iceberg::format::{Location, Naming, Relocation, gunzip};
use crate::iceberg::pointer::{METADATA_DIR, POINTER, Pointer, metadata_number};
use crate::iceberg::references::References;
use crate::iceberg::rewriter::{Rewriter, Sink};
use crate::path::{components, join};
use crate::release::Release;

const WHAT: &str = "an Iceberg table";
/// Hadoop's catalog and DuckDB find the current metadata by it.
const VERSION_HINT: &str = "metadata/version-hint.text";
/// The catalog that a reader would have asked is not there, so the name is one that such readers try.
const RELEASED_METADATA: &str = "metadata/v1.metadata.json";
const DATA_EXTENSIONS: [&str; 5] = [".parquet", ".avro", ".orc", ".puffin", ".crc"];

/// `is_named` says that its namespace is published too.
pub(super) async fn prepare(table: &Table<'_>, target: &Target<'_>, is_named: bool) -> Result<Changes> {
    let Some(current) = current_file(table, target).await? else { return Ok(Changes::default()) };
    let explain = |error: Error| match error {
        Error::Invalid(why) | Error::Corrupt(why) | Error::NotFound(why) => table.refusal(WHAT, why),
        other => other,
    };

    let (mut metadata, _share) = table.files.metadata(&current).await.map_err(explain)?;
    metadata.retain_current_snapshot();
    metadata.keep_files();

    let References { live, .. } = References::of(&table.files, &metadata).await.map_err(explain)?;
    if let Some(missing) = live.keys().find(|path| !table.has_file(path)) {
        return Err(table.refusal(WHAT, format!("its file {missing} is missing or excluded")));
    }

    let source = target.source.map(|source| join(source, table.dir));
    let url = released_url(&metadata.location, source.as_deref(), &join(&join(target.path, target.version), table.dir));
    if url.contains(['?', '#']) {
        return Err(table.refusal(WHAT, format!("engines cannot read {url}, since it has ? or #")));
    }

    let rewritten = Mutex::default();
    let relocation = Relocation::new(&metadata.location, &url, Naming::Stored);
    Rewriter::new(&table.files, relocation, Sink::Memory(&rewritten)).relocate(&mut metadata).await.map_err(explain)?;

    let mut pointer = Pointer::new(RELEASED_METADATA.into());
    pointer.version = Some(target.version);
    if is_named {
        pointer.name = table.files.pointer().await?.and_then(|source| source.name);
    }
    let mut added = rewritten.into_inner();
    added.insert(RELEASED_METADATA.into(), metadata.encode().into());
    added.insert(VERSION_HINT.into(), "1".into());
    added.insert(POINTER.into(), encode(&pointer));

    // Files of other snapshots hold rows that were deleted. A README stays.
    let is_of_table = |path: &str| {
        matches!(components(path).next(), Some("data" | METADATA_DIR))
            || DATA_EXTENSIONS.iter().any(|extension| path.ends_with(extension))
    };
    let removed = table.all_but(|path| live.get(path).map_or(!is_of_table(path), Option::is_none));
    Ok(Changes { removed, added, warnings: Vec::new() })
}

/// `None` if the files only look like a table's.
async fn current_file(table: &Table<'_>, target: &Target<'_>) -> Result<Option<String>> {
    if let Some(named) = target.metadata_file.filter(|_| table.dir.is_empty()) {
        return Ok(Some(named.into()));
    }
    if let Some(pointer) = table.files.pointer().await? {
        return Ok(Some(pointer.metadata));
    }
    let Some((newest, _)) = newest_file(table).await? else { return Ok(None) };

    // Hadoop's catalog commits by creating the file with the next number.
    if newest.starts_with("metadata/v") {
        return Ok(Some(newest.into()));
    }

    let why = format!(
        "only its own catalog knows which metadata file is current. Give that file as the source (the newest is {}), \
         or register the table with Weft's catalog, or leave it out with --exclude",
        join(&table.files.shown, newest)
    );
    Err(table.refusal(WHAT, why))
}

/// The metadata file with the highest number, and the location in it. `None` if it is not Iceberg's.
async fn newest_file<'a>(table: &Table<'a>) -> Result<Option<(&'a str, String)>> {
    let numbered = table.files_in(METADATA_DIR).filter_map(|(name, path)| Some((metadata_number(name)?, path)));
    let Some((_, path)) = numbered.max() else { return Ok(None) };

    // A writer may be in the middle of the file.
    let has_manifests = table.files_in(METADATA_DIR).any(|(name, _)| name.ends_with(".avro"));
    let location = location_in(&table.files, path).await?.or_else(|| has_manifests.then(String::new));
    Ok(location.map(|location| (path, location)))
}

/// `None` if the file is not Iceberg's.
pub(super) async fn location_in(files: &Files, path: &str) -> Result<Option<String>> {
    #[derive(Deserialize)]
    struct Start {
        #[serde(rename = "format-version")]
        _format_version: u8,
        location: String,
    }

    files
        .decode(path, |bytes| Ok(serde_json::from_slice(&gunzip(&bytes)?).ok().map(|start: Start| start.location)))
        .await
}

/// The URL of the directory `target` for those who read the directory `source` at `location`: on the same mount, or
/// through the same gateway. If they are unrelated, it is that of a gateway that serves the buckets in `/`. Pure.
fn released_url(location: &str, source: Option<&str>, target: &str) -> String {
    let target = target.trim_end_matches('/');
    let source = source.unwrap_or_default().trim_end_matches('/');
    let location = location.trim_end_matches('/');

    if let Some(mount) = location.strip_suffix(source).filter(|_| !source.is_empty()) {
        return format!("{mount}{target}");
    }
    let buckets = Location::new(location).as_str().strip_prefix("s3:/").and_then(|path| source.strip_suffix(path));
    let below = buckets.and_then(|buckets| target.strip_prefix(buckets)).filter(|below| below.starts_with('/'));
    format!("s3:/{}", below.unwrap_or(target))
}

pub(super) async fn pointing_outside(table: &Table<'_>, release: &Release) -> Result<Option<String>> {
    let own = join(&release.directory(), table.dir);
    let newest = newest_file(table).await?;
    Ok(newest.filter(|(_, location)| !is_url_of(location, own.trim_end_matches('/'))).map(|(path, _)| path.into()))
}

/// Whether a location can be that of a directory, on some mount or through some gateway. Pure.
fn is_url_of(location: &str, dir: &str) -> bool {
    let location = Location::new(location);
    location.as_str().ends_with(dir) || location.as_str().strip_prefix("s3:/").is_some_and(|path| dir.ends_with(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_read_the_way_its_source_was() {
        for (location, source, target, url) in [
            ("s3://lake/t", Some("/lake/t/"), "/sets/t/3/", "s3://sets/t/3"),
            ("s3a://lake/t/", Some("/lake/t"), "/sets/t/3", "s3a://sets/t/3"),
            ("file:///mnt/weft/lake/t", Some("/lake/t"), "/sets/t/3", "file:///mnt/weft/sets/t/3"),
            ("s3://lake/t", Some("/b/lake/t"), "/b/sets/t/3", "s3://sets/t/3"),
            ("s3://lake/t", Some("/clone/t"), "/sets/t/3", "s3://sets/t/3"),
            ("file:///home/t", None, "/sets/t/3", "s3://sets/t/3"),
        ] {
            assert_eq!(released_url(location, source, target), url);
        }
    }
}
