//! Takes and ends the snapshots that keep a release's inputs of ordinary files.

use std::collections::BTreeSet;
use std::path::Path;

use futures::StreamExt;
use futures::future::LocalBoxFuture;
use serde::Deserialize;
use weft_client::fs::{Fs, WalkOptions};
use weft_client::{Refusal, Snapshot, Volume};
use weft_core::access::principal::NOBODY;
use weft_core::governance::hints::Birth;

use super::Input;
use super::erase::permitted;
use super::identity::Identities;
use super::inputs::{is_pin_of, parse_pin, snapshots};
use super::ledger::Ledger;
use super::staging::Staged;
use super::whereabouts::Volumes;
use crate::error::{At, Error, Result};
use crate::locate::{Outage, Route, find_paths};
use crate::path::{self, name};

const REMEDY: &str = "publish them as a dataset, and name that as the input";

/// Takes the inputs' pins for a staged tree, and holds the named snapshots. Returns a warning for each input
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
            let identity = identities.snapshot(volume, snapshot);
            let handle = match identity {
                Some(identity) => fs.client().volume_by_id(identity.volume).await.at(&what)?,
                None => fs.client().volume(volume).await.at(&what)?,
            };
            if let Some((_, id)) = parse_pin(snapshot) {
                let paths = inputs.iter().filter_map(|input| match input {
                    Input::Snapshot { path, volume: its, .. } if its == volume => Some(path.as_str()),
                    _ => None,
                });
                pin(staged, &handle, id, paths.collect(), &what).await?;
                continue;
            }

            let found = handle.snapshot(fs.cred(), name(snapshot)?).await.at(&what)?;
            if identity.is_some_and(|identity| identity.id != found.id) {
                return Err(Error::Conflict(format!("{what} was replaced meanwhile: check it, and publish again")));
            }
            if let Some(input) = first_in(inputs, volume, snapshot) {
                warnings.extend(hold(staged, &handle, &found, input).await?);
            }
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

/// Fails for files that neither a pin nor a hold could keep.
pub(super) async fn check_can_keep(fs: &Fs, volume: &Volume, input: &str) -> Result<()> {
    let live = fs.client().volume_by_id(volume.id()).await?;
    let mirror = permitted(live.mirror_state(fs.cred()).await.at(input))?.and_then(|state| state.target);
    if !mirror.is_some_and(|mirror| mirror.follows()) {
        return Ok(());
    }

    let shown = &volume.info().name;
    if volume.is_live() {
        return Err(in_mirror(shown));
    }
    // Other users are refused when the hold is taken.
    if fs.client().sees_lazy_mirrors().await? && live.lazy_status().await.at(input)?.is_some() {
        return Err(in_lazy_mirror(shown, input));
    }
    Ok(())
}

fn in_mirror(volume: &str) -> Error {
    Error::Invalid(format!("volume {volume} is a mirror, so its files cannot be pinned: {REMEDY}"))
}

fn in_lazy_mirror(volume: &str, input: &str) -> Error {
    Error::Invalid(format!(
        "{input} cannot be kept, since volume {volume} is a lazy mirror, which drops its snapshots: {REMEDY}"
    ))
}

/// A user who may not list the volume pins it by a shared one of its `inputs`. The inner error is that of the pin.
pub(super) async fn pin_by(
    fs: &Fs,
    volume: &Volume,
    id: u64,
    inputs: Vec<&str>,
) -> Result<weft_client::Result<Snapshot>> {
    let mut pinned = volume.pin(fs.cred(), id).await;
    for input in inputs {
        if pinned.as_ref().is_err_and(|error| error.refusal() == Some(&Refusal::Denied)) {
            pinned = volume.pin_for(fs.cred(), id, fs.metadata(input).await?.ino).await.transpose().unwrap_or(pinned);
        }
    }
    Ok(pinned)
}

async fn pin(staged: &Staged, volume: &Volume, id: u64, inputs: Vec<&str>, what: &str) -> Result<()> {
    let fs = &staged.ledger.fs;
    let pinned = pin_by(fs, volume, id, inputs).await?;
    if pinned.as_ref().is_err_and(|error| error.refusal() == Some(&Refusal::Mirrored)) {
        return Err(in_mirror(&volume.info().name));
    }
    pinned.at(what)?;
    volume.hold_pin(fs.cred(), id, staged.identity().await?).await.at(what)
}

/// Below feature level 12 it only protects the snapshot, and returns a warning if a mirror may delete that all the same.
async fn hold(staged: &Staged, volume: &Volume, snapshot: &Snapshot, input: &str) -> Result<Option<String>> {
    let fs = &staged.ledger.fs;
    let cred = fs.cred();
    let shown = format!("{}@{}", volume.info().name, snapshot.name);

    let ino = fs.locate(input).await?.found.ino;
    let held = volume.hold_snapshot(cred, snapshot, ino, staged.identity().await?).await;
    if held.as_ref().is_err_and(|error| error.refusal() == Some(&Refusal::Mirrored)) {
        return Err(in_lazy_mirror(&volume.info().name, input));
    }
    if held.at(input)? {
        return Ok(None);
    }

    if !snapshot.protected {
        volume.protect_snapshot(cred, snapshot.name.clone(), true).await.at(format!("the snapshot {shown}"))?;
    }
    let mirrors = volume.mirror_state(cred).await.at(input)?;
    let may_go = mirrors.made.contains(&snapshot.epoch) || mirrors.target.is_some_and(|target| target.follows());
    Ok(may_go.then(|| format!("a mirror may delete the snapshot {shown} with the input's files: {REMEDY}")))
}

/// The path of the first input in a snapshot.
fn first_in<'a>(inputs: &'a [Input], in_volume: &str, in_snapshot: &str) -> Option<&'a str> {
    inputs.iter().find_map(|input| match input {
        Input::Snapshot { snapshot_path, volume, snapshot, .. } if volume == in_volume && snapshot == in_snapshot => {
            Some(snapshot_path.as_str())
        }
        _ => None,
    })
}

/// The first junction below `dir`, or symlink whose target lies outside it.
pub(super) async fn first_exit(fs: &Fs, dir: &str) -> Option<String> {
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

/// Has the servers end a tree's holds on named snapshots, unless another volume may still have its version.
pub(super) async fn end_holds(fs: &Fs, inputs: &[Input], identities: &Identities, tree: Birth) -> Result<()> {
    for (volume, snapshot) in snapshots(inputs) {
        if parse_pin(snapshot).is_some() {
            continue;
        }

        let volumes = Volumes::fetch(fs).await?;
        let mut spaces = volumes.spaces_of_snapshot(volume, identities.snapshot(volume, snapshot));
        spaces.dedup();
        for space in spaces {
            if let Some(any) = volumes.of(&[space]).await?.first() {
                any.end_holds(fs.cred(), tree).await.at(volume)?;
            }
        }
    }
    Ok(())
}

/// Has the servers end the pins and holds of an erased tree whose inputs are unknown. Returns a warning for each space
/// that could not be asked.
pub(super) async fn end_everywhere(fs: &Fs, tree: Birth) -> Result<Vec<String>> {
    let mut volumes = fs.client().volumes().await?;
    volumes.retain(|volume| volume.is_live());
    volumes.sort_by_key(|volume| volume.space);
    volumes.dedup_by_key(|volume| volume.space);

    let mut warnings = Vec::new();
    for volume in volumes {
        let end = async { fs.client().volume_by_id(volume.id).await?.end_holds(fs.cred(), tree).await };
        if let Err(error) = end.await {
            warnings.push(format!("any pins of its inputs in volume {} stay: {error}", volume.name));
        }
    }
    Ok(warnings)
}

/// Deletes the pins that `owner` took for the inputs of a tree in `ledger`. Returns a warning for each that stays.
pub(super) async fn end(ledger: &Ledger, inputs: &[Input], identities: &Identities, owner: u32) -> Result<Vec<String>> {
    let volumes = Volumes::fetch(&ledger.fs).await?;

    let mut warnings = Vec::new();
    for (volume, snapshot) in snapshots(inputs) {
        let Some((uid, id)) = parse_pin(snapshot) else { continue };
        // A tenant's root has such a tree in a shared volume. Any user can forge one, so the servers must confirm it.
        let is_squashed = owner == NOBODY && uid == 0;
        if !is_pin_of(owner, uid) && !is_squashed {
            continue;
        }

        let mut spaces = volumes.spaces_of_snapshot(volume, identities.snapshot(volume, snapshot));
        let deleted = volumes.all.iter().find(|each| each.is_retained() && spaces.first() == Some(&each.space));
        // A mirror may have brought both the release and its pin.
        spaces.push(ledger.volume.info().space);

        let candidates = volumes.of(&spaces).await?;
        let unpinned = if is_squashed && may_be_needed(&ledger.fs, &candidates, snapshot).await? {
            Unpinned::Unproven
        } else {
            unpin(&ledger.fs, &candidates, uid, id).await.at(volume)?
        };

        let why = match unpinned {
            Unpinned::Unproven => "it may be of another release".into(),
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

/// Names the releases that have an input in one of these pins, each given as `VOLUME@SNAPSHOT`.
pub(super) async fn name_keepers(fs: &Fs, pins: &[&str]) -> Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Document {
        inputs: Vec<Input>,
    }

    if pins.is_empty() {
        return Ok(Vec::new());
    }
    let mut volumes = fs.client().volumes().await?;
    volumes.retain(|volume| volume.is_live());
    let ids: BTreeSet<_> = volumes.iter().map(|volume| volume.id).collect();
    let tops = find_paths(fs, &ids, None, Outage::Tolerated).await?;

    let mut lines = Vec::new();
    for volume in &volumes {
        let products = fs.client().products(fs.cred(), volume).await;
        if let Err(error) = &products {
            lines.push(format!("releases in volume {} that keep a pin are not named: {error}", volume.name));
        }

        for product in products.unwrap_or_default() {
            let Ok(Document { inputs }) = serde_json::from_str(&product.inputs) else { continue };
            let shown = match tops.get(&volume.id) {
                Some(top) => top.shown(&Route::parse(&product.path)),
                None => format!("{}:{}", volume.name, product.path),
            };
            let (ledger, version) = path::split(&shown);

            // A pin's name is unique, and its volume may have been renamed.
            for (_, snapshot) in snapshots(&inputs) {
                let kept = pins.iter().filter(|pin| pin.rsplit_once('@').is_some_and(|(_, its)| its == snapshot));
                lines.extend(kept.map(|pin| format!("the pin {pin} keeps an input of the release {ledger}@{version}")));
            }
        }
    }
    Ok(lines)
}

enum Unpinned {
    Done,
    Refused(Refusal),
    NotFound,
    Unproven,
}

/// False if the servers know that a pin's release is gone, or if no volume has the pin.
async fn may_be_needed(fs: &Fs, volumes: &[Volume], pin: &str) -> Result<bool> {
    for volume in volumes {
        let found = match volume.snapshot(fs.cred(), name(pin)?).await.at(pin) {
            Err(error) if error.is_absent() => continue,
            Err(error) if error.is_denied() => return Ok(true),
            found => found?,
        };
        if volume.keeps_inputs(fs.cred(), &found).await.at(pin)? {
            return Ok(true);
        }
    }
    Ok(false)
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
