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
use futures::future::BoxFuture;
use maud::html;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;
use weft_client::fs::Fs;
use weft_client::{Caller, Identities, Refusal, Whoami};

use crate::cookies::{Cookie, Notice};
use crate::error::Error;
use crate::layout::{self, Page};
use crate::server::Peer;
use crate::session::{Holder, Session, is_same, new_token, parse_stored_id};
use crate::{App, MAX_FORM_BYTES, SignIn, sign_in, tasks};

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; \
    frame-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";
/// How long a page that needs no quorum waits for the check of a key.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
const UNFINISHED: &str = "This is not finished. Reload the page until it shows the result. If it shows neither progress \
    nor a result, the change may be incomplete.";

type Fields = HashMap<String, String>;

/// The user of a request.
#[derive(Clone)]
pub(crate) struct User {
    pub(crate) session: Arc<Session>,
    /// `None` while the cluster cannot confirm its key.
    pub(crate) fs: Option<Fs>,
    notice: Arc<Mutex<Option<Notice>>>,
    /// Keeps the user's connection open.
    pub(crate) caller: Option<Caller>,
}

impl User {
    /// Shows the result of a change on the page at `to`.
    pub(crate) fn after(&self, result: Result<String, impl Into<Error>>, to: &str) -> Redirect {
        *self.notice.lock() = Some(result.map_err(|error| error.into().message));
        Redirect::to(to)
    }

    /// As [`User::after`], for work that may outlast the request. It goes on then, and later pages report it.
    pub(crate) async fn after_task(
        &self,
        work: BoxFuture<'static, weft_dataops::Result<String>>,
        title: String,
        to: &str,
    ) -> Redirect {
        let user = self.clone();
        let (sender, mut result) = oneshot::channel::<Notice>();
        tokio::spawn(async move {
            let done = work.await;
            if let Err(error) = &done {
                tracing::warn!(%error, user = %user.session.user, "a change in the console failed");
            }
            // The user's connection must outlive the work.
            drop(user);
            // The session may have ended.
            let _ = sender.send(done.map_err(|error| Error::from(error).message));
        });

        let waited = timeout(PAGE_TIMEOUT * 3 / 4, &mut result).await;
        let notice = match waited {
            Ok(Ok(notice)) => notice,
            Ok(Err(_)) => Err(format!("{title} failed: {}", tasks::ABORTED)),
            Err(_) => {
                self.session.tasks.add(title, result);
                Err(UNFINISHED.into())
            }
        };
        *self.notice.lock() = Some(notice);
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
        let session = app.sessions.begin(new_token(), own_holder(&app.own).await);
        let cookie = app.cookies.set(Cookie::Session, &session.id);
        return (cookie, Redirect::to(local(request.uri().path()))).into_response();
    }

    let patience = if matches!(request.uri().path(), "/" | "/nodes") { CHECK_TIMEOUT } else { PAGE_TIMEOUT };
    let address = request.extensions().get::<Peer>().map(|peer| peer.0);
    let found = find_user(&app, request.headers(), address, patience).await;
    let user = match found {
        Ok(Some(user)) => user,
        Ok(None) => {
            let wanted = urlencoding::encode(page_after_sign_in(&request, &query));
            return Redirect::to(&format!("/sign-in?next={wanted}")).into_response();
        }
        // Without a redirect, a reload tries the same session again.
        Err(cause) => {
            let error = cluster_failure("check your session", cause);
            return sign_in::page(&app, request.headers(), page_after_sign_in(&request, &query), Some(error));
        }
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
        let page = if app.monitor.is_standby() { page.on_standby() } else { page };
        let shown = waiting.is_some().then(|| app.cookies.clear(Cookie::Notice));
        // A refresh replaces only the body, so it must not take the results.
        let tasks = if is_refresh {
            html! {}
        } else {
            user.session.tasks.report()
        };
        return (response.status(), shown, layout::frame(&page, &user.session, waiting, &tasks)).into_response();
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

fn page_after_sign_in<'a>(request: &'a Request, query: &Fields) -> &'a str {
    let can_repeat = request.method() == Method::GET && !query.contains_key("token");
    request.uri().path_and_query().filter(|_| can_repeat).map_or("/", |wanted| wanted.as_str())
}

/// `None` if the request has no valid session, and an error if the cluster cannot tell.
async fn find_user(
    app: &App,
    headers: &HeaderMap,
    address: Option<IpAddr>,
    patience: Duration,
) -> Result<Option<User>, Error> {
    let Some(session) = find_session(app, headers, patience).await? else { return Ok(None) };
    if session.has_ended() {
        return Ok(None);
    }

    let Some((identities, key)) = app.identities.as_ref().zip(session.key.as_ref()) else {
        return Ok(Some(User { session, fs: Some(app.own.clone()), notice: Arc::default(), caller: None }));
    };

    let caller = match timeout(patience, identities.caller_via(key, "console", address)).await {
        Ok(Err(error)) if is_invalid_key(&error) => return Ok(None),
        Ok(Err(error)) if is_rejection(&error) => return Err(error.into()),
        caller => caller.ok().and_then(Result::ok),
    };

    let fs = caller.as_ref().map(|caller| caller.fs.clone());
    Ok(Some(User { session, fs, notice: Arc::default(), caller }))
}

async fn find_session(app: &App, headers: &HeaderMap, patience: Duration) -> Result<Option<Arc<Session>>, Error> {
    let Some(id) = app.cookies.read(headers, Cookie::Session) else { return Ok(None) };
    if let Some(session) = app.sessions.find(&id) {
        return Ok(Some(session));
    }

    let Some(identities) = &app.identities else { return Ok(None) };
    match timeout(patience, restore(app, identities, id)).await {
        Ok(Ok(session)) => Ok(session),
        Ok(Err(error)) if is_invalid_key(&error) => Ok(None),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(Error::unavailable()),
    }
}

/// Takes up a session that began at another gateway, or before a restart.
async fn restore(app: &App, identities: &Identities, id: String) -> weft_client::Result<Option<Arc<Session>>> {
    let Some((key, secret)) = parse_stored_id(&id) else { return Ok(None) };
    identities.verify(key, secret.as_bytes()).await?;
    if !identities.details(key).await?.is_session {
        return Ok(None);
    }

    let caller = identities.caller(key).await?;
    let holder = holder(&caller.fs, Some(key.into())).await?;
    Ok(Some(app.sessions.begin(id, holder)))
}

/// Whether the key is unknown, expired or revoked, or its secret is wrong.
pub(crate) fn is_invalid_key(error: &weft_client::Error) -> bool {
    error.refusal() == Some(&Refusal::NoEntry)
}

/// Whether the cluster has answered, and refuses the gateway or its user.
fn is_rejection(error: &weft_client::Error) -> bool {
    matches!(error.refusal(), Some(Refusal::Denied | Refusal::NotTrusted { .. } | Refusal::Invalid { .. }))
}

/// Logs a failure that is not the person's fault, and words it for them.
pub(crate) fn cluster_failure(action: &str, cause: Error) -> Error {
    tracing::warn!(action, why = cause.message, "the cluster failed a sign-in to the console");
    Error::new(StatusCode::SERVICE_UNAVAILABLE, format!("the gateway could not {action}: {}", cause.message))
}

/// The user that `fs` acts as.
pub(crate) async fn holder(fs: &Fs, key: Option<String>) -> weft_client::Result<Holder> {
    Ok(match fs.client().whoami().await? {
        Whoami::User(user) => Holder { key, is_admin: user.is_admin(), user: user.name },
        Whoami::Plain => holder_by_uid(fs, key),
    })
}

/// The user of `weft ui`, which must open while the cluster is down too.
async fn own_holder(fs: &Fs) -> Holder {
    match timeout(PAGE_TIMEOUT / 2, holder(fs, None)).await {
        Ok(Ok(own)) => own,
        _ => holder_by_uid(fs, None),
    }
}

fn holder_by_uid(fs: &Fs, key: Option<String>) -> Holder {
    Holder { key, user: format!("uid {}", fs.cred().uid), is_admin: false }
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
