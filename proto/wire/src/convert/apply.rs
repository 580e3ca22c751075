//! Conversions of mutations and their outcomes.

use bytes::Bytes;
use weft_core::codec;
use weft_core::ids::{Epoch, GroupId, VolumeId};
use weft_core::limits::{MAX_COMMIT_EXTENTS, MAX_FILE, MAX_SYMLINK, MAX_XATTR_VALUE};
use weft_core::name::{Name, XattrName};
use weft_core::namespace::atime::Access;
use weft_core::namespace::lease::Room;
use weft_core::namespace::op::{AllocateMode, Commit, Op, RenameMode, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use super::attr::{
    attr, kind, parse_attr, parse_kind, parse_mode, parse_set_attr, parse_slot_ref, parse_time, set_attr, slot_ref,
    time,
};
use super::envelope::{Envelope, parse_envelope};
use super::extent::{extent, parse_extent};
use super::ids::parse_ino;
use super::lock::{lock, parse_lock_set};
use super::snapshot::{parse_schedule, parse_snapshot, schedule, snapshot};
use super::switch::{
    files, parse_files, parse_note, parse_seal_entries, parse_switch, parse_switches, seal_entries, switch, switches,
};
use super::{garbled, invalid, need};
use crate::pb::{self, apply_reply::Outcome as WireOutcome, apply_request::Op as WireOp};

/// A validated mutation request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedApply {
    /// The caller and its session.
    pub envelope: Envelope,
    /// The group that the caller expects this node to lead.
    pub group: GroupId,
    /// The volume to change.
    pub volume: VolumeId,
    /// The mutation.
    pub op: Op,
}

/// Builds a mutation request.
pub fn apply_request(envelope: Envelope, group: GroupId, volume: VolumeId, op: &Op) -> pb::ApplyRequest {
    pb::ApplyRequest { envelope: Some(envelope.to_wire()), group: group.0, volume: volume.0, op: Some(wire_op(op)) }
}

/// Validates and converts a mutation request.
///
/// # Errors
/// The request is malformed: see [`super::parse_envelope`], [`Name::parse`] and the limits.
pub fn parse_apply(wire: pb::ApplyRequest) -> Result<ParsedApply, Refusal> {
    Ok(ParsedApply {
        envelope: parse_envelope(wire.envelope)?,
        group: GroupId(wire.group),
        volume: VolumeId(wire.volume),
        op: parse_op(need(wire.op, "a known operation")?)?,
    })
}

/// Builds the reply to a mutation. The outcomes of background steps and cluster commands are internal and have no wire
/// form: they give an empty reply, which [`parse_apply_reply`] rejects.
pub fn apply_reply(outcome: &Outcome) -> pb::ApplyReply {
    let outcome = match outcome {
        Outcome::Done => Some(WireOutcome::Done(pb::Done {})),
        Outcome::Created { attr: made, fresh } => {
            Some(WireOutcome::Created(pb::Created { attr: Some(attr(made)), fresh: *fresh }))
        }
        Outcome::Attr(after) => Some(WireOutcome::Attr(attr(after))),
        Outcome::Removed { attr: after } => Some(WireOutcome::Removed(pb::Removed { attr: Some(attr(after)) })),
        Outcome::Renamed { attr: moved, replaced } => {
            Some(WireOutcome::Renamed(pb::Renamed { attr: Some(attr(moved)), replaced: replaced.as_deref().map(attr) }))
        }
        Outcome::Copied { len, attr: after } => {
            Some(WireOutcome::Copied(pb::Copied { len: *len, attr: Some(attr(after)) }))
        }
        Outcome::Leased { first, dir, now } => {
            Some(WireOutcome::Leased(pb::Leased { first: first.0, dir: Some(attr(dir)), now: Some(time(*now)) }))
        }
        Outcome::Reserved { first, dir, now, room } => {
            let lease = Some(pb::Leased { first: first.0, dir: Some(attr(dir)), now: Some(time(*now)) });
            Some(WireOutcome::ReservedRoom(pb::Reserved { lease, bytes: room.bytes, inodes: room.inodes }))
        }
        Outcome::Snapshot(taken) => Some(WireOutcome::Snapshot(snapshot(taken))),
        Outcome::Shared { dirs, lost } => {
            Some(WireOutcome::Shared(pb::Shared { dirs: dirs.iter().map(|dir| dir.0).collect(), lost: *lost }))
        }
        Outcome::LeasedForRemoval { dirs, now } => {
            let dirs = dirs.iter().map(|dir| dir.0).collect();
            Some(WireOutcome::LeasedForRemoval(pb::LeasedForRemoval { dirs, now: Some(time(*now)) }))
        }
        Outcome::Held { refused } => Some(WireOutcome::Held(pb::HeldMade { refused: codec::encode_refused(refused) })),
        Outcome::Locked { attr: file, alone } => {
            Some(WireOutcome::Locked(pb::Locked { attr: Some(attr(file)), alone: *alone }))
        }
        Outcome::Stepped { .. } | Outcome::Site(_) => None,
    };
    pb::ApplyReply { outcome }
}

/// Validates and converts the reply to a mutation.
///
/// # Errors
/// [`Refusal::Unknown`] if the reply is malformed.
pub fn parse_apply_reply(wire: pb::ApplyReply) -> Result<Outcome, Refusal> {
    parse_outcome(wire).map_err(garbled)
}

fn parse_outcome(wire: pb::ApplyReply) -> Result<Outcome, Refusal> {
    Ok(match need(wire.outcome, "a known outcome")? {
        WireOutcome::Done(pb::Done {}) => Outcome::Done,
        WireOutcome::Created(made) => Outcome::Created { attr: parse_attr(made.attr)?, fresh: made.fresh },
        WireOutcome::Attr(after) => Outcome::Attr(parse_attr(Some(after))?),
        WireOutcome::Removed(removed) => Outcome::Removed { attr: parse_attr(removed.attr)? },
        WireOutcome::Renamed(renamed) => Outcome::Renamed {
            attr: parse_attr(renamed.attr)?,
            replaced: renamed.replaced.map(|replaced| parse_attr(Some(replaced)).map(Box::new)).transpose()?,
        },
        WireOutcome::Copied(copied) => Outcome::Copied { len: copied.len, attr: parse_attr(copied.attr)? },
        WireOutcome::Locked(locked) => Outcome::Locked { attr: parse_attr(locked.attr)?, alone: locked.alone },
        WireOutcome::Leased(leased) => Outcome::Leased {
            first: parse_ino(leased.first)?,
            dir: parse_attr(leased.dir)?,
            now: parse_time(need(leased.now, "a time")?)?,
        },
        WireOutcome::ReservedRoom(pb::Reserved { lease, bytes, inodes }) => {
            let pb::Leased { first, dir, now } = need(lease, "a lease")?;
            let first = parse_ino(first)?;
            let dir = parse_attr(dir)?;
            let now = parse_time(need(now, "a time")?)?;
            Outcome::Reserved { first, dir, now, room: Box::new(Room { bytes, inodes }) }
        }
        WireOutcome::Snapshot(taken) => Outcome::Snapshot(Box::new(parse_snapshot(taken)?)),
        WireOutcome::Shared(pb::Shared { dirs, lost }) => {
            Outcome::Shared { dirs: dirs.into_iter().map(parse_ino).collect::<Result<_, _>>()?, lost }
        }
        WireOutcome::LeasedForRemoval(pb::LeasedForRemoval { dirs, now }) => Outcome::LeasedForRemoval {
            dirs: dirs.into_iter().map(parse_ino).collect::<Result<_, _>>()?,
            now: parse_time(need(now, "a time")?)?,
        },
        WireOutcome::Held(made) => Outcome::Held {
            refused: codec::decode_refused(&made.refused)
                .map_err(|error| invalid(format!("malformed list of rejected operations: {error}")))?,
        },
    })
}

fn wire_op(op: &Op) -> WireOp {
    match op {
        Op::Mkdir { parent, name, mode } => {
            WireOp::Mkdir(pb::Mkdir { parent: parent.0, name: name.to_bytes(), mode: (*mode).into() })
        }
        Op::Tmpfile { parent, mode } => WireOp::Tmpfile(pb::Tmpfile { parent: parent.0, mode: u32::from(*mode) }),
        Op::Create { parent, name, mode, exclusive } => WireOp::Create(pb::Create {
            parent: parent.0,
            name: name.to_bytes(),
            mode: (*mode).into(),
            exclusive: *exclusive,
        }),
        Op::Mknod { parent, name, kind: of, mode, rdev } => WireOp::Mknod(pb::Mknod {
            parent: parent.0,
            name: name.to_bytes(),
            kind: kind(*of).into(),
            mode: (*mode).into(),
            rdev: *rdev,
        }),
        Op::Symlink { parent, name, target } => {
            WireOp::Symlink(pb::Symlink { parent: parent.0, name: name.to_bytes(), target: target.clone() })
        }
        Op::Link { ino, parent, name } => {
            WireOp::Link(pb::Link { ino: ino.0, parent: parent.0, name: name.to_bytes() })
        }
        Op::Unlink { parent, name } => WireOp::Unlink(pb::Unlink { parent: parent.0, name: name.to_bytes() }),
        Op::Rmdir { parent, name } => WireOp::Rmdir(pb::Rmdir { parent: parent.0, name: name.to_bytes() }),
        Op::Rename { parent, name, new_parent, new_name, mode } => WireOp::Rename(pb::Rename {
            parent: parent.0,
            name: name.to_bytes(),
            new_parent: new_parent.0,
            new_name: new_name.to_bytes(),
            mode: rename_mode(*mode).into(),
        }),
        Op::Setattr { ino, set } => WireOp::Setattr(pb::Setattr { ino: ino.0, set: set_attr(set) }),
        Op::Truncate { ino, size, set, opened } => {
            WireOp::Truncate(pb::Truncate { ino: ino.0, size: *size, set: set_attr(set), opened: *opened })
        }
        Op::Commit(commit) => WireOp::Commit(pb::Commit {
            ino: commit.ino.0,
            extents: commit.extents.iter().map(extent).collect(),
            size_at_least: commit.size_at_least,
            mtime: commit.mtime.map(time),
            set: set_attr(&commit.set),
            clear_suid: commit.clear_suid,
        }),
        Op::Allocate { ino, mode, offset, len } => {
            WireOp::Allocate(pb::Allocate { ino: ino.0, mode: allocate_mode(*mode).into(), offset: *offset, len: *len })
        }
        Op::CopyRange { source_volume, source, source_offset, target, target_offset, len } => {
            WireOp::CopyRange(pb::CopyRange {
                source_volume: source_volume.0,
                source: source.0,
                source_offset: *source_offset,
                target: target.0,
                target_offset: *target_offset,
                len: *len,
            })
        }
        Op::CopyFromSnapshot { epoch, source, offset, target, len } => WireOp::CopyFromSnapshot(pb::CopyFromSnapshot {
            epoch: epoch.0,
            source: source.0,
            offset: *offset,
            target: target.0,
            len: *len,
        }),
        Op::SetXattr { ino, name, value, mode } => WireOp::SetXattr(pb::SetXattr {
            ino: ino.0,
            name: name.to_bytes(),
            value: value.clone(),
            mode: xattr_mode(*mode).into(),
        }),
        Op::RemoveXattr { ino, name } => WireOp::RemoveXattr(pb::RemoveXattr { ino: ino.0, name: name.to_bytes() }),
        Op::MakeJunction { parent, name, slot } => WireOp::MakeJunction(pb::MakeJunction {
            parent: parent.0,
            name: name.to_bytes(),
            slot: Some(slot_ref(*slot)),
        }),
        Op::RemoveJunction { parent, name } => {
            WireOp::RemoveJunction(pb::RemoveJunction { parent: parent.0, name: name.to_bytes() })
        }
        Op::Accessed { reads } => WireOp::Accessed(pb::Accessed { reads: reads.iter().map(access).collect() }),
        Op::Lease { dir, numbers } => WireOp::Lease(pb::Lease { dir: dir.0, numbers: *numbers }),
        Op::Lock { ino, held, alone } => {
            WireOp::Locks(pb::StateLocks { ino: ino.0, held: held.iter().map(lock).collect(), alone: *alone })
        }
        Op::Share { dirs } => WireOp::Share(pb::Share { dirs: dirs.iter().map(|dir| dir.0).collect() }),
        Op::LeaseForRemoval { dirs } => {
            WireOp::LeaseForRemoval(pb::LeaseForRemoval { dirs: dirs.iter().map(|dir| dir.0).collect() })
        }
        Op::Held { items, give_up } => WireOp::Held(pb::Held {
            items: codec::encode_held(items),
            give_up: give_up.iter().map(|dir| dir.0).collect(),
        }),
        Op::TakeSnapshot { name, id, also } => WireOp::TakeSnapshot(pb::TakeSnapshot {
            name: name.to_bytes(),
            id: *id,
            also: also.iter().map(|volume| volume.0).collect(),
        }),
        Op::DropSnapshot { name } => WireOp::DropSnapshot(pb::DropSnapshot { name: name.to_bytes() }),
        Op::ProtectSnapshot { name, on } => {
            WireOp::ProtectSnapshot(pb::ProtectSnapshot { name: name.to_bytes(), on: *on })
        }
        Op::ScheduleSnapshots { schedule: of } => WireOp::ScheduleSnapshots(schedule(*of)),
        Op::SettleClone => WireOp::SettleClone(pb::SettleClone {}),
        Op::Switch(of) => WireOp::Switch(switch(of)),
        Op::Switches { switches: of, unchanged } => WireOp::Switches(switches(of, *unchanged)),
        Op::Revise { dir } => WireOp::Revise(pb::Revise { dir: dir.0 }),
        Op::RmdirUnless { parent, name, dir, xattr, value } => WireOp::RmdirUnless(pb::RmdirUnless {
            parent: parent.0,
            name: name.to_bytes(),
            dir: dir.0,
            xattr: xattr.to_bytes(),
            value: value.clone(),
        }),
        Op::SwapAcl { ino, entry, is_default, old, new } => WireOp::SwapAcl(pb::SwapAcl {
            ino: ino.0,
            entry: entry.clone(),
            is_default: *is_default,
            old: old.clone(),
            new: new.clone(),
        }),
        Op::NoteRestored { ino, epoch, original } => {
            WireOp::NoteRestored(pb::NoteRestored { ino: ino.0, epoch: epoch.0, original: original.0 })
        }
        Op::PinFor { id, dir } => WireOp::PinFor(pb::PinFor { id: *id, dir: dir.0 }),
        Op::Seal { dir, entries } => WireOp::Seal(pb::Seal { dir: dir.0, entries: seal_entries(entries) }),
        Op::PutFiles { dir, mode, files: of } => {
            WireOp::PutFiles(pb::PutFiles { dir: dir.0, mode: (*mode).into(), files: files(of) })
        }
        Op::Discard { dir } => WireOp::Discard(pb::Discard { dir: dir.0 }),
        Op::BeginLedger { dir, note } => WireOp::BeginLedger(pb::BeginLedger { dir: dir.0, note: note.clone() }),
        Op::EndLedger { dir } => WireOp::EndLedger(pb::EndLedger { dir: dir.0 }),
        Op::Label { dir, policy, attach } => {
            WireOp::Label(pb::Label { dir: dir.0, policy: policy.clone(), attach: *attach })
        }
        Op::Reserve { dir, numbers, room: Room { bytes, inodes } } => {
            WireOp::Reserve(pb::Reserve { dir: dir.0, numbers: *numbers, bytes: *bytes, inodes: *inodes })
        }
        Op::Pin { id } => WireOp::Pin(pb::Pin { id: *id }),
        Op::Unpin { uid, id } => WireOp::Unpin(pb::Unpin { uid: *uid, id: *id }),
        Op::Mirror(op) => WireOp::Mirror(codec::encode_mirror(op)),
    }
}

fn parse_op(wire: WireOp) -> Result<Op, Refusal> {
    Ok(match wire {
        WireOp::Mkdir(pb::Mkdir { parent, name, mode }) => {
            Op::Mkdir { parent: parse_ino(parent)?, name: Name::parse(name)?, mode: parse_mode(mode)? }
        }
        WireOp::Tmpfile(pb::Tmpfile { parent, mode }) => {
            Op::Tmpfile { parent: parse_ino(parent)?, mode: parse_mode(mode)? }
        }
        WireOp::Create(pb::Create { parent, name, mode, exclusive }) => {
            Op::Create { parent: parse_ino(parent)?, name: Name::parse(name)?, mode: parse_mode(mode)?, exclusive }
        }
        WireOp::Mknod(pb::Mknod { parent, name, kind, mode, rdev }) => Op::Mknod {
            parent: parse_ino(parent)?,
            name: Name::parse(name)?,
            kind: parse_kind(kind)?,
            mode: parse_mode(mode)?,
            rdev,
        },
        WireOp::Symlink(pb::Symlink { parent, name, target }) => {
            Op::Symlink { parent: parse_ino(parent)?, name: Name::parse(name)?, target: parse_target(target)? }
        }
        WireOp::Link(pb::Link { ino, parent, name }) => {
            Op::Link { ino: parse_ino(ino)?, parent: parse_ino(parent)?, name: Name::parse(name)? }
        }
        WireOp::Unlink(pb::Unlink { parent, name }) => {
            Op::Unlink { parent: parse_ino(parent)?, name: Name::parse(name)? }
        }
        WireOp::Rmdir(pb::Rmdir { parent, name }) => Op::Rmdir { parent: parse_ino(parent)?, name: Name::parse(name)? },
        WireOp::Rename(pb::Rename { parent, name, new_parent, new_name, mode }) => Op::Rename {
            parent: parse_ino(parent)?,
            name: Name::parse(name)?,
            new_parent: parse_ino(new_parent)?,
            new_name: Name::parse(new_name)?,
            mode: parse_rename_mode(mode)?,
        },
        WireOp::Setattr(pb::Setattr { ino, set }) => Op::Setattr { ino: parse_ino(ino)?, set: parse_set_attr(set)? },
        WireOp::Truncate(pb::Truncate { ino, size, set, opened }) => {
            Op::Truncate { ino: parse_ino(ino)?, size: parse_size(size)?, set: parse_set_attr(set)?, opened }
        }
        WireOp::Commit(commit) => Op::Commit(parse_commit(commit)?),
        WireOp::Allocate(pb::Allocate { ino, mode, offset, len }) => {
            Op::Allocate { ino: parse_ino(ino)?, mode: parse_allocate_mode(mode)?, offset, len }
        }
        WireOp::CopyRange(pb::CopyRange { source_volume, source, source_offset, target, target_offset, len }) => {
            Op::CopyRange {
                source_volume: VolumeId(source_volume),
                source: parse_ino(source)?,
                source_offset,
                target: parse_ino(target)?,
                target_offset,
                len,
            }
        }
        WireOp::CopyFromSnapshot(pb::CopyFromSnapshot { epoch, source, offset, target, len }) => {
            let epoch = Epoch(epoch);
            Op::CopyFromSnapshot { epoch, source: parse_ino(source)?, offset, target: parse_ino(target)?, len }
        }
        WireOp::SetXattr(pb::SetXattr { ino, name, value, mode }) => {
            let ino = parse_ino(ino)?;
            let name = XattrName::parse(name)?;
            if value.len() > MAX_XATTR_VALUE {
                return Err(Refusal::XattrTooBig { len: value.len() as u64 });
            }
            Op::SetXattr { ino, name, value, mode: parse_xattr_mode(mode)? }
        }
        WireOp::RemoveXattr(pb::RemoveXattr { ino, name }) => {
            Op::RemoveXattr { ino: parse_ino(ino)?, name: XattrName::parse(name)? }
        }
        WireOp::MakeJunction(pb::MakeJunction { parent, name, slot }) => {
            Op::MakeJunction { parent: parse_ino(parent)?, name: Name::parse(name)?, slot: parse_slot_ref(slot)? }
        }
        WireOp::RemoveJunction(pb::RemoveJunction { parent, name }) => {
            Op::RemoveJunction { parent: parse_ino(parent)?, name: Name::parse(name)? }
        }
        WireOp::Accessed(pb::Accessed { reads }) => {
            Op::Accessed { reads: reads.into_iter().map(parse_access).collect::<Result<_, _>>()? }
        }
        WireOp::Lease(pb::Lease { dir, numbers }) => Op::Lease { dir: parse_ino(dir)?, numbers },
        WireOp::Locks(pb::StateLocks { ino, held, alone }) => {
            Op::Lock { ino: parse_ino(ino)?, held: parse_lock_set(held)?, alone }
        }
        WireOp::Share(pb::Share { dirs }) => {
            Op::Share { dirs: dirs.into_iter().map(parse_ino).collect::<Result<_, _>>()? }
        }
        WireOp::LeaseForRemoval(pb::LeaseForRemoval { dirs }) => {
            Op::LeaseForRemoval { dirs: dirs.into_iter().map(parse_ino).collect::<Result<_, _>>()? }
        }
        WireOp::Held(pb::Held { items, give_up }) => Op::Held {
            items: codec::decode_held(&items)
                .map_err(|error| invalid(format!("malformed write-back batch: {error}")))?,
            give_up: give_up.into_iter().map(parse_ino).collect::<Result<_, _>>()?,
        },
        WireOp::TakeSnapshot(pb::TakeSnapshot { name, id, also }) => {
            Op::TakeSnapshot { name: Name::parse(name)?, id, also: also.into_iter().map(VolumeId).collect() }
        }
        WireOp::DropSnapshot(pb::DropSnapshot { name }) => Op::DropSnapshot { name: Name::parse(name)? },
        WireOp::ProtectSnapshot(pb::ProtectSnapshot { name, on }) => {
            Op::ProtectSnapshot { name: Name::parse(name)?, on }
        }
        WireOp::ScheduleSnapshots(of) => Op::ScheduleSnapshots { schedule: parse_schedule(of) },
        WireOp::SettleClone(pb::SettleClone {}) => Op::SettleClone,
        WireOp::Switch(of) => Op::Switch(Box::new(parse_switch(of)?)),
        WireOp::Switches(of) => parse_switches(of)?,
        WireOp::Revise(pb::Revise { dir }) => Op::Revise { dir: parse_ino(dir)? },
        WireOp::RmdirUnless(pb::RmdirUnless { parent, name, dir, xattr, value }) => Op::RmdirUnless {
            parent: parse_ino(parent)?,
            name: Name::parse(name)?,
            dir: parse_ino(dir)?,
            xattr: XattrName::parse(xattr)?,
            value,
        },
        WireOp::SwapAcl(pb::SwapAcl { ino, entry, is_default, old, new }) => {
            Op::SwapAcl { ino: parse_ino(ino)?, entry, is_default, old, new }
        }
        WireOp::NoteRestored(pb::NoteRestored { ino, epoch, original }) => {
            Op::NoteRestored { ino: parse_ino(ino)?, epoch: Epoch(epoch), original: parse_ino(original)? }
        }
        WireOp::PinFor(pb::PinFor { id, dir }) => Op::PinFor { id, dir: parse_ino(dir)? },
        WireOp::Seal(pb::Seal { dir, entries }) => {
            Op::Seal { dir: parse_ino(dir)?, entries: parse_seal_entries(entries)? }
        }
        WireOp::PutFiles(pb::PutFiles { dir, mode, files }) => {
            Op::PutFiles { dir: parse_ino(dir)?, mode: parse_mode(mode)?, files: parse_files(files)? }
        }
        WireOp::Discard(pb::Discard { dir }) => Op::Discard { dir: parse_ino(dir)? },
        WireOp::BeginLedger(pb::BeginLedger { dir, note }) => {
            Op::BeginLedger { dir: parse_ino(dir)?, note: parse_note(note)? }
        }
        WireOp::EndLedger(pb::EndLedger { dir }) => Op::EndLedger { dir: parse_ino(dir)? },
        WireOp::Label(pb::Label { dir, policy, attach }) => Op::Label { dir: parse_ino(dir)?, policy, attach },
        WireOp::Reserve(pb::Reserve { dir, numbers, bytes, inodes }) => {
            Op::Reserve { dir: parse_ino(dir)?, numbers, room: Room { bytes, inodes } }
        }
        WireOp::Pin(pb::Pin { id }) => Op::Pin { id },
        WireOp::Unpin(pb::Unpin { uid, id }) => Op::Unpin { uid, id },
        WireOp::Mirror(op) => Op::Mirror(
            codec::decode_mirror(&op).map_err(|error| invalid(format!("malformed mirror operation: {error}")))?,
        ),
    })
}

fn parse_commit(wire: pb::Commit) -> Result<Commit, Refusal> {
    if wire.extents.len() > MAX_COMMIT_EXTENTS {
        return Err(Refusal::TooLarge {
            what: "list of extents in a commit".into(),
            size: wire.extents.len() as u64,
            limit: MAX_COMMIT_EXTENTS as u64,
        });
    }
    Ok(Commit {
        ino: parse_ino(wire.ino)?,
        extents: wire.extents.into_iter().map(parse_extent).collect::<Result<_, _>>()?,
        size_at_least: parse_size(wire.size_at_least)?,
        mtime: wire.mtime.map(parse_time).transpose()?,
        set: parse_set_attr(wire.set)?,
        clear_suid: wire.clear_suid,
    })
}

fn access(read: &Access) -> pb::AccessTime {
    pb::AccessTime { ino: read.ino.0, was: Some(time(read.was)), time: Some(time(read.time)) }
}

fn parse_access(wire: pb::AccessTime) -> Result<Access, Refusal> {
    Ok(Access {
        ino: parse_ino(wire.ino)?,
        was: parse_time(need(wire.was, "was")?)?,
        time: parse_time(need(wire.time, "time")?)?,
    })
}

fn parse_size(size: u64) -> Result<u64, Refusal> {
    if size > MAX_FILE { Err(Refusal::FileTooBig { size }) } else { Ok(size) }
}

pub(super) fn parse_target(target: Bytes) -> Result<Bytes, Refusal> {
    if target.is_empty() || target.contains(&0) {
        return Err(invalid("a symbolic link's target must not be empty or contain NUL"));
    }
    if target.len() > MAX_SYMLINK {
        return Err(Refusal::NameTooLong { len: target.len() as u64 });
    }
    Ok(target)
}

fn rename_mode(mode: RenameMode) -> pb::RenameMode {
    match mode {
        RenameMode::Replace => pb::RenameMode::Replace,
        RenameMode::NoReplace => pb::RenameMode::NoReplace,
        RenameMode::Exchange => pb::RenameMode::Exchange,
        RenameMode::Whiteout => pb::RenameMode::Whiteout,
        RenameMode::WhiteoutNoReplace => pb::RenameMode::WhiteoutNoReplace,
    }
}

fn parse_rename_mode(wire: i32) -> Result<RenameMode, Refusal> {
    match pb::RenameMode::try_from(wire) {
        Ok(pb::RenameMode::Replace) => Ok(RenameMode::Replace),
        Ok(pb::RenameMode::NoReplace) => Ok(RenameMode::NoReplace),
        Ok(pb::RenameMode::Exchange) => Ok(RenameMode::Exchange),
        Ok(pb::RenameMode::Whiteout) => Ok(RenameMode::Whiteout),
        Ok(pb::RenameMode::WhiteoutNoReplace) => Ok(RenameMode::WhiteoutNoReplace),
        Err(_) => Err(invalid(format!("unknown rename mode {wire}"))),
    }
}

fn allocate_mode(mode: AllocateMode) -> pb::AllocateMode {
    match mode {
        AllocateMode::Reserve => pb::AllocateMode::Reserve,
        AllocateMode::ReserveKeepSize => pb::AllocateMode::ReserveKeepSize,
        AllocateMode::PunchHole => pb::AllocateMode::PunchHole,
        AllocateMode::ZeroRange => pb::AllocateMode::ZeroRange,
        AllocateMode::ZeroRangeKeepSize => pb::AllocateMode::ZeroRangeKeepSize,
    }
}

fn parse_allocate_mode(wire: i32) -> Result<AllocateMode, Refusal> {
    match pb::AllocateMode::try_from(wire) {
        Ok(pb::AllocateMode::Reserve) => Ok(AllocateMode::Reserve),
        Ok(pb::AllocateMode::ReserveKeepSize) => Ok(AllocateMode::ReserveKeepSize),
        Ok(pb::AllocateMode::PunchHole) => Ok(AllocateMode::PunchHole),
        Ok(pb::AllocateMode::ZeroRange) => Ok(AllocateMode::ZeroRange),
        Ok(pb::AllocateMode::ZeroRangeKeepSize) => Ok(AllocateMode::ZeroRangeKeepSize),
        Err(_) => Err(invalid(format!("unknown fallocate mode {wire}"))),
    }
}

fn xattr_mode(mode: XattrMode) -> pb::XattrMode {
    match mode {
        XattrMode::Set => pb::XattrMode::Set,
        XattrMode::Create => pb::XattrMode::Create,
        XattrMode::Replace => pb::XattrMode::Replace,
    }
}

fn parse_xattr_mode(wire: i32) -> Result<XattrMode, Refusal> {
    match pb::XattrMode::try_from(wire) {
        Ok(pb::XattrMode::Set) => Ok(XattrMode::Set),
        Ok(pb::XattrMode::Create) => Ok(XattrMode::Create),
        Ok(pb::XattrMode::Replace) => Ok(XattrMode::Replace),
        Err(_) => Err(invalid(format!("unknown setxattr mode {wire}"))),
    }
}
