//! The decisions of recovery, as pure functions of a survey and the cluster map.

use std::collections::BTreeSet;

use weft_core::broken::Bug;
use weft_core::ids::{GroupId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, Group};

use super::markers::Floor;
use super::survey::{ReplicaState, Survey};

/// What recovery from quorum loss does with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    /// Nothing: the nodes that answer can elect a leader.
    HasQuorum,
    /// This replica becomes the only voter.
    Recover(&'a ReplicaState),
    /// Nothing yet: no node that answers has a current replica, and another might.
    Wait,
    /// The group starts again without records.
    Restart,
}

/// Decides for one group. With `others_lost`, no further node will answer.
pub(super) fn decide<'a>(map: &ClusterMap, group: &Group, survey: &'a Survey, others_lost: bool) -> Verdict<'a> {
    let replicas = survey.of(group.id).filter(|state| state.last.is_some());
    // A learner may have any part of the log, and a replica that has moved away may not know it.
    let is_current = |state: &ReplicaState| {
        let is_assigned = group.replicas.iter().any(|assigned| assigned.node == state.replica.node);
        !state.damaged && state.has_voter(state.replica) && (is_assigned || state.forced)
    };
    let has_current = replicas.clone().any(is_current);

    let usable = replicas.clone().filter(|state| !state.damaged);
    let newest = match Bug::StaleReplicaRevived.is_on() {
        false => usable.max_by_key(|state| (state.last, is_current(state), state.replica)),
        true => usable.min_by_key(|state| state.last),
    };
    let votes = |voter: &&ReplicaId| replicas.clone().any(|state| state.replica == **voter && !state.fenced);
    let has_majority = |voters: &BTreeSet<ReplicaId>| 2 * voters.iter().filter(votes).count() > voters.len();

    let is_unused = || map.volumes.iter().all(|volume| volume.group != group.id);
    match newest {
        Some(newest) if has_current && newest.voters.iter().all(has_majority) => Verdict::HasQuorum,
        Some(newest) if has_current || others_lost => Verdict::Recover(newest),
        _ if group.id != GroupId::SYSTEM && (others_lost || is_unused()) => Verdict::Restart,
        _ => Verdict::Wait,
    }
}

/// The floor of the reverted replica `me`: at least the vote and the log that it had in its lost future, as far as they
/// counted. `None` until enough voters have answered.
///
/// Every quorum that `me` was part of also contains one of these voters, as in the recovery protocol of Viewstamped
/// Replication. Voters that were reverted themselves prove nothing, but once all have answered no more can be learned.
pub(super) fn floor_after_revert(map: &ClusterMap, group: GroupId, me: ReplicaId, survey: &Survey) -> Option<Floor> {
    let replicas = survey.of(group);
    let voters = match replicas.clone().filter(|state| !state.voters.is_empty()).max_by_key(|state| state.last) {
        Some(newest) => newest.voters.clone(),
        None => map.group(group).map(|group| group.replicas.iter().copied().collect()).into_iter().collect(),
    };

    // An earlier release cannot be asked, so waiting for it would never end.
    let is_too_old = |voter: &ReplicaId| matches!(survey.silent.get(&voter.node), Some(Refusal::Unsupported { .. }));
    let has_answered = |voter: &ReplicaId| survey.answered.contains(&voter.node) || is_too_old(voter);
    let is_witness = |voter: &&ReplicaId| {
        **voter != me && replicas.clone().any(|state| state.replica == **voter && state.last.is_some() && !state.fenced)
    };
    let is_covered = |voters: &BTreeSet<ReplicaId>| {
        let majority = voters.len() / 2 + 1;
        voters.iter().filter(is_witness).count() + majority > voters.len() || voters.iter().all(has_answered)
    };

    let floor = replicas.clone().map(ReplicaState::floor).fold(Floor::default(), Floor::max);
    voters.iter().all(is_covered).then_some(floor)
}

/// Whether a replica has been removed from its group: a leader with at least its log has committed that.
pub(super) fn is_removed(own: &ReplicaState, survey: &Survey) -> bool {
    let is_member = |leader: &ReplicaState| leader.has_voter(own.replica) || leader.learners.contains(&own.replica);
    let leaders = survey.of(own.group).filter(|state| state.leads && state.era == own.era);
    leaders.max_by_key(|leader| leader.vote).is_some_and(|leader| leader.last >= own.last && !is_member(leader))
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Incarnation, NodeId};
    use weft_core::site::Volume;

    use super::super::survey::LogPosition;
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn id(node: u32) -> ReplicaId {
        ReplicaId { node: NodeId(node), incarnation: Incarnation(7) }
    }

    fn replica(node: u32, index: u64, voters: &[u32]) -> ReplicaState {
        ReplicaState {
            group: GROUP,
            replica: id(node),
            vote: Some(LogPosition::new(1, id(1), 0)),
            last: Some(LogPosition::new(1, id(1), index)),
            voters: vec![voters.iter().copied().map(id).collect()],
            ..ReplicaState::default()
        }
    }

    fn survey(replicas: &[ReplicaState]) -> Survey {
        let answered = replicas.iter().map(|state| state.replica.node).collect();
        Survey { answered, replicas: replicas.to_vec(), ..Survey::default() }
    }

    fn map(assigned: &[u32]) -> ClusterMap {
        ClusterMap {
            groups: vec![Group { id: GROUP, replicas: assigned.iter().copied().map(id).collect() }],
            volumes: vec![Volume { group: GROUP, ..Volume::default() }],
            ..ClusterMap::default()
        }
    }

    #[test]
    fn the_newest_replica_is_recovered_and_a_leftover_only_as_a_last_resort() {
        let map = map(&[2, 3, 4]);
        let leftover = replica(1, 5, &[1, 2, 3]);
        let current = replica(2, 40, &[2, 3, 4]);

        let both = survey(&[leftover.clone(), current.clone()]);
        assert_eq!(decide(&map, &map.groups[0], &both, false), Verdict::Recover(&current));

        let alone = survey(std::slice::from_ref(&leftover));
        assert_eq!(decide(&map, &map.groups[0], &alone, false), Verdict::Wait);
        assert_eq!(decide(&map, &map.groups[0], &alone, true), Verdict::Recover(&leftover));
    }

    #[test]
    fn a_group_with_a_quorum_is_left_alone_unless_a_voter_is_fenced() {
        let map = map(&[1, 2, 3]);
        let newer = replica(1, 9, &[1, 2, 3]);
        let older = replica(2, 8, &[1, 2, 3]);
        let both = survey(&[newer.clone(), older.clone()]);
        assert_eq!(decide(&map, &map.groups[0], &both, true), Verdict::HasQuorum);

        let fenced = survey(&[newer.clone(), ReplicaState { fenced: true, ..older }]);
        assert_eq!(decide(&map, &map.groups[0], &fenced, false), Verdict::Recover(&newer));
    }

    #[test]
    fn a_longer_log_of_an_earlier_era_does_not_count() {
        let map = map(&[1, 2, 3]);
        let recovered = ReplicaState { era: 5, ..replica(1, 9, &[1]) };
        let all = survey(&[recovered, replica(2, 90, &[1, 2, 3]), replica(3, 90, &[1, 2, 3])]);
        assert_eq!(decide(&map, &map.groups[0], &all, false), Verdict::HasQuorum);
    }

    #[test]
    fn a_group_with_volumes_restarts_empty_only_if_its_nodes_are_declared_lost() {
        let used = map(&[2, 3, 4]);
        let unused = ClusterMap { volumes: Vec::new(), ..used.clone() };
        let nothing = Survey::default();
        assert_eq!(decide(&used, &used.groups[0], &nothing, false), Verdict::Wait);
        assert_eq!(decide(&used, &used.groups[0], &nothing, true), Verdict::Restart);
        assert_eq!(decide(&unused, &unused.groups[0], &nothing, false), Verdict::Restart);
    }

    #[test]
    fn a_reverted_replica_waits_for_a_voter_of_every_quorum() {
        let three = [1, 2, 3];
        let floor = |states: &[ReplicaState]| floor_after_revert(&map(&three), GROUP, id(1), &survey(states));
        let own = ReplicaState { fenced: true, ..replica(1, 5, &three) };
        assert_eq!(floor(&[own.clone(), replica(2, 7, &three)]), None, "node 3 may be the only one with entry 9");
        assert_eq!(floor(&[own, replica(2, 7, &three), replica(3, 9, &three)]), Some(replica(3, 9, &three).floor()));

        let five = [1, 2, 3, 4, 5];
        let mut states: Vec<ReplicaState> = (1..=4).map(|node| replica(node, 7, &five)).collect();
        assert!(floor(&states).is_some());
        states[1].fenced = true;
        assert_eq!(floor(&states), None, "node 2 was reverted too");
    }

    #[test]
    fn a_replica_is_removed_only_on_the_word_of_a_leader_that_has_its_log() {
        let own = replica(1, 5, &[1, 2, 3]);
        let leader = |index, voters: &[u32]| ReplicaState { leads: true, ..replica(2, index, voters) };
        assert!(is_removed(&own, &survey(&[leader(9, &[2, 3, 4])])));
        assert!(!is_removed(&own, &survey(&[replica(2, 9, &[2, 3, 4])])));
        assert!(!is_removed(&own, &survey(&[leader(4, &[2, 3, 4])])));
        assert!(!is_removed(&own, &survey(&[ReplicaState { learners: vec![id(1)], ..leader(9, &[2, 3, 4]) }])));
    }
}
