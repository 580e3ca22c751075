//! The bodies of the RPCs `Site.Govern` and `Meta.Guard`.

use bytes::Bytes;

use super::audit::{AuditArchive, Event};
use super::catalog::{CatalogEntry, EntryId};
use super::erasures::Erasure;
use super::hints::{Birth, ReleaseIdentity};
use super::holds::{PinId, RemoteDependent};
use super::lifts::LiftRequest;
use super::proposals::Proposal;
use super::protection::Protection;
use super::requests::AccessRequest;
use super::{Change, Expr, Rules};
use crate::access::Acl;
use crate::access::guard::tables::{TablePage, TableSearch};
use crate::access::guard::{
    CopySearch, DirLookup, ErasedPage, FoundVersion, Junctions, LiftAsk, Product, RunCopies, SourceCopies, VersionPath,
    VersionTrace,
};
use crate::access::principal::Principal;
use crate::codec::{self, CodecError};
use crate::ids::{Epoch, Ino, SlotId, SpaceId, TenantId, VolumeId};
use crate::mirror::promotion::MirrorPromotion;
use crate::name::Name;
use crate::namespace::comments::Comment;
use crate::namespace::inode::{Attr, SlotRef};
use crate::namespace::restrictions::Inherited;
use crate::namespace::snapshot::PinUsage;
use crate::site::trust::User;

/// A directory with a few entries, and one of its files.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SmallDirectory {
    /// All of them.
    pub entries: Vec<(Name, Attr)>,
    /// Of the file.
    pub contents: Bytes,
}

impl SmallDirectory {
    /// From its fields.
    pub fn new(entries: Vec<(Name, Attr)>, contents: Bytes) -> SmallDirectory {
        SmallDirectory { entries, contents }
    }
}

/// A request to the leader of the system group. Each variant names its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GovernAsk {
    /// `Done`, once the running nodes have been sent the new rules.
    Change(Change),
    /// `Grantee`, or `Done` if the caller sees no such user. Needs feature level 12.
    FindGrantee { name: String },
    /// `GranteeNames`, for the ids of one inode. Nodes before feature level 12 lack it.
    NameGrantees { uids: Vec<u32>, gids: Vec<u32> },
    /// `Rules`: those that the caller may see. Only governors get other users.
    Rules,
    /// `Requests`.
    Requests,
    /// `Events`; see [`super::audit::page`].
    Audit { changes: bool, before: u64, since_ms: i64 },
    /// `Entries`; see [`super::catalog::page`]. A search is recorded with its `words`.
    Catalog { after: EntryId, words: Option<String> },
    /// `Dependents`; see [`super::releases::dependents`]. Nodes only.
    Dependents(EntryId),
    /// `NumberedEvents`; see [`super::audit::page_from`].
    AuditFrom { changes: bool, from: u64 },
    /// `Protections`, of the volume in a slot; with a path, only those of that path. Only for nodes,
    /// and for governors of that volume.
    Protections { slot: SlotId, path: Option<String> },
    /// `Proposals`; see [`super::proposals::list`].
    Proposals,
    /// `Erasures`; see [`super::erasures::find`].
    Erasures { path: String, version: u64 },
    /// `Proposed`; see [`super::proposals::pending`]. Nodes only.
    Proposed { slot: SlotId, path: String },
    /// `NumberedEvents`, with ranks and the position of the page before; see [`super::audit::ranked_page`]. Nodes
    /// before feature level 11 lack it.
    AuditRanked { changes: bool, before: u64, since_ms: i64 },
    /// `PinHolder`; see [`super::holds::pin_holder`]. Nodes only; needs feature level 12.
    PinHolder { space: SpaceId, pin: PinId },
    /// `RemoteDependents`; see [`super::holds::remote_dependents`]. Nodes only; needs feature level 12.
    RemoteDependents { volume: VolumeId, dir: Option<Ino> },
    /// `Protections`; see [`super::protection::received`]. Nodes only; needs feature level 12.
    ReceivedProtections { slot: SlotId, token: u64 },
    /// `StrictPolicies`: those that the caller sees. Nodes before feature level 12 lack it.
    StrictPolicies,
    /// `SearchProgress`, of the strict policies that the caller sees. Nodes before feature level 12 lack it.
    SearchProgress,
    /// `Arrivals`; see [`super::uncovered::arrivals`]. For the policy's governors. Needs feature level 12.
    Arrivals { policy: String, after: u64 },
    /// `Unindexed`. Needs feature level 12.
    Unindexed,
    /// `Uncovered`: those that the caller sees. Nodes before feature level 12 lack it.
    Uncovered,
    /// `LiftRequests`; see [`super::lifts::list`]. Needs feature level 12.
    LiftRequests,
    /// `ServiceUsers`; see [`super::service_users::list`]. Nodes before feature level 12 lack it.
    ServiceUsers,
    /// `AuditArchive`. Needs feature level 12.
    AuditArchive,
    /// `Standbys`; see [`super::audit::standby::summary`]. Nodes before feature level 12 lack it.
    Standbys,
    /// `Events`; see [`super::audit::standby::page`]. Nodes before feature level 12 lack it.
    AuditDeferred { before: u64 },
}

/// A request to the leader of a volume's group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeAsk {
    /// `Inspections`, one for each inode. It is not audited, and needs no permission.
    Inspect(Vec<Ino>),
    /// `Attachments`: the policies that are attached in the volume.
    Attachments,
    /// `Done`. Stores or removes the catalog entry of a directory that the caller may change.
    Catalog { dir: Ino, document: Option<String> },
    /// `Done`. Detaches a policy from a path that `Attachments` lists. Needs feature level 6.
    Detach { path: String, policy: String },
    /// `Done`. Notes that a release depends on the version in a directory that the caller may read. Needs feature
    /// level 6.
    Depend { dir: Ino, dependent: String },
    /// `Dependents`, of the version in a directory that the caller may read or governs. Needs feature level 6.
    Dependents(Ino),
    /// `Done`. As `Catalog`, but the entry keeps its user. Needs feature level 6.
    UpdateCatalog { dir: Ino, document: String },
    /// `Done`. Protects an alias in a directory of releases, or without `approvers` ends that. Needs feature level 6.
    Protect { dir: Ino, alias: String, approvers: Option<Expr> },
    /// `Protections`, of a directory of releases that the caller may read. Needs feature level 6.
    Protections(Ino),
    /// `Erasing`. Removes a version from a directory of releases, and a part of its files. Governors only; needs
    /// feature level 6. The leader fills in the erasure's tenant, user and time.
    Erase { dir: Ino, erasure: Erasure, reason: String },
    /// `ErasedPage`; see [`crate::access::guard::ErasureFilter::versions`]. It needs no permission. Nodes before feature
    /// level 12 lack it.
    ErasedPage { epoch: Option<Epoch>, dir: Ino, after: Option<Name> },
    /// `SnapshotCaches`, for the volume's space. It needs no permission. Nodes before feature level 12 lack it.
    SnapshotCaches,
    /// Refused, because its answer has no bound: use `ErasedPage`.
    ErasedVersions { epoch: Option<Epoch>, dir: Ino },
    /// `FoundVersion`, or `Erasing` while the manifest is being read. Governors only; needs feature level 12.
    FindVersion { at: VersionPath, skips_unreadable: bool },
    /// `Done`. Audits what an erasure has left. Governors only; needs feature level 12.
    NoteIncomplete { at: VersionPath, detail: String },
    /// Refused: use `FindVersion`.
    TraceVersion { dir: Ino, version: u64 },
    /// `RunCopies`; see [`crate::access::guard::find_copies`]. With a reason, the files are erased. Governors only;
    /// needs feature level 12. The answer is `Erasing` while files remain to be hashed.
    EraseCopies { search: Box<CopySearch>, reason: Option<String> },
    /// `LoggedModels`; see [`crate::access::guard::model_documents`]. Governors only; needs feature level 12.
    LoggedModels { dir: Ino, path: String, after: String },
    /// Refused: use `EraseCopies`.
    EraseSource { dir: Ino, path: String, version: Box<VersionTrace>, reason: Option<String> },
    /// `Done`. The first step of `Erase`: the version becomes unreadable, and keeps its files. Needs feature level 12.
    WithholdAt { at: VersionPath, erasure: Erasure, reason: String },
    /// Refused: use `WithholdAt`.
    Withhold { dir: Ino, erasure: Erasure, reason: String },
    /// `IsErased`, for the directory of a version, which need not exist any more. It needs no permission.
    IsErased(Birth),
    /// `MirrorPromotion`: the last one in the volume's space. It needs no permission.
    MirrorPromotion,
    /// `LatestListed`, for each of these ledgers. It tells only what the catalog is to show, and needs no permission.
    LatestListed(Vec<Ino>),
    /// `Documents`: the entries of up to 128 directories, each with the contents of its file `document`.
    ReadDocuments { dirs: Vec<Ino>, document: Name },
    /// `Inodes`: those that one [page](crate::access::unshared::page) has changed. Administrators only; needs feature
    /// level 12.
    KeepUnshared { former: VolumeId, uids: Vec<u32>, start: Bytes },
    /// `Acls`: [those for a copy](crate::access::ended_shares::restored_acls) of an inode in a snapshot.
    RestoredAcls { epoch: Epoch, ino: Ino },
    /// `VersionOfFile`, or a refusal if the file is erased or a policy denies reading it. `version` is from an earlier answer; without it, a sealed file
    /// whose directory is gone counts as erased if anything in its space is.
    CheckOpenFile { epoch: Option<Epoch>, file: Birth, is_sealed: bool, version: Option<Birth> },
    /// As `CheckOpenFile`, with all of an earlier answer. The policies of a retired version are those of its ledger.
    CheckReleasedFile { epoch: Option<Epoch>, file: Birth, version: Birth, ledger: Ino },
    /// As `Inspect`, in a snapshot. Needs feature level 7.
    InspectAt { epoch: Epoch, inos: Vec<Ino> },
    /// `Directories`, for the first of these and as many more as fit. It is not audited. Needs feature level 12.
    FindDirectories(Vec<Ino>),
    /// `Junctions`: those to these slots, in all volumes of this volume's group that the caller sees. It is not
    /// audited. A node gets those in this volume only. Needs feature level 12.
    FindJunctions(Vec<SlotRef>),
    /// `Proposed`, in a directory of releases that the caller may read. Nodes before feature level 11 lack it.
    Proposed(Ino),
    /// `Done`. Keeps the caller's pin with this id for as long as a release exists. Needs feature level 12.
    HoldPin { id: u64, holder: ReleaseIdentity },
    /// `Done`. Lets a pin be deleted although its release exists, and records that. For the user that took it, and the
    /// volume's owner. Needs feature level 12.
    DiscardPin(PinId),
    /// `PinUsage`, from a cursor; see [`crate::namespace::snapshot::pin_usage`]. The caller may list the root, or
    /// governs it. Nodes before feature level 12 lack it.
    PinUsage(Bytes),
    /// `Done`, once a mirror's source keeps the version in a directory for this site's releases. Needs feature
    /// level 12.
    RegisterAtSource(Ino),
    /// `Done`. Lets a mirror drop the inputs that stall it. Superuser only; needs feature level 12.
    DiscardInputs,
    /// `Done`. Adds a comment to a version that the caller may read. Needs feature level 12.
    Comment { ledger: Ino, version: u64, comment: Box<Comment> },
    /// `Comments`, of a version that the caller may read. Nodes before feature level 12 lack it.
    Comments { epoch: Option<Epoch>, ledger: Ino, version: u64 },
    /// `WriteRights`. It is not audited, and needs no permission. Nodes before feature level 12 lack it.
    WriteRights(Ino),
    /// `Done`. Holds a snapshot for a release. The caller may read the inode `input` in it, or owns or governs the
    /// volume. Needs feature level 12.
    HoldSnapshot { epoch: Epoch, input: Ino, holder: ReleaseIdentity },
    /// `Done`. Ends the holds in this volume's space of the release in a directory, if that is gone. Nodes before
    /// feature level 12 lack it.
    EndHolds(Birth),
    /// `KeepsInputs`, for the snapshots that the volume took itself, or one of them. The caller may list the root,
    /// governs it, or is a node. Needs feature level 12.
    KeepsInputs(Option<Epoch>),
    /// `Volumes`: the live ones below the places in the volume's group that have a policy. Attaches it to their roots.
    /// Governors only; needs feature level 12.
    Cover { policy: String, dry_run: bool },
    /// `Volumes`: this one, unless its root had the policy already. Attaches it for `user`. Nodes only.
    BindRoot { policy: String, user: String, map_version: u64 },
    /// `Done`. Attaches a policy to a path at which nothing need be. The volume may be deleted. Governors only; needs
    /// feature level 12.
    AttachAt { path: String, policy: String },
    /// `Done`. As [`Op::Label`](crate::namespace::op::Op::Label), for a governor who may not follow the path. Needs feature
    /// level 12.
    AttachToDirectory { path: String, policy: String },
    /// `Tables`; see [`crate::access::guard::Judge::tables`]. The volume may be deleted. Nodes before feature level 12
    /// lack it.
    Tables(TableSearch),
    /// `Places`; see [`crate::access::guard::tables::places_in`]. For governors. Nodes before feature level 12 lack it.
    PlacesIn { epoch: Option<Epoch>, dirs: Vec<String>, other: VolumeId, other_epoch: Option<Epoch> },
    /// `Volumes`: those that its junctions lead to. Nodes only.
    NestedVolumes { map_version: u64 },
    /// `MovedAliases`; see [`crate::access::guard::moved_aliases`]. For nodes and governors. Nodes before feature level
    /// 12 lack it.
    MovedAliases { former: VolumeId, protections: Vec<Protection> },
    /// `Inspections`, one for each version in a directory of releases; version 0 is the directory itself. A node names
    /// the `user` whose policies count. Nodes before feature level 12 lack it.
    InspectVersions { user: Option<Box<Principal>>, versions: Vec<(Ino, u64)> },
    /// `MayHaveDependent`; see [`crate::access::guard::may_have_dependent`]. The volume may be deleted, or closed to the
    /// caller. Only nodes and governors may leave out the digest. Nodes before feature level 12 lack it.
    MayHaveDependent { path: String, version: u64, digest: Option<String> },
    /// `Governing`, one for each inode, now or in a snapshot. It is not audited, and needs no permission. Nodes before
    /// feature level 12 lack it.
    Governing { epoch: Option<Epoch>, inos: Vec<Ino> },
    /// `Done`. Lets a directory inherit policies; see [`crate::access::guard::Judge::may_inherit`]. Needs feature
    /// level 12.
    Inherit { dir: Ino, inherited: Vec<Inherited> },
    /// `Governing`, of the directory afterwards; see [`crate::access::guard::Judge::may_lift`]. Needs feature level 12.
    Lift(LiftAsk),
    /// `Products`; see [`crate::access::guard::Judge::products`]. Nodes before feature level 12 lack it.
    Products(Bytes),
    /// `Done`. As `Inherit`, but a governor may name a directory that only snapshots have. Needs feature level 12.
    CoverDerived { dir: Birth, inherited: Inherited },
    /// `Heir`; see [`crate::access::guard::Judge::find_heir`]. Nodes before feature level 12 lack it.
    FindHeir { policy: String, after: u64 },
    /// `Namesakes`. Nodes before feature level 12 lack it.
    Namesakes,
    /// `Inodes`; see [`crate::access::guard::Judge::find_ledgers`]. Needs feature level 12.
    FindLedgers(Bytes),
    /// Lists the inodes below these directories that have further policies because they have moved elsewhere. `Inodes`.
    MovedBelow { epoch: Option<Epoch>, tops: Vec<Ino>, cursor: Bytes },
    /// `Names`; see [`crate::access::guard::Judge::moved_directories`]. For governors. Needs feature level 12.
    MovedDirectories { policy: String, cursor: Bytes },
    /// `Names`; see [`crate::access::guard::Judge::moved_policies`]. Needs feature level 12.
    MovedPolicies { epoch: Option<Epoch>, ino: Ino },
    /// `Births`; see [`crate::access::guard::Judge::moved_inodes`]. For governors. Needs feature level 12.
    MovedInodes { policy: String, cursor: Bytes },
    /// `Parents`; see [`crate::access::guard::Judge::parents`]. For governors. Needs feature level 12.
    Parents(Vec<(Ino, Ino)>),
    /// `Matches`; see [`crate::access::guard::Judge::match_paths`]. Needs feature level 12.
    MatchPaths { paths: Vec<String>, cursor: Bytes },
    /// `Done`. Audits the caller's reads, each as a directory and an inode in it. Nodes before feature level 12 lack it.
    ReportReads { epoch: Option<Epoch>, reads: Vec<(Ino, Ino)> },
    /// As `ReportReads`, for a handle's first read, which waits for it. ESTALE if its version or snapshot is gone.
    ReportFirstRead { epoch: Option<Epoch>, dir: Ino, ino: Ino, is_sealed: bool },
}

/// The answer to an [`GovernAsk`] or a [`VolumeAsk`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GovernAnswer {
    /// Success, with no data.
    Done,
    /// The rules, the caller as the cluster has it now, and the users that it governs.
    Rules { rules: Rules, caller: Option<Box<Principal>>, users: Vec<Principal> },
    /// By id.
    Requests(Vec<AccessRequest>),
    /// A user's one uid, if it has only one, and the gids of its groups.
    Grantee { tenant: TenantId, uid: Option<u32>, gids: Vec<u32>, is_revoked: bool, is_uid_shared: bool },
    /// In the order of the request.
    GranteeNames { users: Vec<Option<String>>, groups: Vec<Option<(TenantId, String)>> },
    /// A page, and the position of the one before it.
    Events { events: Vec<Event>, before: u64 },
    /// A page.
    Entries(Vec<CatalogEntry>),
    /// `None` for an inode that does not exist.
    Inspections(Vec<Option<Inspection>>),
    /// In the order of the request.
    Directories(Vec<DirLookup>),
    /// Those in one group.
    Junctions(Junctions),
    /// The path of each directory in the volume, with its policies. `None` if the volume is not guarded.
    Attachments(Option<Vec<(String, Vec<String>)>>),
    /// Each the text of a [`super::hints::Hint`].
    Dependents(Vec<String>),
    /// A page with its positions, and the position of the next one.
    NumberedEvents { events: Vec<(u64, Event)>, next: u64 },
    /// In the order in which they were made.
    Protections(Vec<Protection>),
    /// By id, each with whether the caller may decide it.
    Proposals(Vec<(Proposal, bool)>),
    /// Oldest first.
    Erasures(Vec<Erasure>),
    /// With `more`, files are left, and the request is to be repeated.
    Erasing { more: bool },
    /// Their numbers.
    ErasedVersions(Vec<u64>),
    /// A page.
    ErasedPage(ErasedPage),
    /// For how long clients may still answer from what they have cached of snapshots.
    SnapshotCaches { expire_in_ms: u64 },
    /// Where a version is, and where it came from.
    VersionTrace(VersionTrace),
    /// A version to erase.
    FoundVersion(Box<FoundVersion>),
    /// As they were before the request.
    RunCopies(Box<RunCopies>),
    /// The ids of logged models, each with that of its run, and the name to resume after.
    LoggedModels { runs: Vec<(String, String)>, next: Option<String> },
    /// A page.
    Tables(TablePage),
    /// A page of paths or names. `next` is empty at the end.
    Names { list: Vec<String>, next: Bytes },
    /// For [`VolumeAsk::MovedInodes`].
    Births { list: Vec<Birth>, next: Bytes },
    /// For [`VolumeAsk::Parents`].
    Parents { list: Vec<(Birth, Ino)>, next: Option<Ino> },
    /// For [`VolumeAsk::PlacesIn`].
    Places(Vec<Option<String>>),
    /// Never sent.
    SourceCopies(SourceCopies),
    /// For [`VolumeAsk::IsErased`].
    IsErased(bool),
    /// For [`VolumeAsk::MirrorPromotion`].
    MirrorPromotion(Option<MirrorPromotion>),
    /// The results of [`crate::access::guard::latest_listed`].
    LatestListed(Vec<Option<u64>>),
    /// The directory of the version that a file is in, and its ledger.
    VersionOfFile(Option<(Birth, Ino)>),
    /// The version and the id of each pending proposal.
    Proposed(Vec<(u64, u64)>),
    /// `None` if none is recorded.
    PinHolder(Option<ReleaseIdentity>),
    /// Each with the name of its site.
    RemoteDependents(Vec<(String, RemoteDependent)>),
    /// A page, and the cursor of the next one, which is empty at the end.
    PinUsage { users: Vec<PinUsage>, next: Bytes },
    /// Whether there is a pin or a hold whose release is not proven gone.
    KeepsInputs(bool),
    /// Oldest first.
    Comments(Vec<Comment>),
    /// Those of the caller.
    WriteRights(crate::access::guard::WriteRights),
    /// As the request describes them.
    Volumes(Vec<VolumeId>),
    /// The path of each in its volume, and its change in words.
    MovedAliases(Vec<(String, String)>),
    /// False if the volume is proven to have none.
    MayHaveDependent(bool),
    /// Their names, sorted.
    StrictPolicies(Vec<String>),
    /// By policy; see [`super::uncovered::progress`].
    SearchProgress(Vec<(String, (u64, u64))>),
    /// For [`GovernAsk::Arrivals`].
    Arrivals { list: Vec<(VolumeId, Birth)>, next: Option<u64> },
    /// See [`super::unindexed`].
    Unindexed(u64),
    /// `None` for a directory that needs the usual queries.
    Documents(Vec<Option<SmallDirectory>>),
    /// Of one inode.
    Acls { access: Acl, default: Option<Acl> },
    /// See [`super::uncovered::list`].
    Uncovered(Vec<(String, u64)>),
    /// See [`crate::access::guard::Judge::namesakes`].
    Namesakes(Vec<String>),
    /// `None` for an inode that does not exist.
    Governing(Vec<Option<Governing>>),
    /// By id, each with whether the caller may decide it.
    LiftRequests(Vec<(LiftRequest, bool)>),
    /// By id, each with the names of the holders of its secrets.
    ServiceUsers(Vec<(User, Vec<String>)>),
    /// A page, and the cursor of the next one, which is empty at the end.
    Products { list: Vec<Product>, next: Bytes },
    /// A path if one was found, and the position to go on from, which is 0 at the end.
    Heir { path: Option<String>, next: u64 },
    /// A page, and the cursor of the next one, which is empty at the end.
    Inodes { list: Vec<Ino>, next: Bytes },
    /// As `Inodes`, each with the position of the path that leads to it.
    Matches { list: Vec<(u64, Ino)>, next: Bytes },
    /// Its settings and its state.
    AuditArchive(AuditArchive),
    /// The sites that may have a read-only copy of the cluster, and the number of its own deferred audit events.
    Standbys { sites: Vec<String>, deferred: u64 },
}

/// The policies of an inode, and where each comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Governing {
    /// Those on it and on the directories above it in its volume, which decide reading and writing, and those under which
    /// it has moved in another state of the volume, which decide only reading.
    pub attached: Vec<String>,
    /// Those that it or a directory above it has inherited, also if they were lifted. They decide only reading.
    pub inherited: Vec<Inherited>,
    /// Those that pass on to what is derived from it: the strict ones of `attached`, and all inherited ones in force.
    pub strict: Vec<String>,
    /// It is in an erased directory.
    pub is_erased: bool,
}

/// What governs an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The policies on it and on the directories above it in its volume, attached or inherited.
    pub policies: Vec<String>,
    /// Whether the caller may read it, by those and by permissions.
    pub readable: bool,
    /// For governors: the inode, and the directories above it up to the volume's root.
    pub ancestry: Vec<Attr>,
}

macro_rules! encoded {
    ($($type:ty),*) => {$(
        impl $type {
            /// In Weft's internal encoding.
            pub fn encode(&self) -> Bytes {
                codec::encode(self)
            }

            /// The reverse of `encode`.
            ///
            /// # Errors
            /// The bytes are malformed.
            pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
                codec::decode(bytes)
            }
        }
    )*};
}

encoded!(GovernAsk, VolumeAsk, GovernAnswer, Rules);
