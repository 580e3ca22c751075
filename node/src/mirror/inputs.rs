//! Keeps a mirror from publishing a state that lacks the input of a release at its own site.
//!
//! A source keeps only the inputs that were [reported](super::dependents) to it in time, and after a reversal it may
//! never have had one. So the destination has the last word: it stalls, and goes on showing the version.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};
use weft_core::access::guard::{self, Target};
use weft_core::governance::hints::{Birth, Hint};
use weft_core::governance::{GovernAnswer, GovernAsk};
use weft_core::ids::VolumeId;
use weft_core::level::FeatureLevel;
use weft_core::mirror::lazy;
use weft_core::mirror::removals::{self, Removal};
use weft_core::refusal::Refusal;
use weft_core::site::Volume;

use super::Mirrors;
use super::dependents::{busy, first_existing};
use super::link::unexpected;
use crate::governance::{Liveness, ask_as_node};
use crate::meta::Group;

/// The inputs that a mirror's next state lacks. This is soft state: a new leader stalls again.
#[derive(Default)]
pub(crate) struct MissingInputs {
    /// Those that stall the mirror.
    pub(crate) needed: Vec<Birth>,
    /// Those that an administrator has given up.
    pub(crate) discarded: BTreeSet<Birth>,
}

impl Mirrors {
    /// Waits for a check in progress, and for the publication that it allows. `None` if there has been no check.
    pub(crate) async fn missing_inputs(&self, volume: VolumeId) -> Option<OwnedMutexGuard<MissingInputs>> {
        let missing = self.fleet.missing_inputs.lock().get(&volume).cloned()?;
        Some(missing.lock_owned().await)
    }

    /// Fails if publishing the head would remove the last copy of an input. Hold the result until it is published, so
    /// that a release which registers meanwhile finds its input gone.
    pub(super) async fn check_inputs(
        &self,
        group: &Group,
        id: VolumeId,
    ) -> Result<OwnedMutexGuard<MissingInputs>, Refusal> {
        let removals = find_removals(group, id).await?;
        let missing: Arc<Mutex<MissingInputs>> = self.fleet.missing_inputs.lock().entry(id).or_default().clone();
        let mut missing = missing.lock_owned().await;
        if removals.is_empty() {
            *missing = MissingInputs::default();
            return Ok(missing);
        }

        let liveness = Liveness::new(&self.site, &self.copier.storage).await?;
        let volume = self.map.get().volume(id).cloned().ok_or_else(busy)?;
        let is_lazy = group.read_local(|view| lazy::is_lazy(view, id))?;
        let leaving: BTreeSet<Birth> = removals.iter().map(|removal| removal.version).collect();

        let mut needed = Vec::new();
        for removal in removals {
            let version = removal.version;
            if missing.discarded.contains(&version) || (!is_lazy && self.has_copy(group, &volume, version)?) {
                continue;
            }

            let hints = self.hints_of(&volume, version).await?;
            if first_existing(&liveness, &hints, &leaving).await.is_some()
                && !group.read_local(|view| removal.overrides_dependents(view, id))?
            {
                needed.push(version);
            }
        }

        missing.needed = needed;
        if missing.needed.is_empty() { Ok(missing) } else { Err(stall(group, &volume, &missing.needed, is_lazy)?) }
    }

    async fn hints_of(&self, volume: &Volume, version: Birth) -> Result<Vec<Hint>, Refusal> {
        match ask_as_node(&self.site, GovernAsk::Dependents((volume.slot, version.ino))).await? {
            GovernAnswer::Dependents(texts) => Ok(texts.iter().filter_map(|text| Hint::parse(text)).collect()),
            _ => Err(unexpected()),
        }
    }

    /// Whether another volume of the space has the version. The same hints keep it from being retired there.
    fn has_copy(&self, group: &Group, volume: &Volume, version: Birth) -> Result<bool, Refusal> {
        let map = self.map.index();
        for other in map.volumes_of(volume.space).filter(|other| other.id != volume.id && other.is_live()) {
            if group.read_local(|view| guard::version_birth(view, other.id, version.ino))? == Some(version) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

async fn find_removals(group: &Group, volume: VolumeId) -> Result<Vec<Removal>, Refusal> {
    let mut found = Vec::new();
    if group.cluster_level() < FeatureLevel::REFERENCES {
        return Ok(found);
    }

    let mut next = Some(Bytes::new());
    while let Some(after) = next {
        next = group.read_local(|view| removals::find(view, volume, &after, &mut found))??;
        tokio::task::yield_now().await;
    }
    Ok(found)
}

/// Every reader of the mirror sees this error, so it names no dependent.
fn stall(group: &Group, volume: &Volume, needed: &[Birth], is_lazy: bool) -> Result<Refusal, Refusal> {
    let first = Target { epoch: None, ino: needed[0].ino, name: None };
    let path = group.read_local(|view| guard::path_of(view, volume.id, &first))?;
    let others = if needed.len() > 1 { format!(" and {} more", needed.len() - 1) } else { String::new() };

    let name = &volume.name;
    let snapshot = group.read_local(|view| removals::published_name(view, volume.id))??;
    let keep = if is_lazy {
        "Retire those releases".into()
    } else {
        format!("Keep a copy with `weft volume clone {name}@{snapshot} NAME`, retire those releases")
    };

    let why = format!(
        "the source lacks the version at {path}{others}, which releases at this site were made from (see `weft lineage \
         --downstream`). {keep}, or give up their input with `weft mirror resume {name} --discard-inputs`"
    );
    Ok(Refusal::Invalid { why })
}
