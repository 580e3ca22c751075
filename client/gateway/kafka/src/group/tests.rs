use bytes::Bytes;

use super::state::{Group, Join, Phase, Sender};
use crate::Code;

fn dynamic(id: &str) -> Sender<'_> {
    Sender { id, instance: None }
}

fn join<'a>(sender: Sender<'a>, protocols: &[&str]) -> Join<'a> {
    Join {
        sender,
        client_id: "client".into(),
        host: "host".into(),
        session_ms: 10_000,
        rebalance_ms: 30_000,
        protocol_type: "consumer".into(),
        protocols: protocols.iter().map(|name| (name.to_string(), Bytes::new())).collect(),
        takes_id: false,
    }
}

/// Generation 1 at 500 ms, with the static leader `a` and the dynamic member `b`.
fn stable() -> Group {
    let mut group = Group::default();
    assert_eq!(group.join(join(Sender { id: "", instance: Some("i") }, &["x", "range"]), "a", 0), Ok(None));
    group.tick(499);
    assert_eq!(group.join(join(dynamic(""), &["range", "y"]), "b", 499), Ok(None));
    assert_eq!(group.joined(dynamic("a"), 0), Ok(None));
    group.tick(500);
    let [a, b] = ["a", "b"].map(|id| group.joined(dynamic(id), 0).unwrap().unwrap());
    assert_eq!((a.generation, &*a.protocol, &*b.leader, a.members.len(), b.members.len()), (1, "range", "a", 2, 0));
    assert_eq!(group.sync(dynamic("b"), 1, &[], 500), Ok(None));
    assert_eq!(group.may_commit(dynamic("b"), 1, 500), Err(Code::RebalanceInProgress));
    let assignments = [("a".into(), "0".into()), ("b".into(), "1".into())];
    assert_eq!(group.sync(dynamic("a"), 1, &assignments, 500), Ok(Some("0".into())));
    assert_eq!(group.sync(dynamic("b"), 1, &[], 500), Ok(Some("1".into())));
    group
}

#[test]
fn a_silent_member_is_removed_and_cannot_commit() {
    let mut group = stable();
    assert_eq!(group.heartbeat(dynamic("b"), 1, 9000), Ok(()));
    group.tick(10_500);
    assert_eq!(group.heartbeat(dynamic("b"), 1, 10_500), Err(Code::RebalanceInProgress));
    assert_eq!(group.may_commit(dynamic("b"), 1, 10_500), Ok(()));
    assert_eq!(group.may_commit(dynamic("a"), 1, 10_500), Err(Code::UnknownMemberId));
    assert_eq!(group.join(join(dynamic("b"), &["y"]), "b", 10_500), Ok(None));
    group.tick(10_500);
    assert_eq!(group.joined(dynamic("b"), 1).unwrap().unwrap().leader, "b");
    assert_eq!(group.may_commit(dynamic("b"), 1, 10_500), Err(Code::IllegalGeneration));
    assert_eq!(group.may_commit(dynamic(""), -1, 10_500), Err(Code::UnknownMemberId));
    group.leave(dynamic("b"), 10_500).unwrap();
    group.tick(10_500);
    assert_eq!(group.may_commit(dynamic(""), -1, 10_500), Ok(()));
}

#[test]
fn a_member_that_only_heartbeats_does_not_hold_up_a_rebalance_for_ever() {
    let mut group = stable();
    group.join(join(dynamic(""), &["range"]), "c", 1000).unwrap();
    for now in (1000..=31_000).step_by(1000) {
        assert_eq!(group.phase, Phase::PreparingRebalance);
        assert_eq!(group.heartbeat(dynamic("b"), 1, now), Err(Code::RebalanceInProgress));
        group.tick(now);
    }
    assert_eq!(group.joined(dynamic("c"), 1).unwrap().unwrap().members.len(), 1);
}

#[test]
fn a_restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
    let mut group = stable();
    let sender = |id| Sender { id, instance: Some("i") };
    let joined = group.join(join(sender(""), &["range"]), "a2", 600).unwrap().unwrap();
    assert_eq!((joined.generation, &*joined.leader, joined.members.len()), (1, "a", 0));
    assert_eq!(group.sync(sender("a2"), 1, &[], 600), Ok(Some("0".into())));
    assert_eq!(group.heartbeat(sender("a"), 1, 600), Err(Code::FencedInstanceId));
    assert_eq!(group.heartbeat(dynamic("b"), 1, 600), Ok(()));
}

#[test]
fn joins_are_checked() {
    let mut group = stable();
    assert_eq!(group.join(join(dynamic(""), &["x"]), "c", 600), Err(Code::InconsistentGroupProtocol));
    assert_eq!(group.join(join(dynamic("c"), &["range"]), "c", 600), Err(Code::UnknownMemberId));
    let asks = |id| Join { takes_id: true, ..join(dynamic(id), &["range"]) };
    assert_eq!(group.join(Join { session_ms: 1, ..asks("") }, "c", 600), Err(Code::InvalidSessionTimeout));
    assert_eq!((group.join(asks(""), "c", 600), group.phase), (Err(Code::MemberIdRequired), Phase::Stable));
    assert_eq!((group.join(asks("c"), "c", 600), group.phase), (Ok(None), Phase::PreparingRebalance));
}

#[test]
fn a_stored_group_goes_on_without_a_rebalance() {
    let mut group: Group = serde_json::from_str(&serde_json::to_string(&stable()).unwrap()).unwrap();
    group.resume(0);
    group.tick(9000);
    assert_eq!(group.sync(dynamic("b"), 1, &[], 9000), Ok(Some("1".into())));
}
