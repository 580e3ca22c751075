//! Creates a clone whose [tables need further policies](crate::access::guard::moved_tables).

use bytes::Bytes;

use super::Origin;
use crate::access::guard::split;
use crate::ids::{SlotId, VolumeId};
use crate::namespace::bindings::{Binding, Bindings, Bound, MAX_BINDINGS, MAX_BYTES};
use crate::namespace::fail::Fail;
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::refusal::Refusal;
use crate::site::Volume;
use crate::view::{Overlay, View, ViewError};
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
    /// Describes a clone that the cluster map has.
    pub fn new(clone: &Volume, from: Origin, bounds: Vec<Bound>) -> GovernedClone {
        GovernedClone { volume: clone.id, slot: clone.slot, from, bounds }
    }

    /// Checks that the space has room for its bindings.
    ///
    /// # Errors
    /// The store failed.
    pub fn check(&self, view: &dyn View) -> Result<Result<(), Refusal>, ViewError> {
        split(self.bindings(view).map(drop))
    }

    /// Idempotent.
    pub(crate) fn make(&self, out: &mut Overlay<'_>) -> Result<Outcome, Fail> {
        if out.get(&keys::head(self.volume))?.is_none() {
            super::make(out, self.volume, &self.from)?;
            let (key, record) = self.bindings(out)?;
            out.put(key, record);
        }
        Ok(Outcome::Stepped { more: false })
    }

    /// The key and the value of the space's new list.
    fn bindings(&self, view: &dyn View) -> Result<(Bytes, Bytes), Fail> {
        let space = records::head(view, self.from.volume)?.space;
        let mut bindings = Bindings::of(view, space)?;
        // Otherwise a job that clones one snapshot each night would fill the list.
        for binding in std::mem::take(&mut bindings.list) {
            let mut is_used = binding.volumes.is_empty();
            for volume in &binding.volumes {
                is_used |= view.get(&keys::head(*volume))?.is_some();
            }
            bindings.list.extend(is_used.then_some(binding));
        }

        let own = |bound: &Bound| Binding { bound: bound.clone(), owner: self.slot, volumes: vec![self.volume] };
        bindings.list.extend(self.bounds.iter().map(own));
        bindings.version += 1;

        let record = codec::encode(&bindings);
        if bindings.list.len() > MAX_BINDINGS || record.len() > MAX_BYTES {
            // This kind of refusal makes the leader give the clone up.
            let why = "too many tables need a policy of their own in the clone";
            return Err(Refusal::Invalid { why: why.into() }.into());
        }
        Ok((keys::bindings(space), record))
    }
}
