//! Initialises a data directory: as the first node of a new cluster, or by joining an existing one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;
use weft_core::broken::{self, Variant};
use weft_core::codec;
use weft_core::ids::{Incarnation, NodeId, SiteId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_REPLICATION;
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::link::Dial;
use weft_proto::pb::upkeep_client::UpkeepClient;
use weft_proto::trust::{Credential, SecureDial, Trust, new_key};
use weft_proto::{link, pb, status};

use super::route::client;
pub use crate::deprecated::site_setup::*;
use crate::env::{NodeEnv, Rng};
use crate::identity::{Bootstrap, DataDir, DataDirError, Identity, MAX_SITE_NAME};
use crate::settings::Settings;
use crate::trust::authority::SignError;
use crate::trust::bootstrap::{self, BootstrapError};
use crate::trust::token::JoinToken;
use crate::trust::{KeyStore, key_store};

/// Maximum number of metadata groups for volumes.
pub const MAX_GROUPS: u32 = 64;
/// How long a join is retried by default.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// An error in creating or joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The data directory is unusable.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// An argument or setting is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The CA or a certificate cannot be created.
    #[error(transparent)]
    Found(#[from] BootstrapError),
    /// The join request failed.
    #[error("cannot join the cluster at {peer}: {refusal}")]
    Refused {
        /// The address of the node that was contacted.
        peer: String,
        /// Its error, or the transport error.
        refusal: Refusal,
    },
}

/// Whether the data directory belongs to a cluster.
///
/// # Errors
/// The directory is unusable.
pub async fn is_member(_: &Settings, env: &NodeEnv) -> Result<bool, SetupError> {
    Ok(DataDir(&*env.disk).identity().await?.is_some())
}

/// Initialises a data directory as the first node of a new plaintext cluster, which is limited to one machine. Nothing
/// is sent: the cluster is created when the node first starts.
///
/// # Errors
/// The directory is not empty, an argument is invalid, or the disk failed.
pub async fn init(
    settings: &Settings,
    name: &str,
    groups: u32,
    replication: u8,
    env: &NodeEnv,
) -> Result<Identity, SetupError> {
    let identity = prepare(settings, name, groups, replication, env).await?;
    DataDir(&*env.disk).set_identity(&identity).await?;
    Ok(identity)
}

/// Validates the arguments and does everything except writing the identity.
async fn prepare(
    settings: &Settings,
    name: &str,
    groups: u32,
    replication: u8,
    env: &NodeEnv,
) -> Result<Identity, SetupError> {
    if name.is_empty() || name.len() > MAX_SITE_NAME || name.contains(char::is_control) {
        return Err(SetupError::Invalid(format!(
            "a cluster name must have 1 to {MAX_SITE_NAME} bytes and no control characters"
        )));
    }
    if !(1..=MAX_GROUPS).contains(&groups) {
        return Err(SetupError::Invalid(format!(
            "the number of metadata groups must be between 1 and {MAX_GROUPS}, not {groups}"
        )));
    }
    if !(1..=MAX_REPLICATION).contains(&replication) {
        return Err(SetupError::Invalid(format!(
            "the replication factor must be between 1 and {MAX_REPLICATION}, not {replication}"
        )));
    }
    if !settings.meta {
        return Err(SetupError::Invalid("the first node of a cluster must hold metadata: set meta = true".into()));
    }
    let data_dir = DataDir(&*env.disk);
    data_dir.must_be_fresh().await?;
    let identity = Identity {
        site: SiteId(site_id(&*env.dice)),
        site_name: name.to_string(),
        node: NodeId(1),
        incarnation: Incarnation(new_incarnation(&settings.advertise, env)),
    };
    data_dir.set_bootstrap(Some(Bootstrap { groups, replication })).await?;
    crate::clock::note_creation(&*env.clock, &*env.disk).await?;
    Ok(identity)
}

/// Like [`init`], but creates a CA, so that all connections in the cluster use mutual TLS from the start. Also returns
/// the administrator's credential, which is stored nowhere else.
///
/// # Errors
/// As [`init`].
pub async fn init_with_tls(
    settings: &Settings,
    name: &str,
    groups: u32,
    replication: u8,
    env: &NodeEnv,
) -> Result<(Identity, Credential), SetupError> {
    let identity = prepare(settings, name, groups, replication, env).await?;
    let admin = bootstrap::create_ca(&identity, env).await?;
    DataDir(&*env.disk).set_identity(&identity).await?;
    Ok((identity, admin))
}

/// A new incarnation. It is random, so that a wiped data directory is never mistaken for its predecessor.
fn new_incarnation(addr: &str, env: &NodeEnv) -> u64 {
    match broken::is(Variant::WipedVotes) {
        false => env.dice.roll(),
        true => u64::from(crc32fast::hash(addr.as_bytes())),
    }
}

fn site_id(rng: &dyn Rng) -> u32 {
    loop {
        let id = (rng.roll() & 0xff_ffff) as u32;
        if id != 0 {
            return id;
        }
    }
}

/// Joins the plaintext cluster of the node at `peer`, and initialises the data directory as a new node.
///
/// # Errors
/// The directory is not empty, the cluster is unreachable or rejects the request, or the disk failed.
pub async fn join(settings: &Settings, peer: &str, env: &NodeEnv) -> Result<Identity, SetupError> {
    join_with(settings, peer, None, env).await
}

/// Like [`join`], with the join token that a TLS cluster requires.
///
/// # Errors
/// As [`join`]; the peer does not belong to the cluster that issued the token.
pub async fn join_with(
    settings: &Settings,
    peer: &str,
    token: Option<&JoinToken>,
    env: &NodeEnv,
) -> Result<Identity, SetupError> {
    join_within(settings, peer, token, env, JOIN_TIMEOUT).await
}

/// Like [`join_with`], retrying for up to `limit`.
///
/// # Errors
/// As [`join_with`].
pub async fn join_within(
    settings: &Settings,
    peer: &str,
    token: Option<&JoinToken>,
    env: &NodeEnv,
    limit: Duration,
) -> Result<Identity, SetupError> {
    DataDir(&*env.disk).must_be_fresh().await?;
    join_as(settings, peer, token, env, None, limit).await
}

/// Gives a data directory that was replaced its node's place back, and with it the chunks that only it has. The
/// replacement must be stopped.
///
/// # Errors
/// As [`join_with`]; the directory is empty, or its node was removed or has another address.
pub async fn reinstate(
    settings: &Settings,
    peer: &str,
    token: Option<&JoinToken>,
    env: &NodeEnv,
) -> Result<Identity, SetupError> {
    reinstate_within(settings, peer, token, env, JOIN_TIMEOUT).await
}

/// Like [`reinstate`], retrying for up to `limit`.
///
/// # Errors
/// As [`reinstate`].
pub async fn reinstate_within(
    settings: &Settings,
    peer: &str,
    token: Option<&JoinToken>,
    env: &NodeEnv,
    limit: Duration,
) -> Result<Identity, SetupError> {
    let former = DataDir(&*env.disk).identity().await?.ok_or(DataDirError::Fresh)?;
    join_as(settings, peer, token, env, Some(former), limit).await
}

/// Dials directly until the peer answers, because gRPC hides the reason for a failed certificate verification.
async fn await_trusted(dial: &SecureDial, peer: &str, end: Instant) -> Result<(), Refusal> {
    loop {
        match tokio::time::timeout_at(end, dial.dial(peer)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                return Err(Refusal::NotTrusted { why: error.to_string() });
            }
            Ok(Err(_)) if Instant::now() + 2 * RETRY_DELAY < end => tokio::time::sleep(RETRY_DELAY).await,
            Ok(Err(error)) => return Err(Refusal::Unknown { why: error.to_string() }),
            Err(_) => return Err(Refusal::Unknown { why: "the connection timed out".into() }),
        }
    }
}

async fn join_as(
    settings: &Settings,
    peer: &str,
    token: Option<&JoinToken>,
    env: &NodeEnv,
    former: Option<Identity>,
    limit: Duration,
) -> Result<Identity, SetupError> {
    let end = Instant::now() + limit;
    let addr = settings.advertised(&settings.listen);
    if addr.ends_with(":0") {
        return Err(SetupError::Invalid(format!(
            "other nodes cannot connect to {addr}: set a port in listen or advertise"
        )));
    }
    let data_dir = DataDir(&*env.disk);
    let incarnation = match &former {
        Some(former) => former.incarnation,
        None => data_dir.joining(new_incarnation(&addr, env)).await?,
    };
    let refused = |refusal| SetupError::Refused { peer: peer.to_string(), refusal };
    let key = new_key().map_err(|error| BootstrapError::Sign(SignError::of(&error)))?;
    let dial: Arc<dyn Dial> = match token {
        Some(token) => {
            let clock = env.clock.clone();
            let now = Arc::new(move || clock.now().secs.max(0).unsigned_abs());
            let trust = Trust::joining(token.authority, now)
                .map_err(|why| SetupError::Invalid(format!("cannot set up TLS for joining: {why}")))?;
            let dial = SecureDial::new(env.dial.clone(), trust);
            await_trusted(&dial, peer, end).await.map_err(refused)?;
            Arc::new(dial)
        }
        None => env.dial.clone(),
    };
    let channel = link::channel(dial, peer).map_err(|error| SetupError::Invalid(format!("address {peer}: {error}")))?;
    let envelope = Envelope { deadline_ms: ATTEMPT_TIMEOUT.as_millis() as u32, ..Envelope::default() }.to_wire();
    let question = pb::JoinRequest {
        envelope: Some(envelope.clone()),
        incarnation: incarnation.0,
        addr,
        meta: settings.meta,
        chunk: settings.chunk,
        token: token.map_or(0, |token| token.id),
        token_secret: token.map(|token| token.secret.to_vec().into()).unwrap_or_default(),
        public_key: key.public.into(),
        max_level: FeatureLevel::MAX.0,
    };
    let ask = async |join: pb::JoinRequest| match &former {
        None => client(channel.clone()).join(join).await,
        Some(Identity { site, node, .. }) => {
            let request =
                pb::ReinstateRequest { envelope: join.envelope.clone(), join: Some(join), site: site.0, node: node.0 };
            UpkeepClient::new(channel.clone()).reinstate(request).await
        }
    };

    let reply = loop {
        // Retries are idempotent: the same incarnation gets the same node id.
        let answer = tokio::time::timeout(ATTEMPT_TIMEOUT.min(limit), ask(question.clone())).await;
        let refusal = match answer {
            Ok(Ok(reply)) => break reply.into_inner(),
            Ok(Err(status)) => status::from_status(&status),
            Err(_) => Refusal::Unknown { why: "the request timed out".into() },
        };
        // `NotServed`: the first node listens a moment before it has created the cluster.
        let passing = matches!(
            refusal,
            Refusal::Busy { .. } | Refusal::Unknown { .. } | Refusal::NotLeader { .. } | Refusal::NotServed { .. }
        );
        if !passing || Instant::now() >= end {
            return Err(refused(refusal));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    let identity =
        Identity { site: SiteId(reply.site), site_name: reply.site_name, node: NodeId(reply.node), incarnation };
    if let Some(certificate) = reply.certificate {
        let ders = certificate.authorities.iter().map(|der| der.to_vec());
        let credential = Credential::of(certificate.own.to_vec(), key.private, ders, certificate.until);
        key_store::write(&*env.disk, &credential).await?;
    } else if token.is_some() {
        return Err(refused(Refusal::Unknown { why: "the reply contains no certificate".into() }));
    }
    // Save the cluster map, in case this peer is gone at the first start. Without it the node relies on its configured
    // peers.
    let question = pb::MapRequest { envelope: Some(envelope), have_version: 0, have_weights: None };
    let channel = match KeyStore::open(env.disk.clone(), env.clock.clone()).await {
        Ok(None) => channel,
        Ok(Some(key_store)) => {
            link::channel(Arc::new(SecureDial::new(env.dial.clone(), key_store.trust.clone())), peer)
                .map_err(|error| SetupError::Invalid(format!("address {peer}: {error}")))?
        }
        Err(error) => return Err(SetupError::Invalid(error.to_string())),
    };
    let fetch = async {
        loop {
            match client(channel.clone()).map(Request::new(question.clone())).await {
                // A follower refuses the new certificate until it has learned of the join.
                Err(status)
                    if matches!(status::from_status(&status), Refusal::NotTrusted { .. } | Refusal::Busy { .. }) =>
                {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                reply => return reply,
            }
        }
    };
    match tokio::time::timeout(ATTEMPT_TIMEOUT, fetch).await {
        Ok(Ok(reply)) if codec::decode_sitemap(&reply.get_ref().map).is_ok() => {
            data_dir.set_last_map(&reply.get_ref().map).await?;
        }
        Ok(Ok(_)) => tracing::warn!(peer, "malformed cluster map from the peer"),
        Ok(Err(status)) => tracing::warn!(peer, %status, "failed to fetch the cluster map"),
        Err(_) => tracing::warn!(peer, "timed out fetching the cluster map"),
    }
    if former.is_none() {
        // An interrupted `init` has left these, with which the first start would create a cluster.
        data_dir.set_bootstrap(None).await?;
        bootstrap::finish(&*env.disk).await?;
        data_dir.set_identity_at(&identity, FeatureLevel(reply.level)).await?;
    }
    Ok(identity)
}
