//! One client connection: framing, login, and answers in the order of their requests.
//!
//! A produce request is queued as soon as it is read, so that those in flight share a commit. Any other request is served
//! when its turn comes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use kafka_protocol::messages::{ApiKey, SaslAuthenticateResponse, SaslHandshakeResponse};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::Code;
use crate::api::{self, Context, Peer, Reply};
use crate::broker::Broker;
use crate::metrics::METRICS;
use crate::wire::{self, Body, MAX_REQUEST_BYTES, Request};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// For the body of a request, and for each piece of a response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Requests that are read and not yet answered.
const MAX_IN_FLIGHT: usize = 32;
/// Up to this size a request needs no login and no share of the budget, so heartbeats never wait for memory.
const SMALL_REQUEST_BYTES: usize = 16 << 10;
const MECHANISM: &str = "PLAIN";
/// The name that Kafka's own client gives in ApiVersions.
const JAVA: &[u8] = b"apache-kafka-java";

type Pending = (BoxFuture<'static, Reply>, Option<OwnedSemaphorePermit>);

pub(crate) struct Connection {
    broker: Arc<Broker>,
    peer: Arc<Peer>,
    budget: Arc<Semaphore>,
    login: Login,
}

#[derive(Clone, PartialEq, Eq)]
enum Login {
    None,
    /// After a handshake of version 0, the next frame is the bare token.
    Handshake {
        bare: bool,
    },
    Key(String),
    Refused,
}

impl Connection {
    pub(crate) fn new(broker: Arc<Broker>, peer: SocketAddr, budget: Arc<Semaphore>) -> Connection {
        Connection { broker, peer: Arc::new(Peer::new(peer.ip())), budget, login: Login::None }
    }

    /// Serves until either side is done, or `stop` changes. Requests that were read are still answered.
    pub(crate) async fn serve(
        mut self,
        stream: impl AsyncRead + AsyncWrite + Send,
        mut stop: watch::Receiver<()>,
    ) -> io::Result<()> {
        let (input, mut output) = tokio::io::split(stream);
        let (pending, mut queue) = mpsc::channel::<Pending>(MAX_IN_FLIGHT);

        let read = async move {
            tokio::select! {
                read = self.read_requests(BufReader::new(input), &pending) => read,
                () = pending.closed() => Ok(()),
                _ = stop.changed() => Ok(()),
            }
        };

        let write = async move {
            while let Some((reply, memory)) = queue.recv().await {
                let reply = reply.await;
                drop(memory);

                match reply {
                    Reply::Records(answer) => answer.send(&mut output, TRANSFER_TIMEOUT).await?,
                    Reply::Frame(frame) => {
                        timeout(TRANSFER_TIMEOUT, async { output.write_all(&frame).await.and(output.flush().await) })
                            .await??;
                    }
                    Reply::Nothing => {}
                    Reply::Close(why) => return Err(invalid(why)),
                }
            }
            Ok(())
        };

        let (read, written) = tokio::join!(read, write);
        written.and(read)
    }

    async fn read_requests(
        &mut self,
        mut input: impl AsyncRead + Unpin,
        pending: &mpsc::Sender<Pending>,
    ) -> io::Result<()> {
        let login_by = Instant::now() + LOGIN_TIMEOUT;
        while self.login != Login::Refused {
            let (deadline, limit) = match self.is_admitted() {
                true => (Instant::now() + IDLE_TIMEOUT, MAX_REQUEST_BYTES),
                false => (login_by, SMALL_REQUEST_BYTES),
            };
            let len = timeout_at(deadline, input.read_u32()).await?? as usize;
            if len > limit {
                return Err(invalid(format!(
                    "a request of {len} bytes exceeds {limit}, or the client speaks another protocol"
                )));
            }

            let memory = match len > SMALL_REQUEST_BYTES {
                true => self.budget.clone().acquire_many_owned(len as u32).await.ok(),
                false => None,
            };
            let frame = timeout(TRANSFER_TIMEOUT, read_frame(&mut input, len)).await??;
            if pending.send((self.begin(frame).await?, memory)).await.is_err() {
                return Ok(());
            }
        }
        Err(invalid("the login failed"))
    }

    fn is_admitted(&self) -> bool {
        matches!(self.login, Login::Key(_)) || !self.broker.topics.fs.client().is_authenticated()
    }

    async fn begin(&mut self, frame: Bytes) -> io::Result<BoxFuture<'static, Reply>> {
        if self.login == (Login::Handshake { bare: true }) {
            let accepted = self.authenticate(&frame).await?;
            return Ok(ready(if accepted { Reply::Frame(BytesMut::zeroed(4)) } else { Reply::Nothing }).boxed());
        }

        let (header, body) = wire::decode_request(frame.clone()).map_err(invalid)?;
        METRICS.request(ApiKey::try_from(header.request_api_key).map_or(String::new(), |key| format!("{key:?}")));
        let mut context = Context { broker: self.broker.clone(), user: None, peer: self.peer.clone(), header };

        let reply = match body {
            Request::Basic(Body::ApiVersions) => {
                self.peer
                    .is_java
                    .fetch_or(frame.windows(JAVA.len()).take(1024).any(|name| name == JAVA), Ordering::Relaxed);
                api::versions(&context)
            }
            Request::Basic(Body::SaslHandshake(request)) => {
                let error = match self.login {
                    Login::None if request.mechanism == *MECHANISM => None,
                    Login::None => Some(Code::UnsupportedSaslMechanism),
                    _ => Some(Code::IllegalSaslState),
                };
                self.login = error.map_or(Login::Handshake { bare: context.version() == 0 }, |_| Login::Refused);
                let response = SaslHandshakeResponse::default().with_mechanisms(vec![MECHANISM.into()]);
                context.reply(&response.with_error_code(error.map_or(0, |error| error.code())))
            }
            Request::Basic(Body::SaslAuthenticate(request)) if matches!(self.login, Login::Handshake { .. }) => {
                let mut response = SaslAuthenticateResponse::default();
                if !self.authenticate(&request.auth_bytes).await? {
                    response.error_code = METRICS.error(Code::SaslAuthenticationFailed);
                    response.error_message = Some(
                        "the user name and password must be an unexpired access key and its secret: see `weft key create`".into(),
                    );
                }
                context.reply(&response)
            }
            _ if !self.is_admitted() => {
                return Err(invalid("the cluster has users, so clients must log in with SASL PLAIN"));
            }
            body => {
                if let Login::Key(key) = &self.login {
                    // This fails once the key is revoked.
                    let caller = self.broker.identities.caller_via(key, "kafka", Some(self.peer.address)).await;
                    context.user = Some(caller.map_err(io::Error::other)?);
                }
                return Ok(api::begin(context, body).await);
            }
        };
        Ok(ready(reply).boxed())
    }

    /// Checks a token of SASL PLAIN. A failure of the cluster is an error, because clients do not retry a refusal.
    async fn authenticate(&mut self, token: &[u8]) -> io::Result<bool> {
        self.login = Login::Refused;
        let parts: Vec<_> = token.splitn(3, |byte| *byte == 0).collect();
        if let [acting_as, key, secret] = parts[..]
            && (acting_as.is_empty() || acting_as == key)
            && let Ok(key) = str::from_utf8(key)
        {
            match self.broker.identities.verify(key, secret).await {
                Ok(()) => self.login = Login::Key(key.into()),
                Err(error) if error.refusal().is_none() => return Err(io::Error::other(error)),
                Err(_) => {}
            }
        }
        Ok(self.login != Login::Refused)
    }
}

pub(crate) async fn read_frame(input: &mut (impl AsyncRead + Unpin), len: usize) -> io::Result<Bytes> {
    let mut frame = Vec::with_capacity(len);
    let mut input = input.take(len as u64);
    while frame.len() < len {
        if input.read_buf(&mut frame).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(frame.into())
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}
