//! Requests for access, policies, and the audit trail.

use std::time::Duration;

use axum::Extension;
use axum::extract::{Form, Query};
use axum::http::Uri;
use axum::response::Redirect;
use futures::TryStreamExt;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_client::governance::{AccessRequest, RequestState, Right, governs};
use weft_client::health::units::millis;
use weft_dataops::governance::inbox::Item;
use weft_dataops::governance::{access, audit, inbox, policies};

use super::{filled, proposal, strict};
use crate::auth::User;
use crate::error::Result;
use crate::layout::{Page, Paging, csrf, empty, hidden, stamp, table, tag, url};

/// The paths of a policy whose readers are shown, and the readers of each.
const MAX_PATHS: usize = 5;
const MAX_READERS: usize = 40;

pub(crate) async fn requests(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Query(paging): Query<Paging>,
) -> Result {
    let mut all = inbox::list(&fs).await?;
    all.sort_by_key(|item| (item.request().state != "pending", std::cmp::Reverse(item.request().id)));

    let known = fs.client().governance().await?;
    let mut decidable = fs.client().access_requests().await?;
    decidable.retain(|request| known.caller.as_ref().is_some_and(|caller| request.is_decided_by(caller, &known.rules)));

    let rows = html! {
        @for item in paging.of(&all) { tr {
            @let request = item.request();
            @let is_for_access = matches!(item, Item::Access(_));
            th scope="row" { (request.id) }
            td { (tag(match request.state { "pending" => "warn", "approved" => "good", _ => "" }, request.state)) }
            td { (request.user) }
            td.wrap {
                @if let Some(proposal) = item.proposal() {
                    (proposal::describe(&fs, proposal).await)
                } @else if let Item::Lift(lift) = item {
                    "Lift policy " (request.policy) " from " a href=(lift_url(&fs, &request.path).await) { (request.path) }
                    br; span.muted { "inherited from " (lift.input) }
                } @else {
                    a href=(url("/catalog", &request.path)) { (request.path) }
                    br; span.muted { "all under policy " (request.policy) }
                }
            }
            td.wrap { (request.reason) }
            td {
                @if let Some(end) = &request.expires {
                    "until " (stamp(end))
                } @else if is_for_access {
                    (millis(u64::from(request.seconds) * 1000))
                }
            }
            td { form.row method="post" {
                (csrf(&user.session)) (hidden("id", request.id))
                @match request.state {
                    "pending" if may_decide(item, &decidable) => {
                        @if can_be_approved(&fs, item).await {
                            button.primary name="decision" value="Approve" { "Approve" }
                        }
                        button name="decision" value="Deny" { "Deny" }
                    }
                    "pending" => button name="decision" value="Revoke" { "Withdraw" },
                    "approved" if is_for_access => button name="decision" value="Revoke" { "Revoke" },
                    _ => {}
                }
            } }
        } }
    };

    let body = html! {
        @if all.is_empty() {
            (empty("You have made no request, and have none to decide.", "weft access request PATH --reason TEXT"))
        }
        @else {
            div.stacked { (table(&["Id", "State", "User", "Data", "Reason", "For", ""], rows)) }
            (paging.links(all.len(), None))
        }
    };
    Ok(Page::new("/requests", "Requests for access", body))
}

/// An approver need not be a reader. The catalog's page names the inherited policies, and offers a request for access.
async fn lift_url(fs: &Fs, path: &str) -> String {
    let list = async {
        let mut entries = fs.read_dir(path).await?;
        entries.try_next().await
    };
    let is_readable = Box::pin(list).await.is_ok();
    url(if is_readable { "/files" } else { "/catalog" }, path)
}

fn may_decide(item: &Item, decidable: &[AccessRequest]) -> bool {
    match item {
        Item::Proposal(proposal) => proposal.may_decide,
        Item::Lift(lift) => lift.may_decide,
        _ => decidable.iter().any(|request| request.id == item.request().id),
    }
}

/// A proposal needs a version that the approver can read. Its row says why there is none.
async fn can_be_approved(fs: &Fs, item: &Item) -> bool {
    match item.proposal() {
        Some(proposal) => proposal.compare(fs).await.is_ok(),
        None => true,
    }
}

#[derive(Deserialize)]
enum Verdict {
    Approve,
    Deny,
    Revoke,
}

#[derive(Deserialize)]
pub(crate) struct Decision {
    id: u64,
    decision: Verdict,
}

pub(crate) async fn decide(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Form(form): Form<Decision>,
) -> Redirect {
    let state = match form.decision {
        Verdict::Approve => RequestState::Approved,
        Verdict::Deny => RequestState::Denied,
        Verdict::Revoke => RequestState::Revoked,
    };
    let decided = inbox::decide(&fs, form.id, state).await;
    user.after(decided.map(|item| format!("Request {} is {}.", form.id, item.request().state)), "/requests")
}

async fn readers(fs: &Fs, path: &str) -> Markup {
    let found = access::who_can(fs, &format!("{path}/."), Right::Read).await;
    html! {
        p {
            a href=(url("/files", path)) { (path) }
            // Only governors are told.
            @if let Ok(users) = found {
                span.muted { " can be read by " }
                @for each in users.iter().take(MAX_READERS) {
                    span.tag title=(each.deciding.reason) { (each.user) } " "
                }
                @if users.is_empty() {
                    "nobody"
                } @else if users.len() > MAX_READERS {
                    "and " (users.len() - MAX_READERS) " more"
                }
            }
        }
    }
}

pub(crate) async fn policies(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Query(paging): Query<Paging>,
) -> Result {
    let all = policies::list(&fs).await?;
    let strict_names = fs.client().strict_policies().await?;
    let is_governor = fs.client().governance().await?.caller.is_some_and(|caller| governs(&caller, caller.tenant));

    let body = html! {
        @if all.is_empty() {
            (empty("There are no policies.", "weft policy create NAME --read g:GROUP --write r:ROLE --strict"))
        }
        @for policy in paging.of(&all) {
            section.card {
                h2 {
                    (policy.name) " "
                    (if policy.audit_only { tag("warn", "audit only") } else { tag("good", "enforced") })
                    @if strict_names.contains(&policy.name) { " " (tag("kind", "strict")) }
                }
                dl {
                    @let rules = [("Read", &policy.read), ("Write", &policy.write), ("Approvers", &policy.approvers)];
                    @for (name, rule) in rules {
                        dt { (name) } dd { @if rule.is_empty() { "nobody" } @else { code { (rule) } } }
                    }
                    dt { "Attached to" }
                    dd {
                        @for path in policy.paths.iter().take(MAX_PATHS) { (readers(&fs, path).await) }
                        @if policy.paths.is_empty() { "nothing: " code { "weft policy attach " (policy.name) " PATH" } }
                        @if policy.paths.len() > MAX_PATHS { "and " (policy.paths.len() - MAX_PATHS) " more" }
                    }
                }
            }
        }
        (paging.links(all.len(), None))
        @if is_governor { (strict::policy_form(&user)) }
    };
    Ok(Page::new("/policies", "Policies", body))
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Filters {
    user: String,
    path: String,
    /// 0 for all.
    hours: u16,
    denied: bool,
}

pub(crate) async fn audit(
    Extension(fs): Extension<Fs>,
    Query(filters): Query<Filters>,
    Query(paging): Query<Paging>,
    uri: Uri,
) -> Result {
    let Filters { user, path, hours, denied } = filters;
    let since = (hours > 0).then(|| Duration::from_secs(u64::from(hours) * 3600));
    let filter =
        audit::Filter { user: filled(&user), path: filled(&path), since, denied, limit: Some(paging.needed()) };
    let audit::Findings { mut records, warnings, .. } = audit::search(&fs, &filter).await?;
    records.reverse();

    let rows = html! {
        @for traced in paging.of(&records) { tr {
            @let record = &traced.record;
            td { (stamp(&record.time)) } td { (record.user) }
            td {
                @let tone = match record.action.as_str() { "denied" => "bad", "would-deny" => "warn", _ => "" };
                (tag(tone, &record.action))
            }
            td.wrap { (record.path) } td.wrap { (traced.origin.after(&record.detail)) }
        } }
    };

    let body = html! {
        form.row {
            label { "User" input name="user" value=(user) size="12"; }
            label.wide { "Path" input name="path" value=(path) placeholder="/datasets"; }
            label { "Since" select name="hours" {
                @for (value, name) in [(0, "ever"), (1, "an hour"), (24, "a day"), (168, "a week")] {
                    option value=(value) selected[value == hours] { (name) }
                }
            } }
            label.check { input type="checkbox" name="denied" value="true" checked[denied]; "Only denials" }
            button.primary { "Filter" }
        }
        @if records.iter().any(|traced| filter.is_unsure_of(&traced.record)) {
            p.muted { "Records at VOLUME:/path may be outside that path: their volume's junction is not known to you." }
        }
        @for warning in &warnings { p.muted { "Note: " (warning) "." } }
        @if records.is_empty() {
            (empty("No record matches. Accesses are recorded in governed data and releases.", "weft policy attach NAME PATH"))
        }
        @else {
            div.stacked { (table(&["Time", "User", "Action", "Path", "Detail"], rows)) }
            (paging.links(records.len(), uri.query()))
        }
    };
    Ok(Page::new("/audit", "Audit trail", body))
}
