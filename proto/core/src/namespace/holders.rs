//! Which sessions hold locks and leases, for administrators.
//!
//! Nothing here checks permissions or conflicts with a lease. An ordinary lookup would recall the very lease that is to
//! be shown, or wait for a holder that is stuck.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::fail::Fail;
use super::inode::{Dirent, Kind, SlotRef};
use super::labels::ancestry;
use super::lock::{self, Lock};
use super::records::{self, damaged};
use super::{lease, session};
use crate::access::guard::{seen, split};
use crate::ids::{ClientId, Ino, PrincipalId, SpaceId, VolumeId};
use crate::name::Name;
use crate::record::{Lease, Locks, Session};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// A volume, or one file or tree in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    volume: VolumeId,
    space: SpaceId,
    target: Ino,
    /// The directories above the target, from the root down.
    above: Vec<Ino>,
}

/// Where a path leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Located {
    /// To an inode of the volume.
    Here(Scope),
    /// Into another volume, after `depth` names.
    Junction { slot: SlotRef, depth: usize },
}

/// A part of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Each with the cursor at which a page would begin with it.
    pub items: Vec<(Bytes, Item)>,
    /// The cursor of the next page; `None` after the last.
    pub next: Option<Bytes>,
}

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An open session of the space.
    Session { client: ClientId, owner: PrincipalId, read_leases: u32, write_leases: u32 },
    /// What sessions hold on one inode.
    Held { ino: Ino, holds: Vec<(ClientId, Hold)> },
}

/// What a session holds on an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    ReadLease,
    WriteLease,
    /// The client grants the file's locks itself, so those that it last reported may be outdated.
    Delegation,
    Lock(Lock),
}

/// What a session returns, after writing back, when it is recalled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recallable {
    /// The directories on which it has a write lease.
    pub dirs: Vec<(VolumeId, Ino)>,
    /// The files for which it has a delegation or the append lock.
    pub files: Vec<(VolumeId, Ino)>,
}

impl Scope {
    /// The volume.
    pub fn volume(&self) -> VolumeId {
        self.volume
    }

    /// Whether a directory is the one that the path names, or its parent. An empty path names none.
    pub fn is_at(&self, dir: Ino) -> bool {
        self.above.last().is_some_and(|parent| dir == *parent || dir == self.target)
    }

    fn contains(&self, view: &dyn View, ino: Ino) -> Result<bool, ViewError> {
        if self.target == Ino::ROOT {
            return Ok(true);
        }
        let chain = split(seen(view, self.volume, None).and_then(|layers| ancestry(&layers, self.volume, ino)))?;
        Ok(chain.is_ok_and(|chain| chain.iter().any(|(at, _)| *at == self.target)))
    }
}

/// Follows names from the root of a volume.
///
/// # Errors
/// The store failed. The inner error is that of the path.
pub fn locate(
    view: &dyn View,
    volume: VolumeId,
    space: SpaceId,
    path: &[Name],
) -> Result<Result<Located, Refusal>, ViewError> {
    split(descend(view, Scope { volume, space, target: Ino::ROOT, above: Vec::new() }, path))
}

fn descend(view: &dyn View, mut scope: Scope, path: &[Name]) -> Result<Located, Fail> {
    let volume = scope.volume;
    let mut is_write_leased = false;
    for (at, name) in path.iter().enumerate() {
        is_write_leased |= lease::leases_on(view, volume, scope.target)?.iter().any(|lease| !lease.shared);
        let entry = records::dirent(&seen(view, volume, None)?, volume, scope.target, name)?;
        match entry {
            Some(Dirent::Junction(slot)) => return Ok(Located::Junction { slot, depth: at + 1 }),
            Some(Dirent::Inode { kind: Kind::Symlink, .. }) => {
                let why = format!("{name} is a symbolic link: give the path that it leads to");
                return Err(Refusal::Invalid { why }.into());
            }
            Some(Dirent::Inode { ino, .. }) => scope.above.push(std::mem::replace(&mut scope.target, ino)),
            // The name may exist only in the holder's memory.
            None if is_write_leased => break,
            None => return Err(Refusal::NoEntry.into()),
        }
    }
    Ok(Located::Here(scope))
}

/// The sessions of the scope's space, then the leases and the locks that affect the scope. Reads at most `limit`
/// records from `cursor` on, which is empty at first. A page may be empty although more follow.
///
/// # Errors
/// The store failed.
pub fn page(view: &dyn View, scope: &Scope, cursor: &Bytes, limit: usize) -> Result<Page, ViewError> {
    let Scope { volume, space, .. } = *scope;
    // In key order, so that a key is a cursor for all three. No client or inode has the highest number.
    let tables = [
        keys::session(space, ClientId(0))..keys::session(space, ClientId(u64::MAX)),
        keys::leases_of(volume),
        keys::locks(volume, Ino(0), ClientId(0))..keys::locks(volume, Ino(u64::MAX), ClientId(0)),
    ];

    let mut found: Vec<(Bytes, Bytes)> = Vec::new();
    for table in tables {
        let start = std::cmp::max(table.start, cursor.clone());
        if start < table.end && found.len() <= limit {
            records::scan(view, start..table.end, |key, value| {
                found.push((Bytes::copy_from_slice(key), value.clone()));
                Ok(if found.len() > limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
        }
    }

    let next = found.get(limit).map(|(key, _)| key.clone());
    let mut items = Vec::new();
    for (key, value) in found.into_iter().take(limit) {
        let item = if keys::is_session(&key) {
            session_item(view, &key, &value)?
        } else if keys::is_lease(&key) {
            lease_item(view, scope, &key, &value)?
        } else {
            lock_item(view, scope, &key, &value)?
        };
        items.extend(item.map(|item| (key, item)));
    }
    Ok(Page { items, next })
}

fn session_item(view: &dyn View, key: &[u8], value: &[u8]) -> Result<Option<Item>, ViewError> {
    let (space, client) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
    let Session { ended, owner, .. } = codec::decode::<Session>(value).map_err(|err| damaged(key, &err))?;
    if ended {
        return Ok(None);
    }

    let client = ClientId(client);
    let leases = lease::holding(view, client, SpaceId(space))?;
    Ok(Some(Item::Session { client, owner, read_leases: leases.shared, write_leases: leases.alone }))
}

fn lease_item(view: &dyn View, scope: &Scope, key: &[u8], value: &[u8]) -> Result<Option<Item>, ViewError> {
    let (_, dir) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
    let dir = Ino(dir);
    let lease: Lease = codec::decode(value).map_err(|err| damaged(key, &err))?;

    // A write lease also covers the subdirectories that its holder has made.
    let is_above = scope.is_at(dir) || lease.alone && scope.above.contains(&dir);
    if !is_above && !scope.contains(view, dir)? {
        return Ok(None);
    }

    let hold = if lease.alone { Hold::WriteLease } else { Hold::ReadLease };
    Ok(Some(Item::Held { ino: dir, holds: lease.holders.iter().map(|holder| (holder.client, hold)).collect() }))
}

fn lock_item(view: &dyn View, scope: &Scope, key: &[u8], value: &[u8]) -> Result<Option<Item>, ViewError> {
    let (_, ino, client) = keys::lock_holder(key).map_err(|err| damaged(key, &err))?;
    if !session::is_open(view, client, scope.space)? || !scope.contains(view, ino)? {
        return Ok(None);
    }

    let Locks { alone, held } = codec::decode::<Locks>(value).map_err(|err| damaged(key, &err))?;
    let holds = alone.then_some(Hold::Delegation).into_iter().chain(held.iter().copied().map(Hold::Lock));
    Ok(Some(Item::Held { ino, holds: holds.map(|hold| (client, hold)).collect() }))
}

/// What a session can be asked to return.
///
/// # Errors
/// The store failed.
pub fn recallable(view: &dyn View, client: ClientId, space: SpaceId) -> Result<Recallable, ViewError> {
    let leases = lease::write_leases(view, None)?.into_iter();
    let own = leases.filter(|lease| lease.client == client && lease.space == space);
    let dirs = own.map(|lease| (lease.volume, lease.dir)).collect();

    let mut files = Vec::new();
    records::scan(view, keys::all_locks(), |key, _| {
        let (volume, ino, holder) = keys::lock_holder(key).map_err(|err| damaged(key, &err))?;
        if holder == client && lock::space_of(view, volume)? == Some(space) && lock::yields(view, volume, ino, client)?
        {
            files.push((volume, ino));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Recallable { dirs, files })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::namespace::lock::LockSet;
    use crate::record::Holder;

    #[test]
    fn pages_of_any_size_list_each_open_session_and_its_holds_once() {
        let volume = VolumeId(3);
        let space = SpaceId(2);
        let open = ClientId(1);
        let ended = ClientId(2);
        let locks = codec::encode(&Locks { alone: true, held: LockSet::default() });
        let lease = codec::encode(&Lease { alone: true, holders: vec![Holder { client: open, space }] });
        let view: BTreeMap<Bytes, Bytes> = BTreeMap::from([
            (keys::session(space, open), codec::encode(&Session::default())),
            (keys::session(space, ended), codec::encode(&Session { ended: true, ..Session::default() })),
            (keys::session(SpaceId(3), open), codec::encode(&Session::default())),
            (keys::lease(volume, Ino(5)), lease.clone()),
            (keys::lease(VolumeId(4), Ino(5)), lease),
            (keys::locks(volume, Ino(6), ended), locks.clone()),
            (keys::locks(volume, Ino(7), open), locks.clone()),
            (keys::locks(VolumeId(4), Ino(7), open), locks),
        ]);
        let Ok(Ok(Located::Here(scope))) = locate(&view, volume, space, &[]) else { panic!("no scope") };

        let expected = [
            Item::Session { client: open, owner: PrincipalId(0), read_leases: 0, write_leases: 0 },
            Item::Held { ino: Ino(5), holds: vec![(open, Hold::WriteLease)] },
            Item::Held { ino: Ino(7), holds: vec![(open, Hold::Delegation)] },
        ];
        for limit in 1..=6 {
            let mut listed = Vec::new();
            let mut cursor = Some(Bytes::new());
            while let Some(from) = cursor {
                let Page { items, next } = page(&view, &scope, &from, limit).unwrap();
                listed.extend(items.into_iter().map(|(_, item)| item));
                cursor = next;
            }
            assert_eq!(listed, expected, "{limit}");
        }
    }
}
