//! Decides which lazy mirrors a subscription has.
//!
//! Invariant: kept data is purged only once its site has confirmed that it deleted or replaced the volume. A site that
//! was restored from an older copy also stops offering volumes, and the kept data may then be their last copy.

use std::collections::{BTreeMap, BTreeSet};

use super::lazy::DIVERGED;
use super::{Directory, LazyMirror, Subscription};
use crate::ids::VolumeId;
use crate::site::{ClusterMap, Volume};

/// The most volumes of one site that get a mirror.
pub const MAX_VOLUMES: usize = 1000;
/// A longer name for a mirror is cut short.
const MAX_NAME_BYTES: usize = 200;
/// The first part of the name of a mirror that has left its subscription.
const DETACHED: &str = "former";
/// The directory in which those mirrors appear, among those of the sites.
pub const DETACHED_DIRECTORY: &str = ".former";

/// A change of the cluster's volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Creates a lazy mirror.
    Create { name: String, mirror: LazyMirror },
    /// Deletes one.
    Delete { volume: VolumeId },
    /// Deletes one, and gives its name and settings to another.
    Replace { old: VolumeId, new: VolumeId },
    /// Takes one out of the subscription, and gives its name and settings to `successor`. With `is_deleted` it then
    /// stays only for the retention period.
    Detach { volume: VolumeId, successor: Option<VolumeId>, is_deleted: bool },
}

/// What a site says of a volume that it no longer offers under its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fate {
    /// It has deleted the volume.
    Deleted,
    /// It still has the volume, though perhaps in an older state.
    Exists,
    /// It has no record of the volume.
    Lost,
    /// Its release or its feature level is too old to say.
    Untold,
}

fn subscribed<'a>(directory: &'a Directory, map: &'a ClusterMap) -> impl Iterator<Item = &'a LazyMirror> {
    let is_live = |mirror: &LazyMirror| map.volume(mirror.volume).is_some_and(|volume| !volume.deleting);
    directory.lazy_mirrors.iter().filter(move |mirror| mirror.subscribed.is_some() && is_live(mirror))
}

/// Deletes the mirrors of the sites that are no longer subscribed.
pub fn ended(directory: &Directory, map: &ClusterMap) -> Vec<Action> {
    let left = subscribed(directory, map).filter(|mirror| directory.subscription(mirror.site).is_none());
    left.map(|mirror| Action::Delete { volume: mirror.volume }).collect()
}

/// Gives each `offered` volume one mirror, and deletes the others. A name that has gone to another volume, as by a
/// rollback, gets a new mirror, and the old one stays until that has arrived. See also [`endangered`].
pub fn plan(
    directory: &Directory,
    map: &ClusterMap,
    subscription: &Subscription,
    offered: &[(String, VolumeId)],
) -> Vec<Action> {
    let Some(peer) = map.peers.iter().find(|peer| peer.site == subscription.site) else { return Vec::new() };
    let offered: BTreeMap<&str, VolumeId> = offered.iter().map(|(name, id)| (name.as_str(), *id)).collect();

    let mut actions = Vec::new();
    let mut current = BTreeMap::new();
    let mut former = BTreeMap::new();
    for mirror in subscribed(directory, map).filter(|mirror| mirror.site == peer.site) {
        let source = mirror.source.as_str();
        let surplus = match offered.get(source) {
            Some(id) if Some(*id) == mirror.subscribed => current.insert(source, mirror),
            Some(_) if mirror.has_arrived => former.insert(source, mirror),
            _ => Some(mirror),
        };
        actions.extend(surplus.map(|mirror| Action::Delete { volume: mirror.volume }));
    }

    let mut names = live_names(&map.volumes);
    let mut count = current.len() + former.len();
    for (source, id) in offered {
        let old = former.get(source);
        if let Some(new) = current.get(source) {
            actions.extend(
                old.filter(|_| new.has_arrived).map(|old| Action::Replace { old: old.volume, new: new.volume }),
            );
            continue;
        }

        if old.is_none() {
            if count >= MAX_VOLUMES {
                continue;
            }
            count += 1;
        }

        let name = free_name(&peer.name, source, &names);
        names.insert(name.clone());
        let Subscription { site, terms, cache_bytes, .. } = *subscription;
        let new =
            LazyMirror { site, source: source.into(), subscribed: Some(id), terms, cache_bytes, ..Default::default() };
        let kept = old.map(|old| old.kept.clone()).unwrap_or_default();
        actions.push(Action::Create { name, mirror: LazyMirror { kept, ..new } });
    }
    actions
}

/// The source of a mirror whose kept data an action of [`plan`] would purge. Such an action goes through [`spare`].
pub fn endangered(directory: &Directory, action: &Action) -> Option<VolumeId> {
    let (Action::Delete { volume } | Action::Replace { old: volume, .. }) = action else { return None };
    let mirror = directory.lazy_mirror(*volume)?;
    if mirror.has_arrived && !mirror.kept.is_empty() { mirror.subscribed } else { None }
}

/// The action that the `fate` of an [`endangered`] source justifies.
pub fn spare(directory: &Directory, action: Action, fate: Fate) -> Action {
    let (volume, successor) = match action {
        Action::Delete { volume } => (volume, None),
        Action::Replace { old, new } => (old, Some(new)),
        Action::Create { .. } | Action::Detach { .. } => return action,
    };

    // Ids only grow, so a rollback gives the name to a later volume, and a restore to an earlier one.
    let source_of = |local: VolumeId| directory.lazy_mirror(local).and_then(|mirror| mirror.subscribed);
    let source = source_of(volume);
    let next = successor.and_then(source_of);
    let went_back = next.is_some() && next < source;

    let is_deleted = match fate {
        _ if source == Some(DIVERGED) => false,
        Fate::Deleted => return action,
        Fate::Exists if next > source => return action,
        Fate::Exists => true,
        Fate::Lost => false,
        Fate::Untold => !went_back,
    };
    Action::Detach { volume, successor, is_deleted }
}

/// The name of a mirror's entry in [`DETACHED_DIRECTORY`], if it has left its subscription.
pub fn detached_entry<'a>(mirror: &LazyMirror, volume: &'a str) -> Option<&'a str> {
    if mirror.subscribed.is_some() { None } else { volume.strip_prefix(DETACHED)?.strip_prefix('.') }
}

/// The name that a mirror gets when it leaves its subscription.
pub(super) fn detached_name(name: &str, volumes: &[Volume]) -> String {
    free_name(DETACHED, name, &live_names(volumes))
}

fn live_names(volumes: &[Volume]) -> BTreeSet<String> {
    volumes.iter().filter(|volume| !volume.deleting).map(|volume| volume.name.clone()).collect()
}

/// `SITE.VOLUME`, with a number if that is taken.
fn free_name(site: &str, volume: &str, taken: &BTreeSet<String>) -> String {
    let is_plain = |at: usize, letter: char| letter.is_ascii_alphanumeric() || at > 0 && "._-".contains(letter);
    let whole = format!("{site}.{volume}");
    let letters = whole.chars().enumerate().map(|(at, letter)| if is_plain(at, letter) { letter } else { '_' });
    let name: String = letters.take(MAX_NAME_BYTES).collect();

    let numbered = (2..).map(|number| format!("{name}-{number}"));
    std::iter::once(name.clone()).chain(numbered).find(|name| !taken.contains(name)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SiteId;
    use crate::site::peers::PeerSite;

    #[test]
    fn mirrors_follow_the_names_that_a_site_offers() {
        let site = SiteId(7);
        let volume = |id, name: &str| Volume { id: VolumeId(id), name: name.into(), ..Volume::default() };
        let map = ClusterMap {
            peers: vec![PeerSite { site, name: "north sea".into(), ..PeerSite::default() }],
            volumes: vec![
                volume(1, "north_sea.new"),
                volume(2, "north_sea.same"),
                volume(3, "north_sea.back"),
                volume(4, "x"),
                volume(5, "y"),
            ],
            ..ClusterMap::default()
        };
        let mirror = |id, source: &str, theirs| LazyMirror {
            volume: VolumeId(id),
            site,
            source: source.into(),
            subscribed: Some(VolumeId(theirs)),
            kept: vec![source.into()],
            has_arrived: true,
            ..LazyMirror::default()
        };
        let lazy_mirrors = vec![mirror(2, "same", 20), mirror(3, "back", 30), mirror(4, "gone", 40)];
        let mut directory = Directory { lazy_mirrors, ..Directory::default() };
        let subscription = Subscription { site, ..Subscription::default() };
        let offered = [("same", 20), ("back", 31), ("new", 50)].map(|(name, id)| (name.to_string(), VolumeId(id)));

        let successor = LazyMirror { has_arrived: false, ..mirror(0, "back", 31) };
        let new = LazyMirror { has_arrived: false, kept: Vec::new(), ..mirror(0, "new", 50) };
        let expected = [
            Action::Delete { volume: VolumeId(4) },
            Action::Create { name: "north_sea.back-2".into(), mirror: successor },
            Action::Create { name: "north_sea.new-2".into(), mirror: new },
        ];
        assert_eq!(plan(&directory, &map, &subscription, &offered), expected);
        assert_eq!(ended(&directory, &map).len(), 3);

        directory.lazy_mirrors.push(mirror(5, "back", 31));
        let replace = Action::Replace { old: VolumeId(3), new: VolumeId(5) };
        assert_eq!(plan(&directory, &map, &subscription, &offered)[1], replace);
    }

    /// A mirror with kept data, of the volume `theirs`.
    fn keeping(id: u64, theirs: u64) -> LazyMirror {
        LazyMirror {
            volume: VolumeId(id),
            source: "v".into(),
            subscribed: Some(VolumeId(theirs)),
            kept: vec!["file".into()],
            has_arrived: true,
            ..LazyMirror::default()
        }
    }

    #[test]
    fn the_limit_on_mirrors_deletes_none() {
        let map = ClusterMap {
            peers: vec![PeerSite::default()],
            volumes: vec![Volume { id: VolumeId(1), ..Volume::default() }],
            ..ClusterMap::default()
        };
        let directory = Directory { lazy_mirrors: vec![keeping(1, 10)], ..Directory::default() };
        let mut offered = Vec::from_iter((0..MAX_VOLUMES as u64).map(|at| (format!("a{at}"), VolumeId(100 + at))));
        offered.push(("v".into(), VolumeId(10)));

        let actions = plan(&directory, &map, &Subscription::default(), &offered);
        assert_eq!(actions.len(), MAX_VOLUMES - 1);
        assert!(actions.iter().all(|action| matches!(action, Action::Create { .. })));
    }

    #[test]
    fn kept_data_is_purged_only_with_a_proof() {
        let plain = LazyMirror { kept: Vec::new(), ..keeping(4, 40) };
        let lazy_mirrors = vec![keeping(1, 10), keeping(2, 20), keeping(3, DIVERGED.0), plain];
        let directory = Directory { lazy_mirrors, ..Directory::default() };
        let delete = |id: u64| Action::Delete { volume: VolumeId(id) };
        let replace = |old: u64, new: u64| Action::Replace { old: VolumeId(old), new: VolumeId(new) };
        let detach = |id: u64, successor: Option<u64>, is_deleted: bool| Action::Detach {
            volume: VolumeId(id),
            successor: successor.map(VolumeId),
            is_deleted,
        };
        assert_eq!(endangered(&directory, &delete(4)), None);

        for (action, fate, expected) in [
            (delete(1), Fate::Deleted, delete(1)),
            (delete(1), Fate::Exists, detach(1, None, true)),
            (delete(1), Fate::Untold, detach(1, None, true)),
            (delete(1), Fate::Lost, detach(1, None, false)),
            (replace(1, 2), Fate::Exists, replace(1, 2)),
            (replace(1, 2), Fate::Lost, detach(1, Some(2), false)),
            (replace(2, 1), Fate::Exists, detach(2, Some(1), true)),
            (replace(2, 1), Fate::Untold, detach(2, Some(1), false)),
            (replace(3, 1), Fate::Untold, detach(3, Some(1), false)),
        ] {
            assert!(endangered(&directory, &action).is_some());
            assert_eq!(spare(&directory, action, fate), expected, "{fate:?}");
        }
    }
}
