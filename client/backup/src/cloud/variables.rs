//! The environment variables of object stores: which are settings, which are credentials, and which expire.

use std::collections::BTreeMap;

use object_store::Certificate;
use object_store::aws::AmazonS3ConfigKey as S3;
use object_store::azure::AzureConfigKey as Azure;
use object_store::gcp::GoogleConfigKey as Google;

use crate::error::{Error, Result};

/// Environment variables with their values.
pub(crate) type Variables = BTreeMap<String, String>;

/// Name a file of certificate authorities. The TLS library reads the second by itself.
const CA_FILES: [&str; 2] = ["AWS_CA_BUNDLE", "SSL_CERT_FILE"];
/// In a tier's record: the contents of that file, or its path if it is too large.
const CA_PEM: &str = "WEFT_CA_PEM";
const CA_PATH: &str = "WEFT_CA_PATH";
const MAX_PEM_BYTES: usize = 8 << 10;

/// Ways to give credentials that are not supported, each with its remedy.
const UNSUPPORTED: [(Provider, &str, &str); 2] = [
    (Provider::S3, "AWS_PROFILE", "`aws configure export-credentials --format env` prints the variables of a profile"),
    (Provider::Azure, "AZURE_STORAGE_CONNECTION_STRING", "give its account name, key and endpoint one by one"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Provider {
    S3,
    Google,
    Azure,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Setting,
    /// It is enough to sign requests, or the main part of that.
    Credential,
    /// A further part of a credential.
    Companion,
    /// A credential that expires within hours.
    Token,
}

impl Provider {
    pub(crate) fn of(location: &str) -> Option<Provider> {
        match location.trim().split_once("://")?.0.to_ascii_lowercase().as_str() {
            "s3" => Some(Provider::S3),
            "gs" => Some(Provider::Google),
            "az" => Some(Provider::Azure),
            _ => None,
        }
    }

    /// The variables of this process that configure a store.
    pub(crate) fn environment(self) -> Variables {
        self.all_of_process().into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }

    /// The settings that this process has set to nothing.
    pub(crate) fn cleared(self) -> Vec<String> {
        let all = self.all_of_process().into_iter();
        all.filter(|(name, value)| value.is_empty() && self.role(name) == Role::Setting).map(|(name, _)| name).collect()
    }

    fn all_of_process(self) -> Variables {
        let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        all.filter(|(name, _)| self.classify(name).is_some()).collect()
    }

    /// A variable's canonical name, since most have several, and its role.
    fn classify(self, name: &str) -> Option<(String, Role)> {
        if CA_FILES.contains(&name) || [CA_PEM, CA_PATH].contains(&name) {
            return (self == Provider::S3 || name != CA_FILES[0]).then(|| (name.into(), Role::Setting));
        }
        if UNSUPPORTED.iter().any(|(provider, known, _)| (*provider, *known) == (self, name)) {
            return Some((name.into(), Role::Companion));
        }

        let lower = name.to_ascii_lowercase();
        match self {
            Provider::S3 if lower.starts_with("aws_") => lower.parse().ok().map(s3_role),
            Provider::Google if lower.starts_with("google_") || name == "SERVICE_ACCOUNT" => {
                lower.parse().ok().map(google_role)
            }
            Provider::Azure if lower.starts_with("azure_") || name == "IDENTITY_ENDPOINT" => {
                lower.parse().ok().map(azure_role)
            }
            _ => None,
        }
    }

    fn role(self, name: &str) -> Role {
        self.classify(name).map_or(Role::Setting, |(_, role)| role)
    }

    pub(crate) fn has_credentials(self, variables: &Variables) -> bool {
        variables.keys().any(|name| matches!(self.role(name), Role::Credential | Role::Token))
    }

    pub(crate) fn remove_credentials(self, variables: &mut Variables) {
        variables.retain(|name, _| self.role(name) == Role::Setting);
    }

    /// Each of the `new` settings replaces the old one, under any of its names. New credentials replace all old ones.
    pub(crate) fn overlay(self, old: &mut Variables, new: Variables) {
        if self.has_credentials(&new) {
            self.remove_credentials(old);
        }

        self.remove(old, new.keys());
        old.extend(new);
    }

    /// Removes variables, under any of their names.
    pub(crate) fn remove<'a>(self, variables: &mut Variables, names: impl IntoIterator<Item = &'a String>) {
        let names = names.into_iter().flat_map(|name| match name == CA_FILES[0] {
            true => vec![name.as_str(), CA_PEM, CA_PATH],
            false => vec![name.as_str()],
        });
        let removed: Vec<_> = names.filter_map(|name| self.classify(name)).collect();
        variables.retain(|name, _| self.classify(name).is_none_or(|known| !removed.contains(&known)));
    }

    /// Why the credentials that seem to be meant are not used.
    pub(crate) fn unsupported(self, variables: &Variables) -> Option<String> {
        let (_, name, remedy) = UNSUPPORTED.iter().find(|(_, name, _)| variables.contains_key(*name))?;
        (!self.has_credentials(variables)).then(|| format!("{name} is not supported: {remedy}"))
    }

    pub(super) fn require_credentials(self, url: &str, variables: &Variables) -> Result<()> {
        if self.has_credentials(variables) {
            return Ok(());
        }

        let usual = match self {
            Provider::S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            Provider::Google => "GOOGLE_APPLICATION_CREDENTIALS",
            Provider::Azure => "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        };
        let mut why = format!(
            "there are no credentials for {url}: set {usual}, or pass --instance-credentials to ask this machine's \
             metadata service"
        );
        why.extend(self.unsupported(variables).map(|remedy| format!(". {remedy}")));
        Err(Error::Invalid(why))
    }

    /// The first variable that holds a credential of a few hours.
    pub(crate) fn token(self, variables: &Variables) -> Option<&String> {
        variables.keys().find(|name| self.role(name) == Role::Token)
    }

    /// The date in a shared access signature on which it expires.
    pub(crate) fn expiry(self, variables: &Variables) -> Option<String> {
        let is_signature = |name: &str| self == Provider::Azure && matches!(name.parse(), Ok(Azure::SasKey));
        let (_, signature) = variables.iter().find(|(name, _)| is_signature(&name.to_ascii_lowercase()))?;
        let expiry = signature.split(['?', '&']).find_map(|part| part.strip_prefix("se="))?;
        Some(expiry.chars().take("YYYY-MM-DD".len()).collect())
    }
}

fn s3_role(key: S3) -> (String, Role) {
    let role = match key {
        S3::AccessKeyId | S3::WebIdentityTokenFile | S3::ContainerCredentialsFullUri => Role::Credential,
        S3::SecretAccessKey | S3::RoleArn | S3::ContainerAuthorizationTokenFile => Role::Companion,
        // That path is valid for one task of ECS.
        S3::Token | S3::ContainerCredentialsRelativeUri => Role::Token,
        _ => Role::Setting,
    };
    (key.as_ref().into(), role)
}

fn google_role(key: Google) -> (String, Role) {
    let role = match key {
        Google::ServiceAccount | Google::ServiceAccountKey | Google::ApplicationCredentials => Role::Credential,
        Google::BearerToken => Role::Token,
        _ => Role::Setting,
    };
    (key.as_ref().into(), role)
}

fn azure_role(key: Azure) -> (String, Role) {
    let role = match key {
        Azure::AccessKey | Azure::SasKey | Azure::ClientSecret | Azure::FederatedTokenFile => Role::Credential,
        Azure::Token => Role::Token,
        _ => Role::Setting,
    };
    (key.as_ref().into(), role)
}

/// The certificate authorities to trust beside the system's.
pub(super) fn authorities(variables: &Variables) -> Option<Vec<Certificate>> {
    let parse = |pem: &[u8]| Certificate::from_pem_bundle(pem).ok().filter(|all| !all.is_empty());
    let read = |path: &String| parse(&std::fs::read(path).ok()?);

    // A large file is usually the system's own, which a node may keep elsewhere.
    let of_tier = variables.get(CA_PEM).and_then(|pem| parse(pem.as_bytes())).or_else(|| read(variables.get(CA_PATH)?));
    of_tier.or_else(|| {
        let path = variables.get(CA_FILES[0])?;
        let found = read(path);
        if found.is_none() {
            tracing::warn!("AWS_CA_BUNDLE is ignored: {path} cannot be read, or has no PEM certificate");
        }
        found
    })
}

/// Replaces the name of a file of authorities with its contents, which the nodes of a tier then need not have.
pub(crate) fn embed_authorities(variables: &mut Variables) -> Result<()> {
    let [bundle, system] = CA_FILES.map(|name| variables.remove(name));
    let Some(path) = bundle.clone().or(system) else { return Ok(()) };
    let pem = match std::fs::read(&path) {
        Err(error) if bundle.is_some() => return Err(Error::at(path)(error)),
        Err(_) => return Ok(()),
        Ok(pem) => String::from_utf8_lossy(&pem).into_owned(),
    };

    if pem.len() <= MAX_PEM_BYTES {
        variables.insert(CA_PEM.into(), pem);
        return Ok(());
    }

    // Only a bundle that is meant for the store replaces a certificate that the tier has.
    if bundle.is_some() {
        variables.insert(CA_PEM.into(), String::new());
    }
    let path = std::path::absolute(&path).map_err(Error::at(&path))?;
    variables.insert(CA_PATH.into(), path.to_string_lossy().into_owned());
    Ok(())
}

/// The library would only say that it cannot decode a file for workload identity federation.
pub(super) fn check_google_file(variables: &Variables) -> Result<()> {
    let Some(path) = variables.get("GOOGLE_APPLICATION_CREDENTIALS") else { return Ok(()) };
    let file = std::fs::read(path).map_err(Error::at(path))?;
    let file: serde_json::Value = serde_json::from_slice(&file).unwrap_or_default();

    match file["type"].as_str() {
        None | Some("service_account" | "authorized_user") => Ok(()),
        Some(kind) => Err(Error::Invalid(format!(
            "{path} has credentials of the type {kind}, which is not supported: use the key of a service account. In \
             Google Cloud, unset GOOGLE_APPLICATION_CREDENTIALS and pass --instance-credentials"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(names: &str, value: &str) -> Variables {
        names.split(' ').map(|name| (name.into(), value.into())).collect()
    }

    #[test]
    fn new_credentials_replace_the_old_ones_and_no_setting() {
        let kept = "AWS_SERVER_SIDE_ENCRYPTION AWS_SSE_KMS_KEY_ID AWS_PROXY_URL WEFT_CA_PEM";
        let mut all = variables(&format!("{kept} AWS_ENDPOINT_URL AWS_ACCESS_KEY_ID AWS_SESSION_TOKEN"), "old");
        let mut expected = variables("AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_ENDPOINT", "new");

        Provider::S3.overlay(&mut all, expected.clone());
        expected.extend(variables(kept, "old"));
        assert_eq!(all, expected);

        Provider::S3.overlay(&mut all, variables("AWS_SSE_KMS_KEY_ID", "newer"));
        assert_eq!(all["AWS_ACCESS_KEY_ID"], "new");

        let mut all = variables("AZURE_STORAGE_ACCOUNT_NAME AZURE_STORAGE_ACCOUNT_KEY", "old");
        Provider::Azure.overlay(&mut all, variables("AZURE_STORAGE_SAS_TOKEN", "?sv=1&se=2031-05-01T00%3A00Z"));
        assert_eq!(all.keys().collect::<Vec<_>>(), ["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_SAS_TOKEN"]);
        assert_eq!(Provider::Azure.expiry(&all).as_deref(), Some("2031-05-01"));
    }

    #[test]
    fn a_pod_identity_is_a_credential_and_a_profile_gets_its_remedy() {
        let check = |names| Provider::S3.require_credentials("s3://b", &variables(names, "x"));
        check("AWS_CONTAINER_CREDENTIALS_FULL_URI AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").unwrap();
        assert!(check("AWS_PROFILE").unwrap_err().to_string().contains("export-credentials"));
    }
}
