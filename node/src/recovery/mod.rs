//! Recovery from what Raft does not cover: a node that returns from an older copy of its disk, and a quorum that is
//! lost for good. `docs/internals/recovery.md` has the protocols.
//!
//! - `generations` detects a reverted node, `revert` brings its replicas back, and `doubts` its chunks.
//! - `copies` notices a cluster that starts from copies of its directories.
//! - [`quorum_loss`] inspects a stopped survivor, and `coordinator` then recovers each group from its newest replica.
//! - `leftovers` removes replicas that have moved away, and sets aside those that a recovery has superseded.
//! - `survey` collects the states of replicas, `service` answers that, and `plan` decides.
//! - `markers` stores what must survive a restart, and `guard` applies it to every Raft message.
//!
//! Invariants:
//! - A replica never votes for a log that is shorter than one that it may have acknowledged and forgotten.
//! - Replicas of different eras exchange no entries and no votes.
//! - A replica is deleted only if its leader has all of its log. Any other is first copied to `set-aside/`.

mod coordinator;
mod copies;
pub(crate) mod doubts;
mod generations;
mod guard;
mod leftovers;
pub(crate) mod markers;
mod plan;
pub mod quorum_loss;
mod revert;
mod service;
pub(crate) mod survey;

pub(crate) use generations::Generations;
pub(crate) use guard::{Rejection, ReplicaGuard};
pub(crate) use service::{RecoveryService, reassign};

use std::sync::Arc;

use tokio::sync::watch;

use crate::meta::Groups;
use crate::shutdown::stopped;
use crate::site::service::SiteService;

/// Runs the node's recovery tasks until it stops.
pub(crate) async fn run(site: SiteService, mut stop: watch::Receiver<bool>) {
    let node_state = &site.node_state;
    let of_replicas = async {
        if let Some(groups) = &node_state.groups {
            run_for_replicas(&site, groups).await;
        }
    };
    let work = async {
        tokio::join!(biased; site.generations.save_changes(), revert::run(&site), doubts::run(&site), of_replicas)
    };

    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        _ = work => {}
    }
}

async fn run_for_replicas(site: &SiteService, groups: &Arc<Groups>) {
    tokio::join!(
        biased;
        revert::announce_start(groups),
        copies::settle(site, groups),
        leftovers::set_aside_superseded(groups),
        leftovers::remove_moved(groups),
        coordinator::recover_groups(groups),
        coordinator::report_forced(site, groups),
        crate::trust::recover_admin::report_issued(site, groups),
    );
}
