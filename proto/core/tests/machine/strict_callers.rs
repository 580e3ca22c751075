//! Guests and old clients under strict and inherited policies.

use weft_core::access::guard::{Judge, Subject};
use weft_core::access::principal::Principal;
use weft_core::entry::{Command, Cred};
use weft_core::governance::hints::Birth;
use weft_core::governance::{Policy, Rules};
use weft_core::ids::{Ino, TenantId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::Query;
use weft_core::namespace::restrictions::{Inherited, Restriction};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use super::group::{CLIENT, Group, SPACE, VOLUME, name};

#[test]
fn guests_and_old_clients_get_no_answer_or_lease_under_a_strict_policy() {
    let mut group = Group::new();
    group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
    let [plain, attached, derived] = ["plain", "attached", "derived"].map(|dir| {
        match group.ask(Op::Mkdir { parent: Ino::ROOT, name: name(dir), mode: 0o777 }) {
            Ok(Outcome::Created { attr, .. }) => attr.ino,
            other => panic!("{other:?}"),
        }
    });
    group.ask(Op::Label { dir: plain, policy: Some("plain".into()), attach: true }).unwrap();
    group.ask(Op::Label { dir: attached, policy: Some("strict".into()), attach: true }).unwrap();
    let inherits =
        |dir, policy| (Birth::from(&group.attr(dir)), Restriction::inheriting(vec![Inherited::new(policy, "/input")]));
    let list = [(plain, "plain"), (derived, "strict")].map(|(dir, policy)| inherits(dir, policy)).to_vec();
    group.own(Command::Step(Step::Restrict { volume: VOLUME, list })).reply.unwrap();

    let policy = |name: &str| Policy { name: name.into(), read: "p".parse().unwrap(), ..Policy::default() };
    let rules = Rules { policies: vec![policy("plain"), policy("strict")], ..Rules::default() };
    let strict = ["strict".to_string()];
    let user = Principal { name: "maria".into(), roles: vec!["governance".into()], ..Principal::default() };
    let guard = Guard::of(&group.records, SPACE).unwrap().unwrap();

    for (is_guest, is_old) in [(false, false), (true, false), (false, true)] {
        let cred = if is_guest { Cred::root().into_guest() } else { Cred::root() };
        let level = if is_old { FeatureLevel(10) } else { FeatureLevel::MAX };
        let subject = Subject { user: &user, cred: &cred, rules: &rules, tenant: TenantId(0), now: 0, gateway: false };
        let mut judge =
            Judge::new(&group.records, VOLUME, &guard, subject).with_strict(&strict).with_client_level(level);

        for dir in [plain, attached, derived] {
            for query in [Query::Lookup { parent: dir, name: name("f") }, Query::Contents { dir, after: None }] {
                let answer = judge.query(&query).unwrap();
                assert_eq!(answer == Err(Refusal::Denied), is_guest && dir != plain);
                assert_eq!(matches!(answer, Err(Refusal::Unsupported { .. })), is_old && dir != plain);
            }
        }

        let mut share = Op::Share { dirs: vec![plain, attached, derived] };
        judge.op(CLIENT, &mut share).unwrap().unwrap();
        let dirs = if is_guest || is_old { vec![plain] } else { vec![plain, attached, derived] };
        assert_eq!(share, Op::Share { dirs });
        assert_eq!(judge.op(CLIENT, &mut Op::Pin { id: 1 }).unwrap().is_err(), is_old);
    }
}
