//! Arguments of `weft cluster secret`, and those with which `weft node` uses the secrets.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_client::secrets::Purpose;

#[derive(Debug, Args)]
#[command(next_help_heading = "Unattended start")]
pub(crate) struct UnattendedArgs {
    /// If the data directory is empty, join the cluster of the setting `peers` with this secret. It waits for that cluster
    #[arg(long, value_name = "FILE")]
    pub(crate) join_secret_file: Option<PathBuf>,
    /// Create a cluster of this name, if this node is the first of `peers` and all of them are empty. Each start also adds
    /// the secrets in these files to the cluster, unless they were revoked
    #[arg(long, value_name = "NAME", requires = "join_secret_file")]
    pub(crate) create: Option<String>,
    /// A secret that gives the credential of the user `gateway`: see `weft cluster secret redeem`
    #[arg(long, value_name = "FILE", requires = "create")]
    pub(crate) gateway_secret_file: Option<PathBuf>,
    /// A secret that gives the credential of the user `admin`
    #[arg(long, value_name = "FILE", requires = "create")]
    pub(crate) admin_secret_file: Option<PathBuf>,
}

/// `weft cluster secret`.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Let the holders of a secret join, or get a credential. It may be repeated
    #[command(after_help = "\
Example:
  openssl rand -hex 32 > join.secret && weft cluster secret add join join.secret
  weft node --config node.toml --join-secret-file join.secret        on any number of new machines

A node holds the cluster's keys, so guard the join secret like the administrator's credential.")]
    Add {
        /// What it gives: `join`, or a credential of the user `gateway` or `admin`
        #[arg(value_parser = purpose)]
        purpose: Purpose,
        /// A file with at least 32 random characters
        file: PathBuf,
    },
    /// List the secrets
    List,
    /// Refuse a secret from now on. The nodes and credentials that it has given stay
    Revoke {
        /// The id from `weft cluster secret list`
        #[arg(value_parser = id)]
        id: u64,
    },
    /// Get the credential that a secret gives, and write it to the --credential path
    #[command(after_help = "\
Example, which waits up to ten minutes for the cluster:
  weft cluster secret redeem gateway.secret --connect node1,node2,node3 --credential gateway.credential --timeout 10m

It replaces only an earlier credential of the same user.")]
    Redeem {
        /// The file with the secret
        file: PathBuf,
    },
}

fn purpose(text: &str) -> Result<Purpose, &'static str> {
    Purpose::parse(&text.trim().to_lowercase()).ok_or("expected `join`, `gateway` or `admin`")
}

fn id(text: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(text.trim(), 16).map_err(|_| "expected 16 hexadecimal digits")
}
