//! Inherited policies: how they are stored, enforced, found and lifted.

use bytes::Bytes;
use weft_core::access::guard::{Judge, LiftAsk, Subject};
use weft_core::access::principal::Principal;
use weft_core::entry::{Command, Cred};
use weft_core::governance::hints::Birth;
use weft_core::governance::{Grant, Policy, Rules};
use weft_core::ids::{Ino, PrincipalId, TenantId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::MirrorOp;
use weft_core::mirror::restrictions::RestrictionCursor;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::restrictions::{self, Inherited, Restriction};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use crate::machine::clones::{clone_of, take};
use crate::machine::group::{CLIENT, Group, SPACE, VOLUME, name};
use crate::machine::mirror_reversal;

const CLONE: VolumeId = VolumeId(2);
const RUN: &str = "0123456789abcdef0123456789abcdef";

/// A run's directory, and a policy under which ada reads and olga approves. The user maria is a governor.
struct World {
    group: Group,
    rules: Rules,
    dir: Birth,
}

impl World {
    fn new() -> World {
        let mut group = Group::new();
        group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
        group.ask(Op::Mkdir { parent: Ino::ROOT, name: name(RUN), mode: 0o755 }).unwrap();
        let found = group.query(Query::Lookup { parent: Ino::ROOT, name: name(RUN) });
        let Ok(Answer::Found(Found::Inode(dir))) = found else { panic!("no directory") };

        let read = "u:ada".parse().unwrap();
        let policy = Policy { name: "risk".into(), read, approvers: "u:olga".parse().unwrap(), ..Policy::default() };
        let dir = Birth { ino: dir.ino, time: dir.btime };
        World { group, rules: Rules { policies: vec![policy], ..Rules::default() }, dir }
    }

    fn restrict(&mut self, dir: Birth, inherited: Inherited) {
        let list = vec![(dir, Restriction::inheriting(vec![inherited]))];
        self.group.own(Command::Step(Step::Restrict { volume: VOLUME, list })).reply.unwrap();
    }

    fn judge<T>(&self, user: &str, volume: VolumeId, ask: impl FnOnce(&mut Judge<'_>) -> T) -> T {
        let roles = if user == "maria" { vec!["governance".into()] } else { Vec::new() };
        let user = Principal { id: PrincipalId(7), name: user.into(), roles, ..Principal::default() };
        let cred = Cred::root();
        let guard = Guard::default();
        let subject =
            Subject { user: &user, cred: &cred, rules: &self.rules, tenant: TenantId(0), now: 0, gateway: false };
        ask(&mut Judge::new(&self.group.records, volume, &guard, subject))
    }

    fn listing(&self) -> Query {
        Query::Readdir { dir: self.dir.ino, after: None, limit: 10, with_attrs: false }
    }

    fn reads(&self, user: &str) -> bool {
        self.judge(user, VOLUME, |judge| judge.query(&self.listing())).unwrap().is_ok()
    }

    fn lifts(&self, user: &str, dir: Birth) -> bool {
        self.judge(user, VOLUME, |judge| judge.may_lift(&LiftAsk::new("risk", dir, "why"))).unwrap().is_ok()
    }

    fn products(&self) -> Vec<String> {
        let mut paths = Vec::new();
        let mut cursor = Bytes::new();
        loop {
            let (page, next) = self.judge("maria", VOLUME, |judge| judge.products(&cursor)).unwrap().unwrap();
            paths.extend(page.into_iter().map(|each| each.product.path));
            if next.is_empty() {
                return paths;
            }
            cursor = next;
        }
    }
}

fn risk() -> Inherited {
    Inherited::new("risk", "/loans@1")
}

#[test]
fn an_inherited_policy_decides_only_reading() {
    let mut world = World::new();
    world.restrict(world.dir, risk());
    assert_eq!(["ada", "ben", "maria"].map(|user| world.reads(user)), [true, false, false]);

    let mut mkdir = Op::Mkdir { parent: world.dir.ino, name: name("new"), mode: 0o755 };
    assert_eq!(world.judge("ben", VOLUME, |judge| judge.op(CLIENT, &mut mkdir)).unwrap(), Ok(()));

    world.rules.grants.push(Grant { request: 1, user: PrincipalId(7), policy: "risk".into(), until: 1 });
    assert!(world.reads("ben"));
}

#[test]
fn a_restriction_holds_in_earlier_snapshots_and_clones() {
    let mut world = World::new();
    let snapshot = take(&mut world.group, VOLUME, "s");
    clone_of(&mut world.group, VOLUME, &snapshot, CLONE).reply.unwrap();
    world.restrict(world.dir, risk());

    let earlier = Query::At { epoch: snapshot.epoch, query: Box::new(world.listing()) };
    for (volume, query) in [(VOLUME, earlier), (CLONE, world.listing())] {
        assert_eq!(world.judge("ben", volume, |judge| judge.query(&query)).unwrap(), Err(Refusal::Denied));
    }
}

#[test]
fn a_lift_wins_in_any_order() {
    for order in [[risk(), risk().lifted()], [risk().lifted(), risk()]] {
        let mut world = World::new();
        for inherited in order {
            world.restrict(world.dir, inherited);
        }
        assert!(world.reads("ben"));

        let (page, last) = restrictions::page(&world.group.records, SPACE, 0).unwrap();
        assert_eq!(page, [(world.dir, Restriction::inheriting(vec![risk().lifted()]))]);
        world.restrict(world.dir, risk());
        assert!(restrictions::page(&world.group.records, SPACE, last).unwrap().0.is_empty());
    }
}

#[test]
fn another_directory_of_the_same_number_is_not_meant() {
    let mut world = World::new();
    let other = Birth { time: Timestamp { secs: 99, nanos: 0 }, ..world.dir };
    world.restrict(other, risk());
    assert!(world.reads("ben"));

    world.restrict(world.dir, risk());
    assert!(!world.lifts("olga", other));
}

#[test]
fn approvers_lift_a_policy_and_governors_one_that_is_gone() {
    let mut world = World::new();
    assert!(!world.lifts("olga", world.dir), "nothing is lifted in advance");
    world.restrict(world.dir, risk());
    assert_eq!(["ada", "olga", "maria"].map(|user| world.lifts(user, world.dir)), [false, true, false]);

    world.rules.policies.clear();
    assert!(!world.reads("ada"));
    assert_eq!(["ada", "olga", "maria"].map(|user| world.lifts(user, world.dir)), [false, false, true]);
}

#[test]
fn a_governor_finds_a_run_that_only_a_snapshot_has() {
    let mut world = World::new();
    let parent = world.dir.ino;
    world.group.create("run.json");
    world.group.ask(Op::Create { parent, name: name("run.json"), mode: 0o600, exclusive: true }).unwrap();
    take(&mut world.group, VOLUME, "s");
    assert_eq!(world.products(), [format!("/{RUN}")]);

    world.group.ask(Op::Unlink { parent, name: name("run.json") }).unwrap();
    world.group.ask(Op::Rmdir { parent: Ino::ROOT, name: name(RUN) }).unwrap();
    assert_eq!(world.products(), [format!("/.snapshot/s/{RUN}")]);
    assert!(world.judge("ada", VOLUME, |judge| judge.products(&Bytes::new())).unwrap().is_err());
}

#[test]
fn a_tenants_policy_denies_in_a_shared_mirror_and_its_clones() {
    let mut world = World::new();
    let snapshot = take(&mut world.group, VOLUME, "s");
    clone_of(&mut world.group, VOLUME, &snapshot, CLONE).reply.unwrap();
    world.restrict(world.dir, risk());
    world.rules.policies[0].tenant = TenantId(7);
    assert!(world.reads("ada"));

    mirror_reversal::offer(&mut world.group, 77, &mut Vec::new());
    mirror_reversal::keeps(&mut world.group);
    let noted = Step::NoteRestrictions { volume: VOLUME, cursor: RestrictionCursor::default() };
    world.group.own(Command::Step(noted)).reply.unwrap();
    for volume in [VOLUME, CLONE] {
        assert_eq!(world.judge("ada", volume, |judge| judge.query(&world.listing())).unwrap(), Err(Refusal::Denied));
    }

    world.rules.policies[0].tenant = TenantId(0);
    assert!(world.reads("ada"));
}

#[test]
fn a_tenants_policy_neither_opens_nor_lifts_what_a_former_mirror_received() {
    for is_foreign in [false, true] {
        let mut world = World::new();
        world.rules.policies[0].tenant = TenantId(7);
        if !is_foreign {
            world.restrict(world.dir, risk());
        }

        mirror_reversal::offer(&mut world.group, 77, &mut Vec::new());
        mirror_reversal::keeps(&mut world.group);
        world.restrict(world.dir, risk());
        world.group.own(Command::Op { volume: VOLUME, op: Op::Mirror(MirrorOp::Promote) }).reply.unwrap();

        assert_eq!(world.reads("ada"), !is_foreign);
        assert_eq!(world.lifts("olga", world.dir), !is_foreign);
        assert_eq!(world.lifts("maria", world.dir), is_foreign);

        world.rules.policies[0].tenant = TenantId(0);
        assert!(world.reads("ada"));
    }
}

#[test]
fn a_name_that_a_volume_had_before_its_reversal_is_foreign_once_it_arrives_for_another_directory() {
    let mut world = World::new();
    world.rules.policies[0].tenant = TenantId(7);
    world.restrict(Birth { ino: Ino(999), ..Birth::default() }, risk());

    mirror_reversal::offer(&mut world.group, 77, &mut Vec::new());
    mirror_reversal::keeps(&mut world.group);
    world.restrict(world.dir, risk());
    world.group.own(Command::Op { volume: VOLUME, op: Op::Mirror(MirrorOp::Promote) }).reply.unwrap();
    assert!(!world.reads("ada"));
}
