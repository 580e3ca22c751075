//! Accounts: the links from the people of an identity provider to their users.
//!
//! Invariant: a person is identified only by issuer and subject, never by a name or an e-mail address.

use super::access_keys;
use super::records::{get, table};
use crate::ids::{PrincipalId, TenantId};
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The longest issuer, subject or label, in bytes.
pub const MAX_TEXT_BYTES: usize = 512;
/// The longest lifetime of a sign-in, in seconds.
pub const MAX_LIFETIME_S: u32 = 30 * 86_400;

/// A person's record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Account {
    /// The tenant of the gateways that sign the person in. One tenant's gateway cannot reach another's accounts.
    pub scope: TenantId,
    /// The provider's URL, followed by `#CLAIM` if the subject is from another claim than `sub`.
    pub issuer: String,
    /// The person's id at the provider.
    pub subject: String,
    /// The person's e-mail address or full name, for display only.
    pub label: String,
    /// The person's present user.
    pub user: PrincipalId,
    /// The last sign-in, in Unix seconds.
    pub signed_in: i64,
    /// Whether the next sign-in replaces a revoked user, instead of being refused.
    pub is_readmitted: bool,
}

/// A person whom a gateway has verified, and what their claims map to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SignIn {
    /// As in [`Account`].
    pub issuer: String,
    /// As in [`Account`].
    pub subject: String,
    /// As in [`Account`].
    pub label: String,
    /// A new user gets the first of these names that no user has ever had.
    pub names: Vec<String>,
    /// The user's groups.
    pub groups: Vec<String>,
    /// The user's roles.
    pub roles: Vec<String>,
    /// The name or number of the user's tenant; `None` keeps the present one, or takes the gateway's.
    pub tenant: Option<String>,
    /// The user's uid; `None` keeps the present one, or allocates one.
    pub uid: Option<u32>,
    /// The user's gid; `None` for the same number as the uid.
    pub gid: Option<u32>,
    /// Where the search for a free uid begins. A hash of issuer and subject gives a person one uid at all sites.
    pub uid_seed: u64,
    /// How long the sign-in lasts, in seconds.
    pub lifetime_s: u32,
}

/// A person's account, if they have signed in before.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn find(view: &dyn View, scope: TenantId, issuer: &str, subject: &str) -> Result<Option<Account>, ViewError> {
    get(view, &keys::site_account(scope, issuer, subject))
}

/// All accounts.
///
/// # Errors
/// As [`find`].
pub fn all(view: &dyn View) -> Result<Vec<Account>, ViewError> {
    table(view, &keys::site_account(TenantId(0), "", ""))
}

/// Checks that a provider's people are identified by the same claim as before. With another they would be newcomers,
/// whom no revocation reaches.
///
/// # Errors
/// As [`find`].
pub fn check_claim(view: &dyn View, scope: TenantId, person: &SignIn) -> Result<Result<(), Refusal>, ViewError> {
    if find(view, scope, &person.issuer, &person.subject)?.is_some_and(|account| !account.is_readmitted) {
        return Ok(Ok(()));
    }

    let (url, claim) = split_issuer(&person.issuer);
    for other in all(view)?.iter().filter(|other| !other.is_readmitted && [TenantId(0), scope].contains(&other.scope)) {
        let (other_url, former) = split_issuer(&other.issuer);
        if other_url == url && former != claim {
            let why = format!(
                "the people of {url} are known by the claim `{former}`, and `{claim}` would readmit revoked ones: an \
                 administrator must set the gateway's subject_claim to `{former}`"
            );
            return Ok(Err(Refusal::NotTrusted { why }));
        }
    }
    Ok(Ok(()))
}

/// Checks that a newcomer is not a person who was revoked under another issuer, as after a change of its URL.
///
/// A likeness only ever refuses: it proves too little to give the newcomer that person's user.
///
/// # Errors
/// As [`find`].
pub fn check_newcomer(view: &dyn View, scope: TenantId, person: &SignIn) -> Result<Result<(), Refusal>, ViewError> {
    let scopes = [scope, TenantId(0)];
    for scope in scopes {
        if find(view, scope, &person.issuer, &person.subject)?.is_some() {
            return Ok(Ok(()));
        }
    }

    for other in all(view)? {
        let is_alike = other.subject == person.subject || is_same_label(&other.label, &person.label);
        if !is_alike || other.is_readmitted || other.issuer == person.issuer || !scopes.contains(&other.scope) {
            continue;
        }

        if let Some(user) = access_keys::user(view, other.user)?.filter(|user| user.revoked) {
            let name = user.principal.name;
            let why = format!(
                "an administrator has revoked user {name}, who has your subject, e-mail address or name at {}: \
                 `weft user readmit {name}` ends that",
                other.issuer
            );
            return Ok(Err(Refusal::NotTrusted { why }));
        }
    }
    Ok(Ok(()))
}

/// Whether two accounts' labels suggest one person.
pub fn is_same_label(first: &str, second: &str) -> bool {
    !first.is_empty() && first.eq_ignore_ascii_case(second)
}

/// An issuer's own URL has no fragment.
fn split_issuer(issuer: &str) -> (&str, &str) {
    issuer.split_once('#').unwrap_or((issuer, "sub"))
}

pub(crate) fn store(out: &mut Overlay<'_>, account: &Account) {
    out.put(keys::site_account(account.scope, &account.issuer, &account.subject), codec::encode(account));
}

/// Keeps out a person who was readmitted and has not signed in since.
pub(super) fn cancel_readmission(out: &mut Overlay<'_>, user: PrincipalId) -> Result<(), ViewError> {
    if let Some(account) = all(out)?.into_iter().find(|account| account.user == user && account.is_readmitted) {
        store(out, &Account { is_readmitted: false, ..account });
    }
    Ok(())
}

/// The other accounts of the person whose user at the shared gateways this is.
///
/// The reverse must not count: a tenant's gateway can claim any issuer and subject.
pub(crate) fn at_tenants_gateways(view: &dyn View, user: PrincipalId) -> Result<Vec<Account>, ViewError> {
    let (shared, mut others): (Vec<_>, Vec<_>) = all(view)?.into_iter().partition(|account| account.scope.0 == 0);
    let Some(shared) = shared.iter().find(|account| account.user == user) else { return Ok(Vec::new()) };

    others.retain(|other| other.issuer == shared.issuer && other.subject == shared.subject);
    Ok(others)
}
