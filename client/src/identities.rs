//! For gateways: from an access key to a client that acts as its user.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use weft_core::time::Timestamp;
use weft_proto::trust::Name;

use crate::env::{Clock, Credential, VerifyError};
use crate::fs::Fs;
use crate::pool::Pool;
use crate::{Client, ClientEnv, ConnectOptions, Cred, Error, KeyDetails, Refusal, Result};

/// How long a key is trusted without asking the cluster, which bounds the delay of a revocation.
const KEY_TTL: Duration = Duration::from_secs(3);
/// Half the lifetime of a user's certificate, so that requests in flight can finish.
const SESSION_TTL: Duration = Duration::from_secs(3600);
/// Connections that are opened at once. Each user has one of these locks, and so never opens two.
const CONNECT_LOCKS: usize = 8;
/// Unknown keys are not cached, so their lookups must not flood the cluster.
const MAX_LOOKUPS: usize = 8;
const UMASK: u16 = 0o022;

/// A key with its secret.
struct Known {
    details: KeyDetails,
    secret: String,
    asked: Instant,
    /// Whether the cluster has been told that the key is in use.
    is_use_noted: AtomicBool,
}

/// A user's connection. It is closed when the last request that uses it ends.
struct Session {
    client: Client,
    opened: Instant,
    /// The expiry of its certificate, which is no later than that of the key that opened it.
    until: i64,
    /// The gateway's own certificate then. That is replaced after a rotation of the CA, and so must this one be.
    opened_by: Option<Arc<Name>>,
}

impl Session {
    fn now_s(&self) -> i64 {
        self.client.shared.parts.clock.now().secs
    }

    /// Whether requests that begin with this key have as long to finish as on a new connection.
    fn suits(&self, key: &KeyDetails, gateway: &Option<Arc<Name>>) -> bool {
        let is_same_gateway = self.opened_by.as_ref().map(Arc::as_ptr) == gateway.as_ref().map(Arc::as_ptr);
        let needed = key.valid_until.map(|until| until.min(self.now_s() + SESSION_TTL.as_secs() as i64 / 2));
        is_same_gateway && self.opened.elapsed() < SESSION_TTL && needed.is_none_or(|needed| needed <= self.until)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let client = self.client.clone();
        // A session that is not ended expires.
        tokio::spawn(async move { client.close().await });
    }
}

/// Counts on from one reading of the cluster's clock.
struct ExtrapolatedClock {
    time: Timestamp,
    read: Instant,
}

impl Clock for ExtrapolatedClock {
    fn now(&self) -> Timestamp {
        self.time.after(self.read.elapsed())
    }

    fn was_suspended_since(&self, at: Instant) -> bool {
        weft_proto::suspend::since(at)
    }
}

/// The user of a request.
#[derive(Clone)]
pub struct Caller {
    /// The namespace, as this user.
    pub fs: Fs,
    /// The user's name or, in a plaintext cluster, its uid.
    pub name: String,
    _session: Option<Arc<Session>>,
    key: Arc<KeyInUse>,
}

/// The key of a running request.
struct KeyInUse {
    gateway: Client,
    id: String,
    asked: Mutex<Instant>,
}

impl Caller {
    /// Fails with [`Refusal::Denied`] if the key has been revoked or has expired. A long transfer calls it for each piece,
    /// and it asks the cluster every few seconds. It may outlast the key of a job by half an hour.
    pub async fn confirm_key(&self) -> Result<()> {
        let now = Instant::now();
        if now < *self.key.asked.lock() + KEY_TTL {
            return Ok(());
        }

        match Box::pin(self.key.gateway.confirm_key(&self.key.id)).await {
            Ok(()) => *self.key.asked.lock() = now,
            Err(Error::Refused(Refusal::NoEntry)) => return Err(Refusal::Denied.into()),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Caches access keys and their users' connections. Calls fail with [`Refusal::NoEntry`] for an invalid key.
pub struct Identities {
    own: Fs,
    options: ConnectOptions,
    keys: Mutex<BTreeMap<String, Arc<Known>>>,
    lookups: Semaphore,
    /// By user id, with the time of last use.
    sessions: Mutex<BTreeMap<u64, (Arc<Session>, Instant)>>,
    max_sessions: usize,
    pool: Arc<Pool>,
    connecting: [tokio::sync::Mutex<()>; CONNECT_LOCKS],
}

impl Identities {
    /// The users that stay connected by default. Beyond them, the least recently used connection is closed.
    pub const DEFAULT_CAPACITY: usize = 1024;

    /// `own` is the gateway's identity, and `options` are for the users' connections.
    pub fn new(own: Fs, options: ConnectOptions) -> Identities {
        Identities {
            own,
            options,
            keys: Mutex::default(),
            lookups: Semaphore::new(MAX_LOOKUPS),
            sessions: Mutex::default(),
            max_sessions: Identities::DEFAULT_CAPACITY,
            pool: Arc::default(),
            connecting: Default::default(),
        }
    }

    /// As [`Identities::new`], with the addresses of `own` and otherwise the default options.
    pub fn with_defaults(own: Fs) -> Identities {
        let options = ConnectOptions::new(own.client().shared.options.addrs.clone());
        Identities::new(own, options)
    }

    /// Keeps this many users connected. They share the read cache of the options; each has its own write buffers.
    #[must_use]
    pub fn with_capacity(self, max_sessions: usize) -> Identities {
        Identities { max_sessions, ..self }
    }

    /// A key's secret, to verify a signature.
    pub async fn secret(&self, id: &str) -> Result<String> {
        Ok(self.key(id).await?.secret.clone())
    }

    /// Checks a secret that was presented as a password, in constant time.
    pub async fn verify(&self, id: &str, secret: &[u8]) -> Result<()> {
        let matches = self.key(id).await?.secret.as_bytes().ct_eq(secret);
        if matches.into() { Ok(()) } else { Err(Refusal::NoEntry.into()) }
    }

    fn key<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Arc<Known>>> {
        Box::pin(async move {
            let cached = || self.keys.lock().get(id).filter(|known| known.asked.elapsed() < KEY_TTL).cloned();
            if let Some(known) = cached() {
                return Ok(known);
            }

            let _permit = self.lookups.acquire().await;
            if let Some(known) = cached() {
                return Ok(known);
            }

            let asked = Instant::now();
            let (details, secret) = self.own.client().look_up_key(id).await?;
            let known = Arc::new(Known { details, secret, asked, is_use_noted: AtomicBool::new(false) });

            let mut keys = self.keys.lock();
            let now = Instant::now();
            keys.retain(|_, known| now < known.asked + KEY_TTL);
            keys.insert(id.into(), known.clone());
            Ok(known)
        })
    }

    /// A key's terms.
    pub async fn details(&self, id: &str) -> Result<KeyDetails> {
        Ok(self.key(id).await?.details.clone())
    }

    /// The user of a key whose secret or signature has been verified.
    pub async fn caller(&self, id: &str) -> Result<Caller> {
        self.caller_via(id, "gateway", None).await
    }

    /// As [`Identities::caller`], with the protocol and the user's address for the audit trail.
    pub async fn caller_via(&self, id: &str, protocol: &str, address: Option<IpAddr>) -> Result<Caller> {
        let known = self.key(id).await?;
        self.note_use(&known);

        let key = &known.details.key;
        // A plaintext cluster has no users, only uids.
        let session = if key.cred.principal.0 == 0 { None } else { Some(self.session(&known.details).await?) };
        let client = session.as_ref().map_or(self.own.client(), |session| &session.client);
        let client = client.on_behalf_of(protocol, id, address);
        let name = if key.user.is_empty() { key.cred.uid.to_string() } else { key.user.clone() };

        let pid = client.origin_tag;
        let fs = Fs::new(client, Cred { umask: UMASK, pid, ..key.cred.clone() });
        let key = KeyInUse { gateway: self.own.client().clone(), id: id.into(), asked: Mutex::new(known.asked) };
        Ok(Caller { fs, name, _session: session, key: Arc::new(key) })
    }

    /// No request waits for this. If it fails, the key's next lookup finds it due again.
    fn note_use(&self, known: &Known) {
        if known.details.is_use_due && !known.is_use_noted.swap(true, Ordering::Relaxed) {
            let client = self.own.client().clone();
            let id = known.details.key.id.clone();
            tokio::spawn(async move {
                if let Err(error) = client.note_key_use(&id).await {
                    tracing::debug!(%error, id, "could not record the use of an access key");
                }
            });
        }
    }

    fn session<'a>(&'a self, details: &'a KeyDetails) -> BoxFuture<'a, Result<Arc<Session>>> {
        Box::pin(async move {
            let key = &details.key;
            let user = key.cred.principal.0;
            let opened_by = self.own.client().shared.parts.dial.shown();

            let cached = || {
                let mut sessions = self.sessions.lock();
                let (session, used) =
                    sessions.get_mut(&user).filter(|(session, _)| session.suits(details, &opened_by))?;
                *used = Instant::now();
                Some(session.clone())
            };
            if let Some(session) = cached() {
                return Ok(session);
            }

            let _alone = self.connecting[user as usize % CONNECT_LOCKS].lock().await;
            if let Some(session) = cached() {
                return Ok(session);
            }

            let credential = self.own.client().assume_access_key(&key.id).await?.ok_or(Refusal::NoEntry)?;
            let env = self.env_for(&credential).await?;
            let client = crate::connect::connect_as_process(self.pool.clone(), self.options.clone(), env).await?;
            self.own.client().shared.used_junctions.share_with(&client.shared.used_junctions);
            let session = Arc::new(Session { client, opened: Instant::now(), until: credential.until, opened_by });

            let mut sessions = self.sessions.lock();
            sessions
                .retain(|_, (session, _)| session.opened.elapsed() < SESSION_TTL && session.now_s() < session.until);
            if sessions.len() >= self.max_sessions
                && let Some(oldest) = sessions.iter().min_by_key(|(_, (_, used))| *used).map(|(user, _)| *user)
            {
                sessions.remove(&oldest);
            }
            sessions.insert(user, (session.clone(), Instant::now()));
            Ok(session)
        })
    }

    /// The cluster has just issued the credential. If this machine's clock rejects it, the session uses the cluster's.
    async fn env_for(&self, credential: &Credential) -> Result<ClientEnv> {
        let env = match ClientEnv::with_credential(credential) {
            Err(error @ (VerifyError::NotYet { .. } | VerifyError::Expired { .. })) => {
                tracing::warn!(%error, "this machine's clock differs from the cluster's: set the time");
                let time = self.own.client().cluster_time().await?;
                ClientEnv::with_clock(credential, Arc::new(ExtrapolatedClock { time, read: Instant::now() }))
            }
            env => env,
        };
        env.map_err(|error| Error::Local { what: "use the user's certificate", why: error.to_string() })
    }

    /// Ends the users' sessions, so that other clients need not wait for their leases to expire.
    pub async fn close(&self) {
        let sessions = std::mem::take(&mut *self.sessions.lock());
        futures::future::join_all(sessions.values().map(|(session, _)| session.client.close())).await;
    }
}
