//! The HTTP layer below `object_store`: it times out on silence, and repeats requests with exponential backoff.
//!
//! Every request that Weft sends may be repeated. The callers of a conditional write compare what is stored.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::uplink::{Uplink, Upload};
use crate::seal::random;

/// A connection without progress is given up after this long.
pub(super) const SILENCE: Duration = Duration::from_millis(if cfg!(test) { 1000 } else { 20_000 });
/// How long a request is repeated while the store throttles. A backup waits as long for an outage.
const PATIENCE: Duration = Duration::from_secs(300);
/// The attempts in any other case.
const ATTEMPTS: u32 = 4;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(8);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// A larger body may take longer than [`SILENCE`] to send.
const SMALL_BODY_BYTES: usize = 16 << 10;

/// The state of the way to one store.
pub(crate) struct Link {
    url: String,
    is_interactive: bool,
    uplink: Mutex<Uplink>,
    throttled_at: Mutex<Option<Instant>>,
    warned_at: Mutex<Option<Instant>>,
}

impl Link {
    pub(super) fn new(url: &str, is_interactive: bool) -> Link {
        Link {
            url: url.into(),
            is_interactive,
            uplink: Mutex::default(),
            throttled_at: Mutex::default(),
            warned_at: Mutex::default(),
        }
    }

    /// Whether the store has just asked for fewer requests.
    pub(crate) fn is_throttled(&self) -> bool {
        self.throttled_at.lock().is_some_and(|at| at.elapsed() < 2 * MAX_PAUSE)
    }

    fn warn(&self, setback: &Setback) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let why = if setback.is_throttling { "asks for fewer requests" } else { "fails or does not answer" };
            tracing::warn!("{} {why}; trying again for up to {} minutes", self.url, PATIENCE.as_secs() / 60);
        }
    }
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.url)
    }
}

#[derive(Debug)]
pub(super) struct Connector(pub(super) Arc<Link>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service {
            link: self.0.clone(),
            options: options.clone(),
            clients: Default::default(),
            has_answered: AtomicBool::new(false),
        }))
    }
}

/// The client of one server: the store, or the source of its credentials.
#[derive(Debug)]
struct Service {
    link: Arc<Link>,
    options: ClientOptions,
    /// For small requests, and for uploads. Each reads the system's certificates, so it is made when it is needed.
    clients: [OnceLock<HttpClient>; 2],
    /// Until then, a failure is more likely a wrong address than an outage.
    has_answered: AtomicBool,
}

/// An attempt that may succeed if it is repeated.
struct Setback {
    cause: Box<dyn std::error::Error + Send + Sync>,
    is_throttling: bool,
}

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut first_failure = None;
        let mut attempts = 0;
        loop {
            let setback = match self.attempt(request.clone()).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(setback)) => setback,
                Err(error) if error.kind() == HttpErrorKind::InvalidRequest => return Err(error),
                Err(error) => Setback { cause: error.into(), is_throttling: false },
            };
            attempts += 1;

            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            let is_patient = setback.is_throttling
                || self.link.is_throttled()
                || !self.link.is_interactive && self.has_answered.load(Ordering::Relaxed);
            if attempts >= ATTEMPTS {
                if !is_patient || failing_for >= PATIENCE {
                    // The library repeats no error of this kind.
                    return Err(HttpError::new_boxed(HttpErrorKind::Unknown, setback.cause));
                }
                self.link.warn(&setback);
            }

            let pause = (FIRST_PAUSE * (1 << attempts.min(10))).min(MAX_PAUSE);
            tokio::time::sleep(pause.mul_f32(0.5 + f32::from(random::<1>()[0]) / 512.0)).await;
        }
    }
}

impl Service {
    async fn attempt(&self, request: HttpRequest) -> Result<Result<HttpResponse, Setback>, HttpError> {
        let is_upload = request.body().content_length() > SMALL_BODY_BYTES;
        let response =
            if is_upload { self.upload(request).await? } else { self.client(false)?.execute(request).await? };
        self.has_answered.store(true, Ordering::Relaxed);

        let status = response.status();
        let may_pass = matches!(status.as_u16(), 408 | 429 | 500 | 502..);
        // Only a download of an object is resumed if it breaks off, so all else is read here.
        if !may_pass && !is_upload && response.headers().contains_key("etag") {
            return Ok(Ok(response));
        }

        let (head, body) = response.into_parts();
        let body =
            if is_upload { timeout(SILENCE, body.bytes()).await.map_err(|_| silent())? } else { body.bytes().await }?;
        let text = String::from_utf8_lossy(if status.is_success() { &[] } else { &body });
        // S3 answers so to an upload that has stalled.
        if !may_pass && !text.contains("<Code>RequestTimeout<") {
            return Ok(Ok(HttpResponse::from_parts(head, body.into())));
        }

        let has_code = ["<Code>SlowDown", "<Code>ServerBusy"].iter().any(|code| text.contains(code));
        let is_throttling = has_code || status.as_u16() == 429;
        if is_throttling {
            *self.link.throttled_at.lock() = Some(Instant::now());
        }
        Ok(Err(Setback { cause: format!("{status} {text}").trim_end().into(), is_throttling }))
    }

    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let client = self.client(true)?;
        let uplink = &self.link.uplink;
        let upload = uplink.lock().begin(request.body().content_length() as u64);
        let mut sending = Sending { uplink, upload };

        let began = Instant::now();
        let mut reply = std::pin::pin!(client.execute(request));
        loop {
            let outcome = timeout(SILENCE / 20, &mut reply).await;
            let mut uplink = uplink.lock();
            let allowance = uplink.allowance(&mut sending.upload);

            if let Ok(response) = outcome {
                if response.as_ref().is_ok_and(|response| response.status().is_success()) {
                    uplink.note_success(&sending.upload, began.elapsed());
                }
                return response;
            } else if began.elapsed() > SILENCE + allowance {
                uplink.note_timeout(&sending.upload);
                return Err(silent());
            }
        }
    }

    fn client(&self, is_upload: bool) -> Result<&HttpClient, HttpError> {
        let slot = &self.clients[usize::from(is_upload)];
        if let Some(client) = slot.get() {
            return Ok(client);
        }

        // The read timeout also runs while the request is being sent.
        let options = if is_upload { self.options.clone().with_read_timeout_disabled() } else { self.options.clone() };
        let client = ReqwestConnector::default().connect(&options);
        let client = client.map_err(|error| HttpError::new(HttpErrorKind::InvalidRequest, error))?;
        Ok(slot.get_or_init(|| client))
    }
}

fn silent() -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Timeout, "the store does not answer an upload".into())
}

/// Ends an upload, also if it is cancelled.
struct Sending<'a> {
    uplink: &'a Mutex<Uplink>,
    upload: Upload,
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.uplink.lock().end(&self.upload);
    }
}
