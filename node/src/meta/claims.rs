//! Claims block new lease grants while a request waits for a recall. Without them, a client that keeps reacquiring a
//! lease could starve the request.
//!
//! Claims are best effort. The state machine rejects any mutation that conflicts with a lease, so a lease granted
//! despite a claim is recalled like any other.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use weft_core::ids::{Ino, VolumeId};

/// The leases that a claim covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClaimScope {
    /// The leases on a directory.
    Dir(VolumeId, Ino),
    /// All leases in a volume.
    Volume(VolumeId),
    /// The write leases in a volume.
    Writers(VolumeId),
}

/// The active claims, reference-counted.
#[derive(Default)]
pub(crate) struct Claims(Mutex<BTreeMap<ClaimScope, usize>>);

impl Claims {
    /// Starts an empty claim for one request.
    pub(crate) fn begin(&self) -> Claim<'_> {
        Claim { of: self, all: BTreeSet::new() }
    }

    /// Whether new read leases on a directory are blocked.
    pub(crate) fn blocks_read_leases(&self, volume: VolumeId, dir: Ino) -> bool {
        let all = self.0.lock();
        all.contains_key(&ClaimScope::Dir(volume, dir)) || all.contains_key(&ClaimScope::Volume(volume))
    }

    /// Whether new write leases in a volume are blocked.
    pub(crate) fn blocks_write_leases(&self, volume: VolumeId) -> bool {
        let all = self.0.lock();
        all.contains_key(&ClaimScope::Writers(volume)) || all.contains_key(&ClaimScope::Volume(volume))
    }
}

/// The claims of one request, released on drop.
pub(crate) struct Claim<'a> {
    of: &'a Claims,
    all: BTreeSet<ClaimScope>,
}

impl Claim<'_> {
    /// Extends the claim. Idempotent.
    pub(crate) fn add(&mut self, wanted: ClaimScope) {
        if self.all.insert(wanted) {
            *self.of.0.lock().entry(wanted).or_default() += 1;
        }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        if self.all.is_empty() {
            return;
        }
        let mut all = self.of.0.lock();
        for wanted in &self.all {
            if let Some(count) = all.get_mut(wanted) {
                *count -= 1;
                if *count == 0 {
                    all.remove(wanted);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUMES: [VolumeId; 2] = [VolumeId(1), VolumeId(2)];
    const DIR: Ino = Ino(7);

    #[test]
    fn grants_are_blocked_until_the_last_claim_is_dropped() {
        let claims = Claims::default();
        let mut first = claims.begin();
        let mut second = claims.begin();
        VOLUMES.iter().for_each(|volume| first.add(ClaimScope::Writers(*volume)));
        [(); 2].iter().for_each(|()| second.add(ClaimScope::Writers(VOLUMES[1])));
        drop(first);
        assert_eq!(VOLUMES.map(|volume| claims.blocks_write_leases(volume)), [false, true]);
        assert!(!claims.blocks_read_leases(VOLUMES[1], DIR), "a claim on write leases does not block read leases");
        drop(second);
        assert!(!claims.blocks_write_leases(VOLUMES[1]) && claims.0.lock().is_empty());
    }

    #[test]
    fn a_volume_claim_covers_all_its_directories() {
        let claims = Claims::default();
        let mut claim = claims.begin();
        claim.add(ClaimScope::Dir(VOLUMES[0], DIR));
        let out = |volume, dir| (claims.blocks_read_leases(volume, dir), claims.blocks_write_leases(volume));
        assert_eq!((out(VOLUMES[0], DIR), out(VOLUMES[0], Ino(8))), ((true, false), (false, false)));
        claim.add(ClaimScope::Volume(VOLUMES[0]));
        assert_eq!((out(VOLUMES[0], Ino(8)), out(VOLUMES[1], DIR)), ((true, true), (false, false)));
    }
}
