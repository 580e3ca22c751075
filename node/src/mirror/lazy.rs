//! Starts lazy mirrors, and fetches their chunks when they are read.

use bytes::Bytes;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::{self, DestinationState, MirrorOp, MirrorStep, lazy};
use weft_core::name::Name;
use weft_core::namespace::op::Op;
use weft_core::namespace::relocate;
use weft_core::refusal::Refusal;
use weft_core::storage::locator::{self, Location};
use weft_core::storage::{LazyMirror, LazyStatus};
use weft_proto::rate::RateLimiter;

use super::Mirrors;
use super::link::Link;
use super::serve::step;
use crate::chunk::index::ChunkKey;
use crate::meta::Group;

/// Attempts at one chunk. The first may find its connection dead, and the second a node that does not have the volume.
const ATTEMPTS: usize = 3;

impl Mirrors {
    /// Has the new lazy mirrors in the groups that this node leads follow their sources.
    pub(super) async fn start_lazy_mirrors(&self) {
        let map = self.map.get();
        let directory = self.copier.storage.directory();
        for mirror in directory.lazy_mirrors.iter().filter(|mirror| !mirror.has_arrived) {
            let volume = map.volume(mirror.volume).filter(|volume| !volume.deleting);
            let Some(group) = volume.and_then(|volume| self.groups.group(volume.group)) else { continue };

            let is_new = group
                .read_local(|view| mirror::read_state(view, mirror.volume))
                .is_ok_and(|state| state.target.is_none());
            if is_new
                && group.leading()
                && let Err(refusal) = self.start(&group, mirror).await
            {
                tracing::debug!(volume = %mirror.volume, %refusal, "cannot start a lazy mirror yet");
            }
        }
    }

    async fn start(&self, group: &Group, mirror: &LazyMirror) -> Result<(), Refusal> {
        let Some(peer) = self.peer(mirror.site) else { return Ok(()) };
        step(group, mirror.volume, MirrorStep::MakeLazy).await?;

        let follow = MirrorOp::Follow {
            token: self.rng.roll(),
            site: mirror.site,
            site_name: peer.name,
            volume: mirror.source.clone(),
            terms: mirror.terms,
            keep: Name::parse("mirror-empty")?,
        };
        group.propose(None, Command::Op { volume: mirror.volume, op: Op::Mirror(follow) }).await.map(drop)
    }

    /// How far this node has come with a mirror that it drives.
    pub(crate) fn lazy_status(&self, mirror: LazyMirror) -> LazyStatus {
        let mut status = self.fleet.lazy.lock().get(&mirror.volume).cloned().unwrap_or_default();
        status.mirror = mirror;
        status
    }

    /// Reads a chunk of a lazy mirror for a reader.
    ///
    /// # Errors
    /// [`Refusal::offline`], which names the site.
    pub(crate) async fn fetch_lazily(&self, group: &Group, space: SpaceId, chunk: ChunkId) -> Result<Bytes, Refusal> {
        let located = group.read_local(|view| locator::locate(view, space, chunk))?.ok_or(Refusal::NoChunk)?;
        let Location::Source { volume } = located.locator.location else { return Err(Refusal::NoChunk) };

        // The data may be kept under another id, or not be deleted yet.
        let copy = group.read_local(|view| relocate::newest_copy(view, space, chunk))?;
        if let Some(copy) = copy
            && group.read_local(|view| locator::get(view, space, copy.chunk))?.is_none_or(|at| at.has_replicas)
            && let Ok((data, _)) =
                self.copier.read_replica(ChunkKey { pg: copy.pg, space, chunk: copy.chunk }, copy.len).await
        {
            return Ok(data);
        }

        let origin = group.read_local(|view| lazy::origin(view, space, chunk))?;
        let target = group.read_local(|view| mirror::read_state(view, volume))?.target.ok_or(Refusal::NoChunk)?;
        let fetched = self.fetch_from_source(&target, volume, origin, located.len, &RateLimiter::new(0)).await;
        fetched.map_err(|why| offline(&target, &why))
    }

    pub(super) async fn fetch_from_source(
        &self,
        target: &DestinationState,
        volume: VolumeId,
        origin: ChunkId,
        len: u32,
        pace: &RateLimiter,
    ) -> Result<Bytes, Refusal> {
        let mut last = Refusal::NoChunk;
        for _ in 0..ATTEMPTS {
            let leader = self.fleet.sources.lock().get(&volume).cloned();
            let link = self.shared_link(target.site, target.terms.waits, leader.as_ref()).await?;
            require_lazy(&link)?;

            last = match self.while_alive(&link, link.chunk_by_origin(&target.volume, origin, len, pace)).await {
                Ok(data) => return Ok(data),
                Err(refusal) => refusal,
            };
            match last {
                Refusal::Unknown { .. } | Refusal::BadSum { .. } => {}
                // The node has no replica of the volume's group, or one that lags.
                Refusal::NotServed { .. } | Refusal::NoChunk => {
                    let ask = MirrorRequest::Changed { volume: target.volume.clone(), since: 0 };
                    let Ok(MirrorResponse::Elsewhere { node, addr }) = self.while_alive(&link, link.ask(&ask)).await
                    else {
                        break;
                    };
                    self.fleet.sources.lock().insert(volume, (node, addr));
                }
                _ => break,
            }
        }
        Err(last)
    }
}

/// The error for a reader of data that the source does not supply.
fn offline(target: &DestinationState, why: &Refusal) -> Refusal {
    let site = &target.site_name;
    Refusal::offline(match why {
        Refusal::NoChunk => format!("site {site} no longer has this data of volume {}", target.volume),
        Refusal::Unknown { why } => format!("the data is at site {site}, which cannot be reached: {why}"),
        why => format!("the data is at site {site}, which does not supply it: {why}"),
    })
}

/// Checks that the other site knows the requests of lazy mirrors.
pub(super) fn require_lazy(link: &Link) -> Result<(), Refusal> {
    if link.level() >= FeatureLevel::LOCATORS {
        return Ok(());
    }
    Err(Refusal::Invalid { why: "the other site is too old for lazy mirrors: install a newer weft there".into() })
}
