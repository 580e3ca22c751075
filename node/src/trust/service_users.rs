//! Issues the credentials of a group's service users. The state machine decides whether the caller gets one.

use weft_core::access::held_secrets;
use weft_core::access::principal::Principal;
use weft_core::governance::{Change, service_users};
use weft_core::ids::{PrincipalId, TenantId};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_core::site::trust::{self, User};
use weft_proto::pb;

use super::access_keys::Keys;
use super::admin::{self, check_key, invalid, issue_time, user_to_wire};
use crate::governance::leader::propose_and_distribute;
use crate::meta::Group;
use crate::site::lead::ClusterLeader;

pub(super) async fn certify(keys: &Keys<'_>, ask: pb::CertifyService) -> Result<pb::KeysReply, Refusal> {
    let caller = keys.caller.as_ref().ok_or_else(|| invalid("a cluster without TLS has no users"))?;
    keys.group.level()?.require(FeatureLevel::REFERENCES)?;
    check_key(&ask.public_key)?;

    let by = caller.id;
    let until = admin::until(issue_time(&*keys.leader.trust_admin.clock)?, ask.days);
    let user = match ask.group {
        Some(group) => {
            let name = ask.name.clone();
            let uid_seed = keys.leader.trust_admin.dice.roll();
            let change = Change::AddServiceUser { by, name, group, tenant: TenantId(ask.tenant), uid_seed, until };
            let now = keys.leader.trust_admin.clock.now();
            keys.group.read_local(|view| held_secrets::check_change(view, now, PrincipalId(0), &change))??;

            propose(keys.leader, keys.group, change).await?;
            find(keys.group, caller, &ask.name)?
        }
        None => {
            let user = find(keys.group, caller, &ask.name)?;
            keys.check_secret(&user.principal)?;

            let change = Change::IssueServiceSecret { by, user: user.principal.id, until: Some(until) };
            propose(keys.leader, keys.group, change).await?;
            User { until: user.until.max(until), ..user }
        }
    };

    let certificate = Some(keys.certify(&user.principal, &ask.public_key, until).await?);
    Ok(pb::KeysReply { user: Some(user_to_wire(&user)), certificate, ..pb::KeysReply::default() })
}

/// Records that `by` gets a secret of `user`, if that is a service user. A standby takes no such change.
pub(super) async fn note_holder(
    leader: &ClusterLeader,
    group: &Group,
    by: PrincipalId,
    user: &Principal,
) -> Result<(), Refusal> {
    if !user.is_service() || by.0 == 0 || by == user.id || group.is_frozen() {
        return Ok(());
    }
    propose(leader, group, Change::IssueServiceSecret { by, user: user.id, until: None }).await
}

async fn propose(leader: &ClusterLeader, group: &Group, change: Change) -> Result<(), Refusal> {
    Box::pin(propose_and_distribute(leader, group, SiteCommand::Govern { by: PrincipalId(0), change })).await
}

fn find(group: &Group, caller: &Principal, name: &str) -> Result<User, Refusal> {
    let found = group.read_local(trust::users)?.into_iter().find(|user| !user.revoked && user.principal.name == name);
    let managed = found.filter(|user| service_users::manages(caller, &user.principal));
    managed.ok_or_else(|| invalid(&format!("your groups have no service user {name}")))
}
