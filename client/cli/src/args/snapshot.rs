//! Arguments of `weft snapshot`.

use clap::Subcommand;
use weft_client::Name;

use super::files::path_parser;
use crate::path::ClusterPath;

/// `weft snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Create a snapshot that contains every acknowledged write
    #[command(after_help = "\
Examples:
  weft snapshot create team@monday
  weft snapshot create data@v1 --with labels   snapshot both volumes atomically
  ls /mnt/weft/team/.snapshot/monday           browse the read-only snapshot
  cp -a /mnt/weft/team/.snapshot/monday/plan.md /mnt/weft/team/

Data that programs have not yet flushed or closed is not included. If they are still running, run
`weft sync` first.")]
    Create {
        /// The volume, and the name for the snapshot
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// Other volumes to snapshot atomically under the same name
        #[arg(long, value_name = "VOLUME", value_delimiter = ',')]
        with: Vec<String>,
        /// Protect the snapshot from deletion
        #[arg(long)]
        protect: bool,
    },
    /// List snapshots, oldest first
    List {
        /// The volume. Default: all volumes
        volume: Option<String>,
    },
    /// Show a snapshot's details
    Show {
        /// The snapshot
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
    },
    /// List the changes between a snapshot and a later one, or the live volume
    #[command(after_help = "\
Examples:
  weft snapshot diff team@monday team@friday
  weft snapshot diff team@monday               compare with the live volume

The run time depends on the number of changes, not on the size of the volume. Long results, including
--json, are streamed in batches, each sorted by path.")]
    Diff {
        /// The older snapshot
        #[arg(value_name = "VOLUME@NAME")]
        from: SnapshotName,
        /// The later snapshot, of the same volume. Default: the live volume
        #[arg(value_name = "VOLUME@NAME")]
        to: Option<SnapshotName>,
    },
    /// Roll a volume back to a snapshot, and keep its current contents as a separate volume
    #[command(after_help = "\
Examples:
  weft snapshot rollback team@monday                    /team reverts immediately
  weft snapshot rollback team@monday --keep team-bad    keep the current contents at /team-bad
  weft volume promote team-bad --as team                undo the rollback

No data is copied, and open files keep referring to the contents before the rollback. To delete those contents,
flatten the volume first: weft volume flatten team && weft volume delete team-bad
If the command is interrupted, run it again to finish it. A volume that has changed since is rolled back again.
The root volume cannot be rolled back: copy what you need from /.snapshot.")]
    Rollback {
        /// The snapshot
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// Name of the volume that keeps the current contents. Default: VOLUME-until-TIME
        #[arg(long, value_name = "VOLUME")]
        keep: Option<String>,
        /// Path of the kept volume's junction. Default: /NAME, or beside a private volume
        #[arg(long, value_name = "PATH", value_parser = path_parser())]
        at: Option<ClusterPath>,
        /// Do not create a junction for the kept volume
        #[arg(long, conflicts_with = "at")]
        no_junction: bool,
        /// Go ahead although the volume holds published releases
        #[arg(long)]
        discard_releases: bool,
    },
    /// Delete snapshots. Their space is reclaimed in the background
    #[command(after_help = "\
Examples:
  weft snapshot delete team@monday team@tuesday
  weft snapshot delete team@pin-1000-00000000000000ff --force")]
    Delete {
        /// The snapshots
        #[arg(value_name = "VOLUME@NAME", required = true)]
        snapshots: Vec<SnapshotName>,
        /// Also delete pins, although their releases then lose those inputs. This is audited
        #[arg(long)]
        force: bool,
    },
    /// Show or set a volume's schedule of automatic snapshots
    #[command(after_help = "\
Examples:
  weft snapshot schedule team hourly:24 daily:30 monthly:12
  weft snapshot schedule team --off            existing snapshots are kept

The first example keeps the first snapshot of each of the last 24 hours, 30 days and 12 months (UTC).
Other automatic snapshots are deleted unless they are protected.")]
    Schedule {
        /// The volume
        volume: String,
        /// How many snapshots to keep: hourly:N, daily:N, weekly:N or monthly:N
        #[arg(value_name = "PERIOD:N", conflicts_with = "off")]
        keep: Vec<Keep>,
        /// Stop taking automatic snapshots
        #[arg(long)]
        off: bool,
    },
    /// Protect a snapshot from deletion
    Protect {
        /// The snapshot
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// Remove the protection
        #[arg(long)]
        off: bool,
    },
}

/// `VOLUME@NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotName {
    pub(crate) volume: String,
    pub(crate) name: Name,
}

impl std::str::FromStr for SnapshotName {
    type Err = String;

    fn from_str(text: &str) -> Result<SnapshotName, String> {
        let Some((volume, name)) = text.split_once('@').filter(|(volume, name)| !volume.is_empty() && !name.is_empty())
        else {
            return Err("expected VOLUME@NAME, such as team@monday".into());
        };
        Ok(SnapshotName { volume: volume.to_string(), name: entry_name(name)? })
    }
}

impl std::fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.volume, crate::path::escape(self.name.as_bytes()))
    }
}

/// A retention rule: `PERIOD:N`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keep {
    Hourly(u32),
    Daily(u32),
    Weekly(u32),
    Monthly(u32),
}

impl std::str::FromStr for Keep {
    type Err = String;

    fn from_str(text: &str) -> Result<Keep, String> {
        let parts = text.split_once(':').and_then(|(period, count)| Some((period, count.parse::<u32>().ok()?)));
        match parts {
            Some(("hourly", count)) => Ok(Keep::Hourly(count)),
            Some(("daily", count)) => Ok(Keep::Daily(count)),
            Some(("weekly", count)) => Ok(Keep::Weekly(count)),
            Some(("monthly", count)) => Ok(Keep::Monthly(count)),
            _ => Err("expected hourly:N, daily:N, weekly:N or monthly:N".into()),
        }
    }
}

pub(super) fn entry_name(text: &str) -> Result<Name, String> {
    Name::parse(text.as_bytes().to_vec()).map_err(|refusal| refusal.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;
    use crate::args::tests::parse;

    #[test]
    fn snapshot_names_split_at_the_first_at_sign() {
        let Command::Snapshot(crate::args::WithJson { command, .. }) =
            parse(&["snapshot", "delete", "team@a", "b@c@d"]).unwrap().command
        else {
            panic!("snapshot")
        };
        let SnapshotCommand::Delete { snapshots, .. } = command else { panic!("delete") };
        assert_eq!(snapshots.iter().map(SnapshotName::to_string).collect::<Vec<_>>(), ["team@a", "b@c@d"]);
        assert_eq!((&snapshots[1].volume[..], snapshots[1].name.as_bytes()), ("b", &b"c@d"[..]));
    }
}
