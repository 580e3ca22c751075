//! Clients of object stores, configured by their usual environment variables.
//!
//! Without credentials each would ask the machine's metadata address for some. That happens only on request.

mod link;
#[cfg(test)]
mod tests;
mod uplink;
pub(crate) mod variables;

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3, Checksum};
use object_store::azure::{AzureConfigKey as Azure, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};

pub(crate) use self::link::Link;
use self::link::{Connector, SILENCE};
use self::variables::{Provider, Variables};
use crate::error::{Error, Result};

/// A connection that a NAT has dropped looks idle, so none is kept for long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(7);
/// The [`Link`] repeats requests. The library only resumes a download that breaks off.
const RESUMPTIONS: usize = 20;
const RESUMPTION_PAUSE: Duration = Duration::from_secs(1);
const RESUMPTION_TIMEOUT: Duration = Duration::from_secs(3600);
/// Takes the place of the metadata address, in case the library finds no use for the credentials that are set.
const NO_ADDRESS: &str = "disabled:";

/// How to reach a store.
#[derive(Default)]
pub(crate) struct Access {
    pub(crate) may_ask_metadata: bool,
    /// They take precedence over this process's environment.
    pub(crate) variables: Variables,
    /// Whether a user waits for the requests, so that an outage fails them soon.
    pub(crate) is_interactive: bool,
}

/// The clients of a bucket or a container.
pub(crate) struct Bucket {
    pub(crate) objects: Arc<dyn ObjectStore>,
    /// The same, with a checksum header on each upload. Object Lock needs one, and some stores refuse it.
    pub(crate) checksummed: Option<Arc<dyn ObjectStore>>,
    pub(crate) link: Arc<Link>,
}

/// The bucket or container `url`, which is `SCHEME://NAME`.
pub(crate) fn connect(url: &str, access: &Access) -> Result<Bucket> {
    // An error means that there is one already.
    let _ = rustls::crypto::CryptoProvider::clone(&weft_proto::trust::provider()).install_default();

    let unsupported = || Error::Invalid(format!("{url} is not supported: use a directory, s3://, gs:// or az://"));
    let provider = Provider::of(url).ok_or_else(unsupported)?;
    let mut variables = provider.environment();
    provider.overlay(&mut variables, access.variables.clone());
    if !access.may_ask_metadata {
        provider.require_credentials(url, &variables)?;
    }

    let link = Arc::new(Link::new(url, access.is_interactive));
    let setup = Setup { url, options: client_options(&variables), variables, link: link.clone(), access };
    let unusable = |error| Error::Invalid(format!("cannot use {url}: {error}"));

    let mut checksummed = None;
    let objects: Arc<dyn ObjectStore> = match provider {
        Provider::S3 => {
            checksummed =
                Some(Arc::new(setup.s3().with_checksum_algorithm(Checksum::SHA256).build().map_err(unusable)?) as _);
            Arc::new(setup.s3().build().map_err(unusable)?)
        }
        Provider::Google => {
            variables::check_google_file(&setup.variables)?;
            Arc::new(setup.google().build().map_err(unusable)?)
        }
        Provider::Azure => Arc::new(setup.azure().build().map_err(unusable)?),
    };
    Ok(Bucket { objects, checksummed, link })
}

/// No timeout limits a whole request, since a link may be slow.
fn client_options(variables: &Variables) -> ClientOptions {
    let options = ClientOptions::new()
        .with_timeout_disabled()
        .with_connect_timeout(SILENCE / 2)
        .with_read_timeout(SILENCE)
        .with_pool_idle_timeout(IDLE_TIMEOUT);
    variables::authorities(variables).into_iter().flatten().fold(options, ClientOptions::with_root_certificate)
}

/// What the builders of all providers need.
struct Setup<'a> {
    url: &'a str,
    options: ClientOptions,
    variables: Variables,
    link: Arc<Link>,
    access: &'a Access,
}

impl Setup<'_> {
    fn settings<K: FromStr>(&self) -> impl Iterator<Item = (K, &String)> {
        self.variables.iter().filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value)))
    }

    fn s3(&self) -> AmazonS3Builder {
        let builder = AmazonS3Builder::new().with_client_options(self.options.clone());
        let builder = self.settings::<S3>().fold(builder, |builder, (key, value)| builder.with_config(key, value));
        let builder = builder.with_url(self.url).with_retry(resumptions()).with_http_connector(self.connector());

        // All that is stored is encrypted, and an endpoint that says http:// is meant.
        let builder = builder.with_allow_http(true);
        if self.access.may_ask_metadata { builder } else { builder.with_metadata_endpoint(NO_ADDRESS) }
    }

    fn google(&self) -> GoogleCloudStorageBuilder {
        let builder = GoogleCloudStorageBuilder::new().with_client_options(self.options.clone().with_allow_http(true));
        let builder = self.settings().fold(builder, |builder, (key, value)| builder.with_config(key, value));
        builder.with_url(self.url).with_retry(resumptions()).with_http_connector(self.connector())
    }

    fn azure(&self) -> MicrosoftAzureBuilder {
        let builder = MicrosoftAzureBuilder::new().with_client_options(self.options.clone());
        let builder = self.settings::<Azure>().fold(builder, |builder, (key, value)| builder.with_config(key, value));
        let builder = builder.with_url(self.url).with_retry(resumptions()).with_http_connector(self.connector());

        let builder = builder.with_allow_http(true);
        if self.access.may_ask_metadata { builder } else { builder.with_msi_endpoint(NO_ADDRESS) }
    }

    fn connector(&self) -> Connector {
        Connector(self.link.clone())
    }
}

fn resumptions() -> RetryConfig {
    let backoff = BackoffConfig { init_backoff: RESUMPTION_PAUSE, ..BackoffConfig::default() };
    RetryConfig { backoff, max_retries: RESUMPTIONS, retry_timeout: RESUMPTION_TIMEOUT }
}
