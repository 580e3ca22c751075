//! Arguments of `weft dev`, `weft node`, `weft cluster` and `weft fsck`.

use std::path::PathBuf;

use clap::{Args, Subcommand, builder::ValueParser};
use weft_node::settings::Role;

use super::volume::ReplicationArgs;
use super::{SecretCommand, UnattendedArgs, values};

/// `weft dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of nodes. One runs in this process; several run as child processes. An existing directory keeps its node
    /// count. Default: 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(crate) nodes: Option<u32>,
    /// Directory for all data and configuration
    #[arg(long, value_name = "DIR", default_value = "weft-dev")]
    pub(crate) dir: PathBuf,
    /// Also mount the cluster here; the directory is created if missing
    #[arg(long, value_name = "PATH")]
    pub(crate) mount: Option<PathBuf>,
    /// Run an unattended demonstration: events from an edge site become a governed dataset and a model, while a node fails
    #[arg(long, conflicts_with_all = ["nodes", "dir", "mount", "port"])]
    pub(crate) demo: bool,
    /// After the demonstration, serve its data through the console, S3, Kafka, MLflow and the Hub until Ctrl-C
    #[arg(long, requires = "demo")]
    pub(crate) keep: bool,
    /// The first of a range of consecutive ports; 0 picks free ports. An existing directory keeps its ports. Default:
    /// 7400
    #[arg(long, value_name = "PORT")]
    pub(crate) port: Option<u16>,
    /// The cluster's name. An existing directory keeps its name
    #[arg(long, value_name = "NAME", default_value = "dev")]
    pub(crate) name: String,
    /// Use TLS and user credentials, as in production; DIR/credential is the administrator's. Has no effect on an
    /// existing directory
    #[arg(long, conflicts_with = "demo")]
    pub(crate) tls: bool,
    /// Also serve S3, Kafka, the web console, and MLflow with the Hub on loopback, and print their addresses and a key.
    /// Their ports are 7480, 9092, 7490 and 7470 whatever --port is. A free port replaces one that is taken
    #[arg(long, conflicts_with = "demo")]
    pub(crate) gateway: bool,
}

/// `weft node`.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    pub(crate) subcommand: Option<NodeCommand>,
    /// Resource profile: `server`, or `edge` to use little memory on a small machine. Default: the configured role
    #[arg(long, value_name = "ROLE", value_parser = ValueParser::new(role))]
    pub(crate) role: Option<Role>,
    /// TOML file with the node's settings. It is optional if WEFT_NODE_DATA is set
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Print the settings as commented TOML and exit: those of --config, or the defaults
    #[arg(long)]
    pub(crate) print_config: bool,
    /// Exit when standard input closes, so that the node does not outlive its parent process
    #[arg(long, hide = true)]
    pub(crate) end_with_stdin: bool,
    #[command(flatten)]
    pub(crate) unattended: UnattendedArgs,
}

fn role(text: &str) -> Result<Role, String> {
    match text {
        "server" => Ok(Role::Server),
        "edge" => Ok(Role::Edge),
        _ => Err("expected `server` or `edge`".into()),
    }
}

/// Node administration commands.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes with their labels, status and usage
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Move a node's data to other nodes, and wait until it is safe to remove
    #[command(after_help = "\
Examples:
  weft node drain 4                show progress; Ctrl-C stops waiting, and the drain continues
  weft node drain 4 --no-wait      return at once; run it again to see the progress
  weft node undrain 4              return the node to service

When the drain is complete, stop the node and run `weft node remove 4`.")]
    Drain {
        /// The node id, from `weft node list`
        node: u32,
        /// Return once the drain has started
        #[arg(long)]
        no_wait: bool,
        /// Print JSON at the end
        #[arg(long)]
        json: bool,
    },
    /// Cancel a drain and return the node to service
    Undrain {
        /// The node id
        node: u32,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a drained or permanently lost node from the cluster
    #[command(after_help = "\
Examples:
  weft node remove 4               after `weft node drain 4`
  weft node remove 4 --force       node 4 is dead, and other nodes have replicas of its data

With --force, data whose only replica was on the node is lost. If the node has the only complete copy of
replicated data, run `weft cluster accept-chunk-loss` first.")]
    Remove {
        /// The node id
        node: u32,
        /// Remove a dead node even if it still holds metadata replicas or unreplicated data
        #[arg(long)]
        force: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// `weft cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster and initialise its first node
    #[command(after_help = "\
Example, on the first machine:
  weft cluster init --config node.toml --name lab --replication 3
  weft node --config node.toml

All connections use mutual TLS. The administrator's credential is written to the --credential path, by
default ~/.config/weft/credential. It grants full control of the cluster.
To add more nodes, see `weft cluster join --help`.")]
    Init {
        /// The node's settings file. Its data directory must be empty or missing
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// The cluster's name
        #[arg(long)]
        name: String,
        /// Initial number of metadata groups; the cluster adds more as nodes and volumes come
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
        groups: u32,
        /// Replicas of each chunk in the root volume, 1 to 3. Above 1, writing files requires at least two running
        /// nodes
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
        replication: u8,
        /// Disable TLS and authentication. Allowed only on loopback addresses
        #[arg(long)]
        plain: bool,
    },
    /// Print a single-use join token for a new node
    #[command(after_help = "\
Example:
  weft cluster token --expires 600

The token also identifies the cluster that the new node should trust. Treat it like a password.")]
    Token {
        /// Lifetime of the token: seconds, or a duration such as 1h30m
        #[arg(long, visible_alias = "for", default_value_t = 3600, value_name = "SECONDS")]
        #[arg(value_parser = values::seconds(1..=2_592_000))]
        expires: u32,
    },
    /// Manage reusable secrets, with which nodes join and gateways get credentials without an operator
    #[command(subcommand, arg_required_else_help = true)]
    Secret(SecretCommand),
    /// Rotate the capability signing key, or with --ca the cluster's CA, without downtime
    #[command(after_help = "\
Examples:
  weft cluster rotate           new capability key; existing capabilities stay valid until they expire
  weft cluster rotate --now     after a key was stolen: also reject existing capabilities
  weft cluster rotate --ca      new CA; nodes renew their certificates within seconds
  weft cluster rotate --drop    trust only the newest CA; renew user credentials first")]
    Rotate {
        /// Create a new CA for all further certificates. Previous CAs stay trusted
        #[arg(long, alias = "authority")]
        ca: bool,
        /// Stop trusting all but the newest CA
        #[arg(long, conflicts_with = "ca")]
        drop: bool,
        /// Reject capabilities signed with previous keys immediately. Clients stall briefly
        #[arg(long, conflicts_with_all = ["ca", "drop"])]
        now: bool,
    },
    /// Initialise a node and add it to a running cluster
    #[command(after_help = "\
Example, on the second machine:
  weft cluster join --config node.toml --peer first.example:7400 --token weft-join-..
  weft node --config node.toml")]
    Join {
        /// The node's settings file. Its data directory must be empty or missing
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Any running node of the cluster
        #[arg(long, value_name = "HOST:PORT", value_parser = ValueParser::new(values::address))]
        peer: String,
        /// The join token from `weft cluster token`; `-` reads it from standard input. Not used in plaintext clusters
        #[arg(long, value_name = "TOKEN", env = "WEFT_JOIN_TOKEN", hide_env_values = true)]
        token: Option<String>,
        /// The data directory is not empty: it is that of a node which was replaced, and takes its place back
        #[arg(long)]
        reinstate: bool,
    },
    /// Set the replication factor of all volumes, for existing data too
    #[command(after_help = "\
Example, after a cluster has grown from one node to three:
  weft cluster replication 3

New volumes get the factor of the root volume. To change a single volume, use `weft volume replication`.
The data stays usable while it is copied. Ctrl-C only stops waiting.")]
    Replication(ReplicationArgs),
    /// Show or set how long deleted volumes are kept, for `weft volume undelete`
    #[command(after_help = "\
Examples:
  weft cluster retention
  weft cluster retention 7d
  weft cluster retention none

A new cluster keeps them for 24 hours. One that an earlier release made keeps none until this is set.
The objects of deleted or recalled data stay in a tier for as long. For those, a change applies at once.")]
    Retention {
        /// For volumes that are deleted from now on: 12h, 7d, or `none`
        #[arg(value_name = "TIME", value_parser = ValueParser::new(values::seconds_or_none))]
        time: Option<u32>,
    },
    /// Last resort: recover from permanent loss of the metadata quorum
    #[command(after_help = "\
Example, on one surviving metadata node, while it is stopped and the other survivors run:
  weft cluster accept-loss --config node.toml --lost 3,4 --dry-run
  weft cluster accept-loss --config node.toml --lost 3,4
  weft node --config node.toml

Each metadata group continues from its newest replica on any survivor. Changes that only the lost nodes had are
gone. A replica that is given up moves to `set-aside` in its data directory, and the chunks that only it references
stay for the period that `weft cluster retention` shows, and at least a day. The recovery enables this version's
features, as `weft cluster upgrade` does.
If the lost nodes' data directories can still be recovered, do that instead: it loses nothing.")]
    AcceptLoss(AcceptLossArgs),
    /// Last resort: go on without the chunks whose complete replicas are all lost
    #[command(after_help = "\
Example, when `weft node remove 3 --force` says that the node has the only complete copy of some data:
  weft cluster accept-chunk-loss --lost 3,4 --dry-run
  weft cluster accept-chunk-loss --lost 3,4
  weft fsck

The placement groups go on with the chunks that other members have, which may be all of them. `weft fsck` then
lists the files that lack some. Those stay lost, even if the nodes return.")]
    AcceptChunkLoss {
        /// The ids of the nodes that are down for good. Replaced and removed nodes need not be listed
        #[arg(long, value_name = "NODE,..", value_delimiter = ',')]
        lost: Vec<u32>,
        /// Only show how many placement groups are affected
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Keep the numbers of versions and access requests from repeating, after a return to disk snapshots
    #[command(after_help = "\
Example, once a cluster whose disks or virtual machines were all reverted is healthy again:
  weft cluster skip-numbers

The next version of each existing release, and the next access request, skip a random count of numbers. A cluster
that starts from copied files, or recovers with accept-loss, does this by itself.")]
    SkipNumbers,
    /// Make an administrator's credential from a metadata node's data directory
    #[command(after_help = "\
Example, on a metadata node, as the owner of its data directory:
  weft cluster recover-admin --config node.toml

Use it when the last administrator's credential is lost or has expired. The node may be running or stopped.
An existing credential file is kept as FILE.old. The audit trail records the recovery.")]
    RecoverAdmin {
        /// The node's settings file
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// The administrator. A running cluster adds this user if necessary
        #[arg(long, default_value = "admin")]
        name: String,
        /// Where to write the credential. Default: the --credential path
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Show cluster health, nodes, metadata groups, placement and free space
    #[command(after_help = "\
Examples:
  weft cluster status
  weft cluster status --json | jq .findings

The exit code is 0 even if the cluster is unhealthy. To wait for a healthy cluster, use `weft cluster wait`.")]
    Status,
    /// Wait until the cluster is healthy, for up to --timeout
    #[command(after_help = "\
Examples:
  weft node --config node.toml & weft cluster wait
  weft cluster wait --timeout 10m --json

It may be started before the nodes are listening, or before the cluster and its credential exist. At the
timeout it prints the remaining problems, also with --json, and exits with code 1.")]
    Wait,
    /// Enable the features of a new version, once every node runs it
    #[command(after_help = "\
Example:
  weft cluster status      every node shows the new version
  weft cluster upgrade
First restart the nodes with the new binary, one at a time. Until this command runs, nothing is written in a new
format and the previous binary can be put back. Afterwards it refuses the data directories; old mounts keep working.
If a node is too old or not running, nothing changes, the node is named, and the exit code is 1.")]
    Upgrade,
}

/// `weft cluster accept-loss`.
#[derive(Debug, Args)]
pub(crate) struct AcceptLossArgs {
    /// The settings file of a stopped, surviving metadata node
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The ids of all metadata nodes that will not come back. The recovery then waits for every other one, and gives
    /// up a group that none of those has. Without this, such a group stays unavailable
    #[arg(long, value_name = "NODE,..", value_delimiter = ',')]
    pub(crate) lost: Vec<u32>,
    /// Only show what would be lost
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// `weft fsck`.
#[derive(Debug, Args)]
pub(crate) struct FsckArgs {
    /// Volumes to check. Default: all
    #[arg(value_name = "VOLUME")]
    pub(crate) volumes: Vec<String>,
    /// Also verify the checksums of every chunk replica, and compare the metadata replicas
    #[arg(long)]
    pub(crate) deep: bool,
    /// Maximum read rate per server, in MiB/s. Default: unlimited
    #[arg(long, value_name = "MIB/S", requires = "deep", value_parser = values::mib_per_second)]
    pub(crate) rate: Option<u64>,
    /// Print JSON, with all findings
    #[arg(long)]
    pub(crate) json: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;
    use crate::args::tests::parse;

    #[test]
    fn node_takes_either_options_or_a_subcommand() {
        let Command::Node(run) = parse(&["node", "--config", "n.toml"]).unwrap().command else { panic!("node") };
        assert!(run.subcommand.is_none() && run.config.is_some() && run.role.is_none());
        let Command::Node(run) = parse(&["node", "--role", "edge", "--config", "n.toml"]).unwrap().command else {
            panic!("node")
        };
        assert_eq!(run.role, Some(Role::Edge));
        assert!(parse(&["node", "--role", "van", "--config", "n.toml"]).is_err());
        let cli = parse(&["node", "drain", "4", "--no-wait", "--connect", "a:1"]).unwrap();
        let Command::Node(args) = cli.command else { panic!("node") };
        assert!(matches!(args.subcommand, Some(NodeCommand::Drain { node: 4, no_wait: true, json: false })));
    }
}
