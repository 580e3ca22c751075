//! Which junctions are under a policy, and which mutations would put one under a strict policy.

use std::collections::BTreeSet;

use super::place::Place;
use super::{Judge, Nobody, seen, split};
use crate::governance::Right;
use crate::ids::{Ino, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Kind, SlotRef};
use crate::namespace::names::Candidate;
use crate::namespace::op::{Op, RenameMode};
use crate::namespace::switch::Source;
use crate::namespace::{records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

type PoliciesOf<'a> = &'a dyn Fn(&Place) -> Vec<String>;

/// A junction that clients can follow.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GovernedJunction {
    /// Where it leads.
    pub slot: SlotRef,
    /// The directories above it in its volume.
    pub dirs: Vec<Ino>,
    /// Those of its path, attached or inherited.
    pub policies: BTreeSet<String>,
}

/// Those of its space's candidates that a volume has.
///
/// # Errors
/// The store failed.
pub fn governed_junctions(
    view: &dyn View,
    volume: VolumeId,
    candidates: &BTreeSet<Candidate>,
) -> Result<Result<Vec<GovernedJunction>, Refusal>, ViewError> {
    split(Nobody::of(view, volume)?.judge(view, volume).junctions(candidates))
}

impl Judge<'_> {
    /// The strict policies above a new junction. None if the state machine is going to refuse it.
    ///
    /// # Errors
    /// The store failed.
    pub fn strict_above(&self, parent: Ino, name: &Name) -> Result<Result<Vec<String>, Refusal>, ViewError> {
        let find = || {
            let layers = seen(self.view, self.volume, None)?;
            if self.subject.cred.uid != 0 || records::dirent(&layers, self.volume, parent, name)?.is_some() {
                return Ok(Vec::new());
            }
            Ok::<_, Fail>(self.strict_of(&self.entry(&self.place(None, parent)?, name)?))
        };
        split(find())
    }

    /// The directories that a mutation moves under a further strict policy, each with that policy.
    ///
    /// # Errors
    /// The store failed.
    pub fn entering(&self, op: &Op) -> Result<Vec<(Ino, String)>, ViewError> {
        self.gains(op, &|place| self.strict_of(place))
    }

    /// The directories that a mutation moves under a further policy of any kind.
    ///
    /// # Errors
    /// The store failed.
    pub fn entering_any(&self, op: &Op) -> Result<Vec<Ino>, ViewError> {
        let all = |place: &Place| place.deciding(Right::Read).into_iter().map(String::from).collect();
        let mut dirs: Vec<Ino> = self.gains(op, &all)?.into_iter().map(|(dir, _)| dir).collect();
        dirs.dedup();
        Ok(dirs)
    }

    fn gains(&self, op: &Op, policies_of: PoliciesOf<'_>) -> Result<Vec<(Ino, String)>, ViewError> {
        let mut moves = Vec::new();
        if let Op::Rename { parent, name, new_parent, new_name, mode } = op {
            moves.push(self.gained(policies_of, *parent, name, *new_parent, new_name));
            if *mode == RenameMode::Exchange {
                moves.push(self.gained(policies_of, *new_parent, new_name, *parent, name));
            }
        }
        for switch in op.switches() {
            if let Source::Entry { parent, name } = &switch.source {
                moves.push(self.gained(policies_of, *parent, name, switch.parent, &switch.name));
            }
        }

        let mut all = Vec::new();
        for gained in moves {
            // The state machine reports a missing directory.
            all.extend(split(gained)?.unwrap_or_default());
        }
        Ok(all)
    }

    fn gained(
        &self,
        policies_of: PoliciesOf<'_>,
        parent: Ino,
        name: &Name,
        new_parent: Ino,
        new_name: &Name,
    ) -> Result<Vec<(Ino, String)>, Fail> {
        let found = self.lookup(parent, name)?.filter(|(_, kind)| *kind == Kind::Directory);
        let Some((ino, _)) = found else { return Ok(Vec::new()) };
        let before = policies_of(&self.place(None, ino)?);

        let to = self.place(None, new_parent)?;
        let to = to.with(self.paths_through(&to, new_name)?.into_iter().map(|(bound, _)| bound.policy));
        let gained = policies_of(&to).into_iter().filter(|policy| !before.contains(policy));
        Ok(gained.map(|policy| (ino, policy)).collect())
    }

    fn strict_of(&self, place: &Place) -> Vec<String> {
        let all = place.deciding(Right::Read);
        all.into_iter().filter(|policy| self.is_strict_at(place, policy)).map(String::from).collect()
    }

    fn junctions(&self, candidates: &BTreeSet<Candidate>) -> Result<Vec<GovernedJunction>, Fail> {
        let mut found = Vec::new();
        // A mirror hides its junctions.
        if records::head(self.view, self.volume)?.shown != snapshot::NONE {
            return Ok(found);
        }

        let layers = seen(self.view, self.volume, None)?;
        for Candidate { slot, dir, name } in candidates {
            if records::dirent(&layers, self.volume, *dir, name)? == Some(Dirent::Junction(*slot)) {
                let place = self.entry(&self.place(None, *dir)?, name)?;
                let dirs = place.chain.iter().map(|(ino, _)| *ino).collect();
                let policies = place.deciding(Right::Read).into_iter().map(String::from).collect();
                found.push(GovernedJunction { slot: *slot, dirs, policies });
            }
        }
        Ok(found)
    }
}
