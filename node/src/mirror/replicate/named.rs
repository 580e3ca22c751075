//! Keeps the named snapshots of a mirror like those of its source.

use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::{DestinationState, MirrorStep, named};
use weft_core::refusal::Refusal;

use super::{Replicator, source};
use crate::mirror::link::unexpected;
use crate::mirror::serve::step;

impl Replicator {
    /// Deletes and protects them as the source has. Returns whether the mirror carries named snapshots at all.
    pub(super) async fn update_named(&mut self, target: &DestinationState) -> Result<bool, Refusal> {
        let volume = self.volume;
        if self.group.read_local(|view| named::carried(view, volume))?.is_none() {
            return Ok(false);
        }

        let listed = match self.ask(target, &MirrorRequest::ListNamed { volume: target.volume.clone() }).await {
            Ok(MirrorResponse::Named(listed)) => listed,
            Ok(_) => return Err(unexpected()),
            Err(_) if self.link.as_ref().is_some_and(|link| link.level() < FeatureLevel::BACKUP) => {
                let why = format!("{} cannot send its snapshots: upgrade that site", source(target));
                return Err(Refusal::Invalid { why });
            }
            Err(refusal) => return Err(refusal),
        };

        // All of them, so that the name of a snapshot that was deleted and taken again is free.
        let mut last = Vec::new();
        loop {
            let changes = self.group.read_local(|view| named::outdated(view, volume, &listed))?;
            if changes.is_empty() || changes == last {
                return Ok(true);
            }
            last.clone_from(&changes);
            step(&self.group, volume, MirrorStep::UpdateNamed { changes }).await?;
        }
    }
}
