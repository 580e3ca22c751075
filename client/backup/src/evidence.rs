//! A second copy of the records by which a backup amends older ones. It shares no object with its backup, and outlasts
//! it until a later one takes its place.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_core::ids::SpaceId;
use weft_core::image::Record;
use weft_core::image::amend::amending_keys;

use crate::error::{Error, Result, damage};
use crate::format::{Change, EVIDENCE, Evidence, Manifest};
use crate::history::{History, Made};
use crate::lock::Lock;
use crate::repository::Repository;
use crate::transfer::Transfer;

/// The backups after a given one.
#[derive(Default)]
pub(crate) struct Successors {
    /// The oldest first. One with an error has left no evidence.
    pub(crate) made: Vec<Made>,
    /// The ids of those that have only unreadable evidence, with the causes.
    pub(crate) unreadable: Vec<(String, Error)>,
}

impl Repository {
    /// Returns the object's size.
    pub(crate) async fn write_evidence(&self, id: &str, manifest: &Manifest, records: Vec<Record>) -> Result<u64> {
        let evidence = Evidence {
            manifest: Some(Manifest { parts: Vec::new(), ..manifest.clone() }),
            records: records.into_iter().map(|(key, value)| Change { key, value: Some(value) }).collect(),
        };
        self.write(&object(id), evidence, &Transfer::default()).await
    }

    /// Derives damaged evidence from its backup again, if that can be read.
    pub(crate) async fn mend_evidence(&self, id: &str) -> Result<()> {
        let derive = async {
            let manifest = self.manifest(id).await?;
            let mut records = Vec::new();
            for part in &manifest.parts {
                let space = SpaceId(part.space);
                let ranges = amending_keys(space);
                for page in part
                    .pages
                    .iter()
                    .filter(|page| ranges.iter().any(|keys| page.start < keys.end && keys.start < page.end))
                {
                    records.extend(amending(space, &self.read_page(page).await?));
                }
            }
            self.write_evidence(id, &manifest, records).await
        };

        if damage(self.evidence_manifest(id).await)?.is_ok() { Ok(()) } else { damage(derive.await).map(drop) }
    }

    pub(crate) async fn evidence_records(&self, id: &str) -> Result<BTreeMap<Bytes, Bytes>> {
        let evidence: Evidence = self.read(&object(id)).await?;
        Ok(evidence.records.into_iter().filter_map(|record| Some((record.key, record.value?))).collect())
    }

    pub(crate) async fn evidence_manifest(&self, id: &str) -> Result<Manifest> {
        let evidence: Evidence = self.read(&object(id)).await?;
        evidence.manifest.ok_or_else(|| Error::Damaged(object(id)))
    }

    /// Evidence stands in for the manifests that are damaged, lost or removed.
    pub(crate) async fn successors(&self, history: History, wanted: &str) -> Result<Successors> {
        // A listing may omit an object.
        let mut orphans = self.store.list(EVIDENCE).await?;
        orphans.extend(self.store.list(EVIDENCE).await?);

        let mut found = Successors::default();
        let mut is_later = false;
        for Made { id, mut manifest } in history.0 {
            orphans.remove(&id);
            if !is_later {
                is_later = id == wanted;
                continue;
            }

            if manifest.is_err() {
                manifest = self.evidence_manifest(&id).await;
            }
            match manifest {
                Err(error) if !matches!(error, Error::Missing(_)) => found.unreadable.push((id, error)),
                manifest => found.made.push(Made { id, manifest }),
            }
        }

        for id in orphans.into_keys() {
            match self.evidence_manifest(&id).await {
                Ok(manifest) if manifest.earlier.iter().any(|earlier| earlier == wanted) => found.insert(id, manifest),
                Ok(_) | Err(Error::Missing(_)) => {}
                Err(error) => found.unreadable.push((id, error)),
            }
        }
        Ok(found)
    }

    /// Deletes the evidence that no `kept` backup needs. Damaged evidence goes only with its backup.
    pub(crate) async fn prune_evidence(&self, kept: &[Made], removed: &[String], lock: &Lock) -> Result<()> {
        let mut orphans = self.store.list(EVIDENCE).await?;
        for made in kept {
            orphans.remove(&made.id);
        }

        for id in orphans.into_keys() {
            let stays = match damage(self.evidence_manifest(&id).await)? {
                Ok(manifest) => is_needed(&id, &manifest, kept)?,
                Err(_) => !removed.contains(&id),
            };
            if !stays {
                lock.check().await?;
                self.store.delete(&object(&id)).await?;
            }
        }
        Ok(())
    }
}

impl Successors {
    /// The sequence number of a removed backup is given out again, so it cannot decide the order.
    fn insert(&mut self, id: String, manifest: Manifest) {
        let is_before = |made: &Made| {
            let began_before = |it: &Manifest| it.has_evidence && (it.roster, &made.id) < (manifest.roster, &id);
            manifest.earlier.contains(&made.id) || made.manifest.as_ref().is_ok_and(began_before)
        };
        let at = self.made.iter().rposition(is_before).map_or(0, |at| at + 1);
        self.made.insert(at, Made { id, manifest: Ok(manifest) });
    }
}

/// Those of a space's records that amend older backups.
pub(crate) fn amending(space: SpaceId, records: &[Record]) -> Vec<Record> {
    let ranges = amending_keys(space);
    records.iter().filter(|(key, _)| ranges.iter().any(|range| range.contains(key))).cloned().collect()
}

/// Whether it amends a kept backup, and its branch keeps no later one.
fn is_needed(id: &str, manifest: &Manifest, kept: &[Made]) -> Result<bool> {
    let branch = (manifest.backup(id)?.cluster.site, manifest.term, manifest.skip);
    for made in kept {
        if let Ok(other) = &made.manifest
            && other.roster > manifest.roster
            && (other.backup(&made.id)?.cluster.site, other.term, other.skip) == branch
        {
            return Ok(false);
        }
    }

    let earlier: BTreeSet<&String> = manifest.earlier.iter().collect();
    Ok(kept.iter().any(|made| earlier.contains(&made.id)))
}

fn object(id: &str) -> String {
    format!("{EVIDENCE}/{id}")
}
