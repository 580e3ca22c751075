//! Policies are on directories, and a table stays in its own. So a name is given only to a table whose directory has the
//! policies that the name had, or would have at its own place.

use std::collections::BTreeMap;

use super::Warehouse;
use super::error::{Error, Result};
use super::names::escape;
use super::namespaces::Namespace;
use super::view::volume_root;
use crate::dir::Dir;
use crate::error::At;
use crate::governance::inspect_all;
use crate::path::join;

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
        let mut attached = self.attached().await?;
        let mut needed = vec![(expected.path, inherited.policies.clone())];
        for path in [Some(join(&namespace.dir.path, escaped)), namespace.former_path(name).await?] {
            needed.extend(path.and_then(|path| attached.remove_entry(&path)));
        }

        let mut needed = needed.iter().flat_map(|(path, policies)| policies.iter().map(move |policy| (path, policy)));
        let Some((path, policy)) = needed.find(|(_, policy)| !present.policies.contains(policy)) else { return Ok(()) };
        let why = format!(
            "{}{path}, which this name stands or stood for, is under policy {policy}, but the table's files are in {}: \
             create it at that location, or have a governor attach the policy to its directory or namespace",
            self.path,
            self.cluster_path(table)
        );
        Err(crate::Error::Denied(why).into())
    }

    /// Whether a former name of the table must remember its directory. In doubt it does.
    pub(super) async fn has_own_policy(&self, table: &Dir) -> bool {
        self.cluster.client().is_authenticated()
            && !self.attached().await.is_ok_and(|attached| !attached.contains_key(&table.path))
    }

    /// The policies that are attached in the warehouse, by their paths there.
    async fn attached(&self) -> Result<BTreeMap<String, Vec<String>>> {
        let all = self.root.volume.attachments(self.root.fs.cred()).await.at(&self.path)?.unwrap_or_default();
        if all.is_empty() {
            return Ok(BTreeMap::new());
        }

        let bucket = &self.path[volume_root(&self.cluster, &self.path).await?.len()..];
        let inside = |(path, policies): (String, _)| Some((path.strip_prefix(bucket)?.to_string(), policies));
        Ok(all.into_iter().filter_map(inside).collect())
    }
}
