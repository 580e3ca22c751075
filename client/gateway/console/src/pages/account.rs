//! Your account: who you are, and your access keys.

use std::cmp::Reverse;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Form, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_client::governance::Principal;
use weft_client::sign_in::FEDERATED;
use weft_client::{KeyDetails, KeyOptions, Whoami};
use weft_dataops::governance::tenants;

use crate::auth::User;
use crate::error::{Error, Result};
use crate::layout::{ACCOUNT, Page, banner, copyable, csrf, empty, hidden, table, tag, time};
use crate::{App, Console};

const HOUR_S: u64 = 3600;
const LIFETIMES: [(u64, &str); 5] = [
    (HOUR_S, "1 hour"),
    (12 * HOUR_S, "12 hours"),
    (7 * 24 * HOUR_S, "7 days"),
    (90 * 24 * HOUR_S, "90 days"),
    (365 * 24 * HOUR_S, "1 year"),
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NewKey {
    label: String,
    /// 0 for as long as possible.
    seconds: u64,
}

#[derive(Deserialize)]
pub(crate) struct Revocation {
    key: String,
}

pub(crate) async fn show(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    headers: HeaderMap,
) -> Result {
    let principal = match fs.client().whoami().await? {
        Whoami::User(principal) => Some(principal),
        Whoami::Plain => None,
    };
    let session = session_key(&app, &user).await?;
    let ends = session.as_ref().and_then(|session| session.sign_in_ends);
    let is_from_provider = session.is_some_and(|session| session.is_session && session.parent.is_none());

    // An administrator is told of all keys, and a cluster without TLS has only uids.
    let mut keys = fs.client().access_key_details().await?;
    keys.retain(|details| match &principal {
        Some(principal) => details.key.cred.principal == principal.id,
        None => details.key.cred.uid == fs.cred().uid,
    });
    keys.sort_by_key(|details| Reverse(details.key.created));

    let body = html! {
        @if let Some(principal) = &principal { (identity(&fs, principal, ends).await) }
        h2 { "Access keys" }
        p.muted { "With a key, the clients of S3, Kafka, MLflow and Hugging Face act as you." }
        @if is_from_provider { p.muted { "A key works only while you are signed in, here or with the command." } }
        (new_key_form(&user, ends, is_from_provider))
        @if keys.is_empty() { (empty("You have no access key.", "weft key create")) }
        @else { (key_table(&user, &keys)) }
        @if principal.as_ref().is_some_and(Principal::is_federated) {
            h2 { "The command, Python and mounts" }
            div.card.snippets { (copyable(&format!("weft login {}", app.url(&headers)))) }
        }
    };
    Ok(Page::new(ACCOUNT, "Your account", body))
}

pub(crate) async fn create_key(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    headers: HeaderMap,
    Form(form): Form<NewKey>,
) -> Result<Response> {
    let mut options = KeyOptions::default();
    options.label = form.label.trim().into();
    options.lifetime = (form.seconds > 0).then(|| Duration::from_secs(form.seconds));
    options.made_with.clone_from(&user.session.key);

    let (details, secret) = match fs.client().create_access_key_with(fs.cred(), options).await {
        Ok(created) => created,
        Err(error) => return Ok(user.after(Err(error), ACCOUNT).into_response()),
    };

    let id = &details.key.id;
    let body = html! {
        (banner(&Ok("Copy what you need now. The secret is not shown again.".into())))
        div.card.snippets data-once {
            h3 { "Access key" } (copyable(id))
            h3 { "Secret" } (copyable(&secret))
            p.muted {
                @match details.expires {
                    Some(end) => { "It expires at " (time(end)) " UTC." },
                    None => "It does not expire.",
                }
                @if let Some(parent) = &details.parent {
                    " Revoking " (parent) ", with which you signed in, revokes it too."
                }
            }
        }
        @for settings in app.endpoints(&headers).settings(id, &secret) {
            h2 { (settings.title) }
            div.card.snippets {
                (copyable(&settings.text))
                @if !settings.has_address { p.muted { "Ask your administrator for the address." } }
            }
        }
        p { a.button href=(ACCOUNT) { "Done" } }
    };
    Ok(Page::new(ACCOUNT, "Your new key", body).into_response())
}

pub(crate) async fn revoke_key(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Form(form): Form<Revocation>,
) -> Redirect {
    let revoked = fs.client().revoke_access_key(&form.key).await.map_err(|error| match error.refusal() {
        Some(weft_client::Refusal::NoEntry) => Error::new(StatusCode::NOT_FOUND, "you have no such key"),
        _ => error.into(),
    });
    user.after(revoked.map(|key| format!("Key {} is revoked.", key.id)), ACCOUNT)
}

async fn session_key(app: &Console, user: &User) -> Result<Option<KeyDetails>> {
    match app.identities.as_ref().zip(user.session.key.as_ref()) {
        Some((identities, key)) => Ok(Some(identities.details(key).await?)),
        None => Ok(None),
    }
}

async fn identity(fs: &Fs, user: &Principal, ends: Option<i64>) -> Markup {
    let tenants = tenants::Names::fetch(fs.client(), &[user.tenant.0]).await;
    html! {
        dl.card {
            dt { "User" } dd { (user.name) }
            dt { "Groups" } dd { (names(&user.groups)) }
            dt { "Roles" } dd { (names(&user.roles)) }
            @if user.tenant.0 != 0 { dt { "Tenant" } dd { (tenants.of(user.tenant.0)) } }
            dt { "Uids" } dd { (user.uids.to_string()) }
            @if let Some(end) = ends { dt { "Signed in until" } dd { (time(end)) " UTC" } }
        }
    }
}

/// Groups or roles.
fn names(all: &[String]) -> Markup {
    let shown: Vec<&String> = all.iter().filter(|name| *name != FEDERATED).collect();
    html! { @for name in &shown { (tag("", name)) " " } @if shown.is_empty() { span.muted { "none" } } }
}

/// A new key may outlast a sign-in with the provider, but not the key that opened the session.
fn new_key_form(user: &User, ends: Option<i64>, is_from_provider: bool) -> Markup {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let fits = |seconds: u64| is_from_provider || ends.is_none_or(|ends| ((now + seconds) as i64) < ends);
    html! {
        form.row method="post" action=(ACCOUNT) {
            (csrf(&user.session))
            label { "Purpose" input name="label" maxlength="100" placeholder="notebook"; }
            label { "Expires" select name="seconds" {
                option value="0" { @if ends.is_some() { "with this sign-in" } @else { "never" } }
                @for (seconds, text) in LIFETIMES.into_iter().filter(|(seconds, _)| fits(*seconds)) {
                    option value=(seconds) { "in " (text) }
                }
            } }
            button.primary { "Create a key" }
        }
    }
}

fn key_table(user: &User, keys: &[KeyDetails]) -> Markup {
    let or_never = |secs: Option<i64>| secs.map_or(html! { span.muted { "never" } }, time);
    let rows = html! {
        @for KeyDetails { key, label, expires, last_used, parent, .. } in keys { tr {
            th scope="row" { code { (key.id) } }
            td.wrap { (label) @if let Some(parent) = parent { br; span.muted { "ends with " (parent) } } }
            td data-label="created" { (time(key.created)) }
            td data-label="expires" { (or_never(*expires)) }
            td data-label="last used" { (or_never(*last_used)) }
            @let question = format!("Revoke {}, and any keys that were made with it?", key.id);
            td { form method="post" action="/account/revoke" data-confirm=(question) {
                (csrf(&user.session)) (hidden("key", &key.id))
                button { "Revoke" }
            } }
        } }
    };
    html! { div.stacked { (table(&["Key", "Purpose", "Created (UTC)", "Expires", "Last used", ""], rows)) } }
}
