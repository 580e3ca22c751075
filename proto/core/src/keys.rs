//! The key layout of a metadata group's records.
//!
//! A key is a table byte, followed by fixed-width big-endian ids and possibly a NUL-terminated name, so keys sort by id
//! and by name. The tables of one volume are contiguous (`VOLUME`, volume, table, key).
//!
//! **Extents are keyed by their end offset.** The extents of a file never overlap, so ordering by end also orders them
//! by start, and one forward scan from the first end beyond a span's start finds all extents that overlap the span.
//! With start offsets as keys, the first overlapping extent could sort before the span, and a view has no backward
//! scan.

mod audit;
mod holds;
mod image;
mod mirrors;
mod moves;
mod names;
mod snapshots;
mod storage;

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

pub(crate) use self::audit::*;
pub(crate) use self::holds::*;
pub use self::image::is_carried;
pub(crate) use self::image::*;
pub(crate) use self::mirrors::*;
pub(crate) use self::moves::*;
pub(crate) use self::names::*;
pub(crate) use self::snapshots::*;
pub(crate) use self::storage::*;
use crate::codec::CodecError;
use crate::codec::wire::{Code, Reader};
use crate::governance::hints::Birth;
use crate::ids::{ChunkId, ClientId, GroupId, Ino, NodeId, PgId, PrincipalId, SlotId, SpaceId, TenantId, VolumeId};
use crate::name::{Name, XattrName};

/// The first byte reserved for the record store's own keys, such as the applied log id. No key of this crate starts
/// with it.
pub const OUTSIDE: u8 = 0x00;
/// A first byte that sorts after all keys.
pub const END: u8 = 0xff;

const GROUP: u8 = 0x01;
const SITE: u8 = 0x02;
const HEADS: u8 = 0x03;
const ORPHANS: u8 = 0x04;
const CUTS: u8 = 0x05;
const SESSIONS: u8 = 0x06;
const REPLIES: u8 = 0x07;
const CHUNKS: u8 = 0x09;
const FREED: u8 = 0x0a;
const SPACES: u8 = 0x0b;
const LEASES: u8 = 0x0c;
const DROPPED: u8 = 0x0d;
const SMALL: u8 = 0x0e;
const HOLDINGS: u8 = 0x0f;
const VOLUME: u8 = 0x10;
const LOCKS: u8 = 0x20;
const WRITE_LEASES: u8 = 0x21;
const HELD_LEASES: u8 = 0x22;
const ATIMES: u8 = 0x23;
const GUARDS: u8 = 0x24;
const RESERVED: u8 = 0x25;
const ENDED: u8 = 0x26;

const INODE: u8 = 0x01;
const DIRENT: u8 = 0x02;
const EXTENT: u8 = 0x03;
const XATTR: u8 = 0x04;

/// A half-open range of keys.
pub(crate) type KeyRange = Range<Bytes>;

/// A key builder.
struct Key(BytesMut);

impl Key {
    fn of(table: u8) -> Key {
        let mut key = BytesMut::with_capacity(64);
        key.put_u8(table);
        Key(key)
    }

    fn u8(mut self, value: u8) -> Key {
        self.0.put_u8(value);
        self
    }

    fn u16(mut self, value: u16) -> Key {
        self.0.put_u16(value);
        self
    }

    fn u32(mut self, value: u32) -> Key {
        self.0.put_u32(value);
        self
    }

    fn u64(mut self, value: u64) -> Key {
        self.0.put_u64(value);
        self
    }

    fn name(mut self, name: &[u8]) -> Key {
        self.0.put_slice(name);
        self.0.put_u8(0);
        self
    }

    fn done(self) -> Bytes {
        self.0.freeze()
    }
}

/// The range of all keys that start with `prefix`.
pub(crate) fn prefixed(prefix: &[u8]) -> KeyRange {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    Bytes::copy_from_slice(prefix)..Bytes::from(end)
}

/// The group's clock.
pub(crate) fn clock() -> Bytes {
    Key::of(GROUP).u8(1).done()
}

/// When the group last had or received times that were still to come.
pub(crate) fn future_times() -> Bytes {
    Key::of(GROUP).u8(16).done()
}

/// The group's feature level.
pub(crate) fn feature_level() -> Bytes {
    Key::of(GROUP).u8(2).done()
}

/// The cluster's head record.
pub(crate) fn site() -> Bytes {
    Key::of(SITE).u8(1).done()
}

/// A node of the cluster.
pub(crate) fn site_node(node: NodeId) -> Bytes {
    Key::of(SITE).u8(2).u32(node.0).done()
}

/// A metadata group of the cluster.
pub(crate) fn site_group(group: GroupId) -> Bytes {
    Key::of(SITE).u8(3).u32(group.0).done()
}

/// A volume of the cluster.
pub(crate) fn site_volume(volume: VolumeId) -> Bytes {
    Key::of(SITE).u8(4).u64(volume.0).done()
}

/// A placement group of the cluster.
pub(crate) fn site_pg(pg: PgId) -> Bytes {
    Key::of(SITE).u8(5).u32(pg.0).done()
}

/// The membership history of a placement group.
pub(crate) fn site_past(pg: PgId) -> Bytes {
    Key::of(SITE).u8(6).u32(pg.0).done()
}

/// The initial members of a metadata group that has not elected a leader yet.
pub(crate) fn site_new_group(group: GroupId) -> Bytes {
    Key::of(SITE).u8(7).u32(group.0).done()
}

/// The lowest id that an added metadata group may get.
pub(crate) fn site_next_group() -> Bytes {
    Key::of(SITE).u8(8).done()
}

/// A block of client counters that has been claimed.
pub(crate) fn site_client_block(block: u64) -> Bytes {
    Key::of(SITE).u8(9).u64(block).done()
}

/// The lowest number that a new tenant may get.
pub(crate) fn site_next_tenant() -> Bytes {
    Key::of(SITE).u8(10).done()
}

/// The latest skip of the numbers that people type.
pub(crate) fn site_number_skip() -> Bytes {
    Key::of(SITE).u8(11).done()
}

/// A space that has its metadata group to itself.
pub(crate) fn site_own_group(space: SpaceId) -> Bytes {
    Key::of(SITE).u8(19).u64(space.0).done()
}

/// The cluster's trust record.
pub(crate) fn site_trust() -> Bytes {
    Key::of(SITE).u8(80).done()
}

/// A user of the cluster.
pub(crate) fn site_user(user: PrincipalId) -> Bytes {
    Key::of(SITE).u8(81).u64(user.0).done()
}

/// A join token.
pub(crate) fn site_token(id: u64) -> Bytes {
    Key::of(SITE).u8(82).u64(id).done()
}

/// An access key.
pub(crate) fn site_access_key(id: u64) -> Bytes {
    Key::of(SITE).u8(83).u64(id).done()
}

/// The terms of an access key.
pub(crate) fn site_key_terms(id: u64) -> Bytes {
    Key::of(SITE).u8(84).u64(id).done()
}

/// The binding of a job to a service user.
pub(crate) fn site_job_binding(id: u64) -> Bytes {
    Key::of(SITE).u8(86).u64(id).done()
}

/// A cluster secret.
pub(crate) fn site_secret(id: u64) -> Bytes {
    Key::of(SITE).u8(87).u64(id).done()
}

/// A person at an identity provider, as the gateways of one tenant know them.
pub(crate) fn site_account(scope: TenantId, issuer: &str, subject: &str) -> Bytes {
    Key::of(SITE).u8(85).u32(scope.0).u64(issuer.len() as u64).name(issuer.as_bytes()).name(subject.as_bytes()).done()
}

/// The names of the users that got a secret of a service user.
pub(crate) fn site_secret_holders(user: PrincipalId) -> Bytes {
    Key::of(SITE).u8(182).u64(user.0).done()
}

/// The policies, grants, memberships and tenants.
pub(crate) fn site_rules() -> Bytes {
    Key::of(SITE).u8(160).done()
}

/// The names of the strict policies.
pub(crate) fn site_strict_policies() -> Bytes {
    Key::of(SITE).u8(179).done()
}

/// The tenant for which the name of a deleted or undefined policy is reserved.
pub(crate) fn site_deleted_policy(name: &str) -> Bytes {
    Key::of(SITE).u8(179).name(name.as_bytes()).done()
}

/// The counters of governance.
pub(crate) fn site_counters() -> Bytes {
    Key::of(SITE).u8(161).done()
}

/// A request for a lift.
pub(crate) fn site_lift_request(id: u64) -> Bytes {
    Key::of(SITE).u8(178).u64(id).done()
}

/// A request for access.
pub(crate) fn site_request(id: u64) -> Bytes {
    Key::of(SITE).u8(162).u64(id).done()
}

/// An event in one of the two rings of the audit trail.
pub(crate) fn site_event(change: bool, position: u64) -> Bytes {
    Key::of(SITE).u8(163).u8(change.into()).u64(position).done()
}

/// A catalog entry.
pub(crate) fn site_catalog(slot: SlotId, dir: Ino) -> Bytes {
    Key::of(SITE).u8(164).u64(slot.0).u64(dir.0).done()
}

/// The record of a guarded space.
pub(crate) fn guard(space: SpaceId) -> Bytes {
    Key::of(GUARDS).u64(space.0).done()
}

/// The space of a [`guard`] key; `None` for any other key.
pub(crate) fn guarded_space(key: &[u8]) -> Option<SpaceId> {
    Some(SpaceId(u64::from_be_bytes(key.strip_prefix(&[GUARDS])?.try_into().ok()?)))
}

/// The token of the mirror whose source has sent a volume its bindings.
pub(crate) fn bindings_source(space: SpaceId, volume: VolumeId) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(2).u64(volume.0).done()
}

/// Where the policies of a guarded space apply.
pub(crate) fn bindings(space: SpaceId) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(1).done()
}

/// The summary of a space's restrictions.
pub(crate) fn restriction_summary(space: SpaceId) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(3).done()
}

/// The restriction of a directory.
pub(crate) fn restriction(space: SpaceId, dir: Birth) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(4).u64(dir.ino.0).u64(dir.time.secs as u64).u32(dir.time.nanos).done()
}

/// The directory whose restriction last changed at a position.
pub(crate) fn restriction_change(space: SpaceId, position: u64) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(5).u64(position).done()
}

/// A retired version, by the hash of its ledger's path, its number, and the record of its publication.
pub(crate) fn tombstone(space: SpaceId, path: u64, version: u64, volume: VolumeId, record: Ino) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(6).u64(path).u64(version).u64(volume.0).u64(record.0).done()
}

/// One of the records of a [`tombstone`] that lists files.
pub(crate) fn tombstone_part(tombstone: &[u8], number: u32) -> Bytes {
    [tombstone, number.to_be_bytes().as_slice()].concat().into()
}

/// All that have had one path and number.
pub(crate) fn tombstones(space: SpaceId, path: u64, version: u64) -> KeyRange {
    prefixed(&Key::of(GUARDS).u64(space.0).u8(6).u64(path).u64(version).done())
}

/// The last promotion of a mirror in a space.
pub(crate) fn mirror_promotion(space: SpaceId) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(8).done()
}

/// The shares that have ended at an inode.
pub(crate) fn ended_shares(space: SpaceId, inode: Birth) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(9).u64(inode.ino.0).u64(inode.time.secs as u64).u32(inode.time.nanos).done()
}

/// The epochs in which the [`ended_shares`] of an inode last lost rights.
pub(crate) fn ended_epochs(space: SpaceId, inode: Birth) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(11).u64(inode.ino.0).u64(inode.time.secs as u64).u32(inode.time.nanos).done()
}

/// The first inode that a restored one stands for.
pub(crate) fn restored_original(space: SpaceId, copy: Birth) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(12).u64(copy.ino.0).u64(copy.time.secs as u64).u32(copy.time.nanos).done()
}

/// The restored copies of an inode that have [`ended_shares`].
pub(crate) fn unshared_copies(space: SpaceId, inode: Birth) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(13).u64(inode.ino.0).u64(inode.time.secs as u64).u32(inode.time.nanos).done()
}

/// When each volume last wrote [`ended_shares`].
pub(crate) fn last_ended(space: SpaceId) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(14).done()
}

/// When an inode was last closed to others.
pub(crate) fn ended_top(space: SpaceId, volume: VolumeId, inode: Birth) -> Bytes {
    let tops = Key::of(GUARDS).u64(space.0).u8(16);
    tops.u64(volume.0).u64(inode.ino.0).u64(inode.time.secs as u64).u32(inode.time.nanos).done()
}

pub(crate) fn ended_tops(space: SpaceId) -> KeyRange {
    prefixed(&Key::of(GUARDS).u64(space.0).u8(16).done())
}

/// The inode number in an [`ended_top`].
pub(crate) fn ended_top_ino(key: &[u8]) -> Option<Ino> {
    key.last_chunk::<20>()?.first_chunk().map(|ino| Ino(u64::from_be_bytes(*ino)))
}

/// When a user or a group last lost a share in a space.
pub(crate) fn ended_holder(space: SpaceId, is_group: bool, id: u32) -> Bytes {
    Key::of(GUARDS).u64(space.0).u8(17).u8(is_group.into()).u32(id).done()
}

pub(crate) fn ended_holders(space: SpaceId) -> KeyRange {
    prefixed(&Key::of(GUARDS).u64(space.0).u8(17).done())
}

/// The name of an inode with [`ended_shares`], by a hash of its place.
pub(crate) fn unshared_entry(space: SpaceId, dir: u64, inode: Birth) -> Bytes {
    Key::of(GUARDS)
        .u64(space.0)
        .u8(10)
        .u64(dir)
        .u64(inode.ino.0)
        .u64(inode.time.secs as u64)
        .u32(inode.time.nanos)
        .done()
}

/// All with one hash.
pub(crate) fn unshared_entries(space: SpaceId, dir: u64) -> KeyRange {
    prefixed(&Key::of(GUARDS).u64(space.0).u8(10).u64(dir).done())
}

/// The quota that the write leases of a volume have reserved.
pub(crate) fn reserved(volume: VolumeId) -> Bytes {
    Key::of(RESERVED).u64(volume.0).done()
}

/// When a user was added.
pub(crate) fn site_user_since(user: PrincipalId) -> Bytes {
    Key::of(SITE).u8(166).u64(user.0).done()
}

/// What the cluster knows of the releases in a slot.
pub(crate) fn site_releases(slot: SlotId) -> KeyRange {
    prefixed(&Key::of(SITE).u8(165).u64(slot.0).done())
}

/// The highest version that was published in a directory.
pub(crate) fn site_last_version(slot: SlotId, ledger: Ino) -> Bytes {
    Key::of(SITE).u8(165).u64(slot.0).u64(ledger.0).u8(1).done()
}

/// The size of the list of a version's dependents, which follow it.
pub(crate) fn site_dependents(slot: SlotId, version: Ino) -> Bytes {
    Key::of(SITE).u8(165).u64(slot.0).u64(version.0).u8(2).done()
}

/// A release that depends on a version, by the hash of its name.
pub(crate) fn site_dependent(slot: SlotId, version: Ino, hash: u64) -> Bytes {
    Key::of(SITE).u8(165).u64(slot.0).u64(version.0).u8(2).u64(hash).done()
}

/// The protected aliases of the volume in a slot.
pub(crate) fn site_protections(slot: SlotId) -> Bytes {
    Key::of(SITE).u8(165).u64(slot.0).u64(0).u8(3).done()
}

/// The token of the mirror in a slot, and the protected aliases that its source last sent.
pub(crate) fn site_received_protections(slot: SlotId) -> Bytes {
    Key::of(SITE).u8(165).u64(slot.0).u64(0).u8(9).done()
}

/// A proposal to move a protected alias.
pub(crate) fn site_proposal(id: u64) -> Bytes {
    Key::of(SITE).u8(167).u64(id).done()
}

/// The erasures of a version, by the hash of its path.
pub(crate) fn site_erasures(path: u64, version: u64) -> KeyRange {
    prefixed(&Key::of(SITE).u8(168).u64(path).u64(version).done())
}

/// One of [`site_erasures`].
pub(crate) fn site_erasure(path: u64, version: u64, time_s: u64) -> Bytes {
    Key::of(SITE).u8(168).u64(path).u64(version).u64(time_s).done()
}

/// The range of the cluster table (nodes, groups, volumes and so on) that contains the key `sample`.
pub(crate) fn site_table(sample: &[u8]) -> KeyRange {
    prefixed(&sample[..2])
}

/// The head of a volume.
pub(crate) fn head(volume: VolumeId) -> Bytes {
    Key::of(HEADS).u64(volume.0).done()
}

/// All volume heads.
pub(crate) fn heads() -> KeyRange {
    prefixed(&[HEADS])
}

/// Marks a volume that is deleted or being deleted.
pub(crate) fn dropped(volume: VolumeId) -> Bytes {
    Key::of(DROPPED).u64(volume.0).done()
}

/// All deleted volumes.
pub(crate) fn all_dropped() -> KeyRange {
    prefixed(&[DROPPED])
}

/// The ranges of a volume's own tables and of its pending work. Leases are not included, because they are removed
/// first.
pub(crate) fn all_of_volume(volume: VolumeId) -> [KeyRange; 7] {
    [VOLUME, ORPHANS, CUTS, SMALL, LOCKS, ATIMES, LAZY].map(|table| prefixed(&Key::of(table).u64(volume.0).done()))
}

/// The atime of an inode that snapshots may see, if it was read after its last change.
pub(crate) fn atime(volume: VolumeId, ino: Ino) -> Bytes {
    Key::of(ATIMES).u64(volume.0).u64(ino.0).done()
}

/// An orphan: an inode without links.
pub(crate) fn orphan(volume: VolumeId, ino: Ino) -> Bytes {
    Key::of(ORPHANS).u64(volume.0).u64(ino.0).done()
}

/// All orphans.
pub(crate) fn orphans() -> KeyRange {
    prefixed(&[ORPHANS])
}

/// A volume's orphans, starting at inode `from`.
pub(crate) fn orphans_of(volume: VolumeId, from: Ino) -> KeyRange {
    orphan(volume, from)..prefixed(&Key::of(ORPHANS).u64(volume.0).done()).end
}

/// A file with a pending truncation: background steps have yet to remove its extents beyond the end.
pub(crate) fn cut(volume: VolumeId, ino: Ino) -> Bytes {
    Key::of(CUTS).u64(volume.0).u64(ino.0).done()
}

/// All files with a pending truncation.
pub(crate) fn cuts() -> KeyRange {
    prefixed(&[CUTS])
}

/// A file that has enough inline extents to be queued for compaction.
pub(crate) fn small(volume: VolumeId, ino: Ino) -> Bytes {
    Key::of(SMALL).u64(volume.0).u64(ino.0).done()
}

/// All files queued for compaction.
pub(crate) fn all_small() -> KeyRange {
    prefixed(&[SMALL])
}

/// A session.
pub(crate) fn session(space: SpaceId, client: ClientId) -> Bytes {
    Key::of(SESSIONS).u64(space.0).u64(client.0).done()
}

/// All sessions.
pub(crate) fn sessions() -> KeyRange {
    prefixed(&[SESSIONS])
}

/// Whether a key is a session's.
pub(crate) fn is_session(key: &[u8]) -> bool {
    key.first() == Some(&SESSIONS)
}

/// One page of the ids of the clients whose sessions in a space were removed.
pub(crate) fn ended_clients(space: SpaceId, page: u64) -> Bytes {
    Key::of(ENDED).u64(space.0).u64(page).done()
}

/// A slot in a session's ring of stored replies.
pub(crate) fn reply(space: SpaceId, client: ClientId, place: u16) -> Bytes {
    Key::of(REPLIES).u64(space.0).u64(client.0).u16(place).done()
}

/// Whether `key` is the key of a stored session reply.
#[doc(hidden)]
pub fn is_reply(key: &[u8]) -> bool {
    key.first() == Some(&REPLIES)
}

/// All replies of a session.
pub(crate) fn replies(space: SpaceId, client: ClientId) -> KeyRange {
    prefixed(&Key::of(REPLIES).u64(space.0).u64(client.0).done())
}

/// Marks a space as hosted by this group.
pub(crate) fn space(space: SpaceId) -> Bytes {
    Key::of(SPACES).u64(space.0).done()
}

/// The holders of the lease on a directory.
pub(crate) fn lease(volume: VolumeId, dir: Ino) -> Bytes {
    Key::of(LEASES).u64(volume.0).u64(dir.0).done()
}

/// Whether `key` is a [`lease`] key.
pub(crate) fn is_lease(key: &[u8]) -> bool {
    key.first() == Some(&LEASES)
}

/// All leases.
pub(crate) fn leases() -> KeyRange {
    prefixed(&[LEASES])
}

/// The holder of the write lease on a directory.
pub(crate) fn write_lease(volume: VolumeId, dir: Ino) -> Bytes {
    Key::of(WRITE_LEASES).u64(volume.0).u64(dir.0).done()
}

/// All write leases, or those in a volume.
pub(crate) fn write_leases(volume: Option<VolumeId>) -> KeyRange {
    let key = match volume {
        Some(volume) => Key::of(WRITE_LEASES).u64(volume.0),
        None => Key::of(WRITE_LEASES),
    };
    prefixed(&key.done())
}

/// An entry in the index of leases by session.
pub(crate) fn held_lease(space: SpaceId, client: ClientId, volume: VolumeId, dir: Ino) -> Bytes {
    Key::of(HELD_LEASES).u64(space.0).u64(client.0).u64(volume.0).u64(dir.0).done()
}

/// All leases of a session.
pub(crate) fn held_leases(space: SpaceId, client: ClientId) -> KeyRange {
    prefixed(&Key::of(HELD_LEASES).u64(space.0).u64(client.0).done())
}

/// The volume and directory in a [`held_lease`] key.
pub(crate) fn held_dir(key: &[u8]) -> Result<(VolumeId, Ino), CodecError> {
    let mut from = Reader::new(key);
    from.u8()?;
    let (_, dir): ((SpaceId, ClientId), (VolumeId, Ino)) = Code::take(&mut from)?;
    from.end()?;
    Ok(dir)
}

/// A session's lease counts.
pub(crate) fn holding(space: SpaceId, client: ClientId) -> Bytes {
    Key::of(HOLDINGS).u64(space.0).u64(client.0).done()
}

/// A session's locks on a file.
pub(crate) fn locks(volume: VolumeId, ino: Ino, client: ClientId) -> Bytes {
    Key::of(LOCKS).u64(volume.0).u64(ino.0).u64(client.0).done()
}

/// The locks of all sessions on a file.
pub(crate) fn locks_of(volume: VolumeId, ino: Ino) -> KeyRange {
    prefixed(&Key::of(LOCKS).u64(volume.0).u64(ino.0).done())
}

/// All locks.
pub(crate) fn all_locks() -> KeyRange {
    prefixed(&[LOCKS])
}

/// The volume, inode and client in a [`locks`] key.
pub(crate) fn lock_holder(key: &[u8]) -> Result<(VolumeId, Ino, ClientId), CodecError> {
    let mut from = Reader::new(key);
    from.u8()?;
    let ((volume, ino), client) = Code::take(&mut from)?;
    from.end()?;
    Ok((volume, ino, client))
}

/// A chunk's reference count.
pub(crate) fn chunk(space: SpaceId, chunk: ChunkId) -> Bytes {
    Key::of(CHUNKS).u64(space.0).u64(chunk.client.0).u64(chunk.counter).done()
}

/// All referenced chunks.
pub(crate) fn chunks() -> KeyRange {
    prefixed(&[CHUNKS])
}

/// All referenced chunks of a space.
pub(crate) fn chunks_of(space: SpaceId) -> KeyRange {
    prefixed(&Key::of(CHUNKS).u64(space.0).done())
}

/// A freed chunk: one that has lost its last reference.
pub(crate) fn freed(space: SpaceId, chunk: ChunkId) -> Bytes {
    Key::of(FREED).u64(space.0).u64(chunk.client.0).u64(chunk.counter).done()
}

/// All freed chunks.
pub(crate) fn all_freed() -> KeyRange {
    prefixed(&[FREED])
}

/// All freed chunks of a space.
pub(crate) fn freed_of(space: SpaceId) -> KeyRange {
    prefixed(&Key::of(FREED).u64(space.0).done())
}

fn table(volume: VolumeId, table: u8) -> Key {
    Key::of(VOLUME).u64(volume.0).u8(table)
}

/// An inode.
pub(crate) fn inode(volume: VolumeId, ino: Ino) -> Bytes {
    table(volume, INODE).u64(ino.0).done()
}

/// All inodes of a volume.
pub(crate) fn inodes(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, INODE).done())
}

/// A directory entry.
pub(crate) fn dirent(volume: VolumeId, dir: Ino, name: &Name) -> Bytes {
    table(volume, DIRENT).u64(dir.0).name(name.as_bytes()).done()
}

/// A directory's entries, or only those after `after`.
pub(crate) fn dirents(volume: VolumeId, dir: Ino, after: Option<&Name>) -> KeyRange {
    let all = prefixed(&table(volume, DIRENT).u64(dir.0).done());
    let from = match after {
        // Replacing the terminating NUL with 1 sorts after the name itself, and not after any name that it is a prefix
        // of.
        Some(name) => {
            let mut key = BytesMut::from(&all.start[..]);
            key.put_slice(name.as_bytes());
            key.put_u8(1);
            key.freeze()
        }
        None => all.start,
    };
    from..all.end
}

/// All directory entries of a volume.
pub(crate) fn all_dirents(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, DIRENT).done())
}

/// An extent, keyed by its end offset.
pub(crate) fn extent(volume: VolumeId, ino: Ino, generation: u32, end: u64) -> Bytes {
    table(volume, EXTENT).u64(ino.0).u32(generation).u64(end).done()
}

/// The extents of one generation of a file that end after `offset`.
pub(crate) fn extents(volume: VolumeId, ino: Ino, generation: u32, offset: u64) -> KeyRange {
    let from = extent(volume, ino, generation, offset.saturating_add(1));
    from..prefixed(&table(volume, EXTENT).u64(ino.0).u32(generation).done()).end
}

/// A file's extents of all generations lower than `below`.
pub(crate) fn old_extents(volume: VolumeId, ino: Ino, below: u32) -> KeyRange {
    extent(volume, ino, 0, 0)..extent(volume, ino, below, 0)
}

/// A file's extents of all generations.
pub(crate) fn file_extents(volume: VolumeId, ino: Ino) -> KeyRange {
    prefixed(&table(volume, EXTENT).u64(ino.0).done())
}

/// All extents of a volume.
pub(crate) fn all_extents(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, EXTENT).done())
}

/// An extended attribute.
pub(crate) fn xattr(volume: VolumeId, ino: Ino, name: &XattrName) -> Bytes {
    table(volume, XATTR).u64(ino.0).name(name.as_bytes()).done()
}

/// All extended attributes of an inode.
pub(crate) fn xattrs(volume: VolumeId, ino: Ino) -> KeyRange {
    prefixed(&table(volume, XATTR).u64(ino.0).done())
}

/// All extended attributes of a volume.
pub(crate) fn all_xattrs(volume: VolumeId) -> KeyRange {
    prefixed(&table(volume, XATTR).done())
}

/// Whether a key is in a volume's tables.
pub(crate) fn is_of_volume(key: &[u8]) -> bool {
    key.first() == Some(&VOLUME)
}

/// Whether `key` is the key of a chunk's reference count.
pub(crate) fn is_chunk(key: &[u8]) -> bool {
    key.first() == Some(&CHUNKS)
}

/// The two ids after the table byte: volume and inode for an orphan or a pending truncation, space and client for a
/// session.
pub(crate) fn two_ids(key: &[u8]) -> Result<(u64, u64), CodecError> {
    let mut from = Reader::new(key);
    from.u8()?;
    let ids = Code::take(&mut from)?;
    from.end()?;
    Ok(ids)
}

/// The volume in a [`head`] key.
pub(crate) fn head_volume(key: &[u8]) -> Result<VolumeId, CodecError> {
    let mut from = Reader::new(key);
    from.u8()?;
    Code::take(&mut from)
}

/// The space and chunk in a [`chunk`] or [`freed`] key.
pub(crate) fn space_chunk(key: &[u8]) -> Result<(SpaceId, ChunkId), CodecError> {
    let mut from = Reader::new(key);
    from.u8()?;
    Code::take(&mut from)
}

/// Splits a key of a volume's table into the inode number and the suffix after it.
pub(crate) fn ino_and_rest(key: &[u8]) -> Result<(Ino, &[u8]), CodecError> {
    let rest = key.get(10..).ok_or(CodecError::Short)?;
    let (ino, rest) = rest.split_first_chunk::<8>().ok_or(CodecError::Short)?;
    Ok((Ino(u64::from_be_bytes(*ino)), rest))
}

/// The generation and end offset in the suffix of an extent key.
pub(crate) fn extent_rest(rest: &[u8]) -> Result<(u32, u64), CodecError> {
    let mut from = Reader::new(rest);
    let place = Code::take(&mut from)?;
    from.end()?;
    Ok(place)
}

/// The name in a key suffix, without its NUL.
pub(crate) fn name_rest(rest: &[u8]) -> Result<&[u8], CodecError> {
    match rest.split_last() {
        Some((0, name)) => Ok(name),
        _ => Err(CodecError::Invalid("name key")),
    }
}
