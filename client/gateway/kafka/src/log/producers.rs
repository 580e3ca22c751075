//! The sequence numbers of a partition's idempotent producers. Pure.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::Code;
use crate::batch::Batch;

/// A producer has at most this many batches in flight.
const RECENT_BATCHES: usize = 5;
/// Beyond this, the producer that has been silent longest is forgotten.
const MAX_PRODUCERS: usize = 1000;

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

        if self.known.len() > MAX_PRODUCERS
            && let Some((&oldest, _)) =
                self.known.iter().min_by_key(|(_, known)| known.recent.back().map(|last| last.2))
        {
            self.known.remove(&oldest);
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
    fn a_forgotten_producer_may_go_on() {
        let mut producers = Producers::default();
        (0..=MAX_PRODUCERS as i64).for_each(|id| producers.record(&pair(id, 0, 0), id));
        assert_eq!(producers.known.len(), MAX_PRODUCERS);
        assert_eq!((producers.check(&pair(0, 0, 2)), producers.check(&pair(1, 0, 0))), (Ok(None), Ok(Some(1))));
    }
}
