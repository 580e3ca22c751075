//! What every request passes: the check of its host, its session and, for a change, its CSRF token.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, to_bytes};
use axum::extract::{Form, FromRequest, Query, Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use parking_lot::Mutex;
use tokio::time::timeout;
use weft_client::fs::Fs;
use weft_client::{Caller, Identities, Refusal, Whoami};

use crate::cookies::{Cookie, Notice};
use crate::error::Error;
use crate::layout::{self, Page};
use crate::session::{Holder, Session, is_same, new_token, parse_stored_id};
use crate::{App, MAX_FORM_BYTES, SignIn};

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; \
    frame-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";
/// How long a page that needs no quorum waits for the check of a key.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(20);

type Fields = HashMap<String, String>;

/// The user of a request.
#[derive(Clone)]
pub(crate) struct User {
    pub(crate) session: Arc<Session>,
    /// `None` while the cluster cannot confirm its key.
    pub(crate) fs: Option<Fs>,
    notice: Arc<Mutex<Option<Notice>>>,
    /// Keeps the user's connection open.
    _caller: Option<Caller>,
}

impl User {
    /// Shows the result of a change on the page at `to`.
    pub(crate) fn after(&self, result: Result<String, impl Into<Error>>, to: &str) -> Redirect {
        *self.notice.lock() = Some(result.map_err(|error| error.into().message));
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
    if let SignIn::Token(token) = &app.options.sign_in
        && let Some(given) = query.get("token")
        && is_same(token, given)
    {
        let session = app.sessions.begin(new_token(), holder(&app.own, None).await);
        let cookie = app.cookies.set(Cookie::Session, &session.id);
        return (cookie, Redirect::to(local(request.uri().path()))).into_response();
    }

    let patience = if matches!(request.uri().path(), "/" | "/nodes") { CHECK_TIMEOUT } else { PAGE_TIMEOUT };
    let Some(user) = find_user(&app, request.headers(), patience).await else {
        let wanted =
            request.uri().path_and_query().filter(|_| request.method() == Method::GET && !query.contains_key("token"));
        let next = urlencoding::encode(wanted.map_or("/", |wanted| wanted.as_str()));
        return Redirect::to(&format!("/sign-in?next={next}")).into_response();
    };

    let is_refresh = request.headers().contains_key("x-refresh");
    let waiting = app.cookies.read_notice(request.headers()).filter(|_| !is_refresh);
    let mut response = match check_csrf(request, &user.session.csrf).await {
        Ok(mut request) => {
            request.extensions_mut().insert(user.clone());
            next.run(request).await
        }
        Err(error) => error.into_response(),
    };

    if let Some(page) = response.extensions_mut().remove::<Page>() {
        let shown = waiting.is_some().then(|| app.cookies.clear(Cookie::Notice));
        return (response.status(), shown, layout::frame(&page, &user.session, waiting)).into_response();
    }

    let notice = user.notice.lock().take().map(|notice| AppendHeaders(app.cookies.set_notice(notice)));
    (notice, response).into_response()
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
    let id = app.cookies.read(headers, Cookie::Session)?;
    let session = match app.sessions.find(&id) {
        Some(session) => session,
        None => timeout(patience, restore(app, app.identities.as_ref()?, id)).await.ok()??,
    };
    if session.has_ended() {
        return None;
    }

    let Some((identities, key)) = app.identities.as_ref().zip(session.key.as_ref()) else {
        return Some(User { session, fs: Some(app.own.clone()), notice: Arc::default(), _caller: None });
    };

    let caller = match timeout(patience, identities.caller(key)).await {
        Ok(Err(error)) if is_rejection(&error) => return None,
        caller => caller.ok().and_then(Result::ok),
    };

    let fs = caller.as_ref().map(|caller| caller.fs.clone());
    Some(User { session, fs, notice: Arc::default(), _caller: caller })
}

/// Takes up a session that began at another gateway, or before a restart.
async fn restore(app: &App, identities: &Identities, id: String) -> Option<Arc<Session>> {
    let (key, secret) = parse_stored_id(&id)?;
    identities.verify(key, secret.as_bytes()).await.ok()?;
    identities.details(key).await.ok().filter(|details| details.is_session)?;

    let holder = holder(&identities.caller(key).await.ok()?.fs, Some(key.into())).await;
    Some(app.sessions.begin(id, holder))
}

pub(crate) fn is_rejection(error: &weft_client::Error) -> bool {
    matches!(
        error.refusal(),
        Some(Refusal::NoEntry | Refusal::Denied | Refusal::NotTrusted { .. } | Refusal::Invalid { .. })
    )
}

/// The user that `fs` acts as.
pub(crate) async fn holder(fs: &Fs, key: Option<String>) -> Holder {
    let uid = fs.cred().uid;
    match timeout(PAGE_TIMEOUT / 2, fs.client().whoami()).await {
        Ok(Ok(Whoami::User(user))) => Holder { key, is_admin: user.is_admin(), user: user.name },
        _ => Holder { key, user: format!("uid {uid}"), is_admin: false },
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

/// A target that stays on this site.
pub(crate) fn local(target: &str) -> &str {
    let is_plain = target.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && target.starts_with('/') && !target.starts_with("//") { target } else { "/" }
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
