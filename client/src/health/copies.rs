//! The cluster's copies elsewhere, and itself as a copy: backups, standbys and restores.

use weft_core::ids::SiteId;

use super::{ClusterState, ImportReport, Problem};
use crate::GroupId;
use crate::findings::Findings;

/// A daily backup that has been missed twice.
const BACKUP_OVERDUE_S: i64 = 2 * 86_400;
/// Twice the time that the packaged timer takes to read a repository.
const VERIFICATION_OVERDUE_S: u64 = 60 * 86_400;

impl ClusterState {
    /// The age of the cluster's last complete backup, if it has had one.
    pub fn backup_age_s(&self) -> Option<u64> {
        let began = self.findings.values().filter_map(|findings| findings.last_backup).max()?;
        Some(self.age_s(began))
    }

    /// The time within which all data of its backups was read. `None` if some repository was never read completely.
    pub fn backup_verified_age_s(&self) -> Option<u64> {
        let oldest = self.findings_of_leader()?.repositories.iter().map(|repository| repository.verified).min()?;
        (oldest != 0).then(|| self.age_s(oldest))
    }

    /// Set while the cluster is a standby, or is being restored.
    pub fn import(&self) -> Option<&ImportReport> {
        self.findings_of_leader()?.import.as_ref()
    }

    fn findings_of_leader(&self) -> Option<&Findings> {
        self.leader(GroupId::SYSTEM).and_then(|(node, _)| self.findings.get(&node))
    }

    /// The name of the site that the cluster is a standby of.
    pub fn standby_of(&self) -> Option<String> {
        Some(self.site_name(self.import()?.site?))
    }

    fn site_name(&self, site: SiteId) -> String {
        let peer = self.map.peers.iter().find(|peer| peer.site == site);
        peer.map_or(format!("{:06x}", site.0), |peer| peer.name.clone())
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

    if let Some(findings) = state.findings_of_leader() {
        for known in &findings.repositories {
            let repository = known.location.clone();
            let age_s = state.age_s(if known.verified == 0 { known.known_since } else { known.verified });
            if known.is_incomplete {
                problems.push(Problem::BackupIncomplete { repository });
            } else if known.damaged > 0 {
                problems.push(Problem::BackupsDamaged { repository, backups: known.damaged });
            } else if age_s > VERIFICATION_OVERDUE_S {
                problems.push(Problem::BackupUnverified { repository, days: age_s / 86_400 });
            }
        }

        problems.extend(findings.rival.map(|site| Problem::TwoWriters { site: state.site_name(site) }));
        if let Some(site) = findings.fenced_by.map(|site| state.site_name(site)) {
            problems.push(match findings.fence_trouble.clone() {
                Some(why) => Problem::FenceStalled { site, why },
                None => Problem::Fenced { site },
            });
        }
    }

    let Some(import) = state.import() else { return };
    match (state.standby_of(), import.trouble.clone()) {
        (Some(site), Some(why)) => problems.push(Problem::StandbyStalled { site, why }),
        (Some(_), None) => {}
        (None, _) => problems.push(Problem::RestoreUnfinished),
    }
}
