//! Moves the writing from a source to its standby: by a planned switchover, or by a failover.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{GroupId, SiteId};
use weft_core::image::handover::{Claim, Stance, Takeover};
use weft_core::image::import::{Import, Supplier};
use weft_core::image::{ImageAsk, ImageReply};
use weft_core::site::peers::PeerSite;
use weft_core::time::Timestamp;
use weft_proto::image::{ImageCalls, unexpected};

use crate::Refusal;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::image::POLL_INTERVAL;

/// How long a last round may keep failing. If a loss is accepted, also how long it may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// A source usually stops writing sooner than this.
const USUAL_STOP: Duration = Duration::from_secs(2);

const IS_STOPPING: &str = "the former source is becoming read-only, which needs all its mounts and metadata groups";
const NO_COPY: &str =
    "this cluster has no complete copy of that site: first run `weft site standby --from SITE --wait`";
const WAS_FENCED: &str = "this cluster was fenced, and has received nothing from that site";

/// How a standby takes over from its source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailoverOptions {
    /// Makes the source read-only: before the last round if it answers, and otherwise once either site reaches the other.
    pub fence: bool,
    /// Goes on although the source answers and the last round fails or is slow.
    pub accept_loss: bool,
}

/// The result of a failover or a switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TookOver {
    /// The time of the copy that the cluster goes on from.
    pub copied_at: Timestamp,
    /// Why there was no last round, if the source answered or this cluster was fenced.
    pub left_behind: Option<String>,
    /// The former source.
    pub source: SourceState,
    /// The standby's last problem, if the source did not answer. It may be only that, or also a loss of data.
    pub last_error: Option<String>,
    /// The corrupt or missing replicas that await repair on the nodes that answer. The former source may have the only
    /// intact copies. 0 for a switchover, which is refused while data is lost.
    pub damaged_chunks: u64,
}

/// What is known of the former source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SourceState {
    /// It does not answer.
    Unreachable,
    /// It runs, and may accept writes.
    Writable,
    /// It accepts none.
    ReadOnly,
    /// It is becoming read-only, and waits for a mount to write back or for a metadata group.
    Stopping,
}

impl SourceState {
    fn of(claim: Option<Claim>) -> SourceState {
        match claim {
            Some(claim) if claim.stance == Stance::Stopping => SourceState::Stopping,
            Some(claim) if !claim.is_writable() => SourceState::ReadOnly,
            _ => SourceState::Writable,
        }
    }
}

/// All of these need a cluster administrator. `on_trouble` is told what a call waits for, if that is unusual.
impl Client {
    /// Has the cluster connect to a trusted site. Returns the sites whose data that one has taken over.
    pub async fn contact_site(&self, site: SiteId) -> Result<Vec<SiteId>> {
        Ok(self.claim_of(site).await?.map(|claim| claim.lineage.predecessors).unwrap_or_default())
    }

    /// As [`Client::start_standby`], for a cluster that has changes which `site` lacks: a fenced source, or the standby
    /// of a source that has gone back to an older state, or from which `site` has taken over. It discards them.
    pub async fn follow_with_loss(&self, site: SiteId) -> Result<()> {
        if self.import_from(site).await?.is_some_and(|import| import.is_following()) {
            // The standby gives up its proofs only once it has found that the source lacks them.
            self.start_standby(site).await?;
            self.wait_for_standby(PATIENCE, PATIENCE, &|_| {}).await?;
        }
        self.control_import(ImageAsk::FollowWithLoss { site }).await.map(drop)
    }

    /// Gives up a switchover or a fencing failover whose last round has not arrived, so that the source writes again.
    pub async fn cancel_handover(&self) -> Result<()> {
        self.control_import(ImageAsk::Cancel).await.map(drop)
    }

    /// Waits until a standby has caught up, for as long as `within`, or until it has failed for `patience`.
    pub async fn wait_for_standby(
        &self,
        within: Duration,
        patience: Duration,
        on_trouble: &(dyn Fn(&str) + Sync),
    ) -> Result<Import> {
        let began = Instant::now();
        let mut untroubled = began;
        loop {
            let import = self.import_status().await?.import.ok_or_else(|| invalid("the cluster is not a standby"))?;
            match &import.trouble {
                Some(_) if import.is_stalled || untroubled.elapsed() > patience => return Ok(import),
                Some(why) => on_trouble(why),
                None => untroubled = Instant::now(),
            }

            if import.is_caught_up() || import.ends || !import.is_active() || began.elapsed() >= within {
                return Ok(import);
            }
            tokio::time::sleep(2 * POLL_INTERVAL).await;
        }
    }

    /// Makes the source `site` read-only, catches up, and swaps the roles of the two. The source may read everything here
    /// from then on. After an error, it stays the writing site.
    pub async fn switch_over(&self, site: SiteId, on_trouble: &(dyn Fn(&str) + Sync)) -> Result<TookOver> {
        let import = self.import_from(site).await?.ok_or_else(|| invalid(NO_COPY))?;
        if !import.ends {
            self.claim_of(site).await?;
            self.catch_up(site, Duration::MAX, on_trouble).await?.map_err(invalid)?;

            let peer = self.refresh_map().await?.peers.iter().find(|peer| peer.site == site).cloned();
            let peer = peer.ok_or_else(|| invalid("that site is not trusted"))?;
            let was_allowed = self.import_status().await?.standbys.contains(&site);
            self.trust_site(&PeerSite { only: Vec::new(), ..peer.clone() }).await?;
            self.allow_standby(site, true).await?;

            if let Err(why) = self.hand_over(site, Takeover::Swap, Duration::MAX, on_trouble).await? {
                // The rights would outlast a later failover. `why` matters more than an error of taking them back.
                let _ = self.allow_standby(site, was_allowed).await;
                let _ = self.trust_site(&peer).await;
                return Err(invalid(why));
            }
        }

        // It is refused if a failover has ended the standby instead.
        self.control_import(ImageAsk::Prepare { site, takeover: Takeover::Swap }).await?;
        let copied_at = self.wait_for_import().await?.map_err(invalid)?;
        let source = self.tell_source(site, on_trouble).await;
        Ok(TookOver { copied_at, left_behind: None, source, last_error: None, damaged_chunks: 0 })
    }

    /// Makes this standby of `site` writable. While the source answers, it first catches up, or fails.
    pub async fn take_over(
        &self,
        site: SiteId,
        options: FailoverOptions,
        on_trouble: &(dyn Fn(&str) + Sync),
    ) -> Result<TookOver> {
        let mut left_behind = None;
        let mut last_error = None;
        let mut is_source_down = false;
        if let Some(import) = self.import_from(site).await?.filter(|import| !import.ends) {
            let (answers, can_tell) = match self.source_state(site).await {
                Ok(state) => (state != SourceState::Unreachable, true),
                // Nodes of an earlier release cannot be asked.
                Err(Error::Refused(Refusal::Invalid { .. })) => (true, false),
                Err(error) => return Err(error),
            };

            is_source_down = !answers;
            last_error = if answers { None } else { import.trouble.clone() };
            left_behind = import.is_fenced().then(|| WAS_FENCED.into());
            let may_lose = options.accept_loss || !can_tell;
            if answers && let Err(why) = self.last_round(&import, site, options.fence, may_lose, on_trouble).await? {
                if !may_lose && self.source_state(site).await? != SourceState::Unreachable {
                    return Err(invalid(format!(
                        "the other site still answers, and has changes that may not be here: {why}. Mend that, stop \
                         that site, or add --accept-loss to go on without them"
                    )));
                }
                left_behind = Some(why);
            }
        }

        let ask = if options.fence { ImageAsk::FailOverAndFence { site } } else { ImageAsk::FailOver { site } };
        self.control_import(ask).await?;
        let copied_at = self.wait_for_import().await?.map_err(invalid)?;

        let source = if is_source_down { SourceState::Unreachable } else { self.tell_source(site, on_trouble).await };
        let reports = self.survey_nodes(&self.cluster_map()).await;
        let damaged_chunks = reports.values().map(|(report, _)| report.chunk_health.waiting).sum();
        Ok(TookOver { copied_at, left_behind, source, last_error, damaged_chunks })
    }

    /// The inner error says why the source's last changes are not here.
    async fn last_round(
        &self,
        import: &Import,
        site: SiteId,
        fence: bool,
        may_lose: bool,
        on_trouble: &(dyn Fn(&str) + Sync),
    ) -> Result<Result<(), String>> {
        if import.is_fenced() {
            return Ok(Err(WAS_FENCED.into()));
        }

        let within = if may_lose { PATIENCE } else { Duration::MAX };
        let caught_up = self.catch_up(site, within, on_trouble).await?;
        if caught_up.is_err() || !fence {
            return Ok(caught_up);
        }
        self.hand_over(site, Takeover::Fence, within, on_trouble).await
    }

    async fn catch_up(
        &self,
        site: SiteId,
        within: Duration,
        on_trouble: &(dyn Fn(&str) + Sync),
    ) -> Result<Result<(), String>> {
        self.start_standby(site).await?;
        let import = self.wait_for_standby(within, PATIENCE, on_trouble).await?;
        Ok(if import.is_caught_up() || import.ends { Ok(()) } else { Err(why_behind(import)) })
    }

    /// Has the cluster stop its source and take over, which it does also if this client ends. If that fails, the source
    /// writes again.
    async fn hand_over(
        &self,
        site: SiteId,
        takeover: Takeover,
        within: Duration,
        on_trouble: &(dyn Fn(&str) + Sync),
    ) -> Result<Result<(), String>> {
        self.control_import(ImageAsk::Prepare { site, takeover }).await?;
        let import = self.wait_for_standby(within, PATIENCE, on_trouble).await?;
        if import.ends {
            return Ok(Ok(()));
        }

        // It is refused if the last round has arrived meanwhile.
        let cancelled = self.cancel_handover().await;
        if self.import_status().await?.import.is_some_and(|import| import.ends) {
            return Ok(Ok(()));
        }
        if !import.is_caught_up() {
            cancelled?;
        }
        Ok(Err(why_behind(import)))
    }

    /// Tells the former source of the takeover, and gives it some time to stop.
    async fn tell_source(&self, site: SiteId, on_trouble: &(dyn Fn(&str) + Sync)) -> SourceState {
        let began = Instant::now();
        loop {
            match self.source_state(site).await {
                Ok(SourceState::Stopping) if began.elapsed() < PATIENCE => {
                    if began.elapsed() > USUAL_STOP {
                        on_trouble(IS_STOPPING);
                    }
                }
                Ok(state) => return state,
                Err(_) => return SourceState::Unreachable,
            }
            tokio::time::sleep(2 * POLL_INTERVAL).await;
        }
    }

    /// The cluster's import, if it has a copy from `site`.
    async fn import_from(&self, site: SiteId) -> Result<Option<Import>> {
        let import = self.import_status().await?.import;
        Ok(import.filter(|import| import.supplier == Supplier::Site(site) && import.current.is_some()))
    }

    async fn source_state(&self, site: SiteId) -> Result<SourceState> {
        match self.claim_of(site).await {
            Ok(claim) => Ok(SourceState::of(claim)),
            Err(error) if error.refusal().is_some_and(Refusal::is_offline) => Ok(SourceState::Unreachable),
            // It runs, but the handshake fails.
            Err(Error::Refused(Refusal::InUse { .. })) => Ok(SourceState::Writable),
            Err(error) => Err(error),
        }
    }

    async fn claim_of(&self, site: SiteId) -> Result<Option<Claim>> {
        match self.call(GroupId::SYSTEM, ImageAsk::Contact { site }).await? {
            ImageReply::Claim(claim) => Ok(claim),
            _ => Err(unexpected().into()),
        }
    }
}

fn why_behind(import: Import) -> String {
    let otherwise = if import.is_caught_up() { "another command has cancelled it" } else { "the last round is slow" };
    import.trouble.unwrap_or_else(|| otherwise.into())
}

fn invalid(why: impl Into<String>) -> Error {
    Refusal::Invalid { why: why.into() }.into()
}
