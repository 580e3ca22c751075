//! Checks for node certificates, the CA and user credentials that are about to expire.

use weft_core::site::trust::{EXPIRY_WARNING_S, expires_soon};

use super::{ClusterState, Problem};
use crate::User;

const DAY_S: i64 = 86_400;

/// A node starts renewing its certificate a month before it expires. With less than this left, renewal has failed.
const CERTIFICATE_MARGIN_S: i64 = 21 * DAY_S;

/// Node certificates last 90 days and must not outlive their CA, so the CA needs a longer margin.
const CA_MARGIN_S: i64 = 180 * DAY_S;

pub(super) fn check(state: &ClusterState, problems: &mut Vec<Problem>) {
    // A plaintext cluster reports an expiry time of 0.
    let left_s = |until: i64| (until != 0).then(|| until - state.now_s);
    for (node, report) in &state.reports {
        if let Some(left_s) = left_s(report.certificate_until).filter(|left_s| *left_s < CERTIFICATE_MARGIN_S) {
            problems.push(Problem::CertificateExpiring { node: *node, days: left_s / DAY_S });
        }
    }
    let ca_left_s = state.reports.values().filter_map(|report| left_s(report.authority_until)).min();
    if let Some(left_s) = ca_left_s.filter(|left_s| *left_s < CA_MARGIN_S) {
        problems.push(Problem::CaExpiring { days: left_s / DAY_S });
    }

    let days = |user: &User| (user.until - state.now_s).div_euclid(DAY_S);
    // The users of an identity provider renew their own credentials.
    let local = state.users.iter().filter(|user| !user.revoked && !user.principal.is_federated());
    for user in local.clone().filter(|user| expires_soon(user.until, state.now_s)) {
        problems.push(Problem::CredentialExpiring { user: user.principal.name.clone(), days: days(user) });
    }

    let admins = local.filter(|user| user.principal.is_cluster_admin());
    if let Some(admin) =
        admins.max_by_key(|admin| admin.until).filter(|admin| admin.until - state.now_s < EXPIRY_WARNING_S)
    {
        problems.push(Problem::LastAdminExpiring { user: admin.principal.name.clone(), days: days(admin) });
    }
}
