//! Decides which lazy mirrors a subscription has.

use std::collections::{BTreeMap, BTreeSet};

use super::{Directory, LazyMirror, Subscription};
use crate::ids::VolumeId;
use crate::site::ClusterMap;

/// The most volumes of one site that get a mirror.
pub const MAX_VOLUMES: usize = 1000;
/// A longer name for a mirror is cut short.
const MAX_NAME_BYTES: usize = 200;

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
/// rollback, gets a new mirror, and the old one stays until that has arrived.
pub fn plan(
    directory: &Directory,
    map: &ClusterMap,
    subscription: &Subscription,
    offered: &[(String, VolumeId)],
) -> Vec<Action> {
    let Some(peer) = map.peers.iter().find(|peer| peer.site == subscription.site) else { return Vec::new() };
    let offered: BTreeMap<&str, VolumeId> =
        offered.iter().take(MAX_VOLUMES).map(|(name, id)| (name.as_str(), *id)).collect();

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

    let mut names: BTreeSet<String> =
        map.volumes.iter().filter(|volume| !volume.deleting).map(|volume| volume.name.clone()).collect();
    for (source, id) in offered {
        let old = former.get(source);
        if let Some(new) = current.get(source) {
            actions.extend(
                old.filter(|_| new.has_arrived).map(|old| Action::Replace { old: old.volume, new: new.volume }),
            );
            continue;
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
    use crate::site::Volume;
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
}
