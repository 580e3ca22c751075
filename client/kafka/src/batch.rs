//! Kafka record batches (magic 2), as they are sent and stored. Pure.

use bytes::{Buf, BufMut, Bytes};

use crate::error::{Error, Result};
use crate::{Code, records};

/// The largest batch, as sent.
pub const MAX_BATCH_BYTES: usize = 8 << 20;
pub(crate) const HEADER_BYTES: usize = 61;
/// The base offset is the only field that the log sets. The checksum does not cover it.
pub(crate) const OFFSET_BYTES: usize = 8;
/// The base offset and the length, which the length does not count.
const PREFIX_BYTES: usize = 12;
/// The checksum covers the rest of the batch from here.
const CHECKED_FROM: usize = 21;
const MAGIC: u8 = 2;
const TRANSACTIONAL_OR_CONTROL: u16 = 0x30;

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
    /// The number of records; at least 1.
    pub count: i32,
    /// `None` unless the producer is idempotent.
    pub sequence: Option<Sequence>,
    pub(crate) attributes: u16,
    pub(crate) base_timestamp: i64,
    pub(crate) max_timestamp: i64,
    crc: u32,
    bytes: Bytes,
}

impl Batch {
    /// Takes the first batch from `bytes`, without verifying its checksum. `None` if it is incomplete.
    ///
    /// # Errors
    /// The header is invalid.
    pub fn take(bytes: &mut Bytes) -> Result<Option<Batch>> {
        let Some(mut header) = bytes.get(..HEADER_BYTES) else { return Ok(None) };
        let (base_offset, len) = (header.get_i64(), (header.get_u32() as usize).saturating_add(PREFIX_BYTES));
        let (_leader_epoch, magic, crc) = (header.get_i32(), header.get_u8(), header.get_u32());
        let (attributes, last_delta) = (header.get_u16(), header.get_i32());
        let (base_timestamp, max_timestamp) = (header.get_i64(), header.get_i64());
        let sequence = Sequence { producer: header.get_i64(), epoch: header.get_i16(), first: header.get_i32() };
        let count = header.get_i32();
        if magic != MAGIC {
            return Err(Error::new(Code::UnsupportedForMessageFormat, "only record batches of magic 2 are supported"));
        }
        if len > MAX_BATCH_BYTES {
            return Err(Error::new(Code::MessageTooLarge, format!("a batch has at most {MAX_BATCH_BYTES} bytes")));
        }
        if len < HEADER_BYTES || count < 1 || last_delta != count - 1 {
            return Err(Error::new(Code::InvalidRecord, "the batch's length or record count is invalid"));
        }
        let sequence = Some(sequence).filter(|sequence| sequence.producer >= 0);
        let bytes = (len <= bytes.len()).then(|| bytes.split_to(len));
        Ok(bytes.map(|bytes| Batch {
            base_offset,
            count,
            sequence,
            attributes,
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
    pub fn produced(mut bytes: Bytes) -> Result<Batch> {
        let batch = Batch::take(&mut bytes)?.filter(Batch::is_intact);
        let batch = batch.ok_or_else(|| Error::new(Code::CorruptMessage, "the batch is cut short or fails its CRC"))?;
        let why = match batch.sequence {
            _ if !bytes.is_empty() => "a request has one batch for each partition",
            _ if batch.attributes & TRANSACTIONAL_OR_CONTROL != 0 => "transactions are not supported",
            Some(sequence) if sequence.epoch < 0 || sequence.first < 0 => "the epoch or sequence number is negative",
            _ => return records::decode(&batch)?.try_for_each(|record| record.map(drop)).map(|()| batch),
        };
        Err(Error::new(Code::InvalidRecord, why))
    }

    /// An uncompressed batch of records without keys.
    ///
    /// # Errors
    /// It is empty or too large.
    pub fn of_values(values: &[Bytes], timestamp_ms: i64, sequence: Option<Sequence>) -> Result<Batch> {
        let Sequence { producer, epoch, first } = sequence.unwrap_or(Sequence { producer: -1, epoch: -1, first: -1 });
        let mut bytes = vec![0; CHECKED_FROM + 2];
        bytes.put_i32(values.len() as i32 - 1);
        [timestamp_ms, timestamp_ms, producer].into_iter().for_each(|field| bytes.put_i64(field));
        bytes.put_i16(epoch);
        [first, values.len() as i32].into_iter().for_each(|field| bytes.put_i32(field));
        (0..).zip(values).for_each(|(delta, value)| records::encode(&mut bytes, delta, value));
        let (len, crc) = (bytes.len() - PREFIX_BYTES, crc32c::crc32c(&bytes[CHECKED_FROM..]));
        let mut header = &mut bytes[OFFSET_BYTES..];
        [len.try_into().unwrap_or(i32::MAX), -1].into_iter().for_each(|field| header.put_i32(field));
        header.put_u8(MAGIC);
        header.put_u32(crc);
        Ok(Batch::take(&mut bytes.into())?.expect("the batch is whole"))
    }

    /// The batch as it was sent or read.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The offset after the last record.
    pub fn next_offset(&self) -> i64 {
        self.base_offset.saturating_add(self.count.into())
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
}
