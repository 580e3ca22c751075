//! Round trips of every encoded type, and decoding of arbitrary bytes.

use std::fmt::Debug;

use bytes::Bytes;
use proptest::prelude::*;

use super::wire::{Code, CodecError};
use super::{VERSION, decode, decode_born, encode, encode_born};
use crate::entry::{Command, Entry};
use crate::ids::Epoch;
use crate::mirror::MirrorState;
use crate::mirror::frame::{MirrorRequest, MirrorResponse};
use crate::namespace::inode::{Dirent, Extent, Inode};
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::step::Step;
use crate::record::{ChunkRef, Head, HeldLeases, Holder, Lease, Locks, Session, StoredReply};
use crate::refusal::Refusal;
use crate::site::records::SiteHead;
use crate::site::trust::{Token, TrustCommand, TrustConfig, TrustRecord, User};
use crate::site::{ClusterMap, SiteCommand};

/// A seeded pseudo-random number generator (SplitMix64).
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// A number biased towards small values and the ends of the range.
    pub(crate) fn number(&mut self) -> u64 {
        match self.below(5) {
            0 => 0,
            1 => u64::MAX,
            2 => self.below(256),
            _ => self.next(),
        }
    }

    pub(crate) fn bytes(&mut self, max: u64) -> Bytes {
        (0..self.below(max + 1)).map(|_| self.next() as u8).collect()
    }
}

/// One entry for each command, operation, step and cluster command.
fn entries(rng: &mut Rng) -> Vec<Entry> {
    let mut commands = Command::each(rng);
    commands.extend(Op::each(rng).into_iter().map(|op| Command::Op { volume: Code::any(rng), op }));
    commands.extend(Step::each(rng).into_iter().map(Command::Step));
    commands.extend(SiteCommand::each(rng).into_iter().map(Command::Site));
    commands.into_iter().map(|command| Entry { time: Code::any(rng), caller: Code::any(rng), command }).collect()
}

fn round_trips<T: Code + PartialEq + Debug>(values: &[T]) {
    for value in values {
        let bytes = encode(value);
        assert_eq!(decode::<T>(&bytes).as_ref(), Ok(value));
        for cut in 0..bytes.len() {
            assert!(decode::<T>(&bytes[..cut]).is_err(), "{value:?} decodes from its first {cut} bytes");
        }
        let more = [&bytes[..], &[0]].concat();
        assert_eq!(decode::<T>(&more), Err(CodecError::Trailing(1)));
    }
}

/// Checks that bytes which decode also re-encode to themselves, so each value has exactly one encoding.
fn is_canonical<T: Code>(bytes: &[u8]) -> Result<(), TestCaseError> {
    if let Ok(value) = decode::<T>(bytes) {
        prop_assert_eq!(&encode(&value)[..], bytes);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_value_round_trips(seed: u64) {
        let rng = &mut Rng::new(seed);
        round_trips(&entries(rng));
        round_trips(&<Result<Outcome, Refusal>>::each(rng));
        round_trips(&Refusal::each(rng));
        round_trips(&[ClusterMap::any(rng)]);
        round_trips(&TrustCommand::each(rng));
        round_trips(&[TrustConfig::any(rng)]);
        round_trips(&[TrustRecord::any(rng)]);
        round_trips(&[User::any(rng)]);
        round_trips(&[Token::any(rng)]);
        round_trips(&[MirrorState::any(rng)]);
        round_trips(&MirrorRequest::each(rng));
        round_trips(&MirrorResponse::each(rng));
        round_trips(&[Head::any(rng)]);
        round_trips(&[Session::any(rng)]);
        round_trips(&[StoredReply::any(rng)]);
        round_trips(&[ChunkRef::any(rng)]);
        round_trips(&[Lease::any(rng)]);
        round_trips(&[Holder::any(rng)]);
        round_trips(&[HeldLeases::any(rng)]);
        round_trips(&[Locks::any(rng)]);
        round_trips(&[SiteHead::any(rng)]);
        round_trips(&[Inode::any(rng)]);
        round_trips(&Dirent::each(rng));
        round_trips(&[Extent::any(rng)]);
        let epoch = Epoch::any(rng);
        let inode = Inode::any(rng);
        prop_assert_eq!(decode_born(&encode_born(epoch, &inode)), Ok((epoch, inode)));
    }

    #[test]
    fn decoders_never_panic(seed: u64, flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let rng = &mut Rng::new(seed);
        let garble = |bytes: Bytes| {
            let mut bytes = bytes.to_vec();
            for (at, byte) in &flips {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
            bytes
        };
        is_canonical::<Entry>(&garble(encode(&Entry::any(rng))))?;
        is_canonical::<ClusterMap>(&garble(encode(&ClusterMap::any(rng))))?;
        is_canonical::<Result<Outcome, Refusal>>(&garble(encode(&<Result<Outcome, Refusal>>::any(rng))))?;
        is_canonical::<Inode>(&garble(encode(&Inode::any(rng))))?;
        let versioned = [&[VERSION], &noise[..]].concat();
        is_canonical::<Entry>(&versioned)?;
        is_canonical::<Result<Outcome, Refusal>>(&versioned)?;
        is_canonical::<ClusterMap>(&versioned)?;
        is_canonical::<Refusal>(&noise)?;
    }
}

#[test]
fn an_unknown_version_is_reported() {
    let mut bytes = encode(&Refusal::NoEntry).to_vec();
    bytes[0] = VERSION + 1;
    assert_eq!(decode::<Refusal>(&bytes), Err(CodecError::Version { found: VERSION + 1, known: VERSION }));
}

#[test]
fn a_length_beyond_the_input_allocates_nothing() {
    let bytes = [&[VERSION][..], &u32::MAX.to_be_bytes(), &[0; 16]].concat();
    assert_eq!(decode::<Vec<u64>>(&bytes), Err(CodecError::Short));
    assert_eq!(decode::<Bytes>(&bytes), Err(CodecError::Short));
}
