//! Turns the portable records of an image into this cluster's.
//!
//! The cluster keeps its id, name, CA and first administrator, so the credential that runs an import stays valid. Id
//! counters take the higher value, and versions rise, so that nodes replace their copies.

use bytes::Bytes;

use super::portable::with_pg;
use crate::access::principal::ADMIN;
use crate::codec::wire::Code;
use crate::governance::{self, Counters, Rules};
use crate::ids::{PgId, PrincipalId, TenantId, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Extent;
use crate::namespace::records;
use crate::record::{ChunkRef, Head};
use crate::refusal::Refusal;
use crate::site::records::SiteHead;
use crate::site::trust::{self, TrustRecord, User};
use crate::site::{Volume, access_keys, identities};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The user that `weft cluster init` makes.
pub(super) const FIRST_ADMIN: PrincipalId = PrincipalId(1);

/// Checks a change before it is staged, so that applying it cannot fail.
pub(super) fn check(view: &dyn View, key: &Bytes, value: Option<&Bytes>) -> Result<(), Fail> {
    let Some(value) = value else { return Ok(()) };
    let is_valid = if keys::is_chunk(key) {
        let (space, chunk) = keys::space_chunk(key).map_err(|_| invalid(key))?;
        if view.get(key)?.is_none() && view.get(&keys::received(space, chunk))?.is_none() {
            return Err(Refusal::Invalid { why: format!("chunk {chunk} has not been stored") }.into());
        }
        decodes::<ChunkRef>(value)
    } else if keys::is_of_volume(key) {
        let is_extent = keys::is_extent(key) || keys::is_past_extent(key);
        !is_extent || codec::is_gone(value) || codec::decode_born::<Extent>(value).is_ok()
    } else if keys::is_head(key) {
        decodes::<Head>(value)
    } else if keys::is_site_table(key, &keys::site_volume(VolumeId(0))) {
        decodes::<Volume>(value)
    } else if keys::is_site_table(key, &keys::site_user(FIRST_ADMIN)) {
        decodes::<User>(value)
    } else {
        true
    };
    if is_valid { Ok(()) } else { Err(invalid(key).into()) }
}

fn decodes<T: Code>(value: &[u8]) -> bool {
    codec::decode::<T>(value).is_ok()
}

fn invalid(key: &[u8]) -> Refusal {
    Refusal::Invalid { why: format!("the image's record {key:02x?} is malformed") }
}

/// Applies a change of a space's record. A chunk's reference count must come before its extents, as it does in key
/// order.
pub(super) fn space_record(out: &mut Overlay<'_>, key: Bytes, value: Option<Bytes>) -> Result<(), ViewError> {
    if keys::is_chunk(&key) {
        return reference_count(out, key, value);
    }

    match value {
        None => out.remove(key),
        Some(value) if keys::is_of_volume(&key) => {
            let placed = with_pg(&key, value, |chunk| {
                let volume = keys::head_volume(&key[..9]).map_err(|error| records::damaged(&key, &error))?;
                let Some(space) = space_of(out, volume)? else { return Ok(PgId(0)) };
                Ok(records::chunk_ref(out, space, chunk)?.map_or(PgId(0), |known| known.pg))
            })?;
            out.put(key, placed);
        }
        Some(value) => out.put(key, value),
    }
    Ok(())
}

/// The space of a volume, which may be half deleted.
fn space_of(view: &dyn View, volume: VolumeId) -> Result<Option<crate::ids::SpaceId>, ViewError> {
    let head = match records::get::<Head>(view, &keys::head(volume))? {
        None => records::get::<Option<Head>>(view, &keys::dropped(volume))?.flatten(),
        head => head,
    };
    Ok(head.map(|head| head.space))
}

fn reference_count(out: &mut Overlay<'_>, key: Bytes, value: Option<Bytes>) -> Result<(), ViewError> {
    let Ok((space, chunk)) = keys::space_chunk(&key) else { return Ok(()) };
    let stored = match records::chunk_ref(out, space, chunk)? {
        None => records::get::<ChunkRef>(out, &keys::received(space, chunk))?,
        known => known,
    };
    let Some(stored) = stored else { return Ok(()) };

    if out.get(&keys::received(space, chunk))?.is_some() {
        // A locator from an earlier life of this chunk would have its new replicas deleted.
        crate::storage::locator::remove(out, space, chunk)?;
    }
    out.remove(keys::received(space, chunk));
    match decoded::<ChunkRef>(value) {
        Some(ChunkRef { count, .. }) => out.put(key, codec::encode(&ChunkRef { count, ..stored })),
        None => {
            out.remove(key);
            out.put(keys::freed(space, chunk), codec::encode(&ChunkRef { count: 0, ..stored }));
        }
    }
    Ok(())
}

/// Applies a change of the cluster state.
pub(super) fn cluster_record(out: &mut Overlay<'_>, key: Bytes, value: Option<Bytes>) -> Result<(), ViewError> {
    if key == keys::site() {
        decoded(value).map_or(Ok(()), |theirs| change_head(out, |head| raise_counters(head, &theirs)))
    } else if key == keys::site_trust() {
        decoded(value).map_or(Ok(()), |theirs| revocations(out, theirs))
    } else if key == keys::site_rules() {
        rules(out, decoded(value).unwrap_or_default())
    } else if key == keys::site_counters() {
        let rules_version = Counters::read(out)?.rules_version;
        out.put(key, codec::encode(&Counters { rules_version, ..decoded(value).unwrap_or_default() }));
        Ok(())
    } else if key == keys::site_next_tenant() {
        let next = identities::next_tenant(out)?.max(decoded::<TenantId>(value).unwrap_or_default());
        out.put(key, codec::encode(&next));
        Ok(())
    } else if key == keys::site_user(FIRST_ADMIN) || out.get(&key)? == value {
        Ok(())
    } else {
        if key == keys::site_strict_policies() || key == keys::site_reserved_gids() {
            governance::raise_version(out, 0)?;
        }
        if keys::is_site_table(&key, &keys::site_volume(VolumeId(0))) {
            change_head(out, |head| head.version += 1)?;
        } else if keys::is_site_table(&key, &keys::site_user(FIRST_ADMIN)) {
            change_trust(out, |record| record.version += 1)?;
        }
        out.absorb([(key, value)].into());
        Ok(())
    }
}

fn decoded<T: Code>(value: Option<Bytes>) -> Option<T> {
    codec::decode(&value?).ok()
}

fn change_head(out: &mut Overlay<'_>, change: impl FnOnce(&mut SiteHead)) -> Result<(), ViewError> {
    if let Some(mut head) = records::get::<SiteHead>(out, &keys::site())? {
        change(&mut head);
        out.put(keys::site(), codec::encode(&head));
    }
    Ok(())
}

fn change_trust(out: &mut Overlay<'_>, change: impl FnOnce(&mut TrustRecord)) -> Result<(), ViewError> {
    if let Some(mut record) = trust::record(out)? {
        change(&mut record);
        out.put(keys::site_trust(), codec::encode(&record));
    }
    Ok(())
}

fn raise_counters(head: &mut SiteHead, theirs: &SiteHead) {
    head.next_volume = head.next_volume.max(theirs.next_volume);
    head.next_space = head.next_space.max(theirs.next_space);
    head.next_slot = head.next_slot.max(theirs.next_slot);
    head.next_view = head.next_view.max(theirs.next_view);
}

/// Each cluster has a first administrator of its own.
fn revocations(out: &mut Overlay<'_>, mut theirs: TrustRecord) -> Result<(), ViewError> {
    theirs.revoked.retain(|user| *user != FIRST_ADMIN);
    change_trust(out, |record| {
        if record.revoked.contains(&FIRST_ADMIN) {
            theirs.revoked.insert(0, FIRST_ADMIN);
        }
        record.version += u64::from(record.revoked != theirs.revoked);
        record.revoked = theirs.revoked;
        record.next_user = record.next_user.max(theirs.next_user);
    })
}

fn rules(out: &mut Overlay<'_>, mut theirs: Rules) -> Result<(), ViewError> {
    if let Some(membership) = theirs.users.iter_mut().find(|membership| membership.user == FIRST_ADMIN)
        && let Some(mut admin) = access_keys::user(out, FIRST_ADMIN)?
    {
        if !membership.roles.iter().any(|role| role == ADMIN) {
            membership.roles.push(ADMIN.into());
        }
        admin.principal.groups.clone_from(&membership.groups);
        admin.principal.roles.clone_from(&membership.roles);
        out.put(keys::site_user(FIRST_ADMIN), codec::encode(&admin));
    }

    let ours = governance::rules(out)?;
    theirs.version = ours.version;
    if theirs != ours {
        theirs.version += 1;
        let counters = Counters { rules_version: theirs.version, ..Counters::read(out)? };
        out.put(keys::site_rules(), codec::encode(&theirs));
        out.put(keys::site_counters(), codec::encode(&counters));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::ids::PrincipalId;

    #[test]
    fn an_image_neither_revokes_the_first_administrator_nor_lifts_that() {
        let other = PrincipalId(7);
        let with = |revoked: &[PrincipalId]| TrustRecord { revoked: revoked.to_vec(), ..TrustRecord::default() };
        let after = |ours: &[PrincipalId], theirs: &[PrincipalId]| {
            let records = BTreeMap::from([(keys::site_trust(), codec::encode(&with(ours)))]);
            let mut out = Overlay::new(&records);
            revocations(&mut out, with(theirs)).unwrap();
            trust::record(&out).unwrap().unwrap().revoked
        };

        assert_eq!(after(&[], &[FIRST_ADMIN, other]), [other]);
        assert_eq!(after(&[FIRST_ADMIN], &[other]), [FIRST_ADMIN, other]);
    }
}
