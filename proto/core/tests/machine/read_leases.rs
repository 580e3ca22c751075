//! Read leases: conflicts, invalidations, and the coherence of the holder's cache with the group.

use proptest::prelude::*;
use weft_core::entry::{Caller, Command, Cred, Entry};
use weft_core::ids::{ClientId, Ino, Seq};
use weft_core::level::FeatureLevel;
use weft_core::limits::{MAX_LEASES_AT_ONCE, MAX_READ_LEASE_HOLDERS, MAX_READ_LEASES, MAX_TRUNCATE_EXTENTS};
use weft_core::machine;
use weft_core::name::XattrName;
use weft_core::namespace::inode::Kind;
use weft_core::namespace::lease::{
    self, Announcement, LeaseInfo, LeaseInvalidation, PendingMutation, ReadCache, Requester,
};
use weft_core::namespace::lock::LockSet;
use weft_core::namespace::op::{Op, RenameMode, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::group::{CLIENT, CountingView, GROUP, Group, SPACE, VOLUME, commit, inline, name};
use super::write_leases::{create, mkdir, op, seed};

const READERS: [ClientId; 3] = [CLIENT, ClientId(78), ClientId(79)];

/// A client with its read-lease cache.
struct Reader {
    client: ClientId,
    seq: u64,
    cache: ReadCache,
}

impl Reader {
    fn all() -> Vec<Reader> {
        READERS.map(|client| Reader { client, seq: 0, cache: ReadCache::new(VOLUME, SPACE) }).into()
    }

    /// Applies an operation once, without retrying.
    fn once(&mut self, group: &mut Group, op: &Op) -> Result<Outcome, Refusal> {
        let entry = self.next(group, op);
        group.apply(&entry).reply
    }

    /// Applies an operation whose invalidation the lease holders have acknowledged.
    fn announced(&mut self, group: &mut Group, op: &Op, plan: &Announcement) -> Result<Outcome, Refusal> {
        let entry = Entry { command: plan.command(VOLUME, op), ..self.next(group, op) };
        group.apply(&entry).reply
    }

    /// The invalidation for an operation, assuming that all holders watch their directories.
    fn plan(&mut self, group: &Group, op: &Op) -> Option<Announcement> {
        lease::announce(&group.records, GROUP, &self.next(group, op), |_| true).expect("in-memory store")
    }

    fn next(&mut self, group: &Group, op: &Op) -> Entry {
        self.seq += 1;
        let seq = Seq(self.seq);
        let acked_below = Seq(self.seq.saturating_sub(8));
        let caller = Caller { client: self.client, space: SPACE, seq, acked_below, cred: Cred::root() };
        group.request(caller, op.clone())
    }

    fn share(&mut self, group: &mut Group, dirs: &[Ino]) -> Vec<Ino> {
        let Ok(Outcome::Shared { dirs, lost: 0 }) = self.once(group, &Op::Share { dirs: dirs.into() }) else {
            panic!("acquiring read leases never fails")
        };
        dirs.iter().for_each(|dir| self.cache.lease(*dir));
        dirs
    }

    fn give_up(&mut self, group: &mut Group, dir: Ino) {
        self.cache.release(dir);
        let ended = self.once(group, &Op::Held { items: Vec::new(), give_up: vec![dir] });
        assert_eq!(ended, Ok(Outcome::Held { refused: Vec::new() }));
    }

    /// Runs a query through the cache. Also returns whether it was a hit.
    fn ask(&mut self, group: &Group, query: &Query) -> (Result<Answer, Refusal>, bool) {
        if let Some(known) = self.cache.answer(&Cred::root(), query) {
            return (known, true);
        }
        let asked = self.cache.begin_query();
        let answer =
            machine::query(&group.records, VOLUME, self.client, &Cred::root(), query).expect("in-memory store");
        match &answer {
            Ok(answer) => self.cache.learn(asked, query, answer),
            Err(_) => self.cache.cancel_query(asked),
        }
        (answer, false)
    }
}

/// A delayed reply from the group to a reader.
type DelayedReply = Box<dyn FnOnce(&mut [Reader])>;

/// Applies a mutation as a leader does, recalling conflicting leases first, and updates the caller's cache.
fn change(group: &mut Group, readers: &mut [Reader], who: usize, op: &Op) -> Result<Outcome, Refusal> {
    let begun = readers[who].cache.begin(op);
    let reply = make(group, readers, who, op);
    readers[who].cache.end(begun, op, reply.as_ref().ok());
    reply
}

fn make(group: &mut Group, readers: &mut [Reader], who: usize, op: &Op) -> Result<Outcome, Refusal> {
    loop {
        let reply = readers[who].once(group, op);
        let Err(Refusal::Leased { dir, .. }) = reply else { return reply };
        let asker = Requester { client: Some(readers[who].client), changes: true };
        let others = lease::conflicting_leases(&group.records, VOLUME, dir, asker).expect("in-memory store");
        assert!(!others.is_empty(), "a lease conflicts with {op:?}");
        for LeaseInfo { client, .. } in others {
            let other = readers.iter_mut().find(|reader| reader.client == client).expect("a known reader");
            other.give_up(group, dir);
        }
    }
}

/// Delivers an invalidation. Returns the index and the token of each reader that received it.
fn invalidate(readers: &mut [Reader], plan: &Announcement) -> Vec<(usize, PendingMutation)> {
    let is_notified = |reader: &Reader| plan.leases.iter().any(|lease| lease.client == reader.client);
    let notified = readers.iter_mut().enumerate().filter(|(_, reader)| is_notified(reader));
    notified.map(|(who, reader)| (who, reader.cache.invalidate(&plan.notice))).collect()
}

fn made(reply: Result<Outcome, Refusal>) -> Ino {
    match reply {
        Ok(Outcome::Created { attr, fresh: true }) => attr.ino,
        other => panic!("{other:?}"),
    }
}

/// A group with three readers, and a directory that contains a file and a subdirectory.
fn shared() -> (Group, Vec<Reader>, [Ino; 3]) {
    let mut group = Group::new();
    let mut readers = Reader::all();
    READERS[1..].iter().for_each(|client| group.open(*client));
    let dir = made(readers[0].once(&mut group, &mkdir(Ino::ROOT, "dir")));
    let file = made(readers[0].once(&mut group, &create(dir, "file")));
    let below = made(readers[0].once(&mut group, &mkdir(dir, "below")));
    (group, readers, [dir, file, below])
}

#[test]
fn read_lease_blocks_mutations_by_other_clients() {
    let (mut group, mut readers, [dir, file, below]) = shared();
    for reader in &mut readers[..2] {
        assert_eq!(reader.share(&mut group, &[dir]), [dir]);
    }
    for query in [Query::Getattr { ino: dir }, Query::Open { ino: file, read: true, write: true }] {
        assert!(readers[2].ask(&group, &query).0.is_ok(), "queries do not conflict with read leases");
    }
    let lock = Op::Lock { ino: file, held: LockSet::default(), alone: true };
    assert!(
        matches!(readers[2].once(&mut group, &lock), Ok(Outcome::Locked { .. })),
        "locks do not conflict with read leases"
    );
    let rename = |parent, name_of, new_parent| Op::Rename {
        parent,
        name: name(name_of),
        new_parent,
        new_name: name("moved"),
        mode: RenameMode::Replace,
    };
    let set = SetAttr { mode: Some(0o700), ..SetAttr::default() };
    let changes = [
        create(dir, "new"),
        Op::Unlink { parent: dir, name: name("file") },
        rename(dir, "file", Ino::ROOT),
        rename(Ino::ROOT, "dir", Ino::ROOT),
        Op::Rmdir { parent: dir, name: name("below") },
        Op::Link { ino: file, parent: Ino::ROOT, name: name("other") },
        Op::Setattr { ino: dir, set: set.clone() },
        Op::Setattr { ino: file, set: set.clone() },
        commit(file, vec![inline(0, b"x")]),
        Op::Lease { dir, numbers: 1 },
    ];
    let refused = Err(Refusal::Leased { volume: VOLUME, dir });
    for op in &changes {
        for reader in &mut readers {
            assert_eq!(reader.once(&mut group, op), refused, "{op:?} by {}", reader.client);
        }
    }
    assert!(
        readers[2].once(&mut group, &Op::Setattr { ino: below, set }).is_ok(),
        "a lease does not cover subdirectories"
    );
    readers[1].give_up(&mut group, dir);
    for who in [1, 2] {
        assert_eq!(readers[who].once(&mut group, &changes[0]), refused);
    }
    assert!(readers[0].once(&mut group, &changes[0]).is_ok(), "the only holder may change the directory");
}

#[test]
fn invalidation_keeps_the_lease_and_the_unaffected_cache_entries() {
    let (mut group, mut readers, [dir, file, _]) = shared();
    let other = made(readers[0].once(&mut group, &create(dir, "other")));
    readers[1].share(&mut group, &[dir]);
    readers[1].ask(&group, &Query::Readdir { dir, after: None, limit: 100, with_attrs: true }).0.expect("listed");
    let unlink = Op::Unlink { parent: dir, name: name("file") };
    let plan = readers[0].plan(&group, &unlink).expect("an invalidation suffices");
    assert_eq!(plan.notice, LeaseInvalidation { dirs: vec![dir], files: vec![file] });
    let aside = invalidate(&mut readers, &plan);
    let look = |of| Query::Lookup { parent: dir, name: name(of) };
    for _ in 0..2 {
        assert!(!readers[1].ask(&group, &look("file")).1, "the entry is not cached while the mutation is in flight");
    }
    assert!(readers[0].announced(&mut group, &unlink, &plan).is_ok());
    aside.into_iter().for_each(|(who, change)| readers[who].cache.end_invalidation(change));
    assert_eq!(lease::has(&group.records, VOLUME, dir, READERS[1]), Ok(true));
    for (query, is_kept) in [(look("file"), false), (look("other"), true), (Query::Getattr { ino: other }, true)] {
        assert_eq!(readers[1].ask(&group, &query), (group.query(query.clone()), is_kept), "{query:?}");
    }
}

#[test]
fn invalidation_covers_only_the_announced_change_and_holders() {
    let (mut group, mut readers, [dir, _, below]) = shared();
    readers[1].share(&mut group, &[dir]);
    let unlink = Op::Unlink { parent: dir, name: name("file") };
    let refused = Err(Refusal::Leased { volume: VOLUME, dir });
    let plan = readers[0].plan(&group, &unlink).expect("an invalidation suffices");
    let entry = readers[0].next(&group, &unlink);
    assert_eq!(lease::announce(&group.records, GROUP, &entry, |_| false), Ok(None), "no holder watches the directory");

    readers[2].share(&mut group, &[dir]);
    assert_eq!(
        readers[0].announced(&mut group, &unlink, &plan),
        refused,
        "a new holder has not acknowledged the invalidation"
    );
    readers[2].give_up(&mut group, dir);
    for op in [&unlink, &create(dir, "file")] {
        readers[1].once(&mut group, op).expect("no lease conflicts");
    }
    assert_eq!(readers[0].announced(&mut group, &unlink, &plan), refused, "the name now refers to another file");

    let rename = |of, mode| Op::Rename { parent: dir, name: name(of), new_parent: dir, new_name: name("new"), mode };
    let chmod = Op::Setattr { ino: dir, set: SetAttr { mode: Some(0), ..SetAttr::default() } };
    for op in [rename("below", RenameMode::Replace), rename("file", RenameMode::Whiteout), chmod] {
        assert_eq!(readers[0].plan(&group, &op), None, "{op:?}");
        assert_eq!(readers[0].announced(&mut group, &op, &plan), refused, "{op:?}");
    }
    readers[1].once(&mut group, &Op::Lease { dir: below, numbers: 1 }).expect("leased");
    assert_eq!(readers[0].plan(&group, &create(below, "new")), None, "a write lease must be recalled");
    let reply = readers[0].announced(&mut group, &create(below, "new"), &plan);
    assert_eq!(reply, Err(Refusal::Leased { volume: VOLUME, dir: below }));
}

#[test]
fn sole_reader_can_upgrade_to_a_write_lease() {
    let (mut group, mut readers, _) = shared();
    let dir = made(readers[0].once(&mut group, &mkdir(Ino::ROOT, "files")));
    readers.iter_mut().for_each(|reader| drop(reader.share(&mut group, &[dir])));
    readers[1].give_up(&mut group, dir);
    let lease = Op::Lease { dir, numbers: 8 };
    assert!(matches!(readers[0].once(&mut group, &lease), Err(Refusal::Leased { .. })));
    readers[2].give_up(&mut group, dir);
    assert!(matches!(readers[0].once(&mut group, &lease), Ok(Outcome::Leased { .. })));
    let alone = LeaseInfo { volume: VOLUME, dir, client: CLIENT, space: SPACE, shared: false };
    assert_eq!(lease::lease_list(&group.records), Ok(vec![alone]));
    assert_eq!(lease::write_leases(&group.records, Some(VOLUME)), Ok(vec![alone]));
    assert!(readers[1].share(&mut group, &[dir]).is_empty(), "a write lease is not recalled for a read lease");
    assert!(matches!(readers[1].ask(&group, &Query::Getattr { ino: dir }).0, Err(Refusal::Leased { .. })));
    assert_eq!(readers[0].share(&mut group, &[dir]), [dir], "the holder can downgrade");
    assert_eq!(lease::lease_list(&group.records), Ok(vec![LeaseInfo { shared: true, ..alone }]));
    assert_eq!(lease::write_leases(&group.records, None), Ok(Vec::new()));
    assert!(readers[1].ask(&group, &Query::Getattr { ino: dir }).0.is_ok());
}

#[test]
fn revocation_drops_all_read_leases_of_a_session_and_is_counted() {
    let (mut group, mut readers, [dir, _, below]) = shared();
    readers[0].share(&mut group, &[dir, below]);
    readers[1].share(&mut group, &[dir]);
    group.own(Command::Revoke { volume: VOLUME, dir, client: CLIENT });
    let left = lease::lease_list(&group.records).expect("in-memory store");
    assert_eq!(left.iter().map(|lease| (lease.dir, lease.client)).collect::<Vec<_>>(), [(dir, READERS[1])]);
    assert_eq!(lease::revocation_count(&group.records, CLIENT, SPACE), Ok(1));
    let again = readers[0].once(&mut group, &Op::Share { dirs: vec![dir] });
    assert_eq!(again, Ok(Outcome::Shared { dirs: vec![dir], lost: 1 }));
    for client in READERS {
        group.own(Command::EndSession { client, space: SPACE });
    }
    assert_eq!(lease::lease_list(&group.records), Ok(Vec::new()));
    assert_eq!(lease::revocation_count(&group.records, CLIENT, SPACE), Ok(0), "an ended session leaves no lease state");
    assert_eq!(group.lease_records(), 0);
}

#[test]
fn lease_operations_do_not_scan_the_whole_table() {
    let (mut group, mut readers, [dir, _, below]) = shared();
    let dirs: Vec<Ino> =
        (0..MAX_LEASES_AT_ONCE).map(|nth| made(readers[0].once(&mut group, &mkdir(below, &nth.to_string())))).collect();
    assert_eq!(readers[0].share(&mut group, &dirs), dirs);
    readers[1].share(&mut group, &[dir]);
    let commands = [
        Command::Op { volume: VOLUME, op: Op::TakeSnapshot { name: name("now"), id: 1, also: Vec::new() } },
        Command::Revoke { volume: VOLUME, dir, client: READERS[1] },
        Command::EndSession { client: READERS[1], space: SPACE },
        Command::EndSession { client: READERS[2], space: SPACE },
    ];
    for command in commands {
        let records = CountingView::new(&group.records);
        let entry = Entry { time: Timestamp::from_nanos(group.time), caller: None, command };
        let applied = machine::apply(&records, GROUP, &entry).expect("in-memory store");
        assert!(applied.reply.is_ok(), "{:?}", applied.reply);
        assert!(records.count() < MAX_LEASES_AT_ONCE / 2, "{} records are read for {entry:?}", records.count());
    }
}

#[test]
fn holders_per_directory_and_leases_per_session_are_limited() {
    let (mut group, mut readers, [dir, file, below]) = shared();
    let reader = &mut readers[0];
    assert_eq!(
        reader.share(&mut group, &[file, Ino(999), dir, Ino::ROOT]),
        [dir, Ino::ROOT],
        "only directories are leased"
    );
    for nth in 1..=MAX_READ_LEASE_HOLDERS as u64 {
        let client = ClientId(1000 + nth);
        group.open(client);
        let mut other = Reader { client, seq: 0, cache: ReadCache::new(VOLUME, SPACE) };
        assert_eq!(other.share(&mut group, &[dir]).len(), usize::from(nth < MAX_READ_LEASE_HOLDERS as u64));
    }
    let mut dirs = vec![below];
    for nth in 0..MAX_READ_LEASES {
        dirs.push(made(reader.once(&mut group, &mkdir(below, &format!("{nth}")))));
    }
    let shared: usize = dirs.chunks(MAX_LEASES_AT_ONCE).map(|some| reader.share(&mut group, some).len()).sum();
    assert_eq!(shared + 2, MAX_READ_LEASES as usize);
    let many = Op::Share { dirs: vec![dir; MAX_LEASES_AT_ONCE + 1] };
    assert!(matches!(reader.once(&mut group, &many), Err(Refusal::TooLarge { .. })));
    group.own(Command::EndSession { client: CLIENT, space: SPACE });
}

#[test]
fn hundreds_of_sessions_share_a_read_lease_after_the_upgrade() {
    let (mut group, mut readers, [dir, ..]) = shared();
    group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
    for nth in 0..500 {
        let client = ClientId(1000 + nth);
        group.open(client);
        let mut other = Reader { client, seq: 0, cache: ReadCache::new(VOLUME, SPACE) };
        assert_eq!(other.share(&mut group, &[dir]), [dir]);
    }
    assert!(matches!(readers[0].once(&mut group, &mkdir(dir, "new")), Err(Refusal::Leased { .. })));
}

#[test]
fn visible_background_steps_recall_read_leases() {
    let (mut group, mut readers, [dir, file, _]) = shared();
    group.seq = readers[0].seq;
    group.scatter(file, 0, 2 * MAX_TRUNCATE_EXTENTS as u64, 2);
    let cut = Op::Truncate { ino: file, size: 10, set: SetAttr::default(), opened: true };
    assert!(group.ask(cut).is_ok());
    readers[1].share(&mut group, &[dir]);
    let step = Command::Step(Step::FinishCut { volume: VOLUME, ino: file });
    assert_eq!(group.own(step.clone()).reply, Err(Refusal::Leased { volume: VOLUME, dir }));
    let end = Command::Step(Step::DropVolume { volume: VOLUME });
    assert_eq!(group.own(end).reply, Err(Refusal::Leased { volume: VOLUME, dir }));
    readers[1].give_up(&mut group, dir);
    assert!(matches!(group.own(step).reply, Ok(Outcome::Stepped { .. })));
    group.check();
}

#[test]
fn listed_directory_is_served_from_the_cache() {
    let (mut group, mut readers, [dir, file, below]) = shared();
    let reader = &mut readers[1];
    reader.share(&mut group, &[dir, below]);
    let list = |dir| Query::Readdir { dir, after: None, limit: 100, with_attrs: true };
    let open = Query::Open { ino: file, read: true, write: false };
    for query in [list(dir), list(below), Query::Contents { dir, after: None }] {
        assert!(!reader.ask(&group, &query).1, "{query:?}");
    }
    let queries = [
        list(dir),
        Query::Lookup { parent: dir, name: name("file") },
        Query::Lookup { parent: dir, name: name("missing") },
        Query::Lookup { parent: dir, name: name("below") },
        Query::Getattr { ino: below },
        Query::GetXattr { ino: file, name: XattrName::capability() },
        open.clone(),
    ];
    for query in &queries {
        let expected = group.query(query.clone());
        assert_eq!(reader.ask(&group, query), (expected, true), "{query:?}");
    }
    assert_eq!((reader.cache.above(below), reader.cache.below(dir, below).next()), (Some(dir), Some(below)));

    // Its own creations and removals update the cache too.
    change(&mut group, &mut readers, 1, &create(dir, "new")).expect("made");
    change(&mut group, &mut readers, 1, &Op::Unlink { parent: dir, name: name("file") }).expect("removed");
    let reader = &mut readers[1];
    for query in [list(dir), Query::Lookup { parent: dir, name: name("file") }, Query::Getattr { ino: dir }] {
        let expected = group.query(query.clone());
        assert_eq!(reader.ask(&group, &query), (expected, true), "{query:?}");
    }
    assert_eq!((reader.cache.oldest(1).len(), reader.cache.len()), (1, 2));
    [dir, below].iter().for_each(|dir| reader.cache.release(*dir));
    assert_eq!(reader.cache.bytes(), 0);
}

#[test]
fn answer_that_overlaps_a_mutation_is_not_cached() {
    let (mut group, mut readers, [dir, file, _]) = shared();
    let reader = &mut readers[0];
    reader.share(&mut group, &[dir]);
    let list = Query::Readdir { dir, after: None, limit: 100, with_attrs: true };
    let set = Op::Setattr { ino: file, set: SetAttr { mode: Some(0), ..SetAttr::default() } };
    let asked = reader.cache.begin_query();
    let old = group.query(list.clone()).expect("listed");
    let begun = reader.cache.begin(&set);
    let during = reader.cache.begin_query();
    let reply = reader.once(&mut group, &set);
    reader.cache.end(begun, &set, reply.as_ref().ok());
    reader.cache.learn(asked, &list, &old);
    reader.cache.learn(during, &Query::Getattr { ino: file }, &Answer::Attr(group.attr(file)));
    assert_eq!(reader.cache.answer(&Cred::root(), &Query::Getattr { ino: file }), None);
    assert_eq!(reader.ask(&group, &list), (group.query(list.clone()), false));
    assert!(reader.ask(&group, &Query::Getattr { ino: file }).1);

    // Nothing is cached while the outcome of a mutation is unknown.
    drop(reader.cache.begin(&set));
    assert!(!reader.ask(&group, &list).1 && !reader.ask(&group, &Query::Getattr { ino: file }).1);
    assert!(!reader.ask(&group, &Query::Getattr { ino: file }).1);
}

#[test]
fn mutation_outcome_is_cached_unless_another_was_in_flight() {
    let (mut group, mut readers, [dir, file, _]) = shared();
    readers[0].share(&mut group, &[dir]);
    assert!(!readers[0].ask(&group, &Query::Readdir { dir, after: None, limit: 100, with_attrs: true }).1);
    let stat = Query::Getattr { ino: file };
    let chmod = |mode| Op::Setattr { ino: file, set: SetAttr { mode: Some(mode), ..SetAttr::default() } };
    let cut = Op::Truncate { ino: file, size: 2, set: SetAttr::default(), opened: true };
    for op in [commit(file, vec![inline(0, b"written")]), chmod(0o600), cut] {
        change(&mut group, &mut readers, 0, &op).expect("made");
        assert_eq!(readers[0].ask(&group, &stat), (group.query(stat.clone()), true), "{op:?}");
    }
    // The replies arrive out of order.
    let first = chmod(0o640);
    let second = chmod(0o644);
    let reader = &mut readers[0];
    let begun = (reader.cache.begin(&first), reader.cache.begin(&second));
    let made = (reader.once(&mut group, &first), reader.once(&mut group, &second));
    reader.cache.end(begun.1, &second, made.1.as_ref().ok());
    reader.cache.end(begun.0, &first, made.0.as_ref().ok());
    assert_eq!(reader.ask(&group, &stat), (group.query(stat.clone()), false));
    assert!(reader.ask(&group, &stat).1);
    // Another client changes the file before the reply arrives.
    let begun = reader.cache.begin(&first);
    let made = reader.once(&mut group, &first);
    reader.give_up(&mut group, dir);
    readers[1].once(&mut group, &second).expect("set");
    readers[0].share(&mut group, &[dir]);
    readers[0].cache.end(begun, &first, made.as_ref().ok());
    assert_eq!(readers[0].ask(&group, &stat), (group.query(stat.clone()), false));
}

#[test]
fn rmdir_at_an_unknown_time_keeps_the_parents_listing_cached() {
    let (mut group, mut readers, [dir, _, below]) = shared();
    let reader = &mut readers[0];
    reader.share(&mut group, &[dir]);
    let list = Query::Readdir { dir, after: None, limit: 100, with_attrs: false };
    assert!(!reader.ask(&group, &list).1);
    let op = Op::Rmdir { parent: dir, name: name("below") };
    let begun = reader.cache.begin(&op);
    reader.once(&mut group, &op).expect("removed");
    reader.cache.removed(begun, below);
    assert_eq!((reader.cache.above(below), reader.cache.is_listed(dir)), (None, true));
    let stat = Query::Getattr { ino: dir };
    assert_eq!(reader.ask(&group, &stat), (group.query(stat.clone()), false), "the parent's times are unknown");
    assert_eq!(reader.ask(&group, &list), (group.query(list.clone()), true));
}

#[test]
fn answer_from_before_the_lease_is_not_cached() {
    let (mut group, mut readers, [dir, file, _]) = shared();
    let stat = Query::Getattr { ino: file };
    let asked = readers[0].cache.begin_query();
    let old = group.query(stat.clone()).expect("it exists");
    let set = Op::Setattr { ino: file, set: SetAttr { mode: Some(0), ..SetAttr::default() } };
    readers[1].once(&mut group, &set).expect("set");
    readers[0].share(&mut group, &[dir]);
    assert!(!readers[0].ask(&group, &Query::Lookup { parent: dir, name: name("file") }).1);
    readers[0].cache.learn(asked, &stat, &old);
    assert_eq!(readers[0].ask(&group, &stat), (group.query(stat.clone()), true));
}

#[test]
fn answer_from_before_a_directory_rename_is_not_cached() {
    let (mut group, mut readers, [dir, _, below]) = shared();
    let stat = Query::Getattr { ino: below };
    readers[0].share(&mut group, &[Ino::ROOT, dir, below]);
    assert!(!readers[0].ask(&group, &stat).1);
    let mut rename = |readers: &mut [Reader], parent, from, to| {
        let mode = RenameMode::Replace;
        let op = Op::Rename { parent, name: name(from), new_parent: Ino::ROOT, new_name: name(to), mode };
        group.time += 1_000;
        change(&mut group, readers, 0, &op).expect("renamed");
        group.query(stat.clone()).expect("it exists")
    };
    let old = rename(&mut readers, dir, "below", "once");
    let asked = readers[0].cache.begin_query();
    let new = rename(&mut readers, Ino::ROOT, "once", "twice");
    readers[0].cache.learn(asked, &stat, &old);
    assert_eq!(readers[0].ask(&group, &stat).0, Ok(new));
}

fn queries(dirs: &[Ino], files: &[Ino], choice: u8) -> Vec<Query> {
    let dir = dirs[usize::from(choice) % dirs.len()];
    let mut all = vec![
        Query::Readdir { dir, after: None, limit: 1 + u32::from(choice % 8), with_attrs: choice & 1 == 0 },
        Query::Readdir { dir, after: None, limit: 100, with_attrs: choice & 2 == 0 },
        Query::Getattr { ino: dir },
        Query::Contents { dir, after: None },
    ];
    all.extend(["a", "b", "c", "d"].map(|of| Query::Lookup { parent: dir, name: name(of) }));
    if !files.is_empty() {
        let ino = files[usize::from(choice / 2) % files.len()];
        all.extend([
            Query::Getattr { ino },
            Query::Open { ino, read: true, write: false },
            Query::Readlink { ino },
            Query::ListXattr { ino },
            Query::GetXattr { ino, name: XattrName::capability() },
            Query::Access { ino, mask: 4 },
        ]);
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Applies the same mutations from clients with read leases, and to a reference group without leases. Every answer,
    /// cached or not, must match. Some mutations use invalidations instead of recalls, and some replies are delayed.
    #[test]
    fn cached_answers_match_a_group_without_leases(
        seeds in prop::collection::vec((seed(), 0usize..3, 0usize..3, any::<u8>()), 1..80),
    ) {
        let (mut group, mut readers, [dir, file, below]) = shared();
        let (mut plain, mut others, _) = shared();
        let mut dirs = vec![Ino::ROOT, dir, below];
        let mut files = vec![file];
        let mut from_memory: usize = 0;
        let mut late: Vec<DelayedReply> = Vec::new();
        for (at, (seed, who, looks, choice)) in seeds.iter().enumerate() {
            let time = 1_000_000 + 1_000 * at as u64;
            group.time = time;
            plain.time = time;
            if choice & 3 == 0 {
                readers[*looks].share(&mut group, &[dirs[usize::from(*choice) % dirs.len()], dir]);
            }
            let asked = op(seed, &dirs, &files, at as u64);
            let expected = others[*who].once(&mut plain, &asked);
            let begun = readers[*who].cache.begin(&asked);
            let reply = match readers[*who].plan(&group, &asked).filter(|_| choice & 32 == 0) {
                Some(plan) => {
                    for (notified, change) in invalidate(&mut readers, &plan) {
                        queries(&dirs, &files, *choice)
                            .iter()
                            .for_each(|query| drop(readers[notified].ask(&group, query)));
                        late.push(Box::new(move |readers| readers[notified].cache.end_invalidation(change)));
                    }
                    readers[*who].announced(&mut group, &asked, &plan)
                }
                None => make(&mut group, &mut readers, *who, &asked),
            };
            prop_assert_eq!(&reply, &expected, "{:?}", asked);
            let who = *who;
            let made = asked.clone();
            let outcome = reply.clone().ok();
            late.push(Box::new(move |readers| readers[who].cache.end(begun, &made, outcome.as_ref())));
            if choice & 8 == 0 {
                late.drain(..).for_each(|arrive| arrive(&mut readers));
            } else if choice & 16 == 0 {
                late.swap_remove(usize::from(*choice) % late.len())(&mut readers);
            }
            if let Ok(Outcome::Created { attr, fresh: true }) = reply {
                if attr.kind == Kind::Directory { dirs.push(attr.ino) } else { files.push(attr.ino) }
            }
            for query in queries(&dirs, &files, *choice) {
                let (answer, known) = readers[*looks].ask(&group, &query);
                from_memory += usize::from(known);
                prop_assert_eq!(answer, plain.query(query.clone()), "{:?} after {:?}", query, asked);
                if let Ok(answer) = group.query(query.clone()) {
                    let question = readers[who].cache.begin_query();
                    late.push(Box::new(move |readers| readers[who].cache.learn(question, &query, &answer)));
                }
            }
        }
        prop_assert!(from_memory > 0 || seeds.len() < 40, "{from_memory}");
        group.check();
    }
}
