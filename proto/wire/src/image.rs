//! Reads and sends [images](weft_core::image), for backups and standbys alike.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tonic::transport::Channel;
use weft_core::ids::{ChunkId, GroupId, SpaceId};
use weft_core::image::{Description, Fetched, ImageAsk, ImageReply, Layout, Page, Part, Record};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_CHUNK;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use crate::convert::Envelope;
use crate::link::MESSAGE_LIMIT;
use crate::pb::image_client::ImageClient;
use crate::{pb, status};

/// The most chunks in one request.
pub const MAX_BATCH: usize = 256;
const RENEW_INTERVAL: Duration = Duration::from_secs(15);
/// A hold that is not released lapses.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Attempts to open all groups while no volume is created, renamed or deleted.
const MAX_OPENS: u32 = 50;

/// A cluster's metadata groups.
#[async_trait::async_trait]
pub trait ImageCalls: Sync {
    /// Why a call failed.
    type Error: From<Refusal> + Send;

    /// Sends a request to a group's leader, and retries it for a while.
    async fn call(&self, group: GroupId, ask: ImageAsk) -> Result<ImageReply, Self::Error>;
}

/// Sends a request to one node.
///
/// # Errors
/// The node's error; `Unknown` if the reply is damaged.
pub async fn send(to: Channel, envelope: Envelope, group: GroupId, ask: Bytes) -> Result<ImageReply, Refusal> {
    send_wire(to, envelope.to_wire(), group, ask).await
}

/// As [`send`], with the fields that [`Envelope`] lacks.
///
/// # Errors
/// As [`send`].
pub async fn send_wire(to: Channel, envelope: pb::Envelope, group: GroupId, ask: Bytes) -> Result<ImageReply, Refusal> {
    let sum = crc32fast::hash(&ask);
    let request = pb::ImageRequest { envelope: Some(envelope), group: group.0, ask, sum };
    let client = ImageClient::new(to).max_decoding_message_size(MESSAGE_LIMIT);
    let response = client.max_encoding_message_size(MESSAGE_LIMIT).call(request).await;

    let response = response.map_err(|status| status::from_status(&status))?.into_inner();
    if crc32fast::hash(&response.reply) != response.sum {
        return Err(Refusal::Unknown { why: "a reply was damaged on its way".into() });
    }
    ImageReply::decode(&response.reply).map_err(|_| unexpected())
}

/// The error for a reply of the wrong kind.
pub fn unexpected() -> Refusal {
    Refusal::Invalid { why: "the cluster gave an unexpected reply; run the same version of weft on both ends".into() }
}

/// Divides chunks into batches for one request each.
pub fn batches(chunks: &[(ChunkId, u32)]) -> Vec<Vec<(ChunkId, u32)>> {
    let mut all: Vec<Vec<(ChunkId, u32)>> = Vec::new();
    let mut bytes = 0u64;
    for chunk in chunks {
        bytes += u64::from(chunk.1);
        match all.last_mut().filter(|last| last.len() < MAX_BATCH && bytes <= u64::from(MAX_CHUNK)) {
            Some(last) => last.push(*chunk),
            None => {
                all.push(vec![*chunk]);
                bytes = u64::from(chunk.1);
            }
        }
    }
    all
}

/// A cluster's volumes, and numbers that change with the records of their groups.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// The cluster.
    pub cluster: Description,
    /// By its clock.
    pub time: Timestamp,
    stamps: BTreeMap<GroupId, u64>,
}

impl Survey {
    /// Asks all groups, without opening them.
    ///
    /// # Errors
    /// A group does not answer.
    pub async fn take<C: ImageCalls>(calls: &C) -> Result<Survey, C::Error> {
        let mut survey = Survey::default();
        survey.ask(calls, &[GroupId::SYSTEM], &ImageAsk::Probe).await?;
        survey.ask(calls, &survey.volume_groups(), &ImageAsk::Probe).await?;
        Ok(survey)
    }

    /// Whether a group's records are known to be as they were.
    pub fn is_unchanged(&self, since: &Survey, group: GroupId) -> bool {
        self.stamps.get(&group).is_some_and(|stamp| *stamp != 0 && since.stamps.get(&group) == Some(stamp))
    }

    /// Whether all groups' are. The group of a volume that a reply has omitted may not have been asked.
    pub fn is_same(&self, since: &Survey) -> bool {
        self.cluster.volumes == since.cluster.volumes
            && self.stamps.keys().all(|group| self.is_unchanged(since, *group))
    }

    fn volume_groups(&self) -> Vec<GroupId> {
        let groups: std::collections::BTreeSet<_> = self.cluster.volumes.iter().map(|volume| volume.group).collect();
        groups.into_iter().collect()
    }

    async fn ask<C: ImageCalls>(&mut self, calls: &C, groups: &[GroupId], ask: &ImageAsk) -> Result<(), C::Error> {
        // All are awaited and noted, so that those which were opened can be closed after an error.
        self.stamps.extend(groups.iter().map(|group| (*group, 0)));
        let replies = join_all(groups.iter().map(|group| calls.call(*group, ask.clone()))).await;
        for (group, reply) in groups.iter().zip(replies) {
            let ImageReply::Found { stamp, cluster, now } = reply? else { return Err(unexpected().into()) };
            self.stamps.insert(*group, stamp);
            if let Some(cluster) = cluster {
                self.cluster = cluster;
                self.time = now;
            }
        }
        Ok(())
    }
}

/// An open image: a view of each group's records, and a hold on their chunks.
pub struct Export<'a, C> {
    calls: &'a C,
    id: u64,
    survey: Survey,
}

impl<'a, C: ImageCalls> Export<'a, C> {
    /// Opens all groups at about the same time, under the random number `id`. With `flush`, the image has all that
    /// mounts had acknowledged by then. The system group is last, so it knows every policy and release that the others
    /// name.
    ///
    /// # Errors
    /// A group does not answer.
    pub async fn open(calls: &'a C, id: u64, flush: bool) -> Result<Export<'a, C>, C::Error> {
        let mut export = Export { calls, id, survey: Survey::default() };
        let opened = export.open_groups(flush).await;
        if opened.is_err() {
            // A standby that keeps trying would otherwise use up the holds.
            export.close(true).await;
        }
        opened.map(|()| export)
    }

    async fn open_groups(&mut self, flush: bool) -> Result<(), C::Error> {
        let calls = self.calls;
        self.survey.ask(calls, &[GroupId::SYSTEM], &ImageAsk::Probe).await?;

        let open = ImageAsk::Open { id: self.id, flush };
        for _ in 0..MAX_OPENS {
            let before = self.survey.cluster.volumes.clone();
            self.survey.ask(calls, &self.survey.volume_groups(), &open).await?;
            self.survey.ask(calls, &[GroupId::SYSTEM], &open).await?;
            if self.survey.cluster.volumes == before {
                return Ok(());
            }
        }
        Err(Refusal::InUse { why: "volumes are being created or deleted without a pause; try again".into() }.into())
    }

    /// The cluster as it was opened.
    pub fn survey(&self) -> &Survey {
        &self.survey
    }

    /// Runs `work`, and keeps the image open meanwhile.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let renew = async {
            loop {
                tokio::time::sleep(RENEW_INTERVAL).await;
                // If a hold lapses and a chunk is deleted, reading that chunk fails.
                self.tell_all(ImageAsk::Renew { id: self.id }, RENEW_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = renew => never,
        }
    }

    /// Drops the views and, with `release`, the holds.
    pub async fn close(&self, release: bool) {
        self.tell_all(ImageAsk::Close { id: self.id, release }, CLOSE_TIMEOUT).await;
    }

    async fn tell_all(&self, ask: ImageAsk, within: Duration) {
        let calls = self.survey.stamps.keys().map(|group| self.calls.call(*group, ask.clone()));
        let _ = tokio::time::timeout(within, join_all(calls)).await;
    }

    /// The first page of a part's records in `from..until`.
    ///
    /// # Errors
    /// The node that has the view does not answer.
    pub async fn read(&self, group: GroupId, part: &Part, from: &Bytes, until: &Bytes) -> Result<Page, C::Error> {
        let ask = ImageAsk::Read { id: self.id, part: part.clone(), from: from.clone(), until: until.clone() };
        match self.calls.call(group, ask).await? {
            ImageReply::Page(page) if page.end > *from && page.end <= *until => Ok(page),
            _ => Err(unexpected().into()),
        }
    }

    /// The ends and digests of the next small pages of a part.
    ///
    /// # Errors
    /// As [`Export::read`].
    pub async fn summarise(
        &self,
        group: GroupId,
        part: &Part,
        from: &Bytes,
    ) -> Result<Vec<(Bytes, [u8; 16])>, C::Error> {
        match self
            .calls
            .call(group, ImageAsk::Summarise { id: self.id, part: part.clone(), from: from.clone() })
            .await?
        {
            ImageReply::Summaries(all) if all.last().is_some_and(|(end, _)| end > from) => Ok(all),
            _ => Err(unexpected().into()),
        }
    }

    /// The data of one of the [`batches`].
    ///
    /// # Errors
    /// A chunk cannot be read.
    pub async fn fetch(
        &self,
        group: GroupId,
        space: SpaceId,
        batch: &[(ChunkId, u32)],
    ) -> Result<Vec<(ChunkId, Bytes)>, C::Error> {
        let data = fetch(self.calls, group, space, batch).await?;
        Ok(batch.iter().map(|(chunk, _)| *chunk).zip(data).collect())
    }

    /// As [`fetch_each`].
    ///
    /// # Errors
    /// As that.
    pub async fn fetch_each(
        &self,
        group: GroupId,
        space: SpaceId,
        batch: &[(ChunkId, u32)],
    ) -> Result<Vec<Fetched>, C::Error> {
        fetch_each(self.calls, self.survey.cluster.level, group, space, batch).await
    }
}

async fn fetch<C: ImageCalls>(
    calls: &C,
    group: GroupId,
    space: SpaceId,
    batch: &[(ChunkId, u32)],
) -> Result<Vec<Bytes>, C::Error> {
    let chunks = batch.iter().map(|(chunk, _)| *chunk).collect();
    match calls.call(group, ImageAsk::Fetch { space, chunks }).await? {
        ImageReply::Data(data) if data.iter().map(Bytes::len).eq(batch.iter().map(|(_, len)| *len as usize)) => {
            Ok(data)
        }
        _ => Err(unexpected().into()),
    }
}

/// Reads one of the [`batches`] from a cluster of this `level`, and waits for the chunks that are on their way from a
/// tier.
///
/// # Errors
/// The group does not answer, or a chunk was deleted. Below feature level 12, also if one cannot be read.
pub async fn fetch_each<C: ImageCalls>(
    calls: &C,
    level: FeatureLevel,
    group: GroupId,
    space: SpaceId,
    batch: &[(ChunkId, u32)],
) -> Result<Vec<Fetched>, C::Error> {
    if level < FeatureLevel::REFERENCES {
        return Ok(fetch(calls, group, space, batch).await?.into_iter().map(Fetched::Data).collect());
    }

    let mut results = vec![Fetched::Pending; batch.len()];
    loop {
        let pending: Vec<usize> = (0..batch.len()).filter(|at| results[*at] == Fetched::Pending).collect();
        if pending.is_empty() {
            return Ok(results);
        }

        let chunks = pending.iter().map(|at| batch[*at].0).collect();
        let fetched = match calls.call(group, ImageAsk::FetchEach { space, chunks }).await? {
            ImageReply::Fetched(fetched) if fetched.len() == pending.len() => fetched,
            _ => return Err(unexpected().into()),
        };
        for (at, result) in pending.into_iter().zip(fetched) {
            if matches!(&result, Fetched::Data(data) if data.len() != batch[at].1 as usize) {
                return Err(unexpected().into());
            }
            results[at] = result;
        }
    }
}

/// One round of an import, from the side that sends the image.
pub struct Delivery<'a, C> {
    calls: &'a C,
    round: u64,
    layout: Layout,
}

impl<'a, C: ImageCalls> Delivery<'a, C> {
    /// A round that all groups have begun.
    pub fn new(calls: &'a C, round: u64, layout: Layout) -> Delivery<'a, C> {
        Delivery { calls, round, layout }
    }

    /// Those of `chunks` that the cluster lacks.
    ///
    /// # Errors
    /// The group does not answer, or the round was given up. So do all methods here.
    pub async fn missing(
        &self,
        space: SpaceId,
        mut chunks: Vec<(ChunkId, u32)>,
    ) -> Result<Vec<(ChunkId, u32)>, C::Error> {
        if chunks.is_empty() {
            return Ok(chunks);
        }

        let ask = ImageAsk::Missing { space, chunks: chunks.iter().map(|(chunk, _)| *chunk).collect() };
        let ImageReply::Chunks(mut missing) = self.calls.call(self.layout.of(space).0, ask).await? else {
            return Err(unexpected().into());
        };
        missing.sort_unstable();
        chunks.retain(|(chunk, _)| missing.binary_search(chunk).is_ok());
        Ok(chunks)
    }

    /// Stores one of the [`batches`].
    pub async fn store(&self, space: SpaceId, chunks: Vec<(ChunkId, Bytes)>) -> Result<(), C::Error> {
        let (group, factor) = self.layout.of(space);
        self.calls.call(group, ImageAsk::Store { round: self.round, space, factor, chunks }).await.map(drop)
    }

    /// Enters one of the [`batches`] without its data, which is lost. It needs feature level 12.
    pub async fn store_lost(&self, space: SpaceId, chunks: Vec<(ChunkId, u32)>) -> Result<(), C::Error> {
        let (group, factor) = self.layout.of(space);
        self.calls.call(group, ImageAsk::StoreLost { round: self.round, space, factor, chunks }).await.map(drop)
    }

    /// For each page, whether the cluster's records differ.
    pub async fn compare(
        &self,
        part: &Part,
        from: &Bytes,
        summaries: Vec<(Bytes, [u8; 16])>,
    ) -> Result<Vec<bool>, C::Error> {
        let count = summaries.len();
        let ask = ImageAsk::Compare { part: part.clone(), from: from.clone(), summaries };
        match self.calls.call(self.layout.of(part.space()).0, ask).await? {
            ImageReply::Differing(pages) if pages.len() == count => Ok(pages),
            _ => Err(unexpected().into()),
        }
    }

    /// Stages the ranges of a patch. The chunks that it counts must be stored.
    pub async fn stage_patch(&self, part: &Part, mut spans: Vec<(Bytes, Page)>) -> Result<(), C::Error> {
        for (_, page) in &mut spans {
            self.layout.place(&mut page.records);
        }
        let ask = ImageAsk::StagePatch { round: self.round, part: part.clone(), spans };
        self.calls.call(self.layout.of(part.space()).0, ask).await.map(drop)
    }

    /// Stages a page, which is all records in `from..until`. The chunks that it counts must be stored.
    pub async fn stage(
        &self,
        part: &Part,
        from: Bytes,
        until: Bytes,
        mut records: Vec<Record>,
    ) -> Result<(), C::Error> {
        self.layout.place(&mut records);
        let ask = ImageAsk::Stage { round: self.round, part: part.clone(), from, until, records };
        self.calls.call(self.layout.of(part.space()).0, ask).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survey_that_lacks_a_volume_is_not_the_same() {
        let survey = |groups: &[u32]| {
            let mut survey = Survey::default();
            for group in groups.iter().copied().map(GroupId) {
                survey.cluster.volumes.push(weft_core::site::Volume { group, ..Default::default() });
                survey.stamps.insert(group, 7);
            }
            survey
        };
        assert!(survey(&[1, 2]).is_same(&survey(&[1, 2])));
        assert!(!survey(&[1]).is_same(&survey(&[1, 2])));
    }

    #[test]
    fn batches_are_bounded_by_bytes_and_by_count() {
        let sizes = |lens: &[u32]| {
            let chunks: Vec<_> = lens.iter().map(|len| (ChunkId::default(), *len)).collect();
            batches(&chunks).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(&[MAX_CHUNK, 1, MAX_CHUNK - 1, 1]), [1, 2, 1]);
        assert_eq!(sizes(&[1; MAX_BATCH + 1]), [MAX_BATCH, 1]);
        assert_eq!(sizes(&[]), [0; 0]);
    }
}
