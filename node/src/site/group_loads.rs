//! The load of each metadata group, as the system group's leader knows it from heartbeats.
//!
//! A load rises at once and falls slowly. So a group stays busy through a pause, and through a transfer to a leader that
//! has yet to measure it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::GroupId;
use weft_core::site::ClusterMap;

/// The time in which a load falls from its last peak to what is reported.
const DECAY: Duration = Duration::from_secs(100);

/// The last peak of each group's requests per second.
#[derive(Default)]
pub(super) struct GroupLoads(Mutex<BTreeMap<GroupId, Peak>>);

struct Peak {
    requests_per_s: u64,
    at: Instant,
}

impl Peak {
    fn remaining(&self, now: Instant) -> u64 {
        let left = DECAY.saturating_sub(now.saturating_duration_since(self.at));
        self.requests_per_s.saturating_mul(left.as_secs()) / DECAY.as_secs()
    }
}

impl GroupLoads {
    pub(super) fn report(&self, group: GroupId, requests_per_s: u64, now: Instant) {
        let mut peaks = self.0.lock();
        if peaks.get(&group).is_none_or(|peak| peak.remaining(now) <= requests_per_s) {
            peaks.insert(group, Peak { requests_per_s, at: now });
        }
    }

    /// The requests per second of the groups in the map.
    pub(super) fn of(&self, map: &ClusterMap, now: Instant) -> BTreeMap<GroupId, u64> {
        let mut peaks = self.0.lock();
        peaks.retain(|group, _| map.group(*group).is_some());
        peaks.iter().map(|(group, peak)| (*group, peak.remaining(now))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_outlasts_a_new_leader_that_reports_none() {
        let loads = GroupLoads::default();
        let start = Instant::now();
        let after = |reported, elapsed| {
            loads.report(GroupId(2), reported, start + elapsed);
            loads.0.lock()[&GroupId(2)].remaining(start + elapsed)
        };

        assert_eq!(after(1000, Duration::ZERO), 1000);
        assert_eq!(after(0, DECAY / 10), 900);
        assert_eq!(after(700, DECAY / 2), 700);
        assert_eq!(after(0, DECAY * 2), 0);
    }
}
