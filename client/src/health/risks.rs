//! Checks for what is fine today, but makes one failure or one theft worse than it need be.

use weft_core::site::tolerance::{self, MIN_HOSTS};

use super::Problem;
use crate::ClusterMap;

pub(super) fn check(map: &ClusterMap, problems: &mut Vec<Problem>) {
    problems.extend(tolerance::crowded_groups(map).into_iter().map(|group| Problem::VotersShareHost { group }));

    let pgs = tolerance::crowded_pgs(map);
    if pgs > 0 {
        problems.push(Problem::ReplicasShareHost { pgs });
    }

    // All nodes on one host is an evaluation set-up, and one or two nodes are an edge.
    let per_host = tolerance::nodes_per_host(map.nodes.iter().filter(|node| node.meta && !node.draining));
    if per_host.len() == MIN_HOSTS - 1 && per_host.iter().sum::<usize>() >= MIN_HOSTS {
        problems.push(Problem::TooFewHosts { hosts: per_host.len() });
    }

    let volumes = tolerance::single_copy_volumes(map);
    if !volumes.is_empty() {
        problems.push(Problem::SingleReplica { volumes });
    }

    let open = map.peers.iter().filter(|peer| peer.reads_everything());
    let sites: Vec<String> = open.map(|peer| peer.name.clone()).collect();
    if sites.len() > 1 {
        problems.push(Problem::SitesReadEverything { sites });
    }
}
