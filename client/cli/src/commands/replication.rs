//! `weft volume replication` and `weft cluster replication`.

use serde_json::json;
use weft_client::{Client, ReplicationProgress};

use crate::args::{ConnectArgs, ReplicationArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::progress::Countdown;
use crate::{confirm, output};

/// Sets the replication factor of one volume or of all, and waits for their data.
pub(crate) async fn run(
    to: &ConnectArgs,
    volume: Option<&str>,
    args: ReplicationArgs,
    json: bool,
) -> Result<(), Failure> {
    let ReplicationArgs { replicas, no_wait, yes } = args;
    let client = connect(to).await?;
    let doing =
        format!("set the replication of {}", volume.map_or("all volumes".into(), |name| format!("volume {name}")));
    if let Some(name) = volume.filter(|_| !yes) {
        confirm_for_relatives(&client, name, replicas, &doing).await?;
    }

    let change = client.set_replication(volume, replicas).await.doing(&doing)?;
    if !no_wait {
        output::note(format!("waiting for the existing data to have replication {replicas}"));
        let mut countdown = Countdown::new("copy");
        let show = |now: &ReplicationProgress| countdown.show(now.left_bytes, now.error.as_deref());
        client.wait_for_replication(&change, show).await.doing(&doing)?;
    }

    let names: Vec<&str> = change.volumes.iter().map(|volume| volume.name.as_str()).collect();
    let subject = match (volume, &names[..]) {
        (None, _) => "all volumes".to_string(),
        (Some(_), [name]) => format!("volume {name}"),
        (Some(_), _) => format!("volumes {}, which share data as clones", names.join(", ")),
    };
    let said = match no_wait {
        true => format!("{subject}: replication {replicas}; `weft cluster status` shows the data that is left to copy"),
        false => format!("{subject}: replication {replicas}, for existing data too"),
    };
    output::done(json, json!({ "volumes": names, "replication": replicas, "done": !no_wait }), said)?;
    close(&client).await
}

/// Asks before a change to one volume leaves its origin or its clones with fewer replicas.
async fn confirm_for_relatives(client: &Client, name: &str, replicas: u8, doing: &str) -> Result<(), Failure> {
    let space = client.volume(name).await.doing(doing)?.info().space;

    let map = client.cluster_map();
    let relatives =
        map.volumes.iter().filter(|volume| volume.space == space && volume.name != name && !volume.deleting);
    let lowered: Vec<&str> =
        relatives.filter(|volume| volume.replication > replicas).map(|volume| volume.name.as_str()).collect();
    if lowered.is_empty() {
        return Ok(());
    }

    let means = format!("this also lowers that of {}, with which it shares data", lowered.join(", "));
    confirm::typed(doing, &means, name).await
}
