//! Reads a source with tables from a snapshot, in which each is at one of its commits, whatever its writers do.
//!
//! The snapshot is a pin that the draft manifest names as an input, so it is reclaimed with a dead publisher's tree.

use weft_client::fs::Fs;
use weft_client::{Refusal, Volume};

use super::super::inputs::{self, parse_pin};
use super::super::listing::{Listing, Scope};
use super::super::{Input, Source, pins};
use crate::error::{At, Result, visible};
use crate::{mount, random};

/// A source in the cluster that has tables.
pub(in crate::release) struct TableSource {
    /// Its path there.
    pub(in crate::release) path: String,
    /// `None` if it cannot change or cannot be pinned, or if one snapshot would not have all of it.
    pub(in crate::release) pin: Option<Input>,
}

/// A pin that has been taken.
pub(in crate::release) struct Frozen {
    pub(in crate::release) listing: Listing,
    volume: Volume,
    uid: u32,
    id: u64,
}

impl TableSource {
    pub(in crate::release) async fn of(fs: &Fs, listing: &Listing) -> Result<Option<TableSource>> {
        if matches!(listing.scope, Scope::Files(_)) || super::find(&listing.entries).is_empty() {
            return Ok(None);
        }
        let path = match &listing.root {
            Source::Cluster(path) => Some(path.clone()),
            Source::Local(dir) => visible(mount::cluster_path(fs, dir).await)?.flatten(),
        };
        let Some(path) = path else { return Ok(None) };

        let pin = match visible(Box::pin(inputs::resolve(fs, &format!("weft:{path}"), random::unique())).await)? {
            Some(Input::Snapshot { snapshot_path, .. }) if snapshot_path == path => None,
            Some(pin @ Input::Snapshot { .. }) if pins::first_exit(fs, &path).await.is_none() => Some(pin),
            _ => None,
        };
        Ok(Some(TableSource { path, pin }))
    }

    /// `None` if the cluster refuses the pin. The source must then stay unchanged, like any other.
    pub(in crate::release) async fn freeze(&self, fs: &Fs, scope: &Scope) -> Result<Option<Frozen>> {
        let Some(Input::Snapshot { snapshot_path, snapshot, .. }) = &self.pin else { return Ok(None) };
        let Some((uid, id)) = parse_pin(snapshot) else { return Ok(None) };

        let volume = fs.locate(&self.path).await?.volume;
        match pins::pin_by(fs, &volume, id, vec![&self.path]).await? {
            Err(weft_client::Error::Refused(refusal)) if !matches!(refusal, Refusal::Unknown { .. }) => {
                tracing::debug!(%refusal, "the source is read without a snapshot");
                return Ok(None);
            }
            pinned => pinned.at(&self.path)?,
        };

        let listing = Listing::of(fs, &Source::Cluster(snapshot_path.clone()), scope.clone()).await?;
        Ok(Some(Frozen { listing, volume, uid, id }))
    }
}

impl Frozen {
    /// Deletes the pin. Returns a warning if it stays.
    pub(in crate::release) async fn end(self, fs: &Fs) -> Option<String> {
        let error = self.volume.unpin(fs.cred(), self.uid, self.id).await.err()?;
        let snapshot = weft_core::namespace::snapshot::pin_name(self.uid, self.id);
        let volume = &self.volume.info().name;
        Some(format!(
            "the snapshot {volume}@{snapshot} was kept ({error}): delete it with `weft snapshot delete --force`"
        ))
    }
}
