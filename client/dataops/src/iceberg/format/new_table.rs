//! The first metadata of a table.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::schema::{PartitionSpec, Schema, SortOrder};
use super::{Metadata, Parsed};

const DEFAULT_FORMAT: u8 = 2;

/// The REST specification's `CreateTableRequest`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct NewTable {
    pub(crate) name: String,
    pub(crate) location: Option<String>,
    schema: Schema,
    partition_spec: Option<PartitionSpec>,
    write_order: Option<SortOrder>,
    pub(crate) stage_create: Option<bool>,
    properties: Option<BTreeMap<String, String>>,
}

impl NewTable {
    /// All ids are assigned anew.
    pub(crate) fn metadata(&self, uuid: String, location: &str, now_ms: i64) -> Parsed<Metadata> {
        let mut properties = self.properties.clone().unwrap_or_default();
        let format_version = match properties.remove("format-version") {
            Some(given) => given.trim().parse().map_err(|_| format!("{given:?} is not a format version"))?,
            None => DEFAULT_FORMAT,
        };

        let mut schema = self.schema.clone();
        let mut spec = self.partition_spec.clone().unwrap_or_default();
        let mut order = self.write_order.clone().unwrap_or_default();
        schema.columns(format_version)?;

        let ids = schema.renumber();
        let sources = spec.fields.iter_mut().map(|field| &mut field.source_id);
        for id in sources.chain(order.fields.iter_mut().map(|field| &mut field.source_id)) {
            *id = *ids.get(id).ok_or_else(|| format!("a partition or sort field needs the missing column {id}"))?;
        }
        spec.fields.iter_mut().for_each(|field| field.field_id = None);
        schema.schema_id = 0;
        spec.spec_id = 0;
        order.order_id = (!order.fields.is_empty()).into();

        let mut table = Metadata::empty(format_version);
        table.table_uuid = uuid;
        table.location = location.into();
        table.properties = properties;
        table.last_updated_ms = now_ms;
        table.last_column_id = ids.len() as i32;
        table.last_partition_id = spec.assign_ids(table.last_partition_id)?;
        table.current_schema_id = schema.schema_id;
        table.default_spec_id = spec.spec_id;
        table.default_sort_order_id = order.order_id;
        table.schemas.push(schema);
        table.partition_specs.push(spec);
        table.sort_orders.push(order);

        table.check()?;
        table.check_contained()?;
        Ok(table)
    }
}
