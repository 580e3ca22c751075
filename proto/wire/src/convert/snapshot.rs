//! Conversions of snapshots, schedules and snapshot diffs.

use bytes::Bytes;
use weft_core::ids::Epoch;
use weft_core::name::Name;
use weft_core::namespace::inode::Dirent;
use weft_core::namespace::query::Answer;
use weft_core::namespace::snapshot::{ChangedInode, ChangedName, Changes, Schedule, Snapshot, Target};
use weft_core::refusal::Refusal;

use super::attr::{attr, kind, parse_attr, parse_kind, parse_slot_ref, parse_time, slot_ref, time};
use super::ids::parse_ino;
use super::need;
use crate::pb::{self, entry_target::What};

pub(super) fn snapshot(snapshot: &Snapshot) -> pb::Snapshot {
    let Snapshot { id, epoch, name, made, protected, bytes, inodes, before } = snapshot;
    pb::Snapshot {
        id: *id,
        epoch: epoch.0,
        name: name.to_bytes(),
        made: Some(time(*made)),
        protected: *protected,
        bytes: *bytes,
        inodes: *inodes,
        before: before.0,
    }
}

pub(super) fn parse_snapshot(wire: pb::Snapshot) -> Result<Snapshot, Refusal> {
    Ok(Snapshot {
        id: wire.id,
        epoch: Epoch(wire.epoch),
        name: Name::parse(wire.name)?,
        made: parse_time(need(wire.made, "a time")?)?,
        protected: wire.protected,
        bytes: wire.bytes,
        inodes: wire.inodes,
        before: Epoch(wire.before),
    })
}

pub(super) fn schedule(schedule: Schedule) -> pb::SnapshotSchedule {
    let Schedule { hourly, daily, weekly, monthly } = schedule;
    pb::SnapshotSchedule { hourly, daily, weekly, monthly }
}

pub(super) fn parse_schedule(wire: pb::SnapshotSchedule) -> Schedule {
    let pb::SnapshotSchedule { hourly, daily, weekly, monthly } = wire;
    Schedule { hourly, daily, weekly, monthly }
}

pub(super) fn changes(changes: &Changes, next: &Bytes) -> pb::Changes {
    let name = |name: &ChangedName| pb::ChangedName {
        dir: name.dir.0,
        name: name.name.to_bytes(),
        was: name.was.map(target),
        is: name.is.map(target),
    };
    let inode = |inode: &ChangedInode| pb::ChangedInode {
        was: Some(attr(&inode.was)),
        is: Some(attr(&inode.is)),
        dir: inode.dir.0,
    };
    pb::Changes {
        names: changes.names.iter().map(name).collect(),
        inodes: changes.inodes.iter().map(inode).collect(),
        next: next.clone(),
    }
}

pub(super) fn parse_changes(wire: pb::Changes) -> Result<Answer, Refusal> {
    let name = |wire: pb::ChangedName| -> Result<ChangedName, Refusal> {
        Ok(ChangedName {
            dir: parse_ino(wire.dir)?,
            name: Name::parse(wire.name)?,
            was: wire.was.map(parse_target).transpose()?,
            is: wire.is.map(parse_target).transpose()?,
        })
    };
    let inode = |wire: pb::ChangedInode| -> Result<ChangedInode, Refusal> {
        Ok(ChangedInode { was: parse_attr(wire.was)?, is: parse_attr(wire.is)?, dir: parse_ino(wire.dir)? })
    };
    let changes = Changes {
        names: wire.names.into_iter().map(name).collect::<Result<_, _>>()?,
        inodes: wire.inodes.into_iter().map(inode).collect::<Result<_, _>>()?,
    };
    Ok(Answer::Changes { changes, next: wire.next })
}

fn target(target: Target) -> pb::EntryTarget {
    let Target { dirent, size, in_both } = target;
    let what = match dirent {
        Dirent::Inode { ino, kind: of } => What::Inode(pb::EntryInode { ino: ino.0, kind: kind(of).into() }),
        Dirent::Junction(slot) => What::Junction(slot_ref(slot)),
    };
    pb::EntryTarget { what: Some(what), size, in_both }
}

fn parse_target(wire: pb::EntryTarget) -> Result<Target, Refusal> {
    let dirent = match need(wire.what, "a directory entry's target")? {
        What::Inode(pb::EntryInode { ino, kind }) => Dirent::Inode { ino: parse_ino(ino)?, kind: parse_kind(kind)? },
        What::Junction(slot) => Dirent::Junction(parse_slot_ref(Some(slot))?),
    };
    Ok(Target { dirent, size: wire.size, in_both: wire.in_both })
}
