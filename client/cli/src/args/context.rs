//! Arguments of `weft context`.

use clap::Subcommand;

pub(super) const EXAMPLES: &str = "\
Examples:
  weft context add cloud --connect node1,node2,node3 --credential anna.credential
  weft context use cloud
  weft --context edge ls /

The first of these chooses the cluster: --context, --connect, WEFT_CONTEXT, WEFT_CONNECT, the current
context, 127.0.0.1:7400. Contexts are stored in ~/.config/weft/contexts.toml.";

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Save --connect and --credential under a name. The credential's path is saved, and not its key
    #[command(after_help = "Example:\n  weft context add edge --connect edge1:7400 --credential edge.credential")]
    Add {
        /// Lowercase letters, digits, `-` and `_`
        name: String,
        /// Replace a context of that name
        #[arg(long)]
        replace: bool,
    },
    /// Choose the context that commands and Python use by default
    #[command(after_help = "Examples:\n  weft context use edge\n  weft context use --none")]
    Use {
        /// An existing context
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no context by default
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the contexts
    List,
    /// Forget a context. Its credential file stays
    #[command(alias = "delete")]
    Remove {
        /// An existing context
        name: String,
    },
}
