//! Arguments of `weft volume`.

use clap::{Args, Subcommand, builder::ValueParser};
use weft_client::Name;

use super::files::path_parser;
use super::snapshot::{SnapshotName, entry_name};
use crate::path::ClusterPath;

/// `weft volume replication` and `weft cluster replication`.
#[derive(Debug, Args)]
pub(crate) struct ReplicationArgs {
    /// Replicas of each chunk, 1 to 3
    #[arg(value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) replicas: u8,
    /// Return once the copying has started
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Do not ask before lowering the factor of other volumes that share the data
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// `weft volume undelete`.
#[derive(Debug, clap::Args)]
pub(crate) struct UndeleteArgs {
    /// The volume's name, or its id. Of several with one name, the last that was deleted
    pub(crate) name: String,
    /// Give it this name
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) rename: Option<String>,
    /// Attach it at this path. Default: /NAME, if it was attached there
    #[arg(long, value_name = "PATH", value_parser = clap::builder::TypedValueParser::try_map(clap::builder::OsStringValueParser::new(), ClusterPath::parse))]
    pub(crate) at: Option<ClusterPath>,
}

/// `weft volume`.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume, and a junction that attaches it to the namespace
    #[command(after_help = "\
Examples:
  weft volume create team                      attached at /team
  weft volume create scratch --replication 1   one replica of each chunk
  weft volume create deep --at /team/deep      attached elsewhere; the parent must exist
  weft volume create hidden --no-junction      reachable only by `weft mount --volume hidden`
  weft volume create lab --tenant 2            for users created with --tenant 2

The creator owns the volume's root directory, and may therefore manage its snapshots. The root directory is
world-writable, like /tmp.")]
    Create {
        /// The volume name: letters, digits, `_`, `-`, `.`
        name: String,
        /// Replicas of each chunk, 1 to 3. Default: that of the root volume
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
        replication: Option<u8>,
        /// Path of the junction. Default: /NAME
        #[arg(long, value_name = "PATH", value_parser = path_parser())]
        at: Option<ClusterPath>,
        /// Do not create a junction
        #[arg(long, conflicts_with = "at")]
        no_junction: bool,
        /// The tenant that owns the volume; other tenants cannot see it. 0 means your own tenant, or all if you have
        /// none
        #[arg(long, value_name = "NAME|N", default_value = "0")]
        tenant: String,
        /// Check every request on the servers, as `weft volume guard` does
        #[arg(long)]
        guarded: bool,
        /// Give the volume a metadata group that takes no other volumes, if it will be very large or very busy
        #[arg(long)]
        own_group: bool,
    },
    /// Make the servers check every request to a volume and its clones, for good
    ///
    /// Guessing inode numbers or chunk ids then gives nothing that a path would not. Hard links between directories are
    /// refused. Attaching a policy guards its volume too.
    Guard {
        /// The volume
        name: String,
    },
    /// Create a writable clone of a snapshot
    #[command(after_help = CLONE_EXAMPLES)]
    Clone {
        /// The snapshot to clone
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// The name of the clone
        name: String,
        /// Path of the junction. Default: /NAME, or beside a private origin
        #[arg(long, value_name = "PATH", value_parser = path_parser())]
        at: Option<ClusterPath>,
        /// Do not create a junction
        #[arg(long, conflicts_with = "at")]
        no_junction: bool,
    },
    /// Swap the names and junctions of two volumes, typically a clone and its origin
    #[command(after_help = PROMOTE_EXAMPLES)]
    Promote {
        /// The volume to promote
        name: String,
        /// The volume to swap with. Default: the one it was cloned from
        #[arg(long = "as", value_name = "NAME")]
        of: Option<String>,
        /// Go ahead although the volume that is replaced holds published releases
        #[arg(long)]
        discard_releases: bool,
    },
    /// Make a clone independent of its origin, so that the origin can be deleted
    #[command(after_help = "\
Examples:
  weft volume flatten clean                    show progress; Ctrl-C only stops waiting
  weft volume flatten clean --no-wait          `weft volume info clean` shows when it is done

Only metadata is copied, not file data. The clone stays usable throughout.")]
    #[command(alias = "settle")]
    Flatten {
        /// The clone
        name: String,
        /// Return once flattening has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Set a volume's replication factor, for existing data too
    #[command(after_help = "\
Examples:
  weft volume replication team 3              show progress; Ctrl-C only stops waiting
  weft volume replication team 3 --no-wait    `weft cluster status` shows what is left

It also applies to the volume's snapshots, and to the volumes that share its data as clones or origin. The data
stays usable while it is copied. To change all volumes, use `weft cluster replication`.")]
    Replication {
        /// The volume
        name: String,
        #[command(flatten)]
        args: ReplicationArgs,
    },
    /// Move a volume's cold data to a tier, or bring it back
    #[command(after_help = "\
Examples:
  weft volume tier team cold --after 30d          from now on; `weft volume info team` shows where the data is
  weft volume tier archive cold --after 0 --wait  all of it; Ctrl-C only stops waiting
  weft volume tier team none --wait               bring it back

Paths, snapshots and releases work as before. It also applies to the volumes that share the data as clones or origin.")]
    Tier(super::VolumeTierArgs),
    /// List the volumes
    List,
    /// Delete a volume and its contents
    #[command(after_help = "\
Examples:
  weft volume delete scratch --yes
  weft volume delete scratch --yes --now      free its space at once; also for one that is deleted and still kept

The cluster keeps the volume for the time that `weft cluster retention` shows, for `weft volume undelete`.
Its snapshots are deleted too, including protected ones. A volume cannot be deleted while clones depend on it:
flatten or delete them first. `weft volume info NAME` lists them.")]
    Delete {
        /// The volume
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        /// Go ahead although the volume holds published releases, or their pinned inputs
        #[arg(long)]
        discard_releases: bool,
        /// Do not keep it: the deletion cannot be undone
        #[arg(long)]
        now: bool,
    },
    /// Bring back a deleted volume, with its snapshots, policies and releases
    #[command(after_help = "\
Examples:
  weft volume undelete scratch
  weft volume undelete scratch --as scratch-old      its name is in use again

`weft volume list` shows the deleted volumes that are kept, and until when.")]
    Undelete(UndeleteArgs),
    /// Set a volume's quotas
    #[command(after_help = "\
Examples:
  weft volume quota team --bytes 500G --files 1000000
  weft volume quota team --bytes none                   remove the byte quota, keep the file quota
  weft volume quota team --soft-bytes 400G              only report it, in `weft volume info team`

Existing data is kept. Writes that would exceed a hard quota fail with EDQUOT. A clone's files count in full,
although their data is shared; data held only by snapshots does not count.")]
    #[command(alias = "limit")]
    Quota {
        /// The volume
        name: String,
        /// Hard quota in bytes: 500G or 500GiB (powers of 1024), 500GB (powers of 1000), or `none`
        #[arg(long, value_name = "SIZE", value_parser = ValueParser::new(byte_quota))]
        #[arg(required_unless_present_any = ["files", "soft_bytes", "soft_files"])]
        bytes: Option<u64>,
        /// Hard quota on the number of files, directories and links, or `none`
        #[arg(long, value_name = "N", value_parser = ValueParser::new(inode_quota))]
        files: Option<u64>,
        /// Soft quota in bytes. Exceeding it is reported; writes still succeed
        #[arg(long, value_name = "SIZE", value_parser = ValueParser::new(byte_quota))]
        soft_bytes: Option<u64>,
        /// Soft quota on the number of files, directories and links
        #[arg(long, value_name = "N", value_parser = ValueParser::new(inode_quota))]
        soft_files: Option<u64>,
    },
    /// Show a volume's quotas, usage, snapshot usage and clone relationships
    #[command(after_help = "\
Examples:
  weft volume info team
  weft volume info team --unique-to monday     the space that deleting team@monday would free
  weft volume info team --json | jq -e '.used.over_soft_quota | not'")]
    Info {
        /// The volume
        name: String,
        /// Also show the bytes that only this snapshot holds
        #[arg(long, alias = "without", value_name = "SNAPSHOT", value_parser = ValueParser::new(entry_name))]
        unique_to: Option<Name>,
    },
}

const CLONE_EXAMPLES: &str = "\
Examples:
  weft snapshot create train@v1
  weft volume clone train@v1 clean             writable at /clean immediately
  weft snapshot diff clean@v1                  list the changes in the clone
  weft volume promote clean                    /train now shows the clone

Cloning takes constant time and copies no data. The snapshot cannot be deleted while the clone depends
on it: `weft volume flatten clean` removes the dependency. The clone inherits the volume's quotas and
snapshot schedule.";

const PROMOTE_EXAMPLES: &str = "\
Examples:
  weft volume promote clean                    /train shows the clone, and /clean the previous contents
  weft volume promote clean --as train         undo: swap the volumes again

When the command returns, paths resolve to the swapped volumes on every mount and gateway. Open files keep
referring to the volume in which they were opened. If the command is interrupted, run it again to finish it.";

/// Parses an inode quota; 0 means unlimited.
pub(super) fn inode_quota(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(0) | Err(_) if text != "none" => Err("expected a positive number, or `none`".into()),
        limit => Ok(limit.unwrap_or(0)),
    }
}

/// Parses a byte quota with an optional unit; 0 means unlimited.
pub(super) fn byte_quota(text: &str) -> Result<u64, String> {
    match weft_node::settings::values::size(text) {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("a quota must be at least one byte; `none` removes it".into()),
        size => size,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::parse;

    #[test]
    fn parses_quotas() {
        for (text, bytes) in [("none", 0), ("1", 1), ("4096", 4096), ("3k", 3072), ("1.5GiB", 3 << 29), ("2P", 2 << 50)]
        {
            assert_eq!(byte_quota(text), Ok(bytes), "{text}");
        }
        for bad in ["", "0", "-1", "G", "1X", "nan", "inf", "1e30", "none5"] {
            assert!(byte_quota(bad).is_err(), "{bad}");
        }
        assert_eq!((inode_quota("none"), inode_quota("70")), (Ok(0), Ok(70)));
        assert!(inode_quota("0").is_err() && inode_quota("x").is_err());
    }

    #[test]
    fn quota_requires_at_least_one_option() {
        assert!(parse(&["volume", "quota", "team"]).is_err());
        for one in ["--bytes", "--files", "--soft-bytes", "--soft-files"] {
            assert!(parse(&["volume", "quota", "team", one, "5"]).is_ok(), "{one}");
        }
    }
}
