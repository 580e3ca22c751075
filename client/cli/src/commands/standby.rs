//! `weft site standby|switchover|failover`.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde_json::json;
use weft_client::Client;
use weft_client::fsck::FsckOptions;
use weft_client::handover::{FailoverOptions, SourceState, TookOver};
use weft_client::health::{self, Problem};
use weft_client::site::peers::PeerSite;
use weft_core::image::import::Supplier;

use super::fsck;
use crate::args::{ConnectArgs, FailoverArgs, StandbyArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::{human, output};

/// What an operator has to do and know once a cluster goes on from a copy.
pub(super) const AFTERWARDS: &str = "\
access keys work as before; each user needs a new credential: weft user renew NAME --out FILE, or weft login
users, keys and rights that were revoked after that time are valid again, and mirrors are paused
repeat the erasures that came after that time: those versions are readable again";

/// How long a new standby is watched for a refusal by its source.
const FIRST_CONTACT: Duration = Duration::from_secs(3);
/// How long `--wait` puts up with a source that cannot be reached.
const PATIENCE: Duration = Duration::from_secs(60);

/// `weft site standby`.
pub(super) async fn standby(to: &ConnectArgs, args: StandbyArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let Some(from) = args.from else {
        let doing = "cancel the standby or restore";
        let text = if client.import_status().await.doing(doing)?.import.is_some_and(|import| import.current.is_some()) {
            client.cancel_handover().await.doing(doing)?;
            "this cluster stays a standby, and its source writes again"
        } else {
            client.cancel_import().await.doing(doing)?;
            "the cluster has discarded what it had received"
        };
        output::done(json, json!({ "cancelled": true }), text)?;
        return close(&client).await;
    };

    let source = peer(&client, &from).await?;
    let doing = format!("become a standby of {from}");
    if args.accept_loss {
        client.follow_with_loss(source.site).await.doing(&doing)?;
    } else {
        client.start_standby(source.site).await.doing(&doing)?;
    }

    let import = if args.wait {
        output::note(format!("waiting for this cluster to catch up with {from}"));
        client.wait_for_standby(Duration::MAX, PATIENCE, &say_once()).await.doing(&doing)?
    } else {
        client.wait_for_standby(FIRST_CONTACT, PATIENCE, &|_| {}).await.doing(&doing)?
    };

    if let Some(why) = import.trouble.as_ref().filter(|_| args.wait || import.is_stalled) {
        if import.current.is_none() && import.is_stalled {
            client.cancel_import().await.doing(&doing)?;
        }
        return Err(Failure::new(format!("{doing}: {why}")));
    }
    if import.ends || !import.is_active() {
        let why = format!("{doing}: another command has ended the standby, which may lack the last changes of {from}");
        return Err(Failure::new(why).hint("`weft cluster status` shows whether this cluster is writable"));
    }

    client.wait_for_same_map().await.doing(&doing)?;
    let state = match (import.current, &import.trouble) {
        (_, Some(why)) => format!("it cannot catch up yet: {why}"),
        (Some(current), None) => format!("it has all that was there at {}", human::time(current)),
        (None, None) => "the first copy is under way; see `weft cluster status`".into(),
    };
    let value = json!({ "site": from, "copied_at": import.current.map(|time| time.secs) });
    output::done(json, value, format!("this cluster is a read-only standby of {from}: {state}"))?;

    let is_whole = !args.wait || warn_of_lost_files(&client).await.is_empty();
    close(&client).await?;
    if is_whole { Ok(()) } else { Err(Failure::damaged()) }
}

/// Lists the files whose data the source could not supply, or else their volumes.
async fn warn_of_lost_files(client: &Client) -> BTreeSet<String> {
    let problems = health::gather(client).await.map(|state| health::judge(&state).problems).unwrap_or_default();
    let mut volumes = Vec::new();
    let mut paths = BTreeSet::new();
    for problem in problems {
        match problem {
            Problem::ChunksLost { volume } => volumes.push(volume),
            Problem::VolumeWithoutRecords { volume } => drop(paths.insert(format!("volume {volume}"))),
            _ => {}
        }
    }

    if !volumes.is_empty() {
        let options = FsckOptions { volumes, ..FsckOptions::default() };
        paths.extend(match fsck::check(client, &options, false).await {
            Ok(report) if report.unseen.is_empty() || !report.damage.is_empty() => {
                fsck::paths(report.damage.iter().filter(|damaged| damaged.is_lost()))
            }
            _ => options.volumes.iter().map(|volume| format!("volume {volume}")).collect(),
        });
    }

    if !paths.is_empty() {
        paths.iter().for_each(|path| output::note(format!("damaged: {path}")));
        let warning = Failure::new("the source could not read these files, so this cluster lacks their data too");
        output::warning(&warning.hint("run `weft backup heal` at the writing site, or replace the files"));
    }
    paths
}

/// `weft site switchover`.
pub(super) async fn switchover(to: &ConnectArgs, from: &str, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let site = peer(&client, from).await?.site;

    let moved = client.switch_over(site, &say_once()).await.doing(format!("switch over from {from}"))?;
    let damaged = warn_of_lost_files(&client).await;

    let mut text = format!("this cluster is writable, and has all that {from} had");
    if !damaged.is_empty() {
        text += ", except the damaged files";
    }
    text += &match moved.source {
        SourceState::ReadOnly => format!("\n{from} is its standby; to move back, run `weft site switchover` there"),
        _ => format!("\n{from} becomes its standby once either site reaches the other"),
    };
    if client.is_authenticated() {
        text += "\naccess keys work as before; each user needs a credential of this site: weft user renew NAME --out FILE, \
                 or weft login\nmirrors into this site are paused";
    }

    output::done(json, moved_json(from, &moved, &damaged), text)?;
    close(&client).await
}

/// `weft site failover`.
pub(super) async fn failover(to: &ConnectArgs, args: &FailoverArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let from = &args.site;
    let doing = format!("fail over from {from}");
    let import = client.import_status().await.doing(&doing)?.import;
    let site = match (peer(&client, from).await, import.as_ref().map(|import| &import.supplier)) {
        (Ok(source), _) => source.site,
        // It is not trusted any more, so its name is forgotten.
        (Err(_), Some(Supplier::Site(site))) if client.cluster_map().peers.iter().all(|peer| peer.site != *site) => {
            *site
        }
        (Err(unknown), _) => return Err(unknown),
    };

    let mut options = FailoverOptions::default();
    options.fence = args.fence;
    options.accept_loss = args.accept_loss;
    let moved = client.take_over(site, options, &say_once()).await.doing(&doing)?;
    let damaged = warn_of_lost_files(&client).await;

    if let Some(why) = &moved.left_behind {
        output::warning(&Failure::new(format!("the last changes of {from} may be missing: {why}")));
    }
    if let Some(loss) = loss_warning(from, moved.damaged_chunks, moved.last_error.as_deref()) {
        output::warning(&loss);
    }
    if moved.source == SourceState::Writable {
        let failure =
            Failure::new(format!("site {from} is still up and writable, and the two sites diverge from now on"));
        let fence = if args.fence { String::new() } else { format!(", or run `weft site failover {from} --fence`") };
        output::warning(&failure.hint(format!("stop its nodes, so that no client writes there{fence}")));
    }
    if moved.source == SourceState::Stopping {
        let failure = Failure::new(format!("site {from} has not finished becoming read-only, and keeps trying"));
        output::warning(&failure.hint(format!("`weft cluster status` at {from} says what it waits for")));
    }

    let time = human::time(moved.copied_at);
    let mut text = match import.is_some_and(|import| import.is_fenced()) {
        true => format!("this cluster is writable, and goes on from what it had when it was fenced, at {time}"),
        false => format!("this cluster is writable, and goes on from what {from} had at {time}"),
    };
    text += &match moved.source {
        SourceState::ReadOnly => format!("\n{from} is read-only"),
        SourceState::Unreachable if args.fence => {
            format!("\n{from} becomes read-only once either site reaches the other")
        }
        SourceState::Unreachable => format!("\nif {from} runs or comes back, it accepts writes: --fence prevents that"),
        _ => String::new(),
    };
    // The nodes do not count a chunk that all of them lack. Only the standby's last problem tells of that.
    if let Some(why) = moved.last_error.as_ref().filter(|_| moved.damaged_chunks == 0) {
        text += &format!("\nthe standby's last problem: {why}\n{}", keep_source(from));
    }
    if client.is_authenticated() {
        text += &format!("\n{AFTERWARDS}");
    }

    let mut value = moved_json(from, &moved, &damaged);
    value["damaged_chunks"] = json!(moved.damaged_chunks);
    value["last_error"] = json!(moved.last_error);
    output::done(json, value, text)?;
    close(&client).await
}

fn loss_warning(from: &str, damaged_chunks: u64, last_error: Option<&str>) -> Option<Failure> {
    if damaged_chunks == 0 {
        return None;
    }

    let mut what = format!("this cluster may have lost data: {damaged_chunks} chunks are corrupt or missing");
    if let Some(why) = last_error {
        what += &format!("; the standby's last problem: {why}");
    }
    Some(Failure::new(what).hint(keep_source(from)))
}

fn keep_source(from: &str) -> String {
    format!(
        "{from} may have the only copy of data that is lost here: keep its disks, and do not make it a standby, until \
         `weft fsck --deep` here lists no lost file"
    )
}

/// Prints each new reason for which a command waits.
fn say_once() -> impl Fn(&str) + Sync {
    let said = Mutex::new(String::new());
    move |why: &str| {
        let mut said = said.lock().unwrap_or_else(PoisonError::into_inner);
        if said.as_str() != why {
            output::note(format!("waiting: {why}"));
            said.replace_range(.., why);
        }
    }
}

fn moved_json(from: &str, moved: &TookOver, damaged: &BTreeSet<String>) -> serde_json::Value {
    let source = match moved.source {
        SourceState::Writable => "writable",
        SourceState::ReadOnly => "read-only",
        SourceState::Stopping => "stopping",
        _ => "unreachable",
    };
    json!({ "site": from, "copied_at": moved.copied_at.secs, "source": source, "left_behind": moved.left_behind, "damaged_paths": damaged })
}

async fn peer(client: &Client, name: &str) -> Result<PeerSite, Failure> {
    let map = client.refresh_map().await.doing("list trusted sites")?;
    map.peers.iter().find(|peer| peer.name == name).cloned().ok_or_else(|| super::site::unknown(name, &map.peers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_warns_of_lost_data_but_not_of_a_source_that_is_only_down() {
        assert!(loss_warning("centre", 0, Some("it does not answer")).is_none());

        let warning = loss_warning("centre", 2, Some("lost data of volume v")).unwrap();
        assert!(warning.what().unwrap().contains("volume v"));
        assert!(warning.next().unwrap().contains("weft fsck"));
    }
}
