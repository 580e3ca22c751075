//! Serves this cluster's image: views of a group's records, and holds on the chunks that they reference.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::GroupId;
use weft_core::image::intake::{self, ImageStep};
use weft_core::image::patch::{self, MarkedView, Plan};
use weft_core::image::{self, Description, Digest, END, ImageAsk, ImageReply, PageSize, Part, handover, hold};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::view::View;
use weft_proto::image::unexpected;

use super::{Images, Sender, step};
use crate::meta::Group;
use crate::meta::watches::Scope;
use crate::site::lead::Act;
use crate::trust::admin::failed;

/// A view keeps the store from reclaiming space, so an unused one is dropped.
const VIEW_TIMEOUT: Duration = Duration::from_secs(hold::TERM_S as u64);
/// The most pages in one summary.
const MAX_SUMMARIES: usize = 128;
/// A patch with more records than this for each range consists of merged ranges.
const COARSE_RECORDS: usize = 4;

type SharedView = Arc<dyn View + Send + Sync>;

struct OpenView {
    view: SharedView,
    /// The count in its [`MarkedView`], if a standby has opened it.
    count: Option<u64>,
    used: Instant,
}

/// The open views of a node.
#[derive(Default)]
pub(super) struct Views(Mutex<BTreeMap<(GroupId, u64), OpenView>>);

impl Views {
    /// Returns whether the id is new.
    fn insert(&self, group: GroupId, id: u64, count: Option<u64>, view: SharedView) -> bool {
        self.0.lock().insert((group, id), OpenView { view, count, used: Instant::now() }).is_none()
    }

    /// Without a `count`, any view of that id will do.
    fn get(&self, group: GroupId, id: u64, count: Option<u64>) -> Result<SharedView, Refusal> {
        let mut views = self.0.lock();
        let lost = || Refusal::NotServed { what: "the records as they were when the transfer began".into() };
        let open =
            views.get_mut(&(group, id)).filter(|open| count.is_none() || open.count == count).ok_or_else(lost)?;
        open.used = Instant::now();
        Ok(open.view.clone())
    }

    /// Drops the unused ones, and those of replicas that must close their store.
    pub(super) fn expire(&self, is_open: impl Fn(GroupId) -> bool) {
        self.0.lock().retain(|(group, _), open| open.used.elapsed() < VIEW_TIMEOUT && is_open(*group));
    }
}

impl Images {
    pub(super) async fn export(&self, sender: Sender, group: &Group, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        match ask {
            ImageAsk::Probe => group.read(|view| found(group, view)).await,
            ImageAsk::Open { id, flush } => self.open(sender, group, id, flush).await.map(|(found, _)| found),
            ImageAsk::OpenMarked { id, flush, marks, seen } => {
                group.cluster_level().require(FeatureLevel::HANDOVER)?;
                let watch = group.watches().watch(Scope::Carried);
                let (ImageReply::Found { stamp, cluster, now }, view) = self.open(sender, group, id, flush).await?
                else {
                    return Err(unexpected());
                };

                // After the view was taken, so a group that has this count has all that the view shows.
                if let Err(refusal) = step(group, ImageStep::Mark { id: marks, seen }).await {
                    self.views.0.lock().remove(&(group.id(), id));
                    return hold_step(group, ImageStep::Release { id }).await.and(Err(refusal));
                }
                let count = group.read_local(|view| handover::mark(view, marks))?;
                self.views.insert(group.id(), id, Some(count), view);
                if group.cluster_level() >= FeatureLevel::REFERENCES {
                    self.rounds.add(group.id(), marks, seen, MarkedView::new(id, count), watch);
                }
                Ok(ImageReply::Marked { stamp, cluster, now, count })
            }
            ImageAsk::Renew { id } => {
                // The view may have been dropped already.
                let _ = self.views.get(group.id(), id, None);
                self.rounds.renew(id);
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
                let view = self.views.get(group.id(), id, None)?;
                image::read(&*view, &part, &from, &until, PageSize::LARGE).map(ImageReply::Page).map_err(failed)
            }
            ImageAsk::Summarise { id, part, from } => {
                summarise(self.views.get(group.id(), id, None)?, &part, from, END).await
            }
            ImageAsk::Changes { view, since, whole, part, from } => {
                let view = self.views.get(group.id(), view.id, Some(view.count))?;
                let first = patch::first_key(&part);
                if from < first {
                    return summarise(view, &part, from, first).await;
                }

                let plan = |since| self.rounds.read(group, since, |changed| Plan::new(changed, &part, &whole, &from));
                match since.and_then(plan) {
                    Some(plan) => patch_or_summarise(view, &part, from, plan).await,
                    None => summarise(view, &part, from, END).await,
                }
            }
            ImageAsk::Fetch { space, chunks } => self.fetch(group, space, &chunks).await.map(ImageReply::Data),
            ImageAsk::FetchEach { space, chunks } => {
                Box::pin(self.fetch_each(group, space, &chunks)).await.map(ImageReply::Fetched)
            }
            _ => Err(unexpected()),
        }
    }

    async fn open(
        &self,
        sender: Sender,
        group: &Group,
        id: u64,
        flush: bool,
    ) -> Result<(ImageReply, SharedView), Refusal> {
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
        let is_new = self.views.insert(group.id(), id, None, view.clone());

        let leader = &self.copier.site.leader;
        if is_new && sender.user.0 != 0 {
            let what = format!("the records and data of metadata group {}", group.id());
            match group.id() {
                GroupId::SYSTEM => {
                    leader.note(group, sender.user, Act::new("backup started", "all volumes".into())).await?
                }
                _ => leader.trust_admin.audit.changed("backup started", sender.user, what),
            }
        }
        Ok((ImageReply::Found { stamp, cluster, now: leader.trust_admin.clock.now() }, view))
    }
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

/// Merged ranges may be mostly unchanged, so they are compared by digests, unless that means reading wide gaps too.
async fn patch_or_summarise(view: SharedView, part: &Part, from: Bytes, plan: Plan) -> Result<ImageReply, Refusal> {
    let patch = plan.read(&*view).map_err(failed)?;
    let records: usize = patch.spans.iter().map(|(_, page)| page.records.len()).sum();
    if patch.end < END && records > COARSE_RECORDS * patch.spans.len() {
        let reply = summarise(view, part, from, patch.end.clone()).await?;
        if matches!(&reply, ImageReply::Summaries(all) if all.last().is_some_and(|(end, _)| *end == patch.end)) {
            return Ok(reply);
        }
    }
    Ok(ImageReply::Patch(patch))
}

async fn summarise(view: SharedView, part: &Part, mut from: Bytes, until: Bytes) -> Result<ImageReply, Refusal> {
    let mut summaries = Vec::new();
    while from < until && summaries.len() < MAX_SUMMARIES {
        let page = image::read(&*view, part, &from, &until, PageSize::SMALL).map_err(failed)?;
        summaries.push((page.end.clone(), Digest::of(&page.records)));
        from = page.end;
        tokio::task::yield_now().await;
    }
    Ok(ImageReply::Summaries(summaries))
}
