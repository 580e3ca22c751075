//! The users, for administrators.

use std::collections::BTreeMap;

use axum::Extension;
use axum::extract::{Form, Query};
use axum::http::{StatusCode, Uri};
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::Refusal;
use weft_client::fs::Fs;
use weft_client::sign_in::{Account, FEDERATED};
use weft_dataops::governance::tenants;

use crate::auth::User;
use crate::error::{Error, Result};
use crate::layout::{Page, Paging, USERS, csrf, empty, hidden, table, tag, time};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Search {
    q: String,
}

#[derive(Deserialize)]
enum Action {
    Revoke,
    Readmit,
}

#[derive(Deserialize)]
pub(crate) struct Change {
    name: String,
    action: Action,
}

pub(crate) async fn list(
    Extension(viewer): Extension<User>,
    Extension(fs): Extension<Fs>,
    Query(search): Query<Search>,
    Query(paging): Query<Paging>,
    uri: Uri,
) -> Result {
    let client = fs.client();
    let mut all = client.users_with_accounts().await.map_err(|error| match error.refusal() {
        Some(Refusal::NotServed { .. }) => Error::not_found("a cluster without TLS has no users"),
        Some(Refusal::NotTrusted { .. }) => Error::new(StatusCode::FORBIDDEN, "only administrators see the users"),
        _ => error.into(),
    })?;

    // The cluster keeps its last administrator with a valid credential.
    let now = crate::monitor::now_s();
    let admins: Vec<_> = all
        .iter()
        .filter(|(user, _)| !user.revoked && user.until > now && user.principal.is_cluster_admin())
        .map(|(user, _)| user.principal.id)
        .collect();

    let wanted = search.q.trim().to_lowercase();
    all.retain(|(user, account)| matches(&wanted, user, account.as_ref()));
    all.sort_by_key(|(user, _)| (user.revoked, user.principal.name.clone()));

    let shown = paging.of(&all);
    let tenants =
        tenants::Names::fetch(client, &Vec::from_iter(shown.iter().map(|(user, _)| user.principal.tenant.0))).await;
    let mut keys = BTreeMap::new();
    for key in client.access_keys().await? {
        *keys.entry(key.cred.principal).or_insert(0) += 1;
    }

    let rows = html! {
        @for (user, account) in shown { tr {
            @let principal = &user.principal;
            th scope="row" { (principal.name) @if let Some(account) = account { br; span.muted { (account.label) } } }
            td data-label=[account.as_ref().map(|_| "signed in")] { @match account {
                Some(account) => span title={ (account.subject) " at " (account.issuer) } { (time(account.signed_in)) },
                None => span.muted { @if principal.is_federated() { "replaced" } @else { "local user" } },
            } }
            td.wrap {
                @if principal.tenant.0 != 0 { (tag("", format!("tenant {}", tenants.of(principal.tenant.0)))) " " }
                @for group in &principal.groups { (tag("", group)) " " }
                @for role in principal.roles.iter().filter(|role| *role != FEDERATED) { (tag("kind", role)) " " }
            }
            td data-label="keys" { (keys.get(&principal.id).unwrap_or(&0)) }
            td data-label="access until" {
                @if account.as_ref().is_some_and(|account| account.is_readmitted) { (tag("warn", "readmitted")) }
                @else if user.revoked { (tag("bad", "revoked")) }
                @else { (time(user.until)) }
            }
            td { @if admins != [principal.id] { (action(&viewer, user, account.as_ref())) } }
        } }
    };

    let body = html! {
        form.row {
            label { "Name, e-mail address, group or role" input type="search" name="q" value=(search.q); }
            button { "Search" }
        }
        @if all.is_empty() { (empty("No user matches.", "weft user list")) } @else {
            div.stacked {
                (table(&["User", "Last sign-in (UTC)", "Tenant, groups and roles", "Keys", "Access until", ""], rows))
            }
            (paging.links(all.len(), uri.query()))
        }
    };
    Ok(Page::new(USERS, "Users", body))
}

pub(crate) async fn change(
    Extension(viewer): Extension<User>,
    Extension(fs): Extension<Fs>,
    Form(Change { name, action }): Form<Change>,
) -> Redirect {
    let done = match action {
        Action::Revoke => revoke(&fs, &name).await,
        Action::Readmit => match fs.client().readmit_user(&name).await {
            Ok(()) => Ok(format!("User {name} may sign in again.")),
            Err(error) => Err(error.into()),
        },
    };
    viewer.after(done, USERS)
}

async fn revoke(fs: &Fs, name: &str) -> Result<String> {
    let remaining = Box::pin(fs.client().remaining_access(name)).await;
    fs.client().revoke_user(name).await?;

    let mut sentences = vec![format!("User {name} is revoked")];
    let has_ended = match remaining {
        Ok(remaining) => {
            sentences.extend(remaining.error(name));
            sentences.extend(remaining.warnings(name));
            remaining.held_secrets.is_empty()
        }
        Err(error) => {
            sentences.push(format!("Their service users could not be listed: {error}"));
            false
        }
    };

    let text = format!("{}.", sentences.join(". "));
    if has_ended { Ok(text) } else { Err(Error::new(StatusCode::CONFLICT, text)) }
}

fn matches(wanted: &str, user: &weft_client::User, account: Option<&Account>) -> bool {
    let principal = &user.principal;
    let texts = [&principal.name].into_iter().chain(&principal.groups).chain(&principal.roles);
    texts.chain(account.map(|account| &account.label)).any(|text| text.to_lowercase().contains(wanted))
}

fn action(viewer: &User, user: &weft_client::User, account: Option<&Account>) -> Markup {
    let name = &user.principal.name;
    let question = (!user.revoked).then(|| format!("Revoke {name}, with all credentials and keys?"));
    html! {
        form method="post" action=(USERS) data-confirm=[question] {
            (csrf(&viewer.session)) (hidden("name", name))
            @match account {
                _ if !user.revoked => button name="action" value="Revoke" { "Revoke" },
                Some(account) if account.is_readmitted => button name="action" value="Revoke" { "Revoke" },
                Some(_) => button name="action" value="Readmit" { "Readmit" },
                None => {}
            }
        }
    }
}
