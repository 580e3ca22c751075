//! Fuzzes the compressed pieces of chunks and pages that other sites send.

use weft_node::mirror::fuzzing::{PIECE, pack, unpack};

use super::alloc_limit::peak_allocation;

/// The first three bytes give the expected output length and a point at which to split the rest. The output does not
/// depend on the split and never exceeds the expected length, and memory is allocated only as data arrives.
pub fn body(data: &[u8]) {
    let Some(([high, low, cut], pieces)) = data.split_first_chunk::<3>() else { return };
    let len = usize::from(u16::from_be_bytes([*high, *low])) << 6;
    let ((got, fits), used) = peak_allocation(|| unpack(pieces, 0, len));
    assert!(got.len() <= len);
    assert!(used <= 4 * (got.len() + 2 * PIECE) + 4 * data.len(), "{used} bytes of memory for {}", got.len());
    assert_eq!(unpack(pieces, usize::from(*cut).min(pieces.len()), len), (got.clone(), fits));
    assert_eq!(unpack(&pack(&got), 0, got.len()), (got, true));
}
