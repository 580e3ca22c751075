//! Guarded spaces, and the policies that are attached in them.
//!
//! Below feature level 6, the space's record lists the directories with policies. From then on, [`super::bindings`]
//! take their place. A directory has its policies as labels, and the root a flag, only for mirrors at sites below that
//! level.

use super::bindings::{self, Bound};
use super::fail::Fail;
use super::flags::Flags;
use super::inode::{Inode, Kind};
use super::layers::Layers;
use super::outcome::Outcome;
use super::tx::Tx;
use super::{lease, records};
use crate::access::principal::check_name;
use crate::ids::{Ino, SpaceId, VolumeId};
use crate::limits::{MAX_DEPTH, MAX_LABELS};
use crate::name::Name;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{View, ViewError};
use crate::{codec, keys, machine};

/// The most directories with policies in one space.
pub const MAX_ATTACHMENTS: usize = 1024;

/// The record of a guarded space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    pub(crate) attachments: Vec<Attachment>,
}

/// The policies on one directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attachment {
    pub(crate) dir: Ino,
    /// Its birth time, because a clone and its origin give the same numbers to different inodes.
    pub(crate) born: Timestamp,
    pub(crate) policies: Vec<String>,
}

impl Attachment {
    pub(crate) fn is_on(&self, ino: Ino, inode: &Inode) -> bool {
        self.dir == ino && (ino == Ino::ROOT || self.born == inode.btime)
    }
}

impl Guard {
    /// `None` unless the space is guarded.
    ///
    /// # Errors
    /// The store failed.
    pub fn of(view: &dyn View, space: SpaceId) -> Result<Option<Guard>, ViewError> {
        records::get(view, &keys::guard(space))
    }

    /// Whether a space is guarded.
    ///
    /// # Errors
    /// The store failed.
    pub fn exists(view: &dyn View, space: SpaceId) -> Result<bool, ViewError> {
        Ok(view.get(&keys::guard(space))?.is_some())
    }

    /// As [`Guard::of`], with the space of a volume.
    ///
    /// # Errors
    /// The store failed.
    pub fn of_volume(view: &dyn View, volume: VolumeId) -> Result<Option<(SpaceId, Guard)>, ViewError> {
        let Some(crate::record::Head { space, .. }) = records::get(view, &keys::head(volume))? else { return Ok(None) };
        Ok(Guard::of(view, space)?.map(|guard| (space, guard)))
    }

    /// Its attachments, which have no paths.
    pub(crate) fn bounds(&self) -> Vec<Bound> {
        let mut bounds = Vec::new();
        for Attachment { dir, born, policies } in &self.attachments {
            let path: Vec<Name> = Name::parse(format!("#{dir}")).into_iter().collect();
            let bound =
                |policy: &String| Bound { policy: policy.clone(), path: path.clone(), dir: Some((*dir, *born)) };
            bounds.extend(policies.iter().map(bound));
        }
        bounds
    }

    /// The policies on one directory.
    pub(crate) fn policies_on(&self, ino: Ino, inode: &Inode) -> &[String] {
        self.attachments.iter().find(|each| each.is_on(ino, inode)).map_or(&[], |each| &each.policies)
    }

    /// Whether a volume's own labels are complete, so that a mirror of it would be governed as it is. They are not in a
    /// clone from before an attachment.
    ///
    /// # Errors
    /// The store failed.
    pub fn is_carried_by(&self, view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
        let view = Layers::of(view, volume)?;
        for each in &self.attachments {
            let dir = records::inode_if(&view, volume, each.dir)?.filter(|dir| each.is_on(each.dir, dir));
            if dir.is_some_and(|dir| each.policies.iter().any(|policy| !labels(&dir).contains(policy))) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn set(&mut self, ino: Ino, inode: &Inode, policies: Vec<String>) {
        self.attachments.retain(|each| !each.is_on(ino, inode));
        if !policies.is_empty() {
            self.attachments.push(Attachment { dir: ino, born: inode.btime, policies });
        }
    }
}

pub(crate) fn labels(inode: &Inode) -> &[String] {
    inode.extension.as_ref().map_or(&[], |extension| &extension.labels)
}

/// Guards the space, and attaches or detaches a policy. The leader has checked the caller's role.
pub(crate) fn label(tx: &mut Tx<'_>, ino: Ino, policy: Option<&str>, attach: bool) -> Result<Outcome, Fail> {
    check_unleased(tx)?;
    let mut guard = Guard::of(&tx.out, tx.head.space)?.unwrap_or_default();
    let dir = tx.any_directory(ino)?;
    let mut policies = guard.policies_on(ino, &dir).to_vec();
    if let Some(policy) = policy {
        check_name(policy)?;
        policies.retain(|other| other != policy);
        if attach {
            policies.push(policy.to_string());
        }
        policies.sort();
        Refusal::check_size("the list of a directory's policies", policies.len() as u64, MAX_LABELS as u64)?;
    }
    guard.set(ino, &dir, policies.clone());
    Refusal::check_size(
        "the list of directories with policies",
        guard.attachments.len() as u64,
        MAX_ATTACHMENTS as u64,
    )?;
    tx.out.put(keys::guard(tx.head.space), codec::encode(&guard));
    mark(tx, ino, policies).map(|()| Outcome::Done)
}

/// No cache may outlive the rules under which it was filled.
pub(crate) fn check_unleased(tx: &Tx<'_>) -> Result<(), Fail> {
    for (volume, _) in machine::volume_list(tx.group)?.into_iter().filter(|(_, space)| *space == tx.head.space) {
        if let Some(dir) = lease::first_leased(tx.group, volume)? {
            return Err(Refusal::Leased { volume, dir }.into());
        }
    }
    Ok(())
}

/// Sets the labels of a directory, and the root's flag.
pub(crate) fn mark(tx: &mut Tx<'_>, ino: Ino, policies: Vec<String>) -> Result<(), Fail> {
    let mut dir = tx.any_directory(ino)?;
    dir.extend(|extension| extension.labels = policies);
    dir.ctime = tx.now;
    tx.put_inode(ino, &dir);
    let mut root = tx.any_directory(Ino::ROOT)?;
    root.set_flags(root.flags().with(Flags::GUARDED));
    tx.put_inode(Ino::ROOT, &root);
    Ok(())
}

/// Takes over the labels of an inode that a mirror has received. `own` is the inode that it replaces.
pub(crate) fn mirrored(tx: &mut Tx<'_>, ino: Ino, own: Option<&Inode>, inode: &Inode) -> Result<(), ViewError> {
    let was_labelled = own.is_some_and(|own| !labels(own).is_empty());
    let is_marked = was_labelled || !labels(inode).is_empty() || inode.flags().has(Flags::GUARDED);
    if is_marked && !bindings::come_from_source(&tx.out, tx.head.space, tx.volume)? {
        let mut guard = Guard::of(&tx.out, tx.head.space)?.unwrap_or_default();
        if was_labelled || !labels(inode).is_empty() {
            guard.set(ino, inode, labels(inode).to_vec());
        }
        tx.out.put(keys::guard(tx.head.space), codec::encode(&guard));
    }
    Ok(())
}

/// An inode and the directories above it, as far as they exist. The last is the root unless a directory was removed.
pub(crate) fn ancestry(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Vec<(Ino, Inode)>, Fail> {
    let mut chain = vec![(ino, records::inode(view, volume, ino)?)];
    while let Some((at, below)) = chain.last()
        && *at != Ino::ROOT
        && chain.len() <= MAX_DEPTH as usize
        && let Some(dir) = records::inode_if(view, volume, below.parent)?.filter(|dir| dir.kind == Kind::Directory)
    {
        chain.push((below.parent, dir));
    }
    Ok(chain)
}
