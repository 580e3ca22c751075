//! Checks for wrong clocks.

use weft_core::time::MAX_SKEW_S;

use super::{ClusterState, Problem};

/// A cluster that was off for a night or a weekend needs no warning.
const MAX_QUIET_STOP_S: i64 = 3 * 86_400;

pub(super) fn check(state: &ClusterState, problems: &mut Vec<Problem>) {
    for (&node, findings) in &state.findings {
        let Some(clock) = findings.clock else { continue };
        let skew_s = clock.shown.secs.saturating_sub(state.now_s);
        let jump_s = clock.shown.secs.saturating_sub(clock.settled.secs);

        if skew_s.saturating_abs() > MAX_SKEW_S {
            problems.push(Problem::ClockSkewed { node, seconds: skew_s });
        } else if !(-MAX_SKEW_S..=MAX_QUIET_STOP_S).contains(&jump_s) {
            problems.push(Problem::ClockJumped { node, seconds: jump_s });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weft_core::time::Timestamp;

    use super::*;
    use crate::findings::ClockReport;
    use crate::{ClusterMap, NodeId};

    const NOW_S: i64 = 1_800_000_000;
    const DAY: i64 = 86_400;
    const NODE: NodeId = NodeId(1);

    /// The problems of a node whose two times are so many seconds ahead of this machine's clock.
    fn problems(shown_s: i64, settled_s: i64) -> Vec<Problem> {
        let [shown, settled] = [shown_s, settled_s].map(|lead_s| Timestamp { secs: NOW_S + lead_s, nanos: 0 });
        let mut state = ClusterState::new(ClusterMap::default(), BTreeMap::new(), NOW_S);
        state.findings.entry(NODE).or_default().clock = Some(ClockReport { shown, settled });
        // A node of an earlier release reports no times.
        state.findings.entry(NodeId(2)).or_default().clock = None;

        let mut found = Vec::new();
        check(&state, &mut found);
        found
    }

    #[test]
    fn a_small_skew_and_a_stop_for_a_weekend_are_no_problem() {
        for (shown_s, settled_s) in [(0, 0), (MAX_SKEW_S, MAX_SKEW_S), (-MAX_SKEW_S, 0), (0, -3 * DAY)] {
            assert_eq!(problems(shown_s, settled_s), []);
        }
    }

    #[test]
    fn a_clock_that_differs_from_this_machines_is_reported_once() {
        for seconds in [MAX_SKEW_S + 1, -MAX_SKEW_S - 1, 30 * DAY, -NOW_S] {
            assert_eq!(problems(seconds, 0), [Problem::ClockSkewed { node: NODE, seconds }]);
        }
    }

    #[test]
    fn a_jump_is_reported_although_this_machine_has_made_it_too() {
        for seconds in [30 * DAY, -3600] {
            assert_eq!(problems(0, -seconds), [Problem::ClockJumped { node: NODE, seconds }]);
        }
    }
}
