//! `weft access`.

use std::time::Duration;

use serde_json::json;
use weft_client::fs::Fs;
use weft_client::governance::{RequestState, Right};
use weft_dataops::governance::access;
use weft_dataops::governance::inbox::{self, Item};
use weft_dataops::governance::proposals::Proposal;
use weft_dataops::governance::requests::{self, DEFAULT_GRANT, Request};

use super::{safe, show, table, warn};
use crate::args::AccessCommand;
use crate::failure::{Doing, Failure};

pub(crate) async fn run(fs: &Fs, command: AccessCommand, json: bool) -> Result<(), Failure> {
    let right = |write| if write { Right::Write } else { Right::Read };
    match command {
        AccessCommand::Explain { path, user, write } => {
            let found = access::explain(fs, &path, user.as_deref(), right(write)).await.doing("explain")?;
            show(json, &found, |found| {
                let may = if found.allowed { "may" } else { "may not" };
                let verb = if write { "write" } else { "read" };
                let first = format!("{} {may} {verb} {}: {}", found.user, safe(&path), safe(&found.deciding.reason));
                let others = found.rules.iter().filter(|rule| **rule != found.deciding);
                others.fold(first, |text, rule| format!("{text}\n  also: {}", safe(&rule.reason)))
            })
        }
        AccessCommand::WhoCan { path, write } => {
            show(json, &access::who_can(fs, &path, right(write)).await.doing("list the users")?, |all| {
                table(
                    ["USER", "WHY"],
                    all.iter().map(|each| [each.user.clone(), each.deciding.reason.clone()]),
                    "nobody",
                )
            })
        }
        AccessCommand::Request { path, reason, duration } => {
            let made = requests::create(fs, &path, &reason, duration.unwrap_or(DEFAULT_GRANT))
                .await
                .doing("request access")?;

            // The request stands even if this check fails.
            if let Ok(found) = Box::pin(access::explain(fs, &path, None, Right::Read)).await
                && found.rules.iter().any(|rule| rule.policy.is_none() && !rule.allows)
            {
                warn(&[format!(
                    "a grant does not override file permissions: also ask the owner for `weft share {path}`"
                )]);
            }

            // Almost always there is one.
            let mut first = json!(made[0]);
            first["others"] = json!(made[1..]);
            show(json, &first, |_| made.iter().map(access_summary).collect::<Vec<_>>().join("\n"))
        }
        AccessCommand::Requests => show(json, &inbox::list(fs).await.doing("list the requests")?, |all| {
            table(
                ["ID", "STATE", "USER", "PATH", "POLICY", "FOR / UNTIL", "REASON"],
                all.iter().map(row),
                "no requests",
            )
        }),
        AccessCommand::Approve { id } => decide(fs, id, RequestState::Approved, json).await,
        AccessCommand::Deny { id } => decide(fs, id, RequestState::Denied, json).await,
        AccessCommand::Revoke { id } => decide(fs, id, RequestState::Revoked, json).await,
    }
}

async fn decide(fs: &Fs, id: u64, state: RequestState, json: bool) -> Result<(), Failure> {
    show(json, &inbox::decide(fs, id, state).await.doing(format!("decide request {id}"))?, summary)
}

fn row(item: &Item) -> [String; 7] {
    let Request { id, user, path, policy, reason, state, expires, .. } = item.request().clone();
    match item.proposal() {
        Some(Proposal { alias, version, .. }) => [
            id.to_string(),
            state.into(),
            user,
            format!("{path}@{alias}"),
            "-".into(),
            format!("version {version}"),
            reason,
        ],
        None if matches!(item, Item::Lift(_)) => {
            [id.to_string(), state.into(), user, path, policy, "a lift".into(), reason]
        }
        None => [
            id.to_string(),
            state.into(),
            user,
            path,
            policy,
            expires.unwrap_or_else(|| length(item.request())),
            reason,
        ],
    }
}

pub(crate) fn summary(item: &Item) -> String {
    let Request { id, user, path, policy, state, .. } = item.request();
    let what = match item {
        Item::Proposal(Proposal { alias, version, .. }) => {
            format!("proposal of {user} to point {}@{alias} to version {version}", safe(path))
        }
        Item::Lift(_) => format!("request of {user} to lift policy {policy} from {}", safe(path)),
        _ => return access_summary(item.request()),
    };
    let next =
        if *state == "pending" { format!("; an approver runs `weft access approve {id}`") } else { String::new() };
    format!("id {id}: {state}: {what}{next}")
}

fn length(request: &Request) -> String {
    match request.seconds % 86_400 {
        0 => format!("{}d", request.seconds / 86_400),
        _ => humantime::format_duration(Duration::from_secs(request.seconds.into())).to_string(),
    }
}

fn access_summary(request: &Request) -> String {
    let Request { id, user, policy, state, expires, .. } = request;
    let next = match (*state, expires) {
        ("pending", _) => format!(" for {}; an approver runs `weft access approve {id}`", length(request)),
        ("approved", Some(end)) => format!(" until {end}"),
        _ => String::new(),
    };
    format!("id {id}: {state}: {user} to read {} under policy {policy}{next}", safe(&request.path))
}
