//! Extends a policy on a namespace or a table to the other directories that its names lead to: in the volume, in its clones,
//! also deleted ones that are kept, and in their snapshots; and to its tables where those have other names. The cluster finds
//! them, since a governor may read none.

use std::collections::BTreeSet;
use std::slice::from_ref;

use weft_client::fs::Fs;
use weft_client::site::{Volume, VolumeState};
use weft_core::access::guard::tables::{TableLink, TableSearch};

use super::view::volume_root;
use crate::error::{At, Error, Result, optional};
use crate::path::{canonicalize, is_within};

/// A directory that a policy has been attached to. Paths begin at the root of its volume.
struct Attached<'a> {
    policy: &'a str,
    path: &'a str,
    /// The entry of its name, if it is a table's.
    entry: Option<String>,
    volume: &'a Volume,
    /// Those of the tables that it has now.
    directories: Vec<String>,
}

/// Returns notes.
pub(crate) async fn cover(fs: &Fs, path: &str, policy: &str) -> Result<Vec<String>> {
    let whole = canonicalize(fs, path).await?;
    let path = &whole[volume_root(fs, &whole).await?.len()..];
    let own = fs.locate(&whole).await?.volume;

    let tables = fs.client().tables(fs.cred(), own.info(), TableSearch::new(None, path)).await.at(&whole)?;
    let entry = tables.iter().find(|table| table.directory == path).map(TableLink::entry);
    let directories = tables.into_iter().filter(|table| table.is_current).map(|table| table.directory).collect();
    let attached = Attached { policy, path, entry, volume: own.info(), directories };

    let mut volumes = fs.client().volumes().await?;
    volumes.retain(|each| {
        each.space == own.info().space && matches!(each.state(), VolumeState::Live | VolumeState::Retained)
    });
    // What is attached in an origin holds in its clones.
    volumes.sort_by_key(|volume| volume.slot);

    let mut notes = Vec::new();
    for volume in volumes {
        let covered = Box::pin(attached.cover_in(fs, &volume)).await.map_err(|error| {
            let why = format!("policy {policy} is attached, but Iceberg tables in volume {} may lack it", volume.name);
            if error.is_transient() { error } else { Error::Conflict(format!("{why} ({error}): repeat this")) }
        });
        notes.extend(covered?);
    }
    notes.dedup();
    Ok(notes)
}

impl Attached<'_> {
    async fn cover_in(&self, fs: &Fs, volume: &Volume) -> Result<Vec<String>> {
        let client = fs.client();
        let attachments = client.attachments_in(fs.cred(), volume).await?;
        let has_policy = attachments.into_iter().filter(|(_, all)| all.iter().any(|each| each == self.policy));
        let mut governed: Vec<String> = has_policy.map(|(path, _)| path).collect();
        // What is attached in a clone does not reach its origin.
        if !governed.iter().any(|dir| is_within(self.path, dir)) {
            return Ok(Vec::new());
        }

        let mut notes = Vec::new();
        for table in client.tables_ever(fs.cred(), volume, self.entry.as_deref().unwrap_or(self.path)).await? {
            let TableLink { name, directory, .. } = &table;
            if table.is_current && !governed.iter().any(|top| is_within(directory, top)) {
                // A snapshot is under the policies of today's paths.
                client.attach_at(volume, directory, self.policy).await?;
                notes.push(format!(
                    "the table {}:{name} is in {directory}, which now has the policy until it is detached there",
                    volume.name
                ));
                governed.push(table.directory);
            }
        }
        notes.extend(Box::pin(self.cover_moved(fs, volume, governed)).await?);
        Ok(notes)
    }

    /// Covers the tables that a volume or its snapshots have outside the `governed` paths.
    async fn cover_moved(&self, fs: &Fs, volume: &Volume, mut governed: Vec<String>) -> Result<Vec<String>> {
        let client = fs.client();
        if self.directories.is_empty() {
            return Ok(Vec::new());
        }
        let epochs = client.snapshot_epochs(fs.cred(), volume).await?.into_iter().map(Some).chain([None]);

        let mut bound = BTreeSet::from([self.path]);
        let mut notes = Vec::new();
        let now = (self.volume, None);
        for then in epochs.map(|epoch| (volume, epoch)) {
            let places = optional(client.places_in(now, &self.directories, then).await)?.unwrap_or_default();
            for (dir, place) in self.directories.iter().zip(places).filter_map(|(dir, place)| Some((dir, place?))) {
                if governed.iter().any(|top| is_within(&place, top)) {
                    continue;
                }

                // A policy follows its own directory, which spares a later table at the old path. A restored copy is another.
                let is_same = client.places_in(then, from_ref(&place), now).await? == [Some(dir.clone())];
                let covered = if !is_same {
                    client.attach_at(volume, &place, self.policy).await?;
                    governed.push(place.clone());
                    format!("{}:{place}", volume.name)
                } else if bound.insert(dir) {
                    client.attach_to_directory(self.volume, dir, self.policy).await.at(dir)?;
                    format!("{}:{dir}", self.volume.name)
                } else {
                    continue;
                };
                notes.push(format!(
                    "the table in {dir} was in {place}, so {covered} has the policy until it is detached there"
                ));
            }
        }
        Ok(notes)
    }
}
