//! Kafka record batches (magic 2), as they are sent and stored. Pure.

use bytes::{Buf, Bytes};

use crate::error::{Error, Result};
use crate::{Code, records};

/// The largest batch, as sent.
pub const MAX_BATCH_BYTES: usize = 8 << 20;
pub(crate) const HEADER_BYTES: usize = 61;
/// The log sets the base offset, which the checksum does not cover.
pub(crate) const OFFSET_BYTES: usize = 8;
/// The base offset and the length, which the length does not count.
pub(crate) const PREFIX_BYTES: usize = 12;
/// The checksum covers the rest of the batch from here.
pub(crate) const CHECKED_FROM: usize = 21;
pub(crate) const MAGIC: u8 = 2;
const TRANSACTIONAL_OR_CONTROL: u16 = 0x30;
/// The base timestamp is the time from which the batch's tombstones may be removed.
pub(crate) const DELETE_HORIZON: u16 = 0x40;

/// A batch's place in the sequence of an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sequence {
    /// The producer's id.
    pub producer: i64,
    /// A producer starts again at sequence number 0 in each new epoch.
    pub epoch: i16,
    /// The sequence number of the first record.
    pub first: i32,
}

/// A whole batch with a parsed header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The offset of the first record.
    pub base_offset: i64,
    /// The number of records. After compaction it may be less than that of its offsets, and even 0.
    pub count: i32,
    /// `None` unless the producer is idempotent.
    pub sequence: Option<Sequence>,
    pub(crate) attributes: u16,
    pub(crate) last_delta: i32,
    /// Its connection has sent an earlier batch of its producer, which is not known to be stored.
    pub(crate) follows_unconfirmed: bool,
    pub(crate) base_timestamp: i64,
    pub(crate) max_timestamp: i64,
    crc: u32,
    bytes: Bytes,
}

/// What a topic's settings ask of a batch's records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub(crate) lacks_key: bool,
    pub(crate) min_timestamp: i64,
    pub(crate) max_timestamp: i64,
}

impl Batch {
    /// Takes the first batch from `bytes`, without verifying its checksum. `None` if it is incomplete.
    ///
    /// # Errors
    /// The header is invalid.
    pub fn take(bytes: &mut Bytes) -> Result<Option<Batch>> {
        let Some(mut header) = bytes.get(..HEADER_BYTES) else { return Ok(None) };
        let base_offset = header.get_i64();
        let len = (header.get_u32() as usize).saturating_add(PREFIX_BYTES);
        let _leader_epoch = header.get_i32();
        let magic = header.get_u8();
        let crc = header.get_u32();
        let attributes = header.get_u16();
        let last_delta = header.get_i32();
        let base_timestamp = header.get_i64();
        let max_timestamp = header.get_i64();
        let sequence = Sequence { producer: header.get_i64(), epoch: header.get_i16(), first: header.get_i32() };
        let count = header.get_i32();

        if magic != MAGIC {
            return Err(Error::new(Code::UnsupportedForMessageFormat, "only record batches of magic 2 are supported"));
        }
        if len > MAX_BATCH_BYTES {
            return Err(Error::new(Code::MessageTooLarge, format!("a batch has at most {MAX_BATCH_BYTES} bytes")));
        }
        if len < HEADER_BYTES || count < 0 || last_delta < 0 || count - 1 > last_delta {
            return Err(Error::new(Code::InvalidRecord, "the batch's length or record count is invalid"));
        }

        let sequence = Some(sequence).filter(|sequence| sequence.producer >= 0);
        let bytes = (len <= bytes.len()).then(|| bytes.split_to(len));
        Ok(bytes.map(|bytes| Batch {
            base_offset,
            count,
            sequence,
            attributes,
            last_delta,
            follows_unconfirmed: false,
            base_timestamp,
            max_timestamp,
            crc,
            bytes,
        }))
    }

    /// Parses what a producer sent for one partition, and checks every record.
    ///
    /// # Errors
    /// It is not exactly one intact batch, or it is part of a transaction.
    pub fn produced(bytes: Bytes) -> Result<Batch> {
        Batch::checked(bytes).map(|(batch, _)| batch)
    }

    /// [`Batch::produced`]. The highest timestamp is computed, since some producers leave it out.
    pub(crate) fn checked(mut bytes: Bytes) -> Result<(Batch, Summary)> {
        let batch = Batch::take(&mut bytes)?.filter(Batch::is_intact);
        let batch = batch.ok_or_else(|| Error::new(Code::CorruptMessage, "the batch is cut short or fails its CRC"))?;
        if let Some(why) = batch.flaw().or((!bytes.is_empty()).then_some("a request has one batch for each partition"))
        {
            return Err(Error::new(Code::InvalidRecord, why));
        }

        let mut summary = Summary { lacks_key: false, min_timestamp: i64::MAX, max_timestamp: i64::MIN };
        for record in records::decode(&batch)? {
            let record = record?;
            summary.lacks_key |= record.key.is_none();
            summary.min_timestamp = summary.min_timestamp.min(record.timestamp_ms);
            summary.max_timestamp = summary.max_timestamp.max(record.timestamp_ms);
        }

        match batch.max_timestamp == summary.max_timestamp {
            true => Ok((batch, summary)),
            false => Ok((batch.with_max_timestamp(summary.max_timestamp)?, summary)),
        }
    }

    /// Why no producer may send a batch with this header.
    fn flaw(&self) -> Option<&'static str> {
        if self.attributes & TRANSACTIONAL_OR_CONTROL != 0 {
            Some("transactions are not supported")
        } else if self.width() != i64::from(self.count) || self.horizon_ms().is_some() {
            Some("only compaction removes records from a batch")
        } else if self.sequence.is_some_and(|sequence| sequence.epoch < 0 || sequence.first < 0) {
            Some("the epoch or sequence number is negative")
        } else {
            None
        }
    }

    /// The batch as it was sent or read.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The offset after the last record.
    pub fn next_offset(&self) -> i64 {
        self.base_offset.saturating_add(self.width())
    }

    /// The number of offsets that it stands for.
    pub(crate) fn width(&self) -> i64 {
        i64::from(self.last_delta) + 1
    }

    pub(crate) fn horizon_ms(&self) -> Option<i64> {
        (self.attributes & DELETE_HORIZON != 0).then_some(self.base_timestamp)
    }

    pub(crate) fn append_time_ms(&self) -> Option<i64> {
        (self.attributes & records::LOG_APPEND_TIME != 0).then_some(self.max_timestamp)
    }

    pub(crate) fn is_compressed(&self) -> bool {
        self.attributes & records::CODEC_BITS != 0
    }

    pub(crate) fn is_intact(&self) -> bool {
        crc32c::crc32c(&self.bytes[CHECKED_FROM..]) == self.crc
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_under_the_checksum_and_every_cut_is_refused() {
        let whole = Batch::of_values(&["one".into(), "two".into()], 7, None).unwrap().bytes;
        assert_eq!(Batch::produced(whole.clone()).unwrap().count, 2);
        for at in 0..whole.len() {
            assert!(Batch::produced(whole.slice(..at)).is_err());
            let mut flipped = whole.to_vec();
            flipped[at] ^= 1;
            let ignored = at < OFFSET_BYTES || (PREFIX_BYTES..PREFIX_BYTES + 4).contains(&at);
            assert_eq!(Batch::produced(flipped.into()).is_ok(), ignored, "byte {at}");
        }
        assert_eq!(Batch::produced(whole.repeat(2).into()).unwrap_err().code(), Code::InvalidRecord);
    }

    #[test]
    fn a_producer_cannot_skip_offsets_or_misstate_its_highest_timestamp() {
        let batch = Batch::of_values(&["one".into()], 7, None).unwrap();
        let produced = |batch: Result<Batch>| Batch::produced(batch.unwrap().bytes);

        assert_eq!(produced(batch.with_max_timestamp(-1)), Ok(batch.clone()));
        assert_eq!(produced(batch.extended_to(5)).unwrap_err().code(), Code::InvalidRecord);
        assert_eq!(produced(Batch::empty(0)).unwrap_err().code(), Code::InvalidRecord);
    }
}
