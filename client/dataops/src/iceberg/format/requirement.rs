//! The conditions of a commit.

use serde::Deserialize;

use super::Metadata;

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(tag = "type", rename_all_fields = "kebab-case")]
pub(super) enum Requirement {
    #[serde(rename = "assert-create")]
    Create,
    #[serde(rename = "assert-table-uuid")]
    Uuid { uuid: String },
    #[serde(rename = "assert-ref-snapshot-id")]
    Ref {
        #[serde(rename = "ref")]
        name: String,
        snapshot_id: Option<i64>,
    },
    #[serde(rename = "assert-last-assigned-field-id")]
    LastFieldId { last_assigned_field_id: i32 },
    #[serde(rename = "assert-current-schema-id")]
    Schema { current_schema_id: i32 },
    #[serde(rename = "assert-last-assigned-partition-id")]
    LastPartitionId { last_assigned_partition_id: i32 },
    #[serde(rename = "assert-default-spec-id")]
    Spec { default_spec_id: i32 },
    #[serde(rename = "assert-default-sort-order-id")]
    SortOrder { default_sort_order_id: i32 },
}

impl Requirement {
    /// What is not as the writer has seen it, if anything.
    pub(super) fn violation(&self, table: Option<&Metadata>) -> Option<String> {
        let Some(table) = table else {
            return (*self != Requirement::Create).then(|| "the table does not exist".into());
        };
        let differs =
            |what: &str, seen: i32, now: i32| (seen != now).then(|| format!("{what} changed from {seen} to {now}"));

        match self {
            Requirement::Create => Some("the table already exists".into()),
            Requirement::Uuid { uuid } if uuid.eq_ignore_ascii_case(&table.table_uuid) => None,
            Requirement::Uuid { .. } => Some("another table has taken its name".into()),
            Requirement::Ref { name, snapshot_id } => {
                let now = table.refs.get(name).map(|to| to.snapshot_id);
                (now != snapshot_id.filter(|id| *id != -1)).then(|| format!("the branch or tag {name} has changed"))
            }
            Requirement::LastFieldId { last_assigned_field_id: seen } => {
                differs("its last field id", *seen, table.last_column_id)
            }
            Requirement::Schema { current_schema_id: seen } => {
                differs("its current schema", *seen, table.current_schema_id)
            }
            Requirement::LastPartitionId { last_assigned_partition_id: seen } => {
                differs("its last partition id", *seen, table.last_partition_id)
            }
            Requirement::Spec { default_spec_id: seen } => {
                differs("its default partition spec", *seen, table.default_spec_id)
            }
            Requirement::SortOrder { default_sort_order_id: seen } => {
                differs("its sort order", *seen, table.default_sort_order_id)
            }
        }
    }
}
