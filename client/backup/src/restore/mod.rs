//! Restores a backup into an empty cluster. The cluster stages all of it, and changes only once it has arrived.

mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use weft_client::Client;
use weft_core::ids::{ChunkId, GroupId, SpaceId};
use weft_core::image::import::Phase;
use weft_core::image::{self, END, ImageAsk, ImageReply, Layout, Part, Record, START};
use weft_core::view::Changes;
use weft_proto::image::{Delivery, ImageCalls, batches, unexpected};

use self::source::Source;
use crate::amend::{Amended, Amender, Wanted};
use crate::create::length;
use crate::error::{Error, Result};
use crate::format::{Manifest, Page};
use crate::history::History;
use crate::lock::Lock;
use crate::pages::size_of;
use crate::repository::{Backup, Repository};
use crate::transfer::{Transfer, compute};

const PAGES_AT_ONCE: usize = 3;
const AMENDMENTS_AT_ONCE: usize = 128;
const STORES: usize = 3;
const TOUCH_INTERVAL: Duration = Duration::from_secs(600);
/// The most chunks in one question.
const ASKED_AT_ONCE: usize = 2048;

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
    /// With [`Transfer::skipping_damaged`], a file whose data is damaged is restored without that, and reading it fails.
    /// A volume that has lost records is left out. In any case, [`Transfer::damaged_paths`] names them.
    ///
    /// # Errors
    /// The cluster is not empty, the caller is not its administrator, or the backup is damaged. Or the cluster has lost
    /// data that it had received, or cannot say whether it has. Or a later backup has tighter policies: see
    /// [`Transfer::accepting_older_policies`].
    pub async fn restore(&self, client: &Client, id: &str, transfer: &Transfer) -> Result<Restored> {
        let Sent { source, amended, round } =
            Lock::reading(&self.store, transfer, async || self.send(client, id, transfer).await).await?;

        let outcome = client.wait_for_import().await?;
        let volumes = client.volumes().await?;
        if outcome.is_ok() {
            // Until the import is dismissed, another run comes back here.
            source.check_applied(client, &volumes).await?;
            source.name_losses().await?;
        }
        let backup = source.backup;
        client.call(GroupId::SYSTEM, ImageAsk::Dismiss { round }).await?;
        outcome.map_err(Error::Invalid)?;

        let before =
            |id| backup.cluster.volumes.iter().find(|volume| volume.id == id).map_or(0, |volume| volume.replication);
        let fewer = volumes.into_iter().filter(|volume| !volume.deleting && volume.replication < before(volume.id));
        let fewer_replicas = fewer.map(|volume| (volume.name, before(volume.id), volume.replication)).collect();
        Ok(Restored { backup, fewer_replicas, amended })
    }

    /// Returns once the cluster has all of the backup, and will apply it by itself.
    pub(crate) async fn send<'a>(&'a self, client: &Client, id: &str, transfer: &'a Transfer) -> Result<Sent<'a>> {
        let mut history = History::load_for(self, id, transfer).await?;
        if let Some(note) = history.note_of_copy(id)? {
            transfer.note(&note);
        }
        let id = history.resolve_for(client.cluster_map().site, id)?;
        let source = Box::pin(Source::open(self, &id, transfer)).await?;
        let Source { backup, manifest, index, .. } = &source;

        let wanted = Wanted {
            id: &id,
            manifest,
            has_revocations: true,
            skips_unreadable: transfer.skips_unreadable,
            other_clusters: transfer.other_clusters,
        };
        let successors = Box::pin(self.successors(history, &id)).await?;
        let amender = Amender::new(self, successors, wanted, index.clone())?;
        let left_out = source.losses.lock().spaces.clone();
        let (amendments, amended) = compute(move || amender.cover_all(&left_out)).await?;
        if !amended.reopened.is_empty() && !transfer.accepts_older_policies {
            let changes: Vec<&str> = amended.reopened.iter().map(String::as_str).collect();
            return Err(Error::Invalid(format!(
                "backup {id} would open data that was closed later: {}. Restore a later backup, or add \
                 --older-policies and repeat these changes before users get access. End each listed share with \
                 `weft share --remove`, also a reduced one, and then share anew what should remain",
                changes.join("; ").escape_debug()
            )));
        }

        let mut image = backup.cluster.clone();
        image.level = image.level.max(amended.level);
        let owners = self.owners(manifest).await?;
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
            let amended = Amended { skipped: amended.skipped, reopened: amended.reopened, ..Amended::default() };
            return Ok(Sent { source, amended, round });
        }

        for volume in &backup.cluster.volumes {
            if owners.contains(&volume.space) && layout.shares_group(volume.space) {
                transfer.note(&format!("volume {} {LOSES_OWN_GROUP}", volume.name));
            }
        }

        transfer.expect(manifest.bytes);
        let delivery = Delivery::new(client, round, layout.clone());
        let job = Job { source: &source, amendments, delivery };
        let work = async {
            job.run().await?;
            source.check_received(client, &layout).await?;
            source.accept_losses().await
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
        Ok(Sent { source, amended, round })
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
}

/// A backup that the cluster has received.
pub(crate) struct Sent<'a> {
    source: Source<'a>,
    amended: Amended,
    round: u64,
}

struct Job<'a> {
    source: &'a Source<'a>,
    amendments: BTreeMap<SpaceId, Changes>,
    delivery: Delivery<'a, Client>,
}

impl Job<'_> {
    async fn run(&self) -> Result<()> {
        let parts = self.source.parts();
        for part in &parts {
            self.send_amendments(part).await?;
        }

        let manifest = &self.source.manifest;
        let pages = parts.iter().flat_map(|part| manifest.pages(part.space()).iter().map(move |page| (part, page)));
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
        let Source { repository, transfer, .. } = self.source;
        let space = part.space();
        transfer.pace(page.layers.iter().map(|layer| layer.stored_bytes).sum()).await;
        let mut records = repository.read_page(page).await?;

        let mut is_stored = true;
        for chunks in image::chunks_in(&records).chunks(ASKED_AT_ONCE) {
            let missing = self.delivery.missing(space, chunks.to_vec()).await?;
            transfer.advance(length(chunks) - length(&missing));

            let stores = futures::stream::iter(batches(&missing)).map(|batch| self.send_chunks(space, batch));
            is_stored &= stores.buffer_unordered(STORES).try_fold(true, async |all, one| Ok(all && one)).await?;
        }
        // The restore will fail. It goes on so that it names all damaged files, and the next run has less to send.
        if !is_stored {
            return Ok(());
        }

        let bytes = size_of(&records);
        if let Some(changes) = self.amendments.get(&space) {
            records.retain(|(key, _)| !changes.contains_key(key));
        }
        self.delivery.stage(part, page.start.clone(), page.end.clone(), records).await?;
        transfer.advance(bytes);
        Ok(())
    }

    /// Returns whether the cluster has a record of each.
    async fn send_chunks(&self, space: SpaceId, mut batch: Vec<(ChunkId, u32)>) -> Result<bool> {
        let transfer = self.source.transfer;
        let bytes = length(&batch);
        let ids: Vec<ChunkId> = batch.iter().map(|(chunk, _)| *chunk).collect();

        let read = self.source.read(space, &ids).await?;
        batch.retain(|(chunk, _)| read.iter().all(|(intact, _)| intact != chunk));
        if !read.is_empty() {
            self.delivery.store(space, read).await?;
        }
        transfer.advance(bytes);

        if batch.is_empty() || !transfer.skips_damaged {
            return Ok(batch.is_empty());
        }
        self.source.repository.require_present().await?;
        self.delivery.store_lost(space, batch).await.map(|()| true).map_err(Error::from)
    }
}
