//! Polls the source for a new snapshot.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse, Offer, Offered};
use weft_core::mirror::step::of_id;
use weft_core::mirror::{CommonSnapshot, DeltaCursor, DestinationState, MirrorStep, Transfer, TransferStats};
use weft_core::namespace::labels::Guard;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::Replicator;
use crate::mirror::link::unexpected;
use crate::mirror::policies::Governance;
use crate::mirror::serve::step;

/// Minimum interval between two records that the source has nothing new.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

impl Replicator {
    /// Polls the source, and begins a transfer if it has a new snapshot. `unkept` stays the mirror's error otherwise.
    pub(super) async fn poll_source(
        &mut self,
        target: &DestinationState,
        now: Timestamp,
        unkept: Option<Refusal>,
    ) -> Result<(), Refusal> {
        let now = date_round(target.current, now, self.group.level()?);
        let (offered, mut governance) = self.offer(target).await.map_err(|refusal| match refusal {
            Refusal::NoVolume { .. } => self.left_behind(target).unwrap_or(refusal),
            _ => refusal,
        })?;
        let common = offered.base;
        if !target.known.is_empty() {
            if common.id == 0 {
                return Err(self.no_common(target));
            }
            Box::pin(self.check_erased_at(target, offered.volume)).await?;
            step(&self.group, self.volume, MirrorStep::Agree { id: common.id }).await?;

            // The new source knows nothing of this site's releases. If this fails, the periodic report follows.
            let _ = self.mirrors.report_dependents(&self.group, self.volume, None).await;
            return Ok(());
        }

        let is_new = common.id == 0 && target.base.id == 0;
        if is_new && let Some(tenant) = governance.tenant.take() {
            Box::pin(self.mirrors.place_in_tenant(&self.group, self.volume, tenant)).await?;
        }

        // They also hold for a mirror that can no longer follow its source.
        Box::pin(self.take_restrictions(target, offered.volume, common.epoch, offered.latest.epoch)).await?;
        if common.id != target.base.id {
            return Err(self.give_way(target, offered.volume).await);
        }

        // A source that is not guarded sends no list, but a guarded volume needs one to tell its own policies by.
        if target.history.is_empty()
            && self.link.as_ref().is_some_and(|link| link.level() >= FeatureLevel::RECOVERY)
            && self.group.read_local(|view| Guard::of_volume(view, self.volume))?.is_some()
        {
            governance.policies.get_or_insert((Vec::new(), true));
        }
        self.mirrors.govern(&self.group, self.volume, target.token, governance).await?;

        if let Some(current) = offered.current(now) {
            // This step also makes the volume match its source, if it did not before.
            let _checked = Box::pin(self.mirrors.check_inputs(&self.group, self.volume)).await?;
            let news = target.trouble.is_some() || target.history.is_empty();
            if news || self.reported_at.is_none_or(|reported_at| reported_at.elapsed() >= STATUS_INTERVAL) {
                self.reported_at = Some(Instant::now());
                self.record_status(Some(current), unkept.as_ref().map(Refusal::to_string).unwrap_or_default()).await?;
            }
            return Ok(());
        }
        let Offered { volume, latest, name, bytes, .. } = offered;
        let here = match common.id {
            0 => None,
            id => self.group.read_local(|view| of_id(view, self.volume, id))?,
        };
        let transfer = Transfer {
            to: latest,
            name: Some(name),
            from: common.epoch,
            volume,
            place: DeltaCursor::default(),
            complete: false,
            undo: false,
            began: now,
            bytes: bytes.saturating_sub(here.map_or(0, |here| here.bytes)),
            tally: TransferStats::default(),
        };
        let begin = MirrorStep::Begin { base: target.base.id, transfer: Box::new(transfer) };
        step(&self.group, self.volume, begin).await.map(drop)
    }

    pub(super) async fn offer(&mut self, target: &DestinationState) -> Result<(Offered, Governance), Refusal> {
        let points: Vec<CommonSnapshot> =
            if target.known.is_empty() { vec![target.base] } else { target.known.clone() };
        let have = points.iter().map(|point| point.id).filter(|id| *id != 0).collect();
        let follower = self.name().ok_or_else(|| Refusal::NoVolume { what: self.volume.to_string() })?;
        let offer = Offer { volume: target.volume.clone(), token: target.token, follower, have };
        let plain = if self.is_lazy { MirrorRequest::OfferLazy } else { MirrorRequest::Offer };
        let ask = if self.update_named(target).await? { MirrorRequest::OfferNamed(offer) } else { plain(offer) };
        match self.ask(target, &ask).await? {
            MirrorResponse::Offered(offered) => Ok((offered, Governance::default())),
            MirrorResponse::Governed { offered, policies, tenant } => {
                Ok((*offered, Governance { policies, tenant, protections: None, groups: Vec::new() }))
            }
            MirrorResponse::Protected { offered, policies, tenant, protections } => {
                Ok((*offered, Governance { policies, tenant, protections: Some(protections), groups: Vec::new() }))
            }
            MirrorResponse::Shared { offered, policies, tenant, protections, groups } => {
                Ok((*offered, Governance { policies, tenant, protections, groups }))
            }
            _ => Err(unexpected()),
        }
    }
}

/// The time to record for a round that begins `now`. Waiting clients count the changes of `current`, so it must change
/// also where it cannot go back: below feature level 11.
fn date_round(current: Timestamp, now: Timestamp, level: FeatureLevel) -> Timestamp {
    let is_recorded = now > current || now < current && level >= FeatureLevel::HANDOVER;
    if is_recorded { now } else { current.after(Duration::from_nanos(1)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_round_changes_the_recorded_time() {
        let at = |secs, nanos| Timestamp { secs, nanos };
        assert_eq!(date_round(at(10, 0), at(20, 0), FeatureLevel::SIGN_IN), at(20, 0));
        assert_eq!(date_round(at(900, 0), at(20, 0), FeatureLevel::SIGN_IN), at(900, 1));
        assert_eq!(date_round(at(900, 0), at(20, 0), FeatureLevel::HANDOVER), at(20, 0));
        assert_eq!(date_round(at(20, 0), at(20, 0), FeatureLevel::HANDOVER), at(20, 1));
    }
}
