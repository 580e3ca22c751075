//! `weft site subscribe|unsubscribe|list`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;
use weft_client::fleet::{RemoteMirror, Site};
use weft_client::mirrors::{DestinationState, MirrorOp, MirrorPolicy, State};
use weft_client::site::peers::PeerSite;
use weft_client::stall::StallWatch;
use weft_client::storage::{DEFAULT_DIRECTORY, Directory, LazyMirror, StorageCommand, Subscription};
use weft_client::{Client, Error, MirrorWait, Refusal, Timestamp, VolumeId};
use weft_core::ids::SiteId;

use super::lazy::{self, DEFAULT_CACHE_BYTES, POLL_INTERVAL};
use super::mirror::{peer, updated_policy};
use crate::args::{ConnectArgs, SubscribeArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::table::{Align, Table};
use crate::{human, output, system};

const DEFAULT_TERMS: MirrorPolicy = MirrorPolicy { every_s: 5, limit_kbit: 0, window: (0, 0), waits: false };

pub(crate) async fn run(to: &ConnectArgs, site: &str, options: SubscribeArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let peer = peer(&client, site).await?;
    let top = check(&client, &peer.name, &options).await?;

    let (shown, said) = subscribe(&client, &peer, &top, &options).await?;
    output::done(json, shown, said)?;
    close(&client).await
}

/// Checks that a site can appear under this name. Returns the directory in which it will.
pub(super) async fn check(client: &Client, site: &str, options: &SubscribeArgs) -> Result<String, Failure> {
    let doing = format!("subscribe to site {site}");
    let directory = client.storage_directory().await.doing(&doing)?;
    if site == client.cluster_map().name {
        return Err(
            Failure::new(format!("{doing}: this site has the same name")).hint("give it another here, with --as NAME")
        );
    }

    let current = directory.sites_directory.as_deref();
    let top = options.dir.as_deref().map(|dir| dir.trim_matches('/')).or(current).unwrap_or(DEFAULT_DIRECTORY);
    if top.is_empty() || top.contains(['/', ':']) {
        return Err(Failure::usage("--dir takes the name of a top-level directory, such as `fleet`"));
    }

    if !client.may_hold_sites(top).await.doing(&doing)? {
        let why = format!("{doing}: /{top} exists, and is left alone");
        return Err(Failure::new(why).hint("choose another directory for the sites, with --dir NAME"));
    }
    if let Some(current) = current.filter(|current| *current != top && !directory.subscriptions.is_empty())
        && client.may_hold_sites(current).await.doing(&doing)?
    {
        return Err(Failure::new(format!("{doing}: all sites appear in one directory, which is /{current}")));
    }

    Ok(top.into())
}

/// Returns the result as JSON and in words.
pub(super) async fn subscribe(
    client: &Client,
    peer: &PeerSite,
    top: &str,
    options: &SubscribeArgs,
) -> Result<(serde_json::Value, String), Failure> {
    let doing = format!("subscribe to site {}", peer.name);
    let before = client.change_storage(StorageCommand::SetSitesDirectory { name: top.into() }).await.doing(&doing)?;
    let known = before.subscription(peer.site);

    let mut subscription = Subscription::default();
    subscription.site = peer.site;
    subscription.terms = updated_policy(options.terms, known.map_or(DEFAULT_TERMS, |known| known.terms));
    subscription.terms.waits |= peer.addrs.is_empty();
    subscription.cache_bytes =
        options.cache_size.or(known.map(|known| known.cache_bytes)).unwrap_or(DEFAULT_CACHE_BYTES);
    subscription.takes_policies =
        options.policies || !options.no_policies && known.is_some_and(|known| known.takes_policies);

    let directory = client.change_storage(StorageCommand::Subscribe(subscription.clone())).await.doing(&doing)?;
    if let Some(known) = known {
        update_mirrors(client, &directory, known, &subscription).await.doing(&doing)?;
    }

    let path = format!("/{top}/{}", peer.name);
    if !options.wait {
        let said = format!("subscribed to site {}: its volumes appear in {path}", peer.name);
        return Ok((json!({ "site": peer.name, "path": path, "volumes": null }), said));
    }

    let serial = directory.subscription(peer.site).map_or(0, |stored| stored.serial);
    output::note(format!("waiting for the volumes of site {} to appear in {path}", peer.name));
    let volumes = wait(client, peer, serial).await.doing(&doing)?;
    super::mirror::cover_arrived(client).await?;
    let said = match volumes.is_empty() {
        true => format!("subscribed to site {}, which lets this one read no volume yet", peer.name),
        false => format!("subscribed to site {}: {path} has {}", peer.name, volumes.join(", ")),
    };
    Ok((json!({ "site": peer.name, "path": path, "volumes": volumes }), said))
}

fn mirrors_of<'a>(client: &Client, directory: &'a Directory, site: SiteId) -> Vec<&'a LazyMirror> {
    let map = client.cluster_map();
    let is_live = |mirror: &&LazyMirror| map.volume(mirror.volume).is_none_or(|volume| !volume.deleting);
    directory
        .lazy_mirrors
        .iter()
        .filter(|mirror| mirror.site == site && mirror.subscribed.is_some())
        .filter(is_live)
        .collect()
}

/// Applies what has changed in a subscription to the mirrors that it has already.
async fn update_mirrors(
    client: &Client,
    directory: &Directory,
    old: &Subscription,
    new: &Subscription,
) -> weft_client::Result<()> {
    for mirror in mirrors_of(client, directory, new.site) {
        if new.cache_bytes != old.cache_bytes {
            client.change_storage(StorageCommand::SetCache { volume: mirror.volume, bytes: new.cache_bytes }).await?;
        }
        if new.terms != old.terms {
            client.volume_by_id(mirror.volume).await?.configure_mirror(MirrorOp::Change { terms: new.terms }).await?;
        }
    }
    Ok(())
}

/// Waits until the site has named its volumes, and each can be read or cannot be mirrored. Returns the former.
async fn wait(client: &Client, peer: &PeerSite, serial: u64) -> weft_client::Result<Vec<String>> {
    let mut waits = begin_waits(client, peer.site).await?;
    let mut said = None;
    let mut stalls = StallWatch::default();
    loop {
        let status = client.subscription_statuses().await?.into_iter().find(|status| status.site == peer.site);
        if status.as_ref().is_some_and(|status| status.serial >= serial) {
            break;
        }

        let trouble = status.and_then(|status| status.trouble);
        if let Some(why) = trouble.as_ref().filter(|_| trouble != said) {
            output::note(format!("waiting for site {}: {why}", peer.name));
        }
        said = trouble;
        stalls.check_subscription(client, peer.site).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let mut directory = client.storage_directory().await?;
    client.refresh_map().await?;
    let sources: BTreeSet<String> =
        mirrors_of(client, &directory, peer.site).iter().map(|mirror| mirror.source.clone()).collect();

    let mut readable = Vec::new();
    for source in sources {
        while let Some(mirror) = newest_mirror(client, &directory, peer.site, &source) {
            let wait = waits.entry(mirror.volume).or_default();
            let waited = wait_for_mirror(client, &directory, &mirror, serial, wait).await;
            match waited {
                Ok(Waited::Readable) => {
                    readable.push(source.clone());
                    break;
                }
                Ok(Waited::Unreadable) | Err(Error::Refused(Refusal::NoVolume { .. })) => break,
                Ok(Waited::Superseded) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error),
            }

            stalls.check_subscription(client, peer.site).await?;
            directory = client.storage_directory().await?;
            client.refresh_map().await?;
        }
    }
    Ok(readable)
}

/// A wait for each mirror of the site that exists by now.
async fn begin_waits(client: &Client, site: SiteId) -> weft_client::Result<BTreeMap<VolumeId, MirrorWait>> {
    let directory = client.storage_directory().await?;
    let mut waits = BTreeMap::new();
    for mirror in mirrors_of(client, &directory, site).into_iter().filter(|mirror| mirror.has_arrived) {
        let begun = match client.volume_by_id(mirror.volume).await {
            Ok(volume) => volume.begin_mirror_wait(&system::cred()).await,
            Err(error) => Err(error),
        };
        match begun {
            Err(Error::Refused(Refusal::NoVolume { .. })) => {}
            begun => {
                waits.insert(mirror.volume, begun?);
            }
        }
    }
    Ok(waits)
}

/// A volume has two mirrors while one replaces the other.
fn newest_mirror(client: &Client, directory: &Directory, site: SiteId, source: &str) -> Option<LazyMirror> {
    mirrors_of(client, directory, site).into_iter().rfind(|mirror| mirror.source == source).cloned()
}

/// How the wait for one mirror has ended.
enum Waited {
    Readable,
    Unreadable,
    /// It is newer than its source, so the subscription makes another.
    Superseded,
}

async fn wait_for_mirror(
    client: &Client,
    directory: &Directory,
    mirror: &LazyMirror,
    serial: u64,
    wait: &mut MirrorWait,
) -> weft_client::Result<Waited> {
    let volume = client.volume_by_id(mirror.volume).await?;
    let top = lazy::top(directory, &volume, mirror);
    let fs = weft_client::fs::Fs::new(client.clone(), weft_client::Cred::root());

    let mut said = None;
    let mut stalls = StallWatch::default();
    loop {
        let Some(status) = volume.lazy_status().await? else { return Ok(Waited::Unreadable) };
        if status.mirror.has_diverged() || status.mirror.subscribed.is_none() {
            return Ok(Waited::Superseded);
        }

        let target = lazy::target(&volume).await?;
        let is_current = target.as_ref().is_some_and(|target| wait.note(target) || !mirror.has_arrived);
        let held_up = match &target {
            Some(target) => why_held_up(client, target, wait).await?,
            None => None,
        };
        if let Some(why) = status.stall.or(held_up) {
            output::warning(&Failure::new(format!("{top} is not mirrored: {why}")));
            return Ok(if status.mirror.has_arrived { Waited::Readable } else { Waited::Unreadable });
        }

        let is_attached = async || fs.locate(&top).await.is_ok_and(|found| found.volume.id() == volume.id());
        if is_current && status.exchanged_serial >= serial && is_attached().await {
            status.note.iter().for_each(|note| output::warning(&Failure::new(format!("{top}: {note}"))));
            return Ok(Waited::Readable);
        }

        let trouble = lazy::target(&volume).await?.and_then(|target| target.trouble).map(|trouble| trouble.why);
        if let Some(why) = trouble.as_ref().filter(|_| trouble != said) {
            output::note(format!("waiting for {top}: {why}"));
        }
        said = trouble;
        stalls.check_mirror(&volume).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Why a mirror does not poll its source, if it does not.
async fn why_held_up(
    client: &Client,
    target: &DestinationState,
    wait: &MirrorWait,
) -> weft_client::Result<Option<String>> {
    let now = client.reported_time().await?;
    if target.state == State::Paused || now.is_some_and(|now| !target.terms.open(now)) {
        return Ok(Some("it is paused, or outside its window".into()));
    }

    // Nodes of an earlier release do not tell their time, so only their silence shows that the window is closed.
    let is_silent = now.is_none() && wait.is_silent(target, Duration::ZERO);
    Ok(is_silent.then(|| "it is outside its window, or fetching kept paths, or a node's clock was ahead".into()))
}

pub(crate) async fn unsubscribe(to: &ConnectArgs, name: &str, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("unsubscribe from site {name}");
    let directory = client.storage_directory().await.doing(&doing)?;
    let site = peer(&client, name).await?.site;
    if directory.subscription(site).is_none() {
        return Err(Failure::new(format!("site {name} is not subscribed to")).hint("see `weft site list`"));
    }

    client.change_storage(StorageCommand::Unsubscribe { site }).await.doing(&doing)?;
    output::done(
        json,
        json!({ "site": name }),
        format!("unsubscribed from site {name}: its lazy mirrors are being deleted"),
    )?;
    close(&client).await
}

pub(crate) async fn list(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let now = client.cluster_time().await.doing("list the sites")?;
    let sites = client.fleet(now).await.doing("list the sites")?;
    if json {
        output::json(&sites.iter().map(site_json).collect::<Vec<_>>())?;
        return close(&client).await;
    }

    let mut table = Table::new(
        ["SITE", "SUBSCRIBED", "LAST CONTACT", "LAG", "KEPT THERE", "PROBLEM"].map(|head| (head, Align::Left)),
    );
    for site in &sites {
        table.row([
            site.name.clone(),
            if site.is_subscribed { "yes" } else { "no" }.into(),
            site.heard.map_or("never".into(), |secs| human::time(Timestamp { secs, nanos: 0 })),
            site.lag_s().map(|lag_s| human::millis(lag_s.saturating_mul(1000))).unwrap_or_default(),
            crate::path::escape(site.kept_in_words().join(", ").as_bytes()),
            crate::path::escape(site.first_trouble().unwrap_or_default().as_bytes()),
        ]);
    }
    output::bytes(table.render().as_bytes())?;
    close(&client).await
}

fn site_json(site: &Site) -> serde_json::Value {
    let mirror = |mirror: &RemoteMirror| {
        let kept: Vec<_> = mirror.kept.iter().map(|kept| json!({ "path": kept.path, "target": kept.target })).collect();
        json!({ "volume": mirror.volume, "lag_s": mirror.lag_s, "kept": kept, "error": mirror.trouble })
    };
    let mirrors: Vec<_> = site.mirrors.iter().map(mirror).collect();
    let Site { name, heard, is_subscribed, trouble, .. } = site;
    json!({ "name": name, "last_contact": heard, "subscribed": is_subscribed, "error": trouble, "mirrors": mirrors })
}
