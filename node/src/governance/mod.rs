//! A node's part in governance (`docs/internals/governance.md`): it keeps a copy of the rules, enforces them as a
//! group's leader, shares itself between tenants, and reports to the audit trail.

mod accesses;
mod aliases;
mod archive;
mod attach;
mod below;
mod catalog;
mod clones;
mod comments;
mod confine;
mod contents;
mod dependents;
mod documents;
mod enforce;
mod erase;
mod gate;
mod holds;
mod inherit;
mod inspect;
pub(crate) mod leader;
mod leases;
mod lift;
mod liveness;
mod locate;
mod locks;
mod moves;
mod older_results;
pub(crate) mod origin;
mod pins;
mod products;
mod report;
mod resend;
mod review;
mod run_inputs;
mod snapshot_caches;
mod spool;
mod task;
mod tombstones;
mod unshared;
mod window;

use std::sync::Arc;

use tokio::sync::watch;
use weft_core::governance::Rules;
use weft_core::governance::reserved_gids::ReservedGids;

pub(crate) use accesses::CopySource;
pub(crate) use aliases::protections;
pub(crate) use attach::rebind;
pub(crate) use contents::read_digest;
pub(crate) use dependents::{remote_dependents, revise_dependents};
pub(crate) use enforce::{Enforcer, Request, published};
pub(crate) use gate::{Resource, Turn};
pub(crate) use inherit::restrict;
pub(crate) use leases::recall_within;
pub(crate) use liveness::Liveness;
pub(crate) use report::ask_as_node;
pub(crate) use review::Basis;
pub(crate) use spool::Spool;
pub(crate) use task::run;

/// The rules as the last heartbeat brought them, and the queues that they configure.
pub(crate) struct LiveRules {
    rules: watch::Sender<Arc<Rules>>,
    /// The names of the strict policies.
    strict: watch::Sender<Arc<[String]>>,
    reserved: watch::Sender<Arc<ReservedGids>>,
    metadata: Arc<gate::Gate>,
    data: Arc<gate::Gate>,
}

impl Default for LiveRules {
    fn default() -> LiveRules {
        LiveRules {
            rules: watch::Sender::default(),
            strict: watch::Sender::default(),
            reserved: watch::Sender::default(),
            metadata: gate::Gate::metadata(),
            data: gate::Gate::data(),
        }
    }
}

impl LiveRules {
    pub(crate) fn get(&self) -> Arc<Rules> {
        self.rules.borrow().clone()
    }

    pub(crate) fn strict(&self) -> Arc<[String]> {
        self.strict.borrow().clone()
    }

    pub(crate) fn reserved(&self) -> Arc<ReservedGids> {
        self.reserved.borrow().clone()
    }

    pub(crate) fn offer(&self, rules: Rules, strict: &[String], reserved: ReservedGids) {
        if rules.version > self.get().version {
            self.strict.send_replace(strict.into());
            self.reserved.send_replace(Arc::new(reserved));
            self.rules.send_replace(Arc::new(rules));
        }
    }
}
