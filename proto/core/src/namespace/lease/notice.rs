//! Notices: a change is made though others have read leases on what it changes, and they keep them.
//!
//! Giving a lease up for each change of others costs whoever reads there all the time all that it knows. So it may *watch* the
//! directory instead: the leader tells it what is about to change, it puts just that aside until it hears that the change is over,
//! and the entry names those who have done so. For that entry their leases are not there, as far as it changes what they were told.
//!
//! A notice has numbers of inodes and no names: anybody may have a lease where he may not list.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{Asker, LeaseInfo, in_the_way};
use crate::codec::{self, Lease};
use crate::entry::{Caller, Command, Entry};
use crate::ids::{ClientId, GroupId, Ino, NodeId, SpaceId, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Kind;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
use crate::{keys, machine};

/// What one change changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notice {
    /// Directories that get or lose names. Who may search them stays as it is, and so do all names but those of `files`.
    pub dirs: Vec<Ino>,
    /// Inodes that are no directories.
    pub files: Vec<Ino>,
}

/// Tells a notice from all others of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NoticeId {
    /// In which term of the group it was given.
    pub term: u64,
    /// By whom.
    pub leader: NodeId,
    /// Counts up there.
    pub number: u64,
}

impl Notice {
    /// Whether nothing changes.
    pub fn is_empty(&self) -> bool {
        self.dirs.is_empty() && self.files.is_empty()
    }

    /// Whether what `stat` shows of an inode changes.
    pub fn is_about(&self, ino: Ino) -> bool {
        self.dirs.contains(&ino) || self.files.contains(&ino)
    }

    /// The files that may lose a name.
    pub fn unnamed(&self) -> &[Ino] {
        if self.dirs.is_empty() { &[] } else { &self.files }
    }

    /// Whether an operation that came to `reply` changed nothing else.
    pub(crate) fn covers(&self, op: &Op, reply: &Result<Outcome, Refusal>) -> bool {
        Notice::of(op, reply).is_some_and(|done| done.is_empty() || done == *self)
    }

    /// What an operation changed that came to `reply`; `None` if no notice can say that.
    fn of(op: &Op, reply: &Result<Outcome, Refusal>) -> Option<Notice> {
        let (dirs, changed) = match (op, reply) {
            _ if !op.footprint().invalidates => return None,
            // It has done a part.
            (_, Err(Refusal::CutPending { .. })) => return None,
            (_, Err(_) | Ok(Outcome::Created { fresh: false, .. })) => (vec![], vec![]),
            (
                Op::Mkdir { parent, .. }
                | Op::Create { parent, .. }
                | Op::Mknod { parent, .. }
                | Op::Symlink { parent, .. },
                Ok(Outcome::Created { .. }),
            ) => (vec![*parent], vec![]),
            (Op::Link { parent, .. }, Ok(Outcome::Attr(attr)))
            | (Op::Unlink { parent, .. }, Ok(Outcome::Removed { attr })) => (vec![*parent], vec![attr]),
            (Op::Rename { parent, new_parent, .. }, Ok(Outcome::Renamed { attr, replaced })) => {
                (vec![*parent, *new_parent], std::iter::once(attr).chain(replaced.as_deref()).collect())
            }
            (Op::Commit(_) | Op::Truncate { .. } | Op::Setattr { .. }, Ok(Outcome::Attr(attr))) => (vec![], vec![attr]),
            _ => return None,
        };
        let files = changed.into_iter().map(|attr| (attr.kind != Kind::Directory).then_some(attr.ino));
        Some(Notice { dirs, files: files.collect::<Option<_>>()? })
    }
}

/// A change, and whom to tell of it before it is made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// What it would change now.
    pub notice: Notice,
    /// The leases that are in its way.
    pub leases: Vec<LeaseInfo>,
}

impl Announcement {
    /// What to put into the log for the change once all have heeded the notice.
    pub fn command(&self, volume: VolumeId, op: &Op) -> Command {
        let told = self.leases.iter().map(|lease| lease.client).collect();
        Command::Announced { volume, op: Box::new(op.clone()), notice: self.notice.clone(), told }
    }
}

/// How a client's change can be made without a recall: `None` if no lease is in its way, or one whose holder does not `watch`, or
/// if no notice can say what it changes.
///
/// # Errors
/// The store failed.
pub fn announce(
    view: &dyn View,
    group: GroupId,
    entry: &Entry,
    watches: impl Fn(&LeaseInfo) -> bool,
) -> Result<Option<Announcement>, ViewError> {
    let (Command::Op { op, .. }, Some(Caller { client, .. })) = (&entry.command, &entry.caller) else {
        return Ok(None);
    };
    if !op.footprint().invalidates {
        return Ok(None);
    }
    let (mut leases, mut told) = (Vec::new(), Vec::new());
    loop {
        let reply = machine::apply(&Beside { view, told: &told }, group, entry)?.reply;
        let Err(Refusal::Leased { volume, dir }) = reply else {
            let notice = Notice::of(op, &reply).filter(|_| !told.is_empty());
            return Ok(notice.map(|notice| Announcement { notice, leases }));
        };
        let mut more = in_the_way(view, volume, dir, Asker { client: Some(*client), changes: true })?;
        more.retain(|lease| !(lease.shared && told.contains(&lease.client)));
        if more.is_empty() || !more.iter().all(|lease| lease.shared && watches(lease)) {
            return Ok(None);
        }
        told.extend(more.iter().map(|lease| lease.client));
        leases.extend(more);
    }
}

/// Whether a session of a space can have leases in a volume.
///
/// # Errors
/// The store failed.
pub fn may_watch(view: &dyn View, volume: VolumeId, space: SpaceId) -> Result<bool, ViewError> {
    match records::head(view, volume) {
        Ok(head) => Ok(head.space == space),
        Err(Fail::Refused(_) | Fail::Unfinished(_)) => Ok(false),
        Err(Fail::View(error)) => Err(error),
    }
}

/// The records as if some clients had no read leases, for operations that do not go through the leases one by one.
pub(crate) struct Beside<'a> {
    pub(crate) view: &'a dyn View,
    pub(crate) told: &'a [ClientId],
}

impl View for Beside<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let found = self.view.get(key)?;
        let Some(record) = found.as_ref().filter(|_| keys::is_lease(key)) else { return Ok(found) };
        let mut lease: Lease = codec::decode(record).map_err(|err| damaged(key, &err))?;
        lease.holders.retain(|holder| lease.alone || !self.told.contains(&holder.client));
        Ok(Some(codec::encode(&lease)))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.view.scan(from, to, each)
    }
}
