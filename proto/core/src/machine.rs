//! A group's state machine: applying an entry yields a reply and a set of record changes.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::access::guard;
use crate::codec;
pub use crate::deprecated::machine::*;
use crate::entry::{Caller, Command, Cred, Entry};
use crate::ids::{ChunkId, ClientId, GroupId, Ino, PgId, PrincipalId, Seq, SpaceId, VolumeId};
use crate::image::intake;
use crate::keys;
use crate::level::FeatureLevel;
use crate::limits::{MAX_CHANGES, MAX_PENDING, MAX_SNAPSHOT_RECORDS, STEP_RECORDS};
use crate::mirror;
use crate::namespace::fail::Fail;
use crate::namespace::inode::Attr;
use crate::namespace::layers::Layers;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::query::{self, Answer, Query};
use crate::namespace::records::{self, damaged};
pub use crate::namespace::recount::recount;
use crate::namespace::session::{self, Dedup};
use crate::namespace::step::{self, PendingSteps, Step};
use crate::namespace::tx::Tx;
use crate::namespace::{clone, compact, fence, lease, moves, names, ops, relocate, snapshot, volume};
use crate::record::{ChunkRef, Head, Session};
use crate::refusal::Refusal;
use crate::site;
use crate::storage::{cold, locator, losses};
use crate::time::Timestamp;
use crate::view::{Changes, Overlay, View, ViewError};

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The reply to the caller.
    pub reply: Result<Outcome, Refusal>,
    /// The changes to write, in one batch with the applied log id. A failed request may also change records, because
    /// its reply is stored.
    pub changes: Changes,
}

/// Applies one entry. Deterministic: the same entry and records give the same reply and changes on every replica.
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn apply(view: &dyn View, group: GroupId, entry: &Entry) -> Result<Applied, ViewError> {
    let last = records::get::<Timestamp>(view, &keys::clock())?;
    let goes_back = matches!(entry.command, Command::Step(Step::RewindClock));
    let now = last.filter(|_| !goes_back).map_or(entry.time, |last| last.max(entry.time));
    let mut frozen = Overlay::new(view);
    let command = entry.command.unfenced();
    let intercepted = match fence::refuse(view, &entry.command, entry.caller.as_ref())? {
        None => intake::intercept(&mut frozen, command)?,
        refused => refused,
    };
    let (reply, mut out) = match (command, &entry.caller) {
        _ if let Some(reply) = intercepted => (reply, frozen),
        (Command::Op { volume, op }, Some(caller)) => apply_called(view, now, *volume, op, caller)?,
        (Command::Announced { volume, op, notice, told: notified }, Some(caller)) => {
            let beside = lease::WithoutReadLeases { view, clients: notified };
            match apply_called(&beside, now, *volume, op, caller)? {
                (reply, out) if notice.covers(op, &reply) => (reply, Overlay::with(view, out.into_changes())),
                _ => apply_called(view, now, *volume, op, caller)?,
            }
        }
        (Command::Op { volume, op }, None) => step_on(view, now, *volume, |tx| run_own(tx, op))?,
        (command, _) => apply_own(view, group, now, command)?,
    };
    // An entry that changes nothing, such as a retry, does not advance the group's clock either.
    let is_rewinding = goes_back && reply == Ok(Outcome::Stepped { more: true });
    if out.changed() > 0 && last != Some(now) && !is_rewinding {
        out.put(keys::clock(), codec::encode(&now));
    }
    let mut changes = out.into_changes();
    assert!(
        changes.len() <= MAX_CHANGES + MAX_SNAPSHOT_RECORDS,
        "every operation checks the record limit before making bulk changes"
    );
    names::update(view, &mut changes)?;
    Ok(Applied { reply, changes })
}

/// Whether the group's clock shows a time that is still to come, and needs [`Step::RewindClock`].
///
/// # Errors
/// The store failed.
pub fn is_clock_ahead(view: &dyn View, now: Timestamp) -> Result<bool, ViewError> {
    Ok(records::get::<Timestamp>(view, &keys::clock())?.is_some_and(|last| last.is_ahead_of(now)))
}

/// Moves back the times from which something is counted, and in the last step the group's clock.
fn rewind_clock(out: &mut Overlay<'_>, group: GroupId, now: Timestamp) -> Result<Outcome, Fail> {
    crate::image::hold::rewind(out, now)?;
    // A standby's cluster state is its source's.
    if group == GroupId::SYSTEM && intake::mode(out)? == intake::Mode::Open {
        site::rewind::rewind(out, now)?;
    }

    let more = out.changed() >= STEP_RECORDS;
    if !more {
        out.put(keys::clock(), codec::encode(&now));
        cold::note_future_times(out, now)?;
    }
    Ok(Outcome::Stepped { more })
}

/// An entry's reply, and an overlay with its changes.
type Reply<'a> = (Result<Outcome, Refusal>, Overlay<'a>);

/// Applies a client request exactly once: a retry gets the stored reply.
fn apply_called<'a>(
    view: &'a dyn View,
    now: Timestamp,
    volume: VolumeId,
    op: &Op,
    caller: &Caller,
) -> Result<Reply<'a>, ViewError> {
    let session = match session::place(view, caller) {
        Ok(Dedup::Answered(reply)) => return Ok((reply, Overlay::new(view))),
        Ok(Dedup::New(session)) => session,
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => return Ok((Err(refusal), Overlay::new(view))),
        Err(Fail::View(err)) => return Err(err),
    };
    let run = |tx: &mut Tx<'_>| {
        if tx.head.space != caller.space {
            // This text is stored in session replies and must not change.
            let why = format!("volume {volume} is not of space {}", caller.space);
            return Err(Refusal::WrongRecipient { why }.into());
        }
        ops::run(tx, op)
    };
    let (reply, out) = on_volume(view, now, volume, &caller.cred, Some(caller.client), run)?;
    let unfinished = reply.is_err() && out.is_some();
    let mut out = out.unwrap_or_else(|| Overlay::new(view));
    if !unfinished && !reply.as_ref().is_err_and(session::is_transient) {
        session::answer(&mut out, caller, &session, &reply);
    }
    Ok((reply, out))
}

/// Applies a command that the leader proposes outside any session. These are all safe to repeat.
fn apply_own<'a>(
    view: &'a dyn View,
    group: GroupId,
    now: Timestamp,
    command: &Command,
) -> Result<Reply<'a>, ViewError> {
    let mut out = Overlay::new(view);
    let done = match command {
        Command::Site(command) if group == GroupId::SYSTEM => site::apply(&mut out, now, command).map(Outcome::Site),
        Command::Site(_) => Err(Refusal::NotServed { what: format!("cluster commands, in group {group}") }.into()),
        Command::OpenSession { client, space } => session::open(&mut out, *client, *space, PrincipalId(0)),
        Command::OwnSession { client, space, owner } => session::open(&mut out, *client, *space, *owner),
        Command::EndSession { client, space } => session::end(&mut out, *client, *space),
        Command::NameNoneBelow { client, space, counter } => {
            session::raise_reference_watermark(&mut out, *client, *space, *counter)
        }
        Command::AttachVolume(attach) => volume::attach(&mut out, now, attach),
        Command::CloneVolume { volume, from } => clone::make(&mut out, *volume, from),
        Command::Step(Step::CloneGoverned(clone)) => clone.make(&mut out),
        Command::SetQuota { volume, max_bytes, max_inodes } => {
            volume::set_quota(&mut out, *volume, *max_bytes, *max_inodes)
        }
        Command::SetSoftLimits { volume, bytes, inodes } => volume::set_soft_limits(&mut out, *volume, *bytes, *inodes),
        Command::RaiseFeatureLevel(level) => raise(&mut out, *level),
        Command::Mark(_) => Ok(Outcome::Done),
        Command::Revoke { volume, dir, client } => lease::revoke(&mut out, *volume, *dir, *client),
        Command::Step(Step::ForgetFreed { space, chunks }) => step::forget(&mut out, *space, chunks),
        Command::Step(Step::RemoveSessions { sessions }) => session::remove(&mut out, sessions),
        Command::Step(Step::SkipInodes { volumes, random }) => volume::skip_inodes(&mut out, volumes, *random),
        Command::Step(Step::Relocate { volume, moves }) => relocate::apply(&mut out, *volume, moves),
        Command::Step(Step::Locate { space, step }) => locator::apply(&mut out, now, *space, step),
        Command::Step(Step::NoteLoss(loss)) => Ok(losses::note(&mut out, loss)),
        Command::Step(Step::Image(step)) => intake::apply(&mut out, group, now, step),
        Command::Step(Step::RewindClock) => rewind_clock(&mut out, group, now),
        Command::Step(Step::IndexNames) => names::backfill(&mut out),
        Command::Step(Step::DropVolume { volume }) => step::drop_volume(&mut out, *volume),
        Command::Step(Step::FreePast { volume }) => snapshot::free(&mut out, *volume),
        Command::Step(Step::HoldSnapshot { volume, hold }) => snapshot::add_hold(&mut out, *volume, hold),
        Command::Step(Step::EndHold { volume, hold }) => snapshot::end_hold(&mut out, *volume, hold),
        Command::Step(Step::Settle { volume }) => clone::step(&mut out, *volume),
        Command::Step(Step::Fence { volume, map_version }) => fence::raise(&mut out, *volume, *map_version),
        Command::Step(Step::SwapSettings { promoted, former, map_version }) => {
            fence::swap_settings(&mut out, *promoted, *former, *map_version)
        }
        Command::Step(Step::Mirror { volume, step }) => {
            return step_on(view, now, *volume, |tx| mirror::step::step(tx, step));
        }
        Command::Step(Step::NoteRestrictions { volume, cursor }) => {
            return step_on(view, now, *volume, |tx| Ok(crate::mirror::restrictions::note(tx, *cursor)));
        }
        Command::Step(Step::Rebind { volume, change }) => {
            return step_on(view, now, *volume, |tx| crate::namespace::bindings::rebind(tx, change));
        }
        Command::Step(Step::Restrict { volume, list }) => {
            return step_on(view, now, *volume, |tx| crate::namespace::restrictions::restrict(tx, list));
        }
        Command::Step(Step::FollowMoves { volume, step }) => {
            return step_on(view, now, *volume, |tx| moves::apply(tx, step));
        }
        Command::Step(Step::KeepTombstone(tombstone)) => {
            return step_on(view, now, tombstone.volume, |tx| Ok(tombstone.store(tx)));
        }
        Command::Step(Step::EraseFiles { volume, files }) => {
            return step_on(view, now, *volume, |tx| crate::access::guard::erase_files(tx, files));
        }
        Command::Step(Step::ReapOrphans { volume, inos }) => {
            return step_on(view, now, *volume, |tx| step::reap(tx, inos));
        }
        Command::Step(Step::Comment { volume, dir, comment }) => {
            return step_on(view, now, *volume, |tx| crate::namespace::comments::add(tx, *dir, comment));
        }
        Command::Step(Step::FinishCut { volume, ino }) => {
            return step_on(view, now, *volume, |tx| step::finish_truncation(tx, *ino));
        }
        Command::Step(Step::Compact { volume, ino, chunk, pg, pieces }) => {
            return step_on(view, now, *volume, |tx| compact::swap(tx, *ino, *chunk, *pg, pieces));
        }
        Command::Announced { .. } => {
            Err(Refusal::Invalid { why: "only client mutations can carry an invalidation".into() }.into())
        }
        Command::Op { .. } | Command::Fenced(_) => unreachable!("`apply` handles operations itself"),
    };
    match done {
        Ok(outcome) => Ok((Ok(outcome), out)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok((Err(refusal), Overlay::new(view))),
        Err(Fail::View(err)) => Err(err),
    }
}

/// Runs an operation that the leader has proposed itself. From feature level 12, it conflicts with leases as a client's
/// does. Otherwise their holders would keep what it changes in their caches.
fn run_own(tx: &mut Tx<'_>, op: &Op) -> Result<Outcome, Fail> {
    tx.checks_all_leases = has_level(tx.group, FeatureLevel::REFERENCES)?;
    ops::run(tx, op)
}

/// Runs `run` on a volume as the superuser, outside any session.
fn step_on<'a>(
    view: &'a dyn View,
    now: Timestamp,
    volume: VolumeId,
    run: impl FnOnce(&mut Tx<'_>) -> Result<Outcome, Fail>,
) -> Result<Reply<'a>, ViewError> {
    let (reply, out) = on_volume(view, now, volume, &Cred::root(), None, run)?;
    Ok((reply, out.unwrap_or_else(|| Overlay::new(view))))
}

/// Runs `run` in a transaction on a volume. An error discards the changes, except that `Fail::Unfinished` (such as
/// `CutPending`) keeps the progress made up to the per-command limit.
#[allow(clippy::type_complexity)]
fn on_volume<'a>(
    view: &'a dyn View,
    now: Timestamp,
    volume: VolumeId,
    cred: &Cred,
    client: Option<ClientId>,
    run: impl FnOnce(&mut Tx<'_>) -> Result<Outcome, Fail>,
) -> Result<(Result<Outcome, Refusal>, Option<Overlay<'a>>), ViewError> {
    let before = match records::head(view, volume) {
        Ok(head) => head,
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => return Ok((Err(refusal), None)),
        Err(Fail::View(err)) => return Err(err),
    };
    let clone;
    let seen: &dyn View = match before.origin {
        None => view,
        // A clone sees its lower layers as its own records.
        Some(_) => {
            clone = Layers::now(view, volume, &before)?;
            &clone
        }
    };
    let out = Overlay::new(seen);
    let head = before.clone();
    let mut tx = Tx {
        out,
        group: view,
        now,
        cred,
        client,
        volume,
        head,
        held: None,
        unlimited: false,
        checks_all_leases: false,
    };
    let reply = match run(&mut tx) {
        Ok(outcome) => Ok(outcome),
        Err(Fail::Unfinished(refusal)) => Err(refusal),
        Err(Fail::Refused(refusal)) => return Ok((Err(refusal), None)),
        Err(Fail::View(err)) => return Err(err),
    };
    match tx.store_head(&before) {
        Ok(()) => {}
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => return Ok((Err(refusal), None)),
        Err(Fail::View(err)) => return Err(err),
    }
    let mut out = Overlay::with(view, tx.out.into_changes());
    snapshot::keep(view, &mut out, volume, &tx.head)?;
    Ok((reply, Some(out)))
}

fn raise(out: &mut Overlay<'_>, level: u32) -> Result<Outcome, Fail> {
    let before = feature_level(out)?;
    if level > before {
        out.put(keys::feature_level(), codec::encode(&level));
    }
    if before < FeatureLevel::REFERENCES.0 && level >= FeatureLevel::REFERENCES.0 {
        names::begin_backfill(out)?;
    }
    Ok(Outcome::Done)
}

/// The reply to a request, if it can be given without applying the request: a stored reply or a session error.
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn answered(view: &dyn View, caller: &Caller) -> Result<Option<Result<Outcome, Refusal>>, ViewError> {
    match session::place(view, caller) {
        Ok(Dedup::Answered(reply)) => Ok(Some(reply)),
        Ok(Dedup::New(_)) => Ok(None),
        // A session error takes precedence over executing the request.
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Some(Err(refusal))),
        Err(Fail::View(err)) => Err(err),
    }
}

/// Runs a client's query on a volume of this group. [`ClientId`] 0 is the node itself, which reads a write-leased
/// directory from the records as they are.
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn query(
    view: &dyn View,
    volume: VolumeId,
    client: ClientId,
    cred: &Cred,
    query: &Query,
) -> Result<Result<Answer, Refusal>, ViewError> {
    match query::answer(view, volume, client, cred, query) {
        Ok(answer) => Ok(Ok(answer)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

/// The feature level that this group's entries may use.
///
/// # Errors
/// The store failed.
pub fn feature_level(view: &dyn View) -> Result<u32, ViewError> {
    Ok(records::get(view, &keys::feature_level())?.unwrap_or(0))
}

/// Whether this group has reached a feature level.
pub(crate) fn has_level(view: &dyn View, level: FeatureLevel) -> Result<bool, ViewError> {
    Ok(feature_level(view)? >= level.0)
}

/// The feature level that a record stores, if `key` is the key of that record.
pub fn feature_level_in(key: &[u8], value: &[u8]) -> Option<FeatureLevel> {
    (key == keys::feature_level()).then(|| codec::decode(value).ok())?
}

/// The group's clock: the time of the last entry that changed a record.
///
/// # Errors
/// The store failed.
pub fn group_time(view: &dyn View) -> Result<Option<Timestamp>, ViewError> {
    records::get(view, &keys::clock())
}

/// The group's pending background work: at most `limit` items of each kind, capped at [`MAX_PENDING`].
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn pending(view: &dyn View, limit: usize) -> Result<PendingSteps, ViewError> {
    pending_behind(view, None, limit)
}

/// Like [`pending`], but lists the orphans after `after`, because earlier ones may stay open for a long time.
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn pending_behind(
    view: &dyn View,
    after: Option<(VolumeId, Ino)>,
    limit: usize,
) -> Result<PendingSteps, ViewError> {
    let limit = limit.min(MAX_PENDING);
    let all = keys::orphans();
    let orphans = after.map_or(all.start, |(volume, ino)| keys::orphan(volume, Ino(ino.0 + 1)))..all.end;
    let list = |bounds| {
        let mut found = Vec::new();
        records::scan(view, bounds, |key, _| {
            if found.len() >= limit {
                return Ok(ControlFlow::Break(()));
            }
            let (volume, ino) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
            found.push((VolumeId(volume), Ino(ino)));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    };
    Ok(PendingSteps { orphans: list(orphans)?, cuts: list(keys::cuts())? })
}

/// Whether an orphan has had a name. One that has not may get one, and so become an orphan a second time.
///
/// # Errors
/// The store failed.
pub fn was_named(view: &dyn View, volume: VolumeId, orphan: Ino) -> Result<bool, ViewError> {
    Ok(records::get(view, &keys::orphan(volume, orphan))?.unwrap_or(true))
}

/// The removed directories above some inodes.
///
/// # Errors
/// The store failed.
pub fn removed_parents(
    view: &dyn View,
    inodes: impl IntoIterator<Item = (VolumeId, Ino)>,
) -> Result<BTreeSet<(VolumeId, Ino)>, ViewError> {
    let mut found = BTreeSet::new();
    for (volume, ino) in inodes {
        let Ok(layers) = guard::split(guard::seen(view, volume, None))? else { continue };
        let removed = |ino| Ok::<_, ViewError>(records::inode_if(&layers, volume, ino)?.filter(|is| is.nlink == 0));

        let mut below = removed(ino)?;
        while let Some(parent) = below.map(|inode| inode.parent) {
            below = removed(parent)?.filter(|_| found.insert((volume, parent)));
        }
    }
    Ok(found)
}

/// [`pending`] with the maximum limit.
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn pending_steps(view: &dyn View) -> Result<PendingSteps, ViewError> {
    pending(view, MAX_PENDING)
}

/// Checks that a session is open in this group. The inner error is `NoSession` or `SessionEnded`.
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn session(view: &dyn View, client: ClientId, space: SpaceId) -> Result<Result<(), Refusal>, ViewError> {
    Ok(match session::find(view, client, space)? {
        None => Err(Refusal::NoSession { client, space }),
        Some(session) if session.ended => Err(Refusal::SessionEnded { client, space }),
        Some(_) => Ok(()),
    })
}

/// Like [`session`], but the inner error is `NotTrusted` if the session belongs to another user.
///
/// # Errors
/// As [`session`].
pub fn session_of(
    view: &dyn View,
    client: ClientId,
    space: SpaceId,
    user: PrincipalId,
) -> Result<Result<(), Refusal>, ViewError> {
    let found: Option<Session> = records::get(view, &keys::session(space, client))?;
    match found {
        Some(found) if !session::is_of(&found, user) => Ok(Err(session::another())),
        _ => session(view, client, space),
    }
}

/// All open sessions of this group, in key order.
///
/// # Errors
/// The store failed; the replica must stop using it.
pub fn sessions(view: &dyn View) -> Result<Vec<(ClientId, SpaceId)>, ViewError> {
    let open = session_list(view)?.into_iter().filter(|session| !session.ended);
    Ok(open.map(|session| (session.client, session.space)).collect())
}

/// The state of a session in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The session's client.
    pub client: ClientId,
    /// The session's space.
    pub space: SpaceId,
    /// Replies with a lower sequence number have been acknowledged.
    pub acked_below: Seq,
    /// Whether it has ended.
    pub ended: bool,
}

/// All sessions of the group, including ended ones that have not been removed yet.
///
/// # Errors
/// The store failed.
pub fn session_list(view: &dyn View) -> Result<Vec<SessionInfo>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::sessions(), |key, value| {
        let (space, client) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
        let session: Session = codec::decode(value).map_err(|err| damaged(key, &err))?;
        let Session { acked_below, ended, .. } = session;
        found.push(SessionInfo { client: ClientId(client), space: SpaceId(space), acked_below, ended });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The sessions that `changes` touch, each with whether it has ended; `None` if it was removed.
pub fn changed_sessions(changes: &Changes) -> impl Iterator<Item = ((ClientId, SpaceId), Option<bool>)> {
    changes.iter().filter(|(key, _)| keys::is_session(key)).filter_map(|(key, value)| {
        let (space, client) = keys::two_ids(key).ok()?;
        let session = value.as_ref().and_then(|value| codec::decode::<Session>(value).ok());
        Some(((ClientId(client), SpaceId(space)), session.map(|session| session.ended)))
    })
}

/// The volumes in this group, with their spaces.
///
/// # Errors
/// The store failed.
pub fn volume_list(view: &dyn View) -> Result<Vec<(VolumeId, SpaceId)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::heads(), |key, value| {
        let volume = keys::head_volume(key).map_err(|err| damaged(key, &err))?;
        let head: Head = codec::decode(value).map_err(|err| damaged(key, &err))?;
        found.push((volume, head.space));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Whether this group has a volume's records, or has deleted them.
///
/// # Errors
/// The store failed.
pub fn knows_volume(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::head(volume))?.is_some() || view.get(&keys::dropped(volume))?.is_some())
}

/// The number of a volume's inodes, if this group has its records.
///
/// # Errors
/// The store failed.
pub fn volume_inodes(view: &dyn View, volume: VolumeId) -> Result<Option<u64>, ViewError> {
    Ok(records::get::<Head>(view, &keys::head(volume))?.map(|head| head.inodes))
}

/// The attributes of a volume's root directory. The inner error is [`Refusal::NoVolume`].
///
/// # Errors
/// The store failed.
pub fn volume_root(view: &dyn View, volume: VolumeId) -> Result<Result<Attr, Refusal>, ViewError> {
    let root = records::inode_if(&Layers::of(view, volume)?, volume, Ino::ROOT)?;
    Ok(root
        .map(|root| records::attr(volume, Ino::ROOT, &root))
        .ok_or_else(|| Refusal::NoVolume { what: volume.to_string() }))
}

/// The reference state of a chunk in a space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkState {
    /// Extent records reference the chunk.
    Named {
        /// The reference count.
        count: u64,
        /// The placement group that stores it.
        pg: PgId,
        /// Its length in bytes.
        len: u32,
    },
    /// The chunk lost its last reference and can never be referenced again. Its replicas may be deleted.
    Freed {
        /// The placement group that stores it.
        pg: PgId,
        /// Its length in bytes.
        len: u32,
    },
    /// The chunk is unreferenced, but its uploader may still reference it.
    Open,
    /// Orphaned: the chunk is unreferenced, and its uploader can no longer reference it, as the session has ended or
    /// promised not to. Its replicas may be deleted.
    Abandoned,
    /// The group knows neither the chunk nor the uploader's session. Its replicas must be kept.
    Unknown,
}

/// The reference state of a chunk. Only [`ChunkState::Freed`] and [`ChunkState::Abandoned`] allow its deletion.
///
/// # Errors
/// The store failed.
pub fn chunk_state(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<ChunkState, ViewError> {
    if let Some(ChunkRef { count, pg, len }) = records::chunk_ref(view, space, chunk)? {
        return Ok(ChunkState::Named { count, pg, len });
    }
    if let Some(ChunkRef { pg, len, .. }) = records::get(view, &keys::freed(space, chunk))? {
        return Ok(ChunkState::Freed { pg, len });
    }
    Ok(match session::reference_watermark(view, chunk.client, space)? {
        None => ChunkState::Unknown,
        Some(from) if chunk.counter < from => ChunkState::Abandoned,
        Some(_) => ChunkState::Open,
    })
}

/// A chunk that extent records reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReferencedChunk {
    /// The chunk's id.
    pub chunk: ChunkId,
    /// The placement group that stores it.
    pub pg: PgId,
    /// Its length in bytes.
    pub len: u32,
}

/// Up to `limit` referenced chunks of a space after `after`, in key order.
///
/// # Errors
/// The store failed.
pub fn named_chunks(
    view: &dyn View,
    space: SpaceId,
    after: Option<ChunkId>,
    limit: usize,
) -> Result<Vec<ReferencedChunk>, ViewError> {
    let mut range = keys::chunks_of(space);
    if let Some(after) = after {
        range.start = [&keys::chunk(space, after)[..], &[0]].concat().into();
    }
    let mut found = Vec::new();
    records::scan(view, range, |key, value| {
        if found.len() >= limit {
            return Ok(ControlFlow::Break(()));
        }
        let (_, chunk) = keys::space_chunk(key).map_err(|err| damaged(key, &err))?;
        let ChunkRef { pg, len, .. } = codec::decode(value).map_err(|err| damaged(key, &err))?;
        found.push(ReferencedChunk { chunk, pg, len });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// A chunk that has lost its last reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreedChunk {
    /// The chunk's id.
    pub chunk: ChunkId,
    /// The placement group that stores it.
    pub pg: PgId,
    /// Its length in bytes.
    pub len: u32,
}

/// Up to `limit` freed chunks of a space after `after`, in key order.
///
/// # Errors
/// The store failed.
pub fn freed_chunks(
    view: &dyn View,
    space: SpaceId,
    after: Option<ChunkId>,
    limit: usize,
) -> Result<Vec<FreedChunk>, ViewError> {
    let mut range = keys::freed_of(space);
    if let Some(after) = after {
        range.start = [&keys::freed(space, after)[..], &[0]].concat().into();
    }
    let mut found = Vec::new();
    records::scan(view, range, |key, value| {
        if found.len() >= limit {
            return Ok(ControlFlow::Break(()));
        }
        let (_, chunk) = keys::space_chunk(key).map_err(|err| damaged(key, &err))?;
        let ChunkRef { pg, len, .. } = codec::decode(value).map_err(|err| damaged(key, &err))?;
        found.push(FreedChunk { chunk, pg, len });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}
