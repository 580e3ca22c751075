//! Requests about cluster secrets, on the leader of the system group.

use futures::future::BoxFuture;
use ring::hmac;
use weft_core::access::principal::{ADMIN, IdRanges, Principal};
use weft_core::ids::PrincipalId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::access_keys::GATEWAY;
use weft_core::site::secrets::{self, ClusterSecret, Purpose};
use weft_core::site::trust::{self, TrustCommand, User};
use weft_core::view::View;
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::trust::Fingerprint;

use super::admin::{certify_user, change, check_key, failed, invalid, issue_time, linear, record};
use super::authority::USER_S;
use super::token;
use crate::meta::Group;
use crate::site::lead::{Act, ClusterLeader};

pub(super) async fn add(
    leader: &ClusterLeader,
    group: &Group,
    by: PrincipalId,
    wire: pb::ClusterSecret,
) -> Result<(), Refusal> {
    group.level()?.require(FeatureLevel::REFERENCES)?;
    let purpose = Purpose::parse(&wire.purpose).filter(|_| wire.hash.len() == 32);
    let mut new = ClusterSecret::new(wire.id, wire.hash, purpose.ok_or_else(|| invalid("the secret is malformed"))?);
    new.added = leader.trust_admin.clock.now().secs;

    // Nodes repeat this at each start.
    if !secrets::check_new(&*linear(group).await?, &new).map_err(failed)?? {
        return Ok(());
    }
    let what = describe(&new);
    change(leader, group, TrustCommand::AddSecret(new)).await?;
    leader.note(group, by, Act::new("secret added", what)).await
}

pub(super) async fn revoke(leader: &ClusterLeader, group: &Group, by: PrincipalId, id: u64) -> Result<(), Refusal> {
    change(leader, group, TrustCommand::RevokeSecret { id }).await?;
    leader.note(group, by, Act::new("secret revoked", format!("secret {id:016x}"))).await
}

pub(super) async fn list(group: &Group) -> Result<Vec<pb::ClusterSecret>, Refusal> {
    Ok(secrets::all(&*linear(group).await?).map_err(failed)?.iter().map(to_wire).collect())
}

/// Without the hash.
pub(super) fn to_wire(secret: &ClusterSecret) -> pb::ClusterSecret {
    let purpose = secret.purpose.to_string();
    pb::ClusterSecret {
        id: secret.id,
        purpose,
        added: secret.added,
        is_revoked: secret.is_revoked,
        ..Default::default()
    }
}

/// Whether a joining node presents a cluster secret, which is then valid for that.
pub(super) fn admits_node(view: &dyn View, request: &pb::JoinRequest) -> Result<bool, Refusal> {
    let Some(secret) = secrets::find(view, request.token).map_err(failed)? else { return Ok(false) };
    check_proof(&secret, &request.token_secret)?;
    match secret.purpose {
        Purpose::Join => Ok(true),
        purpose => Err(refused(&format!("that is the {purpose} secret, and a node needs the join secret"))),
    }
}

/// Answers a caller that has no certificate.
pub(crate) fn redeem<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    _: Envelope,
    request: pb::RedeemSecretRequest,
) -> BoxFuture<'a, Result<pb::RedeemSecretReply, Refusal>> {
    Box::pin(async move {
        let view = linear(group).await?;
        let secret = secrets::find(&*view, request.id).map_err(failed)?.ok_or_else(unknown_secret)?;
        if request.proof.is_empty() {
            return vouch(group, &secret, &request.nonce).await;
        }
        check_proof(&secret, &request.proof)?;
        check_key(&request.public_key)?;

        let until = issue_time(&*leader.trust_admin.clock)? + USER_S;
        let command = issue_command(&trust::users(&*view).map_err(failed)?, secret.purpose, until)?;
        leader.note(group, PrincipalId(0), Act::new("secret redeemed", describe(&secret))).await?;

        let certificate = certify_user(leader, group, command, &request.public_key, until).await?.certificate;
        Ok(pb::RedeemSecretReply { certificate, ..Default::default() })
    })
}

async fn vouch(group: &Group, secret: &ClusterSecret, nonce: &[u8]) -> Result<pb::RedeemSecretReply, Refusal> {
    // The same key proves that a node is empty, with a longer message.
    if nonce.len() != 16 {
        return Err(invalid("the nonce must have 16 bytes"));
    }
    let record = record(group).await?;
    let newest = record.authorities.last().ok_or_else(|| invalid("the cluster has no CA"))?;
    let authority = Fingerprint::of(&newest.certificate).0;

    let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret.hash), &[nonce, &authority].concat());
    Ok(pb::RedeemSecretReply {
        authority: authority.to_vec().into(),
        mac: mac.as_ref().to_vec().into(),
        certificate: None,
    })
}

/// Renews the user that has the purpose's name, or adds it at the first use.
fn issue_command(users: &[User], purpose: Purpose, until: i64) -> Result<TrustCommand, Refusal> {
    let (name, ids) = match purpose {
        Purpose::Admin => (ADMIN, IdRanges::all()),
        Purpose::Gateway => (GATEWAY, IdRanges(vec![(0, 0)])),
        _ => return Err(invalid("that is the join secret, which only `weft node --join-secret-file` takes")),
    };

    let newest = users.iter().filter(|user| user.principal.name == name).min_by_key(|user| user.revoked);
    let roles = vec![name.to_string()];
    let Some(user) = newest else {
        let principal = Principal { name: name.into(), roles, uids: ids.clone(), gids: ids, ..Principal::default() };
        return Ok(TrustCommand::AddUser { principal, until });
    };

    let principal = &user.principal;
    let has_role = if purpose == Purpose::Admin { principal.is_cluster_admin() } else { principal.roles == roles };
    if user.revoked || !has_role || principal.is_federated() {
        return Err(invalid(&format!("user {name} is revoked, or has other roles than {name}: see `weft user list`")));
    }
    Ok(TrustCommand::RenewUser { name: name.into(), until: until.max(user.until) })
}

fn check_proof(secret: &ClusterSecret, proof: &[u8]) -> Result<(), Refusal> {
    if token::hash(proof) != secret.hash {
        return Err(unknown_secret());
    }
    if secret.is_revoked { Err(refused("the secret has been revoked")) } else { Ok(()) }
}

fn describe(secret: &ClusterSecret) -> String {
    format!("{} secret {:016x}", secret.purpose, secret.id)
}

fn unknown_secret() -> Refusal {
    refused("the cluster does not know this secret: `weft cluster secret add` adds it")
}

fn refused(why: &str) -> Refusal {
    Refusal::NotTrusted { why: why.into() }
}
