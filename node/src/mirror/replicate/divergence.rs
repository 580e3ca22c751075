//! Compares a promoted volume with its former source: whether the promotion lost changes, and whether both go on.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::step::{changed, of_id};
use weft_core::mirror::{DestinationState, MirrorStep, State};
use weft_core::namespace::snapshot::Snapshot;

use super::{Replicator, source, step};

/// How often a promoted volume checks its former source for changes.
const DIVERGENCE_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// How long the source has to confirm a promotion. `weft mirror promote` waits a little longer.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

impl Replicator {
    /// Records that a promotion has lost nothing, if the source says so. It is asked only once: by a later answer it may
    /// have lost its last changes itself.
    pub(super) async fn confirm_promotion(&mut self, target: &DestinationState) {
        let State::Promoted(time) = target.state else { return };
        let ask = MirrorRequest::Unchanged { volume: target.volume.clone(), since: target.base.id };
        let answer = tokio::time::timeout(CONFIRMATION_TIMEOUT, self.ask_unless_older(target, &ask)).await;
        if let Ok(Ok(Some(MirrorResponse::Unchanged(Some(source))))) = answer
            && let Err(refusal) = step(&self.group, self.volume, MirrorStep::ConfirmPromotion { time, source }).await
        {
            tracing::info!(volume = %self.volume, %refusal, "a complete promotion counts as one that lost changes");
        }
    }

    /// Checks whether a promoted volume and its former source have both changed since the promotion. Diverged volumes
    /// are never merged, so the operator must be told.
    pub(super) async fn check_divergence(&mut self, target: &DestinationState) {
        if self.polled_at.is_some_and(|polled_at| polled_at.elapsed() < DIVERGENCE_CHECK_INTERVAL) {
            return;
        }
        self.polled_at = Some(Instant::now());
        let since = target.base.id;
        if !self.group.read_local(|view| changed(view, self.volume, since)).unwrap_or(false) {
            return;
        }
        let ask = MirrorRequest::Changed { volume: target.volume.clone(), since };
        // If the other site is unreachable, there is nothing to report.
        let Ok(MirrorResponse::Changed(both)) = self.ask(target, &ask).await else { return };
        let source = source(target);
        let why = match both {
            true => {
                let common = self.group.read_local(|view| of_id(view, self.volume, since));
                let called = |snapshot: Snapshot| String::from_utf8_lossy(snapshot.name.as_bytes()).into_owned();
                let common = common.ok().flatten().map(called).unwrap_or_default();
                let own = self.name().unwrap_or_default();
                let theirs = &target.volume;
                format!(
                    "{source} has also changed since this volume was promoted. Compare `weft snapshot diff \
                     {own}@{common}` here with `weft snapshot diff {theirs}@{common}` there. Then run `weft mirror reverse \
                     {theirs}` there, or `weft mirror reverse {own} --from {source}` here; the volume that becomes the mirror \
                     keeps its own changes in a snapshot"
                )
            }
            false => String::new(),
        };
        if target.trouble.as_ref().map_or("", |known| &known.why) != why {
            // If this fails, the next check records it.
            let _ = self.record_status(None, why).await;
        }
    }
}
