//! Writes and reads the records of ended shares.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{access_acl, chain, is_named, losses, named, rights_of, stand_ins};
use crate::access::{Acl, EXECUTE, READ, WRITE, Who};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::Inode;
use crate::namespace::tx::Tx;
use crate::namespace::{names, records};
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The last rights of each entry that has ever lost some, by the volume in which they were set.
pub(super) type Record = BTreeMap<(Who, VolumeId), u8>;
/// A record as it is stored, with the closed passages among its entries.
type Stored = Vec<((Who, VolumeId), u8)>;

/// The epochs in which each entry of a record last lost rights: by a removal at the inode itself, and by any, also one
/// that a promotion has repeated. 0 is never.
pub(super) type Epochs = BTreeMap<(Who, VolumeId), (Epoch, Epoch)>;

/// In the place of an inode's name: a promotion repeats a removal.
pub(crate) const REPEATED: &[u8] = b"..";

/// In the place of rights: a [passage](super::passages) was closed, which limits no share.
const CLOSED_PASSAGE: u8 = 0x80;

/// Records a change of an access ACL. `entry` is the inode's name, or empty.
pub(crate) fn record(tx: &mut Tx<'_>, ino: Ino, entry: &Bytes, before: &Inode, new: &Acl) -> Result<(), Fail> {
    let old = access_acl(before);
    let lost = lost_rights(&old, new);
    if entry != REPEATED {
        losses::note(tx, ino, before, entry, &lost)?;
    }

    // Without a snapshot, only a backup has an older state.
    if tx.head.epoch.0 <= 1 {
        return Ok(());
    }

    let space = tx.head.space;
    let birth = Birth { ino, time: before.btime };
    let (mut record, mut passages) = parts(stored(&tx.out, space, birth)?);
    let closed = named(&old).filter(|who| old.rights(*who) == Some(EXECUTE) && new.rights(*who).unwrap_or(0) == 0);
    passages.extend(closed.map(|who| ((who, tx.volume), CLOSED_PASSAGE)));

    let entries: Vec<Who> = record.keys().map(|(who, _)| *who).chain(lost.keys().copied()).collect();
    if entries.is_empty() && passages.is_empty() {
        return Ok(());
    }

    let mut epochs = epochs(&tx.out, space, birth)?;
    for who in &entries {
        let key = (*who, tx.volume);
        if !record.contains_key(&key) {
            epochs.insert(key, (Epoch(0), Epoch(0)));
        }
        if lost.contains_key(who) {
            let earlier = epochs.get(&key).filter(|_| entry == REPEATED);
            epochs.insert(key, (earlier.map_or(tx.head.epoch, |(own, _)| *own), tx.head.epoch));
        }
    }
    tx.out.put(keys::ended_epochs(space, birth), codec::encode(&Vec::from_iter(epochs)));

    record.extend(entries.into_iter().map(|who| ((who, tx.volume), rights_of(new, who))));
    tx.out.put(keys::ended_shares(space, birth), codec::encode(&Stored::from_iter(record.into_iter().chain(passages))));

    stand_ins::index_copy(tx, birth)?;

    let mut last = BTreeMap::from_iter(last_losses(&tx.out, space)?);
    if !lost.is_empty() && last.insert(tx.volume, tx.head.epoch) != Some(tx.head.epoch) {
        tx.out.put(keys::last_ended(space), codec::encode(&Vec::from_iter(last)));
    }

    // A lookup by path also finds the directories above.
    let mut is_top = false;
    for (who, rights) in lost {
        is_top |= !is_named(who) || !has_ended_above(tx, ino, who, rights)?;
    }
    if !is_top {
        return Ok(());
    }

    let indexed = names::name_of(&tx.out, tx.volume, before.parent, ino)?;
    if let Some(name) = indexed.or(Name::parse(entry.clone()).ok()) {
        stand_ins::index_namesake(tx, ino, before, name)?;
    }
    Ok(())
}

/// Records a change of a default ACL, which only a backup needs to know of.
pub(crate) fn record_default(tx: &mut Tx<'_>, ino: Ino, entry: &Bytes, before: &Inode, new: &Acl) -> Result<(), Fail> {
    let Some(old) = before.default_acl.as_ref().filter(|_| entry != REPEATED) else { return Ok(()) };
    let mut lost = lost_rights(old, new);
    lost.retain(|who, _| is_named(*who));
    Ok(losses::note(tx, ino, before, entry, &lost)?)
}

pub(super) fn read(view: &dyn View, space: SpaceId, inode: Birth) -> Result<Record, ViewError> {
    Ok(parts(stored(view, space, inode)?).0)
}

pub(super) fn epochs(view: &dyn View, space: SpaceId, inode: Birth) -> Result<Epochs, ViewError> {
    let stored: Option<Vec<_>> = records::get(view, &keys::ended_epochs(space, inode))?;
    Ok(stored.into_iter().flatten().collect())
}

/// For each volume, the last epoch in which a share has ended in it.
pub(super) fn last_losses(view: &dyn View, space: SpaceId) -> Result<Vec<(VolumeId, Epoch)>, ViewError> {
    Ok(records::get(view, &keys::last_ended(space))?.unwrap_or_default())
}

/// The passages of a directory that were ever closed, each with the volume in which that happened.
pub(super) fn closed_passages(view: &dyn View, space: SpaceId, dir: Birth) -> Result<Vec<(Who, VolumeId)>, ViewError> {
    Ok(parts(stored(view, space, dir)?).1.into_keys().collect())
}

fn stored(view: &dyn View, space: SpaceId, inode: Birth) -> Result<Stored, ViewError> {
    Ok(records::get(view, &keys::ended_shares(space, inode))?.unwrap_or_default())
}

/// The shares and the passages.
fn parts(stored: Stored) -> (Record, Record) {
    stored.into_iter().partition(|(_, rights)| *rights != CLOSED_PASSAGE)
}

/// Whether the directories above lack these rights too, up to one that has a record for the entry.
fn has_ended_above(tx: &Tx<'_>, ino: Ino, who: Who, rights: u8) -> Result<bool, Fail> {
    for (birth, dir) in chain(&tx.out, tx.volume, ino)?.into_iter().skip(1) {
        if rights_of(&access_acl(&dir), who) & rights != 0 {
            break;
        }
        if read(&tx.out, tx.head.space, birth)?.contains_key(&(who, tx.volume)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn lost_rights(old: &Acl, new: &Acl) -> BTreeMap<Who, u8> {
    let mut lost = BTreeMap::new();
    for who in named(old).chain([Who::OwningGroup, Who::Others]) {
        let kept = rights_of(new, who);
        let had = match old.rights(who) {
            // An empty entry stands for a share that only an older state has.
            Some(0) if new.rights(who).is_none() => READ | WRITE,
            _ if is_handed_over(old, new, who) => 0,
            _ => rights_of(old, who),
        };
        // A passage is no share.
        let rights = had & !kept & if is_named(who) { READ | WRITE } else { READ | WRITE | EXECUTE };
        if rights != 0 {
            lost.insert(who, rights);
        }
    }

    if new.rights(Who::Mask) == Some(0) && old.rights(Who::Mask) != Some(0) {
        lost.insert(Who::Mask, READ | WRITE | EXECUTE);
    }
    lost
}

/// A rollback undoes a hand-over, whose repetition then needs the leaver's entry.
fn is_handed_over(old: &Acl, new: &Acl, who: Who) -> bool {
    let has_successor = new.users().map(Who::User).any(|user| rights_of(new, user) & !rights_of(old, user) != 0);
    let is_removed = matches!(who, Who::User(_)) && new.rights(who).is_none();
    // Closing a directory to others also adds entries.
    is_removed && has_successor && new.rights(Who::Others) == old.rights(Who::Others)
}
