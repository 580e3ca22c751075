//! Where the policies of a space apply, from feature level 6 on.
//!
//! Attaching a policy binds it twice: to a path, whatever is there now or in a snapshot, and to the directory, wherever
//! that moves. The leader works out each new list ([`crate::access::guard::Edit`]), and the state machine only stores
//! it.

use xxhash_rust::xxh3::xxh3_64;

use super::fail::Fail;
use super::inode::Inode;
use super::labels::{self, Attachment, Guard};
use super::outcome::Outcome;
use super::tx::Tx;
use super::{moves, records};
use crate::ids::{Ino, SlotId, SpaceId, VolumeId};
use crate::name::Name;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most bindings in a space. An attachment takes two, and one more for each directory that is moved away from it.
pub(crate) const MAX_BINDINGS: usize = 4096;
pub(crate) const MAX_BYTES: usize = 1 << 20;

/// Set in the `owner` of a [local](Binding::is_local) binding. Slots are counted from 1, so none has this bit.
const LOCAL: u64 = 1 << 63;

/// A policy, and the path or the directory that it is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bound {
    pub(crate) policy: String,
    /// From the volume's root. With `dir`, it only names a directory that is gone.
    pub(crate) path: Vec<Name>,
    /// With its birth time, because a clone and its origin give the same numbers to different inodes.
    pub(crate) dir: Option<(Ino, Timestamp)>,
}

impl Bound {
    /// The name of the policy.
    pub fn policy(&self) -> &str {
        &self.policy
    }
}

/// A [`Bound`], and the volumes in which it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Binding {
    pub(crate) bound: Bound,
    /// The slot of the volume in which it was made. A slot stays with the name when volumes are swapped.
    /// Read it with [`Binding::slot`].
    pub(crate) owner: SlotId,
    /// Empty for all volumes of the space.
    pub(crate) volumes: Vec<VolumeId>,
}

/// The record of a space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bindings {
    /// Rises with each change.
    pub(crate) version: u64,
    pub(crate) list: Vec<Binding>,
}

/// A change of a space's bindings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebinding {
    /// Its version must be the next one.
    pub(crate) bindings: Bindings,
    /// The attachments of an earlier format that `bindings` replaces.
    pub(crate) adopted: Vec<Attachment>,
    /// The new labels of a directory, for mirrors at sites of an earlier release.
    pub(crate) labels: Option<(Ino, Vec<String>)>,
    /// Whether anyone's rights change, so that no lease may remain.
    pub(crate) changes_rights: bool,
}

impl Bound {
    /// Identifies the attachment that it is a part of, on every site. Records store it, so it never changes.
    pub(crate) fn attachment(&self) -> u64 {
        xxh3_64(&codec::encode(&(self.policy.clone(), self.path.clone())))
    }

    pub(crate) fn is_on(&self, ino: Ino, inode: &Inode) -> bool {
        self.dir.is_some_and(|(dir, born)| dir == ino && (ino == Ino::ROOT || born == inode.btime))
    }
}

impl Binding {
    pub(crate) fn slot(&self) -> SlotId {
        SlotId(self.owner.0 & !LOCAL)
    }

    /// Whether the volume had it before it became a mirror, and the source has never had it since.
    pub(crate) fn is_local(&self) -> bool {
        self.owner.0 & LOCAL != 0
    }

    pub(crate) fn into_local(self) -> Binding {
        Binding { owner: SlotId(self.owner.0 | LOCAL), ..self }
    }

    pub(crate) fn holds_in(&self, volume: VolumeId) -> bool {
        self.volumes.is_empty() || self.volumes.contains(&volume)
    }
}

impl Bindings {
    pub(crate) fn of(view: &dyn View, space: SpaceId) -> Result<Bindings, ViewError> {
        Ok(records::get(view, &keys::bindings(space))?.unwrap_or_default())
    }
}

/// Stores a new list, and guards the space.
pub(crate) fn rebind(tx: &mut Tx<'_>, change: &Rebinding) -> Result<Outcome, Fail> {
    let space = tx.head.space;
    if Bindings::of(&tx.out, space)?.version + 1 != change.bindings.version {
        return Err(Refusal::Changed.into());
    }
    if change.changes_rights {
        labels::check_unleased(tx)?;
    }

    let mut guard = Guard::of(&tx.out, space)?.unwrap_or_default();
    guard.attachments.retain(|each| !change.adopted.contains(each));
    tx.out.put(keys::guard(space), codec::encode(&guard));
    tx.out.put(keys::bindings(space), codec::encode(&change.bindings));

    if change.changes_rights || !change.adopted.is_empty() {
        moves::note_policy(tx, Ino::ROOT)?;
    }

    if let Some(token) = mirror_token(&tx.out, tx.volume)? {
        tx.out.put(keys::bindings_source(space, tx.volume), codec::encode(&token));
    }
    if let Some((dir, policies)) = &change.labels {
        labels::mark(tx, *dir, policies.clone())?;
    }
    Ok(Outcome::Stepped { more: false })
}

/// The token of the mirror that a volume follows.
pub(crate) fn mirror_token(view: &dyn View, volume: VolumeId) -> Result<Option<u64>, ViewError> {
    Ok(crate::mirror::read_state(view, volume)?.target.filter(|target| target.follows()).map(|target| target.token))
}

/// Whether a volume is a mirror whose source sends its bindings. The labels that arrive then do not count: after a
/// rollback at the source, they may name policies that have been detached.
pub(crate) fn come_from_source(view: &dyn View, space: SpaceId, volume: VolumeId) -> Result<bool, ViewError> {
    let Some(token) = records::get::<u64>(view, &keys::bindings_source(space, volume))? else { return Ok(false) };
    Ok(mirror_token(view, volume)? == Some(token))
}

/// Gives a new clone the bindings of its origin.
pub(crate) fn inherit(out: &mut Overlay<'_>, space: SpaceId, origin: VolumeId, clone: VolumeId) -> Result<(), Fail> {
    let mut bindings = Bindings::of(out, space)?;
    if bindings.list.is_empty() {
        return Ok(());
    }

    for binding in bindings.list.iter_mut().filter(|binding| binding.volumes.contains(&origin)) {
        binding.volumes.push(clone);
    }
    bindings.version += 1;
    out.put(keys::bindings(space), codec::encode(&bindings));
    Ok(())
}
