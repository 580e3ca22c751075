//! Confines a tenant's administrator to the users of that tenant.

use weft_core::access::delegation;
use weft_core::access::principal::Principal;
use weft_core::entry::Cred;
use weft_core::refusal::Refusal;
use weft_core::site::{tenant, trust};
use weft_proto::pb::trust_request::Ask;

use super::admin::{failed, invalid, linear, parse_principal};
use crate::meta::Group;

/// Checks a request of the caller `cred`, and puts a new user into the caller's tenant.
pub(super) async fn confine(group: &Group, cred: &Cred, ask: &mut Ask) -> Result<(), Refusal> {
    if cred.tenant.0 == 0 {
        return Ok(());
    }

    let view = linear(group).await?;
    let users = trust::users(&*view).map_err(failed)?;
    let admin = &users.iter().find(|user| user.principal.id == cred.principal).ok_or(Refusal::Denied)?.principal;
    let member = |name: &str| -> Result<&Principal, Refusal> {
        // A name passes to a new user only after the revocation of the old one.
        let newest = users.iter().filter(|user| user.principal.name == name).min_by_key(|user| user.revoked);
        let own = newest.map(|user| &user.principal).filter(|user| user.tenant == cred.tenant);
        own.ok_or_else(|| invalid(&format!("no such user: {name}")))
    };

    match ask {
        Ask::ListUsers(_) => Ok(()),
        Ask::RevokeUser(name) => member(name).map(drop),
        // The new credential goes to the caller.
        Ask::RenewUser(renew) => {
            let user = member(&renew.principal.get_or_insert_default().name)?;
            delegation::check(&*view, admin, user).map_err(failed)??;
            delegation::check_secret(&*view, admin, user).map_err(failed)?
        }
        Ask::AddUser(add) => {
            let wire = add.principal.get_or_insert_default();
            wire.id = 0;
            wire.tenant = tenant::of_new(cred.tenant, parse_principal(wire.clone())?.tenant)?.0;

            let user = parse_principal(wire.clone())?;
            delegation::check(&*view, admin, &user).map_err(failed)??;
            delegation::check_reach(&*view, admin, &user).map_err(failed)?
        }
        _ => {
            let why = format!("this needs a cluster administrator, and you administer only tenant {}", cred.tenant);
            Err(Refusal::NotTrusted { why })
        }
    }
}
