//! Passes the strict policies of a run's new input on to the run's earlier results, by a breadth-first search.

use std::collections::{BTreeSet, VecDeque};

use super::inheritance::models_of;
use super::{RunId, Tracking};
use crate::error::{Error, Result, optional};
use crate::governance::consumers;
use crate::governance::inheritance::governing;
use crate::path::{join, split};
use crate::release::{Dependent, Ledger, State};

/// The most that one error names.
const MAX_CAUSES: usize = 10;

#[derive(Default)]
struct Search {
    /// The directories of an input and of its result. Each result inherits from its own input, so that a lift holds.
    left: VecDeque<(String, String)>,
    /// The directories whose results are queued, each with the policies that it had then.
    seen: BTreeSet<(String, Vec<String>)>,
    errors: Vec<Error>,
}

impl Tracking {
    /// Restricts all results that this user can, and then fails if any may be left.
    pub(super) async fn cover_derived(&self, run: RunId) -> Result<()> {
        let own = self.run_path(run);
        let mut search = Search::default();
        Box::pin(self.add_results(&own, &mut search)).await?;

        let mut postponed = BTreeSet::new();
        while let Some((from, dir)) = search.left.pop_front() {
            let Err(error) = Box::pin(self.cover_result(&from, &dir, &mut search)).await else { continue };
            // A copy in a clone is refused until its original has inherited.
            if !error.is_denied() && !error.is_transient() && postponed.insert((from.clone(), dir.clone())) {
                search.left.push_back((from, dir));
            } else {
                search.errors.push(error);
            }
        }

        let mut errors = search.errors;
        if errors.is_empty() {
            return Ok(());
        }
        if let Some(at) = errors.iter().position(Error::is_transient) {
            return Err(errors.swap_remove(at));
        }

        let policies = governing(&self.fs, &own).await?.strict;
        let commands: Vec<String> = policies.iter().map(|name| format!("`weft policy set {name} --strict`")).collect();
        let causes: Vec<String> = errors.iter().take(MAX_CAUSES).map(Error::to_string).collect();
        Err(Error::Denied(format!(
            "the inputs are logged, but results of the run may be open. A governor must run {}, and attach the policy \
             to any of these that stays open: {}",
            commands.join(" and "),
            causes.join("; ")
        )))
    }

    async fn cover_result(&self, from: &str, dir: &str, search: &mut Search) -> Result<()> {
        let needed = governing(&self.fs, from).await?.strict;
        let present = governing(&self.fs, dir).await?;
        let covered = self.cover_from(from, dir).await;
        // An attached policy is enough where this user cannot add an inherited one.
        if !needed.iter().all(|policy| present.strict.contains(policy) || present.attached.contains(policy)) {
            covered?;
        }

        let added = Box::pin(self.add_results(dir, search)).await;
        search.errors.extend(added.err());
        Ok(())
    }

    async fn add_results(&self, dir: &str, search: &mut Search) -> Result<()> {
        let policies = governing(&self.fs, dir).await?.strict;
        if policies.is_empty() || !search.seen.insert((dir.to_string(), policies.clone())) {
            return Ok(());
        }

        for consumer in consumers::lacking(&self.fs, dir, &policies).await? {
            match consumer {
                Ok(path) => search.left.push_back((dir.to_string(), path)),
                Err(error) => search.errors.push(error),
            }
        }

        let (parent, name) = split(dir);
        if let Ok(id) = name.parse::<RunId>() {
            if dir != self.run_path(id) {
                return Err(Error::Conflict(format!("the logged models of {dir} are outside this gateway")));
            }
            let run = self.run(id).await?;
            for model in models_of(&run) {
                let path = self.logged_model_path(model);
                if optional(self.fs.metadata(&path).await)?.is_some() {
                    search.left.push_back((dir.to_string(), path));
                }
            }
        } else if let Ok(version) = name.parse::<u64>() {
            let dependents = Ledger::open(&self.fs, parent).await?.await_dependents(version).await?;
            for Dependent { path, version, state } in dependents {
                if state == State::Published {
                    search.left.push_back((dir.to_string(), join(&path, version)));
                } else {
                    search.errors.push(Error::Conflict(format!("{path}@{version} is out of reach")));
                }
            }
        }
        Ok(())
    }
}
