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
