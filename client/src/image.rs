//! Requests about images: for backups, and to make a cluster a standby and fail over to it.

use std::time::Duration;

use weft_core::ids::{GroupId, SiteId};
use weft_core::image::import::Import;
use weft_core::image::{ImageAsk, ImageReply};
use weft_core::time::Timestamp;
use weft_proto::image::{ImageCalls, unexpected};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::ConnectOptions;
use crate::retry::Retry;

/// One request may move 4 MiB of small chunks.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// A view is on one node, so waiting longer for it is of no use.
const VIEW_DEADLINE: Duration = Duration::from_secs(10);
/// Longer than the default grace period of chunks, which an import may have to wait out.
const IMPORT_DEADLINE: Duration = Duration::from_secs(180);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A cluster's part in restores and standbys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportStatus {
    /// Its own import, which may have ended.
    pub import: Option<Import>,
    /// The sites that may be its standby.
    pub standbys: Vec<SiteId>,
    /// Its time.
    pub now: Timestamp,
}

#[async_trait::async_trait]
impl ImageCalls for Client {
    type Error = Error;

    async fn call(&self, group: GroupId, ask: ImageAsk) -> Result<ImageReply> {
        let shared = &self.shared;
        let deadline = match ask {
            ImageAsk::Read { .. } | ImageAsk::Summarise { .. } => VIEW_DEADLINE,
            ImageAsk::Restore { .. } | ImageAsk::RestoreWithOwners { .. } | ImageAsk::Missing { .. } => IMPORT_DEADLINE,
            ImageAsk::FetchEach { .. } => shared.options.deadline.max(ATTEMPT_TIMEOUT),
            _ => shared.options.deadline,
        };
        let options = ConnectOptions { attempt: ATTEMPT_TIMEOUT, ..shared.options.clone() };
        let ask = ask.encode();

        let attempt = |addr: String, wait| {
            let ask = ask.clone();
            async move { shared.servers.image(&addr, shared.plain_call(wait), group, ask).await }
        };
        Ok(shared.at_leader(group, &mut Retry::within(&options, deadline), attempt).await?)
    }
}

/// All of these need a cluster administrator, and feature level 7.
impl Client {
    /// Whether the cluster is a standby, or is being restored.
    pub async fn import_status(&self) -> Result<ImportStatus> {
        self.control_import(ImageAsk::Status).await
    }

    /// Lets a trusted site copy all volumes and the cluster state, secrets included, or ends that.
    pub async fn allow_standby(&self, site: SiteId, on: bool) -> Result<()> {
        self.call(GroupId::SYSTEM, ImageAsk::AllowStandby { site, on }).await.map(drop)
    }

    /// Makes this empty cluster a standby of a trusted site. If it is one already, it catches up now. It has done so
    /// once [`Import::is_caught_up`], which [`Client::wait_for_standby`] waits for.
    pub async fn start_standby(&self, site: SiteId) -> Result<ImportStatus> {
        self.control_import(ImageAsk::Standby { site }).await
    }

    /// Gives up a restore or a standby that has no complete copy yet, and waits until that is done.
    pub async fn cancel_import(&self) -> Result<()> {
        self.control_import(ImageAsk::Cancel).await?;
        self.wait_for_import().await.map(drop)
    }

    /// Makes a standby of `site` writable, and waits until it is. Returns the time of the copy that it goes on from.
    /// [`Client::take_over`] catches up first.
    pub async fn fail_over(&self, site: SiteId) -> Result<Timestamp> {
        self.control_import(ImageAsk::FailOver { site }).await?;
        self.wait_for_import().await?.map_err(|why| Error::Refused(crate::Refusal::Invalid { why }))
    }

    /// Waits until the import has ended, and all nodes know the volumes. Returns the time of its image, or why it was
    /// given up.
    pub async fn wait_for_import(&self) -> Result<Result<Timestamp, String>> {
        let import = loop {
            match self.import_status().await?.import {
                Some(import) if import.is_active() => tokio::time::sleep(POLL_INTERVAL).await,
                Some(import) => break import,
                None => return Ok(Err("another command has ended it".into())),
            }
        };

        self.wait_for_same_map().await?;
        Ok(import.current.ok_or_else(|| import.trouble.unwrap_or_default()))
    }

    /// Waits, for a few seconds at most, until all nodes that answer have the newest cluster map.
    pub async fn wait_for_same_map(&self) -> Result<()> {
        for _ in 0..60 {
            let map = self.refresh_map().await?;
            let up =
                map.nodes.iter().filter(|node| node.status != weft_core::site::NodeStatus::Away).cloned().collect();
            let reports = self.survey_nodes(&crate::ClusterMap { nodes: up, ..Default::default() }).await;
            if reports.values().all(|(report, _)| report.map_version == map.version) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn control_import(&self, ask: ImageAsk) -> Result<ImportStatus> {
        match self.call(GroupId::SYSTEM, ask).await? {
            ImageReply::Status { import, standbys, now } => Ok(ImportStatus { import, standbys, now }),
            _ => Err(unexpected().into()),
        }
    }
}
