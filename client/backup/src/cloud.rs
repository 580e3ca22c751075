//! Clients of object stores, configured by their usual environment variables.
//!
//! Without credentials each would ask the machine's metadata address for some. That happens only on request.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3};
use object_store::azure::{AzureConfigKey as Azure, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as Google};
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};

use crate::error::{Error, Result};

/// Long enough for a pack on a slow link.
const REQUEST_TIMEOUT: &str = "10 min";
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Takes the place of the metadata address, in case the library finds no use for the credentials that are set.
const NO_ADDRESS: &str = "disabled:";

/// Environment variables with their values.
pub(crate) type Variables = BTreeMap<String, String>;

/// How to reach a store.
#[derive(Default)]
pub(crate) struct Access {
    pub(crate) may_ask_metadata: bool,
    /// They take precedence over this process's environment.
    pub(crate) variables: Variables,
    /// Whether somebody waits for the requests, so that they are hardly retried.
    pub(crate) is_interactive: bool,
}

impl Access {
    fn settings<K: FromStr>(&self) -> impl Iterator<Item = (K, &String)> {
        self.variables.iter().filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value)))
    }
}

/// The variables of this process that configure the store at `location`.
pub(crate) fn variables_for(location: &str) -> Variables {
    let scheme = location.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    let is_setting = |name: &str| match scheme.as_deref() {
        Some("s3") => name.starts_with("aws_") && name.parse::<S3>().is_ok(),
        Some("gs") => name.starts_with("google_") && name.parse::<Google>().is_ok(),
        Some("az") => name.starts_with("azure_") && name.parse::<Azure>().is_ok(),
        _ => false,
    };

    let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    all.filter(|(name, value)| !value.is_empty() && is_setting(&name.to_ascii_lowercase())).collect()
}

/// The bucket or container `url`, which is `SCHEME://NAME`.
pub(crate) fn connect(scheme: &str, url: &str, access: &Access) -> Result<Arc<dyn ObjectStore>> {
    // An error means that there is one already.
    let _ = rustls::crypto::ring::default_provider().install_default();

    let max_retries = if access.is_interactive { 3 } else { 8 };
    let retry = RetryConfig { max_retries, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let built = match scheme {
        "s3" => s3(url, access)?.with_retry(retry).build().map(shared),
        "gs" => google(url, access)?.with_retry(retry).build().map(shared),
        "az" => azure(url, access)?.with_retry(retry).build().map(shared),
        _ => return Err(Error::Invalid(format!("{url} is not supported: use a directory, s3://, gs:// or az://"))),
    };
    built.map_err(|error| Error::Invalid(format!("cannot use {url}: {error}")))
}

fn shared(store: impl ObjectStore) -> Arc<dyn ObjectStore> {
    Arc::new(store)
}

fn no_credentials(url: &str, variables: &str) -> Error {
    Error::Invalid(format!(
        "there are no credentials for {url}: set {variables}, or pass --instance-credentials to ask this machine's \
         metadata service"
    ))
}

fn s3(url: &str, access: &Access) -> Result<AmazonS3Builder> {
    let builder =
        access.settings().fold(AmazonS3Builder::from_env(), |builder, (key, value)| builder.with_config(key, value));
    let builder = builder.with_url(url);

    let has = |key: S3| builder.get_config_value(&key).is_some_and(|value| !value.is_empty());
    let has_credentials = has(S3::AccessKeyId) || has(S3::WebIdentityTokenFile) && has(S3::RoleArn);
    if !has_credentials && !access.may_ask_metadata {
        return Err(no_credentials(url, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
    }

    // All that is stored is encrypted, and an endpoint that says http:// is meant.
    let builder = builder.with_allow_http(true).with_config(S3::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT);
    Ok(if access.may_ask_metadata { builder } else { builder.with_metadata_endpoint(NO_ADDRESS) })
}

fn google(url: &str, access: &Access) -> Result<GoogleCloudStorageBuilder> {
    let builder = access
        .settings()
        .fold(GoogleCloudStorageBuilder::from_env(), |builder, (key, value)| builder.with_config(key, value));
    let builder = builder.with_url(url);

    let has = |key: Google| builder.get_config_value(&key).is_some();
    if !access.may_ask_metadata
        && ![Google::ServiceAccount, Google::ServiceAccountKey, Google::ApplicationCredentials].into_iter().any(has)
    {
        return Err(no_credentials(url, "GOOGLE_APPLICATION_CREDENTIALS"));
    }

    Ok(builder.with_config(Google::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT))
}

fn azure(url: &str, access: &Access) -> Result<MicrosoftAzureBuilder> {
    let builder = access
        .settings()
        .fold(MicrosoftAzureBuilder::from_env(), |builder, (key, value)| builder.with_config(key, value));
    let builder = builder.with_url(url);

    let has = |key: Azure| builder.get_config_value(&key).is_some();
    let keys = [Azure::AccessKey, Azure::SasKey, Azure::Token, Azure::ClientSecret, Azure::FederatedTokenFile];
    if !access.may_ask_metadata && !keys.into_iter().any(has) {
        return Err(no_credentials(url, "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY"));
    }

    let builder = builder.with_allow_http(true).with_config(Azure::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT);
    Ok(if access.may_ask_metadata { builder } else { builder.with_msi_endpoint(NO_ADDRESS) })
}
