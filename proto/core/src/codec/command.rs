//! Encoding of log entries and their commands.

use super::wire::{Code, CodecError, Reader, Tagged, Writer, code_enum, code_new, code_struct};
use crate::entry::{Caller, Command, Cred, Entry};
use crate::ids::{
    ChunkId, ClientId, Epoch, GroupId, Incarnation, Ino, NodeId, PgEpoch, PgId, PrincipalId, ReplicaId, Seq, SiteId,
    SlotId, SpaceId, TenantId, ViewId, VolumeId,
};
use crate::level::FeatureLevel;
use crate::name::{Name, XattrName};
use crate::namespace::atime::Access;
use crate::namespace::clone::GovernedClone;
use crate::namespace::compact::Piece;
use crate::namespace::fence::{Fence, FencedCommand};
use crate::namespace::inode::{Extent, ExtentBody, Kind, SlotRef};
use crate::namespace::lease::LeaseInvalidation;
use crate::namespace::lock::{Lock, LockKind, LockSet};
use crate::namespace::op::{AllocateMode, Commit, Op, RenameMode, SetAttr, SetTime, WriteBackItem, XattrMode};
use crate::namespace::relocate::Move;
use crate::namespace::step::Step;
use crate::namespace::switch::{Expect, FileMetadata, Revision, Source, Switch};
use crate::namespace::volume::AttachVolume;
use crate::span::Span;
use crate::time::Timestamp;

code_new!(
    SiteId,
    NodeId,
    Incarnation,
    GroupId,
    VolumeId,
    SpaceId,
    SlotId,
    Ino,
    ViewId,
    ClientId,
    PgId,
    PgEpoch,
    Epoch,
    Seq,
    PrincipalId,
    TenantId,
    FeatureLevel,
);
code_struct!(ReplicaId { node, incarnation });
code_struct!(ChunkId { client, counter });
code_struct!(SlotRef { space, slot });

impl Code for Timestamp {
    fn put(&self, out: &mut Writer) {
        self.secs.put(out);
        self.nanos.put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let time = Timestamp { secs: Code::take(from)?, nanos: Code::take(from)? };
        if time.nanos < 1_000_000_000 { Ok(time) } else { Err(CodecError::Invalid("time")) }
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        Timestamp { secs: rng.number() as i64, nanos: rng.below(1_000_000_000) as u32 }
    }
}

impl Code for Name {
    fn put(&self, out: &mut Writer) {
        self.to_bytes().put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Name::parse(bytes::Bytes::take(from)?).map_err(|_| CodecError::Invalid("name"))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        Name::parse(format!("name {}", rng.below(100)).into_bytes()).expect("a valid name")
    }
}

impl Code for XattrName {
    fn put(&self, out: &mut Writer) {
        self.to_bytes().put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        XattrName::parse(bytes::Bytes::take(from)?).map_err(|_| CodecError::Invalid("attribute name"))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        XattrName::parse(format!("user.{}", rng.below(100)).into_bytes()).expect("a valid name")
    }
}

code_struct!(Entry { time, caller, command });
code_struct!(Caller { client, space, seq, acked_below, cred });
code_struct!(Cred { uid, gid, gids, pid, umask, principal, tenant });
code_enum!(Command {
    1 => Site(command),
    2 => OpenSession { client, space },
    3 => EndSession { client, space },
    4 => AttachVolume(attach),
    5 => Op { volume, op },
    6 => Step(step),
    7 => RaiseFeatureLevel(level),
    8 => SetQuota { volume, max_bytes, max_inodes },
    9 => Revoke { volume, dir, client },
    10 => Announced { volume, op, notice, told },
    50 => Mark(mark),
    70 => NameNoneBelow { client, space, counter },
    80 => OwnSession { client, space, owner },
    130 => CloneVolume { volume, from },
    131 => SetSoftLimits { volume, bytes, inodes },
    132 => Fenced(fenced),
});
code_struct!(LeaseInvalidation { dirs, files });
code_struct!(AttachVolume { volume, space, mode, uid, gid });
code_enum!(Step {
    1 => ReapOrphans { volume, inos },
    2 => FinishCut { volume, ino },
    3 => ForgetFreed { space, chunks },
    50 => DropVolume { volume },
    70 => Compact { volume, ino, chunk, pg, pieces },
    120 => FreePast { volume },
    130 => Settle { volume },
    131 => Fence { volume, map_version },
    132 => SwapSettings { promoted, former, map_version },
    140 => NoteRestrictions { volume, cursor },
    170 => RemoveSessions { sessions },
    180 => SkipInodes { volumes, random },
    181 => Relocate { volume, moves },
    182 => Rebind { volume, change },
    183 => Restrict { volume, list },
    115 => EraseFiles { volume, files },
    247 => Comment { volume, dir, comment },
    116 => KeepTombstone(tombstone),
    190 => Image(step),
    200 => Mirror { volume, step },
    210 => Locate { space, step },
    211 => NoteLoss(loss),
    220 => RewindClock,
    235 => IndexNames,
    121 => HoldSnapshot { volume, hold },
    122 => EndHold { volume, hold },
    133 => CloneGoverned(clone),
    184 => FollowMoves { volume, step },
});
code_struct!(GovernedClone { volume, slot, from, bounds });
code_struct!(Piece { offset, len, sum });
code_struct!(Move { record, from, to, pg });
code_struct!(Fence { map_version, swapped_at, kept_quotas });

/// The tag of [`Command::Fenced`].
const FENCED: u8 = 132;

impl Code for FencedCommand {
    fn put(&self, out: &mut Writer) {
        self.map_version.put(out);
        self.command.put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let map_version = Code::take(from)?;
        // Checked before decoding: nested commands could overflow the stack.
        if from.peek() == Some(FENCED) {
            return Err(CodecError::Invalid("fenced command"));
        }
        Ok(FencedCommand { map_version, command: Code::take(from)? })
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        let op = Op::Unlink { parent: Code::any(rng), name: Code::any(rng) };
        FencedCommand { map_version: Code::any(rng), command: Command::Op { volume: Code::any(rng), op } }
    }
}

code_enum!(Op {
    1 => Mkdir { parent, name, mode },
    2 => Create { parent, name, mode, exclusive },
    3 => Mknod { parent, name, kind, mode, rdev },
    4 => Symlink { parent, name, target },
    5 => Link { ino, parent, name },
    6 => Unlink { parent, name },
    7 => Rmdir { parent, name },
    8 => Rename { parent, name, new_parent, new_name, mode },
    9 => Setattr { ino, set },
    10 => Truncate { ino, size, set, opened },
    11 => Commit(commit),
    12 => Allocate { ino, mode, offset, len },
    13 => CopyRange { source_volume, source, source_offset, target, target_offset, len },
    14 => SetXattr { ino, name, value, mode },
    15 => RemoveXattr { ino, name },
    16 => MakeJunction { parent, name, slot },
    17 => RemoveJunction { parent, name },
    18 => Lease { dir, numbers },
    19 => Held { items, give_up },
    20 => Share { dirs },
    90 => Tmpfile { parent, mode },
    91 => Accessed { reads },
    100 => Lock { ino, held, alone },
    120 => TakeSnapshot { name, id, also },
    121 => DropSnapshot { name },
    122 => ProtectSnapshot { name, on },
    123 => ScheduleSnapshots { schedule },
    130 => SettleClone,
    150 => Switch(switch),
    151 => Seal { dir, entries },
    152 => Discard { dir },
    153 => BeginLedger { dir, note },
    154 => EndLedger { dir },
    155 => Pin { id },
    156 => Unpin { uid, id },
    157 => PutFiles { dir, mode, files },
    158 => Switches { switches, unchanged },
    159 => Revise { dir },
    160 => Label { dir, policy, attach },
    161 => Reserve { dir, numbers, room },
    170 => RmdirUnless { parent, name, dir, xattr, value },
    171 => PinFor { id, dir },
    231 => SwapAcl { ino, entry, is_default, old, new },
    232 => NoteRestored { ino, epoch, original },
    190 => CopyFromSnapshot { epoch, source, offset, target, len },
    200 => Mirror(op),
    210 => LeaseForRemoval { dirs },
});
code_struct!(Switch { parent, name, expect, source, note });
code_enum!(Expect { 1 => Any, 2 => Absent, 3 => Entry(revision), 4 => Directory(revision) });
code_enum!(Source {
    1 => Nothing,
    2 => Entry { parent, name },
    3 => Unnamed { ino, metadata },
    4 => Inline { data, mode, metadata },
    5 => Symlink { target },
});
code_struct!(FileMetadata { digest, xattrs });
code_struct!(Revision { ino, version });

impl Code for WriteBackItem {
    fn put(&self, out: &mut Writer) {
        let WriteBackItem { root, new_ino, time, cred, op } = self;
        root.put(out);
        new_ino.put(out);
        time.put(out);
        cred.put(out);
        op.put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (root, new_ino) = Code::take(from)?;
        let (time, cred) = Code::take(from)?;
        // Checked before decoding: nested batches could overflow the stack.
        if from.peek() == Some(Op::Held { items: Vec::new(), give_up: Vec::new() }.tag()) {
            return Err(CodecError::Invalid("write-back operation"));
        }
        Ok(WriteBackItem { root, new_ino, time, cred, op: Code::take(from)? })
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        let op = Op::Unlink { parent: Code::any(rng), name: Code::any(rng) };
        WriteBackItem { root: Code::any(rng), new_ino: Code::any(rng), time: Code::any(rng), cred: Code::any(rng), op }
    }
}

code_enum!(LockKind { 1 => Range, 2 => Whole, 3 => End });
code_struct!(Span { start, end });
code_struct!(Lock { kind, owner, span, write, pid });

impl Code for LockSet {
    fn put(&self, out: &mut Writer) {
        out.count(self.len());
        self.iter().for_each(|lock| lock.put(out));
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        LockSet::parse(Code::take(from)?).ok_or(CodecError::Invalid("list of locks"))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        let mut set = LockSet::default();
        for _ in 0..rng.below(4) {
            let start = rng.below(50);
            let span = Span { start, end: start + 1 + rng.below(50) };
            set.set(Lock { owner: rng.below(3), span, ..Code::any(rng) });
        }
        set
    }
}

code_enum!(RenameMode { 1 => Replace, 2 => NoReplace, 3 => Exchange, 4 => Whiteout, 5 => WhiteoutNoReplace });
code_struct!(SetAttr { mode, uid, gid, atime, mtime, ctime });
code_struct!(Access { ino, was, time });
code_enum!(SetTime { 1 => Now, 2 => To(time) });
code_struct!(Commit { ino, extents, size_at_least, mtime, set, clear_suid });
code_enum!(AllocateMode { 1 => Reserve, 2 => ReserveKeepSize, 3 => PunchHole, 4 => ZeroRange, 5 => ZeroRangeKeepSize });
code_enum!(XattrMode { 1 => Set, 2 => Create, 3 => Replace });

code_enum!(Kind { 1 => File, 2 => Directory, 3 => Symlink, 4 => Fifo, 5 => Socket, 6 => CharDevice, 7 => BlockDevice });
code_struct!(Extent { offset, len, body });
code_enum!(ExtentBody { 1 => Chunk { chunk, pg, at, chunk_len }, 2 => Inline(bytes), 3 => Zero });
