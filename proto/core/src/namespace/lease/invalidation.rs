//! Invalidations, which let a mutation proceed without recalling other clients' read leases.
//!
//! A recall drops the holder's whole cache of the directory, which is costly for a client that reads it constantly.
//! Such a client can *watch* the directory instead. The leader then tells it which inodes are about to change, and it
//! stops caching just those until it hears that the mutation has finished. The log entry lists the clients that
//! acknowledged. Their read leases are ignored when the entry is applied, provided that it changes only what was
//! announced.
//!
//! An invalidation carries inode numbers but no names, because a client may hold a lease on a directory that it may not
//! list.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::{LeaseInfo, Requester, conflicting_leases};
use crate::codec;
use crate::entry::{Caller, Command, Entry};
use crate::ids::{ClientId, GroupId, Ino, NodeId, SpaceId, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Kind;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::record::Lease;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
use crate::{keys, machine};

/// An invalidation: the inodes that one mutation changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseInvalidation {
    /// Directories that gain or lose entries. Their search permissions do not change, and neither do existing entries
    /// other than those of `files`.
    pub dirs: Vec<Ino>,
    /// Inodes other than directories.
    pub files: Vec<Ino>,
}

/// Identifies an invalidation within its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InvalidationId {
    /// The Raft term in which it was issued.
    pub term: u64,
    /// The leader that issued it.
    pub leader: NodeId,
    /// A sequence number of that leader.
    pub number: u64,
}

impl LeaseInvalidation {
    /// Whether nothing changes.
    pub fn is_empty(&self) -> bool {
        self.dirs.is_empty() && self.files.is_empty()
    }

    /// Whether the attributes of `ino` change.
    pub fn is_about(&self, ino: Ino) -> bool {
        self.dirs.contains(&ino) || self.files.contains(&ino)
    }

    /// The files that may lose a directory entry.
    pub fn unnamed(&self) -> &[Ino] {
        if self.dirs.is_empty() { &[] } else { &self.files }
    }

    /// Whether an operation that returned `reply` changed only what this invalidation announced.
    pub(crate) fn covers(&self, op: &Op, reply: &Result<Outcome, Refusal>) -> bool {
        LeaseInvalidation::of(op, reply).is_some_and(|done| done.is_empty() || done == *self)
    }

    /// The invalidation for an operation that returned `reply`; `None` if no invalidation can describe its effect.
    fn of(op: &Op, reply: &Result<Outcome, Refusal>) -> Option<LeaseInvalidation> {
        let (dirs, changed) = match (op, reply) {
            _ if !op.footprint().invalidates => return None,
            // It was partly applied.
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
        Some(LeaseInvalidation { dirs, files: files.collect::<Option<_>>()? })
    }
}

/// The invalidation for a mutation, and the lease holders that must acknowledge it first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// What the mutation would change in the current state.
    pub notice: LeaseInvalidation,
    /// The conflicting leases.
    pub leases: Vec<LeaseInfo>,
}

impl Announcement {
    /// The command to propose once all holders have acknowledged the invalidation.
    pub fn command(&self, volume: VolumeId, op: &Op) -> Command {
        let notified = self.leases.iter().map(|lease| lease.client).collect();
        Command::Announced { volume, op: Box::new(op.clone()), notice: self.notice.clone(), told: notified }
    }
}

/// Finds, by a dry run, the invalidation that lets a client's mutation proceed without a recall. `None` if no lease
/// conflicts, if a conflicting lease is not a read lease for which `watches` is true, or if no invalidation can
/// describe the mutation.
///
/// # Errors
/// The store failed.
pub fn announce(
    view: &dyn View,
    group: GroupId,
    entry: &Entry,
    watches: impl Fn(&LeaseInfo) -> bool,
) -> Result<Option<Announcement>, ViewError> {
    let Command::Op { op, .. } = &entry.command else { return Ok(None) };
    let Some(Caller { client, .. }) = &entry.caller else { return Ok(None) };
    if !op.footprint().invalidates {
        return Ok(None);
    }
    let mut leases = Vec::new();
    let mut notified = Vec::new();
    loop {
        let reply = machine::apply(&WithoutReadLeases { view, clients: &notified }, group, entry)?.reply;
        let Err(Refusal::Leased { volume, dir }) = reply else {
            let notice = LeaseInvalidation::of(op, &reply).filter(|_| !notified.is_empty());
            return Ok(notice.map(|notice| Announcement { notice, leases }));
        };
        let mut more = conflicting_leases(view, volume, dir, Requester { client: Some(*client), changes: true })?;
        more.retain(|lease| !(lease.shared && notified.contains(&lease.client)));
        if more.is_empty() || !more.iter().all(|lease| lease.shared && watches(lease)) {
            return Ok(None);
        }
        notified.extend(more.iter().map(|lease| lease.client));
        leases.extend(more);
    }
}

/// Whether a session of `space` can hold leases in `volume`.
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

/// A view that hides the read leases of some clients. Only point lookups are filtered, so it does not suit operations
/// that scan leases.
pub(crate) struct WithoutReadLeases<'a> {
    pub(crate) view: &'a dyn View,
    pub(crate) clients: &'a [ClientId],
}

impl View for WithoutReadLeases<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let found = self.view.get(key)?;
        let Some(record) = found.as_ref().filter(|_| keys::is_lease(key)) else { return Ok(found) };
        let mut lease: Lease = codec::decode(record).map_err(|err| damaged(key, &err))?;
        let hidden: BTreeSet<&ClientId> = self.clients.iter().collect();
        lease.holders.retain(|holder| lease.alone || !hidden.contains(&holder.client));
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
