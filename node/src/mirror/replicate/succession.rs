//! Follows a source through a failover, a switchover or a restore. It may then be at another site, and may be older
//! than this mirror.

use weft_core::ids::{SiteId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::{DestinationState, MirrorStep, State};
use weft_core::refusal::Refusal;
use weft_core::storage::subscriptions::{DETACHED_DIRECTORY, detached_entry};
use weft_core::storage::{StorageAsk, StorageCommand};

use super::exchange::Exchange;
use super::{Replicator, source};
use crate::mirror::serve::step;

impl Replicator {
    /// The site that may have taken the place of a source which is no longer trusted.
    pub(super) async fn successor(&self, target: &DestinationState) -> Result<Option<SiteId>, Refusal> {
        let map = self.mirrors.map.get();
        let is_trusted = |site: SiteId| map.peers.iter().any(|peer| peer.site == site);
        // The readers of a lazy mirror need its source even while it is paused.
        let needs_source = self.is_lazy || target.state == State::Running;
        if is_trusted(target.site) || !needs_source || self.group.cluster_level() < FeatureLevel::HANDOVER {
            return Ok(None);
        }

        let replaced = self.settings().map(|mirror| mirror.site).filter(|site| is_trusted(*site));
        if replaced.is_some() {
            return Ok(replaced);
        }

        let last_name = self.mirrors.copier.storage.former_name(target.site).await?;
        let named = |name: &str| map.peers.iter().find(|peer| peer.name == name).map(|peer| peer.site);
        Ok(last_name.as_deref().and_then(named).or_else(|| named(&target.site_name)))
    }

    /// Makes the mirror follow a [`Replicator::successor`], if that continues its source's site.
    pub(super) async fn repoint(&mut self, target: &DestinationState, site: SiteId) -> Result<(), Refusal> {
        // A lazy mirror's settings change their site only after the same proof.
        let is_proven = self.settings().is_some_and(|mirror| mirror.site == site);
        if !is_proven && !self.mirrors.predecessors_of(site).await?.contains(&target.site) {
            let why = format!(
                "site {} is no longer trusted, and the site that now has its name does not continue it; run `weft site \
                 trust import`",
                target.site_name
            );
            return Err(Refusal::NotTrusted { why });
        }

        // First, because the step may take effect although it fails.
        self.forget_source();
        self.exchange = Exchange::default();
        self.mirrors.fleet.sources.lock().remove(&self.volume);
        self.mirrors.fleet.forget_links_to(target.site);
        step(&self.group, self.volume, MirrorStep::Repoint { from: target.site, to: site }).await.map(drop)
    }

    /// Handles a source, the volume `offered`, that lacks the base. A subscription then makes a new mirror, and any
    /// other mirror stalls.
    pub(super) async fn give_way(&self, target: &DestinationState, offered: VolumeId) -> Refusal {
        let Some(settings) = self.settings() else { return self.no_common(target) };
        if !settings.has_diverged() {
            // The subscription itself notices a name that has gone to another volume.
            if settings.subscribed != Some(offered) || self.group.cluster_level() < FeatureLevel::HANDOVER {
                return self.no_common(target);
            }

            let diverged = StorageAsk::Change(StorageCommand::Diverged { volume: self.volume });
            if let Err(refusal) = self.mirrors.copier.storage.ask_directory(&diverged).await {
                return refusal;
            }
        }

        let why = format!("{} has no snapshot in common with this volume; a new mirror is arriving", source(target));
        Refusal::InUse { why }
    }

    pub(super) fn no_common(&self, target: &DestinationState) -> Refusal {
        if let Some(refusal) = self.left_behind(target) {
            return refusal;
        }

        let choices = if self.is_lazy {
            "copy the kept data that you need, and run `weft mirror delete`"
        } else {
            "run `weft mirror promote` to go on with this copy, or `weft mirror delete` and mirror into a new volume"
        };
        let why = format!(
            "{} has no snapshot in common with this volume, which may be the newer of the two; {choices}",
            source(target)
        );
        Refusal::Invalid { why }
    }

    /// The error of a mirror that has left its subscription; `None` for any other.
    pub(super) fn left_behind(&self, target: &DestinationState) -> Option<Refusal> {
        let directory = self.mirrors.copier.storage.directory();
        let name = self.name()?;
        let entry = detached_entry(directory.lazy_mirror(self.volume)?, &name)?;
        let sites = directory.sites_directory.as_ref()?;

        let why = format!(
            "{} no longer has this data, so what is kept here may be the last copy; copy what you need from \
             /{sites}/{DETACHED_DIRECTORY}/{entry}, and run `weft mirror delete {name}`",
            source(target)
        );
        Some(Refusal::Invalid { why })
    }
}
