//! Passes strict policies on from inputs to what is derived from them.

use std::collections::BTreeMap;

use weft_client::fs::Fs;
use weft_client::inheritance::{Governing, Inherited};
use weft_client::{Ino, Volume};

use crate::error::{At, Error, Result};

/// Begins the stored input of a policy that a logged model has only because it is attached to its run.
const OF_RUN: &str = "its run at ";

/// The policies of the object at a path, which may be in a snapshot.
pub async fn governing(fs: &Fs, path: &str) -> Result<Governing> {
    let resolved = fs.locate(path).await?;
    let found = resolved.volume.governing(fs.cred(), &[resolved.found.ino]).await.at(path)?.pop().flatten();
    found.ok_or_else(|| Error::NotFound(format!("{path} does not exist")))
}

/// A run's policy for its logged model. Like an attached one, it passes on from there only while it is strict.
pub(crate) fn of_run(policy: &str, run: &str) -> Inherited {
    Inherited::new(policy, &format!("{OF_RUN}{run}"))
}

/// The policies of some inputs, each with the first input that has it.
#[derive(Clone, Debug, Default)]
pub struct InputPolicies {
    strict: BTreeMap<String, String>,
    other: BTreeMap<String, String>,
}

impl InputPolicies {
    /// Adds the file or directory at `path`, which people know as `input`.
    pub async fn add_path(&mut self, fs: &Fs, path: &str, input: &str) -> Result<()> {
        self.add(fs, &governing(fs, path).await?, input).await
    }

    /// Adds an input whose policies are known.
    pub async fn add(&mut self, fs: &Fs, governing: &Governing, input: &str) -> Result<()> {
        for policy in governing.attached.iter().chain(&governing.strict) {
            let mut passes_on = governing.strict.contains(policy);
            if passes_on && is_only_of_run(governing, policy) {
                passes_on = Box::pin(fs.client().strict_policies()).await?.contains(policy);
            }

            let list = if passes_on { &mut self.strict } else { &mut self.other };
            list.entry(policy.clone()).or_insert_with(|| input.into());
        }
        Ok(())
    }

    /// Passes on those that are not strict as well, unless they are `present` at the target.
    pub(crate) fn pass_on_except(&mut self, present: &[String]) {
        self.other.retain(|policy, _| !present.contains(policy));
        self.strict.append(&mut self.other);
    }

    /// Passes on a strict policy that an input may have.
    pub(super) fn assume(&mut self, policy: &str, input: &str) {
        self.strict.entry(policy.into()).or_insert_with(|| input.into());
    }

    pub(crate) fn passes_on(&self, policy: &str) -> bool {
        self.strict.contains_key(policy)
    }

    /// What a derived directory inherits.
    pub fn inherited(&self) -> Vec<Inherited> {
        self.strict.iter().map(|(policy, input)| Inherited::new(policy, input)).collect()
    }

    /// Lets a directory inherit them. Call it before anything derived is stored there.
    pub async fn apply(&self, fs: &Fs, volume: &Volume, dir: Ino) -> Result<()> {
        if !self.strict.is_empty() {
            volume.inherit(fs.cred(), dir, self.inherited()).await?;
        }
        Ok(())
    }

    /// One warning, if an input has a policy that `target` neither inherits nor has among those `present`.
    pub fn warning(&self, target: &str, present: &[String]) -> Option<String> {
        let is_left = |policy: &String| !present.contains(policy) && !self.strict.contains_key(policy);
        let (policy, input) = self.other.iter().find(|(policy, _)| is_left(policy))?;
        Some(format!(
            "{input} is under policy {policy}, and {target} is not: after `weft policy set {policy} --strict` it would be"
        ))
    }
}

fn is_only_of_run(governing: &Governing, policy: &str) -> bool {
    let mut entries = governing.inherited.iter().filter(|each| each.policy == policy).peekable();
    entries.peek().is_some() && entries.all(|each| each.input.starts_with(OF_RUN))
}
