//! `weft node`.

use std::future::pending;

use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use weft_node::settings::Settings;

use super::unattended::Unattended;
use crate::args::NodeArgs;
use crate::failure::Failure;
use crate::interrupt::Interrupts;
use crate::{local_node, output};

/// Runs a node until it is asked to stop.
pub(crate) async fn run(args: NodeArgs) -> Result<(), Failure> {
    let settings = settings(&args)?;
    if args.print_config {
        return output::bytes(settings.documented_toml().as_bytes());
    }

    let unattended = Unattended::read(&args.unattended)?;
    let start = async {
        if let Some(unattended) = &unattended {
            unattended.become_member(&settings).await?;
        }
        local_node::start(settings.clone()).await
    };

    // Install the handlers first, so that a node can be stopped while it starts.
    let mut interrupts = Interrupts::take()?;
    let started = tokio::select! {
        biased;
        () = interrupts.next() => return Ok(()),
        () = stdin_closed(args.end_with_stdin) => return Ok(()),
        started = start => started?,
    };

    let mut background = JoinSet::new();
    if let Some(unattended) = unattended {
        background.spawn(unattended.add_secrets(settings.data.clone(), started.addr().into()));
    }

    let ended = tokio::select! {
        biased;
        () = interrupts.next() => Ok(()),
        () = stdin_closed(args.end_with_stdin) => Ok(()),
        () = started.ended() => Err(Failure::new("the node stopped serving").hint("see its log for the cause")),
    };

    // A second signal exits immediately. That is safe: acknowledged writes are durable.
    tokio::select! {
        biased;
        () = interrupts.next() => Err(Failure::interrupted()),
        () = started.shutdown() => ended,
    }
}

/// The settings from `--config` and the variables, adjusted for `--role`.
pub(crate) fn settings(args: &NodeArgs) -> Result<Settings, Failure> {
    let settings = match args.print_config {
        true => local_node::settings_or_defaults(args.config.as_deref())?,
        false => local_node::settings(args.config.as_deref())?,
    };
    Ok(match args.role {
        Some(role) => settings.for_role(role),
        None => settings,
    })
}

/// Returns when standard input closes; never if `enabled` is false.
async fn stdin_closed(enabled: bool) {
    if !enabled {
        return pending().await;
    }
    let mut input = tokio::io::stdin();
    let mut ignored = [0; 64];
    while matches!(input.read(&mut ignored).await, Ok(1..)) {}
}
