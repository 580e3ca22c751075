//! Bytes on their way between sites, packed with zstd where that spares some.
//!
//! Each piece is packed by itself. So what came before a link broke is of use, and whoever unpacks a piece knows
//! beforehand how much comes of it: besides what it is to have in the end it holds a piece or two, whatever the other
//! site says.

use bytes::{Buf, Bytes, BytesMut};
use weft_core::mirror::frame::MAX_TOLD;
use weft_core::refusal::Refusal;

/// Bytes that are packed together.
pub(super) const PIECE: usize = 128 << 10;
/// Bytes at the beginning that are packed to find out whether it pays for all.
const TRIAL: usize = 32 << 10;
/// The quickest of zstd's usual levels: it keeps up with a link of some gigabits.
const LEVEL: i32 = 1;
/// It pays if one byte in so many is spared.
const ONE_IN: usize = 8;
/// Set in the length of a piece that is packed: some may not be worth it among others that are.
const PACKED: u32 = 1 << 31;

/// Whether packing pays, as far as the beginning tells.
pub(super) fn pays(data: &[u8]) -> bool {
    let trial = &data[..data.len().min(TRIAL)];
    squeeze(trial).is_some_and(|packed| packed.len() <= trial.len() - trial.len() / ONE_IN)
}

/// A piece as it goes over a link: what it is, and its bytes.
pub(super) fn piece(data: Bytes) -> [Bytes; 2] {
    let (mark, data) = match squeeze(&data) {
        Some(packed) => (PACKED, packed),
        None => (0, data),
    };
    let head = mark | data.len() as u32;
    [Bytes::copy_from_slice(&head.to_be_bytes()), data]
}

/// All pieces of a page, if they are any shorter: between small files that can't be packed lie attributes that can.
pub(super) fn pack(data: Bytes) -> Option<Bytes> {
    let len = data.len();
    Some(pieces(data)).filter(|pieces| pieces.len() < len)
}

/// All pieces of something, one behind the other.
pub(super) fn pieces(mut data: Bytes) -> Bytes {
    let mut out = BytesMut::new();
    while !data.is_empty() {
        let next = data.split_to(data.len().min(PIECE));
        piece(next).iter().for_each(|part| out.extend_from_slice(part));
    }
    out.freeze()
}

/// What [`pack`] was given, of which there were `len` bytes.
pub(super) fn unpack(pieces: &[u8], len: u32) -> Result<Bytes, Refusal> {
    let len = len as usize;
    if len > MAX_TOLD {
        return Err(Refusal::TooLarge { what: "an answer".into(), size: len as u64, limit: MAX_TOLD as u64 });
    }
    let (mut got, mut unpacker) = (BytesMut::new(), Unpacker::default());
    unpacker.take(pieces, &mut got, len)?;
    if got.len() == len && unpacker.0.is_empty() { Ok(got.freeze()) } else { Err(garbled()) }
}

fn squeeze(data: &[u8]) -> Option<Bytes> {
    let packed = zstd::bulk::compress(data, LEVEL).ok()?;
    (packed.len() < data.len()).then(|| packed.into())
}

fn garbled() -> Refusal {
    Refusal::Invalid { why: "what the other site has packed can't be unpacked".into() }
}

/// Puts pieces together again that come in parts of any size.
#[derive(Default)]
pub(super) struct Unpacker(BytesMut);

impl Unpacker {
    /// Takes what came. What is whole by now goes behind `got`, which is to have `len` bytes in the end and never has
    /// more.
    pub(super) fn take(&mut self, mut came: &[u8], got: &mut BytesMut, len: usize) -> Result<(), Refusal> {
        loop {
            // Never more than one piece waits, however much comes at a time.
            let some = came.len().min(PIECE);
            self.0.extend_from_slice(&came[..some]);
            came = &came[some..];
            while self.next(got, len)? {}
            if came.is_empty() {
                return Ok(());
            }
        }
    }

    /// Unpacks the first piece, if all of it is there.
    fn next(&mut self, got: &mut BytesMut, len: usize) -> Result<bool, Refusal> {
        let Some(head) = self.0.first_chunk::<4>().map(|head| u32::from_be_bytes(*head)) else { return Ok(false) };
        let (size, whole) = ((head & !PACKED) as usize, PIECE.min(len.saturating_sub(got.len())));
        let is_packed = head & PACKED != 0;
        // Nobody sends what is longer packed, or more than was asked for.
        if size == 0 || size > whole || is_packed == (size == whole) {
            return Err(garbled());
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
                Err(garbled())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Text of few words, and then noise, which can't be packed.
    fn mixed(words: usize, noise: usize) -> Bytes {
        let mut state = 1u64;
        let dice = std::iter::repeat_with(move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        });
        b"weft and warp ".iter().copied().cycle().take(words).chain(dice.take(noise)).collect()
    }

    #[test]
    fn only_what_it_spares_something_for_is_packed() {
        let text = mixed(1 << 20, 0);
        let packed = pack(text.clone()).expect("it pays");
        assert!(packed.len() < text.len() / 20, "{} bytes", packed.len());
        assert_eq!(unpack(&packed, text.len() as u32), Ok(text));
        assert!(pack(mixed(0, 1 << 20)).is_none() && pack(Bytes::new()).is_none());
        // The beginning promised more than came of it: the rest goes as it is.
        let both = mixed(PIECE, 3 * PIECE);
        let packed = pack(both.clone()).expect("it seems to pay");
        assert!((3 * PIECE..3 * PIECE + PIECE / 20).contains(&packed.len()), "{} bytes", packed.len());
        assert_eq!(unpack(&packed, both.len() as u32), Ok(both));
    }

    #[test]
    fn what_claims_another_length_than_comes_of_it_is_refused() {
        let text = mixed(2 * PIECE + 5, 0);
        let packed = pack(text.clone()).expect("it pays");
        let len = text.len() as u32;
        for wrong in [0, 1, len - 1, len + 1, 2 * len, u32::MAX] {
            assert!(unpack(&packed, wrong).is_err(), "{wrong} bytes");
        }
        assert!(unpack(&packed[..packed.len() - 1], len).is_err());
        assert!(unpack(&[&packed[..], &[0]].concat(), len).is_err());
        assert_eq!(unpack(&packed, len), Ok(text));
    }

    #[test]
    fn parts_of_any_size_come_to_the_same() {
        let data = mixed(PIECE + 100, PIECE + 100);
        let sent = pack(data.clone()).expect("it seems to pay");
        for size in [1, 3, 4, 5, 999, PIECE - 1, PIECE, PIECE + 5, sent.len()] {
            let (mut got, mut unpacker) = (BytesMut::new(), Unpacker::default());
            for part in sent.chunks(size) {
                unpacker.take(part, &mut got, data.len()).expect("as it was packed");
            }
            assert_eq!(got.freeze(), data, "in parts of {size} bytes");
        }
    }
}
