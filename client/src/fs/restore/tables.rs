//! Recognises the names of Iceberg tables whose files were outside their namespace.

use std::path::Path;

use weft_core::access::guard::tables::{entry_of, leads_out};
use weft_core::namespace::inode::{Attr, Kind};

use super::Job;
use crate::Result;

const MAX_ENTRY_BYTES: usize = 4096;

impl Job<'_> {
    /// Such an entry must replace no other: its table has left that place, and would lose its name.
    pub(super) async fn leads_out_of_namespace(&self, source: &Attr, path: &Path) -> Result<bool> {
        if source.kind != Kind::File || path.to_str().and_then(entry_of).is_none() {
            return Ok(false);
        }

        let file = self.then.open(&self.fs.cred, source.ino, true, false).await?;
        let entry = file.read_metadata_at(0, MAX_ENTRY_BYTES).await?;
        file.close().await?;
        Ok(leads_out(&entry))
    }
}
