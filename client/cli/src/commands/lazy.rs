//! What `weft mirror` does for lazy mirrors: `create --lazy`, `keep`, and their parts of the other commands.

use std::time::Duration;

use serde_json::json;
use weft_client::fleet::kept_in_words;
use weft_client::mirrors::lazy::KeptPath;
use weft_client::mirrors::{DestinationState, MirrorPolicy, State};
use weft_client::stall::{LONG_GRACE, StallTimer, StallWatch};
use weft_client::storage::{DEFAULT_DIRECTORY, Directory, LazyMirror, LazyStatus, StorageCommand};
use weft_client::{Client, Error, Refusal, RemoteVolume, Volume, site};

use super::mirror::{peer, require_reachable, stall_reason};
use super::volume::{default_junction, with_junction_hint};
use crate::args::KeepPathsArgs;
use crate::failure::{Doing, Failure};
use crate::progress::Countdown;
use crate::{human, output, system};

pub(super) const DEFAULT_CACHE_BYTES: u64 = 1 << 30;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long `keep` waits to learn whether its paths exist, without `--wait`.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the volume if this call has created it.
pub(super) async fn create(
    client: &Client,
    from: &RemoteVolume,
    name: &str,
    terms: MirrorPolicy,
    replication: Option<u8>,
    cache_bytes: Option<u64>,
) -> Result<Option<Volume>, Failure> {
    let peer = peer(client, &from.site).await?;
    require_reachable(&peer, terms.waits)?;

    let doing = format!("create volume {name}");
    let at = default_junction(name)?;

    let found = client.volume(name).await;
    let is_new = found.is_err();
    let volume = match found {
        Ok(volume) => {
            let is_same = |status: LazyStatus| status.mirror.site == peer.site && status.mirror.source == from.volume;
            if !status(&volume).await?.is_some_and(is_same) {
                return Err(Failure::new(format!("volume {name} exists")).hint("a lazy mirror needs a new volume"));
            }
            volume
        }
        Err(Error::Refused(Refusal::NoVolume { .. })) => {
            let mut mirror = LazyMirror::default();
            mirror.site = peer.site;
            mirror.source = from.volume.clone();
            mirror.terms = terms;
            mirror.cache_bytes = cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES);

            let default = client.volume(site::ROOT_VOLUME).await.doing(&doing)?.info().replication;
            let created = client.create_lazy_mirror(name, replication.unwrap_or(default), mirror, at.as_bytes()).await;
            with_junction_hint(created, name, &doing)?
        }
        Err(error) => return Err(error).doing(&doing),
    };

    let mut timer = StallTimer::default();
    while target(&volume).await.doing(&doing)?.is_none() {
        if timer.observe(true) >= LONG_GRACE {
            let hint = format!("it starts once site {} is trusted and `weft cluster status` is healthy", from.site);
            return Err(Failure::new(format!("mirror {name} was created, but has not started")).hint(hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(is_new.then_some(volume))
}

pub(super) async fn target(volume: &Volume) -> weft_client::Result<Option<DestinationState>> {
    Ok(volume.mirror_state(&system::cred()).await?.target)
}

/// `None` unless the volume is a lazy mirror, and the caller may know.
pub(super) async fn status(volume: &Volume) -> Result<Option<LazyStatus>, Failure> {
    let status =
        async { if volume.client().sees_lazy_mirrors().await? { volume.lazy_status().await } else { Ok(None) } };
    status.await.doing(format!("look up mirror {}", volume.info().name))
}

pub(super) fn json(status: &LazyStatus) -> serde_json::Value {
    let kept: Vec<_> =
        kept_paths(status).iter().map(|kept| json!({ "path": kept.path, "target": kept.target })).collect();
    json!({ "cache_bytes": status.mirror.cache_bytes, "kept": kept, "kept_whole": is_whole(status), "note": status.note })
}

/// Its rows in `weft mirror status`.
pub(super) fn rows(status: &LazyStatus) -> Vec<(&'static str, String)> {
    let cache = human::bytes(status.mirror.cache_bytes);
    let mut rows = vec![("lazy", format!("caches up to {cache}; it is no copy for disaster recovery"))];
    rows.extend(kept_paths(status).iter().map(|kept| ("kept", kept_in_words(kept))));
    if status.left_bytes > 0 {
        rows.push(("left to keep", human::bytes(status.left_bytes)));
    }
    rows.extend(status.note.clone().map(|note| ("warning", note)));
    rows
}

/// A path that has not been looked up yet is shown as it was given.
fn kept_paths(status: &LazyStatus) -> Vec<KeptPath> {
    let given = |path: &String| {
        let mut kept = KeptPath::default();
        kept.path = path.clone();
        kept.target = Some(path.clone());
        kept
    };

    let found = |path: &String| status.kept.iter().find(|kept| kept.path == *path).cloned();
    status.mirror.kept.iter().map(|path| found(path).unwrap_or_else(|| given(path))).collect()
}

fn is_whole(status: &LazyStatus) -> bool {
    status.kept_serial >= status.mirror.serial
}

pub(super) async fn set_cache(client: &Client, name: &str, bytes: u64) -> Result<(), Failure> {
    let change = async {
        client.change_storage(StorageCommand::SetCache { volume: client.volume(name).await?.id(), bytes }).await
    };
    change.await.map(drop).doing(format!("change mirror {name}"))
}

/// A lazy mirror cannot become a volume of its own, so its volume goes with it.
pub(super) async fn delete(volume: &Volume, status: &LazyStatus, json: bool) -> Result<(), Failure> {
    let name = &volume.info().name;
    let doing = format!("delete mirror {name}");
    let had_releases = volume.holds_releases(&system::cred()).await.doing(&doing)?;
    volume.client().delete_volume(name).await.doing(&doing)?;
    if had_releases {
        output::note("its releases are now only at the source, also those that are inputs of releases here");
    }

    let again = if status.mirror.subscribed.is_some() { "; its subscription makes a new one" } else { "" };
    output::done(json, json!({ "volume": name }), format!("deleted the lazy mirror {name} and its volume{again}"))
}

/// `weft mirror keep`.
pub(super) async fn keep(client: &Client, args: KeepPathsArgs, json: bool) -> Result<(), Failure> {
    let doing = format!("keep paths of {}", args.volume);
    let directory = client.storage_directory().await.doing(&doing)?;
    let (volume, mirror) = find(client, &directory, &args.volume).await?;
    let top = top(&directory, &volume, mirror);

    let relative = |path: &String| relative(path, &top, &mirror.source);
    let mut paths = args.paths.iter().map(relative).collect::<Result<Vec<_>, _>>()?;
    if args.volume.starts_with('/') && paths.is_empty() {
        paths.extend(Some(relative(&args.volume)?).filter(|below| !below.is_empty()));
    }

    if let Some(path) = paths.iter().find(|path| args.remove && !mirror.kept.contains(path)) {
        let hint = format!("`weft mirror keep {}` lists the kept paths", args.volume);
        return Err(Failure::new(format!("{path} is not kept")).hint(hint));
    }

    let is_changed = !paths.is_empty();
    if is_changed {
        let (add, remove) = if args.remove { (Vec::new(), paths.clone()) } else { (paths.clone(), Vec::new()) };
        client.change_storage(StorageCommand::Keep { volume: volume.id(), add, remove }).await.doing(&doing)?;

        let is_looked_up =
            |status: &LazyStatus| status.mirror.kept.iter().eq(status.kept.iter().map(|kept| &kept.path));
        let looked_up = wait(&volume, |status| status.mirror.serial > mirror.serial && is_looked_up(status));
        // Without an answer, a path that does not exist gets no warning.
        let _ = tokio::time::timeout(LOOKUP_TIMEOUT, looked_up).await;
    }

    if args.wait {
        output::note(format!("waiting for the data of the kept paths of {top} to arrive"));
    }
    let is_current = |status: &LazyStatus| !is_changed || status.mirror.serial > mirror.serial;
    let status = wait(&volume, |status| is_current(status) && (!args.wait || is_whole(status))).await.doing(&doing)?;
    let kept = kept_paths(&status);
    for missing in kept.iter().filter(|kept| kept.target.is_none() && paths.contains(&kept.path)) {
        let why = format!("{top}/{} does not exist", missing.path);
        let failure = Failure::new(why).hint("it is kept as soon as the mirror has it; --remove takes it off the list");
        if args.wait {
            return Err(failure);
        }
        output::warning(&failure);
    }

    if json {
        return output::json(&self::json(&status));
    }
    if kept.is_empty() {
        return output::line(format!("no path of {} is kept", args.volume));
    }

    let state = if is_whole(&status) { "kept" } else { "being fetched" };
    kept.iter().try_for_each(|kept| output::line(format!("{state}: {}", kept_in_words(kept))))
}

async fn wait(volume: &Volume, is_done: impl Fn(&LazyStatus) -> bool) -> weft_client::Result<LazyStatus> {
    let mut countdown = Countdown::new("fetch");
    let mut stalls = StallWatch::default();
    loop {
        let gone = || Refusal::NoVolume { what: volume.info().name.clone() };
        let status = volume.lazy_status().await?.ok_or_else(gone)?;
        if is_done(&status) {
            return Ok(status);
        }

        let target = target(volume).await?;
        if target.as_ref().is_some_and(|target| target.state == State::Paused) {
            return Err(Refusal::InUse { why: "the mirror is paused: run `weft mirror resume`".into() }.into());
        }
        countdown.show(status.left_bytes, target.as_ref().and_then(stall_reason).as_deref());
        stalls.check_mirror(volume).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The name of a mirror that may be given as `SITE:VOLUME`.
pub(super) async fn resolve(client: &Client, name: &mut String) -> Result<(), Failure> {
    if name.contains(':') && client.sees_lazy_mirrors().await.doing("list the mirrors")? {
        let directory = client.storage_directory().await.doing("list the mirrors")?;
        *name = find(client, &directory, name).await?.0.info().name.clone();
    }
    Ok(())
}

/// A lazy mirror by its name, by its source as `SITE:VOLUME`, or by a path in it.
async fn find<'a>(client: &Client, directory: &'a Directory, name: &str) -> Result<(Volume, &'a LazyMirror), Failure> {
    let map = client.refresh_map().await.doing("list the volumes")?;
    let is_named = |mirror: &&LazyMirror| {
        let site = map.peers.iter().find(|peer| peer.site == mirror.site).map(|peer| peer.name.as_str());
        let is_source = name.split_once(':') == site.map(|site| (site, mirror.source.as_str())) && site.is_some();
        let has_path = |volume: &str| below(name, &top_of(directory, &map, volume, mirror)).is_some();
        let volume = map.volume(mirror.volume).filter(|volume| !volume.deleting);
        volume.is_some_and(|volume| volume.name == name || is_source || has_path(&volume.name))
    };

    let hint = "`weft mirror list` shows the mirrors";
    // A mirror that has left its subscription has the same source as the one that took its place.
    let mirror = directory.lazy_mirrors.iter().filter(is_named).min_by_key(|mirror| mirror.subscribed.is_none());
    let mirror = mirror.ok_or_else(|| Failure::new(format!("{name} is not a lazy mirror")).hint(hint))?;
    Ok((client.volume_by_id(mirror.volume).await.doing(format!("look up mirror {name}"))?, mirror))
}

/// Where a lazy mirror is attached.
pub(super) fn top(directory: &Directory, volume: &Volume, mirror: &LazyMirror) -> String {
    top_of(directory, &volume.client().cluster_map(), &volume.info().name, mirror)
}

fn top_of(directory: &Directory, map: &site::ClusterMap, volume: &str, mirror: &LazyMirror) -> String {
    match map.peers.iter().find(|peer| peer.site == mirror.site && mirror.subscribed.is_some()) {
        Some(peer) => {
            format!(
                "/{}/{}/{}",
                directory.sites_directory.as_deref().unwrap_or(DEFAULT_DIRECTORY),
                peer.name,
                mirror.source
            )
        }
        None => format!("/{volume}"),
    }
}

/// What follows `top` in a path of the cluster, or of a mount of it.
fn below<'a>(path: &'a str, top: &str) -> Option<&'a str> {
    let is_on_mount = |at: usize| path.starts_with('/') && weft_fuse::is_in_weft_mount(path[..at].as_ref());
    let places = path.match_indices(top).filter(|(at, _)| *at == 0 || is_on_mount(*at));
    places.map(|(at, _)| &path[at + top.len()..]).find(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// A path in the mirror of `source` at `top`, however it was typed.
fn relative(path: &str, top: &str, source: &str) -> Result<String, Failure> {
    let below = below(path, top).or_else(|| below(path, &format!("/{source}"))).unwrap_or(path);
    let parts: Vec<&str> = below.split('/').filter(|part| !["", "."].contains(part)).collect();
    if parts.contains(&"..") {
        return Err(Failure::usage(format!("{path} has `..`: give a path from the volume's root")));
    }
    Ok(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_path_is_the_same_however_it_is_typed() {
        for typed in ["churn/@live", "/churn/@live/", "./churn//@live", "/models/churn/@live", "/ml/churn/@live"] {
            assert_eq!(relative(typed, "/models", "ml").unwrap(), "churn/@live");
        }
        assert_eq!(relative("models/a", "/models", "ml").unwrap(), "models/a");
        assert_eq!(relative("/models-2", "/models", "ml").unwrap(), "models-2");
        assert_eq!(relative("/", "/models", "ml").unwrap(), "");
        assert!(relative("a/../..", "/models", "ml").is_err());
    }
}
