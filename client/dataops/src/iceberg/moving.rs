//! Moves a table's directory into its namespace, where it gets the shares and policies of a table that was created there.

use weft_client::Attr;
use weft_core::access::{EXECUTE, WRITE};

use super::create::with_suffix;
use super::error::{Error, Result};
use super::format::{Naming, Relocation};
use super::names::relative;
use super::namespaces::{Found, Namespace};
use super::pointer::{Move, Pointer};
use super::rename::Locked;
use super::rewriter::{Rewriter, Sink};
use super::{Warehouse, vacated};
use crate::dir::Dir;
use crate::error::At;
use crate::governance::inspect_all;
use crate::path::{join, split};
use crate::sharing::{self, Pass};

/// A table's new path, and its parents before and after the move.
pub(super) struct Plan {
    to: String,
    source: Attr,
    target: Attr,
    /// Whether it gets the permissions of the namespace.
    adopts: bool,
}

impl Warehouse {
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
        let Plan { to, source, target, adopts } = self.check_move(table, new.namespace, new.name).await?;
        self.prepare_files(&table.dir, &table.pointer, &to).await?;

        let (parent, name) = split(from);
        let parent = self.directory(parent).await?.ok_or_else(|| Error::Conflict("it was removed".into()))?;
        Box::pin(vacated::mark(&parent, name)).await?;

        let moving = Move { to: to.clone(), name: new.namespace.name_for(&to, new.name) };
        let moved = async {
            self.change_pointer(old, |pointer| Pointer { moving: Some(moving.clone()), ..pointer }).await?;
            if adopts {
                Box::pin(self.adopt(table, &source, &target, Pass::Change)).await?;
            }
            match self.root.fs.rename(from, &to).await.map_err(crate::Error::from) {
                Err(error) if error.is_transient() => Err(Error::Unknown(error.to_string())),
                renamed => Ok(renamed?),
            }
        };
        let keeps_name = (&old.namespace.dir.path, old.name) == (&new.namespace.dir.path, new.name);
        self.enter(new, &to, keeps_name.then_some(from), moved).await?;

        // The next load does this too.
        if let Err(error) = self.change_pointer(new, |pointer| pointer).await {
            tracing::debug!(%error, "the pointer of a table still announces its move");
        }
        Ok(to)
    }

    /// Fails if the caller cannot move a table into a namespace.
    pub(super) async fn check_move(&self, table: &Found, namespace: &Namespace, name: &str) -> Result<Plan> {
        let from = &table.dir.path;
        let source = self.root.fs.metadata(join(split(from).0, "")).await?;
        let target = self.root.fs.metadata(&namespace.dir.path).await?;
        self.check_movable(&table.dir, &source, &target).await?;

        let to = self.default_path(namespace, name).await?;
        let to = if from.ends_with(&to) { with_suffix(&to) } else { to };
        self.check_policies(&table.dir, Some(&to), namespace, name).await?;

        // Only a rename to another namespace ends the table's own shares.
        let is_member =
            table.pointer.name.as_ref().is_some_and(|own| own.namespace == relative(from, &namespace.dir.path));
        let adopts = !is_member || [&source, &target].iter().any(|dir| sharing::has_inherited(&table.dir.attr, dir));
        if adopts {
            Box::pin(self.adopt(table, &source, &target, Pass::Check)).await?;
        }
        Ok(Plan { to, source, target, adopts })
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

    async fn adopt(&self, table: &Found, source: &Attr, target: &Attr, pass: Pass) -> Result<()> {
        let path = self.cluster_path(&table.dir);
        let source = table.pointer.moving.is_none().then_some(source);
        sharing::adopt(&self.cluster, &path, source, target, pass).await.map_err(|error| {
            let why = format!(
                "{path} needs the permissions of the new namespace ({error}): have an administrator who may write to both \
                 rename the table, or copy it with CREATE TABLE AS SELECT"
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
}
