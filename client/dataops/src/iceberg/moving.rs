//! Moves a table's directory into its namespace, where it gets the shares and policies of a table that was created there.

use weft_client::{Attr, Expect, RenameMode};
use weft_core::access::{EXECUTE, WRITE};

use super::Warehouse;
use super::create::with_suffix;
use super::error::{Error, Result};
use super::format::{Naming, Relocation};
use super::namespaces::{Found, Namespace};
use super::pointer::{Move, Pointer};
use super::rename::Locked;
use super::rewriter::{Rewriter, Sink};
use crate::dir::Dir;
use crate::error::At;
use crate::governance::inspect_all;
use crate::path::{join, split};
use crate::sharing::{self, Pass};

const NOTICE: &str = "An Iceberg table has moved from here. Remove this file once all jobs that used it have ended.\n";

/// A table's new path, and its parents before and after the move.
pub(super) struct Plan {
    to: String,
    source: Attr,
    target: Attr,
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
        let Plan { to, source, target } = self.check_move(table, new.namespace, new.name).await?;
        self.prepare_files(&table.dir, &table.pointer, &to).await?;

        let is_outlying = !self.is_inside(from, old.namespace).await?;
        let mode = if is_outlying { RenameMode::Whiteout } else { RenameMode::Replace };

        let moving = Move { to: to.clone(), name: new.namespace.name_for(&to, new.name) };
        let moved = async {
            self.change_pointer(old, |pointer| Pointer { moving: Some(moving.clone()), ..pointer }).await?;
            Box::pin(self.adopt(table, &source, &target, Pass::Change)).await?;
            match self.root.fs.rename_with(from, &to, mode).await.map_err(crate::Error::from) {
                Err(error) if error.is_transient() => Err(Error::Unknown(error.to_string())),
                renamed => Ok(renamed?),
            }
        };
        let keeps_name = (&old.namespace.dir.path, old.name) == (&new.namespace.dir.path, new.name);
        self.enter(new, &to, keeps_name.then_some(from), moved).await?;

        if is_outlying && let Err(error) = Box::pin(self.leave_notice(from)).await {
            tracing::debug!(%error, from, "a whiteout stays in the place of a table");
        }

        // The next load does this too.
        if let Err(error) = self.change_pointer(new, |pointer| pointer).await {
            tracing::debug!(%error, "the pointer of a table still announces its move");
        }
        Ok(to)
    }

    /// A job that has loaded an outlying table would make its directory again, out of reach of the namespace's shares and
    /// policies. So the move leaves a whiteout there, and this replaces that with a file.
    async fn leave_notice(&self, path: &str) -> Result<()> {
        let (parent, name) = split(path);
        if let Some(dir) = self.directory(parent).await? {
            dir.put(name, NOTICE.into(), None, Expect::Any).await?;
        }
        Ok(())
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
        Box::pin(self.adopt(table, &source, &target, Pass::Check)).await?;
        Ok(Plan { to, source, target })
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
