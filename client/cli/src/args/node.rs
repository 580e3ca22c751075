//! `weft dev`, `weft node`, `weft cluster` and `weft fsck`: nodes, and the site that they make up.

use std::path::PathBuf;

use clap::{Args, Subcommand, builder::ValueParser};
use weft_node::settings::Role;

use super::values;

/// `weft dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Nodes: 1 runs in this process, more are processes of their own. A folder made before keeps its number. Default 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(crate) nodes: Option<u32>,
    /// Folder of all data and configuration
    #[arg(long, value_name = "DIR", default_value = "weft-dev")]
    pub(crate) dir: PathBuf,
    /// Mount the site here as well; the folder is made if missing
    #[arg(long, value_name = "PATH")]
    pub(crate) mount: Option<PathBuf>,
    /// Show it working, unattended: three nodes, a mount, a node killed, everything cleaned up at the end
    #[arg(long, conflicts_with_all = ["nodes", "dir", "mount", "port"])]
    pub(crate) demo: bool,
    /// Port of the first node, each further number used in turn; 0 takes free ones. A folder made before keeps its
    /// ports. Default 7400
    #[arg(long, value_name = "PORT")]
    pub(crate) port: Option<u16>,
    /// What the site is called; a folder made before keeps its name
    #[arg(long, value_name = "NAME", default_value = "dev")]
    pub(crate) name: String,
    /// With certificates and users, as on real machines; DIR/credential is the administrator's. A folder made before
    /// stays as it is
    #[arg(long, conflicts_with = "demo")]
    pub(crate) tls: bool,
}

/// `weft node`.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    pub(crate) order: Option<NodeCommand>,
    /// What the machine is like: `server`, or `edge` for a small one, where the node takes little memory. By default
    /// what the settings say
    #[arg(long, value_name = "ROLE", value_parser = ValueParser::new(role))]
    pub(crate) role: Option<Role>,
    /// TOML file with the node's settings
    #[arg(long, value_name = "FILE", required_unless_present = "print_config")]
    pub(crate) config: Option<PathBuf>,
    /// Print the settings as documented TOML and end: those of --config, else the defaults
    #[arg(long)]
    pub(crate) print_config: bool,
    /// End when standard input ends, so that a starter that dies takes its nodes along
    #[arg(long, hide = true)]
    pub(crate) end_with_stdin: bool,
}

fn role(text: &str) -> Result<Role, String> {
    match text {
        "server" => Ok(Role::Server),
        "edge" => Ok(Role::Edge),
        _ => Err("a role is `server` or `edge`".into()),
    }
}

/// What is to become of nodes.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes: labels, status, what they hold
    List {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Empty a node: others take over what it holds. Waits until it is safe to take the node away
    #[command(after_help = "\
Examples:
  weft node drain 4                wait, with progress; Ctrl-C stops the waiting, not the drain
  weft node drain 4 --no-wait      return at once; ask again to see how far it is
  weft node undrain 4              the node takes part again
When it is safe: stop the node, then `weft node remove 4`.")]
    Drain {
        /// Its number, as `weft node list` shows it
        node: u32,
        /// Return once the site knows it
        #[arg(long)]
        no_wait: bool,
        /// As JSON, at the end
        #[arg(long)]
        json: bool,
    },
    /// End a drain: the node takes part again
    Undrain {
        /// Its number
        node: u32,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Have the site forget a node that was drained, or that is gone for good
    #[command(after_help = "\
Examples:
  weft node remove 4               after `weft node drain 4`
  weft node remove 4 --force       node 4 is dead, and others have copies of what it held
With --force, what was kept in one copy on it is lost.")]
    Remove {
        /// Its number
        node: u32,
        /// Also a dead node that still holds replicas of metadata, or what was kept in one copy
        #[arg(long)]
        force: bool,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
}

/// `weft cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Make a new site, with the node of a configuration as its first
    #[command(after_help = "\
Example, on the first machine:
  weft cluster init --config node.toml --name lab --replication 3
  weft node --config node.toml
Everything between processes is mutual TLS. The administrator's credential is written where --credential
says, by default to ~/.config/weft/credential: who has it may change the site.
Then join the others: `weft cluster join --help`.")]
    Init {
        /// Settings of the node; its data folder must be empty or missing
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// What people call the site
        #[arg(long)]
        name: String,
        /// Metadata groups for volumes: volumes are spread over them
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
        groups: u32,
        /// Copies of each chunk in the root volume, 1 to 3. Above 1, two nodes at the least must be there to write files
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
        replication: u8,
        /// In plain text, without certificates and users: only for loopback addresses
        #[arg(long)]
        plain: bool,
    },
    /// Print a word with which one node may join the site
    #[command(after_help = "\
Example:
  weft cluster token --expires 600
It says which site the joiner is to believe too. Whoever has it can join once: pass it on like a password.")]
    Token {
        /// How long it is valid: seconds, or a duration such as 1h30m
        #[arg(long, default_value_t = 3600, value_name = "SECONDS", value_parser = values::seconds(1..=2_592_000))]
        expires: u32,
    },
    /// Make new keys, without a break: of capabilities, or with --authority a new authority
    #[command(after_help = "\
Examples:
  weft cluster rotate                   a new key of capabilities; those made before expire by themselves
  weft cluster rotate --now             the same where a key was stolen: what was made under former ones is refused
  weft cluster rotate --authority       a new authority; nodes take new certificates within seconds
  weft cluster rotate --drop            only the newest authority is believed: users need new credentials first")]
    Rotate {
        /// A new authority signs from now on; the former ones are still believed
        #[arg(long, alias = "authority")]
        ca: bool,
        /// Believe only the newest authority
        #[arg(long, conflicts_with = "ca")]
        drop: bool,
        /// Refuse at once what was made under former keys of capabilities; clients wait for a moment
        #[arg(long, conflicts_with_all = ["ca", "drop"])]
        now: bool,
    },
    /// Let the node of a configuration join a running site
    #[command(after_help = "\
Example, on the second machine:
  weft cluster join --config node.toml --peer first.example:7400 --token weft-join-..
  weft node --config node.toml")]
    Join {
        /// Settings of the node; its data folder must be empty or missing
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Any running node of the site
        #[arg(long, value_name = "HOST:PORT", value_parser = ValueParser::new(values::address))]
        peer: String,
        /// What `weft cluster token` printed; `-` reads it from standard input. Not for sites in plain text
        #[arg(long, value_name = "TOKEN", env = "WEFT_JOIN_TOKEN", hide_env_values = true)]
        token: Option<String>,
    },
    /// Last resort: let one node go on alone when the majority of the site's metadata is lost for good
    #[command(after_help = "\
Example, on the node that is left, while it does not run:
  weft cluster accept-loss --config node.toml
It shows how far that node has everything, and asks. What the lost nodes alone had is given up. Refused while
another node with metadata answers. Never start two of the lost nodes again with their former data folders.
Do not do this while there is a chance to get those folders back: started again, they lose nothing.")]
    AcceptLoss {
        /// Settings of the node that is left
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Show nodes, metadata groups with their leaders, placement health and space
    #[command(after_help = "\
Examples:
  weft cluster status
  until weft cluster status --json | jq -e .healthy; do sleep 1; done")]
    Status {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Enable the features of a new version, once every node runs it
    #[command(after_help = "\
Example:
  weft cluster status      every node shows the new version
  weft cluster upgrade
First restart the nodes with the new binary, one at a time. Until this command runs, nothing is written in a new
format and the previous binary can be put back. Afterwards it refuses the data directories; old mounts keep working.
If a node is too old or not running, nothing changes, the node is named, and the exit code is 1.")]
    Upgrade {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
}

/// `weft fsck`.
#[derive(Debug, Args)]
pub(crate) struct FsckArgs {
    /// Volumes to check; all if none is named
    #[arg(value_name = "VOLUME")]
    pub(crate) volumes: Vec<String>,
    /// Reread every copy of every chunk, and compare the replicas of the records
    #[arg(long)]
    pub(crate) deep: bool,
    /// MiB that each server rereads in a second at the most; by default as many as it can
    #[arg(long, value_name = "MIB/S", requires = "deep", value_parser = values::mib_per_second)]
    pub(crate) rate: Option<u64>,
    /// As JSON, with everything that was found
    #[arg(long)]
    pub(crate) json: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;
    use crate::args::tests::parse;

    #[test]
    fn a_node_is_run_or_spoken_of() {
        let Command::Node(run) = parse(&["node", "--config", "n.toml"]).unwrap().command else { panic!("node") };
        assert!(run.order.is_none() && run.config.is_some() && run.role.is_none());
        let Command::Node(run) = parse(&["node", "--role", "edge", "--config", "n.toml"]).unwrap().command else {
            panic!("node")
        };
        assert_eq!(run.role, Some(Role::Edge));
        assert!(parse(&["node", "--role", "van", "--config", "n.toml"]).is_err());
        let cli = parse(&["node", "drain", "4", "--no-wait", "--connect", "a:1"]).unwrap();
        let Command::Node(args) = cli.command else { panic!("node") };
        assert!(matches!(args.order, Some(NodeCommand::Drain { node: 4, no_wait: true, json: false })));
    }
}
