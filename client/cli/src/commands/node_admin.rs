//! `weft node list|drain|undrain|remove`.

use std::time::Instant;

use serde::Serialize;
use weft_client::site::plan::drain::remaining;
use weft_client::site::{ClusterMap, Node};
use weft_client::{Client, DrainStatus, NodeId, NodeReport, Reason};

use super::status::json::NodeStatusJson;
use crate::args::{ConnectArgs, NodeCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::interrupt::{Interrupts, until_interrupted};
use crate::table::{Align, Table};
use crate::{human, output};

/// Runs a `weft node` subcommand.
pub(crate) async fn run(to: &ConnectArgs, subcommand: NodeCommand) -> Result<(), Failure> {
    match subcommand {
        NodeCommand::List { json } => until_interrupted(list(to, json)).await,
        NodeCommand::Drain { node, no_wait, json } => drain(to, NodeId(node), no_wait, json).await,
        NodeCommand::Undrain { node, json } => until_interrupted(undrain(to, NodeId(node), json)).await,
        NodeCommand::Remove { node, force, json } => until_interrupted(remove(to, NodeId(node), force, json)).await,
    }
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

    let status = tokio::select! {
        biased;
        () = interrupts.next() => return Err(Failure::interrupted().hint(drain_continues(node))),
        status = follow_drain(&client, node, no_wait, json) => status?,
    };
    if !status.draining && !no_wait {
        return Err(Failure::new(format!("the drain of node {node} was cancelled")));
    }
    finish(&client, &status, json).await
}

/// The status at the end of the drain, or now if `no_wait`.
async fn follow_drain(client: &Client, node: NodeId, no_wait: bool, json: bool) -> Result<DrainStatus, Failure> {
    let doing = format!("follow the drain of node {node}");
    if no_wait {
        return client.drain_status(node).await.doing(doing);
    }

    output::note(format!("waiting for the replicas on node {node} to move to other nodes"));
    let mut progress = DrainProgress::default();
    let mut printed = Ok(());
    let mut noted: Vec<String> = Vec::new();
    let print = |status: &DrainStatus| {
        if json {
            let new = status.stalls.iter().filter(|stall| !noted.contains(*stall));
            new.for_each(|stall| output::note(format!("stalled: {stall}")));
            noted.clone_from(&status.stalls);
        } else if !status.safe && printed.is_ok() {
            printed = progress.print(status);
        }
    };
    let status = client.wait_for_drain(node, print).await.doing(doing)?;
    printed.map(|()| status)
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

/// Prints drain progress. Keeps the first byte count, for the rate, and the last state printed.
#[derive(Default)]
struct DrainProgress {
    begun: Option<(Instant, u64)>,
    printed: Option<DrainStatus>,
}

impl DrainProgress {
    /// Prints the progress if it has changed.
    fn print(&mut self, now: &DrainStatus) -> Result<(), Failure> {
        let same = |printed: &DrainStatus| {
            (printed.pgs, printed.bytes, &printed.groups, &printed.stalls)
                == (now.pgs, now.bytes, &now.groups, &now.stalls)
        };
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
        let Some((since, all)) = self.begun else { return String::new() };
        let Some(bytes) = now.bytes else { return String::new() };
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
        Some(record) => output::json(&DrainStatus::new(&map, record, &client.node_reports(&map).await))?,
        None => output::line(format!("node {node} is back in service; chunks will be rebalanced to it gradually"))?,
    }
    close(&client).await
}

async fn remove(to: &ConnectArgs, node: NodeId, force: bool, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let removed = client.remove_node(node, force).await;
    let is_last_replica = removed.as_ref().is_err_and(|error| error.reason() == Reason::LastReplica);
    let map = removed.doing(format!("remove node {node}")).map_err(|failure| match is_last_replica {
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
    use std::time::Duration;

    use super::*;

    #[test]
    fn progress_includes_rate_and_remaining_time() {
        let mut now = DrainStatus::default();
        now.pgs = 10;
        now.moving = 4;
        now.bytes = Some(1 << 28);
        now.groups = vec![0, 2];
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
