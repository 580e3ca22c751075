//! Renaming a table. Its directory stays where it is if it can, so that running jobs are not disturbed. Otherwise it moves
//! into the new namespace, and gets the shares and policies of a table that was created there.

use weft_client::Attr;
use weft_core::access::{EXECUTE, WRITE};

use super::create::with_suffix;
use super::error::{Error, Result};
use super::format::{Naming, Relocation};
use super::namespaces::{Found, Namespace};
use super::pointer::{Move, Pointer};
use super::rewriter::{Rewriter, Sink};
use super::table::{Listing, swap_pointer};
use super::{TableName, Warehouse, releases};
use crate::dir::Dir;
use crate::error::At;
use crate::governance::inspect_all;
use crate::path::{is_within, join, split};
use crate::release::FileLock;
use crate::sharing;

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
        let is_inside = split(&found.dir.path).0 == target.dir.path
            || source.dir.path == target.dir.path && is_within(&found.dir.path, &target.dir.path);

        if is_inside || self.may_lie_outside(&found.dir, &target).await? {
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

    /// For a table that has just got a name away from its directory. A share that has come meanwhile may have missed it.
    pub(super) async fn recheck_outlying(&self, table: Locked<'_>) -> Result<()> {
        let Some(found) = self.find_in(table.namespace, table.name).await? else { return Ok(()) };
        if !self.may_lie_outside(&found.dir, table.namespace).await? {
            Box::pin(self.move_table(&found, table, table)).await?;
        }
        Ok(())
    }

    /// Moves a table's directory into the namespace of `new`, which may be its present name. The move itself is the commit
    /// point: the entry and the pointer are valid before and after it. Returns the new path.
    pub(super) async fn move_table(&self, table: &Found, old: Locked<'_>, new: Locked<'_>) -> Result<String> {
        let from = &table.dir.path;
        let to = self.default_path(new.namespace, new.name).await?;
        let to = if from.ends_with(&to) { with_suffix(&to) } else { to };
        self.check_policies(&table.dir, Some(&to), new.namespace, new.name).await?;
        let source = self.root.fs.metadata(join(split(from).0, "")).await?;
        let target = self.root.fs.metadata(&new.namespace.dir.path).await?;
        self.check_movable(&table.dir, &source, &target).await?;
        self.prepare_files(&table.dir, &table.pointer, &to).await?;

        let path = self.cluster_path(&table.dir);
        let moving = Move { to: to.clone(), name: new.namespace.name_for(&to, new.name) };
        let moved =
            async {
                self.change_pointer(old, |pointer| Pointer { moving: Some(moving.clone()), ..pointer }).await?;
                Box::pin(self.adopt(&path, &source, &target)).await?;
                self.root.fs.rename(from, &to).await.map_err(crate::Error::from).map_err(|error| {
                    if error.is_transient() { Error::Unknown(error.to_string()) } else { error.into() }
                })
            };
        let keeps_name = (&old.namespace.dir.path, old.name) == (&new.namespace.dir.path, new.name);
        self.enter(new, &to, keeps_name.then_some(from), moved).await?;

        // The next load does this too.
        if let Err(error) = self.change_pointer(new, |pointer| pointer).await {
            tracing::debug!(%error, "the pointer of a table still announces its move");
        }
        Ok(to)
    }

    /// The move itself would refuse these too, but only after the table's permissions have changed.
    async fn check_movable(&self, table: &Dir, source: &Attr, target: &Attr) -> Result<()> {
        let path = self.cluster_path(table);
        for dir in [source, target] {
            table.volume.access(table.fs.cred(), dir.ino, WRITE | EXECUTE).await.at(&path)?;
        }

        let found = inspect_all(&table.fs, &table.volume, &[source.ino, target.ino]).await?;
        let [Some(left), Some(entered)] = &found[..] else { return Err(Error::Conflict("it was removed".into())) };
        let Some(policy) = left.policies.iter().find(|policy| !entered.policies.contains(policy)) else {
            return Ok(());
        };
        let why =
            format!("{path} is under policy {policy}, and the new namespace is not: have a governor attach it there");
        Err(crate::Error::Denied(why).into())
    }

    async fn adopt(&self, path: &str, source: &Attr, target: &Attr) -> Result<()> {
        sharing::adopt(&self.cluster, path, source, target).await.map_err(|error| {
            let why = format!(
                "{path} needs the permissions of the new namespace ({error}): have an administrator rename the table, or \
                 copy it with CREATE TABLE AS SELECT"
            );
            if error.is_unwritable() { crate::Error::Denied(why) } else { error }.into()
        })
    }

    /// Writes the files of the relocation that follows a move, so that one which would fail moves nothing.
    async fn prepare_files(&self, dir: &Dir, pointer: &Pointer, to: &str) -> Result<()> {
        let files = self.files(dir);
        let (mut metadata, _share) = files.metadata(&pointer.metadata).await?;
        let relocation = Relocation::new(&metadata.location, &self.url(to), Naming::Stored);
        Ok(Box::pin(Rewriter::new(&files, relocation, Sink::Table(dir)).relocate(&mut metadata)).await?)
    }

    /// Writes the entry that `commit` makes valid.
    async fn enter(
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

    async fn change_pointer(&self, table: Locked<'_>, change: impl Fn(Pointer) -> Pointer) -> Result<()> {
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
