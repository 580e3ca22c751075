//! The command line and its help, one file per group of commands. This module only parses and validates.

mod backup;
mod config_file;
mod context;
mod files;
mod gateway;
mod governance;
mod help;
mod if_not_exists;
mod jobs;
mod mirror;
mod mount_helper;
mod node;
mod oidc;
mod release;
mod secret;
mod session;
mod share;
mod snapshot;
mod stream;
mod subscribe;
mod synonyms;
mod table;
mod team;
mod tenant;
mod tier;
mod trust;
mod values;
mod volume;
mod watch;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{BoolishValueParser, TypedValueParser, ValueParser};
use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

pub(crate) use self::backup::{
    BackupCommand, KeepArgs, OtherClustersArg, PaceArgs, RepositoryArgs, RestoreArgs, SkipArgs,
};
use self::config_file::ConfigFile;
pub(crate) use self::config_file::template as config_template;
pub(crate) use self::context::ContextCommand;
pub(crate) use self::files::{
    BenchArgs, CatArgs, CpArgs, DuArgs, Durability, GetArgs, LsArgs, MkdirArgs, MountArgs, MvArgs, PutArgs, RmArgs,
    StatArgs, TransferArgs, WarmArgs,
};
pub(crate) use self::gateway::{GatewayArgs, KeyCommand, TlsArgs, UiArgs};
pub(crate) use self::governance::{AccessCommand, AuditArgs, CatalogCommand, PolicyCommand};
pub(crate) use self::jobs::{BindingArgs, JobArgs};
pub(crate) use self::mirror::{KeepPathsArgs, MirrorCommand, PolicyArgs};
pub(crate) use self::mount_helper::{Invocation, MountRequest, UnmountRequest};
pub(crate) use self::node::{AcceptLossArgs, ClusterCommand, DevArgs, FsckArgs, NodeArgs, NodeCommand};
pub(crate) use self::oidc::{LoginArgs, OidcArgs};
pub(crate) use self::release::{
    DatasetCommand, EnvCommand, LineageArgs, LineageFormat, ListArgs, ModelCommand, PublishArgs, ReleaseCommand,
    ReportCommand, ServeArgs,
};
pub(crate) use self::secret::{SecretCommand, UnattendedArgs};
pub(crate) use self::session::SessionCommand;
pub(crate) use self::share::{HandOverArgs, ShareArgs};
pub(crate) use self::snapshot::{Keep, SnapshotCommand, SnapshotName};
#[cfg(test)]
pub(crate) use self::stream::Limit;
pub(crate) use self::stream::{DEFAULT_STREAMS, StreamArgs, StreamCommand, TopicArgs};
pub(crate) use self::subscribe::{EnrolArgs, SiteTokenArgs, SubscribeArgs};
pub(crate) use self::table::TableCommand;
pub(crate) use self::team::TeamCommand;
pub(crate) use self::tenant::{TenantCommand, TenantLimits};
pub(crate) use self::tier::{NewTierArgs, TierCommand, UpdateTierArgs, VolumeTierArgs};
pub(crate) use self::trust::{FailoverArgs, StandbyArgs};
pub(crate) use self::trust::{SiteCommand, Squash, TrustCommand, UserCommand};
pub(crate) use self::volume::UndeleteArgs;
pub(crate) use self::volume::{ReplicationArgs, VolumeCommand};
pub(crate) use self::watch::{EventKind, WatchArgs};

const TOP_EXAMPLES: &str = "\
Try it:
  weft dev --demo                         see the whole product, in less than a minute
  weft dev --nodes 3 --mount /tmp/weft    run and mount three local nodes; Ctrl-C stops them
  weft ls -l /                            list the root directory
  weft put -r src /                       copy a directory tree into the cluster
  weft model publish out /models/churn    publish a directory as the next version of a model
  weft cluster status                     show the cluster's health

Run any command with --help for details.
Exit codes: 0 success, 1 failure, 2 usage error, 130 interrupted; `weft fsck` has two more.
WEFT_LOG sets the log level on standard error: error, warn, info, debug, weft_node=debug.";

/// Weft: files, tables and event streams on one cluster, with versioned models and governed data.
#[derive(Debug, Parser)]
#[command(name = "weft", version, after_help = TOP_EXAMPLES, max_term_width = 120, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
    #[arg(skip)]
    pub(crate) if_not_exists: bool,
}

/// Options for connecting to a cluster.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConnectArgs {
    /// A connection saved by `weft context add`. Default: WEFT_CONTEXT, or the current context
    #[arg(long, global = true, value_name = "NAME", help_heading = "Connection")]
    pub(crate) context: Option<String>,
    /// Addresses of cluster nodes; one reachable node is enough. The default port is 7400
    #[arg(long, global = true, env = "WEFT_CONNECT", value_name = "HOST:PORT,..", value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:7400", help_heading = "Connection", value_parser = ValueParser::new(values::listed_address))]
    pub(crate) connect: Vec<String>,
    /// How long to retry a request: seconds, or a duration such as 5min. If given, also how long to wait for nodes that are down or starting
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 60, help_heading = "Connection")]
    #[arg(value_parser = values::seconds(1..=86_400).map(u64::from))]
    pub(crate) timeout: u64,
    /// Credential file, from `weft cluster init` or `weft user add`. Default: ~/.config/weft/credential, if it exists
    #[arg(long, global = true, env = "WEFT_CREDENTIAL", value_name = "FILE", help_heading = "Connection")]
    pub(crate) credential: Option<PathBuf>,
    /// Accept a credential file that its group can read (mode 440 or 640), as a mounted secret often is
    #[arg(long, global = true, env = "WEFT_CREDENTIAL_GROUP_READABLE", help_heading = "Connection")]
    #[arg(value_parser = BoolishValueParser::new())]
    pub(crate) credential_group_readable: bool,
    #[arg(skip)]
    pub(crate) typed: Typed,
}

/// The options that came from the command line, and not from the environment or a default. They override a context.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Typed {
    pub(crate) connect: bool,
    pub(crate) credential: bool,
    pub(crate) timeout: bool,
}

impl ConnectArgs {
    /// The timeout, unless it is the default.
    pub(crate) fn given_timeout(&self) -> Option<Duration> {
        self.typed.timeout.then(|| Duration::from_secs(self.timeout))
    }
}

/// A group of commands that all have `--json`.
#[derive(Debug, Args)]
pub(crate) struct WithJson<C: Subcommand> {
    #[command(subcommand)]
    pub(crate) command: C,
    /// Print JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

/// The definition of the command line, with its help.
pub(crate) fn command() -> clap::Command {
    help::finish(if_not_exists::add(Cli::command())).mut_subcommands(synonyms::add)
}

/// This process's arguments, interpreted by the name under which it runs. Exits on a usage error.
pub(crate) fn invocation() -> Invocation {
    mount_helper::translate(std::env::args_os().collect()).unwrap_or_else(|error| error.exit())
}

impl Cli {
    /// Parses a command line and normalises its comma-separated lists.
    pub(crate) fn from_args(args: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Cli, clap::Error> {
        let mut args: Vec<OsString> = args.into_iter().map(Into::into).collect();
        let file = ConfigFile::named_in(&args)?;
        args.extend(file.iter().flat_map(ConfigFile::args));

        let mut command = command();
        let matches = command.try_get_matches_from_mut(args).map_err(|error| match &file {
            Some(file) => file.locate(error),
            None => error,
        })?;
        let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;

        cli.if_not_exists = if_not_exists::is_given(&matches);

        let typed = |option| matches.value_source(option) == Some(ValueSource::CommandLine);
        cli.connect.typed =
            Typed { connect: typed("connect"), credential: typed("credential"), timeout: typed("timeout") };

        let mut lists = vec![("--connect", &mut cli.connect.connect)];
        match &mut cli.command {
            Command::Snapshot(WithJson { command: SnapshotCommand::Create { with, .. }, .. }) => {
                lists.push(("--with", with))
            }
            Command::User(WithJson { command: UserCommand::Add { groups, roles, .. }, .. }) => {
                lists.extend([("--group", groups), ("--role", roles)])
            }
            Command::User(WithJson { command: UserCommand::Set { groups, roles, .. }, .. }) => {
                lists.extend(
                    [("--group", groups), ("--role", roles)]
                        .into_iter()
                        .filter_map(|(name, list)| Some((name, list.as_mut()?))),
                );
            }
            Command::Site(WithJson { command: SiteCommand::Trust(TrustCommand::Import { at, only, .. }), .. }) => {
                lists.extend([("--at", at), ("--only", only)]);
            }
            _ => {}
        }

        for (option, list) in lists {
            // An empty `--only` would allow all volumes to be mirrored.
            if values::tidy(list) && ["--connect", "--only"].contains(&option) {
                let why = format!("{option} is empty: give at least one value");
                return Err(Cli::command().error(clap::error::ErrorKind::InvalidValue, why));
            }
        }

        Ok(cli)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a local cluster for evaluation and development
    #[command(after_help = DEV_EXAMPLES)]
    Dev(DevArgs),
    /// Save connections to clusters under names, and choose the default one
    #[command(arg_required_else_help = true, after_help = context::EXAMPLES)]
    Context(WithJson<ContextCommand>),
    /// Sign in with your company's identity provider, for this command, Python and mounts
    ///
    /// It prints a link to open in any browser, and then saves a credential and a context, which becomes the current
    /// one. The credential lasts as long as the sign-in. Run it again to go on: mounts pick up the new credential.
    #[command(after_help = "\
Examples:
  weft login https://weft.example.org
  weft login                                              again, at the same address
  weft login https://weft.example.org --context prod      choose the context's name
  weft login https://weft.example.org --token-file token  as a job: see `weft user bind --help`")]
    Login(LoginArgs),
    /// Delete the credential of `weft login`, and its context
    #[command(after_help = "Examples:\n  weft logout\n  weft logout --context prod")]
    Logout {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Run a node, or list, drain and remove nodes
    #[command(after_help = NODE_EXAMPLES, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Node(NodeArgs),
    /// Create, join, monitor and upgrade a cluster
    #[command(arg_required_else_help = true)]
    Cluster(WithJson<ClusterCommand>),
    /// Mount the cluster, or one of its volumes
    #[command(after_help = MOUNT_EXAMPLES)]
    Mount(MountArgs),
    /// Make all data of a mount durable, then unmount it
    ///
    /// `umount` may return before the data is durable, because the kernel does not wait for a FUSE file system. This
    /// command fails and leaves the mount in place if the data cannot be stored or the mount is in use.
    #[command(alias = "umount", after_help = "Example:\n  cp -r results /mnt/weft && weft unmount /mnt/weft")]
    Unmount {
        /// The mount point
        path: PathBuf,
    },
    /// Make all writes through a mount durable
    ///
    /// The system's `sync` is not enough: the kernel does not pass it on to a FUSE file system.
    #[command(after_help = "Example:\n  tar xf linux.tar && weft sync linux")]
    Sync {
        /// A file or directory in the mount
        path: PathBuf,
    },
    /// Read files into a mount's disk cache, so that later reads need no network
    #[command(after_help = "\
Example:
  weft mount --background --cache-dir /nvme/cache --cache-size 500G /mnt/weft
  weft warm /mnt/weft$(weft dataset path /datasets/images@latest)")]
    Warm(WarmArgs),
    /// Measure a file system for about a minute: large files, small files and fsync
    ///
    /// Works in a temporary subdirectory of PATH, which it removes. It evicts its own files' data from the page cache
    /// before cold reads, but no cache of metadata.
    #[command(after_help = "Example:\n  weft bench /mnt/weft && weft bench /mnt/nfs")]
    Bench(BenchArgs),
    /// Publish, promote, roll back and serve versioned models
    #[command(arg_required_else_help = true)]
    Model(WithJson<ModelCommand>),
    /// Publish and manage versioned datasets
    #[command(arg_required_else_help = true)]
    Dataset(WithJson<DatasetCommand>),
    /// Publish versioned environments, and run commands in them
    #[command(arg_required_else_help = true)]
    Env(WithJson<EnvCommand>),
    /// Publish and manage versioned reports
    #[command(arg_required_else_help = true)]
    Report(WithJson<ReportCommand>),
    /// Show the data and environment that made a release, or what was made from it
    #[command(after_help = "\
Examples:
  weft lineage /models/churn@champion
  weft lineage /datasets/sales@3 --downstream --format dot | dot -Tsvg > sales.svg")]
    Lineage(LineageArgs),
    /// Follow the publications and alias moves of a path, and start a job for each
    ///
    /// Each event is printed as a line of JSON once it has been delivered. A mirror has the events of its source.
    #[command(after_help = watch::EXAMPLES)]
    Watch(WatchArgs),
    /// Store JSON documents by key, with conditional writes and range scans
    #[command(arg_required_else_help = true)]
    Table(WithJson<TableCommand>),
    /// Create, write and read event streams, which Kafka clients reach through `weft gateway`
    #[command(arg_required_else_help = true)]
    Stream(StreamArgs),
    /// Find data, including data that you may not read yet
    #[command(arg_required_else_help = true)]
    Catalog(WithJson<CatalogCommand>),
    /// Ask for access to data, decide requests, and see who has access
    #[command(arg_required_else_help = true)]
    Access(WithJson<AccessCommand>),
    /// State who may read and write which directories
    #[command(arg_required_else_help = true)]
    Policy(WithJson<PolicyCommand>),
    /// Show denials, accesses under policies, and changes of policies, grants, aliases and releases
    ///
    /// The roles admin and governance see all records of their tenant, and other users their own.
    #[command(
        after_help = "Examples:\n  weft audit --denied --since 2h\n  weft audit --path /datasets/loans --user anna --json\n  \
                      weft audit --follow --json --cursor \"$(tail -1 trail.jsonl | jq -r .cursor)\" >>trail.jsonl"
    )]
    Audit(AuditArgs),
    /// Share the cluster between tenants, with quotas, weights and limits
    #[command(arg_required_else_help = true)]
    Tenant(WithJson<TenantCommand>),
    /// Prepare the cluster for a team
    #[command(arg_required_else_help = true)]
    Team(WithJson<TeamCommand>),
    /// Create and manage volumes, clones and quotas
    #[command(arg_required_else_help = true)]
    Volume(WithJson<VolumeCommand>),
    /// Create and manage point-in-time snapshots of volumes
    #[command(arg_required_else_help = true)]
    Snapshot(WithJson<SnapshotCommand>),
    /// Replicate volumes asynchronously between sites
    #[command(arg_required_else_help = true)]
    Mirror(WithJson<MirrorCommand>),
    /// Back up the whole cluster to a directory or an object store, and restore it
    #[command(arg_required_else_help = true)]
    Backup(WithJson<BackupCommand>),
    /// Manage the object stores that hold cold data
    #[command(arg_required_else_help = true)]
    Tier(WithJson<TierCommand>),
    /// Bring back a file or a tree from a snapshot
    ///
    /// The files share the snapshot's chunks, and keep their modes, times, attributes and policies. In a directory that
    /// exists, only what is missing is restored. Nothing is removed.
    #[command(after_help = "\
Examples:
  weft restore /team/report.csv
  weft restore /team/raw --from monday --to /team/raw-monday
  weft restore /team/config.json --overwrite")]
    Restore(RestoreArgs),
    /// Trust other sites, keep a standby of one, and fail over to it
    #[command(arg_required_else_help = true)]
    Site(WithJson<SiteCommand>),
    /// See which clients hold locks and leases, and end the session of one that is stuck
    #[command(arg_required_else_help = true)]
    Session(WithJson<SessionCommand>),
    /// Manage users and their credentials
    #[command(arg_required_else_help = true)]
    User(WithJson<UserCommand>),
    /// Manage access keys, with which users log in to a gateway
    #[command(arg_required_else_help = true)]
    Key(WithJson<KeyCommand>),
    /// Serve the cluster's files over S3, its event streams to Kafka clients, MLflow, the Hub, Iceberg and the console
    ///
    /// Each request runs as the user of its access key. The gateway's own credential needs the role `gateway` or
    /// `admin`. It keeps no state, so any number can run.
    #[command(after_help = "\
Examples:
  weft gateway --s3 :7480 --kafka :9092 --api :7470 --ui :7490
  weft gateway --kafka 0.0.0.0:9093 --kafka-advertise gw1.example:9093 --tls-cert chain.pem --tls-key key.pem
  weft gateway --s3 0.0.0.0:443 --buckets /lake --tls-cert chain.pem --tls-key key.pem
  weft gateway --ui :7490 --oidc-issuer https://id.example.org --oidc-client-id weft --oidc-group 'Data Science=ds'
  weft gateway --config gateway.toml

MLflow's clients need MLFLOW_TRACKING_URI=http://ADDR/mlflow, with the key and its secret in MLFLOW_TRACKING_USERNAME
and MLFLOW_TRACKING_PASSWORD. The Hub's need HF_ENDPOINT=http://ADDR/hub, HF_TOKEN=KEY:SECRET and HF_HUB_DISABLE_XET=1.
An Iceberg REST catalog has the URI http://ADDR/iceberg, the token KEY:SECRET, and a bucket as its warehouse.

On each port, /.weft/health, /.weft/live and /.weft/metrics need no key.
SIGTERM or Ctrl-C finishes the requests in flight.")]
    Gateway(Box<GatewayArgs>),
    /// Open the web console on this machine, as you. It prints a link with a token
    #[command(
        after_help = "Example:\n  weft ui --listen :8080\nFor a console that a team shares, see `weft gateway --ui`."
    )]
    Ui(UiArgs),
    /// List a directory
    #[command(after_help = LS_EXAMPLES)]
    Ls(LsArgs),
    /// Show the attributes of a file or directory
    #[command(after_help = "Example:\n  weft stat /data/a.csv --json")]
    Stat(StatArgs),
    /// Write files to standard output
    #[command(after_help = "Example:\n  weft cat /logs/monday /logs/tuesday | grep error")]
    Cat(CatArgs),
    /// Copy local files into the cluster
    #[command(after_help = PUT_EXAMPLES)]
    Put(PutArgs),
    /// Copy files from the cluster to this machine
    #[command(after_help = GET_EXAMPLES)]
    Get(GetArgs),
    /// Copy files within the cluster
    ///
    /// Within a volume, and between a volume and its clones, the copy shares chunks and no data moves. Each file
    /// appears complete or not at all. Owners, ACLs, extended attributes and hard links are not kept.
    #[command(after_help = "\
Examples:
  weft cp /data/a.csv /data/b.csv
  weft cp -r /data/2026 /archive/
  weft cp -rp /data/.snapshot/monday/reports /data/restored")]
    Cp(CpArgs),
    /// Rename or move files and directories within a volume, atomically
    #[command(after_help = "Examples:\n  weft mv /data/a.csv /data/b.csv\n  weft mv -n /data/x /data/y /data/old/")]
    Mv(MvArgs),
    /// Show the space that directories use
    ///
    /// Hard links count once. Chunks shared with copies, clones or snapshots count in full, and replicas do not count.
    /// For a whole volume `weft volume info` is instant.
    #[command(after_help = "Examples:\n  weft du /data\n  weft du -s /data/a /data/b --json")]
    Du(DuArgs),
    /// Remove files and directories
    #[command(after_help = "Examples:\n  weft rm /data/a.csv\n  weft rm -r /data/old")]
    Rm(RmArgs),
    /// Create directories
    #[command(after_help = "Example:\n  weft mkdir -p /data/2026/11")]
    Mkdir(MkdirArgs),
    /// Share a tree with groups and users, or list its shares
    #[command(after_help = "Examples:\n  weft share /models/churn --with g:risk --write\n  weft share /models/churn")]
    Share(ShareArgs),
    /// Check metadata and data for consistency. Read-only, and safe on a running cluster
    ///
    /// Each group's leader recounts its records, and every chunk that a file references must be present on every
    /// serving member of its placement group. Suspected damage is checked again before it is reported.
    #[command(after_help = FSCK_EXAMPLES)]
    Fsck(FsckArgs),
    /// Print a completion script for a shell
    #[command(after_help = COMPLETION_EXAMPLES)]
    Completions {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Write a manual page for each command
    #[command(after_help = "Example:\n  weft man ~/.local/share/man/man1 && man weft-model-publish")]
    Man {
        /// Where to write them; it is created if missing
        dir: PathBuf,
    },
}

impl Command {
    /// The log filter when `WEFT_LOG` is unset: `info` for a node, `warn` for other commands.
    pub(crate) fn default_log(&self) -> &'static str {
        match self {
            Command::Node(NodeArgs { subcommand: None, .. }) => "info,openraft=error",
            _ => "warn,openraft=error",
        }
    }

    /// Whether a context applies. Other commands do not read the file of the contexts, so it cannot stop a node.
    pub(crate) fn uses_context(&self) -> bool {
        use ClusterCommand::{AcceptLoss, Init, Join, RecoverAdmin};
        !matches!(
            self,
            Command::Dev(_)
                | Command::Context(_)
                | Command::Login(_)
                | Command::Logout { .. }
                | Command::Node(NodeArgs { subcommand: None, .. })
                | Command::Cluster(WithJson {
                    command: Init { .. } | Join { .. } | AcceptLoss { .. } | RecoverAdmin { .. },
                    ..
                })
                | Command::Backup(WithJson {
                    command: BackupCommand::Init(_)
                        | BackupCommand::List(_)
                        | BackupCommand::Verify { .. }
                        | BackupCommand::Prune { .. }
                        | BackupCommand::Get { .. },
                    ..
                })
                | Command::Unmount { .. }
                | Command::Sync { .. }
                | Command::Warm(_)
                | Command::Bench(_)
                | Command::Completions { .. }
                | Command::Man { .. }
        )
    }
}

const DEV_EXAMPLES: &str = "\
Examples:
  weft dev                                   one node, data in ./weft-dev
  weft dev --nodes 3 --mount /tmp/weft       three node processes, three replicas of each chunk
  weft dev --dir /var/tmp/try                keep the data there, and reuse it next time
  weft dev --demo                            run a demonstration, then clean up
  weft dev --demo --keep                     then stay up with its data, the console, S3 and Kafka

Each node has a directory DIR/n1, DIR/n2, .. with its node.toml, data and log. DIR/dev.json lists
addresses and process ids for scripts. Ctrl-C unmounts and stops the nodes; the data is kept.";

const NODE_EXAMPLES: &str = "\
Examples:
  weft node --print-config > node.toml       print every setting with its description and default
  weft node --config node.toml               run a node; SIGTERM or Ctrl-C stops it cleanly
  weft node --role edge --config node.toml   run with little memory, on a small machine
  weft node list                             list the nodes with their labels and usage
  weft node drain 4                          empty node 4, and wait until it is safe to remove

The data directory must belong to a cluster: see `weft cluster init` and `weft cluster join`. Or start all nodes with
the same command, and the same `peers` and secret. An empty node then joins, and the first of the peers creates the
cluster if all of them are empty:
  weft node --config node.toml --join-secret-file join.secret --create lab

Variables replace the file's settings, as WEFT_NODE_DATA and WEFT_NODE_LABELS_HOST do `data` and `labels.host`.";

const MOUNT_EXAMPLES: &str = "\
Examples:
  weft mount /mnt/weft                       stays in the foreground; Ctrl-C unmounts
  weft mount --background /mnt/weft          returns once the mount is ready
  weft unmount /mnt/weft                     returns once all data is durable
  weft mount --cache-dir /nvme/cache --cache-size 500G /mnt/weft
  weft mount --volume team --subdir /models --read-only /mnt/models
  mount -t fuse.weft node1:7400 /mnt/team -o _netdev,ro,volume=team,credential=/etc/weft/credential";

const LS_EXAMPLES: &str = "\
Examples:
  weft ls -l /data
  weft ls --json / | jq -r '.[].name'";

const PUT_EXAMPLES: &str = "\
Examples:
  weft put big.iso /images/                  into a directory
  weft put big.iso /images/new.iso           under another name
  weft put -r src docs /backup               directory trees
  tar c src | weft put - /backup/src.tar     from standard input

Each file appears atomically, once all of it is durable, and replaces any file of the same name.";

const GET_EXAMPLES: &str = "\
Examples:
  weft get /images/new.iso                   into the current directory
  weft get -r /backup/src /tmp               a directory tree
  weft get /backup/src.tar - | tar t         to standard output";

const FSCK_EXAMPLES: &str = "\
Examples:
  weft fsck                                  check metadata and chunk lists; takes minutes at most
  weft fsck --deep --rate 50                 also read every replica, at 50 MiB/s per server
  weft fsck --json team | jq .damage         check one volume

Exit codes: 0 clean; 3 damage found; 4 no damage, but replicas are unavailable or the check was
incomplete; 1 the check failed; 2 usage error; 130 interrupted.";

const COMPLETION_EXAMPLES: &str = "\
Examples:
  weft completions bash > ~/.local/share/bash-completion/completions/weft
  weft completions zsh  > ~/.zfunc/_weft
  weft completions fish > ~/.config/fish/completions/weft.fish";

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn parse(args: &[&str]) -> Result<Cli, clap::Error> {
        Cli::from_args(["weft"].iter().chain(args))
    }

    #[test]
    fn the_clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn parses_addresses_and_timeouts() {
        let cli = parse(&["--connect", "a:1,b:2", "ls"]).unwrap();
        assert_eq!(cli.connect.connect, ["a:1", "b:2"]);
        let cli = parse(&["ls", "/x", "--connect", "[::1]:7400", "--timeout", "5"]).unwrap();
        assert_eq!((cli.connect.connect, cli.connect.timeout), (vec!["[::1]:7400".to_string()], 5));
        let cli = parse(&["--connect", "a, b:2,", "--timeout", "1h30m", "ls"]).unwrap();
        assert_eq!((cli.connect.connect, cli.connect.timeout), (vec!["a:7400".to_string(), "b:2".to_string()], 5400));
        for bad in ["", ",", "a:", ":1", "a:x", "a:70000"] {
            assert!(parse(&["--connect", bad, "ls"]).is_err(), "{bad}");
        }
    }

    #[test]
    fn accepts_loosely_written_lists_and_durations() {
        let cli = parse(&["user", "add", "ada", "--group", "a, b,", "--for", "2 weeks"]).unwrap();
        let Command::User(WithJson { command: UserCommand::Add { groups, days, .. }, .. }) = cli.command else {
            panic!("user add")
        };
        assert_eq!((groups, days), (vec!["a".to_string(), "b".to_string()], 14));
        assert!(parse(&["site", "trust", "import", "card", "--only", ","]).is_err(), "it must not mean all volumes");
        assert!(parse(&["cluster", "token", "--expires", "1 hour"]).is_ok());
        assert!(parse(&["fsck", "--deep", "--rate", "50 MB/s"]).is_ok());
    }

    #[test]
    fn usage_errors_say_what_is_wrong() {
        let said = |args: &[&str]| parse(args).unwrap_err().to_string();
        assert!(said(&["ls", "data"]).contains("begin with `/`"));
        assert!(said(&["node", "--config", "a", "drain", "4"]).contains("cannot be used"));
        assert!(said(&["node", "drain", "four"]).contains("four"));
        assert!(said(&["mkdir", "-m", "99", "/a"]).contains("octal"));
        assert!(said(&["dev", "--nodes", "10"]).contains("1..=9"));
        assert!(said(&["volume", "create", "x", "--replication", "4"]).contains("1..=3"));
        assert!(said(&["snapshot", "create", "team"]).contains("VOLUME@NAME"));
        assert!(said(&["snapshot", "delete", "team@a/b"]).contains("invalid name"));
    }

    #[test]
    fn released_names_are_hidden_aliases_of_the_new_ones() {
        for (command, old, new, operands) in [
            ("volume", "limit", "quota", "team --bytes 1G"),
            ("volume", "settle", "flatten", "team --no-wait"),
            ("volume info", "--without", "--unique-to", "monday team"),
            ("cluster rotate", "--authority", "--ca", ""),
            ("site trust", "forget", "remove", "edge"),
            ("site trust import", "--call", "--outbound", "edge.site"),
        ] {
            let run = |rest: &[&str]| {
                let words = [command].into_iter().chain(rest.iter().copied()).flat_map(str::split_whitespace);
                parse(&words.collect::<Vec<_>>())
            };
            let parsed = |name| format!("{:?}", run(&[name, operands]).unwrap());
            assert_eq!(parsed(old), parsed(new));

            let help = run(&["--help"]).unwrap_err().to_string();
            let listed = |name| help.lines().any(|line| line.split_whitespace().next() == Some(name));
            assert!(listed(new) && !listed(old), "{help}");
        }
        assert!(parse(&["cluster", "rotate", "--authority", "--drop"]).is_err());
    }
}
