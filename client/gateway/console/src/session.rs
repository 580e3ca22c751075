//! The sessions that this console knows of, and the rate limit for sign-in attempts.
//!
//! A session is a hidden access key in the cluster, so this is only a cache. The exceptions, which exist only here, are
//! those of `weft ui`, of a standby, of a cluster below feature level 10, and of one that has just lost its quorum.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::hmac;
use subtle::ConstantTimeEq;

use crate::tasks::Tasks;

pub(crate) const LIFETIME: Duration = Duration::from_secs(12 * 3600);
const MAX_SESSIONS: usize = 10_000;
const MAX_SESSIONS_PER_KEY: usize = 32;
const ATTEMPT_WINDOW: Duration = Duration::from_secs(60);
const MAX_SOURCES: usize = 10_000;
/// More than the id of any key has.
const MAX_KEY_CHARS: usize = 64;

/// 128 random bits, in hexadecimal.
pub fn new_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

pub(crate) fn is_same(secret: &str, given: &str) -> bool {
    secret.as_bytes().ct_eq(given.as_bytes()).into()
}

/// Whose session it is.
pub(crate) struct Holder {
    /// The access key; `None` for the console's own user.
    pub(crate) key: Option<String>,
    pub(crate) user: String,
    /// Whether to offer the pages for administrators. The cluster decides what they show.
    pub(crate) is_admin: bool,
}

pub(crate) struct Session {
    /// The value of its cookie.
    pub(crate) id: String,
    pub(crate) key: Option<String>,
    pub(crate) user: String,
    pub(crate) is_admin: bool,
    pub(crate) csrf: String,
    pub(crate) tasks: Tasks,
    /// It stays in the cache after its end, because its key may still be cached as valid.
    has_ended: AtomicBool,
    began: Instant,
}

impl Session {
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }
}

/// The cookie of a session that the cluster stores.
pub(crate) fn stored_id(key: &str, secret: &str) -> String {
    format!("{key}.{secret}")
}

/// The key and secret in a [`stored_id`].
pub(crate) fn parse_stored_id(id: &str) -> Option<(&str, &str)> {
    id.split_once('.')
}

#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<String, Arc<Session>>>);

impl Sessions {
    pub(crate) fn begin(&self, id: String, holder: Holder) -> Arc<Session> {
        let Holder { key, user, is_admin } = holder;
        let mut open = self.0.lock();
        open.retain(|_, session| session.began.elapsed() < LIFETIME);

        // One key cannot sign the others out.
        let is_greedy = open.values().filter(|session| session.key == key).count() >= MAX_SESSIONS_PER_KEY;
        let evictable = open.values().filter(|old| if is_greedy { old.key == key } else { open.len() >= MAX_SESSIONS });
        if let Some(oldest) = evictable.min_by_key(|old| old.began).cloned() {
            open.remove(&oldest.id);
        }

        let csrf = csrf_token(&id);
        let tasks = Tasks::default();
        let session = Session { id, key, user, is_admin, csrf, tasks, has_ended: false.into(), began: Instant::now() };
        open.entry(session.id.clone()).or_insert(Arc::new(session)).clone()
    }

    pub(crate) fn find(&self, id: &str) -> Option<Arc<Session>> {
        self.0.lock().get(id).filter(|session| session.began.elapsed() < LIFETIME).cloned()
    }
}

/// Every gateway derives the same token, and a page that shows it does not reveal the cookie.
fn csrf_token(id: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, id.as_bytes()), b"csrf");
    hex::encode(&tag.as_ref()[..16])
}

/// A network, and the id of the key that it tries, if any.
type Source = (IpAddr, String);

/// A limit on attempts for each source and minute.
pub(crate) struct Attempts {
    limit: u32,
    /// The attempts of each source, and the time of the first.
    counts: Mutex<HashMap<Source, (u32, Instant)>>,
}

impl Attempts {
    pub(crate) fn new(limit: u32) -> Attempts {
        Attempts { limit, counts: Mutex::default() }
    }

    /// Counts an attempt before it is checked, so that parallel ones count too. Returns whether it may go on.
    pub(crate) fn admit(&self, from: IpAddr, now: Instant) -> bool {
        self.admit_key(from, "", now)
    }

    /// Counts each key apart, because all users behind a proxy have one address.
    pub(crate) fn admit_key(&self, from: IpAddr, key: &str, now: Instant) -> bool {
        let mut counts = self.counts.lock();
        counts.retain(|_, (_, first)| now - *first < ATTEMPT_WINDOW);

        // If a full table refused newcomers, invented keys would lock everyone out.
        if counts.len() >= MAX_SOURCES
            && let Some(least) = counts.iter().min_by_key(|(_, tries)| **tries).map(|(source, _)| source.clone())
        {
            counts.remove(&least);
        }

        let (count, _) = counts.entry(source(from, key)).or_insert((0, now));
        *count = count.saturating_add(1);
        *count <= self.limit
    }

    /// Takes back an attempt that succeeded.
    pub(crate) fn forgive(&self, from: IpAddr, key: &str) {
        self.counts.lock().entry(source(from, key)).and_modify(|(count, _)| *count = count.saturating_sub(1));
    }
}

fn source(from: IpAddr, key: &str) -> Source {
    (network(from), key.chars().take(MAX_KEY_CHARS).collect())
}

/// One machine may have a whole IPv6 /64.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_limited_for_each_network_and_minute() {
        let attempts = Attempts::new(10);
        let now = Instant::now();
        let attempt = |from: &str, now| attempts.admit(from.parse().unwrap(), now);
        assert_eq!((0..20).filter(|nth| attempt(&format!("fd00::{nth}"), now)).count(), 10);
        assert!(attempt("fd01::1", now) && attempt("fd00::1", now + ATTEMPT_WINDOW));
    }

    #[test]
    fn one_keys_failures_do_not_lock_out_another() {
        let attempts = Attempts::new(1);
        let now = Instant::now();
        let admitted = ["a", "a", "b"].map(|key| attempts.admit_key(IpAddr::from([127, 0, 0, 1]), key, now));
        assert_eq!(admitted, [true, false, true]);
    }

    #[test]
    fn a_key_displaces_only_its_own_sessions() {
        let sessions = Sessions::default();
        let begin = |key: &str| {
            sessions.begin(new_token(), Holder { key: Some(key.into()), user: key.into(), is_admin: false })
        };
        let other = begin("a");
        let first = begin("b");
        (0..MAX_SESSIONS_PER_KEY).for_each(|_| drop(begin("b")));
        assert!(sessions.find(&other.id).is_some() && sessions.find(&first.id).is_none());
    }
}
