//! Helpers for scatter-gather buffer lists. Data stays in the buffers it arrived in, and is concatenated only when a
//! caller needs it contiguous.

use bytes::{Bytes, BytesMut};

/// Maximum number of buffers in one result; longer lists are concatenated. `IOV_MAX` is 1,024.
const MAX_BUFFERS: usize = 512;

/// Backing memory for reads of holes.
static ZEROES: [u8; 1 << 20] = [0; 1 << 20];

/// Concatenates the buffers. A single buffer is not copied.
pub(crate) fn joined(mut parts: Vec<Bytes>) -> Bytes {
    if parts.len() == 1 {
        return parts.swap_remove(0);
    }
    let mut all = BytesMut::with_capacity(parts.iter().map(Bytes::len).sum());
    parts.iter().for_each(|part| all.extend_from_slice(part));
    all.freeze()
}

/// Returns the same data in few enough buffers for one vectored system call.
pub(crate) fn bounded(parts: Vec<Bytes>) -> Vec<Bytes> {
    if parts.len() <= MAX_BUFFERS { parts } else { vec![joined(parts)] }
}

/// Bytes `at..at + len` of the concatenation, without copying.
pub(crate) fn slice(parts: &[Bytes], mut at: usize, mut len: usize) -> Vec<Bytes> {
    let mut found = Vec::with_capacity(parts.len());
    for part in parts {
        if len == 0 {
            break;
        }
        if at >= part.len() {
            at -= part.len();
            continue;
        }

        let end = part.len().min(at + len);
        found.push(part.slice(at..end));
        len -= end - at;
        at = 0;
    }
    found
}

/// A buffer of `len` zero bytes.
pub(crate) fn zeroes(len: usize) -> Bytes {
    match ZEROES.get(..len) {
        Some(some) => Bytes::from_static(some),
        None => Bytes::from(vec![0; len]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_matches_the_concatenation() {
        let parts: Vec<Bytes> = ["abc", "", "d", "efghi", "jk"].map(Bytes::from).into();
        let whole = joined(parts.clone());
        assert_eq!(whole, "abcdefghijk");
        for at in 0..=whole.len() {
            for len in 0..=whole.len() - at {
                let some = slice(&parts, at, len);
                assert!(some.iter().all(|part| !part.is_empty()));
                assert_eq!(joined(some), whole.slice(at..at + len), "{at}+{len}");
            }
        }
    }

    #[test]
    fn long_lists_are_concatenated() {
        let parts = vec![Bytes::from_static(b"x"); MAX_BUFFERS];
        assert_eq!(bounded(parts.clone()).len(), MAX_BUFFERS);
        let more = bounded([parts, vec![Bytes::from_static(b"y")]].concat());
        assert_eq!((more.len(), more[0].len(), more[0][MAX_BUFFERS]), (1, MAX_BUFFERS + 1, b'y'));
    }

    #[test]
    fn zeroes_have_the_requested_length() {
        for len in [0, 1, ZEROES.len(), ZEROES.len() + 1] {
            assert!(zeroes(len).len() == len && zeroes(len).iter().all(|byte| *byte == 0));
        }
    }
}
