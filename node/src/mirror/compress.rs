//! zstd compression of data sent between sites, used only where it saves space.
//!
//! Each block is compressed independently. Blocks received before a link breaks therefore remain usable, and the
//! receiver knows each block's decompressed size in advance. Whatever the peer sends, the receiver buffers at most two
//! blocks beyond the expected output.

use bytes::{Buf, Bytes, BytesMut};
use weft_core::mirror::frame::MAX_TOLD;
use weft_core::refusal::Refusal;

/// Bytes compressed as one block.
pub(super) const PIECE: usize = 128 << 10;
/// Length of the prefix that is compressed to estimate whether the whole is compressible.
const SAMPLE_BYTES: usize = 32 << 10;
/// The fastest of zstd's standard levels. It keeps up with a link of several gigabits per second.
const LEVEL: i32 = 1;
/// Compression is worthwhile if it saves one byte in this many.
const MIN_SAVING_DIVISOR: usize = 8;
/// Flag in a block's length that marks it as compressed. Incompressible blocks are sent raw.
const COMPRESSED_FLAG: u32 = 1 << 31;

/// Whether compression is worthwhile, judged from a prefix.
pub(super) fn is_compressible(data: &[u8]) -> bool {
    let sample = &data[..data.len().min(SAMPLE_BYTES)];
    compress_block(sample).is_some_and(|packed| packed.len() <= sample.len() - sample.len() / MIN_SAVING_DIVISOR)
}

/// Encodes a block as its header and its payload.
pub(super) fn piece(data: Bytes) -> [Bytes; 2] {
    let (mark, data) = match compress_block(&data) {
        Some(packed) => (COMPRESSED_FLAG, packed),
        None => (0, data),
    };
    let head = mark | data.len() as u32;
    [Bytes::copy_from_slice(&head.to_be_bytes()), data]
}

/// Compresses a page, if that makes it shorter. A prefix is no guide here, because incompressible small files alternate
/// with compressible attributes.
pub(super) fn pack(data: Bytes) -> Option<Bytes> {
    let len = data.len();
    Some(pieces(data)).filter(|pieces| pieces.len() < len)
}

/// Encodes `data` as a sequence of blocks.
pub(super) fn pieces(mut data: Bytes) -> Bytes {
    let mut out = BytesMut::new();
    while !data.is_empty() {
        let next = data.split_to(data.len().min(PIECE));
        piece(next).iter().for_each(|part| out.extend_from_slice(part));
    }
    out.freeze()
}

/// Reverses [`pack`]. `len` is the original length.
pub(super) fn unpack(pieces: &[u8], len: u32) -> Result<Bytes, Refusal> {
    let len = len as usize;
    if len > MAX_TOLD {
        return Err(Refusal::TooLarge { what: "a response".into(), size: len as u64, limit: MAX_TOLD as u64 });
    }
    let mut got = BytesMut::new();
    let mut unpacker = Decompressor::default();
    unpacker.take(pieces, &mut got, len)?;
    if got.len() == len && unpacker.0.is_empty() { Ok(got.freeze()) } else { Err(malformed()) }
}

fn compress_block(data: &[u8]) -> Option<Bytes> {
    let packed = zstd::bulk::compress(data, LEVEL).ok()?;
    (packed.len() < data.len()).then(|| packed.into())
}

fn malformed() -> Refusal {
    Refusal::Invalid { why: "cannot decompress data from the other site".into() }
}

/// Streaming decoder for blocks that arrive in fragments of any size.
#[derive(Default)]
pub(super) struct Decompressor(BytesMut);

impl Decompressor {
    /// Consumes input and appends the completed blocks to `got`, which never grows beyond its expected length `len`.
    pub(super) fn take(&mut self, mut came: &[u8], got: &mut BytesMut, len: usize) -> Result<(), Refusal> {
        loop {
            // Feed at most one block's worth at a time, which bounds the buffer.
            let some = came.len().min(PIECE);
            self.0.extend_from_slice(&came[..some]);
            came = &came[some..];
            while self.next(got, len)? {}
            if came.is_empty() {
                return Ok(());
            }
        }
    }

    /// Decodes the first buffered block. Returns false if it is incomplete.
    fn next(&mut self, got: &mut BytesMut, len: usize) -> Result<bool, Refusal> {
        let Some(head) = self.0.first_chunk::<4>().map(|head| u32::from_be_bytes(*head)) else { return Ok(false) };
        let size = (head & !COMPRESSED_FLAG) as usize;
        let whole = PIECE.min(len.saturating_sub(got.len()));
        let is_packed = head & COMPRESSED_FLAG != 0;
        // A compressed block must be shorter than its output, and a raw block exactly as long.
        if size == 0 || size > whole || is_packed == (size == whole) {
            return Err(malformed());
        }
        if self.0.len() < 4 + size {
            return Ok(false);
        }
        self.0.advance(4);
        let piece = self.0.split_to(size);
        if !is_packed {
            got.extend_from_slice(&piece);
            return Ok(true);
        }
        let from = got.len();
        got.resize(from + whole, 0);
        match zstd::bulk::decompress_to_buffer(&piece, &mut got[from..]) {
            Ok(came) if came == whole => Ok(true),
            _ => {
                got.truncate(from);
                Err(malformed())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repetitive text followed by incompressible noise.
    fn mixed(words: usize, noise: usize) -> Bytes {
        let mut state = 1u64;
        let rng = std::iter::repeat_with(move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        });
        b"weft and warp ".iter().copied().cycle().take(words).chain(rng.take(noise)).collect()
    }

    #[test]
    fn only_compressible_data_is_compressed() {
        let text = mixed(1 << 20, 0);
        let packed = pack(text.clone()).expect("compressible");
        assert!(packed.len() < text.len() / 20, "{} bytes", packed.len());
        assert_eq!(unpack(&packed, text.len() as u32), Ok(text));
        assert!(pack(mixed(0, 1 << 20)).is_none() && pack(Bytes::new()).is_none());
        // Only the first block is compressible; the others are sent raw.
        let both = mixed(PIECE, 3 * PIECE);
        let packed = pack(both.clone()).expect("partly compressible");
        assert!((3 * PIECE..3 * PIECE + PIECE / 20).contains(&packed.len()), "{} bytes", packed.len());
        assert_eq!(unpack(&packed, both.len() as u32), Ok(both));
    }

    #[test]
    fn a_wrong_decompressed_length_is_rejected() {
        let text = mixed(2 * PIECE + 5, 0);
        let packed = pack(text.clone()).expect("compressible");
        let len = text.len() as u32;
        for wrong in [0, 1, len - 1, len + 1, 2 * len, u32::MAX] {
            assert!(unpack(&packed, wrong).is_err(), "{wrong} bytes");
        }
        assert!(unpack(&packed[..packed.len() - 1], len).is_err());
        assert!(unpack(&[&packed[..], &[0]].concat(), len).is_err());
        assert_eq!(unpack(&packed, len), Ok(text));
    }

    #[test]
    fn output_does_not_depend_on_fragment_size() {
        let data = mixed(PIECE + 100, PIECE + 100);
        let sent = pack(data.clone()).expect("partly compressible");
        for size in [1, 3, 4, 5, 999, PIECE - 1, PIECE, PIECE + 5, sent.len()] {
            let mut got = BytesMut::new();
            let mut unpacker = Decompressor::default();
            for part in sent.chunks(size) {
                unpacker.take(part, &mut got, data.len()).expect("valid input");
            }
            assert_eq!(got.freeze(), data, "in parts of {size} bytes");
        }
    }
}
