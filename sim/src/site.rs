//! The cluster configuration that a seed selects: node counts and roles, a late joiner, segment and log sizes, and
//! latencies. Some seeds add single-node remote sites for mirrors.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use weft_node::settings::{RecordStoreKind, Settings};

/// Port on which every node listens.
pub const PORT: u16 = 7400;
/// Initial number of metadata groups.
pub const GROUPS: u32 = 2;
/// Number of bootstrap nodes. They hold metadata in every cluster, and clients and joining nodes know their addresses.
pub const FIRST: usize = 3;
/// Host name prefixes: of the main cluster, then of the remote sites.
const LETTERS: [char; 3] = ['n', 'x', 'y'];

/// The configuration of a simulated cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    /// Prefix of its host names.
    pub letter: char,
    /// Number of metadata nodes; they are the first nodes.
    pub meta: usize,
    /// Number of chunk servers; they are the last nodes.
    pub chunk: usize,
    /// Copies of each chunk.
    pub replication: u8,
    /// When the last node first starts, if it joins late.
    pub late: Option<Duration>,
    /// Shortest and longest latency of a message.
    pub latency: (Duration, Duration),
    /// Simulated time that each host runs per step. Timers keep millisecond precision; messages arrive between steps,
    /// so a longer tick delivers more of them together.
    pub tick: Duration,
    /// Chunk segment size in MiB.
    pub segment_mib: u64,
    /// Log entries between Raft snapshots, and entries retained behind one.
    pub snapshots: (u64, u64),
    /// Downtime after which a node is replaced: short enough to trigger, even for nodes that come back.
    pub repair_after_s: u64,
    /// Whether the cluster has a CA: mutual TLS, users, join tokens and capabilities.
    pub secure: bool,
    /// Whether chunk servers scrub and repair. Without it no chunk may ever be corrupt or missing, so repair cannot
    /// mask bugs elsewhere.
    pub heals: bool,
    /// The label `host` of each node. If it is empty, each node is a host of its own.
    pub hosts: Vec<char>,
}

impl Site {
    /// Draws a configuration for a run of length `time`. Favours small clusters: they run faster, and each fault has
    /// more effect.
    pub fn draw(rng: &mut SmallRng, time: Duration) -> Site {
        let meta = [3, 3, 3, 3, 4, 5][rng.random_range(0..6)];
        let chunk = [3, 3, 3, 3, 4, 4, 5, 6][rng.random_range(0..8)];
        let late = rng.random_bool(0.3) && meta.max(chunk) > FIRST;
        let (tick, longest) = [(1, 4), (2, 2), (3, 8), (4, 15), (5, 10), (5, 30)][rng.random_range(0..6)];
        let snapshots = [(50_000, 10_000), (500, 100), (60, 0)][rng.random_range(0..3)];
        Site {
            letter: LETTERS[0],
            meta,
            chunk,
            replication: if rng.random_bool(0.25) { 2 } else { 3 },
            late: late.then(|| time.mul_f64(rng.random_range(0.1..0.7))),
            latency: (Duration::from_micros(100), Duration::from_millis(longest)),
            tick: Duration::from_millis(tick),
            segment_mib: [8, 8, 64][rng.random_range(0..3)],
            snapshots,
            repair_after_s: (time.as_secs() / 5).clamp(2, 6),
            secure: rng.random_bool(0.5),
            heals: rng.random_bool(0.6),
            hosts: Vec::new(),
        }
    }

    /// The remote sites that make `count` sites in total: the same settings, but with one node and no TLS.
    pub fn others(&self, count: usize) -> Vec<Site> {
        let other = |letter: &char| Site {
            letter: *letter,
            meta: 1,
            chunk: 1,
            replication: 1,
            late: None,
            segment_mib: 8,
            secure: false,
            ..self.clone()
        };
        LETTERS[1..].iter().take(count.saturating_sub(1)).map(other).collect()
    }

    /// turmoil's host name of a node, indexed from 0.
    pub fn host(&self, node: usize) -> String {
        format!("{}{}", self.letter, node + 1)
    }

    /// Addresses of its bootstrap nodes.
    pub fn addrs(&self) -> Vec<String> {
        (0..FIRST.min(self.nodes())).map(|node| format!("{}:{PORT}", self.host(node))).collect()
    }

    /// How many nodes there are.
    pub fn nodes(&self) -> usize {
        self.meta.max(self.chunk)
    }

    /// Whether a node holds metadata.
    pub fn is_meta(&self, node: usize) -> bool {
        node < self.meta
    }

    /// Whether a node holds chunks.
    pub fn is_chunk(&self, node: usize) -> bool {
        node >= self.nodes() - self.chunk
    }

    /// The settings of a node.
    pub fn settings(&self, node: usize) -> Settings {
        let mut settings = Settings {
            data: "data".into(),
            listen: format!("0.0.0.0:{PORT}"),
            advertise: format!("{}:{PORT}", self.host(node)),
            http: String::new(),
            record_store: RecordStoreKind::Memory,
            peers: self.addrs(),
            meta: self.is_meta(node),
            chunk: self.is_chunk(node),
            ..Settings::default()
        };
        settings.labels.host = self.hosts.get(node).map(char::to_string).unwrap_or_default();
        settings.repair_after_s = self.repair_after_s;
        settings.raft.segment_mib = 8;
        if self.latency.1 > Duration::from_millis(4) {
            // The lowest rate that the settings allow: heartbeats are a third of all requests.
            settings.raft.heartbeat_ms = settings.raft.election_min_ms / 3;
        }
        settings.chunks.segment_mib = self.segment_mib;
        (settings.chunks.keep_freed_s, settings.chunks.walk_s) = (2, 10);
        // Repair either completes within a run or is disabled.
        settings.chunks.scrub_mib_s = if self.heals { 64 } else { 0 };
        settings.chunks.scrub_pause_s = 3;
        settings.chunks.compare_s = 10;
        settings.chunks.missing_s = if self.heals { 2 } else { 3600 };
        (settings.raft.snapshot_every, settings.raft.keep_logs) = self.snapshots;
        settings
    }
}

/// The default number of sites for a seed: usually one.
pub fn sites(seed: u64) -> usize {
    match seed % 16 {
        5 => 2,
        13 => 3,
        _ => 1,
    }
}

/// turmoil's host name of a node of the main cluster, indexed from 0.
pub fn host(node: usize) -> String {
    format!("{}{}", LETTERS[0], node + 1)
}

/// The index, within its cluster, of the node at an address of the cluster map.
pub fn node_at(addr: &str) -> Option<usize> {
    let (host, _) = addr.split_once(':')?;
    host.strip_prefix(LETTERS)?.parse::<usize>().ok()?.checked_sub(1)
}

/// Addresses of the main cluster's bootstrap nodes.
pub fn addrs() -> Vec<String> {
    (0..FIRST).map(|node| format!("{}:{PORT}", host(node))).collect()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn drawn_clusters_are_valid_and_cover_all_sizes() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..300 {
            let time = Duration::from_secs(30);
            let site = Site::draw(&mut SmallRng::seed_from_u64(seed), time);
            assert!((3..=5).contains(&site.meta) && (3..=6).contains(&site.chunk));
            assert!((0..FIRST).all(|node| site.is_meta(node)));
            assert_eq!((0..site.nodes()).filter(|node| site.is_chunk(*node)).count(), site.chunk);
            assert!((0..site.nodes()).all(|node| site.is_meta(node) || site.is_chunk(node)));
            assert!(site.late.is_none_or(|late| late < time && site.nodes() > FIRST));
            for node in 0..site.nodes() {
                site.settings(node).check("settings").unwrap();
            }
            assert!((0..site.nodes()).all(|node| node_at(&site.settings(node).advertise) == Some(node)));
            assert!((0..site.nodes()).all(|node| site.host(node) == host(node)) && site.addrs() == addrs());
            seen.insert((site.meta, site.chunk));
        }
        assert_eq!(seen.len(), 3 * 4);
    }

    #[test]
    fn remote_sites_have_one_node_and_distinct_hosts() {
        let site = Site::draw(&mut SmallRng::seed_from_u64(1), Duration::from_secs(30));
        assert!(site.others(1).is_empty());
        let others = site.others(3);
        assert_eq!(others.iter().map(Site::addrs).collect::<Vec<_>>(), [["x1:7400"], ["y1:7400"]]);
        for other in others {
            other.settings(0).check("settings").unwrap();
            assert_eq!((other.nodes(), node_at(&other.settings(0).advertise)), (1, Some(0)));
        }
    }
}
