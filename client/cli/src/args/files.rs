//! Arguments of `weft mount` and of the file commands, which need no mount.

use std::path::PathBuf;

use clap::{Args, ValueEnum, builder::ValueParser};

use crate::path::ClusterPath;

/// `weft mount`.
#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    /// The mount point, an existing directory
    pub(crate) path: PathBuf,
    /// The volume to mount. The root volume shows other volumes at their junctions
    #[arg(long, value_name = "NAME", default_value = weft_client::site::ROOT_VOLUME)]
    pub(crate) volume: String,
    /// Mount only this directory of the volume
    #[arg(long, value_name = "PATH")]
    pub(crate) subdir: Option<PathBuf>,
    /// The source name shown in the mount table
    #[arg(long, value_name = "NAME", default_value = "weft")]
    pub(crate) source_name: String,
    /// Forbid running programs from the mount
    #[arg(long)]
    pub(crate) noexec: bool,
    /// Run in the background, and return once the mount is ready
    #[arg(long)]
    pub(crate) background: bool,
    /// Log file of a background mount
    #[arg(long, value_name = "FILE", requires = "background")]
    pub(crate) log: Option<PathBuf>,
    /// Mount read-only
    #[arg(long)]
    pub(crate) read_only: bool,
    /// Never update atime. By default a read updates an atime that is a day old or not newer than the last change
    /// (relatime)
    #[arg(long)]
    pub(crate) noatime: bool,
    /// Never update the atime of directories
    #[arg(long)]
    pub(crate) nodiratime: bool,
    /// Do not follow symlinks on the mount. Needs root and Linux 5.10
    #[arg(long)]
    pub(crate) nosymfollow: bool,
    /// Make every write durable before it returns. Implies --durability strict
    #[arg(long)]
    pub(crate) sync: bool,
    /// When changes made under a write lease become durable. `relaxed`: at fsync, `weft sync` or `weft unmount`, and
    /// otherwise in order within a second. `strict`: before each operation returns
    #[arg(long, value_enum, default_value_t = Durability::Relaxed)]
    pub(crate) durability: Durability,
    /// Print lease statistics at unmount: recalls, and requests saved by caching
    #[arg(long)]
    pub(crate) stats: bool,
    /// Allow access by other users, subject to file permissions. Always on when root mounts; others need
    /// user_allow_other in /etc/fuse.conf
    #[arg(long)]
    pub(crate) allow_other: bool,
    /// Keep the data that is read in this local directory, across mounts; `weft warm` fills it in advance
    #[arg(long, value_name = "DIR")]
    pub(crate) cache_dir: Option<PathBuf>,
    /// The most that the cache may hold, such as 500G
    #[arg(long, value_name = "SIZE", default_value = "10G", requires = "cache_dir", value_parser = super::values::size)]
    pub(crate) cache_size: u64,
}

/// `weft warm`.
#[derive(Debug, Args)]
pub(crate) struct WarmArgs {
    /// Files and directories in a mount that has --cache-dir
    #[arg(value_name = "PATH", required = true)]
    pub(crate) paths: Vec<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft bench`.
#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// A writable directory on any file system
    pub(crate) path: PathBuf,
    /// The time to divide between the tests: seconds, or a duration such as 5min
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = super::values::seconds(1..=3600))]
    pub(crate) duration: u32,
    /// The size of the large file; less is written if its time runs out
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = super::values::size)]
    pub(crate) size: u64,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// The durability that a mount guarantees without fsync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    /// Write-back: changes in leased directories are sent in batches, in order, within a second.
    Relaxed,
    /// Each operation is durable when it returns.
    Strict,
}

/// `weft ls`.
#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    /// The directory or file to list
    #[arg(value_name = "PATH", default_value = "/", value_parser = path_parser())]
    pub(crate) path: ClusterPath,
    /// Show mode, owner, size and modification time (UTC)
    #[arg(short = 'l', long)]
    pub(crate) long: bool,
    /// List a directory itself, not its contents
    #[arg(short = 'd', long)]
    pub(crate) directory: bool,
    /// Print JSON, with all attributes
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft stat`.
#[derive(Debug, Args)]
pub(crate) struct StatArgs {
    /// The file or directory to show
    #[arg(value_name = "PATH", value_parser = path_parser())]
    pub(crate) path: ClusterPath,
    /// Follow a symbolic link
    #[arg(short = 'L', long)]
    pub(crate) follow: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft cat`.
#[derive(Debug, Args)]
pub(crate) struct CatArgs {
    /// Files in the cluster
    #[arg(value_name = "PATH", required = true, value_parser = path_parser())]
    pub(crate) paths: Vec<ClusterPath>,
}

/// Options shared by `put`, `get` and `cp`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TransferArgs {
    /// Copy directories recursively
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Preserve modification times
    #[arg(short, long)]
    pub(crate) preserve: bool,
    /// Number of files to copy in parallel
    #[arg(short, long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub(crate) jobs: u8,
    /// Do not show a progress bar
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Print the totals as JSON at the end
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft put`.
#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// Local files; `-` is standard input
    #[arg(value_name = "LOCAL", required = true)]
    pub(crate) sources: Vec<PathBuf>,
    /// Destination in the cluster: a directory, or the new name
    #[arg(value_name = "PATH", value_parser = path_parser())]
    pub(crate) target: ClusterPath,
    #[command(flatten)]
    pub(crate) how: TransferArgs,
}

/// `weft get`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// A file in the cluster, or with -r a directory
    #[arg(value_name = "PATH", value_parser = path_parser())]
    pub(crate) source: ClusterPath,
    /// Local destination: a directory, the new name, or `-` for standard output
    #[arg(value_name = "LOCAL", default_value = ".")]
    pub(crate) target: PathBuf,
    #[command(flatten)]
    pub(crate) how: TransferArgs,
}

/// `weft cp`.
#[derive(Debug, Args)]
pub(crate) struct CpArgs {
    /// Files, or with -r directories
    #[arg(value_name = "SOURCE", required = true, value_parser = path_parser())]
    pub(crate) sources: Vec<ClusterPath>,
    /// An existing directory, or the new name
    #[arg(value_name = "TARGET", value_parser = path_parser())]
    pub(crate) target: ClusterPath,
    #[command(flatten)]
    pub(crate) how: TransferArgs,
}

/// `weft mv`.
#[derive(Debug, Args)]
pub(crate) struct MvArgs {
    /// Files or directories
    #[arg(value_name = "SOURCE", required = true, value_parser = path_parser())]
    pub(crate) sources: Vec<ClusterPath>,
    /// An existing directory, or the new name
    #[arg(value_name = "TARGET", value_parser = path_parser())]
    pub(crate) target: ClusterPath,
    /// Fail instead of replacing an existing file
    #[arg(short, long)]
    pub(crate) no_clobber: bool,
    /// Print the moves as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft du`.
#[derive(Debug, Args)]
pub(crate) struct DuArgs {
    /// Directories or files
    #[arg(value_name = "PATH", default_value = "/", value_parser = path_parser())]
    pub(crate) paths: Vec<ClusterPath>,
    /// Show subdirectories down to this depth
    #[arg(short = 'd', long, value_name = "N", default_value_t = 1)]
    pub(crate) max_depth: usize,
    /// Show only the total of each PATH
    #[arg(short, long, conflicts_with = "max_depth")]
    pub(crate) summarize: bool,
    /// Skip the volumes at junctions
    #[arg(short = 'x', long)]
    pub(crate) one_volume: bool,
    /// Print JSON, with exact byte counts
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft rm`.
#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    /// Files or directories to remove
    #[arg(value_name = "PATH", required = true, value_parser = path_parser())]
    pub(crate) paths: Vec<ClusterPath>,
    /// Remove directories recursively. Stops at junctions, so other volumes are never emptied
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    pub(crate) force: bool,
}

/// `weft mkdir`.
#[derive(Debug, Args)]
pub(crate) struct MkdirArgs {
    /// Directories to create
    #[arg(value_name = "PATH", required = true, value_parser = path_parser())]
    pub(crate) paths: Vec<ClusterPath>,
    /// Create missing parents, and accept directories that already exist
    #[arg(short, long)]
    pub(crate) parents: bool,
    /// Permission bits, octal
    #[arg(short, long, value_name = "MODE", value_parser = ValueParser::new(mode))]
    pub(crate) mode: Option<u16>,
}

pub(super) fn path_parser() -> ValueParser {
    use clap::builder::TypedValueParser;
    clap::builder::OsStringValueParser::new().try_map(ClusterPath::parse).into()
}

fn mode(text: &str) -> Result<u16, String> {
    match u16::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o7777 => Ok(mode),
        _ => Err("a mode is an octal number up to 7777, such as 755".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;
    use crate::args::tests::parse;

    #[test]
    fn the_last_operand_of_put_is_its_target() {
        let Command::Put(put) = parse(&["put", "-r", "a", "b", "/c"]).unwrap().command else { panic!("put") };
        assert_eq!(put.sources, [PathBuf::from("a"), PathBuf::from("b")]);
        assert_eq!(put.target.to_string(), "/c");
        assert!(parse(&["put", "a"]).is_err());
    }
}
