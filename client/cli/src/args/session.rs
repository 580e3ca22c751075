//! Arguments of `weft session`.

use clap::Subcommand;
use clap::builder::{OsStringValueParser, TypedValueParser};
use weft_client::sessions::SessionId;

use crate::path::ClusterPath;

#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List the clients' sessions, their locks and leases, and who waits for them
    #[command(after_help = "\
Examples:
  weft session list                        all sessions
  weft session list /team/db.sqlite        who holds or waits for this file
  weft session list /team --read-leases --json

A lease that stays `recalled` blocks a request. A client with a `delegation` grants a file's locks itself, so it may
have released those that are listed.")]
    List {
        /// Only what is held at or below this path, in its volume
        #[arg(value_parser = OsStringValueParser::new().try_map(ClusterPath::parse))]
        path: Option<ClusterPath>,
        /// List every read lease, and not only those that are recalled or on PATH itself
        #[arg(long)]
        read_leases: bool,
    },
    /// End a session, and so free its locks and leases
    ///
    /// The client is first asked to write back. Writes that it has not written back within five seconds are lost, and
    /// its open files in that volume fail with EIO. It may go on in a new session. The act is audited.
    #[command(after_help = "Example:\n  weft session end 7301452906561537-2 --yes")]
    End {
        /// The session, from `weft session list`
        id: SessionId,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}
