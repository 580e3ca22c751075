//! `weft node list|drain|undrain|remove`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::Serialize;
use weft_client::site::plan::drain::{Remaining, remaining};
use weft_client::site::{ClusterMap, MemberState, Node, NodeStatus};
use weft_client::{Client, NodeId, NodeReport};

use super::status::json::NodeStatusJson;
use crate::args::{ConnectArgs, NodeCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::interrupt::{Interrupts, until_interrupted};
use crate::table::{Align, Table};
use crate::{human, output};

/// Polling interval during a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs a `weft node` subcommand.
pub(crate) async fn run(to: &ConnectArgs, subcommand: NodeCommand) -> Result<(), Failure> {
    match subcommand {
        NodeCommand::List { json } => until_interrupted(list(to, json)).await,
        NodeCommand::Drain { node, no_wait, json } => drain(to, NodeId(node), no_wait, json).await,
        NodeCommand::Undrain { node, json } => until_interrupted(undrain(to, NodeId(node), json)).await,
        NodeCommand::Remove { node, force, json } => until_interrupted(remove(to, NodeId(node), force, json)).await,
    }
}

/// The progress of a drain, and its JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct DrainStatus {
    node: u32,
    draining: bool,
    /// Whether the node can be removed without losing a replica.
    safe: bool,
    /// Placement groups of which it is a member.
    pgs: usize,
    /// Of these, the ones being migrated.
    moving: usize,
    /// Bytes of its chunks in them; `null` if it is unreachable.
    bytes: Option<u64>,
    /// Metadata groups of which it has a replica, according to the cluster map or the group's leader.
    groups: Vec<u32>,
    /// Reasons why the drain cannot progress.
    stalls: Vec<String>,
}

#[derive(Serialize)]
struct NodeJson {
    id: u32,
    addr: String,
    meta: bool,
    chunk: bool,
    #[serde(flatten)]
    status: NodeStatusJson,
    draining: bool,
    host: String,
    rack: String,
    zone: String,
    pgs: usize,
    replicas: usize,
    /// `null` if the node is unreachable.
    chunk_bytes: Option<u64>,
    free_bytes: Option<u64>,
    total_bytes: Option<u64>,
}

type Reports = BTreeMap<NodeId, NodeReport>;

async fn list(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let map = client.refresh_map().await.doing("list nodes")?;
    let reports = client.node_reports(&map).await;
    let shown: Vec<NodeJson> = map.nodes.iter().map(|node| node_json(&map, node, reports.get(&node.id))).collect();

    if json {
        output::json(&shown)?;
    } else {
        output::bytes(table(&shown).render().as_bytes())?;
    }
    close(&client).await
}

fn node_json(map: &ClusterMap, node: &Node, report: Option<&NodeReport>) -> NodeJson {
    let held = remaining(map, node.id);
    NodeJson {
        id: node.id.0,
        addr: node.addr.clone(),
        meta: node.meta,
        chunk: node.chunk,
        status: node.status.into(),
        draining: node.draining,
        host: node.labels.host.clone(),
        rack: node.labels.rack.clone(),
        zone: node.labels.zone.clone(),
        pgs: held.pgs,
        replicas: held.groups.len(),
        chunk_bytes: report.map(|report| report.chunk_bytes),
        free_bytes: report.map(|report| report.free_bytes),
        total_bytes: report.map(|report| report.total_bytes),
    }
}

fn table(nodes: &[NodeJson]) -> Table {
    use Align::{Left, Right};
    let head = [
        ("NODE", Right),
        ("ADDRESS", Left),
        ("STATUS", Left),
        ("HOST", Left),
        ("RACK", Left),
        ("ZONE", Left),
        ("PGS", Right),
        ("META GROUPS", Right),
        ("USED", Right),
        ("FREE", Right),
        ("CAPACITY", Right),
    ];
    let mut table = Table::new(head);

    let bytes = |bytes: Option<u64>| bytes.map_or_else(|| "?".into(), human::bytes);
    let label = |label: &String| if label.is_empty() { "-".into() } else { label.clone() };
    for node in nodes {
        let drain = match (node.draining, node.pgs + node.replicas) {
            (false, _) => "",
            (true, 0) => ", drained",
            (true, _) => ", draining",
        };
        table.row([
            node.id.to_string(),
            node.addr.clone(),
            format!("{}{drain}", node.status.state),
            label(&node.host),
            label(&node.rack),
            label(&node.zone),
            node.pgs.to_string(),
            node.replicas.to_string(),
            bytes(node.chunk_bytes),
            bytes(node.free_bytes),
            bytes(node.total_bytes),
        ]);
    }
    table
}

/// Starts a drain and, unless `no_wait`, waits until the node is empty. Ctrl-C only stops the waiting.
async fn drain(to: &ConnectArgs, node: NodeId, no_wait: bool, json: bool) -> Result<(), Failure> {
    let mut interrupts = Interrupts::take()?;
    let client = tokio::select! {
        biased;
        () = interrupts.next() => return Err(Failure::interrupted()),
        client = connect(to) => client?,
    };

    tokio::select! {
        biased;
        () = interrupts.next() => return Err(Failure::interrupted().hint(drain_continues(node))),
        ordered = client.drain_node(node, true) => drop(ordered.doing(format!("drain node {node}"))?),
    }

    let mut pace = DrainProgress::default();
    let mut was_safe = false;
    loop {
        let now = tokio::select! {
            biased;
            () = interrupts.next() => return Err(Failure::interrupted().hint(drain_continues(node))),
            now = poll_drain(&client, node) => now?,
        };

        // Require two safe polls in a row: a placement planned before the drain began may be applied just after it.
        if (now.safe && was_safe) || no_wait {
            return finish(&client, &now, json).await;
        }
        was_safe = now.safe;

        if !now.draining {
            return Err(Failure::new(format!("the drain of node {node} was cancelled")));
        }

        if !json && !now.safe {
            pace.print(&now)?;
        }
        tokio::select! {
            biased;
            () = interrupts.next() => return Err(Failure::interrupted().hint(drain_continues(node))),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

fn drain_continues(node: NodeId) -> String {
    format!("the drain of node {node} continues; `weft node undrain {node}` cancels it")
}

async fn finish(client: &Client, now: &DrainStatus, json: bool) -> Result<(), Failure> {
    if json {
        output::json(now)?;
    } else if now.safe {
        let node = now.node;
        output::line(format!("node {node} is drained: it is safe to stop and remove it"))?;
        output::line(format!("then: weft node remove {node}"))?;
    } else {
        output::line(format!("node {} is draining: {}", now.node, left(now)))?;
        for stall in &now.stalls {
            output::line(format!("  stalled: {stall}"))?;
        }
    }

    close(client).await
}

/// Fetches the cluster map and the nodes' reports, and computes the drain's progress.
async fn poll_drain(client: &Client, node: NodeId) -> Result<DrainStatus, Failure> {
    let map = client.refresh_map().await.doing("fetch the cluster map")?;
    let Some(record) = map.nodes.iter().find(|known| known.id == node) else {
        return Err(Failure::new(format!("node {node} is no longer in the cluster")));
    };
    Ok(drain_status(&map, record, &client.node_reports(&map).await))
}

/// Computes what remains on a node. Removal is safe only once every group's leader confirms that it is not a member.
fn drain_status(map: &ClusterMap, node: &Node, reports: &Reports) -> DrainStatus {
    let Remaining { pgs, moving, groups, mut stalls } = remaining(map, node.id);
    let mut groups: Vec<u32> = groups.iter().map(|group| group.0).collect();
    for group in &map.groups {
        let replicas = reports.values().flat_map(|report| &report.groups).filter(|of| of.group == group.id);
        match replicas.filter(|of| of.leader).max_by_key(|of| of.term) {
            Some(leader) if leader.voters.contains(&node.id) || leader.learners.contains(&node.id) => {
                groups.push(group.id.0);
            }
            Some(_) => {}
            None => {
                groups.push(group.id.0);
                stalls.push(format!("metadata group {} has no leader that is reachable", group.id));
            }
        }
    }
    groups.sort_unstable();
    groups.dedup();

    stalls.extend(unreachable_replicas(map, node.id));
    let safe = node.draining && pgs == 0 && groups.is_empty();
    let bytes = reports.get(&node.id).map(|report| report.member_bytes);
    DrainStatus { node: node.id.0, draining: node.draining, safe, pgs, moving, bytes, groups, stalls }
}

/// Describes the node's placement groups that cannot be copied because all their serving members are down.
fn unreachable_replicas(map: &ClusterMap, id: NodeId) -> Option<String> {
    let is_away = |id: NodeId| map.nodes.iter().any(|node| node.id == id && node.status == NodeStatus::Away);

    let mut pgs = 0;
    let mut away = BTreeSet::new();
    for pg in map.pgs.iter().filter(|pg| pg.members.iter().any(|member| member.replica.node == id)) {
        let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
        let serving: Vec<NodeId> = serving.map(|member| member.replica.node).collect();
        if !serving.is_empty() && serving.iter().all(|node| is_away(*node)) {
            pgs += 1;
            away.extend(serving);
        }
    }

    let away: Vec<String> = away.iter().map(ToString::to_string).collect();
    (pgs > 0).then(|| {
        format!(
            "{pgs} placement groups have complete replicas only on nodes that are down: start node {}",
            away.join(", ")
        )
    })
}

/// Prints drain progress. Keeps the first byte count, for the rate, and the last state printed.
#[derive(Default)]
struct DrainProgress {
    begun: Option<(Instant, u64)>,
    printed: Option<DrainStatus>,
}

impl DrainProgress {
    /// Prints the progress if it has changed.
    fn print(&mut self, now: &DrainStatus) -> Result<(), Failure> {
        let same = |printed: &DrainStatus| DrainStatus { moving: printed.moving, ..now.clone() } == *printed;
        self.begun = self.begun.or_else(|| Some((Instant::now(), now.bytes?)));
        if self.printed.as_ref().is_some_and(same) {
            return Ok(());
        }

        output::line(format!("{}{}", left(now), self.rate(now)))?;
        let known = |stall: &String| self.printed.as_ref().is_some_and(|printed| printed.stalls.contains(stall));
        for stall in now.stalls.iter().filter(|stall| !known(stall)) {
            output::line(format!("  stalled: {stall}"))?;
        }

        self.printed = Some(now.clone());
        Ok(())
    }

    fn rate(&self, now: &DrainStatus) -> String {
        let (Some((since, all)), Some(bytes)) = (self.begun, now.bytes) else { return String::new() };
        let seconds = since.elapsed().as_secs_f64();
        let moved = all.saturating_sub(bytes);
        if moved == 0 || seconds < 1.0 {
            return String::new();
        }

        let rate = moved as f64 / seconds;
        let left = (bytes as f64 / rate * 1000.0) as u64;
        format!("; {}/s, about {} left", human::bytes(rate as u64), human::millis(left))
    }
}

fn left(now: &DrainStatus) -> String {
    let mut text = format!("{} placement groups left, {} of them migrating", now.pgs, now.moving);
    if let Some(bytes) = now.bytes.filter(|bytes| *bytes > 0) {
        text += &format!(", {} of data", human::bytes(bytes));
    }
    match now.groups.len() {
        0 => {}
        groups => text += &format!(", replicas of {groups} metadata groups"),
    }
    text
}

async fn undrain(to: &ConnectArgs, node: NodeId, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let map = client.drain_node(node, false).await.doing(format!("undrain node {node}"))?;
    match map.nodes.iter().find(|known| known.id == node).filter(|_| json) {
        Some(record) => output::json(&drain_status(&map, record, &client.node_reports(&map).await))?,
        None => output::line(format!("node {node} is back in service; chunks will be rebalanced to it gradually"))?,
    }
    close(&client).await
}

async fn remove(to: &ConnectArgs, node: NodeId, force: bool, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let map =
        client.remove_node(node, force).await.doing(format!("remove node {node}")).map_err(|failure| match failure
            .what()
            .is_some_and(|what| what.contains("only complete copy"))
        {
            true => failure.hint(format!("if it is lost for good: weft cluster accept-chunk-loss --lost {node}")),
            false => failure,
        })?;
    if json {
        output::json(&serde_json::json!({ "node": node.0, "removed": true, "map_version": map.version }))?;
    } else {
        output::line(format!("removed node {node}; its data directory can be deleted"))?;
    }
    close(&client).await
}

#[cfg(test)]
mod tests {
    use weft_client::site::{Group, Pg, PgMember};
    use weft_client::{GroupId, GroupReport};
    use weft_core::ids::{PgEpoch, PgId};

    use super::*;

    /// Four nodes, the last one draining; a group led by node 1; one placement group.
    fn site(members: &[(u32, MemberState)], voters: &[u32]) -> (ClusterMap, Reports) {
        let node = |id| Node { id: NodeId(id), meta: true, chunk: true, draining: id == 4, ..Node::default() };
        let nodes: Vec<Node> = (1..=4).map(node).collect();
        let member = |(id, state): &(u32, MemberState)| PgMember { replica: node(*id).replica(), state: *state };
        let members = members.iter().map(member).collect();
        let map = ClusterMap {
            nodes: nodes.clone(),
            groups: vec![Group { id: GroupId(0), replicas: nodes[..3].iter().map(Node::replica).collect() }],
            pgs: vec![Pg { id: PgId(1), factor: 2, epoch: PgEpoch(1), members }],
            ..ClusterMap::default()
        };
        let voters = voters.iter().copied().map(NodeId).collect();
        let group = GroupReport { leader: true, term: 1, voters, ..GroupReport::default() };
        (map, [(NodeId(1), NodeReport { groups: vec![group], ..NodeReport::default() })].into())
    }

    #[test]
    fn removal_is_safe_only_when_the_node_holds_no_replica() {
        use MemberState::{Away, Leaving, Serving};
        let judged = |members: &[_], voters: &[u32]| {
            let (map, reports) = site(members, voters);
            drain_status(&map, &map.nodes[3], &reports)
        };
        let there = [(1, Serving), (2, Serving)];
        assert!(judged(&there, &[1, 2, 3]).safe);
        let leaving = judged(&[there[0], there[1], (4, Leaving)], &[1, 2, 3]);
        assert_eq!((leaving.safe, leaving.pgs, leaving.moving), (false, 1, 1));
        let votes = judged(&there, &[1, 2, 3, 4]);
        assert_eq!((votes.safe, votes.groups), (false, vec![0]), "the leader still lists it as a voter");
        let (map, _) = site(&there, &[]);
        let unknown = drain_status(&map, &map.nodes[3], &Reports::new());
        assert!(!unknown.safe && unknown.stalls[0].contains("no leader"), "{unknown:?}");
        let (mut map, reports) = site(&[(1, Away), (4, Serving)], &[1, 2, 3]);
        map.nodes[3].status = NodeStatus::Away;
        let dead = drain_status(&map, &map.nodes[3], &reports);
        assert!(
            !dead.safe && dead.stalls[0].contains("start node 4"),
            "its only complete replica cannot be copied: {dead:?}"
        );
        let (mut map, reports) = site(&there, &[1, 2, 3]);
        map.nodes[3].draining = false;
        assert!(
            !drain_status(&map, &map.nodes[3], &reports).safe,
            "a node that is not draining may receive data at any time"
        );
    }

    #[test]
    fn progress_includes_rate_and_remaining_time() {
        let now = DrainStatus {
            node: 4,
            draining: true,
            safe: false,
            pgs: 10,
            moving: 4,
            bytes: Some(1 << 28),
            groups: vec![0, 2],
            stalls: vec![],
        };
        let printed = "10 placement groups left, 4 of them migrating, 256 MiB of data, replicas of 2 metadata groups";
        assert_eq!(left(&now), printed);
        let mut pace = DrainProgress::default();
        assert_eq!(pace.rate(&now), "", "no rate at the start");
        pace.begun = Some((Instant::now() - Duration::from_secs(3), 1 << 30));
        let rate = pace.rate(&now);
        assert!(
            rate.starts_with("; 256 MiB/s, about 1s left") || rate.starts_with("; 255 MiB/s, about 1s left"),
            "{rate}"
        );
    }
}
