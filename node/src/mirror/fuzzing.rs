//! Entry points for fuzzing decompression. Not public API; see `weft_core::fuzzing`.

use bytes::{Bytes, BytesMut};

use super::compress::{self, Decompressor};

/// Bytes compressed as one block.
pub const PIECE: usize = compress::PIECE;

/// Decompresses `pieces`, fed in two parts split at `cut`, expecting `len` bytes. Returns the output and whether the
/// input was valid.
pub fn unpack(pieces: &[u8], cut: usize, len: usize) -> (Bytes, bool) {
    let mut got = BytesMut::new();
    let mut unpacker = Decompressor::default();
    let (first, rest) = pieces.split_at(cut);
    let fits = [first, rest].into_iter().all(|part| unpacker.take(part, &mut got, len).is_ok());
    (got.freeze(), fits)
}

/// Compresses `data` into blocks.
pub fn pack(data: &[u8]) -> Bytes {
    compress::pieces(Bytes::copy_from_slice(data))
}
