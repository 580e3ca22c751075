//! The node's settings. They can be printed, parsed and compared. Each field's doc comment gives its unit, its default
//! and when to change it, and is also printed as its comment in the TOML template.

mod file;
pub mod values;
pub mod variables;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_core::site::Labels;
use weft_proto::resources::Resources;

/// An error in loading or validating settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The file cannot be read.
    #[error("cannot read the settings file {file}: {why}")]
    Read {
        /// The file's path.
        file: String,
        /// The cause.
        why: String,
    },
    /// The text is not valid TOML, or a value has the wrong type.
    #[error("{file} line {line}: {why}")]
    Syntax {
        /// The file's name.
        file: String,
        /// The line number, starting at 1.
        line: usize,
        /// The parser's message.
        why: String,
    },
    /// An unknown key.
    #[error("unknown key {key} in {file} line {line}{}", did_you_mean(.nearest))]
    UnknownKey {
        /// The key, with its table: `raft.hartbeat_ms`.
        key: String,
        /// The file's name.
        file: String,
        /// The line number, starting at 1.
        line: usize,
        /// The most similar known key.
        nearest: Option<String>,
    },
    /// An invalid value.
    #[error("setting {key} in {file}: {why}")]
    Invalid {
        /// The key, with its table.
        key: String,
        /// The source of the settings.
        file: String,
        /// The reason.
        why: String,
    },
}

fn did_you_mean(nearest: &Option<String>) -> String {
    nearest.as_ref().map(|key| format!(": did you mean {key}?")).unwrap_or_default()
}

/// Defines a settings struct with its defaults, and reuses its doc comments as the template's comments.
///
/// A released key is renamed with `#[serde(rename = "new", alias = "old")]`: the template prints the new key, and both
/// are accepted.
macro_rules! settings {
    ($(#[doc = $about:literal])* $name:ident {$(
        $(#[doc = $doc:literal])*
        $(#[serde(rename = $key:literal, alias = $old:literal)])?
        $field:ident: $type:ty = $default:expr,
    )*}) => {
        $(#[doc = $about])*
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            $($(#[doc = $doc])* $(#[serde(rename = $key, alias = $old)])? pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> $name {
                $name { $($field: $default,)* }
            }
        }

        impl $name {
            const KEYS: &[file::Key] = &[$(file::Key::new(stringify!($field), &[$($doc),*])$(.renamed($key, $old))?,)*];
        }
    };
}

settings! {
    /// Settings of one node.
    Settings {
        /// The data directory, which holds the node's identity, Raft log, metadata and chunks. Default: "weft-data" in
        /// the working directory. It belongs to this node permanently; put it on the disk that should hold the data.
        data: PathBuf = PathBuf::from("weft-data"),
        /// Address to listen on for clients and other nodes, as `host:port`. Port 0 picks a free port. Default:
        /// "127.0.0.1:7400". A plaintext cluster (`weft dev`) accepts only loopback addresses.
        listen: String = "127.0.0.1:7400".into(),
        /// Address that clients and other nodes use to reach this node, as `host:port`. Default: empty, which means
        /// `listen`. Set it if `listen` is 0.0.0.0 or the node is behind NAT or a port mapping.
        advertise: String = String::new(),
        /// Address of the HTTP endpoint for /metrics and the probes, as `host:port`. Default: "127.0.0.1:7401". Empty
        /// disables it.
        http: String = "127.0.0.1:7401".into(),
        /// Resource profile: "server" (default), or "edge" for a small or shared machine, such as one in a vehicle or
        /// on a factory floor. "edge" lowers the thread count, cache sizes and concurrency limits that are left at
        /// their defaults, so that an idle node stays below 150 MiB of memory. `weft node --role edge --print-config`
        /// shows the values.
        role: Role = Role::Server,
        /// Whether this node holds replicas of metadata groups. Default: true. Set it to false on nodes that only add
        /// capacity.
        meta: bool = true,
        /// Whether this node stores file data (chunks). Default: true.
        chunk: bool = true,
        /// Seed addresses of other nodes, as `host:port`, tried when no node in the saved cluster map responds.
        /// Default: empty. Set it if other nodes changed their addresses while this one was down, or if all addresses
        /// changed at once. With `weft node --join-secret-file`, list all metadata nodes as they advertise themselves.
        peers: Vec<String> = Vec::new(),
        /// Storage engine for metadata: "fjall" (default), "sled", or "memory" (for tests only; rebuilt from the Raft
        /// log at each start). Change it only while the data directory is empty.
        record_store: RecordStoreKind = RecordStoreKind::Fjall,
        /// Interval between this node's heartbeats to the cluster, in milliseconds. Default: 500. Must be at most a
        /// third of `lease_ms`.
        heartbeat_ms: u64 = 500,
        /// Term of the lease that each heartbeat grants, in milliseconds. A chunk server acknowledges writes only while
        /// its lease is valid, and a node is marked down after this time plus 10% without a heartbeat. Default: 3000. A
        /// longer term slows failover; a shorter one may mark overloaded nodes down. Use the same value on all nodes.
        lease_ms: u64 = 3000,
        /// How long a node must be down before it is replaced, in seconds: its chunks are then re-replicated and its
        /// metadata replicas moved. Default: 600. A longer delay tolerates reboots and maintenance without moving data;
        /// a shorter one restores redundancy sooner. Use the same value on all nodes.
        repair_after_s: u64 = 600,
        /// Number of files and directories in one volume at which `weft cluster status` warns, because a volume cannot
        /// be split over metadata groups. Default: 50000000. 0 disables the warning. Use the same value on all nodes.
        volume_warn_files: u64 = 50_000_000,
        /// Number of threads that serve requests; disk writes use separate threads. Default: 0, one per CPU. If several
        /// nodes share a machine, set it to each node's share of the CPUs, because waking an idle thread costs more
        /// than most requests.
        threads: usize = 0,
        /// Maximum concurrent requests per connection; further requests wait. Default: 512.
        requests_per_connection: usize = 512,
        /// Failure domains of this node, used to place replicas apart.
        labels: LabelSettings = LabelSettings::default(),
        /// Raft replication of metadata.
        raft: RaftSettings = RaftSettings::default(),
        /// The metadata storage engine.
        records: RecordSettings = RecordSettings::default(),
        /// The chunk server, which stores file data.
        chunks: ChunkSettings = ChunkSettings::default(),
    }
}

settings! {
    /// Failure domains of a node. Replicas of a chunk are spread over different hosts, racks and zones where possible.
    LabelSettings {
        /// The machine that this node runs on. Default: empty, which means the host part of the advertised address.
        host: String = String::new(),
        /// The machine's rack. Default: empty (unknown). Set it on all nodes or on none.
        rack: String = String::new(),
        /// The machine's zone, such as a room or building. Default: empty (unknown). Set it on all nodes or on none.
        zone: String = String::new(),
    }
}

settings! {
    /// Raft replication of metadata.
    RaftSettings {
        /// Interval between a Raft leader's heartbeats, in milliseconds. Default: 150. Use the same value on all nodes.
        heartbeat_ms: u64 = 150,
        /// Minimum election timeout, in milliseconds. Default: 600. Must be at least three times `heartbeat_ms`.
        election_min_ms: u64 = 600,
        /// Maximum election timeout, in milliseconds. Default: 1200. Raise both timeouts if the network between the
        /// nodes has high latency.
        election_max_ms: u64 = 1200,
        /// Log entries between two Raft snapshots of a group. The log is purged only up to a snapshot. Default: 50000.
        /// A lower value keeps less log on disk and shortens startup; a higher one flushes the metadata store less
        /// often.
        snapshot_every: u64 = 50_000,
        /// Log entries retained before the latest Raft snapshot, so that a slightly lagging replica can catch up
        /// without a snapshot transfer. Default: 10000.
        keep_logs: u64 = 10_000,
        /// Maximum log entries per message to a follower. Default: 512.
        max_batch: u64 = 512,
        /// Size of the cache of recent log entries, shared by all groups, in MiB. Default: 32, which is scaled to the
        /// machine's memory.
        cache_mib: u64 = 32,
        /// Size of a Raft log segment file, in MiB, from 8 to 1024. Default: 64. Smaller segments use less disk space
        /// and shorten startup. Applies only to new segments.
        segment_mib: u32 = 64,
        /// Interval at which clients are told to send session keep-alives, in milliseconds. Default: 2000.
        keepalive_ms: u64 = 2000,
    }
}

settings! {
    /// The metadata storage engine.
    RecordSettings {
        /// Size of the block cache, in MiB. Default: 64. Raise it if the metadata working set no longer fits, so that
        /// stat and readdir read from disk. The default is scaled to the machine's memory.
        cache_mib: u64 = 64,
        /// Size of the cache of frequently used records in front of the engine, in MiB. Default: 32, which is scaled to
        /// the machine's memory.
        hot_mib: u64 = 32,
        /// Size of each metadata group's write buffer (memtable), in MiB. Default: 8. A smaller buffer uses less
        /// memory; a larger one reduces write amplification. Applies only to replicas created on this node afterwards.
        #[serde(rename = "write_buffer_mib", alias = "gather_mib")]
        gather_mib: u64 = 8,
    }
}

impl RecordSettings {
    /// The size of each metadata group's write buffer: the setting `write_buffer_mib`.
    pub fn write_buffer_bytes(&self) -> u64 {
        self.gather_mib << 20
    }
}

settings! {
    /// The chunk server.
    ChunkSettings {
        /// Size of a chunk segment file, in MiB, from 8 to 4096. Applies only to new segments. Default: 64, which
        /// becomes 1024 once a disk of 1 TB or more holds 1,024 segments. Any other value is exact.
        segment_mib: u64 = 64,
        /// Disk space that chunks leave free for metadata, in MiB. With less free space, the node reports itself as
        /// full and accepts no new chunks. Default: 512.
        reserve_mib: u64 = 512,
        /// Size of the chunk index cache, in MiB. Default: 64.
        index_cache_mib: u64 = 64,
        /// A directory for the chunk index alone, such as one on an SSD. Each node needs its own. Default: "", the data
        /// directory. An index that is missing there, stale or another node's is rebuilt from the segments.
        index_dir: PathBuf = PathBuf::new(),
        /// Maximum concurrent chunk writes, in units of a full 4 MiB chunk; smaller chunks count for less. Further
        /// writes are told to retry. Default: 8. Raise it if many clients write large files at once and the disks and
        /// network have headroom. Each unit takes about 30 MiB of memory.
        max_puts: usize = 8,
        /// Maximum concurrent chunk reads, in the same units as `max_puts`. Further reads wait briefly and then go to
        /// another replica. Default: 16.
        max_gets: usize = 16,
        /// Rate limit for backfilling chunks to a node that was down, in MiB/s. Default: 200. 0 means unlimited.
        catch_up_mib_s: u64 = 200,
        /// Grace period before an unreferenced chunk is deleted, in seconds. It protects readers that have cached an
        /// old extent map. Default: 60. A shorter period reclaims space sooner; a longer one makes fewer readers retry.
        #[serde(rename = "gc_grace_s", alias = "keep_freed_s")]
        keep_freed_s: u64 = 60,
        /// Interval of the orphan scan, in seconds. It deletes recent chunks that were uploaded but never referenced,
        /// and checks all other chunks within 180 intervals. Default: 14400. A shorter interval reclaims space sooner
        /// but sends more queries to the metadata groups.
        #[serde(rename = "orphan_scan_s", alias = "walk_s")]
        walk_s: u64 = 14_400,
        /// Rate limit of the scrub, which verifies the checksums of all chunks in the background, in MiB/s. Default: 8,
        /// which on a disk above 5 TB means the rate that reads the whole disk in a week. Any other value is kept as it is,
        /// and 0 disables scrubbing. Lower it if the disk is busy. One pass takes the stored bytes divided by the rate.
        scrub_mib_s: u64 = 8,
        /// Pause between two scrub passes, in seconds. Default: 21600.
        scrub_pause_s: u64 = 21_600,
        /// Interval at which this node compares its chunk list with those of the other placement group members, in
        /// seconds. This reads only indexes, not chunk data. Default: 600. 0 means only once after each start.
        compare_s: u64 = 600,
        /// How long a chunk must be missing on this node before it is repaired from another member, in seconds; until
        /// then it may still be in flight or being deleted. Default: 60. Backfill after an outage does not wait.
        missing_s: u64 = 60,
        /// I/O latency from which the disk may count as slow, in milliseconds. It must also stay five times as slow as
        /// the other nodes' disks without being busy. Default: 200. 0 turns the detection of degraded disks off.
        slow_disk_ms: u64 = 200,
    }
}

impl ChunkSettings {
    /// The grace period before an unreferenced chunk is deleted: the setting `gc_grace_s`.
    pub fn gc_grace(&self) -> Duration {
        Duration::from_secs(self.keep_freed_s)
    }

    /// The interval of the orphan scan: the setting `orphan_scan_s`.
    pub fn orphan_scan(&self) -> Duration {
        Duration::from_secs(self.walk_s)
    }
}

/// The resource profile of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A machine dedicated to the node.
    #[default]
    Server,
    /// A small or shared machine.
    Edge,
}

/// The storage engine for metadata records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordStoreKind {
    /// An LSM tree; the default.
    #[default]
    Fjall,
    /// A B-tree-like store.
    Sled,
    /// In memory.
    Memory,
}

impl Settings {
    /// Loads settings from a TOML file.
    ///
    /// # Errors
    /// The file cannot be read, is not valid TOML, or has an unknown key or an invalid value.
    pub fn load(path: &Path) -> Result<Settings, SettingsError> {
        Settings::load_with(Some(path), &[])
    }

    /// As [`Settings::load`], or the defaults without a file. Those of the environment's `variables` that begin with
    /// [`variables::PREFIX`] take precedence.
    ///
    /// # Errors
    /// As [`Settings::load`], or a variable's value is invalid.
    #[allow(clippy::disallowed_methods, reason = "runs before the node's environment exists")]
    pub fn load_with(path: Option<&Path>, variables: &[(String, String)]) -> Result<Settings, SettingsError> {
        let file = path.map_or("the defaults".into(), |path| path.display().to_string());
        let text = path.map_or(Ok(String::new()), std::fs::read_to_string);
        let text = text.map_err(|error| SettingsError::Read { file: file.clone(), why: error.to_string() })?;
        variables::parse(&text, &file, variables)
    }

    /// Parses settings from TOML text. `file` names the source in errors.
    ///
    /// # Errors
    /// The text is not valid TOML, or has an unknown key or an invalid value.
    pub fn parse(text: &str, file: &str) -> Result<Settings, SettingsError> {
        let settings = file::parse(text, file)?;
        settings.check(file)?;
        Ok(settings)
    }

    /// The default settings of a role.
    pub fn of(role: Role) -> Settings {
        let mut settings = Settings { role, ..Settings::default() };
        if role == Role::Edge {
            settings.threads = 2;
            settings.raft.cache_mib = 4;
            settings.records = RecordSettings { cache_mib: 8, hot_mib: 4, gather_mib: 2 };
            settings.chunks.index_cache_mib = 8;
            settings.chunks.max_puts = 4;
            settings.chunks.max_gets = 8;
        }
        settings
    }

    /// Switches to another role. Values that equal the old role's default are changed to the new role's default.
    #[must_use]
    pub fn for_role(mut self, role: Role) -> Settings {
        let former = Settings::of(self.role);
        let new = Settings::of(role);
        adapt(&mut self.threads, former.threads, new.threads);
        adapt(&mut self.raft.cache_mib, former.raft.cache_mib, new.raft.cache_mib);
        adapt(&mut self.records.cache_mib, former.records.cache_mib, new.records.cache_mib);
        adapt(&mut self.records.hot_mib, former.records.hot_mib, new.records.hot_mib);
        adapt(&mut self.records.gather_mib, former.records.gather_mib, new.records.gather_mib);
        adapt(&mut self.chunks.index_cache_mib, former.chunks.index_cache_mib, new.chunks.index_cache_mib);
        adapt(&mut self.chunks.max_puts, former.chunks.max_puts, new.chunks.max_puts);
        adapt(&mut self.chunks.max_gets, former.chunks.max_gets, new.chunks.max_gets);
        self.role = role;
        self
    }

    /// Fits a server's caches and buffers to a machine. Values that differ from their defaults are kept.
    #[must_use]
    pub fn for_machine(mut self, machine: Resources) -> Settings {
        if self.role == Role::Edge {
            return self;
        }
        let usual = Settings::default();
        let least = Settings::of(Role::Edge).chunks;

        let fit = |mib: &mut u64, usual| adapt(mib, usual, machine.cache_size(usual));
        fit(&mut self.raft.cache_mib, usual.raft.cache_mib);
        fit(&mut self.records.cache_mib, usual.records.cache_mib);
        fit(&mut self.records.hot_mib, usual.records.hot_mib);

        // These only shrink: a chunk server has one disk, however large its machine is.
        let ChunkSettings { index_cache_mib: index_mib, max_puts, max_gets, .. } = usual.chunks;
        let shrunk = |usual: usize, least| (machine.cache_size(usual as u64) as usize).clamp(least, usual);
        adapt(&mut self.chunks.index_cache_mib, index_mib, machine.cache_size(index_mib).min(index_mib));
        adapt(&mut self.chunks.max_puts, max_puts, shrunk(max_puts, least.max_puts));
        adapt(&mut self.chunks.max_gets, max_gets, shrunk(max_gets, least.max_gets));
        self
    }

    /// The settings as TOML, each with its documentation. Parsing the text gives the same settings.
    pub fn documented_toml(&self) -> String {
        file::print(self)
    }

    /// Validates the settings. `file` names their source in errors.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn check(&self, file: &str) -> Result<(), SettingsError> {
        let refuse =
            |key: &str, why: String| Err(SettingsError::Invalid { key: key.to_string(), file: file.to_string(), why });
        if self.data.as_os_str().is_empty() {
            return refuse("data", "the path is empty".into());
        }
        for (key, addr) in [("listen", &self.listen), ("advertise", &self.advertise), ("http", &self.http)] {
            if key != "listen" && addr.is_empty() {
                continue;
            }
            if let Err(why) = check_addr(addr) {
                return refuse(key, why);
            }
        }
        for peer in &self.peers {
            if let Err(why) = check_addr(peer) {
                return refuse("peers", why);
            }
        }
        if self.advertise.is_empty() && ["0.0.0.0", "[::]"].iter().any(|any| self.listen.starts_with(any)) {
            return refuse("advertise", format!("required, because other nodes cannot connect to {}", self.listen));
        }
        if !self.meta && !self.chunk {
            return refuse("meta", "a node needs a role: meta, chunk or both".into());
        }
        if self.heartbeat_ms == 0 || self.lease_ms < 3 * self.heartbeat_ms {
            return refuse(
                "lease_ms",
                format!("{} is less than three heartbeats of {} ms", self.lease_ms, self.heartbeat_ms),
            );
        }
        for (key, label) in
            [("labels.host", &self.labels.host), ("labels.rack", &self.labels.rack), ("labels.zone", &self.labels.zone)]
        {
            if let Err(why) = check_label(label) {
                return refuse(key, why);
            }
        }
        let raft = &self.raft;
        if raft.heartbeat_ms == 0 || raft.election_min_ms < 3 * raft.heartbeat_ms {
            return refuse(
                "raft.election_min_ms",
                format!("{} is less than three heartbeats of {} ms", raft.election_min_ms, raft.heartbeat_ms),
            );
        }
        if raft.election_max_ms <= raft.election_min_ms {
            return refuse(
                "raft.election_max_ms",
                format!("{} is not above election_min_ms {}", raft.election_max_ms, raft.election_min_ms),
            );
        }
        if !(8..=1024).contains(&raft.segment_mib) {
            return refuse("raft.segment_mib", format!("{} is not between 8 and 1024", raft.segment_mib));
        }
        if self.chunks.segment_mib < 8 || self.chunks.segment_mib > 4096 {
            return refuse("chunks.segment_mib", format!("{} is not between 8 and 4096", self.chunks.segment_mib));
        }
        for (key, value) in [
            ("repair_after_s", self.repair_after_s),
            ("requests_per_connection", self.requests_per_connection as u64),
            ("records.write_buffer_mib", self.records.gather_mib),
            ("raft.snapshot_every", raft.snapshot_every),
            ("raft.max_batch", raft.max_batch),
            ("raft.keepalive_ms", raft.keepalive_ms),
            ("chunks.max_puts", self.chunks.max_puts as u64),
            ("chunks.max_gets", self.chunks.max_gets as u64),
        ] {
            if value == 0 {
                return refuse(key, "must be greater than 0".into());
            }
        }
        Ok(())
    }

    /// The first listen or advertised address that is not a loopback address. A plaintext cluster must have none.
    pub fn beyond_loopback(&self) -> Option<&str> {
        [&self.listen, &self.advertise]
            .into_iter()
            .find(|addr| !addr.is_empty() && !is_loopback(addr))
            .map(String::as_str)
    }

    /// The failure domains of a node that is advertised at `addr`.
    pub fn labels_at(&self, addr: &str) -> Labels {
        let LabelSettings { host, rack, zone } = self.labels.clone();
        let of_addr = || addr.rsplit_once(':').map_or(addr, |(host, _)| host).to_string();
        Labels { host: if host.is_empty() { of_addr() } else { host }, rack, zone }
    }

    /// The advertised address of a node that is bound to `bound`. A DNS name is kept, because its address may change.
    pub fn advertised(&self, bound: &str) -> String {
        match (self.listen.rsplit_once(':'), bound.rsplit_once(':')) {
            _ if !self.advertise.is_empty() => self.advertise.clone(),
            (Some((name, _)), Some((_, port))) if self.listen.parse::<std::net::SocketAddr>().is_err() => {
                format!("{name}:{port}")
            }
            _ => bound.to_string(),
        }
    }
}

/// Replaces a value with the `new` default if it equals the `former` one.
fn adapt<T: PartialEq>(size: &mut T, former: T, new: T) {
    if *size == former {
        *size = new;
    }
}

/// Whether an address is reachable only from this machine.
fn is_loopback(addr: &str) -> bool {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    bare == "localhost" || bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Checks that an address is `host:port`. The host may be a name, an IPv4 address or a bracketed IPv6 address.
pub(crate) fn check_addr(addr: &str) -> Result<(), String> {
    let Some((host, port)) = addr.rsplit_once(':') else {
        return Err(format!("{addr:?} is not host:port"));
    };
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let bad_host = match bare {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().is_err(),
        None => host.is_empty() || host.contains(|c: char| c.is_whitespace() || c == ':' || c == '/'),
    };
    if bad_host || port.parse::<u16>().is_err() {
        return Err(format!("{addr:?} is not host:port"));
    }
    Ok(())
}

/// Maximum length of a label, in bytes.
const MAX_LABEL: usize = 255;

/// Checks that a label is empty or one word without control characters.
pub(crate) fn check_label(label: &str) -> Result<(), String> {
    if label.len() > MAX_LABEL || label.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(format!("{label:?} is not one word of at most {MAX_LABEL} bytes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
