//! The governor as which the cluster searches for derived data. It has no user record, so only a holder of the CA's key
//! gets a credential for it. Policies apply to it as to any user.

use super::GOVERNANCE;
use crate::access::principal::{IdRanges, Principal};
use crate::ids::PrincipalId;

/// No user gets this id.
pub const ID: PrincipalId = PrincipalId(u64::MAX - 1);
/// Its name in the audit trail.
pub(crate) const NAME: &str = "weft.cluster";

/// Its identity and rights.
pub fn principal() -> Principal {
    Principal {
        id: ID,
        name: NAME.into(),
        roles: vec![GOVERNANCE.into()],
        uids: IdRanges::all(),
        gids: IdRanges::all(),
        ..Principal::default()
    }
}
