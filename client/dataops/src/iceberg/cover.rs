//! Extends a policy on a namespace or a table to the other directories that its names lead to: in the volume, in its clones,
//! also deleted ones that are kept, and in their snapshots. The cluster finds those, since a governor may read none.

use weft_client::fs::Fs;
use weft_client::site::{Volume, VolumeState};
use weft_core::access::guard::tables::{TableLink, TableSearch};

use super::view::volume_root;
use crate::error::{At, Error, Result};
use crate::path::{canonicalize, is_within};

/// A directory that a policy has been attached to. Paths begin at the root of its volume.
struct Attached<'a> {
    policy: &'a str,
    path: &'a str,
    /// The entry of its name, if it is a table's.
    entry: Option<String>,
}

/// Returns notes.
pub(crate) async fn cover(fs: &Fs, path: &str, policy: &str) -> Result<Vec<String>> {
    let whole = canonicalize(fs, path).await?;
    let path = &whole[volume_root(fs, &whole).await?.len()..];
    let own = fs.locate(&whole).await?.volume;

    let tables = fs.client().tables(fs.cred(), own.info(), TableSearch::new(None, path)).await.at(&whole)?;
    let entry = tables.iter().find(|table| table.directory == path).map(TableLink::entry);
    let attached = Attached { policy, path, entry };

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
        Ok(notes)
    }
}
