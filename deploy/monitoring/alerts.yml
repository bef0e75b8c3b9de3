# Alert rules for Prometheus. docs/operate/runbooks.md has an entry for each alert, and alerts.test.yml a test.
# The rules use the job names in prometheus.yml. If one Prometheus scrapes several clusters, label each target with `cluster`.
# A node that is removed or cut off keeps reporting its last state, so rules about the state use only nodes with a leader.
groups:
  - name: sandkeeper-quorum
    rules:
      - alert: SandkeeperNoQuorum
        expr: |
          max by (cluster) (sandkeeper_raft_has_leader or up{job="sandkeeper-server"} * 0) == 0
          or absent(up{job="sandkeeper-server"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader that a majority follows.
          runbook: docs/operate/runbooks.md#sandkeepernoquorum

      - alert: SandkeeperQuorumAtRisk
        expr: |
          sum by (cluster) (sandkeeper_raft_has_leader unless on (job, instance) sandkeeper_raft_is_voter == 0)
          == floor((max by (cluster) ((sandkeeper_raft_voters or sandkeeper_raft_members) and on (job, instance) sandkeeper_raft_has_leader == 1) > 2) / 2) + 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The cluster loses its quorum if one more control node fails.
          runbook: docs/operate/runbooks.md#sandkeeperquorumatrisk

      - alert: SandkeeperNodeDown
        expr: up{job="sandkeeper-server"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Control node {{ $labels.instance }} does not respond to scrapes.
          runbook: docs/operate/runbooks.md#sandkeepernodedown

      - alert: SandkeeperNodeCutOff
        expr: sandkeeper_raft_has_leader == 0 and on (cluster) max by (cluster) (sandkeeper_raft_has_leader) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Control node {{ $labels.instance }} cannot reach the leader.
          runbook: docs/operate/runbooks.md#sandkeepernodecutoff

      - alert: SandkeeperFrequentElections
        # In a rolling restart, each node may hand over the leadership once.
        expr: |
          max by (cluster) (changes(sandkeeper_raft_term[15m]))
          - sum by (cluster) (time() - process_start_time_seconds < bool 900 and on (job, instance) sandkeeper_raft_term) > 3
        labels: {severity: warning}
        annotations:
          summary: The cluster has had more than three elections in 15 minutes.
          runbook: docs/operate/runbooks.md#sandkeeperfrequentelections

      - alert: SandkeeperApplyLag
        expr: sandkeeper_raft_last_log_index - sandkeeper_raft_applied_index > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Control node {{ $labels.instance }} has more than 1,000 log entries that it has not applied.
          runbook: docs/operate/runbooks.md#sandkeeperapplylag

      - alert: SandkeeperReplicasDiverged
        expr: sandkeeper_digest_disagreements_total > 0
        labels: {severity: critical}
        annotations:
          summary: Control node {{ $labels.instance }} and a peer have different digests.
          runbook: docs/operate/runbooks.md#sandkeeperreplicasdiverged

      - alert: SandkeeperClockSkew
        expr: abs(sandkeeper_clock_skew_seconds) > 1 and sandkeeper_raft_is_leader == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The clock of the leader {{ $labels.instance }} is off by more than a second.
          runbook: docs/operate/runbooks.md#sandkeeperclockskew

      - alert: SandkeeperTimeWrong
        expr: abs(sandkeeper_time_error_seconds) > 1 and sandkeeper_raft_is_leader == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The cluster's time differs from most voters' clocks by more than a second.
          runbook: docs/operate/runbooks.md#sandkeepertimewrong

  - name: sandkeeper-requests
    rules:
      - alert: SandkeeperCreatesFailing
        expr: |
          sum by (cluster) (rate(sandkeeper_create_seconds_count{outcome=~"timeout|unavailable"}[5m]))
          / sum by (cluster) (rate(sandkeeper_create_seconds_count[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: More than 5% of creates time out or find the cluster unavailable.
          runbook: docs/operate/runbooks.md#sandkeepercreatesfailing

      - alert: SandkeeperCreatesSlow
        expr: |
          histogram_quantile(0.99,
            sum by (cluster, le) (rate(sandkeeper_create_seconds_bucket{mode="fast", outcome="ok"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 1% of FAST creates take longer than a second.
          runbook: docs/operate/runbooks.md#sandkeepercreatesslow

      - alert: SandkeeperRequestTableNearlyFull
        expr: |
          max by (cluster) (sandkeeper_request_table_usage_ratio and on (job, instance) sandkeeper_raft_has_leader == 1) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The table of request IDs is more than 90% full.
          runbook: docs/operate/runbooks.md#sandkeeperrequesttablenearlyfull

  - name: sandkeeper-disks
    rules:
      - alert: SandkeeperDiskLow
        expr: sandkeeper_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of control node {{ $labels.instance }} is below its low-water mark.
          runbook: docs/operate/runbooks.md#sandkeeperdisklow

      - alert: SandkeeperDiskFillingUp
        # The prediction needs three hours of samples. Otherwise a new machine's first image pulls look like a trend.
        expr: |
          sandkeeper_disk_free_bytes < 2 * sandkeeper_disk_low_water_bytes
          or (predict_linear(sandkeeper_disk_free_bytes[6h], 4 * 3600) < sandkeeper_disk_low_water_bytes
            and count_over_time(sandkeeper_disk_free_bytes[3h] offset 3h))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk of control node {{ $labels.instance }} is near its low-water mark, or will reach it within four hours.
          runbook: docs/operate/runbooks.md#sandkeeperdiskfillingup

      - alert: SandkeeperDiskSlow
        expr: rate(sandkeeper_log_fsync_seconds_total[5m]) / rate(sandkeeper_log_fsyncs_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Fsyncs on control node {{ $labels.instance }} take more than 100 ms on average.
          runbook: docs/operate/runbooks.md#sandkeeperdiskslow

      - alert: SandkeeperDiskHung
        expr: sandkeeper_log_unfinished_seconds > 3
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Writes to the disk of control node {{ $labels.instance }} do not complete.
          runbook: docs/operate/runbooks.md#sandkeeperdiskhung

      - alert: SandkeeperAgentDiskLow
        expr: sandkeeper_agent_disk_free_bytes / sandkeeper_agent_disk_size_bytes < 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The data directory of agent {{ $labels.instance }} has less than 5% free space.
          runbook: docs/operate/runbooks.md#sandkeeperagentdisklow

  - name: sandkeeper-certificates
    rules:
      - alert: SandkeeperCertificateExpiring
        expr: (sandkeeper_tls_certificate_expiry_timestamp_seconds > 0) - time() < 7 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.instance }}, or one of its CAs, expires within a week.
          runbook: docs/operate/runbooks.md#sandkeepercertificateexpiring

      - alert: SandkeeperCertificateReloadFailing
        expr: increase(sandkeeper_tls_reload_failures_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load the new files in its TLS directory."
          runbook: docs/operate/runbooks.md#sandkeepercertificatereloadfailing

      - alert: SandkeeperHttpsCertificateExpiring
        expr: (sandkeeper_gateway_https_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The HTTPS certificate of gateway {{ $labels.instance }} expires within two weeks.
          runbook: docs/operate/runbooks.md#sandkeeperhttpscertificateexpiring

      - alert: SandkeeperTokenExpiring
        expr: |
          max by (cluster) (sandkeeper_tokens_expiring and on (job, instance) sandkeeper_raft_has_leader == 1) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A long-lived token expires within a week.
          runbook: docs/operate/runbooks.md#sandkeepertokenexpiring

  - name: sandkeeper-agents
    rules:
      - alert: SandkeeperAgentLost
        expr: |
          max by (cluster) (sandkeeper_agents{status="LOST"} and on (job, instance) sandkeeper_raft_has_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An agent is lost.
          runbook: docs/operate/runbooks.md#sandkeeperagentlost

      - alert: SandkeeperRecoveryPaused
        expr: max by (cluster) (sandkeeper_recovery_paused) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Most agents were lost at once, so their sandboxes are not being recreated.
          runbook: docs/operate/runbooks.md#sandkeeperrecoverypaused

      - alert: SandkeeperAgentUnderPressure
        expr: |
          max by (cluster, resource) (sandkeeper_agents_under_pressure and on (job, instance) sandkeeper_raft_has_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Agents are short of {{ $labels.resource }}, and get no new sandboxes.
          runbook: docs/operate/runbooks.md#sandkeeperagentunderpressure

      - alert: SandkeeperAgentsBusy
        expr: |
          max by (cluster) (sandkeeper_agents_busy and on (job, instance) sandkeeper_raft_has_leader == 1)
          / max by (cluster) (sandkeeper_agent_sessions and on (job, instance) sandkeeper_raft_has_leader == 1) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Most agents are overcommitted, and their use of CPU or memory is high.
          runbook: docs/operate/runbooks.md#sandkeeperagentsbusy

      - alert: SandkeeperAgentDown
        expr: up{job="sandkeeper-agent"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.instance }} does not respond to scrapes.
          runbook: docs/operate/runbooks.md#sandkeeperagentdown

      - alert: SandkeeperAgentNotReady
        expr: sandkeeper_agent_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Agent {{ $labels.instance }} has no session with the leader.
          runbook: docs/operate/runbooks.md#sandkeeperagentnotready

      - alert: SandkeeperAgentSessionsUneven
        # Nodes are scraped at different times, so their latest samples differ while the fleet grows or shrinks.
        expr: |
          max by (cluster) (min_over_time(sandkeeper_agent_sessions[2m]))
          - min by (cluster) (max_over_time(sandkeeper_agent_sessions[2m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Some agents are not connected to every control node.
          runbook: docs/operate/runbooks.md#sandkeeperagentsessionsuneven

      - alert: SandkeeperAgentStartsFailing
        expr: |
          sum without (outcome) (rate(sandkeeper_agent_starts_total{outcome="host_error"}[5m]))
          / sum without (outcome) (rate(sandkeeper_agent_starts_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 10% of the starts on agent {{ $labels.instance }} fail because of its host.
          runbook: docs/operate/runbooks.md#sandkeeperagentstartsfailing

      - alert: SandkeeperImagePullsFailing
        # An agent that has its images rarely pulls, so a few mistyped names would be most of its pulls.
        expr: |
          sum without (outcome) (rate(sandkeeper_agent_image_pulls_total{outcome="failed"}[10m]))
          / sum without (outcome) (rate(sandkeeper_agent_image_pulls_total[10m])) > 0.5
          and sum without (outcome) (increase(sandkeeper_agent_image_pulls_total{outcome="failed"}[10m])) > 3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Most image pulls on agent {{ $labels.instance }} fail.
          runbook: docs/operate/runbooks.md#sandkeeperimagepullsfailing

      - alert: SandkeeperSandboxesFailing
        expr: max by (cluster) (rate(sandkeeper_sandbox_ends_total{how="no_exit_code"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Sandboxes keep failing to start, or keep vanishing.
          runbook: docs/operate/runbooks.md#sandkeepersandboxesfailing

      - alert: SandkeeperCapacityLow
        expr: |
          max by (cluster, resource) (sandkeeper_capacity_free and on (job, instance) sandkeeper_raft_has_leader == 1)
          / max by (cluster, resource) (sandkeeper_capacity and on (job, instance) sandkeeper_raft_has_leader == 1) < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Less than 10% of the {{ $labels.resource }} of all agents is free.
          runbook: docs/operate/runbooks.md#sandkeepercapacitylow

      - alert: SandkeeperTemplateBackingOff
        expr: |
          max by (cluster) (sandkeeper_templates_backing_off and on (job, instance) sandkeeper_raft_has_leader == 1) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The warm pool of a template cannot be filled.
          runbook: docs/operate/runbooks.md#sandkeepertemplatebackingoff

      - alert: SandkeeperWarmPoolMisses
        # More than one miss for every four hits.
        expr: |
          4 * sum by (cluster) (rate(sandkeeper_warm_pool_misses_total[10m]))
          > sum by (cluster) (rate(sandkeeper_claims_total{result="hit"}[10m]))
        for: 15m
        labels: {severity: info}
        annotations:
          summary: More than 20% of the creates from templates with a pool find no warm instance.
          runbook: docs/operate/runbooks.md#sandkeeperwarmpoolmisses

  - name: sandkeeper-volumes
    rules:
      - alert: SandkeeperVolumeTransfersFailing
        expr: max by (cluster) (sandkeeper_volume_transfers_failing) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Agents cannot upload or download volumes.
          runbook: docs/operate/runbooks.md#sandkeepervolumetransfersfailing

      - alert: SandkeeperVolumesUnsaved
        expr: |
          max by (cluster) (sandkeeper_volume_unsaved_seconds and on (job, instance) sandkeeper_raft_has_leader == 1) > 600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The store lacks the newest data of a detached volume, or of one on a lost agent.
          runbook: docs/operate/runbooks.md#sandkeepervolumesunsaved

      - alert: SandkeeperVolumePinBroken
        expr: max by (cluster) (increase(sandkeeper_volume_pins_broken_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: A volume went back to its last checkpoint.
          runbook: docs/operate/runbooks.md#sandkeepervolumepinbroken

      - alert: SandkeeperVolumeDamaged
        expr: max by (cluster) (sandkeeper_volumes_damaged and on (job, instance) sandkeeper_raft_has_leader == 1) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: A checkpoint in the volume store is damaged, and no agent has repaired it.
          runbook: docs/operate/runbooks.md#sandkeepervolumedamaged

      - alert: SandkeeperVolumeVerifyFailing
        expr: sum by (cluster) (increase(sandkeeper_volume_verify_errors_total[10m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The leader cannot check the volume store for damage.
          runbook: docs/operate/runbooks.md#sandkeepervolumeverifyfailing

      - alert: SandkeeperVolumeGcFailing
        expr: sum by (cluster) (increase(sandkeeper_volume_gc_errors_total[2h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Garbage collection of the volume store has failed.
          runbook: docs/operate/runbooks.md#sandkeepervolumegcfailing

  - name: sandkeeper-gateways
    rules:
      - alert: SandkeeperGatewayDown
        expr: up{job="sandkeeper-gateway"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Gateway {{ $labels.instance }} does not respond to scrapes.
          runbook: docs/operate/runbooks.md#sandkeepergatewaydown

      - alert: SandkeeperGatewayNotReady
        expr: sandkeeper_gateway_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Gateway {{ $labels.instance }} cannot use the cluster.
          runbook: docs/operate/runbooks.md#sandkeepergatewaynotready

      - alert: SandkeeperGatewayErrors
        expr: |
          sum by (cluster, instance) (
            rate(sandkeeper_gateway_requests_total{api!="preview", status=~"50[0234]"}[5m])
            unless sandkeeper_gateway_requests_total{api="envd", status="502"})
          / sum by (cluster, instance) (rate(sandkeeper_gateway_requests_total{api!~"preview|health"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the requests to gateway {{ $labels.instance }} fail with a server error.
          runbook: docs/operate/runbooks.md#sandkeepergatewayerrors

  - name: sandkeeper-backups
    rules:
      - alert: SandkeeperBackupsOff
        # Only the leader takes backups, and a node's own schedule replaces the cluster's.
        expr: |
          max by (cluster) (sandkeeper_backup_interval_seconds and on (job, instance) sandkeeper_raft_is_leader == 1) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Scheduled backups are off.
          runbook: docs/operate/runbooks.md#sandkeeperbackupsoff

      - alert: SandkeeperBackupStale
        expr: |
          time() - max by (cluster) (sandkeeper_backup_last_success_timestamp_seconds)
          > 2 * (max by (cluster) (sandkeeper_backup_interval_seconds) > 0)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The last scheduled backup is older than two intervals.
          runbook: docs/operate/runbooks.md#sandkeeperbackupstale

      - alert: SandkeeperBackupFailing
        expr: sum by (cluster) (increase(sandkeeper_backup_failures_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: A scheduled backup has failed.
          runbook: docs/operate/runbooks.md#sandkeeperbackupfailing

  - name: sandkeeper-processes
    rules:
      - alert: SandkeeperMachineClockWrong
        # A sample has the time at which its scrape began. The process reads its clock at some point during the scrape.
        expr: |
          abs(sandkeeper_wall_clock_seconds - timestamp(sandkeeper_wall_clock_seconds) - scrape_duration_seconds / 2)
          > 1 + scrape_duration_seconds / 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from that of Prometheus by more than a second.
          runbook: docs/operate/runbooks.md#sandkeepermachineclockwrong

      - alert: SandkeeperLogLinesDropped
        expr: increase(sandkeeper_dropped_log_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines."
          runbook: docs/operate/runbooks.md#sandkeeperloglinesdropped

      - alert: SandkeeperAuditLinesDropped
        expr: increase(sandkeeper_dropped_audit_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The audit log of {{ $labels.instance }} is missing {{ $labels.kind }} lines."
          runbook: docs/operate/runbooks.md#sandkeeperauditlinesdropped

      - alert: SandkeeperFileDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) sandkeeper_build_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80% of its file descriptors."
          runbook: docs/operate/runbooks.md#sandkeeperfiledescriptorslow
