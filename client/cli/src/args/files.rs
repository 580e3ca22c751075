//! `weft mount` and the commands that work on files of a site without one.

use std::path::PathBuf;

use clap::{Args, ValueEnum, builder::ValueParser};

use crate::path::SitePath;

/// `weft mount`.
#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    /// An existing folder
    pub(crate) path: PathBuf,
    /// Which volume; the root volume shows the others at the junctions made for them
    #[arg(long, value_name = "NAME", default_value = weft_client::site::ROOT_VOLUME)]
    pub(crate) volume: String,
    /// Mount only this directory of the volume
    #[arg(long, value_name = "PATH")]
    pub(crate) subdir: Option<PathBuf>,
    /// What the mount table shows as the source
    #[arg(long, value_name = "NAME", default_value = "weft")]
    pub(crate) source_name: String,
    /// Forbid running programs from the mount
    #[arg(long)]
    pub(crate) noexec: bool,
    /// Return once the mount stands, and go on in the background
    #[arg(long)]
    pub(crate) background: bool,
    /// Where a mount in the background logs to
    #[arg(long, value_name = "FILE", requires = "background")]
    pub(crate) log: Option<PathBuf>,
    /// Refuse every change
    #[arg(long)]
    pub(crate) read_only: bool,
    /// Leave times of access as they are. Otherwise a read moves one that is no later than the last change, or a day old
    /// (relatime)
    #[arg(long)]
    pub(crate) noatime: bool,
    /// When what is made and written below new directories is durable: `relaxed`, at fsync, `weft sync`, `weft unmount`, or by
    /// itself within a second and in order; `strict`, at every answer
    #[arg(long, value_enum, default_value_t = Durability::Relaxed)]
    pub(crate) durability: Durability,
    /// Say at the end how often others wanted something back that was leased here, and what leases spared the servers
    #[arg(long)]
    pub(crate) stats: bool,
    /// Let other users in too, as far as modes allow; the superuser always does. Needs user_allow_other in
    /// /etc/fuse.conf
    #[arg(long)]
    pub(crate) allow_other: bool,
}

/// What a mount promises before fsync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    /// Changes below directories made here are sent in batches, within a second and in order.
    Relaxed,
    /// Every answer is durable.
    Strict,
}

/// `weft ls`.
#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    /// What to list
    #[arg(value_name = "PATH", default_value = "/", value_parser = path_parser())]
    pub(crate) path: SitePath,
    /// With mode, owner, size and time of the last change (UTC)
    #[arg(short = 'l', long)]
    pub(crate) long: bool,
    /// A directory itself, not what is in it
    #[arg(short = 'd', long)]
    pub(crate) directory: bool,
    /// As JSON, with everything known
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft stat`.
#[derive(Debug, Args)]
pub(crate) struct StatArgs {
    /// What to show
    #[arg(value_name = "PATH", value_parser = path_parser())]
    pub(crate) path: SitePath,
    /// Show what a symbolic link leads to
    #[arg(short = 'L', long)]
    pub(crate) follow: bool,
    /// As JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft cat`.
#[derive(Debug, Args)]
pub(crate) struct CatArgs {
    /// Files of the site
    #[arg(value_name = "PATH", required = true, value_parser = path_parser())]
    pub(crate) paths: Vec<SitePath>,
}

/// What `put` and `get` have in common.
#[derive(Clone, Debug, Args)]
pub(crate) struct TransferArgs {
    /// Directories with all that is in them
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Keep the times of the last change
    #[arg(short, long)]
    pub(crate) preserve: bool,
    /// Files to copy at the same time
    #[arg(short, long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub(crate) jobs: u8,
    /// No progress bar
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Print what was copied as JSON at the end
    #[arg(long)]
    pub(crate) json: bool,
}

/// `weft put`.
#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// Local files; `-` is standard input
    #[arg(value_name = "LOCAL", required = true)]
    pub(crate) sources: Vec<PathBuf>,
    /// Where to in the site: a directory, or the name to be
    #[arg(value_name = "PATH", value_parser = path_parser())]
    pub(crate) target: SitePath,
    #[command(flatten)]
    pub(crate) how: TransferArgs,
}

/// `weft get`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// A file of the site, or with -r a directory
    #[arg(value_name = "PATH", value_parser = path_parser())]
    pub(crate) source: SitePath,
    /// Where to: a folder, the name to be, or `-` for standard output
    #[arg(value_name = "LOCAL", default_value = ".")]
    pub(crate) target: PathBuf,
    #[command(flatten)]
    pub(crate) how: TransferArgs,
}

/// `weft rm`.
#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    /// What to remove
    #[arg(value_name = "PATH", required = true, value_parser = path_parser())]
    pub(crate) paths: Vec<SitePath>,
    /// Directories with all that is in them. Stops at junctions: other volumes are never emptied
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// What is missing is as good as removed
    #[arg(short, long)]
    pub(crate) force: bool,
}

/// `weft mkdir`.
#[derive(Debug, Args)]
pub(crate) struct MkdirArgs {
    /// Directories to make
    #[arg(value_name = "PATH", required = true, value_parser = path_parser())]
    pub(crate) paths: Vec<SitePath>,
    /// Make missing parents too; what exists already is fine
    #[arg(short, long)]
    pub(crate) parents: bool,
    /// Permission bits, octal
    #[arg(short, long, value_name = "MODE", value_parser = ValueParser::new(mode))]
    pub(crate) mode: Option<u16>,
}

pub(super) fn path_parser() -> ValueParser {
    use clap::builder::TypedValueParser;
    clap::builder::OsStringValueParser::new().try_map(SitePath::parse).into()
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
