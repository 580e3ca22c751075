//! Exchanges [claims](weft_core::image::handover) between a source and its standby. Both sides call, since either may
//! be unable to reach the other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;
use weft_core::ids::{GroupId, SiteId};
use weft_core::image::handover::{self, Claim, Stance};
use weft_core::image::{ImageAsk, ImageReply};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_proto::image::ImageCalls;
use weft_proto::trust::VerifyError;

use super::link::{Link, unexpected};
use super::replicate::needs_operator;
use super::{CHECK_INTERVAL, Mirrors, Task};
use crate::cancel::shield;
use crate::image::Images;
use crate::meta::Group;

/// The time between two exchanges, unless this cluster's claim changes.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two attempts, while the other site does not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A site that has not answered after this long counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps in touch with the cluster's source and standbys while this node leads, for ever.
pub(crate) async fn run(mirrors: Arc<Mirrors>) {
    let mut running: BTreeMap<SiteId, Task> = BTreeMap::new();
    let mut checks = mirrors.site.leader.standby_check.subscribe();
    loop {
        // Writes wait for a check, so its exchanges start at once.
        if tokio::time::timeout(CHECK_INTERVAL, checks.changed()).await.is_ok() {
            running.clear();
        }

        let Some(system) = mirrors.site.route.led().filter(|system| system.cluster_level() >= FeatureLevel::HANDOVER)
        else {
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
    while !mirrors.has_endpoint() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let claim = || system.read_local(|view| Images::claim(view, site)).ok();
    let mut known: Option<Link> = None;
    loop {
        let told = claim();
        let began = Instant::now();
        let interval = match exchange_hedged(&mirrors, &system, site, known.take()).await {
            Ok(link) => {
                known = Some(link);
                EXCHANGE_INTERVAL
            }
            Err(refusal) if needs_operator(&refusal) => {
                tracing::debug!(%site, %refusal, "the site exchanges no claims");
                mirrors.site.leader.standby_check.note_answer(site);
                EXCHANGE_INTERVAL
            }
            Err(refusal) => {
                tracing::debug!(%site, %refusal, "cannot exchange claims; will retry");
                RETRY_INTERVAL
            }
        };

        while began.elapsed() < interval && claim() == told {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Exchanges claims over the `known` link or a new one, and returns the link that worked.
async fn exchange_hedged(
    mirrors: &Mirrors,
    system: &Arc<Group>,
    site: SiteId,
    known: Option<Link>,
) -> Result<Link, Refusal> {
    let first = attempt(mirrors, system, site, known);
    let (link, theirs) = hedge(first, || attempt(mirrors, system, site, None)).await?;

    // A change of the role and its audit event are separate entries.
    let images = mirrors.images.clone();
    let system = system.clone();
    let is_writable = theirs.is_writable();
    shield(async move { images.hear(&system, site, &theirs).await }).await?;

    // Even a rival has had its chance to answer with a fence.
    if is_writable {
        mirrors.site.leader.standby_check.note_answer(site);
    }
    Ok(link)
}

async fn attempt(
    mirrors: &Mirrors,
    system: &Group,
    site: SiteId,
    known: Option<Link>,
) -> Result<(Link, Claim), Refusal> {
    let link = match known {
        Some(link) => link,
        None => mirrors.reach(site).await?,
    };

    let late = |_| Refusal::Unknown { why: "the site did not answer in time".into() };
    let theirs = tokio::time::timeout(2 * ANSWER_TIMEOUT, mirrors.tell(system, &link)).await.map_err(late)??;
    Ok((link, theirs))
}

/// Hedged requests: starts `another` every [`RETRY_INTERVAL`] until `first` ends or any succeeds. QUIC retransmits with
/// exponential backoff, so a single request would notice the end of a partition seconds late.
async fn hedge<T, F: Future<Output = Result<T, Refusal>>>(first: F, another: impl Fn() -> F) -> Result<T, Refusal> {
    let mut first = Box::pin(first);
    let mut others: FuturesUnordered<F> = FuturesUnordered::new();
    let mut due = Instant::now() + RETRY_INTERVAL;
    loop {
        tokio::select! {
            biased;
            result = &mut first => return result,
            Some(result) = others.next() => {
                if result.is_ok() {
                    return result;
                }
            }
            () = tokio::time::sleep_until(due) => {
                others.push(another());
                due = Instant::now() + RETRY_INTERVAL;
            }
        }
    }
}

impl Mirrors {
    /// Exchanges claims with a site now. Returns `None` if it runs, but makes none.
    ///
    /// # Errors
    /// [`Refusal::offline`] if it does not answer; `InUse` if it does, but the handshake fails.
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
        let theirs = self.tell(system, link).await?;
        self.images.hear(system, link.site, &theirs).await?;
        Ok(theirs)
    }

    /// As [`Mirrors::exchange`], without the reaction.
    async fn tell(&self, system: &Group, link: &Link) -> Result<Claim, Refusal> {
        if link.level() < FeatureLevel::HANDOVER {
            return Err(Refusal::Invalid { why: "the other site runs an older weft: upgrade it".into() });
        }

        let claim = system.read(|view| Images::claim(view, link.site)).await?;
        let told = claim.stance;
        let theirs = self.send_claim(link, claim).await?;

        // That site may be unable to call this one.
        let answer = system.read_local(|view| handover::answer(view, link.site, &theirs))?;
        if answer.stance == Stance::Fences && told != Stance::Fences {
            return self.send_claim(link, answer).await;
        }
        Ok(theirs)
    }

    async fn send_claim(&self, link: &Link, claim: Claim) -> Result<Claim, Refusal> {
        let ask = ImageAsk::Exchange { site: self.map.get().site, claim };
        match link.ask_image(GroupId::SYSTEM, &ask).await? {
            ImageReply::Claim(Some(theirs)) => Ok(theirs),
            _ => Err(unexpected()),
        }
    }

    fn has_endpoint(&self) -> bool {
        self.site_endpoint.lock().is_some()
    }

    /// A connection to the first node of a site that answers. A source that has lost some nodes still counts as up.
    async fn reach(&self, site: SiteId) -> Result<Link, Refusal> {
        let peer = self.peer(site).ok_or_else(|| Refusal::offline(format!("site {site} is not trusted")))?;
        if !self.has_endpoint() {
            return Err(Refusal::Busy { retry_after_ms: 200 });
        }

        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut attempts: FuturesUnordered<_> =
            peer.addrs.iter().map(|addr| self.open_connection(addr, None)).collect();
        let mut rejected = None;
        while let Ok(Some(opened)) = tokio::time::timeout_at(deadline, attempts.next()).await {
            match opened.map(|conn| self.authenticate(site, conn)) {
                Ok(Ok(link)) => return Ok(link),
                // Another cluster has its address now.
                Ok(Err(VerifyError::StrangeSite { .. } | VerifyError::WrongSite { .. })) => {}
                Ok(Err(why)) => rejected = Some(why.to_string()),
                Err(Refusal::Invalid { why }) => rejected = Some(why),
                Err(_) => {}
            }
        }

        let called = self.callers.lock().values().find(|link| link.site == site && !link.is_closed()).cloned();
        called.ok_or_else(|| match rejected {
            Some(why) => Refusal::InUse { why: format!("site {} runs, but the handshake fails: {why}", peer.name) },
            None => Refusal::offline(format!("site {} does not answer", peer.name)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request that is lost if it is sent before `healed`.
    async fn request(healed: Instant) -> Result<(), Refusal> {
        if Instant::now() < healed {
            tokio::time::sleep(ANSWER_TIMEOUT).await;
            return Err(Refusal::offline("no answer".into()));
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_partition_is_noticed_within_the_retry_interval() {
        for lasts_ms in [1, 3100, 12_500] {
            let healed = Instant::now() + Duration::from_millis(lasts_ms);
            while hedge(request(healed), || request(healed)).await.is_err() {}
            assert!(healed.elapsed() <= RETRY_INTERVAL, "after {lasts_ms} ms");
        }
    }
}
