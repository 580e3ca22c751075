//! Chunk tickets: in a guarded space, the proof that a leader has shown a client an extent. The leader adds one to
//! every extent map that it sends, and `weft-node` authenticates it as it does a capability.

use bytes::{Buf, BufMut};

use crate::ids::{ChunkId, ClientId, SpaceId};
use crate::limits::BLOCK;

const LEN: usize = 48;
/// Tells a ticket from a capability, which has the same key.
const VERSION: u32 = 0x8000_0001;

/// The right of one client to read a range of one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The version of the MAC key.
    pub key: u32,
    /// The client, which its capability ties to a user.
    pub client: ClientId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The first byte.
    pub start: u32,
    /// The byte after the last.
    pub end: u32,
    /// The expiry time, in Unix seconds.
    pub until: u64,
}

impl Ticket {
    /// Whether it allows a read. Reads are of whole checksummed blocks.
    pub fn covers(&self, offset: u32, len: u32) -> bool {
        let end = u64::from(self.end).next_multiple_of(BLOCK.into());
        offset >= self.start / BLOCK * BLOCK && u64::from(offset) + u64::from(len) <= end
    }

    /// The claims, without a MAC.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(LEN + 32);
        [VERSION, self.key, self.start, self.end].into_iter().for_each(|field| out.put_u32(field));
        [self.client.0, self.chunk.client.0, self.chunk.counter, self.until]
            .into_iter()
            .for_each(|field| out.put_u64(field));
        out
    }

    /// Splits a token into its claims, and the MAC. Do not trust the claims before verifying the MAC.
    pub fn decode(token: &[u8]) -> Option<(Ticket, &[u8])> {
        let (mut claims, sum) = token.split_at_checked(LEN)?;
        let [VERSION, key, start, end] = [(); 4].map(|()| claims.get_u32()) else { return None };
        let [client, uploader, counter, until] = [(); 4].map(|()| claims.get_u64());
        Some((
            Ticket {
                key,
                client: ClientId(client),
                chunk: ChunkId { client: ClientId(uploader), counter },
                start,
                end,
                until,
            },
            sum,
        ))
    }

    /// What the MAC covers.
    pub fn signed_bytes(&self, space: SpaceId) -> Vec<u8> {
        let mut bytes = self.encode();
        bytes.put_u64(space.0);
        bytes
    }
}
