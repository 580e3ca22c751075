//! Transfers one part of an image: its changed ranges or the pages whose digests differ, and the missing chunks.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;
use weft_core::ids::{ChunkId, GroupId};
use weft_core::image::patch::{MarkedView, Patch};
use weft_core::image::{self, Digest, END, Fetched, ImageAsk, ImageReply, Part, Record, START};
use weft_core::refusal::Refusal;
use weft_proto::image::{Delivery, Export, batches, unexpected};

use super::Source;
use super::baseline::Need;
use super::repair::{Place, Repaired, Repairer};
use crate::image::Images;

/// Requests for chunks in flight.
pub(super) const FETCHES: usize = 6;

/// The end and the digest of a small page.
type Summary = (Bytes, [u8; 16]);

/// The transfer of one part.
pub(super) struct Transfer<'a> {
    pub(super) source: &'a Source,
    pub(super) export: &'a Export<'a, Source>,
    pub(super) delivery: &'a Delivery<'a, Images>,
    pub(super) repairer: Option<&'a Repairer<'a>>,
    pub(super) place: Place,
    /// The source's.
    pub(super) group: GroupId,
    /// `None` if some node does not know patches.
    pub(super) view: Option<MarkedView>,
    pub(super) part: Part,
    pub(super) need: Need,
}

impl Transfer<'_> {
    /// Returns the time spent on comparisons.
    pub(super) async fn run(&self) -> Result<Duration, Refusal> {
        let mut scan = Duration::ZERO;
        let mut from = START;
        while from < END {
            let began = Instant::now();
            let summaries = match self.next(&from).await? {
                ImageReply::Summaries(all) if all.last().is_some_and(|(end, _)| *end > from) => all,
                ImageReply::Patch(patch) => {
                    from = self.stage_patch(&from, patch).await?;
                    continue;
                }
                _ => return Err(unexpected()),
            };
            let differing = self.delivery.compare(&self.part, &from, summaries.clone()).await?;
            scan += began.elapsed();

            let runs: Vec<&[bool]> = differing.chunk_by(|one, next| one == next).collect();
            let mut rest = summaries.as_slice();
            for run in runs {
                let (pages, later) = rest.split_at(run.len());
                let (end, _) = &pages[pages.len() - 1];
                if run[0] {
                    self.copy(from, end, Verifier::new(pages)).await?;
                }
                from = end.clone();
                rest = later;
            }
        }
        Ok(scan)
    }

    /// A patch, or summaries.
    async fn next(&self, from: &Bytes) -> Result<ImageReply, Refusal> {
        let Some(view) = self.view else {
            return self.export.summarise(self.group, &self.part, from).await.map(ImageReply::Summaries);
        };

        let whole = self.need.whole.clone();
        let ask =
            ImageAsk::Changes { view, since: self.need.since, whole, part: self.part.clone(), from: from.clone() };
        self.source.ask(self.group, &ask).await
    }

    /// Returns its end.
    async fn stage_patch(&self, from: &Bytes, patch: Patch) -> Result<Bytes, Refusal> {
        if !patch.is_intact(from) {
            return Err(wrong_digest());
        }

        if !patch.spans.is_empty() {
            self.copy_chunks(&patch.records()).await?;
            self.delivery.stage_patch(&self.part, patch.spans).await?;
        }
        Ok(patch.end)
    }

    async fn copy(&self, mut from: Bytes, until: &Bytes, mut verifier: Verifier<'_>) -> Result<(), Refusal> {
        while from < *until {
            let page = self.export.read(self.group, &self.part, &from, until).await?;
            verifier.check(&page.records, &page.end)?;

            self.copy_chunks(&page.records).await?;
            self.delivery.stage(&self.part, from, page.end.clone(), page.records).await?;
            from = page.end;
        }
        Ok(())
    }

    /// Makes sure that the chunks are here whose reference counts are among `records`.
    async fn copy_chunks(&self, records: &[Record]) -> Result<(), Refusal> {
        if let Some(repairer) = self.repairer {
            let repaired = Box::pin(repairer.repair_reused(self.place, records)).await;
            if repaired.map_err(|why| Refusal::Unknown { why })? != Repaired::All {
                self.source.note_lost(self.part.space());
            }
        }

        let space = self.part.space();
        let missing = self.delivery.missing(space, image::chunks_in(records)).await?;
        let copy = |batch: Vec<_>| async move {
            let fetched = self.export.fetch_each(self.group, space, &batch).await?;
            self.store(batch, fetched).await
        };
        futures::stream::iter(batches(&missing)).map(copy).buffer_unordered(FETCHES).try_collect().await
    }

    /// A chunk that is only out of reach fails the round. Otherwise a source that loses its nodes one by one would
    /// replace the standby's last good files with unreadable ones.
    async fn store(&self, batch: Vec<(ChunkId, u32)>, fetched: Vec<Fetched>) -> Result<(), Refusal> {
        let space = self.part.space();
        let mut read = Vec::new();
        let mut lost = Vec::new();
        for ((chunk, len), fetched) in batch.into_iter().zip(fetched) {
            match fetched {
                Fetched::Data(data) => read.push((chunk, data)),
                Fetched::Lost(_) | Fetched::Archived(_) => lost.push((chunk, len)),
                Fetched::Unavailable(why) => return Err(Refusal::Unknown { why: format!("at the source, {why}") }),
                _ => return Err(unexpected()),
            }
        }

        if !lost.is_empty() {
            self.source.note_lost(space);
            self.delivery.store_lost(space, lost).await?;
        }
        if read.is_empty() { Ok(()) } else { self.delivery.store(space, read).await }
    }
}

fn wrong_digest() -> Refusal {
    Refusal::Unknown { why: "the source sent records that do not match their digest".into() }
}

/// Checks the records of consecutive small pages against their digests, because staging removes a record that a page
/// omits. The source reads both from one view.
///
/// A small page that spans two replies is checked with the second. A round that fails applies nothing that it staged.
struct Verifier<'a> {
    /// The pages that have not arrived whole.
    pending: &'a [Summary],
    /// Of the records so far of the first of them.
    digest: Digest,
}

impl<'a> Verifier<'a> {
    fn new(pending: &'a [Summary]) -> Verifier<'a> {
        Verifier { pending, digest: Digest::default() }
    }

    /// Takes the next records, which must be all those before `until`.
    fn check(&mut self, mut records: &[Record], until: &Bytes) -> Result<(), Refusal> {
        while let [(end, expected), later @ ..] = self.pending
            && end <= until
        {
            let (within, beyond) = records.split_at(records.partition_point(|(key, _)| key < end));
            self.digest.add(within);
            if std::mem::take(&mut self.digest).finish() != *expected {
                return Err(wrong_digest());
            }
            records = beyond;
            self.pending = later;
        }

        self.digest.add(records);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_pass_however_they_are_divided_unless_one_is_omitted() {
        let key = |n: usize| Bytes::from(vec![n as u8]);
        let records: Vec<Record> = (0..6).map(|n| (key(n), key(n))).collect();
        let summaries = [0..2, 2..5, 5..6, 6..7].map(|keys| {
            let within = &records[keys.start..records.len().min(keys.end)];
            (key(keys.end), Digest::of(within))
        });

        for split in 1..7 {
            let check = |sent: &[Record]| {
                let (first, second) = sent.split_at(sent.partition_point(|record| record.0 < key(split)));
                let mut verifier = Verifier::new(&summaries);
                verifier.check(first, &key(split))?;
                verifier.check(second, &key(7))
            };
            assert!(check(&records).is_ok(), "split at {split}");

            for omitted in 0..records.len() {
                let mut sent = records.clone();
                sent.remove(omitted);
                assert!(matches!(check(&sent), Err(Refusal::Unknown { .. })), "split at {split}, without {omitted}");
            }
        }
    }
}
