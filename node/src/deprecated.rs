//! The former names of public items, by the module that exports them. Each forwards to its replacement.
//!
//! Enums and traits are re-exported, which cannot be deprecated: a type alias would not let programs import variants.

use std::path::Path;

use tokio::time::Instant;
use weft_core::refusal::Refusal;
use weft_core::site::trust::TrustConfig;
use weft_core::site::{ClusterMap, SiteCommand};
use weft_proto::trust::Credential;
use zeroize::Zeroizing;

use crate::chunk::index::{ChunkKey, ChunkLocation, SegmentCheckpoint};
use crate::chunk::store::Store;
use crate::chunk::{BackfillProgress, ChunkServer, RecoveryReport};
use crate::disk::MemDisk;
use crate::env::{Disk, FileLocation, NodeEnv};
use crate::identity::{DataDirError, DataDirLock, Identity, LogGeneration};
use crate::map::SharedMap;
use crate::meta::force_recovery::{ForcedRecovery, RecoveryError, SurvivingGroup};
use crate::meta::log::SegmentLog;
use crate::metrics::{GroupMetrics, LeaseMetrics, MirrorMetrics, NodeMetrics};
use crate::records::FjallRecords;
use crate::settings::Settings;
use crate::site::failure_detector::{FailureDetector, Heartbeat};
use crate::site::heartbeat::NodeState;
use crate::site::lead::ClusterLeader;
use crate::site::setup::{SetupError, init_with_tls};
use crate::trust::admin::TrustAdmin;
use crate::trust::auth::{AuthLayer, AuthService};
use crate::trust::bootstrap::{BootstrapError, create_ca, finish, pending_command};
use crate::trust::key_store::{KeyStore, KeyStoreError};
use crate::trust::token::JoinToken;

#[deprecated(note = "use `env`")]
pub mod parts {
    pub use crate::env::*;
}

pub(crate) mod chunk_index {
    use super::*;

    #[deprecated(note = "use `ChunkLocation`")]
    pub type Place = ChunkLocation;

    #[deprecated(note = "use `SegmentCheckpoint`")]
    pub type Covered = SegmentCheckpoint;
}

pub(crate) mod chunk {
    use super::*;

    #[deprecated(note = "use `BackfillProgress`")]
    pub type Tally = BackfillProgress;

    #[deprecated(note = "use `RecoveryReport`")]
    pub type Mended = RecoveryReport;
}

pub(crate) mod env {
    use super::*;

    #[deprecated(note = "use `FileLocation`")]
    pub type Outside = FileLocation;

    #[deprecated(note = "use `NodeEnv`")]
    pub type Parts = NodeEnv;

    /// The former name of `Rng`.
    pub use crate::env::Rng as Dice;
}

pub(crate) mod identity {
    use super::*;

    /// The former name of `DataDirError`.
    pub use crate::identity::DataDirError as FolderError;

    #[deprecated(note = "use `DataDirLock`")]
    pub type FolderLock = DataDirLock;

    #[deprecated(note = "use `LogGeneration`")]
    pub type LogLife = LogGeneration;

    /// The former name of `DataDir`.
    pub use crate::identity::DataDir as Folder;
}

pub(crate) mod map {
    use super::*;

    #[deprecated(note = "use `SharedMap`")]
    pub type MapCell = SharedMap;
}

pub(crate) mod meta_force_recovery {
    use super::*;

    #[deprecated(note = "use `ForcedRecovery`")]
    pub type Alone = ForcedRecovery;

    /// The former name of `RecoveryError`.
    pub use crate::meta::force_recovery::RecoveryError as AloneError;

    #[deprecated(note = "use `SurvivingGroup`")]
    pub type Left = SurvivingGroup;
}

pub(crate) mod meta {
    #[deprecated(note = "use `force_recovery`")]
    pub mod alone {
        pub use crate::meta::force_recovery::*;
    }
}

pub(crate) mod metrics {
    use super::*;

    #[deprecated(note = "use `GroupMetrics`")]
    pub type GroupLevels = GroupMetrics;

    #[deprecated(note = "use `MirrorMetrics`")]
    pub type MirrorLevels = MirrorMetrics;

    #[deprecated(note = "use `LeaseMetrics`")]
    pub type LeaseLevels = LeaseMetrics;

    #[deprecated(note = "use `NodeMetrics`")]
    pub type NodeLevels = NodeMetrics;
}

pub(crate) mod real {
    /// The former name of `SystemRng`.
    pub use crate::real::SystemRng as OsDice;
}

pub(crate) mod site_failure_detector {
    use super::*;

    #[deprecated(note = "use `Heartbeat`")]
    pub type Beat = Heartbeat;

    #[deprecated(note = "use `FailureDetector`")]
    pub type Beats = FailureDetector;

    /// The former name of `Liveness`.
    pub use crate::site::failure_detector::Liveness as Heard;
}

pub(crate) mod site_heartbeat {
    use super::*;

    #[deprecated(note = "use `NodeState`")]
    pub type Standing = NodeState;
}

pub(crate) mod site_lead {
    use super::*;

    #[deprecated(note = "use `ClusterLeader`")]
    pub type Lead = ClusterLeader;
}

pub(crate) mod site {
    #[deprecated(note = "use `failure_detector`")]
    pub mod beats {
        pub use crate::site::failure_detector::*;
    }

    #[deprecated(note = "use `control`")]
    pub mod duties {
        pub use crate::site::control::*;
    }

    #[deprecated(note = "use `heartbeat`")]
    pub mod heart {
        pub use crate::site::heartbeat::*;
    }
}

pub(crate) mod site_setup {
    use super::*;

    #[deprecated(note = "use `init_with_tls`")]
    pub async fn found(
        settings: &Settings,
        name: &str,
        groups: u32,
        replication: u8,
        env: &NodeEnv,
    ) -> Result<(Identity, Credential), SetupError> {
        init_with_tls(settings, name, groups, replication, env).await
    }
}

pub(crate) mod trust_admin {
    use super::*;

    #[deprecated(note = "use `TrustAdmin`")]
    pub type Desk = TrustAdmin;
}

pub(crate) mod trust_auth {
    use super::*;

    #[deprecated(note = "use `AuthLayer`")]
    pub type GateLayer = AuthLayer;

    #[deprecated(note = "use `AuthService`")]
    pub type Gate<S> = AuthService<S>;
}

pub(crate) mod trust_bootstrap {
    use super::*;

    #[deprecated(note = "use `create_ca`")]
    pub async fn found(identity: &Identity, env: &NodeEnv) -> Result<Credential, BootstrapError> {
        create_ca(identity, env).await
    }

    #[deprecated(note = "use `pending_command`")]
    pub async fn founding(disk: &dyn Disk) -> Result<Option<SiteCommand>, DataDirError> {
        pending_command(disk).await
    }

    #[deprecated(note = "use `finish`")]
    pub async fn founded(disk: &dyn Disk) -> Result<(), DataDirError> {
        finish(disk).await
    }

    /// The former name of `BootstrapError`.
    pub use crate::trust::bootstrap::BootstrapError as FoundError;
}

pub(crate) mod trust_key_store {
    use super::*;

    #[deprecated(note = "use `KeyStore`")]
    pub type Keeper = KeyStore;

    /// The former name of `KeyStoreError`.
    pub use crate::trust::key_store::KeyStoreError as KeeperError;
}

pub(crate) mod trust {
    use super::*;

    #[deprecated(note = "use `KeyStore`")]
    pub type Keeper = KeyStore;

    #[deprecated(note = "use `admin`")]
    pub mod desk {
        pub use crate::trust::admin::*;
    }

    #[deprecated(note = "use `bootstrap`")]
    pub mod found {
        pub use crate::trust::bootstrap::*;
    }

    #[deprecated(note = "use `auth`")]
    pub mod gate {
        pub use crate::trust::auth::*;
    }

    #[deprecated(note = "use `key_store`")]
    pub mod keeper {
        pub use crate::trust::key_store::*;
    }
}

#[doc(hidden)]
impl ChunkServer {
    #[deprecated(note = "use `checksum_errors`")]
    pub fn bad_sums(&self) -> u64 {
        self.checksum_errors()
    }

    #[deprecated(note = "use `pending_repairs`")]
    pub fn sick(&self) -> Vec<ChunkKey> {
        self.pending_repairs()
    }
}

#[doc(hidden)]
impl Store {
    #[deprecated(note = "use `verify`")]
    pub async fn reread(&self, key: ChunkKey) -> Result<u32, Refusal> {
        self.verify(key).await
    }

    #[deprecated(note = "use `recovery_report`")]
    pub fn mended(&self) -> RecoveryReport {
        self.recovery_report()
    }

    #[deprecated(note = "use `checksum_errors`")]
    pub fn bad_sums(&self) -> u64 {
        self.checksum_errors()
    }

    #[deprecated(note = "use `reclaimed`")]
    pub fn given_back(&self) -> (u64, u64) {
        self.reclaimed()
    }
}

#[doc(hidden)]
impl MemDisk {
    #[deprecated(note = "use `corrupt`")]
    pub fn rot(&self, path: &Path, offset: usize, mask: u8) {
        self.corrupt(path, offset, mask)
    }
}

#[doc(hidden)]
impl ForcedRecovery {
    #[deprecated(note = "use `inspect`")]
    pub async fn look(settings: &Settings, env: &NodeEnv) -> Result<ForcedRecovery, RecoveryError> {
        ForcedRecovery::inspect(settings, env).await
    }

    #[deprecated(note = "use `check_others_unreachable`")]
    pub async fn nobody_answers(&self, env: &NodeEnv) -> Result<(), RecoveryError> {
        self.check_others_unreachable(env).await
    }

    #[deprecated(note = "use `execute`")]
    pub async fn go_on(self) -> Result<(), RecoveryError> {
        self.execute().await
    }
}

#[doc(hidden)]
impl SegmentLog {
    #[deprecated(note = "use `close`")]
    pub async fn over(&self) {
        self.close().await;
    }
}

#[doc(hidden)]
impl FjallRecords {
    #[deprecated(note = "use `with_memtable_bytes`")]
    #[must_use]
    pub fn gathering(self, memtable_bytes: u64) -> FjallRecords {
        self.with_memtable_bytes(memtable_bytes)
    }
}

#[doc(hidden)]
impl FailureDetector {
    #[deprecated(note = "use `tick`")]
    pub fn look(&mut self, now: Instant, leads: Option<u64>) {
        self.tick(now, leads);
    }

    #[deprecated(note = "use `try_evict`")]
    pub fn condemn(&mut self, now: Instant, map: &ClusterMap, command: &SiteCommand) -> bool {
        self.try_evict(now, map, command)
    }
}

#[doc(hidden)]
impl KeyStore {
    #[deprecated(note = "use `apply_update`")]
    pub async fn hear(&self, news: TrustConfig) -> Result<(), KeyStoreError> {
        self.apply_update(news).await
    }
}

#[doc(hidden)]
impl JoinToken {
    #[deprecated(note = "use `encode`")]
    pub fn word(&self) -> Zeroizing<String> {
        self.encode()
    }
}
