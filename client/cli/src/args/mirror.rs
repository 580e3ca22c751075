//! Arguments of `weft mirror`.

use clap::{Args, Subcommand, builder::ValueParser};
use weft_client::RemoteVolume;

use super::files::path_parser;
use crate::path::ClusterPath;

/// `weft mirror keep`.
#[derive(Debug, Args)]
pub(crate) struct KeepPathsArgs {
    /// The lazy mirror: its name, its source as SITE:VOLUME, or its path
    pub(crate) volume: String,
    /// Files, directories or aliases in it
    #[arg(value_name = "PATH", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) paths: Vec<String>,
    /// Stop keeping them
    #[arg(long, requires = "paths")]
    pub(crate) remove: bool,
    /// Wait until their data is local
    #[arg(long)]
    pub(crate) wait: bool,
}

/// `weft mirror`.
#[derive(Debug, Subcommand)]
pub(crate) enum MirrorCommand {
    /// Create a read-only mirror of a remote volume. Run this on the destination site
    #[command(after_help = "\
Examples:
  weft mirror create --from centre:models --to models
  weft mirror create --from edge:photos --to photos --continuous --limit 50Mbit
  weft mirror create --from edge:photos --to photos --window 22:00-06:00 --push
  weft mirror create --from centre:models --to models --lazy --continuous      then see `weft mirror keep`

The destination volume is created if it does not exist. It is read-only, and shows each snapshot of the source
once that has arrived completely. The sites must trust each other first: see `weft site trust --help`.")]
    Create {
        /// The source volume
        #[arg(long, value_name = "SITE:VOLUME")]
        from: RemoteVolume,
        /// The destination volume, on this site
        #[arg(long, value_name = "VOLUME")]
        to: String,
        #[command(flatten)]
        terms: PolicyArgs,
        /// Replicas of each chunk, if the volume is created. Default: that of the root volume
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
        replication: Option<u8>,
        /// Also carry the source's named snapshots and pins, and delete them when it does
        #[arg(long)]
        snapshots: bool,
        /// Copy only the metadata, and fetch data when it is read. Such a mirror cannot replace its source
        #[arg(long, conflicts_with = "snapshots")]
        lazy: bool,
        /// The most that each chunk node caches of a lazy mirror [default: 1GiB]
        #[arg(long, value_name = "SIZE", requires = "lazy", value_parser = super::values::size_or_zero)]
        cache_size: Option<u64>,
        /// Wait until the mirror has caught up with the source's current state
        #[arg(long)]
        wait: bool,
    },
    /// Keep the data of some paths of a lazy mirror always local
    #[command(after_help = "\
Examples:
  weft mirror keep models churn/@champion --wait     the alias moves here only once its new version has arrived
  weft mirror keep centre:models churn/@champion     in a subscribed volume
  weft mirror keep models churn/@champion --remove
  weft mirror keep models                            list the kept paths

Paths are relative to the volume's root. A kept directory includes all below it, now and later.")]
    Keep(KeepPathsArgs),
    /// List the mirrors on this site, and the mirrors of its volumes on other sites
    List,
    /// Show a mirror's progress, lag and recent transfers
    #[command(after_help = "\
Examples:
  weft mirror status photos
  weft mirror status photos --wait        show progress until the mirror has caught up
  weft mirror status photos --json | jq .lag_s")]
    Status {
        /// The destination volume
        volume: String,
        /// Wait until the mirror has caught up with the source's current state
        #[arg(long)]
        wait: bool,
    },
    /// Pause replication
    Pause {
        /// The destination volume
        volume: String,
    },
    /// Resume a paused mirror
    Resume {
        /// The destination volume
        volume: String,
        /// If the mirror is stalled because its source lacks inputs of this site's releases, drop those. This is audited
        #[arg(long)]
        discard_inputs: bool,
        /// Wait until the mirror has caught up with the source's current state
        #[arg(long)]
        wait: bool,
    },
    /// Change a mirror's schedule, rate limit or connection direction. Omitted options keep their values
    #[command(after_help = "\
Examples:
  weft mirror change photos --window 22:00-06:00
  weft mirror change photos --limit none")]
    Change {
        /// The destination volume
        volume: String,
        #[command(flatten)]
        terms: PolicyArgs,
        /// The most that each chunk node caches of a lazy mirror
        #[arg(long, value_name = "SIZE", value_parser = super::values::size_or_zero)]
        cache_size: Option<u64>,
    },
    /// Compare a mirror with its source: all names, attributes and extents. Fails if anything differs
    #[command(after_help = "\
Examples:
  weft mirror verify photos           compare names, attributes and chunk references
  weft mirror verify photos --deep    also compare the contents, and repair lost data

With --deep, each site reads its own copy, and they compare digests. Only the data that this site has lost crosses
the link: it is fetched again.")]
    Verify {
        /// The destination volume
        volume: String,
        /// Also read all data on both sites, and compare it
        #[arg(long)]
        deep: bool,
    },
    /// Make a mirror writable at its last complete snapshot, to fail over or to work on this site
    #[command(after_help = "\
Example:
  weft mirror promote photos

An incomplete transfer is rolled back. When the source site is back, run `weft mirror reverse photos` there to
update its volume from this one. On a reversed volume that has not started replicating, this cancels the reversal.")]
    Promote {
        /// The destination volume
        volume: String,
    },
    /// Replicate from the promoted mirror. Run this on the former source site
    #[command(after_help = "\
Examples, on the site that is back:
  weft mirror reverse photos --continuous
  weft mirror reverse photos --continuous --clone salvage

Changes that were never replicated are kept in a snapshot named unsent-.., for you to review and copy.
Nothing is merged. If a release at this site was made from a version that the new source lacks, the mirror stalls
unless a clone keeps that version.")]
    Reverse {
        /// The former source volume
        volume: String,
        /// The new source. Required if the volume had several mirrors, or if it was promoted and should replicate from
        /// its original source again
        #[arg(long, value_name = "SITE:VOLUME")]
        from: Option<RemoteVolume>,
        /// Create a writable clone with the unreplicated changes, if there are any
        #[arg(long, value_name = "NAME")]
        clone: Option<String>,
        /// Path of the clone's junction. Default: /NAME, or beside a private volume
        #[arg(long, value_name = "PATH", value_parser = path_parser(), requires = "clone")]
        at: Option<ClusterPath>,
        /// Do not create a junction for the clone
        #[arg(long, conflicts_with = "at", requires = "clone")]
        no_junction: bool,
        /// Also carry the named snapshots that the new source has taken since they last agreed. This is the default if
        /// the mirror carried them before
        #[arg(long)]
        snapshots: bool,
        #[command(flatten)]
        terms: PolicyArgs,
        /// Wait until the mirror has caught up with the source's current state
        #[arg(long)]
        wait: bool,
    },
    /// Stop mirroring. A destination becomes an ordinary volume; a source forgets its mirror
    #[command(after_help = "\
Examples:
  weft mirror delete photos
  weft mirror delete photos --to branch:photos      on the source, for a site that is gone for good

A mirror that its source has forgotten cannot resume. It must start again with a new volume.")]
    Delete {
        /// The source or destination volume
        volume: String,
        /// Forget only this destination
        #[arg(long, value_name = "SITE:VOLUME")]
        to: Option<RemoteVolume>,
        /// Remove all of the volume's mirror relationships, if it has several
        #[arg(long, conflicts_with = "to")]
        all: bool,
    },
}

/// Options that set a mirror's policy.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct PolicyArgs {
    /// Interval between checks for changes: 30s, 5m, 1h. Default for a new mirror: 5m
    #[arg(long, value_name = "TIME", value_parser = ValueParser::new(seconds))]
    pub(crate) every: Option<u32>,
    /// Start the next transfer as soon as the previous one ends
    #[arg(long, conflicts_with = "every")]
    pub(crate) continuous: bool,
    /// Bandwidth limit: 500kbit, 50Mbit, 1Gbit, or `none`
    #[arg(long, value_name = "RATE", value_parser = ValueParser::new(rate))]
    pub(crate) limit: Option<u64>,
    /// Transfer only during this daily window (UTC), or `none`
    #[arg(long, value_name = "HH:MM-HH:MM", value_parser = ValueParser::new(window))]
    pub(crate) window: Option<(u16, u16)>,
    /// This site connects to the source (the default)
    #[arg(long, conflicts_with = "push")]
    pub(crate) pull: bool,
    /// The source connects to this site. Requires `weft site trust import .. --outbound` on the source
    #[arg(long)]
    pub(crate) push: bool,
}

fn seconds(text: &str) -> Result<u32, String> {
    super::values::seconds(1..=u32::MAX)(text)
}

/// Parses a rate into kbit/s; 0 means unlimited. A rate in bytes requires `/s`, so that it is never mistaken for bits.
pub(super) fn rate(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }

    let text = text.trim();
    let size = weft_node::settings::values::size;
    let lower = text.to_lowercase();
    let in_bits =
        ["bit", "bit/s", "bits/s"].iter().find_map(|unit| lower.strip_suffix(unit)).or(text.strip_suffix("bps"));
    let bits = match (in_bits.or(text.strip_suffix("b/s")), text.strip_suffix("B/s")) {
        (Some(number), _) => size(&format!("{number}B")).ok(),
        (None, Some(number)) => size(&format!("{number}B")).ok().and_then(|bytes| bytes.checked_mul(8)),
        (None, None) => None,
    };

    let kbit = bits.map(|bits| bits / 1000).filter(|kbit| (1..1_000_000_000_000).contains(kbit));
    kbit.ok_or_else(|| "expected a rate in bits or bytes per second, such as 50Mbit, 50Mbps or 6MB/s, or `none`".into())
}

/// Parses a window into minutes since midnight. Equal bounds mean the whole day.
fn window(text: &str) -> Result<(u16, u16), String> {
    if text == "none" {
        return Ok((0, 0));
    }

    let minute = |text: &str| {
        let (hour, minute) = text.split_once(':')?;
        let hour = hour.parse::<u16>().ok()?;
        let minute = minute.parse::<u16>().ok()?;
        (hour < 24 && minute < 60).then_some(hour * 60 + minute)
    };

    let found = text.split_once('-').and_then(|(from, until)| Some((minute(from)?, minute(until)?)));
    found.ok_or_else(|| "expected HH:MM-HH:MM, such as 22:00-06:00, or `none`".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;
    use crate::args::tests::parse;

    #[test]
    fn parses_intervals_rates_and_windows() {
        assert_eq!((seconds("30s"), seconds("5m"), seconds("2h"), seconds("7")), (Ok(30), Ok(300), Ok(7200), Ok(7)));
        assert_eq!((rate("50Mbit"), rate("1.5gbit"), rate("500kbit")), (Ok(50_000), Ok(1_500_000), Ok(500)));
        assert_eq!([rate("50 Mbit/s"), rate("50Mbps"), rate("50Mb/s"), rate("6.25MB/s")], [const { Ok(50_000) }; 4]);
        assert_eq!(window("22:00-06:30"), Ok((1320, 390)));
        assert_eq!((rate("none"), window("none")), (Ok(0), Ok((0, 0))));
        for bad in ["", "0m", "5x", "-1s"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
        assert!(rate("50").is_err() && rate("0Mbit").is_err() && rate("50MB").is_err());
        assert!(window("22-6").is_err() && window("24:00-01:00").is_err());
        let cli = parse(&["mirror", "create", "--from", "a:b", "--to", "c", "--continuous"]).unwrap();
        let Command::Mirror(crate::args::WithJson { command: MirrorCommand::Create { from, to, terms, .. }, .. }) =
            cli.command
        else {
            panic!("create")
        };
        assert_eq!((&from.site[..], &from.volume[..], &to[..], terms.continuous), ("a", "b", "c", true));
        assert!(parse(&["mirror", "create", "--from", "b", "--to", "c"]).is_err());
        let cli = parse(&["mirror", "reverse", "photos", "--clone", "salvage", "--every", "1h"]).unwrap();
        let Command::Mirror(crate::args::WithJson { command: MirrorCommand::Reverse { clone, terms, .. }, .. }) =
            cli.command
        else {
            panic!("reverse")
        };
        assert_eq!((clone.as_deref(), terms.every), (Some("salvage"), Some(3600)));
    }
}
