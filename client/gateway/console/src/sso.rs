//! Signing in with the identity provider: in the browser, and for `weft login`.

use std::time::Instant;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use weft_oidc::login::{Admission, Failure, JobLogin, Poll, Progress};
use weft_oidc::{Attempt, Callback, DevicePoll, Provider, Url};

use crate::auth::{PAGE_TIMEOUT, local};
use crate::cookies::Cookie;
use crate::error::{Error, Result};
use crate::server::Peer;
use crate::session::stored_id;
use crate::sign_in::{self, SignInForm};
use crate::{App, Console, layout};

pub(crate) const BEGIN: &str = "/sign-in/oidc";
/// The redirect URI, which is registered at the provider.
pub const CALLBACK: &str = "/sign-in/oidc/callback";
/// A longer target would not fit into the cookie.
const MAX_NEXT_BYTES: usize = 1000;

/// What the browser keeps meanwhile.
#[derive(Serialize, Deserialize)]
struct Pending {
    attempt: Attempt,
    next: String,
    #[serde(default)]
    is_for_command: bool,
}

pub(crate) async fn begin(State(app): State<App>, headers: HeaderMap, Query(form): Query<SignInForm>) -> Response {
    let next = if form.next.len() <= MAX_NEXT_BYTES { local(&form.next) } else { "/" };
    let begin = async {
        let provider = provider(&app)?;
        let redirect = redirect_uri(&app, &headers)?;
        let (url, attempt) = match &form.login {
            Some(challenge) => provider.begin_for_command(redirect, challenge).await?,
            None => provider.begin(redirect).await?,
        };

        let state = attempt.state.clone();
        let pending = Pending { attempt, next: next.into(), is_for_command: form.login.is_some() };
        let pending = serde_json::to_string(&pending).expect("it has only text");
        Ok((app.cookies.set(Cookie::Attempt(&state), &pending), Redirect::to(url.as_str())))
    };

    match begin.await {
        Ok(redirect) => redirect.into_response(),
        Err(error) => sign_in::page(&app, &headers, next, Some(logged(error))),
    }
}

pub(crate) async fn finish(State(app): State<App>, headers: HeaderMap, Query(callback): Query<Callback>) -> Response {
    let state = callback.state.clone();
    let pending = app.cookies.read(&headers, Cookie::Attempt(&state));
    let Some(Pending { attempt, next, is_for_command }) = pending.and_then(|text| serde_json::from_str(&text).ok())
    else {
        let why = "this sign-in has expired, or began in another browser or at another address: try again";
        return sign_in::page(&app, &headers, "/", Some(Error::new(StatusCode::FORBIDDEN, why)));
    };

    if is_for_command {
        let response = match code_page(&app, &attempt, callback).await {
            Ok(page) => page.into_response(),
            Err(error) => sign_in::page(&app, &headers, &next, Some(logged(error))),
        };
        return (AppendHeaders(app.cookies.clear(Cookie::Attempt(&state))), response).into_response();
    }

    let finish = async {
        let verified = provider(&app)?.finish(&attempt, callback).await;
        let person = end_access_if_refused(&app, verified).await?;
        let (session, secret) = in_time(app.own.client().sign_in_for_session(person)).await?;
        Ok(stored_id(&session.key.id, &secret))
    };

    let response = match finish.await {
        Ok(id) => (app.cookies.set(Cookie::Session, &id), Redirect::to(local(&next))).into_response(),
        Err(error) => sign_in::page(&app, &headers, &next, Some(logged(error))),
    };

    (AppendHeaders(app.cookies.clear(Cookie::Attempt(&state))), response).into_response()
}

async fn code_page(app: &Console, attempt: &Attempt, callback: Callback) -> Result<Markup> {
    let code = provider(app)?.code_for_command(attempt, callback).await?;
    let body = html! {
        h1 { "Finish in your terminal" }
        p { "Paste this code into the " code { "weft login" } " that you started. It expires soon." }
        (layout::copyable(&code))
        p.muted { "If someone sent you the link, close this page: the code would give them your access." }
    };
    Ok(layout::document("Sign in", html! { main.sign-in { (body) } }))
}

/// The link has the console's public address, to which the provider returns the browser.
pub(crate) async fn console_link(State(app): State<App>, headers: HeaderMap) -> Response {
    json(provider(&app).map(|_| format!("{}{BEGIN}", app.url(&headers))))
}

pub(crate) async fn begin_login(State(app): State<App>, Extension(Peer(from)): Extension<Peer>) -> Response {
    let begin = async {
        if !app.login_attempts.admit(from, Instant::now()) {
            return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, "too many logins from this address: wait a minute"));
        }
        Ok(provider(&app)?.begin_device().await?)
    };
    json(begin.await)
}

pub(crate) async fn poll_login(
    State(app): State<App>,
    Extension(Peer(from)): Extension<Peer>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let poll = async {
        if !app.login_polls.admit(from, Instant::now()) {
            return Ok(Progress::SlowDown);
        }

        let poll = serde_json::from_slice(&body).ok().filter(|poll: &Poll| !poll.public_key.is_empty());
        let poll = poll.ok_or_else(|| Error::new(StatusCode::BAD_REQUEST, "the request is malformed"))?;

        let provider = provider(&app)?;
        let polled = match &poll.verifier {
            Some(verifier) => {
                provider.finish_for_command(redirect_uri(&app, &headers)?, &poll.device_code, verifier).await
            }
            None => provider.poll_device(&poll.device_code).await,
        };

        let person = match end_access_if_refused(&app, polled).await? {
            DevicePoll::Done(person) => person,
            DevicePoll::SlowDown => return Ok(Progress::SlowDown),
            _ => return Ok(Progress::Pending),
        };

        let client = app.own.client();
        let (user, certificate) = in_time(client.sign_in_for_certificate(*person, &poll.public_key)).await?;
        let map = in_time(client.refresh_map()).await?;

        let mut admission = Admission::new(user, certificate, &map);
        admission.endpoints = app.endpoints(&headers);
        Ok(Progress::Done(Box::new(admission)))
    };
    json(poll.await)
}

pub(crate) async fn admit_job(
    State(app): State<App>,
    Extension(Peer(from)): Extension<Peer>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let admit = async {
        let login = serde_json::from_slice(&body).ok().filter(|login: &JobLogin| !login.public_key.is_empty());
        let login = login.ok_or_else(|| Error::new(StatusCode::BAD_REQUEST, "the request is malformed"))?;
        let jobs = app.platform.jobs.as_deref().ok_or_else(|| Error::not_found("only a gateway takes jobs' tokens"))?;

        let client = &app.own.client().on_behalf_of("command", "", Some(from));
        let exchange = async {
            let job = jobs.verify(client, &login.token).await?;
            let certified = client.job_certificate(&job.claims, jobs.lifetime(), &login.public_key).await;
            certified.map_err(weft_oidc::jobs::from_cluster)
        };
        let (user, certificate) = match timeout(PAGE_TIMEOUT, exchange).await.map_err(|_| Error::unavailable())? {
            Err(error @ weft_oidc::Error::Unavailable { .. }) => {
                return Err(Error::new(StatusCode::BAD_GATEWAY, error));
            }
            certified => certified.map_err(|error| Error::new(StatusCode::FORBIDDEN, error))?,
        };

        let mut admission = Admission::new(user, certificate, &*in_time(client.refresh_map()).await?);
        admission.endpoints = app.endpoints(&headers);
        Ok(admission)
    };
    json(admit.await)
}

/// It runs in a task, so that the person cannot keep their access by hanging up.
async fn end_access_if_refused<T>(app: &Console, verified: weft_oidc::Result<T>) -> Result<T> {
    let error = match verified {
        Ok(person) => return Ok(person),
        Err(error) => error,
    };

    if let weft_oidc::Error::NotAdmitted { issuer, subject, .. } = error.clone() {
        let client = app.own.client().clone();
        let task = tokio::spawn(async move {
            if let Err(error) = client.refuse_sign_in(&issuer, &subject).await {
                tracing::error!(%error, ?subject, "a refused person may keep earlier access: revoke their user");
            }
        });
        if timeout(PAGE_TIMEOUT, task).await.is_err() {
            return Err(Error::unavailable());
        }
    }
    Err(error.into())
}

fn provider(app: &Console) -> Result<&Provider> {
    let none = || Error::not_found("this gateway has no identity provider: it needs --oidc-issuer");
    app.platform.provider.as_deref().ok_or_else(none)
}

fn redirect_uri(app: &Console, headers: &HeaderMap) -> Result<Url> {
    let uri = format!("{}{CALLBACK}", app.url(headers)).parse();
    uri.map_err(|_| Error::new(StatusCode::BAD_REQUEST, "the request's host is malformed"))
}

async fn in_time<T>(call: impl Future<Output = weft_client::Result<T>>) -> Result<T> {
    Ok(timeout(PAGE_TIMEOUT, call).await.map_err(|_| Error::unavailable())??)
}

/// Operators see the cause too.
fn logged(error: Error) -> Error {
    tracing::warn!(why = error.message, "a sign-in with the identity provider failed");
    error
}

fn json(result: Result<impl Serialize>) -> Response {
    let (status, body) = match result.map_err(logged) {
        Ok(value) => (StatusCode::OK, serde_json::to_string(&value)),
        Err(error) => (error.status, serde_json::to_string(&Failure::new(error.message))),
    };
    (status, [(CONTENT_TYPE, "application/json")], body.expect("it has only text and numbers")).into_response()
}
