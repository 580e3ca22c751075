//! Finds ended shares and attached policies in the volumes that a later backup lacks. Their records were purged with
//! them, so only its audit trail tells.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::access::Who;
use weft_core::governance::audit::{self, Event, RING_EVENTS, action};
use weft_core::ids::{Ino, SpaceId};
use weft_core::image::Part;

use super::suspects::{Suspects, is_named};
use super::{attached, place, search};
use crate::error::Result;
use crate::get::image::Image;

/// The changes in one purged space.
#[derive(Default)]
struct Trail {
    /// Users and groups.
    suspects: Suspects,
    /// The first path that was closed to others. The trail omits paths, and does not follow restored copies.
    closed: Option<String>,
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

        let doubt = match &trail.closed {
            _ if !is_whole => "any share may have ended".to_string(),
            Some(path) => format!("entries such as /{path} were closed to others"),
            None => continue,
        };
        found.push(format!("{doubt} in {} before that was purged: review all access to it", place(volume)));
    }
    Ok(found)
}

/// Visits the changes from a position on, and returns whether none is missing.
fn read(image: &Image, start: u64, mut visit: impl FnMut(Event)) -> Result<bool> {
    // For each user: its events, and whether all are from `start` on.
    let mut users = BTreeMap::<String, (u64, bool)>::new();
    let mut has_gaps = false;
    let mut from = 0;
    loop {
        let (events, next) = page(image, from)?;
        if events.is_empty() {
            break;
        }
        from = next;

        for (position, event) in events {
            users.entry(event.user.clone()).or_insert((0, position >= start)).0 += 1;
            if position >= start {
                has_gaps |= event.is_gap();
                visit(event);
            }
        }
    }

    // A full ring drops the oldest events of the user who has the most.
    let total: u64 = users.values().map(|(count, _)| count).sum();
    let may_be_cut = |&(count, is_recent): &(u64, bool)| is_recent && count >= RING_EVENTS / users.len() as u64;
    Ok(!(has_gaps || total >= RING_EVENTS && users.values().any(may_be_cut)))
}

fn page(image: &Image, from: u64) -> Result<(Vec<(u64, Event)>, u64)> {
    image.ask(Part::Cluster.space(), |view| audit::page_from(view, None, true, from))
}

impl Trail {
    fn note(&mut self, mut event: Event) {
        event.take_origin();
        let path = || event.path.trim_matches('/').to_string();
        let policy = || {
            let name = event.detail.strip_prefix("policy ")?.split([' ', ',']).next()?;
            Some((name.to_string(), path()))
        };

        match event.action.as_str() {
            "policy-attached" => self.attached.extend(policy()),
            "policy-detached" => _ = policy().map(|it| self.attached.remove(&it)),
            action::SHARE => {
                for who in losers(&event.detail) {
                    match is_named(who) {
                        true => self.suspects.add(who, Ino::ROOT, "/"),
                        false => _ = self.closed.get_or_insert_with(path),
                    }
                }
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
