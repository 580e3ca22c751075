//! *Stray* tables: those that a rename has left in the directory of another namespace. Iceberg's clients expect that of a
//! rename. But the namespace's mode does not protect them, so in a cluster with users they stay only while they are empty.

use weft_core::access::guard::tables::keeps_out_a_reader;

use super::error::{Error, Result};
use super::format::Commit;
use super::names::escape;
use super::namespaces::{Found, Namespace};
use super::outlying::Movable;
use super::{TableName, Warehouse};
use crate::path::{is_within, join, split};

impl Warehouse {
    /// A registered table is where its user has put it, unless it is open there to someone whom its namespace keeps out.
    pub(super) async fn is_stray(&self, table: &Found, namespace: &Namespace) -> Result<bool> {
        if is_within(&table.dir.path, &namespace.dir.path) || !self.cluster.client().is_authenticated() {
            return Ok(false);
        }
        if table.pointer.owns_directory {
            return Ok(true);
        }

        let mut above = namespace.dir.path.as_str();
        while !is_within(&table.dir.path, above) {
            if keeps_out_a_reader(&Box::pin(self.root.fs.metadata(above)).await?, &table.dir.attr) {
                return Ok(true);
            }
            above = split(above).0;
        }
        Ok(false)
    }

    /// Whether a table can have a name in a namespace without moving there. Its writers can then move it later.
    pub(super) async fn may_stray(&self, table: &Found, namespace: &Namespace) -> Result<bool> {
        if !self.cluster.client().is_authenticated() {
            return Ok(true);
        }
        // In a namespace below its own, it would not count as stray.
        if is_within(&table.dir.path, &namespace.dir.path) {
            return Ok(false);
        }

        let own = &table.dir.attr;
        let parent = self.root.fs.metadata(join(split(&table.dir.path).0, "")).await?;
        let are_alike = [&parent, &namespace.dir.attr].iter().all(|dir| (dir.mode, dir.uid) == (own.mode, own.uid));
        Ok(are_alike
            && table.pointer.owns_directory
            && self.may_lie_outside(&table.dir, namespace).await?
            && self.is_empty(table).await?)
    }

    pub(super) async fn is_empty(&self, table: &Found) -> Result<bool> {
        Ok(self.files(&table.dir).metadata(&table.pointer.metadata).await?.0.snapshots.is_empty())
    }

    /// Moves a stray table into its namespace, if that is due and the caller can. Returns whether it has.
    pub(super) async fn settle(&self, table: &Found, namespace: &Namespace, name: &TableName) -> Result<bool> {
        let settle = async {
            if self.may_stray(table, namespace).await? {
                return Ok(false);
            }
            self.check_move(table, namespace, &name.name).await?;
            let path = join(&namespace.dir.path, escape(&name.name)?);
            Box::pin(self.move_home(&path, Movable::All)).await.map(|_| true)
        };
        match settle.await {
            Err(Error::Other(error)) if error.is_transient() => Err(error.into()),
            Err(error) => {
                tracing::debug!(%error, %name, "a table stays outside its namespace");
                Ok(false)
            }
            settled => settled,
        }
    }

    /// Refuses to give data to a stray table that could not move afterwards.
    pub(super) async fn check_commit(
        &self,
        table: &Found,
        namespace: &Namespace,
        name: &TableName,
        commit: &Commit,
    ) -> Result<()> {
        if commit.added_snapshots().next().is_none() {
            return Ok(());
        }
        match self.check_move(table, namespace, &name.name).await {
            Err(Error::Other(error)) if error.is_denied() => {
                let why =
                    format!("{name} must first move into its namespace ({error}): have its owner rename it, and back");
                Err(crate::Error::Denied(why).into())
            }
            checked => checked.map(drop),
        }
    }
}
