//! Renaming a table. Its directory stays where it is, so running jobs are not disturbed.

use super::error::Result;
use super::table::{Listing, swap_pointer};
use super::{TableName, Warehouse, releases};

impl Warehouse {
    /// Gives a table another name, in any namespace of the warehouse.
    pub async fn rename(&self, from: &TableName, to: &TableName) -> Result<()> {
        releases::check_writable(&from.namespace)?;
        self.find(from).await?;
        let target = self.namespace_for(to).await?;

        let lock = target.lock(&to.namespace).await?;
        self.check_name_free(&target, to).await?;
        loop {
            let (source, found) = self.find(from).await?;
            self.check_policies(&found.dir, &target, &to.name).await?;
            target.put_entry(&to.name, &found.dir, &lock).await?;
            self.confine(&found.dir, &target).await?;

            let mut pointer = found.pointer.clone();
            pointer.name = Some(target.name_for(&found.dir, &to.name));
            if swap_pointer(&found.dir, &pointer, Some(found.revision.clone())).await? {
                drop(lock);
                self.remove_entry(&source, &from.name, &found).await;
                let table = self.files(&found.dir).metadata(&pointer.metadata).await;
                let listing = table.map_or(Listing::Keep, |(table, _)| Listing::Update.for_table(&table));
                self.list(&found.dir, listing).await;
                return Ok(());
            }
        }
    }
}
