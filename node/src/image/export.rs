//! Serves this cluster's image: views of a group's records, and the chunks that they reference.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{ChunkId, GroupId, SpaceId};
use weft_core::image::intake::{self, ImageStep};
use weft_core::image::{self, Description, Digest, END, ImageAsk, ImageReply, PageSize, Part, handover, hold};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_CHUNK;
use weft_core::machine::{self, ChunkState};
use weft_core::refusal::Refusal;
use weft_core::view::View;
use weft_proto::image::{MAX_BATCH, unexpected};

use super::{Images, Sender, step};
use crate::chunk::index::ChunkKey;
use crate::meta::Group;
use crate::site::lead::Act;
use crate::trust::admin::failed;

/// A view keeps the store from reclaiming space, so an unused one is dropped.
const VIEW_TIMEOUT: Duration = Duration::from_secs(hold::TERM_S as u64);
/// The most pages in one summary.
const MAX_SUMMARIES: usize = 128;
/// Concurrent chunk reads of one request.
const READS: usize = 16;

type SharedView = Arc<dyn View + Send + Sync>;

/// The open views of a node, each with when it was last used.
#[derive(Default)]
pub(super) struct Views(Mutex<BTreeMap<(GroupId, u64), (SharedView, Instant)>>);

impl Views {
    fn get(&self, group: GroupId, id: u64) -> Result<SharedView, Refusal> {
        let mut views = self.0.lock();
        let lost = || Refusal::NotServed { what: "the records as they were when the transfer began".into() };
        let (view, used) = views.get_mut(&(group, id)).ok_or_else(lost)?;
        *used = Instant::now();
        Ok(view.clone())
    }

    /// Drops the unused ones, and those of replicas that must close their store.
    pub(super) fn expire(&self, is_open: impl Fn(GroupId) -> bool) {
        self.0.lock().retain(|(group, _), (_, used)| used.elapsed() < VIEW_TIMEOUT && is_open(*group));
    }
}

impl Images {
    pub(super) async fn export(&self, sender: Sender, group: &Group, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        match ask {
            ImageAsk::Probe => group.read(|view| found(group, view)).await,
            ImageAsk::Open { id, flush } => self.open(sender, group, id, flush).await,
            ImageAsk::OpenMarked { id, flush, marks, seen } => {
                group.cluster_level().require(FeatureLevel::HANDOVER)?;
                let ImageReply::Found { stamp, cluster, now } = self.open(sender, group, id, flush).await? else {
                    return Err(unexpected());
                };

                // After the view was taken, so a group that has this count has all that the view shows.
                if let Err(refusal) = step(group, ImageStep::Mark { id: marks, seen }).await {
                    self.views.0.lock().remove(&(group.id(), id));
                    return hold_step(group, ImageStep::Release { id }).await.and(Err(refusal));
                }
                let count = group.read_local(|view| handover::mark(view, marks))?;
                Ok(ImageReply::Marked { stamp, cluster, now, count })
            }
            ImageAsk::Renew { id } => {
                // The view may have been dropped already.
                let _ = self.views.get(group.id(), id);
                hold_step(group, ImageStep::Hold { id }).await.map(|()| ImageReply::Done)
            }
            ImageAsk::Close { id, release } => {
                self.views.0.lock().remove(&(group.id(), id));
                if release {
                    hold_step(group, ImageStep::Release { id }).await?;
                }
                Ok(ImageReply::Done)
            }
            ImageAsk::Read { id, part, from, until } => {
                let view = self.views.get(group.id(), id)?;
                image::read(&*view, &part, &from, &until, PageSize::LARGE).map(ImageReply::Page).map_err(failed)
            }
            ImageAsk::Summarise { id, part, from } => summarise(self.views.get(group.id(), id)?, &part, from).await,
            ImageAsk::Fetch { space, chunks } => self.fetch(group, space, &chunks).await.map(ImageReply::Data),
            _ => Err(unexpected()),
        }
    }

    async fn open(&self, sender: Sender, group: &Group, id: u64, flush: bool) -> Result<ImageReply, Refusal> {
        if group.is_frozen() && !group.read_local(intake::is_fenced)? {
            let why = "this cluster is a standby, or is being restored: use its source";
            return Err(Refusal::Invalid { why: why.into() });
        }

        hold_step(group, ImageStep::Hold { id }).await?;
        if flush {
            group.await_write_back().await?;
        }

        // Read before the view is taken, so that a change in between counts as a later one.
        let stamp = group.read(|_| Ok(group.changed_at())).await?;
        let view = group.local_view()?;
        let cluster = described(group, &*view).map_err(failed)?;
        let is_new = self.views.0.lock().insert((group.id(), id), (view, Instant::now())).is_none();

        let leader = &self.copier.site.leader;
        if is_new && sender.user.0 != 0 {
            let what = format!("the records and data of metadata group {}", group.id());
            match group.id() {
                GroupId::SYSTEM => {
                    leader.note(group, sender.user, Act::new("backup started", "all volumes".into())).await
                }
                _ => leader.trust_admin.audit.changed("backup started", sender.user, what),
            }
        }
        Ok(ImageReply::Found { stamp, cluster, now: leader.trust_admin.clock.now() })
    }

    async fn fetch(&self, group: &Group, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<Bytes>, Refusal> {
        Refusal::check_size("the list of chunks", chunks.len() as u64, MAX_BATCH as u64)?;
        let states = |view: &dyn View| chunks.iter().map(|chunk| machine::chunk_state(view, space, *chunk)).collect();
        let states: Vec<ChunkState> = group.read(states).await?;

        let mut wanted = Vec::new();
        for (chunk, state) in chunks.iter().copied().zip(states) {
            let (ChunkState::Named { pg, len, .. } | ChunkState::Freed { pg, len }) = state else {
                return Err(collected(chunk));
            };
            wanted.push((ChunkKey { pg, space, chunk }, len));
        }
        Refusal::check_size("the chunks", wanted.iter().map(|(_, len)| u64::from(*len)).sum(), MAX_CHUNK.into())?;

        let read = |(key, len): (ChunkKey, u32)| async move {
            match self.copier.read(key, len).await {
                Ok((data, _)) => Ok(data),
                Err(Refusal::NoChunk) if !is_referenced(group, key)? => Err(collected(key.chunk)),
                Err(refusal @ (Refusal::NoChunk | Refusal::BadSum { .. })) => {
                    let why = format!("no replica of chunk {} can be read ({refusal}): run `weft fsck`", key.chunk);
                    Err(Refusal::Unknown { why })
                }
                Err(refusal) => Err(refusal),
            }
        };
        futures::stream::iter(wanted).map(read).buffered(READS).try_collect().await
    }
}

fn is_referenced(group: &Group, key: ChunkKey) -> Result<bool, Refusal> {
    let state = group.read_local(|view| machine::chunk_state(view, key.space, key.chunk))?;
    Ok(matches!(state, ChunkState::Named { .. }))
}

/// The error for a chunk that was deleted after its hold had lapsed. It needs no operator: the next image lacks it.
fn collected(chunk: ChunkId) -> Refusal {
    let why =
        format!("chunk {chunk} was deleted, because the transfer paused for minutes or a clock jumped; start it again");
    Refusal::InUse { why }
}

fn found(group: &Group, view: &dyn View) -> Result<ImageReply, weft_core::view::ViewError> {
    Ok(ImageReply::Found { stamp: group.changed_at(), cluster: described(group, view)?, now: group.now() })
}

fn described(group: &Group, view: &dyn View) -> Result<Option<Description>, weft_core::view::ViewError> {
    (group.id() == GroupId::SYSTEM).then(|| Description::read(view)).transpose()
}

/// The system group references no chunks.
async fn hold_step(group: &Group, hold: ImageStep) -> Result<(), Refusal> {
    if group.id() == GroupId::SYSTEM { Ok(()) } else { step(group, hold).await.map(drop) }
}

async fn summarise(view: SharedView, part: &Part, mut from: Bytes) -> Result<ImageReply, Refusal> {
    let mut summaries = Vec::new();
    while from < END && summaries.len() < MAX_SUMMARIES {
        let page = image::read(&*view, part, &from, &END, PageSize::SMALL).map_err(failed)?;
        summaries.push((page.end.clone(), Digest::of(&page.records)));
        from = page.end;
        tokio::task::yield_now().await;
    }
    Ok(ImageReply::Summaries(summaries))
}
