//! Arguments of `weft gateway` and `weft key`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::{duration, listen_address};

#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    /// Serve S3 at HOST:PORT, or :PORT for loopback. Port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = listen_address)]
    pub(crate) s3: String,
    /// The directory whose subdirectories and volumes are the buckets
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) buckets: String,
    /// Also accept the bucket in the host, as BUCKET.NAME
    #[arg(long, value_name = "NAME")]
    pub(crate) s3_domain: Option<String>,
    /// The certificate chain for HTTPS, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Its private key, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Serve plain HTTP on an address other than loopback, such as behind a proxy that does TLS
    #[arg(long, conflicts_with = "tls_cert")]
    pub(crate) allow_plaintext: bool,
    /// Remove a multipart upload that got no part for this long
    #[arg(long, value_name = "DURATION", default_value = "7days", value_parser = duration)]
    pub(crate) upload_expiry: Duration,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create an access key, and print its secret once
    ///
    /// Your own key acts with the uid and groups of this process. A key for another user acts with that user's first
    /// uid and gid.
    #[command(after_help = "Examples:\n  weft key create\n  weft key create --user ada --json")]
    Create {
        /// For this user; administrators only
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// List your access keys or, as an administrator, those of all your users
    List,
    /// Revoke an access key. Gateways refuse it within 5 seconds
    #[command(after_help = "Example:\n  weft key revoke WEFT0123456789ABCDEF")]
    Revoke { key: String },
}
