//! The former names of public items, by the module that exports them. Each forwards to its replacement.
//!
//! Enums and traits are re-exported, which cannot be deprecated: a type alias would not let programs import variants.

use bytes::Bytes;

use crate::access::capability::LIFETIME_S;
use crate::access::principal::{MAX_NAME_LEN, Principal};
use crate::entry::Cred;
use crate::ids::{ClientId, Ino, SpaceId, TenantId, VolumeId};
use crate::machine::ReferencedChunk;
use crate::mirror::check::consistency_sum;
use crate::mirror::plan::MissingChunk;
use crate::mirror::step::{DeltaBatch, SourceStatus, source_status};
use crate::mirror::verify::PendingComparison;
use crate::mirror::{
    CommonSnapshot, DeltaCursor, DestinationState, MirrorDestination, MirrorFailure, MirrorPolicy, MirrorState,
    TransferStats, read_state, read_states,
};
use crate::namespace::audit::Audit;
use crate::namespace::clone::FlattenProgress;
use crate::namespace::lease::{
    InvalidationId, LeaseInfo, LeaseInvalidation, PendingMutation, PendingQuery, ReadCache, Requester, Route,
    WriteBackCache, WriteBackItem, can_write_back, conflicting_leases, revocation_count,
};
use crate::namespace::lock::{Lock, LockConflict, LockRequest, LockSet, conflicting_locks, would_deadlock};
use crate::namespace::op::Op;
use crate::namespace::query::{Answer, Query};
use crate::refusal::Refusal;
use crate::site::fencing::LeaseState;
use crate::site::peers::plaintext_ca;
use crate::site::plan::Liveness;
use crate::site::tenant::may_manage;
use crate::site::trust::{Authority, EXPIRY_WARNING_S, KEY_PROPAGATION_S, TrustConfig};
use crate::site::{ClusterMap, PgHistory, Volume, min_write_copies};
use crate::view::{BorrowedOverlay, View, ViewError};

pub(crate) mod access_capability {
    use super::*;

    #[deprecated(note = "use `LIFETIME_S`")]
    pub const GOOD_S: i64 = LIFETIME_S;
}

pub(crate) mod access_principal {
    use super::*;

    #[deprecated(note = "use `MAX_NAME_LEN`")]
    pub const MAX_WORD: usize = MAX_NAME_LEN;
}

pub(crate) mod limits {
    use crate::limits::*;

    #[deprecated(note = "use `MAX_CLONE_DEPTH`")]
    pub const MAX_CLONED: usize = MAX_CLONE_DEPTH;

    #[deprecated(note = "use `FLATTEN_STEP_RECORDS`")]
    pub const SETTLED_AT_ONCE: usize = FLATTEN_STEP_RECORDS;

    #[deprecated(note = "use `FREE_STEP_MARKERS`")]
    pub const FREED_AT_ONCE: usize = FREE_STEP_MARKERS;

    #[deprecated(note = "use `MAX_CLONES_LISTED`")]
    pub const MAX_CLONES_TOLD: usize = MAX_CLONES_LISTED;

    #[deprecated(note = "use `MAX_DIFF_MARKERS`")]
    pub const MAX_CHANGES_TOLD: usize = MAX_DIFF_MARKERS;

    #[deprecated(note = "use `MAX_SNAPSHOT_VOLUMES`")]
    pub const MAX_SNAPPED: usize = MAX_SNAPSHOT_VOLUMES;

    #[deprecated(note = "use `ORPHAN_COUNT_BATCH`")]
    pub const COUNTED_AT_ONCE: usize = ORPHAN_COUNT_BATCH;

    #[deprecated(note = "use `MAX_WRITE_BACK_OPS`")]
    pub const MAX_HELD: usize = MAX_WRITE_BACK_OPS;

    #[deprecated(note = "use `MAX_WRITE_BACK_RECORDS`")]
    pub const MAX_HELD_WEIGHT: usize = MAX_WRITE_BACK_RECORDS;

    #[deprecated(note = "use `MAX_TRUNCATE_EXTENTS`")]
    pub const MAX_CUT_NOW: usize = MAX_TRUNCATE_EXTENTS;

    #[deprecated(note = "use `MAX_SNAPSHOT_RECORDS`")]
    pub const MAX_KEPT: usize = MAX_SNAPSHOT_RECORDS;

    #[deprecated(note = "use `MAX_REBALANCE_MOVES`")]
    pub const SPREADS_AT_ONCE: usize = MAX_REBALANCE_MOVES;

    #[deprecated(note = "use `MAX_READ_LEASES`")]
    pub const MAX_SHARED: u32 = MAX_READ_LEASES;

    #[deprecated(note = "use `MAX_READ_LEASE_HOLDERS`")]
    pub const MAX_SHARERS: usize = MAX_READ_LEASE_HOLDERS;
}

pub(crate) mod machine {
    use super::*;

    #[deprecated(note = "use `ReferencedChunk`")]
    pub type NamedChunk = ReferencedChunk;
}

pub(crate) mod mirror_check {
    use super::*;

    #[deprecated(note = "use `consistency_sum`")]
    pub fn weigh(
        view: &dyn View,
        volume: VolumeId,
        seed: u64,
        after: &Bytes,
    ) -> Result<Result<(u64, Option<Bytes>), Refusal>, ViewError> {
        consistency_sum(view, volume, seed, after)
    }
}

pub(crate) mod mirror_delta {
    use super::*;

    #[deprecated(note = "use `DeltaCursor`")]
    pub type Place = DeltaCursor;

    /// The former name of `PartialRecord`.
    pub use crate::mirror::delta::PartialRecord as Part;
}

pub(crate) mod mirror_frame {
    /// The former name of `MirrorRequest`.
    pub use crate::mirror::frame::MirrorRequest as Ask;

    /// The former name of `MirrorResponse`.
    pub use crate::mirror::frame::MirrorResponse as Told;
}

pub(crate) mod mirror {
    use super::*;

    #[deprecated(note = "use `MirrorState`")]
    pub type Book = MirrorState;

    #[deprecated(note = "use `CommonSnapshot`")]
    pub type Point = CommonSnapshot;

    #[deprecated(note = "use `TransferStats`")]
    pub type Tally = TransferStats;

    #[deprecated(note = "use `DestinationState`")]
    pub type Target = DestinationState;

    #[deprecated(note = "use `MirrorFailure`")]
    pub type Trouble = MirrorFailure;

    #[deprecated(note = "use `MirrorDestination`")]
    pub type Follower = MirrorDestination;

    #[deprecated(note = "use `DeltaCursor`")]
    pub type Place = DeltaCursor;

    #[deprecated(note = "use `MirrorPolicy`")]
    pub type Terms = MirrorPolicy;

    #[deprecated(note = "use `read_state`")]
    pub fn book(view: &dyn View, volume: VolumeId) -> Result<MirrorState, ViewError> {
        read_state(view, volume)
    }

    #[deprecated(note = "use `read_states`")]
    pub fn books(view: &dyn View) -> Result<Vec<(VolumeId, MirrorState)>, ViewError> {
        read_states(view)
    }
}

pub(crate) mod mirror_plan {
    use super::*;

    /// The former name of `Action`.
    pub use crate::mirror::plan::Action as Todo;

    #[deprecated(note = "use `MissingChunk`")]
    pub type Want = MissingChunk;
}

pub(crate) mod mirror_step {
    use super::*;

    #[deprecated(note = "use `SourceStatus`")]
    pub type Standing = SourceStatus;

    #[deprecated(note = "use `source_status`")]
    pub fn standing(
        view: &dyn View,
        volume: VolumeId,
        token: u64,
        have: &[u64],
    ) -> Result<Result<SourceStatus, Refusal>, ViewError> {
        source_status(view, volume, token, have)
    }

    #[deprecated(note = "use `DeltaBatch`")]
    pub type Laid = DeltaBatch;
}

pub(crate) mod mirror_terms {
    use super::*;

    #[deprecated(note = "use `MirrorPolicy`")]
    pub type Terms = MirrorPolicy;
}

pub(crate) mod mirror_verify {
    use super::*;

    #[deprecated(note = "use `PendingComparison`")]
    pub type Doubt = PendingComparison;
}

pub(crate) mod namespace_clone {
    use super::*;

    #[deprecated(note = "use `FlattenProgress`")]
    pub type Settling = FlattenProgress;
}

pub(crate) mod namespace_lease {
    use super::*;

    #[deprecated(note = "use `ReadCache`")]
    pub type Seen = ReadCache;

    #[deprecated(note = "use `PendingQuery`")]
    pub type Asked = PendingQuery;

    #[deprecated(note = "use `PendingMutation`")]
    pub type Change = PendingMutation;

    #[deprecated(note = "use `Requester`")]
    pub type Asker = Requester;

    #[deprecated(note = "use `WriteBackCache`")]
    pub type Local = WriteBackCache;

    /// The former name of `Route`.
    pub use crate::namespace::lease::Route as Way;

    /// The former name of `LocalResult`.
    pub use crate::namespace::lease::LocalResult as Tried;

    #[deprecated(note = "use `can_write_back`")]
    pub fn may_hold(op: &Op) -> bool {
        can_write_back(op)
    }

    #[deprecated(note = "use `conflicting_leases`")]
    pub fn in_the_way(
        view: &dyn View,
        volume: VolumeId,
        dir: Ino,
        asker: Requester,
    ) -> Result<Vec<LeaseInfo>, ViewError> {
        conflicting_leases(view, volume, dir, asker)
    }

    #[deprecated(note = "use `revocation_count`")]
    pub fn times_lost(view: &dyn View, client: ClientId, space: SpaceId) -> Result<u64, ViewError> {
        revocation_count(view, client, space)
    }

    #[deprecated(note = "use `WriteBackItem`")]
    pub type Held = WriteBackItem;

    #[deprecated(note = "use `LeaseInvalidation`")]
    pub type Notice = LeaseInvalidation;

    #[deprecated(note = "use `InvalidationId`")]
    pub type NoticeId = InvalidationId;
}

pub(crate) mod namespace_lock {
    use super::*;

    #[deprecated(note = "use `LockConflict`")]
    pub type Obstacle = LockConflict;

    #[deprecated(note = "use `LockRequest`")]
    pub type Waiting = LockRequest;

    #[deprecated(note = "use `conflicting_locks`")]
    pub fn obstacles(view: &dyn View, wait: &LockRequest) -> Result<Result<Vec<LockConflict>, Refusal>, ViewError> {
        conflicting_locks(view, wait)
    }

    #[deprecated(note = "use `would_deadlock`")]
    pub fn closes_circle(view: &dyn View, new: &LockRequest, waiting: &[LockRequest]) -> Result<bool, ViewError> {
        would_deadlock(view, new, waiting)
    }
}

pub(crate) mod namespace_op {
    use super::*;

    #[deprecated(note = "use `WriteBackItem`")]
    pub type Held = WriteBackItem;
}

pub(crate) mod site_fencing {
    use super::*;

    #[deprecated(note = "use `LeaseState`")]
    pub type Held = LeaseState;

    /// The former name of `ChunkOp`.
    pub use crate::site::fencing::ChunkOp as Deed;
}

pub(crate) mod site {
    use super::*;

    #[deprecated(note = "use `min_write_copies`")]
    pub fn fewest(factor: u8) -> usize {
        min_write_copies(factor)
    }

    #[deprecated(note = "use `fencing`")]
    pub mod right {
        pub use crate::site::fencing::*;
    }

    #[deprecated(note = "use `ClusterMap`")]
    pub type SiteMap = ClusterMap;

    #[deprecated(note = "use `PgHistory`")]
    pub type PgPast = PgHistory;
}

pub(crate) mod site_peers {
    use super::*;

    #[deprecated(note = "use `plaintext_ca`")]
    pub fn face(view: &dyn View) -> Result<Option<Authority>, ViewError> {
        plaintext_ca(view)
    }
}

pub(crate) mod site_plan {
    use super::*;

    #[deprecated(note = "use `Liveness`")]
    pub type Seen = Liveness;
}

pub(crate) mod site_tenant {
    use super::*;

    #[deprecated(note = "use `may_manage`")]
    pub fn may_rule(asker: TenantId, volume: &Volume) -> Result<(), Refusal> {
        may_manage(asker, volume)
    }
}

pub(crate) mod site_trust {
    use super::*;

    #[deprecated(note = "use `KEY_PROPAGATION_S`")]
    pub const SETTLED_S: i64 = KEY_PROPAGATION_S;

    #[deprecated(note = "use `EXPIRY_WARNING_S`")]
    pub const SOON_S: i64 = EXPIRY_WARNING_S;

    #[deprecated(note = "use `TrustConfig`")]
    pub type TrustNews = TrustConfig;
}

pub(crate) mod view {
    use super::*;

    #[deprecated(note = "use `BorrowedOverlay`")]
    pub type Laid<'a> = BorrowedOverlay<'a>;
}

#[doc(hidden)]
impl Principal {
    #[deprecated(note = "use `is_cluster_admin`")]
    pub fn rules_site(&self) -> bool {
        self.is_cluster_admin()
    }
}

#[doc(hidden)]
impl Audit {
    #[deprecated(note = "use `take_findings`")]
    pub fn take_wrong(&mut self) -> Vec<String> {
        self.take_findings()
    }
}

#[doc(hidden)]
impl WriteBackCache {
    #[deprecated(note = "use `route`")]
    pub fn way(&self, op: &Op) -> Route {
        self.route(op)
    }

    #[deprecated(note = "use `route_query`")]
    pub fn way_to_ask(&self, query: &Query) -> Route {
        self.route_query(query)
    }

    #[deprecated(note = "use `query`")]
    pub fn ask(&self, cred: &Cred, query: &Query) -> Result<Result<Answer, Refusal>, ViewError> {
        self.query(cred, query)
    }

    #[deprecated(note = "use `release`")]
    pub fn give_up(&mut self, root: Ino) {
        self.release(root);
    }
}

#[doc(hidden)]
impl ReadCache {
    #[deprecated(note = "use `invalidate`")]
    pub fn heed(&mut self, notice: &LeaseInvalidation) -> PendingMutation {
        self.invalidate(notice)
    }

    #[deprecated(note = "use `end_invalidation`")]
    pub fn made(&mut self, change: PendingMutation) {
        self.end_invalidation(change);
    }

    #[deprecated(note = "use `abandon`")]
    pub fn leave(&mut self, change: PendingMutation) {
        self.abandon(change);
    }

    #[deprecated(note = "use `covering_dir`")]
    pub fn home(&self, ino: Ino) -> Option<Ino> {
        self.covering_dir(ino)
    }

    #[deprecated(note = "use `release`")]
    pub fn give_up(&mut self, dir: Ino) {
        self.release(dir);
    }

    #[deprecated(note = "use `begin_query`")]
    pub fn ask(&mut self) -> PendingQuery {
        self.begin_query()
    }

    #[deprecated(note = "use `cancel_query`")]
    pub fn drop_question(&mut self, asked: PendingQuery) {
        self.cancel_query(asked);
    }

    #[deprecated(note = "use `qualifies_for_write_lease`")]
    pub fn is_of_files(&self, dir: Ino) -> bool {
        self.qualifies_for_write_lease(dir)
    }
}

#[doc(hidden)]
impl LockSet {
    #[deprecated(note = "use `first_conflict`")]
    pub fn obstacle(&self, wanted: &Lock) -> Option<&Lock> {
        self.first_conflict(wanted)
    }
}
