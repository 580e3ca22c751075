//! Policies are on directories, and a table stays in its own. So a name is given only to a table whose directory has the
//! policies that the name had, or would have at its own place.

use super::Warehouse;
use super::error::{Error, Result};
use super::names::escape;
use super::namespaces::Namespace;
use super::view::volume_root;
use crate::dir::Dir;
use crate::error::At;
use crate::governance::inspect_all;
use crate::path::{is_within, join, overlap};

impl Warehouse {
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
