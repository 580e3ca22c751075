//! `weft mirror`.

use clap::{Args, Subcommand, builder::ValueParser};

/// `weft mirror`.
#[derive(Debug, Subcommand)]
pub(crate) enum MirrorCommand {
    /// Have a volume of this site follow one of another: asked for where the copy is to be
    #[command(after_help = "\
Examples:
  weft mirror create --from centre:models --to models
  weft mirror create --from edge:photos --to photos --continuous --limit 50Mbit
  weft mirror create --from edge:photos --to photos --window 22:00-06:00 --push
The volume is made if there is none. It shows whole snapshots of the other, each as soon as all of it is there, and can't be
changed. First the sites must trust each other: `weft site trust --help`.")]
    Create {
        /// What it follows
        #[arg(long, value_name = "SITE:VOLUME")]
        from: FarVolume,
        /// The volume of this site
        #[arg(long, value_name = "VOLUME")]
        to: String,
        #[command(flatten)]
        terms: TermArgs,
        /// Copies of each chunk, where the volume is made; by default as many as the root volume keeps
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
        replication: Option<u8>,
        /// Return once everything is there that the other has now
        #[arg(long)]
        wait: bool,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// List the mirrors that this site has, and those that others have of its volumes
    List {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Show how far a mirror is, how far behind, and what it took
    #[command(after_help = "\
Examples:
  weft mirror status photos
  weft mirror status photos --wait        with progress, until it has what the other had when this was asked
  weft mirror status photos --json | jq .lag_s")]
    Status {
        /// The volume
        volume: String,
        /// Wait until it has what the other has now
        #[arg(long)]
        wait: bool,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Let a mirror wait
    Pause {
        /// The volume
        volume: String,
    },
    /// Let a mirror go on that was paused
    Resume {
        /// The volume
        volume: String,
        /// Return once everything is there that the other has now
        #[arg(long)]
        wait: bool,
    },
    /// Change when and how fast a mirror works. What is not named stays
    #[command(after_help = "\
Examples:
  weft mirror change photos --window 22:00-06:00
  weft mirror change photos --limit none")]
    Change {
        /// The volume
        volume: String,
        #[command(flatten)]
        terms: TermArgs,
    },
    /// Compare a mirror with its source: every name, attribute and piece of a file. Fails if anything differs
    #[command(after_help = "\
Example:
  weft mirror verify photos
Files are the same if they have the same chunks, so no chunk is sent. That the chunks themselves are whole, `weft fsck --deep`
finds out on each site.")]
    Verify {
        /// The volume
        volume: String,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Make a mirror a volume like any other, as it shows now: for when the other site is lost, or to work here
    #[command(after_help = "\
Example:
  weft mirror promote photos
What was on its way is taken back. When the other site is there again, `weft mirror reverse photos` on it brings its volume up
to date from here. Asked of a volume that was reversed and has not begun to follow yet, it takes that back.")]
    Promote {
        /// The volume
        volume: String,
    },
    /// On the site that was the source: follow the volume that was promoted
    #[command(after_help = "\
Examples, on the site that is back:
  weft mirror reverse photos --continuous
  weft mirror reverse photos --continuous --clone salvage
What only this site has stays in a snapshot named unsent-.., to be looked through and copied by hand: nothing is merged.")]
    Reverse {
        /// The volume
        volume: String,
        /// What it is to follow: where it had several mirrors, or was promoted and is to give way to its source after all
        #[arg(long, value_name = "SITE:VOLUME")]
        from: Option<FarVolume>,
        /// Make a volume to work in of what only this site has, if it has anything
        #[arg(long, value_name = "NAME")]
        clone: Option<String>,
        #[command(flatten)]
        terms: TermArgs,
        /// Return once everything is there that the other has now
        #[arg(long)]
        wait: bool,
    },
    /// End a mirror: what it shows now is a volume like any other. Asked of a source, it forgets who follows it
    #[command(after_help = "\
Examples:
  weft mirror delete photos
  weft mirror delete photos --to branch:photos      on the source, of a site that will never come back
A mirror that its source has forgotten can't go on: it has to begin anew, with another volume.")]
    Delete {
        /// The volume
        volume: String,
        /// Forget this mirror of it, and nothing else
        #[arg(long, value_name = "SITE:VOLUME")]
        to: Option<FarVolume>,
        /// Forget all that it follows and that follows it, where these are several
        #[arg(long, conflicts_with = "to")]
        all: bool,
    },
}

/// `SITE:VOLUME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FarVolume {
    pub(crate) site: String,
    pub(crate) volume: String,
}

impl std::fmt::Display for FarVolume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.site, self.volume)
    }
}

impl std::str::FromStr for FarVolume {
    type Err = String;

    fn from_str(text: &str) -> Result<FarVolume, String> {
        match text.split_once(':').filter(|(site, volume)| !site.is_empty() && !volume.is_empty()) {
            Some((site, volume)) => Ok(FarVolume { site: site.to_string(), volume: volume.to_string() }),
            None => Err("a volume of another site is SITE:VOLUME, such as centre:models".into()),
        }
    }
}

/// When and how fast a mirror works.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct TermArgs {
    /// Look for something new this often: 30s, 5m, 1h. A new mirror does every 5m
    #[arg(long, value_name = "TIME", value_parser = ValueParser::new(seconds))]
    pub(crate) every: Option<u32>,
    /// Look again as soon as the last one is done
    #[arg(long, conflicts_with = "every")]
    pub(crate) continuous: bool,
    /// Send no faster: 500kbit, 50Mbit, 1Gbit; or `none`
    #[arg(long, value_name = "RATE", value_parser = ValueParser::new(rate))]
    pub(crate) limit: Option<u64>,
    /// Send only at this time of the day, UTC; or `none`
    #[arg(long, value_name = "HH:MM-HH:MM", value_parser = ValueParser::new(window))]
    pub(crate) window: Option<(u16, u16)>,
    /// This site dials the other one. So it is by default
    #[arg(long, conflicts_with = "push")]
    pub(crate) pull: bool,
    /// The other site calls: there, `weft site trust import .. --call`
    #[arg(long)]
    pub(crate) push: bool,
}

fn seconds(text: &str) -> Result<u32, String> {
    super::values::seconds(1..=u32::MAX)(text)
}

/// Kilobits per second; 0 stands for no limit. A rate in bytes needs its `/s`, so that it is never taken for bits.
fn rate(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    let (text, size) = (text.trim(), weft_node::settings::values::size);
    let lower = text.to_lowercase();
    let in_bits =
        ["bit", "bit/s", "bits/s"].iter().find_map(|unit| lower.strip_suffix(unit)).or(text.strip_suffix("bps"));
    let bits = match (in_bits.or(text.strip_suffix("b/s")), text.strip_suffix("B/s")) {
        (Some(number), _) => size(&format!("{number}B")).ok(),
        (None, Some(number)) => size(&format!("{number}B")).ok().and_then(|bytes| bytes.checked_mul(8)),
        (None, None) => None,
    };
    let kbit = bits.map(|bits| bits / 1000).filter(|kbit| (1..1_000_000_000_000).contains(kbit));
    kbit.ok_or_else(|| "a rate is in bits or bytes per second, such as 50Mbit, 50Mbps or 6MB/s; or `none`".into())
}

/// Minutes of the day; two that are equal stand for all of it.
fn window(text: &str) -> Result<(u16, u16), String> {
    if text == "none" {
        return Ok((0, 0));
    }
    let minute = |text: &str| {
        let (hour, minute) = text.split_once(':')?;
        let (hour, minute) = (hour.parse::<u16>().ok()?, minute.parse::<u16>().ok()?);
        (hour < 24 && minute < 60).then_some(hour * 60 + minute)
    };
    let found = text.split_once('-').and_then(|(from, until)| Some((minute(from)?, minute(until)?)));
    found.ok_or_else(|| "a time of the day is HH:MM-HH:MM, such as 22:00-06:00; or `none`".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;
    use crate::args::tests::parse;

    #[test]
    fn times_and_rates_of_mirrors() {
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
        let Command::Mirror(MirrorCommand::Create { from, to, terms, .. }) = cli.command else { panic!("create") };
        assert_eq!((&from.site[..], &from.volume[..], &to[..], terms.continuous), ("a", "b", "c", true));
        assert!(parse(&["mirror", "create", "--from", "b", "--to", "c"]).is_err());
        let cli = parse(&["mirror", "reverse", "photos", "--clone", "salvage", "--every", "1h"]).unwrap();
        let Command::Mirror(MirrorCommand::Reverse { clone, terms, .. }) = cli.command else { panic!("reverse") };
        assert_eq!((clone.as_deref(), terms.every), (Some("salvage"), Some(3600)));
    }
}
