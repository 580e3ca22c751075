//! The errors that a request can return, each with the values needed to act on it.

mod reason;
mod wording;

pub use self::reason::Reason;
use self::wording::displayed;
use crate::ids::{ClientId, GroupId, Ino, NodeId, PgEpoch, PgId, Seq, SlotId, SpaceId, VolumeId};
use crate::level::FeatureLevel;

/// The error of a request. `weft-proto` maps it to a gRPC status, and [`Refusal::errno`] to an errno.
///
/// Where a variant has several causes, [`Refusal::reason`] tells them apart. Never branch on an error's text.
///
/// The texts in the errors of client operations are stored in session replies, so they must never change. `Display`
/// translates some of them; see `refusal/wording.rs`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    // -- namespace --
    /// ENOENT.
    #[error("no such entry")]
    NoEntry,
    /// ESTALE: the inode does not exist, or no longer does.
    #[error("inode {ino} of volume {volume} does not exist")]
    NoInode {
        /// The volume.
        volume: VolumeId,
        /// The inode.
        ino: Ino,
    },
    /// EEXIST.
    #[error("the name already exists (inode {ino})")]
    Exists {
        /// The inode that has the name.
        ino: Ino,
    },
    /// ENOTDIR.
    #[error("inode {ino} is not a directory")]
    NotDirectory {
        /// The inode.
        ino: Ino,
    },
    /// EISDIR.
    #[error("inode {ino} is a directory")]
    IsDirectory {
        /// The inode.
        ino: Ino,
    },
    /// ENOTEMPTY.
    #[error("directory {ino} is not empty")]
    NotEmpty {
        /// The directory.
        ino: Ino,
    },
    /// EINVAL: a rename of a directory into itself.
    #[error("directory {ino} would become its own descendant")]
    Loop {
        /// The directory.
        ino: Ino,
    },
    /// ELOOP: a tree deeper than [`crate::limits::MAX_DEPTH`].
    #[error("the directory tree is too deep")]
    TooDeep,
    /// EMLINK.
    #[error("inode {ino} has too many links")]
    TooManyLinks {
        /// The inode.
        ino: Ino,
    },
    /// ENAMETOOLONG.
    #[error("name too long: {len} bytes, at most 255")]
    NameTooLong {
        /// The name's length in bytes.
        len: u64,
    },
    /// EINVAL.
    #[error("invalid name: it must not be empty, `.` or `..`, or contain `/` or NUL")]
    BadName,
    /// EACCES: the mode bits or the ACL deny access.
    #[error("permission denied")]
    Denied,
    /// EPERM: the operation requires the owner or the superuser.
    #[error("operation not permitted")]
    NotPermitted,
    /// EPERM: the inode is sealed, or the operation would change or move a ledger without its history.
    #[error("operation not permitted: published releases and their history are immutable")]
    Sealed,
    /// EBUSY: the condition of a `Switch` or `Seal` does not hold. Nothing was changed.
    #[error("it was changed concurrently")]
    Changed,
    /// EFBIG.
    #[error("a file of {size} bytes is too large")]
    FileTooBig {
        /// The requested size.
        size: u64,
    },
    /// EINVAL.
    #[error("invalid argument: {}", displayed(.why))]
    Invalid {
        /// The reason.
        why: String,
    },
    /// EOPNOTSUPP.
    #[error("not supported: {}", displayed(.what))]
    Unsupported {
        /// The unsupported feature.
        what: String,
    },
    /// ENODATA: no such extended attribute.
    #[error("no such attribute")]
    NoXattr,
    /// EEXIST: the extended attribute already exists.
    #[error("the attribute already exists")]
    XattrExists,
    /// ERANGE.
    #[error("attribute name too long: {len} bytes, at most 255")]
    XattrNameTooLong {
        /// The name's length in bytes.
        len: u64,
    },
    /// E2BIG.
    #[error("attribute value too large: {len} bytes, at most 64 KiB")]
    XattrTooBig {
        /// The value's length in bytes.
        len: u64,
    },
    /// ENOSPC: more attribute names than listxattr could return.
    #[error("too many attributes on inode {ino}")]
    TooManyXattrs {
        /// The inode.
        ino: Ino,
    },
    /// EDQUOT.
    #[error("volume quota exceeded")]
    QuotaExceeded,
    /// ENOSPC.
    #[error("no space left: {}", displayed(.why))]
    NoSpace {
        /// The exhausted resource.
        why: String,
    },
    /// EXDEV.
    #[error("source and destination are in different volumes")]
    CrossVolume,
    /// EBUSY: the object is in use, such as a junction or a protected snapshot.
    #[error("busy: {}", displayed(.why))]
    InUse {
        /// The reason.
        why: String,
    },
    /// ENOENT: the snapshot does not exist, or no longer does.
    #[error("no such snapshot: {name}")]
    NoSnapshot {
        /// Its name or number.
        name: String,
    },
    /// EEXIST: the volume has a snapshot of that name.
    #[error("a snapshot named {name} already exists")]
    SnapshotExists {
        /// The name.
        name: String,
    },
    /// EBUSY: a clone depends on the snapshot, or on a snapshot of the volume.
    #[error("a clone (volume {clone}) depends on it: flatten or delete the clone first")]
    Cloned {
        /// The clone.
        clone: VolumeId,
    },
    /// EROFS: snapshots are read-only.
    #[error("snapshots are read-only")]
    ReadOnly,
    /// EROFS: the volume is the destination of a mirror, or its cluster is a standby.
    #[error(
        "this volume is a read-only mirror: write to its source, or run `weft mirror promote` to make it writable (on a \
         standby, `weft site failover`)"
    )]
    Mirrored,
    /// A partial mirror transfer is being rolled back. The leader runs the next step and retries.
    #[error("volume {volume} is being rolled back to its last published snapshot")]
    Undoing {
        /// The volume.
        volume: VolumeId,
    },
    /// A lease on the directory conflicts: another client's, or the caller's own write lease if the mutation bypasses
    /// its write-back batch. The leader recalls the lease and retries.
    #[error("directory {dir} of volume {volume} is leased")]
    Leased {
        /// The volume.
        volume: VolumeId,
        /// The directory.
        dir: Ino,
    },
    /// EAGAIN: another session holds a conflicting lock. If `yields` is set, the leader recalls the lock and retries.
    #[error("inode {ino} is locked by client {client}")]
    Locked {
        /// The file.
        ino: Ino,
        /// The holder's client.
        client: ClientId,
        /// The holder's space.
        space: SpaceId,
        /// Whether the lock can be recalled.
        yields: bool,
    },
    /// EDEADLK: the lock's holder is waiting for the caller.
    #[error("deadlock detected")]
    Deadlock,
    /// ENOLCK.
    #[error("too many locks on inode {ino}")]
    TooManyLocks {
        /// The file.
        ino: Ino,
    },
    /// EIO: a write-back operation arrived after its write lease was revoked.
    #[error("the write lease on directory {dir} is no longer held")]
    NoLease {
        /// The directory.
        dir: Ino,
    },
    /// An earlier truncation of the file is unfinished, or a snapshot needs more than one command. The leader runs the
    /// next step and retries.
    #[error("truncation of inode {ino} is still in progress")]
    CutPending {
        /// The file.
        ino: Ino,
    },

    // -- sessions and exactly-once --
    /// EIO: the session has ended. Its unanswered requests are lost, and are never retried in a new session.
    #[error("the session of client {client} in space {space} has ended")]
    SessionEnded {
        /// The session's client.
        client: ClientId,
        /// The session's space.
        space: SpaceId,
    },
    /// The group does not know the session; open it first.
    #[error("the session of client {client} in space {space} is not open")]
    NoSession {
        /// The session's client.
        client: ClientId,
        /// The session's space.
        space: SpaceId,
    },
    /// The client has already acknowledged the reply to this sequence number.
    #[error("request {seq} was already acknowledged")]
    SeqTooLow {
        /// The sequence number.
        seq: Seq,
    },
    /// More than [`crate::limits::MAX_WINDOW`] requests are unacknowledged; wait for replies first.
    #[error("too many requests in flight: {seq} is beyond the window")]
    WindowFull {
        /// The sequence number.
        seq: Seq,
    },
    /// EIO: the client may not reference this chunk.
    #[error("invalid chunk reference: {}", displayed(.why))]
    ChunkNotYours {
        /// The chunk and the reason.
        why: String,
    },

    // -- volumes, routing and availability --
    /// ENOENT: no such volume.
    #[error("no such volume: {what}")]
    NoVolume {
        /// Its name or number.
        what: String,
    },
    /// EEXIST: the volume's name is taken.
    #[error("a volume named {name} already exists")]
    VolumeExists {
        /// The name.
        name: String,
    },
    /// ENOENT.
    #[error("no such slot: {slot}")]
    NoSlot {
        /// The slot.
        slot: SlotId,
    },
    /// This replica is not the group's leader; retry at the leader.
    #[error("this node is not the leader of group {group}")]
    NotLeader {
        /// The group.
        group: GroupId,
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The node has no replica of the group, or lacks the required role.
    #[error("this node does not serve {what}")]
    NotServed {
        /// The group or service.
        what: String,
    },
    /// Try again later.
    #[error("busy: try again in {retry_after_ms} ms")]
    Busy {
        /// The suggested delay.
        retry_after_ms: u32,
    },
    /// The request timed out, and may or may not have taken effect.
    #[error("unknown outcome: {why}")]
    Unknown {
        /// The cause.
        why: String,
    },
    /// The caller and the server use different protocol versions.
    #[error("unsupported protocol version {theirs}: the server uses version {ours}")]
    WrongVersion {
        /// The caller's version.
        theirs: u32,
        /// The server's version.
        ours: u32,
    },
    /// EOPNOTSUPP: the cluster's feature level is too low for this request. Nothing was changed.
    #[error("this needs feature level {needed}, and the cluster is at level {current}: run `weft cluster upgrade`")]
    UpgradeRequired {
        /// The level that the request needs.
        needed: FeatureLevel,
        /// The level of the cluster.
        current: FeatureLevel,
    },
    /// The message exceeds a limit.
    #[error("{} is too large: {size}, at most {limit}", displayed(.what))]
    TooLarge {
        /// The item that is too large.
        what: String,
        /// Its size.
        size: u64,
        /// The limit.
        limit: u64,
    },
    /// The request was meant for another incarnation of the node, or for another cluster.
    #[error("wrong recipient: {}", displayed(.why))]
    WrongRecipient {
        /// The mismatch.
        why: String,
    },

    /// EACCES: the caller is not authenticated or not authorised. The request may succeed with another credential.
    #[error("not trusted: {why}")]
    NotTrusted {
        /// The reason.
        why: String,
    },

    // -- chunks --
    /// The caller's placement group epoch is stale; refresh the cluster map and retry.
    #[error("stale cluster map: placement group {pg} is at epoch {epoch}")]
    StalePlacement {
        /// The placement group.
        pg: PgId,
        /// The server's epoch.
        epoch: PgEpoch,
    },
    /// The server is fenced: it is not a serving member of the placement group, or its lease has expired.
    #[error("the chunk server cannot accept writes: {why}")]
    MayNotAcknowledge {
        /// The reason.
        why: String,
    },
    /// The chunk is not on this server.
    #[error("chunk not found on this server")]
    NoChunk,
    /// Data on disk or in transit does not match its checksums.
    #[error("checksum mismatch: {what}")]
    BadSum {
        /// The corrupt data.
        what: String,
    },
    /// EIO: the disk failed, or the data [is offline](Refusal::is_offline).
    #[error("{}", disk_failure(.why))]
    DiskFailed {
        /// The cause.
        why: String,
    },
}

fn disk_failure(why: &str) -> String {
    let stands_alone = |reason: Reason| why.strip_prefix(reason.opening());
    [Reason::Offline, Reason::RecordsLost]
        .into_iter()
        .find_map(stands_alone)
        .map_or_else(|| format!("disk failure: {why}"), String::from)
}

/// Errno values of Linux, so that the crate needs no libc.
pub mod errno {
    #![allow(missing_docs)]
    pub const EPERM: i32 = 1;
    pub const ENOENT: i32 = 2;
    pub const EIO: i32 = 5;
    pub const E2BIG: i32 = 7;
    pub const EAGAIN: i32 = 11;
    pub const EACCES: i32 = 13;
    pub const EBUSY: i32 = 16;
    pub const EEXIST: i32 = 17;
    pub const EXDEV: i32 = 18;
    pub const ENOTDIR: i32 = 20;
    pub const EISDIR: i32 = 21;
    pub const EINVAL: i32 = 22;
    pub const EFBIG: i32 = 27;
    pub const ENOSPC: i32 = 28;
    pub const EROFS: i32 = 30;
    pub const EMLINK: i32 = 31;
    pub const ERANGE: i32 = 34;
    pub const EDEADLK: i32 = 35;
    pub const ENAMETOOLONG: i32 = 36;
    pub const ENOLCK: i32 = 37;
    pub const ENOTEMPTY: i32 = 39;
    pub const ELOOP: i32 = 40;
    pub const ENODATA: i32 = 61;
    pub const EPROTO: i32 = 71;
    pub const EOPNOTSUPP: i32 = 95;
    pub const ESTALE: i32 = 116;
    pub const EDQUOT: i32 = 122;
}

impl Refusal {
    /// [`Refusal::TooLarge`] if `size` exceeds `limit`.
    pub fn check_size(what: &str, size: u64, limit: u64) -> Result<(), Refusal> {
        if size <= limit { Ok(()) } else { Err(Refusal::TooLarge { what: what.into(), size, limit }) }
    }

    /// An error with [`Reason::Offline`]. `why` names the place and the cause.
    pub fn offline(why: String) -> Refusal {
        Refusal::new(Reason::Offline, why)
    }

    /// Whether it has [`Reason::Offline`]. The node that returned it is healthy, and another would do no better.
    pub fn is_offline(&self) -> bool {
        self.reason() == Reason::Offline
    }

    /// The errno that a mount returns to the kernel. The match has no wildcard, so a new variant must choose one.
    pub fn errno(&self) -> i32 {
        use errno::*;
        match self {
            Refusal::NoEntry | Refusal::NoVolume { .. } | Refusal::NoSlot { .. } | Refusal::NoSnapshot { .. } => ENOENT,
            Refusal::NoInode { .. } => ESTALE,
            Refusal::Exists { .. }
            | Refusal::XattrExists
            | Refusal::VolumeExists { .. }
            | Refusal::SnapshotExists { .. } => EEXIST,
            Refusal::ReadOnly | Refusal::Mirrored => EROFS,
            Refusal::NotDirectory { .. } => ENOTDIR,
            Refusal::IsDirectory { .. } => EISDIR,
            Refusal::NotEmpty { .. } => ENOTEMPTY,
            Refusal::Loop { .. } | Refusal::BadName | Refusal::Invalid { .. } => EINVAL,
            Refusal::TooDeep => ELOOP,
            Refusal::TooManyLinks { .. } => EMLINK,
            Refusal::NameTooLong { .. } => ENAMETOOLONG,
            Refusal::Denied | Refusal::NotTrusted { .. } => EACCES,
            Refusal::NotPermitted | Refusal::Sealed => EPERM,
            Refusal::FileTooBig { .. } => EFBIG,
            Refusal::Unsupported { .. } | Refusal::UpgradeRequired { .. } => EOPNOTSUPP,
            Refusal::NoXattr => ENODATA,
            Refusal::XattrNameTooLong { .. } => ERANGE,
            Refusal::XattrTooBig { .. } | Refusal::TooLarge { .. } => E2BIG,
            Refusal::TooManyXattrs { .. } | Refusal::NoSpace { .. } => ENOSPC,
            Refusal::QuotaExceeded => EDQUOT,
            Refusal::CrossVolume => EXDEV,
            Refusal::InUse { .. } | Refusal::Cloned { .. } | Refusal::Changed => EBUSY,
            Refusal::CutPending { .. }
            | Refusal::Undoing { .. }
            | Refusal::Leased { .. }
            | Refusal::Locked { .. }
            | Refusal::Busy { .. }
            | Refusal::WindowFull { .. } => EAGAIN,
            Refusal::Deadlock => EDEADLK,
            Refusal::TooManyLocks { .. } => ENOLCK,
            Refusal::WrongVersion { .. } => EPROTO,
            Refusal::SessionEnded { .. }
            | Refusal::NoSession { .. }
            | Refusal::NoLease { .. }
            | Refusal::SeqTooLow { .. }
            | Refusal::ChunkNotYours { .. }
            | Refusal::NotLeader { .. }
            | Refusal::NotServed { .. }
            | Refusal::Unknown { .. }
            | Refusal::WrongRecipient { .. }
            | Refusal::StalePlacement { .. }
            | Refusal::MayNotAcknowledge { .. }
            | Refusal::NoChunk
            | Refusal::BadSum { .. }
            | Refusal::DiskFailed { .. } => EIO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offline_data_is_a_plain_disk_failure_only_to_older_peers() {
        let offline = Refusal::offline("tier cold is unavailable".into());
        assert_eq!(offline.to_string(), "tier cold is unavailable");
        assert!(offline.clone().for_level(FeatureLevel::LOCATORS).is_offline());

        let older = offline.for_level(FeatureLevel::RELEASES);
        assert!(!older.is_offline());
        assert_eq!(older.to_string(), "disk failure: tier cold is unavailable");
    }
}
