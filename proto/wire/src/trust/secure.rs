//! TLS on top of the network interface in [`crate::link`].

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Sleep;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use weft_core::ids::{NodeId, PrincipalId};

use super::handshakes::{PendingHandshake, PendingHandshakes};
use super::keys::{State, Trust};
use super::names::Name;
use super::permits::{Permit, Permits};
use super::stock::is_stock_client;
use super::verify::{VerifyError, good_until};
use super::{ExpectedPeer, Peer, Who};
use crate::link::{Accept, Dial, Link};

/// A placeholder that is never checked: certificates identify Weft nodes and users, not hosts.
const SERVER_NAME: &str = "weft.invalid";
/// The maximum number of addresses whose last failure is remembered. Beyond it, the table is cleared.
const MAX_LOGGED_FAILURES: usize = 1024;

/// Opens connections over TLS.
pub struct SecureDial {
    inner: Arc<dyn Dial>,
    trust: Trust,
    observer: Option<Arc<dyn HandshakeObserver>>,
    /// The last failure logged for each address and expected node, to suppress repeats.
    last_failures: Mutex<BTreeMap<(String, Option<NodeId>), String>>,
}

impl SecureDial {
    /// Adds TLS to the connections that `inner` opens.
    pub fn new(inner: Arc<dyn Dial>, trust: Trust) -> SecureDial {
        SecureDial { inner, trust, observer: None, last_failures: Mutex::default() }
    }

    /// Sets an observer that is notified of servers that fail verification.
    #[must_use]
    pub fn with_observer(self, observer: Arc<dyn HandshakeObserver>) -> SecureDial {
        SecureDial { observer: Some(observer), ..self }
    }

    async fn connect(&self, addr: &str, expected_peer: ExpectedPeer) -> io::Result<Link> {
        let link = self.inner.dial(addr).await?;
        let state = self.trust.state();
        let server = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let untrusted = |why: VerifyError| io::Error::new(io::ErrorKind::PermissionDenied, why);
        let stream = TlsConnector::from(state.client.clone()).connect(server, link).await;
        let stream = stream.map_err(|error| match describe_client_error(&error) {
            Some(why) => untrusted(why),
            None => io::Error::new(error.kind(), "the peer closed the connection during the TLS handshake"),
        })?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let name = self.trust.verify_chain(&state, chain).map_err(untrusted)?;
        match (&name, expected_peer) {
            (Name::Node(node), ExpectedPeer::Node(expected)) if node.replica.node != expected => {
                Err(untrusted(VerifyError::WrongNode { found: node.replica.node, expected }))
            }
            (Name::User(_), _) => Err(untrusted(VerifyError::NotANode { whom: name.short() })),
            (Name::Node(_), _) => Ok(Link::new(stream).with_peer(Peer { who: Who::Known(Arc::new(name)), from: None })),
        }
    }

    fn note(&self, addr: &str, expected: ExpectedPeer, failure: Option<&VerifyError>) {
        let place = match expected {
            ExpectedPeer::AnyNode => (addr.to_string(), None),
            ExpectedPeer::Node(node) => (addr.to_string(), Some(node)),
        };
        let mut last_failures = self.last_failures.lock();
        let Some(distrust) = failure else { return drop(last_failures.remove(&place)) };
        let why = distrust.to_string();
        if last_failures.get(&place) == Some(&why) {
            return;
        }
        tracing::warn!(addr, why, "failed to establish a TLS connection");
        if let Some(observer) = self.observer.as_ref().filter(|_| !matches!(distrust, VerifyError::Handshake(_))) {
            observer.misled(addr, distrust);
        }
        if last_failures.len() >= MAX_LOGGED_FAILURES {
            last_failures.clear();
        }
        last_failures.insert(place, why);
    }
}

#[async_trait::async_trait]
impl Dial for SecureDial {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        self.dial_to(addr, ExpectedPeer::AnyNode).await
    }

    async fn dial_to(&self, addr: &str, expected: ExpectedPeer) -> io::Result<Link> {
        let result = self.connect(addr, expected).await;
        match &result {
            Ok(_) => self.note(addr, expected, None),
            // A failure to connect is not a verification failure.
            Err(error) => match error.get_ref().and_then(|why| why.downcast_ref::<VerifyError>()) {
                Some(distrust) => self.note(addr, expected, Some(distrust)),
                None => self.note(addr, expected, None),
            },
        }
        result
    }

    fn shown(&self) -> Option<Arc<Name>> {
        self.trust.own()
    }

    fn shown_until(&self) -> Option<i64> {
        self.trust.state().until
    }
}

/// Describes a failed handshake from the client's side. `None` if the connection broke, as when a node stops: that says
/// nothing about trust.
fn describe_client_error(error: &io::Error) -> Option<VerifyError> {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    if matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof) {
        return None;
    }
    Some(match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::General(why)) => VerifyError::Answers(why.clone()),
        Some(rustls::Error::InvalidMessage(_)) => {
            VerifyError::Answers("the peer does not use TLS: is it a plaintext cluster (weft dev)?".into())
        }
        Some(rustls::Error::PeerIncompatible(why)) => {
            VerifyError::Answers(format!("the peer's TLS configuration is incompatible: {why:?}"))
        }
        Some(rustls::Error::AlertReceived(alert)) => {
            VerifyError::Handshake(format!("the peer refused the TLS handshake: {alert:?}"))
        }
        _ => VerifyError::Handshake(error.to_string()),
    })
}

/// An observer of rejected connections.
pub trait HandshakeObserver: Send + Sync + 'static {
    /// A peer failed verification or did not complete the handshake.
    fn refused(&self, from: Option<SocketAddr>, why: &VerifyError);
    /// A connection was shed because of a limit: either a new one, or a pending handshake.
    fn crowded(&self, from: Option<SocketAddr>);
    /// The server at a node's address failed verification. Called again only when the reason changes.
    fn misled(&self, addr: &str, why: &VerifyError);
}

/// Limits on the number of connections and on the time to authenticate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum connections from nodes. Other peers do not count towards it.
    pub nodes: usize,
    /// The maximum connections from all users.
    pub users: usize,
    /// The maximum connections from one user.
    pub one_user: usize,
    /// The maximum pending handshakes. Beyond it, one from the network with the most is aborted: see
    /// [`PendingHandshakes`].
    pub handshakes: usize,
    /// The handshake timeout.
    pub handshake: Duration,
    /// The maximum unauthenticated connections. These receive the reason for the failure, and may join with a token.
    pub strangers: usize,
    /// The maximum lifetime of an unauthenticated connection.
    pub stranger: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            nodes: 1024,
            users: 4096,
            one_user: 2048,
            handshakes: 256,
            handshake: Duration::from_secs(5),
            strangers: 64,
            stranger: Duration::from_secs(40),
        }
    }
}

/// Wraps a listener in TLS, yielding connections with their peers' identities. Handshakes run concurrently, so a slow
/// one does not delay the others.
pub fn secured(
    accept: Box<dyn Accept>,
    trust: Trust,
    limits: Limits,
    observer: Arc<dyn HandshakeObserver>,
) -> impl Stream<Item = io::Result<Link>> {
    let (ready, links) = mpsc::channel(16);
    let listener = Arc::new(Listener {
        trust,
        limits,
        observer,
        nodes: Permits::new(limits.nodes, limits.nodes),
        users: Permits::new(limits.users, limits.one_user),
        unauthenticated: Permits::new(limits.strangers, limits.strangers),
        ready,
    });
    let task = AbortOnDrop(tokio::spawn(accept_all(accept, listener)));
    futures::stream::unfold((links, task), |(mut links, task)| async move {
        let link = links.recv().await?;
        Some((Ok(link), (links, task)))
    })
}

struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Listener {
    trust: Trust,
    limits: Limits,
    observer: Arc<dyn HandshakeObserver>,
    nodes: Permits<PrincipalId>,
    users: Permits<PrincipalId>,
    unauthenticated: Permits<PrincipalId>,
    ready: mpsc::Sender<Link>,
}

async fn accept_all(mut accept: Box<dyn Accept>, listener: Arc<Listener>) {
    let mut handshakes = PendingHandshakes::new(listener.limits.handshakes);
    loop {
        let link = match accept.accept().await {
            Ok(link) => link,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        if handshakes.is_full() {
            // Let new handshakes read their first message, so that they are not evicted as idle.
            tokio::task::yield_now().await;
        }
        let task_listener = listener.clone();
        let from = link.peer().from;
        let sent_hello = Arc::new(AtomicBool::new(false));
        let task_hello = sent_hello.clone();
        let handshake = tokio::spawn(async move { task_listener.authenticate(link, &task_hello).await }).abort_handle();
        if let Some(evicted) = handshakes.add(PendingHandshake { handshake, from, spoke: sent_hello }) {
            listener.observer.crowded(evicted.from);
        }
    }
}

impl Listener {
    /// Authenticates a connection, and passes it on if the limits allow.
    async fn authenticate(&self, link: Link, sent_hello: &AtomicBool) {
        let from = link.peer().from;
        let state = self.trust.state();
        let Some(server) = state.server.clone() else { return };
        let handshake = async {
            let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), link).await?;
            sent_hello.store(true, Ordering::Relaxed);
            let stock = if is_stock_client(&hello.client_hello()) { self.trust.stock.get().await } else { None };
            hello.into_stream(stock.unwrap_or(server)).await
        };
        let stream = match tokio::time::timeout(self.limits.handshake, handshake).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                return self.observer.refused(from, &VerifyError::Handshake(describe_server_error(&error)));
            }
            Err(_) => {
                let why = format!("no TLS handshake within {} s", self.limits.handshake.as_secs());
                return self.observer.refused(from, &VerifyError::Handshake(why));
            }
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        // Nodes and unauthenticated peers have no per-peer limit.
        let all = PrincipalId(0);
        let (who, place, end) = match self.trust.verify_chain(&state, chain) {
            Ok(name) => {
                let place = match &name {
                    Name::Node(_) => self.nodes.take(all),
                    Name::User(user) => self.users.take(user.principal.id),
                };
                // Close the connection when the certificate expires. A peer with a renewed one reconnects.
                (Who::Known(Arc::new(name)), place, chain.first().and_then(|own| self.trust.left(own)))
            }
            Err(why) => {
                // A joining node has no certificate yet.
                if why != VerifyError::NoCertificate {
                    self.observer.refused(from, &why);
                }
                (Who::Nobody(Arc::new(why)), self.unauthenticated.take(all), Some(self.limits.stranger))
            }
        };
        let Some(place) = place else { return self.observer.crowded(from) };
        let linger = if who.user().is_some() { LINGER } else { Duration::ZERO };
        let certified = matches!(who, Who::Known(_)).then(|| {
            let chain = chain.iter().map(|certificate| certificate.clone().into_owned()).collect();
            Certified { trust: self.trust.clone(), state, chain, linger }
        });
        let until = certified.as_ref().and_then(|certified| good_until(certified.chain.first()?));
        let guarded = Guarded { stream, _permit: place, end: end.map(|end| End::after(end, linger)), certified };
        // The receiver is dropped only when the node is stopping.
        let _ = self.ready.send(Link::new(guarded).with_peer(Peer { who, from }).with_peer_until(until)).await;
    }
}

/// Describes a failed handshake from the server's side.
fn describe_server_error(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(_)) => "the peer does not use TLS".into(),
        Some(rustls::Error::AlertReceived(alert)) => format!("the peer does not trust this node: {alert:?}"),
        Some(rustls::Error::DecryptError) => "the peer's data cannot be decrypted with this connection's keys".into(),
        Some(rustls::Error::PeerIncompatible(why)) => format!("the peer's TLS configuration is incompatible: {why:?}"),
        _ => error.to_string(),
    }
}

/// A stream that holds a connection permit, and fails after a deadline, or once its peer's CA is dropped.
struct Guarded<S> {
    stream: S,
    _permit: Permit<PrincipalId>,
    end: Option<End>,
    certified: Option<Certified>,
}

/// The certificate of an authenticated peer.
struct Certified {
    trust: Trust,
    /// The one that has accepted it last.
    state: Arc<State>,
    chain: Vec<CertificateDer<'static>>,
    linger: Duration,
}

impl Certified {
    /// Whether its CA has been dropped since the last call.
    fn is_dropped(&mut self) -> bool {
        if self.trust.is_current(&self.state) {
            return false;
        }
        self.state = self.trust.state();
        self.trust.verify_chain(&self.state, &self.chain) == Err(VerifyError::WrongAuthority)
    }
}

/// A lingering close. A mutation that was cut off could take effect, although its client reports the expiry.
struct End {
    /// `None` if they have ended at once.
    of_requests: Option<Pin<Box<Sleep>>>,
    of_replies: Pin<Box<Sleep>>,
}

impl End {
    fn after(time: Duration, linger: Duration) -> End {
        let sleep = |time| Box::pin(tokio::time::sleep(time));
        End { of_requests: (!time.is_zero()).then(|| sleep(time)), of_replies: sleep(time.saturating_add(linger)) }
    }
}

/// How long the requests that a user sent before the expiry have for their replies. It is well below a lease.
const LINGER: Duration = Duration::from_secs(2);

impl<S: AsyncRead + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A peer with a renewed certificate reconnects.
        if let Some(dropped) = self.certified.take_if(Certified::is_dropped) {
            self.end = Some(End::after(Duration::ZERO, dropped.linger));
        }

        if let Some(end) = &mut self.end
            && end.of_requests.as_mut().is_none_or(|timer| timer.as_mut().poll(cx).is_ready())
        {
            return end.of_replies.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_expired_connection_takes_no_request_and_stays_open_for_replies() {
        let (stream, mut client) = tokio::io::duplex(8);
        let end = End::after(LINGER, LINGER);
        let permit = Permits::new(1, 1).take(PrincipalId(0)).unwrap();
        let mut server = Guarded { stream, _permit: permit, end: Some(end), certified: None };
        client.write_all(&[1, 2]).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 1);

        sleep(LINGER).await;
        timeout(LINGER / 2, server.read_u8()).await.expect_err("an error would drop the request in flight");
        assert_eq!(server.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
