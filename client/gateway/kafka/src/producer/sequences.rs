//! The id and the sequence numbers of an idempotent producer.

use std::collections::HashMap;

use crate::batch::Sequence;
use crate::records::Pair;

pub(super) struct Sequences {
    producer: i64,
    /// The next sequence number, by partition.
    next: HashMap<i32, i32>,
    /// By partition, the records that were sent under that number and may or may not be stored.
    unconfirmed: HashMap<i32, Vec<Pair>>,
}

impl Sequences {
    pub(super) fn new() -> Sequences {
        Sequences { producer: rand::random_range(0..i64::MAX), next: HashMap::new(), unconfirmed: HashMap::new() }
    }

    /// The sequence of a batch. After a failure the same records get the same one, and are stored once. Others get a
    /// new producer id, or the partition could take them for a repeat and drop them.
    pub(super) fn next(&mut self, partition: i32, pairs: &[Pair]) -> Sequence {
        if self.unconfirmed.get(&partition).is_some_and(|sent| sent.as_slice() != pairs) {
            *self = Sequences::new();
        }
        Sequence { producer: self.producer, epoch: 0, first: self.next.get(&partition).copied().unwrap_or(0) }
    }

    /// Records that a batch is about to be sent.
    pub(super) fn begin(&mut self, partition: i32, pairs: &[Pair]) {
        self.unconfirmed.insert(partition, pairs.to_vec());
    }

    /// Records that it is stored.
    pub(super) fn confirm(&mut self, partition: i32, count: i32) {
        self.unconfirmed.remove(&partition);
        let next = self.next.entry(partition).or_insert(0);
        *next = next.wrapping_add(count) & i32::MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_records_get_the_sequence_of_a_failed_batch() {
        let record = |value: &'static str| -> [Pair; 1] { [(None, Some(value.into()))] };
        let mut sequences = Sequences::new();
        let producer = sequences.next(0, &record("stored")).producer;
        sequences.begin(0, &record("stored"));
        sequences.confirm(0, 1);
        sequences.begin(0, &record("failed"));

        let again = sequences.next(0, &record("failed"));
        assert_eq!((again.producer, again.first), (producer, 1));

        let other = sequences.next(0, &record("other"));
        assert_ne!(other.producer, producer);
        assert_eq!(other.first, 0);
    }
}
