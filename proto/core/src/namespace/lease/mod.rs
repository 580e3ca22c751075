//! Leases: the right of a session to go on alone with what it knows of a directory.
//!
//! A lease is a record, so that every leader knows it. Whatever would make wrong what its holders know is refused as
//! [`Refusal::Leased`] ([`guard`] is asked both by operations and by questions); the leader then recalls the lease and tries
//! again. A file belongs to the directory where it last got a name, so that it is leased with it for those too who know its
//! number. There are two modes:
//!
//! - A *write lease* has one holder, who changes the directory and all that it makes below it on its own, and sends the
//!   changes later in batches. Every request of others is refused. It is given on a directory without directories in it:
//!   whatever comes to be below was made by the holder, and nobody else can reach it without passing the leased directory.
//!   What a holder knows and changes on its own is [`Local`]; it runs the very operations that the group runs later, with
//!   inode numbers reserved with the lease, so that both come to the same.
//! - A *read lease* is shared by several, who may keep what they were answered about the directory, the names in it and its
//!   files ([`Seen`]). Only changes are refused, and only to who is not the last one to share it, unless the others were
//!   given a [`Notice`].

mod local;
mod memory;
mod notice;
mod seen;
mod table;

use bytes::Bytes;

pub use self::local::{Local, Tried, Way};
pub(crate) use self::notice::Beside;
pub use self::notice::{Announcement, Notice, NoticeId, announce, may_watch};
pub use self::seen::{Asked, Change, Seen};
pub(crate) use self::table::{enter, first_alone, first_of_all, holding, leave, writes};
pub use self::table::{has, in_the_way, lease_list, leases_in, leases_on, times_lost, write_leases};
use crate::codec::{Head, Holding, Lease};
use crate::entry::Cred;
use crate::ids::{ClientId, Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::{MAX_CHANGES, MAX_CUT_NOW};
use crate::namespace::fail::Fail;
use crate::namespace::footprint::WriteLeaseRule;
use crate::namespace::inode::{Attr, Inode, Kind};
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::{HeldTx, Tx, within_quota};
use crate::namespace::{ops, records};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Changes, Overlay, View, ViewError};

/// Records that any operation but a truncation or a commit changes at the most, with room to spare.
const USUAL_CHANGES: usize = 64;
/// Where the counts of a volume begin that knows only its leased parts: they are taken down by less than they were
/// brought up, but for what the server counted.
const SOME: u64 = 1 << 48;

/// A change made under a write lease and held back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// The leased directory.
    pub root: Ino,
    /// The number that the inode which it makes has already.
    pub new_ino: Option<Ino>,
    /// When it was made, by the group's time as its client knew it. Applying uses the entry's if that is earlier.
    pub time: Timestamp,
    /// On whose behalf.
    pub cred: Cred,
    /// The change; one of those that [`may_hold`].
    pub op: Op,
}

/// A holder's lease, as the leader needs to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// In which volume.
    pub volume: VolumeId,
    /// The directory.
    pub dir: Ino,
    /// Who holds it.
    pub client: ClientId,
    /// The session's space.
    pub space: SpaceId,
    /// Whether it is a read lease, which others may have too.
    pub shared: bool,
}

/// Who wants something that may be leased.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asker {
    /// Whose session; `None`: nobody's, and no lease is its own.
    pub client: Option<ClientId>,
    /// Whether it would change something. Whoever only looks is in no reader's way.
    pub changes: bool,
}

impl Asker {
    /// The group itself, for what everybody can see.
    pub const GROUP: Asker = Asker { client: None, changes: true };
    /// Somebody who looks at everything.
    pub const READER: Asker = Asker { client: None, changes: false };
}

/// Whether an operation may be held back at all.
pub fn may_hold(op: &Op) -> bool {
    use WriteLeaseRule::{WriteBack, WriteBackIfMapped, WriteBackIfNew};
    matches!(op.footprint().write_lease, WriteBack | WriteBackIfNew | WriteBackIfMapped)
}

/// What somebody wants to do with something that may be leased.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wish {
    /// In which session.
    pub(crate) client: ClientId,
    /// To change it.
    pub(crate) changes: bool,
    /// Past what the client holds back under a write lease of its own: what it knows would no longer be right.
    pub(crate) past_own: bool,
}

/// Refuses what leases of others keep from being done to a directory, or to a file of one.
pub(crate) fn guard(view: &dyn View, volume: VolumeId, ino: Ino, inode: &Inode, wish: Wish) -> Result<(), Fail> {
    // A file that has other names too may not be there; nor is it leased then.
    let dir = if inode.kind == Kind::Directory { ino } else { inode.parent };
    let Some(lease) = records::get::<Lease>(view, &keys::lease(volume, dir))? else { return Ok(()) };
    let others = lease.holders.iter().any(|holder| holder.client != wish.client);
    let refused = if lease.alone { others || wish.past_own } else { others && wish.changes };
    if refused { Err(Refusal::Leased { volume, dir }.into()) } else { Ok(()) }
}

/// The same for what the group does to a file on its own, as far as `stat` shows it. Whoever works under a write lease learns
/// it from the group's answers.
pub(crate) fn guard_readers(view: &dyn View, volume: VolumeId, inode: &Inode) -> Result<(), Fail> {
    match records::get::<Lease>(view, &keys::lease(volume, inode.parent))? {
        Some(Lease { alone: false, .. }) => Err(Refusal::Leased { volume, dir: inode.parent }.into()),
        _ => Ok(()),
    }
}

/// Whether a file is leased with the directory in which it was found, if at all.
pub(crate) fn is_covered(dir: Ino, inode: &Inode) -> bool {
    inode.kind != Kind::Directory && inode.parent == dir
}

/// Takes a lease from a client that is silent. With a read lease it loses all that it has of the space: it is told so at
/// once, and nobody waits for its silence again.
pub(crate) fn revoke(out: &mut Overlay<'_>, volume: VolumeId, dir: Ino, client: ClientId) -> Result<Outcome, Fail> {
    let Some(lost) = leases_on(out, volume, dir)?.into_iter().find(|lease| lease.client == client) else {
        return Ok(Outcome::Done);
    };
    if !lost.shared {
        leave(out, volume, dir, client)?;
        return Ok(Outcome::Done);
    }
    for lease in table::of_session(out, client, lost.space)?.into_iter().filter(|lease| lease.shared) {
        leave(out, lease.volume, lease.dir, client)?;
    }
    let holding = holding(out, client, lost.space)?;
    table::put_holding(out, client, lost.space, Holding { lost: holding.lost + 1, ..holding });
    Ok(Outcome::Done)
}

/// Takes all leases of a session.
pub(crate) fn end_of(out: &mut Overlay<'_>, client: ClientId, space: SpaceId) -> Result<(), ViewError> {
    for lease in table::of_session(out, client, space)? {
        leave(out, lease.volume, lease.dir, client)?;
    }
    if holding(out, client, space)? != Holding::default() {
        table::put_holding(out, client, space, Holding::default());
    }
    Ok(())
}

/// Takes inode numbers of a volume; the first of them.
pub(crate) fn take_numbers(head: &mut Head, count: u32) -> Result<Ino, Refusal> {
    let first = head.next_ino;
    let end = first.0 + u64::from(count);
    if end - 1 > Ino::MAX.0 {
        return Err(Refusal::NoSpace { why: "all inode numbers of the volume are used up".into() });
    }
    head.next_ino = Ino(end);
    Ok(first)
}

/// Checks the number that a held-back change's new inode has: reserved, and not used before.
pub(crate) fn reserved(view: &dyn View, volume: VolumeId, head: &Head, ino: Option<Ino>) -> Result<Ino, Fail> {
    match ino {
        Some(ino) if ino < head.next_ino && records::inode_if(view, volume, ino)?.is_none() => Ok(ino),
        _ => Err(Refusal::Invalid { why: "the number of a new inode was not reserved, or is taken".into() }.into()),
    }
}

/// What a held-back change came to.
pub(crate) struct Made {
    pub(crate) outcome: Outcome,
    pub(crate) changes: Changes,
    pub(crate) head: Head,
}

/// Where a held-back change is made.
#[derive(Clone, Copy)]
pub(crate) struct Place<'a> {
    pub(crate) view: &'a dyn View,
    pub(crate) volume: VolumeId,
    pub(crate) head: &'a Head,
    /// Whose it is.
    pub(crate) client: ClientId,
    /// Records that the changes before it in the same entry change.
    pub(crate) used: usize,
}

impl Place<'_> {
    /// In the group, under a lease that is still there.
    pub(crate) fn make(self, now: Timestamp, item: &Held) -> Result<Made, Fail> {
        if !writes(self.view, self.volume, item.root, self.client)? {
            return Err(Refusal::NoLease { dir: item.root }.into());
        }
        let made = self.run(now.min(item.time), item)?;
        within_quota(self.head, &made.head)?;
        Ok(made)
    }

    /// The same wherever it runs: at the holder, and later in the group.
    fn run(self, now: Timestamp, item: &Held) -> Result<Made, Fail> {
        if !may_hold(&item.op) {
            return Err(Refusal::Unsupported { what: "holding this change back".into() }.into());
        }
        let most = match &item.op {
            Op::Truncate { .. } => USUAL_CHANGES + 3 * MAX_CUT_NOW,
            _ => USUAL_CHANGES,
        };
        let mut tx = Tx {
            out: Overlay::new(self.view),
            // What may be held back asks for no other volume.
            group: self.view,
            now,
            cred: &item.cred,
            client: Some(self.client),
            volume: self.volume,
            head: self.head.clone(),
            held: Some(HeldTx { new_ino: item.new_ino, used: self.used }),
            unlimited: false,
        };
        if tx.room() < most {
            let (size, limit) = (self.used as u64, MAX_CHANGES as u64);
            return Err(Refusal::TooLarge { what: "the list of changes".into(), size, limit }.into());
        }
        let outcome = ops::run(&mut tx, &item.op)?;
        Ok(Made { outcome, head: tx.head.clone(), changes: tx.out.into_changes() })
    }
}

/// The head of a volume of which no more is known than some of its directories.
fn some_head(space: SpaceId) -> Head {
    Head {
        space,
        epoch: Epoch(1),
        next_ino: Ino::MAX,
        bytes: SOME,
        inodes: SOME,
        max_bytes: 0,
        max_inodes: 0,
        soft_bytes: 0,
        soft_inodes: 0,
        nameless: None,
        origin: None,
        shown: Epoch(0),
    }
}

/// The record of an inode that has no target and no cut.
fn from_attr(attr: &Attr) -> Inode {
    Inode {
        kind: attr.kind,
        mode: attr.mode,
        uid: attr.uid,
        gid: attr.gid,
        nlink: attr.nlink,
        size: attr.size,
        allocated: attr.allocated,
        // Not told; nothing here asks for it.
        small: 0,
        rdev: attr.rdev,
        atime: attr.atime,
        mtime: attr.mtime,
        ctime: attr.ctime,
        btime: attr.btime,
        xattr_list: attr.xattr_list,
        generation: attr.generation,
        cut_at: None,
        version: attr.version,
        parent: attr.parent,
        target: Bytes::new(),
        acl: attr.acl.clone(),
        default_acl: attr.default_acl.clone(),
        extension: attr.extension.clone(),
    }
}
