//! Arguments of `weft site subscribe|token|enrol`.

use std::time::Duration;

use clap::Args;

use super::{PolicyArgs, values};

/// How a site is subscribed to.
#[derive(Debug, Args)]
pub(crate) struct SubscribeArgs {
    /// Also take the definitions of the policies on its volumes, so that they are written only there
    #[arg(long)]
    pub(crate) policies: bool,
    /// Stop taking them. Those that were taken stay, and can be changed here
    #[arg(long, conflicts_with = "policies")]
    pub(crate) no_policies: bool,
    /// The top-level directory in which sites appear [default: sites]
    #[arg(long, value_name = "NAME")]
    pub(crate) dir: Option<String>,
    /// The most that each chunk node caches of each volume [default: 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = values::size_or_zero)]
    pub(crate) cache_size: Option<u64>,
    #[command(flatten)]
    pub(crate) terms: PolicyArgs,
    /// Wait until its volumes can be read
    #[arg(long)]
    pub(crate) wait: bool,
}

/// `weft site token`.
#[derive(Debug, Args)]
pub(crate) struct SiteTokenArgs {
    /// The volumes that the site may read. Default: none
    #[arg(long, alias = "only", value_name = "VOLUME", value_delimiter = ',', num_args = 1..)]
    pub(crate) read: Vec<String>,
    /// The name that the site gets here. Default: that of its cluster
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// How long the token can be used
    #[arg(long = "for", value_name = "TIME", default_value = "1d", value_parser = values::duration)]
    pub(crate) valid_for: Duration,
    /// The addresses at which the site reaches this one, over UDP. Default: those of the metadata nodes
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = values::address)]
    pub(crate) at: Vec<String>,
}

/// `weft site enrol`.
#[derive(Debug, Args)]
pub(crate) struct EnrolArgs {
    /// From `weft site token` on the other site; `-` reads it from standard input
    pub(crate) token: String,
    /// The name that the other site gets here. Default: that of its cluster
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Volumes of this site that the other may read, over a connection that this one opens. Default: none
    #[arg(long, value_name = "VOLUME", value_delimiter = ',')]
    pub(crate) share: Vec<String>,
    #[command(flatten)]
    pub(crate) subscription: SubscribeArgs,
}
