//! `weft volume`.

use clap::{Subcommand, builder::ValueParser};
use weft_client::Name;

use super::files::path_parser;
use super::snapshot::{SnapshotName, entry_name};
use crate::path::SitePath;

/// `weft volume`.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Make a volume and a junction to it, so that it is seen in the namespace
    #[command(after_help = "\
Examples:
  weft volume create team                      seen at /team
  weft volume create scratch --replication 1   one copy of each chunk
  weft volume create deep --at /team/deep      seen elsewhere; the parent must exist
  weft volume create hidden --no-junction      only by `weft mount --volume hidden`
  weft volume create lab --tenant 2            for users made with --tenant 2
Its root folder belongs to whoever makes it, who thereby takes its snapshots. Everybody may write there, as in /tmp.")]
    Create {
        /// Its name: letters, digits, `_`, `-`, `.`
        name: String,
        /// Copies of each chunk, 1 to 3; by default as many as the root volume keeps
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
        replication: Option<u8>,
        /// Where it is seen; by default /NAME
        #[arg(long, value_name = "PATH", value_parser = path_parser())]
        at: Option<SitePath>,
        /// Make it without a junction
        #[arg(long, conflicts_with = "at")]
        no_junction: bool,
        /// Number of the tenant it is for: users of others see nothing of it. By default your own; 0 is everybody's
        #[arg(long, value_name = "N", default_value_t = 0)]
        tenant: u32,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Make a volume that begins as a snapshot of another one, and is changed apart from it
    #[command(after_help = CLONE_EXAMPLES)]
    Clone {
        /// What it begins as
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// Its own name
        name: String,
        /// Where it is seen; by default /NAME
        #[arg(long, value_name = "PATH", value_parser = path_parser())]
        at: Option<SitePath>,
        /// Make it without a junction
        #[arg(long, conflicts_with = "at")]
        no_junction: bool,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Have a volume take the name and the place of another one, which gets its own
    #[command(after_help = PROMOTE_EXAMPLES)]
    Promote {
        /// The volume that is to be seen there
        name: String,
        /// The volume whose name and place it takes; by default the one that it was cloned from
        #[arg(long = "as", value_name = "NAME")]
        of: Option<String>,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Have a clone stand alone, so that what it was cloned from can be deleted
    #[command(after_help = "\
Examples:
  weft volume settle clean                     waits, with progress; Ctrl-C ends the waiting only
  weft volume settle clean --no-wait           `weft volume info clean` tells when it is done
Only records are copied, not the chunks with the bytes of files. Who works in the clone notices nothing of it.")]
    #[command(alias = "settle")]
    Flatten {
        /// Its name
        name: String,
        /// Return once it has begun
        #[arg(long)]
        no_wait: bool,
        /// As JSON, at the end
        #[arg(long)]
        json: bool,
    },
    /// List the volumes
    List {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a volume with everything in it; it cannot be had back
    #[command(after_help = "\
Example:
  weft volume delete scratch --yes
Its snapshots go with it, protected ones too. A volume that clones rest on stays until they are settled or deleted:
`weft volume info NAME` names them.")]
    Delete {
        /// Its name
        name: String,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Set how much a volume may hold
    #[command(after_help = "\
Examples:
  weft volume limit team --bytes 500G --files 1000000
  weft volume limit team --bytes none                   lifts that limit; the one of files stays
  weft volume limit team --soft-bytes 400G              nothing is refused; `weft volume info team` tells of it

What is there already stays. Whatever would make it more than the limit is refused (EDQUOT), until there is room again.
A clone's files count in full, though it shares their bytes; what only snapshots hold does not count.")]
    #[command(alias = "limit")]
    Quota {
        /// Its name
        name: String,
        /// Most bytes in its files: 500G or 500GiB (powers of 1024), 500GB (powers of 1000); or `none`
        #[arg(long, value_name = "SIZE", value_parser = ValueParser::new(most_bytes))]
        #[arg(required_unless_present_any = ["files", "soft_bytes", "soft_files"])]
        bytes: Option<u64>,
        /// Most files, folders and links; or `none`
        #[arg(long, value_name = "N", value_parser = ValueParser::new(most_files))]
        files: Option<u64>,
        /// Bytes from which on it counts as holding much
        #[arg(long, value_name = "SIZE", value_parser = ValueParser::new(most_bytes))]
        soft_bytes: Option<u64>,
        /// The same in files, folders and links
        #[arg(long, value_name = "N", value_parser = ValueParser::new(most_files))]
        soft_files: Option<u64>,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a volume: its limits, what it uses, what its snapshots hold, what it shares as a clone
    #[command(after_help = "\
Examples:
  weft volume info team
  weft volume info team --without monday       how much would be free if snapshot team@monday went
  weft volume info team --json | jq -e '.used.over | not'")]
    Info {
        /// Its name
        name: String,
        /// A snapshot of it: how many bytes are kept for that one only
        #[arg(long, alias = "without", value_name = "SNAPSHOT", value_parser = ValueParser::new(entry_name))]
        unique_to: Option<Name>,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
}

const CLONE_EXAMPLES: &str = "\
Examples:
  weft snapshot create train@v1
  weft volume clone train@v1 clean             seen at /clean, to be written to at once
  weft snapshot diff clean@v1                  what was changed in it
  weft volume promote clean                    /train shows it from now on

It takes no time and no space, whatever the snapshot holds. The snapshot stays as long as the clone
rests on it: `weft volume settle clean` has it stand alone. The clone has the limits and the schedule
of snapshots that the volume has.";

const PROMOTE_EXAMPLES: &str = "\
Examples:
  weft volume promote clean                    /train shows it, and the former state is seen at /clean
  weft volume promote clean --as train         undoes it: the volumes change places again

Whoever opens a path from then on finds the other volume, on every mount within two seconds. Files that
are open stay open where they are.";

/// 0 stands for no limit.
fn most_files(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(0) | Err(_) if text != "none" => Err("a limit is a number from 1 on, or `none`".into()),
        most => Ok(most.unwrap_or(0)),
    }
}

/// The same in bytes, perhaps with a unit.
fn most_bytes(text: &str) -> Result<u64, String> {
    match weft_node::settings::values::size(text) {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("a limit is at least one byte; `none` removes it".into()),
        size => size,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::parse;

    #[test]
    fn limits() {
        for (text, bytes) in [("none", 0), ("1", 1), ("4096", 4096), ("3k", 3072), ("1.5GiB", 3 << 29), ("2P", 2 << 50)]
        {
            assert_eq!(most_bytes(text), Ok(bytes), "{text}");
        }
        for bad in ["", "0", "-1", "G", "1X", "nan", "inf", "1e30", "none5"] {
            assert!(most_bytes(bad).is_err(), "{bad}");
        }
        assert_eq!((most_files("none"), most_files("70")), (Ok(0), Ok(70)));
        assert!(most_files("0").is_err() && most_files("x").is_err());
    }

    #[test]
    fn a_limit_names_at_least_one() {
        assert!(parse(&["volume", "quota", "team"]).is_err());
        for one in ["--bytes", "--files", "--soft-bytes", "--soft-files"] {
            assert!(parse(&["volume", "quota", "team", one, "5"]).is_ok(), "{one}");
        }
    }
}
