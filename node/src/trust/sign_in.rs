//! Signs in a person whom a gateway has verified. Nodes never contact the identity provider.

use weft_core::access::delegation;
use weft_core::access::principal::Principal;
use weft_core::governance::Change;
use weft_core::ids::PrincipalId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::accounts::{self, SignIn};
use weft_core::site::{SiteCommand, access_keys};
use weft_proto::pb;

use super::access_keys::Keys;
use super::admin::{check_key, invalid, user_to_wire};
use crate::governance::leader::propose_and_distribute;

pub(super) async fn sign_in(keys: &Keys<'_>, ask: pb::SignIn) -> Result<pb::KeysReply, Refusal> {
    let Keys { leader, group, .. } = keys;
    let gateway = keys.caller.as_ref().ok_or_else(|| invalid("a cluster without TLS has no users"))?;
    if !ask.public_key.is_empty() {
        check_key(&ask.public_key)?;
    }

    let person = Box::new(parse(ask.clone()));
    // These refusals describe other accounts. The state machine refuses a caller that is no gateway.
    if gateway.is_admin() || access_keys::is_gateway(gateway) {
        group.read_local(|view| accounts::check_claim(view, gateway.tenant, &person))??;
        group.read_local(|view| accounts::check_newcomer(view, gateway.tenant, &person))??;
    }

    if !access_keys::is_gateway(gateway) {
        let groups = ask.groups.clone();
        let claimed = Principal { tenant: gateway.tenant, groups, roles: ask.roles.clone(), ..Principal::default() };
        group.read_local(|view| delegation::check_reach(view, gateway, &claimed))??;
    }

    let change = Change::SignIn { by: gateway.id, person };
    let outcome = propose_and_distribute(leader, group, SiteCommand::Govern { by: PrincipalId(0), change }).await;

    // The person's rights come from earlier claims, which these may contradict.
    let is_refused =
        matches!(outcome, Err(Refusal::NotTrusted { .. } | Refusal::Invalid { .. } | Refusal::TooLarge { .. }));
    if is_refused && group.level()? >= FeatureLevel::REFERENCES {
        let change = Change::RefuseSignIn { issuer: ask.issuer.clone(), subject: ask.subject.clone() };
        propose_and_distribute(leader, group, SiteCommand::Govern { by: gateway.id, change }).await?;
    }
    outcome?;

    let found = group.read_local(|view| {
        let Some(account) = accounts::find(view, gateway.tenant, &ask.issuer, &ask.subject)? else { return Ok(None) };
        Ok(access_keys::user(view, account.user)?.map(|user| (account, user)))
    })?;
    let (account, user) = found.ok_or_else(|| Refusal::Unknown { why: "the sign-in was not recorded".into() })?;

    // Below feature level 11, the group's clock stays ahead after it was wrong.
    let began = account.signed_in.min(leader.trust_admin.clock.now().secs);
    let ends = user.until.min(began + i64::from(ask.lifetime_s));
    let mut reply = pb::KeysReply { user: Some(user_to_wire(&user)), ..pb::KeysReply::default() };
    match ask.public_key.is_empty() {
        true => reply.keys.push(keys.session_of(user, ends).await?),
        false => reply.certificate = Some(keys.certify(&user.principal, &ask.public_key, ends).await?),
    }
    Ok(reply)
}

fn parse(wire: pb::SignIn) -> SignIn {
    let mut person = SignIn::default();
    person.issuer = wire.issuer;
    person.subject = wire.subject;
    person.label = wire.label;
    person.names = wire.names;
    person.groups = wire.groups;
    person.roles = wire.roles;
    person.tenant = wire.tenant;
    person.uid = wire.uid;
    person.gid = wire.gid;
    person.uid_seed = wire.uid_seed;
    person.lifetime_s = wire.lifetime_s;
    person
}
