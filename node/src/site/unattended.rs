//! Makes an empty data directory a node without an operator: it joins its peers' cluster, or creates it.
//!
//! Invariant: only the first of the peers creates a cluster, and only after each of the others has proved that it is empty
//! too. A peer that is down or silent may hold the cluster, so a first node that has lost its disk waits for it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use ring::hmac;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use weft_core::limits::MAX_REPLICATION;
use weft_core::refusal::Refusal;
use weft_proto::link::{Accept, Link};

use super::setup::{self, JOIN_TIMEOUT, SetupError};
use crate::env::NodeEnv;
use crate::http::{self, Pages};
use crate::identity::{DataDir, Identity};
use crate::settings::Settings;
use crate::trust::secret_holder::{self, Caller, HeldSecret};

/// With a nonce, it asks whether a node is empty. A member takes it for a broken TLS handshake.
const QUESTION: [u8; 8] = *b"WEFTNEW?";
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_QUESTIONS: usize = 64;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// As `weft cluster init` has by default.
const GROUPS: u32 = 2;

/// A node that has no cluster yet.
struct Newcomer<'a> {
    settings: &'a Settings,
    env: &'a NodeEnv,
    secret: &'a HeldSecret,
    addr: String,
    waiting: Arc<Waiting>,
}

/// What the node waits for, as its probes show it.
struct Waiting(Mutex<String>);

/// Returns once the directory is a member of the cluster of `settings.peers`. With `create`, that is the name of the
/// cluster to create if all of them are empty.
///
/// # Errors
/// The directory, a port or the settings are unusable. It waits for anything that depends on other nodes.
pub fn become_member<'a>(
    settings: &'a Settings,
    env: &'a NodeEnv,
    secret: &'a HeldSecret,
    create: Option<&'a str>,
) -> BoxFuture<'a, Result<Identity, SetupError>> {
    Box::pin(async move {
        DataDir(&*env.disk).must_be_fresh().await?;
        let addr = settings.advertised(&settings.listen);
        if settings.peers.iter().all(|peer| *peer == addr) {
            let why = "the setting `peers` must list the other metadata nodes; for one node, use `weft cluster init`";
            return Err(SetupError::Invalid(why.into()));
        }

        let listen = async |addr: &str| {
            env.listen.listen(addr).await.map_err(|error| SetupError::Invalid(format!("listen on {addr}: {error}")))
        };
        let questions = listen(&settings.listen).await?;
        let probes = if settings.http.is_empty() { None } else { Some(listen(&settings.http).await?) };

        let waiting = Arc::new(Waiting(Mutex::new("looking for the cluster".into())));
        let node = Newcomer { settings, env, secret, addr, waiting: waiting.clone() };
        let (_running, stop) = watch::channel(false);
        let serve_probes = async {
            if let Some(probes) = probes {
                http::serve(probes, waiting, stop).await;
            }
            std::future::pending::<Infallible>().await
        };

        tokio::select! {
            biased;
            identity = node.find_or_create(create) => identity,
            never = node.answer_questions(questions) => match never {},
            never = serve_probes => match never {},
        }
    })
}

impl Newcomer<'_> {
    async fn find_or_create(&self, create: Option<&str>) -> Result<Identity, SetupError> {
        let create = create.filter(|_| self.settings.peers[0] == self.addr);
        let mut logged = None::<Instant>;
        loop {
            let mut empty = Vec::new();
            let mut obstacles = Vec::new();
            for peer in self.settings.peers.iter().filter(|peer| **peer != self.addr) {
                match self.join(peer).await {
                    Err(SetupError::Refused { .. }) if self.is_empty(peer).await => empty.push(peer.as_str()),
                    Err(SetupError::Refused { refusal, .. }) => obstacles.push(format!("{peer}: {refusal}")),
                    done => return done,
                }
            }

            if let Some(name) = create.filter(|_| obstacles.is_empty()) {
                tracing::info!(name, "all peers are empty: creating the cluster");
                let replication = (empty.len() + 1).min(MAX_REPLICATION.into()) as u8;
                return Ok(setup::init_with_tls(self.settings, name, GROUPS, replication, self.env).await?.0);
            }

            let why = self.explain(&empty, &obstacles);
            if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                tracing::warn!("{why}");
                logged = Some(Instant::now());
            }
            *self.waiting.0.lock() = why;
            sleep(RETRY_DELAY).await;
        }
    }

    fn explain(&self, empty: &[&str], obstacles: &[String]) -> String {
        let first = &self.settings.peers[0];
        let mut why = format!("waiting to join a cluster, which {first} creates with --create if all peers are empty");
        if !self.settings.peers.contains(&self.addr) {
            why += &format!("; this node advertises {}, which is not among them", self.addr);
        }
        if !empty.is_empty() {
            why += &format!("; empty: {}", empty.join(", "));
        }
        if !obstacles.is_empty() {
            why += &format!(
                "; {}. Such a peer is down, has another secret or first peer, or is in a cluster without a quorum: see \
                 \"Quorum loss\" in the runbook",
                obstacles.join("; ")
            );
        }
        why
    }

    async fn join(&self, peer: &str) -> Result<Identity, SetupError> {
        let caller = Caller::new(self.env.dial.clone(), self.env.clock.clone());
        let token = caller.authenticate(self.secret, peer).await;
        let token = token.map_err(|refusal: Refusal| SetupError::Refused { peer: peer.into(), refusal })?;
        setup::join_within(self.settings, peer, Some(&token), self.env, JOIN_TIMEOUT).await
    }

    /// False if that is not known.
    async fn is_empty(&self, peer: &str) -> bool {
        let Ok(nonce) = secret_holder::nonce() else { return false };
        let ask = async {
            let mut link = self.env.dial.dial(peer).await?;
            link.write_all(&[&QUESTION[..], &nonce].concat()).await?;
            link.flush().await?;

            let mut mac = [0; 32];
            link.read_exact(&mut mac).await.map(|_| mac)
        };
        let Ok(Ok(mac)) = timeout(QUESTION_TIMEOUT, ask).await else { return false };
        hmac::verify(&self.secret.mac_key(), &self.statement(&nonce, peer), &mac).is_ok()
    }

    /// It names the first peer, so that two nodes which each take themselves for it create nothing.
    fn statement(&self, nonce: &[u8], addr: &str) -> Vec<u8> {
        let text = format!(" {addr} is empty, and leaves the creation to {}", self.settings.peers[0]);
        [nonce, text.as_bytes()].concat()
    }

    async fn answer_questions(&self, accept: Box<dyn Accept>) -> Infallible {
        let links = stream::unfold(accept, |mut accept| async { Some((accept.accept().await, accept)) });
        let answer = |link: std::io::Result<Link>| async move {
            match link {
                // Clients of the node that had this address call too.
                Ok(link) => drop(timeout(QUESTION_TIMEOUT, self.answer(link)).await),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        };
        links.for_each_concurrent(MAX_QUESTIONS, answer).await;
        std::future::pending().await
    }

    async fn answer(&self, mut link: Link) -> std::io::Result<()> {
        let mut question = [0; QUESTION.len() + 16];
        link.read_exact(&mut question).await?;
        if let Some(nonce) = question.strip_prefix(&QUESTION) {
            link.write_all(hmac::sign(&self.secret.mac_key(), &self.statement(nonce, &self.addr)).as_ref()).await?;
        }
        link.shutdown().await
    }
}

impl Pages for Waiting {
    fn metrics(&self) -> BoxFuture<'_, String> {
        Box::pin(async { "# EOF\n".into() })
    }

    fn health(&self) -> Result<String, String> {
        Err(self.0.lock().clone())
    }
}
