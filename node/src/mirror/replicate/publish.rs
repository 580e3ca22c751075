//! Publishes a snapshot whose transfer is complete.

use bytes::Bytes;
use weft_core::broken::Bug;
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::MirrorRequest;
use weft_core::mirror::{CommonSnapshot, DeltaCursor, DestinationState, MirrorStep, Transfer, check};
use weft_core::refusal::Refusal;

use super::{Replicator, gone, source};
use crate::mirror::restrictions::restart_transfer;
use crate::mirror::serve::step;

impl Replicator {
    /// Checks the consistency of the applied records, then publishes the snapshot.
    pub(super) async fn publish(&mut self, target: &DestinationState, transfer: &Transfer) -> Result<(), Refusal> {
        let seed = self.mirrors.rng.roll();
        let mut sum = 0u64;
        let mut next = Some(Bytes::new());
        while let Some(after) = next {
            let (some, more) =
                self.group.read_local(|view| check::consistency_sum(view, self.volume, seed, &after))??;
            sum = sum.wrapping_add(some);
            next = more;
            tokio::task::yield_now().await;
        }
        if sum != 0 {
            let why =
                format!("the deltas received from {} are inconsistent; run `weft fsck` on the source", source(target));
            return Err(Refusal::Invalid { why });
        }
        if self.is_lazy && !Bug::KeptTooLate.is_on() {
            let fetched = self.fetch_kept(target).await;
            if !matches!(fetched, Ok(()) | Err(Refusal::Busy { .. })) {
                self.check_still_offered(target, transfer).await?;
            }
            fetched?;
        }

        // The transfer may have taken hours. Its difference was checked when it was offered.
        let CommonSnapshot { id, epoch, .. } = transfer.to;
        match Box::pin(self.take_restrictions(target, transfer.volume, epoch, epoch)).await {
            // The last copy of a deleted source has the restrictions that came with its offer.
            Ok(()) | Err(Refusal::NoVolume { .. }) => {}
            Err(refusal) if self.group.level()? < FeatureLevel::REFERENCES => return Err(restart_transfer(refusal)),
            Err(refusal) => return Err(refusal),
        }

        let name = transfer.name.clone().ok_or_else(gone)?;
        let checked = Box::pin(self.mirrors.check_inputs(&self.group, self.volume)).await?;
        step(&self.group, self.volume, MirrorStep::Publish { id, name }).await?;
        drop(checked);

        tracing::debug!(volume = %self.volume, "published a transfer");
        // Chunks that are still unreferenced will stay so.
        self.stored.clear();
        self.copied.clear();
        self.partial.clear();
        self.exchange.mark_due();
        // If the release fails, the next offer does it.
        self.release(target, id).await;
        Ok(())
    }

    /// Fails only with `NoSnapshot`, if the source has lost the transfer's snapshot. A complete transfer asks for no
    /// further page, so it would otherwise wait for that snapshot's data for ever.
    async fn check_still_offered(&mut self, target: &DestinationState, transfer: &Transfer) -> Result<(), Refusal> {
        let volume = transfer.volume;
        let CommonSnapshot { id, epoch, .. } = transfer.to;

        // The empty page shows that the epoch has a snapshot, and `Confirm` that it is the same one.
        let empty_page = MirrorRequest::Page { volume, from: epoch, to: epoch, place: DeltaCursor::default() };
        for ask in [empty_page, MirrorRequest::Confirm { volume, epoch, id }] {
            match self.ask(target, &ask).await {
                Err(refusal @ Refusal::NoSnapshot { .. }) => return Err(refusal),
                Err(_) => break,
                Ok(_) => {}
            }
        }
        Ok(())
    }
}
