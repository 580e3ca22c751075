//! Arguments of `weft gateway`, `weft ui` and `weft key`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use weft_dataops::tracking::Roots;
use weft_listener::Network;
use weft_oidc::Url;

use super::oidc::OidcArgs;
use super::values::{duration, lifetime, listen_address};
use super::{DEFAULT_STREAMS, JobArgs};
use crate::failure::Failure;

#[derive(Debug, Default, Args)]
#[command(group(ArgGroup::new("protocol").required(true).multiple(true)))]
pub(crate) struct GatewayArgs {
    /// Take options from this TOML file. Those on the command line replace the file's
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Print a file for --config, with every option as a comment, and exit
    #[arg(long, group = "protocol")]
    pub(crate) print_config: bool,
    /// Serve S3 at HOST:PORT, or :PORT for loopback. Port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = listen_address, group = "protocol")]
    pub(crate) s3: Option<String>,
    /// The directory whose subdirectories and volumes are the buckets
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) buckets: String,
    /// Also accept the bucket in the host, as BUCKET.NAME
    #[arg(long, value_name = "NAME")]
    pub(crate) s3_domain: Option<String>,
    /// The URL of S3 that people are told with a new key, and engines with an Iceberg table, if it is not on this host
    #[arg(long, value_name = "URL", value_parser = public_url)]
    pub(crate) s3_url: Option<String>,
    /// Serve Kafka at HOST:PORT, or :PORT for loopback. Port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = listen_address, group = "protocol")]
    pub(crate) kafka: Option<String>,
    /// The address that Kafka clients are told to use, if it is not the one of --kafka
    #[arg(long, value_name = "HOST:PORT", value_parser = listen_address)]
    pub(crate) kafka_advertise: Option<String>,
    /// The memory for the keys of a partition while it is compacted, 86 bytes each. More keys take several passes
    /// [default: 128M]
    #[arg(long, value_name = "SIZE", value_parser = compaction_memory, requires = "kafka")]
    pub(crate) compaction_memory: Option<u64>,
    /// Name topics and groups in the metrics, which need no login, also on a cluster with users
    #[arg(long, requires = "kafka")]
    pub(crate) kafka_metric_names: bool,
    /// Serve the web console at HOST:PORT, or :PORT for loopback. People sign in with an access key, or through
    /// --oidc-issuer
    #[arg(long, value_name = "ADDR", value_parser = listen_address, group = "protocol")]
    pub(crate) ui: Option<String>,
    /// A host name by which browsers reach the console, beside that of --ui. Others are refused
    #[arg(long = "ui-host", value_name = "NAME", requires = "ui")]
    pub(crate) ui_hosts: Vec<String>,
    /// The console's URL behind a proxy or a load balancer, such as https://weft.example.org
    #[arg(long, value_name = "URL", value_parser = console_url)]
    pub(crate) ui_url: Option<Url>,
    /// Serve MLflow at /mlflow, the Hugging Face Hub at /hub and an Iceberg catalog at /iceberg, on HOST:PORT, or :PORT for loopback
    #[arg(long, value_name = "ADDR", value_parser = listen_address, group = "protocol")]
    pub(crate) api: Option<String>,
    /// The URL of --api behind a proxy or a load balancer. People are told it, and the Hub's uploads go to it
    #[arg(long, value_name = "URL", value_parser = public_url)]
    pub(crate) api_url: Option<String>,
    /// Redirect the creating calls of MLflow's Python clients before 3.18, so that a retry makes no second run. They
    /// must not set MLFLOW_ALLOW_HTTP_REDIRECTS=false
    #[arg(long, requires = "api")]
    pub(crate) mlflow_redirect: bool,
    #[command(flatten)]
    pub(crate) roots: RootArgs,
    /// The directory of the topics. It is created if it is missing
    #[arg(long, value_name = "PATH", env = "WEFT_STREAMS", default_value = DEFAULT_STREAMS)]
    pub(crate) streams: String,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Close an HTTP connection that is idle for this long. It must exceed a load balancer's limit [default: 75s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) idle_timeout: Option<Duration>,
    /// Keep this many users of each protocol connected to the cluster. Further ones take turns, which is slow [default: 1024]
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_users: Option<std::num::NonZeroUsize>,
    /// Remove a multipart upload that got no part for this long, and an upload to the Hub that was not committed
    #[arg(long, value_name = "DURATION", default_value = "7days", value_parser = duration)]
    pub(crate) upload_expiry: Duration,
    #[command(flatten)]
    pub(crate) oidc: OidcArgs,
    #[command(flatten)]
    pub(crate) jobs: JobArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct RootArgs {
    /// The directory of the experiments [default: /experiments]
    #[arg(long, value_name = "PATH")]
    experiments: Option<String>,
    /// The directory of the registered models and the Hub's models [default: /models]
    #[arg(long, value_name = "PATH")]
    models: Option<String>,
    /// The directory of the Hub's datasets [default: /datasets]
    #[arg(long, value_name = "PATH")]
    datasets: Option<String>,
}

impl RootArgs {
    pub(crate) fn roots(&self) -> Result<Roots, Failure> {
        let usual = Roots::default();
        let experiments = self.experiments.as_ref().unwrap_or(&usual.experiments);
        let models = self.models.as_ref().unwrap_or(&usual.models);
        let datasets = self.datasets.as_ref().unwrap_or(&usual.datasets);
        Roots::new(experiments, models, datasets).map_err(|error| Failure::usage(error.to_string()))
    }
}

#[derive(Debug, Default, Args)]
pub(crate) struct TlsArgs {
    /// The certificate chain for TLS, in PEM. A renewed one is used within seconds
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Its private key, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Accept keys without TLS on an address other than loopback, such as behind a proxy that does TLS
    #[arg(long, conflicts_with = "tls_cert")]
    pub(crate) allow_plaintext: bool,
    /// Take a client's address from X-Forwarded-For if its request comes from this IP address or CIDR range
    #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
    trusted_proxy: Vec<Network>,
}

impl TlsArgs {
    /// A listener's limits are `Copy`, so the list lasts as long as the process.
    pub(crate) fn trusted_proxies(&self) -> &'static [Network] {
        self.trusted_proxy.clone().leak()
    }
}

#[derive(Debug, Args)]
pub(crate) struct UiArgs {
    /// Where to listen: a loopback HOST:PORT, or :PORT. Port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = listen_address, default_value = ":7490")]
    pub(crate) listen: String,
    /// The directory of the topics
    #[arg(long, value_name = "PATH", env = "WEFT_STREAMS", default_value = DEFAULT_STREAMS)]
    pub(crate) streams: String,
    #[command(flatten)]
    pub(crate) roots: RootArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create an access key, and print its secret once
    ///
    /// Your own key acts with the uid and groups of this process. A key for another user acts with that user's first
    /// uid and gid. After `weft login`, a key works only while you are signed in, and without --for it expires with
    /// this sign-in.
    #[command(after_help = "\
Examples:
  weft key create
  weft key create --for 12h --label notebook
  eval \"$(weft key create --for 1h --env)\"
  weft key create --user ada --json")]
    Create {
        /// For a service user of your group or, as an administrator, for any of your users
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Let it expire after this long, such as 12h or 90d
        #[arg(long = "for", value_name = "DURATION", value_parser = lifetime)]
        lifetime: Option<Duration>,
        /// What it is for, as lists show it
        #[arg(long, value_name = "TEXT")]
        label: Option<String>,
        /// Print the variables for S3, MLflow and the Hub, for a shell. After `weft login` they include the addresses
        #[arg(long, conflicts_with = "json")]
        env: bool,
    },
    /// List the unexpired keys of you and your groups' service users or, as an administrator, of all your users
    List,
    /// Revoke an access key, and those made with it in the console. Gateways refuse them within 5 seconds
    #[command(after_help = "Example:\n  weft key revoke WEFT0123456789ABCDEF")]
    Revoke { key: String },
}

fn compaction_memory(text: &str) -> Result<u64, String> {
    match weft_node::settings::values::size(text)? {
        bytes if bytes < 64 << 10 => Err("give at least 64K".into()),
        bytes => Ok(bytes),
    }
}

fn public_url(text: &str) -> Result<String, String> {
    let url = text.trim().parse::<Url>().ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    Ok(url.ok_or("expected a URL, such as https://weft.example.org")?.as_str().trim_end_matches('/').into())
}

fn console_url(text: &str) -> Result<Url, String> {
    let url: Url = public_url(text)?.parse().map_err(|_| "expected a URL")?;
    if url.path() == "/" {
        Ok(url)
    } else {
        Err("the console needs a host or port of its own: leave out the path".into())
    }
}
