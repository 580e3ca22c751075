//! The system group's records, and the cluster map built from them.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{ClusterMap, Group, Node, Pg, PgHistory, Volume};
use crate::codec;
use crate::codec::wire::Code;
use crate::ids::{GroupId, NodeId, PgId, SiteId, VolumeId};
use crate::keys;
use crate::view::{View, ViewError};

/// The cluster's head record: its name and its id counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SiteHead {
    /// As in [`ClusterMap::version`].
    pub(crate) version: u64,
    pub(crate) site: SiteId,
    pub(crate) name: String,
    pub(crate) next_node: u32,
    pub(crate) next_volume: u64,
    pub(crate) next_space: u64,
    pub(crate) next_slot: u64,
    pub(crate) next_view: u32,
    pub(crate) next_client: u64,
}

/// Builds the cluster map. It is empty, with version 0, before the cluster is initialised.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn map(view: &dyn View) -> Result<ClusterMap, ViewError> {
    let Some(head) = head(view)? else { return Ok(ClusterMap::default()) };
    Ok(ClusterMap {
        version: head.version,
        site: head.site,
        name: head.name,
        nodes: table(view, &keys::site_node(NodeId(0)))?,
        groups: table(view, &keys::site_group(GroupId(0)))?,
        volumes: table(view, &keys::site_volume(VolumeId(0)))?,
        pgs: table(view, &keys::site_pg(PgId(0)))?,
        pasts: table(view, &keys::site_past(PgId(0)))?,
        peers: super::peers::all(view)?,
    })
}

/// The version of the cluster map, without building it.
///
/// # Errors
/// As [`map`].
pub fn map_version(view: &dyn View) -> Result<u64, ViewError> {
    Ok(head(view)?.map_or(0, |head| head.version))
}

pub(super) fn head(view: &dyn View) -> Result<Option<SiteHead>, ViewError> {
    get(view, &keys::site())
}

pub(super) fn node(view: &dyn View, id: NodeId) -> Result<Option<Node>, ViewError> {
    get(view, &keys::site_node(id))
}

pub(super) fn nodes(view: &dyn View) -> Result<Vec<Node>, ViewError> {
    table(view, &keys::site_node(NodeId(0)))
}

pub(super) fn group(view: &dyn View, id: GroupId) -> Result<Option<Group>, ViewError> {
    get(view, &keys::site_group(id))
}

pub(super) fn groups(view: &dyn View) -> Result<Vec<Group>, ViewError> {
    table(view, &keys::site_group(GroupId(0)))
}

pub(crate) fn volume(view: &dyn View, id: VolumeId) -> Result<Option<Volume>, ViewError> {
    get(view, &keys::site_volume(id))
}

pub(crate) fn volumes(view: &dyn View) -> Result<Vec<Volume>, ViewError> {
    table(view, &keys::site_volume(VolumeId(0)))
}

pub(super) fn pg(view: &dyn View, id: PgId) -> Result<Option<Pg>, ViewError> {
    get(view, &keys::site_pg(id))
}

pub(super) fn pgs(view: &dyn View) -> Result<Vec<Pg>, ViewError> {
    table(view, &keys::site_pg(PgId(0)))
}

pub(super) fn past(view: &dyn View, id: PgId) -> Result<Option<PgHistory>, ViewError> {
    get(view, &keys::site_past(id))
}

pub(crate) fn get<T: Code>(view: &dyn View, key: &[u8]) -> Result<Option<T>, ViewError> {
    view.get(key)?.map(|bytes| decode(key, &bytes)).transpose()
}

pub(crate) fn table<T: Code>(view: &dyn View, sample: &[u8]) -> Result<Vec<T>, ViewError> {
    let range = keys::site_table(sample);
    let mut found = Ok(Vec::new());
    view.scan(&range.start, &range.end, &mut |key, bytes| {
        let Ok(records) = &mut found else { return ControlFlow::Break(()) };
        match decode(key, bytes) {
            Ok(record) => records.push(record),
            Err(err) => found = Err(err),
        }
        ControlFlow::Continue(())
    })?;
    found
}

pub(super) fn decode<T: Code>(key: &[u8], bytes: &Bytes) -> Result<T, ViewError> {
    codec::decode(bytes).map_err(|err| ViewError(format!("record {key:02x?}: {err}")))
}
