//! The keys of backups and standbys, and the tables that an [image](crate::image) carries.

use bytes::Bytes;

use super::mirrors::{CARRIED, COPIES, MIRRORS, ORIGINS};
use super::moves::UNFOLLOWED;
use super::names::NAMES;
use super::snapshots::{CLONES, DYING, FENCES, SCHEDULES, SETTLING};
use super::storage::{LAZY, LOCATORS, UNNEEDED};
use super::{
    ATIMES, CHUNKS, CUTS, DROPPED, ENDED, FREED, GROUP, GUARDS, HEADS, HELD_LEASES, HOLDINGS, Key, KeyRange, LEASES,
    LOCKS, ORPHANS, REPLIES, RESERVED, SESSIONS, SITE, SMALL, SPACES, VOLUME, WRITE_LEASES, prefixed,
};
use crate::ids::{ChunkId, SiteId, SpaceId, VolumeId};

const STAGED: u8 = 0x27;
const RECEIVED: u8 = 0x28;

/// Whose records a table holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Those of a volume, whose id follows the table byte.
    Volume,
    /// Those of a space, whose id follows the table byte.
    Space,
    /// The cluster state.
    Cluster,
    /// Those of one installation: its nodes, placement, keys, sessions and leases. No image has them.
    Local,
}

/// The class of a key; `None` for an unknown table. A test fails if a key of this crate has none.
pub(crate) fn class(key: &[u8]) -> Option<Class> {
    Some(match *key.first()? {
        SITE => return site_class(*key.get(1)?),
        HEADS | ORPHANS | CUTS | DROPPED | SMALL | VOLUME | ATIMES => Class::Volume,
        DYING | SCHEDULES | CLONES | SETTLING | MIRRORS | CARRIED => Class::Volume,
        CHUNKS | SPACES | GUARDS | UNFOLLOWED | ORIGINS | COPIES => Class::Space,
        GROUP | SESSIONS | REPLIES | ENDED | FREED | STAGED | RECEIVED => Class::Local,
        // It holds versions of this cluster's map.
        FENCES => Class::Local,
        // An image has the data itself, and no lazy mirror.
        LOCATORS | UNNEEDED | LAZY => Class::Local,
        // Each cluster derives it from the records that it has.
        NAMES => Class::Local,
        LEASES | HOLDINGS | WRITE_LEASES | HELD_LEASES | RESERVED | LOCKS => Class::Local,
        _ => return None,
    })
}

fn site_class(table: u8) -> Option<Class> {
    match table {
        // Id counters, volumes, the next tenant, the skip of numbers, the last backup, deleted volumes and the lineage.
        1 | 4 | 10 | 11 | 13..=16 => Some(Class::Cluster),
        // The sites that were fenced.
        18 => Some(Class::Cluster),
        // The spaces that have a group to themselves.
        19 => Some(Class::Cluster),
        // The revocation list, users, access keys with their terms, and accounts.
        80 | 81 | 83..=86 => Some(Class::Cluster),
        // The holders of service users' secrets.
        182 | 183 => Some(Class::Cluster),
        // Governance: rules, requests, the audit trail, the catalog, releases, proposals and erasures.
        160..=170 => Some(Class::Cluster),
        // The audit archive, requests for lifts, and the strict policies.
        173 | 174 | 178 | 179 => Some(Class::Cluster),
        // The catalog entries of replaced volumes.
        131 | 132 => Some(Class::Cluster),
        // The policies that need a search for derived data.
        177 => Some(Class::Cluster),
        // The gids of groups.
        180 | 181 => Some(Class::Cluster),
        // The holders of pins, and the dependents at other sites.
        super::holds::SPACE_HOLDS => Some(Class::Cluster),
        // Tiers and their rules, the directory of sites, and the origins of policies.
        210 | 211 | 214 | 216 => Some(Class::Cluster),
        // The volumes that were last removed.
        218 => Some(Class::Cluster),
        // Lazy mirrors, subscriptions and invitations, which depend on the trust of other sites.
        212 | 213 | 215 | 217 => Some(Class::Local),
        // Nodes, groups, placement, client ids, the import and the handover.
        2 | 3 | 5..=9 | 12 | 17 => Some(Class::Local),
        // The state of the repositories that hold its backups.
        20 => Some(Class::Local),
        // Unfinished promotions, which hold versions of this cluster's map.
        130 => Some(Class::Local),
        // Join tokens, cluster secrets, deferred audit events, and other sites.
        82 | 87 | 171 | 200..=203 => Some(Class::Local),
        _ => None,
    }
}

/// Whether an image carries a key.
pub fn is_carried(key: &[u8]) -> bool {
    class(key).is_some_and(|class| class != Class::Local)
}

fn tables(wanted: Class) -> impl Iterator<Item = u8> {
    (0..=u8::MAX).filter(move |table| class(&[*table]) == Some(wanted))
}

/// The ranges of the cluster state, in key order.
pub(crate) fn cluster_state() -> Vec<KeyRange> {
    let carried = (0..=u8::MAX).filter(|table| site_class(*table) == Some(Class::Cluster));
    carried.map(|table| prefixed(&[SITE, table])).collect()
}

/// The ranges of a space and its volumes, in key order.
pub(crate) fn of_space(space: SpaceId, volumes: &[VolumeId]) -> Vec<KeyRange> {
    let of_space = tables(Class::Space).map(|table| Key::of(table).u64(space.0));
    let of_volumes = tables(Class::Volume).flat_map(|table| volumes.iter().map(move |id| Key::of(table).u64(id.0)));

    let mut ranges: Vec<_> = of_space.chain(of_volumes).map(|key| prefixed(&key.done())).collect();
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup();
    ranges
}

/// The restrictions of a space, and all records that go with them.
pub(crate) fn all_restrictions(space: SpaceId) -> KeyRange {
    super::restriction_summary(space)..prefixed(&super::guard(space)).end
}

/// The hash of all changes of a space's restrictions up to a position.
pub(crate) fn restriction_hash(space: SpaceId, position: u64) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(7).u8(0).u64(position).done()
}

/// How much of its source's restrictions a mirror has.
pub(crate) fn restriction_cursor(space: SpaceId, volume: VolumeId) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(7).u8(1).u64(volume.0).done()
}

/// The inherited policies that a space has got from another site.
pub(crate) fn foreign_policies(space: SpaceId) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(7).u8(2).done()
}

/// The ranges of all spaces and volumes, in key order.
pub(crate) fn of_all_spaces() -> Vec<KeyRange> {
    let mut ranges: Vec<_> =
        tables(Class::Space).chain(tables(Class::Volume)).map(|table| prefixed(&[table])).collect();
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges
}

/// The holds on a group's garbage collection.
pub(crate) fn holds() -> Bytes {
    Key::of(GROUP).u8(3).done()
}

/// A group's share of an import.
pub(crate) fn intake() -> Bytes {
    Key::of(GROUP).u8(4).done()
}

/// A group's count of the rounds of one standby.
pub(crate) fn standby_mark(id: u64) -> Bytes {
    Key::of(GROUP).u8(5).u64(id).done()
}

/// All [`standby_mark`]s.
pub(crate) fn standby_marks() -> KeyRange {
    prefixed(&[GROUP, 5])
}

/// A change that a round of an import will make to the record `key`.
pub(crate) fn staged(round: u64, key: &[u8]) -> Bytes {
    [&Key::of(STAGED).u64(round).done()[..], key].concat().into()
}

/// The staged changes of the rounds `from..until`.
pub(crate) fn staged_in(from: u64, until: u64) -> KeyRange {
    staged(from, &[])..staged(until, &[])
}

/// The key that a [`staged`] change is for; `None` for a key of another table.
pub(crate) fn staged_target(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(&[STAGED])?.get(8..)
}

/// A chunk that an import has stored, and that no record references yet.
pub(crate) fn received(space: SpaceId, chunk: ChunkId) -> Bytes {
    Key::of(RECEIVED).u64(space.0).u64(chunk.client.0).u64(chunk.counter).done()
}

/// All [`received`] chunks.
pub(crate) fn all_received() -> KeyRange {
    prefixed(&[RECEIVED])
}

/// The cluster's import.
pub(crate) fn site_import() -> Bytes {
    Key::of(SITE).u8(12).done()
}

/// When the cluster's last backup began.
pub(crate) fn site_last_backup() -> Bytes {
    Key::of(SITE).u8(13).done()
}

/// The state of the repositories that hold its backups.
pub(crate) fn site_repositories() -> Bytes {
    Key::of(SITE).u8(20).done()
}

/// How long deleted volumes are kept.
pub(crate) fn site_retention() -> Bytes {
    Key::of(SITE).u8(14).done()
}

/// A deleted volume that is kept.
pub(crate) fn site_deleted(volume: VolumeId) -> Bytes {
    Key::of(SITE).u8(15).u64(volume.0).done()
}

/// A site that this cluster or a predecessor has fenced, and the term that began then.
pub(crate) fn site_fenced(site: SiteId) -> Bytes {
    Key::of(SITE).u8(18).u32(site.0).done()
}

/// The clusters that this one continues.
pub(crate) fn site_lineage() -> Bytes {
    Key::of(SITE).u8(16).done()
}

/// The state of a handover between this cluster and another site.
pub(crate) fn site_handover() -> Bytes {
    Key::of(SITE).u8(17).done()
}

/// An audit event that joins the trail when the import has ended.
pub(crate) fn site_deferred_event(position: u64) -> Bytes {
    Key::of(SITE).u8(171).u64(position).done()
}

/// A site that may be this cluster's standby.
pub(crate) fn site_standby(site: SiteId) -> Bytes {
    Key::of(SITE).u8(202).u32(site.0).done()
}

/// Whether `key` is in the same table of the system group as `sample`.
pub(crate) fn is_site_table(key: &[u8], sample: &[u8]) -> bool {
    key.starts_with(&sample[..2])
}

/// Whether `key` is a volume's head.
pub(crate) fn is_head(key: &[u8]) -> bool {
    key.first() == Some(&HEADS)
}

/// Whether `key` is a volume's mirror state.
pub(crate) fn is_mirror(key: &[u8]) -> bool {
    key.first() == Some(&MIRRORS)
}
