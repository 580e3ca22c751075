//! Fuzzes what a Kafka client sends: requests, and the record batches inside them.

use bytes::Bytes;
use weft_kafka::batch::Batch;
use weft_kafka::{records, wire};

use super::alloc_limit::{peak_allocation, with_alloc_limit};

/// The bytes of a batch up to the end of its checksum.
const UNCHECKED: usize = 21;

/// Memory stays in proportion to a request, and within the stated limit for a batch. An accepted batch has all its records.
pub fn body(data: &[u8]) {
    drop(with_alloc_limit(data.len(), || wire::decode_request(Bytes::copy_from_slice(data))));
    if data.len() < UNCHECKED {
        return;
    }
    // Without a valid length and checksum, no mutation would reach the records.
    let mut batch = data.to_vec();
    batch[8..12].copy_from_slice(&(data.len() as u32 - 12).to_be_bytes());
    batch[UNCHECKED - 4..UNCHECKED].copy_from_slice(&crc32c::crc32c(&data[UNCHECKED..]).to_be_bytes());
    let (parsed, used) = peak_allocation(|| Batch::produced(batch.into()));
    assert!(used <= 4 * records::MAX_DECOMPRESSED_BYTES, "{used} bytes of memory");
    if let Ok(batch) = parsed {
        let all: Vec<_> =
            records::decode(&batch).expect("it was checked").map(|record| record.expect("it was checked")).collect();
        assert_eq!(all.len(), batch.count as usize);
    }
}
