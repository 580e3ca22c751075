//! The last resorts: `weft cluster accept-loss`, `accept-chunk-loss`, `skip-numbers` and `recover-admin`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use weft_client::site::ClusterMap;
use weft_client::{CredentialFile, GroupId, NodeId, Timestamp};
use weft_node::recovery::quorum_loss::{Outlook, QuorumLoss, QuorumLossError};

use crate::args::{AcceptLossArgs, ConnectArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::{confirm, human, local_node, output};

/// What a recovery does with a metadata group.
#[derive(Serialize)]
struct GroupJson {
    group: u32,
    volumes: Vec<String>,
    /// `has_quorum`, `recovered`, `unavailable` or `emptied`.
    outlook: &'static str,
    /// The node whose replica the group continues from.
    from_node: Option<u32>,
    last_entry: Option<u64>,
    /// The time of that replica's last change, in Unix seconds.
    until: Option<i64>,
}

impl GroupJson {
    fn new(map: &ClusterMap, group: GroupId, outlook: Outlook) -> GroupJson {
        let volumes = map.volumes.iter().filter(|volume| volume.group == group).map(|volume| volume.name.clone());
        let shown = |outlook| GroupJson {
            group: group.0,
            volumes: volumes.collect(),
            outlook,
            from_node: None,
            last_entry: None,
            until: None,
        };
        match outlook {
            Outlook::HasQuorum => shown("has_quorum"),
            Outlook::Recovered { node, last_index, changed } => GroupJson {
                from_node: Some(node.0),
                last_entry: Some(last_index),
                until: changed.map(|time| time.secs),
                ..shown("recovered")
            },
            Outlook::Emptied => shown("emptied"),
            _ => shown("unavailable"),
        }
    }

    fn line(&self, outlook: Outlook) -> String {
        let holds = match &self.volumes[..] {
            _ if self.group == GroupId::SYSTEM.0 => "the cluster map".into(),
            [] => "no volumes".into(),
            volumes => volumes.join(", "),
        };
        let fate = match outlook {
            Outlook::HasQuorum => "has a quorum, and loses nothing".into(),
            Outlook::Recovered { node, last_index, changed } => {
                let until = changed.map_or_else(|| "an unknown time".into(), human::time);
                format!("node {node} has it up to {until}, entry {last_index}")
            }
            Outlook::Emptied if self.volumes.is_empty() => "starts again empty, and loses nothing".into(),
            Outlook::Emptied => "no surviving node has a replica: IT IS LOST".into(),
            _ => "no node that answers has a current replica: it waits for one to start".into(),
        };
        format!("metadata group {} ({holds}): {fate}", self.group)
    }
}

/// Shows what a recovery from quorum loss would lose, and records the decision for the node's next start.
pub(super) async fn accept_loss(args: AcceptLossArgs, json: bool) -> Result<(), Failure> {
    let settings = local_node::settings(args.config.as_deref())?;
    let (parts, _lock) = local_node::parts(&settings)?;
    let failed = |error: QuorumLossError| {
        Failure::new(format!("recover from quorum loss with {}: {error}", settings.data.display()))
    };
    let lost: Vec<NodeId> = args.lost.iter().copied().map(NodeId).collect();
    let loss = QuorumLoss::inspect(&settings, &parts, &lost).await.map_err(failed)?;

    let outlooks = loss.outlook();
    let groups: Vec<GroupJson> = outlooks.iter().map(|(group, of)| GroupJson::new(loss.map(), *group, *of)).collect();
    let lines = groups.iter().zip(&outlooks).map(|(group, (_, outlook))| group.line(*outlook));
    for line in lines.chain(unseen_nodes(&loss, !lost.is_empty())) {
        if json { output::note(line) } else { output::line(line)? }
    }

    let are_all_known = !lost.is_empty() && loss.unaccounted().is_empty();
    if are_all_known && outlooks.contains(&(GroupId::SYSTEM, Outlook::Unavailable)) && !args.dry_run {
        return Err(Failure::new(
            "no surviving node has the cluster map's records, so there is nothing to continue from",
        )
        .hint("create a new cluster in empty data directories, and restore a backup"));
    }

    let name = loss.identity().site_name.clone();
    let node = loss.identity().node;
    let is_needed = outlooks.iter().any(|(_, outlook)| *outlook != Outlook::HasQuorum);
    let start = format!("weft node{}", super::cluster::config_option(args.config.as_deref()));
    let said = match (args.dry_run, is_needed) {
        (true, _) => "this was a dry run: nothing was changed".into(),
        (false, false) => {
            check_alone(&loss, &start)?;
            format!("there is nothing to recover; start node {node}: {start}")
        }
        (false, true) => {
            let means = "changes that no surviving node has will be lost permanently";
            if !args.yes {
                confirm::typed(&format!("recover cluster {name}"), means, &name).await?;
            }
            loss.accept().await.map_err(failed)?;
            format!(
                "the loss is accepted. Start the other surviving nodes, and then node {node}: {start}\n\
                 then run `weft cluster accept-chunk-loss --lost NODES`, replace or remove the lost nodes, and run `weft fsck --deep`"
            )
        }
    };

    output::done(json, json!({ "name": name, "node": node.0, "dry_run": args.dry_run, "groups": groups }), said)
}

/// Says which nodes the report could not take into account.
fn unseen_nodes(loss: &QuorumLoss, others_survive: bool) -> Option<String> {
    let nodes: Vec<String> = loss.unaccounted().iter().map(NodeId::to_string).collect();
    let advice = match others_survive {
        true => "they are not in --lost, so the recovery waits until they run",
        false => "start those that survive first, because they may have newer replicas",
    };
    (!nodes.is_empty()).then(|| format!("metadata nodes that do not answer: {}; {advice}", nodes.join(", ")))
}

/// Fails if the quorum is due to other running nodes: the operator has then misjudged the situation.
fn check_alone(loss: &QuorumLoss, start: &str) -> Result<(), Failure> {
    let others = loss.inspected().into_iter().filter(|node| *node != loss.identity().node);
    match others.filter_map(|node| loss.map().node(node)).next() {
        None => Ok(()),
        Some(other) => {
            let why = format!("node {} is reachable at {}, and no group has lost its quorum", other.id, other.addr);
            Err(Failure::new(why).hint(format!("just start this node: {start}")))
        }
    }
}

/// Lets the placement groups without a complete replica go on.
pub(super) async fn accept_chunk_loss(
    to: &ConnectArgs,
    lost: &[u32],
    dry_run: bool,
    yes: bool,
    json: bool,
) -> Result<(), Failure> {
    let doing = "accept the loss of chunks";
    let lost: Vec<NodeId> = lost.iter().copied().map(NodeId).collect();
    let client = connect(to).await?;
    let pgs = client.incomplete_placement_groups(&lost).await.doing(doing)?;

    let found = format!("{} placement groups have no complete replica left", pgs.len());
    let said = match (pgs.is_empty(), dry_run) {
        (true, _) => "every placement group has a complete replica: there is no loss to accept".into(),
        (false, true) => format!("{found}; this was a dry run: nothing was changed"),
        (false, false) => {
            if !yes {
                let means = format!("{found}, and the chunks that they lack will be lost permanently");
                confirm::typed(doing, &means, &client.cluster_map().name).await?;
            }
            client.accept_chunk_loss(&lost).await.doing(doing)?;
            format!(
                "{found}, and go on with the chunks that remain; `weft fsck` lists the files that lack some, and \
                 `weft mirror verify --deep` repairs those of a mirror"
            )
        }
    };

    output::done(json, json!({ "placement_groups": pgs, "dry_run": dry_run }), said)?;
    close(&client).await
}

/// Moves the numbers that people type past those that were lost in a restore.
pub(super) async fn skip_numbers(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let count = client.skip_numbers().await.doing("skip numbers")?.count;

    let said = format!("the next version of each existing release, and the next access request, skip {count} numbers");
    output::done(json, json!({ "skipped": count }), said)?;
    close(&client).await
}

/// Makes an administrator's credential from a metadata node's data directory.
pub(super) async fn recover_admin(
    to: &ConnectArgs,
    config: Option<&Path>,
    name: &str,
    out: Option<PathBuf>,
    json: bool,
) -> Result<(), Failure> {
    let path = out.or_else(|| to.credential.clone()).or_else(CredentialFile::default_path).ok_or_else(|| {
        Failure::new("no home directory in which to store the credential").hint("choose a file with --out FILE")
    })?;
    if path.is_dir() {
        return Err(Failure::usage(format!("{} is a directory", path.display())).hint("name a file with --out FILE"));
    }

    let credential =
        local_node::recover_admin(&local_node::settings(config)?, name, Duration::from_secs(to.timeout)).await?;

    // The file may belong to another cluster.
    let kept = path.symlink_metadata().is_ok().then(|| unused_name(&path));
    if let Some(kept) = &kept {
        std::fs::rename(&path, kept).doing(format!("move {} aside", path.display()))?;
    }
    credential.store(&path).map_err(|error| Failure::new(format!("save the credential: {error}")))?;

    let until = human::time(Timestamp { secs: credential.until, nanos: 0 });
    let mut said = format!("the credential of administrator {name} is {}, valid until {until}", path.display());
    if let Some(kept) = &kept {
        said += &format!("\nthe previous file is now {}", kept.display());
    }

    let shown = |path: &PathBuf| path.display().to_string();
    let previous = kept.as_ref().map(shown);
    let value = json!({ "name": name, "credential": shown(&path), "until": credential.until, "previous": previous });
    output::done(json, value, said)
}

/// `PATH.old`, or `PATH.old2` and so on if that exists.
fn unused_name(path: &Path) -> PathBuf {
    let mut name = path.with_added_extension("old");
    let mut number = 1;
    while name.symlink_metadata().is_ok() {
        number += 1;
        name = path.with_added_extension(format!("old{number}"));
    }
    name
}

#[cfg(test)]
mod tests {
    use weft_client::site::Volume;

    use super::*;

    #[test]
    fn accept_loss_reports_what_will_be_lost() {
        let volumes = vec![Volume { name: "models".into(), group: GroupId(1), ..Volume::default() }];
        let map = ClusterMap { volumes, ..ClusterMap::default() };
        let line = |group, outlook| GroupJson::new(&map, GroupId(group), outlook).line(outlook);

        let changed = Some(Timestamp { secs: 1_000_000_000, nanos: 0 });
        assert_eq!(
            line(0, Outlook::Recovered { node: NodeId(3), last_index: 7, changed }),
            "metadata group 0 (the cluster map): node 3 has it up to 2001-09-09 01:46:40Z, entry 7"
        );
        assert_eq!(line(1, Outlook::Emptied), "metadata group 1 (models): no surviving node has a replica: IT IS LOST");
        assert!(line(2, Outlook::Emptied).ends_with("loses nothing"));
    }
}
