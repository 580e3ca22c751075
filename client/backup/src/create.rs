//! Makes a backup. The records go first, so that the nodes can drop their views before the chunks are copied.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt};
use weft_client::Client;
use weft_core::ids::{ChunkId, GroupId, Ino, SpaceId};
use weft_core::image::amend::amending_keys;
use weft_core::image::handover::Lineage;
use weft_core::image::{self, END, ImageAsk, Part, Record, START};
use weft_core::site::ROOT_VOLUME;
use weft_core::time::Timestamp;
use weft_proto::image::{Export, ImageCalls, batches};

use crate::error::{Error, Result, damage};
use crate::format::{BACKUPS, Manifest, Page, PartPages};
use crate::history::Survey;
use crate::inventory::Stock;
use crate::lock::{Lock, Sharing};
use crate::merged::IndexedPack;
use crate::pack::{Sealed, label};
use crate::pages::{Cutter, Draft, size_of};
use crate::repository::{Backup, Repository, new_id};
use crate::roster::{Roster, Standing, overtaken};
use crate::seal::random;
use crate::store::Listed;
use crate::transfer::{Transfer, compute};

/// A node that fails takes its view with it, and the backup starts again.
const ATTEMPTS: u32 = 3;
const PAGES_AT_ONCE: usize = 8;
const FETCHES: usize = 4;

impl Repository {
    /// Backs up a cluster, which stays in use. The chunks that an interrupted backup has stored are not sent again.
    ///
    /// # Errors
    /// The caller is not a cluster administrator, the store is full, or data cannot be read.
    pub async fn create(&self, client: &Client, transfer: &Transfer) -> Result<Backup> {
        let backup = Lock::during(&self.store, Sharing::Shared, transfer, async |lock| {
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

        let note = ImageAsk::NoteBackup { backup: backup.id.clone(), began: backup.time };
        if let Err(error) = client.call(GroupId::SYSTEM, note).await {
            transfer.note(&format!("the backup is complete, but the cluster's status does not show it: {error}"));
        }
        Ok(backup)
    }

    async fn attempt(&self, client: &Client, lock: &Lock, transfer: &Transfer) -> Result<Backup> {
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

        let stock = Stock::load(self, base.filter(|_| previous.is_some()), &roster.condemned).await?;
        let previous = previous.unwrap_or_default();
        let stored = self.list_layers(&previous, &roster.condemned).await?;

        let settled = client.settled_time().await;
        if let Err(error) = &settled {
            transfer.note(&format!("the backup's date cannot be checked, so it will displace no other: {error}"));
        }

        let skip = latest_skip(client).await?;

        let export = Export::open(client, u64::from_be_bytes(random()), true).await?;
        let job = Job { repository: self, export: &export, stock: &stock, previous, stored, transfer };
        let copied = export.during(job.run()).await;
        export.close(true).await;
        let (manifest, packs, evidence) = copied?;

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
            ..manifest
        };
        let evidence_bytes = self.write_evidence(&id, &manifest, evidence).await?;
        manifest.added_bytes += evidence_bytes;

        let backup = manifest.backup(&id)?;
        let name = format!("{BACKUPS}/{id}");
        lock.check()?;
        self.write(&name, manifest, &Transfer::default()).await?;

        let outcome = match survey.enter(self, &id).await? {
            // A prune of Weft 0.2.1 makes no entry, so only the lock shows that none has run.
            Standing::Entered => lock.check(),
            Standing::Kept => Ok(()),
            Standing::Missed => Err(overtaken()),
        };
        if let Err(error) = outcome {
            return self.store.delete(&name).await.and(Err(error));
        }
        Ok(backup)
    }
}

async fn latest_skip(client: &Client) -> Result<u64> {
    let (_, skip) = client.volume(ROOT_VOLUME).await?.numbering(Ino::ROOT).await?;
    Ok(skip.map_or(0, |skip| skip.count))
}

struct Job<'a> {
    repository: &'a Repository,
    export: &'a Export<'a, Client>,
    stock: &'a Stock,
    previous: Manifest,
    /// The layers of `previous`, except the condemned ones.
    stored: BTreeMap<String, Listed>,
    transfer: &'a Transfer,
}

/// The chunks of a space that the repository lacks.
struct Missing {
    group: GroupId,
    space: SpaceId,
    chunks: Vec<(ChunkId, u32)>,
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
    /// The records that amend older backups.
    amending: Vec<Record>,
}

impl Job<'_> {
    /// Also returns the new packs, and the records for its evidence.
    async fn run(&self) -> Result<(Manifest, Vec<IndexedPack>, Vec<Record>)> {
        let survey = self.export.survey();
        let time_ns = survey.time.secs as u64 * 1_000_000_000 + u64::from(survey.time.nanos);
        let mut manifest = Manifest { time_ns, cluster: survey.cluster.encode(), ..Manifest::default() };

        let mut missing = Vec::new();
        let mut evidence = Vec::new();
        for (group, part) in survey.cluster.parts() {
            missing.push(self.copy_records(group, &part, &mut manifest, &mut evidence).await?);
        }
        self.export.close(false).await;

        let wanted = missing.iter().flat_map(|of| batches(&of.chunks).into_iter().map(move |batch| (of, batch)));
        let chunks = futures::stream::iter(wanted).map(|(of, batch)| self.fetch(of, batch)).buffered(FETCHES);
        let packs = self.repository.write_packs(chunks, self.transfer).await?;
        manifest.added_bytes += packs.iter().map(|pack| pack.bytes() + pack.index_bytes).sum::<u64>();
        Ok((manifest, packs, evidence))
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
            let mut chunks = if self.stock.has_base() { self.repository.new_chunks(&draft).await? } else { all };
            chunks.retain(|(chunk, _)| !self.stock.index.has_lasting(*chunk));

            let ranges = amending_keys(space);
            let amending: Vec<Record> = draft
                .records
                .iter()
                .filter(|(key, _)| ranges.iter().any(|range| range.contains(key)))
                .cloned()
                .collect();

            let lineage = Lineage::find(&draft.records);
            let bytes = size_of(&draft.records);
            self.transfer.expect(bytes);
            let (page, added) = self.repository.write_page(draft, &self.stored, self.transfer).await?;
            self.transfer.advance(bytes);
            Ok::<_, Error>(Written { page, chunks, bytes: bytes + chunk_bytes, added, lineage, amending })
        };
        let mut written = std::pin::pin!(drafts.map_ok(write).try_buffered(PAGES_AT_ONCE));

        let mut pages = Vec::new();
        let mut missing = Missing { group, space, chunks: Vec::new() };
        while let Some(Written { page, chunks, bytes, added, lineage, amending }) = written.try_next().await? {
            if let Some(lineage) = lineage {
                manifest.term = lineage.term;
                manifest.predecessors = lineage.predecessors.iter().map(|site| site.0).collect();
            }

            pages.push(page);
            evidence.extend(amending);
            manifest.bytes += bytes;
            manifest.added_bytes += added;

            self.transfer.expect(length(&chunks));
            missing.chunks.extend(chunks);
        }

        manifest.parts.push(PartPages { space: space.0, pages });
        Ok(missing)
    }

    async fn fetch(&self, of: &Missing, batch: Vec<(ChunkId, u32)>) -> Result<Vec<Sealed>> {
        let chunks = self.export.fetch(of.group, of.space, &batch).await?;
        let sealer = self.repository.sealer.clone();
        let sealed = compute(move || {
            chunks.into_iter().map(|(chunk, data)| (chunk, sealer.seal(&label(chunk), &data))).collect()
        })
        .await;

        self.transfer.advance(length(&batch));
        Ok(sealed)
    }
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
