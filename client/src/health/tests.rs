//! Each fault gives the expected problem, and the runbook explains each problem.

use weft_core::access::principal::Principal;
use weft_core::ids::{PgEpoch, PgId, SiteId};
use weft_core::site::peers::PeerSite;
use weft_core::site::{Group, MemberState, Node, NodeStatus, Pg, PgMember, Volume};
use weft_core::time::Timestamp;

use super::*;
use crate::VolumeId;
use crate::findings::{ClockReport, Findings, MirrorTrouble, Relocation};
use crate::{
    CatchUp, ClusterMap, FeatureLevel, GroupId, GroupReport, Incarnation, NodeId, NodeReport, ReplicaId, User,
};

const NOW_S: i64 = 1_000_000_000;

fn in_days(days: i64) -> i64 {
    NOW_S + days * 86_400
}

fn replica(node: u32) -> ReplicaId {
    ReplicaId { node: NodeId(node), incarnation: Incarnation(u64::from(node) << 40) }
}

/// A healthy cluster: three nodes, two groups led by node 1, one placement group and the root volume.
fn cluster() -> ClusterState {
    let node = |n| Node {
        id: NodeId(n),
        incarnation: replica(n).incarnation,
        addr: format!("n{n}:7400"),
        meta: true,
        chunk: true,
        ..Node::default()
    };
    let members = (1..=3).map(|n| PgMember { replica: replica(n), state: MemberState::Serving }).collect();
    let map = ClusterMap {
        nodes: (1..=3).map(node).collect(),
        groups: (0..2).map(|id| Group { id: GroupId(id), replicas: (1..=3).map(replica).collect() }).collect(),
        volumes: vec![Volume { name: "root".into(), replication: 3, ready: true, ..Volume::default() }],
        pgs: vec![Pg { id: PgId(1), factor: 3, epoch: PgEpoch(1), members }],
        ..ClusterMap::default()
    };
    let report = |n: u32| {
        let voters = || (1..=3).map(NodeId).collect();
        let group =
            |id| GroupReport { group: GroupId(id), leader: n == 1, term: 2, voters: voters(), ..Default::default() };
        (NodeId(n), NodeReport { node: NodeId(n), groups: vec![group(0), group(1)], ..NodeReport::default() })
    };
    ClusterState::new(map, (1..=3).map(report).collect(), NOW_S)
}

fn report(state: &mut ClusterState, node: u32) -> &mut NodeReport {
    state.reports.get_mut(&NodeId(node)).unwrap()
}

/// Whether a table row of the runbook matches a message. Single capitals, numbers and dots are wildcards.
fn is_in_runbook(message: &str) -> bool {
    let words = |text: &str| -> Vec<String> {
        let bare = text.split_whitespace().map(|word| word.trim_matches([':', ',', ';', '(', ')']));
        bare.map(String::from).collect()
    };
    let is_wildcard = |word: &String| {
        word.chars().all(|letter| letter.is_ascii_digit() || letter == '.')
            || (word.len() == 1 && word.chars().all(|letter| letter.is_ascii_uppercase()))
    };
    let message = words(message);
    let rows = include_str!("../../../docs/operating/runbook.md").lines().filter_map(|row| row.strip_prefix("| `"));
    rows.filter_map(|row| row.split_once('`')).any(|(row, _)| {
        let mut message = message.iter();
        let mut row = words(row).into_iter().filter(|word| !is_wildcard(word)).peekable();
        row.peek().is_some() && row.all(|word| message.any(|found| *found == word))
    })
}

/// Judges the healthy cluster after `change`, and checks that the runbook covers every problem.
fn after(change: impl FnOnce(&mut ClusterState)) -> Health {
    let mut state = cluster();
    change(&mut state);
    let health = judge(&state);
    for problem in &health.problems {
        assert!(is_in_runbook(&problem.to_string()), "the runbook has no row for: {problem}");
    }
    health
}

/// The messages of a cluster that `change` must make unhealthy.
fn unhealthy(change: impl FnOnce(&mut ClusterState)) -> String {
    let health = after(change);
    assert!(!health.is_healthy(), "{health:?}");
    health.blocking().map(Problem::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
fn a_healthy_cluster_has_no_problems() {
    assert_eq!(after(|_| {}).problems, []);
}

#[test]
fn the_runbook_check_rejects_unknown_messages() {
    assert!(!is_in_runbook("node 3 sings") && !is_in_runbook("the moon is down"));
}

#[test]
fn a_degraded_disk_is_reported_once_with_its_effect() {
    for (status, severity) in [(NodeStatus::Up, Severity::Warning), (NodeStatus::Failed, Severity::Degraded)] {
        let found = after(|state| {
            state.map.nodes[1].status = status;
            state.findings.entry(NodeId(2)).or_default().disk_degraded = Some("it is slow".into());
        });
        let found: Vec<_> = found.problems.iter().map(|problem| (problem.kind(), problem.severity())).collect();
        assert_eq!(found, [("disk_degraded", severity)]);
    }
}

#[test]
fn node_faults_are_reported() {
    let down = after(|state| state.map.nodes[1].status = NodeStatus::Away).problems;
    assert_eq!(down, [Problem::NodeDown { node: NodeId(2), addr: "n2:7400".into() }]);
    assert_eq!((down[0].kind(), down[0].severity()), ("node_down", Severity::Degraded));

    for (status, expected) in [
        (NodeStatus::Away, "node 2 at n2:7400 is down"),
        (NodeStatus::Full, "node 2 at n2:7400 is full"),
        (NodeStatus::Packed, "node 2 at n2:7400 is critically full"),
        (NodeStatus::Failed, "node 2 at n2:7400: its disk failed"),
    ] {
        assert_eq!(unhealthy(|state| state.map.nodes[1].status = status), expected);
    }
    let found = unhealthy(|state| report(state, 2).disk_failed = Some("write segment 4: Input/output error".into()));
    assert_eq!(found, "node 2 at n2:7400: its disk failed: write segment 4: Input/output error");
    assert_eq!(unhealthy(|state| drop(state.reports.remove(&NodeId(2)))), "node 2 at n2:7400 is unreachable");

    let found = unhealthy(|state| {
        for (node, level) in [(1, 7), (2, 6), (3, 7)] {
            report(state, node).level = FeatureLevel(level);
            report(state, node).max_level = FeatureLevel(level);
        }
    });
    assert_eq!(found, "node 2 is too old for the cluster's feature level");
}

#[test]
fn metadata_group_faults_are_reported() {
    let found = unhealthy(|state| report(state, 2).groups.truncate(1));
    assert_eq!(found, "group 1: node 2 is not running its replica");
    assert_eq!(unhealthy(|state| report(state, 1).groups[1].leader = false), "group 1 has no leader");
    let found = unhealthy(|state| state.map.groups[0].replicas.truncate(2));
    assert!(found.contains("group 0 has 2 of 3 replicas"), "{found}");
    let found = unhealthy(|state| state.map.nodes[1].lost_logs = 1);
    assert!(found.contains("group 1: node 2 lost its replica and has no new one yet"), "{found}");
    let found = unhealthy(|state| report(state, 3).groups[1].rebuilding = true);
    assert_eq!(found, "group 1: node 3 is rebuilding its records");
}

#[test]
fn voters_must_match_the_cluster_map() {
    let changing = "group 0 is changing its membership";
    assert_eq!(unhealthy(|state| report(state, 1).groups[0].voters.truncate(2)), changing);
    assert_eq!(unhealthy(|state| report(state, 1).groups[0].changing = true), changing);
    // The leader may still list an old incarnation of a node that was wiped or discarded its log.
    let stale = vec![replica(1).incarnation, Incarnation(7), replica(3).incarnation];
    assert_eq!(unhealthy(|state| report(state, 1).groups[0].voter_lives = stale), changing);
}

#[test]
fn the_leader_with_the_highest_term_wins() {
    let mut state = cluster();
    let group = &mut report(&mut state, 2).groups[0];
    (group.leader, group.term) = (true, 3);
    assert_eq!(state.leader(GroupId(0)).unwrap().0, NodeId(2));
}

#[test]
fn placement_and_volume_faults_are_reported() {
    let found = unhealthy(|state| state.map.pgs[0].members[0].state = MemberState::Behind);
    assert_eq!(found, "1 of 1 placement groups with replication 3 are degraded");
    let found = unhealthy(|state| {
        state.map.nodes[0].incarnation = Incarnation(99);
        state.map.pgs[0].members.truncate(2);
        state.map.pgs[0].members[1].state = MemberState::Behind;
    });
    let lost = "placement group 1: every complete replica is lost (node 1); node 2 has part of the data";
    assert!(found.contains(lost), "{found}");
    assert_eq!(unhealthy(|state| state.map.pgs.clear()), "there are no placement groups with replication 3 yet");
    let found = unhealthy(|state| (1..3).for_each(|at| state.map.nodes[at].chunk = false));
    assert_eq!(found, "writes with replication 3 need at least 2 chunk nodes; the cluster has 1");
    assert_eq!(unhealthy(|state| state.map.volumes[0].ready = false), "volume root is still being created");
    assert_eq!(unhealthy(|state| state.map.volumes.clear()), "the cluster has no volumes yet");
}

#[test]
fn chunks_without_an_intact_replica_are_critical() {
    let awaiting_repair = |unhealed| {
        let mut health = after(|state| {
            let chunks = &mut report(state, 3).chunk_health;
            (chunks.waiting, chunks.unhealed) = (5, unhealed);
        });
        health.problems.remove(0)
    };
    assert_eq!(awaiting_repair(0).severity(), Severity::Degraded);
    assert_eq!(awaiting_repair(2).severity(), Severity::Critical);
    let message = "node 3: 5 corrupt or missing chunks await repair; no intact replica was found for 2 of them";
    assert_eq!(awaiting_repair(2).to_string(), message);
}

#[test]
fn a_backfill_reports_its_progress() {
    let progress = |unknown, chunks, bytes, done_bytes| {
        let catch_up = CatchUp { groups: 2, unknown, chunks, bytes, done_chunks: 3, done_bytes, ms: 2000 };
        let found = unhealthy(|state| report(state, 2).chunk_health.catch_up = catch_up);
        found.strip_prefix("node 2 is backfilling: ").unwrap().to_string()
    };
    assert_eq!(progress(0, 7, 3 << 20, 1 << 20), "7 chunks (3.0 MiB) to fetch, 25 % done, 512 KiB/s, 6s left");
    assert!(progress(0, 0, 0, 1 << 20).contains("99 % done"), "a placement group is still incomplete");
    assert_eq!(progress(0, 0, 0, 0), "nothing is left to fetch");
    assert_eq!(progress(1, 7, 3 << 20, 1 << 20), "scanning 1 of 2 placement groups for missing chunks");
}

#[test]
fn repaired_damage_is_reported_but_healthy() {
    let health = after(|state| {
        let report = report(state, 2);
        (report.lost_logs, report.lost_records) = (1, 2);
        (report.rebuilt_index, report.set_aside) = (true, 3);
    });
    assert!(health.is_healthy(), "{health:?}");
    assert_eq!(
        health.problems.iter().map(Problem::to_string).collect::<Vec<_>>(),
        [
            "node 2 discarded a corrupt Raft log once since it was initialised",
            "node 2 found corrupt metadata records 2 times since it started",
            "node 2 rebuilt a corrupt or missing chunk index at startup",
            "node 2 quarantined 3 corrupt or unreadable chunk segments at startup",
        ]
    );
    assert!(health.problems[3].remedy().contains("weft node drain"), "nothing else frees a quarantined segment");
}

#[test]
fn a_migration_and_a_stopped_drained_node_are_healthy() {
    let health = after(|state| {
        let drained = Node { id: NodeId(4), status: NodeStatus::Away, draining: true, ..state.map.nodes[0].clone() };
        state.map.nodes.push(drained);
        state.map.pgs[0].members.push(PgMember { replica: replica(2), state: MemberState::Behind });
    });
    assert_eq!(health.problems, []);
}

#[test]
fn a_certificate_that_was_not_renewed_is_a_problem() {
    assert!(after(|state| report(state, 3).certificate_until = in_days(22)).is_healthy());
    let found = unhealthy(|state| report(state, 3).certificate_until = in_days(5));
    assert_eq!(found, "the certificate of node 3 expires in 5 days and was not renewed");
}

#[test]
fn the_earliest_ca_expiry_is_reported_once() {
    assert!(after(|state| report(state, 2).authority_until = in_days(200)).is_healthy());
    let found = unhealthy(|state| {
        report(state, 2).authority_until = in_days(100);
        report(state, 3).authority_until = in_days(150);
    });
    assert_eq!(found, "the cluster's CA expires in 100 days");
}

#[test]
fn an_expiring_credential_is_a_warning() {
    let user = |name: &str, days, revoked| {
        let principal = Principal { name: name.into(), ..Principal::default() };
        User { principal, until: in_days(days), revoked }
    };
    let health = after(|state| state.users = vec![user("ada", 3, false), user("bo", 3, true), user("cy", 30, false)]);
    assert_eq!(health.problems, [Problem::CredentialExpiring { user: "ada".into(), days: 3 }]);
    assert!(health.is_healthy());
}

#[test]
fn an_upgrade_is_available_only_if_every_node_supports_it() {
    let mut state = cluster();
    assert_eq!(state.available_upgrade(), None);
    state.reports.values_mut().for_each(|report| report.max_level = FeatureLevel(7));
    assert_eq!(state.available_upgrade(), Some(FeatureLevel(7)));
    state.reports.remove(&NodeId(3));
    assert_eq!(state.available_upgrade(), None);
}

fn on_hosts(state: &mut ClusterState, hosts: [&str; 3]) {
    for (node, host) in state.map.nodes.iter_mut().zip(hosts) {
        node.labels.host = host.into();
    }
}

fn kinds(change: impl FnOnce(&mut ClusterState)) -> (Vec<&'static str>, bool) {
    let health = after(change);
    (health.problems.iter().map(Problem::kind).collect(), health.is_healthy())
}

fn found(findings: Findings) -> (Vec<&'static str>, bool) {
    kinds(|state| _ = state.findings.insert(NodeId(1), findings))
}

#[test]
fn the_findings_of_nodes_become_problems() {
    let none = Findings::default;
    assert_eq!(found(Findings { is_reverted: true, reverts: 1, ..none() }), (vec!["node_reverted"], false));
    assert_eq!(found(Findings { reverts: 1, ..none() }), (vec!["node_was_reverted"], true));
    assert_eq!(found(Findings { replicas_set_aside: 2, ..none() }), (vec!["replicas_set_aside"], true));
    assert_eq!(found(Findings { awaited_groups: vec![GroupId(1)], ..none() }), (vec!["survivor_awaited"], false));

    let stalled_replicas = vec![(GroupId(1), NodeId(3))];
    assert_eq!(found(Findings { stalled_replicas, ..none() }), (vec!["replica_stalled"], false));
    let volumes_without_records = vec![VolumeId(0), VolumeId(77)];
    assert_eq!(found(Findings { volumes_without_records, ..none() }), (vec!["volume_without_records"], false));
    let large_volumes = vec![(VolumeId(0), 50_000_000)];
    assert_eq!(found(Findings { large_volumes, ..none() }), (vec!["volume_large"], true));
    let unfenced_promotions = vec![VolumeId(0)];
    assert_eq!(found(Findings { unfenced_promotions, ..none() }), (vec!["promotion_waiting"], false));

    let moving =
        |is_unchecked| Findings { relocations: vec![Relocation { is_unchecked, ..Default::default() }], ..none() };
    assert_eq!(found(moving(false)), (vec!["replication_changing"], false));
    assert_eq!(found(moving(true)), (vec![], true));
}

#[test]
fn only_a_mirror_that_needs_an_operator_is_unhealthy() {
    let mirror = |trouble| found(Findings { mirrors: vec![trouble], ..Findings::default() });
    let recent = || MirrorTrouble { since: NOW_S - 60, ..MirrorTrouble::default() };
    assert_eq!(mirror(recent()), (vec![], true));
    assert_eq!(mirror(MirrorTrouble { since: in_days(-1), ..recent() }), (vec!["mirror_waiting"], true));
    assert_eq!(mirror(MirrorTrouble { is_promoted: true, ..recent() }), (vec!["mirror_diverged"], true));
    assert_eq!(mirror(MirrorTrouble { is_stalled: true, ..recent() }), (vec!["mirror_stalled"], false));
}

#[test]
fn a_small_cluster_is_healthy_and_avoidable_risks_are_reported() {
    assert_eq!(kinds(|state| on_hosts(state, ["a", "a", "a"])), (vec![], true));
    assert_eq!(kinds(|state| on_hosts(state, ["a", "a", "b"])), (vec!["too_few_hosts"], true));

    let single = |state: &mut ClusterState| {
        state.map.volumes[0].replication = 1;
        state.map.pgs[0].factor = 1;
    };
    assert_eq!(kinds(single), (vec!["single_replica"], true));

    let grown = |state: &mut ClusterState| {
        on_hosts(state, ["a", "a", "a"]);
        for id in [4, 5] {
            state.map.nodes.push(Node { id: NodeId(id), meta: true, chunk: true, ..Node::default() });
            state.reports.insert(NodeId(id), NodeReport::default());
        }
    };
    assert_eq!(kinds(grown), (vec!["voters_share_host", "voters_share_host", "replicas_share_host"], false));
}

#[test]
fn a_wrong_clock_is_a_warning_and_a_second_writer_is_not() {
    let none = Findings::default;
    let clock = |shown_days, settled_days| {
        let [shown, settled] = [shown_days, settled_days].map(|days| Timestamp { secs: in_days(days), nanos: 0 });
        Findings { clock: Some(ClockReport { shown, settled }), ..none() }
    };
    assert_eq!(found(clock(30, 0)), (vec!["clock_skewed"], true));
    assert_eq!(found(clock(0, -30)), (vec!["clock_jumped"], true));

    assert_eq!(found(Findings { rival: Some(SiteId(2)), ..none() }), (vec!["two_writers"], false));
    assert_eq!(found(Findings { fenced_by: Some(SiteId(2)), ..none() }), (vec!["fenced"], false));

    let stuck = Findings { fenced_by: Some(SiteId(2)), fence_trouble: Some("a mount".into()), ..none() };
    assert_eq!(found(stuck), (vec!["fence_stalled"], false));
}

#[test]
fn several_sites_that_read_everything_are_a_warning() {
    let sites = |only: &[&str]| {
        let site = |only: &&str| PeerSite {
            only: only.split_terminator(',').map(String::from).collect(),
            ..Default::default()
        };
        kinds(|state| state.map.peers = only.iter().map(site).collect())
    };
    assert_eq!(sites(&["", "/", "photos"]), (vec![], true));
    assert_eq!(sites(&["", ""]), (vec!["sites_read_everything"], true));
}

#[test]
fn the_expiry_of_the_last_administrator_is_announced() {
    let admins = |days: &[i64]| {
        let principal = || Principal { name: "admin".into(), roles: vec!["admin".into()], ..Principal::default() };
        let admin = |days: &i64| User { principal: principal(), until: in_days(*days), revoked: false };
        kinds(|state| state.users = days.iter().map(admin).collect()).0
    };
    assert_eq!(admins(&[29, 31]), ["credential_expiring"]);
    assert_eq!(admins(&[29]), ["credential_expiring", "last_admin_expiring"]);
}

#[test]
fn only_working_replicas_count_towards_the_hosts_that_may_fail() {
    let may_fail = |change: fn(&mut ClusterState)| {
        let mut state = cluster();
        change(&mut state);
        state.hosts_may_fail()
    };
    assert_eq!(may_fail(|_| {}), 1);
    assert_eq!(may_fail(|state| on_hosts(state, ["a", "a", "b"])), 0);
    assert_eq!(may_fail(|state| _ = state.reports.remove(&NodeId(3))), 0);
    assert_eq!(may_fail(|state| report(state, 1).groups[1].changing = true), 0);
    assert_eq!(may_fail(|state| state.findings.entry(NodeId(3)).or_default().is_reverted = true), 0);
    assert_eq!(
        may_fail(|state| state.findings.entry(NodeId(1)).or_default().stalled_replicas.push((GroupId(0), NodeId(2)))),
        0
    );
}

#[test]
fn an_outage_of_chunks_is_critical() {
    let down =
        |count| kinds(|state| state.map.nodes.iter_mut().take(count).for_each(|node| node.status = NodeStatus::Away)).0;
    assert_eq!(down(1), ["node_down"]);
    assert_eq!(down(2)[2..], ["writes_unavailable"]);
    assert_eq!(down(3)[3..], ["writes_unavailable", "chunks_unavailable"]);
}
