//! The output of `weft volume info`: usage, quotas and clone relationships.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::releases::Pins;
use weft_client::storage::StorageUsage;
use weft_client::{Client, Name, Refusal, Usage, Volume, VolumeId};
use weft_dataops::governance::tenants;
use weft_dataops::locate::{Location, VolumePaths, all_volume_paths};

use super::tier;
use super::volume::VolumeJson;
use crate::failure::{Doing, Failure};
use crate::path::escape;
use crate::table::{Align, Table};
use crate::{human, output, system};

/// Any group may have a junction to the volume, and one that is down must not withhold the rest.
const JUNCTIONS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the data that pins hold is counted.
const PINS_TIMEOUT: Duration = Duration::from_secs(3);

/// JSON output for usage and quotas. A quota of `null` means unlimited.
#[derive(Serialize)]
pub(crate) struct UsageJson {
    bytes: u64,
    inodes: u64,
    max_bytes: Option<u64>,
    max_inodes: Option<u64>,
    soft_bytes: Option<u64>,
    soft_inodes: Option<u64>,
    /// Whether a soft quota is exceeded.
    over: bool,
    snapshots: u64,
    /// Bytes that only snapshots hold.
    kept_bytes: u64,
    /// By uid; `null` if this user may not list the volume, or the nodes do not tell.
    pins: Option<Vec<PinsJson>>,
    /// `null` unless the volume depends on an origin.
    clone: Option<CloneJson>,
    /// Clones that depend on this volume.
    clones: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    without: Option<UniqueJson>,
    /// `null` if all data is on the cluster's disks.
    storage: Option<StorageJson>,
}

/// The pins of one user.
#[derive(Serialize)]
struct PinsJson {
    uid: u32,
    count: u64,
    /// The deleted or overwritten data that at least one of them still shows. Other snapshots may show it too.
    held_bytes: u64,
    /// Whether the count ran out of time, so that `held_bytes` is a lower bound.
    partial: bool,
}

impl PinsJson {
    fn all(pins: Pins) -> Vec<PinsJson> {
        let partial = pins.is_partial;
        let users = pins.users.into_iter();
        users.map(|user| PinsJson { uid: user.uid, count: user.pins, held_bytes: user.held_bytes, partial }).collect()
    }

    fn in_words(&self) -> String {
        let bound = if self.partial { "at least " } else { "" };
        format!("{}, holding {bound}{} of deleted or overwritten data", self.count, human::bytes(self.held_bytes))
    }
}

/// Where the chunks of a volume, its snapshots and its clones are.
#[derive(Serialize)]
struct StorageJson {
    tier: Option<String>,
    after_s: Option<u32>,
    local_bytes: u64,
    external_bytes: u64,
    left_bytes: u64,
    error: Option<String>,
}

impl From<StorageUsage> for StorageJson {
    fn from(usage: StorageUsage) -> StorageJson {
        let StorageUsage { rule, tier, local_bytes, external_bytes, left_bytes, trouble, .. } = usage;
        StorageJson {
            tier,
            after_s: rule.map(|rule| rule.after_s),
            local_bytes,
            external_bytes,
            left_bytes,
            error: trouble,
        }
    }
}

/// A clone's origin, and how much it shares with it.
#[derive(Serialize)]
struct CloneJson {
    /// `VOLUME@NAME`.
    of: String,
    own_bytes: u64,
    shared_bytes: u64,
    settling: bool,
}

/// The space that deleting one snapshot would free.
#[derive(Serialize)]
struct UniqueJson {
    snapshot: String,
    freed_bytes: u64,
}

impl UsageJson {
    fn new(client: &Client, usage: &Usage) -> UsageJson {
        let limit = |limit: u64| (limit != 0).then_some(limit);
        UsageJson {
            bytes: usage.live.bytes,
            inodes: usage.live.inodes,
            max_bytes: limit(usage.live.max_bytes),
            max_inodes: limit(usage.live.max_inodes),
            soft_bytes: limit(usage.soft_bytes),
            soft_inodes: limit(usage.soft_inodes),
            over: usage.is_over(),
            snapshots: usage.snapshots,
            kept_bytes: usage.kept_bytes,
            pins: None,
            clone: usage.cloned.as_ref().map(|cloned| CloneJson {
                of: format!("{}@{}", name_of(client, cloned.volume), escape(cloned.snapshot.as_bytes())),
                own_bytes: cloned.own_bytes,
                shared_bytes: usage.live.bytes.saturating_sub(cloned.own_bytes),
                settling: cloned.settling,
            }),
            clones: usage.clones.iter().map(|(clone, _)| name_of(client, *clone)).collect(),
            without: None,
            storage: None,
        }
    }
}

fn name_of(client: &Client, volume: VolumeId) -> String {
    client.volume_name(volume).unwrap_or_else(|| format!("id {volume}"))
}

/// Prints a volume's details and, if a snapshot is named, the bytes unique to it.
pub(crate) async fn show(volume: &Volume, without: Option<Name>, json: bool) -> Result<(), Failure> {
    let doing = format!("show volume {}", volume.info().name);
    let cred = system::cred();

    // Volumes may have been renamed since the map was fetched.
    volume.client().refresh_map().await.doing(&doing)?;
    let usage = volume.usage().await.doing(&doing)?;
    let mut used = UsageJson::new(volume.client(), &usage);
    if let Some(name) = without {
        let snapshot = volume.snapshot(&cred, name).await.doing(&doing)?;
        let freed_bytes = volume.snapshot_unique_bytes(&cred, &snapshot).await.doing(&doing)?;
        used.without = Some(UniqueJson { snapshot: escape(snapshot.name.as_bytes()), freed_bytes });
    }

    used.pins = match volume.pins(&cred, PINS_TIMEOUT).await {
        Err(error) if error.refusal() == Some(&Refusal::Denied) => None,
        pins => pins.doing(&doing)?.map(PinsJson::all),
    };

    let storage = volume.storage_usage().await.doing(&doing)?;
    used.storage = storage.clone().map(StorageJson::from);

    let attached = paths_of(volume).await;
    let mut all = VolumeJson::from(volume.info());
    if json {
        all.junction = attached.ok().and_then(|attached| attached.paths().into_iter().next());
        all.used = Some(used);
        return output::json(&all);
    }

    let mut table = Table::new([("", Align::Left), ("", Align::Left)]);
    let mut row = |name: &str, value: String| table.row([name.to_string(), value]);
    row("name", all.name);
    row("id", all.id.to_string());
    row("attached at", attached.map_or_else(|why| format!("unknown: {why}"), |attached| paths_in_words(&attached)));
    row("tenant", tenants::Names::fetch(volume.client(), &[all.tenant]).await.of(all.tenant));
    row("replication", all.replication.to_string());
    row("metadata group", all.group.to_string());
    row("created", human::time(volume.info().created));
    row("bytes", with_quotas(used.bytes, used.max_bytes, used.soft_bytes, human::bytes));
    row("inodes", with_quotas(used.inodes, used.max_inodes, used.soft_inodes, |inodes| inodes.to_string()));
    row(
        "snapshots",
        match used.snapshots {
            0 => "none".into(),
            count => format!("{count}, holding {} of deleted or overwritten data", human::bytes(used.kept_bytes)),
        },
    );
    for pins in used.pins.iter().flatten() {
        row(&format!("pins of uid {}", pins.uid), pins.in_words());
    }

    if let Some(storage) = &storage {
        if let Some((rule, name)) = storage.rule.zip(storage.tier.as_ref()) {
            row("tier", format!("{name}, for {}", tier::selection(rule.after_s)));
        }
        let map = volume.client().cluster_map();
        let is_shared = map.volumes.iter().filter(|other| other.space == volume.info().space).count() > 1;
        row(if is_shared { "stored, with its relatives" } else { "stored" }, tier::usage_in_words(storage));
        if storage.left_bytes > 0 {
            let trouble = storage.trouble.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
            row("left to move", format!("{}{trouble}", human::bytes(storage.left_bytes)));
        }
    }

    if let Some(without) = &used.without {
        row(
            &format!("unique to {}", without.snapshot),
            format!("{}, freed by deleting it", human::bytes(without.freed_bytes)),
        );
    }
    if let Some(clone) = &used.clone {
        let settling = if clone.settling { ", flattening" } else { "" };
        row("clone of", format!("{}{settling}", clone.of));
        row("not shared", human::bytes(clone.own_bytes));
        row("shared", human::bytes(clone.shared_bytes));
    }
    if !used.clones.is_empty() {
        row("dependent clones", used.clones.join(", "));
    }

    output::bytes(table.render().as_bytes())
}

/// The error says why they are not known.
async fn paths_of(volume: &Volume) -> Result<VolumePaths, String> {
    let fs = Fs::new(volume.client().clone(), system::cred());
    let wanted = BTreeSet::from([volume.id()]);
    match tokio::time::timeout(JUNCTIONS_TIMEOUT, all_volume_paths(&fs, &wanted, "/")).await {
        Ok(Ok(found)) => Ok(found[&volume.id()].clone()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("a metadata group does not answer".into()),
    }
}

fn paths_in_words(attached: &VolumePaths) -> String {
    match attached.location() {
        Location::Unattached => "no path".into(),
        Location::Hidden => "a path that you may not list".into(),
        Location::Unknown(doubt) => format!("unknown: {doubt}"),
        _ => escape(attached.paths().join(", ").as_bytes()),
    }
}

/// Formats usage against quotas: `5 GiB, quota 10 GiB; over the soft quota of 4 GiB`.
fn with_quotas(now: u64, limit: Option<u64>, soft: Option<u64>, text: impl Fn(u64) -> String) -> String {
    let hard = limit.map_or_else(|| "no quota".into(), |limit| format!("quota {}", text(limit)));
    let soft = match soft {
        Some(soft) if now > soft => format!("; over the soft quota of {}", text(soft)),
        Some(soft) => format!("; soft quota {}", text(soft)),
        None => String::new(),
    };
    format!("{}, {hard}{soft}", text(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_usage_with_quotas() {
        let text = |now, limit, soft| with_quotas(now, limit, soft, |count| count.to_string());
        assert_eq!(text(5, None, None), "5, no quota");
        assert_eq!(text(5, Some(9), Some(5)), "5, quota 9; soft quota 5");
        assert_eq!(text(6, None, Some(5)), "6, no quota; over the soft quota of 5");
    }
}
