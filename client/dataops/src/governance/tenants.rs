//! Tenants by name, and the shares of their quota. [`weft_client::Client::govern`] creates and changes them.

use std::collections::BTreeMap;

use serde::Serialize;
use weft_client::governance::{Tenant, TenantId};
use weft_client::{Client, Refusal};

use crate::error::{Error, Result};

/// A tenant's settings. A limit of `None` is none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TenantInfo {
    /// Its name.
    pub name: String,
    /// Its number.
    pub id: u32,
    /// Its quota.
    pub bytes: Option<u64>,
    /// Its share under contention.
    pub weight: u32,
    /// In bytes per second.
    pub max_bandwidth: Option<u64>,
    /// Metadata requests per second.
    pub max_ops: Option<u64>,
}

/// What a tenant uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TenantUsage {
    /// The tenant.
    #[serde(flatten)]
    pub tenant: TenantInfo,
    /// The bytes of all its volumes.
    pub used_bytes: u64,
    /// The sum of its volumes' quotas.
    pub allocated_bytes: u64,
    /// Its volumes.
    pub volumes: Vec<VolumeUsage>,
}

/// What a volume uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VolumeUsage {
    /// Its name.
    pub name: String,
    /// The bytes of its files.
    pub used_bytes: u64,
    /// Its inodes.
    pub files: u64,
    /// Its hard quota. It is 0 while the volume lacks a share of its tenant's quota, and so takes no data.
    pub quota_bytes: Option<u64>,
}

fn limit(value: u64) -> Option<u64> {
    (value > 0).then_some(value)
}

impl From<Tenant> for TenantInfo {
    fn from(Tenant { id, name, bytes, weight, max_bandwidth, max_ops }: Tenant) -> TenantInfo {
        let [bytes, max_bandwidth, max_ops] = [bytes, max_bandwidth, max_ops].map(limit);
        TenantInfo { name, id: id.0, bytes, weight, max_bandwidth, max_ops }
    }
}

/// The tenants that the caller sees, by number.
pub async fn list(client: &Client) -> Result<Vec<TenantInfo>> {
    Ok(client.governance().await?.rules.tenants.into_iter().map(TenantInfo::from).collect())
}

/// A tenant by its name or number.
pub async fn find(client: &Client, name: &str) -> Result<TenantInfo> {
    let found = list(client).await?.into_iter().find(|tenant| tenant.name == name || tenant.id.to_string() == name);
    found.ok_or_else(|| Error::NotFound(format!("there is no tenant {name}: `weft tenant list` shows them")))
}

/// The number of a tenant that is given by name or number. A number needs no record.
pub async fn number(client: &Client, name: &str) -> Result<u32> {
    match name.trim().parse() {
        Ok(number) => Ok(number),
        Err(_) => Ok(find(client, name.trim()).await?.id),
    }
}

/// The names of tenants, for listings.
#[derive(Clone, Debug, Default)]
pub struct Names(BTreeMap<u32, String>);

impl Names {
    /// Fetches the names, if any of `ids` is a tenant. A cluster below feature level 4 has none, and a listing is useful
    /// without them, so a failure gives no names.
    pub async fn fetch(client: &Client, ids: &[u32]) -> Names {
        if ids.iter().all(|id| *id == 0) {
            return Names::default();
        }
        Names(list(client).await.unwrap_or_default().into_iter().map(|tenant| (tenant.id, tenant.name)).collect())
    }

    /// A tenant as [`number`] accepts it: its name, or its number if it has none.
    pub fn of(&self, id: u32) -> String {
        self.0.get(&id).cloned().unwrap_or_else(|| id.to_string())
    }
}

/// The usage of a tenant's volumes.
pub async fn usage(client: &Client, tenant: TenantInfo) -> Result<TenantUsage> {
    let rules = client.governance().await?.rules;
    let mut volumes = Vec::new();
    for volume in client.volumes().await? {
        if volume.tenant.0 == tenant.id && volume.is_live() {
            let live = client.volume_by_id(volume.id).await?.usage().await?.live;
            let used_bytes = live.bytes;
            let files = live.inodes;
            let lacks_share = tenant.bytes.is_some() && rules.allocation(volume.id).is_none();
            let quota_bytes = if lacks_share { Some(0) } else { limit(live.max_bytes) };
            volumes.push(VolumeUsage { name: volume.name, used_bytes, files, quota_bytes });
        }
    }

    let used_bytes = volumes.iter().map(|volume| volume.used_bytes).sum();
    let allocated_bytes = volumes.iter().filter_map(|volume| volume.quota_bytes).fold(0, u64::saturating_add);
    Ok(TenantUsage { tenant, used_bytes, allocated_bytes, volumes })
}

/// In a tenant with a quota, a volume takes data only once it has a share of it. This gives one to each volume that has
/// none: the quota that it has, or else an equal part of what is left. Returns a note about each.
pub async fn allocate(client: &Client, tenant: TenantId) -> Result<Vec<String>> {
    let rules = client.governance().await?.rules;
    let Some(total) = rules.tenant(tenant).and_then(|tenant| limit(tenant.bytes)) else { return Ok(Vec::new()) };

    let mut free = total;
    let mut waiting = Vec::new();
    for volume in client.volumes().await?.iter().filter(|each| each.tenant == tenant && each.is_live()) {
        match rules.allocation(volume.id) {
            Some(share) => free = free.saturating_sub(share),
            None => {
                let volume = client.volume_by_id(volume.id).await?;
                waiting.push((volume.usage().await?.live, volume));
            }
        }
    }

    let spare = waiting.iter().fold(free, |free, (live, _)| free.saturating_sub(live.max_bytes.max(live.bytes)));
    let part = spare / waiting.iter().filter(|(live, _)| live.max_bytes == 0).count().max(1) as u64;

    let mut notes = Vec::new();
    for (live, volume) in waiting {
        let name = &volume.info().name;
        let share = limit(live.max_bytes).unwrap_or(live.bytes + part);
        notes.push(match volume.set_quota(share, live.max_inodes).await {
            Ok(()) => format!("volume {name} has {} of its tenant's quota", weft_client::health::units::bytes(share)),
            Err(error) if matches!(error.refusal(), Some(Refusal::Invalid { .. })) => format!(
                "volume {name} takes no data until it has a share of its tenant's quota: lower that of another volume, \
                 then run `weft volume quota {name} --bytes SIZE`"
            ),
            Err(error) => return Err(error.into()),
        });
    }
    Ok(notes)
}
