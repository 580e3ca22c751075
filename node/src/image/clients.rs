//! What a takeover does about the clients of each site: their unwritten changes, locks and cached maps.

use futures::{StreamExt, TryStreamExt};
use weft_core::entry::Command;
use weft_core::image::ImageReply;
use weft_core::image::intake::{self, ImageStep};
use weft_core::level::FeatureLevel;
use weft_core::namespace::{lease, lock};
use weft_core::refusal::Refusal;
use weft_core::site::Volume;

use super::{Images, step};
use crate::meta::Group;
use crate::site::promotion::{BACKGROUND_FENCE_TIMEOUT, fence_volume};

/// Volumes that are fenced at once.
const CONCURRENT_FENCES: usize = 16;

impl Images {
    /// Takes the step `Fence`, which revokes the leases of silent clients. Says so if a client holds it up.
    pub(super) async fn fence_here(&self, group: &Group, fence: ImageStep) -> Result<ImageReply, Refusal> {
        let reply = self.repeat(group, fence).await;
        if matches!(reply, Err(Refusal::Busy { .. })) {
            self.require_written_back(group)?;
        }
        reply
    }

    /// The same for a planned move, which can be given up. It revokes nothing: a silent mount may only be suspended.
    pub(super) async fn fence_for_move(&self, group: &Group, fence: ImageStep) -> Result<ImageReply, Refusal> {
        if !group.read(intake::is_fenced).await? {
            step(group, fence.clone()).await?;
        }

        match group.await_write_back().await {
            Ok(()) | Err(Refusal::Busy { .. }) => self.require_written_back(group)?,
            Err(refusal) => return Err(refusal),
        }
        self.repeat(group, fence).await
    }

    fn require_written_back(&self, group: &Group) -> Result<(), Refusal> {
        let leases = group.read_local(|view| lease::write_leases(view, None))?;
        let Some(held) = leases.first() else { return Ok(()) };

        let map = self.copier.map.get();
        let volume = map.volume(held.volume).map_or_else(|| held.volume.to_string(), |volume| volume.name.clone());
        let session = format!("{}-{}", held.client, held.space);
        let identity = group.sessions().lock().identity((held.client, held.space));
        let why = format!(
            "session {session}{identity} has not written back its changes to volume {volume}; let that mount go on, or \
             discard them with `weft session end {session}` at its site"
        );
        Err(Refusal::InUse { why })
    }

    /// Precedes the first write after an import. A promotion arrives in an image without its fences, so a client's map
    /// may still lead to the volume that was replaced. Only the volumes of one space can swap their slots.
    pub(super) async fn fence_older_maps(&self, system: &Group) -> Result<(), Refusal> {
        if system.cluster_level() < FeatureLevel::REFERENCES {
            return Ok(());
        }

        crate::site::refresh(system, &self.copier.map)?;
        let map = self.copier.map.get();
        let index = self.groups.map().index();
        let shares_space = |volume: &&Volume| index.volumes_of(volume.space).nth(1).is_some();
        let fence = |volume| fence_volume(&self.copier.site.leader, volume, BACKGROUND_FENCE_TIMEOUT);
        let fences: Vec<_> = map.volumes.iter().filter(shares_space).map(fence).collect();
        futures::stream::iter(fences).buffer_unordered(CONCURRENT_FENCES).try_collect().await
    }
}

/// Precedes the step `Begin`. A former source's files now change at its successor, whatever locks they have here. A
/// holder that outlasted the move back would overwrite those changes, so its session ends.
pub(super) async fn end_former_locks(group: &Group, round: u64) -> Result<(), Refusal> {
    let starts_following = group.read(|view| Ok(intake::is_fenced(view)? && intake::progress(view)?.0 < round)).await?;
    if !starts_following {
        return Ok(());
    }

    for (client, space) in group.read_local(lock::holders)? {
        group.propose(None, Command::EndSession { client, space }).await?;
    }
    Ok(())
}
