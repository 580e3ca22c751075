//! Client settings, each with its unit and default.

use std::time::Duration;

/// Connection settings, timeouts and memory limits of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    /// Seed addresses, as `host:port` or a [URL](crate::parse_address). One reachable node is enough; the others are
    /// discovered from it.
    pub addrs: Vec<String>,
    /// How long an operation is retried before it fails with [`crate::Error::Unknown`]. Default 60 s. Lower it to fail
    /// fast; raise it to ride out longer outages.
    pub deadline: Duration,
    /// Timeout of one attempt at one node, after which another node is tried. Default 3 s.
    pub attempt: Duration,
    /// Dirty bytes buffered for one file before writers block. Default 32 MiB.
    pub file_dirty_bytes: u64,
    /// Dirty bytes buffered for all files before writers block. Default 64 MiB.
    pub client_dirty_bytes: u64,
    /// Concurrent chunk uploads for each file. Default 4.
    pub uploads_per_file: usize,
    /// Maximum readahead window for sequential reads, in bytes; 0 disables readahead. Default 16 MiB.
    pub readahead_bytes: u64,
    /// Size of the read cache, in bytes. Default 64 MiB.
    pub read_cache_bytes: u64,
    /// How long a chunk read waits before it sends a hedged request to another replica. Default 300 ms.
    pub hedge_after: Duration,
    /// How long a file's extent map and attributes are cached without revalidation. Default 1 s. With
    /// [`ConnectOptions::read_leases`], they are cached only under a lease.
    pub map_ttl: Duration,
    /// How long written data is buffered before a background flush. Default 1 s.
    pub flush_after: Duration,
    /// Connections for chunk data to each node. Default 2.
    pub data_connections: usize,
    /// Enables write-back of metadata. Changes below directories that this client created are acknowledged locally
    /// under a write lease, and sent in order within a second. They are durable after [`crate::File::flush`],
    /// [`crate::Volume::sync`] or [`crate::Client::close`]. Off by default, so every acknowledged change is durable.
    /// Mounts enable it.
    pub write_leases: bool,
    /// Enables caching of metadata under read leases. The cache is coherent: it never returns stale data after another
    /// client's change has returned. Off by default. Mounts enable it.
    pub read_leases: bool,
    /// Enables short-circuit local reads: partial reads of chunks on this machine go directly to the node's files, if
    /// this process has permission to open them. Off by default. Mounts enable it.
    pub read_near: bool,
}

impl ConnectOptions {
    /// The default settings, with the given seed addresses.
    pub fn new<A: Into<String>>(addrs: impl IntoIterator<Item = A>) -> ConnectOptions {
        ConnectOptions {
            addrs: addrs.into_iter().map(Into::into).collect(),
            deadline: Duration::from_secs(60),
            attempt: Duration::from_secs(3),
            file_dirty_bytes: 32 << 20,
            client_dirty_bytes: 64 << 20,
            uploads_per_file: 4,
            readahead_bytes: 16 << 20,
            read_cache_bytes: 64 << 20,
            hedge_after: Duration::from_millis(300),
            map_ttl: Duration::from_secs(1),
            flush_after: Duration::from_secs(1),
            data_connections: 2,
            write_leases: false,
            read_leases: false,
            read_near: false,
        }
    }
}
