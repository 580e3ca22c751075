//! The damage that commands have found in a repository, and how far its verification has come.
//!
//! The record only saves work: if it is lost, the next pass finds the damage again. No deletion rests on it.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt};
use weft_client::Client;
use weft_core::ids::GroupId;
use weft_core::image::ImageAsk;
use weft_core::image::backups::{MAX_LOCATION_BYTES, RepositoryReport};
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_proto::image::ImageCalls;

use crate::error::{Error, Result, damage};
use crate::format::{CONDITION, Condition, Offsets, PACKS};
use crate::index::Index;
use crate::repository::{READS, Repository};
use crate::transfer::Transfer;

impl Condition {
    /// Whether the chunk at `offset` of a pack is known to be damaged.
    pub(crate) fn has_chunk(&self, object: &str, offset: u32) -> bool {
        self.damaged.get(object).is_some_and(|known| known.offsets.is_empty() || known.offsets.contains(&offset))
    }

    /// Notes that all of an object is damaged.
    pub(crate) fn add(&mut self, object: String) {
        self.damaged.insert(object, Offsets::default());
    }

    /// Adds what reading has found. Returns whether there is any.
    pub(crate) fn add_findings(&mut self, index: &Index) -> bool {
        let findings = index.findings();
        for (object, found) in &findings {
            let known = self.damaged.get(object).map(|known| known.offsets.as_slice());
            if !known.is_some_and(<[u32]>::is_empty) {
                let offsets: BTreeSet<u32> = known.into_iter().flatten().chain(found).copied().collect();
                self.damaged.insert(object.clone(), Offsets { offsets: offsets.into_iter().collect() });
            }
        }
        !findings.is_empty()
    }
}

impl Repository {
    /// Empty if it is missing or damaged.
    pub(crate) async fn condition(&self) -> Result<Condition> {
        Ok(damage(self.read(CONDITION).await)?.unwrap_or_default())
    }

    pub(crate) async fn write_condition(&self, condition: &Condition) -> Result<()> {
        self.write(CONDITION, condition.clone(), &Transfer::default()).await.map(drop)
    }

    /// Records the damaged chunks and layers that a command has met, so that the next backup does not rely on them.
    pub(crate) async fn record_findings(&self, index: &Index, transfer: &Transfer) {
        let layers = self.store.lost_layers.lock().clone();
        if index.findings().is_empty() && layers.is_empty() {
            return;
        }

        let record = async {
            self.require_present().await?;
            let mut condition = self.condition().await?;
            condition.add_findings(index);
            layers.into_iter().for_each(|layer| condition.add(layer));
            self.write_condition(&condition).await
        };
        if let Err(error) = record.await {
            transfer.note(&format!("the damage is not recorded, so later backups may rely on that data: {error}"));
        }
    }

    /// The packs that a lifecycle rule has archived. They are listed like any other, so a sample is read, and all only
    /// if that has one.
    pub(crate) async fn archived_packs(&self) -> Result<Vec<String>> {
        if self.archived_among(self.store.sample(PACKS).await?).await?.is_empty() {
            return Ok(Vec::new());
        }
        self.archived_among(self.store.list(PACKS).await?.into_keys().collect()).await
    }

    async fn archived_among(&self, names: Vec<String>) -> Result<Vec<String>> {
        let probe = |name: String| async move {
            let object = format!("{PACKS}/{name}");
            let probed = damage(self.store.probe(&object).await)?;
            Ok::<_, Error>(if matches!(probed, Err(Error::Archived(_))) { vec![object] } else { Vec::new() })
        };
        futures::stream::iter(names).map(probe).buffered(READS).try_concat().await
    }

    /// Has a cluster's status show the state of this repository. Below feature level 12 it shows none.
    pub(crate) async fn report(
        &self,
        client: &Client,
        condition: &Condition,
        is_incomplete: bool,
        damaged: Option<u32>,
    ) -> Result<()> {
        let mut report = RepositoryReport::default();
        report.id = self.sealer.fingerprint();
        report.location = self.store.absolute_location();
        report.location.truncate(report.location.floor_char_boundary(MAX_LOCATION_BYTES));
        report.verified = (condition.verified_ns != 0).then(|| Timestamp::from_nanos(condition.verified_ns));
        report.is_incomplete = is_incomplete;
        report.damaged = damaged;

        match client.call(GroupId::SYSTEM, ImageAsk::NoteRepository(report)).await {
            Err(weft_client::Error::Refused(Refusal::UpgradeRequired { .. } | Refusal::Invalid { .. })) => Ok(()),
            result => Ok(result.map(drop)?),
        }
    }
}
