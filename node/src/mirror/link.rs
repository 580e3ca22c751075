//! A connection to a node of another site. Either side may send requests, regardless of which one connected. Each
//! request has its own stream.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, ConnectionError, RecvStream, TransportErrorCode, VarInt};
use weft_core::checksum::first_bad_block;
use weft_core::ids::{ChunkId, NodeId, PgId, SiteId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::{BLOCK, MAX_CHUNK};
use weft_core::mirror::Delta;
use weft_core::mirror::frame::{MAX_TOLD, MirrorRequest, MirrorResponse, alpn_level, decode_told, encode_ask};
use weft_core::refusal::Refusal;
use weft_proto::rate::RateLimiter;

use super::compress::{Decompressor, unpack};

/// Close codes: normal close, and untrusted peer.
const CLOSE_NORMAL: u32 = 0;
const CLOSE_UNTRUSTED: u32 = 1;
/// The TLS alert `no_application_protocol` (RFC 7301).
const NO_PROTOCOL: u8 = 120;
/// How long a response may stall.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a chunk response may stall: while the whole connection is silent, and while earlier requests are being
/// served.
const CHUNK_IDLE_TIMEOUT: Duration = Duration::from_secs(40);
const CHUNK_QUEUE_TIMEOUT: Duration = Duration::from_secs(600);
/// Below this round-trip time, as on a LAN, chunks are sent uncompressed unless the link is rate-limited.
const LAN_RTT: Duration = Duration::from_millis(1);
/// Bytes read from a stream at a time.
const PIECE: usize = 64 << 10;
/// Maximum size of the header that precedes a chunk's data.
const MAX_HEAD: usize = 64 << 10;

/// A connection to a verified node.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(super) conn: Connection,
    pub(super) site: SiteId,
    pub(super) node: NodeId,
}

/// A chunk as the other site identifies it.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemoteChunk {
    /// A volume of that site that references the chunk.
    pub(super) volume: VolumeId,
    pub(super) chunk: ChunkId,
    pub(super) pg: PgId,
    pub(super) len: u32,
}

/// Closes the connection to an untrusted peer, with the reason.
pub(super) fn distrust(conn: &Connection, why: &str) {
    conn.close(VarInt::from_u32(CLOSE_UNTRUSTED), why.as_bytes());
}

/// Converts a connection error, including the peer's reason if it gave one.
pub(super) fn broken(error: &ConnectionError) -> Refusal {
    match error {
        ConnectionError::ApplicationClosed(close) if close.error_code == VarInt::from_u32(CLOSE_UNTRUSTED) => {
            Refusal::NotTrusted { why: format!("the other site says: {}", String::from_utf8_lossy(&close.reason)) }
        }
        ConnectionError::ConnectionClosed(close) if close.error_code == TransportErrorCode::crypto(NO_PROTOCOL) => {
            let why = "the other site uses an incompatible protocol version; run the same version of weft on both";
            Refusal::Invalid { why: why.into() }
        }
        error => Refusal::Unknown { why: format!("the connection to the other site failed: {error}") },
    }
}

impl Link {
    /// The highest feature level that both ends support.
    pub(super) fn level(&self) -> FeatureLevel {
        let handshake = self.conn.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
        handshake.and_then(|data| data.protocol).map_or(FeatureLevel::BASE, |name| alpn_level(&name))
    }

    /// Whether the other end is on this LAN, where compression costs more than it saves.
    pub(super) fn is_near(&self) -> bool {
        self.conn.min_rtt() < LAN_RTT
    }

    /// Whether the connection is closed.
    pub(super) fn is_closed(&self) -> bool {
        self.conn.close_reason().is_some()
    }

    /// Closes the connection. All pending requests fail immediately.
    pub(super) fn close(&self) {
        self.conn.close(VarInt::from_u32(CLOSE_NORMAL), b"over");
    }

    /// Converts a stream error, which is almost always caused by the connection.
    fn lost(&self, error: impl std::fmt::Display) -> Refusal {
        match self.conn.close_reason() {
            Some(reason) => broken(&reason),
            None => Refusal::Unknown { why: format!("the connection to the other site failed: {error}") },
        }
    }

    /// Sends a request and returns the response. An error response becomes `Err`.
    pub(super) async fn ask(&self, ask: &MirrorRequest) -> Result<MirrorResponse, Refusal> {
        self.ask_at(ask, &RateLimiter::new(0)).await
    }

    /// Like `ask`, with a rate limit on the response.
    pub(super) async fn ask_at(&self, ask: &MirrorRequest, pace: &RateLimiter) -> Result<MirrorResponse, Refusal> {
        let mut receive = match tokio::time::timeout(RESPONSE_TIMEOUT, self.put(ask)).await {
            Ok(put) => put?,
            Err(_) => return Err(timed_out()),
        };
        let mut bytes = BytesMut::new();
        while let Some(piece) = self.next(&mut receive, pace, RESPONSE_TIMEOUT, RESPONSE_TIMEOUT).await? {
            if bytes.len() + piece.len() > MAX_TOLD {
                return Err(too_large(bytes.len() + piece.len(), MAX_TOLD));
            }
            bytes.extend_from_slice(&piece);
        }
        decode_response(&bytes)
    }

    /// Sends a request on a new stream, and returns the response side.
    async fn put(&self, ask: &MirrorRequest) -> Result<RecvStream, Refusal> {
        let (mut send, receive) = self.conn.open_bi().await.map_err(|error| broken(&error))?;
        send.write_all(&encode_ask(ask)).await.map_err(|error| self.lost(error))?;
        send.finish().map_err(|error| self.lost(error))?;
        Ok(receive)
    }

    /// Reads the next bytes of a response, or `None` at its end. Times out after `within` if the connection is silent,
    /// and after `longest` if other streams make progress.
    async fn next(
        &self,
        receive: &mut RecvStream,
        pace: &RateLimiter,
        within: Duration,
        longest: Duration,
    ) -> Result<Option<Bytes>, Refusal> {
        let mut last_frames = None;
        let mut waited = Duration::ZERO;
        let piece = loop {
            if let Ok(piece) = tokio::time::timeout(within / 2, receive.read_chunk(PIECE, true)).await {
                break piece.map_err(|error| self.lost(error))?;
            }
            waited += within / 2;
            let frames = Some(self.conn.stats().frame_rx.stream);
            if std::mem::replace(&mut last_frames, frames) == frames || waited >= longest {
                return Err(timed_out());
            }
        };
        let Some(piece) = piece else { return Ok(None) };
        pace.wait(piece.bytes.len() as u64).await;
        Ok(Some(piece.bytes))
    }

    /// Appends the rest of a chunk to `got`, which must end on a block boundary. After an error, `got` keeps the
    /// verified whole blocks, so that the fetch can resume.
    pub(super) async fn chunk(
        &self,
        there: RemoteChunk,
        got: &mut BytesMut,
        pace: &RateLimiter,
    ) -> Result<(), Refusal> {
        let RemoteChunk { volume, chunk, pg, len } = there;
        let ask = MirrorRequest::Chunk { volume, chunk, pg, len, from: got.len() as u32, packs: self.packs(pace) };
        self.receive_chunk(&ask, chunk, len, got, pace).await
    }

    /// Fetches the whole chunk with this origin from a volume.
    pub(super) async fn chunk_by_origin(
        &self,
        volume: &str,
        origin: ChunkId,
        len: u32,
        pace: &RateLimiter,
    ) -> Result<Bytes, Refusal> {
        let ask = MirrorRequest::ChunkByOrigin { volume: volume.into(), origin, len, packs: self.packs(pace) };
        let mut got = BytesMut::new();
        self.receive_chunk(&ask, origin, len, &mut got, pace).await?;
        Ok(got.freeze())
    }

    fn packs(&self, pace: &RateLimiter) -> bool {
        pace.is_limited() || !self.is_near()
    }

    /// `chunk` is the id that seeds the checksums.
    async fn receive_chunk(
        &self,
        ask: &MirrorRequest,
        chunk: ChunkId,
        len: u32,
        got: &mut BytesMut,
        pace: &RateLimiter,
    ) -> Result<(), Refusal> {
        let from = got.len();
        got.reserve((len.min(MAX_CHUNK) as usize).saturating_sub(from));
        let mut sums = Vec::new();
        let came = self.stream(ask, len, got, pace, &mut sums).await;
        let whole = if got.len() == len as usize { got.len() } else { got.len() / BLOCK as usize * BLOCK as usize };
        got.truncate(whole);
        let blocks = (whole - from).div_ceil(BLOCK as usize);
        let first = from as u32 / BLOCK;
        if sums.len() < blocks || first_bad_block(chunk, first, &got[from..], &sums[..blocks]).is_some() {
            got.truncate(from);
            return came.and(Err(Refusal::BadSum { what: format!("chunk {chunk} from the other site") }));
        }
        came
    }

    async fn stream(
        &self,
        ask: &MirrorRequest,
        len: u32,
        got: &mut BytesMut,
        pace: &RateLimiter,
        sums: &mut Vec<u32>,
    ) -> Result<(), Refusal> {
        let mut receive = self.put(ask).await?;
        let mut head = BytesMut::new();
        let mut known = false;
        let mut unpacker = None;
        while got.len() < len as usize {
            let Some(mut piece) = self.next(&mut receive, pace, CHUNK_IDLE_TIMEOUT, CHUNK_QUEUE_TIMEOUT).await? else {
                return Err(Refusal::BadSum { what: "a chunk from the other site: truncated".into() });
            };
            if !known {
                head.extend_from_slice(&piece);
                let Some(first) = head.first_chunk::<4>() else { continue };
                let end = 4 + u32::from_be_bytes(*first) as usize;
                if end > MAX_HEAD {
                    return Err(too_large(end, MAX_HEAD));
                }
                if head.len() < end {
                    continue;
                }
                let MirrorResponse::Chunk { sums: said, packed } = decode_response(&head[4..end])? else {
                    return Err(unexpected());
                };
                *sums = said;
                unpacker = packed.then(Decompressor::default);
                head.advance(end);
                piece = head.split().freeze();
                known = true;
            }
            if let Some(unpacker) = &mut unpacker {
                unpacker.take(&piece, got, len as usize)?;
                continue;
            }
            if got.len() + piece.len() > len as usize {
                return Err(Refusal::BadSum { what: "a chunk from the other site: longer than expected".into() });
            }
            got.extend_from_slice(&piece);
        }
        Ok(())
    }
}

fn timed_out() -> Refusal {
    Refusal::Unknown { why: "timed out waiting for a response from the other site".into() }
}

fn too_large(size: usize, limit: usize) -> Refusal {
    Refusal::TooLarge { what: "a response".into(), size: size as u64, limit: limit as u64 }
}

fn decode_response(bytes: &[u8]) -> Result<MirrorResponse, Refusal> {
    let parse = |bytes: &[u8]| {
        decode_told(bytes)
            .map_err(|error| Refusal::Invalid { why: format!("invalid response from the other site: {error}") })
    };
    let response = match parse(bytes)? {
        MirrorResponse::Packed { len, pieces } => parse(&unpack(&pieces, len)?)?,
        response => response,
    };
    match response {
        MirrorResponse::Refused(refusal) => Err(refusal),
        // Nested compression is not allowed.
        MirrorResponse::Packed { .. } => Err(unexpected()),
        MirrorResponse::Page(ref page) => page.deltas.iter().try_for_each(Delta::check).and(Ok(response)),
        MirrorResponse::Later { ref page, .. } => page.deltas.iter().try_for_each(Delta::check).and(Ok(response)),
        response => Ok(response),
    }
}

/// The error for a response of the wrong type.
pub(super) fn unexpected() -> Refusal {
    Refusal::Invalid { why: "unexpected response from the other site".into() }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::Ino;
    use weft_core::mirror::delta::Page;
    use weft_core::mirror::frame::encode_told;

    use super::*;
    use crate::mirror::compress::pack;

    #[test]
    fn invalid_deltas_are_rejected_on_receipt() {
        let page = |ino| MirrorResponse::Page(Page { deltas: vec![Delta::Gone { ino }], ..Page::default() });
        let good = page(Ino(7));
        let bad = page(Ino::ROOT);
        assert_eq!(decode_response(&encode_told(&good)), Ok(good));
        assert!(matches!(decode_response(&encode_told(&bad)), Err(Refusal::Invalid { .. })));
        let MirrorResponse::Page(page) = bad else { unreachable!("it was built as a page") };
        let later = MirrorResponse::Later { at: Default::default(), page: page.into() };
        assert!(matches!(decode_response(&encode_told(&later)), Err(Refusal::Invalid { .. })));
    }

    #[test]
    fn nested_compression_is_rejected() {
        let deltas = (100..2000).map(|ino| Delta::Gone { ino: Ino(ino) }).collect();
        let page = MirrorResponse::Page(Page { deltas, ..Page::default() });
        let packed = |response: &MirrorResponse| {
            let bytes = encode_told(response);
            MirrorResponse::Packed { len: bytes.len() as u32, pieces: pack(bytes).expect("compressible") }
        };
        let once = packed(&page);
        assert_eq!(decode_response(&encode_told(&once)), Ok(page));
        let sums = MirrorResponse::Chunk { sums: vec![7; 10_000], packed: false };
        let twice = packed(&MirrorResponse::Packed { len: 7, pieces: encode_told(&sums) });
        assert!(matches!(decode_response(&encode_told(&twice)), Err(Refusal::Invalid { .. })));
    }
}
