//! One file per command.

mod backup;
mod bench;
mod bindings;
mod cat;
mod clone;
mod cluster;
pub(crate) mod completions;
mod context;
mod cp;
mod du;
mod enrol;
mod existing;
mod foreign_tables;
mod fsck;
pub(crate) mod gateway;
mod gateway_credential;
mod get;
mod governance;
mod job_login;
mod key;
mod lazy;
mod login;
mod ls;
mod mirror;
mod mkdir;
pub(crate) mod mount;
pub(crate) mod mount_helper;
mod mv;
mod node;
mod node_admin;
mod put;
mod recover;
mod release;
mod replication;
mod rm;
mod secret;
mod session;
mod share;
mod site;
mod snapshot;
mod sso;
mod standby;
mod stat;
mod status;
mod stream;
mod subscribe;
mod successor;
mod sync;
mod table;
mod tier;
mod tier_wait;
mod ui;
mod unattended;
mod undo;
mod upgrade;
mod usage;
mod user;
mod volume;
pub(crate) mod wait;
mod warm;
mod watch;

use weft_dataops::release::Kind;
use weft_node::settings::Role;

use self::governance::{access, catalog, connected, policy, tenant};
use crate::args::{
    Cli, Command, ConnectArgs, EnvCommand, ModelCommand, NodeArgs, ReportCommand, SiteCommand, WithJson,
};
use crate::connect::apply_context;
use crate::dev;
use crate::failure::Failure;
use crate::interrupt::until_interrupted;
use crate::system;

/// The number of runtime threads for a command; `None` means one per CPU.
pub(crate) fn threads(command: &Command) -> Result<Option<usize>, Failure> {
    match command {
        Command::Node(args) if args.subcommand.is_none() => {
            Ok(Some(node::settings(args)?.threads).filter(|threads| *threads > 0))
        }
        // The mount has its own threads, which read kernel requests and answer those that do not block.
        Command::Mount(_) | Command::Dev(_) => Ok(Some((system::cpus() / 2).max(1))),
        _ => Ok(None),
    }
}

/// Whether the command runs an edge node or a model endpoint, which must return the memory that they free.
/// Unreadable settings are reported later.
pub(crate) fn is_small(command: &Command) -> bool {
    match command {
        Command::Node(args) if args.subcommand.is_none() => {
            node::settings(args).is_ok_and(|settings| settings.role == Role::Edge)
        }
        Command::Model(WithJson { command: ModelCommand::Serve(_), .. }) => true,
        _ => false,
    }
}

/// Dispatches the command.
pub(crate) async fn run(cli: Cli) -> Result<(), Failure> {
    let mut connect = cli.connect;
    if cli.command.uses_context() {
        apply_context(&mut connect)?;
    }

    let wanted = cli.if_not_exists.then(|| existing::Wanted::of(&cli.command)).transpose()?;
    let command = Box::pin(dispatch(connect.clone(), cli.command));
    match wanted {
        Some(wanted) => wanted.unless_exists(&connect, command).await,
        None => command.await,
    }
}

async fn dispatch(connect: ConnectArgs, command: Command) -> Result<(), Failure> {
    match command {
        Command::Dev(args) => dev::run(args).await,
        Command::Context(WithJson { command, json }) => context::run(&connect, command, json),
        Command::Login(args) => until_interrupted(login::login(&connect, args)).await,
        Command::Logout { json } => login::logout(&connect, json),
        Command::Node(NodeArgs { subcommand: Some(subcommand), .. }) => node_admin::run(&connect, subcommand).await,
        Command::Node(args) => node::run(args).await,
        Command::Cluster(WithJson { command, json }) => until_interrupted(cluster::run(&connect, command, json)).await,
        Command::User(WithJson { command, json }) => until_interrupted(user::run(&connect, command, json)).await,
        Command::Mount(args) => mount::run(&connect, args).await,
        Command::Unmount { path } => until_interrupted(mount::unmount(path)).await,
        Command::Sync { path } => until_interrupted(sync::run(path)).await,
        Command::Warm(args) => until_interrupted(warm::run(args)).await,
        Command::Bench(args) => bench::run(args).await,
        Command::Model(WithJson { command, json }) => match command {
            ModelCommand::Common(command) => release::common(&connect, Kind::Model, command, json).await,
            ModelCommand::Serve(args) => release::serve(&connect, *args, json).await,
        },
        Command::Dataset(WithJson { command, json }) => release::common(&connect, Kind::Dataset, command, json).await,
        Command::Env(WithJson { command, json }) => match command {
            EnvCommand::Common(command) => release::common(&connect, Kind::Env, command, json).await,
            EnvCommand::Run { env, command } => release::env_run(&connect, &env, &command).await,
        },
        Command::Report(WithJson { command, json }) => match command {
            ReportCommand::Publish { publish, execute } => {
                release::publish(&connect, Kind::Report, *publish, execute, json).await
            }
            ReportCommand::Other(command) => release::other(&connect, Kind::Report, command, json).await,
        },
        Command::Lineage(args) => until_interrupted(release::lineage(&connect, args)).await,
        Command::Watch(args) => watch::run(&connect, args).await,
        Command::Table(WithJson { command, json }) => until_interrupted(table::run(&connect, command, json)).await,
        Command::Stream(args) => stream::run(&connect, args).await,
        Command::Catalog(WithJson { command, json }) => {
            connected(&connect, async |fs| catalog::run(fs, command, json).await).await
        }
        Command::Access(WithJson { command, json }) => {
            connected(&connect, async |fs| access::run(fs, command, json).await).await
        }
        Command::Policy(WithJson { command, json }) => {
            connected(&connect, async |fs| policy::run(fs, command, json).await).await
        }
        Command::Audit(args) => connected(&connect, async |fs| governance::audit::run(fs, args).await).await,
        Command::Tenant(WithJson { command, json }) => {
            connected(&connect, async |fs| tenant::run(fs.client(), command, json).await).await
        }
        Command::Team(WithJson { command, json }) => {
            connected(&connect, async |fs| governance::team::run(fs, command, json).await).await
        }
        Command::Volume(WithJson { command, json }) => until_interrupted(volume::run(&connect, command, json)).await,
        Command::Snapshot(WithJson { command, json }) => {
            until_interrupted(snapshot::run(&connect, command, json)).await
        }
        Command::Mirror(WithJson { command, json }) => until_interrupted(mirror::run(&connect, command, json)).await,
        Command::Site(WithJson { command, json }) => match command {
            SiteCommand::Trust(command) => until_interrupted(site::run(&connect, command, json)).await,
            SiteCommand::Subscribe { site, options } => {
                until_interrupted(Box::pin(subscribe::run(&connect, &site, options, json))).await
            }
            SiteCommand::Unsubscribe { site } => until_interrupted(subscribe::unsubscribe(&connect, &site, json)).await,
            SiteCommand::Token(args) => until_interrupted(enrol::token(&connect, args, json)).await,
            SiteCommand::Enrol(args) => until_interrupted(Box::pin(enrol::enrol(&connect, args, json))).await,
            SiteCommand::List => until_interrupted(subscribe::list(&connect, json)).await,
            SiteCommand::Standby(args) => until_interrupted(standby::standby(&connect, args, json)).await,
            SiteCommand::Switchover { site } => until_interrupted(standby::switchover(&connect, &site, json)).await,
            SiteCommand::Failover(args) => until_interrupted(standby::failover(&connect, &args, json)).await,
        },
        Command::Tier(WithJson { command, json }) => {
            until_interrupted(Box::pin(tier::run(&connect, command, json))).await
        }
        Command::Backup(WithJson { command, json }) => {
            until_interrupted(Box::pin(backup::run(&connect, command, json))).await
        }
        Command::Session(WithJson { command, json }) => {
            connected(&connect, async |fs| session::run(fs.client(), command, json).await).await
        }
        Command::Restore(args) => until_interrupted(undo::restore(&connect, args)).await,
        Command::Key(WithJson { command, json }) => until_interrupted(key::run(&connect, command, json)).await,
        Command::Gateway(args) => gateway::run(&connect, *args).await,
        Command::Ui(args) => ui::run(&connect, args).await,
        Command::Ls(args) => until_interrupted(ls::run(&connect, args)).await,
        Command::Stat(args) => until_interrupted(stat::run(&connect, args)).await,
        Command::Cat(args) => until_interrupted(cat::run(&connect, args)).await,
        Command::Put(args) => put::run(&connect, args).await,
        Command::Get(args) => get::run(&connect, args).await,
        Command::Cp(args) => cp::run(&connect, args).await,
        Command::Mv(args) => until_interrupted(mv::run(&connect, args)).await,
        Command::Du(args) => until_interrupted(du::run(&connect, args)).await,
        Command::Rm(args) => until_interrupted(rm::run(&connect, args)).await,
        Command::Mkdir(args) => until_interrupted(mkdir::run(&connect, args)).await,
        Command::Share(args) => until_interrupted(share::run(&connect, args)).await,
        Command::Fsck(args) => until_interrupted(fsck::run(&connect, args)).await,
        Command::Man { dir } => completions::man_pages(&dir),
        // Normally handled before the runtime starts.
        Command::Completions { shell } => completions::run(shell),
    }
}
