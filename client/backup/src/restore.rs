//! Restores a backup into an empty cluster. The cluster stages all of it, and changes only once it has arrived.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use weft_client::Client;
use weft_client::fsck::Census;
use weft_core::ids::{ChunkId, GroupId, SpaceId};
use weft_core::image::import::Phase;
use weft_core::image::{self, END, ImageAsk, ImageReply, Layout, Part, Record, START};
use weft_core::site::Volume;
use weft_core::view::Changes;
use weft_proto::image::{Delivery, ImageCalls, batches, unexpected};

use crate::amend::{Amended, Amender, Wanted};
use crate::create::length;
use crate::error::{Error, Result};
use crate::format::{Manifest, Page};
use crate::history::History;
use crate::index::Index;
use crate::lock::Lock;
use crate::pages::size_of;
use crate::repository::{Backup, Repository};
use crate::transfer::{Transfer, compute};
use crate::verify::Checker;

const PAGES_AT_ONCE: usize = 3;
const AMENDMENTS_AT_ONCE: usize = 128;
const STORES: usize = 3;
const TOUCH_INTERVAL: Duration = Duration::from_secs(600);
/// The most chunks in one question.
const ASKED_AT_ONCE: usize = 2048;

const LOST_BEFORE_COMMIT: &str =
    "the cluster has lost data that it had received: run `weft site standby --cancel`, then restore again";
const LOST_AFTER_COMMIT: &str =
    "the backup was applied, but the cluster has lost data, which `weft fsck` lists: restore into a new cluster";
const LOSES_OWN_GROUP: &str = "had its own metadata group, but must share one here: no group could be added, which \
                               takes running metadata nodes for all its replicas";

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The backup.
    pub backup: Backup,
    /// The volumes that have fewer replicas than they had, each with the numbers before and now.
    pub fewer_replicas: Vec<(String, u8, u8)>,
    /// The erasures and revocations that later backups have added.
    pub amended: Amended,
}

impl Repository {
    /// Restores a backup, by id or `latest`, into an empty cluster. The chunks that an interrupted restore has sent are
    /// not sent again. The erasures and revocations of later backups are part of what the cluster receives.
    ///
    /// # Errors
    /// The cluster is not empty, the caller is not its administrator, or the backup is damaged. Or the cluster has lost
    /// data that it had received, or cannot say whether it has.
    pub async fn restore(&self, client: &Client, id: &str, transfer: &Transfer) -> Result<Restored> {
        let (backup, amended, round) =
            Lock::reading(&self.store, transfer, async || self.send(client, id, transfer).await).await?;

        let outcome = client.wait_for_import().await?;
        let volumes = client.volumes().await?;
        if outcome.is_ok() {
            // Until the import is dismissed, another run comes back here.
            check_applied(client, &backup, &volumes).await?;
        }
        client.call(GroupId::SYSTEM, ImageAsk::Dismiss { round }).await?;
        outcome.map_err(Error::Invalid)?;

        let before =
            |id| backup.cluster.volumes.iter().find(|volume| volume.id == id).map_or(0, |volume| volume.replication);
        let fewer = volumes.into_iter().filter(|volume| !volume.deleting && volume.replication < before(volume.id));
        let fewer_replicas = fewer.map(|volume| (volume.name, before(volume.id), volume.replication)).collect();
        Ok(Restored { backup, fewer_replicas, amended })
    }

    /// Returns once the cluster has all of the backup, and will apply it by itself. Also returns the round.
    pub(crate) async fn send(&self, client: &Client, id: &str, transfer: &Transfer) -> Result<(Backup, Amended, u64)> {
        let mut history = History::load_for(self, id).await?;
        let id = history.resolve_for(client.cluster_map().site, id)?;
        let manifest = self.manifest(&id).await?;
        let backup = manifest.backup(&id)?;

        let index = Arc::new(Index::load(self).await?);
        let mut checker = Checker::new(self, &index, false).await?;
        if let Some(fault) = checker.check(&manifest).await?.into_iter().next() {
            return Err(fault);
        }

        let wanted =
            Wanted { id: &id, manifest: &manifest, has_revocations: true, skips_unreadable: transfer.skips_unreadable };
        let successors = Box::pin(self.successors(history, &id)).await?;
        let amender = Amender::new(self, successors, wanted, index.clone())?;
        let (amendments, amended) = compute(move || amender.cover_all()).await?;

        let mut image = backup.cluster.clone();
        image.level = image.level.max(amended.level);
        let owners = self.owners(&manifest).await?;
        // An earlier release understands only the first request, and says why it refuses the image.
        let level = async || weft_client::cluster_level(&client.node_reports(&client.cluster_map()).await);
        let start = match owners.is_empty() || level().await.is_some_and(|level| level < image.level) {
            true => ImageAsk::Restore { backup: id, image },
            false => ImageAsk::RestoreWithOwners { backup: id, image, owners: owners.clone() },
        };
        let ImageReply::Started { import, layout } = client.call(GroupId::SYSTEM, start).await? else {
            return Err(unexpected().into());
        };
        let round = import.round;
        if import.phase != Phase::Receiving {
            if !amended.by.is_empty() {
                transfer
                    .note("an earlier run has sent the backup, with the erasures and revocations that it could read");
            }
            return Ok((backup, Amended { skipped: amended.skipped, ..Amended::default() }, round));
        }

        for volume in &backup.cluster.volumes {
            if owners.contains(&volume.space) && layout.shares_group(volume.space) {
                transfer.note(&format!("volume {} {LOSES_OWN_GROUP}", volume.name));
            }
        }

        transfer.expect(manifest.bytes);
        let delivery = Delivery::new(client, round, layout.clone());
        let job = Job { repository: self, index: &index, amendments, delivery, transfer };
        let work = async {
            job.run(&backup, &manifest).await?;
            self.check_received(client, &backup, &manifest, &layout).await
        };
        let touch = async {
            loop {
                tokio::time::sleep(TOUCH_INTERVAL).await;
                // If the restore was given up, the next page fails.
                let _ = client.call(GroupId::SYSTEM, ImageAsk::Touch { round }).await;
            }
        };
        let sent = tokio::select! {
            biased;
            sent = work => sent,
            never = touch => never,
        };

        if let Err(Error::Cluster(weft_client::Error::Refused(_))) = sent {
            // The groups know only that the round is over. This says why.
            client.call(GroupId::SYSTEM, ImageAsk::Touch { round }).await?;
        }
        sent?;

        client.call(GroupId::SYSTEM, ImageAsk::Commit { round, as_of: backup.time }).await?;
        Ok((backup, amended, round))
    }

    /// The spaces that had a group to themselves.
    async fn owners(&self, manifest: &Manifest) -> Result<Vec<SpaceId>> {
        let keys = Layout::owner_keys();
        let mut owners = Vec::new();
        for page in manifest.pages(Part::Cluster.space()) {
            if page.start < keys.end && keys.start < page.end {
                owners.extend(Layout::owners(&self.read_page(page).await?));
            }
        }
        Ok(owners)
    }

    /// The record of a received chunk outlasts its data, and fixes its placement group. So a chunk that the cluster has
    /// lost can be sent again only once the import is given up.
    async fn check_received(
        &self,
        client: &Client,
        backup: &Backup,
        manifest: &Manifest,
        layout: &Layout,
    ) -> Result<()> {
        let census = Census::new(client);
        for (_, part) in backup.cluster.parts() {
            let space = part.space();
            let (group, _) = layout.of(space);
            for page in manifest.pages(space) {
                let chunks: Vec<ChunkId> = self.chunks_of(space, page).await?.into_iter().map(|(id, _)| id).collect();
                for some in chunks.chunks(ASKED_AT_ONCE) {
                    match Box::pin(census.has_lost_received(group, space, some)).await.map_err(unchecked)? {
                        Some(false) => {}
                        Some(true) => return Err(Error::Invalid(LOST_BEFORE_COMMIT.into())),
                        // An older release answers only `check_applied`.
                        None => return Ok(()),
                    }
                }
            }
        }
        Ok(())
    }
}

/// Finds a loss since [`Repository::check_received`], which an earlier run may have passed long ago.
async fn check_applied(client: &Client, backup: &Backup, volumes: &[Volume]) -> Result<()> {
    let is_restored = |volume: &&Volume| backup.cluster.volumes.iter().any(|old| old.id == volume.id);
    let parts = Part::of_volumes(volumes.iter().filter(is_restored));

    let census = Census::new(client);
    for (group, part) in parts {
        if Box::pin(census.has_lost_referenced(group, part.space())).await.map_err(unchecked)? {
            return Err(Error::Invalid(LOST_AFTER_COMMIT.into()));
        }
    }
    Ok(())
}

fn unchecked(cause: weft_client::Error) -> Error {
    Error::Invalid(format!(
        "cannot check that the cluster still has the data that it has received ({cause}): bring back the nodes that \
         are down, then restore again"
    ))
}

struct Job<'a> {
    repository: &'a Repository,
    index: &'a Index,
    amendments: BTreeMap<SpaceId, Changes>,
    delivery: Delivery<'a, Client>,
    transfer: &'a Transfer,
}

impl Job<'_> {
    async fn run(&self, backup: &Backup, manifest: &Manifest) -> Result<()> {
        let parts = backup.cluster.parts();
        for (_, part) in &parts {
            self.send_amendments(part).await?;
        }

        let pages =
            parts.iter().flat_map(|(_, part)| manifest.pages(part.space()).iter().map(move |page| (part, page)));
        futures::stream::iter(pages)
            .map(|(part, page)| self.send_page(part, page))
            .buffer_unordered(PAGES_AT_ONCE)
            .try_collect()
            .await
    }

    /// The cluster has no image yet, so staging a range removes nothing from it.
    async fn send_amendments(&self, part: &Part) -> Result<()> {
        let Some(changes) = self.amendments.get(&part.space()) else { return Ok(()) };
        let records: Vec<Record> =
            changes.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect();
        for some in records.chunks(AMENDMENTS_AT_ONCE) {
            self.delivery.stage(part, START, END, some.to_vec()).await?;
        }
        Ok(())
    }

    async fn send_page(&self, part: &Part, page: &Page) -> Result<()> {
        let space = part.space();
        self.transfer.pace(page.layers.iter().map(|layer| layer.stored_bytes).sum()).await;
        let mut records = self.repository.read_page(page).await?;

        for chunks in image::chunks_in(&records).chunks(ASKED_AT_ONCE) {
            let missing = self.delivery.missing(space, chunks.to_vec()).await?;
            self.transfer.advance(length(chunks) - length(&missing));

            let store = |batch: Vec<(ChunkId, u32)>| async move {
                let ids: Vec<ChunkId> = batch.iter().map(|(chunk, _)| *chunk).collect();
                self.delivery.store(space, self.index.read(self.repository, &ids, self.transfer).await?).await?;
                self.transfer.advance(length(&batch));
                Ok::<_, Error>(())
            };
            futures::stream::iter(batches(&missing)).map(store).buffer_unordered(STORES).try_collect::<()>().await?;
        }

        let bytes = size_of(&records);
        if let Some(changes) = self.amendments.get(&space) {
            records.retain(|(key, _)| !changes.contains_key(key));
        }
        self.delivery.stage(part, page.start.clone(), page.end.clone(), records).await?;
        self.transfer.advance(bytes);
        Ok(())
    }
}
