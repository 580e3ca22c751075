//! Bindings of jobs to service users, and the exchange of the tokens that a gateway has verified.

use weft_core::ids::PrincipalId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_core::site::access_keys::{self, KeyCommand, may_assume};
use weft_core::site::job_bindings::{self, JobBinding, JobIdentity};
use weft_core::site::trust::{self, User};
use weft_core::view::{View, ViewError};
use weft_proto::pb;

use super::access_keys::Keys;
use super::admin::{check_key, failed, invalid, issue_time, linear, user_to_wire};
use crate::meta::Group;
use crate::site::lead::{Act, ClusterLeader};

const MAX_REFUSAL_CHARS: usize = 800;

pub(super) async fn bind(
    leader: &ClusterLeader,
    group: &Group,
    by: PrincipalId,
    wire: pb::JobBinding,
) -> Result<(), Refusal> {
    let users = trust::users(&*linear(group).await?).map_err(failed)?;
    let user = users.iter().find(|user| !user.revoked && user.principal.name == wire.user);
    let user = user.ok_or_else(|| invalid(&format!("no such user: {}", wire.user)))?;

    let identity = JobIdentity::new(wire.issuer, wire.audience, wire.subject);
    let act = act("job bound", &identity, user);
    let binding = JobBinding::new(identity, user.principal.id, leader.trust_admin.dice.roll());
    leader.propose(group, SiteCommand::Key(KeyCommand::Bind(binding))).await?;
    leader.note(group, by, act).await
}

pub(super) async fn unbind(
    leader: &ClusterLeader,
    group: &Group,
    by: PrincipalId,
    wire: pb::JobBinding,
) -> Result<(), Refusal> {
    let identity = JobIdentity::new(wire.issuer, wire.audience, wire.subject);
    let bound = find(&*linear(group).await?, &identity).map_err(failed)?;
    let user = bound.map(|(_, user)| user).filter(|user| user.principal.name == wire.user);
    let user = user.ok_or_else(|| invalid("the user has no such binding: see `weft user bindings`"))?;

    // The binding goes last, so that an interrupted request can be repeated.
    let made = group.read_local(|view| job_bindings::keys_made_by(view, user.principal.id))?;
    for id in made {
        leader.propose(group, SiteCommand::Key(KeyCommand::Revoke { id })).await?;
    }

    leader.propose(group, SiteCommand::Key(KeyCommand::Unbind { id: identity.id() })).await?;
    leader.note(group, by, act("job unbound", &identity, &user)).await
}

/// Those of revoked users give nothing, and are left out.
pub(super) async fn list(group: &Group) -> Result<Vec<pb::JobBinding>, Refusal> {
    let view = linear(group).await?;
    let mut listed = Vec::new();
    for JobBinding { identity, user, .. } in job_bindings::all(&*view).map_err(failed)? {
        if let Some(user) = access_keys::user(&*view, user).map_err(failed)?.filter(|user| !user.revoked) {
            let JobIdentity { issuer, audience, subject, .. } = identity;
            listed.push(pb::JobBinding { user: user.principal.name, issuer, audience, subject });
        }
    }
    Ok(listed)
}

/// Fails with [`Refusal::NoEntry`] if nothing is bound to the token.
pub(super) async fn exchange(keys: &Keys<'_>, ask: pb::JobToken) -> Result<pb::KeysReply, Refusal> {
    keys.group.level()?.require(FeatureLevel::REFERENCES)?;
    let gateway = keys.caller.as_ref().filter(|caller| caller.is_admin() || access_keys::is_gateway(caller));
    let gateway = gateway.ok_or_else(|| invalid("exchanging tokens needs a gateway with the role gateway, and TLS"))?;

    if !ask.refusal.is_empty() {
        let why: String = ask.refusal.chars().take(MAX_REFUSAL_CHARS).collect();
        let act = Act::new("job refused", why).in_tenant(gateway.tenant);
        return keys.leader.note(keys.group, gateway.id, act).await.map(|()| pb::KeysReply::default());
    }

    let mut found = None;
    for audience in ask.audiences {
        let identity = JobIdentity::new(ask.issuer.clone(), audience, ask.subject.clone());
        let bound = keys.group.read_local(|view| find(view, &identity))?;
        found = bound.filter(|(_, user)| !user.revoked && may_assume(gateway, &user.principal));
        if found.is_some() {
            break;
        }
    }
    let (binding, user) = found.ok_or(Refusal::NoEntry)?;
    if !keys.serves(&user.principal)? {
        return Err(Refusal::NoEntry);
    }

    let mut reply = pb::KeysReply { user: Some(user_to_wire(&user)), ..pb::KeysReply::default() };
    if !ask.is_verified {
        return Ok(reply);
    }

    let now = issue_time(&*keys.leader.trust_admin.clock)?;
    if user.until <= now {
        let name = &user.principal.name;
        return Err(invalid(&format!("service user {name} has expired: run `weft user renew {name}`")));
    }
    let expires = job_bindings::key_expiry(now, ask.lifetime_s).min(user.until);

    let mut what = binding.identity.to_string();
    if ask.public_key.is_empty() {
        let key = keys.shared_session(&user, &binding, expires).await?;
        what += &format!(", key WEFT{:016X}", key.id);
        reply.keys.push(key);
    } else {
        check_key(&ask.public_key)?;
        reply.certificate = Some(keys.certify(&user.principal, &ask.public_key, expires).await?);
    }

    let act = act("job signed in", &format!("{what}, as {:?}", ask.label), &user);
    keys.leader.note(keys.group, user.principal.id, act).await?;
    Ok(reply)
}

fn find(view: &dyn View, identity: &JobIdentity) -> Result<Option<(JobBinding, User)>, ViewError> {
    let Some(binding) = job_bindings::find(view, identity)? else { return Ok(None) };
    Ok(access_keys::user(view, binding.user)?.map(|user| (binding, user)))
}

fn act(event: &'static str, job: &dyn std::fmt::Display, user: &User) -> Act {
    Act::new(event, format!("user {}: {job}", user.principal.name)).in_tenant(user.principal.tenant)
}
