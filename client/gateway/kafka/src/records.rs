//! The records inside a batch. Pure.
//!
//! `kafka-protocol` has a decoder for them, but it allocates by counts from the wire and drops repeated headers.

use std::io::{Read, Write};

use bytes::{Buf, Bytes};
use weft_client::Timestamp;

use crate::Code;
use crate::batch::{Batch, HEADER_BYTES};
use crate::error::{Error, Result};

/// The largest batch after decompression.
pub const MAX_DECOMPRESSED_BYTES: usize = 32 << 20;
pub(crate) const CODEC_BITS: u16 = 7;
pub(crate) const LOG_APPEND_TIME: u16 = 8;
/// Java's Snappy framing begins with this and two version numbers. librdkafka sends one raw block instead.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_BYTES: usize = 16;
/// No element of a Snappy block expands further.
const MAX_SNAPPY_RATIO: usize = 32;

/// One event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Its position in its partition.
    pub offset: i64,
    /// In Unix milliseconds.
    pub timestamp_ms: i64,
    /// Its key.
    pub key: Option<Bytes>,
    /// Its value.
    pub value: Option<Bytes>,
    /// Encoded, and known to be valid.
    headers: Bytes,
    header_count: u32,
}

/// A key and a value.
pub type Pair = (Option<Bytes>, Option<Bytes>);

pub(crate) fn millis(time: Timestamp) -> i64 {
    time.secs.saturating_mul(1000).saturating_add((time.nanos / 1_000_000).into())
}

impl Record {
    pub(crate) fn new(offset: i64, timestamp_ms: i64, key: Option<Bytes>, value: Option<Bytes>) -> Record {
        Record { offset, timestamp_ms, key, value, headers: Bytes::new(), header_count: 0 }
    }

    /// Names and values, in order. A name may repeat.
    pub fn headers(&self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        let mut rest = self.headers.clone();
        std::iter::from_fn(move || take_header(&mut rest))
    }
}

/// The records of a batch. An item is an error if its record is malformed.
///
/// # Errors
/// The batch cannot be decompressed.
pub fn decode(batch: &Batch) -> Result<impl Iterator<Item = Result<Record>> + use<>> {
    let mut rest = decompress(batch.attributes & CODEC_BITS, batch.bytes().slice(HEADER_BYTES..))?;
    let batch = batch.clone();
    let mut min_delta = 0;
    Ok((0..batch.count).map(move |nth| {
        let record =
            take_record(&mut rest, &batch, &mut min_delta).filter(|_| rest.is_empty() == (nth == batch.count - 1));
        record.ok_or_else(|| Error::new(Code::InvalidRecord, format!("record {nth} of the batch is malformed")))
    }))
}

/// Appends a record to a batch with this base offset and base timestamp.
pub(crate) fn encode(out: &mut Vec<u8>, record: &Record, base_offset: i64, base_timestamp: i64) {
    let len = |field: &Option<Bytes>| field.as_ref().map_or(-1, |bytes| bytes.len() as i64);
    // Each number of the record, with the bytes that follow it.
    let fields: [(i64, &[u8]); 5] = [
        (record.timestamp_ms.wrapping_sub(base_timestamp), &[]),
        (record.offset - base_offset, &[]),
        (len(&record.key), record.key.as_deref().unwrap_or_default()),
        (len(&record.value), record.value.as_deref().unwrap_or_default()),
        (record.header_count.into(), &record.headers),
    ];
    let fields_len: usize = fields.iter().map(|(number, bytes)| varint_len(*number) + bytes.len()).sum();

    let attributes = 0;
    put_varint(out, 1 + fields_len as i64);
    out.push(attributes);
    for (number, bytes) in fields {
        put_varint(out, number);
        out.extend_from_slice(bytes);
    }
}

/// Offsets must ascend within the batch's own. `min_delta` is the lowest that is left.
fn take_record(rest: &mut Bytes, batch: &Batch, min_delta: &mut i64) -> Option<Record> {
    let mut body = take_bytes(rest)??;
    let _attributes = body.try_get_u8().ok()?;
    let created = batch.base_timestamp.wrapping_add(take_varint(&mut body)?);
    let delta = take_varint(&mut body).filter(|delta| (*min_delta..batch.width()).contains(delta))?;
    *min_delta = delta + 1;

    let key = take_bytes(&mut body)?;
    let value = take_bytes(&mut body)?;
    let header_count = u32::try_from(take_varint(&mut body)?).ok()?;
    let headers = body.clone();
    (0..header_count).try_for_each(|_| take_header(&mut body).map(drop))?;

    let timestamp_ms = batch.append_time_ms().unwrap_or(created);
    let offset = batch.base_offset.saturating_add(delta);
    body.is_empty().then_some(Record { offset, timestamp_ms, key, value, headers, header_count })
}

fn take_header(rest: &mut Bytes) -> Option<(Bytes, Option<Bytes>)> {
    Some((take_bytes(rest)??, take_bytes(rest)?))
}

/// The inner `None` is Kafka's null.
fn take_bytes(rest: &mut Bytes) -> Option<Option<Bytes>> {
    match take_varint(rest)? {
        -1 => Some(None),
        len => usize::try_from(len).ok().filter(|len| *len <= rest.len()).map(|len| Some(rest.split_to(len))),
    }
}

fn take_varint(rest: &mut Bytes) -> Option<i64> {
    let mut zigzag = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = rest.try_get_u8().ok()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64));
        }
    }
    None
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

fn varint_len(value: i64) -> usize {
    (zigzag(value) | 1).ilog2() as usize / 7 + 1
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut zigzag = zigzag(value);
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

pub(crate) fn decompress(codec: u16, data: Bytes) -> Result<Bytes> {
    let plain = match codec {
        0 => return Ok(data),
        1 => read_limited(flate2::read::MultiGzDecoder::new(&data[..])),
        2 => snappy(&data),
        3 => read_limited(lz4_flex::frame::FrameDecoder::new(&data[..])),
        4 => read_limited(zstd::Decoder::with_buffer(&data[..]).map_err(undecodable)?),
        _ => Err(Error::new(Code::UnsupportedCompressionType, format!("there is no codec {codec}"))),
    };
    plain.map(Bytes::from)
}

pub(crate) fn compress(codec: u16, plain: Vec<u8>) -> Result<Vec<u8>> {
    let compressed = match codec {
        0 => return Ok(plain),
        1 => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(&plain).and_then(|()| encoder.finish())
        }
        2 => snap::raw::Encoder::new().compress_vec(&plain).map_err(Into::into),
        3 => {
            let blocks = lz4_flex::frame::FrameInfo::new().block_size(lz4_flex::frame::BlockSize::Max64KB);
            let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(blocks, Vec::new());
            encoder.write_all(&plain).and_then(|()| Ok(encoder.finish()?))
        }
        _ => zstd::bulk::compress(&plain, zstd::DEFAULT_COMPRESSION_LEVEL),
    };
    compressed.map_err(|error| Error::new(Code::UnknownServerError, format!("cannot compress the batch: {error}")))
}

fn read_limited(reader: impl Read) -> Result<Vec<u8>> {
    let mut plain = Vec::new();
    check_size(reader.take(MAX_DECOMPRESSED_BYTES as u64 + 1).read_to_end(&mut plain).map_err(undecodable)?)?;
    Ok(plain)
}

fn snappy(data: &[u8]) -> Result<Vec<u8>> {
    let mut plain = Vec::new();
    let Some(mut rest) = data.get(XERIAL_HEADER_BYTES..).filter(|_| data.starts_with(XERIAL_MAGIC)) else {
        return snappy_block(data, &mut plain).map(|()| plain);
    };

    while !rest.is_empty() {
        let len = rest.try_get_u32().map_err(undecodable)? as usize;
        snappy_block(rest.split_off(..len).ok_or_else(|| undecodable("a Snappy block is cut short"))?, &mut plain)?;
    }
    Ok(plain)
}

fn snappy_block(block: &[u8], plain: &mut Vec<u8>) -> Result<()> {
    let start = plain.len();
    let len = snap::raw::decompress_len(block).map_err(undecodable)?;
    if len > block.len() * MAX_SNAPPY_RATIO {
        return Err(undecodable("a Snappy block is shorter than it claims"));
    }
    check_size(start + len)?;

    plain.resize(start + len, 0);
    snap::raw::Decoder::new().decompress(block, &mut plain[start..]).map(drop).map_err(undecodable)
}

fn check_size(len: usize) -> Result<()> {
    if len <= MAX_DECOMPRESSED_BYTES {
        return Ok(());
    }
    Err(Error::new(Code::MessageTooLarge, format!("a batch expands to at most {MAX_DECOMPRESSED_BYTES} bytes")))
}

fn undecodable(cause: impl std::fmt::Display) -> Error {
    Error::new(Code::InvalidRecord, format!("cannot decompress the batch: {cause}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn values_round_trip(values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 1..100), time: i64) {
            let values: Vec<Bytes> = values.into_iter().map(Bytes::from).collect();
            let batch = Batch::of_values(&values, time, None).unwrap();
            let read: Vec<_> = decode(&batch).unwrap().map(Result::unwrap).map(|r| (r.offset, r.timestamp_ms, r.value)).collect();
            prop_assert_eq!(read, (0..).zip(values).map(|(offset, value)| (offset, time, Some(value))).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_decompression_bomb_is_refused() {
        let bomb = zstd::encode_all(&vec![0; MAX_DECOMPRESSED_BYTES + 1][..], 1).unwrap();
        assert_eq!(decompress(4, bomb.into()).unwrap_err().code(), Code::MessageTooLarge);
        assert_eq!(decompress(2, Bytes::from_static(b"\xff\xff\xff\x07")).unwrap_err().code(), Code::InvalidRecord);
    }
}
