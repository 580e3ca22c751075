//! Arguments of `weft backup` and `weft restore`.

use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser, ValueParser};
use clap::{ArgGroup, Args, Subcommand};

use super::mirror::rate;
use crate::path::ClusterPath;

/// `weft backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Make a repository, and its key if the key file does not exist
    #[command(after_help = "\
Examples:
  weft backup init /mnt/nas/weft --key-file /etc/weft/backup.key
  weft backup init s3://backups/weft --key-file /etc/weft/backup.key

Keep a copy of the key file away from the cluster: without it, no backup can be read.

Credentials come from the environment: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL
for s3://; GOOGLE_APPLICATION_CREDENTIALS for gs://; AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY for az://.")]
    Init(RepositoryArgs),
    /// Back up all volumes, snapshots and the cluster state, while the cluster stays in use
    #[command(after_help = "\
Examples:
  weft backup create /mnt/nas/weft --key-file backup.key
  weft backup create s3://backups/weft --key-file backup.key --limit 200Mbit

Only what the repository lacks is sent, so an interrupted backup resumes when it is run again.

If the cluster cannot read some data, the backup has all else, and the command lists the files. It then exits with 3,
or with 4 if a node or a tier is only out of reach.")]
    Create {
        #[command(flatten)]
        repository: RepositoryArgs,
        #[command(flatten)]
        pace: PaceArgs,
    },
    /// List the backups, in the order in which they were made
    List(RepositoryArgs),
    /// Check that the objects of all backups exist, or with --deep that they are intact. Exits with 3 if there is damage
    #[command(after_help = "\
Examples:
  weft backup verify /mnt/nas/weft --key-file backup.key           all objects exist, and have their sizes
  weft backup verify /mnt/nas/weft --key-file backup.key --deep    also read all of them
  weft backup verify /mnt/nas/weft --key-file backup.key --share 1/30    read the next thirtieth

The next backup stores again what was found damaged.")]
    Verify {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Read and authenticate all data
        #[arg(long)]
        deep: bool,
        /// Read this part of the data, after the part that was read last: 1/30, or 5%
        #[arg(long, value_name = "PART", conflicts_with = "deep", value_parser = share)]
        share: Option<f64>,
        #[command(flatten)]
        pace: PaceArgs,
    },
    /// Put the chunks that the cluster has lost back from a repository. Exits with 3 if some stay lost
    #[command(after_help = "\
Examples:
  weft backup heal /mnt/nas/weft --key-file backup.key --dry-run
  weft backup heal /mnt/nas/weft --key-file backup.key --deep

It checks the cluster as `weft fsck` does. Each chunk comes from any backup that has it, and mends all files, snapshots
and sealed releases that hold it. Nothing else changes.")]
    Heal {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Read all of the cluster's data, to find corruption that no read has met yet
        #[arg(long)]
        deep: bool,
        /// Only show which files would be healed
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        pace: PaceArgs,
    },
    /// Remove old backups, and free the space that only they use
    #[command(after_help = "\
Examples:
  weft backup prune /mnt/nas/weft --key-file backup.key --keep-daily 7 --keep-weekly 8 --dry-run
  weft backup prune /mnt/nas/weft --key-file backup.key --remove 20261230-021500

A backup stays if any --keep option selects it. Days and weeks are in UTC, and only those with a backup count.
The backups of each cluster are counted apart, and anew after a takeover or a start from an older copy.")]
    Prune {
        #[command(flatten)]
        repository: RepositoryArgs,
        #[command(flatten)]
        keep: KeepArgs,
        /// Only show which backups would be removed
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        pace: PaceArgs,
    },
    /// Restore a backup into an empty cluster, of any size
    #[command(after_help = "\
Examples, on a cluster that is new from `weft cluster init`:
  weft backup restore /mnt/nas/weft --key-file backup.key
  weft backup restore /mnt/nas/weft 20261230-021500 --key-file backup.key

The cluster changes only once all has arrived, and an interrupted restore resumes when it is run again. Access keys
keep working. Users need a new credential: `weft user renew NAME`. The erasures and revocations that later backups
know are applied.")]
    Restore {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// The backup's id, or its start
        #[arg(default_value = "latest")]
        id: String,
        /// Go on although a later backup has tighter policies or ended shares, and list those changes
        #[arg(long)]
        older_policies: bool,
        #[command(flatten)]
        skip: SkipArgs,
        #[command(flatten)]
        pace: PaceArgs,
    },
    /// Copy a file or a tree out of a backup into a local directory. It needs no cluster
    #[command(after_help = "\
Examples:
  weft backup get /mnt/nas/weft latest /team/report.csv . --key-file backup.key            makes ./report.csv
  weft backup get /mnt/nas/weft latest /team/.snapshot/monday/raw out --key-file backup.key    makes out/raw")]
    Get {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// The backup's id, its start, or `latest`
        id: String,
        /// The path in the cluster. A deleted volume is at /NAME, or at /NAME@ID as `weft backup list` shows it
        #[arg(value_parser = OsStringValueParser::new().try_map(ClusterPath::parse))]
        path: ClusterPath,
        /// The local directory that receives it. No file in it is replaced
        dir: PathBuf,
        #[command(flatten)]
        skip: SkipArgs,
        #[command(flatten)]
        pace: PaceArgs,
    },
}

/// Names a repository.
#[derive(Clone, Debug, Args)]
pub(crate) struct RepositoryArgs {
    /// A directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
    #[arg(value_name = "REPO", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) location: String,
    /// The file with the repository's key
    #[arg(long, value_name = "FILE", env = "WEFT_BACKUP_KEY_FILE")]
    pub(crate) key_file: PathBuf,
    /// Without credentials in the environment, ask this machine's cloud metadata service for some
    #[arg(long)]
    pub(crate) instance_credentials: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SkipArgs {
    /// Go on without the files whose data is damaged, list them, and exit with 3
    #[arg(long)]
    pub(crate) skip_damaged: bool,
    /// Go on even if a later backup's erasures and revocations cannot be read
    #[arg(long)]
    pub(crate) skip_unreadable: bool,
    /// What to do with the erasures and revocations in later backups of clusters that were copied from this one
    #[arg(long, value_name = "CHOICE", value_enum)]
    pub(crate) other_clusters: Option<OtherClustersArg>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum OtherClustersArg {
    Apply,
    Ignore,
}

#[derive(Debug, Args)]
pub(crate) struct PaceArgs {
    /// Bandwidth limit for the repository: 500kbit, 50Mbit, 20MB/s
    #[arg(long, value_name = "RATE", value_parser = ValueParser::new(rate))]
    pub(crate) limit: Option<u64>,
    /// Show no progress bar
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Debug, Args)]
#[group(skip)]
#[command(group(ArgGroup::new("rule").required(true).multiple(true)))]
pub(crate) struct KeepArgs {
    /// Keep the latest N backups
    #[arg(long, value_name = "N", group = "rule")]
    pub(crate) keep_last: Option<u32>,
    /// Keep the last backup of each of the latest N days
    #[arg(long, value_name = "N", group = "rule")]
    pub(crate) keep_daily: Option<u32>,
    /// Keep the last backup of each of the latest N weeks
    #[arg(long, value_name = "N", group = "rule")]
    pub(crate) keep_weekly: Option<u32>,
    /// Keep the last backup of each of the latest N months
    #[arg(long, value_name = "N", group = "rule")]
    pub(crate) keep_monthly: Option<u32>,
    /// Remove this backup. Without a --keep option, all others stay
    #[arg(long, value_name = "ID", group = "rule")]
    pub(crate) remove: Vec<String>,
}

/// `weft restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The file or directory, as it was called
    #[arg(value_parser = OsStringValueParser::new().try_map(ClusterPath::parse))]
    pub(crate) path: ClusterPath,
    /// The snapshot, as NAME or VOLUME@NAME. Default: the latest that has the path
    #[arg(long, value_name = "SNAPSHOT")]
    pub(crate) from: Option<String>,
    /// Restore it under this path, in the same volume
    #[arg(long, value_name = "PATH", value_parser = OsStringValueParser::new().try_map(ClusterPath::parse))]
    pub(crate) to: Option<ClusterPath>,
    /// Replace the files that exist and differ
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// A fraction such as `1/30`, or a percentage.
fn share(text: &str) -> Result<f64, String> {
    let number = |text: &str| text.trim().replace(',', ".").parse::<f64>().ok();
    let (part, whole) = match text.trim().strip_suffix('%') {
        Some(percent) => (percent, "100"),
        None => text.split_once('/').unwrap_or_default(),
    };

    let share = number(part).zip(number(whole)).map(|(part, whole)| part / whole);
    share.filter(|share| 0.0 < *share && *share <= 1.0).ok_or_else(|| "give a part of the whole, as 1/30 or 5%".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_a_fraction_or_a_percentage() {
        for text in ["1/40", " 1 / 40 ", "2.5%", "2,5 %"] {
            assert_eq!(share(text), Ok(0.025), "{text}");
        }
        for text in ["", "5", "0%", "101%", "1/0", "nan%", "-1/2"] {
            assert!(share(text).is_err(), "{text}");
        }
    }
}
