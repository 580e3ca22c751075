//! A sign-in at the fake cluster: the credential and the clock of the user's machine, and the nodes' check of them.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::refusal::{Reason, Refusal};
use weft_core::time::Timestamp;

use super::Fake;
use crate::env::{Clock, Dial, Link};

const START_S: i64 = 1_700_000_000;

pub(crate) struct SignIn {
    began: Instant,
    /// How far the machine's clock is ahead of the cluster's.
    skew_s: i64,
    terms: Mutex<Terms>,
}

#[derive(Clone, Copy, Default)]
struct Terms {
    until_s: i64,
    /// The expiry of a credential that the client has not read yet.
    unread_until_s: Option<i64>,
    suspended_s: i64,
    is_revoked: bool,
}

impl Fake {
    /// Makes all clients that connect from now on use one credential.
    pub(crate) fn sign_in(&self, lifetime_s: i64, skew_s: i64) -> Arc<SignIn> {
        let sign_in = Arc::new(SignIn { began: Instant::now(), skew_s, terms: Mutex::default() });
        sign_in.renew(lifetime_s);
        self.state.lock().sign_in = Some(sign_in.clone());
        sign_in
    }
}

impl SignIn {
    pub(crate) fn renew(&self, lifetime_s: i64) {
        let until_s = self.cluster_time().secs + lifetime_s;
        self.terms.lock().until_s = until_s;
    }

    /// Like `renew`, but the client gets the credential only when it looks for one.
    pub(crate) fn replace_file(&self, lifetime_s: i64) {
        let until_s = self.cluster_time().secs + lifetime_s;
        self.terms.lock().unread_until_s = Some(until_s);
    }

    /// Advances the wall clocks, and not the monotonic one.
    pub(crate) fn suspend(&self, seconds: i64) {
        self.terms.lock().suspended_s += seconds;
    }

    pub(crate) fn revoke(&self) {
        self.terms.lock().is_revoked = true;
    }

    pub(super) fn cluster_time(&self) -> Timestamp {
        Timestamp { secs: START_S + self.terms.lock().suspended_s, nanos: 0 }.after(self.began.elapsed())
    }

    pub(super) fn check(&self) -> Result<(), Refusal> {
        let terms = *self.terms.lock();
        if terms.is_revoked {
            return Err(Refusal::new(Reason::UserRevoked, "ada"));
        }
        if self.cluster_time().secs >= terms.until_s {
            return Err(Refusal::new(Reason::CredentialExpired, "ada"));
        }
        Ok(())
    }
}

impl Clock for SignIn {
    fn now(&self) -> Timestamp {
        let time = self.cluster_time();
        Timestamp { secs: time.secs + self.skew_s, ..time }
    }
}

#[async_trait::async_trait]
impl Dial for SignIn {
    async fn dial(&self, _addr: &str) -> io::Result<Link> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn shown_until(&self) -> Option<i64> {
        Some(self.terms.lock().until_s)
    }

    async fn reload(&self) {
        let mut terms = self.terms.lock();
        terms.until_s = terms.unread_until_s.take().unwrap_or(terms.until_s);
    }
}
