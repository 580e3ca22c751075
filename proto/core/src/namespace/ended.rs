//! The clients whose sessions have ended and been removed.
//!
//! An ended session must never reopen: a delayed open could let its client reference a chunk that garbage collection
//! has deleted. Only the client's id is needed for that. Ids are allocated in sequence, so they are stored run-length
//! encoded, in pages: four bytes for a run of consecutive ids.

use crate::codec;
use crate::ids::{ClientId, SpaceId};
use crate::keys;
use crate::namespace::records;
use crate::view::{Overlay, View, ViewError};

const IDS_PER_PAGE: u64 = 4096;

/// Inclusive ranges of offsets within a page: sorted, and neither overlapping nor adjacent.
type Runs = Vec<(u16, u16)>;

pub(crate) fn contains(view: &dyn View, client: ClientId, space: SpaceId) -> Result<bool, ViewError> {
    let (runs, offset) = page_of(view, client, space)?;
    Ok(runs.iter().any(|(first, last)| (*first..=*last).contains(&offset)))
}

pub(crate) fn insert(out: &mut Overlay<'_>, client: ClientId, space: SpaceId) -> Result<(), ViewError> {
    let (runs, offset) = page_of(out, client, space)?;
    out.put(keys::ended_clients(space, client.0 / IDS_PER_PAGE), codec::encode(&with(runs, offset)));
    Ok(())
}

fn page_of(view: &dyn View, client: ClientId, space: SpaceId) -> Result<(Runs, u16), ViewError> {
    let runs = records::get(view, &keys::ended_clients(space, client.0 / IDS_PER_PAGE))?;
    Ok((runs.unwrap_or_default(), (client.0 % IDS_PER_PAGE) as u16))
}

fn with(mut runs: Runs, offset: u16) -> Runs {
    runs.insert(runs.partition_point(|(first, _)| *first <= offset), (offset, offset));
    runs.dedup_by(|next, kept| {
        let joins = next.0 <= kept.1.saturating_add(1);
        if joins {
            kept.1 = kept.1.max(next.1);
        }
        joins
    });
    runs
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_hold_exactly_the_inserted_offsets(offsets in prop::collection::vec(0u16..40, 0..60)) {
            let runs = offsets.iter().copied().fold(Runs::new(), with);
            let held: Vec<u16> = runs.iter().flat_map(|(first, last)| *first..=*last).collect();
            prop_assert_eq!(held, offsets.into_iter().collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>());
            prop_assert!(runs.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
        }
    }
}
