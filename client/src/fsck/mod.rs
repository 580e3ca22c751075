//! Online consistency check. It is read-only and does not block other clients.
//!
//! The leader of each group audits its records. Every referenced chunk must be present on every serving member of its
//! placement group. A deep check also compares the metadata replicas at one log position, and verifies the checksums of
//! every chunk replica. The cluster keeps changing during the check, so each suspected problem is rechecked before it
//! is reported.

mod census;
mod chunks;
mod cursor;
mod groups;
mod objects;
mod report;
mod rpc;
mod suspects;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use weft_core::ids::{GroupId, SpaceId};
use weft_core::refusal::Refusal;

pub use census::Census;
pub use report::{
    DamageKind, DamagedChunk, DamagedFile, Degraded, DigestReport, FsckReport, GroupAudit, ReplicaDigest, Surplus,
    Verdict,
};

use crate::client::Client;
#[doc(hidden)]
#[allow(deprecated)]
pub use crate::deprecated::{Watch, WhatIsWrong};
use crate::error::{Error, Result};
use rpc::Rpc;

/// The scope and depth of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FsckOptions {
    /// The names of the volumes to check; all volumes if empty.
    pub volumes: Vec<String>,
    /// Also verify the checksums of every chunk, and compare the metadata replicas.
    pub deep: bool,
    /// Maximum verification rate of each server, in bytes per second; 0 means unlimited.
    pub bytes_per_s: u64,
}

/// The progress of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FsckProgress {
    /// The current phase.
    pub what: String,
    /// Records or chunks checked so far.
    pub done: u64,
    /// Total size of the chunks checked so far, in bytes.
    pub bytes: u64,
}

/// A progress callback.
pub type ProgressCallback<'a> = &'a (dyn Fn(FsckProgress) + Send + Sync);

/// The groups and spaces that a check covers.
struct Scope {
    /// The group of each space.
    spaces: BTreeMap<SpaceId, GroupId>,
    groups: BTreeSet<GroupId>,
    /// Whether only part of the cluster is checked.
    partial: bool,
}

impl Client {
    /// Checks a running cluster. Anything that could not be checked is listed in the report.
    ///
    /// # Errors
    /// A named volume does not exist, or no node replied.
    pub async fn fsck(&self, options: &FsckOptions, watch: ProgressCallback<'_>) -> Result<FsckReport> {
        self.run_fsck(options, watch).await
    }

    fn run_fsck<'a>(
        &'a self,
        options: &'a FsckOptions,
        watch: ProgressCallback<'a>,
    ) -> BoxFuture<'a, Result<FsckReport>> {
        Box::pin(async move {
            self.shared.open()?;
            let map = self.refresh_map().await?;
            let partial = !options.volumes.is_empty();
            if let Some(missing) = options.volumes.iter().find(|name| !map.volumes.iter().any(|v| v.name == **name)) {
                return Err(Error::Refused(Refusal::NoVolume { what: missing.clone() }));
            }

            let mut scope = Scope { spaces: BTreeMap::new(), groups: BTreeSet::new(), partial };
            for volume in map.volumes.iter().filter(|volume| volume.ready || volume.is_retained()) {
                if !partial || options.volumes.contains(&volume.name) {
                    scope.spaces.insert(volume.space, volume.group);
                    scope.groups.insert(volume.group);
                }
            }
            if !partial {
                scope.groups.extend(map.groups.iter().map(|group| group.id));
            }

            let rpc = Rpc::new(Arc::clone(&self.shared));
            let mut report = FsckReport { deep: options.deep, ..FsckReport::default() };
            for group in &scope.groups {
                groups::audit(&rpc, *group, &scope, &mut report, watch).await;
                if options.deep {
                    groups::compare(&rpc, *group, &mut report, watch).await;
                }
            }

            let suspects = chunks::check(&rpc, &scope, options, &mut report, watch).await?;
            suspects::recheck(&rpc, &scope, suspects, &mut report, watch).await?;

            for (space, group) in &scope.spaces {
                match objects::check(&rpc, *group, *space, options, &mut report, watch).await {
                    Ok(()) => {}
                    Err(_) if self.predates_locators().await => break,
                    Err(error) => {
                        let name = map.volumes.iter().find(|volume| volume.space == *space).map(|volume| &volume.name);
                        report
                            .unseen(format!("the tiered chunks of volume {}: {error}", name.map_or("?", |name| name)));
                    }
                }
            }

            suspects::find_files(&rpc, &scope, &mut report, watch).await;
            Ok(report)
        })
    }
}
