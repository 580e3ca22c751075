//! Makes a request that creates something count once.
//!
//! With an idempotency key, the new object's id follows from the key, and a marker file only serialises the attempts.
//!
//! Without one, a retry looks like an equal request that is made on purpose. The marker is then named after the
//! request's content, and the id follows from that file, which is removed just before the reply. An equal request thus
//! gets the same object only if no caller has been told its id. After a lost reply it makes a second one, which loses
//! nothing, whereas two callers of one run would overwrite each other.

use serde::Serialize;

use super::Tracking;
use crate::dir::{Dir, encode};
use crate::error::{Error, Result};
use crate::release::FileLock;
use crate::release::content::sha256;

/// What a request without a key does if an equal one was answered while it waited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overlap {
    /// It creates its own object: parallel workers start equal runs.
    Separate,
    /// It shares the result: the work is slow, so it is a retry after a timeout.
    Join,
}

/// The right to carry out a request. Dropping it leaves the marker for a retry.
pub(super) struct Claim {
    dir: Dir,
    /// `None` if an equal request has removed it.
    marker: Option<String>,
    /// The same for a request and its retries.
    pub(super) nonce: u128,
    _lock: FileLock,
}

impl Tracking {
    /// For one call that creates an experiment, a run, a logged model, a registered model or a version. If this user
    /// repeats the call with the same key, in any process, it gives the first one's result.
    #[must_use]
    pub fn with_idempotency_key(self, key: &str) -> Tracking {
        Tracking { request_id: Some(self.hash_with_user(&("key", key))), ..self }
    }

    /// Whether an object that has stored this id was created by an earlier attempt of the present request.
    pub(super) fn is_retry_of(&self, request_id: Option<&str>) -> bool {
        request_id.is_some() && request_id == self.request_id.as_deref()
    }

    pub(super) async fn claim(&self, dir: Dir, request: &impl Serialize, overlap: Overlap) -> Result<Claim> {
        let name = self.request_id.clone().unwrap_or_else(|| self.hash_with_user(request));
        let marker = format!("request-{name}");
        let may_join = overlap == Overlap::Join && self.request_id.is_none();

        loop {
            let (lock, attr) = dir.lock(&marker).await?;
            let is_open = dir.entry(&marker).await?.is_some_and(|now| now.ino == attr.ino);
            if !is_open && !may_join {
                continue;
            }

            let hash = match &self.request_id {
                Some(id) => id.clone(),
                None => sha256(encode(&(&marker, attr.ino.0, attr.btime.secs, attr.btime.nanos))),
            };
            let nonce = u128::from_str_radix(&hash[..32], 16).expect("a hash is hexadecimal");
            return Ok(Claim { dir, marker: is_open.then_some(marker), nonce, _lock: lock });
        }
    }

    fn hash_with_user(&self, value: &impl Serialize) -> String {
        let cred = self.fs.cred();
        sha256(encode(&(cred.principal.0, cred.uid, value)))
    }
}

impl Claim {
    /// Removes the marker. Call it with no further step before the reply. After a passing failure the marker stays: the
    /// object may exist, and the client may retry.
    pub(super) async fn conclude<T>(self, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(Error::is_transient) {
            return result;
        }

        let Some(marker) = &self.marker else { return result };
        let removed = self.dir.remove(marker).await;
        result.and_then(|value| removed.map(|()| value))
    }
}
