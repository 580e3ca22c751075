//! Encoding of governance records, commands and messages.

use super::wire::{Code, CodecError, Reader, Writer, code_enum, code_struct};
use crate::access::guard::tables::{TableLink, TablePage, TableSearch};
use crate::access::guard::{
    ComparedFile, CopySearch, DirLookup, ErasedPage, FoundVersion, Junction, Junctions, LiftAsk, Product, RunCopies,
    SourceCopies, Tombstone, VersionPath, VersionTrace, WriteRights,
};
use crate::governance::audit::{AuditArchive, Event, RingDates, RingIndex};
use crate::governance::catalog::{CatalogEntry, ReplacedVolume};
use crate::governance::doubts::Doubts;
use crate::governance::erasures::Erasure;
use crate::governance::hints::{Birth, ReleaseIdentity};
use crate::governance::holds::{MirrorDependents, PinId, RemoteDependent};
use crate::governance::lifts::{Lift, LiftRequest};
use crate::governance::proposals::{AliasMove, Proposal};
use crate::governance::protection::{Protection, ProtectionUpdate};
use crate::governance::requests::{AccessRequest, RequestState};
use crate::governance::reserved_gids::ReservedGids;
use crate::governance::{
    Change, Counters, Expr, GovernAnswer, GovernAsk, Governing, Grant, Inspection, Membership, Policy, PolicyUpdate,
    Rules, SmallDirectory, Tenant, TenantUpdate, VolumeAsk,
};
use crate::namespace::bindings::{Binding, Bindings, Bound, Rebinding};
use crate::namespace::comments::Comment;
use crate::namespace::labels::{Attachment, Guard};
use crate::namespace::lease::Room;
use crate::namespace::moves::{MoveRecord, MoveStep, MoveSummary, QueuedMove};
use crate::namespace::restrictions::{Inherited, Restriction, RestrictionSummary};
use crate::namespace::snapshot::{PinUsage, SnapshotHold};

code_struct!(Rules { version, policies, grants, users, tenants, allocations });
code_struct!(Policy { name, tenant, read, write, approvers, audit_only });
code_struct!(Comment { id, after, time, author, text });
code_struct!(WriteRights { is_mutable, passes_policies, passes_permissions, is_owner });
code_struct!(Grant { request, user, policy, until });
code_struct!(Membership { user, groups, roles });
code_struct!(Tenant { id, name, bytes, weight, max_bandwidth, max_ops });
code_struct!(Counters { rules_version, last_request, changes, accesses, catalog_entries });
code_struct!(Event { time_ms, user, tenant, action, volume, path, detail });
code_struct!(CatalogEntry { id, user, document });
code_struct!(ReplacedVolume { volume, slot, saved });
code_struct!(AccessRequest {
    id,
    user,
    name,
    tenant,
    policy,
    path,
    reason,
    seconds,
    created,
    state,
    decided_by,
    until
});
code_enum!(RequestState { 1 => Pending, 2 => Approved, 3 => Denied, 4 => Revoked, 5 => Expired });
code_struct!(PolicyUpdate { read, write, approvers, audit_only });
code_struct!(TenantUpdate { id, bytes, weight, max_bandwidth, max_ops });
code_struct!(ReservedGids { groups, mirrored });
code_struct!(Doubts { found, reviewed, is_reported });
code_enum!(Change {
    1 => SetPolicy { name, create, update },
    2 => DeletePolicy { name },
    231 => ReserveGid { tenant, group },
    232 => MirrorGids { space, groups },
    233 => NoteHandOver { tenant, leaver, successor, path },
    3 => SetUser { name, groups, roles },
    4 => Request { policy, path, reason, seconds },
    5 => Decide { id, state },
    6 => SetTenant { name, create, update },
    7 => DeleteTenant { name },
    8 => Expire,
    9 => Record(events),
    10 => Allocate { volume, bytes },
    11 => Catalog { id, entry },
    12 => Published { ledger, version },
    13 => Depend { on, dependent },
    14 => PlaceMirror { volume, tenant },
    15 => Protect { by, update },
    16 => ProtectMirror { volume, protections },
    17 => Propose(change),
    18 => DecideProposal { id, state },
    19 => Erased(erasure),
    60 => TakePolicy { volume, site, policy },
    140 => FollowPolicy { volume, site, policy, is_strict, is_attached },
    141 => MarkUncovered { policy },
    142 => MarkCovered { policy, events },
    155 => NoteInherited { volume, policy },
    180 => DeferSearch { policy },
    184 => NoteArrivals { policy, volume, inodes, is_deferred },
    183 => NoteUnindexed,
    220 => NoteDoubts { policy, fingerprint },
    70 => SignIn { by, person },
    71 => Readmit { name },
    238 => RefuseSignIn { issuer, subject },
    239 => AddServiceUser { by, name, group, tenant, uid_seed, until },
    240 => IssueServiceSecret { by, user, until },
    241 => RevokeServiceUser { user },
    80 => HoldPin { space, pin, holder },
    81 => SetMirrorDependents { space, report },
    85 => MergeProtections { volume, token, protections },
    90 => SetStrict { policy, is_strict },
    161 => RequestLift { by, lift },
    162 => Lifted { by, lift },
    163 => DecideLift { id, state },
    100 => SetAuditArchive { retention_s, max_records },
    101 => AgeAuditArchive { age_s },
    102 => TrimAuditArchive { accesses },
    110 => ApproveProposal { id },
});
code_enum!(GovernAsk {
    1 => Change(change),
    2 => Rules,
    3 => Requests,
    231 => FindGrantee { name },
    232 => NameGrantees { uids, gids },
    4 => Audit { changes, before, since_ms },
    5 => Catalog { after, words },
    6 => Dependents(of),
    7 => AuditFrom { changes, from },
    8 => Protections { slot, path },
    9 => Proposals,
    10 => Erasures { path, version },
    11 => Proposed { slot, path },
    12 => AuditRanked { changes, before, since_ms },
    50 => PinHolder { space, pin },
    51 => RemoteDependents { volume, dir },
    65 => ReceivedProtections { slot, token },
    140 => Uncovered,
    90 => StrictPolicies,
    215 => SearchProgress,
    183 => Unindexed,
    184 => Arrivals { policy, after },
    161 => LiftRequests,
    238 => ServiceUsers,
    100 => AuditArchive,
    195 => Standbys,
    196 => AuditDeferred { before },
});
code_enum!(VolumeAsk {
    1 => Inspect(inos),
    2 => Attachments,
    3 => Catalog { dir, document },
    4 => Detach { path, policy },
    5 => Depend { dir, dependent },
    6 => Dependents(dir),
    7 => UpdateCatalog { dir, document },
    8 => Protect { dir, alias, approvers },
    9 => Protections(dir),
    20 => InspectAt { epoch, inos },
    40 => FindDirectories(dirs),
    41 => FindJunctions(slots),
    10 => Erase { dir, erasure, reason },
    11 => Proposed(dir),
    50 => HoldPin { id, holder },
    51 => DiscardPin(pin),
    52 => PinUsage(start),
    53 => RegisterAtSource(dir),
    54 => HoldSnapshot { epoch, input, holder },
    55 => EndHolds(tree),
    56 => KeepsInputs(epoch),
    57 => DiscardInputs,
    247 => Comment { ledger, version, comment },
    248 => Comments { epoch, ledger, version },
    249 => WriteRights(dir),
    65 => MayHaveDependent { path, version, digest },
    90 => Governing { epoch, inos },
    91 => Inherit { dir, inherited },
    115 => ErasedVersions { epoch, dir },
    116 => TraceVersion { dir, version },
    117 => EraseSource { dir, path, version, reason },
    118 => Withhold { dir, erasure, reason },
    119 => IsErased(tree),
    125 => MirrorPromotion,
    126 => LatestListed(dirs),
    127 => ReadDocuments { dirs, document },
    128 => KeepUnshared { former, uids, start },
    129 => RestoredAcls { epoch, ino },
    120 => ErasedPage { epoch, dir, after },
    121 => SnapshotCaches,
    122 => FindVersion { at, skips_unreadable },
    123 => WithholdAt { at, erasure, reason },
    124 => NoteIncomplete { at, detail },
    205 => EraseCopies { search, reason },
    206 => LoggedModels { dir, path, after },
    207 => Tables(search),
    208 => AttachAt { path, policy },
    130 => AttachToDirectory { path, policy },
    209 => PlacesIn { epoch, dirs, other, other_epoch },
    172 => Cover { policy, dry_run },
    173 => BindRoot { policy, user, map_version },
    174 => NestedVolumes { map_version },
    161 => Lift(ask),
    162 => Products(cursor),
    163 => CoverDerived { dir, inherited },
    164 => FindHeir { policy, after },
    181 => Namesakes,
    185 => FindLedgers(cursor),
    186 => MatchPaths { paths, cursor },
    187 => MovedBelow { epoch, tops, cursor },
    188 => Parents(ranges),
    189 => MovedDirectories { policy, cursor },
    191 => MovedPolicies { epoch, ino },
    192 => MovedInodes { policy, cursor },
    110 => MovedAliases { former, protections },
    111 => InspectVersions { user, versions },
    112 => CheckOpenFile { epoch, file, is_sealed, version },
    113 => CheckReleasedFile { epoch, file, version, ledger },
    100 => ReportReads { epoch, reads },
    190 => ReportFirstRead { epoch, dir, ino, is_sealed },
});
code_enum!(GovernAnswer {
    1 => Done,
    2 => Rules { rules, caller, users },
    3 => Requests(requests),
    231 => Grantee { tenant, uid, gids, is_revoked, is_uid_shared },
    232 => GranteeNames { users, groups },
    4 => Events { events, before },
    5 => Entries(entries),
    6 => Inspections(inspections),
    40 => Directories(lookups),
    41 => Junctions(junctions),
    7 => Attachments(attachments),
    8 => Dependents(dependents),
    9 => NumberedEvents { events, next },
    10 => Protections(protections),
    11 => Proposals(proposals),
    12 => Erasures(erasures),
    13 => Erasing { more },
    14 => Proposed(pending),
    50 => PinHolder(holder),
    51 => RemoteDependents(dependents),
    52 => PinUsage { users, next },
    56 => KeepsInputs(keeps),
    248 => Comments(all),
    249 => WriteRights(rights),
    65 => MayHaveDependent(may),
    140 => Uncovered(policies),
    181 => Namesakes(policies),
    90 => StrictPolicies(names),
    215 => SearchProgress(policies),
    183 => Unindexed(count),
    184 => Arrivals { list, next },
    127 => Documents(all),
    129 => Acls { access, default },
    91 => Governing(all),
    115 => ErasedVersions(versions),
    116 => VersionTrace(trace),
    117 => SourceCopies(copies),
    118 => IsErased(is_erased),
    125 => MirrorPromotion(promotion),
    126 => LatestListed(versions),
    120 => ErasedPage(page),
    121 => SnapshotCaches { expire_in_ms },
    122 => FoundVersion(found),
    205 => RunCopies(copies),
    206 => LoggedModels { runs, next },
    207 => Tables(page),
    209 => Places(paths),
    172 => Volumes(all),
    161 => LiftRequests(requests),
    238 => ServiceUsers(all),
    162 => Products { list, next },
    164 => Heir { path, next },
    185 => Inodes { list, next },
    188 => Parents { list, next },
    189 => Names { list, next },
    192 => Births { list, next },
    221 => Matches { list, next },
    112 => VersionOfFile(version),
    110 => MovedAliases(all),
    100 => AuditArchive(archive),
    195 => Standbys { sites, deferred },
});
code_struct!(SmallDirectory { entries, contents });
code_struct!(Governing { attached, inherited, strict, is_erased });
code_struct!(Inherited { policy, input, is_lifted });
code_struct!(Restriction { inherited, is_erased });
code_struct!(RestrictionSummary { position, policies, has_erasures });
code_struct!(MoveRecord { volume, is_main, version, places, attachments });
code_struct!(MoveSummary { ticket, queued, trees, has_records });
code_struct!(QueuedMove { volume, ino, from, last_name, is_tree, ticket });
code_enum!(MoveStep { 1 => Search, 2 => Record(list), 3 => Finish { entries, searched } });
code_struct!(Birth { ino, time });
code_struct!(VersionTrace { tree, is_erased, sources, files });
code_struct!(VersionPath { epoch, dir, below, version });
code_struct!(FoundVersion { trace, digest, ledger, is_deleted, has_namesakes });
code_struct!(Tombstone { volume, slot, path, version, record, found });
code_struct!(ComparedFile { birth, contents, entry });
code_struct!(ErasedPage { versions, next });
code_struct!(CopySearch { dir, path, files, is_source, skip });
code_struct!(TableSearch { epoch, path, is_bucket, after });
code_struct!(TablePage { tables, below, next, later });
code_struct!(TableLink { name, directory, is_current });
code_struct!(RunCopies { holders, removed, spared, rewritten, unsearched, has_other_files });
code_struct!(SourceCopies { holders, has_changed_files });
code_struct!(ReleaseIdentity { site, tenant, space, volume, ledger, tree });
code_struct!(Lift { policy, space, volume, dir, path, input, reason });
code_struct!(LiftAsk { policy, dir, below, reason, is_request });
code_struct!(LiftRequest { id, user, name, tenant, slot, lift, created, state, decided_by });
code_struct!(Product { dir, path, governing, inputs, problem });
code_struct!(PinId { uid, id });
code_struct!(SnapshotHold { epoch, uid, holder });
code_struct!(PinUsage { uid, pins, held_bytes });
code_struct!(RemoteDependent { input, path, version });
code_struct!(MirrorDependents { site, mirror, volume, slot, dependents });
code_struct!(AuditArchive { retention_s, max_records, accesses, changes, dropped, age_s, dropped_age_s });
code_struct!(RingDates { ordered_from, earlier_max_ms, later_max_ms });
code_struct!(RingIndex { len, backlog_start, backlog_end });
code_struct!(Protection { path, alias, approvers });
code_struct!(ProtectionUpdate { volume, path, alias, approvers, is_owner });
code_struct!(AliasMove { slot, path_in_volume, path, alias, version, digest, message });
code_struct!(Proposal { id, user, name, tenant, change, created, state, decided_by });
code_struct!(Erasure { path, version, digest, tenant, user, time });
code_struct!(Inspection { policies, readable, ancestry });
code_enum!(DirLookup { 1 => Present { born, path }, 2 => Absent, 3 => Unindexed, 4 => NotDirectory });
code_struct!(Junction { slot, holder, path });
code_struct!(Junctions { list, is_complete });
code_struct!(Guard { attachments });
code_struct!(Attachment { dir, born, policies });
code_struct!(Bound { policy, path, dir });
code_struct!(Binding { bound, owner, volumes });
code_struct!(Bindings { version, list });
code_struct!(Rebinding { bindings, adopted, labels, changes_rights });
code_struct!(Room { bytes, inodes });

/// Encoded as its text.
impl Code for Expr {
    fn put(&self, out: &mut Writer) {
        self.to_string().put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let text = String::take(from)?;
        text.parse().ok().filter(|expr: &Expr| expr.to_string() == text).ok_or(CodecError::Invalid("access expression"))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        ["", "p", "g:a & !(u:b | r:c)"][rng.below(3) as usize].parse().expect("a valid expression")
    }
}
