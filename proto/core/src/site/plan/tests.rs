use super::*;
use crate::ids::{GroupId, Incarnation};
use crate::limits::{MAX_REBALANCE_MOVES, PGS_PER_FACTOR};
use crate::refusal::Refusal;
use crate::site::{Group, MemberState, PgHistory};

fn node(id: u32) -> Node {
    Node {
        id: NodeId(id),
        incarnation: Incarnation(u64::from(id) * 7),
        addr: format!("n{id}:7400"),
        meta: true,
        chunk: true,
        ..Node::default()
    }
}

fn site(nodes: u32) -> ClusterMap {
    let groups = (0..=2).map(|id| Group { id: GroupId(id), replicas: vec![node(1).replica()] }).collect();
    ClusterMap { version: 1, nodes: (1..=nodes).map(node).collect(), groups, ..ClusterMap::default() }
}

fn seen(nodes: &[(u32, Presence)]) -> Liveness {
    let nodes = nodes.iter().map(|(id, presence)| (NodeId(*id), presence.clone())).collect();
    Liveness { nodes, repair_after_ms: 1000 }
}

fn all_alive(nodes: u32) -> Liveness {
    seen(&(1..=nodes).map(|id| (id, alive())).collect::<Vec<_>>())
}

fn alive() -> Presence {
    Presence::Alive(Report::default())
}

fn silent(for_ms: u64) -> Presence {
    Presence::Silent { for_ms }
}

/// Applies commands to the map, as far as the planner needs.
fn apply_commands(map: &mut ClusterMap, commands: Vec<SiteCommand>) {
    for command in commands {
        match command {
            SiteCommand::NodeStatus { changes } => changes.into_iter().for_each(|(id, status)| {
                map.nodes.iter_mut().filter(|node| node.id == id).for_each(|node| node.status = status);
            }),
            SiteCommand::SetGroup { group, replicas } => {
                map.groups
                    .iter_mut()
                    .filter(|known| known.id == group)
                    .for_each(|known| known.replicas = replicas.clone());
            }
            SiteCommand::SetPgs { pgs } => pgs.into_iter().for_each(|pg| set_pg(map, pg)),
            other => panic!("unexpected {other:?}"),
        }
    }
}

fn set_pg(map: &mut ClusterMap, pg: Pg) {
    let none = PgHistory { pg: pg.id, ..PgHistory::default() };
    let past = map.pasts.iter().find(|past| past.pg == pg.id).unwrap_or(&none).then(&pg);
    map.pasts.retain(|past| past.pg != pg.id);
    map.pasts.insert(map.pasts.partition_point(|past| past.pg < pg.id), past);
    match map.pgs.iter_mut().find(|known| known.id == pg.id) {
        Some(known) => {
            assert_eq!(pg.epoch.0, known.epoch.0 + 1);
            *known = pg;
        }
        None => {
            assert_eq!(pg.epoch, PgEpoch(1));
            map.pgs.push(pg);
        }
    }
}

/// `seen`, with every live server reporting that it has finished backfilling and adopted every epoch.
fn done(map: &ClusterMap, seen: &Liveness) -> Liveness {
    let complete: Vec<_> = map.pgs.iter().map(|pg| (pg.id, pg.epoch)).collect();
    let mut seen = seen.clone();
    for presence in seen.nodes.values_mut() {
        if let Presence::Alive(report) = presence {
            report.complete = complete.clone();
        }
    }
    seen
}

/// Plans and applies until nothing is left to plan, with servers that make no progress.
fn settle(map: &mut ClusterMap, seen: &Liveness) {
    for _ in 0..4 {
        let commands = plan(map, seen);
        apply_commands(map, commands);
    }
    assert_eq!(plan(map, seen), vec![], "nothing is left to plan after applying the plan");
}

/// Plans and applies until the planner converges, with servers that backfill and leave instantly.
fn converge(map: &mut ClusterMap, seen: &Liveness) {
    for _ in 0..200 {
        let commands = plan(map, &done(map, seen));
        if commands.is_empty() {
            return;
        }
        apply_commands(map, commands);
    }
    panic!("the planner does not converge: {:?}", plan(map, &done(map, seen)));
}

fn states(map: &ClusterMap, factor: u8, node: u32) -> Vec<MemberState> {
    let of = |pg: &&Pg| pg.factor == factor;
    let members = map.pgs.iter().filter(of).flat_map(|pg| &pg.members);
    members.filter(|member| member.replica.node == NodeId(node)).map(|member| member.state).collect()
}

fn held(map: &ClusterMap, node: u32) -> usize {
    (1..=3).map(|factor| states(map, factor, node).len()).sum()
}

#[test]
fn groups_get_an_odd_number_of_voters_and_each_factor_gets_placement_groups() {
    for (nodes, voters, factors) in [(1, 1, 1), (2, 2, 2), (3, 3, 3), (4, 3, 3), (7, 5, 3)] {
        let mut map = site(nodes);
        settle(&mut map, &all_alive(nodes));
        assert!(map.groups.iter().all(|group| group.replicas.len() == voters), "{nodes} nodes: {:?}", map.groups);
        assert_eq!(map.pgs.iter().map(|pg| pg.factor).max(), Some(factors));
        for pg in &map.pgs {
            let mut members: Vec<_> = pg.members.iter().map(|member| member.replica).collect();
            members.sort();
            members.dedup();
            assert_eq!(members.len(), usize::from(pg.factor), "{pg:?}");
        }
        for factor in 1..=factors {
            let held: Vec<usize> = (1..=nodes).map(|node| states(&map, factor, node).len()).collect();
            let min = held.iter().min().copied();
            let max = held.iter().max().copied();
            assert!(min.zip(max).is_some_and(|(min, max)| max <= min + 1), "{nodes} nodes: {held:?}");
        }
    }
}

#[test]
fn a_node_that_joins_gets_its_share_a_few_at_a_time() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    map.nodes.push(node(4));
    let first = plan(&map, &all_alive(4));
    apply_commands(&mut map, first);
    assert_eq!(held(&map, 4), MAX_REBALANCE_MOVES);
    converge(&mut map, &all_alive(4));
    for factor in 1..=3 {
        let share = PGS_PER_FACTOR as usize * usize::from(factor) / 4;
        assert!((1..=4).all(|node| states(&map, factor, node).len() == share), "factor {factor}: {:?}", map.pgs);
    }
}

#[test]
fn a_member_is_marked_down_then_backfills_then_serves() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    settle(&mut map, &seen(&[(1, alive()), (2, alive()), (3, silent(10))]));
    assert_eq!(map.nodes[2].status, NodeStatus::Away);
    assert!(states(&map, 3, 3).iter().all(|state| *state == MemberState::Away));
    assert!(states(&map, 1, 3).iter().all(|state| *state == MemberState::Serving), "the only copy stays authoritative");
    settle(&mut map, &all_alive(3));
    assert!(states(&map, 3, 3).iter().all(|state| *state == MemberState::Behind));
    let complete = |map: &ClusterMap, back: u64| {
        let complete = map.pgs.iter().map(|pg| (pg.id, PgEpoch(pg.epoch.0 - back))).collect();
        Presence::Alive(Report { complete, ..Report::default() })
    };
    let late = seen(&[(1, alive()), (2, alive()), (3, complete(&map, 1))]);
    assert_eq!(plan(&map, &late), vec![], "a report for an earlier epoch is ignored");
    let now = seen(&[(1, alive()), (2, alive()), (3, complete(&map, 0))]);
    settle(&mut map, &now);
    assert!(states(&map, 3, 3).iter().all(|state| *state == MemberState::Serving));
    assert!(map.pgs.iter().filter(|pg| pg.factor == 3).all(|pg| pg.epoch == PgEpoch(4)));
}

#[test]
fn a_wiped_node_rejoins_empty() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    map.nodes[2].incarnation = Incarnation(99);
    let anew = map.nodes[2].replica();
    settle(&mut map, &all_alive(3));
    assert!(map.groups.iter().all(|group| group.replicas.len() == 3 && group.replicas.contains(&anew)));
    assert!(states(&map, 3, 3).iter().all(|state| *state == MemberState::Behind), "{:?}", states(&map, 3, 3));
    for pg in map.pgs.iter().filter(|pg| pg.factor > 1) {
        assert!(pg.members.iter().all(|member| member.replica.node != NodeId(3) || member.replica == anew), "{pg:?}");
    }
    let new = map.pgs.iter().filter(|pg| pg.factor == 1 && pg.members[0].replica == anew).count();
    assert!(new > 0, "its single-copy groups are lost, and new placement groups replace them");
}

#[test]
fn no_only_copy_moves_to_a_replacement_while_its_former_directory_is_needed() {
    let mut map = site(3);
    let serving = |id| vec![PgMember { replica: node(id).replica(), state: MemberState::Serving }];
    for id in 1..=2 * PGS_PER_FACTOR {
        let members = serving(if id == 1 { 3 } else { 1 });
        set_pg(&mut map, Pg { id: PgId(id), factor: 1, epoch: PgEpoch(1), members });
    }

    map.nodes[2].incarnation = Incarnation(99);
    converge(&mut map, &all_alive(3));
    let mut old = map.pgs.iter().filter(|pg| pg.id.0 <= 2 * PGS_PER_FACTOR).flat_map(|pg| &pg.members);
    assert!(old.all(|member| member.replica != map.nodes[2].replica()));
    assert!(!states(&map, 1, 2).is_empty(), "the others still share the load");
}

#[test]
fn a_move_of_an_only_copy_does_not_go_on_to_a_replacement() {
    let mut map = site(3);
    let member = |id, state| PgMember { replica: node(id).replica(), state };
    let mut add = |id, members| set_pg(&mut map, Pg { id: PgId(id), factor: 1, epoch: PgEpoch(1), members });
    add(1, vec![member(3, MemberState::Serving)]);
    add(2, vec![member(3, MemberState::Behind), member(1, MemberState::Serving)]);

    map.nodes[2].incarnation = Incarnation(99);
    converge(&mut map, &all_alive(3));
    assert!(map.pgs[1].members.iter().all(|member| member.replica.node != NodeId(3)), "{:?}", map.pgs[1]);
}

#[test]
fn the_last_serving_members_are_never_marked_down() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    settle(&mut map, &seen(&[(1, silent(10)), (2, silent(10)), (3, Presence::Unsure)]));
    settle(&mut map, &seen(&[(1, silent(5000)), (2, silent(5000)), (3, silent(5000))]));
    for pg in &map.pgs {
        assert!(pg.members.iter().any(|member| member.state == MemberState::Serving), "{pg:?}");
    }
    assert!(states(&map, 3, 3).iter().all(|state| *state == MemberState::Serving));
}

#[test]
fn an_unobserved_node_keeps_its_status_and_a_full_node_gets_no_new_groups() {
    let mut map = site(2);
    map.nodes[1].status = NodeStatus::Away;
    let full = Presence::Alive(Report { full: true, ..Report::default() });
    settle(&mut map, &seen(&[(1, full)]));
    assert_eq!([map.nodes[0].status, map.nodes[1].status], [NodeStatus::Full, NodeStatus::Away]);
    assert!(map.pgs.is_empty());
    assert!(map.groups.iter().all(|group| group.replicas.len() == 1), "a node that is down gets no replicas");
}

/// All nodes alive, with node 3 reporting this disk status.
fn third(full: bool, cramped_ms: u64, nodes: u32) -> Liveness {
    let mut seen = all_alive(nodes);
    seen.nodes.insert(NodeId(3), Presence::Alive(Report { full, cramped_ms, ..Report::default() }));
    seen
}

#[test]
fn a_full_member_is_marked_leaving_and_returns_when_it_has_space() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    let with = |map: &ClusterMap, factor, state| states(map, factor, 3).iter().all(|found| *found == state);
    // An old report of a finished backfill must not count as having adopted the leaving state.
    let full = third(true, 1, 3);
    let first = plan(&map, &done(&map, &full));
    apply_commands(&mut map, first);
    assert_eq!(map.nodes[2].status, NodeStatus::Full);
    assert!(with(&map, 3, MemberState::Leaving), "two other members accept chunks");
    assert!(
        with(&map, 2, MemberState::Serving) && with(&map, 1, MemberState::Serving),
        "these groups cannot acknowledge without it"
    );
    assert_eq!(states(&map, 3, 3).len(), PGS_PER_FACTOR as usize);
    converge(&mut map, &full);
    assert!(with(&map, 3, MemberState::Leaving), "it stays a member to serve reads");
    assert_eq!(map.no_room(3), None);
    converge(&mut map, &third(true, 5000, 3));
    assert!(with(&map, 3, MemberState::Leaving), "it has no replacement");
    converge(&mut map, &third(false, 5000, 3));
    assert!(with(&map, 3, MemberState::Leaving), "it is still low on space");
    assert_eq!(map.nodes[2].status, NodeStatus::Full, "the status shows the cause");
    settle(&mut map, &all_alive(3));
    assert!(with(&map, 3, MemberState::Leaving), "it has not adopted the epoch yet");
    let heard = done(&map, &all_alive(3));
    let back = plan(&map, &heard);
    apply_commands(&mut map, back);
    assert!(with(&map, 3, MemberState::Behind));
    converge(&mut map, &all_alive(3));
    assert!(with(&map, 3, MemberState::Serving));
}

#[test]
fn a_member_low_on_space_returns_when_it_is_needed() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    converge(&mut map, &third(true, 1, 3));
    let mut seen = third(false, 1, 3);
    seen.nodes.insert(NodeId(2), silent(10));
    converge(&mut map, &seen);
    assert!(states(&map, 3, 3).iter().all(|state| *state == MemberState::Serving), "{:?}", map.pgs);
}

#[test]
fn with_too_few_writable_disks_all_keep_serving_and_the_map_reports_the_cause() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    let report = |failed| Presence::Alive(Report { full: true, failed, cramped_ms: 5000, ..Report::default() });
    converge(&mut map, &seen(&[(1, alive()), (2, report(false)), (3, report(true))]));
    assert!((1..=3).all(|node| states(&map, 3, node).iter().all(|state| *state == MemberState::Serving)));
    assert_eq!([map.nodes[1].status, map.nodes[2].status], [NodeStatus::Full, NodeStatus::Failed]);
    let Some(Refusal::NoSpace { why }) = map.no_room(3) else { panic!("{:?}", map.no_room(3)) };
    assert_eq!(why, "too few nodes can accept chunks (full or failed disks on node 2, 3)");
    assert_eq!(map.no_room(1), None, "a single copy still fits");
    assert!(map.pgs.iter().any(|pg| map.closed_member(pg).is_some_and(|node| node.id == NodeId(2))));
    map.nodes[1].status = NodeStatus::Failed;
    assert!(matches!(map.no_room(3), Some(Refusal::DiskFailed { .. })));
    // Nodes that are down cause no error, since they may return at any moment.
    map.nodes[1].status = NodeStatus::Away;
    map.nodes[2].status = NodeStatus::Away;
    assert_eq!(map.no_room(3), None);
}

#[test]
fn a_server_that_stays_full_is_replaced_by_one_with_space() {
    let mut map = site(4);
    settle(&mut map, &all_alive(4));
    let held_before = held(&map, 3);
    converge(&mut map, &third(true, 999, 4));
    assert_eq!(held(&map, 3), held_before, "it may regain space soon");
    let free = |free_bytes| {
        let mut seen = third(true, 1000, 4);
        let report = Report { total_bytes: 800 << 30, free_bytes, ..Report::default() };
        for node in [1, 2, 4] {
            seen.nodes.insert(NodeId(node), Presence::Alive(report.clone()));
        }
        seen
    };
    converge(&mut map, &free(99 << 30));
    assert_eq!(held(&map, 3), held_before, "the others are nearly full themselves");
    converge(&mut map, &free(100 << 30));
    assert_eq!(held(&map, 3), 0);
    assert!(map.groups.iter().any(|group| group.replicas.iter().any(|replica| replica.node == NodeId(3))));
    // While it is still low on space, it gets no placement groups back.
    converge(&mut map, &third(false, 1, 4));
    assert_eq!(held(&map, 3), 0);
    converge(&mut map, &all_alive(4));
    assert!(held(&map, 3) > 0);
}

#[test]
fn backfills_stalled_on_a_full_disk_do_not_block_others() {
    let member = |id, state| PgMember { replica: node(id).replica(), state };
    let pg = |id, members| Pg { id: PgId(id), factor: 2, epoch: PgEpoch(1), members };
    let waiting = |id| pg(id, vec![member(1, MemberState::Serving), member(2, MemberState::Behind)]);
    let short = pg(1000, vec![member(1, MemberState::Serving)]);
    let mut map = site(3);
    map.pgs = (1..=PGS_PER_FACTOR).map(waiting).chain([short]).collect();
    let full = Presence::Alive(Report { full: true, cramped_ms: 1, ..Report::default() });
    let commands = plan(&map, &seen(&[(1, alive()), (2, full), (3, alive())]));
    apply_commands(&mut map, commands);
    let short = map.pgs.iter().find(|pg| pg.id == PgId(1000)).expect("the placement group exists");
    assert!(short.members.iter().any(|member| member.replica.node == NodeId(3)), "{short:?}");
}

#[test]
fn a_failed_disk_loses_its_metadata_replicas_too() {
    let mut map = site(4);
    settle(&mut map, &all_alive(4));
    let failed = |cramped_ms| {
        let mut seen = all_alive(4);
        let report = Report { full: true, failed: true, cramped_ms, ..Report::default() };
        seen.nodes.insert(NodeId(1), Presence::Alive(report));
        seen
    };
    let holds = |map: &ClusterMap| map.groups.iter().any(|group| group.replicas.iter().any(|r| r.node == NodeId(1)));
    converge(&mut map, &failed(999));
    assert!(holds(&map));
    converge(&mut map, &failed(1000));
    assert!(!holds(&map) && held(&map, 1) == 0);
}

#[test]
fn a_node_with_an_unwritable_log_loses_its_metadata_replicas_and_keeps_its_chunks() {
    let mut map = site(4);
    settle(&mut map, &all_alive(4));
    let mute = |log_failed_ms| {
        let mut seen = all_alive(4);
        seen.nodes.insert(NodeId(1), Presence::Alive(Report { log_failed_ms, ..Report::default() }));
        seen
    };
    let replicas = |map: &ClusterMap| {
        let all = map.groups.iter().flat_map(|group| &group.replicas);
        all.filter(|replica| replica.node == NodeId(1)).count()
    };
    let before = replicas(&map);
    let chunks = held(&map, 1);
    converge(&mut map, &mute(999));
    assert_eq!(replicas(&map), before, "it may recover soon");
    converge(&mut map, &mute(1000));
    assert_eq!((replicas(&map), held(&map, 1)), (0, chunks));
    converge(&mut map, &mute(1));
    assert_eq!(replicas(&map), 0, "it cannot host replicas");
    converge(&mut map, &all_alive(4));
    assert!(replicas(&map) > 0, "it gets its share again");
}

#[test]
fn a_node_that_stays_down_is_replaced_and_returns_like_a_new_one() {
    let mut map = site(4);
    settle(&mut map, &all_alive(4));
    let without = |for_ms| seen(&[(1, alive()), (2, alive()), (3, silent(for_ms)), (4, alive())]);
    settle(&mut map, &without(999));
    assert!(!states(&map, 3, 3).is_empty() && states(&map, 3, 3).iter().all(|state| *state == MemberState::Away));
    converge(&mut map, &without(1000));
    assert!(states(&map, 2, 3).is_empty() && states(&map, 3, 3).is_empty(), "it has been replaced");
    assert!(map.groups.iter().all(|group| group.replicas.len() == 3 && group.replicas != [node(3).replica()]));
    assert!(map.groups.iter().all(|group| group.replicas.iter().all(|replica| replica.node != NodeId(3))));
    converge(&mut map, &all_alive(4));
    assert!(states(&map, 3, 3).len() >= PGS_PER_FACTOR as usize / 2, "it gets its share like a new node");
}

#[test]
fn a_draining_node_is_removed_only_after_others_serve_and_it_adopts_the_epoch() {
    let mut map = site(4);
    settle(&mut map, &all_alive(4));
    map.nodes[3].draining = true;
    let held_before = held(&map, 4);
    settle(&mut map, &all_alive(4));
    assert_eq!(held(&map, 4), held_before, "no backfill has finished yet");
    assert!(states(&map, 3, 4).iter().all(|state| *state == MemberState::Serving));
    // The others backfill while node 4 reports nothing: it is marked as leaving but stays a member.
    for _ in 0..100 {
        let mut said = done(&map, &all_alive(4));
        said.nodes.insert(NodeId(4), alive());
        let commands = plan(&map, &said);
        apply_commands(&mut map, commands);
    }
    assert_eq!(held(&map, 4), held_before);
    assert!((1..=3).all(|factor| states(&map, factor, 4).iter().all(|state| *state == MemberState::Leaving)));
    assert!(!drain::remaining(&map, NodeId(4)).is_none());
    converge(&mut map, &all_alive(4));
    assert_eq!((held(&map, 4), drain::remaining(&map, NodeId(4)).is_none()), (0, true));
    assert!(map.groups.iter().all(|group| group.replicas.iter().all(|replica| replica.node != NodeId(4))));
}

#[test]
fn a_stalled_drain_reports_the_reason() {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    map.nodes[2].draining = true;
    converge(&mut map, &all_alive(3));
    let left = drain::remaining(&map, NodeId(3));
    assert_eq!((left.pgs, left.groups.len()), (PGS_PER_FACTOR as usize, 3), "only groups with 3 copies remain");
    let [chunks, meta] = &left.stalls[..] else { panic!("{left:?}") };
    assert!(chunks.contains("3 other chunk nodes with free space are needed, 2 available"), "{chunks}");
    assert!(meta.contains("3 other metadata nodes are needed, 2 available"), "{meta}");
}

#[test]
fn a_metadata_drain_stalls_only_without_a_replacement() {
    let mut map = site(4);
    map.groups = vec![Group { id: GroupId(0), replicas: (1..=3).map(|id| node(id).replica()).collect() }];
    map.nodes[2].draining = true;
    map.nodes[3].status = NodeStatus::Failed;
    let mut seen = all_alive(4);
    let failed = Report { full: true, failed: true, cramped_ms: 1, ..Report::default() };
    seen.nodes.insert(NodeId(4), Presence::Alive(failed));
    let moves = |map: &ClusterMap, seen: &Liveness| {
        plan(map, seen).iter().any(|command| matches!(command, SiteCommand::SetGroup { .. }))
    };
    assert!(!moves(&map, &seen));
    let stalls = drain::remaining(&map, NodeId(3)).stalls;
    let why =
        "1 metadata groups have 3 replicas: 3 other metadata nodes are needed, 2 available, node 4 has a failed disk";
    assert_eq!(stalls, [why]);
    // The node that is down keeps its replica, and the draining node is still replaced.
    map.nodes[3].status = NodeStatus::Up;
    map.nodes[1].status = NodeStatus::Away;
    seen.nodes.extend([(NodeId(2), silent(10)), (NodeId(4), alive())]);
    assert!(moves(&map, &seen));
    assert_eq!(drain::remaining(&map, NodeId(3)).stalls, [""; 0]);
}

#[test]
fn members_are_spread_across_failure_domains() {
    let mut map = site(4);
    for (node, rack) in map.nodes.iter_mut().zip(["r1", "r1", "r2", "r2"]) {
        node.labels.rack = rack.into();
    }
    settle(&mut map, &all_alive(4));
    let rack = |map: &ClusterMap, member: &PgMember| map.nodes[member.replica.node.0 as usize - 1].labels.rack.clone();
    for pg in map.pgs.iter().filter(|pg| pg.factor == 2) {
        assert_ne!(rack(&map, &pg.members[0]), rack(&map, &pg.members[1]), "{pg:?}");
    }
    // Correct a rack label: members that now share a rack are separated.
    map.nodes[1].labels.rack = "r2".into();
    converge(&mut map, &all_alive(4));
    for pg in map.pgs.iter().filter(|pg| pg.factor == 2) {
        assert_ne!(rack(&map, &pg.members[0]), rack(&map, &pg.members[1]), "{pg:?}");
    }
}

#[test]
fn much_larger_disks_hold_more() {
    let mut map = site(4);
    let mut seen = all_alive(4);
    for (node, size) in [(1, 100), (2, 100), (3, 100), (4, 300)] {
        let report = Report { total_bytes: size << 30, ..Report::default() };
        seen.nodes.insert(NodeId(node), Presence::Alive(report));
    }
    converge(&mut map, &seen);
    let held = |node| states(&map, 1, node).len();
    assert!((7..=9).contains(&held(4)) && (1..=3).all(|node| (2..=4).contains(&held(node))), "{:?}", map.pgs);
}

/// A three-node cluster with one two-copy placement group, on nodes 1 and 2.
fn pair() -> ClusterMap {
    let mut map = site(3);
    settle(&mut map, &all_alive(3));
    let members = [1, 2].map(|id| PgMember { replica: node(id).replica(), state: MemberState::Serving });
    map.pgs.clear();
    map.pasts.clear();
    set_pg(&mut map, Pg { id: PgId(1), factor: 2, epoch: PgEpoch(1), members: members.into() });
    map
}

#[test]
fn a_lost_copy_is_rebuilt_on_a_node_with_free_space() {
    let mut map = pair();
    map.nodes.push(node(4));
    // Node 4 holds more than node 3.
    let members = [1, 4].map(|id| PgMember { replica: node(id).replica(), state: MemberState::Serving });
    set_pg(&mut map, Pg { id: PgId(2), factor: 2, epoch: PgEpoch(1), members: members.into() });
    let free =
        |gib: u64| Presence::Alive(Report { total_bytes: 100 << 30, free_bytes: gib << 30, ..Report::default() });
    let taken_by = |third, fourth| {
        let mut map = map.clone();
        let commands = plan(&map, &seen(&[(1, alive()), (2, silent(1000)), (3, third), (4, fourth)]));
        apply_commands(&mut map, commands);
        let new = map.pgs[0].members.iter().filter(|member| member.state == MemberState::Behind);
        new.map(|member| member.replica.node.0).collect::<Vec<_>>()
    };
    assert_eq!(taken_by(free(50), free(50)), [3], "node 3 is less loaded");
    assert_eq!(taken_by(free(5), free(50)), [4], "the disk of node 3 is nearly full");
    assert_eq!(taken_by(free(5), silent(10)), [3], "a nearly full node is better than none");
}

#[test]
fn a_repair_onto_a_shared_host_goes_on_under_a_new_leader() {
    let mut map = site(4);
    map.nodes.iter_mut().zip("abca".chars()).for_each(|(node, host)| node.labels.host = host.into());
    converge(&mut map, &all_alive(4));
    map.pgs.retain(|pg| pg.factor == 3);
    let backfills = |map: &mut ClusterMap, third| {
        let commands = plan(map, &seen(&[(1, alive()), (2, alive()), (3, third), (4, alive())]));
        apply_commands(map, commands);
        [1, 4].iter().flat_map(|id| states(map, 3, *id)).filter(|state| *state == MemberState::Behind).count()
    };

    for third in [silent(1000), Presence::Unsure, silent(1)] {
        assert_eq!(backfills(&mut map, third), 8);
    }
}

#[test]
fn a_complete_member_serves_again_when_all_others_are_lost() {
    let mut map = pair();
    let first = node(1).replica();
    let second = node(2).replica();
    // Node 2 goes down, and the single remaining copy acknowledges no writes. Then node 1 loses its data directory.
    let away = |replica, state| PgMember { replica, state };
    let members = vec![away(first, MemberState::Serving), away(second, MemberState::Away)];
    let pg = Pg { epoch: PgEpoch(2), members, ..map.pgs[0].clone() };
    set_pg(&mut map, pg);
    map.nodes[0].incarnation = Incarnation(99);
    let commands = plan(&map, &all_alive(3));
    apply_commands(&mut map, commands);
    assert!(map.pgs[0].members.contains(&away(second, MemberState::Serving)), "{:?}", map.pgs[0]);
    converge(&mut map, &all_alive(3));
    assert!(map.pgs[0].members.iter().all(|member| member.state == MemberState::Serving));
}

#[test]
fn a_possibly_incomplete_member_does_not_serve_even_if_all_others_are_lost() {
    let mut map = pair();
    let [first, second, third] = [1, 2, 3].map(|id| node(id).replica());
    let member = |replica, state| PgMember { replica, state };
    // Node 2 goes down, and node 3 backfills from node 1 and accepts new chunks. Node 2 lacks the new chunks, node 3
    // the old.
    let members = vec![
        member(first, MemberState::Serving),
        member(second, MemberState::Away),
        member(third, MemberState::Behind),
    ];
    let pg = Pg { epoch: PgEpoch(2), members, ..map.pgs[0].clone() };
    set_pg(&mut map, pg);
    map.nodes[0].incarnation = Incarnation(99);
    for _ in 0..5 {
        let commands = plan(&map, &all_alive(3));
        apply_commands(&mut map, commands);
    }
    let served = map.pgs[0].members.iter().filter(|member| member.state == MemberState::Serving);
    assert_eq!(served.map(|member| member.replica).collect::<Vec<_>>(), [first], "{:?}", map.pgs[0]);
}

#[test]
fn groups_without_a_serving_member_do_not_cause_oscillation() {
    let mut map = site(3);
    let seen = all_alive(3);
    let serving = |replica| PgMember { replica, state: MemberState::Serving };
    // Node 3 holds all single-copy groups, so some should move to nodes 1 and 2.
    for id in 1..=PGS_PER_FACTOR {
        set_pg(&mut map, Pg { id: PgId(id), factor: 1, epoch: PgEpoch(1), members: vec![serving(node(3).replica())] });
    }
    // After them come groups that were moving from node 1 to node 2 when both lost their data directories. Without a
    // serving member no member can be removed, so each keeps a surplus member, attributed to two live nodes.
    let earlier = |id| ReplicaId { incarnation: Incarnation(1), ..node(id).replica() };
    for id in PGS_PER_FACTOR + 1..=2 * PGS_PER_FACTOR {
        let members = vec![serving(earlier(1)), serving(earlier(2))];
        set_pg(&mut map, Pg { id: PgId(id), factor: 1, epoch: PgEpoch(1), members });
    }
    converge(&mut map, &seen);
    let waiting = map.pgs.iter().filter(|pg| pg.members.len() == 2 && pg.factor == 1).count();
    assert_eq!(waiting, PGS_PER_FACTOR as usize, "they wait for their serving members");
}

#[test]
fn a_new_metadata_node_gets_its_share_of_replicas_one_group_at_a_time() {
    let mut map = site(3);
    map.groups = (0..=7).map(|id| Group { id: GroupId(id), replicas: vec![node(1).replica()] }).collect();
    settle(&mut map, &all_alive(3));
    let held = |map: &ClusterMap| -> Vec<usize> {
        let replicas = || map.groups.iter().flat_map(|group| &group.replicas);
        (1..=4).map(|id| replicas().filter(|replica| replica.node == NodeId(id)).count()).collect()
    };
    assert_eq!(held(&map), [8, 8, 8, 0]);
    // The node has discarded a log before, so the groups must use its current identity.
    map.nodes.push(Node { lost_logs: 1, ..node(4) });
    // Nothing moves while any node is not known to be alive.
    let without = |id| seen(&(1..=4).filter(|other| *other != id).map(|id| (id, alive())).collect::<Vec<_>>());
    for id in 1..=4 {
        assert!(!plan(&map, &without(id)).iter().any(|command| matches!(command, SiteCommand::SetGroup { .. })));
    }
    let mut before = held(&map);
    for _ in 0..20 {
        let commands = plan(&map, &done(&map, &all_alive(4)));
        let moves = commands.iter().filter(|command| matches!(command, SiteCommand::SetGroup { .. })).count();
        apply_commands(&mut map, commands);
        let now = held(&map);
        assert!(moves <= 1 && now[3] <= before[3] + 1, "{before:?} then {now:?}");
        assert!(map.groups.iter().all(|group| group.replicas.len() == 3));
        before = now;
    }
    assert_eq!(before, [6, 6, 6, 6]);
    let known = |replica: &ReplicaId| map.nodes.iter().any(|node| node.meta_replica() == *replica);
    assert!(map.groups.iter().all(|group| group.replicas.iter().all(known)));
    converge(&mut map, &all_alive(4));
    assert_eq!(held(&map), before, "the distribution is stable");
    map.nodes[3].draining = true;
    converge(&mut map, &all_alive(4));
    assert_eq!(held(&map), [8, 8, 8, 0]);
}

#[test]
fn voters_move_apart_when_hosts_join() {
    for hosts in ["aabc", "aaabc", "aaaabc", "aabbcc", "aaabbcd"] {
        let mut map = site(0);
        for (id, host) in (1..).zip(hosts.chars()) {
            map.nodes.push(node(id));
            map.nodes.last_mut().unwrap().labels.host = host.into();
            converge(&mut map, &all_alive(id));
        }
        assert!(crate::site::tolerance::hosts_may_fail(&map, |_, _| true) > 0, "{hosts}: {:?}", map.groups);
    }
}
