//! On-disk format of a segment file. All numbers are big-endian.
//!
//! ```text
//! block 0, 1   segment header, twice
//! from block 2 records, each starting at a block boundary and zero-padded to the next:
//!                put:     header (128 bytes), checksums (4 bytes per 4 KiB of data, padded to 64), data
//!                replace: a put that also names the corrupt record of the same chunk that it supersedes
//!                delete:  a tombstone: header, naming the record that it deletes
//!                delete many: header, and a list of the records that it deletes (56 bytes each)
//! at the end   of a sealed segment: a table of its records, and a trailer in the last block
//! ```
//!
//! A record that a tombstone or a replacement names is *dead*.
//!
//! Segment files are recycled, so record, table and trailer checksums are salted with the segment number, the offset
//! and the segment's generation, a random number drawn for each use of the file. Records of an earlier generation,
//! zeroes, and chunk data that happens to be a copy of a segment therefore never decode as records.

use bytes::{BufMut, Bytes};
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::limits::{BLOCK, MAX_CHUNK};

use super::index::ChunkKey;

/// Block size of a segment; records are aligned to it.
pub(crate) const PAGE: u64 = 4096;
/// Offset of the first record.
pub(crate) const FIRST_RECORD: u64 = 2 * PAGE;
/// Length of a record header, without the checksums.
pub(crate) const HEADER: usize = 128;
/// Maximum length of a record header with its checksums.
pub(crate) const MAX_HEAD: usize = head_len(MAX_CHUNK);

const SEGMENT_MAGIC: u32 = u32::from_be_bytes(*b"WSEG");
const RECORD_MAGIC: u32 = u32::from_be_bytes(*b"WREC");
const TRAILER_MAGIC: u32 = u32::from_be_bytes(*b"WEND");
const VERSION: u16 = 1;
const KIND_PUT: u8 = 1;
const KIND_DELETE: u8 = 2;
const KIND_DELETE_MANY: u8 = 3;
const KIND_REPLACE: u8 = 4;
const SEGMENT_HEADER: usize = 48;
const TRAILER: usize = 72;
const ENTRY: usize = 72;
const TOMBSTONE_LEN: usize = 56;
/// Maximum number of chunks that one tombstone deletes: as many as fit into two pages, which is what a record scan has
/// buffered at every offset.
pub(crate) const MAX_TOMBSTONES: usize = (2 * PAGE as usize - HEADER) / TOMBSTONE_LEN;

/// Number of checksummed blocks in a chunk of `len` bytes.
pub(crate) const fn blocks(len: u32) -> u32 {
    len.div_ceil(BLOCK)
}

/// Length of a put's header with its checksums, which is the offset of its data.
pub(crate) const fn head_len(len: u32) -> usize {
    (HEADER + 4 * blocks(len) as usize).next_multiple_of(64)
}

/// Length of a whole put record, with padding.
pub(crate) const fn record_len(len: u32) -> u64 {
    (head_len(len) as u64 + len as u64).next_multiple_of(PAGE)
}

/// Length of the table and trailer at the end of a segment.
pub(crate) const fn table_len(entries: usize) -> u64 {
    ((entries * ENTRY) as u64).next_multiple_of(PAGE) + PAGE
}

/// One use of a segment file. Salts the segment's checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentInstance {
    /// Segment number.
    pub(crate) segment: u64,
    /// Random number drawn each time the file is activated.
    pub(crate) generation: u64,
}

/// A segment's first block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// Segment number and generation.
    pub(crate) instance: SegmentInstance,
    /// Increases with each activated segment, and so orders records across segments.
    pub(crate) sequence: u64,
    /// Segment length in bytes.
    pub(crate) len: u64,
}

/// Result of decoding a header, record or trailer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decoded<T> {
    /// A valid value.
    Valid(T),
    /// No valid value of this generation.
    Invalid,
    /// The checksum matches, but a newer version wrote it in an unknown format.
    Newer(u16),
}

impl SegmentHeader {
    /// Sequence number of a free segment, which holds no records and may be reused.
    pub(crate) const FREE: u64 = 0;

    /// Encodes both copies.
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(2 * PAGE as usize);
        out.put_u32(SEGMENT_MAGIC);
        out.put_u16(VERSION);
        out.put_u16(0);
        out.put_u64(self.instance.segment);
        out.put_u64(self.instance.generation);
        out.put_u64(self.sequence);
        out.put_u64(self.len);
        out.put_u32(0);
        out.put_u32(crc32fast::hash(&out));
        out.resize(PAGE as usize, 0);
        let block = out.clone();
        out.extend_from_slice(&block);
        out.into()
    }

    /// Decodes the first valid copy in the first two blocks.
    pub(crate) fn decode(blocks: &[u8]) -> Decoded<SegmentHeader> {
        let (first, second) = blocks.split_at(blocks.len().min(PAGE as usize));
        match Self::decode_block(first) {
            Decoded::Invalid => Self::decode_block(second),
            found => found,
        }
    }

    fn decode_block(block: &[u8]) -> Decoded<SegmentHeader> {
        let Some(mut at) = checked(block, SEGMENT_HEADER, crc32fast::hash) else {
            return Decoded::Invalid;
        };
        if at.u32() != SEGMENT_MAGIC {
            return Decoded::Invalid;
        }
        let version = at.u16();
        if version != VERSION {
            return Decoded::Newer(version);
        }
        at.u16();
        let instance = SegmentInstance { segment: at.u64(), generation: at.u64() };
        Decoded::Valid(SegmentHeader { instance, sequence: at.u64(), len: at.u64() })
    }
}

/// The record that a tombstone or a replacement makes dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// Segment number and generation.
    pub(crate) instance: SegmentInstance,
    /// Offset of the record.
    pub(crate) offset: u64,
}

/// The contents of a record, by kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Body {
    /// A chunk, whose data follows.
    Put {
        /// The client whose session uploaded the chunk.
        uploader: ClientId,
        /// Chunk length in bytes.
        len: u32,
        /// Checksum of each block.
        sums: Vec<u32>,
        /// The corrupt record of the same chunk that this one supersedes. One record both adds and deletes, so a crash
        /// cannot leave the chunk without a copy, or leave the corrupt copy live beside an intact one.
        replaces: Option<Target>,
    },
    /// Tombstone for one chunk.
    Delete {
        /// The deleted record.
        target: Target,
        /// Chunk length in bytes.
        len: u32,
    },
    /// Tombstone for 1 to [`MAX_TOMBSTONES`] chunks. The record's own key is that of the first.
    DeleteMany(Vec<Tombstone>),
}

/// One chunk in a batch tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tombstone {
    pub(crate) key: ChunkKey,
    /// The deleted record.
    pub(crate) target: Target,
    /// Chunk length in bytes.
    pub(crate) len: u32,
}

impl Tombstone {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.key.pg.0);
        out.put_u32(self.len);
        out.put_u64(self.key.space.0);
        out.put_u64(self.key.chunk.client.0);
        out.put_u64(self.key.chunk.counter);
        out.put_u64(self.target.instance.segment);
        out.put_u64(self.target.instance.generation);
        out.put_u64(self.target.offset);
    }

    fn decode(bytes: &[u8; TOMBSTONE_LEN]) -> Tombstone {
        let mut at = Reader(bytes);
        let pg = PgId(at.u32());
        let len = at.u32();
        let space = SpaceId(at.u64());
        let chunk = ChunkId { client: ClientId(at.u64()), counter: at.u64() };
        let target = Target { instance: SegmentInstance { segment: at.u64(), generation: at.u64() }, offset: at.u64() };
        Tombstone { key: ChunkKey { pg, space, chunk }, target, len }
    }
}

/// A record without its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) key: ChunkKey,
    pub(crate) body: Body,
}

impl Record {
    /// Length of the record with its data and padding.
    pub(crate) fn len(&self) -> u64 {
        match &self.body {
            Body::Put { len, .. } => record_len(*len),
            Body::Delete { .. } => PAGE,
            Body::DeleteMany(voided) => ((HEADER + TOMBSTONE_LEN * voided.len()) as u64).next_multiple_of(PAGE),
        }
    }

    /// Number of chunks that the record covers, and so of its entries in the segment's table.
    pub(crate) fn entries(&self) -> usize {
        match &self.body {
            Body::Put { .. } | Body::Delete { .. } => 1,
            Body::DeleteMany(voided) => voided.len(),
        }
    }

    /// Encodes the header and checksums of a record at `offset`.
    pub(crate) fn encode(&self, instance: SegmentInstance, offset: u64) -> Bytes {
        let no_target = Target { instance: SegmentInstance { segment: 0, generation: 0 }, offset: 0 };
        let none = Vec::new();
        let (kind, uploader, len, stored, sums, target) = match &self.body {
            Body::Put { uploader, len, sums, replaces: None } => (KIND_PUT, *uploader, *len, *len, sums, no_target),
            Body::Put { uploader, len, sums, replaces: Some(target) } => {
                (KIND_REPLACE, *uploader, *len, *len, sums, *target)
            }
            Body::Delete { target, len } => (KIND_DELETE, ClientId(0), *len, 0, &none, *target),
            Body::DeleteMany(voided) => (KIND_DELETE_MANY, ClientId(0), voided.len() as u32, 0, &none, no_target),
        };
        let mut tail = Vec::new();
        sums.iter().for_each(|sum| tail.put_u32(*sum));
        if let Body::DeleteMany(voided) = &self.body {
            voided.iter().for_each(|voided| voided.encode(&mut tail));
        }
        let mut out = Vec::with_capacity((HEADER + tail.len()).next_multiple_of(64));
        out.put_u32(RECORD_MAGIC);
        out.put_u16(VERSION);
        out.put_u8(kind);
        out.put_u8(0); // codec: uncompressed
        out.put_u32(0); // key id: not encrypted
        out.put_u8(0); // scheme: replicas
        out.put_u8(0); // shard
        out.put_u16(0);
        out.put_u32(self.key.pg.0);
        out.put_u32(len);
        out.put_u64(self.key.space.0);
        out.put_u64(self.key.chunk.client.0);
        out.put_u64(self.key.chunk.counter);
        out.put_u64(uploader.0);
        out.put_u32(stored);
        out.put_u32((tail.len() / 4) as u32);
        out.put_u64(target.instance.segment);
        out.put_u64(target.instance.generation);
        out.put_u64(target.offset);
        out.resize(HEADER - 4, 0);
        let mut crc = salted(instance, offset);
        crc.update(&out);
        let crc_at = out.len();
        out.put_u32(0);
        out.extend_from_slice(&tail);
        crc.update(&out[HEADER..]);
        let crc = crc.finalize();
        out[crc_at..HEADER].copy_from_slice(&crc.to_be_bytes());
        out.resize(out.len().next_multiple_of(64), 0);
        out.into()
    }

    /// Decodes the record at `offset`. `bytes` must hold at least [`MAX_HEAD`] bytes, or reach the segment's end.
    pub(crate) fn decode(bytes: &[u8], instance: SegmentInstance, offset: u64) -> Decoded<Record> {
        let Some((header, rest)) = bytes.split_at_checked(HEADER) else { return Decoded::Invalid };
        let mut at = Reader(header);
        if at.u32() != RECORD_MAGIC {
            return Decoded::Invalid;
        }
        let version = at.u16();
        let kind = at.u8();
        let codec = at.u8();
        let key_id = at.u32();
        let scheme = at.u8();
        at.u8();
        at.u16();
        let pg = PgId(at.u32());
        let len = at.u32();
        let space = SpaceId(at.u64());
        let chunk = ChunkId { client: ClientId(at.u64()), counter: at.u64() };
        let uploader = ClientId(at.u64());
        let stored = at.u32();
        let count = at.u32();
        let target = Target { instance: SegmentInstance { segment: at.u64(), generation: at.u64() }, offset: at.u64() };
        let Some(tail) = (count as usize).checked_mul(4).and_then(|len| rest.get(..len)) else {
            return Decoded::Invalid;
        };
        let mut crc = salted(instance, offset);
        crc.update(&header[..HEADER - 4]);
        crc.update(tail);
        if header[HEADER - 4..] != crc.finalize().to_be_bytes() {
            return Decoded::Invalid;
        }
        let key = ChunkKey { pg, space, chunk };
        let plain = codec == 0 && key_id == 0 && scheme == 0;
        let body = match kind {
            KIND_PUT | KIND_REPLACE
                if version == VERSION && plain && stored == len && len <= MAX_CHUNK && count == blocks(len) =>
            {
                let sums = tail.as_chunks::<4>().0.iter().map(|sum| u32::from_be_bytes(*sum)).collect();
                Body::Put { uploader, len, sums, replaces: (kind == KIND_REPLACE).then_some(target) }
            }
            KIND_DELETE if version == VERSION && stored == 0 && count == 0 => Body::Delete { target, len },
            KIND_DELETE_MANY
                if version == VERSION && stored == 0 && tail.len() == TOMBSTONE_LEN.saturating_mul(len as usize) =>
            {
                let voided: Vec<_> = tail.as_chunks::<TOMBSTONE_LEN>().0.iter().map(Tombstone::decode).collect();
                if voided.is_empty() || voided.len() > MAX_TOMBSTONES || voided[0].key != key {
                    return Decoded::Invalid;
                }
                Body::DeleteMany(voided)
            }
            _ => return Decoded::Newer(version),
        };
        Decoded::Valid(Record { key, body })
    }
}

/// One entry in the table of a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: ChunkKey,
    /// Offset of the record.
    pub(crate) offset: u64,
    /// Chunk length in bytes.
    pub(crate) len: u32,
    /// True if the record holds the chunk, false for a tombstone.
    pub(crate) put: bool,
    /// The record that a tombstone or a replacement makes dead.
    pub(crate) supersedes: Option<Target>,
}

/// The last block of a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trailer {
    /// Offset of the table.
    pub(crate) table_at: u64,
    /// Number of table entries.
    pub(crate) entries: u32,
    /// Number of entries that are tombstones or replacements.
    pub(crate) superseding: u32,
    /// Digest of the chunks put, as computed in `usage.rs`.
    pub(crate) digest: u64,
    /// Number of chunks put.
    pub(crate) chunks: u64,
    /// Salted CRC of the table.
    pub(crate) table_crc: u32,
}

impl Trailer {
    /// Encodes the trailer block at `offset`.
    pub(crate) fn encode(&self, instance: SegmentInstance, offset: u64) -> Bytes {
        let mut out = Vec::with_capacity(PAGE as usize);
        out.put_u32(TRAILER_MAGIC);
        out.put_u16(VERSION);
        out.put_u16(0);
        out.put_u64(self.table_at);
        out.put_u32(self.entries);
        out.put_u32(self.superseding);
        out.put_u64(self.digest);
        out.put_u64(self.chunks);
        out.put_u32(self.table_crc);
        out.resize(TRAILER - 4, 0);
        let mut crc = salted(instance, offset);
        crc.update(&out);
        out.put_u32(crc.finalize());
        out.resize(PAGE as usize, 0);
        out.into()
    }

    /// Decodes the trailer block at `offset`.
    pub(crate) fn decode(block: &[u8], instance: SegmentInstance, offset: u64) -> Decoded<Trailer> {
        let sum = |bytes: &[u8]| {
            let mut crc = salted(instance, offset);
            crc.update(bytes);
            crc.finalize()
        };
        let Some(mut at) = checked(block, TRAILER, sum) else { return Decoded::Invalid };
        if at.u32() != TRAILER_MAGIC {
            return Decoded::Invalid;
        }
        let version = at.u16();
        if version != VERSION {
            return Decoded::Newer(version);
        }
        at.u16();
        Decoded::Valid(Trailer {
            table_at: at.u64(),
            entries: at.u32(),
            superseding: at.u32(),
            digest: at.u64(),
            chunks: at.u64(),
            table_crc: at.u32(),
        })
    }

    /// Length of the table without padding.
    pub(crate) fn table_bytes(&self) -> usize {
        self.entries as usize * ENTRY
    }
}

/// Returns the table padded to whole pages, and the salted CRC of the unpadded table.
pub(crate) fn encode_table(entries: &[Entry], instance: SegmentInstance, offset: u64) -> (Bytes, u32) {
    let mut out = Vec::with_capacity(entries.len() * ENTRY);
    for entry in entries {
        let no_target = Target { instance: SegmentInstance { segment: 0, generation: 0 }, offset: 0 };
        let target = entry.supersedes.unwrap_or(no_target);
        let kind = match (entry.put, entry.supersedes) {
            (true, None) => KIND_PUT,
            (true, Some(_)) => KIND_REPLACE,
            (false, _) => KIND_DELETE,
        };
        out.put_u32(kind.into());
        out.put_u32(entry.key.pg.0);
        out.put_u64(entry.key.space.0);
        out.put_u64(entry.key.chunk.client.0);
        out.put_u64(entry.key.chunk.counter);
        out.put_u64(entry.offset);
        out.put_u32(entry.len);
        out.put_u32(0);
        out.put_u64(target.instance.segment);
        out.put_u64(target.instance.generation);
        out.put_u64(target.offset);
    }
    let mut crc = salted(instance, offset);
    crc.update(&out);
    out.resize(out.len().next_multiple_of(PAGE as usize), 0);
    (out.into(), crc.finalize())
}

/// The table's entries; `None` if the bytes don't match the trailer's CRC.
pub(crate) fn decode_table(bytes: &[u8], instance: SegmentInstance, offset: u64, table_crc: u32) -> Option<Vec<Entry>> {
    let mut crc = salted(instance, offset);
    crc.update(bytes);
    if crc.finalize() != table_crc {
        return None;
    }
    let parse = |entry: &[u8; ENTRY]| {
        let mut at = Reader(entry);
        let kind = at.u32();
        let pg = PgId(at.u32());
        let space = SpaceId(at.u64());
        let chunk = ChunkId { client: ClientId(at.u64()), counter: at.u64() };
        let offset = at.u64();
        let len = at.u32();
        at.u32();
        let target = Target { instance: SegmentInstance { segment: at.u64(), generation: at.u64() }, offset: at.u64() };
        let put = kind != u32::from(KIND_DELETE);
        let supersedes = (kind != u32::from(KIND_PUT)).then_some(target);
        Entry { key: ChunkKey { pg, space, chunk }, offset, len, put, supersedes }
    };
    Some(bytes.as_chunks::<ENTRY>().0.iter().map(parse).collect())
}

pub(super) fn salted(instance: SegmentInstance, offset: u64) -> crc32fast::Hasher {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&instance.segment.to_be_bytes());
    crc.update(&instance.generation.to_be_bytes());
    crc.update(&offset.to_be_bytes());
    crc
}

/// Returns a reader over the first `len` bytes of a block if the last four of them are the checksum of the rest.
fn checked(block: &[u8], len: usize, sum: impl FnOnce(&[u8]) -> u32) -> Option<Reader<'_>> {
    let (fields, crc) = block.get(..len)?.split_at(len - 4);
    (*crc == sum(fields).to_be_bytes()).then_some(Reader(fields))
}

/// Reads fixed-width fields. Callers check the length first; a read past the end yields zeroes.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        match self.0.split_first_chunk() {
            Some((field, rest)) => {
                self.0 = rest;
                *field
            }
            None => [0; N],
        }
    }
    fn u8(&mut self) -> u8 {
        u8::from_be_bytes(self.take())
    }
    fn u16(&mut self) -> u16 {
        u16::from_be_bytes(self.take())
    }
    fn u32(&mut self) -> u32 {
        u32::from_be_bytes(self.take())
    }
    fn u64(&mut self) -> u64 {
        u64::from_be_bytes(self.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INSTANCE: SegmentInstance = SegmentInstance { segment: 3, generation: 99 };

    fn key() -> ChunkKey {
        ChunkKey { pg: PgId(4), space: SpaceId(5), chunk: ChunkId { client: ClientId(6), counter: 7 } }
    }

    #[test]
    fn records_round_trip_and_nothing_else_decodes() {
        let target = Target { instance: SegmentInstance { segment: 1, generation: 2 }, offset: 8192 };
        let put = |replaces| Record {
            key: key(),
            body: Body::Put { uploader: ClientId(8), len: 9000, sums: vec![1, 2, u32::MAX], replaces },
        };
        let delete = Record { key: key(), body: Body::Delete { target, len: 9000 } };
        let voided = |n: u64| Tombstone {
            key: ChunkKey { chunk: ChunkId { client: ClientId(6), counter: 7 + n }, ..key() },
            target: Target { offset: 8192 * n, ..target },
            len: n as u32,
        };
        let many = Record { key: key(), body: Body::DeleteMany((0..MAX_TOMBSTONES as u64).map(voided).collect()) };
        assert_eq!(many.len(), 2 * PAGE);
        assert!(many.len() <= (MAX_HEAD as u64).next_multiple_of(PAGE), "a record scan buffers the whole tombstone");
        for record in [put(None), put(Some(target)), delete, many] {
            let bytes = record.encode(INSTANCE, 8192);
            assert_eq!(Record::decode(&bytes, INSTANCE, 8192), Decoded::Valid(record.clone()));
            let other = SegmentInstance { generation: 98, ..INSTANCE };
            assert_eq!(Record::decode(&bytes, other, 8192), Decoded::Invalid, "earlier generation");
            assert_eq!(Record::decode(&bytes, INSTANCE, 12288), Decoded::Invalid, "wrong offset");
            assert_eq!(Record::decode(&bytes[..100], INSTANCE, 8192), Decoded::Invalid, "truncated");
            for at in 0..HEADER {
                let mut flipped = bytes.to_vec();
                flipped[at] ^= 4;
                assert_eq!(Record::decode(&flipped, INSTANCE, 8192), Decoded::Invalid, "byte {at} flipped");
            }
        }
        assert_eq!(Record::decode(&[0; 8192], INSTANCE, 8192), Decoded::Invalid, "zeroes");
    }

    #[test]
    fn one_header_block_of_two_is_enough() {
        let header = SegmentHeader { instance: INSTANCE, sequence: 12, len: 1 << 20 };
        let bytes = header.encode();
        assert_eq!(bytes.len() as u64, FIRST_RECORD);
        assert_eq!(SegmentHeader::decode(&bytes), Decoded::Valid(header));
        for at in [3, 4096 + 3] {
            let mut corrupt = bytes.to_vec();
            corrupt[at] ^= 1;
            assert_eq!(SegmentHeader::decode(&corrupt), Decoded::Valid(header));
        }
        assert_eq!(SegmentHeader::decode(&[0; 8192]), Decoded::Invalid);
        assert_eq!(SegmentHeader::decode(&[]), Decoded::Invalid);
    }

    #[test]
    fn tables_and_trailers_round_trip() {
        let target = Target { instance: SegmentInstance { segment: 1, generation: 2 }, offset: 8192 };
        let put = Entry { key: key(), offset: 8192, len: 5, put: true, supersedes: None };
        let delete = Entry { put: false, supersedes: Some(target), offset: 12288, ..put };
        let entries = vec![put, delete, Entry { put: true, offset: 16384, ..delete }];
        let (bytes, table_crc) = encode_table(&entries, INSTANCE, 20480);
        assert_eq!(bytes.len() as u64 + PAGE, table_len(entries.len()));
        let trailer = Trailer { table_at: 20480, entries: 3, superseding: 2, digest: 5, chunks: 2, table_crc };
        let table = &bytes[..trailer.table_bytes()];
        assert_eq!(decode_table(table, INSTANCE, 20480, table_crc), Some(entries));
        assert_eq!(decode_table(table, SegmentInstance { generation: 1, ..INSTANCE }, 20480, table_crc), None);
        let block = trailer.encode(INSTANCE, 61440);
        assert_eq!(Trailer::decode(&block, INSTANCE, 61440), Decoded::Valid(trailer));
        assert_eq!(Trailer::decode(&block, INSTANCE, 65536), Decoded::Invalid);
    }

    #[test]
    fn a_record_of_a_newer_version_is_reported() {
        let record =
            Record { key: key(), body: Body::Put { uploader: ClientId(8), len: 1, sums: vec![1], replaces: None } };
        let mut bytes = record.encode(INSTANCE, 8192).to_vec();
        bytes[5] = 2;
        let mut crc = salted(INSTANCE, 8192);
        crc.update(&bytes[..HEADER - 4]);
        crc.update(&bytes[HEADER..HEADER + 4]);
        let crc = crc.finalize();
        bytes[HEADER - 4..HEADER].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(Record::decode(&bytes, INSTANCE, 8192), Decoded::Newer(2));
    }

    /// Pins the encoding of version 1, so that a format change is noticed.
    #[test]
    fn version_1_encoding_is_stable() {
        let record = Record {
            key: key(),
            body: Body::Put { uploader: ClientId(8), len: 4097, sums: vec![1, 2], replaces: None },
        };
        assert_eq!(crc32fast::hash(&record.encode(INSTANCE, 8192)), FIXED_RECORD);
        assert_eq!(record.len(), 8192);
        let header = SegmentHeader { instance: INSTANCE, sequence: 12, len: 1 << 20 };
        assert_eq!(crc32fast::hash(&header.encode()), FIXED_HEADER);
    }
    const FIXED_RECORD: u32 = 0x946b_af6f;
    const FIXED_HEADER: u32 = 0x3a67_abb6;
}
