//! Callers with access keys, who need the right to read the version that answers them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use weft_client::fs::Fs;
use weft_client::{Caller, Identities, Refusal};
use weft_listener::{Body, text};

use super::ServeSettings;
use super::pool::Pool;
use super::supervisor::Id;
use crate::error::{Result, optional};
use crate::governance::now_s;
use crate::path::join;
use crate::release::{Ledger, MANIFEST};

/// How long a right is trusted without asking the cluster, which bounds the delay of its withdrawal.
const RIGHT_TTL: Duration = Duration::from_secs(3);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const PLAINTEXT: &str = "under a strict policy callers need a key, which would cross the network \
    unencrypted: serve with --tls-cert and --tls-key, or --allow-plaintext";

pub(super) struct Keys {
    pub(super) identities: Identities,
    /// For every version, and not only under a strict policy.
    pub(super) are_required: bool,
    /// Whether callers may send them to this port.
    pub(super) are_accepted: bool,
    /// Why the endpoint's own user can check none.
    pub(super) obstacle: Option<&'static str>,
    path: String,
    /// When each key was found to have the right to read a version.
    allowed: Mutex<BTreeMap<(String, Id), Instant>>,
}

/// A caller whose key is valid.
pub(super) struct Authenticated {
    key: String,
    pub(super) caller: Caller,
}

/// Why a caller is turned away.
pub(super) enum Rejection {
    NoKey,
    BadKey,
    Plaintext,
    Obstacle(&'static str),
    Denied(String),
    /// The rights at the path are those of another model.
    Replaced,
    /// The cluster cannot tell.
    Unknown,
}

impl Keys {
    pub(super) fn new(own: Fs, settings: &ServeSettings, is_loopback: bool, path: &str) -> Keys {
        let obstacle = own.client().obstacle_to_keys();
        let identities = match &settings.require_key {
            Some(connect) => Identities::new(own, connect.clone()),
            None => Identities::with_defaults(own),
        };
        let are_required = settings.require_key.is_some();
        let are_accepted = are_required || is_loopback || settings.tls.is_some() || settings.allow_plaintext;
        Keys { identities, are_required, are_accepted, obstacle, path: path.into(), allowed: Mutex::default() }
    }

    /// Takes the key out of the headers, so that the model server never sees it.
    pub(super) async fn authenticate(&self, headers: &mut HeaderMap, from: IpAddr) -> Result<Authenticated, Rejection> {
        if let Some(why) = self.obstacle {
            return Err(Rejection::Obstacle(why));
        }
        if !self.are_accepted {
            return Err(Rejection::Plaintext);
        }

        let given = headers.remove(header::AUTHORIZATION);
        let (key, secret) = given.as_ref().and_then(parse).ok_or(Rejection::NoKey)?;

        let find = async {
            self.identities.verify(&key, secret.as_bytes()).await?;
            self.identities.caller_via(&key, "endpoint", Some(from)).await
        };
        match timeout(CHECK_TIMEOUT, find).await {
            Ok(Ok(caller)) => Ok(Authenticated { key, caller }),
            Ok(Err(error)) if error.refusal() == Some(&Refusal::NoEntry) => Err(Rejection::BadKey),
            _ => Err(Rejection::Unknown),
        }
    }

    pub(super) async fn authorize(&self, who: &Authenticated, pool: &Pool) -> Result<(), Rejection> {
        let entry = (who.key.clone(), pool.id);
        if self.allowed.lock().get(&entry).is_some_and(|asked| asked.elapsed() < RIGHT_TTL) {
            return Ok(());
        }

        let asked = Instant::now();
        match timeout(CHECK_TIMEOUT, Box::pin(self.read_as(&who.caller.fs, pool))).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => return Err(Rejection::Replaced),
            Ok(Err(error)) if error.refusal().is_some() || error.is_gone() => {
                return Err(Rejection::Denied(format!("{} may not read {}", who.caller.name, self.path)));
            }
            _ => return Err(Rejection::Unknown),
        }

        let mut allowed = self.allowed.lock();
        allowed.retain(|_, asked| asked.elapsed() < RIGHT_TTL);
        allowed.insert(entry, asked);
        Ok(())
    }

    /// Answers can reveal a model's contents, so the audit trail has a caller as a reader of the version or, once that
    /// is retired, of its path.
    async fn read_as(&self, fs: &Fs, pool: &Pool) -> Result<bool> {
        if !self.open_as(fs, pool).await? {
            return Ok(false);
        }

        let version = optional(fs.locate(join(&self.path, pool.id.number)).await)?;
        let read = match version.filter(|dir| dir.found.btime == pool.id.created) {
            Some(version) => version,
            None => fs.locate(&self.path).await?,
        };
        read.volume.report_read(fs.cred(), read.found.ino).await?;
        Ok(true)
    }

    /// The servers decide, and audit it. For a version that was retired while it serves, the right to its path counts,
    /// and the strict policies that it had. Returns whether the path still holds that model.
    async fn open_as(&self, fs: &Fs, pool: &Pool) -> Result<bool> {
        let version = pool.id;
        let ledger = Ledger::open(fs, &self.path).await?;
        if ledger.created != version.ledger {
            return Ok(false);
        }

        optional(fs.open(join(&join(&self.path, version.number), MANIFEST)).await)?;
        if !pool.needs_key() {
            return Ok(true);
        }
        if optional(ledger.version_dir(version.number).await)?.is_some_and(|dir| dir.btime == version.created) {
            return Ok(true);
        }

        let known = fs.client().governance().await?;
        let allows = |policy: &String| {
            known.caller.as_ref().is_some_and(|user| known.rules.decide_inherited(policy, user, now_s()).allows())
        };
        if pool.strict.read().iter().all(allows) {
            Ok(true)
        } else {
            Err(weft_client::Error::from(Refusal::Denied).into())
        }
    }
}

impl Rejection {
    pub(super) fn response(self) -> Response<Body> {
        let why = match self {
            Rejection::NoKey => "send an access key as `Authorization: Bearer KEY:SECRET`: `weft key create` makes one",
            Rejection::BadKey => {
                "the access key is unknown, expired or revoked, or this endpoint may not act for its user"
            }
            Rejection::Denied(why) => return text(StatusCode::FORBIDDEN, why + ": `weft access explain` says why"),
            Rejection::Obstacle(why) => return text(StatusCode::FORBIDDEN, why),
            Rejection::Plaintext => return text(StatusCode::SERVICE_UNAVAILABLE, PLAINTEXT),
            Rejection::Replaced => return text(StatusCode::SERVICE_UNAVAILABLE, "the model is being replaced"),
            Rejection::Unknown => return text(StatusCode::SERVICE_UNAVAILABLE, "the cluster cannot check the key"),
        };
        let mut response = text(StatusCode::UNAUTHORIZED, why);
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"weft\""));
        response
    }
}

/// `Bearer KEY:SECRET`, or the two as the user and password of `Basic`.
fn parse(value: &HeaderValue) -> Option<(String, String)> {
    let (scheme, token) = value.to_str().ok()?.trim().split_once(' ')?;
    let pair = match scheme.to_ascii_lowercase().as_str() {
        "bearer" => token.trim().to_string(),
        "basic" => String::from_utf8(BASE64_STANDARD.decode(token.trim()).ok()?).ok()?,
        _ => return None,
    };
    pair.split_once(':').map(|(key, secret)| (key.into(), secret.into()))
}
