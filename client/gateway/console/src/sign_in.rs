//! The page for signing in, signing in with an access key, and signing out.

use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::{Form, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;
use tokio::time::timeout;
use weft_client::{Identities, Refusal};

use crate::auth::{PAGE_TIMEOUT, User, cluster_failure, holder, is_invalid_key, local};
use crate::cookies::Cookie;
use crate::error::Error;
use crate::server::Peer;
use crate::session::{self, is_same, new_token, parse_stored_id, stored_id};
use crate::{App, layout, sso};

/// How long the cluster may take to store a session. Without a quorum the client would retry for much longer.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct SignInForm {
    key: String,
    secret: String,
    pub(crate) next: String,
    /// The PKCE challenge of `weft login`, if the sign-in is for that command.
    pub(crate) login: Option<String>,
    csrf: String,
}

pub(crate) async fn show(State(app): State<App>, headers: HeaderMap, Query(form): Query<SignInForm>) -> Response {
    page(&app, &headers, &form.next, None)
}

/// The page, with the reason why the last attempt failed.
pub(crate) fn page(app: &App, headers: &HeaderMap, next: &str, failure: Option<Error>) -> Response {
    let known = app.cookies.read(headers, Cookie::Csrf).filter(|token| token.len() == new_token().len());
    let csrf = known.unwrap_or_else(new_token);
    let status = failure.as_ref().map_or(StatusCode::OK, |error| error.status);

    // The provider returns to the console's public address, which must therefore hold the attempt's cookie.
    let base = if app.platform.url.is_some() { app.url(headers) } else { String::new() };
    let link = format!("{base}{}?next={}", sso::BEGIN, urlencoding::encode(local(next)));

    let body = html! {
        h1 { "Sign in to Weft" }
        @if let Some(error) = failure { (layout::banner(&Err(error.message))) }
        @if let Some(provider) = &app.platform.provider {
            a.button.primary.provider href=(link) autofocus { "Sign in with " (provider.name()) }
            p.muted.or { "or with a key" }
        }
        @if app.identities.is_some() {
            (key_form(&csrf, next, app.platform.provider.is_none()))
        } @else {
            p { "Open the link that " code { "weft ui" } " printed. It has the token that signs you in." }
        }
    };

    let document = layout::document("Sign in", html! { main.sign-in { (body) } });
    (status, app.cookies.set(Cookie::Csrf, &csrf), document).into_response()
}

fn key_form(csrf: &str, next: &str, is_only_way: bool) -> Markup {
    html! {
        form.stack method="post" action="/sign-in" {
            (layout::hidden("csrf", csrf)) (layout::hidden("next", next))
            label { "Access key" input name="key" required autofocus[is_only_way] autocomplete="username"; }
            label { "Secret" input name="secret" type="password" required autocomplete="current-password"; }
            button.primary[is_only_way] { "Sign in" }
        }
        p.muted { "You get a key with " code { "weft key create" } "." }
    }
}

pub(crate) async fn with_key(
    State(app): State<App>,
    Extension(Peer(from)): Extension<Peer>,
    headers: HeaderMap,
    Form(form): Form<SignInForm>,
) -> Response {
    let refused = |why| Error::new(StatusCode::FORBIDDEN, why);
    let check = async {
        let identities = app.identities.as_ref().ok_or_else(|| refused("this console takes no access keys"))?;
        if !app.cookies.read(&headers, Cookie::Csrf).is_some_and(|token| is_same(&token, &form.csrf)) {
            return Err(refused("the form has expired, or cookies are off: try again"));
        } else if !app.key_attempts.admit_key(from, form.key.trim(), Instant::now()) {
            return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, "too many attempts with this key: wait a minute"));
        }

        match timeout(PAGE_TIMEOUT / 2, open_session(&app, identities, form.key.trim(), form.secret.trim())).await {
            Ok(Ok(id)) => Ok(id),
            Ok(Err(error)) if is_invalid_key(&error) => {
                Err(refused("the key or its secret is wrong, or the key has expired or was revoked"))
            }
            Ok(Err(error)) => Err(cluster_failure("sign you in", error.into())),
            Err(_) => Err(cluster_failure("sign you in", Error::unavailable())),
        }
    };

    match check.await {
        Ok(id) => {
            app.key_attempts.forgive(from, form.key.trim());
            (app.cookies.set(Cookie::Session, &id), Redirect::to(local(&form.next))).into_response()
        }
        Err(error) => page(&app, &headers, &form.next, Some(error)),
    }
}

/// Returns the session's cookie.
async fn open_session(app: &App, identities: &Identities, key: &str, secret: &str) -> weft_client::Result<String> {
    identities.verify(key, secret.as_bytes()).await?;
    let caller = identities.caller(key).await?;
    let mut holder = holder(&caller.fs, Some(key.into())).await?;

    let stored = timeout(STORE_TIMEOUT, app.own.client().open_key_session(key, session::LIFETIME)).await;
    let late = || weft_client::Error::from(Refusal::Unknown { why: "no quorum answered in time".into() });
    let id = match stored.unwrap_or_else(|_| Err(late())) {
        Ok((stored, secret)) => {
            holder.key = Some(stored.key.id.clone());
            stored_id(&stored.key.id, &secret)
        }
        Err(error) if allows_session_in_memory(&error) => {
            tracing::warn!(%error, key, "the cluster cannot store a session, which is kept in this gateway's memory");
            new_token()
        }
        Err(error) => return Err(error),
    };

    Ok(app.sessions.begin(id, holder).id.clone())
}

/// Whether the cluster is too old, a standby or without a quorum, none of which may keep its operators out.
fn allows_session_in_memory(error: &weft_client::Error) -> bool {
    match error {
        weft_client::Error::Unknown { .. } => true,
        // A standby refuses a change to its keys as invalid, and so does a node that does not know the request.
        weft_client::Error::Refused(refusal) => {
            matches!(refusal, Refusal::UpgradeRequired { .. } | Refusal::Invalid { .. } | Refusal::Unknown { .. })
        }
        _ => false,
    }
}

pub(crate) async fn sign_out(State(app): State<App>, Extension(user): Extension<User>, headers: HeaderMap) -> Response {
    user.session.end();
    let cookie = AppendHeaders(app.cookies.clear(Cookie::Session));

    if revoke(&user).await {
        return (cookie, Redirect::to("/sign-in")).into_response();
    }

    let why = "this browser is signed out, but the cluster could not end the session, which lasts until it expires";
    (cookie, page(&app, &headers, "/", Some(Error::new(StatusCode::SERVICE_UNAVAILABLE, why)))).into_response()
}

/// Ends a stored session at the other gateways too. Returns whether it has ended.
async fn revoke(user: &User) -> bool {
    let Some((key, _)) = parse_stored_id(&user.session.id) else { return true };
    let Some(fs) = &user.fs else { return false };

    match timeout(PAGE_TIMEOUT / 2, fs.client().revoke_access_key(key)).await {
        Ok(Err(error)) => error.refusal() == Some(&Refusal::NoEntry),
        revoked => revoked.is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use weft_client::{Error, FeatureLevel, Refusal};

    use super::allows_session_in_memory;

    #[test]
    fn a_session_stays_in_memory_only_on_an_old_cluster_a_standby_or_without_a_quorum() {
        let old = Refusal::UpgradeRequired { needed: FeatureLevel::SIGN_IN, current: FeatureLevel::RELEASES };
        let standby = Refusal::Invalid { why: "this cluster is a read-only standby".into() };
        let no_quorum = Error::Unknown { waited_ms: 1, why: "no quorum answered in time".into() };
        for error in [Error::from(old), Error::from(standby), no_quorum] {
            assert!(allows_session_in_memory(&error), "{error}");
        }

        let untrusted = Refusal::NotTrusted { why: "the gateway is revoked".into() };
        for refusal in [Refusal::NoEntry, Refusal::Denied, untrusted] {
            let error = Error::from(refusal);
            assert!(!allows_session_in_memory(&error), "{error}");
        }
        assert!(!allows_session_in_memory(&Error::Closed));
    }
}
