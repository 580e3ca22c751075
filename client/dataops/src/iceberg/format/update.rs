//! A commit: the updates of the REST specification, applied to a table's metadata.

use std::collections::{BTreeMap, HashSet};

use serde::Deserialize;

use super::metadata::{ENCRYPTED, MAIN, RefKind, SnapshotLogEntry, SnapshotRef, StatisticsFile};
use super::requirement::Requirement;
use super::schema::{PartitionSpec, Schema, SortOrder};
use super::{Location, Metadata, Parsed, Snapshot};

const MAX_UPDATES: usize = 20_000;
/// In place of an id: the one that this commit has added last.
const LAST_ADDED: i32 = -1;
const OPERATIONS: [&str; 4] = ["append", "replace", "overwrite", "delete"];

/// The REST specification's `CommitTableRequest`.
#[derive(Clone, Debug, Deserialize)]
pub struct Commit {
    requirements: Vec<Requirement>,
    updates: Vec<Update>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case", rename_all_fields = "kebab-case")]
enum Update {
    AssignUuid {
        uuid: String,
    },
    UpgradeFormatVersion {
        format_version: u8,
    },
    AddSchema {
        schema: Schema,
        last_column_id: Option<i32>,
    },
    SetCurrentSchema {
        schema_id: i32,
    },
    RemoveSchemas {
        schema_ids: HashSet<i32>,
    },
    AddSpec {
        spec: PartitionSpec,
    },
    SetDefaultSpec {
        spec_id: i32,
    },
    RemovePartitionSpecs {
        spec_ids: HashSet<i32>,
    },
    AddSortOrder {
        sort_order: SortOrder,
    },
    SetDefaultSortOrder {
        sort_order_id: i32,
    },
    AddSnapshot {
        snapshot: Snapshot,
    },
    SetSnapshotRef {
        ref_name: String,
        #[serde(flatten)]
        to: SnapshotRef,
    },
    RemoveSnapshots {
        snapshot_ids: HashSet<i64>,
    },
    RemoveSnapshotRef {
        ref_name: String,
    },
    SetLocation {
        location: String,
    },
    SetProperties {
        updates: BTreeMap<String, String>,
    },
    RemoveProperties {
        removals: Vec<String>,
    },
    SetStatistics {
        statistics: StatisticsFile,
    },
    RemoveStatistics {
        snapshot_id: i64,
    },
    SetPartitionStatistics {
        partition_statistics: StatisticsFile,
    },
    RemovePartitionStatistics {
        snapshot_id: i64,
    },
    AddEncryptionKey {},
    RemoveEncryptionKey {},
}

/// Why a commit changes nothing.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The table has changed since the writer saw it, and the writer may try again.
    Conflict(String),
    Invalid(String),
}

impl From<String> for Rejection {
    fn from(why: String) -> Rejection {
        Rejection::Invalid(why)
    }
}

impl Commit {
    /// Whether it concludes a staged creation.
    pub(crate) fn creates(&self) -> bool {
        self.requirements.contains(&Requirement::Create)
    }

    pub(crate) fn added_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.updates.iter().filter_map(|update| match update {
            Update::AddSnapshot { snapshot } => Some(snapshot),
            _ => None,
        })
    }

    /// Whether the table has this commit already. A proxy may repeat a request whose reply was lost, and after a
    /// conflict the writer would add the same rows again, or delete the files of the snapshot.
    pub(crate) fn is_part_of(&self, table: &Metadata) -> bool {
        let is_known = |new: &Snapshot| {
            table.snapshot(new.snapshot_id).is_some_and(|known| {
                let is_relocated = || {
                    Location::new(&table.location).file(&new.manifest_list).is_err()
                        && (known.timestamp_ms, &known.summary) == (new.timestamp_ms, &new.summary)
                };
                known.manifest_list == new.manifest_list || is_relocated()
            })
        };
        self.added_snapshots().next().is_some() && self.added_snapshots().all(is_known)
    }

    /// The metadata after the commit, without an entry for `base` in its log.
    pub(crate) fn apply(&self, base: Option<&Metadata>, now_ms: i64) -> Result<Metadata, Rejection> {
        if self.updates.len().max(self.requirements.len()) > MAX_UPDATES {
            return Err(format!("a commit has at most {MAX_UPDATES} updates and requirements").into());
        }
        if let Some(why) = self.requirements.iter().find_map(|requirement| requirement.violation(base)) {
            return Err(Rejection::Conflict(why));
        }

        let table = base.cloned().unwrap_or_else(|| Metadata::empty(self.first_format()));
        let mut builder = Builder { table, now_ms, ..Builder::default() };
        for update in &self.updates {
            builder.apply(update.clone())?;
        }
        builder.drop_removed_snapshots();

        let mut table = builder.table;
        if table.location.is_empty() || table.format_version > 1 && table.table_uuid.is_empty() {
            return Err("a table needs a location and a UUID".to_string().into());
        }
        table.check()?;
        table.check_contained()?;

        if Some(&table) != base {
            table.last_updated_ms = builder.snapshot_time_ms.unwrap_or(now_ms);
            table.order_times(now_ms);
        }
        Ok(table)
    }

    fn first_format(&self) -> u8 {
        let upgraded = self.updates.iter().find_map(|update| match update {
            Update::UpgradeFormatVersion { format_version } => Some(*format_version),
            _ => None,
        });
        upgraded.unwrap_or(2)
    }
}

#[derive(Default)]
struct Builder {
    table: Metadata,
    now_ms: i64,
    added_schema: Option<i32>,
    added_spec: Option<i32>,
    added_order: Option<i32>,
    added_snapshots: HashSet<i64>,
    /// That of the snapshot that was added last.
    snapshot_time_ms: Option<i64>,
    /// Some writers send one update for each of thousands of expired snapshots.
    removed_snapshots: HashSet<i64>,
}

impl Builder {
    fn apply(&mut self, update: Update) -> Result<(), Rejection> {
        if matches!(update, Update::AddSnapshot { .. } | Update::SetSnapshotRef { .. }) {
            self.drop_removed_snapshots();
        }

        let table = &mut self.table;
        match update {
            Update::AssignUuid { uuid } => assign_uuid(table, uuid)?,
            Update::UpgradeFormatVersion { format_version } => upgrade(table, format_version)?,
            Update::AddSchema { schema, last_column_id } => {
                let highest = schema.columns(table.format_version)?.highest_id();
                table.last_column_id = table.last_column_id.max(highest).max(last_column_id.unwrap_or(0));
                self.added_schema = Some(add(&mut table.schemas, schema, |schema| &mut schema.schema_id)?);
            }
            Update::SetCurrentSchema { schema_id } => table.current_schema_id = chosen(schema_id, self.added_schema)?,
            Update::RemoveSchemas { schema_ids } => table.schemas.retain(|it| !schema_ids.contains(&it.schema_id)),
            Update::AddSpec { mut spec } => {
                table.last_partition_id = spec.assign_ids(table.last_partition_id)?;
                self.added_spec = Some(add(&mut table.partition_specs, spec, |spec| &mut spec.spec_id)?);
            }
            Update::SetDefaultSpec { spec_id } => table.default_spec_id = chosen(spec_id, self.added_spec)?,
            Update::RemovePartitionSpecs { spec_ids } => {
                table.partition_specs.retain(|spec| !spec_ids.contains(&spec.spec_id));
            }
            Update::AddSortOrder { mut sort_order } => {
                // The id 0 means unsorted.
                sort_order.order_id = if sort_order.fields.is_empty() { 0 } else { sort_order.order_id.max(1) };
                self.added_order = Some(add(&mut table.sort_orders, sort_order, |order| &mut order.order_id)?);
            }
            Update::SetDefaultSortOrder { sort_order_id } => {
                table.default_sort_order_id = chosen(sort_order_id, self.added_order)?;
            }
            Update::AddSnapshot { snapshot } => self.add_snapshot(snapshot)?,
            Update::SetSnapshotRef { ref_name, to } => self.set_ref(ref_name, to)?,
            Update::RemoveSnapshots { snapshot_ids } => self.removed_snapshots.extend(snapshot_ids),
            Update::RemoveSnapshotRef { ref_name } => {
                table.refs.remove(&ref_name);
                table.current_snapshot_id.take_if(|_| ref_name == MAIN);
            }
            Update::SetLocation { location } => set_location(table, &location)?,
            Update::SetProperties { updates } => table.properties.extend(updates),
            Update::RemoveProperties { removals } => removals.iter().for_each(|key| drop(table.properties.remove(key))),
            Update::SetStatistics { statistics } => {
                if statistics.file_footer_size_in_bytes.is_none() || statistics.blob_metadata.is_none() {
                    return Err("statistics need file-footer-size-in-bytes and blob-metadata".to_string().into());
                }
                replace(&mut table.statistics, statistics.snapshot_id, Some(statistics));
            }
            Update::RemoveStatistics { snapshot_id } => replace(&mut table.statistics, snapshot_id, None),
            Update::SetPartitionStatistics { partition_statistics: file } => {
                replace(&mut table.partition_statistics, file.snapshot_id, Some(file));
            }
            Update::RemovePartitionStatistics { snapshot_id } => {
                replace(&mut table.partition_statistics, snapshot_id, None);
            }
            Update::AddEncryptionKey {} => return Err(ENCRYPTED.to_string().into()),
            Update::RemoveEncryptionKey {} => {}
        }
        Ok(())
    }

    fn add_snapshot(&mut self, snapshot: Snapshot) -> Result<(), Rejection> {
        let table = &mut self.table;
        let id = snapshot.snapshot_id;
        if id == -1 || table.snapshot(id).is_some() {
            return Err(format!("the snapshot id {id} is taken").into());
        }
        if snapshot.summary.get("operation").is_some_and(|given| !OPERATIONS.contains(&given.as_str())) {
            return Err(format!("the operation of snapshot {id} is none of {}", OPERATIONS.join(", ")).into());
        }
        if snapshot.schema_id.is_some_and(|wanted| !table.schemas.iter().any(|schema| schema.schema_id == wanted)) {
            return Err(format!("the table does not have the schema of snapshot {id}").into());
        }

        if table.format_version > 1 {
            let number = snapshot.sequence_number.ok_or_else(|| format!("snapshot {id} has no sequence number"))?;
            if number <= table.last_sequence_number && snapshot.parent_snapshot_id.is_some() {
                return Err(Rejection::Conflict(format!("the sequence number {number} is taken")));
            }
            table.last_sequence_number = table.last_sequence_number.max(number);
        }
        if let Some(next) = &mut table.next_row_id {
            let no_row_ids = || format!("snapshot {id} needs first-row-id and added-rows");
            let first = snapshot.first_row_id.ok_or_else(no_row_ids)?;
            if first < *next {
                return Err(Rejection::Conflict(format!("the row id {first} is taken")));
            }
            *next = snapshot.added_rows.and_then(|rows| first.checked_add(rows.max(0))).ok_or_else(no_row_ids)?;
        }

        self.added_snapshots.insert(id);
        self.snapshot_time_ms = Some(snapshot.timestamp_ms);
        table.snapshots.push(snapshot);
        Ok(())
    }

    fn set_ref(&mut self, name: String, to: SnapshotRef) -> Parsed<()> {
        let table = &mut self.table;
        let id = to.snapshot_id;
        let snapshot = table.snapshot(id).ok_or_else(|| format!("the table has no snapshot {id} for {name:?}"))?;
        let timestamp_ms = if self.added_snapshots.contains(&id) { snapshot.timestamp_ms } else { self.now_ms };

        let of_branch = [to.max_snapshot_age_ms, to.min_snapshots_to_keep.map(i64::from)];
        if to.kind == RefKind::Tag && (name == MAIN || of_branch != [None; 2]) {
            return Err(format!("{name:?} must be a branch"));
        }
        if of_branch.into_iter().chain([to.max_ref_age_ms]).flatten().any(|limit| limit <= 0) {
            return Err(format!("the retention of {name:?} must be positive"));
        }

        if name == MAIN && table.refs.get(MAIN) != Some(&to) {
            table.current_snapshot_id = Some(id);
            table.snapshot_log.push(SnapshotLogEntry { snapshot_id: id, timestamp_ms });
        }
        table.refs.insert(name, to);
        Ok(())
    }

    fn drop_removed_snapshots(&mut self) {
        let removed = std::mem::take(&mut self.removed_snapshots);
        if removed.is_empty() {
            return;
        }

        let table = &mut self.table;
        table.snapshots.retain(|snapshot| !removed.contains(&snapshot.snapshot_id));
        for snapshot in &mut table.snapshots {
            snapshot.parent_snapshot_id.take_if(|parent| removed.contains(parent));
        }
        table.refs.retain(|_, to| !removed.contains(&to.snapshot_id));
        table.current_snapshot_id.take_if(|current| removed.contains(current));
        table.statistics.retain(|file| !removed.contains(&file.snapshot_id));
        table.partition_statistics.retain(|file| !removed.contains(&file.snapshot_id));

        // With a gap in the log, a query as of that time would read the snapshot before the gap.
        let gap = table.snapshot_log.iter().rposition(|entry| removed.contains(&entry.snapshot_id));
        table.snapshot_log.drain(..gap.map_or(0, |at| at + 1));
    }
}

fn assign_uuid(table: &mut Metadata, uuid: String) -> Parsed<()> {
    let lengths = uuid.split('-').map(|part| part.bytes().all(|it| it.is_ascii_hexdigit()).then_some(part.len()));
    if !lengths.eq([8, 4, 4, 4, 12].map(Some)) {
        return Err(format!("{uuid:?} is not a UUID"));
    }
    if !table.table_uuid.is_empty() && !table.table_uuid.eq_ignore_ascii_case(&uuid) {
        return Err("the UUID of a table cannot be changed".into());
    }
    table.table_uuid = uuid;
    Ok(())
}

fn upgrade(table: &mut Metadata, format_version: u8) -> Parsed<()> {
    if format_version < table.format_version {
        return Err(format!("a table cannot go back from format {} to {format_version}", table.format_version));
    }
    table.format_version = format_version;
    if format_version >= 3 {
        table.next_row_id.get_or_insert(0);
    }
    Ok(())
}

fn set_location(table: &mut Metadata, location: &str) -> Parsed<()> {
    if table.location.is_empty() {
        table.location = location.trim_end_matches('/').into();
    } else if Location::new(location) != Location::new(&table.location) {
        return Err(format!(
            "the table is at {}: give a replacement that location. To move it, drop it, move its directory and register it",
            table.location
        ));
    }
    Ok(())
}

/// Adds a schema, a spec or an order, and returns its id. That is the writer's, unless a different one has it.
fn add<T: PartialEq>(list: &mut Vec<T>, mut new: T, id: impl Fn(&mut T) -> &mut i32) -> Parsed<i32> {
    let wanted = *id(&mut new);
    if list.contains(&new) {
        return Ok(wanted);
    }

    let taken: Vec<i32> = list.iter_mut().map(|each| *id(each)).collect();
    if wanted < 0 || taken.contains(&wanted) {
        let highest = taken.into_iter().fold(-1, i32::max);
        *id(&mut new) = highest.checked_add(1).ok_or("no id is left")?;
    }
    let added = *id(&mut new);
    list.push(new);
    Ok(added)
}

fn chosen(id: i32, added: Option<i32>) -> Parsed<i32> {
    if id == LAST_ADDED { added.ok_or_else(|| "the id -1 needs an addition before it".into()) } else { Ok(id) }
}

fn replace(files: &mut Vec<StatisticsFile>, snapshot_id: i64, new: Option<StatisticsFile>) {
    files.retain(|file| file.snapshot_id != snapshot_id);
    files.extend(new);
}
