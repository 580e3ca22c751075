//! A table's metadata file, of format 1, 2 or 3. Keys that Weft does not know are kept.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::io::Read;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::schema::{FIRST_PARTITION_ID, PartitionSpec, Schema, SortOrder};
use super::{Location, Parsed};

/// About 30,000 snapshots.
pub(crate) const MAX_METADATA_BYTES: u64 = 32 << 20;
pub(super) const MAIN: &str = "main";
/// The properties that tell engines where to write.
pub(super) const PATH_PROPERTIES: [&str; 4] =
    ["write.data.path", "write.metadata.path", "write.object-storage.path", "write.folder-storage.path"];
/// If it is `false`, engines delete none of the table's files.
const GC_ENABLED: &str = "gc.enabled";
/// The id of no snapshot.
const NONE: i64 = -1;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Metadata {
    pub(crate) format_version: u8,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) table_uuid: String,
    pub(crate) location: String,
    #[serde(default)]
    pub(super) last_sequence_number: i64,
    pub(super) last_updated_ms: i64,
    pub(super) last_column_id: i32,
    #[serde(default)]
    pub(super) schemas: Vec<Schema>,
    #[serde(default)]
    pub(crate) current_schema_id: i32,
    #[serde(default)]
    pub(super) partition_specs: Vec<PartitionSpec>,
    #[serde(default)]
    pub(super) default_spec_id: i32,
    #[serde(default)]
    pub(super) last_partition_id: i32,
    #[serde(default)]
    pub(super) sort_orders: Vec<SortOrder>,
    #[serde(default)]
    pub(super) default_sort_order_id: i32,
    #[serde(default)]
    pub(crate) properties: BTreeMap<String, String>,
    /// Older readers need the key, with -1 for none.
    #[serde(serialize_with = "id_or_none")]
    pub(super) current_snapshot_id: Option<i64>,
    #[serde(default)]
    pub(super) refs: BTreeMap<String, SnapshotRef>,
    #[serde(default)]
    pub(crate) snapshots: Vec<Snapshot>,
    #[serde(default)]
    pub(super) statistics: Vec<StatisticsFile>,
    #[serde(default)]
    pub(super) partition_statistics: Vec<StatisticsFile>,
    #[serde(default)]
    pub(super) snapshot_log: Vec<SnapshotLogEntry>,
    #[serde(default)]
    pub(super) metadata_log: Vec<MetadataLogEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next_row_id: Option<i64>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Snapshot {
    pub(crate) snapshot_id: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) parent_snapshot_id: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sequence_number: Option<i64>,
    pub(crate) timestamp_ms: i64,
    pub(crate) manifest_list: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) summary: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) schema_id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) first_row_id: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) added_rows: Option<i64>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct SnapshotRef {
    pub(super) snapshot_id: i64,
    #[serde(rename = "type")]
    pub(super) kind: RefKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max_ref_age_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) max_snapshot_age_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) min_snapshots_to_keep: Option<i32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum RefKind {
    #[default]
    Branch,
    Tag,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct StatisticsFile {
    pub(super) snapshot_id: i64,
    pub(super) statistics_path: String,
    file_size_in_bytes: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) file_footer_size_in_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) blob_metadata: Option<Vec<BlobMetadata>>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct BlobMetadata {
    #[serde(rename = "type")]
    kind: String,
    snapshot_id: i64,
    sequence_number: i64,
    fields: Vec<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    properties: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct SnapshotLogEntry {
    pub(super) snapshot_id: i64,
    pub(super) timestamp_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct MetadataLogEntry {
    pub(super) metadata_file: String,
    pub(super) timestamp_ms: i64,
}

fn id_or_none<S: serde::Serializer>(id: &Option<i64>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_i64(id.unwrap_or(NONE))
}

impl Metadata {
    /// Before its first update.
    pub(super) fn empty(format_version: u8) -> Metadata {
        Metadata {
            format_version,
            current_schema_id: -1,
            default_spec_id: -1,
            default_sort_order_id: -1,
            last_partition_id: FIRST_PARTITION_ID - 1,
            next_row_id: (format_version >= 3).then_some(0),
            ..Metadata::default()
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Parsed<Metadata> {
        let json = gunzip(bytes)?;
        let json = json.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&json);
        let mut metadata: Metadata = serde_json::from_slice(json).map_err(|error| error.to_string())?;

        metadata.fill_defaults()?;
        metadata.check()?;
        Ok(metadata)
    }

    /// Supplies what older writers leave out.
    fn fill_defaults(&mut self) -> Parsed<()> {
        let schema = self.other.remove("schema");
        if let Some(schema) = schema.filter(|_| self.schemas.is_empty()) {
            let schema: Schema = serde_json::from_value(schema).map_err(|error| error.to_string())?;
            self.current_schema_id = schema.schema_id;
            self.schemas.push(schema);
        }
        let fields = self.other.remove("partition-spec");
        if let Some(fields) = fields.filter(|_| self.partition_specs.is_empty()) {
            let fields = serde_json::from_value(fields).map_err(|error| error.to_string())?;
            self.partition_specs.push(PartitionSpec { spec_id: 0, fields });
        }
        if self.sort_orders.is_empty() {
            self.sort_orders.push(SortOrder::default());
        }

        self.last_partition_id = self.last_partition_id.max(FIRST_PARTITION_ID - 1);
        for spec in &mut self.partition_specs {
            self.last_partition_id = self.last_partition_id.max(spec.assign_ids(FIRST_PARTITION_ID - 1)?);
        }

        self.current_snapshot_id.take_if(|id| *id == NONE);
        if let Some(snapshot_id) = self.current_snapshot_id {
            self.refs.entry(MAIN.into()).or_insert(SnapshotRef { snapshot_id, ..SnapshotRef::default() });
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        if self.format_version > 1 {
            return serde_json::to_vec(self).expect("the keys are strings");
        }

        let mut json = json!(self);
        json["schema"] = json!(self.schema());
        json["partition-spec"] = json!(self.spec().map(|spec| &spec.fields));
        json.to_string().into()
    }

    /// Fails for what an engine could not load.
    pub(super) fn check(&self) -> Parsed<()> {
        if !(1..=3).contains(&self.format_version) {
            return Err(format!("Weft supports Iceberg's formats 1 to 3, not {}", self.format_version));
        }
        if self.other.get("encryption-keys").and_then(Value::as_array).is_some_and(|keys| !keys.is_empty()) {
            return Err(ENCRYPTED.into());
        }

        let order = self.sort_orders.iter().find(|order| order.order_id == self.default_sort_order_id);
        let columns = self.schema().ok_or("the table has no current schema")?.columns(self.format_version)?;
        columns.check_spec(self.spec().ok_or("the table has no default partition spec")?)?;
        columns.check_order(order.ok_or("the table has no default sort order")?)?;

        let ids: HashSet<i64> = self.snapshots.iter().map(|snapshot| snapshot.snapshot_id).collect();
        if let Some((name, to)) = self.refs.iter().find(|(_, to)| !ids.contains(&to.snapshot_id)) {
            return Err(format!("{name:?} names the snapshot {}, which the table does not have", to.snapshot_id));
        }
        if self.refs.get(MAIN).map(|main| main.snapshot_id) != self.current_snapshot_id {
            return Err("the current snapshot is not that of the branch main".into());
        }
        Ok(())
    }

    /// Fails if the metadata itself names a place outside the table.
    pub(crate) fn check_contained(&self) -> Parsed<()> {
        let location = Location::new(&self.location);
        for url in PATH_PROPERTIES.iter().filter_map(|name| self.properties.get(*name)) {
            location.path_to(url).ok_or_else(|| location.outside(url))?;
        }

        let lists = self.snapshots.iter().map(|snapshot| snapshot.manifest_list.as_str());
        lists.chain(self.statistics_files()).try_for_each(|url| location.file(url).map(drop))
    }

    pub(crate) fn schema(&self) -> Option<&Schema> {
        self.schemas.iter().find(|schema| schema.schema_id == self.current_schema_id)
    }

    fn spec(&self) -> Option<&PartitionSpec> {
        self.partition_specs.iter().find(|spec| spec.spec_id == self.default_spec_id)
    }

    pub(super) fn snapshot(&self, id: i64) -> Option<&Snapshot> {
        self.snapshots.iter().rev().find(|snapshot| snapshot.snapshot_id == id)
    }

    pub(crate) fn current_snapshot(&self) -> Option<&Snapshot> {
        self.snapshot(self.current_snapshot_id?)
    }

    pub(crate) fn statistics_files(&self) -> impl Iterator<Item = &str> {
        self.statistics.iter().chain(&self.partition_statistics).map(|file| file.statistics_path.as_str())
    }

    /// The metadata files before this one.
    pub(crate) fn earlier_files(&self) -> impl Iterator<Item = &str> {
        self.metadata_log.iter().map(|entry| entry.metadata_file.as_str())
    }

    pub(crate) fn flag(&self, property: &str) -> Option<bool> {
        self.properties.get(property)?.to_ascii_lowercase().parse().ok()
    }

    pub(crate) fn keeps_files(&self) -> bool {
        self.flag(GC_ENABLED) == Some(false)
    }

    /// Tells engines to delete no file.
    pub(crate) fn keep_files(&mut self) {
        self.properties.insert(GC_ENABLED.into(), "false".into());
    }

    /// Drops the other snapshots, branches and tags, and the statistics.
    pub(crate) fn retain_current_snapshot(&mut self) {
        let current = self.current_snapshot_id;
        self.snapshots.retain(|snapshot| Some(snapshot.snapshot_id) == current);
        self.refs.retain(|_, to| Some(to.snapshot_id) == current);
        self.snapshot_log.drain(..self.snapshot_log.len().saturating_sub(1));
        self.snapshot_log.retain(|entry| Some(entry.snapshot_id) == current);
        self.statistics.clear();
        self.partition_statistics.clear();
    }

    /// Makes this the successor of `base`, which is in the file at `url`. Returns the files that leave the log.
    pub(crate) fn succeed(&mut self, base: &Metadata, url: String, now_ms: i64) -> Vec<String> {
        const DEFAULT_KEPT: usize = 100;
        let kept = self.properties.get("write.metadata.previous-versions-max").and_then(|kept| kept.parse().ok());
        let kept = kept.unwrap_or(DEFAULT_KEPT).max(1);

        self.metadata_log.push(MetadataLogEntry { metadata_file: url, timestamp_ms: base.last_updated_ms });
        let dropped = self.metadata_log.drain(..self.metadata_log.len().saturating_sub(kept));
        let dropped = dropped.map(|entry| entry.metadata_file).collect();
        self.order_times(now_ms);
        dropped
    }

    /// Java refuses to load a table whose logs go back by more than a minute, so a writer's wrong clock must not show.
    pub(super) fn order_times(&mut self, now_ms: i64) {
        const TOLERANCE_MS: i64 = 60_000;
        let latest = now_ms.saturating_add(TOLERANCE_MS);
        let order = |times: Vec<&mut i64>| {
            times.into_iter().fold(0, |earliest, time| {
                *time = (*time).min(latest).max(earliest);
                *time
            })
        };

        let snapshots = order(self.snapshot_log.iter_mut().map(|entry| &mut entry.timestamp_ms).collect());
        let files = order(self.metadata_log.iter_mut().map(|entry| &mut entry.timestamp_ms).collect());
        self.last_updated_ms = self.last_updated_ms.min(latest).max(snapshots).max(files);
    }
}

pub(super) const ENCRYPTED: &str = "Weft does not support encrypted tables, since it cannot relocate them";

pub(crate) fn gunzip(bytes: &[u8]) -> Parsed<Cow<'_, [u8]>> {
    if !bytes.starts_with(b"\x1f\x8b") {
        return Ok(bytes.into());
    }

    let mut json = Vec::new();
    let read = flate2::read::GzDecoder::new(bytes).take(MAX_METADATA_BYTES + 1).read_to_end(&mut json);
    if read.map_err(|error| error.to_string())? as u64 > MAX_METADATA_BYTES {
        return Err(format!("it expands to more than {} MiB", MAX_METADATA_BYTES >> 20));
    }
    Ok(json.into())
}
