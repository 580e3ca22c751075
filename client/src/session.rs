//! Sessions between the client and the metadata group of a space, with sequence numbers for exactly-once requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::{ClientId, GroupId, Seq, SpaceId, VolumeId};
use weft_core::limits::MAX_WINDOW;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::{Reason, Refusal};

use crate::client::{Client, Shared};
use crate::error::{Error, Result};
use crate::expiry::Rejection;
use crate::fence::Target;
use crate::locks::LockLease;
use crate::meta::Failed;
use crate::retry::Retry;
use crate::servers::{Call, KeepAlive};

/// This client's session in one space. An ended session is never resumed; its successor gets a new client id.
pub(crate) struct Session {
    pub(crate) client: ClientId,
    pub(crate) space: SpaceId,
    pub(crate) group: GroupId,
    window: Mutex<Window>,
    moved: Notify,
    ended: AtomicBool,
    /// This client is ending it, so a request in flight may find it ended.
    closing: AtomicBool,
    creations: Mutex<Creations>,
    /// The latest capability for the space's chunks; empty if none is required.
    capability: Mutex<Bytes>,
    /// Allows one capability renewal at a time.
    renewing: tokio::sync::Mutex<()>,
    pub(crate) locks: Mutex<LockLease>,
    /// Set while the leader rejects the credential.
    pub(crate) rejection: Mutex<Option<Rejection>>,
}

/// The sequence number window: the next number, and those still awaiting a reply.
struct Window {
    next: u64,
    unanswered: BTreeSet<u64>,
}

impl Window {
    fn acked_below(&self) -> u64 {
        self.unanswered.first().copied().unwrap_or(self.next)
    }
}

/// Creates and opens in flight. Their inodes count as open although they are not in the file table yet.
#[derive(Default)]
struct Creations {
    next: u64,
    in_flight: BTreeSet<u64>,
}

impl Session {
    fn new(client: ClientId, space: SpaceId, group: GroupId) -> Session {
        Session {
            client,
            space,
            group,
            window: Mutex::new(Window { next: 1, unanswered: BTreeSet::new() }),
            moved: Notify::new(),
            ended: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            creations: Mutex::default(),
            capability: Mutex::default(),
            renewing: tokio::sync::Mutex::default(),
            locks: Mutex::default(),
            rejection: Mutex::default(),
        }
    }

    /// The capability for the space's chunks.
    pub(crate) fn capability(&self) -> Bytes {
        self.capability.lock().clone()
    }

    pub(crate) fn set_capability(&self, capability: Bytes) {
        *self.capability.lock() = capability;
    }

    pub(crate) fn ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.moved.notify_waiters();
    }

    /// Fails with EIO if the session has ended.
    pub(crate) fn check(&self) -> Result<()> {
        if self.ended() { Err(self.end_error()) } else { Ok(()) }
    }

    /// The error for an ended session.
    pub(crate) fn end_error(&self) -> Error {
        Error::Refused(Refusal::SessionEnded { client: self.client, space: self.space })
    }

    /// Allocates the next sequence number, waiting while the window is full.
    async fn begin(&self, retry: &Retry) -> Result<SeqGuard<'_>> {
        loop {
            let moved = self.moved.notified();
            tokio::pin!(moved);
            moved.as_mut().enable();

            self.check()?;
            {
                let mut window = self.window.lock();
                if window.next - window.acked_below() < MAX_WINDOW - 1 {
                    let seq = window.next;
                    window.next += 1;
                    window.unanswered.insert(seq);
                    return Ok(SeqGuard { session: self, seq });
                }
            }

            if tokio::time::timeout(retry.left(), moved).await.is_err() {
                return Err(retry.over("the request window is full: earlier requests have no reply"));
            }
        }
    }

    /// Marks a create or open as in flight. Hold the guard until the inode is in the file table.
    pub(crate) fn creating(&self) -> Creating<'_> {
        let mut creations = self.creations.lock();
        creations.next += 1;
        let ticket = creations.next;
        creations.in_flight.insert(ticket);
        Creating { session: self, ticket }
    }

    pub(crate) fn creations_begun(&self) -> u64 {
        self.creations.lock().next
    }

    pub(crate) fn creations_done_up_to(&self, mark: u64) -> bool {
        self.creations.lock().in_flight.first().is_none_or(|first| *first > mark)
    }
}

/// A sequence number in use. Once dropped, after a reply or a cancellation, it counts as acknowledged and is never
/// reused.
struct SeqGuard<'a> {
    session: &'a Session,
    seq: u64,
}

impl Drop for SeqGuard<'_> {
    fn drop(&mut self) {
        self.session.window.lock().unanswered.remove(&self.seq);
        self.session.moved.notify_waiters();
    }
}

/// See [`Session::creating`].
pub(crate) struct Creating<'a> {
    session: &'a Session,
    ticket: u64,
}

impl Drop for Creating<'_> {
    fn drop(&mut self) {
        self.session.creations.lock().in_flight.remove(&self.ticket);
    }
}

/// The sessions of a client, one per space.
#[derive(Default)]
pub(crate) struct Sessions {
    table: Mutex<BTreeMap<SpaceId, Arc<Session>>>,
    opening: tokio::sync::Mutex<()>,
    /// An ended session gets no successor.
    single: AtomicBool,
}

impl Sessions {
    fn live(&self, space: SpaceId) -> Option<Arc<Session>> {
        self.table.lock().get(&space).filter(|session| !session.ended()).cloned()
    }

    /// The latest session of a space, even if it has ended.
    pub(crate) fn of(&self, space: SpaceId) -> Option<Arc<Session>> {
        self.table.lock().get(&space).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Session>> {
        self.table.lock().values().cloned().collect()
    }
}

impl Client {
    /// Makes the end of a session final: from then on, every call in its space fails with [`Refusal::SessionEnded`].
    /// By default only open files fail, and other calls open a new session.
    ///
    /// Call this before taking a lock that guards more than the locked file. A client that loses a lock loses its
    /// session, and can then change nothing in that space. To go on, connect again.
    pub fn forbid_new_sessions(&self) {
        self.shared.sessions.single.store(true, Ordering::Release);
    }

    /// Whether this client knows that its session in some space has ended, and has not replaced it.
    pub fn session_ended(&self) -> bool {
        self.shared.sessions.all().iter().any(|session| session.ended())
    }
}

impl Shared {
    /// The live session of a space. Opens one if necessary.
    pub(crate) async fn session(self: &Arc<Self>, space: SpaceId) -> Result<Arc<Session>> {
        match self.sessions.live(space) {
            Some(session) => Ok(session),
            None => self.open_session(space).await,
        }
    }

    fn open_session(self: &Arc<Self>, space: SpaceId) -> BoxFuture<'_, Result<Arc<Session>>> {
        Box::pin(async move {
            let _alone = self.sessions.opening.lock().await;
            if let Some(session) = self.sessions.live(space) {
                return Ok(session);
            }

            let client = match self.sessions.of(space) {
                Some(ended) if self.sessions.single.load(Ordering::Acquire) => return Err(ended.end_error()),
                // Use a new id, so that outstanding requests of the ended session cannot be confused with new ones.
                Some(_) => self.new_client_id().await?,
                None => ClientId(self.client_id.load(Ordering::Relaxed)),
            };
            let Some(group) = self.topology.group_of(space) else {
                return Err(Error::Refused(Refusal::NoVolume { what: format!("of space {space}") }));
            };

            let session = Arc::new(Session::new(client, space, group));
            let mut retry = Retry::new(&self.options);
            let (every, capability) = self
                .at_leader(group, &mut retry, |addr, wait| {
                    let call = self.session_call(&session, wait);
                    async move { self.servers.open_session(&addr, call, group).await }
                })
                .await?;

            session.set_capability(capability);
            self.sessions.table.lock().insert(space, session.clone());
            tokio::spawn(crate::keep_alive::run(Arc::downgrade(self), session.clone(), every));
            Ok(session)
        })
    }

    /// Obtains a client id, with retries. An id whose reply was lost is never used.
    pub(crate) async fn new_client_id(&self) -> Result<ClientId> {
        let mut retry = Retry::new(&self.options);
        loop {
            self.open()?;

            let mut last = Refusal::Unknown { why: "no node address is known".into() };
            for addr in self.topology.addrs(&self.options.addrs) {
                match self.with_reload(|| self.servers.client_id(&addr, self.plain_call(retry.wait()))).await {
                    Ok(id) => return Ok(id),
                    Err(refusal @ (Refusal::WrongVersion { .. } | Refusal::NotTrusted { .. })) => {
                        return Err(Error::Refused(refusal));
                    }
                    Err(refusal) => last = refusal,
                }
            }
            retry.pause(&*self.parts.dice, Duration::ZERO, &last.to_string()).await?;
        }
    }

    pub(crate) fn session_call(&self, session: &Session, wait: Duration) -> Call {
        Call {
            client: session.client,
            first_client: ClientId(self.client_id.load(Ordering::Relaxed)),
            space: session.space,
            map_version: self.topology.map().version,
            wait,
            ..Call::default()
        }
    }

    /// The envelope for a chunk request in a space.
    pub(crate) fn chunk_call(&self, space: SpaceId, wait: Duration) -> Call {
        let plain = self.plain_call(wait);
        match self.sessions.of(space) {
            Some(session) => Call { client: session.client, space, capability: session.capability(), ..plain },
            None => Call { space, ..plain },
        }
    }

    /// [`Shared::at_leader`] for a request in a session. It notes an end of the session or of the credential.
    pub(crate) async fn in_session<T, F, Fut>(
        &self,
        session: &Session,
        retry: &mut Retry,
        attempt: F,
    ) -> Result<T, Failed>
    where
        F: FnMut(String, Duration) -> Fut,
        Fut: Future<Output = Result<T, Refusal>>,
    {
        self.reload_if_rejected(session).await;
        let until = self.parts.dial.shown_until();
        let result = self.at_leader(session.group, retry, attempt).await;

        let error = result.as_ref().err().map(|failed| &failed.error);
        session.note_reply(until, error);
        if let Some(error) = error {
            note_session_end(session, error);
        }
        result
    }

    /// Renews a capability that a chunk server rejected, unless another task already has.
    pub(crate) async fn renew_capability(&self, session: &Session, refused: &Bytes) -> Result<()> {
        let _alone = session.renewing.lock().await;
        if session.capability() != *refused {
            return Ok(());
        }

        let mut retry = Retry::new(&self.options);
        // An empty keep-alive. The next periodic one carries the session's actual state.
        let fresh = self.in_session(session, &mut retry, |addr, wait| {
            let call = self.session_call(session, wait);
            async move { self.servers.keep_alive(&addr, call, session.group, KeepAlive::default()).await }
        });

        session.set_capability(fresh.await?.capability);
        Ok(())
    }

    /// Sends a mutation, retrying under the same sequence number until the outcome is known.
    pub(crate) async fn apply_at_server(
        &self,
        session: &Session,
        cred: &Cred,
        target: impl Into<Target>,
        op: &Op,
    ) -> Result<Outcome, Failed> {
        self.apply_with_retry(session, cred, target, op, &mut Retry::new(&self.options)).await
    }

    /// Like `apply_at_server`, with the caller's retry state and deadline.
    pub(crate) fn apply_with_retry<'a>(
        &'a self,
        session: &'a Session,
        cred: &'a Cred,
        target: impl Into<Target>,
        op: &'a Op,
        retry: &'a mut Retry,
    ) -> BoxFuture<'a, Result<Outcome, Failed>> {
        let target: Target = target.into();
        Box::pin(async move {
            let sure = |error| Failed { error, ambiguous: false };
            loop {
                // All attempts carry one version. If one is refused for it, none has been applied or will be.
                let fence_version = target.fence_version(&self.topology.index(), op);
                let fence_version = fence_version.map_err(|refusal| sure(Error::Refused(refusal)))?;

                // Refused requests would fill the window behind one that waits for a new credential.
                if let Err(error) = self.require_credential(session).await
                    && error.reason().needs_new_credential()
                    && !retry.outlasts(&error)
                {
                    return Err(sure(error));
                }

                let numbered = session.begin(retry).await.map_err(sure)?;
                let failed = loop {
                    let sent = self.in_session(session, retry, |addr, wait| {
                        let call = Call {
                            seq: Seq(numbered.seq),
                            acked_below: Seq(session.window.lock().acked_below()),
                            cred: cred.clone(),
                            fence_version,
                            ..self.session_call(session, wait)
                        };
                        async move {
                            session
                                .check()
                                .map_err(|_| Refusal::SessionEnded { client: session.client, space: session.space })?;
                            self.servers.apply(&addr, call, session.group, target.volume, op).await
                        }
                    });

                    let failed = match sent.await {
                        Ok(outcome) => return Ok(outcome),
                        Err(failed) => failed,
                    };
                    if !retry.outlasts(&failed.error) {
                        break failed;
                    }
                    // The sequence number stays: a node cuts off the requests in flight when their credential expires.
                    self.pause_for_credential(session, retry)
                        .await
                        .map_err(|error| Failed { error, ambiguous: true })?;
                };
                drop(numbered);

                if failed.error.reason() != Reason::StaleMap {
                    return Err(failed);
                }
                self.wait_for_newer_map(fence_version, retry).await.map_err(sure)?;
                if target.since.is_some() {
                    return Err(sure(Error::Refused(crate::fence::replaced())));
                }
            }
        })
    }

    /// Sends a query to the leader.
    pub(crate) fn query_at_server<'a>(
        &'a self,
        session: &'a Session,
        cred: &'a Cred,
        volume: VolumeId,
        query: &'a Query,
    ) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let mut retry = Retry::new(&self.options);
            loop {
                let fence_version = self.topology.map().version;
                let answer = self.in_session(session, &mut retry, |addr, wait| {
                    let call =
                        Call { cred: self.adopt(cred).into_owned(), fence_version, ..self.session_call(session, wait) };
                    async move { self.servers.query(&addr, call, session.group, volume, query).await }
                });

                match answer.await.map_err(Error::from) {
                    Err(error) if error.reason() == Reason::StaleMap => {}
                    answer => return answer,
                }
                self.wait_for_newer_map(fence_version, &mut retry).await?;
            }
        })
    }

    /// Applies a mutation in the space's live session. If that session has ended and the mutation was definitely not
    /// applied, retries once in a new session.
    pub(crate) async fn apply(
        self: &Arc<Self>,
        space: SpaceId,
        cred: &Cred,
        target: Target,
        op: &Op,
    ) -> Result<Outcome> {
        let session = self.session(space).await?;
        match self.apply_in(&session, cred, target, op).await {
            Err(Failed { error, ambiguous: false }) if is_session_end(&error) => {
                let session = self.session(space).await?;
                self.apply_in(&session, cred, target, op).await.map_err(Error::from)
            }
            result => result.map_err(Error::from),
        }
    }

    /// Runs a query in the space's live session.
    pub(crate) async fn query(
        self: &Arc<Self>,
        space: SpaceId,
        cred: &Cred,
        volume: VolumeId,
        query: &Query,
    ) -> Result<Answer> {
        self.query_when(space, cred, volume, query, &mut Instant::now()).await
    }

    /// Like `query`, and sets `asked`: the reply was current at some point after it.
    pub(crate) async fn query_when(
        self: &Arc<Self>,
        space: SpaceId,
        cred: &Cred,
        volume: VolumeId,
        query: &Query,
        asked: &mut Instant,
    ) -> Result<Answer> {
        let session = self.session(space).await?;
        match self.query_in(&session, cred, volume, query, asked).await {
            Err(error) if is_session_end(&error) => {
                let session = self.session(space).await?;
                self.query_in(&session, cred, volume, query, asked).await
            }
            result => result,
        }
    }

    /// Ends all sessions. Those whose group is unreachable expire later.
    pub(crate) fn end_sessions(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for session in &self.sessions.all() {
                if session.ended() {
                    continue;
                }
                session.closing.store(true, Ordering::Release);

                let mut retry = Retry::within(&self.options, self.options.attempt.min(self.options.deadline));
                let ended = self
                    .at_leader(session.group, &mut retry, |addr, wait| {
                        let call = self.session_call(session, wait);
                        async move { self.servers.end_session(&addr, call, session.group).await }
                    })
                    .await;
                if let Err(Failed { error, .. }) = ended {
                    tracing::debug!(space = %session.space, %error, "failed to end the session");
                }
                session.end();
            }
        })
    }
}

/// Whether the error means that the session has ended. A session that the server no longer knows has ended too.
pub(crate) fn is_session_end(error: &Error) -> bool {
    matches!(error.refusal(), Some(Refusal::SessionEnded { .. } | Refusal::NoSession { .. }))
}

fn note_session_end(session: &Session, error: &Error) {
    if is_session_end(error) && !session.ended() {
        if !session.closing.load(Ordering::Acquire) {
            tracing::warn!(client = %session.client, space = %session.space, "the session has ended");
        }
        session.end();
    }
}
