//! The background task of a session that holds locks. It renews the lock lease, handles recalls, and reconciles the
//! client's lock state with the metadata group's.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use super::{CONTENTION_COOLDOWN, FileLocks, Locks};
use crate::client::Shared;
use crate::expiry::REJECTED_POLL_INTERVAL;
use crate::meta::Failed;
use crate::retry::Retry;
use crate::session::Session;

/// Minimum interval between requests, in case the server replies immediately.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for recalled delegations to be returned before polling again.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The delegation for a file that is not open in this client is returned after this much idle time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of files reconciled in one round.
const MAX_FILES_PER_ROUND: usize = 64;

/// Starts the task unless it is already running.
pub(super) fn begin(shared: &Arc<Shared>, session: &Arc<Session>) {
    if !std::mem::replace(&mut session.locks.lock().listening, true) {
        tokio::spawn(run(Arc::downgrade(shared), session.clone()));
    }
}

impl Locks {
    /// Drops the entries of files without locks. Returns whether the session has any entries left.
    fn drop_idle(&self, session: &Session) -> bool {
        let mut files = self.files.lock();
        files.retain(|_, file| {
            let inner = file.inner.lock();
            let over = file.session.ended() || inner.is_idle() && inner.used.elapsed() >= CONTENTION_COOLDOWN;
            // A caller that is about to lock the file also holds a reference.
            Arc::strong_count(file) > 1 || !over
        });
        files.values().any(|file| file.session.client == session.client)
    }
}

impl FileLocks {
    /// Whether the group's lock state may differ from the client's, or includes a delegation or append lock that is
    /// unused, or could soon not be returned.
    fn needs_reconciling(&self, shared: &Shared) -> bool {
        let inner = self.inner.lock();
        let unused = inner.may_append() && inner.kept().is_empty() && inner.used.elapsed() >= IDLE_TIMEOUT;
        let is_ending = inner.may_append() && shared.is_credential_ending() && !shared.awaits_credential(&self.session);
        !inner.is_in_sync() || is_ending || unused && !shared.files.is_open(self.volume, self.ino)
    }
}

async fn return_delegation(shared: &Arc<Shared>, files: impl Iterator<Item = Arc<FileLocks>>, wanted: bool) {
    let given = join_all(files.map(|file| async move { file.return_delegation(shared, wanted).await }));
    // Slower returns continue in the background, and the server recalls them again.
    let _ = tokio::time::timeout(RECALL_TIMEOUT, given).await;
}

/// Runs for as long as the session has lock state.
async fn run(shared: Weak<Shared>, session: Arc<Session>) {
    loop {
        let Some(shared) = shared.upgrade() else { return };
        {
            let mut term = session.locks.lock();
            if shared.open().is_err() || session.ended() || !shared.locks.drop_idle(&session) {
                term.listening = false;
                return;
            }
        }

        let wrong = shared
            .locks
            .all(&session)
            .into_iter()
            .filter(|file| file.needs_reconciling(&shared))
            .take(MAX_FILES_PER_ROUND);
        return_delegation(&shared, wrong, false).await;

        let mut retry = Retry::new(&shared.options);
        let sent = parking_lot::Mutex::new(Instant::now());
        let answered = shared
            .in_session(&session, &mut retry, |addr, wait| {
                let call = shared.session_call(&session, wait);
                let group = session.group;
                let servers = shared.servers.clone();
                // The lease runs from the last attempt, which is the one that gets the reply.
                *sent.lock() = Instant::now();
                async move { servers.lock_recalls(&addr, call, group).await }
            })
            .await;
        let sent = sent.into_inner();

        match answered {
            Ok(recalls) => {
                session.locks.lock().extend(sent + recalls.lease);
                let files = shared.locks.all(&session);
                files.iter().for_each(|file| file.changed.notify_waiters());

                let wanted = recalls.recalled.into_iter();
                let wanted = wanted.filter_map(|(volume, ino)| shared.locks.recalled_file(&session, volume, ino));
                return_delegation(&shared, wanted, true).await;
                tokio::time::sleep_until(sent + MIN_REQUEST_INTERVAL).await;
            }
            Err(Failed { error, .. }) => {
                tracing::debug!(space = %session.space, %error, "failed to renew the lock lease");
                let is_rejected = error.reason().rejects_credential();
                tokio::time::sleep(if is_rejected { REJECTED_POLL_INTERVAL } else { MIN_REQUEST_INTERVAL }).await;
            }
        }
    }
}
