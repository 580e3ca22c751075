//! All limits, and what happens when each is reached.

pub use crate::deprecated::limits::*;

/// Maximum bytes of file data in a chunk. Longer writes are split into several chunks.
pub const MAX_CHUNK: u32 = 4 << 20;
/// Maximum length of a read on a `GetMany` stream. Longer ones need a call of their own.
pub const MAX_STREAMED_READ: u32 = 128 << 10;
/// Bytes covered by one checksum.
pub const BLOCK: u32 = 4096;
/// Maximum bytes of file data stored inline in an extent record. Larger data goes into a chunk.
pub const MAX_INLINE: u32 = 4096;
/// Maximum extended attributes that one `Switch` sets.
pub const MAX_SWITCH_XATTRS: usize = 8;
/// Maximum names that one `Switches` command changes.
pub const MAX_SWITCHES: usize = 3;
/// Maximum files that one `PutFiles` command writes.
pub const MAX_PUT_FILES: usize = 256;
/// Maximum entries that one `Seal` command seals.
pub const MAX_SEAL_ENTRIES: usize = 1024;
/// Maximum directories above a ledger in its volume; `ELOOP` beyond it.
pub const MAX_LEDGER_DEPTH: u32 = 256;
/// Maximum length of an extent. Longer ranges are split, which bounds the search for the extents that overlap a span.
pub const MAX_EXTENT: u64 = MAX_CHUNK as u64;
/// Maximum length of a file name in bytes; `ENAMETOOLONG` beyond it.
pub const MAX_NAME: usize = 255;
/// Maximum length of a symbolic link's target in bytes; `ENAMETOOLONG` beyond it.
pub const MAX_SYMLINK: usize = 4095;
/// Maximum hard links to a file; `EMLINK` beyond it.
pub const MAX_LINKS: u32 = 65_000;
/// Maximum file size in bytes; `EFBIG` beyond it.
pub const MAX_FILE: u64 = 1 << 50;
/// Maximum directory depth that the cycle check of rename walks; `ELOOP` beyond it.
pub const MAX_DEPTH: u32 = 4096;
/// Maximum length of an extended attribute's name, as on Linux; `ERANGE` beyond it.
pub const MAX_XATTR_NAME: usize = 255;
/// Maximum length of an extended attribute's value, as on Linux; `E2BIG` beyond it.
pub const MAX_XATTR_VALUE: usize = 65_536;
/// Maximum length of an inode's listxattr result, as on Linux; `ENOSPC` if a setxattr would exceed it.
pub const MAX_XATTR_LIST: usize = 65_536;
/// Maximum entries in a POSIX ACL. A longer ACL is rejected as invalid.
pub const MAX_ACL: usize = 128;
/// Maximum policy labels on an inode.
pub const MAX_LABELS: usize = 16;
/// Maximum extents in a commit. The client splits longer lists into several commits.
pub const MAX_COMMIT_EXTENTS: usize = 512;
/// Maximum records that one command changes. Larger work is noted in one record and finished by background steps. The
/// exception is ending a session, which may remove up to [`MAX_SNAPSHOT_RECORDS`] more records, since snapshots
/// preserve none of them.
pub const MAX_CHANGES: usize = 4096;
/// Maximum additional records that one command writes for snapshots: an old version and a change marker per changed
/// record.
pub const MAX_SNAPSHOT_RECORDS: usize = 2 * MAX_CHANGES;
/// The number of inline extents at which a file is compacted into chunks.
pub const COMPACT_FROM: u32 = 64;
/// Maximum records that one background step removes.
pub const STEP_RECORDS: usize = 1024;
/// Maximum change markers that one step examines for a deleted snapshot. Small, because the step blocks other entries.
pub const FREE_STEP_MARKERS: usize = 64;
/// Maximum depth of a chain of clones. To go deeper, one of them must be flattened first.
pub const MAX_CLONE_DEPTH: usize = 16;
/// Maximum records that one flatten step examines, across all the clone's lower layers.
pub const FLATTEN_STEP_RECORDS: usize = 1024;
/// Maximum clones listed in a volume usage response.
pub const MAX_CLONES_LISTED: usize = 1024;
/// Maximum orphan inodes that one command counts before a volume's first snapshot. If there are more, the command is
/// retried and resumes the count.
pub const ORPHAN_COUNT_BATCH: usize = 1024;
/// Maximum volumes that one command snapshots.
pub const MAX_SNAPSHOT_VOLUMES: usize = 64;
/// Maximum change markers that one snapshot diff query examines.
pub const MAX_DIFF_MARKERS: usize = 1024;
/// Maximum snapshots in one listing response.
pub const MAX_SNAPSHOTS_LISTED: u32 = 1024;
/// Maximum orphans that one background step examines. Small, because the step blocks other entries.
pub const STEP_ORPHANS: usize = 16;
/// Maximum entries in one readdir response.
pub const MAX_READDIR: u32 = 4096;
/// Maximum extents in one extent map response.
pub const MAX_MAP: u32 = 4096;
/// Maximum in-flight or unacknowledged requests per session; `WindowFull` beyond it.
pub const MAX_WINDOW: u64 = 1024;
/// Maximum supplementary groups in a request envelope. A request with more is rejected.
pub const MAX_GIDS: usize = 1024;
/// Maximum size of an encoded command in bytes; `TooLarge` beyond it.
pub const MAX_COMMAND: usize = 4 << 20;
/// Maximum size of a gRPC message in bytes. The transport rejects larger ones.
pub const MAX_MESSAGE: usize = 8 << 20;
/// Maximum seconds by which a leader's clock may be ahead of its followers' clocks.
pub const MAX_TIME_AHEAD_S: u64 = 5;
/// Maximum replication factor.
pub const MAX_REPLICATION: u8 = 3;
/// Minimum placement groups per replication factor.
pub const PGS_PER_FACTOR: u32 = 16;
/// Open placement groups per chunk server and replication factor, if that gives more than [`PGS_PER_FACTOR`].
pub const PGS_PER_SERVER: u32 = 4;
/// Maximum concurrent backfills that the planner assigns to one chunk server. Further moves wait.
pub const MOVES_PER_NODE: usize = 4;
/// Not enforced: moves are limited only for each server, by [`MOVES_PER_NODE`].
pub const MOVES_PER_SITE: usize = 16;
/// Maximum placement groups that move concurrently to one chunk server only for rebalancing.
pub const MAX_REBALANCE_MOVES: usize = 4;
/// Maximum voters in a metadata group. Further metadata nodes hold no replica of it.
pub const MAX_VOTERS: usize = 5;
/// Maximum client ids allocated in one call.
pub const MAX_CLIENT_IDS: u32 = 1024;
/// Maximum placement groups per replication factor, however many chunk servers there are.
pub const MAX_PGS_PER_FACTOR: u32 = 8192;
/// Maximum metadata groups for volumes. The planner adds no more.
pub const MAX_GROUPS: usize = 2048;
/// Maximum bytes that one fallocate reserves; `ENOSPC` beyond it.
pub const MAX_RESERVE: u64 = 256 << 30;
/// Maximum extents that a truncate removes immediately. Background steps remove the rest.
pub const MAX_TRUNCATE_EXTENTS: usize = 512;
/// Maximum source extents that one copy-range shares. The caller repeats the call for the rest.
pub const MAX_COPY_PIECES: usize = 512;
/// Maximum extents of a file's map included in the response to an open.
pub const OPEN_MAP: u32 = 256;
/// Maximum entries of an existing directory that can be write-leased: one readdir response.
pub const MAX_LEASED_ENTRIES: u32 = MAX_READDIR;
/// Replaces [`MAX_LEASED_ENTRIES`] from [`crate::level::FeatureLevel::LARGE_LEASES`] on. Sized for the holder's memory.
pub const MAX_LARGE_LEASED_ENTRIES: u32 = 128 << 10;
/// Maximum write leases per session. Further requests are rejected, and the client proceeds without a lease.
pub const MAX_LEASES: usize = 64;
/// Replaces [`MAX_LEASES`] from [`crate::level::FeatureLevel::TREE_REMOVAL`] on, and includes removal leases.
pub const MAX_WRITE_LEASES: usize = 640;
/// Maximum entries in all directories of one request for removal leases. Directories beyond it get no lease.
pub const MAX_REMOVAL_ENTRIES: u64 = 32 << 10;
/// Maximum read leases per session. No more are granted, and the client queries the leader each time.
pub const MAX_READ_LEASES: u32 = 2048;
/// Maximum sessions that share a read lease. Further clients query the leader each time.
pub const MAX_READ_LEASE_HOLDERS: usize = 64;
/// Replaces [`MAX_READ_LEASE_HOLDERS`] from [`crate::level::FeatureLevel::REFERENCES`] on. They are in one record.
pub const MAX_MANY_READ_LEASE_HOLDERS: usize = 4096;
/// Maximum leases acquired or released in one entry. A request for more is rejected.
pub const MAX_LEASES_AT_ONCE: usize = 128;
/// The lease term in milliseconds. The holder measures it from when it sent the last request whose response confirmed
/// its leases.
pub const LEASE_MS: u32 = 5_000;
/// Maximum atime updates in one entry; more are rejected. Small, because the entry blocks other entries.
pub const MAX_ACCESSES: usize = 256;
/// Maximum inode numbers reserved with one write lease request.
pub const MAX_LEASE_NUMBERS: u32 = 65_536;
/// Maximum operations in a write-back batch.
pub const MAX_WRITE_BACK_OPS: usize = 1024;
/// Maximum records that a write-back batch changes, as counted by the client. Well below [`MAX_CHANGES`].
pub const MAX_WRITE_BACK_RECORDS: usize = 2048;
/// Maximum locks that one client holds on one file; `ENOLCK` beyond it.
pub const MAX_LOCKS: usize = 1024;
/// Approximate maximum bytes of file data and extent maps in one directory contents response.
pub const MAX_CONTENTS: usize = 512 << 10;
/// Maximum entries that one directory contents query examines, because it blocks the application of log entries.
pub const MAX_CONTENTS_NAMES: usize = 512;
/// Maximum orphans, and maximum truncations, in one list of pending steps.
pub const MAX_PENDING: usize = 8192;

/// Maximum directories per volume that one session watches. For these it receives invalidations and keeps its read
/// lease.
pub const MAX_WATCHED: usize = 64;
/// Maximum outstanding invalidations per group. Beyond it, read leases are recalled instead.
pub const MAX_NOTICES: usize = 256;
