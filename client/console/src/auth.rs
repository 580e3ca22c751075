//! What every request passes: the check of its host, its session and, for a change, its CSRF token.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::body::{Body, to_bytes};
use axum::extract::{Form, FromRequest, Query, Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, COOKIE, HOST, REFERRER_POLICY, SET_COOKIE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::Deserialize;
use tokio::time::timeout;
use weft_client::fs::Fs;
use weft_client::{Caller, Refusal, Whoami};

use crate::error::Error;
use crate::layout::{self, Page};
use crate::server::Peer;
use crate::session::{Session, is_same, new_token};
use crate::{App, MAX_FORM_BYTES, SignIn};

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; \
    frame-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";
/// How long a page that needs no quorum waits for the check of a key.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);

type Fields = HashMap<String, String>;

/// The user of a request.
#[derive(Clone)]
pub(crate) struct User {
    pub(crate) session: Arc<Session>,
    /// `None` while the cluster cannot confirm its key.
    pub(crate) fs: Option<Fs>,
    /// Keeps the user's connection open.
    _caller: Option<Caller>,
}

impl User {
    /// Shows the result of a change on the page at `to`.
    pub(crate) fn after(&self, result: Result<String, impl Into<Error>>, to: &str) -> Redirect {
        *self.session.notice.lock() = Some(result.map_err(|error| error.into().message));
        Redirect::to(to)
    }
}

/// Refuses hosts that a stranger's DNS could point here, and sets the headers that protect every response.
pub(crate) async fn guard(State(app): State<App>, request: Request, next: Next) -> Response {
    let host = request.headers().get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let is_known = |host: &str| {
        let mut names = app.options.hosts.iter().map(String::as_str).chain(["localhost"]);
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
    };
    let mut response = match host.is_some_and(|host| is_known(host.host())) {
        true => next.run(request).await,
        false => (StatusCode::MISDIRECTED_REQUEST, "unknown host name: start the gateway with --ui-host NAME\n")
            .into_response(),
    };
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Finds the request's user, and puts its page into the frame.
pub(crate) async fn require_user(State(app): State<App>, request: Request, next: Next) -> Response {
    let query = Query::<Fields>::try_from_uri(request.uri()).map(|query| query.0).unwrap_or_default();
    if let (SignIn::Token(token), Some(given)) = (&app.options.sign_in, query.get("token"))
        && is_same(token, given)
    {
        let session = app.sessions.begin(None, own_name(&app.own).await);
        return (cookie(&app, "", &session.id), Redirect::to(local(request.uri().path()))).into_response();
    }
    let patience = if matches!(request.uri().path(), "/" | "/nodes") { CHECK_TIMEOUT } else { PAGE_TIMEOUT };
    let Some(user) = find_user(&app, request.headers(), patience).await else {
        let wanted =
            request.uri().path_and_query().filter(|_| request.method() == Method::GET && !query.contains_key("token"));
        let next = urlencoding::encode(wanted.map_or("/", |wanted| wanted.as_str()));
        return Redirect::to(&format!("/sign-in?next={next}")).into_response();
    };
    let (session, is_refresh) = (user.session.clone(), request.headers().contains_key("x-refresh"));
    let mut response = match check_csrf(request, &session.csrf).await {
        Ok(mut request) => {
            request.extensions_mut().insert(user);
            next.run(request).await
        }
        Err(error) => error.into_response(),
    };
    match response.extensions_mut().remove::<Page>() {
        Some(page) => {
            let notice = if is_refresh { None } else { session.notice.lock().take() };
            (response.status(), layout::frame(&page, &session, notice)).into_response()
        }
        None => response,
    }
}

/// For the pages that ask the cluster: gives them the user's [`Fs`], and a time limit.
pub(crate) async fn require_quorum(
    Extension(user): Extension<User>,
    mut request: Request,
    next: Next,
) -> Result<Response, Error> {
    request.extensions_mut().insert(user.fs.ok_or_else(Error::unavailable)?);
    timeout(PAGE_TIMEOUT, next.run(request)).await.map_err(|_| Error::unavailable())
}

async fn find_user(app: &App, headers: &HeaderMap, patience: Duration) -> Option<User> {
    let session = app.sessions.find(read_cookie(headers, &app.cookie)?)?;
    let Some((identities, key)) = app.identities.as_ref().zip(session.key.as_ref()) else {
        return Some(User { session, fs: Some(app.own.clone()), _caller: None });
    };
    let caller = match timeout(patience, identities.caller(key)).await {
        Ok(Err(error)) if is_rejection(&error) => {
            app.sessions.end(&session);
            return None;
        }
        caller => caller.ok().and_then(Result::ok),
    };
    Some(User { session, fs: caller.as_ref().map(|caller| caller.fs.clone()), _caller: caller })
}

fn is_rejection(error: &weft_client::Error) -> bool {
    matches!(
        error.refusal(),
        Some(Refusal::NoEntry | Refusal::Denied | Refusal::NotTrusted { .. } | Refusal::Invalid { .. })
    )
}

async fn own_name(fs: &Fs) -> String {
    match timeout(PAGE_TIMEOUT / 2, fs.client().whoami()).await {
        Ok(Ok(Whoami::User(user))) => user.name,
        _ => format!("uid {}", fs.cred().uid),
    }
}

async fn check_csrf(request: Request, token: &str) -> Result<Request, Error> {
    if request.method().is_safe() {
        return Ok(request);
    }
    let refused = || {
        Error::new(
            StatusCode::FORBIDDEN,
            "the form is too large, or not from this session: reload the page, and try again",
        )
    };
    let (parts, body) = request.into_parts();
    let body =
        timeout(PAGE_TIMEOUT, to_bytes(body, MAX_FORM_BYTES)).await.ok().and_then(Result::ok).ok_or_else(refused)?;
    let copy = || Request::from_parts(parts.clone(), Body::from(body.clone()));
    let Form(fields) = Form::<Fields>::from_request(copy(), &()).await.map_err(|_| refused())?;
    if fields.get("csrf").is_some_and(|given| is_same(token, given)) { Ok(copy()) } else { Err(refused()) }
}

fn read_cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let all =
        headers.get_all(COOKIE).iter().filter_map(|header| header.to_str().ok()).flat_map(|header| header.split(';'));
    all.filter_map(|cookie| cookie.trim().split_once('=')).find(|(other, _)| *other == name).map(|(_, value)| value)
}

fn cookie(app: &App, suffix: &str, value: &str) -> [(axum::http::HeaderName, String); 1] {
    let secure = if app.options.tls.is_some() { "; Secure" } else { "" };
    [(SET_COOKIE, format!("{}{suffix}={value}; Path=/; HttpOnly; SameSite=Lax{secure}", app.cookie))]
}

/// A target that stays on this site.
fn local(target: &str) -> &str {
    let is_plain = target.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && target.starts_with('/') && !target.starts_with("//") { target } else { "/" }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct SignInForm {
    key: String,
    secret: String,
    next: String,
    csrf: String,
}

pub(crate) async fn sign_in_page(
    State(app): State<App>,
    headers: HeaderMap,
    Query(form): Query<SignInForm>,
) -> Response {
    form_page(&app, &headers, &form.next, None)
}

/// Before there is a session, the CSRF token is kept in a cookie of its own.
fn form_page(app: &App, headers: &HeaderMap, next: &str, failure: Option<Error>) -> Response {
    let known = read_cookie(headers, &format!("{}-csrf", app.cookie)).filter(|token| token.len() == new_token().len());
    let (csrf, status) =
        (known.map_or_else(new_token, String::from), failure.as_ref().map_or(StatusCode::OK, |error| error.status));
    let body = html! {
        h1 { "Sign in to Weft" }
        @if let Some(error) = failure { (layout::banner(&Err(error.message))) }
        @if app.identities.is_some() {
            form.stack method="post" action="/sign-in" {
                input type="hidden" name="csrf" value=(csrf);
                input type="hidden" name="next" value=(next);
                label { "Access key" input name="key" required autofocus autocomplete="username"; }
                label { "Secret" input name="secret" type="password" required autocomplete="current-password"; }
                button.primary { "Sign in" }
            }
            p.muted { "You get a key with " code { "weft key create" } "." }
        } @else {
            p { "Open the link that " code { "weft ui" } " printed. It has the token that signs you in." }
        }
    };
    (status, cookie(app, "-csrf", &csrf), layout::document("Sign in", html! { main.sign-in { (body) } }))
        .into_response()
}

pub(crate) async fn sign_in(
    State(app): State<App>,
    Extension(Peer(from)): Extension<Peer>,
    headers: HeaderMap,
    Form(form): Form<SignInForm>,
) -> Response {
    let (key, refused) = (form.key.trim(), |why| Error::new(StatusCode::FORBIDDEN, why));
    let check = async {
        let identities = app.identities.as_ref().ok_or_else(|| refused("this console takes no access keys"))?;
        if !read_cookie(&headers, &format!("{}-csrf", app.cookie)).is_some_and(|token| is_same(token, &form.csrf)) {
            return Err(refused("the form has expired, or cookies are off: try again"));
        } else if !app.sessions.attempt(from, Instant::now()) {
            return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, "too many attempts: wait a minute"));
        }
        let caller = async {
            identities.verify(key, form.secret.trim().as_bytes()).await?;
            identities.caller(key).await
        };
        match timeout(PAGE_TIMEOUT / 2, caller).await {
            Ok(Ok(caller)) => Ok(caller.name),
            Ok(Err(error)) if is_rejection(&error) => {
                Err(refused("the key or its secret is wrong, or the key was revoked"))
            }
            _ => Err(Error::unavailable()),
        }
    };
    match check.await {
        Ok(name) => {
            app.sessions.forgive(from);
            (cookie(&app, "", &app.sessions.begin(Some(key.into()), name).id), Redirect::to(local(&form.next)))
                .into_response()
        }
        Err(error) => form_page(&app, &headers, &form.next, Some(error)),
    }
}

pub(crate) async fn sign_out(State(app): State<App>, Extension(user): Extension<User>) -> Redirect {
    app.sessions.end(&user.session);
    Redirect::to("/sign-in")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_redirect_stays_on_this_site() {
        for target in ["//example.org", "/\\example.org", "https://example.org", "/\t/example.org", "/a\r\nb: c", ""] {
            assert_eq!(super::local(target), "/");
        }
        assert_eq!(super::local("/files/a%20b?after=c"), "/files/a%20b?after=c");
    }
}
