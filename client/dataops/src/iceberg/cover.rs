//! Extends a policy on a namespace or a table to the other directories that its names lead to: in the volume, in its clones
//! and in their snapshots.

use weft_client::fs::Fs;

use super::files::Files;
use super::names::follow;
use super::namespaces::{ENTRY_SUFFIX, Entry, NAMES_DIR};
use super::outlying::{self, may_have_name};
use super::places::{Places, bucket_above, is_namespace};
use super::pointer::POINTER;
use super::view::volume_root;
use crate::error::{At, Error, Result, visible};
use crate::path::{canonicalize, is_within, join, split};
use crate::release::Source;

/// A directory that a policy has been attached to. Paths begin at the root of its volume.
struct Attached<'a> {
    policy: &'a str,
    path: &'a str,
    /// The paths of the names that lead to it, if it is a table's.
    names: Vec<String>,
}

/// Returns notes.
pub(crate) async fn cover(fs: &Fs, path: &str, policy: &str) -> Result<Vec<String>> {
    let is_table = visible(fs.symlink_metadata(join(path, POINTER)).await.map_err(Error::from))?.is_some();
    if !is_table && visible(is_namespace(fs, path).await)? != Some(true) {
        return Ok(Vec::new());
    }

    let path = canonicalize(fs, path).await?;
    let root = volume_root(fs, &path).await?;
    let mut attached = Attached { policy, path: &path[root.len()..], names: Vec::new() };
    let mut notes = Vec::new();
    if is_table && let Some(bucket) = bucket_above(fs, &path).await? {
        let places = Box::pin(Places::below(fs, &bucket)).await?;
        notes.extend(places.doubt());
        for (name, dir) in places.by_name.iter().filter(|(_, dir)| **dir == path) {
            if may_have_name(fs, dir, name).await? {
                attached.names.extend(name.strip_prefix(root).map(String::from));
            }
        }
    }

    let space = fs.locate(&path).await?.volume.info().space;
    for volume in fs.client().volumes().await?.iter().filter(|volume| volume.space == space && volume.is_live()) {
        let view = Fs::of_volume(fs.client().clone(), fs.cred().clone(), &volume.name).await?;
        notes.extend(Box::pin(attached.cover_in_volume(&view, &volume.name)).await?);
    }
    Ok(notes)
}

impl Attached<'_> {
    async fn cover_in_volume(&self, fs: &Fs, name: &str) -> Result<Vec<String>> {
        let policy = self.policy;
        let volume = fs.client().volume(name).await?;
        let attachments = volume.attachments(fs.cred()).await.at(name)?.unwrap_or_default();
        let has_policy = attachments.into_iter().filter(|(_, policies)| policies.iter().any(|each| each == policy));
        let mut governed: Vec<String> = has_policy.map(|(path, _)| path).collect();
        // What is attached in a clone does not reach its origin.
        if !governed.iter().any(|dir| is_within(self.path, dir)) {
            return Ok(Vec::new());
        }

        let live = self.tables(fs, "").await?;
        let mut notes = Vec::from_iter(live.doubt());
        let mut tables = Vec::from_iter(live.by_name);
        for snapshot in visible(volume.snapshots(fs.cred()).await.at(name))?.unwrap_or_default() {
            let top = format!("/.snapshot/{}", snapshot.name);
            let found = visible(self.tables(fs, &top).await)?.unwrap_or_default().by_name;
            tables.extend(found.into_iter().filter_map(|(table, dir)| Some((table, dir.strip_prefix(&top)?.into()))));
        }

        for (table, dir) in tables {
            if governed.iter().any(|top| is_within(&dir, top)) {
                continue;
            }
            if let Err(error) = Box::pin(attach_to_path(fs, &dir, policy)).await {
                let why = format!(
                    "policy {policy} is attached, but not to the table {name}:{table}, which is in {dir} ({error}): \
                     create that directory if it is missing, and repeat this"
                );
                return Err(if error.is_transient() { error } else { Error::Conflict(why) });
            }
            notes.push(format!(
                "the table {name}:{table} is in {dir}, which now has the policy until it is detached there"
            ));
            governed.push(dir);
        }
        Ok(notes)
    }

    /// Where its names lead in the state whose root is `top`.
    async fn tables(&self, fs: &Fs, top: &str) -> Result<Places> {
        let mut places = outlying::find(fs, &format!("{top}{}", self.path)).await?;
        for name in self.names.iter().map(|name| format!("{top}{name}")) {
            let (namespace, escaped) = split(&name);
            let entries = Files::new(fs, Source::Cluster(join(namespace, NAMES_DIR)));
            let entry =
                visible(entries.decode(&format!("{escaped}{ENTRY_SUFFIX}"), |bytes| Entry::decode(&bytes)).await)?;

            if let Some(dir) = entry.and_then(|entry| follow(namespace, &entry.directory))
                && may_have_name(fs, &dir, &name).await?
            {
                places.by_name.insert(name, dir);
            }
        }
        Ok(places)
    }
}

/// A snapshot is under the policies of today's paths, and a policy stays on its path when the directory is removed.
async fn attach_to_path(fs: &Fs, path: &str, policy: &str) -> Result<()> {
    let is_missing = !fs.try_exists(path).await?;
    if is_missing {
        fs.create_dir_all(path).await?;
    }

    let dir = fs.locate(path).await?;
    dir.volume.set_policy(dir.found.ino, policy, true).await.at(path)?;
    if is_missing && let Err(error) = fs.remove_dir(path).await {
        tracing::debug!(%error, "an empty directory stays");
    }
    Ok(())
}
