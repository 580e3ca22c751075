//! Clones: created from any snapshot, modified like other volumes, flattened and deleted.

use rand::RngExt;
use rand::seq::IndexedRandom;
use weft_core::entry::Command;
use weft_core::ids::{Epoch, VolumeId};
use weft_core::namespace::clone::{self, Origin};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;

use super::replica::damaged;
use super::sessions::Reply;
use super::{VOLUMES, World, broken, unexpected};
use crate::invariants::snapshots::fingerprint_records;
use crate::run::Violation;

/// Maximum number of clones at a time.
const MAX_CLONES: usize = 4;

impl World<'_> {
    /// A random command that creates, flattens or deletes a clone.
    pub(super) fn on_clones(&mut self) -> Option<Command> {
        let clones: Vec<VolumeId> = self.volumes[VOLUMES.len()..].iter().map(|(volume, _)| *volume).collect();
        let snapshots: Vec<(VolumeId, Epoch)> = self.snapshots.keys().copied().collect();
        let volume = clones.choose(&mut self.rng).copied();
        match self.rng.random_range(0..6u32) {
            0 => Some(Command::Op { volume: volume?, op: Op::SettleClone }),
            1 => Some(Command::Step(Step::DropVolume { volume: volume? })),
            _ if clones.len() >= MAX_CLONES => None,
            _ => {
                let (of, epoch) = *snapshots.choose(&mut self.rng)?;
                self.next_volume += 1;
                let from = Origin { volume: of, epoch };
                Some(Command::CloneVolume { volume: VolumeId(self.next_volume), from })
            }
        }
    }

    /// Some of the flatten and delete steps that are pending in the leader's own records.
    pub(super) fn pending_clone_steps(&mut self) -> Result<Vec<Command>, Violation> {
        let settling = clone::settling(&self.replicas[self.leader].records, 10).map_err(|error| damaged(&error))?;
        let mut steps: Vec<Step> = settling.into_iter().map(|volume| Step::Settle { volume }).collect();
        steps.extend(self.dropping.iter().map(|volume| Step::DropVolume { volume: *volume }));
        Ok(steps.into_iter().filter(|_| self.rng.random()).map(Command::Step).collect())
    }

    /// Runs one step of every pending flatten and delete. Returns whether there were any.
    pub(super) fn finish_clones(&mut self) -> Result<bool, Violation> {
        let settling = clone::settling(&self.truth, 10).map_err(|error| damaged(&error))?;
        let dropping: Vec<VolumeId> = self.dropping.iter().copied().collect();
        for volume in &settling {
            self.step(Step::Settle { volume: *volume })?.map_err(unexpected)?;
        }
        for volume in &dropping {
            self.step(Step::DropVolume { volume: *volume })?.map_err(unexpected)?;
        }
        Ok(!settling.is_empty() || !dropping.is_empty())
    }

    /// A volume's fingerprint before a flatten step, which must not change it.
    pub(super) fn fingerprint_before(&self, command: &Command) -> Option<(VolumeId, u32)> {
        let Command::Step(Step::Settle { volume }) = command else { return None };
        Some((*volume, fingerprint_records(&self.truth, *volume, None).ok()?))
    }

    /// Checks the clone invariants after an entry, and tracks which clones exist.
    pub(super) fn note_clones(
        &mut self,
        command: &Command,
        reply: &Reply,
        before: Option<(VolumeId, u32)>,
    ) -> Result<(), Violation> {
        let fingerprint =
            |volume, at| fingerprint_records(&self.truth, volume, at).map_err(|what| broken("clones", what));
        if let Some((volume, before)) = before {
            let now = fingerprint(volume, None)?;
            if now != before {
                let what = format!("volume {volume} has fingerprint {now:08x}, previously {before:08x}");
                return Err(broken("flattening preserves a clone's contents", what));
            }
        }
        match (command, reply) {
            (Command::CloneVolume { volume, from }, Ok(_))
                if !self.volumes.iter().any(|(known, _)| known == volume) =>
            {
                let began = fingerprint(from.volume, Some(from.epoch))?;
                let now = fingerprint(*volume, None)?;
                if began != now {
                    let what =
                        format!("clone {volume} of {from:?} has fingerprint {now:08x}, the snapshot {began:08x}");
                    return Err(broken("a new clone matches its snapshot", what));
                }
                self.tally.count("clones");
                let of = self.volumes.iter().find(|(known, _)| *known == from.volume);
                let (of, space) = *of.expect("a volume with a snapshot");
                self.known.clone_of(of, *volume);
                self.volumes.push((*volume, space));
            }
            (Command::Step(Step::DropVolume { volume }), Ok(Outcome::Stepped { more })) => {
                self.volumes.retain(|(known, _)| known != volume);
                self.snapshots.retain(|(of, _), _| of != volume);
                if *more {
                    self.dropping.insert(*volume);
                } else if self.dropping.remove(volume) {
                    self.tally.count("deleted_clones");
                }
            }
            (Command::Step(Step::Settle { .. }), Ok(Outcome::Stepped { more: false })) => self.tally.count("settled"),
            _ => {}
        }
        Ok(())
    }
}
