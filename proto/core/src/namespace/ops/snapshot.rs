//! Takes, deletes and protects snapshots. Except for pins, the caller must own the volume's root directory.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::access::{self, EXECUTE, READ};
use crate::codec;
use crate::entry::Cred;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::limits::{MAX_SNAPSHOT_VOLUMES, ORPHAN_COUNT_BATCH};
use crate::name::Name;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::lease;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{
    NONE, Schedule, Snapshot, SnapshotSummary, above, named, owner, pin_name, queue_reclaim,
};
use crate::namespace::tx::Tx;
use crate::record::{Head, Nameless};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// The retry delay for a multi-volume snapshot if another of the volumes has a pending truncation, which the leader
/// finishes in the background.
const TRUNCATION_RETRY_MS: u32 = 200;

/// Writes a constant number of records per volume, regardless of its size.
pub(super) fn take(tx: &mut Tx<'_>, name: &Name, id: u64, also: &[VolumeId]) -> Result<Outcome, Fail> {
    if also.len() >= MAX_SNAPSHOT_VOLUMES {
        let size = also.len() as u64 + 1;
        let limit = MAX_SNAPSHOT_VOLUMES as u64;
        return Err(Refusal::TooLarge { what: "the list of volumes".into(), size, limit }.into());
    }
    let others: BTreeSet<VolumeId> = also.iter().copied().filter(|volume| *volume != tx.volume).collect();
    // Prepare all volumes before taking any snapshot, so that a partial attempt changes only the orphan totals.
    let mut left = ORPHAN_COUNT_BATCH;
    for volume in others.iter().copied().chain([tx.volume]) {
        prepare(tx, volume, name, &mut left, owner)?;
    }
    for volume in others {
        add(tx, volume, name, id)?;
    }
    Ok(Outcome::Snapshot(Box::new(add(tx, tx.volume, name, id)?)))
}

/// Takes a snapshot of the transaction's volume only.
pub(crate) fn take_one(tx: &mut Tx<'_>, name: &Name, id: u64) -> Result<Snapshot, Fail> {
    let mut left = ORPHAN_COUNT_BATCH;
    prepare(tx, tx.volume, name, &mut left, owner)?;
    add(tx, tx.volume, name, id)
}

/// Takes a protected snapshot for a user who need not own the volume.
pub(super) fn pin(tx: &mut Tx<'_>, id: u64) -> Result<Outcome, Fail> {
    take_pin(tx, id, |view, volume, cred| {
        Ok(access::may(cred, &records::inode(view, volume, Ino::ROOT)?, READ | EXECUTE)?)
    })
}

/// Takes a pin for a user who has data of their own in the volume, or may read something that is shared.
pub(super) fn pin_for(tx: &mut Tx<'_>, id: u64, ino: Ino) -> Result<Outcome, Fail> {
    let inode = tx.any_inode(ino)?;
    let is_shared = inode.acl.is_some() && access::may(tx.cred, &inode, READ).is_ok();
    if !is_shared && !access::owns(tx.cred, tx.directory(ino)?.uid) {
        return Err(Refusal::Denied.into());
    }
    take_pin(tx, id, |view, volume, cred| Ok(access::may(cred, &records::inode(view, volume, Ino::ROOT)?, EXECUTE)?))
}

fn take_pin(tx: &mut Tx<'_>, id: u64, may: Permission) -> Result<Outcome, Fail> {
    let name = pin_name(tx.cred.uid, id);
    let mut left = ORPHAN_COUNT_BATCH;
    prepare(tx, tx.volume, &name, &mut left, may)?;

    let taken = Snapshot { protected: true, ..add(tx, tx.volume, &name, id)? };
    tx.out.put(keys::snapshot(tx.volume, taken.epoch), codec::encode(&taken));
    Ok(Outcome::Snapshot(Box::new(taken)))
}

pub(super) fn unpin(tx: &mut Tx<'_>, uid: u32, id: u64) -> Result<Outcome, Fail> {
    if tx.cred.uid != uid {
        owner(&tx.out, tx.volume, tx.cred)?;
    }
    let name = pin_name(uid, id);
    let gone = own(tx, &name)?;
    delete(tx, &gone)
}

/// The permission check for taking a snapshot.
type Permission = fn(&dyn View, VolumeId, &Cred) -> Result<(), Fail>;

fn head_of(tx: &Tx<'_>, volume: VolumeId) -> Result<Head, Fail> {
    if volume == tx.volume { Ok(tx.head.clone()) } else { records::head(&tx.out, volume) }
}

fn put_head(tx: &mut Tx<'_>, volume: VolumeId, head: Head) {
    if volume == tx.volume {
        tx.head = head;
    } else {
        tx.out.put(keys::head(volume), codec::encode(&head));
    }
}

/// Checks that the snapshot can be taken now, and starts accounting for unlinked inodes, which snapshots exclude.
fn prepare(tx: &mut Tx<'_>, volume: VolumeId, name: &Name, left: &mut usize, may: Permission) -> Result<(), Fail> {
    let head = head_of(tx, volume)?;
    // The mirror check in the dispatcher covers only the first volume.
    if volume != tx.volume && head.shown > NONE {
        return Err(Refusal::Mirrored.into());
    }
    let seen = tx.seen(volume)?;
    may(&seen, volume, tx.cred)?;
    // The snapshot must include acknowledged write-backs, so recall the write leases first.
    if let Some(dir) = lease::first_write_leased(&tx.out, volume)? {
        return Err(Refusal::Leased { volume, dir }.into());
    }
    match named(&tx.out, volume, name) {
        Ok(_) => return Err(Refusal::SnapshotExists { name: name.to_string() }.into()),
        Err(Fail::Refused(Refusal::NoSnapshot { .. })) => {}
        Err(fail) => return Err(fail),
    }
    // Extents past a pending truncation are dead. A snapshot must not retain them, nor a clone count them.
    if let Some(ino) = first_pending_truncation(&seen, volume)? {
        return Err(match volume == tx.volume {
            true => Refusal::CutPending { ino }.into(),
            false => Refusal::Busy { retry_after_ms: TRUNCATION_RETRY_MS }.into(),
        });
    }
    let known = head.nameless.unwrap_or_default();
    if known.below == Nameless::ALL {
        return Ok(());
    }
    let (known, next) = count_orphans(&tx.out, &seen, volume, known, left)?;
    put_head(tx, volume, Head { nameless: Some(known), ..head });
    match next {
        Some(ino) => Err(Fail::Unfinished(Refusal::CutPending { ino })),
        None => Ok(()),
    }
}

/// Resumes totalling the unlinked inodes. Also returns the next inode if the budget `left` runs out.
fn count_orphans(
    view: &dyn View,
    seen: &dyn View,
    volume: VolumeId,
    known: Nameless,
    left: &mut usize,
) -> Result<(Nameless, Option<Ino>), ViewError> {
    let Nameless { below, mut inodes, mut bytes } = known;
    let mut next = None;
    records::scan(view, keys::orphans_of(volume, below), |key, _| {
        let ino = Ino(keys::two_ids(key).map_err(|err| damaged(key, &err))?.1);
        if *left == 0 {
            next = Some(ino);
            return Ok(ControlFlow::Break(()));
        }
        *left -= 1;
        inodes += 1;
        bytes += records::named_inode(seen, volume, ino)?.allocated;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((Nameless { below: next.unwrap_or(Nameless::ALL), inodes, bytes }, next))
}

/// Takes the snapshot of a volume that [`prepare`] has checked.
fn add(tx: &mut Tx<'_>, volume: VolumeId, name: &Name, id: u64) -> Result<Snapshot, Fail> {
    let mut head = head_of(tx, volume)?;
    let nameless = head.nameless.unwrap_or_default();
    let kept: SnapshotSummary = records::get(&tx.out, &keys::kept(volume))?.unwrap_or_default();
    let taken = Snapshot {
        id,
        epoch: head.epoch,
        name: name.clone(),
        made: tx.now,
        protected: false,
        bytes: head.bytes - nameless.bytes,
        inodes: head.inodes - nameless.inodes,
        before: kept.newest,
    };
    tx.out.put(keys::snapshot(volume, taken.epoch), codec::encode(&taken));
    tx.out.put(keys::snapshot_name(volume, name), codec::encode(&taken.epoch));
    let kept = SnapshotSummary { newest: taken.epoch, snapshots: kept.snapshots + 1, ..kept };
    tx.out.put(keys::kept(volume), codec::encode(&kept));
    // Later changes belong to a new epoch.
    head.epoch = Epoch(head.epoch.0 + 1);
    put_head(tx, volume, head);
    Ok(taken)
}

/// The first file in the volume with a pending truncation to a non-zero size.
fn first_pending_truncation(view: &dyn View, volume: VolumeId) -> Result<Option<Ino>, ViewError> {
    let mut found = None;
    records::scan(view, keys::cuts_of(volume), |key, _| {
        let ino = Ino(keys::two_ids(key).map_err(|err| damaged(key, &err))?.1);
        found = records::inode_if(view, volume, ino)?.and_then(|inode| inode.cut_at).map(|_| ino);
        Ok(if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}

/// Looks up a snapshot that the volume took itself. A clone cannot change inherited snapshots.
fn own(tx: &Tx<'_>, name: &Name) -> Result<Snapshot, Fail> {
    let (holder, found) = named(&tx.out, tx.volume, name)?;
    if holder == tx.volume {
        return Ok(found);
    }
    let why = format!("snapshot {name} was taken of the volume that this one was cloned from, and is kept there");
    Err(Refusal::InUse { why }.into())
}

pub(crate) fn remove(tx: &mut Tx<'_>, name: &Name) -> Result<Outcome, Fail> {
    owner(&tx.out, tx.volume, tx.cred)?;
    let gone = own(tx, name)?;
    if gone.protected {
        return Err(Refusal::InUse { why: format!("snapshot {name} is protected") }.into());
    }
    delete(tx, &gone)
}

/// Makes the snapshot unreadable and frees its name immediately. Its unique records are reclaimed in the background.
fn delete(tx: &mut Tx<'_>, gone: &Snapshot) -> Result<Outcome, Fail> {
    let volume = tx.volume;
    let name = &gone.name;
    clone::guard(&tx.out, volume, Some(gone.epoch))?;
    crate::mirror::named::require_not_held(&tx.out, volume, gone)?;
    let mut kept: SnapshotSummary = records::get(&tx.out, &keys::kept(volume))?.unwrap_or_default();
    kept.snapshots -= 1;
    match above(&tx.out, volume, gone.epoch)? {
        Some(next) => {
            let next = Snapshot { before: gone.before, ..next };
            tx.out.put(keys::snapshot(volume, next.epoch), codec::encode(&next));
        }
        None => kept.newest = gone.before,
    }
    tx.out.remove(keys::snapshot(volume, gone.epoch));
    tx.out.remove(keys::snapshot_name(volume, name));
    tx.out.put(keys::kept(volume), codec::encode(&kept));
    queue_reclaim(&mut tx.out, volume, gone.epoch)?;
    Ok(Outcome::Done)
}

pub(super) fn protect(tx: &mut Tx<'_>, name: &Name, on: bool) -> Result<Outcome, Fail> {
    owner(&tx.out, tx.volume, tx.cred)?;
    let found = own(tx, name)?;
    if found.protected != on {
        let found = Snapshot { protected: on, ..found };
        tx.out.put(keys::snapshot(tx.volume, found.epoch), codec::encode(&found));
    }
    Ok(Outcome::Done)
}

pub(super) fn schedule(tx: &mut Tx<'_>, schedule: Schedule) -> Result<Outcome, Fail> {
    owner(&tx.out, tx.volume, tx.cred)?;
    let key = keys::schedule(tx.volume);
    if schedule.is_none() {
        tx.out.remove(key);
    } else {
        tx.out.put(key, codec::encode(&schedule));
    }
    Ok(Outcome::Done)
}
