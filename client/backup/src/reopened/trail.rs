//! Finds ended shares and attached policies in the volumes that a later backup lacks. Their records were purged with
//! them, so only its audit trail tells.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::access::Who;
use weft_core::governance::audit::{self, Event, action};
use weft_core::ids::{Ino, SpaceId};
use weft_core::image::Part;

use super::suspects::Suspects;
use super::{attached, place, search};
use crate::error::Result;
use crate::get::image::Image;

/// The changes in one purged space.
#[derive(Default)]
struct Trail {
    suspects: Suspects,
    /// Each policy, with its path.
    attached: BTreeSet<(String, String)>,
}

/// The changes that `image` lacks in those of its spaces that are not among the `remaining` ones. `later` is `None` if
/// that backup cannot be read.
pub(crate) fn by_audit_trail(
    image: &Image,
    remaining: &BTreeSet<SpaceId>,
    later: Option<&Image>,
) -> Result<Vec<String>> {
    let purged = || image.volumes().iter().filter(|volume| !remaining.contains(&volume.space));
    let mut trails: BTreeMap<_, _> = purged().map(|volume| (volume.space, Trail::default())).collect();
    if trails.is_empty() {
        return Ok(Vec::new());
    }

    // Only its events tell the space of a clone that neither backup has.
    let mut spaces: BTreeMap<_, _> = image.volumes().iter().map(|volume| (volume.id, volume.space)).collect();
    let note = |event: Event| {
        spaces.extend(event.ancestry().map(|ancestry| (event.volume, ancestry.space)));
        if let Some(trail) = spaces.get(&event.volume).and_then(|space| trails.get_mut(space)) {
            trail.note(event);
        }
    };
    let (_, end) = page(image, u64::MAX)?;
    let is_whole = later.is_some_and(|later| read(later, end, note).unwrap_or(false));

    let mut found = Vec::new();
    for volume in purged() {
        let trail = &trails[&volume.space];
        found.extend(search(image, volume, &trail.suspects, None)?);
        found.extend(trail.attached.iter().map(|(policy, path)| attached(policy, path, volume)));
        if !is_whole {
            found.push(format!("any share in {} may have ended before that was purged", place(volume)));
        }
    }
    Ok(found)
}

/// Visits the changes from a position on, and returns whether none is missing.
fn read(image: &Image, mut from: u64, mut visit: impl FnMut(Event)) -> Result<bool> {
    let (mut has_holes, mut is_resumed, mut has_dropped) = (false, false, false);
    loop {
        let (events, _) = page(image, from)?;
        if events.is_empty() {
            // The positions leap at a restore or a failover.
            return Ok(!has_dropped && (!has_holes || is_resumed));
        }

        for (position, event) in events {
            has_holes |= position != from;
            is_resumed |= event.resumes_from_copy();
            has_dropped |= event.is_gap();
            from = position + 1;
            visit(event);
        }
    }
}

fn page(image: &Image, from: u64) -> Result<(Vec<(u64, Event)>, u64)> {
    image.ask(Part::Cluster.space(), |view| audit::page_from(view, None, true, from))
}

impl Trail {
    fn note(&mut self, mut event: Event) {
        let depth = event.path.split('/').filter(|name| !name.is_empty()).count();
        let inodes = event.ancestry().map(|ancestry| ancestry.inodes).filter(|inodes| inodes.len() == depth);
        event.take_origin();
        let policy = || {
            let name = event.detail.strip_prefix("policy ")?.split([' ', ',']).next()?;
            Some((name.to_string(), event.path.trim_matches('/').to_string()))
        };

        match event.action.as_str() {
            "policy-attached" => self.attached.extend(policy()),
            "policy-detached" => _ = policy().map(|it| self.attached.remove(&it)),
            action::SHARE => {
                // Closing the root closes the way to an inode that the event does not identify.
                let ino = inodes.and_then(|inodes| inodes.last().map(|id| id.ino)).unwrap_or(Ino::ROOT);
                losers(&event.detail).for_each(|who| self.suspects.add(who, ino, &event.path));
            }
            _ => {}
        }
    }
}

/// The entries that have lost rights, from a detail such as `uid 7: only read, others: nothing`.
fn losers(detail: &str) -> impl Iterator<Item = Who> {
    detail.split(", ").filter_map(|change| {
        let holder = change.strip_suffix(": nothing").or(change.strip_suffix(": only read"))?;
        // A count of further paths comes first.
        match holder.rsplit(": ").next()? {
            "others" => Some(Who::Others),
            "the owning group" => Some(Who::OwningGroup),
            name => match name.split_once(' ')? {
                ("uid", uid) => uid.parse().ok().map(Who::User),
                ("gid", gid) => gid.parse().ok().map(Who::Group),
                _ => None,
            },
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detail_names_the_entries_that_have_lost_rights() {
        let found = |detail| Vec::from_iter(losers(detail));
        assert_eq!(found("uid 7: only read, gid 8: write, others: nothing"), [Who::User(7), Who::Others]);
        assert_eq!(found("12 further paths: gid 8: nothing"), [Who::Group(8)]);
        assert_eq!(found("uid 7: read, uid 8: passage, uid x: nothing, , nothing"), []);
    }
}
