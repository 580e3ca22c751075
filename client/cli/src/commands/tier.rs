//! `weft tier` and `weft volume tier`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use weft_backup::{Key, Store, Vault};
use weft_client::storage::{Directory, StorageCommand, StorageUsage, Tier};
use weft_client::{Client, Refusal};

use super::tier_wait::wait_for;
use crate::args::{ConnectArgs, NewTierArgs, TierCommand, UpdateTierArgs, VolumeTierArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::table::{Align, Table};
use crate::{confirm, human, output};

const DEFAULT_AFTER_S: u32 = 30 * 86_400;

pub(crate) async fn run(to: &ConnectArgs, command: TierCommand, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let directory = client.storage_directory().await.doing("look up the tiers")?;

    match command {
        TierCommand::Create(args) => create(&client, &directory, args, json).await?,
        TierCommand::List => list(&client, &directory, json).await?,
        TierCommand::Update(args) => {
            let name = args.name.clone();
            let changed = update(&client, find(&directory, &name)?, args).await?;
            output::done(json, json!({ "name": name }), format!("updated tier {name}: {changed}"))?;
        }
        TierCommand::Delete { name } => delete(&client, find(&directory, &name)?, json).await?,
    }

    close(&client).await
}

async fn create(client: &Client, directory: &Directory, args: NewTierArgs, json: bool) -> Result<(), Failure> {
    let name = args.name;
    let doing = format!("create tier {name}");
    Tier::check_name(&name).map_err(weft_client::Error::from).doing(&doing)?;
    if find(directory, &name).is_ok() {
        return Err(Failure::new(format!("tier {name} exists already")).hint("`weft tier update` changes it"));
    }

    let url = absolute_url(&args.url)?;
    let key_file = absolute(&args.key_file)?;
    let is_temporary = args.instance_credentials && Vault::check_credentials(&url).is_err();
    if !is_temporary {
        check_credentials(&url, &doing)?;
    }

    let key = read_or_make_key(&args.key_file, &doing)?;
    let mut tier = Vault::new_tier(&url, &key).doing(&doing)?;
    if is_temporary {
        Vault::use_instance_credentials(&mut tier, &key).doing(&doing)?;
    }
    tier.name = name.clone();
    tier.key_file = key_file;
    tier.cache_bytes = args.cache_size;
    tier.may_ask_metadata = args.instance_credentials;

    if let Some(dir) = Store::directory_of(&url) {
        // The nodes may see it although this machine does not. They say so if it is missing.
        let _ = std::fs::create_dir_all(dir);
    }

    put(client, &tier, true, &doing).await?;
    let said =
        format!("created tier {name} at {url}; send data there with `weft volume tier VOLUME {name} --after 30d`");
    output::done(json, json!({ "name": name, "url": url, "key_file": tier.key_file }), said)
}

async fn delete(client: &Client, tier: &Tier, json: bool) -> Result<(), Failure> {
    let name = &tier.name;
    let doing = format!("delete tier {name}");
    let retention = client.trash().await.doing(&doing)?.retention;

    let deleted = client.change_storage(StorageCommand::DeleteTier { tier: tier.id }).await;
    let is_used = deleted.as_ref().is_err_and(|error| matches!(error.refusal(), Some(Refusal::InUse { .. })));
    let hint = "run `weft volume tier VOLUME none --wait`, or `weft volume delete VOLUME --now` for a deleted one";
    deleted.doing(&doing).map_err(|failure| if is_used { failure.hint(hint) } else { failure })?;

    let place = format!("{}/{}", tier.url.trim_end_matches('/'), tier.id.prefix(client.cluster_map().site));
    let when = match retention.as_secs() {
        0 => "in the background".into(),
        _ => format!("after the retention period of {}", humantime::format_duration(retention)),
    };
    let said = format!(
        "deleted tier {name}; its last objects in {place} are deleted {when}: leave the store and the key in place \
         until then, or delete those objects yourself"
    );
    output::done(json, json!({ "name": name }), said)
}

/// Returns what has changed.
async fn update(client: &Client, before: &Tier, args: UpdateTierArgs) -> Result<String, Failure> {
    let UpdateTierArgs { key_file, url, cache_size, instance_credentials, .. } = args;
    let doing = format!("update tier {}", before.name);
    let mut tier = before.clone();

    let changes = [("key", key_file.is_some()), ("location", url.is_some()), ("cache size", cache_size.is_some())];
    let mut changed: Vec<&str> = changes.iter().filter(|(_, is_given)| *is_given).map(|(what, _)| *what).collect();
    let has_url = url.is_some();
    tier.url = url.map_or(Ok(tier.url), |url| absolute_url(&url))?;
    tier.key_file = key_file.as_deref().map_or(Ok(tier.key_file), absolute)?;
    tier.cache_bytes = cache_size.unwrap_or(tier.cache_bytes);
    if instance_credentials {
        changed.push("credentials, from each node's metadata service");
    } else if Vault::has_credentials(&tier.url) {
        check_credentials(&tier.url, &doing)?;
        changed.push("credentials, from the environment");
    } else if let Some(why) = Vault::unsupported_credentials(&tier.url) {
        let failure = Failure::new(format!("{doing}: the credentials stay as they are: {why}"));
        if changed.is_empty() {
            return Err(failure);
        }
        output::warning(&failure);
    } else if Vault::has_variables(&tier.url) {
        changed.push("settings, from the environment");
    }
    if changed.is_empty() {
        return Err(Failure::usage("nothing to update").hint("give an option, or new credentials in the environment"));
    }

    let old = Key::read(before.key_file.as_ref()).doing(&doing)?;
    let new = key_file.as_deref().map(|path| read_or_make_key(path, &doing)).transpose()?;
    let new = new.as_ref().unwrap_or(&old);
    Vault::reseal(&mut tier, &old, new).doing(&doing)?;
    if instance_credentials {
        Vault::use_instance_credentials(&mut tier, new).doing(&doing)?;
    }

    // Without sizes to compare, only reading an object shows that it is whole.
    let must_read = tier.url != before.url && !compare_locations(client, before, &tier, &doing).await?;
    put(client, &tier, false, &doing).await?;
    if has_url {
        check_location(client, &tier, must_read).await?;
    }
    Ok(changed.join(", "))
}

/// Cold data goes offline when its credentials expire.
fn check_credentials(url: &str, doing: &str) -> Result<(), Failure> {
    if let Some(date) = Vault::check_credentials(url).doing(doing)? {
        let warning =
            Failure::new(format!("the credentials expire on {date}, and cold data cannot be read from then on"));
        output::warning(&warning.hint("renew them in time, with `weft tier update`"));
    }
    Ok(())
}

/// Fails if a tier's new location lacks an object of the old one. Returns `false` if this machine cannot see both.
async fn compare_locations(client: &Client, old: &Tier, new: &Tier, doing: &str) -> Result<bool, Failure> {
    let (old_store, new_store) = match futures::future::try_join(open_marked(old), open_marked(new)).await {
        Ok(stores) => stores,
        Err(error) => {
            output::note(format!("cannot compare the two locations, so the nodes will read every object: {error}"));
            return Ok(false);
        }
    };
    let map = client.refresh_map().await.doing(doing)?;

    let mut count = 0;
    for space in map.volumes.iter().map(|volume| volume.space).collect::<BTreeSet<_>>() {
        let directory = old.id.directory(map.site, space);
        let wanted = old_store.sizes(&directory).await.doing(doing)?;
        let copied = new_store.sizes(&directory).await.doing(doing)?;
        count += wanted.iter().filter(|&(name, bytes)| copied.get(name) != Some(bytes)).count();
    }

    if count > 0 {
        let why = format!("{doing}: {} lacks {count} of the objects in {}, or has only a part", new.url, old.url);
        return Err(Failure::new(why).hint("copy them there, and run this again"));
    }
    Ok(true)
}

/// A directory that is not mounted would open too, and list nothing.
async fn open_marked(tier: &Tier) -> weft_backup::Result<Vault> {
    let store = Vault::open(tier)?;
    store.get(&tier.id.marker()).await?;
    Ok(store)
}

/// Has the nodes check every locator against a tier's present location. They may have uploaded to the former one until
/// a moment ago.
async fn check_location(client: &Client, tier: &Tier, must_read: bool) -> Result<(), Failure> {
    let changed = format!("tier {} now uses {}", tier.name, tier.url);
    let lost = client.count_lost_objects(tier.id, must_read).await.doing(format!("{changed}; check its objects"));

    match lost.map_err(|failure| failure.hint("keep the old location until `weft fsck --deep` finds no damage"))? {
        0 => Ok(()),
        lost => {
            let why = format!("{changed}, but {lost} of its objects are missing or damaged there");
            Err(Failure::new(why).hint("copy them from the old location, and keep it until `weft fsck --deep` passes"))
        }
    }
}

/// Stores a tier, if every running node can use it.
async fn put(client: &Client, tier: &Tier, is_new: bool, doing: &str) -> Result<(), Failure> {
    if let Some((node, why)) = client.probe_tier(tier, is_new).await.doing(doing)?.first() {
        let failure = Failure::new(format!("{doing}: node {node}: {why}"));
        let hint = format!("every node must be able to read {}, and to write to {}", tier.key_file, tier.url);
        return Err(if why.is_offline() { failure.hint(hint) } else { failure });
    }
    client.change_storage(StorageCommand::PutTier(tier.clone())).await.map(drop).doing(doing)
}

fn read_or_make_key(path: &Path, doing: &str) -> Result<Key, Failure> {
    if path.symlink_metadata().is_ok() {
        return Key::read(path).doing(doing);
    }

    let key = Key::generate(path).doing(doing)?;
    output::note(format!("made the key {}: keep a copy of it away from the cluster", path.display()));
    Ok(key)
}

/// Nodes have other working directories.
fn absolute(path: &Path) -> Result<String, Failure> {
    let whole = std::path::absolute(path).doing(format!("find {}", path.display()))?;
    if weft_fuse::is_in_weft_mount(&whole) {
        let why = format!("{} is in a Weft mount, but a tier and its key must not depend on a cluster", path.display());
        return Err(Failure::usage(why).hint("use a local disk for the key, and a NAS or an object store for the tier"));
    }
    whole.into_os_string().into_string().map_err(|_| Failure::usage(format!("{} is not UTF-8", path.display())))
}

fn absolute_url(url: &str) -> Result<String, Failure> {
    if url.trim().starts_with("http://") || url.trim().starts_with("https://") {
        let hint = "use s3://BUCKET/PREFIX, with the server's address in AWS_ENDPOINT_URL";
        return Err(Failure::usage(format!("{url} names no kind of store")).hint(hint));
    }
    Store::directory_of(url.trim()).map_or_else(|| Ok(url.trim().into()), absolute)
}

pub(super) fn find<'a>(directory: &'a Directory, name: &str) -> Result<&'a Tier, Failure> {
    let unknown =
        || Failure::new(format!("there is no tier {name}")).hint("see `weft tier list` and `weft tier create`");
    directory.live_tiers().find(|tier| tier.name == name).ok_or_else(unknown)
}

async fn list(client: &Client, directory: &Directory, json: bool) -> Result<(), Failure> {
    let volumes = client.volumes().await.doing("list the tiers")?;
    let users = |tier: &Tier| -> Vec<&str> {
        let ruled =
            volumes.iter().filter(|volume| directory.rule(volume.space).is_some_and(|rule| rule.tier == tier.id));
        ruled.filter(|volume| !volume.deleting).map(|volume| volume.name.as_str()).collect()
    };

    let prefix = |tier: &Tier| tier.id.prefix(client.cluster_map().site);
    let mut tiers: Vec<&Tier> = directory.live_tiers().collect();
    tiers.sort_by_key(|tier| &tier.name);

    if json {
        let shown = |tier: &&Tier| {
            let Tier { name, url, key_file, cache_bytes, .. } = tier;
            json!({
                "name": name,
                "url": url,
                "prefix": prefix(tier),
                "key_file": key_file,
                "cache_bytes": cache_bytes,
                "volumes": users(tier),
            })
        };
        return output::json(&tiers.iter().map(shown).collect::<Vec<_>>());
    }

    use Align::{Left, Right};
    let mut table = Table::new([
        ("TIER", Left),
        ("URL", Left),
        ("PREFIX", Left),
        ("KEY FILE", Left),
        ("CACHE", Right),
        ("VOLUMES", Left),
    ]);
    for tier in tiers {
        let cache = human::bytes(tier.cache_bytes);
        table.row([
            tier.name.clone(),
            tier.url.clone(),
            prefix(tier),
            tier.key_file.clone(),
            cache,
            users(tier).join(", "),
        ]);
    }

    output::bytes(table.render().as_bytes())
}

/// `weft volume tier`.
pub(crate) async fn set_rule(to: &ConnectArgs, args: VolumeTierArgs, json: bool) -> Result<(), Failure> {
    let VolumeTierArgs { volume: name, tier, after, wait, yes } = args;
    let is_recall = tier.eq_ignore_ascii_case("none");
    if is_recall && after.is_some() {
        return Err(Failure::usage("--after needs a tier: `none` brings all data back"));
    }

    let client = connect(to).await?;
    let doing = format!("set the tier of volume {name}");
    let volume = client.volume(&name).await.doing(&doing)?;

    let after_s = after.unwrap_or(DEFAULT_AFTER_S);
    let command = match is_recall {
        true => StorageCommand::ClearRule { volume: volume.id() },
        false => {
            let tier = find(&client.storage_directory().await.doing(&doing)?, &tier)?.id;
            StorageCommand::SetRule { volume: volume.id(), tier, after_s }
        }
    };

    let map = client.cluster_map();
    let related = map.volumes.iter().filter(|other| other.space == volume.info().space && !other.deleting);
    let related: Vec<&str> = related.map(|other| other.name.as_str()).collect();
    if !yes && related.first().is_some_and(|oldest| *oldest != name) {
        let means = format!("this applies to {}, which share data", related.join(", "));
        confirm::typed(&doing, &means, &name).await?;
    }

    let rule = client.change_storage(command).await.doing(&doing)?.rule(volume.info().space);
    let usage = if wait { wait_for(&volume, rule).await.doing(&doing)? } else { None };

    let subject = format!("{} {}", if related.len() > 1 { "volumes" } else { "volume" }, related.join(", "));
    let said = match &usage {
        _ if is_recall && wait => format!("{subject}: all data is on the cluster's disks"),
        _ if is_recall => format!("{subject}: the data is coming back; see `weft volume info {name}`"),
        Some(usage) => format!("{subject}: {}", usage_in_words(usage)),
        None => format!("{subject}: {} moves to tier {tier}; see `weft volume info {name}`", selection(after_s)),
    };

    let tier = rule.map(|_| tier);
    output::done(
        json,
        json!({ "volumes": related, "tier": tier, "after_s": rule.map(|_| after_s), "done": wait }),
        said,
    )?;
    close(&client).await
}

/// The data that a rule selects.
pub(super) fn selection(after_s: u32) -> String {
    match after_s {
        0 => "all data".into(),
        _ if after_s.is_multiple_of(86_400) => format!("data unused for {}d", after_s / 86_400),
        _ => format!("data unused for {}", humantime::format_duration(Duration::from_secs(after_s.into()))),
    }
}

/// Such as `4 MiB on the cluster's disks, 1 GiB in tier cold`.
pub(super) fn usage_in_words(usage: &StorageUsage) -> String {
    if usage.tier.is_none() && usage.external_bytes == 0 {
        return format!("{} on the cluster's disks", human::bytes(usage.local_bytes));
    }

    let place = usage.tier.as_ref().map_or("at the source".into(), |tier| format!("in tier {tier}"));
    format!(
        "{} on the cluster's disks, {} {place}",
        human::bytes(usage.local_bytes),
        human::bytes(usage.external_bytes)
    )
}
