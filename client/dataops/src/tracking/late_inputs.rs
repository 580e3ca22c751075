//! Passes the strict policies of a run's new input on to the run's earlier results, by a breadth-first search.
//!
//! Only the cluster's search of all volumes finds the results that the index of dependents lacks. If the run may have
//! any, the call waits for that search. Otherwise a deferred one checks this one.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::TryStreamExt;
use tokio::time::Instant;
use weft_client::governance::Change;

use super::inheritance::models_of;
use super::runs::{self, ARTIFACTS};
use super::{Run, RunId, Status, Tracking};
use crate::dir::Dir;
use crate::error::{Error, Result, optional};
use crate::governance::consumers;
use crate::governance::inheritance::{InputPolicies, governing};
use crate::path::{join, split};
use crate::release::{Dependent, Ledger, State};

/// The most that one error names.
const MAX_CAUSES: usize = 10;
/// Below the usual timeout of a proxy.
const SEARCH_WAIT: Duration = Duration::from_secs(50);
const SEARCH_POLL: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Search {
    /// The directories of an input and of its result. Each result inherits from its own input, so that a lift holds.
    left: VecDeque<(String, String)>,
    /// The directories whose results are queued, each with the policies that it had then.
    seen: BTreeSet<(String, Vec<String>)>,
    /// The pairs that have been queued again.
    postponed: BTreeSet<(String, String)>,
    /// The highest among the runs that it has reached.
    unindexed: Unindexed,
    errors: Vec<Error>,
    /// One of the errors is about a result that exists, and lacks a policy.
    has_open_result: bool,
}

/// Whether a run has results that the index of dependents lacks.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Unindexed {
    /// The cluster has counted none since the run was created, and the run has no output.
    #[default]
    None,
    /// The same, but it has output.
    Unlikely,
    Possible,
}

impl Tracking {
    /// Restricts all results that this user can, and reports any that may be left. `recorded` is the outcome of
    /// storing the inputs, whose policies the run has inherited in any case.
    pub(super) async fn cover_derived(&self, dir: &Dir, inputs: &InputPolicies, recorded: Result<Run>) -> Result<()> {
        let policies: BTreeSet<String> = inputs.inherited().into_iter().map(|each| each.policy).collect();
        let covered = match recorded {
            Ok(run) if !policies.is_empty() => Box::pin(self.cover_or_report(dir, &run, &policies)).await,
            other => other.map(drop),
        };

        if covered.is_err()
            && let Err(error) = self.mark_uncovered(&policies).await
        {
            tracing::warn!(%error, "results of {} may be open, and the governors were not told", dir.path);
        }
        covered
    }

    /// A policy is covered once: later results inherit it when they are made.
    async fn cover_or_report(&self, dir: &Dir, run: &Run, policies: &BTreeSet<String>) -> Result<()> {
        let attached = governing(&self.fs, &dir.path).await?.attached;
        let mut new = policies - &run.covered_policies;
        new.retain(|policy| !attached.contains(policy));
        if new.is_empty() {
            return Ok(());
        }

        let Search { mut errors, has_open_result, unindexed, .. } = Box::pin(self.cover_indexed(&dir.path)).await;
        if let Some(at) = errors.iter().position(Error::is_transient) {
            return Err(errors.swap_remove(at));
        }

        if errors.is_empty() {
            Box::pin(self.cover_unindexed(dir, run, &new, unindexed)).await?;
        } else if has_open_result || !self.was_searched(run, &new).await? {
            self.ask_for_search(dir, run.id, &new).await?;
            let causes: Vec<String> = errors.iter().take(MAX_CAUSES).map(Error::to_string).collect();
            let advice = format!(", and attach the policy to any of these that stays open: {}", causes.join("; "));
            return Err(not_covered(&new, &advice));
        }

        let note = |run: &mut Run| {
            run.covered_policies.extend(new.iter().cloned());
            Ok(())
        };
        runs::update(dir, run.id, &note).await.map(drop)
    }

    async fn cover_unindexed(&self, dir: &Dir, run: &Run, new: &BTreeSet<String>, unindexed: Unindexed) -> Result<()> {
        match unindexed {
            Unindexed::None => Ok(()),
            Unindexed::Unlikely => {
                for policy in new {
                    Box::pin(self.fs.client().govern(Change::DeferSearch { policy: policy.clone() })).await?;
                }
                Ok(())
            }
            Unindexed::Possible => {
                self.ask_for_search(dir, run.id, &(new - &run.reported_policies)).await?;
                self.await_search(new).await
            }
        }
    }

    /// Waits for the searches that have been asked for by now.
    async fn await_search(&self, policies: &BTreeSet<String>) -> Result<()> {
        let deadline = Instant::now() + SEARCH_WAIT;
        let mut due = Box::pin(self.fs.client().visible_uncovered_policies()).await?;
        due.retain(|(policy, _)| policies.contains(policy));

        while !due.is_empty() {
            if Instant::now() >= deadline {
                return Err(not_covered(policies, ""));
            }
            tokio::time::sleep(SEARCH_POLL).await;

            let progress = Box::pin(self.fs.client().search_progress()).await?;
            due.retain(|(policy, events)| progress.iter().any(|(name, (_, done))| name == policy && done < events));
        }
        Ok(())
    }

    async fn unindexed(&self, dir: &str, run: &Run) -> Result<Unindexed> {
        // Even a run without output may have nested runs.
        if Box::pin(self.fs.client().index_stamp()).await? != run.index_stamp {
            return Ok(Unindexed::Possible);
        }

        let has_ended = !matches!(run.status, Status::Running | Status::Scheduled) || run.end_ms.is_some();
        let mut has_output = has_ended || !run.metrics.is_empty() || run.artifact_location.is_some();
        has_output |= !models_of(run).is_empty();
        if !has_output && let Some(mut entries) = optional(self.fs.read_dir(&join(dir, ARTIFACTS)).await)? {
            has_output = entries.try_next().await?.is_some();
        }
        Ok(if has_output { Unindexed::Unlikely } else { Unindexed::None })
    }

    /// The note follows the mark, so a noted policy without a mark has been searched since.
    async fn ask_for_search(&self, dir: &Dir, id: RunId, policies: &BTreeSet<String>) -> Result<()> {
        self.mark_uncovered(policies).await?;
        let note = |run: &mut Run| {
            run.reported_policies.extend(policies.iter().cloned());
            Ok(())
        };
        runs::update(dir, id, &note).await.map(drop)
    }

    async fn was_searched(&self, run: &Run, policies: &BTreeSet<String>) -> Result<bool> {
        let due = Box::pin(self.fs.client().visible_uncovered_policies()).await?;
        Ok(policies.is_subset(&run.reported_policies) && due.iter().all(|(policy, _)| !policies.contains(policy)))
    }

    async fn mark_uncovered(&self, policies: &BTreeSet<String>) -> Result<()> {
        for policy in policies {
            Box::pin(self.fs.client().govern(Change::MarkUncovered { policy: policy.clone() })).await?;
        }
        Ok(())
    }

    async fn cover_indexed(&self, run: &str) -> Search {
        let mut search = Search::default();
        let added = Box::pin(self.add_results(run, &mut search)).await;
        search.errors.extend(added.err());

        while let Some((from, dir)) = search.left.pop_front() {
            let covered = Box::pin(self.cover_result(&from, &dir, &mut search)).await;
            search.errors.extend(covered.err());
        }
        search
    }

    async fn cover_result(&self, from: &str, dir: &str, search: &mut Search) -> Result<()> {
        let needed = governing(&self.fs, from).await?.strict;
        let present = governing(&self.fs, dir).await?;
        let covered = self.cover_from(from, dir).await;
        // An attached policy is enough where this user cannot add an inherited one.
        let is_closed =
            needed.iter().all(|policy| present.strict.contains(policy) || present.attached.contains(policy));
        if !is_closed && let Err(error) = covered {
            // A copy in a clone is refused until its original has inherited.
            let pair = (from.to_string(), dir.to_string());
            if !error.is_denied() && !error.is_transient() && search.postponed.insert(pair.clone()) {
                search.left.push_back(pair);
                return Ok(());
            }
            search.has_open_result = true;
            return Err(error);
        }

        Box::pin(self.add_results(dir, search)).await
    }

    async fn add_results(&self, dir: &str, search: &mut Search) -> Result<()> {
        let policies = governing(&self.fs, dir).await?.strict;
        if policies.is_empty() || !search.seen.insert((dir.to_string(), policies.clone())) {
            return Ok(());
        }

        search.add(dir, consumers::lacking(&self.fs, dir, &policies).await?);

        let (parent, name) = split(dir);
        if let Ok(id) = name.parse::<RunId>() {
            if dir != self.run_path(id) {
                return Err(Error::Conflict(format!("the logged models of {dir} are outside this gateway")));
            }
            let run = self.run(id).await?;
            search.unindexed = search.unindexed.max(Box::pin(self.unindexed(dir, &run)).await?);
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

        // A directory above runs without output has passed on nothing of them.
        if search.unindexed != Unindexed::None {
            search.add(dir, Box::pin(consumers::lacking_above(&self.fs, dir, &policies)).await?);
        }
        Ok(())
    }
}

impl Search {
    fn add(&mut self, input: &str, consumers: Vec<Result<String>>) {
        for consumer in consumers {
            match consumer {
                Ok(path) => self.left.push_back((input.to_string(), path)),
                Err(error) => self.errors.push(error),
            }
        }
    }
}

fn not_covered(policies: &BTreeSet<String>, advice: &str) -> Error {
    let commands: Vec<String> = policies.iter().map(|name| format!("`weft policy set {name} --strict`")).collect();
    Error::Denied(format!(
        "the inputs are logged, but results of the run may be open. The cluster searches for them: repeat the call \
         later. If it keeps failing, a governor must run {}{advice}",
        commands.join(" and ")
    ))
}
