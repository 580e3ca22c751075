//! The drill in which a source starts from an older copy, so that only its standby has the later changes.

use std::time::Duration;

use rand::RngExt;
use weft_client::handover::FailoverOptions;
use weft_core::ids::GroupId;
use weft_core::image::import::Phase;

use super::ledger::Contents;
use super::pair::{Pair, log_trouble, run_command};
use super::restore::ClusterCopy;
use super::second_fault::SecondFault;
use super::{Operator, WAIT_TIMEOUT, unavailable};
use crate::run::Violation;
use crate::state::NodeState;
use crate::world;

const INVARIANT: &str = "a standby stalls when its source has gone back";
/// About how long the source takes to serve again.
const RESTART_MS: u64 = 6000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn outlive_source(operator: &mut Operator) -> Result<(), Violation> {
    let pair = Pair::set_up(operator).await?;
    // Otherwise the copy has counted none of the standby's rounds.
    if operator.rng.random_bool(0.7) {
        pair.catch_up().await?;
    }
    let copy = ClusterCopy::take(operator).await;
    operator.wait_healthy().await?;

    operator.write_files().await?;
    let client = operator.connect().await?;
    operator.ledger.protect(&client).await.map_err(unavailable)?;
    client.close().await.map_err(unavailable)?;
    pair.catch_up().await?;
    let later = operator.ledger.contents.clone();

    let leads = |state: &NodeState| state.group(GroupId::SYSTEM).is_some_and(|group| group.leading);
    let leader = pair.standby.states.iter().position(leads);
    let fault = SecondFault::maybe_crash(operator, &pair.standby, leader.as_slice(), RESTART_MS);
    fault.during(go_back(operator, &copy)).await?;

    let older = std::mem::replace(&mut operator.ledger.contents, later.clone());
    operator.machines = pair.standby.clone();
    check_stalls(operator, &pair).await?;

    if operator.rng.random_bool(0.5) {
        operator.ledger.contents = older;
        return accept_loss(operator, &pair, &later).await;
    }

    let pair = fail_over(operator, pair).await?;
    if operator.rng.random_bool(0.5) {
        pair.allow_standby().await?;
        accept_loss(operator, &pair, &older).await?;
    }
    Ok(())
}

/// Starts the source from the copy. It may begin another history before the standby reaches it.
async fn go_back(operator: &mut Operator, copy: &ClusterCopy) -> Result<(), Violation> {
    let machines = operator.machines.clone();
    machines.cut_link(operator.rng.random_bool(0.3));
    copy.put_back(operator).await;
    operator.wait_healthy().await?;

    if operator.rng.random_bool(0.6) {
        operator.write_files().await?;
    }
    machines.cut_link(false);
    Ok(())
}

/// The standby keeps all files until it has stalled by itself, and also when a command asks it to catch up.
async fn check_stalls(operator: &mut Operator, pair: &Pair) -> Result<(), Violation> {
    let client = operator.connect().await?;
    let started = world::now();
    loop {
        let import = client.import_status().await.map_err(unavailable)?.import;
        operator.check_files().await?;

        let stalled = import.as_ref().filter(|import| import.is_stalled);
        let why = stalled.and_then(|import| import.trouble.as_deref()).unwrap_or_default();
        if why.contains("--fence") && why.contains("--accept-loss") {
            break;
        }
        if world::now() - started > WAIT_TIMEOUT {
            return Err(Violation { invariant: INVARIANT, what: format!("it names no choices: {import:?}") });
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }

    if let Ok(took_over) = client.take_over(pair.source_id, FailoverOptions::default(), &log_trouble).await {
        return Err(Violation { invariant: INVARIANT, what: format!("a failover accepts no loss, but {took_over:?}") });
    }
    client.close().await.map_err(unavailable)?;
    operator.check_files().await
}

/// The standby takes over, from a source that runs or has been stopped.
async fn fail_over(operator: &mut Operator, pair: Pair) -> Result<Pair, Violation> {
    let nodes = pair.source.all();
    let is_stopped = operator.rng.random_bool(0.5);
    if is_stopped {
        pair.source.stop(&nodes, &mut operator.rng).await;
    }

    let mut options = FailoverOptions::default();
    options.fence = true;
    options.accept_loss = !is_stopped;
    let source = pair.source_id;
    let command = run_command(&pair.standby, async |client| client.take_over(source, options, &log_trouble).await);
    SecondFault::between_sites(operator, &pair).during(command).await?;
    operator.faults.failovers += 1;
    operator.check_files().await?;

    pair.source.start(&nodes).await;
    let pair = pair.swapped();
    if is_stopped {
        pair.check_read_only().await?;
    }
    pair.wait_until_read_only(|import| import.phase == Phase::Fenced).await?;
    Ok(pair)
}

/// The standby gives up its own history, and must then equal the source. The ledger is the source's.
async fn accept_loss(operator: &mut Operator, pair: &Pair, discarded: &Contents) -> Result<(), Violation> {
    SecondFault::between_sites(operator, pair).during(pair.catch_up_with_loss()).await?;

    let client = pair.standby.connect().await?;
    operator.faults.reads += operator.ledger.check(&client).await?;
    operator.ledger.check_gone(&client, discarded).await?;
    operator.machines = pair.source.clone();
    client.close().await.map_err(unavailable)
}
