//! Creates a clone whose [tables need further policies](crate::access::guard::moved_tables).

use super::Origin;
use crate::ids::{SlotId, VolumeId};
use crate::namespace::bindings::{Binding, Bindings, Bound, MAX_BINDINGS, MAX_BYTES};
use crate::namespace::fail::Fail;
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::refusal::Refusal;
use crate::site::Volume;
use crate::view::{Overlay, View};
use crate::{codec, keys};

/// A clone, and the policies that hold in it alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GovernedClone {
    pub(crate) volume: VolumeId,
    pub(crate) slot: SlotId,
    pub(crate) from: Origin,
    pub(crate) bounds: Vec<Bound>,
}

impl GovernedClone {
    /// # Errors
    /// A space cannot have that many bindings.
    pub fn new(clone: &Volume, from: Origin, bounds: Vec<Bound>) -> Result<GovernedClone, Refusal> {
        check_size(bounds.len(), codec::encode(&bounds).len())?;
        Ok(GovernedClone { volume: clone.id, slot: clone.slot, from, bounds })
    }

    /// Idempotent.
    pub(crate) fn make(&self, out: &mut Overlay<'_>) -> Result<Outcome, Fail> {
        let done = Outcome::Stepped { more: false };
        if out.get(&keys::head(self.volume))?.is_some() {
            return Ok(done);
        }
        super::make(out, self.volume, &self.from)?;

        let space = records::head(out, self.volume)?.space;
        let mut bindings = Bindings::of(out, space)?;
        // Otherwise a job that clones one snapshot each night would fill the list.
        for binding in std::mem::take(&mut bindings.list) {
            let mut is_used = binding.volumes.is_empty();
            for volume in &binding.volumes {
                is_used |= out.get(&keys::head(*volume))?.is_some();
            }
            bindings.list.extend(is_used.then_some(binding));
        }

        let own = |bound: &Bound| Binding { bound: bound.clone(), owner: self.slot, volumes: vec![self.volume] };
        bindings.list.extend(self.bounds.iter().map(own));
        bindings.version += 1;

        let record = codec::encode(&bindings);
        check_size(bindings.list.len(), record.len())?;
        out.put(keys::bindings(space), record);
        Ok(done)
    }
}

/// `Invalid` makes the leader give the clone up.
fn check_size(bindings: usize, bytes: usize) -> Result<(), Refusal> {
    if bindings > MAX_BINDINGS || bytes > MAX_BYTES {
        return Err(Refusal::Invalid { why: "too many tables need a policy of their own in the clone".into() });
    }
    Ok(())
}
