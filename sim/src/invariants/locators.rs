//! No referenced chunk is without a durable copy: if it has a locator, the store has its object.

use std::collections::BTreeSet;

use weft_core::ids::{GroupId, SpaceId};
use weft_core::storage::TierId;
use weft_core::storage::locator::{self, Location};

use crate::run::Violation;
use crate::state::NodeState;
use crate::store;

/// The invariant's name.
pub const INVARIANT: &str = "locators";

/// Returns how many referenced chunks are in the store. Call it while all replicas are current.
///
/// # Errors
/// An object is missing.
pub fn check(nodes: &[NodeState]) -> Result<usize, Violation> {
    let violation = |what: String| Violation { invariant: INVARIANT, what };
    let map = super::map(nodes);
    let objects: BTreeSet<String> = store::get().names().into_iter().collect();

    let mut stored = 0;
    for (space, group) in map.volumes.iter().map(|volume| (volume.space, volume.group)).collect::<BTreeSet<_>>() {
        let Some(records) = super::records(nodes, &map, group) else { continue };
        let listed = locator::list(&*records, space, None, usize::MAX).map_err(|error| violation(error.to_string()))?;

        for one in listed.iter().filter(|one| one.referenced().is_some()) {
            let Location::Object { tier, copy, .. } = one.locator.location else { continue };
            let name = tier.object(map.site, space, one.chunk, copy);
            if !objects.contains(&name) {
                return Err(violation(format!(
                    "chunk {} is referenced, and its object {name} does not exist",
                    one.chunk
                )));
            }
            stored += 1;
        }
    }
    Ok(stored)
}

/// The objects in the store, apart from the uploads of a crashed leader, which stay until its session expires.
pub fn settled_objects(nodes: &[NodeState], group: GroupId, space: SpaceId) -> Vec<String> {
    let records = super::records(nodes, &super::map(nodes), group);
    let is_settled = |name: &String| {
        let Some((chunk, copy)) = name.rsplit('/').next().and_then(TierId::parse_object) else { return false };
        records.as_ref().is_none_or(|records| {
            let is_named =
                locator::get(&**records, space, chunk).ok().flatten().is_some_and(|one| locator::names(&one, copy));
            is_named || locator::is_orphan(&**records, space, chunk, copy).unwrap_or(true)
        })
    };
    store::get().names().into_iter().filter(is_settled).collect()
}
