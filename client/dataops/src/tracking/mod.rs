//! Experiment tracking with MLflow's data model: experiments, runs, logged models, and a registry of releases.
//!
//! All state is in files, so policies, snapshots and mirrors apply, and any number of processes can serve one run.
//! `docs/internals/tracking.md` describes the layout.

mod artifacts;
mod claim;
mod cleared;
mod dataset_source;
mod datasets;
mod deep_matches;
mod experiment;
pub mod filter;
mod imports;
pub(crate) mod inheritance;
mod late_inputs;
mod locations;
mod logged_model;
mod metrics;
mod names;
mod prefixes;
mod register;
mod registry;
mod removed;
mod run;
mod runs;
mod search;
mod sources;
mod suffixes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use weft_client::fs::Fs;

pub(crate) use self::dataset_source::spark_paths;
pub use self::datasets::Dataset;
pub use self::experiment::Experiment;
pub(crate) use self::experiment::{BY_NAME, DOCUMENT as EXPERIMENT_DOCUMENT};
pub(crate) use self::locations::{Candidate, possible_paths};
pub use self::logged_model::{LoggedModel, ModelStatus};
pub use self::metrics::{Metric, Number, Point, Subject};
pub use self::names::{ExperimentId, ModelId, RunId};
pub use self::register::NewVersion;
pub use self::registry::{RegisteredModel, Stage, Version};
pub use self::run::{Batch, NAME_TAG, NOTE_TAG, PARENT_TAG, Run, Status};
pub use self::search::{DatasetFilter, Order, Page, Search, View};
pub(crate) use self::sources::{experiment_of, source_path};
pub(crate) use self::suffixes::{is_url, local_path, suffixes};
use crate::RevisionCache;
use crate::error::Result;
use crate::path;

/// Parameters or tags.
pub type Pairs = BTreeMap<String, String>;

/// The version of the documents' layout.
const FORMAT: u32 = 1;
/// An empty file in the directory of an experiment, run or logged model. Deleting removes it, which needs no quota.
const ACTIVE: &str = "active";
/// Requests in flight in one search.
const CONCURRENCY: usize = 32;

/// The directories that hold experiments, registered models and datasets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Roots {
    /// `/experiments` by default.
    pub experiments: String,
    /// `/models` by default.
    pub models: String,
    /// `/datasets` by default.
    pub datasets: String,
    /// The directory of the S3 buckets that inputs may name. `/` by default.
    pub buckets: String,
}

impl Roots {
    /// Fails unless the paths are absolute.
    pub fn new(experiments: &str, models: &str, datasets: &str) -> Result<Roots> {
        Ok(Roots {
            experiments: path::normalize(experiments)?,
            models: path::normalize(models)?,
            datasets: path::normalize(datasets)?,
            buckets: "/".into(),
        })
    }
}

impl Default for Roots {
    fn default() -> Roots {
        Roots {
            experiments: "/experiments".into(),
            models: "/models".into(),
            datasets: "/datasets".into(),
            buckets: "/".into(),
        }
    }
}

/// Experiments and registered models, as one user sees them. Cloning is cheap.
#[derive(Clone)]
pub struct Tracking {
    fs: Fs,
    roots: Arc<Roots>,
    cache: Arc<RevisionCache>,
    /// A hash of the user and the idempotency key.
    request_id: Option<String>,
    /// When the object that is being imported was created.
    import_ms: Option<i64>,
    /// Its id on the former server.
    import_id: Option<String>,
}

impl Tracking {
    /// Different users can share one cache.
    pub fn new(fs: Fs, roots: Arc<Roots>, cache: Arc<RevisionCache>) -> Tracking {
        Tracking { fs, roots, cache, request_id: None, import_ms: None, import_id: None }
    }

    /// The namespace.
    pub fn fs(&self) -> &Fs {
        &self.fs
    }

    /// Where things are.
    pub fn roots(&self) -> &Roots {
        &self.roots
    }
}

/// Unix milliseconds, as MLflow counts time.
pub fn now_ms() -> i64 {
    ms_of(SystemTime::now())
}

fn ms_of(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

/// About the memory that they take.
fn footprint(pairs: &Pairs) -> usize {
    pairs.iter().map(|(key, value)| key.len() + value.len() + 112).sum()
}
