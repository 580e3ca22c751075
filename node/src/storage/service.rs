//! The gRPC service `Storage`.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use weft_core::ids::{GroupId, PrincipalId, SiteId, SpaceId, VolumeId};
use weft_core::image::handover::Lineage;
use weft_core::image::import;
use weft_core::level::FeatureLevel;
use weft_core::mirror::lazy;
use weft_core::refusal::Refusal;
use weft_core::site::{SiteCommand, peers, trash};
use weft_core::storage::{
    Directory, StorageAsk, StorageCommand, StorageReply, StorageUsage, TierId, listings, locator,
};
use weft_proto::convert::{Envelope, parse_envelope};
use weft_proto::pb::storage_server::{self, StorageServer};
use weft_proto::storage::unexpected;
use weft_proto::{pb, status};

use super::Storage;
use crate::cancel::shield;
use crate::governance::origin;
use crate::meta::Group;
use crate::site::lead::{Act, ClusterLeader};
use crate::site::numbers;
use crate::trust::auth;

/// Locators read at a time.
const PAGE: usize = 1024;

#[derive(Clone)]
pub(crate) struct StorageService {
    pub(crate) storage: Arc<Storage>,
    pub(crate) leader: Arc<ClusterLeader>,
}

#[tonic::async_trait]
impl storage_server::Storage for StorageService {
    async fn call(&self, request: Request<pb::StorageRequest>) -> Result<Response<pb::StorageResponse>, Status> {
        self.serve(request, |_| true).await
    }

    async fn describe(&self, request: Request<pb::StorageRequest>) -> Result<Response<pb::StorageResponse>, Status> {
        self.serve(request, StorageAsk::is_public).await
    }
}

impl StorageService {
    pub(crate) fn server(self) -> StorageServer<StorageService> {
        StorageServer::new(self)
    }

    async fn serve(
        &self,
        request: Request<pb::StorageRequest>,
        is_allowed: fn(&StorageAsk) -> bool,
    ) -> Result<Response<pb::StorageResponse>, Status> {
        let who = auth::who(&request);
        let from = origin::of(&request, request.get_ref().envelope.as_ref());
        let mut request = request.into_inner();
        let answer = async {
            auth::admit(&who, &mut request.envelope)?;
            let envelope = parse_envelope(request.envelope)?;
            let ask = StorageAsk::decode(&request.ask).ok().filter(is_allowed);
            let ask = ask.ok_or_else(|| Refusal::Invalid { why: "this node does not know the request".into() })?;

            Box::pin(self.answer(&envelope, from, GroupId(request.group), ask)).await
        };

        let reply = answer.await.map_err(|refusal| status::to_status(&refusal))?;
        Ok(Response::new(pb::StorageResponse { reply: reply.encode() }))
    }

    async fn answer(
        &self,
        envelope: &Envelope,
        from: String,
        id: GroupId,
        ask: StorageAsk,
    ) -> Result<StorageReply, Refusal> {
        let storage = &self.storage;
        if let StorageAsk::Probe { tier, is_new } = &ask {
            storage.fence.level().require(FeatureLevel::LOCATORS)?;
            return storage.probe(tier, *is_new).await.map(|()| StorageReply::Done);
        }

        let group = storage.groups.as_ref().and_then(|groups| groups.group(id));
        let group = group.ok_or_else(|| Refusal::NotServed { what: format!("group {id}") })?;
        if !group.leading() {
            return Err(Refusal::NotLeader { group: id, leader: group.leader() });
        }

        Ok(match ask {
            StorageAsk::Directory if id == GroupId::SYSTEM => {
                StorageReply::Directory(group.read(Directory::read).await?)
            }
            StorageAsk::Change(command) if id == GroupId::SYSTEM => {
                let this = self.clone();
                let system = group.clone();
                let by = envelope.cred.principal;
                shield(origin::scope(from, async move { this.change(&system, by, command).await })).await?;
                StorageReply::Directory(group.read_local(Directory::read)?)
            }
            StorageAsk::Retention if id == GroupId::SYSTEM => {
                StorageReply::Retention(group.read(trash::retention_s).await?)
            }
            StorageAsk::FormerName { site } if id == GroupId::SYSTEM => {
                StorageReply::FormerName(group.read(|view| peers::former_name(view, site)).await?)
            }
            StorageAsk::LossMarks { volume } if id == GroupId::SYSTEM => {
                StorageReply::LossMarks(Box::pin(numbers::loss_marks(&group, volume)).await?)
            }
            StorageAsk::Locate { space, chunk } => {
                StorageReply::Located(group.read(|view| locator::locate(view, space, chunk)).await?)
            }
            StorageAsk::Usage { volume } => StorageReply::Usage(self.usage(&group, envelope, volume).await?),
            StorageAsk::Uses { tier } => StorageReply::Spaces(spaces_in(&group, tier).await?),
            StorageAsk::Check { space, after, is_deep } => {
                StorageReply::Checked(storage.check_page(&group, space, after, is_deep).await?)
            }
            StorageAsk::Suspect { space, chunk, is_object: false } => {
                group.note_lost_chunk(space, chunk).await.map(|()| StorageReply::Done)?
            }
            StorageAsk::Suspect { space, chunk, is_object: true } => {
                Box::pin(storage.check_suspect(&group, space, chunk)).await?;
                StorageReply::Done
            }
            StorageAsk::Whole { space } => group.end_lost_chunks(space).await.map(|()| StorageReply::Done)?,
            StorageAsk::Fetch { space, chunk } => {
                StorageReply::Data(storage.mirrors()?.fetch_lazily(&group, space, chunk).await?)
            }
            StorageAsk::RetryMirror { volume } => match self.visible_space(envelope, volume) {
                Some(_) => StorageReply::Failing(storage.mirrors()?.retry_mirror(&group, volume).await?),
                None => StorageReply::Failing(None),
            },
            StorageAsk::RetrySubscription { site } => {
                StorageReply::Failing(storage.mirrors()?.retry_subscription(site))
            }
            StorageAsk::Lazy { volume } => {
                let mirror = storage.refresh().await?.lazy_mirror(volume).cloned();
                let mirrors = storage.mirrors()?;
                StorageReply::Lazy(mirror.map(|mirror| mirrors.lazy_status(mirror)))
            }
            StorageAsk::Fleet { volume } => StorageReply::Fleet(group.read(|view| lazy::reports(view, volume)).await?),
            StorageAsk::Subscriptions => StorageReply::Subscriptions(storage.mirrors()?.subscription_statuses()),
            StorageAsk::Enrol { site, id, secret } => {
                StorageReply::Enrolled(storage.mirrors()?.enrol(&group, site, id, secret).await?)
            }
            StorageAsk::Catalog { slot, after } => {
                StorageReply::Catalog(group.read(|view| listings::catalog(view, slot, after)).await?)
            }
            StorageAsk::WasRemoved { volume } => {
                if !group.read(|view| weft_core::storage::was_removed(view, volume)).await? {
                    return Err(Refusal::NoVolume { what: volume.to_string() });
                }
                StorageReply::Done
            }
            StorageAsk::Dependents { slot, after } => {
                StorageReply::Dependents(group.read(|view| listings::dependents(view, slot, after)).await?)
            }
            _ => return Err(unexpected()),
        })
    }

    /// The space of a volume, unless that is another tenant's.
    fn visible_space(&self, envelope: &Envelope, id: VolumeId) -> Option<SpaceId> {
        let map = self.storage.map.get();
        let tenant = envelope.cred.tenant;
        let volume = map.volume(id).filter(|volume| tenant.0 == 0 || volume.tenant.0 == 0 || volume.tenant == tenant);
        volume.map(|volume| volume.space)
    }

    async fn usage(&self, group: &Group, envelope: &Envelope, id: VolumeId) -> Result<Option<StorageUsage>, Refusal> {
        let space = self.visible_space(envelope, id).ok_or_else(|| Refusal::NoVolume { what: id.to_string() })?;

        // The records of a new leader may lag behind its log.
        group.read(|_| Ok(())).await?;
        if group.is_frozen() || !self.storage.needs_keeper(group, space)? {
            return Ok(None);
        }

        let usage = self.storage.spaces.with(space, |state| {
            let mut usage = state.usage.clone()?;
            usage.trouble = state.mover_trouble.clone().or(state.janitor_trouble.clone());
            Some(usage)
        });
        usage.flatten().map(Some).ok_or(Refusal::Busy { retry_after_ms: 100 })
    }

    async fn change(&self, group: &Group, by: PrincipalId, command: StorageCommand) -> Result<(), Refusal> {
        group.read(|_| Ok(group.cluster_level())).await?.require(FeatureLevel::LOCATORS)?;
        match &command {
            StorageCommand::DeleteTier { tier } => {
                self.require_no_former_source(group)?;
                self.require_unused(*tier).await?;
            }
            StorageCommand::CreateLazy { name, .. } => crate::site::service::check_volume_name(name)?,
            _ => {}
        }

        let act = self.act(&group.read_local(Directory::read)?, &command);
        self.leader.propose(group, SiteCommand::Storage(Box::new(command))).await?;
        if let Some(act) = act {
            self.leader.note(group, by, act).await?;
        }
        Ok(())
    }

    /// A source that has become a standby keeps its cold data in the tiers, and cannot recall it.
    fn require_no_former_source(&self, system: &Group) -> Result<(), Refusal> {
        let (lineage, standbys) = system.read_local(|view| Ok((Lineage::read(view)?, import::standbys(view)?)))?;
        let map = self.storage.map.get();
        let is_former = |site: &SiteId| standbys.contains(site) && lineage.predecessors.contains(site);
        let Some(peer) = map.peers.iter().find(|peer| is_former(&peer.site)) else { return Ok(()) };

        let why = format!(
            "the standby {0} was the source before, and may keep data in the tier's store. Set up a new cluster as the \
             standby, run `weft site trust remove {0}`, and delete the tier again. Do not let {0} follow afterwards",
            peer.name
        );
        Err(Refusal::InUse { why })
    }

    async fn require_unused(&self, tier: TierId) -> Result<(), Refusal> {
        let map = self.storage.map.get();
        for group in map.groups.iter().filter(|group| group.id != GroupId::SYSTEM) {
            // The scan grows with the group's locators. Keep-alives detect a leader that has gone.
            let reply = self.storage.ask_leader(group.id, &StorageAsk::Uses { tier }, Duration::MAX).await?;
            let StorageReply::Spaces(spaces) = reply else { return Err(unexpected()) };

            if let Some(volume) = map.volumes.iter().find(|volume| spaces.contains(&volume.space)) {
                let deleted = if volume.deleting { "the deleted " } else { "" };
                return Err(Refusal::InUse { why: format!("it holds data of {deleted}volume {}", volume.name) });
            }
        }
        Ok(())
    }

    /// The entry in the audit trail.
    fn act(&self, before: &Directory, command: &StorageCommand) -> Option<Act> {
        let map = self.storage.map.get();
        let volume = |id: &VolumeId| format!("volume {} ({id})", map.volume(*id).map_or("", |volume| &volume.name));
        let tier = |id: &TierId| format!("tier {}", before.tier(*id).map_or("", |tier| &tier.name));
        let site = |id: &SiteId| map.peers.iter().find(|peer| peer.site == *id).map_or("", |peer| &peer.name);

        Some(match command {
            StorageCommand::PutTier(new) => {
                let event = if before.tier(new.id).is_some() { "tier changed" } else { "tier created" };
                Act::new(event, format!("tier {} at {}", new.name, new.url))
            }
            StorageCommand::DeleteTier { tier: id } => Act::new("tier deleted", tier(id)),
            StorageCommand::SetRule { volume: id, tier: to, after_s } => {
                Act::new("tiering set", format!("{}: {} after {after_s} s", volume(id), tier(to)))
            }
            StorageCommand::ClearRule { volume: id } => Act::new("tiering ended", volume(id)),
            StorageCommand::CreateLazy { name, mirror, .. } => Act::new(
                "volume created",
                format!("volume {name}, a lazy mirror of {}:{}", site(&mirror.site), mirror.source),
            ),
            StorageCommand::Subscribe(new) => {
                let policies = if new.takes_policies { ", with its policies" } else { "" };
                Act::new("site subscribed", format!("site {}{policies}", site(&new.site)))
            }
            StorageCommand::Unsubscribe { site: id } => Act::new("site unsubscribed", format!("site {}", site(id))),
            StorageCommand::ReplaceSite { old, new } => {
                Act::new("site replaced", format!("site {} ({old}), by site {new}", site(old)))
            }
            StorageCommand::Invite(new) => {
                Act::new("site token made", format!("token {:x}, to read [{}]", new.id, new.volumes.join(", ")))
            }
            StorageCommand::Redeem { id, peer, .. } => {
                Act::new("site trusted", format!("site {:?} ({}), with token {id:x}", peer.name, peer.site))
            }
            _ => return None,
        })
    }
}

/// The spaces of a group that have referenced chunks in a tier.
async fn spaces_in(group: &Group, tier: TierId) -> Result<Vec<SpaceId>, Refusal> {
    let mut found = Vec::new();
    for space in group.read(locator::spaces).await? {
        let mut after = None;
        loop {
            let page = group.read_local(|view| locator::list(view, space, after, PAGE))?;
            if page.iter().any(|listed| listed.referenced().is_some() && listed.locator.location.tier() == Some(tier)) {
                found.push(space);
                break;
            }

            let Some(last) = page.last() else { break };
            after = Some(last.chunk);
            tokio::task::yield_now().await;
        }
    }
    Ok(found)
}
