//! A running node's key store: its certificate, the trusted CAs, the revoked users and the capability keys. Updates
//! from the cluster are applied in place, and state that must survive a restart is written to the data directory first.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::access::capability::{self, Asked, Capability};
use weft_core::access::principal::Principal;
use weft_core::access::ticket::Ticket;
use weft_core::ids::{ChunkId, ClientId, SpaceId};
use weft_core::refusal::Refusal;
use weft_core::site::trust::TrustConfig;
use weft_proto::trust::{Credential, Fingerprint, Identity, Trust, VerifyError, good_until, issued_by};

use super::authority;
use super::known_users::KnownUsers;
pub use crate::deprecated::trust_key_store::*;
use crate::env::{Clock, Disk};
use crate::governance::LiveRules;
use crate::identity::{DataDirError, disk_error};

/// The file in the data directory that holds the node's certificate, its private key and the trusted CAs.
pub const TRUST_FILE: &str = "trust";

/// A node's key store. A plaintext cluster has none.
pub struct KeyStore {
    /// The TLS configuration of the node's connections.
    pub trust: Trust,
    /// The governance rules, which come with the trust updates.
    pub(crate) rules: LiveRules,
    /// The users that the cluster has a record of.
    pub(crate) users: KnownUsers,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    now: Mutex<State>,
}

struct State {
    credential: Credential,
    news: Arc<TrustConfig>,
}

/// An error in loading or updating the key store.
#[derive(Debug, thiserror::Error)]
pub enum KeyStoreError {
    /// The file cannot be read or written, or is corrupt.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// The certificate failed verification.
    #[error("this node's certificate is not valid: {0}; join again with a new token, or correct the clock")]
    Distrust(VerifyError),
}

impl KeyStore {
    /// Loads the key store from a data directory; `None` in a plaintext cluster.
    ///
    /// # Errors
    /// The file is corrupt or unreadable, or the certificate is not currently valid.
    pub async fn open(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>) -> Result<Option<Arc<KeyStore>>, KeyStoreError> {
        let Some(credential) = read(&*disk).await? else { return Ok(None) };
        let timed = clock.clone();
        let now = Arc::new(move || timed.now().secs.max(0).unsigned_abs());
        let trust = Trust::new(&credential.held, now).map_err(KeyStoreError::Distrust)?;
        let now = Mutex::new(State { credential, news: Arc::default() });
        Ok(Some(Arc::new(KeyStore {
            trust,
            rules: LiveRules::default(),
            users: KnownUsers::default(),
            disk,
            clock,
            now,
        })))
    }

    /// The latest trust update from the cluster; version 0 until the first.
    pub fn news(&self) -> Arc<TrustConfig> {
        self.now.lock().news.clone()
    }

    /// Issues a capability to read and write the chunks of a space; empty while this node has not received a key.
    pub fn capability(&self, user: &Principal, client: ClientId, space: SpaceId) -> Bytes {
        self.issue(user, client, space, capability::READ | capability::WRITE)
    }

    /// As [`KeyStore::capability`], for a guarded space: reading another client's chunk also needs a ticket.
    pub(crate) fn guarded_capability(&self, user: &Principal, client: ClientId, space: SpaceId) -> Bytes {
        self.issue(user, client, space, capability::TICKETED | capability::WRITE)
    }

    /// Issues a ticket for each range of a chunk.
    pub(crate) fn tickets(
        &self,
        client: ClientId,
        space: SpaceId,
        ranges: impl Iterator<Item = (ChunkId, Range<u32>)>,
    ) -> Vec<Bytes> {
        super::capability::mint_tickets(&self.news(), client, space, ranges, self.clock.now().secs)
    }

    /// Verifies that a presented ticket currently allows a client to read a range of a chunk.
    pub(crate) fn check_ticket(
        &self,
        shown: &[u8],
        asked: Asked,
        chunk: ChunkId,
        range: Option<(u32, u32)>,
    ) -> Result<(), Refusal> {
        let ticket = super::capability::verify_ticket(&self.news(), shown, asked.space, self.clock.now().secs);
        let fits = |ticket: &Ticket| range.is_none_or(|(offset, len)| ticket.covers(offset, len));
        ticket
            .filter(|ticket| (ticket.client, ticket.chunk) == (asked.client, chunk) && fits(ticket))
            .map(drop)
            .ok_or(Refusal::Denied)
    }

    fn issue(&self, user: &Principal, client: ClientId, space: SpaceId, rights: u8) -> Bytes {
        let Principal { id, tenant, qos, .. } = *user;
        let says = Capability { user: id, client, space, tenant, rights, qos, ..Capability::default() };
        super::capability::mint(&self.news(), says, self.clock.now().secs).unwrap_or_default()
    }

    /// Verifies that a presented capability currently allows a request.
    ///
    /// # Errors
    /// As [`super::capability::check`].
    pub fn check_capability(&self, shown: &[u8], asked: Asked) -> Result<(), Refusal> {
        super::capability::check(&self.news(), shown, asked, self.clock.now().secs)
    }

    /// The expiry of the node's certificate, in Unix seconds.
    pub fn until(&self) -> i64 {
        self.now.lock().credential.until
    }

    /// The expiry of the newest trusted CA, in Unix seconds.
    pub fn authority_until(&self) -> i64 {
        self.now.lock().credential.held.authorities.last().and_then(|der| good_until(der)).unwrap_or(0)
    }

    /// The certificate, its private key and the trusted CAs.
    pub fn held(&self) -> Identity {
        self.now.lock().credential.held.clone()
    }

    /// The trusted CA certificates.
    pub fn authorities(&self) -> Vec<Vec<u8>> {
        self.now.lock().credential.held.authorities.clone()
    }

    /// SHA-256 of the CA that signed the node's certificate.
    pub fn signed_by(&self) -> Bytes {
        let state = self.now.lock();
        signer(&state.credential.held).map(|der| Fingerprint::of(der).0.to_vec().into()).unwrap_or_default()
    }

    /// Applies a trust update, if it is newer than the current one.
    ///
    /// # Errors
    /// The disk failed; the previous certificates stay in use.
    pub async fn apply_update(&self, news: TrustConfig) -> Result<(), KeyStoreError> {
        if news.version <= self.news().version {
            return Ok(());
        }
        self.trust.revoke(news.revoked.iter().copied().collect::<BTreeSet<_>>());
        let ders = |list: &[Bytes]| list.iter().map(|der| der.to_vec()).collect::<Vec<_>>();
        let mut authorities = ders(&news.authorities);
        let crosses = ders(&news.crosses);
        let Credential { held, until } = self.now.lock().credential.clone();
        if !authorities.is_empty() {
            // Keep trusting the CA that signed this node's certificate until that is renewed, or the node could not
            // restart.
            if let Some(own) = signer(&held).filter(|own| !authorities.contains(own)) {
                authorities.insert(0, own.clone());
            }
            if (&held.authorities, &held.crosses) != (&authorities, &crosses) {
                self.replace(Credential { held: Identity { authorities, crosses, ..held }, until }).await?;
            }
        }
        self.now.lock().news = Arc::new(news);
        Ok(())
    }

    /// Whether the certificate is due for renewal: it expires in less than `least` seconds, was issued by a clock that
    /// was ahead, or was not signed by the newest CA.
    pub fn is_old(&self, now: i64, least: i64) -> bool {
        let state = self.now.lock();
        let newest = state.news.authorities.last();
        authority::is_due(state.credential.until, now, least)
            || newest.is_some_and(|newest| !issued_by(&state.credential.held.certificate, newest))
    }

    /// Switches to a new certificate and to the CAs that came with it.
    ///
    /// # Errors
    /// It is invalid or cannot be written; the previous one stays in use.
    pub async fn renew(&self, credential: Credential) -> Result<(), KeyStoreError> {
        self.replace(credential).await
    }

    async fn replace(&self, credential: Credential) -> Result<(), KeyStoreError> {
        // Verify first, so that the next start never finds an unusable credential.
        self.trust.check(&credential.held).map_err(KeyStoreError::Distrust)?;
        write(&*self.disk, &credential).await?;
        self.trust.replace(&credential.held).map_err(KeyStoreError::Distrust)?;
        self.now.lock().credential = credential;
        Ok(())
    }
}

/// The trusted CA that signed a credential's certificate.
fn signer(held: &Identity) -> Option<&Vec<u8>> {
    held.authorities.iter().rev().find(|der| issued_by(&held.certificate, der))
}

/// Reads the node's credential from a data directory, if it has one.
///
/// # Errors
/// The file is corrupt, or the disk failed.
pub async fn read(disk: &dyn Disk) -> Result<Option<Credential>, DataDirError> {
    let bytes = match disk.read_small(Path::new(TRUST_FILE)).await {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(disk_error("read trust in the data directory", source)),
    };
    let damaged = || DataDirError::Damaged { file: TRUST_FILE, why: "it is not a credential".into() };
    let text = std::str::from_utf8(&bytes).map_err(|_| damaged())?;
    Credential::parse(text).map(Some).ok_or_else(damaged)
}

/// Replaces the node's credential in a data directory.
///
/// # Errors
/// The disk failed.
pub async fn write(disk: &dyn Disk, credential: &Credential) -> Result<(), DataDirError> {
    let text = credential.print();
    let written = disk.write_small(Path::new(TRUST_FILE), text.as_bytes()).await;
    written.map_err(|source| disk_error("write trust in the data directory", source))
}
