//! The partition of a key, as Kafka's Java client chooses it by default. Pure.

use std::collections::BTreeMap;

use crate::records::Pair;

/// The records of each partition, in their order.
pub(super) fn split(pairs: &[Pair], partitions: i32) -> BTreeMap<i32, Vec<Pair>> {
    let mut shares: BTreeMap<i32, Vec<Pair>> = BTreeMap::new();
    for pair in pairs {
        shares.entry(partition_of(pair.0.as_deref(), partitions)).or_default().push(pair.clone());
    }
    shares
}

/// Records without a key all go to the first partition, which keeps their order.
pub(super) fn partition_of(key: Option<&[u8]>, partitions: i32) -> i32 {
    key.map_or(0, |key| (murmur2(key) & i32::MAX) % partitions)
}

/// MurmurHash2 of 32 bits, with Kafka's seed.
fn murmur2(key: &[u8]) -> i32 {
    const SEED: u32 = 0x9747_b28c;
    const MULTIPLIER: u32 = 0x5bd1_e995;
    let mix = |value: u32, shift: u32| (value ^ (value >> shift)).wrapping_mul(MULTIPLIER);

    let (words, tail) = key.as_chunks::<4>();
    let mut hash = SEED ^ key.len() as u32;
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        hash = hash.wrapping_mul(MULTIPLIER) ^ mix(word, 24);
    }

    if !tail.is_empty() {
        let mut word = [0; 4];
        word[..tail.len()].copy_from_slice(tail);
        hash = (hash ^ u32::from_le_bytes(word)).wrapping_mul(MULTIPLIER);
    }

    let hash = mix(hash, 13);
    (hash ^ (hash >> 15)) as i32
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// The hashes are those that the tests of Kafka and of Akka expect.
    #[test]
    fn a_key_has_the_partition_that_kafka_gives_it() {
        for (key, hash, partition) in [
            ("21", -973_932_308, 3),
            ("abc", 479_470_107, 4),
            ("12345", -1_188_365_604, 3),
            ("foobar", -790_332_482, 0),
            ("a-little-bit-long-string", -985_981_536, 1),
            ("a-little-bit-longer-string", -1_486_304_829, 0),
        ] {
            assert_eq!(murmur2(key.as_bytes()), hash, "{key}");
            assert_eq!(partition_of(Some(key.as_bytes()), 7), partition, "{key}");
        }
    }

    #[test]
    fn records_keep_their_order_and_an_empty_key_is_a_key() {
        let pair = |key: Option<&'static str>, value: &'static str| (key.map(Bytes::from), Some(Bytes::from(value)));
        let pairs = [pair(Some("abc"), "2"), pair(None, "a"), pair(Some(""), "b"), pair(Some("abc"), "1")];

        let expected = BTreeMap::from([
            (0, vec![pair(None, "a")]),
            (2, vec![pair(Some(""), "b")]),
            (4, vec![pair(Some("abc"), "2"), pair(Some("abc"), "1")]),
        ]);
        assert_eq!(split(&pairs, 7), expected);
    }
}
