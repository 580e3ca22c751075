//! Works out a space's new [bindings](crate::namespace::bindings), on its leader.

use std::collections::BTreeSet;

use super::paths::{names_to, shown, text};
use super::place::locate;
use super::scope::Scope;
use super::{seen, split};
use crate::access::principal::check_name;
use crate::codec;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::limits::MAX_LABELS;
use crate::name::Name;
use crate::namespace::bindings::{
    Binding, Bindings, Bound, MAX_BINDINGS, MAX_BYTES, Rebinding, come_from_source, mirror_token,
};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Kind;
use crate::namespace::labels::{Guard, labels};
use crate::namespace::layers::Layers;
use crate::namespace::{moves, records, snapshot};
use crate::refusal::Refusal;
use crate::site::Volume;
use crate::view::{View, ViewError};

/// A change of where policies apply, made in one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Edit {
    /// Guards the volume, and attaches or detaches a policy if one is named.
    Label {
        /// The directory.
        dir: Ino,
        /// The policy.
        policy: Option<String>,
        /// Whether to attach it.
        attach: bool,
    },
    /// Detaches a policy from a path, at which nothing need be.
    Detach {
        /// As [`super::attachments`] shows it.
        path: String,
        /// The policy.
        policy: String,
    },
    /// Binds policies to directories that are about to leave their paths. Attachments of an earlier format get paths.
    Keep(Vec<Bound>),
    /// Takes over the policies of a mirror's source. Those that only the mirror has had stay until they are detached.
    Mirror(Vec<Bound>),
    /// Attaches a policy to a path at which nothing need be, also in a mirror or in a volume that can be undeleted.
    Cover {
        /// Empty for the root.
        path: Vec<Name>,
        /// The policy.
        policy: String,
    },
}

/// The list of a space while it is edited.
struct Draft<'a> {
    view: &'a dyn View,
    scope: Scope<'a>,
    /// What it has left of the attachments of an earlier format.
    guard: Guard,
    list: Vec<Binding>,
}

impl Edit {
    /// The change to propose; `None` if there is nothing to do. `volumes` are those of the cluster map.
    ///
    /// # Errors
    /// The store failed.
    pub fn plan(
        &self,
        view: &dyn View,
        volumes: &[Volume],
        volume: VolumeId,
    ) -> Result<Result<Option<Rebinding>, Refusal>, ViewError> {
        if matches!(self, Edit::Cover { .. }) && volumes.iter().any(|each| each.id == volume && each.is_retained()) {
            let undeleted = |each: &Volume| Volume { deleting: each.deleting && each.id != volume, ..each.clone() };
            return split(self.try_plan(view, &volumes.iter().map(undeleted).collect::<Vec<_>>(), volume));
        }
        split(self.try_plan(view, volumes, volume))
    }

    fn try_plan(&self, view: &dyn View, volumes: &[Volume], volume: VolumeId) -> Result<Option<Rebinding>, Fail> {
        let mut draft = Draft::new(view, volumes, volume)?;
        let is_mirror = mirror_token(view, volume)?.is_some();
        let is_set_up = !is_mirror || come_from_source(view, draft.scope.space(), volume)?;
        match self {
            Edit::Keep(moved) if is_mirror || moved.is_empty() && !draft.scope.is_main() => return Ok(None),
            Edit::Cover { path, policy } if draft.bounds().any(|bound| *bound == at(path, policy)) => return Ok(None),
            // It has been promoted since it asked its source.
            Edit::Mirror(_) if !is_mirror => return Ok(None),
            Edit::Detach { path, policy } if is_mirror && is_set_up && draft.is_only_local(path, policy)? => {}
            Edit::Label { .. } | Edit::Detach { .. } if is_mirror => return Err(Refusal::Mirrored.into()),
            _ => {}
        }

        let before = Bindings::of(view, draft.scope.space())?;
        if !is_set_up {
            draft.mark_local()?;
        }

        let adopted = if draft.scope.is_main() { draft.guard.attachments.clone() } else { Vec::new() };
        if draft.scope.is_main() {
            draft.adopt()?;
        }

        // A mirror's inodes, with their labels, are its source's.
        let labelled = draft.apply(self)?.filter(|_| !is_mirror);
        if draft.list == before.list && adopted.is_empty() && labelled.is_none() && is_set_up {
            return Ok(None);
        }

        let labels = labelled.map(|dir| Ok::<_, Fail>((dir, draft.policies_at(dir)?))).transpose()?;
        let bindings = Bindings { version: before.version + 1, list: draft.list };
        if bindings.list.len() > before.list.len() + 2 * adopted.len() * MAX_LABELS {
            Refusal::check_size(
                "the list of paths and directories with policies",
                bindings.list.len() as u64,
                MAX_BINDINGS as u64,
            )?;
            Refusal::check_size(
                "the text of all paths with policies",
                codec::encode(&bindings).len() as u64,
                MAX_BYTES as u64,
            )?;
        }
        let changes_rights = !matches!(self, Edit::Keep(_));
        Ok(Some(Rebinding { bindings, adopted, labels, changes_rights }))
    }
}

/// Whether a policy is bound to a path, or to a directory that one of the volumes or of their snapshots has.
pub(super) fn is_needed(view: &dyn View, volumes: &[VolumeId], bound: &Bound) -> Result<bool, Fail> {
    if bound.dir.is_none() {
        return Ok(true);
    }
    for volume in volumes {
        if locate(&seen(view, *volume, None)?, *volume, bound)?.is_some() {
            return Ok(true);
        }
    }

    for volume in volumes {
        let mut epoch = Epoch(0);
        while let Some(next) = snapshot::above(view, *volume, epoch)? {
            epoch = next.epoch;
            if locate(&Layers::at(view, *volume, epoch)?, *volume, bound)?.is_some() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Whether a binding is all that is left of the attachment of a removed directory, into which data had moved.
pub(super) fn closes_copies(view: &dyn View, space: SpaceId, list: &[Binding], bound: &Bound) -> Result<bool, Fail> {
    let has_path = list.iter().any(|each| each.bound == at(&bound.path, &bound.policy));
    Ok(!has_path && moves::is_named(view, space, bound.attachment())?)
}

/// Whether a policy is bound to a directory that is not reclaimed yet, even if it is removed.
fn may_hold_open_files(view: &dyn View, volumes: &[VolumeId], bound: &Bound) -> Result<bool, Fail> {
    let Some((ino, _)) = bound.dir else { return Ok(false) };
    for volume in volumes {
        if records::inode_if(&seen(view, *volume, None)?, *volume, ino)?.is_some_and(|dir| bound.is_on(ino, &dir)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn at(path: &[Name], policy: &str) -> Bound {
    Bound { policy: policy.into(), path: path.to_vec(), dir: None }
}

/// Where policies apply in a volume, and whether the labels of its directories say as much.
pub type Mirrored = (Vec<Bound>, bool);

/// What a mirror of a volume needs to be governed as the volume is. `None` unless the volume is guarded.
///
/// # Errors
/// The store failed.
pub fn for_mirror(
    view: &dyn View,
    volumes: &[Volume],
    volume: VolumeId,
) -> Result<Result<Option<Mirrored>, Refusal>, ViewError> {
    let find = || {
        let mut draft = Draft::new(view, volumes, volume)?;
        if !Guard::exists(view, draft.scope.space())? {
            return Ok(None);
        }
        draft.adopt()?;

        let layers = draft.layers()?;
        let bounds: Vec<Bound> = draft.bounds().cloned().collect();
        let mut is_labelled = true;
        for bound in &bounds {
            is_labelled &= locate(&layers, volume, bound)?.is_none_or(|(_, dir)| labels(&dir).contains(&bound.policy));
        }
        Ok(Some((bounds, is_labelled)))
    };
    split(find())
}

impl<'a> Draft<'a> {
    fn new(view: &'a dyn View, volumes: &'a [Volume], volume: VolumeId) -> Result<Draft<'a>, Fail> {
        records::head(view, volume)?;
        // The volume exists, so the map lags.
        let scope = Scope::of(volumes, volume).ok_or(Refusal::Busy { retry_after_ms: 100 })?;

        let guard = Guard::of(view, scope.space())?.unwrap_or_default();
        Ok(Draft { view, guard, list: Bindings::of(view, scope.space())?.list, scope })
    }

    fn id(&self) -> VolumeId {
        self.scope.volume.id
    }

    fn layers(&self) -> Result<Layers<'a>, Fail> {
        seen(self.view, self.id(), None)
    }

    /// Those that hold in the volume.
    fn bounds(&self) -> impl Iterator<Item = &Bound> {
        self.list.iter().filter(|binding| binding.holds_in(self.id())).map(|binding| &binding.bound)
    }

    /// Returns the directory whose labels change.
    fn apply(&mut self, edit: &Edit) -> Result<Option<Ino>, Fail> {
        match edit {
            Edit::Label { dir, policy, attach } => self.label(*dir, policy.as_deref(), *attach).map(|()| Some(*dir)),
            Edit::Detach { path, policy } => self.detach(path, policy),
            Edit::Keep(moved) => {
                moved.iter().for_each(|bound| self.add(self.scope.bind(bound.clone())));
                self.prune().map(|()| None)
            }
            Edit::Mirror(theirs) => self.mirror(theirs).map(|()| None),
            Edit::Cover { path, policy } => {
                let binding = self.scope.bind(at(path, policy));
                let is_mirror = mirror_token(self.view, self.id())?.is_some();
                self.add(if is_mirror { binding.into_local() } else { binding });
                Ok(None)
            }
        }
    }

    /// A new source may never have seen these bindings, so their absence there is no detachment.
    fn mark_local(&mut self) -> Result<(), Fail> {
        self.prune()?;
        for binding in std::mem::take(&mut self.list) {
            self.list.push(if self.scope.owns(&binding) { binding.into_local() } else { binding });
        }
        Ok(())
    }

    fn mirror(&mut self, theirs: &[Bound]) -> Result<(), Fail> {
        theirs.iter().try_for_each(|bound| check_name(&bound.policy))?;

        // Nearly every poll brings the same list, which then needs no search.
        let received: Vec<Binding> = theirs.iter().map(|bound| self.scope.bind(bound.clone())).collect();
        if self.list.ends_with(&received) {
            self.list.truncate(self.list.len() - received.len());
        }

        for binding in std::mem::take(&mut self.list) {
            if !self.scope.owns(&binding) || self.outlasts_source(&binding, theirs)? {
                self.list.push(binding);
            }
        }
        self.list.extend(received);
        Ok(())
    }

    /// Whether a mirror keeps a binding in addition to those of its source.
    fn outlasts_source(&self, binding: &Binding, theirs: &[Bound]) -> Result<bool, Fail> {
        let bound = &binding.bound;
        if theirs.contains(bound) {
            return Ok(false);
        }
        if binding.is_local() {
            return Ok(true);
        }

        // The source prunes the binding of a deleted directory, which a snapshot or a clone here may still have.
        let is_attached = theirs.contains(&Bound { dir: None, ..bound.clone() });
        let was_pruned = is_attached && locate(&self.layers()?, self.id(), bound)?.is_none();
        Ok(was_pruned && is_needed(self.view, &self.volumes()?, bound)?)
    }

    /// Whether a policy is attached at a path, and not by the mirror's source.
    fn is_only_local(&self, path: &str, policy: &str) -> Result<bool, Fail> {
        let layers = self.layers()?;
        let mut found = Vec::new();
        for binding in self.list.iter().filter(|each| each.holds_in(self.id()) && each.bound.policy == policy) {
            if shown(&layers, self.id(), &binding.bound)? == path {
                found.push(binding);
            }
        }
        Ok(!found.is_empty() && found.into_iter().all(Binding::is_local))
    }

    /// Those of the space that the group has.
    fn volumes(&self) -> Result<Vec<VolumeId>, Fail> {
        let of_group = crate::machine::volume_list(self.view)?;
        Ok(of_group.into_iter().filter(|(_, space)| *space == self.scope.space()).map(|(id, _)| id).collect())
    }

    fn add(&mut self, new: Binding) {
        match self.list.iter_mut().find(|old| old.bound == new.bound && old.volumes == new.volumes) {
            Some(old) => *old = new,
            None => self.list.push(new),
        }
    }

    fn label(&mut self, dir: Ino, policy: Option<&str>, attach: bool) -> Result<(), Fail> {
        let layers = self.layers()?;
        let inode = records::inode(&layers, self.id(), dir)?;
        if inode.kind != Kind::Directory {
            return Err(Refusal::NotDirectory { ino: dir }.into());
        }
        if inode.nlink == 0 {
            return Err(Refusal::NoEntry.into());
        }
        let Some(policy) = policy else { return Ok(()) };
        check_name(policy)?;

        let path = names_to(&layers, self.id(), dir)?;
        if !attach {
            return self.detach(&text(&path), policy).map(drop);
        }
        for dir in [None, Some((dir, inode.btime))] {
            self.add(self.scope.bind(Bound { policy: policy.into(), path: path.clone(), dir }));
        }
        self.prune()
    }

    /// Returns the directory that is at the path.
    fn detach(&mut self, path: &str, policy: &str) -> Result<Option<Ino>, Fail> {
        let layers = self.layers()?;
        let volume = self.id();
        let is_it = |bound: &Bound| Ok::<_, Fail>(bound.policy == policy && shown(&layers, volume, bound)? == path);

        let mut inherited = None;
        for bound in self.guard.bounds() {
            inherited = inherited.or(is_it(&bound)?.then_some(self.scope.related[0].slot));
        }

        let mut dir = None;
        let mut kept = Vec::new();
        for binding in std::mem::take(&mut self.list) {
            let is_wanted = binding.holds_in(volume) && is_it(&binding.bound)?;
            if is_wanted && self.scope.owns(&binding) {
                dir = dir.or(locate(&layers, volume, &binding.bound)?);
            } else {
                inherited = inherited.or(is_wanted.then_some(binding.slot()));
                kept.push(binding);
            }
        }
        self.list = kept;

        if let Some(owner) = inherited {
            let clone = &self.scope.volume.name;
            let origin = self.scope.name_in(owner);
            let why = format!("volume {clone} inherits policy {policy} from volume {origin}, and cannot detach it");
            return Err(Refusal::Invalid { why }.into());
        }
        Ok(dir.filter(|(_, inode)| inode.kind == Kind::Directory).map(|(ino, _)| ino))
    }

    fn policies_at(&self, dir: Ino) -> Result<Vec<String>, Fail> {
        let layers = self.layers()?;
        let mut policies = BTreeSet::new();
        for bound in self.bounds().cloned().chain(self.guard.bounds()) {
            if locate(&layers, self.id(), &bound)?.is_some_and(|(ino, _)| ino == dir) {
                policies.insert(bound.policy);
            }
        }
        Refusal::check_size("the list of a directory's policies", policies.len() as u64, MAX_LABELS as u64)?;
        Ok(policies.into_iter().collect())
    }

    /// Converts the attachments of an earlier format. They keep holding in the whole space, and get the path that their
    /// directory has in the first volume that has it.
    fn adopt(&mut self) -> Result<(), Fail> {
        for mut bound in std::mem::take(&mut self.guard).bounds() {
            let mut owner = self.scope.related[0].slot;
            for volume in self.scope.related.clone() {
                let Ok(layers) = split(seen(self.view, volume.id, None))? else { continue };
                let Some((dir, _)) = locate(&layers, volume.id, &bound)? else { continue };
                bound.path = names_to(&layers, volume.id, dir)?;
                owner = volume.slot;
                self.add(Scope { volume, ..self.scope.clone() }.bind(Bound { dir: None, ..bound.clone() }));
                break;
            }
            self.add(Binding { bound, owner, volumes: Vec::new() });
        }
        Ok(())
    }

    /// Drops the bindings of volumes that are gone, and of directories that no volume or snapshot has.
    fn prune(&mut self) -> Result<(), Fail> {
        let all = self.volumes()?;

        let before = std::mem::take(&mut self.list);
        for mut binding in before.iter().cloned() {
            let is_everywhere = binding.volumes.is_empty();
            binding.volumes.retain(|id| all.contains(id) || self.scope.related.iter().any(|new| new.id == *id));
            if (is_everywhere || !binding.volumes.is_empty())
                && (is_needed(self.view, &all, &binding.bound)?
                    || may_hold_open_files(self.view, &all, &binding.bound)?
                    || closes_copies(self.view, self.scope.space(), &before, &binding.bound)?)
            {
                self.list.push(binding);
            }
        }
        Ok(())
    }
}
