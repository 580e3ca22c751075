//! The sequence numbers of a partition's idempotent producers. Pure.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::Code;
use crate::batch::Batch;

/// A producer has at most this many batches in flight.
const RECENT_BATCHES: usize = 5;
/// This many of the latest producers are remembered however long they are silent.
const KEPT_PRODUCERS: usize = 1000;
/// The others are remembered for this long. By default, clients give a batch up after two to five minutes.
const RETRY_HORIZON_S: i64 = 30 * 60;
/// Beyond this, new producers must wait. Each takes up to 300 bytes of a checkpoint, which may have 32 MiB.
const MAX_PRODUCERS: usize = 50_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Producers {
    known: BTreeMap<i64, Producer>,
    /// Whether a producer was ever forgotten. Only Weft 0.2 reads it.
    evicted: bool,
    /// A producer whose last batch is before this offset may be ahead of the log.
    #[serde(skip)]
    moved_at: i64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Producer {
    epoch: i16,
    recent: VecDeque<Appended>,
    /// When [`Producers::forget_idle`] first saw its last batch, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    idle_since: Option<i64>,
}

/// The first sequence number, the record count, and the base offset.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Appended(i32, i32, i64);

impl Producers {
    /// `None` if the batch is to be appended, or its offset if it is a repeat.
    pub(super) fn check(&self, batch: &Batch) -> Result<Option<i64>, Code> {
        let Some(sequence) = batch.sequence else { return Ok(None) };
        let expected = match self.known.get(&sequence.producer) {
            // The batch before it may have failed, and must come first. The code makes the producer send both again.
            None if batch.follows_unconfirmed => return Err(Code::NotLeaderOrFollower),
            // Forgetting another could duplicate that one's retry.
            None if self.known.len() >= MAX_PRODUCERS => return Err(Code::NotLeaderOrFollower),
            // Its earlier batches may be in a deleted topic of this name, or it was forgotten.
            None => sequence.first,
            Some(known) if sequence.epoch < known.epoch => return Err(Code::InvalidProducerEpoch),
            Some(known) if sequence.epoch == known.epoch => {
                if let Some(repeat) = known.recent.iter().find(|old| (old.0, old.1) == (sequence.first, batch.count)) {
                    return Ok(Some(repeat.2));
                }
                // Sequence numbers wrap around to 0.
                known.recent.back().map_or(0, |last| last.0.wrapping_add(last.1) & i32::MAX)
            }
            Some(_) => 0,
        };
        if sequence.first == expected {
            return Ok(None);
        }

        let last = self.known.get(&sequence.producer).and_then(|known| known.recent.back());
        let may_be_ahead = last.is_some_and(|last| last.2 < self.moved_at);
        if !may_be_ahead || sequence.first < expected {
            return Err(Code::OutOfOrderSequenceNumber);
        }
        if batch.follows_unconfirmed { Err(Code::NotLeaderOrFollower) } else { Ok(None) }
    }

    /// Lets each producer skip, once, the batches that a rollback to this offset has taken out of the log.
    pub(super) fn expect_gaps(&mut self, moved_at: i64) {
        self.moved_at = moved_at;
    }

    pub(super) fn record(&mut self, batch: &Batch, offset: i64) {
        let Some(sequence) = batch.sequence else { return };
        let producer = self.known.entry(sequence.producer).or_default();
        if std::mem::replace(&mut producer.epoch, sequence.epoch) != sequence.epoch {
            producer.recent.clear();
        }
        if producer.recent.len() >= RECENT_BATCHES {
            producer.recent.pop_front();
        }
        producer.recent.push_back(Appended(sequence.first, batch.count, offset));
        producer.idle_since = None;

        // Only a scan gets here. It also meets the producers that the writer had forgotten, which are the earliest.
        if self.known.len() > MAX_PRODUCERS + MAX_PRODUCERS / 2 {
            self.forget(MAX_PRODUCERS, |_| true);
        }
    }

    /// Whether [`Producers::forget_idle`] has anything to do.
    pub(super) fn is_crowded(&self) -> bool {
        self.known.len() > KEPT_PRODUCERS
    }

    /// Forgets the producers that have been silent since a call at least [`RETRY_HORIZON_S`] ago, except the latest.
    pub(super) fn forget_idle(&mut self, now_s: i64) {
        for producer in self.known.values_mut() {
            producer.idle_since = Some(producer.idle_since.map_or(now_s, |since| since.min(now_s)));
        }

        let horizon = now_s.saturating_sub(RETRY_HORIZON_S);
        self.forget(KEPT_PRODUCERS, |producer| producer.idle_since.is_some_and(|since| since <= horizon));
    }

    /// Forgets the producers that `may_go`, except the `kept` latest.
    fn forget(&mut self, kept: usize, may_go: impl Fn(&Producer) -> bool) {
        let mut by_age: Vec<_> =
            self.known.iter().map(|(id, known)| (known.recent.back().map(|last| last.2), *id, may_go(known))).collect();
        by_age.sort_unstable();

        for (_, id, _) in by_age.into_iter().rev().skip(kept).filter(|(_, _, goes)| *goes) {
            self.known.remove(&id);
            self.evicted = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Sequence;

    fn pair(producer: i64, epoch: i16, first: i32) -> Batch {
        Batch::of_values(&["a".into(), "b".into()], 0, Some(Sequence { producer, epoch, first })).unwrap()
    }

    #[test]
    fn five_batches_are_remembered_and_gaps_and_old_epochs_refused() {
        let mut producers = Producers::default();
        for first in (0..12).step_by(2) {
            assert_eq!(producers.check(&pair(1, 1, first)), Ok(None));
            producers.record(&pair(1, 1, first), 100 + i64::from(first));
        }
        assert_eq!(producers.check(&pair(1, 1, 2)), Ok(Some(102)));
        for (epoch, first) in [(1, 0), (1, 14), (2, 12)] {
            assert_eq!(producers.check(&pair(1, epoch, first)), Err(Code::OutOfOrderSequenceNumber));
        }
        assert_eq!(producers.check(&pair(1, 0, 12)), Err(Code::InvalidProducerEpoch));
        assert_eq!(producers.check(&pair(1, 2, 0)), Ok(None));
        producers.record(&pair(1, 2, i32::MAX), 200);
        assert_eq!(producers.check(&pair(1, 2, 1)), Ok(None));
    }

    #[test]
    fn after_a_rollback_a_producer_may_be_ahead_once() {
        let mut producers = Producers::default();
        producers.record(&pair(1, 0, 0), 0);
        producers.expect_gaps(2);
        assert_eq!((producers.check(&pair(1, 0, 8)), producers.check(&pair(2, 0, 4))), (Ok(None), Ok(None)));

        let mut overtaking = pair(1, 0, 10);
        overtaking.follows_unconfirmed = true;
        assert_eq!(producers.check(&overtaking), Err(Code::NotLeaderOrFollower));

        producers.record(&pair(1, 0, 8), 2);
        assert_eq!(producers.check(&pair(1, 0, 12)), Err(Code::OutOfOrderSequenceNumber));
    }

    #[test]
    fn an_unknown_producer_starts_anywhere_but_in_order() {
        let mut second = pair(1, 0, 8);
        assert_eq!(Producers::default().check(&second), Ok(None));

        second.follows_unconfirmed = true;
        assert_eq!(Producers::default().check(&second), Err(Code::NotLeaderOrFollower));
    }

    #[test]
    fn only_idle_producers_are_forgotten_and_new_ones_wait_for_that() {
        let mut producers = Producers::default();
        let mut batch = pair(0, 0, 0);
        for producer in 0..MAX_PRODUCERS as i64 {
            batch.sequence = Some(Sequence { producer, epoch: 0, first: 0 });
            producers.record(&batch, producer);
        }
        producers.forget_idle(0);
        producers.forget_idle(RETRY_HORIZON_S - 1);
        assert_eq!(producers.check(&pair(0, 0, 0)), Ok(Some(0)));
        assert_eq!(producers.check(&pair(i64::MAX, 0, 0)), Err(Code::NotLeaderOrFollower));

        producers.record(&pair(1, 0, 2), 1);
        let mut producers: Producers = serde_json::from_slice(&serde_json::to_vec(&producers).unwrap()).unwrap();
        producers.forget_idle(RETRY_HORIZON_S);
        assert_eq!(producers.known.len(), KEPT_PRODUCERS + 1);
        assert_eq!((producers.check(&pair(0, 0, 2)), producers.check(&pair(1, 0, 2))), (Ok(None), Ok(Some(1))));
        assert_eq!(producers.check(&pair(i64::MAX, 0, 0)), Ok(None));
    }
}
