//! Makes a backup. The records go first, so that the nodes can drop their views before the chunks are copied.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt};
use weft_client::Client;
use weft_core::ids::{ChunkId, GroupId, Ino, SiteId, SpaceId};
use weft_core::image::handover::Lineage;
use weft_core::image::{self, END, ImageAsk, Part, Record, START};
use weft_core::site::ROOT_VOLUME;
use weft_core::time::Timestamp;
use weft_proto::image::{Export, ImageCalls};

use crate::copy::{Copied, Copier, Gap, Missing};
use crate::error::{Error, Result, damage};
use crate::evidence::amending;
use crate::format::{BACKUPS, Condition, EVIDENCE, Manifest, PackedChunk, Page, PartPages};
use crate::history::Survey;
use crate::inventory::Stock;
use crate::lock::{Lock, Sharing};
use crate::pages::{Cutter, Draft, size_of};
use crate::repository::{Backup, Repository, new_id};
use crate::roster::{Roster, Standing, overtaken};
use crate::seal::random;
use crate::spare::spare_of;
use crate::store::Listed;
use crate::transfer::Transfer;

/// A node that fails takes its view with it, and the backup starts again.
const ATTEMPTS: u32 = 3;
const PAGES_AT_ONCE: usize = 8;

impl Repository {
    /// Backs up a cluster, which stays in use. The chunks that an interrupted backup has stored are not sent again.
    ///
    /// # Errors
    /// The caller is not a cluster administrator, or the store is full. With [`Error::Incomplete`] the backup exists,
    /// and has all but the data that the cluster cannot read.
    pub async fn create(&self, client: &Client, transfer: &Transfer) -> Result<Backup> {
        let (backup, gap) = Lock::during(&self.store, Sharing::Shared, transfer, async |lock| {
            let mut attempt = 1;
            loop {
                match self.attempt(client, lock, transfer).await {
                    Err(Error::Cluster(error @ weft_client::Error::Unknown { .. })) if attempt < ATTEMPTS => {
                        transfer.note(&format!("starting again: {error}"));
                        attempt += 1;
                    }
                    result => return result,
                }
            }
        })
        .await?;

        let note = async {
            if gap.is_none() {
                let note = ImageAsk::NoteBackup { backup: backup.id.clone(), began: backup.time };
                client.call(GroupId::SYSTEM, note).await?;
            }
            self.report(client, &self.condition().await?, gap.is_some(), None).await
        };
        if let Err(error) = note.await {
            transfer.note(&format!("the backup is stored, but the cluster's status does not show it: {error}"));
        }

        match gap {
            None => Ok(backup),
            Some(Gap { cause, may_pass }) => Err(Error::Incomplete { backup: Box::new(backup), cause, may_pass }),
        }
    }

    /// The condition, with the packs that are archived. Mends the objects that have a spare.
    async fn inspect(&self, condemned: &BTreeSet<String>, transfer: &Transfer) -> Result<Condition> {
        let mut condition = self.condition().await?;
        let mut archived = self.archived_packs().await?;
        archived.retain(|object| !condition.damaged.contains_key(object));

        if !archived.is_empty() {
            transfer.note(&format!(
                "the store has archived packs ({}), so their data is stored again: remove its lifecycle rule",
                archived.len()
            ));
            archived.into_iter().for_each(|object| condition.add(object));
            self.write_condition(&condition).await?;
        }

        if let Err(error) = self.mend_all(&condition, condemned).await {
            transfer.note(&format!("a damaged object of an earlier backup stays as it is: {error}"));
        }
        Ok(condition)
    }

    async fn attempt(&self, client: &Client, lock: &Lock, transfer: &Transfer) -> Result<(Backup, Option<Gap>)> {
        Roster::settle(&self.store).await?;

        // First, so that any prune which it does not show keeps the backup from being entered.
        let survey = Survey::load(self).await?;
        let Survey { history, roster, .. } = &survey;
        if roster.is_blocked() {
            let why = "a prune has begun while the store was full, and has not finished: run `weft backup prune` again";
            return Err(Error::Invalid(why.into()));
        }

        // Without a base, the previous manifest only saves space, so any will do.
        let base = history.base_for(client.cluster_map().site, latest_skip(client).await?);
        let latest = history.latest_first().next().map(|(id, _)| id.as_str());
        let previous = match base.or(latest) {
            Some(id) => damage(self.manifest(id).await)?.ok(),
            None => None,
        };

        let condition = self.inspect(&roster.condemned, transfer).await?;
        let stock = Stock::load(self, base.filter(|_| previous.is_some()), &roster.condemned, &condition).await?;
        let previous = previous.unwrap_or_default();
        let stored = self.usable_layers(&previous, &roster.condemned, &condition).await?;

        let settled = client.settled_time().await;
        if let Err(error) = &settled {
            transfer.note(&format!("the backup's date cannot be checked, so it will displace no other: {error}"));
        }

        let skip = latest_skip(client).await?;

        let export = Export::open(client, u64::from_be_bytes(random()), true).await?;
        let copier = Copier { repository: self, export: &export, patience: client.deadline(), transfer };
        let unread_before = previous.unread_chunks();
        let job =
            Job { repository: self, export: &export, copier, stock: &stock, previous, unread_before, stored, transfer };
        let copied = export.during(job.run()).await;
        export.close(true).await;
        let (manifest, Copied { packs, losses, gap }, evidence) = copied?;

        let time = export.survey().time;
        let id = new_id(time);
        let recorded = stock.record(self, &id, packs).await?;
        let mut manifest = Manifest {
            sequence: history.next_sequence(),
            earlier: history.ids(),
            roster: roster.last,
            skip,
            added_bytes: manifest.added_bytes + recorded,
            is_time_doubted: is_doubted(time, settled.ok()),
            has_evidence: true,
            fork_ns: history.fork_of(export.survey().cluster.site, manifest.term).or(manifest.fork_ns),
            ..manifest
        };
        let evidence_bytes = self.write_evidence(&id, &manifest, evidence).await?;
        manifest.added_bytes += evidence_bytes;

        let backup = manifest.backup(&id)?;
        let name = format!("{BACKUPS}/{id}");
        self.name_losses(&id, &manifest, &losses, transfer).await?;
        lock.check().await?;
        self.write_twice(&name, manifest, &Transfer::default()).await?;

        let outcome = match survey.enter(self, &id).await? {
            // A prune of Weft 0.2.1 makes no entry, so only the lock shows that none has run.
            Standing::Entered => lock.check().await,
            Standing::Kept => Ok(()),
            Standing::Missed => Err(overtaken()),
        };
        if let Err(error) = outcome {
            for object in [format!("{EVIDENCE}/{id}"), spare_of(&name), name] {
                self.store.delete(&object).await?;
            }
            return Err(error);
        }
        Ok((backup, gap))
    }
}

async fn latest_skip(client: &Client) -> Result<u64> {
    let (_, skip) = client.volume(ROOT_VOLUME).await?.numbering(Ino::ROOT).await?;
    Ok(skip.map_or(0, |skip| skip.count))
}

struct Job<'a> {
    repository: &'a Repository,
    export: &'a Export<'a, Client>,
    copier: Copier<'a>,
    stock: &'a Stock,
    previous: Manifest,
    /// The chunks that `previous` references, and lacks.
    unread_before: BTreeSet<ChunkId>,
    /// The layers of `previous`, except the condemned ones.
    stored: BTreeMap<String, Listed>,
    transfer: &'a Transfer,
}

/// A page that is in the repository, and what its records have.
struct Written {
    page: Page,
    /// Those that the repository lacks.
    chunks: Vec<(ChunkId, u32)>,
    /// Of its records and all their chunks.
    bytes: u64,
    /// What it added to the repository.
    added: u64,
    lineage: Option<Lineage>,
    fences: Vec<(SiteId, u64)>,
    last_backup: Option<Timestamp>,
    /// The records that amend older backups.
    amending: Vec<Record>,
}

impl Job<'_> {
    /// Also returns the records for its evidence.
    async fn run(&self) -> Result<(Manifest, Copied, Vec<Record>)> {
        let survey = self.export.survey();
        let time_ns = unix_ns(survey.time);
        let mut manifest = Manifest { time_ns, cluster: survey.cluster.encode(), ..Manifest::default() };

        let mut missing = Vec::new();
        let mut evidence = Vec::new();
        for (group, part) in survey.cluster.parts() {
            missing.push(self.copy_records(group, &part, &mut manifest, &mut evidence).await?);
        }
        self.export.close(false).await;

        let mut copied = self.copier.copy(missing).await?;
        for volume in manifest.volumes_without_records()? {
            let cause = format!("volume {} has no records in the cluster", volume.name);
            copied.gap.get_or_insert(Gap { cause, may_pass: false });
            copied.losses.spaces.insert(volume.space);
            manifest.unread_chunks += 1;
        }

        manifest.added_bytes += copied.packs.iter().map(|pack| pack.bytes() + pack.index_bytes).sum::<u64>();
        for part in &mut manifest.parts {
            let unread = copied.losses.chunks.get(&SpaceId(part.space)).into_iter().flatten();
            part.unread = unread.map(|chunk| PackedChunk::new(*chunk, 0)).collect();
            manifest.unread_chunks += part.unread.len() as u64;
        }
        Ok((manifest, copied, evidence))
    }

    async fn copy_records(
        &self,
        group: GroupId,
        part: &Part,
        manifest: &mut Manifest,
        evidence: &mut Vec<Record>,
    ) -> Result<Missing> {
        let space = part.space();
        let read = futures::stream::try_unfold(START, |from| async move {
            if from == END {
                return Ok::<_, Error>(None);
            }
            let page = self.export.read(group, part, &from, &END).await?;
            let next = page.end.clone();
            Ok(Some((page, next)))
        });

        let mut cutter = Cutter::new(self.previous.pages(space));
        let drafts =
            read.map_ok(|page| futures::stream::iter(cutter.push(page.records, &page.end)).map(Ok)).try_flatten();

        let write = |draft: Draft| async move {
            let all = image::chunks_in(&draft.records);
            let chunk_bytes = length(&all);
            let mut chunks = all;
            if self.stock.has_base() {
                let new = self.repository.new_chunks(&draft).await?;
                chunks.retain(|known| new.binary_search(known).is_ok() || self.unread_before.contains(&known.0));
            }
            chunks.retain(|(chunk, _)| !self.stock.index.has_lasting(*chunk));

            let amending = amending(space, &draft.records);
            let lineage = Lineage::find(&draft.records);
            let fences = image::handover::find_fences(&draft.records);
            let last_backup = image::import::find_last_backup(&draft.records);
            let bytes = size_of(&draft.records);
            self.transfer.expect(bytes);
            let (page, added) = self.repository.write_page(draft, &self.stored, self.transfer).await?;
            self.transfer.advance(bytes);
            Ok::<_, Error>(Written {
                page,
                chunks,
                bytes: bytes + chunk_bytes,
                added,
                lineage,
                fences,
                last_backup,
                amending,
            })
        };
        let mut written = std::pin::pin!(drafts.map_ok(write).try_buffered(PAGES_AT_ONCE));

        let mut pages = Vec::new();
        let mut missing = Missing { group, space, chunks: Vec::new() };
        while let Some(Written { page, chunks, bytes, added, lineage, fences, last_backup, amending }) =
            written.try_next().await?
        {
            if let Some(lineage) = lineage {
                manifest.term = lineage.term;
                manifest.predecessors = lineage.predecessors.iter().map(|site| site.0).collect();
            }

            manifest.fences.extend(fences.into_iter().map(|(site, term)| (site.0, term)));

            if let Some(began) = last_backup {
                // Until a successor has made a backup, its last one is that which it has inherited.
                manifest.fork_ns = Some(unix_ns(began));
            }

            pages.push(page);
            evidence.extend(amending);
            manifest.bytes += bytes;
            manifest.added_bytes += added;

            self.transfer.expect(length(&chunks));
            missing.chunks.extend(chunks);
        }

        manifest.parts.push(PartPages { space: space.0, pages, unread: Vec::new() });
        Ok(missing)
    }
}

fn unix_ns(time: Timestamp) -> u64 {
    time.secs as u64 * 1_000_000_000 + u64::from(time.nanos)
}

/// Whether the clock may have been ahead at `time`. Nodes of earlier releases have this machine's time as settled.
fn is_doubted(time: Timestamp, settled: Option<Timestamp>) -> bool {
    settled.is_none_or(|settled| time.days() > settled.days() + 1)
}

/// The total length of chunks.
pub(crate) fn length(chunks: &[(ChunkId, u32)]) -> u64 {
    chunks.iter().map(|(_, len)| u64::from(*len)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_settled_time_confirms_a_date() {
        let day = |day: i64| Timestamp { secs: day * 86_400, nanos: 0 };
        assert!(!is_doubted(day(20_001), Some(day(20_000))));
        assert!(is_doubted(day(20_002), Some(day(20_000))));
        assert!(is_doubted(day(20_000), None));
    }
}
