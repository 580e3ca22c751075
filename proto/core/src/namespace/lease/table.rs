//! The lease table. Each leased directory has one record that lists its holders, and a conflict check reads only that.
//! Two secondary indexes avoid full scans: write leases by volume, and leases by session. Only this module writes the
//! three, which keeps them consistent.

use std::ops::ControlFlow;

use super::{LeaseInfo, Requester, Reservations};
use crate::codec;
use crate::ids::{ClientId, Ino, SpaceId, VolumeId};
use crate::keys::{self, KeyRange};
use crate::name::XattrName;
use crate::namespace::records::{self, damaged};
use crate::record::{HeldLeases, Holder, Lease};
use crate::view::{Overlay, View, ViewError};

/// A directory with this extended attribute gets no new leases, so that its writers never wait for a reader's cache.
pub const NO_LEASES_XATTR: &str = "user.weft.no-leases";

/// Whether a directory has [`NO_LEASES_XATTR`]. The leader asks before it proposes a lease, so that the meaning of log
/// entries does not depend on it.
///
/// # Errors
/// The record cannot be read.
pub fn declines_leases(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<bool, ViewError> {
    let name = XattrName::parse(NO_LEASES_XATTR).expect("a valid name");
    Ok(records::xattr(view, volume, dir, &name)?.is_some())
}

/// The leases on a directory, one for each holder.
///
/// # Errors
/// The store failed.
pub fn leases_on(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<Vec<LeaseInfo>, ViewError> {
    let lease: Option<Lease> = records::get(view, &keys::lease(volume, dir))?;
    Ok(lease.map(|lease| infos(volume, dir, &lease)).unwrap_or_default())
}

/// All leases of the group.
///
/// # Errors
/// The store failed.
pub fn lease_list(view: &dyn View) -> Result<Vec<LeaseInfo>, ViewError> {
    list(view, keys::leases())
}

/// All leases in a volume.
///
/// # Errors
/// The store failed.
pub fn leases_in(view: &dyn View, volume: VolumeId) -> Result<Vec<LeaseInfo>, ViewError> {
    list(view, keys::leases_of(volume))
}

/// The write leases in a volume, or in the whole group.
///
/// # Errors
/// The store failed.
pub fn write_leases(view: &dyn View, volume: Option<VolumeId>) -> Result<Vec<LeaseInfo>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::write_leases(volume), |key, value| {
        let (volume, dir) = parse_key(key)?;
        let (Holder { client, space }, _) = parse_writer(key, value)?;
        found.push(LeaseInfo { volume, dir, client, space, shared: false });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The leases on a directory that conflict with a request.
///
/// # Errors
/// The store failed.
pub fn conflicting_leases(
    view: &dyn View,
    volume: VolumeId,
    dir: Ino,
    requester: Requester,
) -> Result<Vec<LeaseInfo>, ViewError> {
    // Spares a query the decoding of all readers.
    if !requester.changes && view.get(&keys::write_lease(volume, dir))?.is_none() {
        return Ok(Vec::new());
    }

    let mut found = leases_on(view, volume, dir)?;
    // A write lease also conflicts with its own holder's requests that bypass the write-back cache.
    found.retain(|lease| !lease.shared || requester.changes && Some(lease.client) != requester.client);
    Ok(found)
}

/// Whether a client has a lease on a directory.
///
/// # Errors
/// The store failed.
pub fn has(view: &dyn View, volume: VolumeId, dir: Ino, client: ClientId) -> Result<bool, ViewError> {
    Ok(leases_on(view, volume, dir)?.iter().any(|lease| lease.client == client))
}

/// How many times all of a session's read leases were revoked. A client that knows a lower count must drop its cache.
///
/// # Errors
/// The store failed.
pub fn revocation_count(view: &dyn View, client: ClientId, space: SpaceId) -> Result<u64, ViewError> {
    Ok(holding(view, client, space)?.lost)
}

/// The first directory in the volume with a write lease. Its holder may have acknowledged changes that the group has
/// not seen.
pub(crate) fn first_write_leased(view: &dyn View, volume: VolumeId) -> Result<Option<Ino>, ViewError> {
    first(view, keys::write_leases(Some(volume)))
}

/// The first directory in the volume with a lease of either kind.
pub(crate) fn first_leased(view: &dyn View, volume: VolumeId) -> Result<Option<Ino>, ViewError> {
    first(view, keys::leases_of(volume))
}

/// Whether a client has the write lease on a directory.
pub(crate) fn writes(view: &dyn View, volume: VolumeId, dir: Ino, client: ClientId) -> Result<bool, ViewError> {
    Ok(leases_on(view, volume, dir)?.iter().any(|lease| !lease.shared && lease.client == client))
}

/// Whether a directory has a removal lease.
pub(crate) fn is_for_removal(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<bool, ViewError> {
    let key = keys::write_lease(volume, dir);
    view.get(&key)?.map_or(Ok(false), |value| Ok(parse_writer(&key, &value)?.1))
}

/// A session's lease counts.
pub(crate) fn holding(view: &dyn View, client: ClientId, space: SpaceId) -> Result<HeldLeases, ViewError> {
    Ok(records::get(view, &keys::holding(space, client))?.unwrap_or_default())
}

pub(super) fn put_holding(out: &mut Overlay<'_>, client: ClientId, space: SpaceId, holding: HeldLeases) {
    let key = keys::holding(space, client);
    match holding == HeldLeases::default() {
        true => out.remove(key),
        false => out.put(key, codec::encode(&holding)),
    }
}

/// The leases of a session.
///
/// # Errors
/// The store failed.
pub fn of_session(view: &dyn View, client: ClientId, space: SpaceId) -> Result<Vec<LeaseInfo>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::held_leases(space, client), |key, value| {
        let (volume, dir) = keys::held_dir(key).map_err(|err| damaged(key, &err))?;
        let is_write: bool = codec::decode(value).map_err(|err| damaged(key, &err))?;
        found.push(LeaseInfo { volume, dir, client, space, shared: !is_write });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Grants a lease. A write lease requires that the directory has no lease, a read lease that it has no write lease.
pub(crate) fn add_holder(
    out: &mut Overlay<'_>,
    volume: VolumeId,
    dir: Ino,
    holder: Holder,
    is_write: bool,
) -> Result<(), ViewError> {
    let Holder { client, space } = holder;
    let key = keys::lease(volume, dir);
    let mut lease = records::get(out, &key)?.unwrap_or(Lease { alone: is_write, holders: Vec::new() });
    lease.holders.push(holder);
    out.put(key, codec::encode(&lease));
    if is_write {
        out.put(keys::write_lease(volume, dir), codec::encode(&holder));
    }
    out.put(keys::held_lease(space, client, volume, dir), codec::encode(&is_write));
    let mut holding = holding(out, client, space)?;
    *count(&mut holding, is_write) += 1;
    put_holding(out, client, space, holding);
    Ok(())
}

/// Grants a removal lease: a write lease whose index record has a flag after the holder.
pub(crate) fn add_remover(out: &mut Overlay<'_>, volume: VolumeId, dir: Ino, holder: Holder) -> Result<(), ViewError> {
    add_holder(out, volume, dir, holder, true)?;
    out.put(keys::write_lease(volume, dir), codec::encode(&(holder, true)));
    Ok(())
}

/// Removes a client's lease on a directory. Other holders keep theirs.
pub(crate) fn remove_holder(
    out: &mut Overlay<'_>,
    volume: VolumeId,
    dir: Ino,
    client: ClientId,
) -> Result<(), ViewError> {
    let key = keys::lease(volume, dir);
    let Some(mut lease) = records::get::<Lease>(out, &key)? else { return Ok(()) };
    let Some(at) = lease.holders.iter().position(|holder| holder.client == client) else { return Ok(()) };
    let Holder { space, .. } = lease.holders.remove(at);
    match lease.holders.is_empty() {
        true => out.remove(key),
        false => out.put(key, codec::encode(&lease)),
    }
    if lease.alone {
        out.remove(keys::write_lease(volume, dir));
        let mut reservations = Reservations::read(out, volume)?;
        reservations.remove(dir);
        reservations.write(out, volume)?;
    }
    out.remove(keys::held_lease(space, client, volume, dir));
    let mut holding = holding(out, client, space)?;
    let count = count(&mut holding, lease.alone);
    *count = count.saturating_sub(1);
    put_holding(out, client, space, holding);
    Ok(())
}

fn count(holding: &mut HeldLeases, is_write: bool) -> &mut u32 {
    if is_write { &mut holding.alone } else { &mut holding.shared }
}

fn infos(volume: VolumeId, dir: Ino, lease: &Lease) -> Vec<LeaseInfo> {
    let info = |Holder { client, space }: &Holder| LeaseInfo {
        volume,
        dir,
        client: *client,
        space: *space,
        shared: !lease.alone,
    };
    lease.holders.iter().map(info).collect()
}

fn list(view: &dyn View, bounds: KeyRange) -> Result<Vec<LeaseInfo>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, bounds, |key, value| {
        let (volume, dir) = parse_key(key)?;
        let lease: Lease = codec::decode(value).map_err(|err| damaged(key, &err))?;
        found.extend(infos(volume, dir, &lease));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

fn first(view: &dyn View, bounds: KeyRange) -> Result<Option<Ino>, ViewError> {
    let mut found = None;
    records::scan(view, bounds, |key, _| {
        found = Some(parse_key(key)?.1);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// The holder in the index record of a write lease, and whether it is a removal lease.
fn parse_writer(key: &[u8], value: &[u8]) -> Result<(Holder, bool), ViewError> {
    let ordinary = codec::decode(value).map(|holder| (holder, false));
    ordinary.or_else(|_| codec::decode(value)).map_err(|err| damaged(key, &err))
}

fn parse_key(key: &[u8]) -> Result<(VolumeId, Ino), ViewError> {
    let (volume, dir) = keys::two_ids(key).map_err(|err| damaged(key, &err))?;
    Ok((VolumeId(volume), Ino(dir)))
}
