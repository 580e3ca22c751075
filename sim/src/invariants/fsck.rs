//! `weft fsck --deep` is clean after the faults stop: corrupt and missing chunks have been repaired by then.

use std::time::Duration;

use weft_client::fsck::{FsckOptions, FsckReport};
use weft_client::{Client, ClusterMap, ConnectOptions};
use weft_core::site::MemberState;

use crate::run::Violation;
use crate::site::addrs;
use crate::world;

const INVARIANT: &str = "a deep fsck is clean after the faults stop";
/// Simulated time allowed for the check to become clean.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs fsck as a client. Call once the metadata replicas are equal and all chunk copies are intact.
///
/// # Errors
/// Something is corrupt, or stays unreachable.
pub async fn check() -> Result<(), Violation> {
    check_at(&addrs()).await
}

/// As [`check`], for the cluster with these nodes.
pub(crate) async fn check_at(nodes: &[String]) -> Result<(), Violation> {
    let since = tokio::time::Instant::now();
    loop {
        match once(nodes).await {
            Ok(()) => return Ok(()),
            Err(what) if since.elapsed() > TIMEOUT => return Err(Violation { invariant: INVARIANT, what }),
            Err(what) => tracing::info!(what, "not clean yet"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn once(nodes: &[String]) -> Result<(), String> {
    let client = Client::connect(ConnectOptions::new(nodes.iter().cloned()), world::client_parts()).await;
    let client = client.map_err(|error| error.to_string())?;
    let options = FsckOptions { deep: true, ..FsckOptions::default() };
    let report = client.fsck(&options, &|_| ()).await.map_err(|error| error.to_string())?;
    let map = client.cluster_map();
    client.close().await.map_err(|error| error.to_string())?;
    check_report(&report, &map)
}

/// Returns the report's first finding as an error.
fn check_report(report: &FsckReport, map: &ClusterMap) -> Result<(), String> {
    if let Some(wrong) = report.audits.iter().find_map(|audit| audit.wrong.first()) {
        return Err(wrong.clone());
    }
    if let Some(digest) = report.digests.iter().find(|digest| !digest.agree()) {
        return Err(format!("replicas differ: {digest:?}"));
    }
    // A placement group whose serving member lost its data directory needs an operator.
    let lost = |pg| {
        let members = map.pgs.iter().filter(|known| known.id == pg).flat_map(|known| &known.members);
        let mut serving = members.filter(|member| member.state == MemberState::Serving);
        serving.any(|member| !map.nodes.iter().any(|node| node.replica() == member.replica))
    };
    let damage = report.damage.iter().find(|damaged| !lost(damaged.pg));
    if let Some(damaged) = damage {
        return Err(format!("{damaged:?}"));
    }
    let any_lost = map.pgs.iter().any(|pg| lost(pg.id));
    match report.unseen.first() {
        Some(unseen) if !any_lost => Err(format!("not checked: {unseen}")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use weft_client::NodeId;
    use weft_client::fsck::{DigestReport, GroupAudit, ReplicaDigest};
    use weft_core::ids::GroupId;

    use super::*;

    #[test]
    fn every_kind_of_finding_is_a_violation() {
        let check_report = |report: FsckReport| check_report(&report, &ClusterMap::default());
        assert_eq!(check_report(FsckReport::default()), Ok(()));
        let audit = GroupAudit { group: GroupId(1), records: 1, wrong: vec!["a count".into()] };
        assert!(check_report(FsckReport { audits: vec![audit], ..FsckReport::default() }).is_err());
        let replica = |sum| ReplicaDigest { node: NodeId(1), records: 1, bytes: 1, sum };
        let digest = DigestReport { group: GroupId(1), replicas: vec![replica(1), replica(2)] };
        assert!(check_report(FsckReport { digests: vec![digest], ..FsckReport::default() }).is_err());
        assert!(check_report(FsckReport { unseen: vec!["a node".into()], ..FsckReport::default() }).is_err());
    }
}
