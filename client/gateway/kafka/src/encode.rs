//! Builds record batches: new ones, and those that a topic's settings or compaction change. Pure.

use bytes::{BufMut, Bytes};

use crate::batch::{Batch, CHECKED_FROM, DELETE_HORIZON, HEADER_BYTES, MAGIC, OFFSET_BYTES, PREFIX_BYTES, Sequence};
use crate::error::Result;
use crate::records::{self, CODEC_BITS, LOG_APPEND_TIME, Record};

/// The fields of a batch that its size and checksum do not determine.
#[derive(Clone, Copy)]
struct Header {
    base_offset: i64,
    attributes: u16,
    last_delta: i32,
    base_timestamp: i64,
    max_timestamp: i64,
    sequence: Option<Sequence>,
    count: i32,
}

impl Header {
    fn with_body(self, body: &[u8]) -> Result<Batch> {
        let sequence = self.sequence.unwrap_or(Sequence { producer: -1, epoch: -1, first: -1 });
        let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
        bytes.put_i64(self.base_offset);
        bytes.resize(CHECKED_FROM, 0);
        bytes.put_u16(self.attributes);
        bytes.put_i32(self.last_delta);
        bytes.put_i64(self.base_timestamp);
        bytes.put_i64(self.max_timestamp);
        bytes.put_i64(sequence.producer);
        bytes.put_i16(sequence.epoch);
        bytes.put_i32(sequence.first);
        bytes.put_i32(self.count);
        bytes.put_slice(body);

        let len = i32::try_from(bytes.len() - PREFIX_BYTES).unwrap_or(i32::MAX);
        let crc = crc32c::crc32c(&bytes[CHECKED_FROM..]);
        let mut prefix = &mut bytes[OFFSET_BYTES..];
        prefix.put_i32(len);
        prefix.put_i32(-1);
        prefix.put_u8(MAGIC);
        prefix.put_u32(crc);

        Ok(Batch::take(&mut bytes.into())?.expect("the batch is whole"))
    }

    fn with_records(mut self, records: &[Record]) -> Result<Batch> {
        self.count = records.len() as i32;
        self.max_timestamp = records.iter().map(|record| record.timestamp_ms).max().unwrap_or(-1);

        let mut plain = Vec::new();
        for record in records {
            records::encode(&mut plain, record, self.base_offset, self.base_timestamp);
        }
        self.with_body(&records::compress(self.attributes & CODEC_BITS, plain)?)
    }
}

impl Batch {
    /// An uncompressed batch of records without keys.
    ///
    /// # Errors
    /// It is empty or too large.
    pub fn of_values(values: &[Bytes], timestamp_ms: i64, sequence: Option<Sequence>) -> Result<Batch> {
        let pairs: Vec<_> = values.iter().map(|value| (None, Some(value.clone()))).collect();
        Batch::of_pairs(&pairs, timestamp_ms, sequence)
    }

    /// An uncompressed batch of keys and values. A key without a value is a tombstone.
    ///
    /// # Errors
    /// It is empty or too large.
    pub fn of_pairs(pairs: &[records::Pair], timestamp_ms: i64, sequence: Option<Sequence>) -> Result<Batch> {
        let records: Vec<_> = (0..)
            .zip(pairs)
            .map(|(offset, (key, value))| Record::new(offset, timestamp_ms, key.clone(), value.clone()))
            .collect();
        let header = Header {
            base_offset: 0,
            attributes: 0,
            last_delta: pairs.len() as i32 - 1,
            base_timestamp: timestamp_ms,
            max_timestamp: timestamp_ms,
            sequence,
            count: 0,
        };
        header.with_records(&records)
    }

    /// A batch without records that stands for one offset.
    pub(crate) fn empty(base_offset: i64) -> Result<Batch> {
        let header = Header {
            base_offset,
            attributes: 0,
            last_delta: 0,
            base_timestamp: -1,
            max_timestamp: -1,
            sequence: None,
            count: 0,
        };
        header.with_body(&[])
    }

    /// The same records, standing for the offsets up to `end`, or for as many as a batch can.
    pub(crate) fn extended_to(self, end: i64) -> Result<Batch> {
        let last_delta = i32::try_from(end - self.base_offset - 1).unwrap_or(i32::MAX);
        if last_delta == self.last_delta {
            return Ok(self);
        }
        Header { last_delta, ..self.header() }.with_body(self.body())
    }

    pub(crate) fn with_max_timestamp(&self, max_timestamp: i64) -> Result<Batch> {
        Header { max_timestamp, ..self.header() }.with_body(self.body())
    }

    /// Gives all records the time of their append.
    pub(crate) fn appended_at(&self, time_ms: i64) -> Result<Batch> {
        let attributes = self.attributes | LOG_APPEND_TIME;
        Header { attributes, max_timestamp: time_ms, ..self.header() }.with_body(self.body())
    }

    pub(crate) fn recompressed(&self, codec: u16) -> Result<Batch> {
        let plain = records::decompress(self.attributes & CODEC_BITS, self.bytes().slice(HEADER_BYTES..))?;
        let attributes = self.attributes & !CODEC_BITS | codec;
        Header { attributes, ..self.header() }.with_body(&records::compress(codec, plain.into())?)
    }

    /// Some of its records, whose tombstones may be removed from `horizon_ms` on. They take several batches if the
    /// producer compressed them better than this does.
    pub(crate) fn with_only(&self, records: &[Record], horizon_ms: Option<i64>) -> Result<Vec<Batch>> {
        let Some(first) = records.first() else { return Ok(Vec::new()) };
        let last = &records[records.len() - 1];
        let skipped = (first.offset - self.base_offset) as i32;
        let shift =
            |sequence: Sequence| Sequence { first: sequence.first.wrapping_add(skipped) & i32::MAX, ..sequence };
        let header = Header {
            base_offset: first.offset,
            last_delta: (last.offset - first.offset) as i32,
            attributes: horizon_ms.map_or(self.attributes & !DELETE_HORIZON, |_| self.attributes | DELETE_HORIZON),
            base_timestamp: horizon_ms.unwrap_or(first.timestamp_ms),
            sequence: self.sequence.map(shift),
            ..self.header()
        };

        match header.with_records(records) {
            Err(_) if records.len() > 1 => {
                let (front, back) = records.split_at(records.len() / 2);
                Ok([self.with_only(front, horizon_ms)?, self.with_only(back, horizon_ms)?].concat())
            }
            built => Ok(vec![built?]),
        }
    }

    fn header(&self) -> Header {
        Header {
            base_offset: self.base_offset,
            attributes: self.attributes,
            last_delta: self.last_delta,
            base_timestamp: self.base_timestamp,
            max_timestamp: self.max_timestamp,
            sequence: self.sequence,
            count: self.count,
        }
    }

    fn body(&self) -> &[u8] {
        &self.bytes()[HEADER_BYTES..]
    }
}
