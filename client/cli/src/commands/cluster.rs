//! `weft cluster`. The subcommands `status`, `wait` and `upgrade` have their own modules.

use std::path::PathBuf;

use serde_json::json;
use weft_client::site::SiteMap;
use weft_client::{CredentialFile, GroupId, NodeId};
use weft_node::meta::force_recovery::{ForcedRecovery, SurvivingGroup};
use weft_proto::trust::issued_by;
use zeroize::Zeroizing;

use super::{status, upgrade, wait};
use crate::args::{ClusterCommand, ConnectArgs};
use crate::connect::{close, connect, credential};
use crate::failure::{Doing, Failure};
use crate::{confirm, human, local_node, output};

/// Runs a `weft cluster` subcommand.
pub(crate) async fn run(to: &ConnectArgs, command: ClusterCommand, json: bool) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init { config, name, groups, replication, plain } => {
            init(to, config, name, groups, replication, plain, json).await
        }
        ClusterCommand::Join { config, peer, token } => join(config, peer, token, json).await,
        ClusterCommand::AcceptLoss { config, yes } => accept_loss(config, yes, json).await,
        ClusterCommand::Token { expires } => token(to, expires, json).await,
        ClusterCommand::Rotate { ca, drop, now } => rotate(to, ca, drop, now, json).await,
        ClusterCommand::Status => status::run(to, json).await,
        ClusterCommand::Wait => wait::run(to, json).await,
        ClusterCommand::Upgrade => upgrade::run(to, json).await,
    }
}

/// Creates a cluster.
async fn init(
    to: &ConnectArgs,
    config: PathBuf,
    name: String,
    groups: u32,
    replication: u8,
    plain: bool,
    json: bool,
) -> Result<(), Failure> {
    let settings = local_node::load(&config)?;
    let (identity, admin) = match plain {
        true => (local_node::init(&settings, &name, groups, replication).await?, None),
        false => {
            let path = match &to.credential {
                Some(path) => path.clone(),
                None => CredentialFile::default_path().ok_or_else(|| {
                    Failure::new("no home directory in which to store the administrator's credential")
                        .hint("choose a file with --credential FILE")
                })?,
            };
            (local_node::init_tls(&settings, &name, groups, replication, &path).await?, Some(path))
        }
    };
    let (config, node) = (config.display(), identity.node);
    if json {
        let credential = admin.map(|path| path.display().to_string());
        return output::exact_json(&json!({ "name": name, "node": node.0, "credential": credential }));
    }
    output::line(format!("created cluster {name}, with node {node} in {}", settings.data.display()))?;
    if let Some(path) = &admin {
        output::line(format!("the administrator's credential is {}: keep it safe", path.display()))?;
    }
    output::line(format!("start it:        weft node --config {config}"))?;
    let addr = advertised_addr(&settings);
    match admin {
        Some(_) => {
            output::line(format!("add other nodes: weft cluster token --connect {addr}, then with that token"))?;
            output::line(format!("                 weft cluster join --config FILE --peer {addr} --token TOKEN"))?;
            output::line("add users:       weft user add NAME --uids UID")?;
        }
        None => output::line(format!("add other nodes: weft cluster join --config FILE --peer {addr}"))?,
    }
    if replication > 1 {
        output::line(format!("files have {replication} replicas: writing them requires at least two running nodes"))?;
    }
    Ok(())
}

/// Joins a running cluster.
async fn join(config: PathBuf, peer: String, token: Option<String>, json: bool) -> Result<(), Failure> {
    let settings = local_node::load(&config)?;
    let token = match token.as_deref() {
        Some("-") => {
            let mut line = Zeroizing::new(String::with_capacity(1024));
            std::io::stdin().read_line(&mut line).doing("read the join token from standard input")?;
            Some(line)
        }
        _ => token.map(Zeroizing::new),
    };
    let token = token.as_ref().map(|token| token.as_str());
    let identity = local_node::join(&settings, &peer, token).await?;
    let (site, node) = (&identity.site_name, identity.node);
    if json {
        return output::exact_json(&json!({ "name": site, "node": node.0 }));
    }
    output::line(format!("joined cluster {site} as node {node}, with data in {}", settings.data.display()))?;
    output::line(format!("start it: weft node --config {}", config.display()))
}

/// Recovers from quorum loss with a stopped, surviving node.
async fn accept_loss(config: PathBuf, yes: bool, json: bool) -> Result<(), Failure> {
    let settings = local_node::load(&config)?;
    let identity = local_node::force_recovery(&settings, async |alone: &ForcedRecovery| {
        for line in surviving_groups(alone.map(), alone.identity().node, &alone.left()) {
            if json { output::note(line) } else { output::line(line)? }
        }
        let site = &alone.identity().site_name;
        let means =
            "data that only other nodes have, and changes acknowledged after these times, will be lost permanently";
        if yes { Ok(()) } else { confirm::typed(&format!("recover cluster {site}"), means, site).await }
    });
    let identity = identity.await?;
    let node = identity.node;
    if json {
        return output::exact_json(&json!({ "name": identity.site_name, "node": node.0 }));
    }
    output::line(format!("node {node} is now the only voter; start it: weft node --config {}", config.display()))?;
    output::line(
        "then join new nodes, wait until `weft cluster status` says healthy, and check for lost data: weft \
         fsck --deep",
    )
}

/// One line per metadata group: its volumes, and how recent the node's replica is, if it has one.
fn surviving_groups(map: &SiteMap, node: NodeId, left: &[SurvivingGroup]) -> Vec<String> {
    let mut lines = Vec::new();
    for group in &map.groups {
        let volumes = map.volumes.iter().filter(|volume| volume.group == group.id).map(|volume| volume.name.as_str());
        let mut volumes = volumes.collect::<Vec<_>>().join(", ");
        if group.id == GroupId::SYSTEM {
            volumes = "the cluster map".into();
        }
        lines.push(match left.iter().find(|left| left.group == group.id) {
            Some(SurvivingGroup { last, until, .. }) => {
                let until = until.map_or_else(|| "an unknown time".into(), human::time);
                format!("metadata group {} ({volumes}): node {node} has it up to {until}, entry {last}", group.id)
            }
            None => format!("metadata group {} ({volumes}): node {node} has no replica: IT IS LOST", group.id),
        });
    }
    lines
}

/// Prints a join token.
async fn token(to: &ConnectArgs, expires: u32, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let token = client.join_token(expires).await.doing("request a join token")?;
    output::done(json, json!({ "token": token }), &token)?;
    close(&client).await
}

/// Rotates the capability key or the CA, or drops old CAs.
async fn rotate(to: &ConnectArgs, ca: bool, drop: bool, now: bool, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let said = match (ca, drop) {
        (true, _) => {
            client.rotate_ca().await.doing("rotate the CA")?;
            "created a new CA; nodes renew their certificates automatically. Once users have new \
             credentials, run: weft cluster rotate --drop"
        }
        (_, true) => {
            if let Some(own) = credential(to)? {
                let site = client.trust_bundle().await.doing("look up the newest CA")?;
                if site.authorities.last().is_some_and(|newest| !issued_by(&own.credential().held.certificate, newest))
                {
                    let why = "your credential was signed by an old CA: dropping it would lock you out";
                    return Err(Failure::new(why).hint("renew it first: weft user renew NAME --out FILE --replace"));
                }
            }
            client.drop_old_cas().await.doing("drop the old CAs")?;
            "only the newest CA is trusted now"
        }
        _ if now => {
            client.replace_keys().await.doing("replace the capability keys")?;
            "replaced the capability keys; capabilities signed with the old keys are rejected"
        }
        _ => {
            client.rotate_keys().await.doing("rotate the capability key")?;
            "rotated the capability key"
        }
    };
    output::done(json, json!({ "ca": ca, "drop": drop, "now": now }), said)?;
    close(&client).await
}

fn advertised_addr(settings: &weft_node::settings::Settings) -> String {
    settings.advertised(&settings.listen)
}

#[cfg(test)]
mod tests {
    use weft_client::Timestamp;
    use weft_client::site::Group;

    use super::*;

    #[test]
    fn accept_loss_reports_what_will_be_lost() {
        let groups = (0..2).map(|id| Group { id: GroupId(id), replicas: Vec::new() }).collect();
        let map = SiteMap { groups, ..SiteMap::default() };
        let until = Some(Timestamp { secs: 1_000_000_000, nanos: 0 });
        let said = surviving_groups(&map, NodeId(3), &[SurvivingGroup { group: GroupId(0), last: 7, until }]);
        assert!(said[0].contains("node 3 has it up to 2001-09-09 01:46:40Z, entry 7"), "{said:?}");
        assert!(said[1].contains("IT IS LOST"), "{said:?}");
    }
}
