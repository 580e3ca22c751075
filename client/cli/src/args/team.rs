//! Arguments of `weft team`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum TeamCommand {
    /// Create volumes for a group's models, datasets, experiments and streams, and share them with it
    ///
    /// They are /models, /datasets, /experiments and /streams. A path that is in use stays as it is, and the team gets
    /// one such as /GROUP-models. A tenant's team gets /TENANT-GROUP-models. The command can be repeated.
    #[command(
        after_help = "Examples:\n  weft team init risk --readers g:audit\n  weft team init chemists --tenant lab"
    )]
    Init {
        /// The group of the team's members. It need not have any yet
        group: String,
        /// The tenant of the members and the volumes, by name or number; default: yours
        #[arg(long)]
        tenant: Option<String>,
        /// Let a group or a user read everything; may be repeated
        #[arg(long, value_name = "g:GROUP|u:USER")]
        readers: Vec<String>,
    },
}
