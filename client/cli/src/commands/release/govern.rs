//! `protect`, `propose` and `erase`.

use std::time::Duration;

use serde_json::json;
use weft_client::governance::Expr;
use weft_dataops::governance::inbox::Item;
use weft_dataops::release::{ErasePlan, Ref, Releases};

use super::text::{fields, plain};
use super::{print, warn};
use crate::commands::governance::access::summary;
use crate::failure::{Doing, Failure};
use crate::output;

/// Without approvers, ends the protection.
pub(super) async fn protect(
    releases: &Releases,
    path: &str,
    alias: &str,
    approvers: Option<Expr>,
    json: bool,
) -> Result<(), Failure> {
    let shown = approvers.as_ref().map(Expr::to_string);
    let warnings = match &approvers {
        Some(approvers) => releases.approver_warnings(path, approvers).await.doing("change the protection")?,
        None => Vec::new(),
    };
    releases.protect(path, alias, approvers).await.doing("change the protection")?;
    warn(&warnings);

    let alias = alias.trim_start_matches('@');
    print(json, &json!({ "path": path, "alias": alias, "approvers": shown }), || match &shown {
        Some(approvers) if approvers.is_empty() => format!("nobody moves {}@{alias} now\n", plain(path)),
        Some(approvers) => format!("only {approvers} may move {}@{alias} now\n", plain(path)),
        None => format!("{}@{alias} is no longer protected\n", plain(path)),
    })
}

pub(super) async fn list_protections(releases: &Releases, path: &str, json: bool) -> Result<(), Failure> {
    let all = releases.protections(path).await.doing("list the protected aliases")?;
    let rows = all
        .iter()
        .map(|(alias, approvers)| json!({ "path": path, "alias": alias, "approvers": approvers.to_string() }));
    if all.is_empty() && !json {
        output::note("no alias is protected");
    }
    print(json, &rows.collect::<Vec<_>>(), || {
        all.iter().map(|(alias, approvers)| format!("{alias}: {approvers}\n")).collect()
    })
}

pub(super) async fn propose(
    releases: &Releases,
    path: &str,
    alias: &str,
    to: &Ref,
    message: &str,
    json: bool,
) -> Result<(), Failure> {
    let item = Item::Proposal(releases.propose(path, alias, to, message).await.doing("propose")?);
    print(json, &item, || summary(&item) + "\n")
}

/// Without a reason, only shows what would happen.
pub(super) async fn erase(
    releases: &Releases,
    path: &str,
    version: u64,
    reason: Option<&str>,
    skips_unreadable: bool,
    json: bool,
) -> Result<(), Failure> {
    let on_wait = |left: Duration| {
        output::note(format!("waiting {:.1} s until clients' caches of snapshots have expired", left.as_secs_f64()));
    };
    let plan = match reason {
        Some(reason) => releases.erase_with(path, version, reason, skips_unreadable, on_wait).await,
        None => releases.plan_erase(path, version).await,
    };
    let plan = plan.doing("erase")?;
    warn(&plan.warnings);

    let mut shown = json!(plan);
    shown["erased"] = json!(reason.is_some());
    shown["complete"] = json!(plan.incomplete.is_empty());
    print(json, &shown, || erasure(&plan, if reason.is_some() { "erased" } else { "would erase" }))?;

    if reason.is_some() && plan.has_failed() {
        let what = format!("the erasure of {}@{version} is incomplete: copies may stay readable", plain(&plan.path));
        return Err(Failure::new(what).hint("resolve the warnings above, and erase it again"));
    }
    Ok(())
}

fn erasure(plan: &ErasePlan, verb: &str) -> String {
    let aliases = plan.aliases.iter().map(|alias| ("  alias", alias.clone()));
    let affected = plan.affected.iter().map(|release| ("  affects", release.clone()));
    let artifacts = plan.artifacts.iter().map(|path| ("  with its files in", path.clone()));
    let holders = plan.holders.iter().map(|each| ("  still held by", format!("{} {}", each.kind.name(), each.name)));

    let rows = fields(aliases.chain(artifacts).chain(affected).chain(holders));
    let end = if plan.holders.is_empty() && plan.warnings.is_empty() {
        "no snapshot, pin, clone or mirror holds its bytes\n"
    } else {
        ""
    };
    format!("{verb} {}@{}\n{rows}{end}", plain(&plan.path), plan.version)
}
