//! *Outlying* tables: those that have a name below some directory, and their files outside it, since they were renamed
//! from another namespace. What is done to a namespace's tree does not reach them by itself.

use weft_client::fs::Fs;

use super::files::Files;
use super::names::{follow, unescape};
use super::namespaces::{Entry, entry_of};
use super::places::{Places, is_namespace};
use super::view::volume_root;
use crate::error::{At, Error, Result, optional, visible};
use crate::path::{canonicalize, is_within, join, split};
use crate::release::Source;

/// The outlying tables of a directory.
pub(crate) async fn find(fs: &Fs, path: &str) -> Result<Places> {
    if visible(is_namespace(fs, path).await)? != Some(true) {
        return Ok(Places::default());
    }

    let top = canonicalize(fs, path).await?;
    let mut places = Box::pin(Places::below(fs, &top)).await?;
    for (name, dir) in std::mem::take(&mut places.by_name) {
        if is_within(&name, &top) && !is_within(&dir, &top) && may_have_name(fs, &dir, &name).await? {
            places.by_name.insert(name, dir);
        }
    }
    Ok(places)
}

/// Extends a policy that has been attached to a namespace to its outlying tables, also in clones and snapshots. Returns
/// notes.
pub(crate) async fn cover(fs: &Fs, path: &str, policy: &str) -> Result<Vec<String>> {
    if visible(is_namespace(fs, path).await)? != Some(true) {
        return Ok(Vec::new());
    }

    let path = canonicalize(fs, path).await?;
    let inner = &path[volume_root(fs, &path).await?.len()..];
    let space = fs.locate(&path).await?.volume.info().space;
    let mut notes = Vec::new();
    for volume in fs.client().volumes().await?.iter().filter(|volume| volume.space == space && volume.is_live()) {
        let view = Fs::of_volume(fs.client().clone(), fs.cred().clone(), &volume.name).await?;
        notes.extend(Box::pin(cover_in_volume(&view, &volume.name, inner, policy)).await?);
    }
    Ok(notes)
}

async fn cover_in_volume(fs: &Fs, name: &str, path: &str, policy: &str) -> Result<Vec<String>> {
    let volume = fs.client().volume(name).await?;
    let attachments = volume.attachments(fs.cred()).await.at(name)?.unwrap_or_default();
    let has_policy = attachments.into_iter().filter(|(_, policies)| policies.iter().any(|each| each == policy));
    let mut governed: Vec<String> = has_policy.map(|(path, _)| path).collect();
    // What is attached in a clone does not reach its origin.
    if !governed.iter().any(|dir| is_within(path, dir)) {
        return Ok(Vec::new());
    }

    let live = find(fs, path).await?;
    let mut notes = Vec::from_iter(live.doubt());
    let mut tables: Vec<_> = live.by_name.into_iter().map(|(table, dir)| (format!("{name}:{table}"), dir)).collect();
    for snapshot in visible(volume.snapshots(fs.cred()).await.at(name))?.unwrap_or_default() {
        let top = format!("/.snapshot/{}", snapshot.name);
        for (table, dir) in visible(find(fs, &format!("{top}{path}")).await)?.unwrap_or_default().by_name {
            tables.extend(dir.strip_prefix(&top).map(|dir| (format!("{name}:{table}"), dir.to_string())));
        }
    }

    for (table, dir) in tables {
        if governed.iter().any(|top| is_within(&dir, top)) {
            continue;
        }
        if let Err(error) = Box::pin(attach_to_path(fs, &dir, policy)).await {
            let why = format!(
                "policy {policy} is attached, but not to the table {table}, which is in {dir} ({error}): create that \
                 directory if it is missing, and repeat this"
            );
            return Err(if error.is_transient() { error } else { Error::Conflict(why) });
        }
        notes.push(format!("the table {table} is in {dir}, which now has the policy until it is detached there"));
        governed.push(dir);
    }
    Ok(notes)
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

/// The directory that the file at `path` leads to, if it is an entry that leads out of its namespace.
pub(crate) async fn target(fs: &Fs, path: &str) -> Result<Option<String>> {
    let Some((namespace, _)) = entry_of(path) else { return Ok(None) };
    let read = Files::new(fs, Source::Cluster(split(path).0.into()));
    let Some(entry) = optional(read.decode(split(path).1, |bytes| Entry::decode(&bytes)).await)? else {
        return Ok(None);
    };
    Ok(entry.directory.starts_with("../").then(|| join(namespace, entry.directory)))
}

/// Whether the table in a directory has this name, or the caller cannot rule that out.
pub(super) async fn may_have_name(fs: &Fs, dir: &str, name: &str) -> Result<bool> {
    let Some(pointer) = visible(Files::new(fs, Source::Cluster(dir.into())).pointer().await)? else { return Ok(true) };
    let (namespace, escaped) = split(name);
    Ok(pointer.and_then(|pointer| pointer.name).is_some_and(|own| {
        follow(dir, &own.namespace).as_deref() == Some(namespace) && unescape(escaped) == Some(own.table)
    }))
}

/// For a change of a tree's permissions: a warning for each outlying table.
pub(crate) async fn warnings(fs: &Fs, path: &str) -> Result<Vec<String>> {
    let outlying = visible(Box::pin(find(fs, path)).await)?.unwrap_or_default();
    let warn = |(name, dir)| format!("the table {name} has its files in {dir}: repeat this for {dir}/.");
    Ok(outlying.by_name.into_iter().map(warn).collect())
}
