//! The text output of `weft cluster status`. `docs/operating/runbook.md` explains its lines and columns.

use std::collections::BTreeSet;

use weft_client::health::{ClusterState, Health, Problem};
use weft_client::site::{MemberState, NodeStatus, Pg};
use weft_client::{GroupId, NodeReport};

use crate::human;
use crate::table::Align::{Left, Right};
use crate::table::Table;

/// A replica that lags by no more entries than this is only waiting for those in flight.
const NORMAL_LAG: u64 = 100;

pub(super) fn render(state: &ClusterState, health: &Health) -> String {
    let verdict = if health.is_healthy() { "healthy" } else { "unhealthy" };
    let mut out = format!("cluster {} ({:06x}): {verdict}\n", state.map.name, state.map.site.0);
    out += &problem_lines(&health.problems);

    if let Some(level) = state.feature_level() {
        let offer = state.available_upgrade();
        let offer = offer.map(|to| format!(" (every node supports {}: run `weft cluster upgrade`)", to.0));
        out += &format!("feature level {}{}\n", level.0, offer.unwrap_or_default());
    }
    out += &format!("hosts that may fail without an outage: {}\n", state.hosts_may_fail());
    if let Some(age_s) = state.backup_age_s() {
        let verified = state.backup_verified_age_s().map(|age_s| format!("{} ago", human::millis(age_s * 1000)));
        out += &format!("last backup: {} ago\n", human::millis(age_s * 1000));
        out += &format!("all backup data last verified: {}\n", verified.as_deref().unwrap_or("never"));
    }
    if let Some(site) = state.standby_of() {
        let lag = state.standby_lag_s().map(|lag_s| format!("at most {} behind", human::millis((lag_s + 1) * 1000)));
        out += &format!("read-only standby of site {site}: {}\n", lag.as_deref().unwrap_or("no complete copy yet"));
    }

    for table in [node_table(state), group_table(state), balance_table(state), placement_table(state)] {
        out += &format!("\n{}", table.render());
    }
    out
}

/// One line per problem, the most severe first. A remedy follows the last of the consecutive problems that share it.
pub(crate) fn problem_lines<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> String {
    let mut problems: Vec<&Problem> = problems.into_iter().collect();
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity()));

    let mut out = String::new();
    for run in problems.chunk_by(|a, b| a.remedy() == b.remedy()) {
        for problem in run {
            out += &format!("  {}: {problem}\n", problem.severity());
        }
        out += &format!("    next: {}\n", run[0].remedy());
    }
    out
}

/// A node's status as the tables show it.
pub(crate) fn node_status(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Up => "up",
        NodeStatus::Away => "down",
        NodeStatus::Full => "full",
        NodeStatus::Failed => "failed",
        NodeStatus::Packed => "critically full",
    }
}

fn node_table(state: &ClusterState) -> Table {
    let mut table = Table::new([
        ("NODE", Right),
        ("ADDRESS", Left),
        ("ROLES", Left),
        ("STATUS", Left),
        ("UPTIME", Right),
        ("VERSION", Left),
        ("MAX LEVEL", Right),
        ("FREE", Right),
        ("CAPACITY", Right),
        ("CHUNKS", Right),
        ("USED", Right),
        ("REPAIRED", Right),
        ("DAMAGED", Right),
    ]);

    for node in &state.map.nodes {
        let roles = match (node.meta, node.chunk) {
            (true, true) => "meta, chunk",
            (true, false) => "meta",
            (false, true) => "chunk",
            (false, false) => "none",
        };
        let report = state.reports.get(&node.id);
        let reported = |cell: fn(&NodeReport) -> String| report.map_or_else(|| "?".into(), cell);

        table.row([
            node.id.to_string(),
            node.addr.clone(),
            roles.into(),
            match node.draining {
                true if state.assignments(node.id) == 0 => "drained".into(),
                true => format!("{}, draining", node_status(node.status)),
                false if report.is_none() && node.status == NodeStatus::Up => "unreachable".into(),
                false => node_status(node.status).into(),
            },
            reported(|report| human::millis(report.uptime_ms)),
            reported(|report| report.version.clone()),
            reported(|report| report.max_level.0.to_string()),
            reported(|report| human::bytes(report.free_bytes)),
            reported(|report| human::bytes(report.total_bytes)),
            reported(|report| report.chunks.to_string()),
            reported(|report| human::bytes(report.chunk_bytes)),
            reported(|report| report.chunk_health.healed.to_string()),
            reported(|report| report.chunk_health.waiting.to_string()),
        ]);
    }
    table
}

fn group_table(state: &ClusterState) -> Table {
    let mut table = Table::new([
        ("GROUP", Right),
        ("LEADER", Right),
        ("REPLICAS", Left),
        ("TERM", Right),
        ("COMMITTED", Right),
        ("LAGGING", Left),
    ]);

    for group in &state.map.groups {
        let leader = state.leader(group.id);
        let committed = leader.map_or(0, |(_, leader)| leader.committed);
        let mut assigned: Vec<_> = group.replicas.iter().map(|replica| replica.node).collect();
        assigned.sort_unstable();
        let lagging: Vec<String> = state
            .replicas(group.id)
            .filter(|(node, replica)| assigned.contains(node) && committed.saturating_sub(replica.applied) > NORMAL_LAG)
            .map(|(node, replica)| format!("{node} by {}", committed - replica.applied))
            .collect();

        table.row([
            if group.id == GroupId::SYSTEM { "0 (system)".into() } else { group.id.to_string() },
            leader.map_or_else(|| "none".into(), |(node, _)| node.to_string()),
            assigned.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            leader.map_or_else(|| "?".into(), |(_, leader)| leader.term.to_string()),
            leader.map_or_else(|| "?".into(), |(_, leader)| leader.committed.to_string()),
            lagging.join(", "),
        ]);
    }
    table
}

fn balance_table(state: &ClusterState) -> Table {
    let head = ["METADATA NODE", "REPLICAS", "GROUPS LED", "VOLUMES LED"];
    let mut table = Table::new(head.map(|name| (name, Right)));
    for (node, load) in state.metadata_loads() {
        table.row([node.0 as usize, load.replicas, load.groups_led, load.volumes_led].map(|cell| cell.to_string()));
    }
    table
}

/// Whether a placement group has as many serving members as its replication factor.
pub(super) fn is_fully_replicated(pg: &Pg) -> bool {
    pg.members.iter().filter(|member| member.state == MemberState::Serving).count() >= usize::from(pg.factor)
}

/// Whether a member is fetching the group's chunks, because it is new or was down.
pub(super) fn is_backfilling(pg: &Pg) -> bool {
    pg.members.iter().any(|member| member.state == MemberState::Behind)
}

fn placement_table(state: &ClusterState) -> Table {
    let head = ["REPLICATION", "PLACEMENT GROUPS", "HEALTHY", "DEGRADED", "BACKFILLING", "VOLUMES"];
    let mut table = Table::new(head.map(|name| (name, Right)));

    let map = &state.map;
    for factor in map.pgs.iter().map(|pg| pg.factor).collect::<BTreeSet<u8>>() {
        let count = |test: fn(&Pg) -> bool| map.pgs.iter().filter(|pg| pg.factor == factor && test(pg)).count();
        let all = count(|_| true);
        let healthy = count(is_fully_replicated);
        let volumes = map.volumes.iter().filter(|volume| volume.replication == factor).count();
        let cells = [usize::from(factor), all, healthy, all - healthy, count(is_backfilling), volumes];
        table.row(cells.map(|cell| cell.to_string()));
    }
    table
}
