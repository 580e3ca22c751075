//! The cluster's copies elsewhere, and itself as a copy: backups, standbys and restores.

use super::{ClusterState, ImportReport, Problem};
use crate::GroupId;
use crate::findings::Findings;

/// A daily backup that has been missed twice.
const BACKUP_OVERDUE_S: i64 = 2 * 86_400;

impl ClusterState {
    /// The age of the cluster's last complete backup, if it has had one.
    pub fn backup_age_s(&self) -> Option<u64> {
        let began = self.findings.values().filter_map(|findings| findings.last_backup).max()?;
        Some(self.age_s(began))
    }

    /// Set while the cluster is a standby, or is being restored.
    pub fn import(&self) -> Option<&ImportReport> {
        let of_leader: Option<&Findings> = self.leader(GroupId::SYSTEM).and_then(|(node, _)| self.findings.get(&node));
        of_leader?.import.as_ref()
    }

    /// The name of the site that the cluster is a standby of.
    pub fn standby_of(&self) -> Option<String> {
        let site = self.import()?.site?;
        Some(
            self.map
                .peers
                .iter()
                .find(|peer| peer.site == site)
                .map_or(format!("{:06x}", site.0), |peer| peer.name.clone()),
        )
    }

    /// The age of a standby's copy, once it has one.
    pub fn standby_lag_s(&self) -> Option<u64> {
        Some(self.age_s(self.import()?.current?))
    }

    fn age_s(&self, since: i64) -> u64 {
        u64::try_from(self.now_s - since).unwrap_or(0)
    }
}

pub(super) fn check(state: &ClusterState, problems: &mut Vec<Problem>) {
    if let Some(age_s) = state.backup_age_s().filter(|age_s| *age_s > BACKUP_OVERDUE_S as u64) {
        problems.push(Problem::BackupOverdue { days: age_s / 86_400 });
    }

    let Some(import) = state.import() else { return };
    match (state.standby_of(), import.trouble.clone()) {
        (Some(site), Some(why)) => problems.push(Problem::StandbyStalled { site, why }),
        (Some(_), None) => {}
        (None, _) => problems.push(Problem::RestoreUnfinished),
    }
}
