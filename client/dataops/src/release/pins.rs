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
/// that leads elsewhere, or may not last.
pub(super) fn take<'a>(
    staged: &'a Staged,
    inputs: &'a [Input],
    identities: &'a Identities,
) -> LocalBoxFuture<'a, Result<Vec<String>>> {
    Box::pin(async move {
        let fs = &staged.ledger.fs;
        let mut warnings = Vec::new();
        for (volume, snapshot) in snapshots(inputs) {
            let what = format!("the snapshot of input volume {volume}");
            let handle = match identities.snapshot(volume, snapshot) {
                Some(identity) => fs.client().volume_by_id(identity.volume).await,
                None => fs.client().volume(volume).await,
            };
            warnings.extend(keep(staged, &handle.at(&what)?, snapshot, &what).await?);
        }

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

/// Returns a warning if a mirror may delete the snapshot. Mirrors delete their own, and those of their source when it
/// does, whether they are protected or not.
async fn keep(staged: &Staged, volume: &Volume, snapshot: &str, what: &str) -> Result<Option<String>> {
    let cred = staged.ledger.fs.cred();
    let shown = &volume.info().name;
    let remedy = "publish them as a dataset, and name that as the input";

    if let Some((_, id)) = parse_pin(snapshot) {
        let pinned = volume.pin(cred, id).await;
        if pinned.as_ref().is_err_and(|error| error.refusal() == Some(&Refusal::Mirrored)) {
            return Err(Error::Invalid(format!("volume {shown} is a mirror, so its files cannot be pinned: {remedy}")));
        }
        pinned.at(what)?;
        volume.hold_pin(cred, id, staged.identity().await?).await.at(what)?;
        return Ok(None);
    }

    let found = volume.snapshot(cred, name(snapshot)?).await.at(what)?;
    if !found.protected {
        volume.protect_snapshot(cred, found.name, true).await.at(what)?;
    }

    let mirrors = volume.mirror_state(cred).await.at(what)?;
    let may_go = mirrors.made.contains(&found.epoch) || mirrors.target.is_some_and(|target| target.follows());
    Ok(may_go.then(|| format!("a mirror may delete the snapshot {shown}@{snapshot} with the input's files: {remedy}")))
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
