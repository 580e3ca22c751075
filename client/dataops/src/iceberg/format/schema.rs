//! Schemas, partition specs and sort orders.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Parsed;

/// Iceberg reserves the ids above this.
const MAX_FIELD_ID: i32 = i32::MAX - 200;
pub(super) const FIRST_PARTITION_ID: i32 = 1000;

const PRIMITIVES: [&str; 12] = [
    "boolean",
    "int",
    "long",
    "float",
    "double",
    "date",
    "time",
    "timestamp",
    "timestamptz",
    "string",
    "uuid",
    "binary",
];
const PRIMITIVES_OF_3: [&str; 6] = ["timestamp_ns", "timestamptz_ns", "unknown", "variant", "geometry", "geography"];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Schema {
    #[serde(default)]
    pub(crate) schema_id: i32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    identifier_field_ids: Vec<i32>,
    #[serde(rename = "type", default)]
    tag: StructTag,
    fields: Vec<Field>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StructTag {
    #[default]
    Struct,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Field {
    id: i32,
    name: String,
    required: bool,
    #[serde(rename = "type")]
    kind: Type,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
enum Type {
    Primitive(String),
    Nested(Box<Nested>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", rename_all_fields = "kebab-case")]
enum Nested {
    Struct { fields: Vec<Field> },
    List { element_id: i32, element: Type, element_required: bool },
    Map { key_id: i32, key: Type, value_id: i32, value: Type, value_required: bool },
}

impl<'de> Deserialize<'de> for Type {
    /// A derived one would hide what is wrong with a nested type.
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Type, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(name) => Ok(Type::Primitive(name)),
            nested => serde_json::from_value(nested).map(Type::Nested).map_err(serde::de::Error::custom),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct PartitionSpec {
    #[serde(default)]
    pub(super) spec_id: i32,
    pub(super) fields: Vec<PartitionField>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct PartitionField {
    pub(super) source_id: i32,
    /// Format 1 and a new table may leave it out.
    pub(super) field_id: Option<i32>,
    name: String,
    transform: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct SortOrder {
    #[serde(default)]
    pub(super) order_id: i32,
    pub(super) fields: Vec<SortField>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct SortField {
    pub(super) source_id: i32,
    transform: String,
    direction: Direction,
    null_order: NullOrder,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Direction {
    Asc,
    Desc,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum NullOrder {
    NullsFirst,
    NullsLast,
}

/// The fields of a valid schema by id, each with its type if that is primitive.
pub(super) struct Columns<'a>(HashMap<i32, Option<&'a str>>);

impl Schema {
    pub(super) fn columns(&self, format_version: u8) -> Parsed<Columns<'_>> {
        let mut columns = Columns(HashMap::new());
        columns.add_fields(&self.fields, format_version)?;

        match self.identifier_field_ids.iter().find(|id| !matches!(columns.0.get(id), Some(Some(_)))) {
            Some(id) => Err(format!("the identifier field {id} is no primitive column")),
            None => Ok(columns),
        }
    }

    /// Numbers the fields of a valid schema from 1, in the order of Iceberg's libraries. Returns the new id of each old.
    pub(super) fn renumber(&mut self) -> HashMap<i32, i32> {
        let mut ids = HashMap::new();
        renumber(self.fields.iter_mut().map(|field| (&mut field.id, &mut field.kind)).collect(), &mut ids);
        self.identifier_field_ids.iter_mut().for_each(|id| *id = ids[id]);
        ids
    }
}

/// Siblings come before their children.
fn renumber(mut siblings: Vec<(&mut i32, &mut Type)>, ids: &mut HashMap<i32, i32>) {
    for (id, _) in &mut siblings {
        let new = ids.len() as i32 + 1;
        ids.insert(std::mem::replace(id, new), new);
    }

    for (_, kind) in siblings {
        let Type::Nested(nested) = kind else { continue };
        let children = match &mut **nested {
            Nested::Struct { fields } => fields.iter_mut().map(|field| (&mut field.id, &mut field.kind)).collect(),
            Nested::List { element_id, element, .. } => vec![(element_id, element)],
            Nested::Map { key_id, key, value_id, value, .. } => vec![(key_id, key), (value_id, value)],
        };
        renumber(children, ids);
    }
}

impl<'a> Columns<'a> {
    pub(super) fn highest_id(&self) -> i32 {
        self.0.keys().copied().max().unwrap_or(0)
    }

    fn add_fields(&mut self, fields: &'a [Field], format_version: u8) -> Parsed<()> {
        let mut names = HashSet::new();
        for field in fields {
            if !names.insert(&field.name) {
                return Err(format!("the schema has two fields named {:?}", field.name));
            }
            self.add(field.id, &field.kind, format_version)?;
        }
        Ok(())
    }

    fn add(&mut self, id: i32, kind: &'a Type, format_version: u8) -> Parsed<()> {
        let primitive = if let Type::Primitive(name) = kind { Some(name.as_str()) } else { None };
        if !(0..=MAX_FIELD_ID).contains(&id) || self.0.insert(id, primitive).is_some() {
            return Err(format!("the field id {id} is out of range, or is used twice"));
        }

        match kind {
            Type::Primitive(name) if is_primitive(name, format_version) => Ok(()),
            Type::Primitive(name) => Err(format!("{name:?} is not a type of Iceberg's format {format_version}")),
            Type::Nested(nested) => match &**nested {
                Nested::Struct { fields } => self.add_fields(fields, format_version),
                Nested::List { element_id, element, .. } => self.add(*element_id, element, format_version),
                Nested::Map { key_id, key, value_id, value, .. } => {
                    self.add(*key_id, key, format_version)?;
                    self.add(*value_id, value, format_version)
                }
            },
        }
    }

    pub(super) fn check_spec(&self, spec: &PartitionSpec) -> Parsed<()> {
        spec.fields.iter().try_for_each(|field| self.check_transform(&field.transform, field.source_id))
    }

    pub(super) fn check_order(&self, order: &SortOrder) -> Parsed<()> {
        order.fields.iter().try_for_each(|field| self.check_transform(&field.transform, field.source_id))
    }

    fn check_transform(&self, transform: &str, source_id: i32) -> Parsed<()> {
        // Format 1 keeps a removed partition field as this, also once its column is gone.
        if transform == "void" {
            return Ok(());
        }
        let Some(Some(kind)) = self.0.get(&source_id) else {
            return Err(format!("a partition or sort field needs column {source_id}, which is missing or nested"));
        };

        let has_width = |name| argument(transform, name, ['[', ']']).and_then(positive).is_some();
        let is_timestamp = kind.starts_with("timestamp");
        let applies = match transform {
            "identity" => true,
            "year" | "month" | "day" => is_timestamp || *kind == "date",
            "hour" => is_timestamp,
            _ if has_width("bucket") => !matches!(*kind, "boolean" | "float" | "double"),
            _ if has_width("truncate") => {
                matches!(*kind, "int" | "long" | "string" | "binary") || kind.starts_with("decimal")
            }
            _ => false,
        };
        if applies { Ok(()) } else { Err(format!("{transform:?} is not a transform of a column of type {kind}")) }
    }
}

impl PartitionSpec {
    /// Gives ids to the fields without one, after `last_id`. Returns the highest that is now in use.
    pub(super) fn assign_ids(&mut self, last_id: i32) -> Parsed<i32> {
        let mut last_id = self.fields.iter().filter_map(|field| field.field_id).fold(last_id, i32::max);
        let mut ids = HashSet::new();
        let mut names = HashSet::new();

        for field in &mut self.fields {
            let id = *field.field_id.get_or_insert(last_id.saturating_add(1));
            last_id = last_id.max(id);
            if !ids.insert(id) || !names.insert(field.name.clone()) || field.name.is_empty() {
                return Err(format!("the partition field {:?} has no name or id of its own", field.name));
            }
        }
        Ok(last_id)
    }
}

fn is_primitive(name: &str, format_version: u8) -> bool {
    let is_decimal = |(precision, scale): (&str, &str)| {
        positive(precision).is_some_and(|digits| digits <= 38) && scale.trim().parse::<u8>().is_ok()
    };
    let has_crs = ["geometry", "geography"].iter().any(|kind| argument(name, kind, ['(', ')']).is_some());

    PRIMITIVES.contains(&name)
        || argument(name, "fixed", ['[', ']']).and_then(positive).is_some()
        || argument(name, "decimal", ['(', ')']).and_then(|both| both.split_once(',')).is_some_and(is_decimal)
        || format_version >= 3 && (PRIMITIVES_OF_3.contains(&name) || has_crs)
}

/// The `16` of `bucket[16]`.
fn argument<'a>(text: &'a str, name: &str, [open, close]: [char; 2]) -> Option<&'a str> {
    text.strip_prefix(name)?.strip_prefix(open)?.strip_suffix(close)
}

fn positive(text: &str) -> Option<i32> {
    text.trim().parse().ok().filter(|number| *number > 0)
}
