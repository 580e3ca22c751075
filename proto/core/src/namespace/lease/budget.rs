//! The holder's account of the quota that a write lease has reserved.

use std::collections::BTreeMap;

use super::Room;
use crate::ids::Ino;

/// What a holder may still acknowledge.
#[derive(Debug, Default)]
pub struct Budget {
    left: Room,
    /// What there was after the last grant; `None` once it is given back.
    granted: Option<Room>,
    /// The bytes that are set aside for files that were closed, and are still being uploaded.
    pledges: BTreeMap<Ino, u64>,
}

impl Budget {
    pub(super) fn add(&mut self, room: Room) {
        self.left = self.left.plus(room);
        self.granted = Some(self.left);
    }

    /// Whether half of the last grant is used.
    pub(super) fn is_short(&self) -> bool {
        self.granted.is_none_or(|granted| self.left.bytes < granted.bytes / 2 || self.left.inodes < granted.inodes / 2)
    }

    /// Accounts for a mutation, first from its file's pledge. Returns whether it fits.
    pub(super) fn spend(&mut self, file: Option<Ino>, growth: Room) -> bool {
        let pledge = file.and_then(|file| self.pledges.get_mut(&file));
        let pledged = pledge.as_ref().map_or(0, |pledge| growth.bytes.min(**pledge));
        let Some(left) = self.left.minus(Room { bytes: growth.bytes - pledged, ..growth }) else { return false };
        pledge.into_iter().for_each(|pledge| *pledge -= pledged);
        self.left = left;
        true
    }

    /// Sets bytes aside, so that a file's close can be acknowledged before its commit. Returns whether it did.
    pub fn pledge(&mut self, file: Ino, bytes: u64) -> bool {
        let fits = !self.pledges.contains_key(&file) && self.spend(None, Room { bytes, inodes: 0 });
        if fits {
            self.pledges.insert(file, bytes);
        }
        fits
    }

    /// Takes back what a file has not used of its pledge.
    pub fn end_pledge(&mut self, file: Ino) {
        self.left.bytes += self.pledges.remove(&file).unwrap_or(0);
    }

    /// Whether the reservation is needed for closes that were acknowledged.
    pub fn has_pledges(&self) -> bool {
        !self.pledges.is_empty()
    }

    /// Whether nothing has been reserved since [`Budget::give_back`].
    pub fn is_given_back(&self) -> bool {
        self.granted.is_none()
    }

    /// Stops using the reservation. Returns whether the group may still hold some of it.
    pub fn give_back(&mut self) -> bool {
        self.left = Room::default();
        self.granted.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pledge_is_kept_for_its_file() {
        let mut budget = Budget::default();
        let bytes = |bytes| Room { bytes, inodes: 0 };
        budget.add(bytes(100));
        assert!(budget.pledge(Ino(2), 70) && !budget.pledge(Ino(3), 31) && budget.is_short());
        assert!(!budget.spend(Some(Ino(3)), bytes(31)) && budget.spend(Some(Ino(2)), bytes(60)));
        budget.end_pledge(Ino(2));
        assert!(!budget.has_pledges() && !budget.spend(None, bytes(41)) && budget.spend(None, bytes(40)));
    }
}
