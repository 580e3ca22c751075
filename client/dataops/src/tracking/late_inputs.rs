//! Passes the strict policies of a run's new input on to the run's earlier results, by a breadth-first search.

use std::collections::{BTreeSet, VecDeque};

use futures::future::BoxFuture;

use super::inheritance::models_of;
use super::{ModelId, Run, RunId, Tracking};
use crate::error::{Error, Result, optional};
use crate::path::{components, join, split};
use crate::release::{Info, Ledger, State};

/// Bounds the document of a run whose model is in daily use.
const MAX_CONSUMERS: usize = 1000;

/// The directories of an input and of its result. Each result inherits from its own input, so that a lift holds.
type Edges = VecDeque<(String, String)>;

impl Tracking {
    /// Notes in the run behind a URI that the run or version in `dir` has it as an input. Does nothing
    /// while no policy is strict.
    pub(crate) fn note_consumer<'a>(&'a self, uri: &'a str, dir: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let client = self.fs.client();
            let id = id_in(uri);
            if id.is_empty() || !client.is_authenticated() || client.strict_policies().await?.is_empty() {
                return Ok(());
            }

            let model = self.readable_model(id).await?;
            let run = model.as_ref().map_or(id, |model| model.run_id.as_str());
            let Ok(run) = run.parse::<RunId>() else { return Ok(()) };
            let note = |run: &mut Run| {
                if run.consumers.len() < MAX_CONSUMERS {
                    run.consumers.insert((dir.to_string(), uri.to_string()));
                }
                Ok(())
            };
            self.note_in_run(run, &note).await
        })
    }

    /// Restricts all results that this user can, and then fails if any is left.
    pub(super) async fn cover_derived(&self, run: &Run) -> Result<()> {
        let mut left = Edges::new();
        let mut errors: Vec<Error> = Vec::new();
        errors.extend(Box::pin(self.add_results_of_run(run, &mut left)).await.err());

        let mut seen = BTreeSet::new();
        while let Some((from, dir)) = left.pop_front() {
            if seen.insert((from.clone(), dir.clone())) {
                errors.extend(self.cover_from(&from, &dir).await.err());
                errors.extend(optional(Box::pin(self.add_results(&dir, &mut left)).await).err());
            }
        }

        if errors.is_empty() {
            return Ok(());
        }
        if let Some(at) = errors.iter().position(|error| !error.is_denied()) {
            return Err(errors.swap_remove(at));
        }
        let causes: Vec<String> = errors.iter().map(Error::to_string).collect();
        Err(Error::Denied(format!(
            "the inputs are logged, but results of the run may be open until a governor repeats \
             `weft policy set NAME --strict`: {}",
            causes.join("; ")
        )))
    }

    /// The results of a logged model are noted in its run.
    async fn add_results(&self, dir: &str, left: &mut Edges) -> Result<()> {
        let (parent, name) = split(dir);
        if let Ok(id) = name.parse::<RunId>() {
            let run = self.run(id).await?;
            return self.add_results_of_run(&run, left).await;
        }

        let Ok(version) = name.parse::<u64>() else { return Ok(()) };
        let dependents = Ledger::open(&self.fs, parent).await?.dependents(version).await?;
        for each in dependents {
            if each.state == State::Published {
                left.push_back((dir.to_string(), join(&each.path, each.version)));
            }
        }
        Ok(())
    }

    async fn add_results_of_run(&self, run: &Run, left: &mut Edges) -> Result<()> {
        let own = self.run_path(run.id);
        for model in models_of(run) {
            left.push_back((own.clone(), self.logged_model_path(model)));
        }

        for name in &run.registered_models {
            let Some(model) = optional(self.registered_model(name).await)? else { continue };
            for version in model.versions {
                if version.registration.run_id == run.id.to_string() && version.details.provenance.origin.is_none() {
                    left.push_back((own.clone(), version.details.release.directory()));
                }
            }
        }

        for (dir, uri) in &run.consumers {
            // Unlike the id of a run, the path of a version can be used again.
            if split(dir).1.parse::<RunId>().is_err() {
                let found = optional(Info::read_with_provenance(&self.fs, dir).await)?;
                if found.is_none_or(|(_, provenance)| !provenance.external_inputs.contains(uri)) {
                    continue;
                }
            }
            let from = id_in(uri).parse::<ModelId>().map_or_else(|_| own.clone(), |id| self.logged_model_path(id));
            left.push_back((from, dir.clone()));
        }
        Ok(())
    }
}

/// The first component of a `runs:` or `models:` URI. Empty for any other.
fn id_in(uri: &str) -> &str {
    match uri.split_once(':') {
        Some(("runs" | "models", rest)) => components(rest).next().unwrap_or_default(),
        _ => "",
    }
}
