//! Exchanges [claims](weft_core::image::handover) between a source and its standby. Both sides call, since either may
//! be unable to reach the other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_ok;
use tokio::time::Instant;
use weft_core::ids::{GroupId, SiteId};
use weft_core::image::handover::Claim;
use weft_core::image::{ImageAsk, ImageReply};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_proto::image::ImageCalls;

use super::link::{Link, unexpected};
use super::{CHECK_INTERVAL, Mirrors, Task};
use crate::image::Images;
use crate::meta::Group;

/// The time between two exchanges, unless this cluster's claim changes.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(5);
/// A site that has not answered after this long counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps in touch with the cluster's source and standbys while this node leads, for ever.
pub(crate) async fn run(mirrors: Arc<Mirrors>) {
    let mut running: BTreeMap<SiteId, Task> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let system = mirrors.site.route.led().filter(|system| system.cluster_level() >= FeatureLevel::HANDOVER);
        let Some(system) = system.filter(|_| mirrors.site_endpoint.lock().is_some()) else {
            running.clear();
            continue;
        };

        // Read errors are reported elsewhere.
        let mut partners = system.read_local(Images::partners).unwrap_or_default();
        partners.retain(|site| mirrors.peer(*site).is_some());
        running.retain(|site, _| partners.contains(site));
        for site in partners {
            let task = || Task(tokio::spawn(keep_in_touch(mirrors.clone(), system.clone(), site)));
            running.entry(site).or_insert_with(task);
        }
    }
}

async fn keep_in_touch(mirrors: Arc<Mirrors>, system: Arc<Group>, site: SiteId) {
    let claim = || system.read_local(|view| Images::claim(view, site)).ok();
    let mut known: Option<Link> = None;
    loop {
        let told = claim();
        let began = Instant::now();
        let exchange = async {
            let link = match known.take() {
                Some(link) => link,
                None => mirrors.reach(site).await?,
            };
            mirrors.exchange(&system, &link).await.map(|_| link)
        };
        match tokio::time::timeout(2 * ANSWER_TIMEOUT, exchange).await {
            Ok(Ok(link)) => known = Some(link),
            Ok(Err(refusal)) => tracing::debug!(%site, %refusal, "cannot exchange claims"),
            Err(_) => tracing::debug!(%site, "timed out exchanging claims"),
        }

        while began.elapsed() < EXCHANGE_INTERVAL && claim() == told {
            tokio::time::sleep(CHECK_INTERVAL / 5).await;
        }
    }
}

impl Mirrors {
    /// Exchanges claims with a site now. Returns `None` if it runs, but makes none.
    ///
    /// # Errors
    /// [`Refusal::offline`] if it does not answer.
    pub(crate) async fn contact(&self, site: SiteId) -> Result<Option<Claim>, Refusal> {
        let not_leader = Refusal::NotLeader { group: GroupId::SYSTEM, leader: None };
        let system = self.site.route.led().ok_or(not_leader)?;
        let link = self.reach(site).await?;

        let exchanged = tokio::time::timeout(ANSWER_TIMEOUT, self.exchange(&system, &link)).await;
        Ok(exchanged.ok().and_then(Result::ok))
    }

    /// The sites that a trusted site continues.
    pub(crate) async fn predecessors_of(self: &Arc<Self>, site: SiteId) -> Result<Vec<SiteId>, Refusal> {
        match self.images.call(GroupId::SYSTEM, ImageAsk::Contact { site }).await? {
            ImageReply::Claim(claim) => Ok(claim.map(|claim| claim.lineage.predecessors).unwrap_or_default()),
            _ => Err(unexpected()),
        }
    }

    /// Tells the other end of a link this cluster's claim, and reacts to its answer, which it returns.
    pub(super) async fn exchange(&self, system: &Group, link: &Link) -> Result<Claim, Refusal> {
        if link.level() < FeatureLevel::HANDOVER {
            return Err(Refusal::Invalid { why: "the other site runs an older weft: upgrade it".into() });
        }

        let claim = system.read(|view| Images::claim(view, link.site)).await?;
        let ask = ImageAsk::Exchange { site: self.map.get().site, claim };
        let ImageReply::Claim(Some(theirs)) = link.ask_image(GroupId::SYSTEM, &ask).await? else {
            return Err(unexpected());
        };

        self.images.hear(system, link.site, &theirs).await?;
        Ok(theirs)
    }

    /// A connection to the first node of a site that answers. A source that has lost some nodes still counts as up.
    async fn reach(&self, site: SiteId) -> Result<Link, Refusal> {
        let peer = self.peer(site).ok_or_else(|| Refusal::offline(format!("site {site} is not trusted")))?;
        if self.site_endpoint.lock().is_none() {
            return Err(Refusal::Busy { retry_after_ms: 200 });
        }

        let attempts: Vec<_> = peer.addrs.iter().map(|addr| Box::pin(self.handshake(site, addr, None))).collect();
        if !attempts.is_empty()
            && let Ok(Ok((link, _))) = tokio::time::timeout(ANSWER_TIMEOUT, select_ok(attempts)).await
        {
            return Ok(link);
        }

        let called = self.callers.lock().values().find(|link| link.site == site && !link.is_closed()).cloned();
        called.ok_or_else(|| Refusal::offline(format!("site {} does not answer", peer.name)))
    }
}
