//! What Weft's catalog, command and console show of a table.

use serde::Serialize;
use weft_client::fs::Fs;

use super::files::Files;
use super::format::{Metadata, Snapshot};
use crate::catalog::{Column, columns_of_schema};
use crate::error::Result;
use crate::release::Source;

const MAX_SNAPSHOTS: usize = 100;

/// A table's current state, and its history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// Its name in its namespace. A table that was published alone has none.
    pub name: Option<String>,
    /// Its property `comment`.
    pub comment: String,
    /// The bytes of its current snapshot's files, as their writer has counted them.
    pub size: u64,
    /// Its current columns.
    pub columns: Vec<Column>,
    /// Its newest 100 snapshots, newest first.
    pub snapshots: Vec<SnapshotSummary>,
}

/// One commit of data. The figures are the writer's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct SnapshotSummary {
    /// As text, since JSON readers round such numbers.
    pub id: String,
    /// In RFC 3339, by the writer's clock.
    pub time: String,
    /// `append`, `overwrite`, `delete` or `replace`.
    pub operation: String,
    /// The rows in the data files that it has added.
    pub added_rows: Option<u64>,
    /// The rows in all its data files, including those that delete files hide.
    pub total_rows: Option<u64>,
    /// Whether queries read it by default.
    pub is_current: bool,
}

impl Summary {
    /// Reads the table in a directory of the cluster. `None` if that is not a table of the catalog, or a published one.
    pub async fn read(fs: &Fs, dir: &str) -> Result<Option<Summary>> {
        let files = Files::new(fs, Source::Cluster(dir.into()));
        let Some(pointer) = Box::pin(files.pointer()).await? else { return Ok(None) };
        let (table, _share) = Box::pin(files.metadata(&pointer.metadata)).await?;

        let current = table.current_snapshot().map(|snapshot| snapshot.snapshot_id);
        let describe = |snapshot: &Snapshot| SnapshotSummary {
            id: snapshot.snapshot_id.to_string(),
            time: crate::governance::time(snapshot.timestamp_ms / 1000),
            operation: snapshot.summary.get("operation").cloned().unwrap_or_default(),
            added_rows: figure(snapshot, "added-records"),
            total_rows: figure(snapshot, "total-records"),
            is_current: Some(snapshot.snapshot_id) == current,
        };

        Ok(Some(Summary {
            name: pointer.name.map(|name| name.table),
            comment: table.properties.get("comment").cloned().unwrap_or_default(),
            size: size_of(&table),
            columns: columns_of_schema(&serde_json::json!(table.schema())).unwrap_or_default(),
            snapshots: table.snapshots.iter().rev().take(MAX_SNAPSHOTS).map(describe).collect(),
        }))
    }
}

pub(super) fn size_of(table: &Metadata) -> u64 {
    table.current_snapshot().and_then(|snapshot| figure(snapshot, "total-files-size")).unwrap_or(0)
}

fn figure(snapshot: &Snapshot, key: &str) -> Option<u64> {
    snapshot.summary.get(key)?.parse().ok()
}
