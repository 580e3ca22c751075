//! Arguments of `weft tenant`.

use clap::{Args, Subcommand};

use super::volume::{byte_quota, inode_quota};

#[derive(Debug, Subcommand)]
pub(crate) enum TenantCommand {
    /// Create a tenant
    #[command(after_help = "\
Examples:
  weft tenant create production --weight 4
  weft tenant create lab --bytes 2T --max-bandwidth 200M
  weft user add lena --tenant lab --role admin --uids '*'")]
    Create {
        /// The tenant's name
        name: String,
        /// Give the name to a number that users or volumes already have
        #[arg(long, value_name = "N")]
        id: Option<u32>,
        #[command(flatten)]
        limits: TenantLimits,
    },
    /// Change a tenant's limits
    #[command(after_help = "Example:\n  weft tenant set lab --weight 2 --max-bandwidth none")]
    Set {
        /// The tenant's name
        name: String,
        #[command(flatten)]
        limits: TenantLimits,
    },
    /// List the tenants
    List,
    /// Show what the volumes of a tenant, or of all tenants, use
    Usage {
        /// One tenant; default: all
        name: Option<String>,
    },
    /// Delete a tenant that has no volumes and no users
    Delete {
        /// The tenant's name
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TenantLimits {
    /// The quota that its volumes share, such as 500G, or `none`
    #[arg(long, value_name = "SIZE", value_parser = byte_quota)]
    pub(crate) bytes: Option<u64>,
    /// Its share when tenants compete, from 1 to 1000. A new tenant has 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) weight: Option<u32>,
    /// The most bytes that it reads and writes per second, such as 100M, or `none`
    #[arg(long, value_name = "RATE", value_parser = |text: &str| byte_quota(text.trim().trim_end_matches("/s")))]
    pub(crate) max_bandwidth: Option<u64>,
    /// The most metadata requests per second at each node, or `none`
    #[arg(long, value_name = "N", value_parser = inode_quota)]
    pub(crate) max_ops: Option<u64>,
}
