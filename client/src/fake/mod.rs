//! An in-memory cluster for tests: the real state machine on an ordered map, chunks in another map, and configurable
//! fault injection. It has three nodes that all store chunks, and one metadata group whose leader can change.

mod chunks;
mod faults;
mod meta;
mod sign_in;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::checksum::block_sums;
use weft_core::ids::{
    ChunkId, ClientId, GroupId, Incarnation, Ino, NodeId, PgEpoch, PgId, ReplicaId, Seq, SiteId, SlotId, SpaceId,
    TenantId, ViewId, VolumeId,
};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, Group, MemberState, Node, NodeStatus, Pg, PgMember, Volume};
use weft_core::time::Timestamp;
use weft_proto::convert::Watching;

use crate::env::{ClientEnv, Clock, Rng, Tcp};
use crate::servers::Located;
use crate::{Client, ConnectOptions};
pub(crate) use faults::Faults;
pub(crate) use sign_in::SignIn;

pub(crate) const GROUP: GroupId = GroupId(1);
const NODES: u32 = 3;

/// The fake cluster. Clones share its state.
#[derive(Clone)]
pub(crate) struct Fake {
    state: Arc<Mutex<State>>,
}

struct State {
    faults: Faults,
    rng_state: u64,
    map: ClusterMap,
    /// The volume that the last promotion replaced, and the map version that showed it.
    replaced: Option<(VolumeId, u64)>,
    /// How many more attempts to fence a deleted volume time out.
    slow_fences: u32,
    leader: u32,
    records: BTreeMap<Bytes, Bytes>,
    /// Chunk replicas, by node and chunk id.
    chunks: BTreeMap<(u32, ChunkId), Bytes>,
    /// Replicas that are also stored in files, for short-circuit reads.
    files: BTreeMap<(u32, ChunkId), Located>,
    next_client: u64,
    time: u64,
    /// The inodes that keep-alive replies ask about. `not_open` collects the clients' responses.
    ask: Vec<(VolumeId, Ino)>,
    not_open: Vec<(VolumeId, Ino)>,
    /// Recalled leases by holder, each with whether the recall is for a mutation.
    recalled: BTreeSet<(ClientId, VolumeId, Ino, bool)>,
    /// The directories that each client watches. `announced` has the mutations that wait for watchers.
    watched: BTreeMap<(ClientId, VolumeId), Watching>,
    announced: BTreeMap<(ClientId, Seq), meta::Announced>,
    /// Recalled lock delegations and append locks, by holder and file.
    lock_recalls: BTreeSet<(ClientId, VolumeId, Ino)>,
    /// Nodes whose disks are full.
    full: BTreeSet<u32>,
    /// The capability key; 0 if no capability is required.
    key: u8,
    /// A node that returns corrupt data, slowly.
    bad_node: Option<u32>,
    /// Replicas that a client has reported as corrupt.
    suspected: BTreeSet<(u32, ChunkId)>,
    /// The credential of all clients; `None` if none is required.
    sign_in: Option<Arc<SignIn>>,
    counts: Counts,
}

/// Request counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) applies: u64,
    pub(crate) commits: u64,
    pub(crate) queries: u64,
    pub(crate) puts: u64,
    pub(crate) gets: u64,
    pub(crate) got_bytes: u64,
    pub(crate) locates: u64,
}

struct FakeClock(AtomicU64);

impl Clock for FakeClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_nanos(1_700_000_000_000_000_000 + self.0.fetch_add(1_000_000, Ordering::Relaxed))
    }
}

struct FakeRng(AtomicU64);

impl Rng for FakeRng {
    fn roll(&self) -> u64 {
        mix(self.0.fetch_add(1, Ordering::Relaxed))
    }
}

/// splitmix64.
fn mix(seed: u64) -> u64 {
    let z = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl State {
    fn roll(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(1);
        mix(self.rng_state)
    }

    fn check_credential(&self) -> Result<(), Refusal> {
        self.sign_in.as_ref().map_or(Ok(()), |sign_in| sign_in.check())
    }

    fn try_deletion_fence(&mut self) -> bool {
        let is_fenced = self.slow_fences == 0;
        self.slow_fences = self.slow_fences.saturating_sub(1);
        is_fenced
    }

    /// Returns true with the configured probability, in thousandths.
    fn happens(&mut self, per_mille: impl Fn(&Faults) -> u32) -> bool {
        self.roll() % 1000 < u64::from(per_mille(&self.faults))
    }
}

impl Fake {
    pub(crate) fn new(seed: u64) -> Fake {
        let replica = |node: u32| ReplicaId { node: NodeId(node), incarnation: Incarnation(u64::from(node)) };
        let nodes = (1..=NODES).map(|id| Node {
            id: NodeId(id),
            incarnation: replica(id).incarnation,
            addr: format!("node{id}:1"),
            meta: true,
            chunk: true,
            ..Node::default()
        });
        let pgs = (1..=3u8).flat_map(|factor| {
            (0..4u32).map(move |n| Pg {
                id: PgId(u32::from(factor) * 100 + n),
                factor,
                epoch: PgEpoch(1),
                members: (0..u32::from(factor))
                    .map(|at| PgMember { replica: replica((n + at) % NODES + 1), state: MemberState::Serving })
                    .collect(),
            })
        });
        let map = ClusterMap {
            version: 1,
            site: SiteId(77),
            name: "fake".into(),
            nodes: nodes.collect(),
            groups: vec![Group { id: GROUP, replicas: (1..=NODES).map(replica).collect() }],
            volumes: Vec::new(),
            pgs: pgs.collect(),
            pasts: Vec::new(),
            peers: Vec::new(),
        };
        let fake = Fake {
            state: Arc::new(Mutex::new(State {
                faults: Faults::default(),
                rng_state: seed.wrapping_mul(1_000_003),
                map,
                replaced: None,
                slow_fences: 0,
                leader: 1,
                records: BTreeMap::new(),
                chunks: BTreeMap::new(),
                files: BTreeMap::new(),
                next_client: 1,
                time: 0,
                ask: Vec::new(),
                not_open: Vec::new(),
                recalled: BTreeSet::new(),
                watched: BTreeMap::new(),
                announced: BTreeMap::new(),
                lock_recalls: BTreeSet::new(),
                full: BTreeSet::new(),
                key: 0,
                bad_node: None,
                suspected: BTreeSet::new(),
                sign_in: None,
                counts: Counts::default(),
            })),
        };
        fake.add_volume("root", 2);
        fake
    }

    /// Connects a client, with small memory limits so that tests reach them.
    pub(crate) async fn client(&self) -> Client {
        self.client_with(|_| {}).await
    }

    pub(crate) async fn client_with(&self, change: impl FnOnce(&mut ConnectOptions)) -> Client {
        let mut options = ConnectOptions::new(["node1:1", "node2:1", "node3:1"]);
        options.file_dirty_bytes = 8 << 20;
        options.client_dirty_bytes = 12 << 20;
        options.read_cache_bytes = 6 << 20;
        options.readahead_bytes = 4 << 20;
        change(&mut options);
        let seed = self.state.lock().roll();
        let mut parts = ClientEnv {
            dial: Arc::new(Tcp),
            clock: Arc::new(FakeClock(AtomicU64::new(0))),
            dice: Arc::new(FakeRng(AtomicU64::new(seed))),
        };
        let sign_in = self.state.lock().sign_in.clone();
        if let Some(sign_in) = sign_in {
            parts.dial = sign_in.clone();
            parts.clock = sign_in;
        }
        Client::connect_to(options, parts, Arc::new(self.clone()), Arc::default())
            .await
            .expect("the fake eventually replies")
    }

    /// Also writes all chunks to files, and reports them as being on `machine`.
    pub(crate) fn export_chunks(&self, dir: &Path, machine: &str) {
        let state = &mut *self.state.lock();
        for ((node, chunk), bytes) in &state.chunks {
            let path = dir.join(format!("{node} {chunk}"));
            // Use a non-zero offset, as in a segment file.
            std::fs::write(&path, [&[7; 100], &bytes[..]].concat()).expect("written");
            let about = std::fs::metadata(&path).expect("exists");
            let file = (about.dev(), about.ino());
            let sums = block_sums(*chunk, 0, bytes);
            let located = Located { machine: machine.to_string(), path, file, at: 100, sums };
            state.files.insert((*node, *chunk), located);
        }
    }

    pub(crate) fn faults(&self, faults: Faults) {
        self.state.lock().faults = faults;
    }

    pub(crate) fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    /// Sets the inodes that keep-alive replies ask about.
    pub(crate) fn ask(&self, inodes: Vec<(VolumeId, Ino)>) {
        self.state.lock().ask = inodes;
    }

    /// The inodes that clients have reported as not open.
    pub(crate) fn not_open(&self) -> Vec<(VolumeId, Ino)> {
        self.state.lock().not_open.clone()
    }

    /// Makes the disks of exactly these nodes full, without updating the cluster map.
    pub(crate) fn fill(&self, nodes: &[u32]) {
        self.state.lock().full = nodes.iter().copied().collect();
    }

    /// Updates the cluster map with the disk states. Full members start leaving a placement group if two other members
    /// have free space.
    pub(crate) fn publish_disk_states(&self) {
        let state = &mut *self.state.lock();
        let full = |node: NodeId| state.full.contains(&node.0);
        for node in &mut state.map.nodes {
            node.status = if full(node.id) { NodeStatus::Full } else { NodeStatus::Up };
        }
        for pg in &mut state.map.pgs {
            let enough = pg.members.iter().filter(|member| !full(member.replica.node)).count() >= 2;
            for member in &mut pg.members {
                let leaves = enough && full(member.replica.node);
                member.state = if leaves { MemberState::Leaving } else { MemberState::Serving };
            }
            pg.epoch.0 += 1;
        }
        state.map.version += 1;
    }

    /// Replaces the disks of all chunk servers with empty ones.
    pub(crate) fn replace_disks(&self) {
        let state = &mut *self.state.lock();
        state.chunks.clear();
        for member in state.map.pgs.iter_mut().flat_map(|pg| &mut pg.members) {
            member.state = MemberState::Behind;
        }
        state.map.version += 1;
    }

    /// Rotates the capability key, which invalidates all existing capabilities.
    pub(crate) fn rotate(&self) {
        self.state.lock().key += 1;
    }

    /// The nodes that clients have reported for returning corrupt data.
    pub(crate) fn suspected(&self) -> BTreeSet<u32> {
        self.state.lock().suspected.iter().map(|(node, _)| *node).collect()
    }

    /// Makes a node return corrupt data, after a delay of 1.5 seconds.
    pub(crate) fn bad_node(&self, node: u32, bad: bool) {
        self.state.lock().bad_node = bad.then_some(node);
    }

    fn volume_record(state: &State, name: &str, replication: u8, token: u64) -> Volume {
        let id = state.map.volumes.len() as u64 + 1;
        Volume {
            id: VolumeId(id),
            name: name.to_string(),
            space: SpaceId(id),
            group: GROUP,
            slot: SlotId(id),
            view: ViewId(id as u32),
            replication,
            tenant: TenantId(0),
            created: Timestamp::default(),
            ready: true,
            deleting: false,
            origin: None,
            token,
        }
    }
}
