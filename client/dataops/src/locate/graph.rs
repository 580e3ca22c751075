//! The paths that junctions give to volumes. A volume may have several junctions, and they may form cycles.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use weft_client::{SlotId, VolumeId};

use super::Route;

/// A junction in `holder` to `target`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    /// The target's.
    pub(super) slot: SlotId,
    pub(super) route: Route,
    pub(super) holder: VolumeId,
    pub(super) target: VolumeId,
}

/// The routes from `root` to each volume: at least one through each junction, whole ones first, and then by the number
/// of junctions. If any route to a volume agrees with `near`, one of these does.
///
/// A breadth-first search. The routes to a volume can be countless, but it matters only whether they are whole and how
/// far they follow `near`, so the search goes on from one of each kind.
pub(super) fn routes(root: VolumeId, edges: &BTreeSet<Edge>, near: &Route) -> BTreeMap<VolumeId, Vec<Route>> {
    let mut by_holder = BTreeMap::<VolumeId, Vec<&Edge>>::new();
    for edge in edges {
        by_holder.entry(edge.holder).or_default().push(edge);
    }
    // A clone has a later slot than its origin, so a path through the origin comes first.
    for edges in by_holder.values_mut() {
        edges.sort_by_key(|edge| (edge.slot, edge.route.depth()));
    }

    let mut found = BTreeMap::from([(root, vec![Route::default()])]);
    let mut visited = BTreeSet::new();
    let mut queue = VecDeque::from([(root, Route::default())]);
    while let Some((holder, above)) = queue.pop_front() {
        let followed = above.agrees_with(near).then_some(above.depth().min(near.depth()));
        if !visited.insert((holder, above.is_whole(), followed)) {
            continue;
        }

        for edge in by_holder.get(&holder).into_iter().flatten() {
            let route = above.join(&edge.route);
            found.entry(edge.target).or_default().push(route.clone());
            queue.push_back((edge.target, route));
        }
    }

    for routes in found.values_mut() {
        routes.sort_by_key(|route| !route.is_whole());
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The paths of a volume. Each junction is its holder, its path and its target; volume 1 is the root.
    fn paths(junctions: &[(u64, &str, u64)], near: &str, volume: u64) -> Vec<String> {
        let edge = |&(holder, path, target): &(u64, &str, u64)| Edge {
            slot: SlotId(target),
            route: Route::with_hidden(path),
            holder: VolumeId(holder),
            target: VolumeId(target),
        };
        let found = routes(VolumeId(1), &junctions.iter().map(edge).collect(), &Route::parse(near));
        found.get(&VolumeId(volume)).into_iter().flatten().map(Route::text).collect()
    }

    #[test]
    fn a_path_through_a_volume_comes_before_a_hidden_one_and_one_through_its_clone() {
        let junctions = [(1, "/ml", 2), (1, "/kept", 4), (2, "/in", 3), (4, "/in", 3), (1, "/a/…", 3)];
        assert_eq!(paths(&junctions, "/", 3), ["/ml/in", "/kept/in", "/a/…"]);
        assert_eq!(paths(&junctions, "/", 1), ["/"]);
    }

    #[test]
    fn the_route_along_a_given_path_is_found_among_countless_others() {
        let cycle = [(1, "/a", 2), (2, "/b", 3), (3, "/a", 2), (3, "/c", 4)];
        assert_eq!(paths(&cycle, "/", 4), ["/a/b/c"]);
        assert!(paths(&cycle, "/a/b/a/b", 4).contains(&"/a/b/a/b/c".to_string()));

        let diamonds: Vec<_> = (1..60).flat_map(|at| [(at, "/l", at + 1), (at, "/r", at + 1)]).collect();
        assert!(paths(&diamonds, "/r/l/r", 60).iter().any(|path| path.starts_with("/r/l/r/")));
    }

    #[test]
    fn a_junction_in_an_unattached_volume_gives_no_path() {
        assert_eq!(paths(&[(2, "/b", 3), (3, "/a", 2)], "/", 3), Vec::<String>::new());
    }
}
