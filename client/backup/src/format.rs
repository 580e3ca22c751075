//! The messages that a repository stores, as protobuf. A field may be added; a change of meaning needs a new format.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use weft_core::ids::{ChunkId, ClientId};

use crate::error::{Error, Result};

/// The repository format that this build reads and writes.
pub(crate) const FORMAT: u32 = 1;

pub(crate) const CONFIG: &str = "config";
pub(crate) const CONDITION: &str = "condition";
pub(crate) const BACKUPS: &str = "backups";
pub(crate) const PAGES: &str = "pages";
pub(crate) const PACKS: &str = "packs";
pub(crate) const INDEX: &str = "index";
pub(crate) const MERGED: &str = "merged";
pub(crate) const INVENTORY: &str = "inventory";
pub(crate) const EVIDENCE: &str = "evidence";
pub(crate) const LOCKS: &str = "locks";
pub(crate) const ROSTER: &str = "roster";

/// The only object in clear, as JSON.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) format: u32,
    /// Of PBKDF2, which turns the key file into the key that seals `key`. Hexadecimal.
    pub(crate) salt: String,
    pub(crate) rounds: u32,
    /// The repository's own key. Hexadecimal.
    pub(crate) key: String,
    /// Tells a damaged configuration from a wrong key.
    pub(crate) checksum: String,
}

impl Config {
    pub(crate) fn parse(text: &[u8]) -> Result<Config> {
        let damaged = || Error::Damaged(CONFIG.into());
        let value: serde_json::Value = serde_json::from_slice(text).map_err(|_| damaged())?;
        let format = value["format"].as_u64().unwrap_or(0);

        // One flipped bit makes a 3 of the format, and then the checksum fits the real one.
        let config = serde_json::from_value::<Config>(value).ok();
        match config.filter(|config| config.checksum == Config { format: FORMAT, ..config.clone() }.sum()) {
            Some(config) if config.format == FORMAT => Ok(config),
            None if format > u64::from(FORMAT) => {
                Err(Error::Invalid(format!("the repository has format {format}, which needs a newer weft")))
            }
            _ => Err(damaged()),
        }
    }

    pub(crate) fn sum(&self) -> String {
        let text = format!("{} {} {} {}", self.format, self.salt, self.rounds, self.key);
        format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
    }
}

/// One backup.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Manifest {
    /// When it began, in Unix nanoseconds.
    #[prost(uint64, tag = "1")]
    pub(crate) time_ns: u64,
    /// An encoded [`weft_core::image::Description`].
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) cluster: Bytes,
    #[prost(message, repeated, tag = "3")]
    pub(crate) parts: Vec<PartPages>,
    /// The size of its records and chunks.
    #[prost(uint64, tag = "4")]
    pub(crate) bytes: u64,
    /// The size of the objects that it added.
    #[prost(uint64, tag = "5")]
    pub(crate) added_bytes: u64,
    /// One above that of every backup in `earlier`; 0 if Weft 0.2.1 made it.
    #[prost(uint64, tag = "6")]
    pub(crate) sequence: u64,
    /// The ids of the backups that the repository had when this one began.
    #[prost(string, repeated, tag = "7")]
    pub(crate) earlier: Vec<String>,
    /// Whether the cluster's clock had jumped ahead, or could not be checked.
    #[prost(bool, tag = "8")]
    pub(crate) is_time_doubted: bool,
    /// The cluster's [`weft_core::image::handover::Lineage`].
    #[prost(uint64, tag = "9")]
    pub(crate) term: u64,
    #[prost(uint32, repeated, tag = "10")]
    pub(crate) predecessors: Vec<u32>,
    /// The number of the roster's last entry when it began.
    #[prost(uint64, tag = "11")]
    pub(crate) roster: u64,
    /// Identifies the cluster's latest [`weft_core::site::numbers::NumberSkip`], which follows a loss of changes.
    #[prost(uint64, tag = "12")]
    pub(crate) skip: u64,
    /// Whether it has left [`Evidence`].
    #[prost(bool, tag = "13")]
    pub(crate) has_evidence: bool,
    /// How many chunks the cluster could not read. A volume without records counts as one.
    #[prost(uint64, tag = "14")]
    pub(crate) unread_chunks: u64,
    /// The fork point: the `time_ns` of the last backup that the cluster had inherited when its term began, or a later
    /// time. Absent if it is unknown.
    #[prost(uint64, optional, tag = "15")]
    pub(crate) fork_ns: Option<u64>,
    /// The sites that the cluster or a predecessor has fenced, each with the term that began then.
    #[prost(btree_map = "uint32, uint64", tag = "16")]
    pub(crate) fences: BTreeMap<u32, u64>,
}

impl Manifest {
    /// Whether its cluster descends from `site`, but from a state before that site's backup `other`.
    pub(crate) fn forked_before(&self, site: u32, other: &Manifest) -> bool {
        self.predecessors.contains(&site) && self.fork_ns.is_some_and(|fork_ns| fork_ns < other.time_ns)
    }

    /// Whether its cluster has certainly replaced the `site` that made `other`. Only a fence shows that: a restore or
    /// a failover without one may be a test.
    pub(crate) fn has_replaced(&self, site: u32, other: &Manifest) -> bool {
        let began_with_fence = self.fences.values().any(|term| *term == self.term);
        began_with_fence && self.fences.get(&site).is_some_and(|term| *term > other.term)
    }
}

/// What is known of the repository's objects.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Condition {
    /// Where the present pass goes on, of 2^32.
    #[prost(uint64, tag = "1")]
    pub(crate) cursor: u64,
    /// When it began, and when the last complete one did, in Unix nanoseconds.
    #[prost(uint64, tag = "2")]
    pub(crate) began_ns: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) verified_ns: u64,
    /// The objects that are damaged, missing or archived.
    #[prost(btree_map = "string, message", tag = "4")]
    pub(crate) damaged: BTreeMap<String, Offsets>,
}

/// Those of a pack's damaged chunks; none for the whole object.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Offsets {
    #[prost(uint32, repeated, tag = "1")]
    pub(crate) offsets: Vec<u32>,
}

/// The erasures, revocations and inheritance that the backup of the same name knows.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Evidence {
    /// Without its pages.
    #[prost(message, optional, tag = "1")]
    pub(crate) manifest: Option<Manifest>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) records: Vec<Change>,
}

/// The state of a repository after a backup, or a step of a prune.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RosterEntry {
    #[prost(string, repeated, tag = "1")]
    pub(crate) ids: Vec<String>,
    /// The number of the last entry that a prune made, which may be this one.
    #[prost(uint64, tag = "2")]
    pub(crate) last_prune: u64,
    /// The objects in [`PACKS`] and [`PAGES`] that a prune may still delete, with their directories.
    #[prost(string, repeated, tag = "3")]
    pub(crate) condemned: Vec<String>,
}

/// The records of one space, or with space 0 of the cluster state.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PartPages {
    #[prost(uint64, tag = "1")]
    pub(crate) space: u64,
    /// In key order. There are no records between them.
    #[prost(message, repeated, tag = "2")]
    pub(crate) pages: Vec<Page>,
    /// The chunks that the cluster could not read, with a size of 0.
    #[prost(message, repeated, tag = "3")]
    pub(crate) unread: Vec<PackedChunk>,
}

/// The records in `start..end` that result from applying layers in order.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Page {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) start: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) end: Bytes,
    /// Their [`weft_core::image::Digest`].
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) digest: Bytes,
    #[prost(message, repeated, tag = "4")]
    pub(crate) layers: Vec<LayerRef>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct LayerRef {
    /// Of the object, in [`PAGES`].
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(uint64, tag = "2")]
    pub(crate) stored_bytes: u64,
    /// The size of its keys and values.
    #[prost(uint64, tag = "3")]
    pub(crate) bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Layer {
    #[prost(message, repeated, tag = "1")]
    pub(crate) changes: Vec<Change>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// Absent if the record is removed.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
}

/// The chunks of the pack of the same name, in their order there.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PackIndex {
    #[prost(message, repeated, tag = "1")]
    pub(crate) chunks: Vec<PackedChunk>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct PackedChunk {
    #[prost(fixed64, tag = "1")]
    pub(crate) client: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) counter: u64,
    /// Its size once sealed.
    #[prost(uint32, tag = "3")]
    pub(crate) stored_bytes: u32,
}

impl PackedChunk {
    pub(crate) fn new(chunk: ChunkId, stored_bytes: u32) -> PackedChunk {
        PackedChunk { client: chunk.client.0, counter: chunk.counter, stored_bytes }
    }

    pub(crate) fn chunk(&self) -> ChunkId {
        ChunkId { client: ClientId(self.client), counter: self.counter }
    }
}

/// Copies of the indexes of some packs, by their names.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MergedIndex {
    #[prost(btree_map = "string, message", tag = "1")]
    pub(crate) packs: BTreeMap<String, PackIndex>,
}

/// Packs and indexes that hold all chunks of the backup of the same name.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Inventory {
    /// For each batch, a sum over the names and sizes of its objects.
    #[prost(btree_map = "string, fixed64", tag = "1")]
    pub(crate) sums: BTreeMap<String, u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifest_of_the_fixtures_keeps_its_meaning() {
        let digits = include_str!("../fixtures/manifest.hex").trim_end();
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        let stored: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        let manifest = Manifest {
            time_ns: 1,
            cluster: Bytes::from_static(b"cluster"),
            bytes: 4,
            added_bytes: 5,
            sequence: 6,
            earlier: vec!["earlier".into()],
            is_time_doubted: true,
            term: 9,
            predecessors: vec![10],
            roster: 11,
            skip: 12,
            has_evidence: true,
            unread_chunks: 14,
            // Zero differs from an unknown fork point.
            fork_ns: Some(0),
            fences: BTreeMap::from([(16, 17)]),
            ..Manifest::default()
        };

        assert_eq!(manifest.encode_to_vec(), stored);
        assert_eq!(Manifest::decode(stored.as_slice()).unwrap(), manifest);
    }
}
