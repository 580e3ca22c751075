//! `weft tenant`.

use serde_json::json;
use weft_client::Client;
use weft_client::governance::{Change, TenantId, TenantUpdate};
use weft_dataops::governance::tenants::{self, TenantInfo, TenantUsage};

use super::{show, table};
use crate::args::{TenantCommand, TenantLimits};
use crate::failure::{Doing, Failure};
use crate::{human, output};

pub(crate) async fn run(client: &Client, command: TenantCommand, json: bool) -> Result<(), Failure> {
    match command {
        TenantCommand::Create { name, id, limits } => set(client, name, true, id, limits, json).await,
        TenantCommand::Set { name, limits } => set(client, name, false, None, limits, json).await,
        TenantCommand::List => show(json, &tenants::list(client).await.doing("list the tenants")?, |all| list(all)),
        TenantCommand::Usage { name: Some(name) } => {
            let usage = async { tenants::usage(client, tenants::find(client, &name).await?).await };
            show(json, &usage.await.doing("read the usage")?, |one| usage_table(std::slice::from_ref(one)))
        }
        TenantCommand::Usage { name: None } => {
            let mut all = Vec::new();
            for tenant in tenants::list(client).await.doing("list the tenants")? {
                all.push(tenants::usage(client, tenant).await.doing("read the usage")?);
            }
            show(json, &all, |all| usage_table(all))
        }
        TenantCommand::Delete { name } => {
            client.govern(Change::DeleteTenant { name: name.clone() }).await.doing("delete the tenant")?;
            show(json, &json!({ "name": name }), |_| format!("deleted tenant {name}"))
        }
    }
}

/// Gives a tenant's new volumes their share of its quota, and says so.
pub(crate) async fn allocate(client: &Client, tenant: TenantId) {
    // Tenant 0 has no quota, and neither has any tenant of a cluster whose nodes do not answer this.
    if tenant.0 == 0 || tenants::list(client).await.is_err() {
        return;
    }
    match tenants::allocate(client, tenant).await.doing("share the tenant's quota") {
        Ok(notes) => notes.iter().for_each(output::note),
        Err(failure) => output::warning(&failure.hint("give each volume its share with `weft volume quota`")),
    }
}

async fn set(
    client: &Client,
    name: String,
    create: bool,
    id: Option<u32>,
    limits: TenantLimits,
    json: bool,
) -> Result<(), Failure> {
    let TenantLimits { bytes, weight, max_bandwidth, max_ops } = limits;
    let update = TenantUpdate { id: id.map(TenantId), bytes, weight, max_bandwidth, max_ops };
    let doing = if create { "create the tenant" } else { "change the tenant" };

    client.govern(Change::SetTenant { name: name.clone(), create, update }).await.doing(doing)?;
    let tenant = tenants::find(client, &name).await.doing(doing)?;
    allocate(client, TenantId(tenant.id)).await;

    show(json, &tenant, |one| list(std::slice::from_ref(one)))
}

const NO_TENANTS: &str = "no tenants: `weft tenant create NAME` makes one";

fn limit(value: Option<u64>, text: fn(u64) -> String) -> String {
    value.map_or_else(|| "none".into(), text)
}

fn list(all: &[TenantInfo]) -> String {
    let row = |each: &TenantInfo| {
        let rate = limit(each.max_bandwidth, |rate| human::bytes(rate) + "/s");
        let ops = limit(each.max_ops, |ops| format!("{ops}/s"));
        [each.name.clone(), each.id.to_string(), limit(each.bytes, human::bytes), each.weight.to_string(), rate, ops]
    };
    table(["NAME", "ID", "QUOTA", "WEIGHT", "MAX BANDWIDTH", "MAX OPS"], all.iter().map(row), NO_TENANTS)
}

fn usage_table(all: &[TenantUsage]) -> String {
    let mut rows = Vec::new();
    for TenantUsage { tenant, used_bytes, volumes, .. } in all {
        let mut row = |volume: &str, used, quota| {
            rows.push([tenant.name.clone(), volume.into(), human::bytes(used), limit(quota, human::bytes)]);
        };
        row("(all)", *used_bytes, tenant.bytes);
        volumes.iter().for_each(|volume| row(&volume.name, volume.used_bytes, volume.quota_bytes));
    }

    table(["TENANT", "VOLUME", "USED", "QUOTA"], rows, NO_TENANTS)
}
