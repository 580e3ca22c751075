//! In-memory sessions, and the rate limit for sign-in attempts.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use subtle::ConstantTimeEq;

const LIFETIME: Duration = Duration::from_secs(12 * 3600);
const MAX_SESSIONS: usize = 10_000;
const MAX_SESSIONS_PER_KEY: usize = 32;
const MAX_ATTEMPTS: u32 = 10;
const ATTEMPT_WINDOW: Duration = Duration::from_secs(60);
const MAX_ADDRESSES: usize = 10_000;

/// 128 random bits, in hexadecimal.
pub fn new_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

pub(crate) fn is_same(secret: &str, given: &str) -> bool {
    secret.as_bytes().ct_eq(given.as_bytes()).into()
}

pub(crate) struct Session {
    /// The value of its cookie.
    pub(crate) id: String,
    /// The access key; `None` for the console's own user.
    pub(crate) key: Option<String>,
    pub(crate) user: String,
    pub(crate) csrf: String,
    /// The result of the last change, for the next page.
    pub(crate) notice: Mutex<Option<Result<String, String>>>,
    began: Instant,
}

#[derive(Default)]
pub(crate) struct Sessions {
    open: Mutex<HashMap<String, Arc<Session>>>,
    /// The failed attempts of each address, and the time of the first.
    attempts: Mutex<HashMap<IpAddr, (u32, Instant)>>,
}

impl Sessions {
    pub(crate) fn begin(&self, key: Option<String>, user: String) -> Arc<Session> {
        let mut open = self.open.lock();
        open.retain(|_, session| session.began.elapsed() < LIFETIME);
        // One key cannot sign the others out.
        let is_greedy = open.values().filter(|session| session.key == key).count() >= MAX_SESSIONS_PER_KEY;
        let evictable = open.values().filter(|old| if is_greedy { old.key == key } else { open.len() >= MAX_SESSIONS });
        if let Some(oldest) = evictable.min_by_key(|old| old.began).cloned() {
            open.remove(&oldest.id);
        }
        let (id, csrf, notice) = (new_token(), new_token(), Mutex::default());
        let session = Arc::new(Session { id: id.clone(), key, user, csrf, notice, began: Instant::now() });
        open.insert(id, session.clone());
        session
    }

    pub(crate) fn find(&self, id: &str) -> Option<Arc<Session>> {
        self.open.lock().get(id).filter(|session| session.began.elapsed() < LIFETIME).cloned()
    }

    pub(crate) fn end(&self, session: &Session) {
        self.open.lock().remove(&session.id);
    }

    /// Counts an attempt before it is checked, so that parallel ones count too. Returns whether it may go on.
    pub(crate) fn attempt(&self, from: IpAddr, now: Instant) -> bool {
        let mut attempts = self.attempts.lock();
        attempts.retain(|_, (_, first)| now - *first < ATTEMPT_WINDOW);
        if attempts.len() >= MAX_ADDRESSES {
            return false;
        }
        let (count, _) = attempts.entry(network(from)).or_insert((0, now));
        *count = count.saturating_add(1);
        *count <= MAX_ATTEMPTS
    }

    /// Takes back an attempt that succeeded.
    pub(crate) fn forgive(&self, from: IpAddr) {
        self.attempts.lock().entry(network(from)).and_modify(|(count, _)| *count = count.saturating_sub(1));
    }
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
        let (sessions, now) = (Sessions::default(), Instant::now());
        let attempt = |from: &str, now| sessions.attempt(from.parse().unwrap(), now);
        assert_eq!((0..20).filter(|nth| attempt(&format!("fd00::{nth}"), now)).count(), 10);
        assert!(attempt("fd01::1", now) && attempt("fd00::1", now + ATTEMPT_WINDOW));
    }

    #[test]
    fn a_key_displaces_only_its_own_sessions() {
        let sessions = Sessions::default();
        let begin = |key: &str| sessions.begin(Some(key.into()), key.into());
        let (other, first) = (begin("a"), begin("b"));
        (0..MAX_SESSIONS_PER_KEY).for_each(|_| drop(begin("b")));
        assert!(sessions.find(&other.id).is_some() && sessions.find(&first.id).is_none());
    }
}
