//! The fsck report.

use weft_core::ids::{ChunkId, GroupId, Ino, NodeId, PgId, SpaceId};

/// Maximum number of findings of one kind that a report lists individually.
pub(super) const MAX_FINDINGS: usize = 10_000;
/// The same for damaged replicas, whose files must all be named.
pub(super) const MAX_DAMAGE: usize = 1_000_000;

/// The findings of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FsckReport {
    /// Whether this was a deep check.
    pub deep: bool,
    /// The audit of each group.
    pub audits: Vec<GroupAudit>,
    /// The replica comparison of each group; deep checks only.
    pub digests: Vec<DigestReport>,
    /// The number of referenced chunks.
    pub chunks: u64,
    /// Their total size in bytes.
    pub bytes: u64,
    /// The number of chunk replicas checked.
    pub copies: u64,
    /// Bytes of chunk replicas read and verified.
    pub reread: u64,
    /// Missing or corrupt chunk replicas.
    pub damage: Vec<DamagedChunk>,
    /// Suspect replicas beyond the listing limit, which were not rechecked.
    pub more_damage: u64,
    /// Replicas of unreferenced chunks.
    pub surplus: Surplus,
    /// Under-replicated placement groups that hold chunks.
    pub degraded: Vec<Degraded>,
    /// The parts that could not be checked, each with the reason.
    pub unseen: Vec<String>,
}

/// The overall result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All data is present and fully replicated.
    Clean,
    /// No damage was found, but some parts could not be checked or are degraded.
    Incomplete,
    /// Damage was found.
    Damaged,
}

/// The audit of a group's records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupAudit {
    /// The audited group.
    pub group: GroupId,
    /// The number of records read.
    pub records: u64,
    /// Descriptions of the inconsistencies found.
    pub wrong: Vec<String>,
}

/// The comparison of a group's replicas at one log position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DigestReport {
    /// The compared group.
    pub group: GroupId,
    /// The digests of the replicas that replied.
    pub replicas: Vec<ReplicaDigest>,
}

impl DigestReport {
    /// Whether all replicas that replied have the same digest.
    pub fn agree(&self) -> bool {
        let digest = |replica: &ReplicaDigest| (replica.records, replica.bytes, replica.sum);
        self.replicas.windows(2).all(|pair| digest(&pair[0]) == digest(&pair[1]))
    }
}

/// A digest of one replica's records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaDigest {
    /// The replica's node.
    pub node: NodeId,
    /// The number of records.
    pub records: u64,
    /// Their total size in bytes.
    pub bytes: u64,
    /// CRC-32 checksum of all records.
    pub sum: u32,
}

/// The kind of damage to a chunk replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DamageKind {
    /// The server does not have the chunk.
    Missing,
    /// Corrupt: the data does not match its checksums.
    Rotten,
    /// The length differs from the one in the metadata.
    OtherLength,
    /// Reading it fails with a disk error.
    Unreadable,
}

/// A missing or corrupt chunk replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedChunk {
    /// The chunk's space.
    pub space: SpaceId,
    /// The chunk's id.
    pub chunk: ChunkId,
    /// Its placement group.
    pub pg: PgId,
    /// Its length in bytes.
    pub len: u32,
    /// The node with the damaged replica; 0 for an object of a tier, which `why` names.
    pub node: NodeId,
    /// The kind of damage.
    pub what: DamageKind,
    /// The server's description of the damage.
    pub why: String,
    /// The nodes that have an intact replica.
    pub whole_on: Vec<NodeId>,
    /// The files that reference the chunk.
    pub files: Vec<DamagedFile>,
}

impl DamagedChunk {
    /// Whether no intact copy is known.
    pub fn is_lost(&self) -> bool {
        self.whole_on.is_empty()
    }
}

/// A file that references a damaged chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedFile {
    /// The name of its volume.
    pub volume: String,
    /// Its inode.
    pub ino: Ino,
    /// Its paths in the volume, and then those in `/.snapshot/NAME`. Empty if the file is unlinked, and either still open
    /// or about to be deleted.
    pub paths: Vec<Vec<u8>>,
}

/// Counts of replicas of unreferenced chunks. They are not damage: garbage collection removes them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Surplus {
    /// The chunk is no longer referenced.
    pub freed: u64,
    /// The uploader may still commit a reference to the chunk.
    pub open: u64,
    /// Orphans: the chunk was never referenced and the uploader's session has ended.
    pub abandoned: u64,
    /// The chunk's space or session is unknown.
    pub unknown: u64,
}

/// An under-replicated placement group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Degraded {
    /// The placement group.
    pub pg: PgId,
    /// Its replication factor.
    pub factor: u8,
    /// Nodes that have all of its chunks.
    pub serving: Vec<NodeId>,
    /// Its other members, such as those that are down or backfilling.
    pub lacking: Vec<NodeId>,
}

impl FsckReport {
    /// The overall result.
    pub fn verdict(&self) -> Verdict {
        let wrong = self.audits.iter().any(|audit| !audit.wrong.is_empty());
        if wrong || !self.damage.is_empty() || self.digests.iter().any(|digest| !digest.agree()) {
            Verdict::Damaged
        } else if !self.unseen.is_empty() || !self.degraded.is_empty() || self.more_damage > 0 {
            Verdict::Incomplete
        } else {
            Verdict::Clean
        }
    }

    /// Records the comparison of a group's replicas, in place of an earlier attempt.
    pub(super) fn record_digests(&mut self, digests: DigestReport) {
        self.digests.retain(|known| known.group != digests.group);
        self.digests.push(digests);
    }

    /// Records that a part could not be checked.
    pub(super) fn unseen(&mut self, what: String) {
        if self.unseen.len() < MAX_FINDINGS && !self.unseen.contains(&what) {
            self.unseen.push(what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_comparison_replaces_the_earlier_one() {
        let compared = |group, nodes: &[NodeId]| DigestReport {
            group: GroupId(group),
            replicas: nodes.iter().map(|node| ReplicaDigest { node: *node, ..ReplicaDigest::default() }).collect(),
        };
        let all = [NodeId(1), NodeId(2), NodeId(3)];

        let mut report = FsckReport::default();
        report.record_digests(compared(1, &all));
        report.record_digests(compared(2, &all[..2]));
        report.record_digests(compared(2, &all));

        assert_eq!(report.digests, [compared(1, &all), compared(2, &all)]);
    }

    #[test]
    fn damage_outranks_incomplete_and_surplus_is_clean() {
        let mut report =
            FsckReport { surplus: Surplus { abandoned: 3, ..Surplus::default() }, ..FsckReport::default() };
        assert_eq!(report.verdict(), Verdict::Clean);
        let lone = Degraded { pg: PgId(1), factor: 2, serving: vec![NodeId(1)], lacking: vec![NodeId(2)] };
        let degraded = FsckReport { degraded: vec![lone], ..report.clone() };
        assert_eq!(degraded.verdict(), Verdict::Incomplete, "a required replica is missing");
        report.unseen("node 3".into());
        report.unseen("node 3".into());
        assert_eq!((report.verdict(), report.unseen.len()), (Verdict::Incomplete, 1));
        let digest = |node, sum| ReplicaDigest { node: NodeId(node), records: 1, bytes: 1, sum };
        let digests = |sums: [u32; 2]| {
            vec![DigestReport { group: GroupId(1), replicas: vec![digest(1, sums[0]), digest(2, sums[1])] }]
        };
        assert_eq!(FsckReport { digests: digests([7, 7]), ..FsckReport::default() }.verdict(), Verdict::Clean);
        assert_eq!(FsckReport { digests: digests([7, 8]), ..report.clone() }.verdict(), Verdict::Damaged);
        let audit = GroupAudit { group: GroupId(1), records: 1, wrong: vec!["a count".into()] };
        assert_eq!(FsckReport { audits: vec![audit], ..report }.verdict(), Verdict::Damaged);
    }
}
