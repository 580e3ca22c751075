//! The file in a table's directory that names its current metadata.

use serde::{Deserialize, Serialize};
pub(crate) use weft_core::access::guard::tables::POINTER;

use crate::error::{Error, Result};

pub(crate) const METADATA_DIR: &str = "metadata";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pointer {
    pub(super) format: u32,
    /// The path of the metadata file in the directory.
    pub(crate) metadata: String,
    /// `None` in a release without its namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<Name>,
    /// Whether the directory was empty before the table, so that a purge may remove all of it.
    #[serde(default)]
    pub(super) owns_directory: bool,
    /// The version of a release for which the table was relocated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) moving: Option<Move>,
}

/// The name that a table has as soon as its directory is at another path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Move {
    /// From the bucket.
    pub(super) to: String,
    pub(super) name: Name,
}

/// A namespace's entry counts only if the table that it leads to has this link back to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Name {
    /// The way from the table's directory to that of the namespace.
    pub(crate) namespace: String,
    pub(crate) table: String,
}

impl Pointer {
    pub(crate) fn new(metadata: String) -> Pointer {
        Pointer { format: FORMAT, metadata, name: None, owns_directory: false, version: None, moving: None }
    }

    /// `shown` names the table's directory.
    pub(crate) fn checked(mut self, shown: &str) -> Result<Pointer> {
        if self.format > FORMAT {
            return Err(Error::NewerFormat(format!(
                "{shown}/{POINTER} has format {}: install a newer weft",
                self.format
            )));
        }
        if self.metadata.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(Error::Corrupt(format!("{shown}/{POINTER} names a file outside its directory")));
        }
        if let Some(done) = self.moving.take_if(|moving| shown.trim_end_matches('/').ends_with(&moving.to)) {
            self.name = Some(done.name);
        }
        Ok(self)
    }
}

/// The number in the name of a metadata file, `v7.metadata.json` or `00007-ID.metadata.json`.
pub(crate) fn metadata_number(name: &str) -> Option<u64> {
    let stem = name.strip_suffix(".gz").unwrap_or(name).strip_suffix(".metadata.json")?;
    stem.strip_prefix('v').unwrap_or(stem).split(['.', '-']).next()?.parse().ok()
}

/// The path of a new metadata file.
pub(crate) fn metadata_path(number: u64, id: &str) -> String {
    format!("{METADATA_DIR}/{number:05}-{id}.metadata.json")
}
