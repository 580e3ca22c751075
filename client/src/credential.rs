//! Hot reloading of a credential file, so that mounts survive a credential renewal.
#![allow(clippy::disallowed_methods, reason = "credential files are not used in simulation")]

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use weft_core::site::job_bindings;
use weft_core::site::trust::expires_soon;
use weft_proto::trust::{Credential, CredentialError, ExpectedPeer, Name, SecureDial, Trust, UserName};

use crate::env::{ClientEnv, Clock, Dial, Link, SystemClock, VerifyError};
use crate::expiry::{MARGIN_S, REJECTED_POLL_INTERVAL};

/// Interval between checks of the file.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a call waits for a check of the file, whose disk may hang.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The most calls that share one check.
const MAX_WAITERS: usize = 256;
/// Interval between expiry warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(86_400);
const DAY_S: i64 = 86_400;

/// Reads a credential file.
pub type LoadCredential = fn(&Path) -> Result<Credential, CredentialError>;

impl ClientEnv {
    /// Like [`ClientEnv::with_credential`], for a credential that was read from `file`. When the file is replaced by
    /// another credential of the same user, the client switches to it. Must be called in a tokio runtime: a task polls
    /// the file every two seconds for as long as the result is in use, and checks it at once if the cluster rejects
    /// the credential.
    ///
    /// # Errors
    /// The credential is invalid or has expired.
    pub fn with_credential_file(credential: &Credential, file: &Path) -> Result<ClientEnv, VerifyError> {
        ClientEnv::with_credential_loader(credential, file, Credential::load)
    }

    /// Like [`ClientEnv::with_credential_file`], with a custom loader such as [`Credential::load_group_readable`].
    ///
    /// # Errors
    /// The credential is invalid or has expired.
    pub fn with_credential_loader(
        credential: &Credential,
        file: &Path,
        load: LoadCredential,
    ) -> Result<ClientEnv, VerifyError> {
        let (parts, dial, trust) = ClientEnv::secure(credential)?;
        let (watcher, requests) = mpsc::channel(MAX_WAITERS);
        tokio::spawn(watch_file(requests, trust, credential.clone(), file.to_path_buf(), load));
        Ok(ClientEnv { dial: Arc::new(ReloadingDial { dial, watcher }), ..parts })
    }
}

/// A request to check the file. It is dropped after a check that began later.
type ReloadRequest = oneshot::Sender<()>;

/// Dials with the credential that [`watch_file`] keeps current.
struct ReloadingDial {
    dial: Arc<SecureDial>,
    watcher: mpsc::Sender<ReloadRequest>,
}

#[async_trait::async_trait]
impl Dial for ReloadingDial {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        self.dial.dial(addr).await
    }

    async fn dial_to(&self, addr: &str, expected: ExpectedPeer) -> io::Result<Link> {
        self.dial.dial_to(addr, expected).await
    }

    fn shown(&self) -> Option<Arc<Name>> {
        self.dial.shown()
    }

    fn shown_until(&self) -> Option<i64> {
        self.dial.shown_until()
    }

    async fn reload(&self) {
        let (request, checked) = oneshot::channel();
        let reloaded = async {
            if self.watcher.send(request).await.is_ok() {
                let _ = checked.await;
            }
        };
        let _ = tokio::time::timeout(RELOAD_TIMEOUT, reloaded).await;
    }
}

async fn watch_file(
    mut requests: mpsc::Receiver<ReloadRequest>,
    trust: Trust,
    mut held: Credential,
    file: PathBuf,
    load: LoadCredential,
) {
    let mut seen = None;
    let mut rejected = None;
    let mut last_warning = None::<Instant>;
    let is_signed_in = is_from_sign_in(&held);
    let mut sign_in_warned = None;
    let mut waiters = Vec::new();
    while !requests.is_closed() {
        let now = SystemClock.now().secs;
        if is_signed_in {
            let due = sign_in_warning(held.until - now);
            if let Some(warning) = due.filter(|_| due != sign_in_warned) {
                tracing::warn!("{warning}: run `weft login`");
            }
            sign_in_warned = due;
        } else if last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARN_INTERVAL)
            && needs_renewal(&held, now)
        {
            last_warning = Some(Instant::now());
            let file = file.display();
            let days = (held.until - now).div_euclid(DAY_S);
            tracing::warn!(%file, days, "the credential expires soon: request a new one (weft user renew)");
        }

        match load_if_changed(file.clone(), seen, load).await {
            Ok(None) => {}
            Ok(Some((mark, read))) => {
                match read.map_err(|error| error.to_string()).and_then(|read| switch_to(&trust, &held, read)) {
                    Ok(None) => seen = Some(mark),
                    Ok(Some(new)) => {
                        seen = Some(mark);
                        tracing::info!(file = %file.display(), until = new.until, "reloaded the credential");
                        (held, last_warning) = (new, None);
                    }
                    // It is read again, since the fault may be the clock's, but reported only once.
                    Err(_) if rejected == Some(mark) => {}
                    Err(why) => {
                        rejected = Some(mark);
                        tracing::warn!(file = %file.display(), why, "ignoring the changed credential file");
                    }
                }
            }
            // The file may be in the middle of being replaced.
            Err(error) => tracing::debug!(file = %file.display(), %error, "cannot check the credential file"),
        }
        waiters.clear();

        // Changes that wait for a new credential make no request, so only polling resumes them.
        let is_ending = held.until - now <= MARGIN_S;
        let interval = if is_ending { REJECTED_POLL_INTERVAL } else { POLL_INTERVAL };
        let _ = tokio::time::timeout(interval, requests.recv_many(&mut waiters, MAX_WAITERS)).await;
    }
}

fn sign_in_warning(left_s: i64) -> Option<&'static str> {
    match left_s {
        ..=0 => Some("the sign-in has ended"),
        1..=600 => Some("the sign-in ends within ten minutes"),
        _ => None,
    }
}

/// Whether a credential, which may have expired, is that of a user of an identity provider.
pub(crate) fn is_from_sign_in(credential: &Credential) -> bool {
    holder(credential).is_some_and(|user| user.principal.is_federated())
}

/// A sign-in ends by design, and the credential of a job renews itself.
pub(crate) fn needs_renewal(credential: &Credential, now: i64) -> bool {
    let is_short = credential.until - now <= i64::from(job_bindings::MAX_LIFETIME_S) + MARGIN_S;
    let is_exempt = |user: UserName| user.principal.is_federated() || user.principal.is_service() && is_short;
    expires_soon(credential.until, now) && !holder(credential).is_some_and(is_exempt)
}

pub(crate) fn holder(credential: &Credential) -> Option<UserName> {
    let while_valid = (credential.until - 1).max(0).unsigned_abs();
    match &*Trust::new(&credential.held, Arc::new(move || while_valid)).ok()?.own()? {
        Name::User(user) => Some(user.clone()),
        Name::Node(_) => None,
    }
}

/// Inode number, mtime (seconds, nanoseconds) and size, used to detect a change of the file.
type FileStamp = (u64, i64, i64, u64);

fn mark(of: &Metadata) -> FileStamp {
    (of.ino(), of.mtime(), of.mtime_nsec(), of.len())
}

/// Loads the file if it has changed. Runs on the blocking thread pool, because the disk may hang.
async fn load_if_changed(
    file: PathBuf,
    seen: Option<FileStamp>,
    load: LoadCredential,
) -> io::Result<Option<(FileStamp, Result<Credential, CredentialError>)>> {
    let looked = tokio::task::spawn_blocking(move || {
        let now = mark(&std::fs::metadata(&file)?);
        Ok((seen != Some(now)).then(|| (now, load(&file))))
    });
    looked.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Switches to a new credential. It must be the same user's, because sessions and open files belong to that user.
fn switch_to(trust: &Trust, held: &Credential, read: Credential) -> Result<Option<Credential>, String> {
    if read.held.certificate == held.held.certificate {
        return Ok(None);
    }

    let user = |trust: &Trust| match trust.own().as_deref() {
        Some(Name::User(UserName { site, principal })) => Some((*site, principal.id)),
        _ => None,
    };
    let new = Trust::new(&read.held, Arc::new(|| SystemClock.now().secs.max(0).unsigned_abs()));
    if user(&new.map_err(|why| why.to_string())?) != user(trust) {
        return Err("it belongs to a different user: restart to switch users".into());
    }

    trust.replace(&read.held).map_err(|why| why.to_string())?;
    Ok(Some(read))
}
