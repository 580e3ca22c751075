//! Arguments for the tokens of jobs: those of `weft gateway`, and of `weft user bind` and `unbind`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use weft_client::jobs::{JobIdentity, MAX_LIFETIME_S};
use weft_oidc::jobs::JobConfig;

use super::values;

const KUBERNETES_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Tokens of jobs")]
pub(crate) struct JobArgs {
    /// Verify pods' tokens with the keys of this Kubernetes API server, such as https://kubernetes.default.svc
    #[arg(long, value_name = "URL")]
    kubernetes_api: Option<String>,
    /// The directory with the `token` and the `ca.crt` for it. Default: that of the pod's service account
    #[arg(long, value_name = "DIR", requires = "kubernetes_api")]
    kubernetes_account: Option<PathBuf>,
    /// The certificate of a private CA that signed another issuer's, in PEM
    #[arg(long, value_name = "FILE")]
    job_ca_cert: Option<PathBuf>,
    /// How long the key or the credential for a token lasts, up to an hour [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = values::seconds(10..=MAX_LIFETIME_S))]
    job_lifetime: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct BindingArgs {
    /// The service user
    pub(crate) name: String,
    /// The tokens' claim `iss`, exactly
    #[arg(long, value_name = "URL", value_parser = issuer)]
    issuer: String,
    /// One value of their claim `aud`. Choose one that no other service accepts
    #[arg(long, value_name = "TEXT")]
    audience: String,
    /// Their claim `sub`, exactly
    #[arg(long, value_name = "TEXT", value_parser = subject)]
    subject: String,
}

impl JobArgs {
    pub(crate) fn config(&self) -> JobConfig {
        let account = self.kubernetes_account.clone().unwrap_or_else(|| KUBERNETES_ACCOUNT.into());
        let mut config = JobConfig::default();
        config.kubernetes = self.kubernetes_api.clone().map(|url| (url, account));
        config.ca.clone_from(&self.job_ca_cert);
        config.lifetime = self.job_lifetime.map(|seconds| Duration::from_secs(seconds.into()));
        config
    }
}

impl BindingArgs {
    pub(crate) fn identity(&self) -> JobIdentity {
        JobIdentity::new(self.issuer.clone(), self.audience.trim().into(), self.subject.clone())
    }
}

/// It keeps the spelling, which tokens must match.
fn issuer(text: &str) -> Result<String, String> {
    weft_oidc::parse_url(text).map_err(|error| error.to_string())?;
    if text.contains("://") { Ok(text.trim().into()) } else { Err("give it as the tokens do, with https://".into()) }
}

fn subject(text: &str) -> Result<String, &'static str> {
    if text.contains('*') { Err("there are no wildcards: bind each subject") } else { Ok(text.trim().into()) }
}
