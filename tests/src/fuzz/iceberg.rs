//! Fuzzes Iceberg's metadata, manifests and position deletes, and the requests that create and change a table.

use super::alloc_limit::peak_allocation;

/// Avro's decoder may allocate 16 MiB for one record.
const MAX_BYTES: usize = 64 << 20;

/// Nothing panics, memory is bounded, and an accepted commit gives metadata that can be read again.
pub fn body(data: &[u8]) {
    let ((), used) = peak_allocation(|| weft_dataops::iceberg::exercise(data));
    assert!(used <= MAX_BYTES + 2048 * data.len(), "{used} bytes of memory for {} bytes of input", data.len());
}
