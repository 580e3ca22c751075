//! Renews a gateway's own credential, before anything warns of its expiry and soon after a rotation of the CA.

use weft_core::refusal::Refusal;
use weft_core::site::access_keys;
use weft_core::site::trust::{EXPIRY_WARNING_S, TrustCommand};
use weft_proto::pb;

use super::access_keys::Keys;
use super::admin::{certify_user, check_key, invalid, issue_time, record};
use super::authority::USER_S;
use crate::site::lead::Act;

pub(super) async fn renew_if_due(keys: &Keys<'_>, ask: pb::RenewGateway) -> Result<pb::KeysReply, Refusal> {
    let Keys { leader, group, .. } = keys;
    let gateway = keys.caller.as_ref().filter(|caller| access_keys::is_gateway(caller) && !caller.is_federated());
    let gateway = gateway.ok_or_else(|| invalid("only a user with the role gateway renews its own credential"))?;
    check_key(&ask.public_key)?;

    let now = issue_time(&*leader.trust_admin.clock)?;
    let newest = record(group).await?.authorities.pop();
    let has_newest_ca = newest.is_some_and(|newest| ask.authorities.contains(&newest.certificate));
    if has_newest_ca && ask.until > now + 2 * EXPIRY_WARNING_S {
        return Ok(pb::KeysReply::default());
    }

    let user = group.read_local(|view| access_keys::user(view, gateway.id))?.filter(|user| !user.revoked);
    let until = now + USER_S;
    let command =
        TrustCommand::RenewUser { name: gateway.name.clone(), until: user.ok_or(Refusal::Denied)?.until.max(until) };
    let certificate = certify_user(leader, group, command, &ask.public_key, until).await?.certificate;

    leader.note(group, gateway.id, Act::new("user renewed", gateway.summary()).in_tenant(gateway.tenant)).await?;
    Ok(pb::KeysReply { certificate, ..pb::KeysReply::default() })
}
