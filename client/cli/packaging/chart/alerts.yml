# Prometheus alert rules. They expect one job for each cluster, named `weft`, that scrapes the HTTP port of every node.
groups:
  - name: weft
    rules:
      - alert: WeftNodeUnreachable
        expr: up{job="weft"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer. See `systemctl status weft-node@*` there."
      - alert: WeftGroupHasNoLeader
        expr: max by (job, group) (weft_raft_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Metadata group {{ $labels.group }} has no leader. Start its nodes; `weft cluster status` names them."
      - alert: WeftDiskFailed
        expr: weft_disk_failed == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write to its disk. See the runbook."
      - alert: WeftDiskDegraded
        expr: weft_disk_degraded == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs, stays slow or has many read errors. See the runbook."
      - alert: WeftChunksUnrecoverable
        expr: weft_chunks_unhealed > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged chunks with no intact replica. Run `weft fsck --deep`."
      - alert: WeftDiskAlmostFull
        expr: weft_disk_free_bytes / weft_disk_total_bytes < 0.15 or weft_chunk_full == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is almost full. Delete data or add a node."
      - alert: WeftReplicasMissing
        expr: max by (job) (weft_cluster_pgs_degraded) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} placement groups lack replicas. See `weft cluster status`."
      - alert: WeftChecksumErrors
        expr: increase(weft_chunk_checksum_errors_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} read corrupt blocks. Check its disk."
      - alert: WeftMirrorBlocked
        expr: weft_mirror_waiting == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The mirror {{ $labels.volume }} is blocked. See `weft mirror status {{ $labels.volume }}`."
      - alert: WeftCertificateExpiring
        expr: 0 < weft_certificate_left_seconds < 21 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has not renewed its certificate. See its log."
      - alert: WeftAuthorityExpiring
        expr: 0 < min by (job) (weft_ca_certificate_left_seconds) < 180 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The CA expires soon. Run `weft cluster rotate --ca`."
      - alert: WeftCredentialsExpiring
        expr: max by (job) (weft_users_expiring) > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $value }} credentials expire soon. See `weft user list`."
      - alert: WeftLastAdminExpiring
        expr: min by (job) (weft_admin_credential_left_seconds) < 30 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The last administrator's credential expires soon. Run `weft user renew`."
      - alert: WeftNodeReverted
        expr: weft_node_reverted == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} started from an older copy of its data, and has not caught up."
      - alert: WeftReplicaStalled
        expr: weft_raft_stalled_voters > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A voter does not keep up with {{ $labels.instance }}. See `weft cluster status`."
      - alert: WeftSurvivorAwaited
        expr: weft_raft_awaited_groups > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The recovery on {{ $labels.instance }} waits for a node with a current replica. See the runbook."
      - alert: WeftVolumeWithoutRecords
        expr: weft_volumes_without_records > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The metadata of {{ $value }} volumes is lost. `weft cluster status` names them."
      - alert: WeftGroupsOnOneHost
        expr: max by (job) (weft_cluster_groups_on_one_host) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} groups depend on one host, and have not moved apart. See `weft cluster status`."
      - alert: WeftSingleReplica
        expr: max by (job) (weft_cluster_single_copy_volumes) > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $value }} volumes keep one replica. See `weft volume replication --help`."
      - alert: WeftReplicationStuck
        expr: weft_replication_left_bytes > 0 and changes(weft_replication_left_bytes[30m]) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Data does not reach its replication factor. See `weft cluster status`."
      - alert: WeftMirrorStalled
        expr: weft_mirrors_stalled > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} mirrors cannot go on by themselves. See `weft mirror list`."
      - alert: WeftTierUnavailable
        expr: weft_tiers_unavailable > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Cold data cannot be read. See `weft cluster status`."
      - alert: WeftVolumeChunksLost
        expr: weft_volumes_with_lost_chunks > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} volumes have lost every replica of some chunks. See `weft fsck`."
      - alert: WeftTierObjectsLost
        expr: weft_tier_objects_lost > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} objects of a tier are missing or damaged. See `weft fsck --deep`."
      - alert: WeftSitesReadEverything
        expr: max by (job) (weft_cluster_sites_reading_all) > 1
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $value }} sites may read every volume. See `weft site trust import --help`."
      - alert: WeftBackupOverdue
        expr: min by (job) (weft_backup_age_seconds) > 2 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The last backup is more than two days old. See `systemctl status weft-backup`."
      - alert: WeftBackupIncomplete
        expr: max by (job) (weft_backups_incomplete + weft_backups_damaged) > 0
        labels: { severity: warning }
        annotations:
          summary: "The latest backup lacks data, or a backup is damaged. See `weft cluster status`."
      - alert: WeftStandbyBehind
        expr: min by (job) (weft_standby_lag_seconds) > 900
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The standby is more than 15 minutes behind its source. See `weft cluster status` there."
