//! The checks of a guarded space, which a group's leader makes before it proposes a mutation or answers a query.
//!
//! A request names inodes by number. The leader follows their parents up to the root, so a number gives no more than a
//! path: every directory on the way must be searchable, and every policy on the way must allow the request. New hard
//! links stay in their file's directory, and [older ones](links) bring the policies of all theirs.

mod below;
mod callers;
mod comments;
mod copies;
mod edit;
mod erased;
mod former;
mod index;
mod inheritance;
mod ledger;
mod lift;
mod links;
mod locate;
mod locks;
mod move_records;
mod move_search;
mod moved;
pub mod moved_tables;
mod open_files;
mod paths;
mod place;
mod products;
mod reads;
mod requests;
mod results;
mod runs;
mod scope;
mod search;
mod staging;
pub mod tables;
mod versions;
mod write_rights;

use std::cell::OnceCell;
use std::sync::Arc;

use self::index::Index;
use self::links::Links;
use self::place::Place;
use super::principal::Principal;
use super::{EXECUTE, READ, WRITE, owns, verdict};
use crate::entry::Cred;
use crate::governance::{Decision, Inspection, Right, Rules, governs};
use crate::ids::{Epoch, Ino, SpaceId, TenantId, VolumeId};
use crate::name::Name;
use crate::namespace::bindings::Bound;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::labels::Guard;
use crate::namespace::layers::Layers;
use crate::namespace::restrictions::RestrictionSummary;
use crate::namespace::{names, records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
pub use below::{GovernedJunction, governed_junctions};
pub(crate) use copies::erase_files;
pub use copies::{ComparedFile, ContentId, SOURCE_XATTR, SourceCopies, UnreadFile, VersionTrace};
pub use edit::{Edit, Mirrored, for_mirror};
pub(crate) use erased::check_write;
pub use erased::{ErasedPage, ErasureFilter};
pub use former::{PlaceMemory, Removals};
pub use index::BindingCache;
pub use ledger::{
    LedgerFacts, dependents_of, latest_listed, ledger_facts, links_to, may_have_dependent, moved_aliases,
    version_birth, version_named,
};
pub use lift::LiftAsk;
pub use locate::{DirLookup, Junction, Junctions, VisiblePath};
pub use locks::LockRights;
pub use move_search::{Arrivals, MovePage, MoveSearch};
pub use open_files::check_open_file;
pub use paths::{attachments, byte_quota, is_ledger, path_of};
pub use products::{COPY_XATTR_PREFIX, FIND_EARLIER_LOGS, Product, RECENT_SEGMENTS_XATTR, UnreadProduct};
pub use reads::ReadFacts;
pub(crate) use requests::check_write_back;
pub use requests::target_of;
pub use results::{StoredResult, holds_artifacts, result_of};
pub use runs::{CopySearch, FoundCopies, ModelDocuments, RunCopies, find_copies, is_boilerplate, model_documents};
pub use versions::{FoundVersion, Tombstone, VersionPath, VersionSearch, find_namesakes, find_version};
pub use write_rights::WriteRights;

/// The sender of a request.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    /// With its present groups and roles.
    pub user: &'a Principal,
    /// The ids that it acts with.
    pub cred: &'a Cred,
    /// The rules as the leader knows them.
    pub rules: &'a Rules,
    /// The volume's tenant.
    pub tenant: TenantId,
    /// In Unix seconds.
    pub now: i64,
    /// A gateway that checks its users' rights itself. Policies do not apply to it.
    pub gateway: bool,
}

/// What a request is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// The snapshot, if any.
    pub epoch: Option<Epoch>,
    /// The inode.
    pub ino: Ino,
    /// An entry of it.
    pub name: Option<Name>,
}

/// What the audit trail should say about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The accessed inode or entry.
    pub target: Target,
    /// How.
    pub right: Right,
    /// One of [`crate::governance::audit::action`].
    pub action: &'static str,
    /// The policies that allowed it, or the one that did not. Empty if file permissions denied it.
    pub policies: String,
}

/// Decides one request.
pub struct Judge<'a> {
    view: &'a dyn View,
    volume: VolumeId,
    guard: &'a Guard,
    subject: Subject<'a>,
    cache: Option<&'a BindingCache>,
    memory: Option<&'a PlaceMemory>,
    index: OnceCell<Arc<Index>>,
    summary: OnceCell<(SpaceId, RestrictionSummary)>,
    has_moves: OnceCell<bool>,
    /// The names of the strict policies.
    strict: &'a [String],
    /// The client knows nothing of strict policies.
    is_old_client: bool,
    /// The directories that the request moves away from the paths that govern them.
    moved: Vec<Bound>,
    /// The request is about a live file whose policies may come from outside its recorded parent.
    is_governed_apart: bool,
    /// For the audit trail.
    pub notes: Vec<Note>,
    /// The caller opens a file that it may not read, so the answer must have no extents.
    pub withhold_data: bool,
}

/// Permissions for a call on an open file. As in NFS, the owner always passes, because it may have changed the mode
/// since.
fn may_use(cred: &Cred, inode: &Inode, mask: u8) -> bool {
    owns(cred, inode.uid) || verdict(cred, inode.into(), mask).is_allowed()
}

/// A volume as clients see it, now or in a snapshot.
pub(crate) fn seen(view: &dyn View, volume: VolumeId, epoch: Option<Epoch>) -> Result<Layers<'_>, Fail> {
    let head = records::head(view, volume)?;
    match epoch.unwrap_or(head.shown) {
        snapshot::NONE => Ok(Layers::now(view, volume, &head)?),
        epoch => Layers::at(view, volume, epoch),
    }
}

pub(crate) fn split<T>(result: Result<T, Fail>) -> Result<Result<T, Refusal>, ViewError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

/// Owns what a judge needs where the caller does not matter, as for the places of policies.
#[derive(Default)]
struct Nobody {
    user: Principal,
    cred: Cred,
    rules: Rules,
    guard: Guard,
}

impl Nobody {
    fn of(view: &dyn View, volume: VolumeId) -> Result<Nobody, ViewError> {
        let guard = Guard::of_volume(view, volume)?.map(|(_, guard)| guard).unwrap_or_default();
        Ok(Nobody { cred: Cred::root(), guard, ..Nobody::default() })
    }

    fn judge<'a>(&'a self, view: &'a dyn View, volume: VolumeId) -> Judge<'a> {
        let Nobody { user, cred, rules, guard } = self;
        Judge::new(view, volume, guard, Subject { user, cred, rules, tenant: TenantId(0), now: 0, gateway: false })
    }
}

impl<'a> Judge<'a> {
    /// For a volume of the space that `guard` is the record of.
    pub fn new(view: &'a dyn View, volume: VolumeId, guard: &'a Guard, subject: Subject<'a>) -> Judge<'a> {
        Judge {
            view,
            volume,
            guard,
            subject,
            cache: None,
            memory: None,
            index: OnceCell::new(),
            summary: OnceCell::new(),
            has_moves: OnceCell::new(),
            strict: &[],
            is_old_client: false,
            moved: Vec::new(),
            is_governed_apart: false,
            notes: Vec::new(),
            withhold_data: false,
        }
    }

    /// Saves decoding the space's bindings again.
    #[must_use]
    pub fn with_cache(self, cache: &'a BindingCache) -> Judge<'a> {
        Judge { cache: Some(cache), ..self }
    }

    /// What must be stored before an allowed mutation is proposed, so that its data stays governed.
    pub fn prerequisite(&self) -> Option<Edit> {
        (!self.moved.is_empty() || !self.guard.attachments.is_empty()).then(|| Edit::Keep(self.moved.clone()))
    }

    /// What governs an inode; `None` if it does not exist.
    ///
    /// # Errors
    /// The store failed.
    pub fn inspect(&self, ino: Ino) -> Result<Option<Inspection>, ViewError> {
        self.inspect_at(None, ino)
    }

    /// As [`Judge::inspect`], in a snapshot if `epoch` is given.
    ///
    /// # Errors
    /// The store failed.
    pub fn inspect_at(&self, epoch: Option<crate::ids::Epoch>, ino: Ino) -> Result<Option<Inspection>, ViewError> {
        let place = split(self.place(epoch, ino))?.ok().filter(|place| place.inode().nlink > 0);
        Ok(place.map(|place| {
            let Subject { user, cred, tenant, .. } = self.subject;
            let inode = place.inode();
            let mask = if inode.kind == Kind::Directory { READ | EXECUTE } else { READ };
            let permitted = place.is_reachable(cred) && verdict(cred, inode.into(), mask).is_allowed();
            let permitted = permitted && place.is_within_shares(cred, mask);
            let shown = place.chain.iter().filter(|_| governs(user, tenant));
            Inspection {
                policies: place.deciding(Right::Read).into_iter().map(String::from).collect(),
                readable: permitted && self.allows(&place, Right::Read),
                ancestry: shown.map(|(ino, inode)| records::attr(self.volume, *ino, inode)).collect(),
            }
        }))
    }

    /// Checks that the caller may describe a directory in the catalog: it governs it, or may read and change it. Anyone
    /// may remove the entry of a directory that is gone.
    ///
    /// # Errors
    /// The store failed.
    pub fn may_describe(&mut self, dir: Ino, removes: bool) -> Result<Result<(), Refusal>, ViewError> {
        if removes && (governs(self.subject.user, self.subject.tenant) || self.inspect(dir)?.is_none()) {
            return Ok(Ok(()));
        }
        split(self.reach(None, dir).and_then(|place| match governs(self.subject.user, self.subject.tenant) {
            true => Ok(()),
            false => self.require_open(&place, Right::Write),
        }))
    }

    /// An inode that the caller's ids reach by some path.
    fn reach(&mut self, epoch: Option<Epoch>, ino: Ino) -> Result<Place, Fail> {
        let place = self.place(epoch, ino)?;
        self.is_governed_apart = epoch.is_none() && (place.is_moved_file() || !matches!(place.links, Links::InParent));
        if place.is_reachable(self.subject.cred) { Ok(place) } else { Err(self.deny(&place, Right::Read, "")) }
    }

    /// The first policy with a decision that `objects`.
    fn objecting_policy<'p>(
        &self,
        place: &'p Place,
        right: Right,
        objects: fn(Decision<'_>) -> bool,
    ) -> Option<&'p str> {
        let Subject { user, rules, tenant, now, gateway, .. } = self.subject;
        let decide = |policy: &str| match place.attached().any(|name| name == policy) {
            true => rules.decide(policy, tenant, user, right, now),
            false => self.decide_inherited(policy),
        };
        place.deciding(right).into_iter().find(|policy| match self.exclusion(policy) {
            Some(decision) => objects(decision),
            None => !gateway && objects(decide(policy)),
        })
    }

    fn allows(&self, place: &Place, right: Right) -> bool {
        self.objecting_policy(place, right, |decision| !decision.allows()).is_none()
    }

    /// Whether it would also be allowed if every policy were enforced.
    fn allows_strictly(&self, place: &Place, right: Right) -> bool {
        self.objecting_policy(place, right, |decision| !matches!(decision, Decision::Matches | Decision::Granted(_)))
            .is_none()
    }

    /// Checks the policies, and notes the outcome.
    fn require(&mut self, place: &Place, right: Right) -> Result<(), Fail> {
        use crate::governance::audit::action;
        self.check_client(place)?;
        if let Some(policy) = self.objecting_policy(place, right, |decision| !decision.allows()) {
            return Err(self.deny(place, right, policy));
        }
        let all: Vec<&str> = place.deciding(right).into_iter().collect();
        let (action, policies) = match self.objecting_policy(place, right, |decision| decision == Decision::WouldDeny) {
            _ if all.is_empty() => return Ok(()),
            Some(policy) => (action::WOULD_DENY, policy.into()),
            None => (if right == Right::Read { action::READ } else { action::WRITE }, all.join(", ")),
        };
        self.notes.extend(place.notes(right, action, &policies));
        Ok(())
    }

    /// [`Judge::require`], and the file's own permissions, which outside a guarded space are checked only at open.
    fn require_open(&mut self, place: &Place, right: Right) -> Result<(), Fail> {
        let cred = self.subject.cred;
        let mask = if right == Right::Read { READ } else { WRITE };
        match may_use(cred, place.inode(), mask) && place.is_within_shares(cred, mask) {
            true => self.require(place, right),
            false => Err(self.deny(place, right, "")),
        }
    }

    /// Following a path needs either right. Governors may follow any, to attach and explain policies.
    fn require_search(&mut self, place: &Place) -> Result<(), Fail> {
        self.check_caller(place)?;

        // A policy that decides only reading leaves writing to file permissions.
        let is_attached_only = place.moved.is_empty() && place.inherited().next().is_none();
        let may_write = is_attached_only || may_use(self.subject.cred, place.inode(), WRITE);
        let either = self.allows_strictly(place, Right::Read) || may_write && self.allows_strictly(place, Right::Write);
        if either || governs(self.subject.user, self.subject.tenant) {
            return Ok(());
        }

        // The trail names a write only if nothing else lets the caller pass.
        let is_writer = may_write && self.allows(place, Right::Write) && !self.allows(place, Right::Read);
        self.require(place, if is_writer { Right::Write } else { Right::Read })
    }

    fn deny(&mut self, place: &Place, right: Right, policy: &str) -> Fail {
        // It is under all policies only until the index has its names.
        if matches!(place.links, Links::Unindexed) && matches!(names::has_all_files(self.view, self.volume), Ok(false))
        {
            return Refusal::Busy { retry_after_ms: 200 }.into();
        }

        self.notes = place.notes(right, crate::governance::audit::action::DENIED, policy);
        Refusal::Denied.into()
    }
}
