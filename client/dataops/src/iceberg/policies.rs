//! Policies and permissions are on directories. So a name is given only to a table whose directory has the policies that
//! the name had, or would have at its own place.

use weft_client::Ino;
use weft_client::site::ROOT_VOLUME;

use super::Warehouse;
use super::error::{Error, Result, invalid};
use super::names::escape;
use super::namespaces::Namespace;
use crate::dir::Dir;
use crate::error::At;
use crate::governance::{inspect_all, strict};
use crate::path::{is_within, join, overlap};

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

    /// Whether a table can have a name in a namespace that does not hold its directory: nothing restricts one more than
    /// the other, and a later share, policy or rollback would find it.
    pub(super) async fn may_lie_outside(&self, table: &Dir, namespace: &Namespace) -> Result<bool> {
        if !self.cluster.client().is_authenticated() {
            return Ok(true);
        }
        let volume = &self.root.volume;
        let is_whole = self.root.attr.ino == Ino::ROOT || volume.info().name == ROOT_VOLUME;
        let is_guarded = volume.attachments(self.root.fs.cred()).await.at(&self.path)?.is_some();
        let map = self.cluster.client().cluster_map();
        let is_clone =
            map.volumes.iter().any(|other| other.space == volume.info().space && other.slot < volume.info().slot);
        if !is_whole || is_guarded || is_clone {
            return Ok(false);
        }

        let mut all = Vec::new();
        for path in [&table.path, &namespace.dir.path] {
            for (end, _) in format!("{path}/").match_indices('/').skip(1) {
                all.push(self.root.fs.metadata(&path[..end]).await?);
            }
        }
        let own = &table.attr;
        let are_open = all.iter().all(|dir| dir.mode & 0o077 == 0o055);
        let are_alike = all.iter().all(|dir| (dir.mode, dir.uid, dir.gid) == (own.mode, own.uid, own.gid));
        Ok((are_open || are_alike) && all.iter().all(|dir| dir.acl.is_none() && dir.default_acl.is_none()))
    }

    /// With `to`, for a directory that is about to move there.
    pub(super) async fn check_policies(
        &self,
        table: &Dir,
        to: Option<&str>,
        namespace: &Namespace,
        name: &str,
    ) -> Result<()> {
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
        let above_target = needed.iter().filter(|(path, _)| to.is_some_and(|to| is_within(to, path)));
        let mut kept: Vec<String> = above_target.flat_map(|(_, policies)| policies.clone()).collect();
        kept.extend(present.policies.iter().cloned());

        needed.retain(|(path, _)| {
            let holds = is_within(path, &table.path) || to.is_some_and(|to| overlap(path, to));
            !holds && places.iter().flatten().any(|place| overlap(path, place))
        });
        needed.extend(to.is_none().then(|| (expected.path, inherited.policies.clone())));

        let mut needed = needed.iter().flat_map(|(path, policies)| policies.iter().map(move |policy| (path, policy)));
        let Some((path, policy)) = needed.find(|(_, policy)| !kept.contains(policy)) else { return Ok(()) };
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
    pub(super) async fn attached(&self) -> Result<Vec<(String, Vec<String>)>> {
        let all = self.root.volume.attachments(self.root.fs.cred()).await.at(&self.path)?.unwrap_or_default();
        if all.is_empty() {
            return Ok(all);
        }

        let bucket = self.path_in_volume().await?;
        let inside =
            |(path, policies): (String, _)| is_within(&path, bucket).then(|| (path[bucket.len()..].into(), policies));
        Ok(all.into_iter().filter_map(inside).collect())
    }
}
