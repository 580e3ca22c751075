//! `weft share` and `weft user hand-over`.

use clap::Args;
use weft_dataops::sharing::Grantee;

/// `weft share`.
#[derive(Debug, Args)]
pub(crate) struct ShareArgs {
    /// A file or directory in the cluster
    pub(crate) path: String,
    /// g:GROUP, g:TENANT/GROUP or u:USER; with --remove also `others`. May be repeated
    #[arg(long, value_name = "WHO")]
    pub(crate) with: Vec<Grantee>,
    /// Allow changes too
    #[arg(long, requires = "with", conflicts_with = "remove")]
    pub(crate) write: bool,
    /// End the share, and say what still grants access
    #[arg(long, requires = "with")]
    pub(crate) remove: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft user hand-over`.
#[derive(Debug, Args)]
pub(crate) struct HandOverArgs {
    /// The present owner, who may be revoked; uid:NUMBER for one who has no user at this site
    pub(crate) leaver: String,
    /// The new owner
    #[arg(long, value_name = "USER")]
    pub(crate) to: String,
    /// The trees to search
    #[arg(value_name = "PATH", default_value = "/")]
    pub(crate) paths: Vec<String>,
    /// List the paths, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}
