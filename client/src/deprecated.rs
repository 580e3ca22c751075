//! The former names of public items. Each forwards to its replacement and is hidden from the documentation.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use weft_core::ids::SiteId;
use weft_core::site::peers::PeerSite;

use crate::env::SystemRng;
use crate::fsck::ProgressCallback;
use crate::mount::{self, Access, Invalidation};
use crate::{
    Attr, Client, ClientEnv, ClusterMap, Cred, Credential, File, Ino, LoadCredential, Lock, MirrorOp, MirrorState,
    Name, Result, SlotRef, Snapshot, VerifyError, ViewId, Volume, VolumeId,
};

// A re-export cannot be deprecated, and a trait has no other kind of alias.
#[doc(hidden)]
pub use crate::env::Rng as Dice;

#[deprecated(note = "use `env`")]
pub mod parts {
    pub use crate::env::*;
}

#[deprecated(note = "use `ClientEnv`")]
pub type ClientParts = ClientEnv;

#[deprecated(note = "use `ClusterMap`")]
pub type SiteMap = ClusterMap;

#[deprecated(note = "use `MirrorState`")]
pub type Book = MirrorState;

#[deprecated(note = "use `Invalidation`")]
pub type Forget = Invalidation;

#[deprecated(note = "use `SystemRng`")]
pub type SystemDice = SystemRng;

/// The former name of `VerifyError`.
pub use crate::VerifyError as Distrust;

/// The former name of `ChangeKind`.
pub use crate::ChangeKind as How;

/// The former name of `DamageKind`.
pub use crate::fsck::DamageKind as WhatIsWrong;

#[deprecated(note = "use `ProgressCallback`")]
pub type Watch<'a> = ProgressCallback<'a>;

#[deprecated(note = "use `allow_blocking`")]
pub fn may_wait<T>(work: impl FnOnce() -> T) -> T {
    mount::allow_blocking(work)
}

#[doc(hidden)]
impl ClientEnv {
    #[deprecated(note = "use `with_credential_file`")]
    pub fn following(credential: &Credential, file: &Path) -> Result<ClientEnv, VerifyError> {
        ClientEnv::with_credential_file(credential, file)
    }

    #[deprecated(note = "use `with_credential_loader`")]
    pub fn following_with(
        credential: &Credential,
        file: &Path,
        load: LoadCredential,
    ) -> Result<ClientEnv, VerifyError> {
        ClientEnv::with_credential_loader(credential, file, load)
    }
}

#[doc(hidden)]
impl Client {
    #[deprecated(note = "use `cluster_map`")]
    pub fn site_map(&self) -> Arc<ClusterMap> {
        self.cluster_map()
    }

    #[deprecated(note = "use `create_tenant_volume`")]
    pub async fn create_volume_of(
        &self,
        tenant: u32,
        name: &str,
        replication: u8,
        at: Option<&[u8]>,
    ) -> Result<Volume> {
        self.create_tenant_volume(tenant, name, replication, at).await
    }

    #[deprecated(note = "use `follow_junction`")]
    pub async fn follow(&self, slot: SlotRef) -> Result<Volume> {
        self.follow_junction(slot).await
    }

    #[deprecated(note = "use `volume_name`")]
    pub fn name_of(&self, volume: VolumeId) -> Option<String> {
        self.volume_name(volume)
    }

    #[deprecated(note = "use `trust_bundle`")]
    pub async fn site_card(&self) -> Result<PeerSite> {
        self.trust_bundle().await
    }

    #[deprecated(note = "use `untrust_site`")]
    pub async fn forget_site(&self, site: SiteId) -> Result<()> {
        self.untrust_site(site).await
    }

    #[deprecated(note = "use `rotate_ca`")]
    pub async fn rotate_authority(&self) -> Result<()> {
        self.rotate_ca().await
    }

    #[deprecated(note = "use `drop_old_cas`")]
    pub async fn drop_authorities(&self) -> Result<()> {
        self.drop_old_cas().await
    }

    #[deprecated(note = "use `invalidations`")]
    pub fn forgets(&self) -> mpsc::UnboundedReceiver<Invalidation> {
        self.invalidations()
    }

    #[deprecated(note = "use `write_loss_count`")]
    pub fn losses(&self) -> u64 {
        self.write_loss_count()
    }
}

#[doc(hidden)]
impl Volume {
    #[deprecated(note = "use `set_quota`")]
    pub async fn set_limits(&self, max_bytes: u64, max_inodes: u64) -> Result<()> {
        self.set_quota(max_bytes, max_inodes).await
    }

    #[deprecated(note = "use `set_soft_quota`")]
    pub async fn set_soft_limits(&self, bytes: u64, inodes: u64) -> Result<()> {
        self.set_soft_quota(bytes, inodes).await
    }

    #[deprecated(note = "use `set_root_owner`")]
    pub async fn give(&self, owner: &Cred) -> Result<()> {
        self.set_root_owner(owner).await
    }

    #[deprecated(note = "use `flatten_clone`")]
    pub async fn settle_clone(&self, cred: &Cred) -> Result<()> {
        self.flatten_clone(cred).await
    }

    #[deprecated(note = "use `snapshot_unique_bytes`")]
    pub async fn only_in(&self, cred: &Cred, snapshot: &Snapshot) -> Result<u64> {
        self.snapshot_unique_bytes(cred, snapshot).await
    }

    #[deprecated(note = "use `is_snapshot_dir`")]
    pub fn is_snapshot_list(&self) -> bool {
        self.is_snapshot_dir()
    }

    #[deprecated(note = "use `create_tmpfile`")]
    pub async fn create_nameless(&self, cred: &Cred, parent: Ino, mode: u16) -> Result<(File, Attr)> {
        self.create_tmpfile(cred, parent, mode).await
    }

    #[deprecated(note = "use `create_junction`")]
    pub async fn make_junction(&self, cred: &Cred, parent: Ino, name: Name, slot: SlotRef) -> Result<()> {
        self.create_junction(cred, parent, name, slot).await
    }

    #[deprecated(note = "use `follow_junction`")]
    pub async fn follow(&self, slot: SlotRef) -> Result<Volume> {
        self.follow_junction(slot).await
    }

    #[deprecated(note = "use `new_mirror_token`")]
    pub fn new_token(&self) -> u64 {
        self.new_mirror_token()
    }

    #[deprecated(note = "use `configure_mirror`")]
    pub async fn mirror(&self, op: MirrorOp) -> Result<()> {
        self.configure_mirror(op).await
    }

    #[deprecated(note = "use `mirror_state`")]
    pub async fn mirrors(&self, cred: &Cred) -> Result<MirrorState> {
        self.mirror_state(cred).await
    }

    #[deprecated(note = "use `cache_ttl`")]
    pub fn sure_for(&self, dir: Ino, asked: Instant) -> Duration {
        self.cache_ttl(dir, asked)
    }

    #[deprecated(note = "use `attr_cache_ttl`")]
    pub fn sure_of(&self, attr: &Attr, asked: Instant) -> Duration {
        self.attr_cache_ttl(attr, asked)
    }

    #[deprecated(note = "use `entry_cache_ttl`")]
    pub fn sure_of_name(&self, dir: Ino, attr: &Attr, asked: Instant) -> Duration {
        self.entry_cache_ttl(dir, attr, asked)
    }

    #[deprecated(note = "use `update_atimes`")]
    pub async fn accessed(&self, cred: &Cred, reads: Vec<Access>) -> Result<()> {
        self.update_atimes(cred, reads).await
    }

    #[deprecated(note = "use `with_view`")]
    #[must_use]
    pub fn shown_as(&self, view: ViewId) -> Volume {
        self.with_view(view)
    }

    #[deprecated(note = "use `lookup_virtual`")]
    pub async fn behind(&self, cred: &Cred, parent: Ino, name: &Name) -> Result<Option<Volume>> {
        self.lookup_virtual(cred, parent, name).await
    }
}

#[doc(hidden)]
impl File {
    #[deprecated(note = "use `conflicting_lock`")]
    pub async fn obstacle(&self, lock: Lock) -> Result<Option<(Lock, bool)>> {
        self.conflicting_lock(lock).await
    }

    #[deprecated(note = "use `release`")]
    pub async fn leave(&self) {
        self.release().await;
    }

    #[deprecated(note = "use `parent`")]
    pub fn home(&self) -> Option<Ino> {
        self.parent()
    }

    #[deprecated(note = "use `acquire_read_lease`")]
    pub async fn hold(&self) -> bool {
        self.acquire_read_lease().await
    }

    #[deprecated(note = "use `is_leased`")]
    pub fn is_held(&self) -> bool {
        self.is_leased()
    }

    #[deprecated(note = "use `cached_attr`")]
    pub fn last_attr(&self) -> Option<Attr> {
        self.cached_attr()
    }

    #[deprecated(note = "use `clear_suid_on_commit`")]
    pub fn forgo_privilege(&self) {
        self.clear_suid_on_commit();
    }
}
