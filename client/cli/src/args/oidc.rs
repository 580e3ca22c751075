//! Arguments of single sign-on: those of `weft gateway`, `weft login` and `weft logout`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use weft_client::sign_in::MAX_LIFETIME_S;
use weft_core::access::principal::ADMIN;
use weft_core::governance::GOVERNANCE;
use weft_core::site::access_keys::GATEWAY;
use weft_oidc::{Config, Mapping, Rule, Url};

use super::trust::KeyType;
use super::values;
use crate::failure::{Doing, Failure};

/// The roles that give rights by themselves. Any other counts only where a policy names it.
const BUILT_IN_ROLES: [&str; 3] = [ADMIN, GATEWAY, GOVERNANCE];

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Single sign-on")]
#[group(requires = "oidc_issuer")]
pub(crate) struct OidcArgs {
    /// Let people sign in with this OpenID Connect provider, in the console and with `weft login`
    #[arg(long, value_name = "URL", value_parser = url, requires_all = ["ui", "oidc_client_id"])]
    oidc_issuer: Option<Url>,
    /// The gateway's id at the provider
    #[arg(long, value_name = "ID")]
    oidc_client_id: Option<String>,
    /// A file with its secret there. A public client has none
    #[arg(long, value_name = "FILE")]
    oidc_client_secret_file: Option<PathBuf>,
    /// Send the secret as client_secret_post, without trying client_secret_basic first
    #[arg(long)]
    oidc_secret_in_body: bool,
    /// The certificate of a private CA that signed the provider's, in PEM
    #[arg(long, value_name = "FILE")]
    oidc_ca_cert: Option<PathBuf>,
    /// A further scope to ask for
    #[arg(long, value_name = "SCOPE")]
    oidc_scope: Vec<String>,
    /// How long a sign-in lasts, with its keys. A change at the provider takes effect within this time [default: 12h]
    #[arg(long, value_name = "DURATION", value_parser = sign_in_lifetime)]
    oidc_lifetime: Option<Duration>,
    /// Put people whose groups claim has VALUE into GROUP. Other values give nothing
    #[arg(long, value_name = "VALUE=GROUP")]
    oidc_group: Vec<Rule>,
    /// Give ROLE to people whose roles claim has VALUE. To give `admin` or `gateway`, the gateway needs `admin`
    #[arg(long, value_name = "VALUE=ROLE", value_parser = role_rule)]
    oidc_role: Vec<Rule>,
    /// Confine people whose tenant claim has VALUE to TENANT. Others are refused, unless there is a default
    #[arg(long, value_name = "VALUE=TENANT")]
    oidc_tenant: Vec<Rule>,
    /// The tenant of people whom no --oidc-tenant matches; 0 for none, which sees all tenants
    #[arg(long, value_name = "TENANT")]
    oidc_default_tenant: Option<String>,
    /// Admit only people whose groups claim has one of these values
    #[arg(long, value_name = "VALUE")]
    oidc_require: Vec<String>,
    /// The groups claim. Dots lead into nested claims, as in realm_access.roles [default: groups]
    #[arg(long, value_name = "CLAIM")]
    oidc_groups_claim: Option<String>,
    /// The roles claim [default: the groups claim]
    #[arg(long, value_name = "CLAIM")]
    oidc_roles_claim: Option<String>,
    /// The tenant claim [default: the groups claim]
    #[arg(long, value_name = "CLAIM")]
    oidc_tenant_claim: Option<String>,
    /// The claim that identifies a person, such as Entra's oid. Changing it makes everyone a new user [default: sub]
    #[arg(long, value_name = "CLAIM")]
    oidc_subject_claim: Option<String>,
    /// The claim from which a new user's name is made [default: preferred_username]
    #[arg(long, value_name = "CLAIM")]
    oidc_name_claim: Option<String>,
    /// Call a new user `ada` and not `ada-3f9c`, if that name is free. Only if people cannot choose their names
    #[arg(long)]
    oidc_plain_names: bool,
    /// The claim with the uid. Without it the cluster allocates one
    #[arg(long, value_name = "CLAIM")]
    oidc_uid_claim: Option<String>,
    /// The claim with the gid. Without it the gid equals the uid
    #[arg(long, value_name = "CLAIM")]
    oidc_gid_claim: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// The address of the console. Default: that of the last login
    #[arg(value_parser = url)]
    pub(crate) url: Option<Url>,
    /// The certificate of a private CA that signed the console's, in PEM
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_cert: Option<PathBuf>,
    /// Sign in through the console, and paste the code that it shows. Default: only if the provider has no device flow
    #[arg(long)]
    pub(crate) console: bool,
    /// Sign in as a job, with the OpenID Connect token in this file. A process in the background then renews the credential
    /// from that file, until `weft logout`
    #[arg(long, value_name = "FILE", conflicts_with = "console")]
    pub(crate) token_file: Option<PathBuf>,
    /// Renew in this process instead, as a sidecar container does
    #[arg(long, requires = "token_file")]
    pub(crate) foreground: bool,
    /// Only renew the login of --context
    #[arg(long, hide = true)]
    pub(crate) renew: bool,
    /// The algorithm of the credential's key
    #[arg(long, value_enum, value_name = "TYPE", default_value_t = KeyType::Ed25519, ignore_case = true)]
    pub(crate) key_type: KeyType,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

impl OidcArgs {
    /// `None` without a provider.
    pub(crate) fn config(&self) -> Result<Option<Config>, Failure> {
        let Some((issuer, client_id)) = self.oidc_issuer.as_ref().zip(self.oidc_client_id.as_ref()) else {
            return Ok(None);
        };

        let mut config = Config::default();
        config.issuer = issuer.to_string();
        config.client_id = client_id.trim().into();
        config.client_secret = self.secret()?;
        config.has_secret_in_body = self.oidc_secret_in_body;
        config.ca.clone_from(&self.oidc_ca_cert);
        config.scopes.clone_from(&self.oidc_scope);
        config.mapping = self.mapping();
        Ok(Some(config))
    }

    fn secret(&self) -> Result<Option<String>, Failure> {
        let Some(path) = &self.oidc_client_secret_file else { return Ok(None) };
        let text = std::fs::read_to_string(path).doing(format!("read the client's secret in {}", path.display()))?;

        match text.trim_start_matches('\u{feff}').trim() {
            secret if secret.lines().count() == 1 => Ok(Some(secret.into())),
            _ => Err(Failure::new(format!("{} must hold one line, with the client's secret", path.display()))),
        }
    }

    fn mapping(&self) -> Mapping {
        let mut mapping = Mapping::default();
        mapping.name_claim = self.oidc_name_claim.clone().unwrap_or(mapping.name_claim);
        mapping.subject_claim.clone_from(&self.oidc_subject_claim);
        mapping.has_plain_names = self.oidc_plain_names;
        mapping.groups_claim = self.oidc_groups_claim.clone().unwrap_or(mapping.groups_claim);
        mapping.roles_claim.clone_from(&self.oidc_roles_claim);
        mapping.tenant_claim.clone_from(&self.oidc_tenant_claim);
        mapping.uid_claim.clone_from(&self.oidc_uid_claim);
        mapping.gid_claim.clone_from(&self.oidc_gid_claim);
        mapping.groups.clone_from(&self.oidc_group);
        mapping.roles.clone_from(&self.oidc_role);
        mapping.tenants.clone_from(&self.oidc_tenant);
        mapping.default_tenant.clone_from(&self.oidc_default_tenant);
        mapping.required.clone_from(&self.oidc_require);
        mapping.lifetime = self.oidc_lifetime.unwrap_or(mapping.lifetime);
        mapping
    }
}

fn url(text: &str) -> Result<Url, String> {
    weft_oidc::parse_url(text).map_err(|error| error.to_string())
}

/// A role may have any name, so only a near miss of a built-in one is certain to be a mistake.
fn role_rule(text: &str) -> Result<Rule, String> {
    let rule = text.parse::<Rule>().map_err(|error| error.to_string())?;
    let name = rule.name();
    let lower_case = name.to_ascii_lowercase();

    let meant = BUILT_IN_ROLES.into_iter().find(|role| is_within_one_edit(lower_case.as_bytes(), role.as_bytes()));
    match meant {
        Some(role) if role != name => {
            Err(format!("did you mean the role {role}? A role of your own needs a name that differs more"))
        }
        _ => Ok(rule),
    }
}

/// Whether the Damerau-Levenshtein distance is at most 1.
fn is_within_one_edit(one: &[u8], other: &[u8]) -> bool {
    match (one, other) {
        ([a, one @ ..], [b, other @ ..]) if a == b => is_within_one_edit(one, other),
        ([one @ .., a], [other @ .., b]) if a == b => is_within_one_edit(one, other),
        ([a, b], [c, d]) => a == d && b == c,
        _ => one.len() <= 1 && other.len() <= 1,
    }
}

fn sign_in_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = values::lifetime(text)?;
    if lifetime.as_secs() <= MAX_LIFETIME_S.into() { Ok(lifetime) } else { Err("give at most 30 days".into()) }
}

#[cfg(test)]
mod tests {
    use super::role_rule;

    #[test]
    fn a_misspelt_built_in_role_is_refused() {
        for (given, meant) in [
            ("Admin", "admin"),
            ("admins", "admin"),
            ("amdin", "admin"),
            ("gatway", "gateway"),
            ("governence", "governance"),
        ] {
            let error = role_rule(&format!("Staff={given}")).unwrap_err();
            assert!(error.contains(&format!("the role {meant}?")), "{error}");
        }

        for role in ["admin", "gateway", "governance", "auditor", "dbadmin", "lead"] {
            assert_eq!(role_rule(&format!("Staff={role}")).unwrap().name(), role);
        }
    }
}
