//! Arguments of `weft stream`.

use std::time::Duration;

use clap::{Args, Subcommand};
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
    #[command(after_help = "Example:\n  weft stream create sensors --partitions 4 --retention 7d")]
    Create {
        /// The topic's name
        topic: String,
        /// The number of partitions, which cannot be changed later
        #[arg(long, value_name = "N", default_value_t = 1)]
        partitions: i32,
        /// Delete records after this time, such as 12h or 7d. By default they are kept
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        retention: Option<Duration>,
        /// Delete the oldest records of a partition beyond this size
        #[arg(long, value_name = "SIZE", value_parser = size)]
        retention_bytes: Option<u64>,
    },
    /// List the topics with their sizes
    List,
    /// Show a topic's settings, and the offsets and size of each partition
    #[command(after_help = "Example:\n  weft stream show sensors --json")]
    Show {
        /// The topic's name
        topic: String,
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
    #[command(after_help = "Example:\n  tail -f app.log | weft stream produce logs")]
    Produce {
        /// The topic's name
        topic: String,
        /// The partition
        #[arg(long, value_name = "N", default_value_t = 0)]
        partition: i32,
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
