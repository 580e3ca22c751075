//! Arguments of `weft tier` and `weft volume tier`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use super::values;

/// `weft tier`.
#[derive(Debug, Subcommand)]
pub(crate) enum TierCommand {
    /// Add a store for cold data, and make its key if the key file does not exist
    #[command(after_help = "\
Examples:
  weft tier create cold s3://archive/weft --key-file /etc/weft/cold.key
  weft tier create nas /mnt/nas/weft-cold --key-file /etc/weft/nas.key --cache-size 20G
  weft volume tier team cold --after 30d      then choose what goes there

Every node needs the key file at the same path, and a directory must be the same shared one on all of them. Keep a copy
of the key file elsewhere: without it, tiered data cannot be read.

Credentials come from this command's environment, as for `weft backup init`, and are stored encrypted with the key.")]
    Create(NewTierArgs),
    /// List the tiers, and the volumes that use them
    List,
    /// Change a tier's credentials, key, cache size or location
    #[command(after_help = "\
Examples:
  AWS_ACCESS_KEY_ID=NEW AWS_SECRET_ACCESS_KEY=NEW weft tier update cold
  weft tier update cold --key-file /etc/weft/cold-2.key       no object is rewritten
  weft tier update cold --url s3://archive-2/weft             after copying all objects there

Settings that the environment does not give stay as they are. An empty variable removes one.
Run it on a machine that has the present key file. Nothing changes unless every running node can use the result.")]
    Update(UpdateTierArgs),
    /// Delete a tier that holds no data
    #[command(after_help = "\
Examples:
  weft volume tier team none --wait      first bring the data of its volumes back
  weft tier delete cold")]
    Delete {
        /// The tier
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct NewTierArgs {
    /// A name for the tier
    pub(crate) name: String,
    /// A directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) url: String,
    /// The file with the tier's key
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: PathBuf,
    /// The most that each chunk node caches
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = values::size_or_zero)]
    pub(crate) cache_size: u64,
    /// Without credentials in the environment, let each node ask its machine's cloud metadata service for some
    #[arg(long)]
    pub(crate) instance_credentials: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateTierArgs {
    /// The tier
    pub(crate) name: String,
    /// A new key file, which is made if it does not exist
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// The new location of the same objects
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) url: Option<String>,
    /// The most that each chunk node caches
    #[arg(long, value_name = "SIZE", value_parser = values::size_or_zero)]
    pub(crate) cache_size: Option<u64>,
    /// Drop the stored credentials, and let each node ask its machine's cloud metadata service for some
    #[arg(long)]
    pub(crate) instance_credentials: bool,
}

/// `weft volume tier`.
#[derive(Debug, Args)]
pub(crate) struct VolumeTierArgs {
    /// The volume
    pub(crate) volume: String,
    /// The tier, or `none` to bring the data back
    pub(crate) tier: String,
    /// How long a file must have been neither read nor written: 7d, 30d, or 0 for all data [default: 30d]
    #[arg(long, value_name = "AGE", value_parser = values::age)]
    pub(crate) after: Option<u32>,
    /// Wait until the data has moved, and its space is freed
    #[arg(long)]
    pub(crate) wait: bool,
    /// Do not ask before this affects the volume's origin, with which it shares data
    #[arg(short, long)]
    pub(crate) yes: bool,
}
