//! Fetches a standby's images from its source, and serves them there.
//!
//! A round fetches the key ranges that have changed since this leader's last one (`baseline`), with the chunks that are
//! missing. Where the changes are unknown, it compares digests of small pages. Each group of the source first proves
//! that it still has what the standby took from it, by its count of the standby's rounds.
//!
//! Before that, the standby fetches the chunks that it has lost (`audit`, `repair`). While it may lack any, it goes on
//! applying changes, but does not count as caught up and takes no last round. A chunk that the source has lost too
//! holds up nothing: it is entered without data, and the status names its volume.

mod audit;
mod baseline;
#[cfg(test)]
mod faults;
mod repair;
#[cfg(test)]
mod tests;
mod transfer;
mod withdrawals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{GroupId, SiteId, SpaceId};
use weft_core::image::handover::{Marks, Role, Stance, Takeover};
use weft_core::image::import::{self, Import, Phase, Supplier};
use weft_core::image::patch::MarkedView;
use weft_core::image::{Description, END, ImageAsk, ImageReply, Layout, Part, START};
use weft_core::level::FeatureLevel;
use weft_core::mirror::MirrorPolicy;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::refusal::Refusal;
use weft_core::site::peers::PeerSite;
use weft_core::time::Timestamp;
use weft_proto::image::{Delivery, Export, ImageCalls, Survey};

use self::audit::Audit;
use self::baseline::{Baseline, Need};
use self::repair::{Place, Repairer};
use self::transfer::Transfer;
use super::Mirrors;
use super::link::{Link, unexpected};
use crate::image::Images;
use crate::image::control::{change, change_role, next_round, no_import};
use crate::meta::Group;
use crate::site::lead::Act;

/// The least time between two rounds, and between two records that the source has nothing new.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_INTERVAL_S: u64 = 5;
/// After a round that has compared pages, the next waits this many times as long as that took.
const REST_FACTOR: u32 = 3;
const MAX_REST: Duration = Duration::from_secs(60);
/// How often a round skips no group, since stamps can repeat after a start from an older copy.
const ALL_GROUPS_INTERVAL: Duration = Duration::from_secs(600);
/// How often a round compares all pages, as a safety net.
const FULL_ROUND_INTERVAL: Duration = Duration::from_secs(86_400);
const ERROR_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A leader's soft state as a standby.
#[derive(Default)]
pub(crate) struct Standby {
    /// The source that the rest is about.
    site: SiteId,
    link: Option<Link>,
    /// This leader's last committed round, and the number of the last that it has begun.
    applied: Option<(Baseline, u64)>,
    all_groups_at: Option<Instant>,
    full_round_at: Option<Instant>,
    /// When the next round is due, unless a client has asked for one since `served`.
    due: Option<Instant>,
    served: Option<Timestamp>,
    /// The id of marks that no round has recorded yet.
    new_marks: Option<u64>,
    audit: Audit,
}

/// The source's groups.
struct Source {
    link: Link,
    name: String,
    marks_id: u64,
    counts: Mutex<BTreeMap<GroupId, u64>>,
    /// Those that this round has opened.
    views: Mutex<BTreeMap<GroupId, MarkedView>>,
    /// The spaces with chunks that it could not supply in this round.
    lost: Mutex<BTreeSet<SpaceId>>,
}

#[async_trait::async_trait]
impl ImageCalls for Source {
    type Error = Refusal;

    async fn call(&self, group: GroupId, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        let ImageAsk::Open { id, flush } = ask else { return self.ask(group, &ask).await };
        let seen = self.counts.lock().get(&group).copied().unwrap_or(0);

        let marked = async {
            self.link.level().require(FeatureLevel::HANDOVER)?;
            self.ask(group, &ImageAsk::OpenMarked { id, flush, marks: self.marks_id, seen }).await
        };
        match marked.await {
            Ok(ImageReply::Marked { stamp, cluster, now, count }) => {
                self.counts.lock().insert(group, count);
                self.views.lock().insert(group, MarkedView::new(id, count));
                Ok(ImageReply::Found { stamp, cluster, now })
            }
            Ok(_) => Err(unexpected()),
            Err(Refusal::UpgradeRequired { .. }) if seen == 0 => self.ask(group, &ask).await,
            Err(Refusal::UpgradeRequired { .. } | Refusal::Changed) => Err(self.went_back()),
            Err(refusal) => Err(refusal),
        }
    }
}

impl Source {
    async fn ask(&self, group: GroupId, ask: &ImageAsk) -> Result<ImageReply, Refusal> {
        let call = self.link.ask_image(group, ask);
        #[cfg(test)]
        let call = faults::inject(self.link.site, call);
        call.await
    }

    fn note_lost(&self, space: SpaceId) {
        self.lost.lock().insert(space);
    }

    fn marks(&self) -> Marks {
        let mut marks = Marks::default();
        marks.id = self.marks_id;
        marks.counts = self.counts.lock().clone().into_iter().collect();
        marks
    }

    /// What keeps a source that is stopping from getting there, once it has noticed that.
    async fn obstacle(&self) -> Result<Option<String>, Refusal> {
        let ImageReply::Status { import, .. } = self.ask(GroupId::SYSTEM, &ImageAsk::Status).await? else {
            return Err(unexpected());
        };

        let why = import.and_then(|import| import.trouble);
        Ok(why.map(|why| format!("site {} has not stopped writing yet: {why}", self.name)))
    }

    fn went_back(&self) -> Refusal {
        let name = &self.name;
        let why = format!(
            "site {name} has gone back to an older state, so this standby may have the only copy of later changes. To keep \
             them, stop {name} and run `weft site failover {name} --fence` here. To discard them, run `weft site standby \
             --from {name} --accept-loss`"
        );
        Refusal::Invalid { why }
    }
}

impl Link {
    /// Sends a request about images to a group of the other site.
    pub(super) async fn ask_image(&self, group: GroupId, ask: &ImageAsk) -> Result<ImageReply, Refusal> {
        match self.ask(&MirrorRequest::Image { group, ask: ask.encode() }).await? {
            MirrorResponse::Image(reply) => ImageReply::decode(&reply).map_err(|_| unexpected()),
            _ => Err(unexpected()),
        }
    }
}

impl Standby {
    /// Runs a round if one is due, and otherwise waits a moment.
    pub(crate) async fn turn(
        &mut self,
        mirrors: &Arc<Mirrors>,
        system: &Group,
        site: SiteId,
        import: &Import,
    ) -> Result<(), Refusal> {
        if self.site != site {
            *self = Standby { site, ..Standby::default() };
        }

        let is_wanted = self.served != Some(import.wanted);
        if !is_wanted && self.due.is_some_and(|due| Instant::now() < due) {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }

        self.served = Some(import.wanted);
        match self.round(mirrors, system, site).await {
            Ok(scan) => self.due = Some(Instant::now() + (scan * REST_FACTOR).clamp(ROUND_INTERVAL, MAX_REST)),
            Err(refusal) => {
                self.due = Some(Instant::now() + ERROR_DELAY);
                self.link = None;
                if super::replicate::needs_operator(&refusal) {
                    // The source may go on with another history, in which its stamps repeat.
                    self.applied = None;
                }

                let why = Some(match self.audit.trouble() {
                    Some(gaps) => format!("{refusal}; {gaps}"),
                    None => refusal.to_string(),
                });
                tracing::info!(%refusal, "the standby cannot catch up; will retry");
                change(system, |mut known| {
                    if known.phase == import.phase && known.wanted == import.wanted {
                        known.trouble.clone_from(&why);
                        known.is_stalled = super::replicate::needs_operator(&refusal);
                    }
                    Ok(known)
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Returns how long it took to find what differs.
    async fn round(&mut self, mirrors: &Arc<Mirrors>, system: &Group, site: SiteId) -> Result<Duration, Refusal> {
        #[cfg(test)]
        if faults::before_round(site).await == faults::Method::Compare {
            self.applied = None;
        }

        let role = system.read(Role::read).await?;
        let import = role.import.as_ref().ok_or_else(no_import)?;
        require_source(import, site)?;
        let plan = role.plan();
        let flush = !import.is_caught_up() || plan.is_some();

        // A source that has restarted may have gone back.
        let is_proven = self.link.as_ref().is_some_and(|link| !link.is_closed());
        let source = self.source(mirrors, site, &role.handover.marks).await;

        // Also while the source is down, so that the status shows a loss.
        let repairer = Repairer::open(mirrors, system, source.as_ref().ok()).await;
        if let Ok(Some(repairer)) = &repairer
            && import.current.is_some()
        {
            Box::pin(self.audit.run(repairer, import, flush)).await;
        }
        let source = source.as_ref().map_err(Refusal::clone)?;
        let repairer = repairer.map_err(|why| Refusal::Unknown { why })?;
        let gaps = self.audit.trouble().or(plan.and(self.audit.obstacle())).map(str::to_string);

        if plan.is_some() && !stop_source(mirrors, system, source, plan).await? {
            return Ok(Duration::ZERO);
        }

        let began = system.now();
        let is_fresh = self.full_round_at.is_some_and(|at| at.elapsed() < FULL_ROUND_INTERVAL);
        self.applied.take_if(|(_, round)| !is_fresh || *round != import.round || import.current.is_none());
        let may_skip =
            self.applied.is_some() && self.all_groups_at.is_some_and(|at| at.elapsed() < ALL_GROUPS_INTERVAL);

        if let Some((before, _)) = self.applied.as_ref().filter(|_| may_skip && !flush && is_proven)
            && Survey::take(source).await?.is_same(&before.survey)
        {
            let is_stale = |current: Timestamp| current.secs.abs_diff(began.secs) >= STATUS_INTERVAL_S;
            if gaps.is_some() {
                note_trouble(system, gaps).await?;
            } else if import.trouble.is_some() || import.current.is_none_or(is_stale) {
                let confirm = |known: Import| known.confirm(import.wanted, began);
                change(system, |known| known.require_receiving(import.round).map(|()| confirm(known))).await?;
            }
            return Ok(Duration::ZERO);
        }

        // Without a baseline, the source may be in another branch of the history.
        let may_have_diverged = self.applied.is_none() && import.current.is_some();
        if may_have_diverged {
            Box::pin(withdrawals::hand_over(&mirrors.images, system, source)).await?;
        }

        let export = Export::open(source, mirrors.rng.roll(), flush).await?;
        let work = async {
            if may_have_diverged {
                Box::pin(withdrawals::check_kept(system, source, &export)).await?;
            }

            let now = Baseline::take(mirrors, system, source, &export).await?;
            let round = self.begin_round(system, now.survey.cluster.site).await?;
            let before = self.applied.as_ref().map(|(before, _)| before);
            let receiver =
                Receiver { source, export: &export, repairer: repairer.as_ref(), now: &now, before, may_skip };
            let scan = receiver.run(&mirrors.images, system, round).await?;
            Ok::<_, Refusal>((now, round, scan))
        };
        let received = export.during(Box::pin(work)).await;
        export.close(true).await;
        let (now, round, scan) = received?;

        // The next walk asks for these chunks again, and only then may a round be the last.
        let mut lost = std::mem::take(&mut *source.lost.lock());
        let is_whole = lost.is_empty() && gaps.is_none();
        if !lost.is_empty() {
            lost.extend(system.losses().shared());
            system.losses().set_shared(lost);
            self.audit.distrust();
        }

        // If the commit fails, it is unknown which of the two rounds the cluster has.
        let was_full = self.applied.take().is_none();
        let commit = |mut role: Role| {
            let is_last = plan.is_some() && role.plan() == plan && is_whole;
            let mut known = role.import.take().ok_or_else(no_import)?;
            if let Some(why) = &gaps {
                known = known.commit_with_gaps(round, why)?;
            } else {
                let as_of = known.date_round(import.wanted, began);
                known = known.commit(round, as_of)?;
            }

            role.import = Some(if is_last { known.fail_over(site)? } else { known });
            role.handover.marks = source.marks();
            Ok(role)
        };
        if change_role(system, commit).await?.import.is_some_and(|import| import.ends) && plan.is_some() {
            let event =
                if role.handover.takeover == Some(Takeover::Swap) { "site switched over" } else { "site failed over" };
            mirrors
                .site
                .leader
                .note(system, Default::default(), Act::new(event, format!("from site {}", source.name)))
                .await?;
        }

        self.new_marks = None;
        self.applied = Some((now, round));
        if was_full {
            self.full_round_at = Some(Instant::now());
        }
        if !may_skip {
            self.all_groups_at = Some(Instant::now());
        }
        Ok(scan)
    }

    /// Takes the next round's number. A round that fails applies nothing, so the baseline outlasts it.
    async fn begin_round(&mut self, system: &Group, site: SiteId) -> Result<u64, Refusal> {
        let next = |mut known: Import| {
            require_source(&known, site)?;
            known.require_receiving(known.round)?;
            known.round = next_round(system, Some(&known))?;
            Ok(known)
        };
        let round = change(system, next).await?.round;

        let unbroken = self.applied.take().filter(|(_, last)| last + 1 == round);
        self.applied = unbroken.map(|(before, _)| (before, round));
        Ok(round)
    }

    async fn source(&mut self, mirrors: &Arc<Mirrors>, site: SiteId, marks: &Marks) -> Result<Source, Refusal> {
        let name = mirrors.peer(site).map_or_else(|| site.to_string(), |peer| peer.name);
        let link = self.connect(mirrors, site, &name).await?;

        let marks_id = match marks.id {
            0 => *self.new_marks.get_or_insert_with(|| mirrors.rng.roll().max(1)),
            id => id,
        };
        let counts = Mutex::new(marks.counts.iter().copied().collect());
        Ok(Source { link, name, marks_id, counts, views: Mutex::default(), lost: Mutex::default() })
    }

    async fn connect(&mut self, mirrors: &Arc<Mirrors>, site: SiteId, name: &str) -> Result<Link, Refusal> {
        let link = match self.link.take().filter(|link| !link.is_closed()) {
            Some(link) => link,
            None => mirrors.connect(site, name, MirrorPolicy::default(), None).await?,
        };
        if link.level() < FeatureLevel::BACKUP {
            return Err(Refusal::Invalid { why: "the source runs an older weft: upgrade it".into() });
        }
        Ok(self.link.insert(link).clone())
    }
}

/// Fails if a command has given the standby another source meanwhile.
fn require_source(import: &Import, site: SiteId) -> Result<(), Refusal> {
    if import.supplier == Supplier::Site(site) { Ok(()) } else { Err(Refusal::Changed) }
}

/// Waits until the source has stopped writing for a planned move. Returns `false` if that has been given up.
async fn stop_source(mirrors: &Mirrors, system: &Group, source: &Source, plan: Option<u64>) -> Result<bool, Refusal> {
    // It clears no other trouble, so that a command gives up a move whose rounds keep failing.
    let mut noted: Option<String> = None;
    while system.read_local(Role::read)?.plan() == plan {
        let theirs = mirrors.exchange(system, &source.link).await?;
        let obstacle = match theirs.stance {
            Stance::Stopping => source.obstacle().await?,
            Stance::Stopped if Some(theirs.serial) == plan => None,
            _ if theirs.is_writable() => None,
            _ => {
                // If it has stopped for another site, its refusal names that one.
                source.ask(GroupId::SYSTEM, &ImageAsk::Probe).await?;
                Some(format!("site {} is busy with another move: see `weft cluster status` there", source.name))
            }
        };
        // Each time, because a repeated command clears it.
        if obstacle.is_some() || noted.is_some() {
            noted = obstacle;
            note_trouble(system, noted.clone()).await?;
        }

        if theirs.stance == Stance::Stopped && Some(theirs.serial) == plan {
            return Ok(true);
        }
        if theirs.is_writable() {
            let name = &source.name;
            let why = format!("site {name} does not stop writing: run `weft cluster upgrade` there, and try again");
            return Err(Refusal::Invalid { why });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

/// Sets or clears a trouble that may pass by itself.
async fn note_trouble(system: &Group, why: Option<String>) -> Result<(), Refusal> {
    let note = |mut known: Import| {
        if known.phase == Phase::Receiving {
            known.trouble.clone_from(&why);
            known.is_stalled = false;
        }
        Ok(known)
    };
    change(system, note).await.map(drop)
}

/// Stages the image of one round.
struct Receiver<'a> {
    source: &'a Source,
    export: &'a Export<'a, Source>,
    repairer: Option<&'a Repairer<'a>>,
    now: &'a Baseline,
    before: Option<&'a Baseline>,
    /// Whether the groups that report no change are left out.
    may_skip: bool,
}

impl Receiver<'_> {
    /// Returns the time spent on comparisons.
    async fn run(&self, images: &Images, system: &Group, round: u64) -> Result<Duration, Refusal> {
        let Receiver { source, export, repairer, now, before, may_skip } = *self;
        let theirs = &now.survey.cluster;
        let here = system.read(Description::read).await?.volumes;
        let is_new = |id| here.binary_search_by_key(&id, |known| known.id).is_err();
        let owners =
            if theirs.volumes.iter().any(|volume| is_new(volume.id)) { self.owners().await? } else { Vec::new() };
        let layout = images.begin(system, round, theirs, &owners).await?;
        let delivery = &Delivery::new(images, round, layout.clone());

        // With this cluster's volumes too, so that those which the source has removed are removed here.
        let gone =
            here.iter().filter(|volume| theirs.volumes.binary_search_by_key(&volume.id, |known| known.id).is_err());
        let mut parts = Part::of_volumes(theirs.volumes.iter().chain(gone));
        parts.push((GroupId::SYSTEM, Part::Cluster));

        let mut scan = Duration::ZERO;
        for (group, part) in parts {
            let space = part.space();
            if part != Part::Cluster && !theirs.volumes.iter().any(|volume| volume.space == space) {
                delivery.stage(&part, START, END, Vec::new()).await?;
                continue;
            }

            let place = Place { space, group: layout.of(space).0 };
            let need = before.map_or_else(Need::default, |before| now.need(before, space, group, place.group));
            if !(may_skip && need.is_unchanged) {
                let view = now.views.get(&group).copied();
                scan += Transfer { source, export, delivery, repairer, place, group, view, part, need }.run().await?;
            }
        }
        Ok(scan)
    }

    /// The source's spaces that have a group to themselves.
    async fn owners(&self) -> Result<Vec<SpaceId>, Refusal> {
        let mut owners = Vec::new();
        let mut keys = Layout::owner_keys();
        while !keys.is_empty() {
            let page = self.export.read(GroupId::SYSTEM, &Part::Cluster, &keys.start, &keys.end).await?;
            owners.extend(Layout::owners(&page.records));
            keys.start = page.end;
        }
        Ok(owners)
    }
}

impl Mirrors {
    /// Answers a standby's request on the source, or any site's claim.
    pub(super) async fn serve_image(
        &self,
        peer: &PeerSite,
        group: GroupId,
        ask: &[u8],
    ) -> Result<MirrorResponse, Refusal> {
        let ask = ImageAsk::decode(ask).ok();
        if let Some(ImageAsk::Exchange { claim, .. }) = ask {
            let reply = self.images.call(GroupId::SYSTEM, ImageAsk::Exchange { site: peer.site, claim }).await?;
            return Ok(MirrorResponse::Image(reply.encode()));
        }

        let standbys = match self.site.route.group() {
            Some(system) => system.read_local(import::standbys)?,
            None => Vec::new(),
        };
        // This node's replica may lag, or it may have none.
        let is_allowed = standbys.contains(&peer.site)
            || matches!(self.images.call(GroupId::SYSTEM, ImageAsk::Status).await?,
                ImageReply::Status { standbys, .. } if standbys.contains(&peer.site));
        if !is_allowed || !peer.reads_everything() {
            let name = &self.map.get().name;
            let why = format!(
                "site {name} does not allow this site to be its standby: run `weft site trust import --standby FILE` there"
            );
            return Err(Refusal::NotTrusted { why });
        }

        let ask = ask
            .filter(|ask| ask.is_export() || matches!(ask, ImageAsk::Status | ImageAsk::Withdraw { .. }))
            .ok_or_else(unexpected)?;
        if matches!(ask, ImageAsk::Probe | ImageAsk::Open { .. } | ImageAsk::OpenMarked { .. }) {
            self.require_no_other_successor(peer.site).await?;
        }
        Ok(MirrorResponse::Image(self.images.call(group, ask).await?.encode()))
    }

    /// Refuses a round of `standby` if another site writes in this one's place, because its copy would seem current.
    async fn require_no_other_successor(&self, standby: SiteId) -> Result<(), Refusal> {
        let ImageReply::Status { import, .. } = self.images.call(GroupId::SYSTEM, ImageAsk::Status).await? else {
            return Err(unexpected());
        };
        let Some(import @ Import { supplier: Supplier::Site(successor), current: Some(_), .. }) = import else {
            return Ok(());
        };
        if successor == standby || !import.is_fenced() && !import.is_following() {
            return Ok(());
        }

        let name = &self.map.get().name;
        let state = if import.is_fenced() { "has stopped writing for" } else { "is a standby of" };
        let successor = self.peer(successor).map_or_else(|| successor.to_string(), |peer| peer.name);
        let why = format!(
            "site {name} {state} site {successor}. To follow that one, exchange trust bundles with it, with `--standby` \
             there, and run `weft site standby --from {successor} --accept-loss` here"
        );
        Err(Refusal::Invalid { why })
    }
}
