//! Chooses the snapshot that a source offers to a mirror, and holds it.
//!
//! The offers of one volume take turns. Many mirrors that ask at once then share one snapshot, which matters because
//! each recalls the volume's write leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::{Epoch, VolumeId};
use weft_core::mirror::frame::{Offer, Offered};
use weft_core::mirror::step::{SourceStatus, source_status};
use weft_core::mirror::{self, CommonSnapshot, MirrorDestination, MirrorStep, named, snapshot_name};
use weft_core::namespace::clone;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::snapshot::Snapshot;
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::Volume;
use weft_core::site::peers::PeerSite;

use super::Mirrors;
use super::serve::step;
use crate::meta::Group;

/// When this node began to take a volume's last snapshot for mirrors, and its epoch.
type LastTaken = Option<(Instant, Epoch)>;

#[derive(Default)]
pub(super) struct Offers(Mutex<BTreeMap<VolumeId, Arc<tokio::sync::Mutex<LastTaken>>>>);

impl Mirrors {
    /// After a rollback or a promotion, the name belongs to a clone, which cannot be mirrored until it is flattened.
    pub(super) async fn flatten_if_promoted(&self, volume: &Volume, group: &Group) -> Result<(), Refusal> {
        // Slots are given out in the order of ids, and only a promotion swaps them.
        let was_replaced = |other: &Volume| other.id < volume.id && other.slot > volume.slot;
        if !self.map.index().volumes_of(volume.space).any(was_replaced)
            || group.read_local(|view| mirror::is_flattened(view, volume.id))?
        {
            return Ok(());
        }

        if !group.read_local(|view| clone::settling(view, usize::MAX))?.contains(&volume.id) {
            group.propose(None, Command::Op { volume: volume.id, op: Op::SettleClone }).await?;
        }
        Err(Refusal::Busy { retry_after_ms: 500 })
    }

    /// Mirrors name their source, so one that has ended, or has a snapshot of this volume, cannot itself release those of
    /// the volumes that had the name before.
    pub(super) async fn release_predecessors(
        &self,
        volume: &Volume,
        group: &Group,
        token: u64,
        keep: u64,
    ) -> Result<(), Refusal> {
        let held = |volume: VolumeId| {
            let followers = group.read_local(|view| mirror::read_state(view, volume))?.followers;
            Ok::<_, Refusal>(followers.into_iter().find(|follower| follower.token == token).map(|one| one.held))
        };
        let relatives = Vec::from_iter(self.map.index().volumes_of(volume.space).map(|other| other.id));
        if relatives.len() == 1 || keep != 0 && !held(volume.id)?.into_iter().flatten().any(|point| point.id == keep) {
            return Ok(());
        }

        for other in relatives.into_iter().filter(|other| *other != volume.id) {
            if held(other)?.is_some() {
                step(group, other, MirrorStep::Release { token, keep: 0 }).await?;
            }
        }
        Ok(())
    }

    /// Takes a snapshot if the volume has changed, and holds it for the requesting mirror.
    pub(super) async fn offer(
        &self,
        peer: &PeerSite,
        volume: &Volume,
        group: &Group,
        offer: Offer,
        wants_named: bool,
    ) -> Result<Offered, Refusal> {
        if !group.read_local(|view| mirror::is_flattened(view, volume.id))?
            && group.read_local(|view| clone::settling(view, usize::MAX))?.contains(&volume.id)
        {
            return Err(Refusal::new(Reason::SourceNotReady, format!("{} is being flattened", volume.name)));
        }

        if group.read_local(|view| mirror::reserved::is_reserved(view, volume))? {
            let remedy = "if that lasts, run `weft mirror create` again at its site";
            let why = format!("the source {} is a new mirror that has not started: {remedy}", volume.name);
            return Err(Refusal::Invalid { why });
        }

        let asked = Instant::now();
        let turn = self.fleet.offers.0.lock().entry(volume.id).or_default().clone();
        let mut last_taken = turn.lock().await;

        let SourceStatus { base, mut latest, quiet, follows, held } =
            group.read(|view| source_status(view, volume.id, offer.token, &offer.have)).await??;
        if let Some(target) = &follows {
            if (target.site, &target.volume) == (peer.site, &offer.follower) {
                let why = format!("{} is itself a mirror of {}:{}", volume.name, peer.name, offer.follower);
                return Err(Refusal::Invalid { why });
            }
            if latest.is_none() {
                return Err(self.why_empty(group, volume, target).await?);
            }
        }
        if wants_named && follows.is_none() {
            Box::pin(note_carrying(group, volume.id)).await?;
        }

        let after = base.as_ref().map(|base| base.epoch).unwrap_or_default();
        let first_named = || -> Result<Option<Snapshot>, Refusal> {
            let named = if wants_named { group.read_local(|view| named::all(view, volume.id))? } else { Vec::new() };
            Ok(named.into_iter().find(|snapshot| snapshot.epoch > after))
        };

        let shown = latest.as_ref().map(|latest| latest.epoch);
        let mut overtaken = None;
        if let Some(next) = first_named()?.filter(|next| follows.is_none() || Some(next.epoch) <= shown) {
            latest = Some(next);
        } else if !quiet && !last_taken.is_some_and(|(began, epoch)| began > asked && Some(epoch) == shown) {
            let began = Instant::now();
            let id = self.rng.roll().max(1);
            let name = snapshot_name(self.clock.now(), id);
            let op = Op::TakeSnapshot { name, id, also: Vec::new() };
            match group.propose(None, Command::Op { volume: volume.id, op }).await? {
                Outcome::Snapshot(taken) => latest = Some(*taken),
                _ => return Err(Refusal::Unknown { why: "unexpected result from the metadata group".into() }),
            }

            *last_taken = latest.as_ref().map(|taken| (began, taken.epoch));

            // A user's snapshot may have been committed just before. The mirror would never come back to it.
            if let Some(next) = first_named()?.filter(|next| Some(next.epoch) < latest.as_ref().map(|own| own.epoch)) {
                overtaken = latest.replace(next);
            }
        }

        let Some(latest) = latest else { return Err(Refusal::Busy { retry_after_ms: 500 }) };
        let point = |of: &Snapshot| CommonSnapshot { id: of.id, epoch: of.epoch, made: of.made };
        let newest = point(&latest);
        let base = base.as_ref().map(point);
        let mut needs: Vec<CommonSnapshot> =
            base.into_iter().chain([newest]).chain(overtaken.as_ref().map(point)).collect();
        needs.dedup_by_key(|point| point.id);
        if !needs.iter().all(|point| held.contains(point)) {
            let follower = MirrorDestination {
                token: offer.token,
                site: peer.site,
                site_name: peer.name.clone(),
                volume: offer.follower,
                held: needs,
                heard: self.clock.now(),
            };
            step(group, volume.id, MirrorStep::Hold(Box::new(follower))).await?;
        }
        if let Some(base) = base.filter(|base| held.iter().any(|point| point.epoch < base.epoch)) {
            // The mirror failed to release older snapshots when it received this one.
            step(group, volume.id, MirrorStep::Release { token: offer.token, keep: base.id }).await?;
        }

        let base = base.unwrap_or_default();
        Ok(Offered { volume: volume.id, base, latest: newest, name: latest.name, bytes: latest.bytes })
    }
}

/// Has a source carry named snapshots once it is reversed, as its mirror does now.
async fn note_carrying(group: &Group, volume: VolumeId) -> Result<(), Refusal> {
    if group.read_local(|view| named::carried(view, volume))?.is_some() {
        return Ok(());
    }

    // A read-only cluster refuses it and still serves its mirrors. The next poll tries again.
    let op = Op::Mirror(mirror::MirrorOp::CarrySnapshots { on: true });
    if let Err(refusal) = group.propose(None, Command::Op { volume, op }).await {
        tracing::debug!(%refusal, "cannot record that a mirror carries named snapshots");
    }
    Ok(())
}
