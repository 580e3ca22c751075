//! A metadata group's share of an [import](super::import), and the log entries of images.
//!
//! Invariants:
//! - Staged changes and received chunks are invisible until their round is applied.
//! - A frozen group changes only by applying a round, so a difference stays valid until then.
//! - While a round is being applied the records are inconsistent, and the group answers nothing ([`Mode::Applying`]).
//! - A chunk from an image has another cluster's client id. No session may have one, so a freed chunk stays freed.

use bytes::Bytes;

use super::backups::{self, RepositoryReport};
use super::handover::{self, Role};
use super::import::{self, Import, not_empty, superseded};
use super::{Difference, END, PageSize, Record, START, adopt, first_records, hold};
use crate::entry::Command;
use crate::governance::audit::{Event, MAX_BATCH};
use crate::governance::{self, Change};
use crate::ids::{ChunkId, ClientId, GroupId, PrincipalId, SiteId, SpaceId, VolumeId};
use crate::keys::{Class, KeyRange};
use crate::level::FeatureLevel;
use crate::limits::{MAX_CHANGES, STEP_RECORDS};
use crate::machine::{self, ReferencedChunk};
use crate::namespace::fail::Fail;
use crate::namespace::lease;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::snapshot::{self, NONE};
use crate::namespace::step::Step;
use crate::namespace::volume;
use crate::record::ChunkRef;
use crate::refusal::Refusal;
use crate::site::access_keys::KeyCommand;
use crate::site::trash::TrashCommand;
use crate::site::trust::TrustCommand;
use crate::site::{self, SiteCommand};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most audit events that wait for the end of an import. Beyond it the oldest are dropped.
const MAX_DEFERRED_EVENTS: u64 = governance::audit::RING_EVENTS;
/// Applying a record changes up to four.
const SWEEP: PageSize = PageSize { records: STEP_RECORDS, bytes: 4 << 20 };
const RETRY_MS: u32 = 50;

/// A log entry of a backup or an import. Each is safe to repeat. The outcome is `Stepped`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ImageStep {
    /// Takes or renews a [hold](super::hold).
    Hold { id: u64 },
    /// Ends a hold.
    Release { id: u64 },
    /// Changes nothing, but is refused until mounts have written back their changes to the volume.
    Flush { volume: VolumeId },
    /// Changes nothing, but is refused until no client has a lease in the volume.
    Evict { volume: VolumeId },
    /// Starts a round, and discards the changes of earlier ones. `site` is this cluster.
    Begin { round: u64, site: SiteId },
    /// Notes chunks that have been stored.
    Receive { round: u64, space: SpaceId, chunks: Vec<ReferencedChunk> },
    /// Stages changes.
    Stage { round: u64, changes: Vec<Difference> },
    /// Makes the group read-only. Before its first image it must be empty.
    Freeze { round: u64 },
    /// Applies some of the staged changes.
    Apply { round: u64 },
    /// Discards some of what is left, and at last makes the group writable.
    End { round: u64, site: SiteId, random: u64 },
    /// Replaces the cluster's import, or fails with `Changed`. System group only.
    SetImport { expected: Option<Box<Import>>, new: Option<Box<Import>> },
    /// Notes a complete backup. System group only.
    NoteBackup { began: Timestamp },
    /// Lets a trusted site read images, or ends that. System group only.
    AllowStandby { site: SiteId, on: bool },
    /// Counts a standby's round under the id of its [marks](handover::Marks). Fails with `Changed` below `seen`.
    Mark { id: u64, seen: u64 },
    /// Makes the group of a source read-only, once mounts have written back. `site` is this cluster.
    Fence { round: u64, site: SiteId },
    /// Replaces the cluster's role, or fails with `Changed`. System group only.
    SetRole { expected: Box<Role>, new: Box<Role> },
    /// Notes the state of a repository. System group only.
    NoteRepository(RepositoryReport),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    Receiving,
    /// The records of the empty cluster are being removed.
    Wiping,
    Applying,
    Applied,
    Ending,
    #[default]
    Ended,
    /// A source accepts only what mounts write back.
    Fencing,
    Fenced,
}

/// The record of a group that takes part in an import, or has done so.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Intake {
    /// This cluster.
    pub(crate) site: SiteId,
    pub(crate) round: u64,
    pub(crate) stage: Stage,
    pub(crate) is_frozen: bool,
    /// Whether the records are those of an image of this import.
    pub(crate) has_image: bool,
    /// Where the stage goes on. Starting over each time would step over all that was removed.
    pub(crate) cursor: Bytes,
    /// The positions of the first deferred audit event, and of the next.
    pub(crate) deferred: (u64, u64),
}

/// What a group serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// Everything.
    #[default]
    Open,
    /// Only reads.
    Frozen,
    /// Nothing, for a moment.
    Applying,
}

impl Intake {
    fn read(view: &dyn View) -> Result<Option<Intake>, ViewError> {
        records::get(view, &keys::intake())
    }

    fn mode(&self) -> Mode {
        match self.stage {
            Stage::Wiping | Stage::Applying => Mode::Applying,
            _ if self.is_frozen => Mode::Frozen,
            _ => Mode::Open,
        }
    }

    fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        self.cursor = START;
    }

    fn require_receiving(&self, round: u64) -> Result<(), Refusal> {
        if self.round == round && self.stage == Stage::Receiving { Ok(()) } else { Err(superseded()) }
    }

    /// The next records of `ranges`, and whether there are more.
    fn sweep(&mut self, view: &dyn View, ranges: &[KeyRange]) -> Result<(Vec<Record>, bool), ViewError> {
        let page = first_records(view, ranges, &self.cursor, &END, SWEEP)?;
        self.cursor = page.end;
        Ok((page.records, self.cursor != END))
    }

    fn defer(&mut self, out: &mut Overlay<'_>, event: Bytes) {
        let (first, next) = &mut self.deferred;
        out.put(keys::site_deferred_event(*next), event);
        *next += 1;
        if *next - *first > MAX_DEFERRED_EVENTS {
            out.remove(keys::site_deferred_event(*first));
            *first += 1;
        }
    }
}

/// What a group serves.
///
/// # Errors
/// The store failed.
pub fn mode(view: &dyn View) -> Result<Mode, ViewError> {
    Ok(Intake::read(view)?.map_or(Mode::Open, |intake| intake.mode()))
}

/// Whether the group takes part in an import. It is not frozen while it receives its first image.
///
/// # Errors
/// The store failed.
pub fn is_importing(view: &dyn View) -> Result<bool, ViewError> {
    Ok(Intake::read(view)?.is_some_and(|intake| intake.stage != Stage::Ended))
}

/// Whether the group is read-only, but its records are its own.
///
/// # Errors
/// The store failed.
pub fn is_fenced(view: &dyn View) -> Result<bool, ViewError> {
    Ok(Intake::read(view)?.is_some_and(|intake| matches!(intake.stage, Stage::Fencing | Stage::Fenced)))
}

/// The positions of the audit events that wait for the group to become writable.
pub(crate) fn deferred_events(view: &dyn View) -> Result<std::ops::Range<u64>, ViewError> {
    Ok(Intake::read(view)?.map_or(0..0, |intake| intake.deferred.0..intake.deferred.1))
}

/// Whether `changes` may change the group's [`mode`].
pub fn changes_mode(changes: &crate::view::Changes) -> bool {
    changes.contains_key(&keys::intake())
}

/// The group's latest round, and whether its records are those of an image. If not, an image replaces them all.
///
/// # Errors
/// The store failed.
pub fn progress(view: &dyn View) -> Result<(u64, bool), ViewError> {
    Ok(Intake::read(view)?.map_or((0, false), |intake| (intake.round, intake.has_image)))
}

/// Those of `chunks` of which the group has no record; see [`super::replicas`] for the others. The inner error is
/// `Busy` while an earlier copy of one is being deleted.
///
/// # Errors
/// The store failed.
pub fn missing(
    view: &dyn View,
    space: SpaceId,
    chunks: &[ChunkId],
) -> Result<Result<Vec<ChunkId>, Refusal>, ViewError> {
    let mut found = Vec::new();
    for chunk in chunks.iter().copied() {
        if view.get(&keys::freed(space, chunk))?.is_some() {
            return Ok(Err(Refusal::Busy { retry_after_ms: 1000 }));
        }
        if view.get(&keys::chunk(space, chunk))?.is_none() && view.get(&keys::received(space, chunk))?.is_none() {
            found.push(chunk);
        }
    }
    Ok(Ok(found))
}

/// Checks that a group has nothing that an image would replace.
///
/// # Errors
/// The store failed.
pub fn check_empty(view: &dyn View, group: GroupId) -> Result<Result<(), Refusal>, ViewError> {
    match require_empty(view, group) {
        Ok(()) => Ok(Ok(())),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(error)) => Err(error),
    }
}

fn require_empty(view: &dyn View, group: GroupId) -> Result<(), Fail> {
    if group == GroupId::SYSTEM {
        return import::require_empty(view);
    }
    for (volume, _) in machine::volume_list(view)? {
        let root =
            records::named_inode(&crate::namespace::layers::Layers::of(view, volume)?, volume, crate::ids::Ino::ROOT)?;
        if root.size > 0 {
            return Err(not_empty("files").into());
        }
        if snapshot::above(view, volume, NONE)?.is_some() {
            return Err(not_empty("a snapshot").into());
        }
    }
    Ok(())
}

/// Tells the chunks of images from this cluster's own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Imported {
    site: Option<SiteId>,
    /// Whether an unreferenced one may still get a reference.
    pub(crate) may_arrive: bool,
}

impl Imported {
    pub(crate) fn read(view: &dyn View) -> Result<Imported, ViewError> {
        let intake = Intake::read(view)?;
        let may_arrive = intake.as_ref().is_some_and(|intake| intake.stage != Stage::Ended);
        Ok(Imported { site: intake.map(|intake| intake.site), may_arrive })
    }

    pub(crate) fn includes(self, client: ClientId) -> bool {
        self.site.is_some_and(|site| client.site() != site)
    }
}

/// The result of a command that a frozen group does not apply as usual; `None` for the others.
pub(crate) fn intercept(
    out: &mut Overlay<'_>,
    command: &Command,
) -> Result<Option<Result<Outcome, Refusal>>, ViewError> {
    let Some(mut intake) = Intake::read(out)?.filter(|intake| intake.is_frozen) else { return Ok(None) };
    let refusal = match command {
        Command::Site(SiteCommand::Govern { by: PrincipalId(0), change: Change::Record(events) }) => {
            events.iter().take(MAX_BATCH).for_each(|event| intake.defer(out, codec::encode(event)));
            out.put(keys::intake(), codec::encode(&intake));
            return Ok(Some(Ok(Outcome::Site(site::SiteOutcome::Done))));
        }
        Command::Site(command) if !changes_cluster_state(command) => return Ok(None),
        Command::Site(SiteCommand::SetReplication { .. }) => {
            Refusal::Invalid { why: "the replication of a standby can be changed only after its failover".into() }
        }
        Command::Site(_) if matches!(intake.stage, Stage::Fencing | Stage::Fenced) => Refusal::Invalid {
            why: "this cluster is read-only, because another site takes over from it: see `weft cluster status`".into(),
        },
        Command::Site(_) => Refusal::Invalid {
            why: "this cluster is a read-only standby, or is being restored: make the change at its source, or run \
                  `weft site failover`"
                .into(),
        },
        Command::Step(Step::Image(_) | Step::ForgetFreed { .. } | Step::RemoveSessions { .. } | Step::RewindClock)
        | Command::Step(Step::IndexNames | Step::NoteLoss(_))
        | Command::OpenSession { .. }
        | Command::OwnSession { .. }
        | Command::EndSession { .. }
        | Command::NameNoneBelow { .. }
        | Command::Revoke { .. }
        | Command::RaiseFeatureLevel(_)
        | Command::Mark(_) => return Ok(None),
        // Inode numbers skip when the import ends.
        Command::Step(Step::SkipInodes { .. }) => return Ok(Some(Ok(Outcome::Stepped { more: false }))),
        _ if intake.mode() == Mode::Applying => Refusal::Busy { retry_after_ms: RETRY_MS },
        Command::Step(Step::Fence { .. }) | Command::Op { op: Op::Share { .. } | Op::Lock { .. }, .. } => {
            return Ok(None);
        }
        Command::Op { op: Op::Held { .. }, .. } if intake.stage == Stage::Fencing => return Ok(None),
        // A move that is given up can leave write leases, and a refusal would discard their changes.
        Command::Op { op: Op::Held { .. }, volume } if lease::first_write_leased(out, *volume)?.is_some() => {
            return Ok(None);
        }
        Command::Op { op: Op::Held { items, .. }, .. } if items.is_empty() => return Ok(None),
        _ => Refusal::Mirrored,
    };
    Ok(Some(Err(refusal)))
}

/// Whether a command makes a new change that a user or another site relies on, and that a takeover would leave behind.
/// Write-back is none, because the mount has acknowledged it already. Nor is what reading or housekeeping records.
pub fn is_write(command: &Command) -> bool {
    match command {
        Command::Site(
            SiteCommand::Govern {
                change: Change::Record(_) | Change::AgeAuditArchive { .. } | Change::TrimAuditArchive { .. },
                ..
            }
            | SiteCommand::Key(KeyCommand::NoteUse { .. })
            | SiteCommand::Trash(TrashCommand::Expire { .. })
            | SiteCommand::VolumeReady { .. }
            | SiteCommand::VolumeGone { .. },
        ) => false,
        Command::Site(command) => changes_cluster_state(command),
        Command::Op { op, .. } => !matches!(op, Op::Share { .. } | Op::Lock { .. } | Op::Held { .. }),
        Command::SetQuota { .. }
        | Command::Step(Step::Comment { .. })
        | Command::SetSoftLimits { .. }
        | Command::Step(Step::Restrict { .. } | Step::EraseFiles { .. } | Step::KeepTombstone(_))
        | Command::Step(Step::Rebind { .. } | Step::Mirror { .. } | Step::HoldSnapshot { .. }) => true,
        _ => false,
    }
}

fn changes_cluster_state(command: &SiteCommand) -> bool {
    match command {
        SiteCommand::CreateVolume { .. }
        | SiteCommand::CreateVolumeInOwnGroup { .. }
        | SiteCommand::CloneVolume { .. }
        | SiteCommand::PromoteVolume { .. }
        | SiteCommand::Promotion(_)
        | SiteCommand::DeleteVolume { .. }
        | SiteCommand::VolumeGone { .. }
        | SiteCommand::VolumeReady { .. }
        | SiteCommand::SetReplication { .. }
        | SiteCommand::Trash(_)
        | SiteCommand::Storage(_)
        | SiteCommand::Key(_)
        | SiteCommand::Govern { .. }
        | SiteCommand::GovernFrom { .. }
        | SiteCommand::Trust(TrustCommand::AddUser { .. } | TrustCommand::RevokeUser { .. }) => true,
        SiteCommand::Init { .. }
        | SiteCommand::Join(_)
        | SiteCommand::UpdateNode { .. }
        | SiteCommand::NodeStatus { .. }
        | SiteCommand::SetGroup { .. }
        | SiteCommand::SetPgs { .. }
        | SiteCommand::ClientIds { .. }
        | SiteCommand::DrainNode { .. }
        | SiteCommand::RemoveNode { .. }
        | SiteCommand::Trust(_)
        | SiteCommand::Peer(_)
        | SiteCommand::AcceptLoss { .. }
        | SiteCommand::AddGroup { .. }
        | SiteCommand::GroupReady { .. }
        | SiteCommand::AdvanceIds { .. }
        | SiteCommand::SkipLostChanges
        | SiteCommand::SkipNumbers { .. } => false,
    }
}

/// Applies one step.
pub(crate) fn apply(out: &mut Overlay<'_>, group: GroupId, now: Timestamp, step: &ImageStep) -> Result<Outcome, Fail> {
    let before = Intake::read(out)?.unwrap_or_default();
    let mut run = Run { out, group, now, intake: before.clone(), more: false };
    match step {
        ImageStep::Hold { id } => hold::take(run.out, now, *id)?,
        ImageStep::Release { id } => hold::release(run.out, now, *id)?,
        ImageStep::Flush { volume } => hold::require_written_back(run.out, *volume)?,
        ImageStep::Evict { volume } => hold::require_unleased(run.out, *volume)?,
        ImageStep::Begin { round, site } => run.begin(*round, *site)?,
        ImageStep::Receive { round, space, chunks } => run.receive(*round, *space, chunks)?,
        ImageStep::Stage { round, changes } => run.stage(*round, changes)?,
        ImageStep::Freeze { round } => run.freeze(*round)?,
        ImageStep::Apply { round } => run.apply(*round)?,
        ImageStep::End { round, site, random } => run.end(*round, *site, *random)?,
        ImageStep::SetImport { expected, new } => import::swap(run.out, expected.as_deref(), new.as_deref())?,
        ImageStep::SetRole { expected, new } => handover::swap(run.out, expected, new)?,
        ImageStep::Mark { id, seen } => handover::count_round(run.out, *id, *seen)?,
        ImageStep::Fence { round, site } => run.fence(*round, *site)?,
        ImageStep::NoteBackup { began } => {
            let latest = import::last_backup(run.out)?.unwrap_or_default().max(now.min(*began));
            run.out.put(keys::site_last_backup(), codec::encode(&latest));
        }
        ImageStep::NoteRepository(report) => backups::note(run.out, now, report)?,
        ImageStep::AllowStandby { site, on } => {
            run.out.absorb([(keys::site_standby(*site), on.then(|| codec::encode(site)))].into());
        }
    }

    if run.intake != before {
        run.out.put(keys::intake(), codec::encode(&run.intake));
    }
    Ok(Outcome::Stepped { more: run.more })
}

/// One step in progress.
struct Run<'a, 'b> {
    out: &'a mut Overlay<'b>,
    group: GroupId,
    now: Timestamp,
    intake: Intake,
    more: bool,
}

impl Run<'_, '_> {
    fn is_system(&self) -> bool {
        self.group == GroupId::SYSTEM
    }

    fn sweep(&mut self, ranges: &[KeyRange]) -> Result<Vec<Record>, ViewError> {
        let (records, more) = self.intake.sweep(self.out, ranges)?;
        self.more = more;
        Ok(records)
    }

    fn begin(&mut self, round: u64, site: SiteId) -> Result<(), Fail> {
        if round > self.intake.round {
            match self.intake.stage {
                Stage::Wiping | Stage::Applying | Stage::Ending | Stage::Fencing => {
                    return Err(Refusal::Busy { retry_after_ms: RETRY_MS }.into());
                }
                // An import that was given up has freed chunks, which this one may store again for another group.
                Stage::Ended if self.is_deleting_imported_chunks()? => {
                    return Err(Refusal::Busy { retry_after_ms: 1000 }.into());
                }
                Stage::Receiving | Stage::Applied | Stage::Ended | Stage::Fenced => {}
            }
            let is_clean = self.intake.stage != Stage::Receiving;
            self.intake = Intake { round, site, ..self.intake.clone() };
            self.intake.enter(Stage::Receiving);
            if is_clean {
                self.intake.cursor = END;
            }
        }
        self.intake.require_receiving(round)?;

        for (key, _) in self.sweep(&[keys::staged_in(0, round)])? {
            self.out.remove(key);
        }
        Ok(())
    }

    fn is_deleting_imported_chunks(&self) -> Result<bool, ViewError> {
        let imported = Imported::read(self.out)?;
        let freed = crate::namespace::garbage::freed(self.out, None, STEP_RECORDS)?;
        Ok(freed.iter().any(|freed| imported.includes(freed.chunk.client)))
    }

    fn receive(&mut self, round: u64, space: SpaceId, chunks: &[ReferencedChunk]) -> Result<(), Fail> {
        self.intake.require_receiving(round)?;
        Refusal::check_size("the list of chunks", chunks.len() as u64, MAX_CHANGES as u64 / 2)?;

        for ReferencedChunk { chunk, pg, len } in chunks.iter().copied() {
            if !missing(self.out, space, &[chunk])??.is_empty() {
                self.out.put(keys::received(space, chunk), codec::encode(&ChunkRef { count: 0, pg, len }));
            }
        }
        Ok(())
    }

    fn stage(&mut self, round: u64, changes: &[Difference]) -> Result<(), Fail> {
        self.intake.require_receiving(round)?;
        Refusal::check_size("the list of changes", changes.len() as u64, MAX_CHANGES as u64 / 2)?;

        for (key, value) in changes {
            if !keys::is_carried(key) || (keys::class(key) == Some(Class::Cluster)) != self.is_system() {
                return Err(Refusal::Invalid { why: format!("an image cannot have the record {key:02x?} here") }.into());
            }
            adopt::check(self.out, key, value.as_ref())?;
            self.out.put(keys::staged(round, key), codec::encode(value));
        }
        Ok(())
    }

    fn freeze(&mut self, round: u64) -> Result<(), Fail> {
        if self.intake.round == round && self.intake.is_frozen {
            return Ok(());
        }
        self.intake.require_receiving(round)?;

        hold::require_no_leases(self.out)?;
        require_empty(self.out, self.group)?;
        self.intake.is_frozen = true;
        Ok(())
    }

    /// It first refuses new leases, or busy mounts could keep it from ever finding none.
    fn fence(&mut self, round: u64, site: SiteId) -> Result<(), Fail> {
        match self.intake.stage {
            Stage::Ended if round > self.intake.round => {
                self.intake = Intake { round, site, is_frozen: true, has_image: true, ..self.intake.clone() };
                self.intake.enter(Stage::Fencing);
                self.more = true;
            }
            Stage::Fencing if round == self.intake.round => {
                for (volume, _) in machine::volume_list(self.out)? {
                    hold::require_written_back(self.out, volume)?;
                }
                self.intake.enter(Stage::Fenced);
            }
            Stage::Fenced if round == self.intake.round => {}
            _ => return Err(superseded().into()),
        }
        Ok(())
    }

    fn apply(&mut self, round: u64) -> Result<(), Fail> {
        // A group that was added after the others were frozen has no part in the round.
        if self.intake.round != round || !self.intake.is_frozen {
            return Ok(());
        }

        let staged = keys::staged_in(round, round.saturating_add(1));
        if self.intake.stage == Stage::Receiving {
            let has_changes = !first_records(self.out, std::slice::from_ref(&staged), &START, &END, PageSize::SMALL)?
                .records
                .is_empty();
            if has_changes {
                hold::require_no_leases(self.out)?;
            }
            self.intake.enter(if self.intake.has_image { Stage::Applying } else { Stage::Wiping });
        }

        match self.intake.stage {
            Stage::Wiping => self.wipe()?,
            Stage::Applying => {
                for (key, value) in self.sweep(&[staged, keys::all_received()])? {
                    self.adopt(key, &value)?;
                }
                if !self.more {
                    self.intake.enter(Stage::Applied);
                }
            }
            Stage::Receiving | Stage::Applied | Stage::Ending | Stage::Ended | Stage::Fencing | Stage::Fenced => {}
        }
        Ok(())
    }

    /// The cluster's own audit events follow those of the image.
    fn wipe(&mut self) -> Result<(), Fail> {
        let ranges = if self.is_system() { keys::cluster_state() } else { keys::of_all_spaces() };
        for (key, value) in self.sweep(&ranges)? {
            if keys::is_site_table(&key, &keys::site_event(true, 0)) {
                self.intake.defer(self.out, value);
            }
            // The root volume stays in the map until the image replaces it.
            if !keys::is_site_table(&key, &keys::site_volume(VolumeId(0))) {
                self.change(key, None)?;
            }
        }

        if !self.more {
            self.intake.has_image = true;
            self.intake.enter(Stage::Applying);
        }
        self.more = true;
        Ok(())
    }

    fn change(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), ViewError> {
        match self.is_system() {
            true => adopt::cluster_record(self.out, key, value),
            false => adopt::space_record(self.out, key, value),
        }
    }

    /// Applies a staged change, or frees a received chunk that none of them has referenced.
    fn adopt(&mut self, key: Bytes, value: &Bytes) -> Result<(), ViewError> {
        if let Some(target) = keys::staged_target(&key) {
            let change = codec::decode(value).map_err(|error| records::damaged(&key, &error))?;
            self.change(Bytes::copy_from_slice(target), change)?;
        }
        self.discard(key)
    }

    fn discard(&mut self, key: Bytes) -> Result<(), ViewError> {
        if keys::staged_target(&key).is_none()
            && let Some(received) = self.out.get(&key)?
        {
            let (space, chunk) = keys::space_chunk(&key).map_err(|error| records::damaged(&key, &error))?;
            self.out.put(keys::freed(space, chunk), received);
        }
        self.out.remove(key);
        Ok(())
    }

    fn end(&mut self, round: u64, site: SiteId, random: u64) -> Result<(), Fail> {
        match self.intake.stage {
            _ if round < self.intake.round => return Err(superseded().into()),
            Stage::Wiping | Stage::Applying => return Err(Refusal::Busy { retry_after_ms: RETRY_MS }.into()),
            Stage::Ended | Stage::Ending => {}
            Stage::Receiving | Stage::Applied | Stage::Fencing | Stage::Fenced => self.intake.enter(Stage::Ending),
        }
        self.intake = Intake { round, site, ..self.intake.clone() };
        if self.intake.stage == Stage::Ended {
            return Ok(());
        }

        let swept = self.sweep(&[keys::heads(), keys::staged_in(0, u64::MAX), keys::all_received()])?;
        let is_idle = swept.is_empty();
        for (key, _) in swept {
            if !keys::is_head(&key) {
                self.discard(key)?;
            } else if self.intake.has_image {
                let volume = keys::head_volume(&key).map_err(|error| records::damaged(&key, &error))?;
                volume::skip_inodes(self.out, &[volume], random)?;
            }
        }
        if !is_idle {
            self.more = true;
            return Ok(());
        }

        if self.intake.has_image && !self.is_system() {
            crate::storage::cold::note_future_times(self.out, self.now)?;
        }
        if self.is_system() && std::mem::take(&mut self.intake.has_image) {
            let is_restore = import::state(self.out)?.is_some_and(|import| !import.is_standby());
            if is_restore && machine::has_level(self.out, FeatureLevel::REFERENCES)? {
                site::trash::renew(self.out, self.now)?;
            }
            if handover::succeed(self.out)? {
                // The source may have gone on after the image was taken.
                site::apply(self.out, self.now, &SiteCommand::SkipNumbers { random })?;
            }
            site::apply(self.out, self.now, &SiteCommand::AdvanceIds { random, seen_version: 0 })?;
        }
        self.append_deferred_events()?;
        if !self.more {
            self.intake = Intake { site, round, ..Intake::default() };
        }
        Ok(())
    }

    fn append_deferred_events(&mut self) -> Result<(), Fail> {
        let (first, next) = self.intake.deferred;
        let until = next.min(first + MAX_BATCH as u64);

        let mut events: Vec<Event> = Vec::new();
        for key in (first..until).map(keys::site_deferred_event) {
            events.extend(records::get(self.out, &key)?);
            self.out.remove(key);
        }
        if !events.is_empty() {
            governance::apply(self.out, self.now, PrincipalId(0), &Change::Record(events))?;
        }

        self.intake.deferred = (until, next);
        self.more = until < next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_loop_never_waits_for_the_lease_that_it_grants() {
        let volume = VolumeId(1);
        assert!(!is_write(&Command::Site(SiteCommand::Trash(TrashCommand::Expire { volume }))));
        assert!(!is_write(&Command::Site(SiteCommand::NodeStatus { changes: Vec::new() })));
    }
}
