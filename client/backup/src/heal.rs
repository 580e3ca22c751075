//! Puts the chunks that a cluster has lost back from a repository. They keep their ids, which mends every file, snapshot
//! and sealed release that has them.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt};
use weft_client::Client;
use weft_client::fsck::{DamagedChunk, FsckReport};
use weft_core::ids::{ChunkId, NodeId};
use weft_core::image::ImageAsk;
use weft_core::level::FeatureLevel;
use weft_core::site::{ClusterMap, MemberState, NodeStatus, PgMember};
use weft_proto::image::ImageCalls;

use crate::error::{Error, Result};
use crate::index::Index;
use crate::lock::Lock;
use crate::repository::Repository;
use crate::transfer::Transfer;

const CHUNKS_AT_ONCE: usize = 4;

/// The result of [`Repository::heal`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Healed {
    /// The chunks that were put back, or in a dry run would be.
    pub healed: Vec<DamagedChunk>,
    /// The others, each with the reason.
    pub left: Vec<(DamagedChunk, String)>,
}

impl Repository {
    /// Puts back the lost chunks that a [check](Client::fsck) of the cluster has found. Any backup may supply them.
    ///
    /// # Errors
    /// The store or the cluster cannot be used. A chunk that cannot be put back is no error.
    pub async fn heal(
        &self,
        client: &Client,
        found: &FsckReport,
        dry_run: bool,
        transfer: &Transfer,
    ) -> Result<Healed> {
        let lost: BTreeMap<ChunkId, &DamagedChunk> =
            found.damage.iter().filter(|damaged| damaged.is_lost()).map(|damaged| (damaged.chunk, damaged)).collect();
        if lost.is_empty() {
            return Ok(Healed::default());
        }
        if let Some(level) = weft_client::cluster_level(&client.node_reports(&client.cluster_map()).await) {
            level.require(FeatureLevel::REFERENCES)?;
        }

        transfer.expect(lost.values().map(|damaged| u64::from(damaged.len)).sum());
        Lock::reading(&self.store, transfer, async || {
            let index = &Index::load(self).await?;
            let heal = |damaged| async move {
                let failure = self.put_back(client, index, damaged, dry_run, transfer).await?;
                Ok::<_, Error>((damaged, failure))
            };
            let results: Vec<_> =
                futures::stream::iter(lost.into_values()).map(heal).buffered(CHUNKS_AT_ONCE).try_collect().await?;
            self.record_findings(index, transfer).await;

            let mut healed = Healed::default();
            for (damaged, failure) in results {
                match failure {
                    None => healed.healed.push(damaged.clone()),
                    Some(why) => healed.left.push((damaged.clone(), why)),
                }
            }
            Ok(healed)
        })
        .await
    }

    /// Returns why it cannot.
    async fn put_back(
        &self,
        client: &Client,
        index: &Index,
        damaged: &DamagedChunk,
        dry_run: bool,
        transfer: &Transfer,
    ) -> Result<Option<String>> {
        let DamagedChunk { space, chunk, len, .. } = *damaged;
        if !index.has(chunk) {
            return Ok(Some("no backup in the repository has it".into()));
        }

        if let Some(why) = obstacle(&client.cluster_map(), damaged) {
            return Ok(Some(why.into()));
        }

        let data = index.read_one(self, chunk, transfer).await;
        transfer.advance(len.into());
        let data = match data {
            Err(error) if error.is_damage() => return Ok(Some(error.to_string())),
            data => data?,
        };

        let group = client.cluster_map().volumes.iter().find(|volume| volume.space == space).map(|volume| volume.group);
        let Some(group) = group.filter(|_| !dry_run) else { return Ok(None) };
        match client.call(group, ImageAsk::PutBack { space, chunk, data }).await {
            // Each further chunk would wait as long.
            Err(error @ weft_client::Error::Unknown { .. }) => Err(error.into()),
            result => Ok(result.err().map(|error| error.to_string())),
        }
    }
}

/// Why a chunk's placement group takes no data.
fn obstacle(map: &ClusterMap, damaged: &DamagedChunk) -> Option<&'static str> {
    let is_up = |member: &PgMember| {
        let node = map.node_of(member.replica);
        member.state == MemberState::Serving && node.is_some_and(|node| node.status != NodeStatus::Away)
    };

    let is_in_tier = damaged.node == NodeId(0);
    let is_served = is_in_tier || map.pg(damaged.pg).is_some_and(|pg| pg.members.iter().any(is_up));
    (!is_served)
        .then_some("its nodes are gone: bring them back, or run `weft cluster accept-chunk-loss`, and heal again")
}
