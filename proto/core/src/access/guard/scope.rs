//! Which volumes a policy reaches that is attached in one of them.
//!
//! A promotion swaps slots, so a space's lowest slot is always that of the volume that the others were made from, or
//! that were kept when it was rolled back. That is the *main* volume.

use crate::ids::{SlotId, SpaceId, VolumeId};
use crate::namespace::bindings::{Binding, Bound};
use crate::site::{Volume, VolumeState};

/// A volume among the others of its space.
#[derive(Clone, Debug)]
pub(super) struct Scope<'a> {
    pub(super) volume: &'a Volume,
    /// By slot.
    pub(super) related: Vec<&'a Volume>,
}

impl<'a> Scope<'a> {
    pub(super) fn of(volumes: &'a [Volume], id: VolumeId) -> Option<Scope<'a>> {
        let volume = volumes.iter().find(|volume| volume.id == id && !volume.deleting)?;
        // A volume that can be undeleted keeps its policies.
        let is_there = |other: &Volume| other.state() != VolumeState::Purging;
        let mut related: Vec<_> =
            volumes.iter().filter(|other| other.space == volume.space && is_there(other)).collect();
        related.sort_by_key(|other| other.slot);
        Some(Scope { volume, related })
    }

    pub(super) fn space(&self) -> SpaceId {
        self.volume.space
    }

    pub(super) fn is_main(&self) -> bool {
        self.related[0].id == self.volume.id
    }

    /// The name of the volume in a slot, or else of the main one.
    pub(super) fn name_in(&self, slot: SlotId) -> &str {
        &self.related.iter().find(|volume| volume.slot == slot).unwrap_or(&self.related[0]).name
    }

    /// Binds a policy in this volume and its clones. From the main volume, it also reaches those that were kept.
    pub(super) fn bind(&self, bound: Bound) -> Binding {
        let volumes = if self.is_main() { Vec::new() } else { self.reach() };
        Binding { bound, owner: self.volume.slot, volumes }
    }

    /// Whether a binding holds in this volume, and removing it opens no volume that this one was made from.
    pub(super) fn owns(&self, binding: &Binding) -> bool {
        // It outlasts the volume that made it in that one's flattened clones.
        let maker = self.related.iter().find(|volume| volume.slot == binding.slot());
        let owner = maker.or_else(|| self.related.iter().find(|volume| binding.holds_in(volume.id)));

        let is_own = owner.is_some_and(|it| it.id == self.volume.id) && !binding.volumes.contains(&self.related[0].id);
        binding.holds_in(self.volume.id) && (is_own || self.is_main())
    }

    fn reach(&self) -> Vec<VolumeId> {
        let is_made_from = |clone: &Volume, of: &Volume| clone.origin.is_some_and(|origin| origin.volume == of.id);
        let mut left: Vec<_> = self.related.iter().copied().filter(|other| other.slot > self.volume.slot).collect();
        let mut found = vec![self.volume];
        let mut next = 0;
        while let Some(known) = found.get(next).copied() {
            found.extend(left.extract_if(.., |other| is_made_from(other, known)));
            next += 1;
        }
        found.iter().map(|volume| volume.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Epoch;
    use crate::namespace::clone::Origin;

    /// Volumes with ids from 1, each given by its slot and its origin.
    fn volumes(all: &[(u64, u64)]) -> Vec<Volume> {
        let volume = |(id, (slot, of)): (u64, &(u64, u64))| Volume {
            id: VolumeId(id),
            slot: SlotId(*slot),
            origin: (*of > 0).then_some(Origin { volume: VolumeId(*of), epoch: Epoch(1) }),
            ..Volume::default()
        };
        (1..).zip(all).map(volume).collect()
    }

    fn attach(volumes: &[Volume], id: u64) -> Binding {
        Scope::of(volumes, VolumeId(id)).unwrap().bind(Bound { policy: "p".into(), path: Vec::new(), dir: None })
    }

    fn reached(volumes: &[Volume], id: u64) -> Vec<u64> {
        let binding = attach(volumes, id);
        volumes.iter().filter(|volume| binding.holds_in(volume.id)).map(|volume| volume.id.0).collect()
    }

    #[test]
    fn a_policy_reaches_clones_and_kept_volumes_but_no_origin() {
        let cloned = volumes(&[(1, 0), (2, 1), (3, 1), (4, 2)]);
        assert_eq!(reached(&cloned, 1), [1, 2, 3, 4]);
        assert_eq!(reached(&cloned, 2), [2, 4]);

        let main_rolled_back = volumes(&[(2, 0), (1, 1)]);
        assert_eq!(reached(&main_rolled_back, 2), [1, 2]);
        assert_eq!(reached(&main_rolled_back, 1), [1]);

        let cloned_before_a_rollback = volumes(&[(3, 0), (2, 1), (1, 1)]);
        assert_eq!(reached(&cloned_before_a_rollback, 2), [2]);
    }

    #[test]
    fn the_right_to_detach_passes_to_the_first_clone_of_a_purged_volume() {
        let mut all = volumes(&[(1, 0), (2, 1), (3, 2), (4, 3)]);
        let binding = attach(&all, 2);
        all.remove(1);
        assert_eq!([1, 3, 4].map(|id| Scope::of(&all, VolumeId(id)).unwrap().owns(&binding)), [false, true, false]);
    }

    #[test]
    fn the_right_to_detach_stays_with_the_name() {
        let before = volumes(&[(1, 0), (2, 1)]);
        let swapped = volumes(&[(2, 0), (1, 1)]);
        let owners = |volumes: &[Volume], binding: &Binding| {
            [1, 2].map(|id| Scope::of(volumes, VolumeId(id)).unwrap().owns(binding))
        };

        assert_eq!(owners(&before, &attach(&before, 1)), [true, false]);
        assert_eq!(owners(&swapped, &attach(&before, 1)), [false, true]);
        assert_eq!(owners(&before, &attach(&before, 2)), [false, true]);
        assert_eq!(owners(&swapped, &attach(&before, 2)), [false, true]);
    }
}
