//! Puts the events of both rings into one order, which a wrong clock does not disturb.

use weft_client::governance::Event;
use weft_core::time::MAX_SKEW_S;

/// Merges two lists of ranked events, each newest first. The result is oldest first.
///
/// The order is that in which the cluster stored them. Nodes send their events in batches, so times refine it, but only
/// between neighbours whose clocks agree.
pub(super) fn merge(accesses: Vec<(u64, Event)>, changes: Vec<(u64, Event)>) -> Vec<Event> {
    let mut accesses = accesses.into_iter().peekable();
    let mut all = Vec::new();
    for (rank, change) in changes {
        let is_later = |(its_rank, access): &(u64, Event)| match rank {
            0 => access.time_ms >= change.time_ms,
            _ => *its_rank >= rank,
        };
        while let Some((_, access)) = accesses.next_if(is_later) {
            all.push(access);
        }
        all.push(change);
    }
    all.extend(accesses.map(|(_, access)| access));
    all.reverse();

    for run in all.chunk_by_mut(|a, b| a.time_ms.abs_diff(b.time_ms) <= MAX_SKEW_S as u64 * 1000) {
        run.sort_by_key(|event| event.time_ms);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR: i64 = 365 * 86_400;

    /// Takes ranks and seconds, oldest first, and returns the seconds.
    fn merged(accesses: &[(u64, i64)], changes: &[(u64, i64)]) -> Vec<i64> {
        let event = |(rank, secs): &(u64, i64)| (*rank, Event { time_ms: secs * 1000, ..Event::default() });
        let all = merge(accesses.iter().rev().map(event).collect(), changes.iter().rev().map(event).collect());
        all.iter().map(|event| event.time_ms / 1000).collect()
    }

    #[test]
    fn events_from_a_wrong_clock_keep_their_place() {
        let expected = [100, YEAR, YEAR + 1, 200, -YEAR, 300];
        assert_eq!(merged(&[(1, 100), (2, YEAR), (3, 200), (4, 300)], &[(3, YEAR + 1), (4, -YEAR)]), expected);
    }

    #[test]
    fn times_order_late_batches_and_changes_without_a_rank() {
        assert_eq!(merged(&[(1, 100)], &[(1, 101)]), [100, 101]);
        assert_eq!(merged(&[(0, 100), (0, 500)], &[(0, 300), (0, 700)]), [100, 300, 500, 700]);
    }
}
