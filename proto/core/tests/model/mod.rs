//! Model-based tests: the namespace and a simple in-memory tree apply the same operations, and must agree.

mod audit;
mod clones;
mod compare;
mod mirrors;
mod snapshots;
mod tree;

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::entry::{Caller, Command, Cred, Entry};
use weft_core::ids::{ChunkId, ClientId, GroupId, Ino, PgId, Seq, SpaceId, VolumeId};
use weft_core::machine::{self, Applied};
use weft_core::name::{Name, XattrName};
use weft_core::namespace::compact::{self, Gathered};
use weft_core::namespace::inode::{Extent, ExtentBody, Kind};
use weft_core::namespace::op::{AllocateMode, Commit, Op, RenameMode, SetAttr, SetTime, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::namespace::usage::Usage;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use compare::{plain, plain_refusal};
use tree::{Tree, VOLUME};

const GROUP: GroupId = GroupId(1);
const SPACE: SpaceId = SpaceId(3);
const CLIENTS: [ClientId; 2] = [ClientId(11), ClientId(12)];
/// The client that performs compaction.
const COMPACTOR: ClientId = ClientId(13);
const CHUNK_LEN: u32 = 64;

/// Random input, from which an operation is built according to the current state.
#[derive(Clone, Debug, Default)]
struct OpSeed {
    what: u8,
    who: u8,
    inodes: [u8; 3],
    names: [u8; 2],
    mode: u16,
    spans: [(u8, u8); 3],
    bits: u16,
    tick: u8,
}

fn seed() -> impl Strategy<Value = OpSeed> {
    let head = (any::<u8>(), any::<u8>(), any::<[u8; 3]>(), any::<[u8; 2]>());
    let rest = (any::<u16>(), any::<[(u8, u8); 3]>(), any::<u16>(), any::<u8>());
    (head, rest).prop_map(|((what, who, inodes, names), (mode, spans, bits, tick))| OpSeed {
        what,
        who,
        inodes,
        names,
        mode,
        spans,
        bits,
        tick,
    })
}

/// The state machine and the model, run in lockstep.
struct Harness {
    records: BTreeMap<Bytes, Bytes>,
    tree: Tree,
    clock: u64,
    last: u64,
    seqs: [u64; 2],
    chunks: Vec<ChunkId>,
    /// Whether snapshots may retain chunks that the model has freed.
    snapshots: bool,
    /// The data gathered for a pending compaction.
    gathered: Option<(Ino, Gathered)>,
    /// The number of chunks created by compaction.
    compacted: u64,
    /// All requests with their replies.
    log: Vec<(Entry, Result<Outcome, Refusal>)>,
}

impl Harness {
    fn new() -> Harness {
        let start = 1_000_000_000;
        let mut pair = Harness {
            records: BTreeMap::new(),
            tree: Tree::new(Timestamp::from_nanos(start)),
            clock: start,
            last: start,
            seqs: [0; 2],
            chunks: Vec::new(),
            snapshots: false,
            gathered: None,
            compacted: 0,
            log: Vec::new(),
        };
        let attach = AttachVolume { volume: VOLUME, space: SPACE, mode: 0o777, uid: 0, gid: 0 };
        pair.own(Command::AttachVolume(attach)).expect("a volume");
        for client in [CLIENTS[0], CLIENTS[1], COMPACTOR] {
            pair.own(Command::OpenSession { client, space: SPACE }).expect("a session");
        }
        pair
    }

    fn apply(&mut self, entry: &Entry) -> Applied {
        let applied = machine::apply(&self.records, GROUP, entry).expect("in-memory store");
        for (key, change) in applied.changes.clone() {
            match change {
                Some(value) => drop(self.records.insert(key, value)),
                None => drop(self.records.remove(&key)),
            }
        }
        applied
    }

    fn own(&mut self, command: Command) -> Result<Outcome, Refusal> {
        let entry = Entry { time: Timestamp::from_nanos(self.last), caller: None, command };
        self.apply(&entry).reply
    }

    fn step(&mut self, seed: &OpSeed) {
        if seed.what >= 250 {
            return self.housekeeping(seed);
        }
        if seed.what >= 240 {
            return self.compaction(seed);
        }
        // The leader's clock may jump back; the group's time never does.
        self.clock = if seed.tick < 20 { self.clock.saturating_sub(5_000) } else { self.clock + u64::from(seed.tick) };
        self.last = self.last.max(self.clock);
        let op = self.op(seed);
        let at = usize::from(seed.who & 1);
        let client = CLIENTS[at];
        self.seqs[at] += 1;
        let cred = match seed.who >> 1 & 3 {
            0 | 1 => Cred::root(),
            2 => Cred { uid: 1000, gid: 1000, gids: vec![2000], ..Cred::default() },
            _ => Cred { uid: 1001, gid: 2000, gids: vec![], ..Cred::default() },
        };
        let caller = Caller { client, space: SPACE, seq: Seq(self.seqs[at]), acked_below: Seq(0), cred: cred.clone() };
        let entry = Entry {
            time: Timestamp::from_nanos(self.clock),
            caller: Some(caller),
            command: Command::Op { volume: self.tree.volume, op: op.clone() },
        };
        let applied = self.apply(&entry);
        let expected = self.tree.run(Timestamp::from_nanos(self.last), client, &cred, &op);
        assert_eq!(
            plain(applied.reply.clone()),
            expected.map_err(|refusal| plain_refusal(&refusal)),
            "{op:?} by {}",
            cred.uid
        );
        self.log.push((entry, applied.reply));
    }

    fn housekeeping(&mut self, seed: &OpSeed) {
        let pending = machine::pending(&self.records, 100).expect("in-memory store");
        for (volume, ino) in pending.cuts {
            self.own(Command::Step(Step::FinishCut { volume, ino })).expect("a step");
        }
        if seed.what >= 253 {
            // Pick any inode, to check that reclaiming a linked one does nothing.
            let ino = self.known(seed.inodes[0]);
            let volume = self.tree.volume;
            let more = self.own(Command::Step(Step::ReapOrphans { volume, inos: vec![ino] })).expect("a step");
            assert_eq!(more, Outcome::Stepped { more: false });
            self.tree.reap(ino.0);
        } else {
            let (max_bytes, max_inodes) = if seed.bits & 1 == 0 { (0, 0) } else { (300, 12) };
            let volume = self.tree.volume;
            self.own(Command::SetQuota { volume, max_bytes, max_inodes }).expect("a quota");
            self.tree.max_bytes = max_bytes;
            self.tree.max_inodes = max_inodes;
        }
    }

    /// Alternates between gathering a file's inline data and, possibly many operations later, compacting it.
    fn compaction(&mut self, seed: &OpSeed) {
        let Some((ino, gathered)) = self.gathered.take() else {
            let ino = self.file(seed.inodes[0]);
            let from = u64::from(seed.spans[0].0) / 4;
            let volume = self.tree.volume;
            let gathered = compact::gather(&self.records, volume, ino, from).expect("in-memory store");
            self.gathered = gathered.map(|gathered| (ino, gathered));
            if seed.bits & 1 == 0 {
                self.compaction_of_all(ino);
            }
            return;
        };
        let volume = self.tree.volume;
        let chunk = ChunkId { client: COMPACTOR, counter: self.compacted };
        self.compacted += 1;
        std::rc::Rc::make_mut(&mut self.tree.compacted).insert(chunk, gathered.bytes.clone());
        let pieces = gathered.pieces;
        self.own(Command::Step(Step::Compact { volume, ino, chunk, pg: PgId(2), pieces })).expect("a step");
        let mut from = Some(0);
        while let Some(offset) = from {
            let query = Query::Map { ino, offset, limit: 100 };
            let answer =
                machine::query(&self.records, volume, ClientId(0), &Cred::root(), &query).expect("in-memory store");
            // The file has been deleted since, so nothing was compacted.
            let Ok(Answer::Map { extents, more_from, .. }) = answer else { return };
            for extent in extents {
                if let ExtentBody::Chunk { chunk: its, at, .. } = extent.body
                    && its == chunk
                {
                    let bytes = &gathered.bytes[at as usize..][..extent.len as usize];
                    self.tree.compact(ino.0, extent.offset, chunk, bytes);
                }
            }
            from = more_from;
        }
    }

    /// Compacts immediately, and checks that all the gathered data was moved.
    fn compaction_of_all(&mut self, ino: Ino) {
        let Some((_, gathered)) = self.gathered.clone() else { return };
        let from = gathered.pieces.first().map_or(u64::MAX, |piece| piece.offset);
        self.compaction(&OpSeed::default());
        let again = compact::gather(&self.records, self.tree.volume, ino, from).expect("in-memory store");
        assert_eq!(again.expect("a file").extents, 0);
    }

    /// Usually an existing inode, and occasionally a missing one.
    fn known(&self, choice: u8) -> Ino {
        let inos: Vec<u64> = self.tree.nodes.keys().copied().chain([9999]).collect();
        Ino(inos[usize::from(choice) % inos.len()])
    }

    /// Usually a directory.
    fn dir(&self, choice: u8) -> Ino {
        if choice >= 240 {
            return self.known(choice);
        }
        let dirs: Vec<u64> =
            self.tree.nodes.iter().filter(|(_, node)| node.kind == Kind::Directory).map(|(ino, _)| *ino).collect();
        Ino(dirs[usize::from(choice) % dirs.len()])
    }

    /// Usually a regular file.
    fn file(&self, choice: u8) -> Ino {
        let files: Vec<u64> =
            self.tree.nodes.iter().filter(|(_, node)| node.kind == Kind::File).map(|(ino, _)| *ino).collect();
        if choice >= 240 || files.is_empty() {
            self.known(choice)
        } else {
            Ino(files[usize::from(choice) % files.len()])
        }
    }

    fn op(&mut self, seed: &OpSeed) -> Op {
        let name_of =
            |choice: u8| Name::parse(vec![b'a' + choice % 4; 1 + usize::from(choice / 64)]).expect("a valid name");
        let parent = self.dir(seed.inodes[0]);
        let name = name_of(seed.names[0]);
        let new_name = name_of(seed.names[1]);
        let mode = seed.mode & 0o7777 | if seed.bits & 0x8000 == 0 { 0o700 } else { 0 };
        let ino = self.known(seed.inodes[1]);
        let file = self.file(seed.inodes[1]);
        let offset = u64::from(seed.spans[0].0) / 2;
        let len = u64::from(seed.spans[0].1) / 4;
        match seed.what % 25 {
            0 | 1 => Op::Mkdir { parent, name, mode },
            2 | 3 => Op::Create { parent, name, mode, exclusive: seed.bits & 1 == 0 },
            4 => {
                let kinds = [Kind::File, Kind::Fifo, Kind::Socket, Kind::CharDevice, Kind::BlockDevice];
                Op::Mknod {
                    parent,
                    name,
                    kind: kinds[usize::from(seed.bits % 5)],
                    mode,
                    rdev: 0x103 * u32::from(seed.tick % 2),
                }
            }
            5 => Op::Symlink { parent, name, target: Bytes::from(vec![b't'; usize::from(seed.bits % 3)]) },
            6 => Op::Link { ino: if seed.bits & 3 == 0 { ino } else { file }, parent, name },
            7 => Op::Unlink { parent, name },
            8 => Op::Rmdir { parent, name },
            9..=11 => {
                let modes = [
                    RenameMode::Replace,
                    RenameMode::Whiteout,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                    RenameMode::WhiteoutNoReplace,
                ];
                let new_parent = if seed.bits & 8 == 0 { parent } else { self.dir(seed.inodes[2]) };
                Op::Rename { parent, name, new_parent, new_name, mode: modes[usize::from(seed.bits % 5)] }
            }
            12 | 13 => Op::Setattr { ino, set: set_attr(seed) },
            14 => Op::Truncate { ino: file, size: offset, set: SetAttr::default(), opened: seed.bits & 1 == 0 },
            15..=19 => {
                let count = usize::from(seed.bits % 4);
                let extents = seed.spans.iter().take(count).enumerate();
                let extents = extents.map(|(nth, &(offset, len))| self.extent(seed, file, nth, offset, len)).collect();
                Op::Commit(Commit {
                    ino: file,
                    extents,
                    size_at_least: if seed.bits & 0x40 == 0 { 0 } else { offset },
                    mtime: (seed.bits & 0x80 == 0).then(|| Timestamp::from_nanos(u64::from(seed.mode))),
                    set: if seed.bits & 0x300 == 0 { set_attr(seed) } else { SetAttr::default() },
                    clear_suid: seed.bits & 0x400 == 0,
                })
            }
            20 | 21 => {
                let modes = [
                    AllocateMode::Reserve,
                    AllocateMode::ReserveKeepSize,
                    AllocateMode::PunchHole,
                    AllocateMode::ZeroRange,
                    AllocateMode::ZeroRangeKeepSize,
                ];
                Op::Allocate { ino: file, mode: modes[usize::from(seed.bits % 5)], offset, len }
            }
            22 => Op::CopyRange {
                source_volume: self.tree.volume,
                source: self.file(seed.inodes[2]),
                source_offset: u64::from(seed.spans[1].0) / 2,
                target: file,
                target_offset: offset,
                len: len * 3,
            },
            23 => {
                let modes = [XattrMode::Set, XattrMode::Create, XattrMode::Replace];
                let mode = modes[usize::from(seed.bits % 3)];
                Op::SetXattr { ino, name: attribute(seed), value: Bytes::from(vec![1; len as usize]), mode }
            }
            _ if seed.bits & 1 == 0 => Op::Tmpfile { parent, mode },
            _ => Op::RemoveXattr { ino, name: attribute(seed) },
        }
    }

    /// The chunks that a write to `file` may reuse. With snapshots, the model cannot tell which chunks are freed, so
    /// only those in other files qualify: the write cannot drop their last reference.
    fn known_chunks(&self, file: Ino) -> Vec<ChunkId> {
        let named = if self.snapshots { self.tree.chunks_of_other_files(file.0) } else { Default::default() };
        self.chunks.iter().copied().filter(|chunk| !self.snapshots || named.contains(chunk)).collect()
    }

    fn extent(&mut self, seed: &OpSeed, file: Ino, nth: usize, offset: u8, len: u8) -> Extent {
        let len = u32::from(len) % 40 + 1;
        let known = self.known_chunks(file);
        let body = match (seed.bits >> (2 * nth)) % 4 {
            0 => ExtentBody::Inline((0..len).map(|i| (u32::from(seed.tick) + i) as u8).collect()),
            1 => ExtentBody::Zero,
            2 if !known.is_empty() => {
                // Reuse a chunk that any client uploaded earlier.
                let chunk = known[usize::from(seed.mode) % known.len()];
                ExtentBody::Chunk { chunk, pg: PgId(1), at: u32::from(seed.tick) % 24, chunk_len: CHUNK_LEN }
            }
            _ => {
                let client = CLIENTS[usize::from(seed.who & 1)];
                let chunk = ChunkId { client, counter: self.chunks.len() as u64 };
                self.chunks.push(chunk);
                ExtentBody::Chunk { chunk, pg: PgId(1), at: u32::from(seed.tick) % 24, chunk_len: CHUNK_LEN }
            }
        };
        Extent { offset: u64::from(offset) / 2, len, body }
    }

    fn compare(&self) {
        compare::compare(&self.records, &self.tree, SPACE, &self.chunks);
    }

    /// Retries every request, and checks that each gets the same reply and changes nothing.
    fn replay(&mut self) {
        for (entry, reply) in std::mem::take(&mut self.log) {
            let applied = self.apply(&entry);
            assert_eq!(applied.reply, reply, "{entry:?}");
            assert!(applied.changes.is_empty(), "a repeated request changed {:?}", applied.changes);
        }
    }
}

/// A volume's usage breakdown.
fn usage(records: &BTreeMap<Bytes, Bytes>, volume: VolumeId) -> Usage {
    let answer = machine::query(records, volume, ClientId(0), &Cred::root(), &Query::Usage);
    match answer.expect("in-memory store") {
        Ok(Answer::Usage(usage)) => *usage,
        other => panic!("{other:?}"),
    }
}

fn set_attr(seed: &OpSeed) -> SetAttr {
    let bit = |n: u16| seed.bits >> n & 1 == 1;
    let time = |n: u16| {
        let time = if bit(n + 1) { SetTime::Now } else { SetTime::To(Timestamp::from_nanos(u64::from(seed.mode))) };
        bit(n).then_some(time)
    };
    SetAttr {
        mode: bit(4).then_some(seed.mode & 0o7777),
        uid: bit(5).then_some([0, 1000, 1001][usize::from(seed.tick % 3)]),
        gid: bit(6).then_some([0, 1000, 2000][usize::from(seed.tick / 3 % 3)]),
        atime: time(10),
        mtime: time(12),
        ctime: None,
    }
}

fn attribute(seed: &OpSeed) -> XattrName {
    let names = ["user.a", "user.ab", "trusted.t", "weft.x", "security.capability"];
    XattrName::parse(names[usize::from(seed.names[0] % 5)]).expect("a valid name")
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn namespace_matches_the_model(seeds in prop::collection::vec(seed(), 1..150)) {
        let mut pair = Harness::new();
        for (nth, seed) in seeds.iter().enumerate() {
            pair.step(seed);
            if nth % 16 == 0 {
                pair.compare();
            }
        }
        pair.compare();
        pair.replay();
        pair.compare();
    }
}
