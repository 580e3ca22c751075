//! Write leases: conflicts, the holder's write-back cache, and its equivalence with the group.

use proptest::prelude::*;
use weft_core::codec;
use weft_core::entry::{Caller, Command, Cred};
use weft_core::ids::{ChunkId, ClientId, Ino, PgId, Seq};
use weft_core::limits::{MAX_LEASES, MAX_WRITE_BACK_OPS};
use weft_core::machine;
use weft_core::name::XattrName;
use weft_core::namespace::inode::{Attr, Extent, ExtentBody};
use weft_core::namespace::lease::{self, LocalResult, Route, WriteBackCache, WriteBackItem};
use weft_core::namespace::lock::LockSet;
use weft_core::namespace::op::{Commit, Op, RenameMode, SetAttr, SetTime, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::group::{CLIENT, Group, SPACE, VOLUME, commit, inline, name};

pub(crate) const OTHER: ClientId = ClientId(78);

pub(crate) fn mkdir(parent: Ino, of: &str) -> Op {
    Op::Mkdir { parent, name: name(of), mode: 0o755 }
}

pub(crate) fn create(parent: Ino, of: &str) -> Op {
    Op::Create { parent, name: name(of), mode: 0o644, exclusive: true }
}

/// A group with a directory that [`CLIENT`] has leased, and that client's cache.
fn leased(numbers: u32) -> (Group, WriteBackCache, Ino) {
    let mut group = Group::new();
    group.open(OTHER);
    let Ok(Outcome::Created { attr: dir, .. }) = group.ask(mkdir(Ino::ROOT, "dir")) else { panic!("a directory") };
    let mut local = WriteBackCache::new(VOLUME, CLIENT, SPACE);
    take(&mut group, &mut local, dir.ino, numbers);
    (group, local, dir.ino)
}

fn take(group: &mut Group, local: &mut WriteBackCache, dir: Ino, numbers: u32) {
    match group.ask(Op::Lease { dir, numbers }) {
        Ok(Outcome::Leased { first, dir, .. }) => local.lease(&dir, first, numbers),
        other => panic!("{other:?}"),
    }
}

/// Applies an operation as another client.
pub(crate) fn other(group: &mut Group, seq: u64, op: Op) -> Result<Outcome, Refusal> {
    let caller = Caller { client: OTHER, space: SPACE, seq: Seq(seq), acked_below: Seq(0), cred: Cred::root() };
    let entry = group.request(caller, op);
    group.apply(&entry).reply
}

fn other_asks(group: &Group, query: &Query) -> Result<Answer, Refusal> {
    machine::query(&group.records, VOLUME, OTHER, &Cred::root(), query).expect("in-memory store")
}

pub(crate) fn held(local: &mut WriteBackCache, root: Ino, time: u64, op: &Op) -> (Outcome, WriteBackItem) {
    match local.apply(root, Timestamp::from_nanos(time), &Cred::root(), op) {
        LocalResult::Done(outcome, item, _) => (outcome, *item),
        other => panic!("{op:?}: {other:?}"),
    }
}

#[test]
fn write_lease_blocks_other_clients_until_released() {
    let (mut group, mut local, dir) = leased(16);
    let refused = Err(Refusal::Leased { volume: VOLUME, dir });
    let (_, item) = held(&mut local, dir, 5_000, &create(dir, "file"));

    let ways_in = [
        Query::Lookup { parent: Ino::ROOT, name: name("dir") },
        Query::Lookup { parent: dir, name: name("file") },
        Query::Getattr { ino: dir },
        Query::Readdir { dir, after: None, limit: 10, with_attrs: false },
        Query::Readdir { dir: Ino::ROOT, after: None, limit: 10, with_attrs: true },
        Query::Access { ino: dir, mask: 1 },
        Query::ListXattr { ino: dir },
    ];
    for query in &ways_in {
        assert_eq!(other_asks(&group, query), Err(Refusal::Leased { volume: VOLUME, dir }), "{query:?}");
    }
    assert!(other_asks(&group, &Query::Getattr { ino: Ino::ROOT }).is_ok());
    let rename = Op::Rename {
        parent: Ino::ROOT,
        name: name("dir"),
        new_parent: Ino::ROOT,
        new_name: name("moved"),
        mode: RenameMode::Replace,
    };
    let changes = [
        create(dir, "other"),
        mkdir(dir, "other"),
        Op::Rmdir { parent: Ino::ROOT, name: name("dir") },
        Op::Setattr { ino: dir, set: SetAttr::default() },
        Op::Lease { dir, numbers: 1 },
        rename.clone(),
    ];
    for (seq, op) in (1..).zip(changes) {
        assert_eq!(other(&mut group, seq, op.clone()), refused, "{op:?}");
        // The holder may not bypass its own cache either, which would become stale.
        if !matches!(op, Op::Lease { .. }) {
            assert_eq!(group.ask(op.clone()), refused, "{op:?}");
        }
    }
    assert_eq!(
        group.ask(Op::Held { items: vec![item], give_up: vec![dir] }),
        Ok(Outcome::Held { refused: Vec::new() })
    );
    assert!(other_asks(&group, &ways_in[1]).is_ok(), "the write-back was applied");
    // The lease conflict was not cached as a reply, so a retry succeeds.
    assert!(other(&mut group, 6, rename).is_ok());
}

#[test]
fn leased_directory_can_be_removed_in_its_write_back_batch() {
    let (mut group, mut local, dir) = leased(16);
    let removal = |root| {
        let op = Op::Rmdir { parent: Ino::ROOT, name: name("dir") };
        WriteBackItem { root, new_ino: None, time: Timestamp::from_nanos(7_000), cred: Cred::root(), op }
    };
    let made = held(&mut local, dir, 5_000, &create(dir, "file")).1;
    assert_eq!(local.empty(dir), None);
    let sent = group.ask(Op::Held { items: vec![made, removal(dir)], give_up: Vec::new() });
    assert_eq!(sent, Ok(Outcome::Held { refused: vec![(1, Refusal::NotEmpty { ino: dir })] }));
    let removed = held(&mut local, dir, 6_000, &Op::Unlink { parent: dir, name: name("file") }).1;
    assert_eq!(local.empty(dir).map(|attr| (attr.ino, attr.parent)), Some((dir, Ino::ROOT)));
    // If another client has leased the parent, the holder must send the rmdir separately, after the lease.
    assert!(other(&mut group, 1, Op::Share { dirs: vec![Ino::ROOT] }).is_ok());
    let sent = group.ask(Op::Held { items: vec![removed, removal(dir)], give_up: Vec::new() });
    assert_eq!(sent, Ok(Outcome::Held { refused: vec![(1, Refusal::Leased { volume: VOLUME, dir: Ino::ROOT })] }));
    assert!(other(&mut group, 2, Op::Held { items: Vec::new(), give_up: vec![Ino::ROOT] }).is_ok());
    let sent = group.ask(Op::Held { items: vec![removal(dir)], give_up: Vec::new() });
    assert_eq!(sent, Ok(Outcome::Held { refused: Vec::new() }));
    assert_eq!((group.attr(dir).nlink, group.attr(Ino::ROOT).size), (0, 0));
    assert!(group.ask(Op::Held { items: Vec::new(), give_up: vec![dir] }).is_ok());
    assert_eq!(lease::lease_list(&group.records), Ok(Vec::new()));
    group.check();
}

#[test]
fn releasing_one_lease_leaves_the_cache_of_another() {
    let (mut group, mut local, dir) = leased(16);
    let Ok(Outcome::Created { attr, .. }) = group.ask(mkdir(Ino::ROOT, "other")) else { panic!("a directory") };
    let other = attr.ino;
    take(&mut group, &mut local, other, 16);
    let mut below = |root| match held(&mut local, root, 5_000, &mkdir(root, "below")).0 {
        Outcome::Created { attr, .. } => attr.ino,
        made => panic!("{made:?}"),
    };
    let mine = below(dir);
    let theirs = below(other);
    assert_eq!((local.dirs_under(dir), local.dirs_under(other)), (vec![dir, mine], vec![other, theirs]));
    local.release(dir);
    assert_eq!((local.dirs_under(dir), local.dirs_under(other)), (Vec::new(), vec![other, theirs]));
    assert_eq!([dir, mine, other, theirs].map(|ino| local.root_of(ino)), [None, None, Some(other), Some(other)]);
}

/// Leases a non-empty directory. Returns false if the group refuses or the entries cannot be cached.
fn adopt(group: &mut Group, local: &mut WriteBackCache, dir: Ino) -> bool {
    let Ok(Outcome::Leased { first, dir: attr, .. }) = group.ask(Op::Lease { dir, numbers: 64 }) else { return false };
    local.lease(&attr, first, 64);
    let all = Query::Readdir { dir, after: None, limit: 100, with_attrs: true };
    let Ok(Answer::Entries { entries, .. }) = group.query(all) else { panic!("listed") };
    let adopted = local.adopt(dir, &entries);
    if !adopted {
        assert!(group.ask(Op::Held { items: Vec::new(), give_up: vec![dir] }).is_ok());
        local.release(dir);
    }
    adopted
}

/// Creates a directory with three files and a symlink. With `linked`, one file has a second link outside it.
fn populated_dir(group: &mut Group, linked: bool) -> (Ino, Vec<Ino>) {
    let Ok(Outcome::Created { attr: dir, .. }) = group.ask(mkdir(Ino::ROOT, "dir")) else { panic!("a directory") };
    let mut files = Vec::new();
    for of in ["a", "b", "c"] {
        let Ok(Outcome::Created { attr, .. }) = group.ask(create(dir.ino, of)) else { panic!("a file") };
        assert!(group.ask(commit(attr.ino, vec![inline(3, b"there before")])).is_ok());
        files.push(attr.ino);
    }
    let link = Op::Symlink { parent: dir.ino, name: name("d"), target: "target".into() };
    let Ok(Outcome::Created { attr, .. }) = group.ask(link) else { panic!("a link") };
    files.push(attr.ino);
    if linked {
        assert!(group.ask(Op::Link { ino: files[0], parent: Ino::ROOT, name: name("outside") }).is_ok());
    }
    (dir.ino, files)
}

#[test]
fn write_lease_covers_existing_files_accessed_by_inode_number() {
    let mut group = Group::new();
    group.open(OTHER);
    let (dir, files) = populated_dir(&mut group, false);
    let mut local = WriteBackCache::new(VOLUME, CLIENT, SPACE);
    assert!(adopt(&mut group, &mut local, dir));
    let refused = Err(Refusal::Leased { volume: VOLUME, dir });
    let (Outcome::Removed { attr }, item) = held(&mut local, dir, 5_000, &Op::Unlink { parent: dir, name: name("a") })
    else {
        panic!("removed")
    };
    assert_eq!((attr.ino, attr.nlink), (files[0], 0));
    for query in [
        Query::Getattr { ino: files[0] },
        Query::Open { ino: files[1], read: true, write: false },
        Query::Readlink { ino: files[3] },
    ] {
        assert_eq!(other_asks(&group, &query), Err(Refusal::Leased { volume: VOLUME, dir }), "{query:?}");
    }
    let changes = [
        Op::Setattr { ino: files[1], set: SetAttr::default() },
        commit(files[1], vec![inline(0, b"x")]),
        Op::Link { ino: files[1], parent: Ino::ROOT, name: name("way out") },
    ];
    for (seq, op) in (1..).zip(changes) {
        assert_eq!(other(&mut group, seq, op.clone()), refused, "{op:?}");
    }
    // Existing data is read from the server, and writing it releases the lease.
    let open = Query::Open { ino: files[1], read: true, write: true };
    assert_eq!(
        (local.route_query(&open), local.route(&commit(files[1], Vec::new()))),
        (Route::Away, Route::Break(vec![dir]))
    );
    let lock = Op::Lock { ino: files[1], held: LockSet::default(), alone: true };
    assert_eq!(local.route(&lock), Route::Break(vec![dir]), "a lock holder may need to commit before it unlocks");
    held(&mut local, dir, 6_000, &Op::Setattr { ino: files[1], set: SetAttr { mode: Some(0), ..SetAttr::default() } });
    assert_eq!(local.route_query(&open), Route::Through(vec![dir]), "the group has not seen the new permissions yet");
    assert!(group.ask(Op::Held { items: vec![item], give_up: vec![dir] }).is_ok());
    assert!(matches!(other_asks(&group, &Query::Getattr { ino: files[0] }), Ok(Answer::Attr(attr)) if attr.nlink == 0));
    assert!(other(&mut group, 4, Op::Setattr { ino: files[1], set: SetAttr::default() }).is_ok());
}

#[test]
fn directory_with_hard_links_or_subdirectories_is_not_leased() {
    let mut group = Group::new();
    let (dir, _) = populated_dir(&mut group, true);
    let mut local = WriteBackCache::new(VOLUME, CLIENT, SPACE);
    assert!(!adopt(&mut group, &mut local, dir), "a file has a second link");
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("outside") }).is_ok());
    assert!(!adopt(&mut group, &mut local, dir), "the file's parent hint points elsewhere");
    assert!(group.ask(Op::Unlink { parent: dir, name: name("a") }).is_ok());
    assert!(adopt(&mut group, &mut local, dir));
    assert!(group.ask(Op::Held { items: Vec::new(), give_up: vec![dir] }).is_ok());
    local.release(dir);
    assert!(local.bytes() < 512 && group.ask(mkdir(dir, "sub")).is_ok());
    assert!(!adopt(&mut group, &mut local, dir), "another client may be using the subdirectory");
}

#[test]
fn write_backs_after_revocation_fail_individually() {
    let (mut group, mut local, dir) = leased(16);
    let items: Vec<WriteBackItem> = ["a", "b"].map(|of| held(&mut local, dir, 5_000, &create(dir, of)).1).into();
    let revoke = |client| Command::Revoke { volume: VOLUME, dir, client };
    group.own(revoke(OTHER));
    assert!(other_asks(&group, &Query::Getattr { ino: dir }).is_err(), "revoking a non-holder has no effect");
    group.own(revoke(CLIENT));
    assert!(other_asks(&group, &Query::Getattr { ino: dir }).is_ok());
    let refused = vec![(0, Refusal::NoLease { dir }), (1, Refusal::NoLease { dir })];
    assert_eq!(group.ask(Op::Held { items, give_up: vec![dir] }), Ok(Outcome::Held { refused }));
    assert_eq!(group.attr(dir).size, 0);
}

#[test]
fn ending_a_session_releases_its_leases() {
    let (mut group, _, dir) = leased(16);
    group.own(Command::EndSession { client: CLIENT, space: SPACE });
    assert!(other_asks(&group, &Query::Getattr { ino: dir }).is_ok());
    assert_eq!((lease::lease_list(&group.records), group.lease_records()), (Ok(Vec::new()), 0));
}

#[test]
fn write_leases_are_limited_by_inode_type_count_and_quota() {
    let (mut group, _, dir) = leased(16);
    let unsupported = |reply| matches!(reply, Err(Refusal::Unsupported { .. }));
    let file = group.create("file").ino;
    assert!(unsupported(group.ask(Op::Lease { dir: file, numbers: 1 })));
    assert!(unsupported(group.ask(Op::Lease { dir: Ino::ROOT, numbers: 1 })), "the root cannot be leased");
    for at in 1..MAX_LEASES {
        let Ok(Outcome::Created { attr, .. }) = group.ask(mkdir(Ino::ROOT, &format!("d{at}"))) else { panic!() };
        assert!(group.ask(Op::Lease { dir: attr.ino, numbers: 1 }).is_ok());
    }
    let Ok(Outcome::Created { attr, .. }) = group.ask(mkdir(Ino::ROOT, "more")) else { panic!() };
    assert!(unsupported(group.ask(Op::Lease { dir: attr.ino, numbers: 1 })));
    assert!(group.ask(Op::Held { items: Vec::new(), give_up: vec![dir] }).is_ok());
    assert!(group.ask(Op::Lease { dir: attr.ino, numbers: 1 }).is_ok());
    let limit = Command::SetQuota { volume: VOLUME, max_bytes: 0, max_inodes: 1000 };
    assert!(
        matches!(group.own(limit.clone()).reply, Err(Refusal::Leased { volume: VOLUME, .. })),
        "setting a quota recalls the leases first"
    );
    let held = lease::lease_list(&group.records).unwrap().into_iter().map(|lease| lease.dir).collect();
    assert!(group.ask(Op::Held { items: Vec::new(), give_up: held }).is_ok());
    assert_eq!(group.own(limit).reply, Ok(Outcome::Done));
    assert!(unsupported(group.ask(Op::Lease { dir: attr.ino, numbers: 1 })), "write-backs might exceed the quota");
}

#[test]
fn leasing_a_large_directory_needs_its_feature_level() {
    use weft_core::level::FeatureLevel;
    let (mut group, _, dir) = leased(1);
    assert!(group.ask(Op::Held { items: Vec::new(), give_up: vec![dir] }).is_ok());
    for n in 0..=weft_core::limits::MAX_LEASED_ENTRIES {
        assert!(group.ask(create(dir, &n.to_string())).is_ok());
    }
    for (level, leased) in [(FeatureLevel::EXTENSIONS, false), (FeatureLevel::LARGE_LEASES, true)] {
        assert!(group.own(Command::RaiseFeatureLevel(level.0)).reply.is_ok());
        assert_eq!(group.ask(Op::Lease { dir, numbers: 1 }).is_ok(), leased, "level {level}");
    }
}

#[test]
fn inode_numbers_must_be_reserved_and_unused() {
    let (mut group, mut local, dir) = leased(4);
    let (_, item) = held(&mut local, dir, 5_000, &create(dir, "a"));
    let again = WriteBackItem { op: create(dir, "b"), ..item.clone() };
    let beyond = WriteBackItem { op: create(dir, "c"), new_ino: Some(Ino(10_000)), ..item.clone() };
    let none = WriteBackItem { op: create(dir, "d"), new_ino: None, ..item.clone() };
    let Ok(Outcome::Held { refused }) =
        group.ask(Op::Held { items: vec![item, again, beyond, none], give_up: Vec::new() })
    else {
        panic!("made")
    };
    assert_eq!(refused.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [1, 2, 3]);
    for of in ["b", "c", "d"] {
        held(&mut local, dir, 6_000, &create(dir, of));
    }
    let more = local.apply(dir, Timestamp::from_nanos(7_000), &Cred::root(), &create(dir, "e"));
    assert!(matches!(more, LocalResult::Elsewhere), "{more:?}");
    take(&mut group, &mut local, dir, 4);
    held(&mut local, dir, 8_000, &create(dir, "e"));
}

#[test]
fn write_back_batch_is_bounded() {
    let (mut group, mut local, dir) = leased(4096);
    let item = held(&mut local, dir, 5_000, &create(dir, "a")).1;
    let many = vec![item; MAX_WRITE_BACK_OPS + 1];
    assert!(matches!(group.ask(Op::Held { items: many, give_up: Vec::new() }), Err(Refusal::TooLarge { .. })));
    // If a batch changes too many records, its last mutations fail and the group stays consistent.
    let items: Vec<WriteBackItem> = (0..MAX_WRITE_BACK_OPS)
        .map(|at| held(&mut local, dir, 5_000, &mkdir(dir, &format!("directory {at}"))).1)
        .collect();
    let Ok(Outcome::Held { refused }) = group.ask(Op::Held { items, give_up: Vec::new() }) else { panic!("made") };
    assert!(refused.iter().all(|(_, refusal)| matches!(refusal, Refusal::TooLarge { .. })), "{refused:?}");
    assert_eq!(machine::recount(&group.records), Ok(Vec::new()));
}

#[test]
fn lease_releases_count_towards_the_change_limit() {
    let (mut group, mut local, dir) = leased(64);
    let mut dirs = vec![dir];
    for at in 1..MAX_LEASES {
        let Ok(Outcome::Created { attr, .. }) = group.ask(mkdir(Ino::ROOT, &format!("d{at}"))) else { panic!() };
        assert!(group.ask(Op::Lease { dir: attr.ino, numbers: 1 }).is_ok());
        dirs.push(attr.ino);
    }
    let (Outcome::Created { attr: file, .. }, made) = held(&mut local, dir, 5_000, &create(dir, "file")) else {
        panic!()
    };
    let mut items = vec![made];
    // The most records that a hostile client can change in one entry.
    for (nth, count) in (0..).zip([512, 512, 512, 512, 512, 512, 512, 424, 60]) {
        let extents = (0..count)
            .map(|at| Extent { offset: nth * 10_000 + 2 * at, len: 1, body: ExtentBody::Inline(vec![1].into()) })
            .collect();
        let commit = Commit {
            ino: file.ino,
            extents,
            size_at_least: 0,
            mtime: None,
            set: SetAttr::default(),
            clear_suid: false,
        };
        let time = Timestamp::from_nanos(5_000);
        let cred = Cred::root();
        items.push(WriteBackItem { root: dir, new_ino: None, time, cred, op: Op::Commit(commit) });
    }
    // The entry must stay within its limit, or applying it would crash every replica.
    assert!(group.ask(Op::Held { items, give_up: dirs }).is_ok());
    assert_eq!(lease::lease_list(&group.records), Ok(Vec::new()));
    assert_eq!(machine::recount(&group.records), Ok(Vec::new()));
}

#[test]
fn nested_write_back_batches_do_not_decode() {
    let held = |op| WriteBackItem { root: Ino(2), new_ino: None, time: Timestamp::default(), cred: Cred::root(), op };
    let nested = Op::Held { items: Vec::new(), give_up: Vec::new() };
    assert!(codec::decode_held(&codec::encode_held(&vec![held(nested)])).is_err());
    let op = Op::Unlink { parent: Ino(2), name: name("a") };
    assert_eq!(codec::decode_held(&codec::encode_held(&vec![held(op.clone())])), Ok(vec![held(op)]));
}

#[test]
fn requests_are_routed_to_the_cache_or_the_server() {
    let (mut group, mut local, dir) = leased(64);
    let outside = group.create("outside").ino;
    let (Outcome::Created { attr: file, .. }, _) = held(&mut local, dir, 5_000, &create(dir, "file")) else { panic!() };
    let rename = |parent, new_parent| Op::Rename {
        parent,
        name: name("file"),
        new_parent,
        new_name: name("moved"),
        mode: RenameMode::Replace,
    };
    let commit = |ino| {
        Op::Commit(Commit {
            ino,
            extents: Vec::new(),
            size_at_least: 9,
            mtime: None,
            set: SetAttr::default(),
            clear_suid: false,
        })
    };
    assert_eq!(local.route(&create(Ino::ROOT, "x")), Route::Away);
    assert_eq!(local.route(&rename(dir, dir)), Route::Here(dir));
    assert_eq!(local.route(&rename(dir, Ino::ROOT)), Route::Break(vec![dir]));
    assert_eq!(local.route(&rename(Ino::ROOT, dir)), Route::Break(vec![dir]));
    assert_eq!(local.route(&Op::Link { ino: outside, parent: dir, name: name("l") }), Route::Break(vec![dir]));
    assert_eq!(local.route(&commit(file.ino)), Route::Here(dir));
    assert_eq!(local.route(&commit(outside)), Route::Away);
    local.forget_maps(&[file.ino].into());
    assert_eq!(local.route(&commit(file.ino)), Route::Here(dir), "the map was not evicted");
    local.forget_maps(&Default::default());
    assert_eq!(local.route(&commit(file.ino)), Route::Through(vec![dir]));
    assert_eq!(local.route_query(&Query::Open { ino: file.ino, read: true, write: false }), Route::Through(vec![dir]));
    assert_eq!(local.route_query(&Query::Getattr { ino: file.ino }), Route::Here(dir));
    let learnt = Attr { size: 1234, version: 9, ..file.clone() };
    local.learn(&learnt);
    assert_eq!(local.query(&Cred::root(), &Query::Getattr { ino: file.ino }), Ok(Ok(Answer::Attr(learnt))));
    let before = local.bytes();
    local.release(dir);
    assert_eq!(local.route(&create(dir, "x")), Route::Away);
    assert!(local.bytes() < before && local.roots().is_empty());
}

/// Random input from which an operation under the leased directory is built.
#[derive(Clone, Debug)]
pub(crate) struct OpSeed {
    what: u8,
    at: [u8; 2],
    names: [u8; 2],
    bits: u8,
    offset: u8,
    push: bool,
}

pub(crate) fn seed() -> impl Strategy<Value = OpSeed> {
    (any::<u8>(), any::<[u8; 2]>(), any::<[u8; 2]>(), any::<u8>(), any::<u8>(), prop::bool::weighted(0.2))
        .prop_map(|(what, at, names, bits, offset, push)| OpSeed { what, at, names, bits, offset, push })
}

pub(crate) fn op(seed: &OpSeed, dirs: &[Ino], files: &[Ino], chunk: u64) -> Op {
    let of = |list: &[Ino], choice: u8| list[usize::from(choice) % list.len()];
    let called = |choice: u8| name(["a", "b", "c", "d"][usize::from(choice) % 4]);
    let parent = of(dirs, seed.at[0]);
    let other_parent = of(dirs, seed.at[1]);
    let ino = if files.is_empty() || seed.bits & 64 != 0 { parent } else { of(files, seed.at[1]) };
    let file = if files.is_empty() { parent } else { of(files, seed.at[1]) };
    let set = SetAttr { mode: Some(0o600 + u16::from(seed.bits & 7)), mtime: Some(SetTime::Now), ..SetAttr::default() };
    match seed.what % 14 {
        0 | 1 => Op::Create { parent, name: called(seed.names[0]), mode: 0o644, exclusive: seed.bits & 1 == 0 },
        2 => Op::Mkdir { parent, name: called(seed.names[0]), mode: 0o755 },
        3 => Op::Symlink { parent, name: called(seed.names[0]), target: "target".into() },
        4 => Op::Link { ino: file, parent, name: called(seed.names[0]) },
        5 => Op::Unlink { parent, name: called(seed.names[0]) },
        6 => Op::Rmdir { parent, name: called(seed.names[0]) },
        7 => Op::Rename {
            parent,
            name: called(seed.names[0]),
            new_parent: other_parent,
            new_name: called(seed.names[1]),
            mode: [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange][usize::from(seed.bits % 3)],
        },
        8 => Op::Setattr { ino, set },
        9 => Op::Truncate { ino: file, size: u64::from(seed.offset / 3), set: SetAttr::default(), opened: true },
        10..=12 => {
            let len = 1 + u32::from(seed.bits % 32);
            let body = match seed.bits % 3 {
                0 => ExtentBody::Inline(vec![seed.offset; len as usize].into()),
                1 => ExtentBody::Zero,
                _ => ExtentBody::Chunk {
                    chunk: ChunkId { client: CLIENT, counter: chunk },
                    pg: PgId(1),
                    at: 0,
                    chunk_len: 64,
                },
            };
            let extents = vec![Extent { offset: u64::from(seed.offset), len, body }];
            let set = if seed.bits & 8 == 0 { set } else { SetAttr::default() };
            Op::Commit(Commit { ino: file, extents, size_at_least: 0, mtime: None, set, clear_suid: false })
        }
        _ => Op::SetXattr {
            ino,
            name: if seed.bits & 16 == 0 {
                XattrName::capability()
            } else {
                XattrName::parse("user.x").expect("a name")
            },
            value: vec![seed.offset; 3].into(),
            mode: [XattrMode::Set, XattrMode::Create, XattrMode::Replace][usize::from(seed.bits % 3)],
        },
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Applies the same operations directly to one group, and through the write-back cache to another. All replies and
    /// the final states must match.
    #[test]
    fn write_back_is_equivalent_to_direct_execution(seeds in prop::collection::vec(seed(), 1..80)) {
        let (mut group, mut local, dir) = leased(1000);
        // A reference group, whose next inode number is the first reserved one.
        let mut plain = Group::new();
        plain.open(OTHER);
        prop_assert!(plain.ask(mkdir(Ino::ROOT, "dir")).is_ok());
        let mut dirs = vec![dir];
        let mut files = Vec::new();
        let mut queue = Vec::new();
        for (at, seed) in seeds.iter().enumerate() {
            let op = op(seed, &dirs, &files, at as u64);
            // Use the time of the reference group's entry for both.
            let expected = plain.ask(op.clone());
            prop_assert_eq!(local.route(&op), Route::Here(dir));
            let time = Timestamp::from_nanos(plain.time);
            group.time = group.time.max(plain.time);
            match local.apply(dir, time, &Cred::root(), &op) {
                LocalResult::Done(outcome, item, _) => {
                    if let Outcome::Created { attr, fresh: true } = &outcome {
                        if attr.kind == weft_core::namespace::inode::Kind::Directory {
                            dirs.push(attr.ino);
                        } else {
                            files.push(attr.ino);
                        }
                    }
                    prop_assert_eq!(&Ok(outcome), &expected, "{:?}", op);
                    queue.push(*item);
                }
                LocalResult::Refused(refusal) => prop_assert_eq!(&Err(refusal), &expected, "{:?}", op),
                LocalResult::Elsewhere => prop_assert!(false, "{op:?}"),
            }
            for ino in dirs.iter().chain(&files) {
                let query = Query::Getattr { ino: *ino };
                prop_assert_eq!(local.query(&Cred::root(), &query).unwrap(), plain.query(query));
            }
            if seed.push {
                let items = std::mem::take(&mut queue);
                prop_assert_eq!(group.ask(Op::Held { items, give_up: Vec::new() }), Ok(Outcome::Held { refused: Vec::new() }));
            }
        }
        for dir in &dirs {
            let query = Query::Readdir { dir: *dir, after: None, limit: 100, with_attrs: true };
            prop_assert_eq!(local.query(&Cred::root(), &query).unwrap(), plain.query(query));
        }
        prop_assert_eq!(
            group.ask(Op::Held { items: queue, give_up: vec![dir] }),
            Ok(Outcome::Held { refused: Vec::new() })
        );
        prop_assert_eq!(machine::recount(&group.records), Ok(Vec::new()));
        for ino in dirs.iter().chain(&files) {
            prop_assert_eq!(group.query(Query::Getattr { ino: *ino }), plain.query(Query::Getattr { ino: *ino }));
            prop_assert_eq!(group.map(*ino), plain.map(*ino));
        }
        for dir in dirs {
            let query = Query::Readdir { dir, after: None, limit: 100, with_attrs: true };
            prop_assert_eq!(group.query(query.clone()), plain.query(query));
        }
        let before = local.bytes();
        local.release(dir);
        prop_assert!(local.bytes() <= before && local.bytes() < 512, "{} bytes are left", local.bytes());
    }

    /// The same for a directory that was not empty. The lease is released for operations that it cannot serve, and then
    /// reacquired.
    #[test]
    fn write_back_in_an_adopted_directory_is_equivalent_to_direct_execution(seeds in prop::collection::vec(seed(), 1..60)) {
        let mut group = Group::new();
        let mut plain = Group::new();
        let (dir, mut files) = populated_dir(&mut group, false);
        prop_assert_eq!(populated_dir(&mut plain, false), (dir, files.clone()));
        let mut local = WriteBackCache::new(VOLUME, CLIENT, SPACE);
        let mut leased = adopt(&mut group, &mut local, dir);
        prop_assert!(leased);
        // New inodes get different numbers, because each lease reserves a range.
        let mut numbers = std::collections::BTreeMap::new();
        for (at, seed) in seeds.iter().enumerate() {
            let known: Vec<Ino> = files.clone();
            let asked = op(seed, &[dir], &known, at as u64);
            let translated = op(seed, &[dir], &known.iter().map(|ino| *numbers.get(ino).unwrap_or(ino)).collect::<Vec<_>>(), at as u64);
            let expected = plain.ask(translated);
            group.time = group.time.max(plain.time);
            let time = Timestamp::from_nanos(plain.time);
            let here = if leased && local.route(&asked) == Route::Here(dir) {
                match local.apply(dir, time, &Cred::root(), &asked) {
                    LocalResult::Done(outcome, item, _) => {
                        prop_assert_eq!(group.ask(Op::Held { items: vec![*item], give_up: Vec::new() }), Ok(Outcome::Held { refused: Vec::new() }));
                        Some(Ok(outcome))
                    }
                    LocalResult::Refused(refusal) => Some(Err(refusal)),
                    LocalResult::Elsewhere => None,
                }
            } else {
                None
            };
            let answer = match here {
                Some(answer) => answer,
                None => {
                    let ended = group.ask(Op::Held { items: Vec::new(), give_up: vec![dir] });
                    prop_assert!(ended.is_ok());
                    local.release(dir);
                    let answer = group.ask(asked.clone());
                    leased = adopt(&mut group, &mut local, dir);
                    answer
                }
            };
            if let (Ok(Outcome::Created { attr, fresh: true }), Ok(Outcome::Created { attr: other, .. })) = (&answer, &expected) {
                numbers.insert(attr.ino, other.ino);
                if attr.kind != weft_core::namespace::inode::Kind::Directory {
                    files.push(attr.ino);
                }
            }
            prop_assert_eq!(reply_summary(&answer), reply_summary(&expected), "{:?}", asked);
        }
        let ended = group.ask(Op::Held { items: Vec::new(), give_up: vec![dir] });
        prop_assert!(ended.is_ok());
        prop_assert_eq!(machine::recount(&group.records), Ok(Vec::new()));
        for ino in &files {
            let other = *numbers.get(ino).unwrap_or(ino);
            prop_assert_eq!(group.map(*ino), plain.map(other));
        }
        let listed = |group: &Group| match group.query(Query::Readdir { dir, after: None, limit: 100, with_attrs: true }) {
            Ok(Answer::Entries { entries, .. }) => entries.iter().map(|entry| (entry.name.clone(), entry.attr.as_ref().map(attr_summary))).collect::<Vec<_>>(),
            other => panic!("{other:?}"),
        };
        prop_assert_eq!(listed(&group), listed(&plain));
    }
}

/// An inode's attributes, without its number and times.
fn attr_summary(attr: &Attr) -> String {
    format!("{:?} {:o} {} {} {} {}", attr.kind, attr.mode, attr.nlink, attr.size, attr.allocated, attr.xattr_list)
}

/// A reply, without inode numbers and times.
fn reply_summary(answer: &Result<Outcome, Refusal>) -> String {
    match answer {
        Ok(Outcome::Created { attr, fresh }) => format!("made {fresh} {}", attr_summary(attr)),
        Ok(Outcome::Attr(attr) | Outcome::Removed { attr }) => attr_summary(attr),
        Ok(Outcome::Renamed { attr, replaced }) => {
            format!("moved {} over {:?}", attr_summary(attr), replaced.as_ref().map(|attr| attr_summary(attr)))
        }
        Ok(other) => format!("{other:?}"),
        // Errors contain inode numbers, which differ.
        Err(refusal) => format!("{:?}", std::mem::discriminant(refusal)),
    }
}
