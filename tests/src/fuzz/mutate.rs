//! Small seeded mutations of an input.

use rand::RngExt;
use rand::rngs::SmallRng;

/// Maximum length of a mutated input.
const MAX_LEN: usize = 16 << 10;

/// Applies one to four mutations to `bytes`; `other` is material for splicing.
pub fn mutate(rng: &mut SmallRng, bytes: &mut Vec<u8>, other: &[u8]) {
    for _ in 0..rng.random_range(1..=4) {
        let at = rng.random_range(0..=bytes.len());
        let end = (at + rng.random_range(0..=16usize)).min(bytes.len());
        match rng.random_range(0..9u32) {
            0 if at < bytes.len() => bytes[at] ^= 1 << rng.random_range(0..8),
            1 if at < bytes.len() => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][rng.random_range(0..5)],
            2 if at < bytes.len() => bytes[at] = rng.random(),
            3 => bytes.truncate(at),
            4 => drop(bytes.drain(at..end)),
            5 => {
                let again = bytes[at..end].to_vec();
                bytes.splice(at..at, again);
            }
            6 => {
                let from = rng.random_range(0..=other.len());
                let to = (from + rng.random_range(0..=64usize)).min(other.len());
                bytes.splice(at..end, other[from..to].iter().copied());
            }
            7 => {
                // Overwrite a possible integer field with a boundary value.
                let number = [0u64, 1, u64::MAX, 1 << 31, 1 << 40, 1 << 50, 4096, 1 << 22][rng.random_range(0..8)];
                let width = [2, 4, 8][rng.random_range(0..3usize)];
                let end = (at + width).min(bytes.len());
                bytes.splice(at..end, number.to_be_bytes()[8 - width..].iter().copied());
            }
            _ => bytes.push(rng.random()),
        }
    }
    bytes.truncate(MAX_LEN);
}
