//! The former names of this module's public items.

use super::{
    LeaseInfo, LocalResult, Notice, PendingMutation, PendingQuery, ReadCache, Requester, Route, WriteBackCache,
    can_write_back, conflicting_leases, revocation_count,
};
use crate::entry::Cred;
use crate::ids::{ClientId, Ino, SpaceId, VolumeId};
use crate::namespace::op::Op;
use crate::namespace::query::{Answer, Query};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// The former name of [`ReadCache`].
#[deprecated(note = "use `ReadCache`")]
pub type Seen = ReadCache;

/// The former name of [`PendingQuery`].
#[deprecated(note = "use `PendingQuery`")]
pub type Asked = PendingQuery;

/// The former name of [`PendingMutation`].
#[deprecated(note = "use `PendingMutation`")]
pub type Change = PendingMutation;

/// The former name of [`Requester`].
#[deprecated(note = "use `Requester`")]
pub type Asker = Requester;

/// The former name of [`WriteBackCache`].
#[deprecated(note = "use `WriteBackCache`")]
pub type Local = WriteBackCache;

/// The former name of [`Route`].
#[deprecated(note = "use `Route`")]
pub type Way = Route;

/// The former name of [`LocalResult`].
#[deprecated(note = "use `LocalResult`")]
pub type Tried = LocalResult;

/// The former name of [`can_write_back`].
#[deprecated(note = "use `can_write_back`")]
pub fn may_hold(op: &Op) -> bool {
    can_write_back(op)
}

/// The former name of [`conflicting_leases`].
///
/// # Errors
/// As [`conflicting_leases`].
#[deprecated(note = "use `conflicting_leases`")]
pub fn in_the_way(view: &dyn View, volume: VolumeId, dir: Ino, asker: Requester) -> Result<Vec<LeaseInfo>, ViewError> {
    conflicting_leases(view, volume, dir, asker)
}

/// The former name of [`revocation_count`].
///
/// # Errors
/// As [`revocation_count`].
#[deprecated(note = "use `revocation_count`")]
pub fn times_lost(view: &dyn View, client: ClientId, space: SpaceId) -> Result<u64, ViewError> {
    revocation_count(view, client, space)
}

impl WriteBackCache {
    /// The former name of [`Self::route`].
    #[deprecated(note = "use `route`")]
    pub fn way(&self, op: &Op) -> Route {
        self.route(op)
    }

    /// The former name of [`Self::route_query`].
    #[deprecated(note = "use `route_query`")]
    pub fn way_to_ask(&self, query: &Query) -> Route {
        self.route_query(query)
    }

    /// The former name of [`Self::query`].
    ///
    /// # Errors
    /// As [`Self::query`].
    #[deprecated(note = "use `query`")]
    pub fn ask(&self, cred: &Cred, query: &Query) -> Result<Result<Answer, Refusal>, ViewError> {
        self.query(cred, query)
    }

    /// The former name of [`Self::release`].
    #[deprecated(note = "use `release`")]
    pub fn give_up(&mut self, root: Ino) {
        self.release(root);
    }
}

impl ReadCache {
    /// The former name of [`Self::invalidate`].
    #[deprecated(note = "use `invalidate`")]
    pub fn heed(&mut self, notice: &Notice) -> PendingMutation {
        self.invalidate(notice)
    }

    /// The former name of [`Self::end_invalidation`].
    #[deprecated(note = "use `end_invalidation`")]
    pub fn made(&mut self, change: PendingMutation) {
        self.end_invalidation(change);
    }

    /// The former name of [`Self::abandon`].
    #[deprecated(note = "use `abandon`")]
    pub fn leave(&mut self, change: PendingMutation) {
        self.abandon(change);
    }

    /// The former name of [`Self::covering_dir`].
    #[deprecated(note = "use `covering_dir`")]
    pub fn home(&self, ino: Ino) -> Option<Ino> {
        self.covering_dir(ino)
    }

    /// The former name of [`Self::release`].
    #[deprecated(note = "use `release`")]
    pub fn give_up(&mut self, dir: Ino) {
        self.release(dir);
    }

    /// The former name of [`Self::begin_query`].
    #[deprecated(note = "use `begin_query`")]
    pub fn ask(&mut self) -> PendingQuery {
        self.begin_query()
    }

    /// The former name of [`Self::cancel_query`].
    #[deprecated(note = "use `cancel_query`")]
    pub fn drop_question(&mut self, asked: PendingQuery) {
        self.cancel_query(asked);
    }

    /// The former name of [`Self::qualifies_for_write_lease`].
    #[deprecated(note = "use `qualifies_for_write_lease`")]
    pub fn is_of_files(&self, dir: Ino) -> bool {
        self.qualifies_for_write_lease(dir)
    }
}
