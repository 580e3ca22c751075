//! Policies and permissions are on directories, and a table stays in its own. So a name is given only to a table whose
//! directory has the policies that the name had, or would have at its own place, and admits no more than its namespace.

use super::Warehouse;
use super::error::{Error, Result, invalid};
use super::names::escape;
use super::namespaces::Namespace;
use super::view::volume_root;
use crate::dir::Dir;
use crate::error::At;
use crate::governance::{inspect_all, strict};
use crate::path::{is_within, join, overlap};
use crate::sharing;

impl Warehouse {
    /// An older cluster cannot tell a governor where names lead.
    pub(super) async fn check_can_govern(&self) -> Result<()> {
        if self.cluster.client().is_authenticated() && !strict::is_supported(&self.cluster).await? {
            return Err(invalid(
                "the catalog needs feature level 12: upgrade all nodes, and run `weft cluster upgrade`",
            ));
        }
        Ok(())
    }

    /// Precedes giving a table a name in a namespace that may not hold its directory.
    pub(super) async fn confine(&self, table: &Dir, namespace: &Namespace) -> Result<()> {
        Box::pin(sharing::confine(&table.fs, &table.path, &namespace.dir.path)).await.map_err(|error| {
            if !error.is_denied() {
                return error.into();
            }
            let why = format!(
                "the table's files are in {}, which admits users whom the namespace does not: have the owner of that \
                 directory do this, or end its other shares",
                self.cluster_path(table)
            );
            crate::Error::Denied(why).into()
        })
    }

    pub(super) async fn check_policies(&self, table: &Dir, namespace: &Namespace, name: &str) -> Result<()> {
        if !self.cluster.client().is_authenticated() {
            return Ok(());
        }

        let escaped = escape(name)?;
        let expected = namespace.dir.subdirectory(&escaped).await?.unwrap_or_else(|| namespace.dir.clone());
        let found = inspect_all(&table.fs, &table.volume, &[expected.attr.ino, table.attr.ino]).await?;
        let [Some(inherited), Some(present)] = &found[..] else {
            return Err(Error::Conflict("its directory was removed".into()));
        };

        // A policy stays on its path when the directory there is removed.
        let places = [Some(join(&namespace.dir.path, escaped)), namespace.former_path(name).await?];
        let mut needed = self.attached().await?;
        needed.retain(|(path, _)| {
            !is_within(path, &table.path) && places.iter().flatten().any(|place| overlap(path, place))
        });
        needed.push((expected.path, inherited.policies.clone()));

        let mut needed = needed.iter().flat_map(|(path, policies)| policies.iter().map(move |policy| (path, policy)));
        let Some((path, policy)) = needed.find(|(_, policy)| !present.policies.contains(policy)) else { return Ok(()) };
        let why = format!(
            "this name is under policy {policy}, by {}{path}, but the table's files are in {}: create it at the \
             name's former location, or have a governor attach the policy to its directory or namespace",
            self.path,
            self.cluster_path(table)
        );
        Err(crate::Error::Denied(why).into())
    }

    /// Whether a table has policies that its namespace lacks. In doubt it has.
    pub(super) async fn has_own_policy(&self, table: &Dir, namespace: &Dir) -> bool {
        let is_own = |(path, _): &(String, _)| overlap(path, &table.path) && !is_within(&namespace.path, path);
        self.cluster.client().is_authenticated() && !self.attached().await.is_ok_and(|all| !all.iter().any(is_own))
    }

    /// The policies that are attached in the warehouse, by their paths there.
    async fn attached(&self) -> Result<Vec<(String, Vec<String>)>> {
        let all = self.root.volume.attachments(self.root.fs.cred()).await.at(&self.path)?.unwrap_or_default();
        if all.is_empty() {
            return Ok(all);
        }

        let bucket = &self.path[volume_root(&self.cluster, &self.path).await?.len()..];
        let inside =
            |(path, policies): (String, _)| is_within(&path, bucket).then(|| (path[bucket.len()..].into(), policies));
        Ok(all.into_iter().filter_map(inside).collect())
    }
}
