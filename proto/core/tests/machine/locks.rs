//! File locks across clients: conflicts, delegations, deadlock detection and ended sessions.

use std::collections::BTreeMap;

use proptest::prelude::*;
use weft_core::entry::{Caller, Command, Cred};
use weft_core::ids::{ClientId, Ino, Seq};
use weft_core::limits::MAX_LOCKS;
use weft_core::machine;
use weft_core::namespace::lock::{self, Lock, LockConflict, LockKind, LockRequest, LockSet};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use super::group::{Group, SPACE, VOLUME, name};

const CLIENTS: [ClientId; 3] = [ClientId(77), ClientId(78), ClientId(79)];
/// The length of the range that the model covers.
const BYTES: u64 = 16;

fn group() -> (Group, Ino) {
    let mut group = Group::new();
    CLIENTS.iter().skip(1).for_each(|client| group.open(*client));
    let file = group.create("file").ino;
    (group, file)
}

fn lock(kind: LockKind, owner: u64, start: u64, end: u64, write: bool) -> Lock {
    Lock { kind, owner, span: Span { start, end }, write, pid: 0 }
}

fn range(owner: u64, start: u64, end: u64, write: bool) -> Lock {
    lock(LockKind::Range, owner, start, end, write)
}

fn set(locks: &[Lock]) -> LockSet {
    let mut set = LockSet::default();
    locks.iter().for_each(|lock| set.set(*lock));
    set
}

/// Sends a client's lock set. Returns whether it has a delegation.
fn send_locks(group: &mut Group, client: ClientId, ino: Ino, held: &LockSet, alone: bool) -> Result<bool, Refusal> {
    group.seq += 1;
    let acked_below = Seq(group.seq.saturating_sub(8));
    let caller = Caller { client, space: SPACE, seq: Seq(group.seq), acked_below, cred: Cred::root() };
    let entry = group.request(caller, Op::Lock { ino, held: held.clone(), alone });
    match group.apply(&entry).reply? {
        Outcome::Locked { alone, .. } => Ok(alone),
        other => panic!("{other:?}"),
    }
}

fn locked(ino: Ino, client: ClientId, yields: bool) -> Refusal {
    Refusal::Locked { ino, client, space: SPACE, yields }
}

#[derive(Clone, Debug)]
struct Call {
    client: usize,
    owner: u64,
    kind: LockKind,
    span: Span,
    /// `None` unlocks.
    write: Option<bool>,
    /// Whether the client requests a delegation.
    alone: bool,
}

fn call() -> impl Strategy<Value = Call> {
    let kind = prop_oneof![4 => Just(LockKind::Range), 1 => Just(LockKind::Whole)];
    let span = (0..BYTES).prop_flat_map(|start| (Just(start), start + 1..=BYTES));
    let write = prop_oneof![3 => any::<bool>().prop_map(Some), 2 => Just(None)];
    (0..3usize, 0..2u64, kind, span, write, any::<bool>()).prop_map(
        |(client, owner, kind, (start, end), write, alone)| Call {
            client,
            owner,
            kind,
            span: Span { start, end },
            write,
            alone,
        },
    )
}

/// For each lock kind and byte, its owners and whether each holds it exclusively.
type Model = BTreeMap<(LockKind, u64), BTreeMap<(usize, u64), bool>>;

/// Clients that behave like the library: each keeps its lock set, and grants locks locally while it has a delegation.
struct LockClients {
    group: Group,
    ino: Ino,
    held: [LockSet; 3],
    alone: [bool; 3],
}

impl LockClients {
    /// Performs a call as the client and the leader would, recalling delegations as needed.
    fn make(&mut self, call: &Call) -> bool {
        let mut next = self.held[call.client].clone();
        match call.write {
            None => next.clear(call.kind, call.owner, call.span),
            Some(write) => {
                let wanted = lock(call.kind, call.owner, call.span.start, call.span.end, write);
                if next.first_conflict(&wanted).is_some() {
                    return false;
                }
                next.set(wanted);
            }
        }
        while !self.alone[call.client] {
            match send_locks(&mut self.group, CLIENTS[call.client], self.ino, &next, call.alone) {
                Ok(alone) => {
                    self.alone[call.client] = alone;
                    break;
                }
                Err(Refusal::Locked { client, yields: true, .. }) => {
                    let other = CLIENTS.iter().position(|known| *known == client).expect("a known client");
                    assert!(lock::yields(&self.group.records, VOLUME, self.ino, client).expect("in-memory store"));
                    let given = send_locks(&mut self.group, client, self.ino, &self.held[other], false);
                    assert_eq!(given, Ok(false), "locks granted under a delegation conflict with no other client's");
                    self.alone[other] = false;
                }
                Err(Refusal::Locked { yields: false, .. }) => return false,
                Err(other) => panic!("{other}"),
            }
        }
        self.held[call.client] = next;
        true
    }
}

fn expected(model: &mut Model, call: &Call) -> bool {
    let me = (call.client, call.owner);
    let bytes = call.span.start..call.span.end;
    if let Some(write) = call.write {
        let taken = |byte| {
            let there = model.get(&(call.kind, byte));
            there.is_some_and(|there| there.iter().any(|(who, theirs)| *who != me && (write || *theirs)))
        };
        if bytes.clone().any(taken) {
            return false;
        }
    }
    for byte in bytes {
        let there = model.entry((call.kind, byte)).or_default();
        match call.write {
            Some(write) => there.insert(me, write),
            None => there.remove(&me),
        };
    }
    true
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn locks_match_a_per_byte_model(calls in prop::collection::vec(call(), 1..80)) {
        let (group, ino) = group();
        let mut clients = LockClients { group, ino, held: Default::default(), alone: [false; 3] };
        let mut model = Model::new();
        for call in &calls {
            prop_assert_eq!(clients.make(call), expected(&mut model, call), "{:?}", call);
            for (client, held) in clients.held.iter().enumerate() {
                let parsed = LockSet::parse(held.iter().copied().collect());
                prop_assert_eq!(parsed.as_ref(), Some(held));
                for kind in [LockKind::Range, LockKind::Whole] {
                    for owner in 0..2 {
                        for byte in 0..BYTES {
                            let here = |lock: &&Lock| {
                                (lock.kind, lock.owner) == (kind, owner) && (lock.span.start..lock.span.end).contains(&byte)
                            };
                            let found = held.iter().find(here).map(|lock| lock.write);
                            let wanted = model.get(&(kind, byte)).and_then(|there| there.get(&(client, owner))).copied();
                            prop_assert_eq!(found, wanted);
                        }
                    }
                }
            }
            prop_assert!(clients.alone.iter().filter(|alone| **alone).count() <= 1);
        }
    }
}

#[test]
fn adjacent_locks_of_one_owner_merge() {
    let mut held = set(&[range(1, 0, 4, true), range(1, 8, 12, true), range(2, 4, 8, false)]);
    held.set(range(1, 4, 8, true));
    assert_eq!(held, set(&[range(1, 0, 12, true), range(2, 4, 8, false)]));
    held.set(range(1, 4, 8, false));
    assert_eq!(held.len(), 4, "a range in another mode splits the lock");
    assert_eq!(LockSet::parse(vec![range(1, 4, 8, true), range(1, 0, 5, true)]), None);
    assert_eq!(LockSet::parse(vec![range(1, 4, 4, true)]), None);
}

#[test]
fn delegation_is_recalled_when_another_client_locks() {
    let (mut group, ino) = group();
    let a = CLIENTS[0];
    let b = CLIENTS[1];
    let low = set(&[range(1, 0, 5, true)]);
    let high = set(&[range(1, 5, 10, true)]);
    assert_eq!(send_locks(&mut group, a, ino, &low, true), Ok(true));
    assert_eq!(
        send_locks(&mut group, b, ino, &high, true),
        Err(locked(ino, a, true)),
        "the delegation must be recalled first"
    );
    let question = Query::Obstacle { ino, lock: range(1, 0, 1, false), wait: false };
    let ask = |group: &Group, client| machine::query(&group.records, VOLUME, client, &Cred::root(), &question).unwrap();
    assert_eq!(ask(&group, b), Err(locked(ino, a, true)));
    assert_eq!(send_locks(&mut group, a, ino, &low, false), Ok(false));
    assert_eq!(ask(&group, b), Ok(Answer::Obstacle(Some(LockConflict { client: a, lock: range(1, 0, 5, true) }))));
    assert_eq!(ask(&group, a), Ok(Answer::Obstacle(None)), "an owner's own lock does not conflict");
    assert_eq!(
        send_locks(&mut group, b, ino, &high, true),
        Ok(false),
        "no delegation while another client holds locks"
    );
    assert_eq!(send_locks(&mut group, b, ino, &low, true), Err(locked(ino, a, false)));
    assert_eq!(send_locks(&mut group, a, ino, &LockSet::default(), false), Ok(false));
    assert_eq!(send_locks(&mut group, b, ino, &low, true), Ok(true));
}

#[test]
fn append_lock_is_recallable() {
    let (mut group, ino) = group();
    let a = CLIENTS[0];
    let b = CLIENTS[1];
    let end = set(&[Lock::END]);
    let other = set(&[range(1, 0, 5, true)]);
    assert_eq!(send_locks(&mut group, a, ino, &end, false), Ok(false));
    assert_eq!(
        send_locks(&mut group, b, ino, &other, false),
        Ok(false),
        "range locks do not conflict with the append lock"
    );
    assert_eq!(
        send_locks(&mut group, b, ino, &set(&[Lock::END, range(1, 0, 5, true)]), false),
        Err(locked(ino, a, true))
    );
    assert!(
        lock::yields(&group.records, VOLUME, ino, a).unwrap() && !lock::yields(&group.records, VOLUME, ino, b).unwrap()
    );
    assert_eq!(send_locks(&mut group, a, ino, &LockSet::default(), false), Ok(false));
    assert_eq!(send_locks(&mut group, b, ino, &set(&[Lock::END, range(1, 0, 5, true)]), false), Ok(false));
}

#[test]
fn ending_a_session_releases_its_locks() {
    let (mut group, ino) = group();
    let a = CLIENTS[0];
    let b = CLIENTS[1];
    let all = set(&[range(1, 0, 10, true)]);
    let before = group.records.len();
    for alone in [false, true] {
        assert_eq!(send_locks(&mut group, a, ino, &all, alone), Ok(alone));
        assert!(send_locks(&mut group, b, ino, &all, false).is_err());
    }
    group.own(Command::EndSession { client: a, space: SPACE });
    assert!(!lock::yields(&group.records, VOLUME, ino, a).unwrap());
    assert_eq!(send_locks(&mut group, b, ino, &all, true), Ok(true));
    assert!(matches!(send_locks(&mut group, a, ino, &all, true), Err(Refusal::SessionEnded { .. })));
    assert_eq!(send_locks(&mut group, b, ino, &LockSet::default(), false), Ok(false));
    // One session's tombstone and the other's replies.
    assert!(group.records.len() <= before + 8);
}

#[test]
fn locks_are_bounded_and_removed_with_their_file() {
    let (mut group, ino) = group();
    let many: Vec<Lock> = (0..=MAX_LOCKS as u64).map(|at| range(1, 2 * at, 2 * at + 1, true)).collect();
    let a = CLIENTS[0];
    assert_eq!(send_locks(&mut group, a, ino, &set(&many), false), Err(Refusal::TooManyLocks { ino }));
    assert_eq!(send_locks(&mut group, a, ino, &set(&many[1..]), false), Ok(false));
    assert!(matches!(send_locks(&mut group, a, Ino::ROOT, &set(&many[..1]), false), Err(Refusal::IsDirectory { .. })));
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("file") }).is_ok());
    group.own(Command::Step(Step::ReapOrphans { volume: VOLUME, inos: vec![ino] }));
    let wait = LockRequest { volume: VOLUME, ino, client: CLIENTS[1], lock: range(1, 0, 5000, true) };
    assert_eq!(lock::conflicting_locks(&group.records, &wait), Ok(Ok(Vec::new())));
}

#[test]
fn deadlock_is_detected_across_clients_and_files() {
    let (mut group, ino) = group();
    let other = group.create("other").ino;
    let [a, b, c] = CLIENTS;
    let held = |owner, at| set(&[range(owner, at, at + 1, true)]);
    // Each holds one byte of one of the files.
    assert_eq!(send_locks(&mut group, a, ino, &held(1, 0), false), Ok(false));
    assert_eq!(send_locks(&mut group, b, other, &held(1, 0), false), Ok(false));
    assert_eq!(send_locks(&mut group, c, other, &held(5, 1), false), Ok(false));
    let wait =
        |client, owner, ino, at| LockRequest { volume: VOLUME, ino, client, lock: range(owner, at, at + 1, true) };
    let first = wait(a, 1, other, 0);
    let second = wait(b, 1, other, 1);
    let third = wait(c, 5, ino, 0);
    let circle =
        |new: &LockRequest, waiting: &[LockRequest]| lock::would_deadlock(&group.records, new, waiting).unwrap();
    assert!(!circle(&first, &[]) && !circle(&second, &[first]));
    assert!(!circle(&third, &[first]), "the second client is not waiting");
    assert!(circle(&third, &[first, second]));
    assert!(!circle(&wait(c, 6, ino, 0), &[first, second]), "another owner of the same client");
    let whole = LockRequest { lock: Lock { kind: LockKind::Whole, ..third.lock }, ..third };
    assert!(!circle(&whole, &[first, second]));
}
