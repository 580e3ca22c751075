//! Arguments of `weft watch`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use weft_dataops::release::Ref;

use super::DEFAULT_STREAMS;

pub(super) const EXAMPLES: &str = "\
Examples:
  weft watch /models/churn
  weft watch /datasets/sales --on publish --cursor sales.cursor -- sh -c 'sbatch train.sh \"$WEFT_RELEASE\"'
  weft watch /models/churn --alias champion --cursor churn.cursor --topic deployments

COMMAND gets WEFT_RELEASE (PATH@VERSION), WEFT_PATH, WEFT_VERSION, WEFT_ACTION, WEFT_ALIAS, WEFT_EVENT_ID, and all of it
as JSON in WEFT_EVENT. If it fails, it is run again with backoff, and later events wait.";

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// The path of a model, dataset, environment or report. It need not exist yet
    pub(crate) path: String,
    /// Keeps the position, so that a restart goes on there. After a kill, the last event may come again
    #[arg(long, value_name = "FILE")]
    pub(crate) cursor: Option<PathBuf>,
    /// Without a position, start with the path's first event instead of now
    #[arg(long)]
    pub(crate) from_beginning: bool,
    /// Exit once there are no more events. A command that fails is not repeated, and the exit code is 1
    #[arg(long)]
    pub(crate) once: bool,
    /// The kinds of events. `alias` includes rollbacks, and `unalias` is the removal of an alias
    #[arg(long, value_enum, value_name = "KIND,..", value_delimiter = ',', default_value = "publish,alias")]
    pub(crate) on: Vec<EventKind>,
    /// Only the moves of this alias
    #[arg(long, value_name = "NAME", conflicts_with = "on", value_parser = alias)]
    pub(crate) alias: Option<String>,
    /// Also append each event to this topic. It is created if it is missing
    #[arg(long, value_name = "NAME")]
    pub(crate) topic: Option<String>,
    /// The directory of the topics
    #[arg(long, value_name = "PATH", env = "WEFT_STREAMS", default_value = DEFAULT_STREAMS)]
    pub(crate) streams: String,
    /// Events are JSON Lines with or without this
    #[arg(long)]
    pub(crate) json: bool,
    /// A program to run for each event, and its arguments. Its output goes to standard error
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EventKind {
    Publish,
    Alias,
    Unalias,
    Retire,
}

fn alias(text: &str) -> Result<String, String> {
    match text.parse::<Ref>().map_err(|error| error.to_string())? {
        Ref::Alias(name) if name == "latest" => Err("`latest` follows each publication: use --on publish".into()),
        Ref::Alias(name) => Ok(name),
        Ref::Version(_) => Err("an alias begins with a letter".into()),
    }
}
