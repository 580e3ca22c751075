//! What a node knows to be wrong with itself and with the groups that it leads, for `weft cluster status` and for the
//! alert rules.

use prometheus_client::encoding::text;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use weft_core::access::principal::Principal;
use weft_core::governance::{doubts, service_users};
use weft_core::ids::{GroupId, SpaceId, VolumeId};
use weft_core::image::backups::{self, RepositoryReport};
use weft_core::image::import::{self, Import, Supplier};
use weft_core::machine;
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::{ClusterMap, ROOT_VOLUME, Volume, tolerance, trust};
use weft_proto::pb;

use crate::meta::{Group, Groups};
use crate::mirror;
use crate::recovery::Generations;

/// The findings of a node.
pub(crate) fn gather(groups: Option<&Groups>, generations: &Generations, map: &ClusterMap) -> pb::NodeFindings {
    let mut findings =
        pb::NodeFindings { reverted: generations.is_reverted(), reverts: generations.reverts(), ..Default::default() };
    let Some(groups) = groups else { return findings };

    findings.replicas_set_aside = groups.replicas_set_aside();
    findings.awaited_groups =
        groups.guard().markers.get().request.and_then(|request| request.groups).unwrap_or_default();
    findings.mirrors = mirror::troubles(groups, map);
    if let Some(system) = groups.group(GroupId::SYSTEM) {
        findings.last_backup = system.read_local(import::last_backup).ok().flatten().map_or(0, |began| began.secs);
        let repositories = system.read_local(backups::reports).unwrap_or_default();
        findings.repositories = repositories.into_iter().map(repository_report).collect();
        match system.read_local(import::state).ok().flatten().filter(Import::is_active) {
            Some(import) if import.is_fenced() => {
                let report = import_report(import);
                findings.fenced_by = report.site;
                findings.fence_trouble = report.trouble;
            }
            import => findings.import = import.map(import_report),
        }
    }
    for group in groups.led() {
        let stalled = group.consensus().stalled_voters().into_iter();
        findings.stalled_replicas.extend(stalled.map(|node| pb::StalledReplica { group: group.id().0, node: node.0 }));
        if group.consensus().has_applied_own_term() {
            findings.volumes_without_records.extend(volumes_without_records(&group, map).iter().map(|id| id.0));
        }
        if group.is_frozen() {
            findings.spaces_with_lost_chunks.extend(group.losses().shared().iter().map(|space| space.0));
            continue;
        }
        if group.id() == GroupId::SYSTEM
            && let Ok(waiting) = super::promotion::unfenced(&group)
        {
            findings.unfenced_promotions = waiting.iter().map(|promotion| promotion.promoted.0).collect();
        }
        if group.id() == GroupId::SYSTEM {
            findings.uncovered_policies = group.read_local(doubts::reported_policies).unwrap_or_default();
            findings.exposed_service_users = group.read_local(service_users::with_former_holders).unwrap_or_default();
        }
        let is_live = |space: &SpaceId| map.volumes.iter().any(|volume| volume.space == *space && !volume.deleting);
        let lost = group.spaces_with_lost_chunks().into_iter().filter(is_live);
        findings.spaces_with_lost_chunks.extend(lost.map(|space| space.0));
        findings.relocations.extend(group.relocations().report(map, group.id()));
    }

    findings.spaces_with_lost_chunks.sort_unstable();
    findings.spaces_with_lost_chunks.dedup();
    findings
}

fn repository_report(report: RepositoryReport) -> pb::BackupRepository {
    pb::BackupRepository {
        location: report.location,
        verified: report.verified.map_or(0, |time| time.secs),
        is_incomplete: report.is_incomplete,
        damaged: report.damaged.unwrap_or(0),
        known_since: report.known_since.secs,
    }
}

fn import_report(import: Import) -> pb::ImportReport {
    let site = if let Supplier::Site(site) = import.supplier { site.0 } else { 0 };
    let current = import.current.map_or(0, |current| current.secs);
    pb::ImportReport { site, current, trouble: import.trouble.unwrap_or_default() }
}

/// The final error for a request to one of [`volumes_without_records`], so that its client neither waits nor takes the
/// volume for deleted.
pub(crate) fn lost_records(group: &Group, map: &ClusterMap, is_wanted: impl Fn(&Volume) -> bool) -> Option<Refusal> {
    let mut lost = volumes_without_records(group, map).into_iter().filter_map(|id| map.volume(id));
    let name = &lost.find(|volume| is_wanted(volume))?.name;
    let remedy =
        format!("delete it with `weft volume delete {name} --now`, and get its files from a backup or a mirror");
    Some(Refusal::new(Reason::RecordsLost, format!("the metadata of volume {name} is lost: {remedy}")))
}

/// The volumes that the map places in a group, and that the group's records know nothing of.
pub(crate) fn volumes_without_records(group: &Group, map: &ClusterMap) -> Vec<VolumeId> {
    // An import leaves the cluster's own root volume in the map until its last step.
    let is_replaced = |volume: &Volume| group.is_frozen() && volume.name == ROOT_VOLUME;
    let has_records = |volume: &Volume| (volume.is_live() || volume.is_retained()) && !is_replaced(volume);

    let placed = map.volumes.iter().filter(|volume| volume.group == group.id() && has_records(volume));
    let is_missing = |id: &VolumeId| group.read_local(|view| machine::knows_volume(view, *id)) == Ok(false);
    placed.map(|volume| volume.id).filter(is_missing).collect()
}

/// The volumes of the groups led here that have at least `limit` inodes.
pub(super) fn large_volumes(groups: &Groups, map: &ClusterMap, limit: u64) -> Vec<pb::LargeVolume> {
    let mut large = Vec::new();
    for group in groups.led() {
        for volume in map.volumes.iter().filter(|volume| volume.group == group.id() && volume.is_live()) {
            if let Ok(Some(files)) = group.read_local(|view| machine::volume_inodes(view, volume.id))
                && files >= limit
            {
                large.push(pb::LargeVolume { volume: volume.id.0, files });
            }
        }
    }
    large
}

/// Removes what concerns the volumes of other tenants.
pub(crate) fn confine(findings: &mut pb::NodeFindings, user: &Principal, map: &ClusterMap) {
    let sees = |id: u64| map.volume(VolumeId(id)).is_some_and(|volume| user.sees(volume.tenant));
    findings.volumes_without_records.retain(|id| sees(*id));
    findings.unfenced_promotions.retain(|id| sees(*id));
    findings.large_volumes.retain(|large| sees(large.volume));
    findings.mirrors.retain(|mirror| sees(mirror.volume));
    findings.fence_trouble.clear();
    if user.tenant.0 != 0 {
        findings.uncovered_policies.clear();
        findings.exposed_service_users.clear();
    }

    let own = map.volumes.iter().filter(|volume| user.sees(volume.tenant));
    let spaces: std::collections::BTreeSet<u64> = own.map(|volume| volume.space.0).collect();
    findings.relocations.retain(|relocation| spaces.contains(&relocation.space));
    findings.spaces_with_lost_chunks.retain(|space| spaces.contains(space));
    findings.tiers.retain(|trouble| spaces.contains(&trouble.space));
}

/// The findings, and the risks that the map shows, as a page of metrics.
pub(crate) fn metrics(findings: &pb::NodeFindings, map: &ClusterMap, admin_left_s: Option<i64>, now_s: i64) -> String {
    let mut registry = Registry::with_prefix("weft");
    let mut gauge = |name: &str, help: &str, value: u64| {
        registry.register(name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)));
    };
    let count = |count: usize| count as u64;

    gauge("node_reverted", "1 while the node catches up after a start from an older copy", findings.reverted.into());
    let is_degraded = !findings.disk_degraded.is_empty();
    gauge("disk_degraded", "1 while the disk hangs, stays slow or has many read errors", is_degraded.into());
    gauge("raft_stalled_voters", "Voters that do not keep up with this leader", count(findings.stalled_replicas.len()));
    gauge("raft_awaited_groups", "Groups that accept-loss finds no replica of", count(findings.awaited_groups.len()));
    let lost = count(findings.volumes_without_records.len());
    gauge("volumes_without_records", "Volumes that the groups led here have no records of", lost);
    let lost = count(findings.spaces_with_lost_chunks.len());
    gauge("volumes_with_lost_chunks", "Volumes of the groups led here with a chunk that no server has", lost);
    let stalled = count(findings.mirrors.iter().filter(|mirror| mirror.stalled).count());
    gauge("mirrors_stalled", "Mirrors that cannot go on by themselves", stalled);
    let left = findings.relocations.iter().map(|relocation| relocation.left_bytes).sum();
    gauge("replication_left_bytes", "Data that does not have its volume's replication factor yet", left);
    let unavailable = count(findings.tiers.iter().filter(|trouble| !trouble.why.is_empty()).count());
    gauge("tiers_unavailable", "Tiers that this node cannot use", unavailable);
    let lost = findings.tiers.iter().map(|trouble| trouble.lost_objects).sum();
    gauge("tier_objects_lost", "Objects of the groups led here that are known to be missing or damaged", lost);

    let age = |since: i64| u64::try_from(now_s - since).unwrap_or(0);
    if findings.last_backup != 0 {
        gauge("backup_age_seconds", "Time since the last complete backup began", age(findings.last_backup));
    }
    if !findings.repositories.is_empty() {
        let incomplete = count(findings.repositories.iter().filter(|repository| repository.is_incomplete).count());
        gauge("backups_incomplete", "Repositories whose latest backup lacks data, or is damaged", incomplete);
        let damaged = findings.repositories.iter().map(|repository| u64::from(repository.damaged)).sum();
        gauge("backups_damaged", "Backups that the last verification found damaged", damaged);
    }
    if let Some(oldest) = findings.repositories.iter().map(|known| known.verified).filter(|time| *time != 0).min() {
        gauge("backup_verified_age_seconds", "Time within which all data of the backups was read", age(oldest));
    }
    if let Some(standby) = findings.import.as_ref().filter(|import| import.current != 0) {
        gauge("standby_lag_seconds", "Age of the copy that this standby has", age(standby.current));
    }

    let may_fail = count(tolerance::hosts_may_fail(map, |_, _| true));
    gauge("cluster_hosts_may_fail", "Hosts that may fail without an outage, by the cluster map", may_fail);
    let crowded = count(tolerance::crowded_groups(map).len() + tolerance::crowded_pgs(map));
    gauge("cluster_groups_on_one_host", "Metadata and placement groups that needlessly depend on one host", crowded);
    let single = count(tolerance::single_copy_volumes(map).len());
    gauge("cluster_single_copy_volumes", "Volumes with one replica in a cluster of several chunk nodes", single);
    let open = count(map.peers.iter().filter(|peer| peer.reads_everything()).count());
    gauge("cluster_sites_reading_all", "Trusted sites that may mirror every volume", open);
    if let Some(left) = admin_left_s {
        let left = u64::try_from(left).unwrap_or(0);
        gauge("admin_credential_left_seconds", "Time until the last administrator's credential expires", left);
    }

    let mut page = String::new();
    // Writing to a string cannot fail.
    let _ = text::encode(&mut page, &registry);
    page
}

/// `None` without a replica of the system group, or without users.
pub(super) fn last_admin_until(groups: &Groups) -> Option<i64> {
    let users = groups.group(GroupId::SYSTEM)?.read_local(trust::users).ok().filter(|users| !users.is_empty())?;
    Some(trust::last_admin(&users).map_or(0, |admin| admin.until))
}
