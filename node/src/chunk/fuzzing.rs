//! Entry points for fuzzing the segment format. Not public API; see `weft_core::fuzzing`.

use super::format::{self, Decoded, HEADER, Record, SegmentHeader, SegmentInstance, Trailer};

/// The segment and generation that the input is decoded for.
const INSTANCE: SegmentInstance = SegmentInstance { segment: 3, generation: 99 };

/// Decodes and re-encodes a segment header.
pub fn header_again(bytes: &[u8]) -> Option<Vec<u8>> {
    match SegmentHeader::decode(bytes) {
        Decoded::Valid(header) => Some(header.encode().to_vec()),
        Decoded::Invalid | Decoded::Newer(_) => None,
    }
}

/// Gives the segment header in the first block a valid checksum.
pub fn seal_header(bytes: &mut [u8]) {
    if bytes.len() >= 48 {
        let sum = crc32fast::hash(&bytes[..44]);
        bytes[44..48].copy_from_slice(&sum.to_be_bytes());
    }
}

/// Decodes and re-encodes the record at `offset`. Also returns its length with data.
pub fn record_again(bytes: &[u8], offset: u64) -> Option<(Vec<u8>, u64)> {
    match Record::decode(bytes, INSTANCE, offset) {
        Decoded::Valid(record) => Some((record.encode(INSTANCE, offset).to_vec(), record.len())),
        Decoded::Invalid | Decoded::Newer(_) => None,
    }
}

/// Gives a record a valid checksum.
pub fn seal_record(bytes: &mut [u8], offset: u64) {
    if bytes.len() < HEADER {
        return;
    }
    let count = u32::from_be_bytes([bytes[60], bytes[61], bytes[62], bytes[63]]) as usize;
    let Some(end) = count.checked_mul(4).and_then(|len| len.checked_add(HEADER)).filter(|end| *end <= bytes.len())
    else {
        return;
    };
    let mut sum = format::salted(INSTANCE, offset);
    sum.update(&bytes[..HEADER - 4]);
    sum.update(&bytes[HEADER..end]);
    let sum = sum.finalize();
    bytes[HEADER - 4..HEADER].copy_from_slice(&sum.to_be_bytes());
}

/// Decodes and re-encodes a trailer. Also returns the table length that it states.
pub fn trailer_again(bytes: &[u8], offset: u64) -> Option<(Vec<u8>, usize)> {
    match Trailer::decode(bytes, INSTANCE, offset) {
        Decoded::Valid(trailer) => Some((trailer.encode(INSTANCE, offset).to_vec(), trailer.table_bytes())),
        Decoded::Invalid | Decoded::Newer(_) => None,
    }
}

/// Gives a trailer a valid checksum.
pub fn seal_trailer(bytes: &mut [u8], offset: u64) {
    if bytes.len() >= 72 {
        let mut sum = format::salted(INSTANCE, offset);
        sum.update(&bytes[..68]);
        let sum = sum.finalize();
        bytes[68..72].copy_from_slice(&sum.to_be_bytes());
    }
}

/// Decodes a table as if its checksum matched and re-encodes it. Also returns the number of entries.
pub fn table_again(bytes: &[u8], offset: u64) -> Option<(Vec<u8>, usize)> {
    let mut sum = format::salted(INSTANCE, offset);
    sum.update(bytes);
    let entries = format::decode_table(bytes, INSTANCE, offset, sum.finalize())?;
    Some((format::encode_table(&entries, INSTANCE, offset).0.to_vec(), entries.len()))
}
