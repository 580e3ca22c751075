//! The releases, runs and topic of a volume in the model. Each version, run and record holds a number of its own.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{MAIN, Model};

/// Paths in each volume.
pub(super) const MODELS: &str = "models/m";
pub(super) const DATASETS: &str = "sets/d";
/// The input of runs. Its one version is never removed.
pub(super) const BASE: &str = "sets/base";
pub(super) const EXPERIMENTS: &str = "experiments";
pub(super) const STREAMS: &str = "streams";

/// What a snapshot keeps, beside the files.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    pub(super) models: Ledger,
    pub(super) datasets: Ledger,
    pub(super) champion: u64,
    /// Whether each run is active, by its number.
    pub(super) runs: BTreeMap<u64, bool>,
    pub(super) records: Vec<u64>,
    /// The number in the one file of the Iceberg table, once it has one.
    pub(super) table: Option<u64>,
    /// The number of records that the one consumer group has committed.
    pub(super) offset: usize,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    /// The number that each version holds.
    pub(super) versions: BTreeMap<u64, u64>,
    /// The number in the last annotation of each version.
    pub(super) annotations: BTreeMap<u64, u64>,
    /// Even if it is retired.
    highest: u64,
    /// How often numbers had skipped at its last publication.
    skips: usize,
}

/// What a model was made from, by the number that it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    Dataset(u64),
    File(u64),
}

/// What no rollback takes back.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// By the model's number.
    pub(super) inputs: BTreeMap<u64, Input>,
    /// The run of each model that was registered from one, by their numbers.
    pub(super) runs: BTreeMap<u64, u64>,
    /// The models that no volume had at some time. A rollback may bring one back, but not its inputs.
    pub(super) ended: BTreeSet<u64>,
    /// The datasets that were erased. Other volumes and snapshots keep their directories, but hand out no file.
    pub(super) erased: BTreeSet<u64>,
    /// The models that have inherited the strict policy.
    pub(super) inheriting: BTreeSet<u64>,
    /// Those from which it was lifted.
    pub(super) lifted: BTreeSet<u64>,
    /// Each user who has read a dataset through the main volume's path, with its version.
    pub(super) readers: BTreeSet<(String, u64)>,
    /// The highest version that each path in the cluster has had.
    pub(super) highest: BTreeMap<String, u64>,
    /// How many numbers each restore or failover has left out.
    pub(super) skips: Vec<u64>,
    pub(super) is_protected: bool,
    /// The one user, beside the administrator, that may read the topic.
    pub(super) stream_policy: Option<&'static str>,
    pub(super) quota_gib: u64,
}

impl Facts {
    /// Whether the strict policy is in force on a model.
    pub(super) fn is_restricted(&self, model: u64) -> bool {
        self.inheriting.contains(&model) && !self.lifted.contains(&model)
    }
}

/// Whether a run names [`BASE`] as its input.
pub(super) fn has_input(run: u64) -> bool {
    !run.is_multiple_of(2)
}

impl Contents {
    pub(super) fn ledger(&mut self, path: &str) -> &mut Ledger {
        if path == MODELS { &mut self.models } else { &mut self.datasets }
    }
}

impl Ledger {
    pub(super) fn holds(&self, number: u64) -> bool {
        self.versions.values().any(|its| *its == number)
    }
}

impl Model {
    /// Returns the new version, and the number that it holds.
    pub(super) fn publish(&mut self, volume: &str, path: &str) -> (u64, u64) {
        let number = self.next_number();
        let highest = self.facts.highest.entry(format!("/{volume}/{path}")).or_default();
        let ledger = self.volumes.get_mut(volume).unwrap().contents.ledger(path);

        let skipped = self.facts.skips.get(ledger.skips..).and_then(<[u64]>::last).unwrap_or(&0);
        ledger.skips = self.facts.skips.len();

        *highest = ledger.highest.max(*highest) + skipped + 1;
        ledger.highest = *highest;
        ledger.versions.insert(*highest, number);
        (*highest, number)
    }

    /// Returns the number of the new run.
    pub(super) fn log_run(&mut self) -> u64 {
        let number = self.next_number();
        self.volume(MAIN).contents.runs.insert(number, true);
        number
    }

    pub(super) fn skip_numbers(&mut self, count: u64) {
        self.facts.skips.push(count);
    }

    pub(super) fn has_model(&self, number: u64) -> bool {
        self.volumes.values().any(|volume| volume.contents.models.holds(number))
    }

    pub(super) fn copies_of_dataset(&self, number: u64) -> usize {
        self.volumes.values().filter(|volume| volume.contents.datasets.holds(number)).count()
    }

    pub(super) fn is_used(&self, dataset: u64) -> bool {
        self.facts.inputs.iter().any(|(model, input)| *input == Input::Dataset(dataset) && self.has_model(*model))
    }

    /// Call it after each step.
    pub(super) fn note_ended(&mut self) {
        let ended: Vec<u64> = self.facts.inputs.keys().copied().filter(|model| !self.has_model(*model)).collect();
        self.facts.ended.extend(ended);
    }

    /// A mirror has one volume, without its snapshots and its audit trail.
    pub(super) fn keep_only(&mut self, name: &str) {
        self.volumes.retain(|other, _| other == name);
        self.volume(name).snapshots.clear();
        self.nested = None;
        self.facts.highest.clear();
        self.facts.readers.clear();

        let is_there = |input: &Input| matches!(input, Input::Dataset(number) if self.copies_of_dataset(*number) > 0);
        let without: Vec<u64> =
            self.facts.inputs.iter().filter(|(_, input)| !is_there(input)).map(|(model, _)| *model).collect();
        self.facts.ended.extend(without);
    }
}
