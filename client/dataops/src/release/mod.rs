//! Releases: numbered, immutable versions of models, datasets, environments and reports.

mod alias;
mod annotate;
mod comments;
mod commit;
pub(crate) mod content;
mod dependents;
mod diff;
mod draft;
mod earlier_pins;
mod erase;
mod exclude;
mod former;
mod hashed_id;
mod history;
mod identity;
mod inputs;
mod ledger;
mod list;
pub(crate) mod listing;
mod local;
mod manifest;
mod mount_search;
mod origins;
mod partial;
mod pending;
mod pins;
pub(crate) mod private;
mod protect;
mod prune;
mod publish;
mod query;
mod read_back;
mod reference;
mod register;
mod resolve;
mod retire;
mod run_copy;
mod run_search;
mod siblings;
mod source;
mod staging;
pub(crate) mod tables;
mod tags;
mod tree;
mod upload;
mod uploads;
mod wanted;
mod watch;
pub(crate) mod whereabouts;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;

pub use self::alias::AliasChange;
pub use self::annotate::{Annotation, Details};
pub(crate) use self::commit::version_of_commit;
pub use self::commit::{Change, Commit, Tree};
pub(crate) use self::dependents::{Dependent, State};
pub use self::diff::{Diff, FileChange, ValueChange};
pub use self::draft::{Packaging, PublishPlan};
pub use self::earlier_pins::hold_earlier_pins;
pub use self::erase::{ErasePlan, Erasure, Holder, HolderKind};
pub(crate) use self::hashed_id::is_hashed_id;
pub use self::history::{Action, Event};
pub use self::inputs::{Input, ReleaseId};
pub(crate) use self::ledger::{FileLock, Ledger, user_name};
pub use self::list::Summary;
pub use self::local::Mismatch;
pub use self::manifest::{Content, Entry, Git, Info, MANIFEST, Manifest, Provenance, Publisher, Registration};
pub use self::prune::{Needed, PruneOptions, Pruned};
pub use self::publish::{PublishOptions, Published};
pub use self::query::{Filter, Query};
pub(crate) use self::reference::LATEST;
pub use self::reference::{Ref, Reference};
pub use self::source::Source;
pub(crate) use self::tags::Tags;
pub use self::watch::{Notice, Watcher};
use crate::error::Result;
use crate::governance::inputs::Origins;
use crate::progress::Progress;

/// What a release is. All kinds work alike, and a path holds one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A trained model.
    Model,
    /// A dataset.
    Dataset,
    /// A lock file of uv, pip or conda, or an OCI image layout.
    Env,
    /// HTML, Markdown or an executed notebook.
    Report,
}

impl Kind {
    /// The name of the kind, which is also that of its command.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Model => "model",
            Kind::Dataset => "dataset",
            Kind::Env => "env",
            Kind::Report => "report",
        }
    }

    /// Whether a local copy has the manifest by default. A program that reads a dataset would take it for data.
    pub fn copies_manifest(self) -> bool {
        self != Kind::Dataset
    }

    /// The kind with this name.
    pub fn parse(name: &str) -> Option<Kind> {
        [Kind::Model, Kind::Dataset, Kind::Env, Kind::Report].into_iter().find(|kind| kind.name() == name)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One version.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Release {
    /// The path that holds all versions.
    pub path: String,
    /// The aliases that point to it, including `latest`.
    pub aliases: Vec<String>,
    /// Its manifest, without the list of files.
    #[serde(flatten)]
    pub info: Info,
}

impl Release {
    /// The version's directory in the cluster.
    pub fn directory(&self) -> String {
        crate::path::join(&self.path, self.info.version)
    }

    /// What another release records to depend on this one.
    pub fn id(&self) -> ReleaseId {
        let Info { kind, version, digest, .. } = &self.info;
        ReleaseId { path: self.path.clone(), kind: *kind, version: *version, digest: digest.clone() }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.path, self.info.version)
    }
}

/// The releases of one kind, as one user sees them. Cloning is cheap.
#[derive(Clone)]
pub struct Releases {
    fs: Fs,
    kind: Kind,
    progress: Arc<dyn Progress>,
    packaging: Packaging,
    registration: Option<Box<Registration>>,
    origins: Arc<Origins>,
}

impl Releases {
    /// The releases of `kind` in a namespace.
    pub fn new(fs: Fs, kind: Kind) -> Releases {
        Releases {
            fs,
            kind,
            progress: Arc::new(()),
            packaging: Packaging::default(),
            registration: None,
            origins: Arc::default(),
        }
    }

    /// The releases of the kind that a path holds.
    pub async fn at(fs: Fs, path: &str) -> Result<Releases> {
        let kind = Ledger::open(&fs, path).await?.kind;
        Ok(Releases::new(fs, kind))
    }

    /// Reports the bytes that are published, fetched or verified.
    #[must_use]
    pub fn with_progress(self, progress: Arc<dyn Progress>) -> Releases {
        Releases { progress, ..self }
    }

    /// Sets which entries of a source are published.
    #[must_use]
    pub fn with_packaging(self, packaging: Packaging) -> Releases {
        Releases { packaging, ..self }
    }

    /// Records this with what is published. The source is taken as it is, even if it has a `.weftignore`.
    pub(crate) fn registering(self, registration: Registration) -> Releases {
        Releases { registration: Some(Box::new(registration)), ..self }
    }

    /// The namespace.
    pub fn fs(&self) -> &Fs {
        &self.fs
    }

    /// The version that a reference names now.
    pub async fn show(&self, reference: &Reference) -> Result<Release> {
        self.ledger(&reference.path).await?.release(&reference.at).await
    }

    /// The files of a version, in order of their paths.
    pub async fn files(&self, release: &Release) -> Result<Vec<Entry>> {
        Ok(Manifest::read(&self.fs, &release.directory()).await?.files)
    }

    /// Everything that happened to a path, oldest first.
    pub async fn history(&self, path: &str) -> Result<Vec<Event>> {
        self.ledger(path).await?.history().await
    }

    pub(crate) async fn ledger(&self, path: &str) -> Result<Ledger> {
        Ledger::open(&self.fs, path).await?.of_kind(self.kind)
    }
}
