//! Renaming a table. Its directory stays where it is if it can, so that running jobs are not disturbed. Otherwise it
//! [moves](super::moving).

use super::error::{Error, Result};
use super::namespaces::{Found, Namespace};
use super::pointer::Pointer;
use super::table::{Listing, swap_pointer};
use super::{TableName, Warehouse, releases};
use crate::release::FileLock;

/// A name in a namespace whose lock is held.
#[derive(Clone, Copy)]
pub(super) struct Locked<'a> {
    pub(super) namespace: &'a Namespace,
    pub(super) name: &'a str,
    pub(super) lock: &'a FileLock,
}

impl Warehouse {
    /// Gives a table another name, in any namespace of the warehouse.
    pub async fn rename(&self, from: &TableName, to: &TableName) -> Result<()> {
        releases::check_writable(&from.namespace)?;
        let (source, _) = self.find(from).await?;
        let target = self.namespace_for(to).await?;

        // All renames take the locks in the order of their paths.
        let earlier = if source.dir.path < target.dir.path { Some(source.lock(&from.namespace).await?) } else { None };
        let lock = target.lock(&to.namespace).await?;
        let later = if source.dir.path > target.dir.path { Some(source.lock(&from.namespace).await?) } else { None };
        self.check_name_free(&target, to).await?;

        let old =
            Locked { namespace: &source, name: &from.name, lock: earlier.as_ref().or(later.as_ref()).unwrap_or(&lock) };
        let new = Locked { namespace: &target, name: &to.name, lock: &lock };
        let found = self.find_locked(old).await?;
        let is_inside = self.is_inside(&found.dir.path, &target).await?;

        if is_inside || Box::pin(self.may_stray(&found, &target)).await? {
            self.check_policies(&found.dir, None, &target, &to.name).await?;
            let name = Some(target.name_for(&found.dir.path, &to.name));
            let change = |pointer| Pointer { name: name.clone(), moving: None, ..pointer };
            self.enter(new, &found.dir.path, None, self.change_pointer(old, change)).await?;
            if !is_inside {
                Box::pin(self.recheck_outlying(new)).await?;
            }
        } else {
            Box::pin(self.move_table(&found, old, new)).await?;
        }

        self.remove_entry(&source, &from.name, &found).await;
        drop((earlier, lock, later));
        if let Ok((_, Found { dir, pointer, .. })) = self.find(to).await {
            let table = self.files(&dir).metadata(&pointer.metadata).await;
            let listing = table.map_or(Listing::Keep, |(table, _)| Listing::Update.for_table(&table));
            self.list(&dir, listing).await;
        }
        Ok(())
    }

    /// Writes the entry that `commit` makes valid.
    pub(super) async fn enter(
        &self,
        Locked { namespace, name, lock }: Locked<'_>,
        dir: &str,
        former: Option<&str>,
        commit: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let before = namespace.former_path(name).await?;
        namespace.put_entry(name, dir, former, lock).await?;

        let committed = Box::pin(commit).await;
        if matches!(&committed, Err(Error::Other(error)) if !error.is_transient()) {
            let _ = namespace.withdraw_entry(name, former.map(String::from).or(before), lock).await;
        }
        committed
    }

    pub(super) async fn change_pointer(&self, table: Locked<'_>, change: impl Fn(Pointer) -> Pointer) -> Result<()> {
        loop {
            let Found { dir, pointer, revision, .. } = self.find_locked(table).await?;
            if swap_pointer(&dir, &change(pointer), Some(revision)).await? {
                return Ok(());
            }
        }
    }

    pub(super) async fn find_locked(&self, table: Locked<'_>) -> Result<Found> {
        let found = self.find_in(table.namespace, table.name).await?;
        found.ok_or_else(|| Error::NoTable(format!("the table {} has been dropped or renamed", table.name)))
    }
}
