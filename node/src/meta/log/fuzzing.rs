//! Fuzzing entry points for the log format. Not a stable API; see `weft_core::fuzzing`.

use bytes::{Bytes, BytesMut};

use super::record::{self, Header, Position};

/// Decodes the record at the start of `bytes` and re-encodes it. Also returns its length without padding.
pub fn again(salt: u64, position: u64, bytes: &Bytes) -> Option<(Bytes, usize)> {
    let (head, payload) = record::decode(salt, Position(position), bytes)?;
    let mut out = BytesMut::new();
    record::encode(&mut out, salt, Position(position), &head, &payload);
    Some((out.freeze(), record::HEAD_BYTES as usize + payload.len()))
}

/// Fixes up the stamp, length and checksum of a record, so that fuzzed input gets past those checks.
pub fn seal(salt: u64, position: u64, bytes: &mut [u8]) {
    let head = record::HEAD_BYTES as usize;
    if bytes.len() < head {
        return;
    }
    let len = (bytes.len() - head) as u32;
    bytes[..4].copy_from_slice(&record::stamp(salt));
    bytes[8..12].copy_from_slice(&len.to_be_bytes());
    let checksum = record::checksum(salt, Position(position), [&bytes[8..head], &bytes[head..]]);
    bytes[4..8].copy_from_slice(&checksum.to_be_bytes());
}

/// Decodes a segment header and re-encodes it.
pub fn header_again(bytes: &[u8]) -> Option<Bytes> {
    Header::decode(bytes).map(Header::encode)
}

/// Fixes up the checksum of a segment header.
pub fn seal_header(bytes: &mut [u8]) {
    if bytes.len() >= 28 {
        let checksum = crc32fast::hash(&bytes[..24]);
        bytes[24..28].copy_from_slice(&checksum.to_be_bytes());
    }
}
