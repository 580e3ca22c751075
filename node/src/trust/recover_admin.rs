//! Makes an administrator's credential from a metadata node's data directory, for a cluster that has lost its last one.
//!
//! This grants nothing new: that directory holds a node's key and the CA's. The act is audited by the cluster, at once
//! if it runs, and otherwise when the node next starts.

use std::sync::Arc;
use std::time::Duration;

use tonic::Request;
use weft_core::access::principal::{ADMIN, IdRanges, Principal};
use weft_core::codec;
use weft_core::ids::{GroupId, NodeId, PrincipalId};
use weft_core::refusal::Refusal;
use weft_core::site::trust::{self, TrustCommand, User};
use weft_proto::convert::Envelope;
use weft_proto::link::{self, Dial};
use weft_proto::pb::site_server::Site;
use weft_proto::pb::trust_request::Ask;
use weft_proto::trust::{Credential, Name, NewKey, SecureDial, UserName, new_key};
use weft_proto::{pb, status};

use super::admin::{certify_user, change, check_key, failed, invalid, issue_time, linear};
use super::authority::{self, USER_S};
use super::{KeyStore, key_store};
use crate::env::{Clock, Disk, NodeEnv};
use crate::identity::{DataDir, DataDirError, Identity};
use crate::meta::{Group, Groups, RECORDS_DIR};
use crate::peers::client;
use crate::recovery::markers::{IssuedCredential, Markers};
use crate::settings::Settings;
use crate::site::lead::ClusterLeader;
use crate::site::service::SiteService;

/// How long a node may look for the leader.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Why no credential was made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverAdminError {
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster has no TLS.
    #[error("this is a plaintext cluster, which needs no credential")]
    Plaintext,
    /// The node holds no metadata.
    #[error("this node holds no metadata: run the command on a metadata node")]
    NoMetadata,
    /// No leader answered.
    #[error("the cluster does not answer: {0}")]
    Unreachable(String),
    /// The stopped node cannot do it alone.
    #[error("{0}: start the cluster, and run the command again")]
    NeedsCluster(String),
    /// The request is invalid, or a disk failed.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Asks the running cluster for the credential of the administrator `name`, as the node whose directory is `disk`. The
/// cluster adds that user if necessary. It only reads the directory, so the node may be running.
///
/// # Errors
/// [`RecoverAdminError::Unreachable`] if [`issue`] should be tried.
pub async fn request(
    settings: &Settings,
    disk: Arc<dyn Disk>,
    dial: Arc<dyn Dial>,
    clock: Arc<dyn Clock>,
    name: &str,
) -> Result<Credential, RecoverAdminError> {
    let identity = check_node(settings, &*disk).await?;
    let unreachable = |why: &dyn std::fmt::Display| RecoverAdminError::Unreachable(why.to_string());
    let key_store = KeyStore::open(disk.clone(), clock).await.map_err(|error| unreachable(&error))?;
    let dial = Arc::new(SecureDial::new(dial, key_store.ok_or(RecoverAdminError::Plaintext)?.trust.clone()));

    let map = DataDir(&*disk).last_map().await.and_then(|bytes| codec::decode_sitemap(&bytes).ok()).unwrap_or_default();
    let others = map.nodes.iter().filter(|node| node.meta && node.id != identity.node).map(|node| node.addr.clone());
    let addrs = [settings.advertised(&settings.listen)].into_iter().chain(others);

    let key = new_key().map_err(|why| Refusal::from(&why))?;
    let ask =
        pb::RecoverAdmin { name: name.into(), node: identity.node.0, public_key: key.public.clone().into(), until: 0 };
    let mut last = unreachable(&"no node is known");
    for addr in addrs {
        let channel = link::channel(dial.clone(), &addr).map_err(|why| unreachable(&why))?;
        let reply = tokio::time::timeout(2 * TIMEOUT, client(channel).trust(to_request(ask.clone()))).await;
        match reply.map(|reply| reply.map_err(|status| status::from_status(&status))) {
            Ok(Ok(reply)) => return Ok(credential(reply.into_inner().certificate.unwrap_or_default(), key)),
            Ok(Err(refusal @ Refusal::Invalid { .. })) => return Err(refusal.into()),
            Ok(Err(refusal)) => last = unreachable(&refusal),
            Err(_) => last = unreachable(&format!("{addr} timed out")),
        }
    }
    Err(last)
}

/// Signs a credential for the existing administrator `name`, with the CA in a stopped node's records.
///
/// # Errors
/// The node has no replica of the system group, or that has no such administrator.
pub async fn issue(settings: &Settings, env: &NodeEnv, name: &str) -> Result<Credential, RecoverAdminError> {
    let identity = check_node(settings, &*env.disk).await?;
    let store = env.records.open(&settings.data.join(RECORDS_DIR), GroupId::SYSTEM).await.map_err(failed)?;
    let record = trust::record(&*store).map_err(failed)?;
    let record = record.ok_or_else(|| RecoverAdminError::NeedsCluster("this node has no copy of the CA".into()))?;

    let users = trust::users(&*store).map_err(failed)?;
    let admin = find_admin(&users, name)?;
    let admin =
        admin.ok_or_else(|| RecoverAdminError::NeedsCluster(format!("there is no administrator {name} yet")))?;

    let now = issue_time(&*env.clock)?;
    let key = new_key().map_err(|why| Refusal::from(&why))?;
    let subject = Name::User(UserName { site: identity.site, principal: admin.principal.clone() });
    let certificate = authority::certify(&record, &subject, &key.public, now, now + USER_S, None)?;

    // Before the credential exists anywhere, so that none goes unaudited.
    let issued = IssuedCredential { name: name.into(), until: certificate.until };
    let noted = Markers::open(env.disk.clone()).await?.update(|stored| stored.issued.push(issued)).await;
    noted.map_err(|error| Refusal::DiskFailed { why: error.to_string() })?;
    Ok(credential(certificate, key))
}

/// Reports the credentials that were issued while this node was stopped.
pub(crate) async fn report_issued(site: &SiteService, groups: &Groups) {
    let markers = &groups.guard().markers;
    while let Some(issued) = markers.get().issued.pop() {
        let node = groups.identity().node.0;
        let ask = pb::RecoverAdmin { name: issued.name.clone(), node, until: issued.until, ..Default::default() };
        let is_audited = site.trust(Request::new(to_request(ask))).await.is_ok();
        if !is_audited || markers.update(|stored| stored.issued.retain(|other| *other != issued)).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Handles the request on the leader of the system group.
pub(super) async fn handle(
    leader: &ClusterLeader,
    group: &Group,
    by: PrincipalId,
    ask: pb::RecoverAdmin,
) -> Result<pb::TrustReply, Refusal> {
    if by != PrincipalId(0) || leader.map().node(NodeId(ask.node)).is_none_or(|node| !node.meta) {
        return Err(invalid("only a metadata node can recover an administrator"));
    }
    let users = trust::users(&*linear(group).await?).map_err(failed)?;
    let name = ask.name;
    let detail = format!("credential of user {name}, from the data directory of node {}", ask.node);

    if ask.public_key.is_empty() {
        leader.audit(group, "admin-recovered", detail).await?;
        if let Ok(Some(admin)) = find_admin(&users, &name) {
            change(leader, group, TrustCommand::RenewUser { until: ask.until.max(admin.until), name }).await?;
        }
        return Ok(pb::TrustReply::default());
    }

    check_key(&ask.public_key)?;
    let until = issue_time(&*leader.trust_admin.clock)? + USER_S;
    let command = match find_admin(&users, &name)? {
        Some(admin) => TrustCommand::RenewUser { until: until.max(admin.until), name },
        None => {
            let roles = vec![ADMIN.into()];
            let principal =
                Principal { name, roles, uids: IdRanges::all(), gids: IdRanges::all(), ..Principal::default() };
            principal.check()?;
            TrustCommand::AddUser { principal, until }
        }
    };
    leader.audit(group, "admin-recovered", detail).await?;
    certify_user(leader, group, command, &ask.public_key, until).await
}

/// The cluster administrator `name`; `None` if no user has that name.
fn find_admin<'a>(users: &'a [User], name: &str) -> Result<Option<&'a User>, Refusal> {
    match users.iter().find(|user| !user.revoked && user.principal.name == name) {
        Some(user) if user.principal.is_federated() => {
            Err(invalid(&format!("{name} is a user of an identity provider: choose another name with --name")))
        }
        Some(user) if !user.principal.is_cluster_admin() => {
            Err(invalid(&format!("user {name} is not a cluster administrator: choose another name with --name")))
        }
        found => Ok(found),
    }
}

async fn check_node(settings: &Settings, disk: &dyn Disk) -> Result<Identity, RecoverAdminError> {
    let identity = DataDir(disk).identity().await?.ok_or(DataDirError::Fresh)?;
    key_store::read(disk).await?.ok_or(RecoverAdminError::Plaintext)?;
    if settings.meta { Ok(identity) } else { Err(RecoverAdminError::NoMetadata) }
}

fn to_request(ask: pb::RecoverAdmin) -> pb::TrustRequest {
    let envelope = Envelope { deadline_ms: TIMEOUT.as_millis() as u32, ..Envelope::default() };
    pb::TrustRequest { envelope: Some(envelope.to_wire()), ask: Some(Ask::RecoverAdmin(ask)) }
}

pub(super) fn credential(certificate: pb::Certificate, key: NewKey) -> Credential {
    let authorities = certificate.authorities.iter().map(|der| der.to_vec());
    Credential::of(certificate.own.to_vec(), key.private, authorities, certificate.until)
}
