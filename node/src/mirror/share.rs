//! What a source tells its subscribers besides snapshots, and what it takes from them: its volumes, their catalog entries
//! and policies, the releases that were made from its own, and reports.

use weft_core::access::guard;
use weft_core::governance::{Change, GovernAsk, Policy};
use weft_core::ids::{GroupId, Ino, SlotId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::promotion::{self, LossMarks};
use weft_core::mirror::{self, MirrorStep};
use weft_core::namespace::restrictions::RestrictionSummary;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_core::site::peers::PeerSite;
use weft_core::storage::{DEFAULT_DIRECTORY, StorageAsk, StorageCommand, StorageReply, listings};

use super::Mirrors;
use super::link::unexpected;
use super::serve::{may_read, step};
use crate::governance::ask_as_node;
use crate::meta::Group;
use crate::storage::CALL_TIMEOUT;

/// The most dependents in one request.
pub(super) const MAX_DEPENDENTS: usize = 16;

impl Mirrors {
    pub(super) async fn share(&self, peer: &PeerSite, ask: MirrorRequest) -> Result<MirrorResponse, Refusal> {
        self.site.fence.level().require(FeatureLevel::LOCATORS)?;
        let volume = match &ask {
            MirrorRequest::Catalog { volume, .. }
            | MirrorRequest::Policies { volume }
            | MirrorRequest::Inheritance { volume }
            | MirrorRequest::Depend { volume, .. }
            | MirrorRequest::Dependents { volume, .. }
            | MirrorRequest::FindCycle { volume, .. }
            | MirrorRequest::Unchanged { volume, .. }
            | MirrorRequest::Report { volume, .. } => self.named(peer, volume)?,
            MirrorRequest::WasDeleted { volume } => return self.was_deleted(*volume).await,
            _ => return self.list_volumes(peer).await,
        };
        let group = match self.group_if_leader(&volume) {
            Ok(group) => group,
            Err(elsewhere) => return elsewhere,
        };

        match ask {
            MirrorRequest::Catalog { after, have, .. } => {
                let entries = self.catalog_page(volume.slot, after).await?;
                Ok(if listings::digest(&entries) == have {
                    MirrorResponse::Done
                } else {
                    MirrorResponse::Catalog(entries)
                })
            }
            MirrorRequest::Policies { .. } => self.policies_in(&group, &volume).map(MirrorResponse::Policies),
            MirrorRequest::Inheritance { .. } => self.inheritance_in(&group, &volume),
            MirrorRequest::Depend { dependents, .. } => self.add_dependents(peer, volume.slot, dependents).await,
            MirrorRequest::Dependents { report, .. } => self.accept_dependents(peer, &volume, &group, *report).await,
            MirrorRequest::FindCycle { waiting, .. } => {
                self.waits_in_cycle(&group, volume.id, waiting).await.map(MirrorResponse::Cycle)
            }
            MirrorRequest::Unchanged { since, .. } => {
                self.marks_unless_changed(&group, volume.id, since).await.map(MirrorResponse::Unchanged)
            }
            MirrorRequest::Report { report, .. } => {
                let followers = group.read_local(|view| mirror::read_state(view, volume.id))?.followers;
                if followers.iter().any(|follower| follower.token == report.token && follower.site == peer.site) {
                    step(&group, volume.id, MirrorStep::Report(report)).await?;
                }
                Ok(MirrorResponse::Done)
            }
            _ => Err(unexpected()),
        }
    }

    async fn marks_unless_changed(
        &self,
        group: &Group,
        volume: VolumeId,
        since: u64,
    ) -> Result<Option<LossMarks>, Refusal> {
        self.site.fence.level().require(FeatureLevel::REFERENCES)?;
        let ask = StorageAsk::LossMarks { volume };
        let reply = self.copier.storage.ask_leader(GroupId::SYSTEM, &ask, CALL_TIMEOUT).await?;
        let StorageReply::LossMarks(mut marks) = reply else { return Err(unexpected()) };

        marks.promoted = group.read(|view| promotion::latest(view, volume)).await?.map(|promotion| promotion.time);
        let has_changed = group.read(|view| mirror::step::changed(view, volume, since)).await?;

        // A mirror may be behind, or have discarded its own last changes in a reversal.
        let target = group.read(|view| mirror::read_state(view, volume)).await?.target;
        let is_mirror = target.is_some_and(|target| target.follows());
        Ok((!has_changed && !is_mirror).then_some(marks))
    }

    /// A subscriber deletes the mirrors of volumes that are missing here, so the map must be current.
    async fn list_volumes(&self, peer: &PeerSite) -> Result<MirrorResponse, Refusal> {
        let storage = &self.copier.storage;
        let system = self.groups.group(GroupId::SYSTEM).filter(|system| system.leading());
        let directory = match system {
            Some(system) => system.read(weft_core::storage::Directory::read).await?.into(),
            None => storage.ask_directory(&StorageAsk::Directory).await?,
        };
        if !self.map.watch_until(CALL_TIMEOUT, |map| map.version >= directory.version).await {
            return Err(Refusal::Busy { retry_after_ms: 500 });
        }

        if directory.sites_directory.is_none() {
            // The subscriber's paths are to mean the same here. A standby refuses, and has its source's.
            let name = DEFAULT_DIRECTORY.into();
            let _ = storage.ask_directory(&StorageAsk::Change(StorageCommand::SetSitesDirectory { name })).await;
        }

        let peer = self.peer(peer.site).unwrap_or_else(|| peer.clone());
        let map = self.map.get();
        let readable = map.volumes.iter().filter(|volume| may_read(&peer, volume));
        let own = readable.filter(|volume| directory.lazy_mirror(volume.id).is_none());
        Ok(MirrorResponse::Volumes(own.map(|volume| (volume.name.clone(), volume.id)).collect()))
    }

    /// The listing that the subscriber has just received has made the map current.
    async fn was_deleted(&self, id: VolumeId) -> Result<MirrorResponse, Refusal> {
        let is_deleted = self.map.get().volume(id).map(|volume| volume.deleting);
        if let Some(is_deleted) = is_deleted {
            return Ok(MirrorResponse::Deleted(is_deleted));
        }

        self.site.fence.level().require(FeatureLevel::HANDOVER)?;
        let ask = StorageAsk::WasRemoved { volume: id };
        self.copier.storage.ask_leader(GroupId::SYSTEM, &ask, CALL_TIMEOUT).await?;
        Ok(MirrorResponse::Deleted(true))
    }

    pub(super) async fn catalog_page(
        &self,
        slot: SlotId,
        after: Ino,
    ) -> Result<Vec<weft_core::governance::catalog::CatalogEntry>, Refusal> {
        match self
            .copier
            .storage
            .ask_leader(GroupId::SYSTEM, &StorageAsk::Catalog { slot, after }, CALL_TIMEOUT)
            .await?
        {
            StorageReply::Catalog(entries) => Ok(entries),
            _ => Err(unexpected()),
        }
    }

    fn policies_in(&self, group: &Group, volume: &Volume) -> Result<Vec<Policy>, Refusal> {
        let Some(key_store) = &self.site.key_store else { return Ok(Vec::new()) };
        let map = self.map.get();
        let (bounds, _) =
            group.read_local(|view| guard::for_mirror(view, &map.volumes, volume.id))??.unwrap_or_default();

        let rules = key_store.rules.get();
        let used = rules.policies.iter().filter(|policy| bounds.iter().any(|bound| bound.policy() == policy.name));
        Ok(used.cloned().collect())
    }

    fn inheritance_in(&self, group: &Group, volume: &Volume) -> Result<MirrorResponse, Refusal> {
        let Some(key_store) = &self.site.key_store else {
            return Ok(MirrorResponse::Inheritance { inherited: Vec::new(), strict: Vec::new() });
        };
        let attached = self.policies_in(group, volume)?;
        let mut names = group.read_local(|view| RestrictionSummary::of(view, volume.space))?.policies;
        names.retain(|name| attached.iter().all(|policy| policy.name != *name));

        // A subscriber would give another tenant's policy to the mirror's tenant, and so admit other people.
        let rules = key_store.rules.get();
        let mut inherited: Vec<Policy> = names.iter().filter_map(|name| rules.policy(name)).cloned().collect();
        inherited.retain(|policy| policy.tenant.0 == 0 || policy.tenant == volume.tenant);

        let mut strict = key_store.rules.strict().to_vec();
        strict.retain(|name| attached.iter().chain(&inherited).any(|policy| policy.name == *name));
        Ok(MirrorResponse::Inheritance { inherited, strict })
    }

    /// A dependent is only a hint, which its manifest must confirm. That can be read only if this site subscribes in turn.
    async fn add_dependents(
        &self,
        peer: &PeerSite,
        slot: SlotId,
        dependents: Vec<(Ino, String)>,
    ) -> Result<MirrorResponse, Refusal> {
        Refusal::check_size("the list of dependents", dependents.len() as u64, MAX_DEPENDENTS as u64)?;
        let directory = self.copier.storage.directory();
        let Some(top) = directory.subscription(peer.site).and(directory.sites_directory.as_ref()) else {
            return Ok(MirrorResponse::Changed(false));
        };

        for (version, dependent) in dependents {
            let dependent = format!("site:/{top}/{}:{dependent}", peer.name);
            ask_as_node(&self.site, GovernAsk::Change(Change::Depend { on: (slot, version), dependent })).await?;
        }
        Ok(MirrorResponse::Done)
    }
}
