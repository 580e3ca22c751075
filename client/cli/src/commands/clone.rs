//! `weft volume clone|promote|flatten` and `weft snapshot rollback`.

use std::time::Duration;

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::site::NodeStatus;
use weft_client::stall::{LONG_GRACE, StallTimer, stalled};
use weft_client::{Client, Error, Refusal, Snapshot, Timestamp, UnfinishedPromotion, Volume};
use weft_dataops::locate::{CopyPlace, copy_place};
use weft_dataops::promotion::{self, Promoted};

use super::volume::{VolumeJson, default_junction, guard_releases, held_releases, with_junction_hint};
use super::{foreign_tables, usage};
use crate::args::{ConnectArgs, SnapshotName};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::path::ClusterPath;
use crate::{human, output, system};

/// Polling interval while a clone is being flattened.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The options `--at` and `--no-junction` of a clone, or of the volume that a rollback keeps.
pub(crate) struct Junction {
    pub(crate) at: Option<ClusterPath>,
    pub(crate) no_junction: bool,
}

impl Junction {
    /// Where to attach `name`, a copy of `origin`. By default it is no easier to reach than the origin.
    pub(super) async fn path(&self, origin: &Volume, name: &str) -> Result<Option<ClusterPath>, Failure> {
        if self.no_junction || self.at.is_some() {
            return Ok(self.at.clone());
        }

        let at_top = default_junction(name)?;
        let fs = Fs::new(origin.client().clone(), system::cred());
        let origin_name = &origin.info().name;
        let doing = format!("choose a path for volume {name}");
        let hint = "give --at PATH or --no-junction";
        let place = Box::pin(copy_place(&fs, origin)).await.doing(&doing).map_err(|failure| failure.hint(hint))?;

        match place {
            CopyPlace::Anywhere => Ok(Some(at_top)),
            CopyPlace::In(dir) => {
                let at = ClusterPath::parse(format!("{dir}/{name}").into()).map_err(Failure::usage)?;
                output::note(format!("volume {origin_name} has no public path, so {name} belongs beside it, at {at}"));
                Ok(Some(at))
            }
            _ => {
                output::note(format!(
                    "volume {origin_name} has no known path, so {name} gets none without --at: use `weft mount --volume \
                     {name}`"
                ));
                Ok(None)
            }
        }
    }
}

/// Creates a clone of a snapshot.
pub(crate) async fn clone(
    to: &ConnectArgs,
    snapshot: &SnapshotName,
    name: &str,
    junction: Junction,
    json: bool,
) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("clone {snapshot}");
    let source = client.volume(&snapshot.volume).await.doing(&doing)?;
    let from = source.snapshot(&system::cred(), snapshot.name.clone()).await.doing(&doing)?;

    let at = junction.path(&source, name).await?;
    let made = client.clone_volume(&source, &from, name, at.as_ref().map(ClusterPath::as_bytes)).await;
    let made = with_junction_hint(made, name, &doing)?;
    super::governance::tenant::allocate(&client, made.info().tenant).await;
    note_moved_policies(&made, &source).await;
    super::governance::not_strict::warn_of_junction(&client, at.as_ref()).await;
    foreign_tables::warn_of_clone(&client, name, &snapshot.volume).await;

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

/// The cluster gives a clone's tables the policies that they have in the origin. That only informs, so a failure is ignored.
async fn note_moved_policies(clone: &Volume, origin: &Volume) {
    let attached = async |volume: &Volume| volume.client().attachments_in(&system::cred(), volume.info()).await;
    let Ok(own) = attached(clone).await else { return };
    let Ok(inherited) = attached(origin).await else { return };

    let name = &origin.info().name;
    for (path, mut policies) in own {
        policies.retain(|policy| !inherited.iter().any(|(at, all)| *at == path && all.contains(policy)));
        for policy in policies {
            output::note(format!("policy {policy} holds at {path} too, which has since moved in volume {name}"));
        }
    }
}

/// JSON output for two swapped volumes.
#[derive(Serialize)]
struct SwapJson {
    /// The volume that now has the name.
    now: VolumeJson,
    /// The volume that had it before.
    before: VolumeJson,
}

/// Swaps a volume with `of`, by default its origin, or resumes that if it was interrupted.
pub(crate) async fn promote(
    to: &ConnectArgs,
    name: &str,
    of: Option<String>,
    discard_releases: bool,
    json: bool,
) -> Result<(), Failure> {
    let client = connect(to).await?;
    let fs = Fs::new(client.clone(), system::cred());
    let doing = format!("promote volume {name}");

    let (volume, of) = match promotion_to_resume(&client, name, of.as_deref(), &doing).await? {
        Some(earlier) => {
            output::note(format!("finishing the interrupted promotion of {name} to {}", earlier.name));
            (client.volume_by_id(earlier.volume).await.doing(&doing)?, earlier.name)
        }
        None => {
            let volume = client.volume(name).await.doing(&doing)?;
            let of = other_name(&volume, of, &doing)?;
            let former = client.volume(&of).await.doing(&doing)?;
            guard_releases(&former, discard_releases, &doing).await?;
            (volume, of)
        }
    };

    let promoted = promotion::promote(&fs, &volume, &of, held_releases(discard_releases)).await.doing(&doing)?;
    report_swap(&client, &promoted, name, json).await?;
    finish(to, &client, promoted).await
}

/// The unfinished promotion that `weft volume promote NAME [--as OF]` began. By now `name` is that of the replaced
/// volume. Any other unfinished promotion has taken effect, and the new one supersedes it.
async fn promotion_to_resume(
    client: &Client,
    name: &str,
    of: Option<&str>,
    doing: &str,
) -> Result<Option<UnfinishedPromotion>, Failure> {
    let unfinished = client.unfinished_promotions().await.doing(doing)?;
    let Some(earlier) = unfinished.into_iter().find(|it| it.rollback.is_none() && it.kept == name) else {
        return Ok(None);
    };

    client.wait_for_same_map().await.doing(doing)?;
    let map = client.refresh_map().await.doing(doing)?;
    let origin = map.volume(earlier.volume).and_then(|promoted| map.volume(promoted.origin?.volume));
    let has_replaced_origin = origin.is_some_and(|origin| origin.name == name);

    match of {
        None => Ok(has_replaced_origin.then_some(earlier)),
        Some(of) if of != earlier.name => Ok(None),
        // This is also how `weft volume promote NAME` is undone.
        Some(of) if has_replaced_origin => {
            let why = format!("an interrupted promotion has swapped it with {of}, and this could repeat or undo that");
            let hint = format!("`weft volume promote {name}` finishes it; after that, this command undoes it");
            Err(Failure::new(format!("{doing}: {why}")).hint(hint))
        }
        Some(_) => Ok(Some(earlier)),
    }
}

/// The name of the volume to swap with.
fn other_name(volume: &Volume, of: Option<String>, doing: &str) -> Result<String, Failure> {
    let name = &volume.info().name;
    match of.or_else(|| volume.client().volume_name(volume.info().origin?.volume)) {
        Some(of) if of != *name => Ok(of),
        Some(_) => Err(Failure::usage(format!("{doing}: it already has that name"))),
        None => {
            let failure = Failure::new(format!("{doing}: it is not a clone of an existing volume"));
            Err(failure.hint(format!("name the volume to swap with: weft volume promote {name} --as OTHER")))
        }
    }
}

/// Rolls a volume back to a snapshot, or resumes that if it was interrupted. Closes the client.
pub(crate) async fn roll_back(
    to: &ConnectArgs,
    client: &Client,
    snapshot: &SnapshotName,
    keep: Option<String>,
    junction: Junction,
    discard_releases: bool,
    json: bool,
) -> Result<(), Failure> {
    let fs = Fs::new(client.clone(), system::cred());
    let doing = format!("roll back to {snapshot}");
    let name = &snapshot.volume;
    let volume = client.volume(name).await.doing(&doing)?;
    let then = volume.snapshot(&system::cred(), snapshot.name.clone()).await.doing(&doing)?;

    let mut unfinished = client.unfinished_promotions().await.doing(&doing)?;
    unfinished.retain(|it| it.is_rollback_to(name, &then) && keep.as_ref().is_none_or(|keep| *keep == it.kept));
    if let Some(earlier) = unfinished.pop() {
        output::note(format!("finishing the interrupted rollback to {snapshot}"));
        if !earlier.is_swapped {
            guard_releases(&volume, discard_releases, &doing).await?;
        }
        let is_stale = earlier.is_swapped && may_differ(&volume, &then, &earlier.kept).await.doing(&doing)?;

        let kept = earlier.kept;
        let promoted = swap_with_snapshot(&fs, &volume, &then, &kept, &junction, discard_releases, &doing).await?;
        if !is_stale {
            report_swap(client, &promoted, &kept, json).await?;
            return finish(to, client, promoted).await;
        }

        promoted.notes.iter().for_each(output::note);
        promoted.finish(client).await.doing(&doing)?;
        let state = format!("that rollback has kept volume {kept}, but {name} may have changed since");
        if keep.is_some() {
            return Err(Failure::new(format!("{doing}: {state}")).hint("to roll back again, give --keep another name"));
        }
        output::note(format!("{state}: rolling back again"));
    }

    guard_releases(&volume, discard_releases, &doing).await?;
    let volumes = client.volumes().await.doing(&doing)?;
    let now = Timestamp { secs: system::now_s(), nanos: 0 };
    let kept = keep.unwrap_or_else(|| kept_name(name, now, |kept| volumes.iter().any(|other| other.name == kept)));

    let promoted = swap_with_snapshot(&fs, &volume, &then, &kept, &junction, discard_releases, &doing).await?;
    report_swap(client, &promoted, &kept, json).await?;
    finish(to, client, promoted).await
}

/// Whether a volume differs from a snapshot, or the caller may not compare them.
async fn may_differ(volume: &Volume, snapshot: &Snapshot, kept: &str) -> weft_client::Result<bool> {
    let kept = volume.client().volume(kept).await?;
    match volume.has_changed_since(snapshot, &kept).await {
        Err(Error::Refused(Refusal::Denied | Refusal::NotPermitted)) => Ok(true),
        changed => changed,
    }
}

/// Begins or resumes the rollback that keeps the volume's contents as `kept`, and attaches those.
async fn swap_with_snapshot(
    fs: &Fs,
    volume: &Volume,
    snapshot: &Snapshot,
    kept: &str,
    junction: &Junction,
    discard_releases: bool,
    doing: &str,
) -> Result<Promoted, Failure> {
    let at = junction.path(volume, kept).await?;
    let at = at.as_ref().map(ClusterPath::as_bytes);

    match promotion::roll_back(fs, volume, snapshot, kept, at, held_releases(discard_releases)).await {
        Err(weft_dataops::Error::Request(error)) => with_junction_hint(Err(error), kept, doing),
        promoted => promoted.doing(doing),
    }
}

/// Once a promotion is finished, the same command starts a new one. So that is the last step of all, after the
/// sessions have ended, and it takes a connection without any.
async fn finish(to: &ConnectArgs, client: &Client, promoted: Promoted) -> Result<(), Failure> {
    close(client).await?;

    let last = connect(to).await?;
    let finished = promoted.finish(&last).await.doing("record that the promotion is finished");
    finished.map_err(|failure| failure.hint("it has taken effect: run the same command again to finish it"))?;
    close(&last).await
}

/// The default name for the contents before a rollback, such as `team-until-2026-11-22-201307`.
fn kept_name(volume: &str, now: Timestamp, is_taken: impl Fn(&str) -> bool) -> String {
    let stem = format!("{volume}-until-{}", human::time(now).replace([':', 'Z'], "").replace(' ', "-"));

    let mut name = stem.clone();
    let mut count = 1;
    while is_taken(&name) {
        count += 1;
        name = format!("{stem}-{count}");
    }
    name
}

/// Prints the result of a swap, and how to undo it.
async fn report_swap(client: &Client, promoted: &Promoted, before: &str, json: bool) -> Result<(), Failure> {
    let now = promoted.promotion.volume.info().name.as_str();
    promoted.notes.iter().for_each(output::note);
    if client.is_authenticated() {
        output::note("owners are those of the new contents: repeat later hand-overs, and add later shares again");
    }
    foreign_tables::warn_of_swap(client, now).await;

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
fn has_full_replica(volume: &Volume) -> bool {
    let map = volume.client().cluster_map();
    let mut replicas = map.group(volume.info().group).into_iter().flat_map(|group| &group.replicas);
    replicas.any(|replica| map.node(replica.node).is_some_and(|node| node.status == NodeStatus::Packed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kept_volume_is_named_after_the_time() {
        let now = Timestamp { secs: 1_795_378_387, nanos: 0 };
        let name = kept_name("team", now, |_| false);
        assert_eq!(name, "team-until-2026-11-22-201307");
        assert_eq!(default_junction(&name).unwrap().to_string(), "/team-until-2026-11-22-201307");
        assert_eq!(kept_name("team", now, |other| other == name), "team-until-2026-11-22-201307-2");
    }
}
