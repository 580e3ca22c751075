//! The binary encoding of records, commands and messages between replicas.
//!
//! Every encoded value starts with a version byte. Integers are big-endian and fixed-width. Lists and byte strings have
//! a 32-bit length prefix. Enums have a tag byte, and tags are never reused. Decoding accepts arbitrary input: it
//! returns an error instead of panicking, and allocates no more memory than the input could fill.
//!
//! `wire` has the reader, the writer and the `Code` trait. Each other file implements the trait for one kind of value.

mod command;
mod governance;
mod image;
mod inode;
mod mirror;
mod record;
mod reply;
mod site;
mod snapshot;
mod storage;
mod trust;
pub(crate) mod wire;

use bytes::Bytes;

pub(crate) use snapshot::{birth, encode_gone, is_gone};
pub use wire::CodecError;
use wire::{Code, Reader, Tagged, Writer};

use crate::entry::{Caller, Command, Entry};
use crate::ids::Epoch;
use crate::level::FeatureLevel;
use crate::mirror::{MirrorOp, MirrorState};
use crate::namespace::lease::WriteBackItem;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::refusal::Refusal;
use crate::site::ClusterMap;
use crate::site::peers::PeerSite;
use crate::site::trust::TrustConfig;
use crate::time::Timestamp;

/// The version byte. Frozen: formats grow by new tags and keys under a [`FeatureLevel`].
pub const VERSION: u8 = 1;

/// Encodes a log entry.
pub fn encode_entry(entry: &Entry) -> Bytes {
    encode(entry)
}

/// Decodes a log entry.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_entry`].
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, CodecError> {
    decode(bytes)
}

/// The level to which an encoded log entry raises its group; `None` for every other entry. Only the header is decoded.
pub fn raised_level(entry: &[u8]) -> Option<FeatureLevel> {
    let mut from = Reader::new(entry);
    version(&mut from).ok()?;
    <(Timestamp, Option<Caller>)>::take(&mut from).ok()?;
    (from.u8().ok()? == Command::RaiseFeatureLevel(0).tag()).then(|| FeatureLevel::take(&mut from).ok())?
}

/// The tag with which an operation is encoded.
pub(crate) fn op_tag(op: &Op) -> u8 {
    op.tag()
}

/// Encodes the result of applying an entry.
pub fn encode_reply(reply: &Result<Outcome, Refusal>) -> Bytes {
    encode(reply)
}

/// Decodes the result of applying an entry.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_reply`].
pub fn decode_reply(bytes: &[u8]) -> Result<Result<Outcome, Refusal>, CodecError> {
    decode(bytes)
}

/// Encodes an error, for the details of a gRPC status.
pub fn encode_refusal(refusal: &Refusal) -> Bytes {
    encode(refusal)
}

/// Decodes an error.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_refusal`].
pub fn decode_refusal(bytes: &[u8]) -> Result<Refusal, CodecError> {
    decode(bytes)
}

/// Encodes a write-back batch.
pub fn encode_held(items: &Vec<WriteBackItem>) -> Bytes {
    encode(items)
}

/// Decodes a write-back batch.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_held`].
pub fn decode_held(bytes: &[u8]) -> Result<Vec<WriteBackItem>, CodecError> {
    decode(bytes)
}

/// Encodes the rejected operations of a write-back batch.
pub fn encode_refused(refused: &Vec<(u32, Refusal)>) -> Bytes {
    encode(refused)
}

/// Decodes the rejected operations of a write-back batch.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_refused`].
pub fn decode_refused(bytes: &[u8]) -> Result<Vec<(u32, Refusal)>, CodecError> {
    decode(bytes)
}

/// Encodes a mirror operation.
pub fn encode_mirror(op: &MirrorOp) -> Bytes {
    encode(op)
}

/// Decodes a mirror operation.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_mirror`].
pub fn decode_mirror(bytes: &[u8]) -> Result<MirrorOp, CodecError> {
    decode(bytes)
}

/// Encodes a volume's mirror state.
pub fn encode_book(state: &MirrorState) -> Bytes {
    encode(state)
}

/// Decodes a volume's mirror state.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_book`].
pub fn decode_book(bytes: &[u8]) -> Result<MirrorState, CodecError> {
    decode(bytes)
}

/// Encodes the description of a peer site.
pub fn encode_peer(peer: &PeerSite) -> Bytes {
    encode(peer)
}

/// Decodes the description of a peer site.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_peer`].
pub fn decode_peer(bytes: &[u8]) -> Result<PeerSite, CodecError> {
    decode(bytes)
}

/// Encodes a cluster map.
pub fn encode_sitemap(map: &ClusterMap) -> Bytes {
    encode(map)
}

/// Decodes a cluster map.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_sitemap`].
pub fn decode_sitemap(bytes: &[u8]) -> Result<ClusterMap, CodecError> {
    decode(bytes)
}

/// Encodes the trust state that is distributed to every node.
pub fn encode_trust(news: &TrustConfig) -> Bytes {
    encode(news)
}

/// Decodes the trust state that is distributed to every node.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_trust`].
pub fn decode_trust(bytes: &[u8]) -> Result<TrustConfig, CodecError> {
    decode(bytes)
}

/// Encodes a value: version byte, then body.
pub(crate) fn encode<T: Code>(value: &T) -> Bytes {
    let mut out = Writer::new();
    out.u8(VERSION);
    value.put(&mut out);
    out.finish()
}

/// Decodes the output of [`encode`]. Trailing bytes are an error.
pub(crate) fn decode<T: Code>(bytes: &[u8]) -> Result<T, CodecError> {
    let mut from = Reader::new(bytes);
    version(&mut from)?;
    let value = T::take(&mut from)?;
    from.end()?;
    Ok(value)
}

/// Encodes a volume record: version byte, birth epoch, body.
pub(crate) fn encode_born<T: Code>(born: Epoch, value: &T) -> Bytes {
    let mut out = Writer::new();
    out.u8(VERSION);
    born.put(&mut out);
    value.put(&mut out);
    out.finish()
}

/// Decodes the output of [`encode_born`].
pub(crate) fn decode_born<T: Code>(bytes: &[u8]) -> Result<(Epoch, T), CodecError> {
    let mut from = Reader::new(bytes);
    version(&mut from)?;
    let born = Epoch::take(&mut from)?;
    let value = T::take(&mut from)?;
    from.end()?;
    Ok((born, value))
}

fn version(from: &mut Reader<'_>) -> Result<(), CodecError> {
    match from.u8()? {
        VERSION => Ok(()),
        found => Err(CodecError::Version { found, known: VERSION }),
    }
}

#[cfg(test)]
mod fixtures;
#[cfg(test)]
pub(crate) mod tests;
