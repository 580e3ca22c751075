//! Deleted volumes that the cluster keeps for a while, and bringing them back.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::entry::Cred;
use weft_core::ids::{Ino, VolumeId};
use weft_core::limits::MAX_XATTR_NAME;
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::{Attr, SlotRef};
use weft_core::namespace::op::XattrMode;
use weft_core::namespace::query::Found;
use weft_core::refusal::Refusal;
use weft_core::site::{self, TOMBSTONE_PREFIX};
use weft_proto::pb::{self, trash_request::Ask};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::releases::HeldReleases;
use crate::servers::Deletion;
use crate::trust::Whoami;
use crate::volume::Volume;

/// This many of the longest names fit into a directory's list of attributes.
const MAX_TOMBSTONES: usize = 200;

/// The deleted volumes that a cluster keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trash {
    /// How long a volume is kept that is deleted now.
    pub retention: Duration,
    /// Those that the caller administers, in the order of their deletion.
    pub volumes: Vec<DeletedVolume>,
}

/// A deleted volume that can be brought back.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletedVolume {
    /// The volume, with the name that it had.
    pub volume: site::Volume,
    /// When it is removed, in Unix seconds.
    pub until: i64,
    /// Whether it was attached at `/NAME`.
    pub had_junction: bool,
}

/// All of these need an administrator.
impl Client {
    /// As [`Client::delete_volume_with`], but the cluster keeps the volume for its retention period.
    pub async fn trash_volume(&self, name: &str, held: HeldReleases) -> Result<()> {
        self.remove_volume(name, held, true).await
    }

    /// The deleted volumes that are kept.
    pub async fn trash(&self) -> Result<Trash> {
        self.ask_trash(None).await
    }

    /// Sets how long deleted volumes are kept, in whole seconds. Those that are deleted already keep their time.
    pub async fn set_retention(&self, retention: Duration) -> Result<Trash> {
        self.ask_trash(Some(Ask::SetRetentionS(u32::try_from(retention.as_secs()).unwrap_or(u32::MAX)))).await
    }

    /// Removes a kept volume now.
    pub async fn purge_volume(&self, deleted: &DeletedVolume) -> Result<()> {
        let id = deleted.volume.id;
        let how = Deletion { held: HeldReleases::Discard, retain: false, had_junction: false };
        let shared = &self.shared;
        let purged =
            shared.at_any_node(|addr, call| async move { shared.servers.delete_volume(&addr, call, id, how).await });
        // Its deletion has waited for the fence.
        purged.await.map(drop)
    }

    /// Brings a kept volume back under `name`, and attaches it at `at`. Junctions to it that were left work again.
    ///
    /// # Errors
    /// The name or the path is in use, or the volume's quota does not fit into its tenant's any more.
    pub async fn undelete_volume(&self, deleted: &DeletedVolume, name: &str, at: Option<&[u8]>) -> Result<Volume> {
        let site::Volume { id, space, slot, .. } = deleted.volume;
        let slot = SlotRef { space, slot };
        if self.volumes().await?.iter().any(|other| other.name == name && !other.deleting && other.id != id) {
            return Err(Refusal::VolumeExists { name: name.into() }.into());
        }

        // The junction goes first, so that an interrupted call can be repeated.
        let root = Cred::root();
        let place = match at {
            Some(path) => Some(self.resolve_parent(&root, path).await?),
            None => None,
        };
        if let Some(place) = &place
            && place.volume.lookup(&root, place.parent, place.name.clone()).await != Ok(Found::Junction(slot))
        {
            place.volume.create_junction(&root, place.parent, place.name.clone(), slot).await?;
        }

        let undeleted = self.ask_trash(Some(Ask::Undelete(pb::Undelete { volume: id.0, name: name.into() }))).await;
        if let Some(place) = place.filter(|_| undeleted.as_ref().is_err_and(|error| error.refusal().is_some())) {
            place.volume.remove_junction(&root, place.parent, place.name).await?;
        }
        undeleted?;

        self.wait_for_same_map().await?;
        let volume = self.ready_volume(|map| map.volume(id), name).await?;
        self.free_from_deleted_origin(&volume).await?;
        Ok(volume)
    }

    /// A deleted origin could otherwise never be removed.
    async fn free_from_deleted_origin(&self, volume: &Volume) -> Result<()> {
        let map = self.cluster_map();
        let is_deleted = |id: VolumeId| map.volume(id).is_some_and(|origin| origin.deleting);
        match volume.info().origin.filter(|origin| is_deleted(origin.volume)) {
            None => Ok(()),
            Some(_) => match volume.flatten_clone(&Cred::root()).await {
                Err(error) if matches!(error.refusal(), Some(Refusal::Invalid { .. })) => Ok(()),
                flattened => flattened,
            },
        }
    }

    async fn ask_trash(&self, ask: Option<Ask>) -> Result<Trash> {
        let shared = &self.shared;
        let send = |addr: String, call| {
            let ask = ask.clone();
            async move { shared.servers.trash(&addr, call, ask).await }
        };
        let mut reply = shared.at_any_node(send).await?;
        reply.deleted.sort_by_key(|deleted| deleted.since_ms);

        let map = self.refresh_map().await?;
        let volumes = reply.deleted.iter().filter_map(|deleted| {
            let volume = map.volume(VolumeId(deleted.volume))?.clone();
            Some(DeletedVolume { volume, until: deleted.until, had_junction: deleted.had_junction })
        });
        Ok(Trash { retention: Duration::from_secs(reply.retention_s.into()), volumes: volumes.collect() })
    }
}

/// The junctions in `/` that this client's paths have crossed, and that it has not removed itself. Deleting a volume
/// removes its junction only there; any other stays, and refuses writes.
#[derive(Default)]
pub(crate) struct UsedJunctions(OnceLock<Arc<Mutex<BTreeMap<Name, SlotRef>>>>);

impl UsedJunctions {
    /// Lets a new connection share those of its gateway, which outlast its users' connections.
    pub(crate) fn share_with(&self, new: &UsedJunctions) {
        new.0.get_or_init(|| self.by_name().clone());
    }

    fn by_name(&self) -> &Arc<Mutex<BTreeMap<Name, SlotRef>>> {
        self.0.get_or_init(Arc::default)
    }
}

impl Volume {
    pub(crate) fn note_junction(&self, dir: Ino, name: Name, slot: SlotRef) {
        if let Some(used) = self.used_junctions(dir) {
            used.by_name().lock().insert(name, slot);
        }
    }

    pub(crate) fn forget_junction(&self, dir: Ino, name: &Name) {
        if let Some(used) = self.used_junctions(dir) {
            used.by_name().lock().remove(name);
        }
    }

    /// [`Volume::mkdir`] for a parent directory that the user has not asked for.
    ///
    /// # Errors
    /// Also ENOENT if a guarded volume was deleted from that name, or the name has led this client to a volume that can
    /// still come back. A directory in its place would take the client's files outside the volume's policies and quota,
    /// and block the junction.
    pub async fn mkdir_implicit(&self, cred: &Cred, parent: Ino, name: Name, mode: u16) -> Result<Attr> {
        Box::pin(self.check_no_former_junction(cred, parent, &name)).await?;
        self.mkdir(cred, parent, name, mode).await
    }

    async fn check_no_former_junction(&self, cred: &Cred, dir: Ino, name: &Name) -> Result<()> {
        let Some(used) = self.used_junctions(dir) else { return Ok(()) };
        match self.lookup(cred, dir, name.clone()).await {
            Err(Error::Refused(Refusal::NoEntry)) => {}
            found => return found.map(drop),
        }

        if self.has_tombstone(cred, tombstone(name)?).await? {
            let what = format!(
                "{name}, which was at this path and guarded, is deleted: run `weft volume undelete`, create it again, \
                 or `weft mkdir` the path, which no policy governs then"
            );
            return Err(Refusal::NoVolume { what }.into());
        }

        let slot = used.by_name().lock().get(name).copied();
        let Some(slot) = slot else { return Ok(()) };

        // A live volume counts too, because a deletion removes the junction first.
        let map = self.client.refresh_map().await?;
        let mut volumes = map.volumes.iter().filter(|volume| volume.is_live() || volume.is_retained());
        let Some(volume) = volumes.find(|volume| volume.space == slot.space && volume.slot == slot.slot) else {
            return Ok(());
        };

        let what = format!(
            "{}, which was at this path, is deleted or detached: run `weft volume undelete`, or `weft mkdir` the path",
            volume.name
        );
        Err(Refusal::NoVolume { what }.into())
    }

    /// Records whether the volume that is being deleted from `/NAME` is guarded. `self` is the root volume.
    ///
    /// Returns whether the junction may be removed. Without a tombstone it must stay, to refuse writes to the path.
    pub(crate) async fn update_tombstone(&self, name: &Name, is_guarded: bool) -> Result<bool> {
        let root = Cred::root();
        let tombstone = tombstone(name)?;
        let exists = self.has_tombstone(&root, tombstone.clone()).await?;
        if !is_guarded {
            if exists {
                self.remove_tombstone(tombstone).await?;
            }
            return Ok(true);
        }

        if !exists && !self.has_room_for_tombstone().await? {
            return Ok(false);
        }
        let version = Bytes::from(self.client.cluster_map().version.to_string());
        match self.set_xattr(&root, Ino::ROOT, tombstone, version, XattrMode::Set).await {
            // Deleting a volume is the remedy for a full disk.
            Err(Error::Refused(Refusal::NoSpace { .. })) => Ok(false),
            // An older node lets a tenant's root remove its junctions, but not write tombstones.
            Err(Error::Refused(Refusal::NotPermitted)) if self.client.effective_cred(&root)?.uid == 0 => Ok(false),
            set => set.map(|()| true),
        }
    }

    async fn has_room_for_tombstone(&self) -> Result<bool> {
        let names = self.list_xattr(&Cred::root(), Ino::ROOT).await?;
        Ok(names.iter().filter(|name| name.starts_with(TOMBSTONE_PREFIX)).count() < MAX_TOMBSTONES)
    }

    /// Removes a junction in `/` that has outlived its volume, so that a new volume can take the path.
    pub(crate) async fn remove_dead_junction(&self, dir: Ino, name: &Name) -> Result<()> {
        let root = Cred::root();
        if self.used_junctions(dir).is_none() {
            return Ok(());
        }

        let Ok(Found::Junction(slot)) = self.lookup(&root, dir, name.clone()).await else { return Ok(()) };
        if !matches!(self.follow_junction(slot).await, Err(Error::Refused(Refusal::NoSlot { .. }))) {
            return Ok(());
        }

        // A tenant's user cannot tell another tenant's volume from a deleted one.
        let whoami = self.client.whoami().await?;
        if matches!(whoami, Whoami::User(user) if user.tenant.0 != 0) {
            return Ok(());
        }
        self.remove_junction(&root, dir, name.clone()).await
    }

    async fn has_tombstone(&self, cred: &Cred, tombstone: XattrName) -> Result<bool> {
        match self.get_xattr(cred, Ino::ROOT, tombstone).await {
            Ok(_) => Ok(true),
            Err(Error::Refused(Refusal::NoXattr)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn remove_tombstone(&self, tombstone: XattrName) -> Result<()> {
        match self.remove_xattr(&Cred::root(), Ino::ROOT, tombstone).await {
            Err(Error::Refused(Refusal::NoXattr | Refusal::NotPermitted | Refusal::Denied)) => Ok(()),
            removed => removed,
        }
    }

    fn used_junctions(&self, dir: Ino) -> Option<&UsedJunctions> {
        let is_top = dir == Ino::ROOT && self.is_live() && self.info().name == site::ROOT_VOLUME;
        is_top.then_some(&self.client.shared.used_junctions)
    }
}

/// Names that differ only in their last bytes may share a tombstone, if they are very long.
fn tombstone(name: &Name) -> Result<XattrName> {
    let mut bytes = [TOMBSTONE_PREFIX, name.as_bytes()].concat();
    bytes.truncate(MAX_XATTR_NAME);
    Ok(XattrName::parse(bytes)?)
}
