//! What two sites say to each other about mirrors. Each question has a stream of its own, and so have many at a time.
//!
//! Whoever reads takes at most so many bytes, and decodes them like anything that comes from outside: what a length claims
//! reserves no memory.

use bytes::Bytes;

use super::delta::{Page, Place};
use crate::codec::{self, CodecError};
use crate::ids::{ChunkId, Epoch, NodeId, PgId, SiteId, VolumeId};
use crate::level::FeatureLevel;
use crate::name::Name;
use crate::refusal::Refusal;
use crate::time::Timestamp;

/// The version in a [`Hello`]. Frozen: peers compare it for equality, and negotiate newer features by [`alpn_names`].
pub const PROTOCOL: u32 = 2;
/// The TLS protocol name of feature level 0.
pub const ALPN: &[u8] = b"weft-mirror/2";
/// Bytes of a question at the most.
pub const MAX_ASK: usize = 256 << 10;
/// Bytes of an answer at the most, but for those of a chunk.
pub const MAX_TOLD: usize = 16 << 20;
/// Pages that a question passes over at the most.
pub const MAX_SKIP: u32 = 8;

/// A question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask {
    /// The first on each connection: who calls. `Hello`.
    Hello(Hello),
    /// Is there anything new in a volume? `Offered`, and what was offered is held until it is released.
    Offer(Offer),
    /// What differs between two snapshots? `Page`.
    Page {
        /// Of which volume.
        volume: VolumeId,
        /// The earlier one; 0: all that there is.
        from: Epoch,
        /// The later one.
        to: Epoch,
        /// From where on.
        place: Place,
    },
    /// The same of a page that comes later. `Later`, or `Done` where there are fewer.
    Later {
        /// Of which volume.
        volume: VolumeId,
        /// The earlier snapshot.
        from: Epoch,
        /// The later one.
        to: Epoch,
        /// From where on pages are counted.
        place: Place,
        /// How many come before it, up to [`MAX_SKIP`].
        skip: u32,
    },
    /// The bytes of a chunk. `Chunk`, and then the bytes.
    Chunk {
        /// A volume that names it.
        volume: VolumeId,
        /// Which.
        chunk: ChunkId,
        /// Where its replicas are.
        pg: PgId,
        /// All its bytes.
        len: u32,
        /// The first that is wanted; at the beginning of a block.
        from: u32,
        /// Whoever asks would rather have them packed, where that spares some.
        packs: bool,
    },
    /// A mirror has a snapshot whole, and needs no earlier one; 0: it needs none any more. `Done`.
    Release {
        /// Of which volume.
        volume: String,
        /// Which mirror.
        token: u64,
        /// The snapshot's id.
        keep: u64,
    },
    /// Was a volume changed since a snapshot? `Changed`.
    Changed {
        /// Which volume.
        volume: String,
        /// The snapshot's id.
        since: u64,
    },
}

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// Who answers.
    Hello(Hello),
    /// What a volume has to offer.
    Offered(Offered),
    /// Some of a difference.
    Page(Page),
    /// The same, for whoever does not know where it begins.
    Later {
        /// There.
        at: Place,
        /// The page.
        page: Box<Page>,
    },
    /// Sums of the blocks that follow, seeded as on the site that sends them.
    Chunk {
        /// One for each block.
        sums: Vec<u32>,
        /// The blocks come in packed pieces.
        packed: bool,
    },
    /// It is done.
    Done,
    /// Whether it was.
    Changed(bool),
    /// Another node of the site leads the group of that volume.
    Elsewhere {
        /// Which.
        node: NodeId,
        /// Where it answers, `host:port`.
        addr: String,
    },
    /// It can't be.
    Refused(Refusal),
    /// Another answer, in packed pieces.
    Packed {
        /// Its bytes unpacked.
        len: u32,
        /// The pieces.
        pieces: Bytes,
    },
}

/// Who speaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The version that it speaks.
    pub protocol: u32,
    /// Its site.
    pub site: SiteId,
    /// What its site is called.
    pub name: String,
    /// The node.
    pub node: NodeId,
    /// Where that answers.
    pub addr: String,
    /// Whether it answers questions over this connection too.
    pub serves: bool,
}

/// A mirror asks for something new.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The volume that it follows.
    pub volume: String,
    /// A random number that tells this mirror from any other.
    pub token: u64,
    /// The volume that it is.
    pub follower: String,
    /// Ids of snapshots with which a transfer can begin.
    pub have: Vec<u64>,
}

/// What a volume has to offer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offered {
    /// Its number.
    pub volume: VolumeId,
    /// The newest snapshot that both have, with the epoch that it has there; id 0: none.
    pub base: super::Point,
    /// The newest one there is: the same as the base if there is nothing new.
    pub latest: super::Point,
    /// What that is called.
    pub name: Name,
    /// Bytes that the volume held then.
    pub bytes: u64,
}

impl Offered {
    /// When the source had nothing newer than this.
    pub fn current(&self, asked: Timestamp) -> Option<Timestamp> {
        (self.base.id == self.latest.id).then_some(asked)
    }
}

/// The TLS protocol names to offer, one for each feature level, highest first. The handshake then picks the highest level
/// that both nodes support.
pub fn alpn_names() -> Vec<Vec<u8>> {
    (0..=FeatureLevel::MAX.0).rev().map(alpn_name).collect()
}

/// The feature level that a negotiated TLS protocol name stands for.
pub fn alpn_level(name: &[u8]) -> FeatureLevel {
    FeatureLevel((0..=FeatureLevel::MAX.0).find(|level| alpn_name(*level) == name).unwrap_or(0))
}

fn alpn_name(level: u32) -> Vec<u8> {
    format!("weft-mirror/{}", PROTOCOL + level).into_bytes()
}

/// Bytes of a question.
pub fn encode_ask(ask: &Ask) -> Bytes {
    codec::encode(ask)
}

/// A question from its bytes.
///
/// # Errors
/// [`CodecError`] for bytes that no [`encode_ask`] wrote.
pub fn decode_ask(bytes: &[u8]) -> Result<Ask, CodecError> {
    codec::decode(bytes)
}

/// Bytes of an answer.
pub fn encode_told(told: &Told) -> Bytes {
    codec::encode(told)
}

/// An answer from its bytes.
///
/// # Errors
/// [`CodecError`] for bytes that no [`encode_told`] wrote.
pub fn decode_told(bytes: &[u8]) -> Result<Told, CodecError> {
    codec::decode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_has_a_protocol_name_and_the_released_one_comes_last() {
        let names = alpn_names();
        assert_eq!(names[names.len() - 2..], [b"weft-mirror/3", ALPN]);
        assert_eq!(alpn_level(&names[0]), FeatureLevel::MAX);
        assert_eq!(alpn_level(ALPN), FeatureLevel::BASE);
    }
}
