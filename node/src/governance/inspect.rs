//! `Meta.Guard`: what governs an inode, and what the system group keeps about it.

use std::sync::Arc;

use bytes::Bytes;
use weft_core::access::guard::{self, Judge};
use weft_core::entry::Cred;
use weft_core::governance::catalog::{CatalogEntry, EntryId, MAX_DOCUMENT};
use weft_core::governance::holds::PinId;
use weft_core::governance::{Change, GovernAnswer, GovernAsk, VolumeAsk, governs};
use weft_core::ids::{Ino, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::promotion;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::snapshot;
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};

use super::leader::malformed;
use super::{Enforcer, Request};
use crate::meta::Group;
use crate::site::findings;

/// The most inodes of one request.
pub(super) const MAX_INSPECTED: usize = 1024;

impl Enforcer {
    /// The leader of the system group asks this before it deletes or replaces a volume.
    pub(crate) async fn answer_node(
        &self,
        group: &Group,
        volume: VolumeId,
        ask: &Bytes,
    ) -> Result<GovernAnswer, Refusal> {
        match VolumeAsk::decode(ask).map_err(malformed)? {
            VolumeAsk::KeepsInputs(epoch) => {
                Box::pin(self.keeps_inputs(group, volume, epoch)).await.map(GovernAnswer::KeepsInputs)
            }
            VolumeAsk::BindRoot { policy, user, map_version } => {
                Box::pin(self.bind_root(group, volume, policy, user, map_version)).await.map(GovernAnswer::Volumes)
            }
            VolumeAsk::NestedVolumes { map_version } => {
                Box::pin(self.nested_volumes(group, volume, map_version)).await.map(GovernAnswer::Volumes)
            }
            VolumeAsk::MayHaveDependent { path, version, digest } => {
                let search =
                    |view: &dyn View| guard::may_have_dependent(view, volume, &path, version, digest.as_deref());
                group.read(search).await.map(GovernAnswer::MayHaveDependent)
            }
            VolumeAsk::FindJunctions(slots) => {
                group.read(|view| guard::Junctions::in_volume(view, volume, &slots)).await.map(GovernAnswer::Junctions)
            }
            VolumeAsk::MovedAliases { former, protections } => {
                let compare = |view: &dyn View| guard::moved_aliases(view, volume, former, &protections);
                group.read(compare).await.map(GovernAnswer::MovedAliases)
            }
            VolumeAsk::InspectVersions { user: Some(user), versions } => {
                self.inspect_versions_for(group, volume, &user, &versions).await
            }
            _ => Err(Refusal::NotServed { what: "governance, to a node".into() }),
        }
    }
}

impl Request<'_> {
    pub(crate) async fn answer(&self, group: &Arc<Group>, given: &Cred, ask: &Bytes) -> Result<GovernAnswer, Refusal> {
        let lost = || findings::lost_records(group, &self.enforcer.map.get(), |volume| volume.id == self.volume);
        self.dispatch(group, given, ask).await.map_err(|refusal| match refusal {
            Refusal::NoVolume { .. } => lost().unwrap_or(refusal),
            refusal => refusal,
        })
    }

    async fn dispatch(&self, group: &Arc<Group>, given: &Cred, ask: &Bytes) -> Result<GovernAnswer, Refusal> {
        let cred = &self.confined(given);
        match VolumeAsk::decode(ask).map_err(malformed)? {
            VolumeAsk::Inspect(inos) => {
                Refusal::check_size("the list of inodes", inos.len() as u64, MAX_INSPECTED as u64)?;
                let all = |judge: &mut Judge<'_>| inos.iter().map(|ino| judge.inspect(*ino)).collect();
                group.read(|view| self.judging(view, cred, all)).await.map(GovernAnswer::Inspections)
            }
            VolumeAsk::InspectAt { epoch, inos } => {
                Refusal::check_size("the list of inodes", inos.len() as u64, MAX_INSPECTED as u64)?;
                let all = |judge: &mut Judge<'_>| inos.iter().map(|ino| judge.inspect_at(Some(epoch), *ino)).collect();
                group.read(|view| self.judging(view, cred, all)).await.map(GovernAnswer::Inspections)
            }
            VolumeAsk::Governing { epoch, inos } => {
                Refusal::check_size("the list of inodes", inos.len() as u64, MAX_INSPECTED as u64)?;
                let all = |judge: &mut Judge<'_>| inos.iter().map(|ino| judge.governing(epoch, *ino)).collect();
                group.read(|view| self.judging(view, cred, all)).await.map(GovernAnswer::Governing)
            }
            VolumeAsk::Inherit { dir, inherited } => {
                Box::pin(self.inherit(group, cred, dir, inherited)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::FindDirectories(dirs) => {
                self.find_directories(group, cred, &dirs).await.map(GovernAnswer::Directories)
            }
            VolumeAsk::FindJunctions(slots) => {
                self.find_junctions(group, given, slots).await.map(GovernAnswer::Junctions)
            }
            VolumeAsk::Cover { policy, dry_run } => {
                Box::pin(self.cover(group, &policy, dry_run)).await.map(GovernAnswer::Volumes)
            }
            VolumeAsk::BindRoot { .. } | VolumeAsk::NestedVolumes { .. } => Err(Refusal::NotPermitted),
            VolumeAsk::Lift(ask) => Box::pin(self.lift(group, cred, ask)).await,
            VolumeAsk::Products(cursor) => Box::pin(self.products(group, cred, cursor)).await,
            VolumeAsk::CoverDerived { dir, inherited } => {
                Box::pin(self.cover_derived(group, cred, dir, inherited)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::Namesakes => {
                let list = |judge: &mut Judge<'_>| Ok(judge.namesakes());
                group.read(|view| self.judging(view, cred, list)).await.map(GovernAnswer::Namesakes)
            }
            VolumeAsk::FindLedgers(cursor) => {
                let find = |judge: &mut Judge<'_>| judge.find_ledgers(&cursor);
                let (list, next) = group.read(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Inodes { list, next })
            }
            VolumeAsk::MovedBelow { epoch, tops, cursor } => {
                Refusal::check_size("the list of inodes", tops.len() as u64, MAX_INSPECTED as u64)?;
                let find = |judge: &mut Judge<'_>| judge.moved_below(epoch, &tops, &cursor);
                let (list, next) = group.query(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Inodes { list, next })
            }
            VolumeAsk::MovedDirectories { policy, cursor } => {
                let find = |judge: &mut Judge<'_>| judge.moved_directories(&policy, &cursor);
                let (list, next) = group.query(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Names { list, next })
            }
            VolumeAsk::MovedInodes { policy, cursor } => {
                let find = |judge: &mut Judge<'_>| judge.moved_inodes(&policy, &cursor);
                let (list, next) = group.query(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Births { list, next })
            }
            VolumeAsk::MovedPolicies { epoch, ino } => {
                let find = |judge: &mut Judge<'_>| judge.moved_policies(epoch, ino);
                let list = group.read(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Names { list, next: Bytes::new() })
            }
            VolumeAsk::Parents(ranges) => {
                Refusal::check_size("the list of ranges", ranges.len() as u64, MAX_INSPECTED as u64)?;
                let find = |judge: &mut Judge<'_>| judge.parents(&ranges);
                let (list, next) = group.read(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Parents { list, next })
            }
            VolumeAsk::MatchPaths { paths, cursor } => {
                let find = |judge: &mut Judge<'_>| judge.match_paths(&paths, &cursor);
                let (list, next) = group.read(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Matches { list, next })
            }
            VolumeAsk::FindHeir { policy, after } => {
                let find = |judge: &mut Judge<'_>| judge.find_heir(&policy, after);
                let (path, next) = group.read(|view| self.judging(view, cred, find)).await??;
                Ok(GovernAnswer::Heir { path, next })
            }
            VolumeAsk::ReportReads { epoch, reads } => {
                Box::pin(self.record_reads(group, cred, epoch, &reads)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::ReportFirstRead { epoch, dir, ino, is_sealed } => {
                Box::pin(self.record_first_read(group, cred, epoch, dir, ino, is_sealed)).await?;
                Ok(GovernAnswer::Done)
            }
            VolumeAsk::Attachments => {
                let list = |view: &dyn View| {
                    let Some((_, record)) = Guard::of_volume(view, self.volume)? else { return Ok(None) };
                    guard::attachments(view, self.volume, &record, self.subject(cred)).map(Some)
                };
                group.read(list).await.map(GovernAnswer::Attachments)
            }
            VolumeAsk::Detach { path, policy } => self.detach(group, path, policy).await.map(|()| GovernAnswer::Done),
            VolumeAsk::AttachAt { path, policy } => {
                Box::pin(self.attach_at(group, path, policy)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::AttachToDirectory { path, policy } => {
                Box::pin(self.attach_to_directory(group, cred, &path, policy)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::Tables(search) => {
                let find = |judge: &mut Judge<'_>| judge.tables(&search);
                group.read(|view| self.judging(view, cred, find)).await?.map(GovernAnswer::Tables)
            }
            VolumeAsk::PlacesIn { epoch, dirs, other, other_epoch } => {
                Refusal::check_size("the list of directories", dirs.len() as u64, MAX_INSPECTED as u64)?;
                self.await_map().await;
                let tenants = [self.tenant(), self.for_volume(other).tenant()];
                if !tenants.into_iter().all(|tenant| weft_core::governance::governs(self.user, tenant)) {
                    return Err(Refusal::Denied);
                }

                let find =
                    |view: &dyn View| guard::tables::places_in(view, (self.volume, epoch), &dirs, (other, other_epoch));
                group.read(find).await?.map(GovernAnswer::Places)
            }
            VolumeAsk::Depend { dir, dependent } => {
                Box::pin(self.add_dependent(group, cred, dir, dependent)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::Dependents(dir) => {
                Box::pin(self.dependents(group, cred, dir)).await.map(GovernAnswer::Dependents)
            }
            VolumeAsk::MayHaveDependent { path, version, digest } => {
                let may = Box::pin(self.may_have_dependent(group, &path, version, digest.as_deref())).await?;
                Ok(GovernAnswer::MayHaveDependent(may))
            }
            VolumeAsk::RegisterAtSource(dir) => {
                Box::pin(self.register_at_source(group, cred, dir)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::DiscardInputs => Box::pin(self.discard_inputs(group, cred)).await.map(|()| GovernAnswer::Done),
            VolumeAsk::Comment { ledger, version, comment } => {
                Box::pin(self.comment(group, cred, ledger, version, comment)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::Comments { epoch, ledger, version } => {
                let list = |judge: &mut Judge<'_>| judge.comments(epoch, ledger, version);
                group.read(|view| self.judging(view, cred, list)).await?.map(GovernAnswer::Comments)
            }
            VolumeAsk::WriteRights(dir) => {
                let find = |judge: &mut Judge<'_>| judge.write_rights(dir);
                group.read(|view| self.judging(view, cred, find)).await?.map(GovernAnswer::WriteRights)
            }
            VolumeAsk::HoldPin { id, holder } => {
                Box::pin(self.hold_pin(group, PinId { uid: cred.uid, id }, holder)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::DiscardPin(pin) => {
                Box::pin(self.discard_pin(group, cred, pin)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::HoldSnapshot { epoch, input, holder } => {
                let hold = snapshot::SnapshotHold { epoch, uid: cred.uid, holder };
                Box::pin(self.hold_snapshot(group, cred, input, hold)).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::EndHolds(tree) => Box::pin(self.end_holds(group, tree)).await.map(|()| GovernAnswer::Done),
            VolumeAsk::KeepsInputs(epoch) => {
                self.readable(group, cred, Ino::ROOT).await?;
                Box::pin(self.enforcer.keeps_inputs(group, self.volume, epoch)).await.map(GovernAnswer::KeepsInputs)
            }
            VolumeAsk::PinUsage(start) => {
                self.readable(group, cred, Ino::ROOT).await?;
                let (users, next) = group.read(|view| snapshot::pin_usage(view, self.volume, &start)).await?;
                Ok(GovernAnswer::PinUsage { users, next })
            }
            VolumeAsk::Catalog { dir, document } => {
                self.describe(group, cred, dir, document, &self.user.name).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::UpdateCatalog { dir, document } => {
                group.level()?.require(FeatureLevel::RECOVERY)?;
                self.describe(group, cred, dir, Some(document), "").await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::Protect { dir, alias, approvers } => {
                self.protect(group, cred, dir, alias, approvers).await.map(|()| GovernAnswer::Done)
            }
            VolumeAsk::Protections(dir) => {
                self.readable(group, cred, dir).await?;
                let ledger = self.ledger(group, cred, dir).await?.ok_or(Refusal::NoEntry)?;
                self.protections_of(&ledger).await.map(GovernAnswer::Protections)
            }
            VolumeAsk::MovedAliases { former, protections } => self.moved_aliases(group, former, &protections).await,
            VolumeAsk::InspectVersions { versions, .. } => self.inspect_versions(group, cred, &versions).await,
            VolumeAsk::Proposed(dir) => {
                let (slot, _) = self.readable(group, cred, dir).await?;
                let ledger = self.ledger(group, cred, dir).await?.ok_or(Refusal::NoEntry)?;
                self.enforcer.reporter.ask(GovernAsk::Proposed { slot, path: ledger.path }).await
            }
            VolumeAsk::ErasedVersions { .. } => Err(Refusal::Unsupported { what: "an unpaged list".into() }),
            VolumeAsk::ErasedPage { epoch, dir, after } => {
                let list = |view: &dyn View| match guard::ErasureFilter::of(view, self.volume)? {
                    Some(erased) => erased.versions(epoch, dir, after.as_ref()),
                    None => Ok(Ok(guard::ErasedPage::default())),
                };
                group.read(list).await?.map(GovernAnswer::ErasedPage)
            }
            VolumeAsk::SnapshotCaches => {
                let left = Box::pin(self.enforcer.snapshot_caches.expire_in(group, self.volume)).await?;
                Ok(GovernAnswer::SnapshotCaches { expire_in_ms: left.as_micros().div_ceil(1000) as u64 })
            }
            VolumeAsk::TraceVersion { .. } | VolumeAsk::Withhold { .. } => {
                Err(Refusal::Unsupported { what: "a version without its path".into() })
            }
            VolumeAsk::FindVersion { at, skips_unreadable } => {
                Box::pin(self.find_version(group, &at, skips_unreadable)).await
            }
            VolumeAsk::NoteIncomplete { at, detail } => Box::pin(self.note_incomplete(group, cred, &at, &detail)).await,
            VolumeAsk::EraseSource { .. } => Err(Refusal::Unsupported { what: "a search by names".into() }),
            VolumeAsk::EraseCopies { search, reason } => Box::pin(self.erase_copies(group, &search, reason)).await,
            VolumeAsk::LoggedModels { dir, path, after } => {
                Box::pin(self.logged_models(group, dir, &path, after)).await
            }
            VolumeAsk::WithholdAt { at, erasure, reason } => {
                group.level()?.require(FeatureLevel::REFERENCES)?;
                Box::pin(self.withhold(group, cred, &at, erasure, reason, "release-withheld")).await?;
                Ok(GovernAnswer::Done)
            }
            VolumeAsk::CheckOpenFile { epoch, file, is_sealed, version } => {
                let check = |view: &dyn View| {
                    let found = guard::check_open_file(view, self.volume, epoch, file, is_sealed, version)?;
                    let may_read = self.judging(view, cred, |judge| judge.may_read_on(epoch, file, None))?;
                    Ok(if may_read { found } else { found.and(Err(Refusal::Denied)) })
                };
                group.read(check).await?.map(GovernAnswer::VersionOfFile)
            }
            VolumeAsk::CheckReleasedFile { epoch, file, version, ledger } => {
                let check = |view: &dyn View| {
                    let found = guard::check_open_file(view, self.volume, epoch, file, true, Some(version))?;
                    let known = Some((version, ledger));
                    let may_read = self.judging(view, cred, |judge| judge.may_read_on(epoch, file, known))?;
                    Ok(if may_read { found } else { found.and(Err(Refusal::Denied)) })
                };
                group.read(check).await?.map(GovernAnswer::VersionOfFile)
            }
            VolumeAsk::MirrorPromotion => {
                group.read(|view| promotion::latest(view, self.volume)).await.map(GovernAnswer::MirrorPromotion)
            }
            VolumeAsk::LatestListed(dirs) => {
                Refusal::check_size("the list of directories", dirs.len() as u64, MAX_INSPECTED as u64)?;
                let all =
                    |view: &dyn View| dirs.iter().map(|dir| guard::latest_listed(view, self.volume, *dir)).collect();
                group.read(all).await.map(GovernAnswer::LatestListed)
            }
            VolumeAsk::ReadDocuments { dirs, document } => {
                Box::pin(self.read_documents(group, cred, &dirs, &document)).await
            }
            VolumeAsk::RestoredAcls { epoch, ino } => Box::pin(self.restored_acls(group, cred, epoch, ino)).await,
            VolumeAsk::KeepUnshared { former, uids, start } => {
                Box::pin(self.keep_unshared(group, former, &uids, &start)).await
            }
            VolumeAsk::IsErased(tree) => {
                let find = |view: &dyn View| match guard::ErasureFilter::of(view, self.volume)? {
                    Some(erased) => erased.has(tree),
                    None => Ok(false),
                };
                group.read(find).await.map(GovernAnswer::IsErased)
            }
            VolumeAsk::Erase { dir, erasure, reason } => {
                let more = Box::pin(self.erase(group, cred, dir, erasure, reason)).await?;
                Ok(GovernAnswer::Erasing { more })
            }
        }
    }

    async fn describe(
        &self,
        group: &Group,
        cred: &Cred,
        dir: Ino,
        document: Option<String>,
        user: &str,
    ) -> Result<(), Refusal> {
        Refusal::check_size("the catalog entry", document.as_ref().map_or(0, String::len) as u64, MAX_DOCUMENT as u64)?;
        group.read(|view| self.judging(view, cred, |judge| judge.may_describe(dir, document.is_none()))).await??;
        let id = self.entry_id(dir).await?;
        let entry = document.map(|document| CatalogEntry { id, user: user.into(), document });
        self.enforcer.reporter.change(Change::Catalog { id, entry }).await
    }

    /// The id of a directory that the caller may read, or governs.
    pub(super) async fn readable(&self, group: &Group, cred: &Cred, dir: Ino) -> Result<EntryId, Refusal> {
        group.level()?.require(FeatureLevel::RECOVERY)?;
        let inspection = group.read(|view| self.judging(view, cred, |judge| judge.inspect(dir))).await?;
        group.read_local(|view| self.judging(view, cred, |judge| judge.admits_client(dir)))??;
        match inspection {
            Some(found) if found.readable || governs(self.user, self.tenant()) => self.entry_id(dir).await,
            Some(_) => Err(Refusal::Denied),
            None => Err(Refusal::NoEntry),
        }
    }

    pub(super) async fn entry_id(&self, dir: Ino) -> Result<EntryId, Refusal> {
        self.await_map().await;
        let slot = self.enforcer.map.get().volume(self.volume).map(|volume| volume.slot);
        // A new volume may not be in this node's map yet.
        Ok((slot.ok_or(Refusal::Busy { retry_after_ms: 100 })?, dir))
    }

    /// Tells the system group the number of a version that has been published, so that a rollback does not free it.
    pub(crate) async fn note_version(&self, group: &Group, ledger: Ino, version: u64) {
        let note = async {
            if group.level()? < FeatureLevel::RECOVERY {
                return Ok(());
            }
            self.enforcer.reporter.change(Change::Published { ledger: self.entry_id(ledger).await?, version }).await
        };
        if let Err(refusal) = note.await {
            tracing::warn!(%refusal, version, "after a rollback, the number of this version may be given out again");
        }
    }

    /// A space that is not guarded is judged as one without policies.
    pub(super) fn judging<T>(
        &self,
        view: &dyn View,
        cred: &Cred,
        judge: impl FnOnce(&mut Judge<'_>) -> Result<T, ViewError>,
    ) -> Result<T, ViewError> {
        let guard = Guard::of_volume(view, self.volume)?.map(|(_, guard)| guard).unwrap_or_default();
        judge(&mut self.judge(view, &guard, cred))
    }
}
