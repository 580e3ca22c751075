//! Takes and ends the snapshots that keep a release's inputs of ordinary files.

use std::path::Path;

use futures::StreamExt;
use futures::future::LocalBoxFuture;
use weft_client::fs::{Fs, WalkOptions};
use weft_client::{Refusal, Volume};

use super::Input;
use super::identity::Identities;
use super::inputs::{parse_pin, snapshots};
use super::ledger::Ledger;
use super::staging::Staged;
use super::whereabouts::Volumes;
use crate::error::{At, Error, Result};
use crate::path::{self, name};

/// Takes the inputs' pins for a staged tree, and protects the snapshots that exist. Returns a warning for each input
/// that leads elsewhere.
pub(super) fn take<'a>(
    staged: &'a Staged,
    inputs: &'a [Input],
    identities: &'a Identities,
) -> LocalBoxFuture<'a, Result<Vec<String>>> {
    Box::pin(async move {
        let fs = &staged.ledger.fs;
        for (volume, snapshot) in snapshots(inputs) {
            let what = format!("the snapshot of input volume {volume}");
            let handle = match identities.snapshot(volume, snapshot) {
                Some(identity) => fs.client().volume_by_id(identity.volume).await,
                None => fs.client().volume(volume).await,
            };
            keep(staged, &handle.at(&what)?, snapshot, &what).await?;
        }

        let mut warnings = Vec::new();
        for input in inputs {
            if let Input::Snapshot { path, snapshot_path, .. } = input
                && fs.metadata(snapshot_path).await?.kind == weft_client::Kind::Directory
                && let Some(exit) = first_exit(fs, path).await
            {
                warnings.push(format!(
                    "{exit} leads out of the input {path}, so its data is not pinned: name it as an input too"
                ));
            }
        }
        Ok(warnings)
    })
}

/// Mirrors delete their own snapshots, and those of their source when it does, whether they are protected or not.
async fn keep(staged: &Staged, volume: &Volume, snapshot: &str, what: &str) -> Result<()> {
    let cred = staged.ledger.fs.cred();
    let remedy = "publish them as a dataset, and name that as the input";
    let mirrors = volume.mirror_state(cred).await.at(what)?;
    if mirrors.target.as_ref().is_some_and(|target| target.follows()) {
        let volume = &volume.info().name;
        return Err(Error::Invalid(format!("volume {volume} is a mirror, so its files cannot be pinned: {remedy}")));
    }

    if let Some((_, id)) = parse_pin(snapshot) {
        volume.pin(cred, id).await.at(what)?;
        return volume.hold_pin(cred, id, staged.identity().await?).await.at(what);
    }

    let found = volume.snapshot(cred, name(snapshot)?).await.at(what)?;
    if mirrors.made.contains(&found.epoch) {
        return Err(Error::Invalid(format!("snapshot {snapshot} is a mirror's, so its files will go: {remedy}")));
    }
    if found.protected { Ok(()) } else { volume.protect_snapshot(cred, found.name, true).await.at(what) }
}

/// The first junction below `dir`, or symlink whose target lies outside it.
async fn first_exit(fs: &Fs, dir: &str) -> Option<String> {
    let mut entries = fs.walk_with(dir, WalkOptions::default().same_volume(true));
    while let Some(entry) = entries.next().await {
        // What this user cannot read was not an input.
        let Ok(entry) = entry else { continue };
        let path = entry.path().to_string_lossy();
        let leaves = entry.kind() == weft_client::Kind::Symlink
            && path::canonicalize(fs, &path).await.is_ok_and(|target| !Path::new(&target).starts_with(dir));
        if leaves || entry.is_junction() {
            return Some(path.into());
        }
    }
    None
}

/// Deletes the pins that `owner` took for the inputs of a tree in `ledger`. Returns a warning for each that stays.
pub(super) async fn end(ledger: &Ledger, inputs: &[Input], identities: &Identities, owner: u32) -> Result<Vec<String>> {
    let volumes = Volumes::fetch(&ledger.fs).await?;

    let mut warnings = Vec::new();
    for (volume, snapshot) in snapshots(inputs) {
        // A manifest that names another user's pin is forged.
        let Some((uid, id)) = parse_pin(snapshot).filter(|(uid, _)| *uid == owner) else { continue };
        let mut spaces = volumes.spaces_of_snapshot(volume, identities.snapshot(volume, snapshot));
        let deleted = volumes.all.iter().find(|each| each.is_retained() && spaces.first() == Some(&each.space));
        // A mirror may have brought both the release and its pin.
        spaces.push(ledger.volume.info().space);

        let why = match unpin(&ledger.fs, &volumes.of(&spaces).await?, uid, id).await.at(volume)? {
            Unpinned::Done => continue,
            Unpinned::Refused(refusal) => refusal.to_string(),
            Unpinned::NotFound => match deleted {
                Some(deleted) => format!("the deleted volume {} may have it", deleted.name),
                None => continue,
            },
        };
        let remedy = "the volume's owner can delete it with `weft snapshot delete --force`";
        warnings.push(format!("the snapshot {volume}@{snapshot} was kept ({why}): {remedy}"));
    }
    Ok(warnings)
}

enum Unpinned {
    Done,
    Refused(Refusal),
    NotFound,
}

/// Deletes a pin in the volume that has it, which after a rollback is the kept one.
async fn unpin(fs: &Fs, volumes: &[Volume], uid: u32, id: u64) -> weft_client::Result<Unpinned> {
    let mut objection = None;
    for volume in volumes {
        match volume.unpin(fs.cred(), uid, id).await {
            Err(weft_client::Error::Refused(Refusal::NoSnapshot { .. } | Refusal::NoVolume { .. })) => {}
            Err(weft_client::Error::Refused(refusal)) => objection = objection.or(Some(refusal)),
            unpinned => return unpinned.map(|()| Unpinned::Done),
        }
    }
    Ok(objection.map_or(Unpinned::NotFound, Unpinned::Refused))
}
