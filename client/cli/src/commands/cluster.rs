//! `weft cluster`. The larger subcommands have their own modules.

use std::path::{Path, PathBuf};

use serde_json::json;
use weft_client::CredentialFile;
use weft_proto::trust::issued_by;
use zeroize::Zeroizing;

use super::{recover, replication, status, upgrade, wait};
use crate::args::{ClusterCommand, ConnectArgs};
use crate::connect::{close, connect, credential};
use crate::failure::{Doing, Failure};
use crate::{local_node, output};

/// Runs a `weft cluster` subcommand.
pub(crate) async fn run(to: &ConnectArgs, command: ClusterCommand, json: bool) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init { config, name, groups, replication, plain } => {
            init(to, config, name, groups, replication, plain, json).await
        }
        ClusterCommand::Join { config, peer, token, reinstate } => join(to, config, peer, token, reinstate, json).await,
        ClusterCommand::AcceptLoss(args) => recover::accept_loss(args, json).await,
        ClusterCommand::AcceptChunkLoss { lost, dry_run, yes } => {
            recover::accept_chunk_loss(to, &lost, dry_run, yes, json).await
        }
        ClusterCommand::SkipNumbers => recover::skip_numbers(to, json).await,
        ClusterCommand::RecoverAdmin { config, name, out } => {
            recover::recover_admin(to, config.as_deref(), &name, out, json).await
        }
        ClusterCommand::Replication(args) => replication::run(to, None, args, json).await,
        ClusterCommand::Retention { time } => super::undo::retention(to, time, json).await,
        ClusterCommand::Token { expires } => token(to, expires, json).await,
        ClusterCommand::Secret(command) => super::secret::run(to, command, json).await,
        ClusterCommand::Rotate { ca, drop, now } => rotate(to, ca, drop, now, json).await,
        ClusterCommand::Status => status::run(to, json).await,
        ClusterCommand::Wait => wait::run(to, json).await,
        ClusterCommand::Upgrade => upgrade::run(to, json).await,
    }
}

/// Creates a cluster.
async fn init(
    to: &ConnectArgs,
    config: Option<PathBuf>,
    name: String,
    groups: u32,
    replication: u8,
    plain: bool,
    json: bool,
) -> Result<(), Failure> {
    let settings = local_node::settings(config.as_deref())?;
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

    let config = config_option(config.as_deref());
    let node = identity.node;
    if json {
        let credential = admin.map(|path| path.display().to_string());
        return output::exact_json(&json!({ "name": name, "node": node.0, "credential": credential }));
    }

    output::line(format!("created cluster {name}, with node {node} in {}", settings.data.display()))?;
    if let Some(path) = &admin {
        output::line(format!("the administrator's credential is {}: keep it safe", path.display()))?;
    }
    output::line(format!("start it:        weft node{config}"))?;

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
async fn join(
    to: &ConnectArgs,
    config: Option<PathBuf>,
    peer: String,
    token: Option<String>,
    reinstate: bool,
    json: bool,
) -> Result<(), Failure> {
    let settings = local_node::settings(config.as_deref())?;
    let token = match token.as_deref() {
        Some("-") => {
            let mut line = Zeroizing::new(String::with_capacity(1024));
            std::io::stdin().read_line(&mut line).doing("read the join token from standard input")?;
            Some(line)
        }
        _ => token.map(Zeroizing::new),
    };
    let token = token.as_ref().map(|token| token.as_str());

    let identity = local_node::join_or_reinstate(&settings, &peer, token, reinstate, to.given_timeout()).await?;
    let site = &identity.site_name;
    let node = identity.node;

    if json {
        return output::exact_json(&json!({ "name": site, "node": node.0 }));
    }

    output::line(format!("joined cluster {site} as node {node}, with data in {}", settings.data.display()))?;
    output::line(format!("start it: weft node{}", config_option(config.as_deref())))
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
            "created a new CA; nodes and gateways renew their certificates automatically, within 10 s. Once users have new \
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

/// `--config` as the next command needs it.
pub(super) fn config_option(config: Option<&Path>) -> String {
    config.map(|path| format!(" --config {}", path.display())).unwrap_or_default()
}

fn advertised_addr(settings: &weft_node::settings::Settings) -> String {
    settings.advertised(&settings.listen)
}
