//! Iceberg's files, and the changes to them. All is pure, and an error is a text that says what is wrong with the input.

mod avro;
pub(crate) mod deletes;
mod location;
pub(crate) mod manifest;
mod metadata;
mod new_table;
mod relocation;
mod requirement;
mod schema;
#[cfg(test)]
mod tests;
mod update;

pub(crate) use self::location::Location;
pub(crate) use self::metadata::{MAX_METADATA_BYTES, Metadata, Snapshot, gunzip};
pub use self::new_table::NewTable;
pub(crate) use self::relocation::{FileKind, Naming, Relocation, Rewritten, Sizes, ViewKey};
pub use self::update::Commit;
pub(crate) use self::update::Rejection;

pub(crate) type Parsed<T> = Result<T, String>;

/// For fuzzing: parses `bytes` as each kind of file and request, and applies what parses.
#[doc(hidden)]
pub fn exercise(bytes: &[u8]) {
    const LOCATION: &str = "s3://lake/sales/orders";
    let relocation = Relocation::new(LOCATION, "s3://trial/sales/orders", Naming::Stored);
    let bytes = bytes::Bytes::copy_from_slice(bytes);

    // Parquet's decoder may panic, so its callers give it a thread of its own.
    if !bytes.starts_with(deletes::PARQUET_MAGIC) {
        for kind in FileKind::ALL {
            let _ = relocation.rewrite(kind, bytes.clone(), &Sizes::new());
        }
    }
    if let Ok(table) = serde_json::from_slice::<NewTable>(&bytes) {
        let _ = table.metadata(String::new(), LOCATION, 0);
    }
    if let Ok(commit) = serde_json::from_slice::<Commit>(&bytes)
        && let Ok(created) = commit.apply(None, 0)
    {
        assert_eq!(Metadata::decode(&created.encode()).as_ref(), Ok(&created));
        let _ = commit.apply(Some(&created), 0);
    }
    let _ = ViewKey::parse(&String::from_utf8_lossy(&bytes));
}
