//! Entry points that let fuzz tests reach private decoders. Not part of the public API.
//!
//! They are always compiled, because a feature flag would make the tested build differ from the released one. The
//! linker drops them from binaries that do not call them.

use bytes::Bytes;

use crate::codec;
use crate::codec::wire::Code;
use crate::entry::Entry;
use crate::ids::Epoch;
use crate::image::{Description, ImageAsk, ImageReply};
use crate::keys;
use crate::mirror::MirrorState;
use crate::mirror::frame::{MirrorRequest, MirrorResponse};
use crate::namespace::inode::{Dirent, Extent, Inode};
use crate::namespace::outcome::Outcome;
use crate::namespace::snapshot::Snapshot;
use crate::record::{ChunkRef, Head, Session, StoredReply};
use crate::refusal::Refusal;
use crate::site::peers::PeerSite;
use crate::site::records::SiteHead;
use crate::site::{ClusterMap, Group, Node, Pg, Volume};

/// Tries to decode `bytes` as each type, and returns the name and re-encoding of every type that succeeds.
pub fn again(bytes: &[u8]) -> Vec<(&'static str, Bytes)> {
    let found = [
        one::<Entry>("entry", bytes),
        one::<Result<Outcome, Refusal>>("reply", bytes),
        one::<Refusal>("refusal", bytes),
        one::<ClusterMap>("cluster map", bytes),
        one::<Head>("head", bytes),
        one::<Session>("session", bytes),
        one::<StoredReply>("stored reply", bytes),
        one::<ChunkRef>("chunk reference", bytes),
        one::<SiteHead>("cluster head", bytes),
        one::<Node>("node", bytes),
        one::<Group>("group", bytes),
        one::<Volume>("volume", bytes),
        one::<Pg>("placement group", bytes),
        one::<Snapshot>("snapshot", bytes),
        one::<MirrorState>("mirror", bytes),
        one::<MirrorRequest>("mirror request", bytes),
        one::<MirrorResponse>("mirror response", bytes),
        one::<ImageAsk>("image request", bytes),
        one::<ImageReply>("image response", bytes),
        one::<Description>("image description", bytes),
        one::<PeerSite>("peer site", bytes),
        one::<Inode>("inode, bare", bytes),
        one::<Dirent>("name, bare", bytes),
        one::<Extent>("extent, bare", bytes),
        born::<Inode>("inode", bytes),
        born::<Dirent>("name", bytes),
        born::<Extent>("extent", bytes),
        born::<Bytes>("attribute", bytes),
    ];
    found.into_iter().flatten().collect()
}

fn one<T: Code>(what: &'static str, bytes: &[u8]) -> Option<(&'static str, Bytes)> {
    let value: T = codec::decode(bytes).ok()?;
    Some((what, codec::encode(&value)))
}

fn born<T: Code>(what: &'static str, bytes: &[u8]) -> Option<(&'static str, Bytes)> {
    let (epoch, value): (Epoch, T) = codec::decode_born(bytes).ok()?;
    Some((what, codec::encode_born(epoch, &value)))
}

/// Runs every key parser on `key`.
pub fn take_key_apart(key: &[u8]) {
    // The results are irrelevant; the parsers only must not panic.
    let _ = keys::two_ids(key);
    let _ = keys::head_volume(key);
    let _ = keys::space_chunk(key);
    let _ = keys::past_parts(key);
    let _ = keys::changed_parts(key);
    if let Ok((_, rest)) = keys::ino_and_rest(key) {
        let _ = keys::extent_rest(rest);
        let _ = keys::name_rest(rest);
    }
}
