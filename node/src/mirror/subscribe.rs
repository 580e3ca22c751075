//! Gives each volume of a subscribed site a lazy mirror. The leader of the system group does this.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weft_core::ids::{GroupId, SiteId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::refusal::Refusal;
use weft_core::site::trash::TrashCommand;
use weft_core::site::{self, ROOT_VOLUME, SiteCommand};
use weft_core::storage::subscriptions::{self, Action, Fate};
use weft_core::storage::{Directory, StorageCommand, Subscription, SubscriptionStatus};

use super::failures::Attempt;
use super::lazy::require_lazy;
use super::link::{Link, unexpected};
use super::{CHECK_INTERVAL, Mirrors, Task};
use crate::meta::Group;
use crate::site::lead::Act;

/// The interval at which a site is asked for its volumes.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Runs a task for each subscription while this node leads, for ever.
pub(crate) async fn run(mirrors: Arc<Mirrors>) {
    let mut running: BTreeMap<(SiteId, u64), Task> = BTreeMap::new();
    let mut directories = mirrors.copier.storage.watch_directory();
    loop {
        // Either outcome is a reason to look.
        let _ = tokio::time::timeout(CHECK_INTERVAL, directories.changed()).await;
        let directory = mirrors.copier.storage.directory();
        let system = mirrors.groups.group(GroupId::SYSTEM).filter(|system| system.leading() && !system.is_frozen());
        let is_current = |site, serial| directory.subscription(site).is_some_and(|known| known.serial == serial);
        running.retain(|(site, serial), _| system.is_some() && is_current(*site, *serial));
        mirrors
            .fleet
            .subscriptions
            .lock()
            .retain(|site, _| system.is_some() && directory.subscription(*site).is_some());
        let Some(system) = system else { continue };

        for wanted in &directory.subscriptions {
            let follow = || Task(tokio::spawn(follow(mirrors.clone(), system.clone(), wanted.clone())));
            running.entry((wanted.site, wanted.serial)).or_insert_with(follow);
        }
        for action in subscriptions::ended(&directory, &mirrors.map.get()) {
            if let Err(refusal) = mirrors.carry_out(&system, action).await {
                tracing::debug!(%refusal, "cannot delete a mirror of a former subscription yet");
            }
        }
    }
}

async fn follow(mirrors: Arc<Mirrors>, system: Arc<Group>, subscription: Subscription) {
    loop {
        let attempt = Attempt::begin();
        let result = mirrors.poll(&system, &subscription).await;
        match &result {
            Ok(()) => mirrors.fleet.subscription_failures.lock().remove(&subscription.site),
            Err(cause) => mirrors.fleet.subscription_failures.lock().insert(subscription.site, attempt.failed(cause)),
        };

        let is_starting = mirrors.site_endpoint.lock().is_none();
        {
            let mut statuses = mirrors.fleet.subscriptions.lock();
            let status = statuses.entry(subscription.site).or_default();
            status.site = subscription.site;
            status.trouble = result.as_ref().err().filter(|_| !is_starting).map(|refusal| match refusal {
                Refusal::Unknown { why } => why.clone(),
                _ => refusal.to_string(),
            });
            if result.is_ok() {
                status.serial = subscription.serial;
                status.heard = mirrors.clock.now().secs;
            }
        }

        let pause = if is_starting { CHECK_INTERVAL / 5 } else { POLL_INTERVAL };
        // Either outcome is a reason to poll.
        let _ = tokio::time::timeout(pause, attempt.retry_wanted()).await;
    }
}

impl Mirrors {
    pub(crate) fn subscription_statuses(&self) -> Vec<SubscriptionStatus> {
        self.fleet.subscriptions.lock().values().cloned().collect()
    }

    async fn poll(&self, system: &Group, subscription: &Subscription) -> Result<(), Refusal> {
        let link = self.shared_link(subscription.site, subscription.terms.waits, None).await?;
        require_lazy(&link)?;
        let MirrorResponse::Volumes(offered) = self.while_alive(&link, link.ask(&MirrorRequest::Volumes)).await? else {
            return Err(unexpected());
        };

        let (directory, actions) = system.read(|view| self.plan(view, subscription, &offered)).await?;
        for mut action in actions {
            if let Some(source) = subscriptions::endangered(&directory, &action)
                && system.cluster_level() >= FeatureLevel::HANDOVER
            {
                let fate = self.fate_of(&link, source).await?;
                action = subscriptions::spare(&directory, action, fate);
            }
            self.carry_out(system, action).await?;
        }
        Ok(())
    }

    /// Asks a site what became of one of its volumes.
    async fn fate_of(&self, link: &Link, volume: VolumeId) -> Result<Fate, Refusal> {
        if link.level() < FeatureLevel::HANDOVER {
            return Ok(Fate::Untold);
        }

        let ask = MirrorRequest::WasDeleted { volume };
        match self.while_alive(link, link.ask(&ask)).await {
            Ok(MirrorResponse::Deleted(true)) => Ok(Fate::Deleted),
            Ok(MirrorResponse::Deleted(false)) => Ok(Fate::Exists),
            Ok(_) => Err(unexpected()),
            Err(Refusal::NoVolume { .. }) => Ok(Fate::Lost),
            Err(Refusal::UpgradeRequired { .. }) => Ok(Fate::Untold),
            Err(refusal) => Err(refusal),
        }
    }

    fn plan(
        &self,
        view: &dyn weft_core::view::View,
        subscription: &Subscription,
        offered: &[(String, VolumeId)],
    ) -> Result<(Arc<Directory>, Vec<Action>), weft_core::view::ViewError> {
        // Reading the whole map for each of hundreds of sites would be slow.
        let version = site::map_version(view)?;
        let directory = Some(self.copier.storage.directory()).filter(|copy| copy.version == version);
        let directory = directory.map_or_else(|| Directory::read(view).map(Arc::new), Ok)?;
        let map = Some(self.map.get()).filter(|copy| copy.version == version);
        let map = map.map_or_else(|| site::map(view).map(Arc::new), Ok)?;
        let actions = subscriptions::plan(&directory, &map, subscription, offered);
        Ok((directory, actions))
    }

    async fn carry_out(&self, system: &Group, action: Action) -> Result<(), Refusal> {
        let leader = &self.site.leader;
        let map = leader.map();
        let (command, act) = match action {
            Action::Create { name, mirror } => {
                let root = map.volumes.iter().find(|volume| volume.name == ROOT_VOLUME);
                let replication = root.map_or(1, |root| root.replication);
                let act = Act::new("volume created", format!("volume {name}, for a subscription"));
                let token = weft_core::mirror::reserved::token(self.rng.roll());
                let create = StorageCommand::CreateLazy { name, replication, token, mirror };
                (SiteCommand::Storage(Box::new(create)), act)
            }
            Action::Delete { volume } => {
                let name = map.volume(volume).map_or("", |volume| &volume.name);
                let act = Act::new("volume deleted", format!("volume {name} ({volume}), which left a subscription"));
                (SiteCommand::DeleteVolume { volume }, act)
            }
            Action::Replace { old, new } => {
                let name = map.volume(old).map_or("", |volume| &volume.name);
                let act = Act::new("volume deleted", format!("volume {name} ({old}), whose source was replaced"));
                (SiteCommand::Storage(Box::new(StorageCommand::Replace { old, new })), act)
            }
            Action::Detach { volume, successor, is_deleted } => {
                let name = map.volume(volume).map_or("", |volume| &volume.name);
                let what = format!("volume {name} ({volume}), which left a subscription");
                let detach = SiteCommand::Storage(Box::new(StorageCommand::Detach { volume, successor }));
                if is_deleted {
                    // Otherwise the subscription would delete it again after an `undelete`.
                    leader.propose(system, detach).await?;
                    let retain = TrashCommand::Retain { volume, had_junction: false };
                    (SiteCommand::Trash(retain), Act::new("volume deleted", what))
                } else {
                    (detach, Act::new("volume set aside", what))
                }
            }
            _ => return Ok(()),
        };

        leader.propose(system, command).await?;
        leader.note(system, Default::default(), act).await?;
        Ok(())
    }
}
