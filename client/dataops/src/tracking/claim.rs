//! Makes a request that creates something count once, although MLflow's requests have no idempotency key.
//!
//! A request locks a marker file that is named after its content, and derives the new object's id from that file. The
//! marker is removed only once the result is on its way to the client. A retry therefore finds the marker, through any
//! gateway, and the object with it. An equal request that is made on purpose afterwards does not.

use serde::Serialize;

use crate::dir::{Dir, encode};
use crate::error::{Error, Result};
use crate::release::FileLock;
use crate::release::content::sha256;

/// What a request does if an equal one was answered while it waited.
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

impl Claim {
    pub(super) async fn take(dir: Dir, request: &impl Serialize, overlap: Overlap) -> Result<Claim> {
        let cred = dir.fs.cred();
        let marker = format!("request-{}", sha256(encode(&(cred.principal.0, cred.uid, request))));
        loop {
            let (lock, attr) = dir.lock(&marker).await?;
            let is_open = dir.entry(&marker).await?.is_some_and(|now| now.ino == attr.ino);
            if !is_open && overlap == Overlap::Separate {
                continue;
            }

            let hash = sha256(encode(&(&marker, attr.ino.0, attr.btime.secs, attr.btime.nanos)));
            let nonce = u128::from_str_radix(&hash[..32], 16).expect("a hash is hexadecimal");
            return Ok(Claim { dir, marker: is_open.then_some(marker), nonce, _lock: lock });
        }
    }

    /// Call it with no further step before the reply. The marker goes in the background, while the reply is sent. After
    /// a passing failure it stays: the object may exist, and the client will retry.
    pub(super) fn conclude<T>(self, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(Error::is_transient) {
            return result;
        }
        tokio::spawn(async move {
            let claim = self;
            if let Some(marker) = &claim.marker
                && let Err(error) = claim.dir.remove(marker).await
            {
                tracing::warn!(%error, "an equal request will be taken for a retry");
            }
        });
        result
    }
}
