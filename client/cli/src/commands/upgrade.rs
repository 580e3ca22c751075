//! `weft cluster upgrade`: raises the cluster's feature level.

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::{Blocker, Client, ClusterMap, Cred, FeatureLevel};
use weft_dataops::release::hold_earlier_pins;

use crate::args::ConnectArgs;
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::output;

#[derive(Serialize)]
struct UpgradeJson {
    previous_level: u32,
    /// The cluster's level now.
    level: u32,
    target_level: u32,
    blockers: Vec<BlockerJson>,
}

#[derive(Serialize)]
struct BlockerJson {
    node: u32,
    addr: String,
    /// `null` if the node is unreachable.
    max_level: Option<u32>,
}

pub(crate) async fn run(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let upgrade = client.upgrade().await.doing("upgrade the cluster")?;
    let previous = upgrade.previous.0;
    let target = upgrade.target.0;
    let map = client.cluster_map();
    if upgrade.blockers.is_empty() && upgrade.target >= FeatureLevel::REFERENCES {
        hold_pins(&client).await;
    }
    close(&client).await?;

    let blockers: Vec<_> = upgrade.blockers.iter().map(|blocker| blocker_json(&map, blocker)).collect();
    let level = if blockers.is_empty() { target } else { previous };
    let shown = UpgradeJson { previous_level: previous, level, target_level: target, blockers };

    if json {
        output::json(&shown)?;
    }
    if !shown.blockers.is_empty() {
        return Err(blocked(&shown));
    }

    match (json, level > previous) {
        (true, _) => Ok(()),
        (false, true) => output::bytes(format!("raised the feature level from {previous} to {level}\n").as_bytes()),
        (false, false) => output::bytes(format!("the cluster is already at feature level {level}\n").as_bytes()),
    }
}

/// The level is raised by now, so a failure is only a warning.
async fn hold_pins(client: &Client) {
    let fs = Fs::new(client.clone(), Cred::root());
    let held = hold_earlier_pins(&fs).await;
    for warning in held.unwrap_or_else(|error| vec![format!("cannot record the holders of pins: {error}")]) {
        output::warning(&Failure::new(warning).hint("remove the cause, and run `weft cluster upgrade` again"));
    }
}

fn blocker_json(map: &ClusterMap, blocker: &Blocker) -> BlockerJson {
    let addr = map.nodes.iter().find(|node| node.id == blocker.node).map_or("?", |node| &node.addr).to_string();
    BlockerJson { node: blocker.node.0, addr, max_level: blocker.max_level.map(|level| level.0) }
}

fn blocked(upgrade: &UpgradeJson) -> Failure {
    let nodes = upgrade.blockers.iter().map(|BlockerJson { node, addr, max_level }| match max_level {
        Some(level) => format!("node {node} at {addr} supports only level {level}"),
        None => format!("node {node} at {addr} does not answer"),
    });
    let level = upgrade.level;
    let target = upgrade.target_level;
    let nodes = nodes.collect::<Vec<_>>().join("; ");
    Failure::new(format!("cannot raise the feature level from {level} to {target}: {nodes}")).hint(
        "start these nodes with the new weft, one at a time, and run this again; `weft node remove` drops a node that \
         is gone for good",
    )
}
