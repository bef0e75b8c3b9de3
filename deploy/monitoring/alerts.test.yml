# Run with: promtool test rules alerts.test.yml
# In each test the series are healthy for ten minutes, and then show the problem.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: SandkeeperNoQuorum
    interval: 1m
    input_series:
      - series: up{job="sandkeeper-server", instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x10 0x25
      - series: sandkeeper_raft_has_leader{instance="node-2"}
        values: 0x36
    alert_rule_test:
      - {alertname: SandkeeperNoQuorum, eval_time: 11m, exp_alerts: []}
      - alertname: SandkeeperNoQuorum
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The cluster has no leader that a majority follows.
              runbook: docs/operate/runbooks.md#sandkeepernoquorum

  - name: SandkeeperQuorumAtRisk
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="removed"}
        values: 0x36
      - series: sandkeeper_raft_members{instance="removed"}
        values: 5x36
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="node-2"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="node-3"}
        values: 1x10 0x25
      - series: sandkeeper_raft_members{instance="node-1"}
        values: 3x36
    alert_rule_test:
      - {alertname: SandkeeperQuorumAtRisk, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperQuorumAtRisk
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The cluster loses its quorum if one more control node fails.
              runbook: docs/operate/runbooks.md#sandkeeperquorumatrisk

  - name: SandkeeperNodeDown
    interval: 1m
    input_series:
      - series: up{job="sandkeeper-server", instance="node-1"}
        values: 1x10 0x25
    alert_rule_test:
      - {alertname: SandkeeperNodeDown, eval_time: 15m, exp_alerts: []}
      - alertname: SandkeeperNodeDown
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1, job: sandkeeper-server}
            exp_annotations:
              summary: Control node node-1 does not respond to scrapes.
              runbook: docs/operate/runbooks.md#sandkeepernodedown

  - name: SandkeeperNodeCutOff
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x10 0x25
      - series: sandkeeper_raft_has_leader{instance="node-2"}
        values: 1x36
    alert_rule_test:
      - {alertname: SandkeeperNodeCutOff, eval_time: 15m, exp_alerts: []}
      - alertname: SandkeeperNodeCutOff
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: Control node node-1 cannot reach the leader.
              runbook: docs/operate/runbooks.md#sandkeepernodecutoff

  - name: SandkeeperFrequentElections
    interval: 1m
    input_series:
      - series: sandkeeper_raft_term{instance="node-1"}
        values: 1x5 2x4 3+1x25
      - series: process_start_time_seconds{instance="node-1"}
        values: -3600x36
    alert_rule_test:
      - {alertname: SandkeeperFrequentElections, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperFrequentElections
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The cluster has had more than three elections in 15 minutes.
              runbook: docs/operate/runbooks.md#sandkeeperfrequentelections

  - name: SandkeeperApplyLag
    interval: 1m
    input_series:
      - series: sandkeeper_raft_last_log_index{instance="node-1"}
        values: 5010x10 9000x25
      - series: sandkeeper_raft_applied_index{instance="node-1"}
        values: 5000x36
    alert_rule_test:
      - {alertname: SandkeeperApplyLag, eval_time: 15m, exp_alerts: []}
      - alertname: SandkeeperApplyLag
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: Control node node-1 has more than 1,000 log entries that it has not applied.
              runbook: docs/operate/runbooks.md#sandkeeperapplylag

  - name: SandkeeperReplicasDiverged
    interval: 1m
    input_series:
      - series: sandkeeper_digest_disagreements_total{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperReplicasDiverged, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperReplicasDiverged
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: node-1}
            exp_annotations:
              summary: Control node node-1 and a peer have different digests.
              runbook: docs/operate/runbooks.md#sandkeeperreplicasdiverged

  - name: SandkeeperClockSkew
    interval: 1m
    input_series:
      - series: sandkeeper_clock_skew_seconds{instance="node-1"}
        values: 0.01x10 -3x25
      - series: sandkeeper_raft_is_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_clock_skew_seconds{instance="node-2"}
        values: 9x36
      - series: sandkeeper_raft_is_leader{instance="node-2"}
        values: 0x36
    alert_rule_test:
      - {alertname: SandkeeperClockSkew, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperClockSkew
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: The clock of the leader node-1 is off by more than a second.
              runbook: docs/operate/runbooks.md#sandkeeperclockskew

  - name: SandkeeperTimeWrong
    interval: 1m
    input_series:
      - series: sandkeeper_time_error_seconds{instance="node-1"}
        values: 0.01x10 3600x25
      - series: sandkeeper_raft_is_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_time_error_seconds{instance="node-2"}
        values: 9x36
      - series: sandkeeper_raft_is_leader{instance="node-2"}
        values: 0x36
    alert_rule_test:
      - {alertname: SandkeeperTimeWrong, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperTimeWrong
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: The cluster's time differs from most voters' clocks by more than a second.
              runbook: docs/operate/runbooks.md#sandkeepertimewrong

  - name: SandkeeperCreatesFailing
    interval: 1m
    input_series:
      - series: sandkeeper_create_seconds_count{outcome="ok"}
        values: 0+60x10 660+60x25
      - series: sandkeeper_create_seconds_count{outcome="rejected"}
        values: 0+60x10 660+60x25
      - series: sandkeeper_create_seconds_count{outcome="timeout"}
        values: 0+1x10 70+60x25
    alert_rule_test:
      - {alertname: SandkeeperCreatesFailing, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperCreatesFailing
        eval_time: 24m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: More than 5% of creates time out or find the cluster unavailable.
              runbook: docs/operate/runbooks.md#sandkeepercreatesfailing

  - name: SandkeeperCreatesSlow
    interval: 1m
    input_series:
      - series: sandkeeper_create_seconds_bucket{mode="fast", outcome="ok", le="1.0"}
        values: 0+60x10 630+30x25
      - series: sandkeeper_create_seconds_bucket{mode="fast", outcome="ok", le="2.5"}
        values: 0+60x10 660+60x25
      - series: sandkeeper_create_seconds_bucket{mode="fast", outcome="ok", le="+Inf"}
        values: 0+60x10 660+60x25
    alert_rule_test:
      - {alertname: SandkeeperCreatesSlow, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperCreatesSlow
        eval_time: 24m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: More than 1% of FAST creates take longer than a second.
              runbook: docs/operate/runbooks.md#sandkeepercreatesslow

  - name: SandkeeperRequestTableNearlyFull
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_request_table_usage_ratio{instance="node-1"}
        values: 0.01x10 0.95x25
    alert_rule_test:
      - {alertname: SandkeeperRequestTableNearlyFull, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperRequestTableNearlyFull
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The table of request IDs is more than 90% full.
              runbook: docs/operate/runbooks.md#sandkeeperrequesttablenearlyfull

  - name: SandkeeperDiskLow
    interval: 1m
    input_series:
      - series: sandkeeper_disk_low{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperDiskLow, eval_time: 11m, exp_alerts: []}
      - alertname: SandkeeperDiskLow
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical, instance: node-1}
            exp_annotations:
              summary: The disk of control node node-1 is below its low-water mark.
              runbook: docs/operate/runbooks.md#sandkeeperdisklow

  - name: SandkeeperDiskFillingUp
    interval: 1m
    input_series:
      - series: sandkeeper_disk_free_bytes{instance="node-1"}
        values: 100000x10 99750-250x190
      - series: sandkeeper_disk_low_water_bytes{instance="node-1"}
        values: 500x201
    alert_rule_test:
      - {alertname: SandkeeperDiskFillingUp, eval_time: 190m, exp_alerts: []}
      - alertname: SandkeeperDiskFillingUp
        eval_time: 197m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: The disk of control node node-1 is near its low-water mark, or will reach it within four hours.
              runbook: docs/operate/runbooks.md#sandkeeperdiskfillingup

  - name: SandkeeperDiskSlow
    interval: 1m
    input_series:
      - series: sandkeeper_log_fsyncs_total{instance="node-1"}
        values: 0+100x10 1100+100x25
      - series: sandkeeper_log_fsync_seconds_total{instance="node-1"}
        values: 0+1x10 60+50x25
    alert_rule_test:
      - {alertname: SandkeeperDiskSlow, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperDiskSlow
        eval_time: 24m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: Fsyncs on control node node-1 take more than 100 ms on average.
              runbook: docs/operate/runbooks.md#sandkeeperdiskslow

  - name: SandkeeperDiskHung
    interval: 1m
    input_series:
      - series: sandkeeper_log_unfinished_seconds{instance="node-1"}
        values: 0.01x10 40x25
    alert_rule_test:
      - {alertname: SandkeeperDiskHung, eval_time: 11m, exp_alerts: []}
      - alertname: SandkeeperDiskHung
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical, instance: node-1}
            exp_annotations:
              summary: Writes to the disk of control node node-1 do not complete.
              runbook: docs/operate/runbooks.md#sandkeeperdiskhung

  - name: SandkeeperAgentDiskLow
    interval: 1m
    input_series:
      - series: sandkeeper_agent_disk_free_bytes{instance="worker-1"}
        values: 300x10 20x25
      - series: sandkeeper_agent_disk_size_bytes{instance="worker-1"}
        values: 1000x36
    alert_rule_test:
      - {alertname: SandkeeperAgentDiskLow, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperAgentDiskLow
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1}
            exp_annotations:
              summary: The data directory of agent worker-1 has less than 5% free space.
              runbook: docs/operate/runbooks.md#sandkeeperagentdisklow

  - name: SandkeeperCertificateExpiring
    interval: 1m
    input_series:
      - series: sandkeeper_tls_certificate_expiry_timestamp_seconds{instance="node-1"}
        values: 605430x36
      - series: sandkeeper_tls_certificate_expiry_timestamp_seconds{instance="node-2"}
        values: 0x36
    alert_rule_test:
      - {alertname: SandkeeperCertificateExpiring, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperCertificateExpiring
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical, instance: node-1}
            exp_annotations:
              summary: The certificate of node-1, or one of its CAs, expires within a week.
              runbook: docs/operate/runbooks.md#sandkeepercertificateexpiring

  - name: SandkeeperCertificateReloadFailing
    interval: 1m
    input_series:
      - series: sandkeeper_tls_reload_failures_total{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperCertificateReloadFailing, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperCertificateReloadFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: node-1 cannot load the new files in its TLS directory.
              runbook: docs/operate/runbooks.md#sandkeepercertificatereloadfailing

  - name: SandkeeperHttpsCertificateExpiring
    interval: 1m
    input_series:
      - series: sandkeeper_gateway_https_certificate_expiry_timestamp_seconds{instance="gateway-1"}
        values: 1210230x36
      - series: sandkeeper_gateway_https_certificate_expiry_timestamp_seconds{instance="gateway-2"}
        values: 0x36
    alert_rule_test:
      - {alertname: SandkeeperHttpsCertificateExpiring, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperHttpsCertificateExpiring
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, instance: gateway-1}
            exp_annotations:
              summary: The HTTPS certificate of gateway gateway-1 expires within two weeks.
              runbook: docs/operate/runbooks.md#sandkeeperhttpscertificateexpiring

  - name: SandkeeperTokenExpiring
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="removed"}
        values: 0x36
      - series: sandkeeper_tokens_expiring{instance="removed"}
        values: 1x36
      - series: sandkeeper_tokens_expiring{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperTokenExpiring, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperTokenExpiring
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A long-lived token expires within a week.
              runbook: docs/operate/runbooks.md#sandkeepertokenexpiring

  - name: SandkeeperAgentLost
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="removed"}
        values: 0x36
      - series: sandkeeper_agents{instance="removed", status="LOST"}
        values: 1x36
      - series: sandkeeper_agents{instance="node-1", status="LOST"}
        values: 0x10 1x25
      - series: sandkeeper_agents{instance="node-1", status="READY"}
        values: 3x36
    alert_rule_test:
      - {alertname: SandkeeperAgentLost, eval_time: 15m, exp_alerts: []}
      - alertname: SandkeeperAgentLost
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: An agent is lost.
              runbook: docs/operate/runbooks.md#sandkeeperagentlost

  - name: SandkeeperRecoveryPaused
    interval: 1m
    input_series:
      - series: sandkeeper_recovery_paused{instance="node-1"}
        values: 0x10 4x25
    alert_rule_test:
      - {alertname: SandkeeperRecoveryPaused, eval_time: 11m, exp_alerts: []}
      - alertname: SandkeeperRecoveryPaused
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Most agents were lost at once, so their sandboxes are not being recreated.
              runbook: docs/operate/runbooks.md#sandkeeperrecoverypaused

  - name: SandkeeperAgentUnderPressure
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_agents_under_pressure{instance="node-1", resource="disk"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperAgentUnderPressure, eval_time: 15m, exp_alerts: []}
      - alertname: SandkeeperAgentUnderPressure
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, resource: disk}
            exp_annotations:
              summary: Agents are short of disk, and get no new sandboxes.
              runbook: docs/operate/runbooks.md#sandkeeperagentunderpressure

  - name: SandkeeperAgentsBusy
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_agent_sessions{instance="node-1"}
        values: 4x36
      - series: sandkeeper_agents_busy{instance="node-1"}
        values: 2x10 3x25
    alert_rule_test:
      - {alertname: SandkeeperAgentsBusy, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperAgentsBusy
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Most agents are overcommitted, and their use of CPU or memory is high.
              runbook: docs/operate/runbooks.md#sandkeeperagentsbusy

  - name: SandkeeperAgentDown
    interval: 1m
    input_series:
      - series: up{job="sandkeeper-agent", instance="worker-1"}
        values: 1x10 0x25
    alert_rule_test:
      - {alertname: SandkeeperAgentDown, eval_time: 15m, exp_alerts: []}
      - alertname: SandkeeperAgentDown
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1, job: sandkeeper-agent}
            exp_annotations:
              summary: Agent worker-1 does not respond to scrapes.
              runbook: docs/operate/runbooks.md#sandkeeperagentdown

  - name: SandkeeperAgentNotReady
    interval: 1m
    input_series:
      - series: sandkeeper_agent_ready{instance="worker-1"}
        values: 1x10 0x25
    alert_rule_test:
      - {alertname: SandkeeperAgentNotReady, eval_time: 15m, exp_alerts: []}
      - alertname: SandkeeperAgentNotReady
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1}
            exp_annotations:
              summary: Agent worker-1 has no session with the leader.
              runbook: docs/operate/runbooks.md#sandkeeperagentnotready

  - name: SandkeeperAgentSessionsUneven
    interval: 1m
    input_series:
      - series: sandkeeper_agent_sessions{instance="node-1"}
        values: 5x36
      - series: sandkeeper_agent_sessions{instance="node-2"}
        values: 5x10 3x25
    alert_rule_test:
      - {alertname: SandkeeperAgentSessionsUneven, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperAgentSessionsUneven
        eval_time: 29m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Some agents are not connected to every control node.
              runbook: docs/operate/runbooks.md#sandkeeperagentsessionsuneven

  - name: SandkeeperAgentStartsFailing
    interval: 1m
    input_series:
      - series: sandkeeper_agent_starts_total{instance="worker-1", outcome="ok"}
        values: 0+10x10 110+10x25
      - series: sandkeeper_agent_starts_total{instance="worker-1", outcome="failed"}
        values: 0+10x10 110+10x25
      - series: sandkeeper_agent_starts_total{instance="worker-1", outcome="host_error"}
        values: 0+0x10 30+30x25
    alert_rule_test:
      - {alertname: SandkeeperAgentStartsFailing, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperAgentStartsFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1}
            exp_annotations:
              summary: More than 10% of the starts on agent worker-1 fail because of its host.
              runbook: docs/operate/runbooks.md#sandkeeperagentstartsfailing

  - name: SandkeeperImagePullsFailing
    interval: 1m
    input_series:
      - series: sandkeeper_agent_image_pulls_total{instance="worker-1", outcome="ok"}
        values: 0+1x10 10+0x25
      - series: sandkeeper_agent_image_pulls_total{instance="worker-1", outcome="failed"}
        values: 0+0x10 10+10x25
    alert_rule_test:
      - {alertname: SandkeeperImagePullsFailing, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperImagePullsFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: worker-1}
            exp_annotations:
              summary: Most image pulls on agent worker-1 fail.
              runbook: docs/operate/runbooks.md#sandkeeperimagepullsfailing

  - name: SandkeeperSandboxesFailing
    interval: 1m
    input_series:
      - series: sandkeeper_sandbox_ends_total{instance="node-1", how="no_exit_code"}
        values: 0+0x10 2+2x25
      - series: sandkeeper_sandbox_ends_total{instance="node-1", how="exit_other"}
        values: 0+5x10 55+5x25
    alert_rule_test:
      - {alertname: SandkeeperSandboxesFailing, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperSandboxesFailing
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Sandboxes keep failing to start, or keep vanishing.
              runbook: docs/operate/runbooks.md#sandkeepersandboxesfailing

  - name: SandkeeperCapacityLow
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="removed"}
        values: 0x36
      - series: sandkeeper_capacity_free{instance="removed", resource="slots"}
        values: 90x36
      - series: sandkeeper_capacity_free{instance="node-1", resource="slots"}
        values: 50x10 5x25
      - series: sandkeeper_capacity{instance="node-1", resource="slots"}
        values: 100x36
      - series: sandkeeper_capacity_free{instance="node-1", resource="disk_bytes"}
        values: 0x36
      - series: sandkeeper_capacity{instance="node-1", resource="disk_bytes"}
        values: 0x36
    alert_rule_test:
      - {alertname: SandkeeperCapacityLow, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperCapacityLow
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, resource: slots}
            exp_annotations:
              summary: Less than 10% of the slots of all agents is free.
              runbook: docs/operate/runbooks.md#sandkeepercapacitylow

  - name: SandkeeperTemplateBackingOff
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="removed"}
        values: 0x36
      - series: sandkeeper_templates_backing_off{instance="removed"}
        values: 1x36
      - series: sandkeeper_templates_backing_off{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperTemplateBackingOff, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperTemplateBackingOff
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The warm pool of a template cannot be filled.
              runbook: docs/operate/runbooks.md#sandkeepertemplatebackingoff

  - name: SandkeeperWarmPoolMisses
    interval: 1m
    input_series:
      - series: sandkeeper_claims_total{instance="node-1", result="hit"}
        values: 0+10x10 110+10x25
      - series: sandkeeper_warm_pool_misses_total{instance="node-1"}
        values: 0+1x10 40+30x25
    alert_rule_test:
      - {alertname: SandkeeperWarmPoolMisses, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperWarmPoolMisses
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: info}
            exp_annotations:
              summary: More than 20% of the creates from templates with a pool find no warm instance.
              runbook: docs/operate/runbooks.md#sandkeeperwarmpoolmisses

  - name: SandkeeperVolumeTransfersFailing
    interval: 1m
    input_series:
      - series: sandkeeper_volume_transfers_failing{instance="node-1"}
        values: 0x10 2x25
    alert_rule_test:
      - {alertname: SandkeeperVolumeTransfersFailing, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperVolumeTransfersFailing
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Agents cannot upload or download volumes.
              runbook: docs/operate/runbooks.md#sandkeepervolumetransfersfailing

  - name: SandkeeperVolumesUnsaved
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_has_leader{instance="removed"}
        values: 0x36
      - series: sandkeeper_volume_unsaved_seconds{instance="removed"}
        values: 900x36
      - series: sandkeeper_volume_unsaved_seconds{instance="node-1"}
        values: 20x10 900x25
    alert_rule_test:
      - {alertname: SandkeeperVolumesUnsaved, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperVolumesUnsaved
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The store lacks the newest data of a detached volume, or of one on a lost agent.
              runbook: docs/operate/runbooks.md#sandkeepervolumesunsaved

  - name: SandkeeperVolumePinBroken
    interval: 1m
    input_series:
      - series: sandkeeper_volume_pins_broken_total{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperVolumePinBroken, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperVolumePinBroken
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A volume went back to its last checkpoint.
              runbook: docs/operate/runbooks.md#sandkeepervolumepinbroken

  - name: SandkeeperVolumeDamaged
    interval: 1m
    input_series:
      - series: sandkeeper_raft_has_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_volumes_damaged{instance="node-1"}
        values: 0x10 2x25
    alert_rule_test:
      - {alertname: SandkeeperVolumeDamaged, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperVolumeDamaged
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: A checkpoint in the volume store is damaged, and no agent has repaired it.
              runbook: docs/operate/runbooks.md#sandkeepervolumedamaged

  - name: SandkeeperVolumeVerifyFailing
    interval: 1m
    input_series:
      - series: sandkeeper_volume_verify_errors_total{instance="node-1"}
        values: 0x10 1+1x45
    alert_rule_test:
      - {alertname: SandkeeperVolumeVerifyFailing, eval_time: 30m, exp_alerts: []}
      - alertname: SandkeeperVolumeVerifyFailing
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The leader cannot check the volume store for damage.
              runbook: docs/operate/runbooks.md#sandkeepervolumeverifyfailing

  - name: SandkeeperVolumeGcFailing
    interval: 1m
    input_series:
      - series: sandkeeper_volume_gc_errors_total{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperVolumeGcFailing, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperVolumeGcFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Garbage collection of the volume store has failed.
              runbook: docs/operate/runbooks.md#sandkeepervolumegcfailing

  - name: SandkeeperGatewayDown
    interval: 1m
    input_series:
      - series: up{job="sandkeeper-gateway", instance="gateway-1"}
        values: 1x10 0x25
    alert_rule_test:
      - {alertname: SandkeeperGatewayDown, eval_time: 12m, exp_alerts: []}
      - alertname: SandkeeperGatewayDown
        eval_time: 14m
        exp_alerts:
          - exp_labels: {severity: critical, instance: gateway-1, job: sandkeeper-gateway}
            exp_annotations:
              summary: Gateway gateway-1 does not respond to scrapes.
              runbook: docs/operate/runbooks.md#sandkeepergatewaydown

  - name: SandkeeperGatewayNotReady
    interval: 1m
    input_series:
      - series: sandkeeper_gateway_ready{instance="gateway-1"}
        values: 1x10 0x25
    alert_rule_test:
      - {alertname: SandkeeperGatewayNotReady, eval_time: 12m, exp_alerts: []}
      - alertname: SandkeeperGatewayNotReady
        eval_time: 14m
        exp_alerts:
          - exp_labels: {severity: critical, instance: gateway-1}
            exp_annotations:
              summary: Gateway gateway-1 cannot use the cluster.
              runbook: docs/operate/runbooks.md#sandkeepergatewaynotready

  - name: SandkeeperGatewayErrors
    interval: 1m
    input_series:
      - series: sandkeeper_gateway_requests_total{instance="gateway-1", api="envd", status="502"}
        values: 0+60x36
      - series: sandkeeper_gateway_requests_total{instance="gateway-1", api="rest", status="200"}
        values: 0+60x10 660+60x25
      - series: sandkeeper_gateway_requests_total{instance="gateway-1", api="preview", status="5xx"}
        values: 0+60x10 660+60x25
      - series: sandkeeper_gateway_requests_total{instance="gateway-1", api="rest", status="503"}
        values: 0+1x10 70+60x25
    alert_rule_test:
      - {alertname: SandkeeperGatewayErrors, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperGatewayErrors
        eval_time: 24m
        exp_alerts:
          - exp_labels: {severity: warning, instance: gateway-1}
            exp_annotations:
              summary: More than 5% of the requests to gateway gateway-1 fail with a server error.
              runbook: docs/operate/runbooks.md#sandkeepergatewayerrors

  - name: SandkeeperBackupsOff
    interval: 1m
    input_series:
      - series: sandkeeper_raft_is_leader{instance="node-1"}
        values: 1x36
      - series: sandkeeper_raft_is_leader{instance="removed"}
        values: 0x36
      - series: sandkeeper_backup_interval_seconds{instance="removed"}
        values: 3600x36
      - series: sandkeeper_backup_interval_seconds{instance="node-1"}
        values: 3600x10 0x25
    alert_rule_test:
      - {alertname: SandkeeperBackupsOff, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperBackupsOff
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Scheduled backups are off.
              runbook: docs/operate/runbooks.md#sandkeeperbackupsoff

  - name: SandkeeperBackupStale
    interval: 1m
    input_series:
      - series: sandkeeper_backup_last_success_timestamp_seconds{instance="node-1"}
        values: 0+60x4 240x31
      - series: sandkeeper_backup_last_success_timestamp_seconds{instance="node-2"}
        values: 0x36
      - series: sandkeeper_backup_interval_seconds{instance="node-1"}
        values: 200x36
      - series: sandkeeper_backup_last_success_timestamp_seconds{cluster="off"}
        values: 0x36
      - series: sandkeeper_backup_interval_seconds{cluster="off"}
        values: 0x36
    alert_rule_test:
      - {alertname: SandkeeperBackupStale, eval_time: 25m, exp_alerts: []}
      - alertname: SandkeeperBackupStale
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The last scheduled backup is older than two intervals.
              runbook: docs/operate/runbooks.md#sandkeeperbackupstale

  - name: SandkeeperBackupFailing
    interval: 1m
    input_series:
      - series: sandkeeper_backup_failures_total{instance="node-1"}
        values: 0x10 1x25
    alert_rule_test:
      - {alertname: SandkeeperBackupFailing, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperBackupFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A scheduled backup has failed.
              runbook: docs/operate/runbooks.md#sandkeeperbackupfailing

  - name: SandkeeperMachineClockWrong
    interval: 1m
    input_series:
      - series: sandkeeper_wall_clock_seconds{instance="ahead"}
        values: 0+60x10 662+60x25
      - series: scrape_duration_seconds{instance="ahead"}
        values: 0.01x36
      - series: sandkeeper_wall_clock_seconds{instance="behind"}
        values: 0+60x10 658+60x25
      - series: scrape_duration_seconds{instance="behind"}
        values: 8x36
      - series: sandkeeper_wall_clock_seconds{instance="slow-scrape"}
        values: 8+60x36
      - series: scrape_duration_seconds{instance="slow-scrape"}
        values: 8x36
    alert_rule_test:
      - {alertname: SandkeeperMachineClockWrong, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperMachineClockWrong
        eval_time: 22m30s
        exp_alerts:
          - exp_labels: {severity: warning, instance: ahead}
            exp_annotations:
              summary: The clock of ahead differs from that of Prometheus by more than a second.
              runbook: docs/operate/runbooks.md#sandkeepermachineclockwrong
          - exp_labels: {severity: warning, instance: behind}
            exp_annotations:
              summary: The clock of behind differs from that of Prometheus by more than a second.
              runbook: docs/operate/runbooks.md#sandkeepermachineclockwrong

  - name: SandkeeperLogLinesDropped
    interval: 1m
    input_series:
      - series: sandkeeper_dropped_log_lines_total{instance="node-1"}
        values: 0x10 30x25
    alert_rule_test:
      - {alertname: SandkeeperLogLinesDropped, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperLogLinesDropped
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: node-1 is dropping log lines.
              runbook: docs/operate/runbooks.md#sandkeeperloglinesdropped

  - name: SandkeeperAuditLinesDropped
    interval: 1m
    input_series:
      - series: sandkeeper_dropped_audit_lines_total{instance="node-1", kind="access"}
        values: 0x10 30x25
    alert_rule_test:
      - {alertname: SandkeeperAuditLinesDropped, eval_time: 10m, exp_alerts: []}
      - alertname: SandkeeperAuditLinesDropped
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1, kind: access}
            exp_annotations:
              summary: The audit log of node-1 is missing access lines.
              runbook: docs/operate/runbooks.md#sandkeeperauditlinesdropped

  - name: SandkeeperFileDescriptorsLow
    interval: 1m
    input_series:
      - series: process_open_fds{instance="node-1"}
        values: 100x10 900x25
      - series: process_max_fds{instance="node-1"}
        values: 1000x36
      - series: sandkeeper_build_info{instance="node-1"}
        values: 1x36
      - series: process_open_fds{instance="other"}
        values: 999x36
      - series: process_max_fds{instance="other"}
        values: 1000x36
    alert_rule_test:
      - {alertname: SandkeeperFileDescriptorsLow, eval_time: 20m, exp_alerts: []}
      - alertname: SandkeeperFileDescriptorsLow
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node-1}
            exp_annotations:
              summary: node-1 uses more than 80% of its file descriptors.
              runbook: docs/operate/runbooks.md#sandkeeperfiledescriptorslow

  - name: SandkeeperNoQuorum also fires if no control node responds
    interval: 1m
    input_series:
      - series: up{job="sandkeeper-server", instance="node-1", cluster="a"}
        values: 0x3
      - series: up{job="sandkeeper-server", instance="node-2", cluster="b"}
        values: 1x3
      - series: sandkeeper_raft_has_leader{job="sandkeeper-server", instance="node-2", cluster="b"}
        values: 1x3
    alert_rule_test:
      - alertname: SandkeeperNoQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations:
              summary: The cluster has no leader that a majority follows.
              runbook: docs/operate/runbooks.md#sandkeepernoquorum

  - name: SandkeeperNoQuorum also fires if no control node is a target
    alert_rule_test:
      - alertname: SandkeeperNoQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: sandkeeper-server}
            exp_annotations:
              summary: The cluster has no leader that a majority follows.
              runbook: docs/operate/runbooks.md#sandkeepernoquorum

  # No alert may fire in the following tests.
  - name: An idle cluster whose leader restarts, with a node that never led and a certificate that is renewed late
    interval: 1m
    input_series:
      - series: up{instance="node-1", job="sandkeeper-server"}
        values: 1x240
      - series: sandkeeper_raft_has_leader{instance="node-1", job="sandkeeper-server"}
        values: 1x240
      - series: sandkeeper_raft_voters{instance="node-1", job="sandkeeper-server"}
        values: 3x240
      - series: up{instance="node-2", job="sandkeeper-server"}
        values: 1x240
      - series: sandkeeper_raft_has_leader{instance="node-2", job="sandkeeper-server"}
        values: 1x240
      - series: sandkeeper_raft_voters{instance="node-2", job="sandkeeper-server"}
        values: 3x240
      - series: up{instance="node-3", job="sandkeeper-server"}
        values: 1x240
      - series: sandkeeper_raft_has_leader{instance="node-3", job="sandkeeper-server"}
        values: 1x240
      - series: sandkeeper_raft_voters{instance="node-3", job="sandkeeper-server"}
        values: 3x240
      - series: sandkeeper_raft_is_leader{instance="node-1", job="sandkeeper-server"}
        values: 1x130 0x109
      - series: sandkeeper_raft_is_leader{instance="node-2", job="sandkeeper-server"}
        values: 0x130 1x109
      - series: sandkeeper_backup_interval_seconds{instance="node-1", job="sandkeeper-server"}
        values: 3600x240
      - series: sandkeeper_backup_interval_seconds{instance="node-2", job="sandkeeper-server"}
        values: 3600x240
      - series: sandkeeper_backup_last_success_timestamp_seconds{instance="node-1", job="sandkeeper-server"}
        values: 0x59 3600x59 7200x10 0x109
      - series: sandkeeper_backup_last_success_timestamp_seconds{instance="node-2", job="sandkeeper-server"}
        values: 0x132 7980x59 11580x47
      - series: sandkeeper_backup_last_success_timestamp_seconds{instance="node-3", job="sandkeeper-server"}
        values: 0x240
      - series: sandkeeper_tls_certificate_expiry_timestamp_seconds{instance="node-1", job="sandkeeper-server"}
        values: 740000x60 2595600x179
      - series: sandkeeper_capacity{instance="node-1", job="sandkeeper-server", resource="disk_bytes"}
        values: 0x240
      - series: sandkeeper_capacity_free{instance="node-1", job="sandkeeper-server", resource="disk_bytes"}
        values: 0x240
      - series: sandkeeper_log_fsyncs_total{instance="node-1", job="sandkeeper-server"}
        values: 5x240
      - series: sandkeeper_log_fsync_seconds_total{instance="node-1", job="sandkeeper-server"}
        values: 5x240
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[4h])', eval_time: 4h, exp_samples: []}

  - name: Two rolling restarts
    interval: 1m
    input_series:
      - series: up{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_raft_has_leader{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_raft_term{instance="node-1"}
        values: 1x30 2+1x5 7x23
      - series: sandkeeper_raft_term{instance="node-2"}
        values: 1x30 2+1x5 7x23
      - series: sandkeeper_raft_term{instance="node-3"}
        values: 1x30 2+1x5 7x23
      - series: process_start_time_seconds{instance="node-1"}
        values: -3600x30 1860x2 2040x26
      - series: process_start_time_seconds{instance="node-2"}
        values: -3600x31 1920x2 2100x25
      - series: process_start_time_seconds{instance="node-3"}
        values: -3600x32 1980x2 2160x24
    promql_expr_test: &nothing_fired
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: []}

  - name: A new machine pulls its first images
    interval: 1m
    input_series:
      - series: up{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_raft_has_leader{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_disk_free_bytes{instance="node-1"}
        values: 20000x5 15000x54
      - series: sandkeeper_disk_low_water_bytes{instance="node-1"}
        values: 500x60
    promql_expr_test: *nothing_fired

  - name: The fleet grows between the scrapes of two nodes
    interval: 1m
    input_series:
      - series: up{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_raft_has_leader{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_agent_sessions{instance="node-1"}
        values: 10+4x60
      - series: sandkeeper_agent_sessions{instance="node-2"}
        values: 12+4x60
    promql_expr_test: *nothing_fired

  - name: A user mistypes an image twice
    interval: 1m
    input_series:
      - series: up{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_raft_has_leader{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_agent_image_pulls_total{instance="worker-1", outcome="failed"}
        values: 0x10 1x7 2x60
    promql_expr_test: *nothing_fired

  - name: No template has a pool
    interval: 1m
    input_series:
      - series: up{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_raft_has_leader{instance="node-1", job="sandkeeper-server"}
        values: 1x60
      - series: sandkeeper_claims_total{instance="node-1", job="sandkeeper-server", result="miss"}
        values: 0+10x60
      - series: sandkeeper_claims_total{instance="node-1", job="sandkeeper-server", result="hit"}
        values: 0+1x60
      - series: sandkeeper_warm_pool_misses_total{instance="node-1", job="sandkeeper-server"}
        values: 0x60
    promql_expr_test: *nothing_fired
