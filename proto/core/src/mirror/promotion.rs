//! The record of a space's last promoted mirror, from which topics and releases learn that they may lack writes.
//!
//! It outlasts the mirror's state and holds for all clones, but no mirror carries it.

use crate::ids::{SiteId, SpaceId, VolumeId};
use crate::level::FeatureLevel;
use crate::namespace::records;
use crate::namespace::restrictions::space_of;
use crate::namespace::tx::Tx;
use crate::site::numbers;
use crate::time::Timestamp;
use crate::view::{View, ViewError};
use crate::{codec, keys, machine};

/// A mirror has become writable, by a promotion or by its deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorPromotion {
    /// It also identifies the promotion.
    pub time: Timestamp,
    /// Those of the source, if that has confirmed afterwards that it has nothing newer.
    pub source: Option<LossMarks>,
}

impl MirrorPromotion {
    /// How many numbers a sequence leaves out, if it last accounted for the promotion at `promoted` and for the
    /// cluster's skip with the count `skip`. Two mirrors of one source differ in this, as their times do.
    pub fn numbers_to_skip(self, promoted: Option<Timestamp>, skip: u64) -> u64 {
        // A confirmation does not cover what the source itself has lost.
        let covers = |source: LossMarks| {
            source.promoted == promoted && (source.skip == 0 || source.skip == skip) && source.swap == 0
        };

        if promoted == Some(self.time) || self.source.is_some_and(covers) {
            return 0;
        }
        numbers::count(self.time.millis().unsigned_abs())
    }
}

/// The latest events after which a volume may lack writes that were acknowledged at its path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LossMarks {
    /// The volume's site.
    pub site: SiteId,
    /// The count of the cluster's latest [skip of numbers](crate::site::numbers), or 0.
    pub skip: u64,
    /// The map version of the swap that brought the volume into its slot, or 0.
    pub swap: u64,
    /// The time of its space's [`MirrorPromotion`].
    pub promoted: Option<Timestamp>,
}

/// That of a volume's space.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn latest(view: &dyn View, volume: VolumeId) -> Result<Option<MirrorPromotion>, ViewError> {
    space_of(view, volume)?.map_or(Ok(None), |space| read(view, space))
}

pub(super) fn record(tx: &mut Tx<'_>) -> Result<(), ViewError> {
    if machine::has_level(&tx.out, FeatureLevel::REFERENCES)? {
        write(tx, MirrorPromotion { time: tx.now, source: None });
    }
    Ok(())
}

/// Does nothing if another promotion has followed the one at `time`.
pub(super) fn confirm(tx: &mut Tx<'_>, time: Timestamp, source: LossMarks) -> Result<(), ViewError> {
    if read(&tx.out, tx.head.space)?.is_some_and(|latest| latest.time == time) {
        write(tx, MirrorPromotion { time, source: Some(source) });
    }
    Ok(())
}

fn read(view: &dyn View, space: SpaceId) -> Result<Option<MirrorPromotion>, ViewError> {
    records::get(view, &keys::mirror_promotion(space))
}

fn write(tx: &mut Tx<'_>, promotion: MirrorPromotion) {
    tx.out.put(keys::mirror_promotion(tx.head.space), codec::encode(&promotion));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_skip_once_unless_nothing_was_lost() {
        let time = Timestamp { secs: 50, nanos: 0 };
        let earlier = Some(Timestamp { secs: 10, nanos: 0 });
        let skips = |source, promoted, skip| MirrorPromotion { time, source }.numbers_to_skip(promoted, skip) > 0;
        assert!(skips(None, None, 0) && skips(None, earlier, 0) && !skips(None, Some(time), 0));

        let whole = LossMarks::default();
        assert!(!skips(Some(whole), None, 0));
        assert!(skips(Some(LossMarks { swap: 7, ..whole }), None, 0));

        let failed_back = Some(LossMarks { promoted: earlier, ..whole });
        assert!(skips(failed_back, None, 0) && !skips(failed_back, earlier, 0));

        let restored = Some(LossMarks { skip: 1234, ..whole });
        assert!(skips(restored, None, 0) && !skips(restored, None, 1234));
    }
}
