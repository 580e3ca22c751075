//! `weft volume clone|promote|flatten` and `weft snapshot rollback`.

use std::time::Duration;

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::site::NodeStatus;
use weft_client::stall::{LONG_GRACE, StallTimer, stalled};
use weft_client::{Client, Timestamp};
use weft_dataops::catalog::Catalog;

use super::usage;
use super::volume::{VolumeJson, default_junction, guard_releases, held_releases, with_junction_hint};
use crate::args::{ConnectArgs, SnapshotName};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::path::ClusterPath;
use crate::{human, output, system};

/// Polling interval while a clone is being flattened.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Creates a clone of a snapshot.
pub(crate) async fn clone(
    to: &ConnectArgs,
    snapshot: &SnapshotName,
    name: &str,
    at: Option<ClusterPath>,
    json: bool,
) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("clone {snapshot}");
    let source = client.volume(&snapshot.volume).await.doing(&doing)?;
    let from = source.snapshot(&system::cred(), snapshot.name.clone()).await.doing(&doing)?;

    let made = client.clone_volume(&source, &from, name, at.as_ref().map(ClusterPath::as_bytes)).await;
    let made = with_junction_hint(made, name, &doing)?;
    super::governance::tenant::allocate(&client, made.info().tenant).await;

    let mut shown = VolumeJson::from(made.info());
    shown.junction = at.as_ref().map(ClusterPath::to_string);
    if json {
        output::json(&shown)?;
    } else {
        let place = shown.junction.map(|at| format!(" at {at}")).unwrap_or_default();
        output::line(format!("created volume {name}{place}, a writable clone of {snapshot}"))?;
    }

    close(&client).await
}

/// JSON output for two swapped volumes.
#[derive(Serialize)]
struct SwapJson {
    /// The volume that now has the name.
    now: VolumeJson,
    /// The volume that had it before.
    before: VolumeJson,
}

/// Swaps a volume with `of`, by default its origin.
pub(crate) async fn promote(
    to: &ConnectArgs,
    name: &str,
    of: Option<String>,
    discard_releases: bool,
    json: bool,
) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("promote volume {name}");
    let volume = client.volume(name).await.doing(&doing)?;
    let of = match of.or_else(|| client.volume_name(volume.info().origin?.volume)) {
        Some(of) if of != name => of,
        Some(_) => return Err(Failure::usage(format!("{doing}: it already has that name"))),
        None => {
            let failure = Failure::new(format!("{doing}: it is not a clone of an existing volume"));
            return Err(failure.hint(format!("name the volume to swap with: weft volume promote {name} --as OTHER")));
        }
    };

    let former = client.volume(&of).await.doing(&doing)?;
    guard_releases(&former, discard_releases, &doing).await?;

    client.promote_with(&volume, &of, held_releases(discard_releases)).await.doing(&doing)?;
    keep_settings(&volume, &former, &of).await;
    report_swap(&client, &of, name, json).await?;
    close(&client).await
}

/// Leaves each name its quotas and its snapshot schedule. The volumes have been swapped, so a failure is only a warning.
async fn keep_settings(promoted: &weft_client::Volume, former: &weft_client::Volume, name: &str) {
    let quotas = promoted.swap_quotas(former).await.doing(format!("keep the quotas of {name}"));
    if quotas == Ok(false) {
        output::note("the new contents exceed the previous quota, so they keep their own");
    }

    let schedules = promoted.swap_schedules(&system::cred(), former).await;
    let schedules = schedules.doing(format!("keep the snapshot schedule of {name}"));
    for failure in [quotas.err(), schedules.err()].into_iter().flatten() {
        output::warning(&failure.hint(format!("check `weft volume info {name}` and `weft snapshot schedule {name}`")));
    }
}

/// Rolls a volume back to a snapshot.
pub(crate) async fn roll_back(
    client: &Client,
    snapshot: &SnapshotName,
    keep: Option<String>,
    discard_releases: bool,
    json: bool,
) -> Result<(), Failure> {
    let doing = format!("roll back to {snapshot}");
    let name = &snapshot.volume;
    let kept = keep.unwrap_or_else(|| kept_name(name, Timestamp { secs: system::now_s(), nanos: 0 }));
    let at = default_junction(&kept)?;

    let volume = client.volume(name).await.doing(&doing)?;
    let then = volume.snapshot(&system::cred(), snapshot.name.clone()).await.doing(&doing)?;
    guard_releases(&volume, discard_releases, &doing).await?;

    let rolled_back =
        client.roll_back_with(&volume, &then, &kept, Some(at.as_bytes()), held_releases(discard_releases));
    with_junction_hint(rolled_back.await, &kept, &doing)?;
    super::governance::tenant::allocate(client, volume.info().tenant).await;
    report_swap(client, name, &kept, json).await
}

/// The default name for the contents before a rollback, such as `team-until-2026-11-22-201307`.
fn kept_name(volume: &str, now: Timestamp) -> String {
    format!("{volume}-until-{}", human::time(now).replace([':', 'Z'], "").replace(' ', "-"))
}

/// Prints the result of a swap, and how to undo it.
async fn report_swap(client: &Client, now: &str, before: &str, json: bool) -> Result<(), Failure> {
    update_catalog(client, now).await;

    if json {
        let known = async |name: &str| -> Result<VolumeJson, Failure> {
            let volume = client.volume(name).await.doing(format!("show volume {name}"))?;
            Ok(VolumeJson::from(volume.info()))
        };
        return output::json(&SwapJson { now: known(now).await?, before: known(before).await? });
    }

    output::line(format!("{now} now has the new contents; its previous contents are in volume {before}"))?;
    output::line(format!("to undo: weft volume promote {before} --as {now}"))
}

/// The volumes have been swapped, so a failure is only a warning.
async fn update_catalog(client: &Client, volume: &str) {
    let catalog = Catalog::new(Fs::new(client.clone(), system::cred()));
    let update = async {
        let volume = client.volume(volume).await?;
        match volume.holds_releases(&system::cred()).await? {
            true => catalog.refresh_volume(&volume).await,
            false => Ok(Vec::new()),
        }
    };
    match update.await {
        Ok(warnings) => warnings.iter().for_each(output::note),
        Err(error) => output::note(format!("the catalog may be out of date: {error}")),
    }
}

/// Makes a clone independent of its origin.
pub(crate) async fn flatten(to: &ConnectArgs, name: &str, no_wait: bool, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("flatten volume {name}");
    let volume = client.volume(name).await.doing(&doing)?;
    volume.flatten_clone(&system::cred()).await.doing(&doing)?;

    if !no_wait {
        output::note(format!("waiting for volume {name} to be flattened"));
    }
    let mut last_reported = None;
    let mut timer = StallTimer::default();
    let alone = loop {
        let Some(cloned) = volume.usage().await.doing(&doing)?.cloned else { break true };
        if no_wait {
            break false;
        }

        let is_advancing = last_reported.replace(cloned.own_bytes) != Some(cloned.own_bytes);
        if !json && is_advancing {
            output::note(format!("{} no longer depend on the origin", human::bytes(cloned.own_bytes)));
        }
        if timer.observe(!is_advancing && has_full_replica(&volume)) >= LONG_GRACE {
            return Err(stalled("a metadata node's disk is full: free some space there")).doing(&doing);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    if json {
        usage::show(&volume, None, true).await?;
    } else if alone {
        output::line(format!("volume {name} is flattened: it no longer depends on its origin"))?;
    } else {
        output::line(format!("volume {name} is being flattened: `weft volume info {name}` shows when it is done"))?;
    }

    close(&client).await
}

/// Flattening adds records, so it pauses while a disk of the volume's group is critically full.
fn has_full_replica(volume: &weft_client::Volume) -> bool {
    let map = volume.client().cluster_map();
    let mut replicas = map.group(volume.info().group).into_iter().flat_map(|group| &group.replicas);
    replicas.any(|replica| map.node(replica.node).is_some_and(|node| node.status == NodeStatus::Packed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kept_volume_is_named_after_the_time() {
        let name = kept_name("team", Timestamp { secs: 1_795_378_387, nanos: 0 });
        assert_eq!(name, "team-until-2026-11-22-201307");
        assert_eq!(default_junction(&name).unwrap().to_string(), "/team-until-2026-11-22-201307");
    }
}
