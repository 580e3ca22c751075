//! The portable value of a record. Making a portable value portable again does not change it, so two clusters can
//! compare their records.

use bytes::Bytes;

use super::adopt::FIRST_ADMIN;
use crate::codec::wire::Code;
use crate::governance::{Counters, Rules};
use crate::ids::{PgId, VolumeId};
use crate::mirror::{MirrorState, State};
use crate::namespace::inode::{Extent, ExtentBody};
use crate::namespace::records::damaged;
use crate::record::ChunkRef;
use crate::site::access_keys::{self, AccessKey};
use crate::site::records::SiteHead;
use crate::site::trust::TrustRecord;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// Stands for the placement group, which the importing cluster chooses.
const NO_PG: PgId = PgId(0);

/// `None` for a record that stays behind.
pub(super) fn value(view: &dyn View, key: &Bytes, value: Bytes) -> Result<Option<Bytes>, ViewError> {
    if keys::is_of_volume(key) {
        return Ok(Some(with_pg(key, value, |_| Ok(NO_PG))?));
    }

    let value = if keys::is_chunk(key) {
        rewrite(key, &value, |known: ChunkRef| ChunkRef { pg: NO_PG, ..known })?
    } else if keys::is_mirror(key) {
        rewrite(key, &value, paused)?
    } else if *key == keys::site() {
        rewrite(key, &value, |head: SiteHead| SiteHead { version: 0, next_node: 0, next_client: 0, ..head })?
    } else if *key == keys::site_trust() {
        let without_keys =
            |TrustRecord { revoked, next_user, .. }| TrustRecord { revoked, next_user, ..Default::default() };
        rewrite(key, &value, without_keys)?
    } else if *key == keys::site_rules() {
        rewrite(key, &value, |rules: Rules| Rules { version: 0, ..rules })?
    } else if *key == keys::site_counters() {
        rewrite(key, &value, |counters: Counters| Counters { rules_version: 0, ..counters })?
    } else if keys::is_site_table(key, &keys::site_access_key(0)) && is_revoked_admins(view, key, &value)?
        || is_of_lazy_mirror(view, key)?
    {
        return Ok(None);
    } else {
        value
    };
    Ok(Some(value))
}

/// A volume's record, with the placement group that `pg` gives if it is an extent in a chunk.
pub(super) fn with_pg(
    key: &[u8],
    value: Bytes,
    pg: impl FnOnce(crate::ids::ChunkId) -> Result<PgId, ViewError>,
) -> Result<Bytes, ViewError> {
    if !(keys::is_extent(key) || keys::is_past_extent(key)) || codec::is_gone(&value) {
        return Ok(value);
    }

    let (born, extent) = codec::decode_born::<Extent>(&value).map_err(|error| damaged(key, &error))?;
    let ExtentBody::Chunk { chunk, at, chunk_len, .. } = extent.body else { return Ok(value) };
    let body = ExtentBody::Chunk { chunk, pg: pg(chunk)?, at, chunk_len };
    Ok(codec::encode_born(born, &Extent { body, ..extent }))
}

fn rewrite<T: Code>(key: &[u8], value: &[u8], change: impl FnOnce(T) -> T) -> Result<Bytes, ViewError> {
    let decoded = codec::decode(value).map_err(|error| damaged(key, &error))?;
    Ok(codec::encode(&change(decoded)))
}

fn is_of_lazy_mirror(view: &dyn View, key: &[u8]) -> Result<bool, ViewError> {
    let tables = [keys::site_volume(VolumeId(0)), keys::site_deleted(VolumeId(0))];
    match key.last_chunk().filter(|_| tables.iter().any(|sample| keys::is_site_table(key, sample))) {
        Some(id) => Ok(view.get(&keys::site_lazy(VolumeId(u64::from_be_bytes(*id))))?.is_some()),
        None => Ok(false),
    }
}

/// A mirror's source does not trust the importing cluster yet.
fn paused(mut state: MirrorState) -> MirrorState {
    if let Some(target) = state.target.as_mut().filter(|target| target.state == State::Running) {
        target.state = State::Paused;
    }
    state
}

/// The importing cluster's own administrator has that user's id, and must not bring its keys back to life.
fn is_revoked_admins(view: &dyn View, key: &[u8], value: &[u8]) -> Result<bool, ViewError> {
    let access_key: AccessKey = codec::decode(value).map_err(|error| damaged(key, &error))?;
    Ok(access_key.user == FIRST_ADMIN && access_keys::user(view, FIRST_ADMIN)?.is_some_and(|user| user.revoked))
}
