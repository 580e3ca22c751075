//! The on-disk format of a segment: a header followed by records.
//!
//! A segment gets a new random salt each time it is recycled. The salt seeds every checksum, so neither stale records
//! nor zeroes decode. The record's position is included too, so a misdirected write does not decode either.

use bytes::{BufMut, Bytes, BytesMut};
use weft_core::broken::{self, Variant};

/// A position in the log: the segment number in the high 32 bits, the file offset in the low 32. Ordered like the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position(pub(super) u64);

impl Position {
    pub(super) fn new(segment: u32, offset: u32) -> Position {
        Position(u64::from(segment) << 32 | u64::from(offset))
    }

    pub(super) fn segment(self) -> u32 {
        (self.0 >> 32) as u32
    }

    pub(super) fn offset(self) -> u32 {
        self.0 as u32
    }

    /// Advances by `bytes` within the same segment.
    pub(super) fn plus(self, bytes: u32) -> Position {
        Position(self.0 + u64::from(bytes))
    }
}

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The first record of a segment. Payload: the position where the previous segment ends, or 0 if there is none.
    Start,
    /// Carries only the fields common to all records: the durability mark and the oldest live segment.
    Mark,
    /// The group's vote.
    Vote,
    /// An entry. Replaces the group's entries with this or a higher index.
    Entry,
    /// An entry relocated so that its segment can be recycled. Removes no other entries.
    Relocated,
    /// Removes the entries with this or a higher index.
    Truncate,
    /// Removes the entries up to and including this index. Payload: the group's opaque marker for the last of them.
    Purge,
    /// Removes all of the group's state.
    Erase,
}

impl Kind {
    const ALL: [Kind; 8] =
        [Kind::Start, Kind::Mark, Kind::Vote, Kind::Entry, Kind::Relocated, Kind::Truncate, Kind::Purge, Kind::Erase];

    fn code(self) -> u8 {
        match self {
            Kind::Start => 1,
            Kind::Mark => 2,
            Kind::Vote => 3,
            Kind::Entry => 4,
            Kind::Relocated => 5,
            Kind::Truncate => 6,
            Kind::Purge => 7,
            Kind::Erase => 8,
        }
    }

    fn parse(code: u8) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.code() == code)
    }
}

/// The fixed-size header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) kind: Kind,
    pub(super) group: u32,
    pub(super) index: u64,
    /// Length of the payload in bytes.
    pub(super) len: u32,
    /// Everything before this position was durable when the record was written.
    pub(super) mark: Position,
    /// The oldest live segment when the record was written.
    pub(super) tail: u32,
}

/// Size of a record header in bytes.
pub(super) const HEAD_BYTES: u32 = 40;

/// Size of a record with a payload of `len` bytes, including padding.
pub(super) fn size(len: usize) -> Option<u32> {
    let padded = len.checked_next_multiple_of(8)?;
    u32::try_from(padded).ok()?.checked_add(HEAD_BYTES)
}

/// The checksum of the bytes that follow a record's checksum field.
pub(super) fn checksum(salt: u64, position: Position, parts: [&[u8]; 2]) -> u32 {
    let mut seed = [0; 16];
    seed[..8].copy_from_slice(&salt.to_be_bytes());
    let place = if broken::is(Variant::SegmentUnsalted) { u64::from(position.offset()) } else { position.0 };
    seed[8..].copy_from_slice(&place.to_be_bytes());
    let mut hasher = crc32fast::Hasher::new_with_initial(crc32fast::hash(&seed));
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize()
}

/// The prefix of every record in a segment, used to resynchronise after corruption.
pub(super) fn stamp(salt: u64) -> [u8; 4] {
    (salt as u32).to_be_bytes()
}

/// Appends a record, padding included.
pub(super) fn encode(out: &mut BytesMut, salt: u64, position: Position, head: &Head, payload: &[u8]) {
    let start = out.len();
    out.put_slice(&stamp(salt));
    out.put_u32(0);
    out.put_u32(head.len);
    out.put_u8(head.kind.code());
    out.put_bytes(0, 3);
    out.put_u32(head.group);
    out.put_u32(head.tail);
    out.put_u64(head.index);
    out.put_u64(head.mark.0);
    let checksum = checksum(salt, position, [&out[start + 8..], payload]);
    out[start + 4..start + 8].copy_from_slice(&checksum.to_be_bytes());
    out.put_slice(payload);
    out.put_bytes(0, payload.len().next_multiple_of(8) - payload.len());
}

fn be32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn be64(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// The payload length in a record's first [`HEAD_BYTES`] bytes, if they carry this segment's stamp.
pub(super) fn peek_len(salt: u64, head: &[u8]) -> Option<u32> {
    if head.get(..4)? == stamp(salt) { be32(head, 8) } else { None }
}

/// Decodes the record at the start of `bytes`; `None` if there is none with a valid checksum.
pub(super) fn decode(salt: u64, position: Position, bytes: &Bytes) -> Option<(Head, Bytes)> {
    let len = peek_len(salt, bytes)?;
    let end = (HEAD_BYTES as usize).checked_add(len as usize)?;
    let payload = bytes.get(HEAD_BYTES as usize..end)?;
    let whole = be32(bytes, 4)? == checksum(salt, position, [&bytes[8..HEAD_BYTES as usize], payload]);
    if !whole && !broken::is(Variant::TornTail) {
        return None;
    }
    let head = Head {
        kind: Kind::parse(bytes[12])?,
        group: be32(bytes, 16)?,
        index: be64(bytes, 24)?,
        len,
        mark: Position(be64(bytes, 32)?),
        tail: be32(bytes, 20)?,
    };
    Some((head, bytes.slice(HEAD_BYTES as usize..end)))
}

/// Offset of the first record in a segment.
pub(super) const FIRST_RECORD: u32 = 4096;
/// Size of a segment header: one sector, which a crash does not tear.
pub(super) const HEADER_BYTES: usize = 512;
const MAGIC: [u8; 8] = *b"weft-log";
const VERSION: u32 = 1;

/// The header in a segment's first sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) segment: u32,
    pub(super) salt: u64,
}

impl Header {
    pub(super) fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES);
        out.put_slice(&MAGIC);
        out.put_u32(VERSION);
        out.put_u32(self.segment);
        out.put_u64(self.salt);
        let checksum = crc32fast::hash(&out);
        out.put_u32(checksum);
        out.resize(HEADER_BYTES, 0);
        out.freeze()
    }

    /// `None` if the bytes are not a valid header of this version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Header> {
        if bytes.get(..8)? != MAGIC || be32(bytes, 8)? != VERSION || be32(bytes, 24)? != crc32fast::hash(&bytes[..24]) {
            return None;
        }
        Some(Header { segment: be32(bytes, 12)?, salt: be64(bytes, 16)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_decodes_only_with_its_salt_and_position() {
        let head = Head { kind: Kind::Entry, group: 7, index: 9, len: 5, mark: Position::new(3, 4096), tail: 2 };
        let mut out = BytesMut::new();
        encode(&mut out, 0xabcd_1234_5678, Position::new(3, 8192), &head, b"hello");
        assert_eq!(out.len() as u32, size(5).unwrap());
        let bytes = out.freeze();
        let decoded = decode(0xabcd_1234_5678, Position::new(3, 8192), &bytes);
        assert_eq!(decoded, Some((head, Bytes::from_static(b"hello"))));
        assert_eq!(decode(0xabcd_1234_5678, Position::new(3, 8200), &bytes), None);
        assert_eq!(decode(0xabce_1234_5678, Position::new(3, 8192), &bytes), None);
        assert_eq!(decode(0xabcd_1234_5678, Position::new(3, 8192), &bytes.slice(..44)), None);
        assert_eq!(decode(1, Position::new(3, 8192), &Bytes::from(vec![0; 64])), None);
        for bit in 0..45 * 8 {
            let mut flipped = BytesMut::from(&bytes[..]);
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(0xabcd_1234_5678, Position::new(3, 8192), &flipped.freeze()), None, "bit {bit}");
        }
    }

    #[test]
    fn the_record_format_is_stable() {
        let head = Head { kind: Kind::Purge, group: 1, index: 2, len: 1, mark: Position(3), tail: 4 };
        let mut out = BytesMut::new();
        encode(&mut out, 5, Position::new(6, 4096), &head, &[0xaa]);
        let hex: String = out.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq_except_checksum(
            &hex,
            "00000005SUM_____00000001070000000000000100000004000000000000000200000000000000\
             03aa00000000000000",
        );
        let header = Header { segment: 7, salt: 8 };
        assert_eq!(Header::decode(&header.encode()), Some(header));
        assert_eq!(Header::decode(&[0; HEADER_BYTES]), None);
    }

    /// Compares everything but the checksum, which the other test covers.
    fn assert_eq_except_checksum(found: &str, expected: &str) {
        assert_eq!(found.len(), expected.len());
        assert_eq!((&found[..8], &found[16..]), (&expected[..8], &expected[16..]));
    }
}
