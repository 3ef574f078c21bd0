# Alerts for one cluster, whose masters are the targets of the Prometheus job "tiflow"; see docs/operate/monitoring.md.
# deployments/engine/monitoring and helm/tiflow/files hold identical copies of this file.
groups:
  - name: tiflow
    rules:
      - alert: TiflowNoLeader
        expr: |
          max(tiflow_raft_is_leader{job="tiflow"}) == 0 or absent(tiflow_raft_is_leader{job="tiflow"})
        for: 30s
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "The cluster has no leader."
          runbook_url: docs/operate/runbooks.md#tiflownoleader
      - alert: TiflowMasterDown
        expr: |
          up{job="tiflow"} == 0 or max by (peer) (tiflow_raft_peer_up{job="tiflow"}) == 0
        for: 2m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "Master {{ or $labels.peer $labels.instance }} does not answer."
          runbook_url: docs/operate/runbooks.md#tiflowmasterdown
      - alert: TiflowMasterDown
        expr: |
          min(tiflow_raft_peer_up{job="tiflow"}) == 0
          and sum(tiflow_raft_peer_up{job="tiflow"}) <= max(tiflow_raft_members{job="tiflow"}) / 2
        for: 2m
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "A master is down, and the loss of one more would stop the cluster."
          runbook_url: docs/operate/runbooks.md#tiflowmasterdown
      - alert: TiflowLeaderChanges
        # not > 3, because increase() extrapolates: three changes are about 3.1
        expr: |
          max(increase(tiflow_raft_leader_changes_total{job="tiflow"}[15m])) >= 4
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "The leader has changed more than three times in 15 minutes."
          runbook_url: docs/operate/runbooks.md#tiflowleaderchanges
      - alert: TiflowDiskFilling
        expr: |
          tiflow_raft_disk_filling{job="tiflow"} > 0 or tiflow_executors_disk_filling{job="tiflow"} > 0
        for: 5m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "The disk of a master or an executor is nearly full; `tiflow status` names the machine."
          runbook_url: docs/operate/runbooks.md#tiflowdiskfilling
      - alert: TiflowDiskLow
        expr: |
          tiflow_raft_disk_free_bytes{job="tiflow"} < 1.5 * tiflow_raft_disk_reserve_bytes{job="tiflow"}
          or (
            predict_linear(tiflow_raft_disk_free_bytes{job="tiflow"}[1h], 4 * 3600)
              < tiflow_raft_disk_reserve_bytes{job="tiflow"}
            and tiflow_raft_disk_free_bytes{job="tiflow"} offset 30m
          )
        for: 5m
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "The disk of master {{ $labels.instance }} is nearly full, or will be within 4 hours."
          runbook_url: docs/operate/runbooks.md#tiflowdisklow
      - alert: TiflowSlowDisk
        expr: |
          histogram_quantile(0.99, rate(tiflow_raft_fsync_seconds_bucket{job="tiflow"}[5m])) > 0.1
        for: 10m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "Writes of master {{ $labels.instance }} take {{ $value | humanizeDuration }} (p99)."
          runbook_url: docs/operate/runbooks.md#tiflowslowdisk
      - alert: TiflowFollowerLag
        expr: |
          max by (peer) (tiflow_raft_peer_lag_entries{job="tiflow"}) > 10000
        for: 5m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "Master {{ $labels.peer }} is {{ $value }} entries behind the leader."
          runbook_url: docs/operate/runbooks.md#tiflowfollowerlag
      - alert: TiflowLoopLag
        expr: |
          histogram_quantile(0.99, rate(tiflow_loop_lag_seconds_bucket{job="tiflow"}[4m]))
            > tiflow_raft_election_timeout_seconds{job="tiflow"} / 2
        for: 5m
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "Master {{ $labels.instance }} pauses for {{ $value | humanizeDuration }} (p99)."
          runbook_url: docs/operate/runbooks.md#tiflowlooplag
      - alert: TiflowExecutorsLost
        expr: |
          max(tiflow_executors_fixed{job="tiflow"}) < 0.8 * max(tiflow_executors_fixed{job="tiflow"} offset 1h)
        for: 2m
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "More than 20 % of the executors have disappeared in the last hour; {{ $value }} are left."
          runbook_url: docs/operate/runbooks.md#tiflowexecutorslost
      - alert: TiflowNothingPlaced
        expr: |
          max(tiflow_jobs_queued{job="tiflow"}) > 0
          and sum(tiflow_slots{job="tiflow", state=~"free|unavailable"}) > 0
          and sum(rate(tiflow_tasks_placed_total{job="tiflow"}[2m])) == 0
          and sum(rate(tiflow_placement_refusals_total{job="tiflow", filter=~"connected|selector|capacity|none"}[2m])) > 0
        for: 5m
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "Tasks are waiting and slots are free, but no tasks are being placed."
          runbook_url: docs/operate/runbooks.md#tiflownothingplaced
      - alert: TiflowTasksFailing
        expr: |
          sum(increase(tiflow_task_attempts_total{job="tiflow", outcome="failed"}[10m]))
            / (sum(increase(tiflow_task_attempts_total{job="tiflow", outcome=~"succeeded|failed"}[10m])) >= 100)
            > 0.1
        for: 10m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "{{ $value | humanizePercentage }} of task attempts are failing."
          runbook_url: docs/operate/runbooks.md#tiflowtasksfailing
      - alert: TiflowFunctionFailing
        # Most calls fail, or calls are retried and none succeeds, or a rare function has failed three times in a row.
        # The first two windows are shorter than `for`, so one failure or one retry never fires the alert.
        expr: |
          sum by (project, function) (increase(tiflow_tasks_ended_total{job="tiflow", function!="other", outcome="failed"}[10m]))
            > sum by (project, function) (increase(tiflow_tasks_ended_total{job="tiflow", function!="other", outcome="succeeded"}[10m]))
          or (
            sum by (project, function) (increase(tiflow_task_retries_total{job="tiflow", function!="other"}[10m])) > 0
            unless sum by (project, function) (increase(tiflow_tasks_ended_total{job="tiflow", function!="other", outcome="succeeded"}[10m])) > 0
          ) or (
            sum by (project, function) (increase(tiflow_tasks_ended_total{job="tiflow", function!="other", outcome="failed"}[6h])) >= 3
            unless sum by (project, function) (increase(tiflow_tasks_ended_total{job="tiflow", function!="other", outcome="succeeded"}[6h])) > 0
          )
        for: 15m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "The function {{ $labels.function }} of project {{ $labels.project }} keeps failing."
          runbook_url: docs/operate/runbooks.md#tiflowfunctionfailing
      - alert: TiflowQueueStuck
        expr: |
          max by (project, function) (tiflow_tasks_oldest_wait_seconds{job="tiflow"}) > 900
          unless sum by (project, function) (increase(tiflow_task_run_seconds_count{job="tiflow"}[15m])) > 0
          unless max by (project, function) (tiflow_tasks_waiting{job="tiflow"})
            < max by (project, function) (tiflow_tasks_waiting{job="tiflow"} offset 15m)
        for: 5m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: >-
            A call of {{ $labels.function }} in project {{ $labels.project }} has waited for
            {{ $value | humanizeDuration }}, and its queue does not move.
          runbook_url: docs/operate/runbooks.md#tiflowqueuestuck
      - alert: TiflowScheduleLate
        expr: |
          max(tiflow_schedule_late_seconds{job="tiflow"}) > 120
        for: 2m
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "A schedule is {{ $value | humanizeDuration }} late."
          runbook_url: docs/operate/runbooks.md#tiflowschedulelate
      - alert: TiflowScheduleBlocked
        expr: |
          max(tiflow_schedules_blocked{job="tiflow"}) > 0
        for: 2m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "A schedule cannot start its runs, for example because an earlier run is stuck."
          runbook_url: docs/operate/runbooks.md#tiflowscheduleblocked
      - alert: TiflowDataAtRisk
        expr: |
          max(tiflow_data_blobs_at_risk{job="tiflow",state="degraded"}) > 0
        for: 5m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "Data that jobs or clients need has too few copies."
          runbook_url: docs/operate/runbooks.md#tiflowdataatrisk
      - alert: TiflowDataAtRisk
        expr: |
          max(tiflow_data_blobs_at_risk{job="tiflow",state="lost"}) > 0
        for: 1m
        labels: {severity: page, job: tiflow}
        annotations:
          summary: "Data that jobs or clients need is not available on any running executor or master."
          runbook_url: docs/operate/runbooks.md#tiflowdataatrisk
      - alert: TiflowMetadataBehind
        expr: |
          max(tiflow_metadata_available{job="tiflow"}) == 0 or max(tiflow_metadata_lag_revisions{job="tiflow"}) > 10000
          or max(tiflow_metadata_lag_seconds{job="tiflow"}) > 60 or max(tiflow_metadata_refused_jobs{job="tiflow"}) > 0
          or max(tiflow_archive_available{job="tiflow"}) == 0
        for: 15m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "The metadata database is down or has a backlog, or the archive reported an error."
          runbook_url: docs/operate/runbooks.md#tiflowmetadatabehind
      - alert: TiflowBackupFailing
        expr: max(tiflow_backup_failing{job="tiflow"}) == 1
        for: 15m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "Scheduled backups fail, hang or lack data."
          runbook_url: docs/operate/runbooks.md#tiflowbackupfailing
      - alert: TiflowCertificateExpires
        expr: |
          tiflow_certificate_expires_soon{job="tiflow"} == 1
        for: 10m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or its CA, expires soon."
          runbook_url: docs/operate/runbooks.md#tiflowcertificateexpires
      - alert: TiflowTokenExpires
        expr: |
          max by (token) (tiflow_token_expiry_timestamp_seconds{job="tiflow"}) > 0
        for: 10m
        labels: {severity: ticket, job: tiflow}
        annotations:
          summary: "The token {{ $labels.token }} is in use, and expires soon or has expired."
          runbook_url: docs/operate/runbooks.md#tiflowtokenexpires
