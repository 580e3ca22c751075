//! Checks that backups can be restored, and records the damage for the next backup.
//!
//! A *pass* reads all objects in the order of a hash of their names. It may be spread over many commands, each of which
//! goes on where the last has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::time::SystemTime;

use futures::{StreamExt, TryStreamExt};
use weft_client::Client;
use weft_core::ids::SiteId;
use weft_core::time::Timestamp;
use xxhash_rust::xxh3::xxh3_64;

use crate::check::{Checker, is_unread};
use crate::error::{Error, Result, damage};
use crate::format::{BACKUPS, CONDITION, CONFIG, Condition, EVIDENCE, INDEX, PAGES};
use crate::index::{Form, Index, Pack};
use crate::lock::Lock;
use crate::repository::{READS, Repository};
use crate::roster::Roster;
use crate::spare::spare_of;
use crate::store::Listed;
use crate::transfer::Transfer;

const PACKS_AT_ONCE: usize = 3;
/// The end of a pass.
const PASS: u64 = 1 << 32;

/// The result of a verification.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Verified {
    /// The ids of the backups that are intact.
    pub intact: Vec<String>,
    /// Those of the others.
    pub damaged: Vec<String>,
    /// What is wrong, once for each object.
    pub faults: BTreeSet<String>,
    /// The paths that a damaged backup has lost, by its id.
    pub lost_paths: BTreeMap<String, Vec<PathBuf>>,
    /// All data has been read since then.
    pub all_read_since: Option<Timestamp>,
    /// The part of the present pass that is done, from 0 to 1.
    pub pass_done: f64,
    condition: Condition,
    /// Whether the latest backup of each cluster is intact.
    latest: BTreeMap<SiteId, bool>,
    /// How many backups lack more than they did when they were made.
    harmed: u32,
}

impl Repository {
    /// Checks that each object of each backup exists and has its size. With `deep`, also reads and authenticates all.
    /// The next backup stores again what was found damaged.
    ///
    /// # Errors
    /// The store cannot be read. Damage is no error.
    pub async fn verify(&self, deep: bool, transfer: &Transfer) -> Result<Verified> {
        self.verify_share(if deep { 1.0 } else { 0.0 }, transfer).await
    }

    /// As [`Repository::verify`], and reads the next `share` of the data, from 0 to 1.
    ///
    /// # Errors
    /// As that. Or the repository cannot record how far a partial pass has come.
    pub async fn verify_share(&self, share: f64, transfer: &Transfer) -> Result<Verified> {
        Lock::reading(&self.store, transfer, async || {
            let mut verified = Verified::default();
            let known = match damage(self.read::<Condition>(CONDITION).await)? {
                Ok(known) => Some(known),
                Err(Error::Missing(_)) => Some(Condition::default()),
                Err(_) => None,
            };
            verified.faults.extend(known.is_none().then(|| Error::Damaged(CONDITION.into()).to_string()));

            let before = known.clone().unwrap_or_default();
            let (span, condition) = advance(&before, share, now_ns());
            verified.condition = condition;
            Box::pin(Job { repository: self, before: &before, span, transfer }.run(&mut verified)).await?;

            let condition = &verified.condition;
            if known.as_ref() != Some(condition) {
                self.require_present().await?;
                match self.write_condition(condition).await {
                    Err(error) if 0.0 < share && share < 1.0 => return Err(error),
                    Err(error) => transfer.note(&format!("the result is not recorded for the next backup: {error}")),
                    Ok(()) => {}
                }
            }

            verified.all_read_since =
                (condition.verified_ns != 0).then(|| Timestamp::from_nanos(condition.verified_ns));
            verified.pass_done = condition.cursor as f64 / PASS as f64;
            Ok(verified)
        })
        .await
    }

    /// Has a cluster's status show the result of a verification. Returns false if it has no backup here.
    ///
    /// # Errors
    /// The caller is not a cluster administrator, or the cluster does not answer.
    pub async fn report_verified(&self, client: &Client, verified: &Verified) -> Result<bool> {
        let Some(is_intact) = verified.latest.get(&client.cluster_map().site) else { return Ok(false) };
        self.report(client, &verified.condition, !is_intact, Some(verified.harmed)).await.map(|()| true)
    }
}

fn now_ns() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

/// The span of the pass to read, and the condition afterwards, without any damage.
fn advance(before: &Condition, share: f64, now_ns: u64) -> (Range<u64>, Condition) {
    let start = if share >= 1.0 { 0 } else { before.cursor.min(PASS) };
    let end = PASS.min(start + (share.clamp(0.0, 1.0) * PASS as f64).ceil() as u64);

    let began_ns = if start == 0 && end > 0 { now_ns } else { before.began_ns };
    let verified_ns = if end == PASS { began_ns } else { before.verified_ns };
    (start..end, Condition { cursor: end % PASS, began_ns, verified_ns, damaged: BTreeMap::new() })
}

struct Job<'a> {
    repository: &'a Repository,
    before: &'a Condition,
    span: Range<u64>,
    transfer: &'a Transfer,
}

impl Job<'_> {
    /// What was damaged is read each time, since a copy may have been put back.
    fn must_read(&self, object: &str) -> bool {
        self.span.contains(&(xxh3_64(object.as_bytes()) % PASS)) || self.before.damaged.contains_key(object)
    }

    async fn run(&self, verified: &mut Verified) -> Result<()> {
        let repository = self.repository;
        // First, so that the other listings include all that these need.
        let ids = repository.ids().await?;
        let mut index = Index::load_beside(repository, &BTreeSet::new(), &Condition::default()).await?;

        self.check_small_objects(&index, verified).await?;
        self.read_packs(&index, verified).await?;
        index.distrust(&verified.condition);

        let mut checker = Checker::new(repository, &index, self.span == (0..PASS)).await?;
        self.check_spares(&ids, &checker.stored, verified).await?;
        checker.distrust(&verified.condition);

        for id in ids {
            let is_intact = self.check_backup(&id, &mut checker, verified).await?;
            if is_intact { &mut verified.intact } else { &mut verified.damaged }.push(id);
        }

        // A merged index has stood in for these, but that was their last copy.
        for (entry, is_used) in index.entries.iter().zip(&checker.is_used) {
            let pack = &index.packs[entry.pack as usize];
            if *is_used && pack.has_lost_index() && index.damaged.binary_search(&pack.name).is_err() {
                verified.faults.insert(Error::Missing(format!("{INDEX}/{}", pack.name)).to_string());
            }
        }
        Ok(())
    }

    async fn check_backup(&self, id: &str, checker: &mut Checker<'_>, verified: &mut Verified) -> Result<bool> {
        let manifest = match damage(self.repository.manifest(id).await)? {
            Ok(manifest) => manifest,
            Err(fault) => {
                // It may be the latest of any cluster.
                verified.latest.values_mut().for_each(|is_intact| *is_intact = false);
                verified.faults.insert(fault.to_string());
                verified.harmed += 1;
                return Ok(false);
            }
        };

        let flaws = checker.check(&manifest).await?;
        let is_intact = flaws.causes.is_empty();
        verified.latest.insert(manifest.backup(id)?.cluster.site, is_intact);
        verified.harmed += u32::from(flaws.causes.values().any(|cause| !is_unread(cause)));
        for cause in flaws.causes.into_values() {
            // Reading an object has said more about it.
            let is_named = |object: &str| {
                let start = format!("{object} ");
                verified.faults.range(start.clone()..).next().is_some_and(|fault| fault.starts_with(&start))
            };
            if !matches!(&cause, Error::Missing(object) | Error::Damaged(object) if is_named(object)) {
                verified.faults.insert(cause.to_string());
            }
        }

        if !is_intact {
            let named = Transfer::default();
            self.repository.name_losses(id, &manifest, &flaws.losses, &named).await?;
            verified.lost_paths.insert(id.into(), named.damaged_paths());
        }
        Ok(is_intact)
    }

    async fn check_small_objects(&self, index: &Index, verified: &mut Verified) -> Result<()> {
        let repository = self.repository;
        let faults = &mut verified.faults;
        faults.extend(Roster::load(repository).await?.check().err().map(|fault| fault.to_string()));
        faults.extend(index.damaged.iter().map(|name| Error::Damaged(format!("{INDEX}/{name}")).to_string()));
        if self.span.contains(&0) {
            faults.extend(repository.read_merged(&[]).await?.faults.iter().map(ToString::to_string));
        }

        for id in repository.store.list(EVIDENCE).await?.into_keys() {
            let object = format!("{EVIDENCE}/{id}");
            if self.must_read(&object)
                && let Err(fault) = damage(repository.evidence_manifest(&id).await)?
            {
                faults.insert(fault.to_string());
                verified.condition.add(object);
            }
        }
        Ok(())
    }

    async fn read_packs(&self, index: &Index, verified: &mut Verified) -> Result<()> {
        for object in self.repository.archived_packs().await? {
            verified.faults.insert(Error::Archived(object.clone()).to_string());
            verified.condition.add(object);
        }
        for pack in index.packs.iter().filter(|pack| pack.check().is_err()) {
            verified.condition.add(pack.object());
        }

        let is_due =
            |pack: &Pack| self.must_read(&pack.object()) && !verified.condition.damaged.contains_key(&pack.object());
        let due: Vec<_> = index.packs.iter().zip(index.by_pack()).filter(|(pack, _)| is_due(pack)).collect();
        self.transfer.expect(due.iter().map(|(pack, _)| pack.bytes).sum());

        let read = |(pack, positions): (&Pack, Vec<usize>)| {
            let bytes = pack.bytes;
            async move {
                let opened = index.read_entries(self.repository, positions, Form::Sealed, self.transfer).await?;
                self.transfer.advance(bytes);
                Ok::<_, Error>(Vec::from_iter(opened.into_iter().find_map(Result::err)))
            }
        };
        let faults = futures::stream::iter(due).map(read).buffer_unordered(PACKS_AT_ONCE).try_concat().await?;

        verified.faults.extend(faults.iter().map(ToString::to_string));
        verified.condition.add_findings(index);
        Ok(())
    }

    /// Checks both copies of each object that has a spare. A spare that is absent is no fault: Weft 0.2.1 keeps none.
    async fn check_spares(
        &self,
        ids: &[String],
        stored: &BTreeMap<String, Listed>,
        verified: &mut Verified,
    ) -> Result<()> {
        // With the size of a layer.
        let mut objects = BTreeMap::from([(CONFIG.to_string(), None)]);
        for id in ids {
            objects.insert(format!("{BACKUPS}/{id}"), None);
            let parts = damage(self.repository.manifest(id).await)?.unwrap_or_default().parts;
            let layers = parts.into_iter().flat_map(|part| part.pages).flat_map(|page| page.layers);
            objects.extend(layers.map(|layer| (format!("{PAGES}/{}", layer.name), Some(layer.stored_bytes))));
        }

        let copies = objects
            .iter()
            .flat_map(|(object, bytes)| [object.clone(), spare_of(object)].map(|copy| (copy, object, *bytes)));
        let copies: Vec<_> = copies.collect();
        let check = |(copy, object, bytes): (String, &String, Option<u64>)| {
            let object = object.clone();
            async move {
                let listed = copy.split_once('/').and_then(|(_, name)| stored.get(name)).map(|listed| listed.bytes);
                let fault = match bytes {
                    Some(_) if listed == bytes && !self.must_read(&copy) => None,
                    Some(_) if listed.is_none() => Some(Error::Missing(copy.clone())),
                    _ => damage(self.repository.intact_copy(copy.clone(), &object).await)?.err(),
                };
                Ok::<_, Error>(Vec::from_iter(fault.map(|fault| (copy != object, copy, fault))))
            }
        };

        for (is_spare, copy, fault) in futures::stream::iter(copies).map(check).buffered(READS).try_concat().await? {
            if !(is_spare && matches!(fault, Error::Missing(_))) {
                verified.faults.insert(fault.to_string());
            }
            verified.condition.add(copy);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_cover_a_pass_and_date_it_by_its_start() {
        let mut condition = Condition::default();
        let mut next = 0;
        for night in 1..=30 {
            assert_eq!(condition.verified_ns, 0);
            let span;
            (span, condition) = advance(&condition, 1.0 / 30.0, night);
            assert_eq!(std::mem::replace(&mut next, span.end), span.start);
        }

        assert_eq!((next, condition.cursor, condition.verified_ns), (PASS, 0, 1));
        assert_eq!(advance(&condition, 0.0, 99), (0..0, condition));
    }
}
