//! Principals: authenticated users, and the uids and gids that they may act as.
//!
//! Invariants: a request acts only with a uid and groups that the user's credential lists. A client's root is squashed
//! unless the credential lists uid 0. Nodes apply [`Principal::speak`] to every incoming request, and
//! clients apply it to requests that they serve locally; it is idempotent.

use std::fmt;
use std::str::FromStr;

use super::group_gids;
pub use crate::deprecated::access_principal::*;
use crate::entry::Cred;
use crate::ids::{PrincipalId, TenantId};
use crate::refusal::Refusal;

/// The uid and gid of the unprivileged `nobody` account.
pub const NOBODY: u32 = 65_534;
/// The uids that the cluster gives to users who are created without any. Root acts as such a uid.
pub const OWN_UIDS: std::ops::Range<u32> = 2_000_000_000..2_100_000_000;
/// The role that may administer the cluster: volumes, nodes and users.
pub const ADMIN: &str = "admin";
/// The role that marks the users of an identity provider. Only a sign-in gives it.
pub const FEDERATED: &str = "weft.oidc";
/// The role that marks a group's [service users](crate::governance::service_users).
pub const SERVICE: &str = "weft.service";
/// The maximum length of a user, group or role name.
pub const MAX_NAME_LEN: usize = 64;
/// The maximum length of each list in a credential: groups, roles, uid ranges and gid ranges.
pub const MAX_LIST: usize = 64;

/// A user of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Principal {
    /// The user's id. Ids are never reused.
    pub id: PrincipalId,
    /// The user name.
    pub name: String,
    /// The tenant whose volumes the user sees; 0 for all tenants.
    pub tenant: TenantId,
    /// Named groups, for access policies.
    pub groups: Vec<String>,
    /// Roles; [`ADMIN`] may administer the cluster.
    pub roles: Vec<String>,
    /// The uids that the user may act as.
    pub uids: IdRanges,
    /// The gids that the user may act as.
    pub gids: IdRanges,
    /// The class of service of the user's requests; 0 is the default.
    pub qos: u32,
}

impl Principal {
    /// Whether the user is an administrator: of its tenant if it has one, otherwise of the cluster.
    pub fn is_admin(&self) -> bool {
        self.roles.iter().any(|role| role == ADMIN)
    }

    /// Whether the user may change cluster-wide state: nodes, users and keys.
    pub fn is_cluster_admin(&self) -> bool {
        self.is_admin() && self.tenant.0 == 0
    }

    /// Whether the user signs in with an identity provider.
    pub fn is_federated(&self) -> bool {
        self.roles.iter().any(|role| role == FEDERATED)
    }

    /// Whether it is a service user, which the members of its group manage.
    pub fn is_service(&self) -> bool {
        self.roles == [SERVICE] && self.groups.len() == 1
    }

    /// The one uid and gid of a user that signs in with an identity provider, or of a service user.
    pub fn federated_ids(&self) -> Option<(u32, u32)> {
        let ids = (self.uids.0.first()?.0, self.gids.0.first()?.0);
        (self.is_federated() || self.is_service()).then_some(ids)
    }

    /// Whether the user sees the volumes of `tenant`. A tenant's users see that tenant's volumes and those without a
    /// tenant; other users see all.
    pub fn sees(&self, tenant: TenantId) -> bool {
        self.tenant.0 == 0 || tenant.0 == 0 || self.tenant == tenant
    }

    /// Maps the credentials that a client sent to those that this user may act with.
    ///
    /// Groups that the credential does not list are dropped. Unless uid 0 is listed, root is squashed to the user's
    /// [own uid](Principal::own_uid) or else to [`NOBODY`]. Any user may act as [`NOBODY`]. A
    /// [federated](Principal::is_federated) user works on machines that the cluster knows nothing of, so every other
    /// local uid stands for that user's own. The [gids of its groups](group_gids::carried) are added.
    ///
    /// # Errors
    /// [`Refusal::NotTrusted`] if the user may not act as that uid.
    pub fn speak(&self, claimed: &Cred) -> Result<Cred, Refusal> {
        Ok(group_gids::replace(self.map_ids(claimed)?, self))
    }

    fn map_ids(&self, claimed: &Cred) -> Result<Cred, Refusal> {
        let gid = if self.gids.contains(claimed.gid) { claimed.gid } else { NOBODY };
        let mut cred = Cred {
            uid: claimed.uid,
            gid,
            gids: claimed.gids.iter().copied().filter(|gid| self.gids.contains(*gid)).collect(),
            pid: claimed.pid,
            umask: claimed.umask,
            principal: self.id,
            tenant: self.tenant,
        };
        if claimed.uid == 0 && claimed.pid == Cred::ADMINISTRATOR && self.is_cluster_admin() {
            return Ok(cred);
        }
        if let Some((uid, gid)) = self.federated_ids().filter(|_| claimed.uid != NOBODY) {
            return Ok(Cred { uid, gid, ..cred });
        }
        if self.uids.contains(claimed.uid) {
            return Ok(cred);
        }
        if claimed.uid != 0 && claimed.uid != NOBODY {
            let why = format!("the credential of user {} may not act as uid {}", self.name, claimed.uid);
            return Err(Refusal::NotTrusted { why });
        }

        cred.uid = self.own_uid().filter(|_| claimed.uid == 0).unwrap_or(NOBODY);
        cred.gid = if cred.uid != NOBODY && self.gids.contains(cred.uid) { cred.uid } else { NOBODY };
        cred.gids.clear();
        Ok(cred)
    }

    /// The uid that the cluster gave to this user, if it did.
    pub fn own_uid(&self) -> Option<u32> {
        match self.uids.0[..] {
            [(first, last)] if first == last && OWN_UIDS.contains(&first) => Some(first),
            _ => None,
        }
    }

    /// The user's name and rights, for the audit trail.
    pub fn summary(&self) -> String {
        let Principal { name, id, groups, roles, uids, .. } = self;
        format!("user {name} ({id}): groups [{}], roles [{}], uids [{uids}]", groups.join(", "), roles.join(", "))
    }

    /// Checks that the names and lists are valid for a certificate.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] or [`Refusal::TooLarge`].
    pub fn check(&self) -> Result<(), Refusal> {
        for word in [&self.name].into_iter().chain(&self.groups).chain(&self.roles) {
            check_name(word)?;
        }
        for (what, size) in [
            ("the list of groups", self.groups.len()),
            ("the list of roles", self.roles.len()),
            ("the list of uids", self.uids.0.len()),
            ("the list of gids", self.gids.0.len()),
        ] {
            if size > MAX_LIST {
                return Err(Refusal::TooLarge { what: what.into(), size: size as u64, limit: MAX_LIST as u64 });
            }
        }
        Ok(())
    }
}

/// A valid name consists of ASCII letters, digits, `.`, `_` and `-`.
pub(crate) fn check_name(word: &str) -> Result<(), Refusal> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if word.is_empty() || word.len() > MAX_NAME_LEN || !word.chars().all(plain) {
        let why = format!("invalid name {word:?}: use 1 to {MAX_NAME_LEN} letters, digits, `.`, `_` or `-`");
        return Err(Refusal::Invalid { why });
    }
    Ok(())
}

/// A set of uids or gids, written as `0,1000-1999`, or `*` for all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdRanges(pub Vec<(u32, u32)>);

impl IdRanges {
    /// All ids.
    pub fn all() -> IdRanges {
        IdRanges(vec![(0, u32::MAX)])
    }

    /// Whether the set contains `id`.
    pub fn contains(&self, id: u32) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&id))
    }
}

impl fmt::Display for IdRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            match (*first, *last) {
                (0, u32::MAX) => write!(f, "{comma}*")?,
                (first, last) if first == last => write!(f, "{comma}{first}")?,
                (first, last) => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

impl FromStr for IdRanges {
    type Err = String;

    fn from_str(text: &str) -> Result<IdRanges, String> {
        let bad = |part: &str| format!("{part:?} is not an id or a range of ids, such as 1000 or 1000-1999");
        let id = |text: &str, part: &str| text.parse::<u32>().map_err(|_| bad(part));
        let mut ranges = Vec::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (first, last) = match part.split_once('-') {
                _ if part == "*" => (0, u32::MAX),
                Some((first, last)) => (id(first, part)?, id(last, part)?),
                None => (id(part, part)?, id(part, part)?),
            };
            if first > last {
                return Err(bad(part));
            }
            ranges.push((first, last));
        }
        Ok(IdRanges(ranges))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn anna() -> Principal {
        Principal {
            id: PrincipalId(5),
            name: "anna".into(),
            tenant: TenantId(2),
            uids: "1000,2000-2010".parse().unwrap(),
            gids: "100".parse().unwrap(),
            ..Principal::default()
        }
    }

    fn claimed(uid: u32, gid: u32, gids: &[u32]) -> Cred {
        Cred { uid, gid, gids: gids.to_vec(), pid: 7, umask: 0o22, principal: PrincipalId(99), tenant: TenantId(99) }
    }

    #[test]
    fn a_credential_acts_only_as_the_ids_it_lists() {
        let cred = anna().speak(&claimed(2005, 100, &[27, 100])).unwrap();
        assert_eq!((cred.uid, cred.gid, &cred.gids[..], cred.pid), (2005, 100, &[100][..], 7));
        assert_eq!(
            (cred.principal, cred.tenant),
            (PrincipalId(5), TenantId(2)),
            "the principal and tenant sent by the client are ignored"
        );
        assert_eq!(anna().speak(&claimed(1000, 27, &[27])).unwrap().gid, NOBODY);
        let refused = anna().speak(&claimed(1001, 100, &[])).unwrap_err();
        assert!(matches!(&refused, Refusal::NotTrusted { why } if why.contains("uid 1001")), "{refused}");
    }

    #[test]
    fn root_is_squashed_unless_the_credential_lists_uid_0() {
        let cred = anna().speak(&claimed(0, 0, &[100])).unwrap();
        assert_eq!((cred.uid, cred.gid, cred.gids.len()), (NOBODY, NOBODY, 0));
        let root = Principal { uids: IdRanges::all(), gids: IdRanges::all(), ..anna() };
        for (tenant, role, uid) in [(0, ADMIN, 0), (1, ADMIN, NOBODY), (0, "governance", NOBODY)] {
            let user = Principal { tenant: TenantId(tenant), roles: vec![role.into()], ..Principal::default() };
            assert_eq!(user.speak(&Cred::administrator()).unwrap().uid, uid);
            assert_eq!(user.speak(&Cred::root()).unwrap().uid, NOBODY);
        }
        assert_eq!(root.speak(&claimed(0, 0, &[])).unwrap().uid, 0);
    }

    #[test]
    fn a_tenant_sees_its_own_volumes_and_cluster_wide_ones() {
        let sees = |tenant| anna().sees(TenantId(tenant));
        assert!(sees(2) && sees(0) && !sees(3));
        assert!(Principal::default().sees(TenantId(3)));
    }

    #[test]
    fn names_invalid_in_a_certificate_are_rejected() {
        assert_eq!(anna().check(), Ok(()));
        for bad in ["", "a b", "a/b", "a,b", "ä", &"x".repeat(65)] {
            assert!(Principal { name: bad.into(), ..anna() }.check().is_err(), "{bad:?}");
            assert!(Principal { roles: vec![bad.into()], ..anna() }.check().is_err(), "{bad:?}");
        }
        assert!(Principal { groups: vec!["g".into(); 65], ..anna() }.check().is_err());
    }

    proptest! {
        #[test]
        fn id_ranges_round_trip_through_text(pairs in prop::collection::vec((any::<u32>(), any::<u32>()), 0..8)) {
            let ranges = IdRanges(pairs.into_iter().map(|(a, b)| (a.min(b), a.max(b))).collect());
            prop_assert_eq!(ranges.to_string().parse::<IdRanges>(), Ok(ranges));
        }

        #[test]
        fn any_identity_is_mapped_to_listed_ids_or_rejected(
            uid in prop_oneof![any::<u32>(), Just(0), Just(NOBODY), 1990u32..2020], gid: u32, gids in prop::collection::vec(any::<u32>(), 0..5),
        ) {
            if let Ok(cred) = anna().speak(&claimed(uid, gid, &gids)) {
                prop_assert!(anna().uids.contains(cred.uid) || cred.uid == NOBODY);
                prop_assert!(anna().gids.contains(cred.gid) || cred.gid == NOBODY);
                prop_assert!(cred.gids.iter().all(|gid| anna().gids.contains(*gid)));
                prop_assert_eq!(anna().speak(&cred), Ok(cred), "the mapping is idempotent");
            }
        }
    }

    #[test]
    fn malformed_id_ranges_are_rejected() {
        for bad in ["x", "1-", "-1", "5-4", "1000-x", "4294967296"] {
            assert!(bad.parse::<IdRanges>().is_err(), "{bad}");
        }
    }
}
