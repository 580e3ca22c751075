//! The layout of the text and JSON output. The checks themselves are tested in [`weft_client::health`].

use serde_json::{Value, json};
use weft_client::health::{ClusterState, judge};
use weft_client::site::{ClusterMap, Group, MemberState, Node, NodeStatus, Pg, PgMember, Volume};
use weft_client::{GroupId, GroupReport, NodeId, NodeReport};
use weft_core::ids::{PgEpoch, PgId, SiteId};

use super::json::StatusJson;
use super::text;

/// A healthy cluster of three nodes. Node 1 leads its only group, and node 3 lags.
fn cluster() -> ClusterState {
    let node = |n| Node { id: NodeId(n), addr: format!("n{n}:7400"), meta: true, chunk: true, ..Node::default() };
    let nodes: Vec<Node> = (1..=3).map(node).collect();
    let members = nodes.iter().map(|node| PgMember { replica: node.replica(), state: MemberState::Serving }).collect();
    let map = ClusterMap {
        site: SiteId(0xabcdef),
        name: "lab".into(),
        groups: vec![Group { id: GroupId(0), replicas: nodes.iter().map(Node::replica).collect() }],
        volumes: vec![Volume { name: "root".into(), replication: 3, ready: true, ..Volume::default() }],
        pgs: vec![Pg { id: PgId(1), factor: 3, epoch: PgEpoch(1), members }],
        nodes,
        ..ClusterMap::default()
    };
    let report = |n: u32| {
        let applied = if n == 3 { 10 } else { 1000 };
        let voters = (1..=3).map(NodeId).collect();
        let group = GroupReport { leader: n == 1, term: 2, committed: 1000, applied, voters, ..GroupReport::default() };
        let version = "0.1.0".into();
        let groups = vec![group];
        (NodeId(n), NodeReport { version, groups, uptime_ms: 61_000, ..NodeReport::default() })
    };
    ClusterState::new(map, (1..=3).map(report).collect(), 0)
}

fn outputs(state: &ClusterState) -> (String, Value) {
    let health = judge(state);
    (text::render(state, &health), serde_json::to_value(StatusJson::new(state, &health)).unwrap())
}

#[test]
fn prints_a_healthy_cluster() {
    let (text, json) = outputs(&cluster());
    assert!(text.starts_with("cluster lab (abcdef): healthy\n"), "{text}");
    assert!(text.contains("   1  n1:7400  meta, chunk  up       1m 1s  0.1.0 "), "{text}");
    assert!(text.contains("0 (system)       1  1 2 3        2       1000  3 by 990"), "{text}");

    assert_eq!((&json["healthy"], &json["problems"], &json["findings"]), (&json!(true), &json!([]), &json!([])));
    assert_eq!((&json["site"], &json["cluster_id"]), (&json!("abcdef"), &json!("abcdef")));
    assert_eq!(json["groups"][0]["leader"], 1);
    assert_eq!(json["nodes"][2]["status"], "up");
    assert_eq!(json["placement"][0]["members"][0]["state"], "serving");
}

#[test]
fn prints_problems_by_severity_with_their_remedies() {
    let mut state = cluster();
    state.reports.get_mut(&NodeId(1)).unwrap().rebuilt_index = true;
    state.map.nodes[1].status = NodeStatus::Away;
    let (text, json) = outputs(&state);

    let down = "node 2 at n2:7400 is down";
    let remedy = "check the machine and restart `weft node`, or replace the node";
    let rebuilt = "node 1 rebuilt a corrupt or missing chunk index at startup";
    let head = format!("cluster lab (abcdef): unhealthy\n  degraded: {down}\n    next: {remedy}\n  info: {rebuilt}\n");
    assert!(text.starts_with(&head), "{text}");

    assert_eq!((&json["problems"], &json["notes"]), (&json!([down]), &json!([rebuilt])));
    let finding = json!({ "kind": "node_down", "severity": "degraded", "message": down, "remedy": remedy });
    assert_eq!(json["findings"][1], finding);
    assert_eq!((&json["nodes"][1]["status"], &json["nodes"][1]["state"]), (&json!("away"), &json!("down")));
}

#[test]
fn shows_drained_nodes_and_backfilling_members() {
    let mut state = cluster();
    state.map.nodes.push(Node { id: NodeId(4), status: NodeStatus::Away, draining: true, ..Node::default() });
    state.map.pgs[0].members[2].state = MemberState::Behind;
    let (text, json) = outputs(&state);
    assert!(text.contains("drained"), "{text}");
    let pg = &json["placement"][0];
    assert_eq!((&pg["healthy"], &pg["moving"]), (&json!(false), &json!(true)));
    assert_eq!(
        (&pg["members"][2]["state"], &pg["members"][2]["replica_state"]),
        (&json!("behind"), &json!("backfilling"))
    );
}
