//! Arguments of `weft stream`.

use clap::{ArgGroup, Args, Subcommand};
use weft_node::settings::values::size;

use super::values::duration;

/// Where topics are, unless `--streams` says otherwise.
pub(crate) const DEFAULT_STREAMS: &str = "/streams";

#[derive(Debug, Args)]
pub(crate) struct StreamArgs {
    #[command(subcommand)]
    pub(crate) command: StreamCommand,
    /// The directory of the topics
    #[arg(long, global = true, value_name = "PATH", env = "WEFT_STREAMS", default_value = DEFAULT_STREAMS)]
    pub(crate) streams: String,
    /// Print JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum StreamCommand {
    /// Create a topic: a directory with one log for each partition
    #[command(after_help = "\
Examples:
  weft stream create sensors --partitions 4 --retention 7d
  weft stream create prices --compact")]
    Create {
        /// The topic's name
        topic: String,
        /// The number of partitions
        #[arg(long, value_name = "N", default_value_t = 1)]
        partitions: i32,
        #[command(flatten)]
        settings: TopicArgs,
    },
    /// Change a topic's settings, or add partitions
    #[command(after_help = "\
Examples:
  weft stream alter sensors --partitions 8 --retention 30d
  weft stream alter sensors --retention none               keep records for ever
  weft stream alter prices --set segment.ms=60000          compact records sooner")]
    #[command(group = ArgGroup::new("change").required(true).multiple(true)
        .args(["partitions", "retention", "retention_bytes", "compact", "set", "unset"]))]
    Alter {
        /// The topic's name
        topic: String,
        /// The new number of partitions. Producers will then send a key to another partition than before
        #[arg(long, value_name = "N")]
        partitions: Option<i32>,
        #[command(flatten)]
        settings: TopicArgs,
        /// Give a setting its default again
        #[arg(long, value_name = "NAME")]
        unset: Vec<String>,
    },
    /// List the topics with their sizes
    List,
    /// Show a topic's settings, and the offsets and size of each partition
    #[command(after_help = "Example:\n  weft stream show sensors --json")]
    Show {
        /// The topic's name
        topic: String,
        /// Also show the settings that have their defaults
        #[arg(long)]
        all_settings: bool,
    },
    /// Delete a topic with all its records
    #[command(after_help = "Example:\n  weft stream delete sensors")]
    Delete {
        /// The topic's name
        topic: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// List the consumer groups with their lag; with --json, for each partition
    Groups,
    /// Append each line of standard input as a record. Empty lines are skipped
    #[command(after_help = "\
Examples:
  tail -f app.log | weft stream produce logs
  echo 'apple=0.40' | weft stream produce prices --key-separator =
  echo 'apple=' | weft stream produce prices --key-separator =         delete the key")]
    Produce {
        /// The topic's name
        topic: String,
        /// The partition. Default: 0, or for a key the one that Kafka's Java client chooses (murmur2)
        #[arg(long, value_name = "N")]
        partition: Option<i32>,
        /// Each line is a key, this text, and a value. A line without a value is a tombstone. \t stands for a tab
        #[arg(long, value_name = "TEXT", value_parser = separator)]
        key_separator: Option<String>,
    },
    /// Print the values of records, one on each line; with --json, all their fields
    ///
    /// Without options, it waits for new records, as with --follow.
    #[command(after_help = "\
Examples:
  weft stream consume logs --from-beginning            print what is there, and exit
  weft stream consume logs --from-beginning --follow   and go on with new records
  weft stream consume logs --json | jq .key")]
    Consume {
        /// The topic's name
        topic: String,
        /// Begin with the oldest record
        #[arg(long)]
        from_beginning: bool,
        /// Wait for new records, until Ctrl-C
        #[arg(long, short)]
        follow: bool,
        /// Only this partition
        #[arg(long, value_name = "N")]
        partition: Option<i32>,
    },
}

#[derive(Debug, Default, Args)]
pub(crate) struct TopicArgs {
    /// Delete records after this time, such as 12h or 7d. With `none`, the default, they are kept
    #[arg(long, value_name = "DURATION", value_parser = time_limit, allow_negative_numbers = true)]
    pub(crate) retention: Option<Limit>,
    /// Delete the oldest records of a partition beyond this size, or `none`
    #[arg(long, value_name = "SIZE", value_parser = size_limit, allow_negative_numbers = true)]
    pub(crate) retention_bytes: Option<Limit>,
    /// Keep only the latest record of each key. A gateway removes the others in the background
    #[arg(long)]
    pub(crate) compact: bool,
    /// A setting by Kafka's name, such as delete.retention.ms=3600000
    #[arg(long, value_name = "NAME=VALUE", value_parser = setting)]
    pub(crate) set: Vec<(String, String)>,
}

/// In milliseconds or bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    /// `None` is unlimited.
    pub(crate) value: Option<u64>,
    pub(crate) lacks_unit: bool,
}

fn limit(text: &str, parse: impl Fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    let is_unlimited = ["none", "forever", "unlimited", "-1"].contains(&text.trim().to_lowercase().as_str());
    let value = if is_unlimited { None } else { Some(parse(text)?.min(i64::MAX as u64)) };
    Ok(Limit { value, lacks_unit: value.is_some() && text.trim().parse::<f64>().is_ok() })
}

fn time_limit(text: &str) -> Result<Limit, String> {
    limit(text, |text| duration(text).map(|time| time.as_millis() as u64))
}

fn size_limit(text: &str) -> Result<Limit, String> {
    limit(text, size)
}

fn setting(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.trim().into(), value.into())).ok_or("expected NAME=VALUE")
}

fn separator(text: &str) -> Result<String, &'static str> {
    Some(text.replace("\\t", "\t")).filter(|text| !text.is_empty()).ok_or("it must not be empty")
}
