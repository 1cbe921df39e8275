# Unit tests for alerts.yml, which `promtool test rules` runs. Each alert must fire for its fault, and not otherwise.
rule_files:
  - alerts.yml
evaluation_interval: 1m
tests:
  - name: no alert fires for a healthy server
    interval: 15s
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_accepts_new_locks{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_store_free_bytes{job="ticketlock", instance="a"}'
        values: "10000000000x80"
      - series: 'ticketlock_oldest_hold_seconds{job="ticketlock", instance="a"}'
        values: "600 30x79"
      - series: 'ticketlock_errors_total{job="ticketlock", instance="a", reason="INVALID_KEY"}'
        values: "0+150x80"
      - series: 'ticketlock_errors_total{job="ticketlock", instance="a", reason="DEADLINE_EXCEEDED"}'
        values: "0+150x80"
      - series: 'ticketlock_errors_total{job="ticketlock", instance="a", reason="NOT_ACTIVE"}'
        values: "0+150x80"
      - series: 'ticketlock_errors_total{job="ticketlock", instance="a", reason="QUEUE_FULL"}'
        values: "0+1x80"
      - series: 'process_open_fds{job="ticketlock", instance="a"}'
        values: "500x80"
      - series: 'process_max_fds{job="ticketlock", instance="a"}'
        values: "1024x80"
      - series: 'ticketlock_log_lines_dropped_total{job="ticketlock", instance="a"}'
        values: "7x80"
      - series: 'ticketlock_ready{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_active{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_ready{job="ticketlock", instance="standby"}'
        values: "0x80"
      - series: 'ticketlock_active{job="ticketlock", instance="standby"}'
        values: "0x80"
      - series: 'ticketlock_panics_total{job="ticketlock", instance="a"}'
        values: "0x80"
      - series: 'ticketlock_acquisitions_total{job="ticketlock", instance="a", mode="exclusive", outcome="granted"}'
        values: "0+1500x80"
      - series: 'ticketlock_losses_total{job="ticketlock", instance="a", reason="expired"}'
        values: "0+15x80"
      - series: 'ticketlock_losses_total{job="ticketlock", instance="a", reason="disconnected"}'
        values: "0+1500x80"
    alert_rule_test:
      - {eval_time: 15m, alertname: TicketlockDown}
      - {eval_time: 15m, alertname: TicketlockMissing}
      - {eval_time: 15m, alertname: TicketlockNoActiveServer}
      - {eval_time: 15m, alertname: TicketlockStandbyLost}
      - {eval_time: 15m, alertname: TicketlockDiskFull}
      - {eval_time: 15m, alertname: TicketlockDiskNearlyFull}
      - {eval_time: 15m, alertname: TicketlockHeldTooLong}
      - {eval_time: 15m, alertname: TicketlockWaitingTooLong}
      - {eval_time: 15m, alertname: TicketlockRefusals}
      - {eval_time: 15m, alertname: TicketlockFileDescriptors}
      - {eval_time: 15m, alertname: TicketlockLogLinesDropped}
      - {eval_time: 15m, alertname: TicketlockNotReady}
      - {eval_time: 15m, alertname: TicketlockBrokenInvariant}
      - {eval_time: 15m, alertname: TicketlockStoreFailures}
      - {eval_time: 15m, alertname: TicketlockSlowDatabase}
      - {eval_time: 15m, alertname: TicketlockFrequentTakeovers}
      - {eval_time: 15m, alertname: TicketlockLosses}
      - {eval_time: 15m, alertname: TicketlockSlowHandoff}
      - {eval_time: 15m, alertname: TicketlockConnectionsRefused}
  - name: each fault triggers its alert
    interval: 15s
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "0x80"
      - series: 'ticketlock_accepts_new_locks{job="ticketlock", instance="a"}'
        values: "0x80"
      - series: 'ticketlock_store_free_bytes{job="ticketlock", instance="a"}'
        values: "200000000x80"
      - series: 'ticketlock_store_repeated_writes_total{job="ticketlock", instance="a"}'
        values: "0+30x80"
      - series: 'ticketlock_takeovers_total{job="ticketlock", instance="a"}'
        values: "0+1x80"
      - series: 'ticketlock_errors_total{job="ticketlock", instance="a", reason="QUEUE_FULL"}'
        values: "0+30x80"
      - series: 'process_open_fds{job="ticketlock", instance="a"}'
        values: "900x80"
      - series: 'process_max_fds{job="ticketlock", instance="a"}'
        values: "1024x80"
      - series: 'ticketlock_log_lines_dropped_total{job="ticketlock", instance="a"}'
        values: "0x40 9x40"
      - series: 'ticketlock_ready{job="ticketlock", instance="a"}'
        values: "0x80"
      - series: 'ticketlock_active{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_panics_total{job="ticketlock", instance="a"}'
        values: "0x40 1x40"
      - series: 'ticketlock_store_failures_total{job="ticketlock", instance="a", kind="unknown"}'
        values: "0+1x80"
      - series: 'ticketlock_acquisitions_total{job="ticketlock", instance="a", mode="exclusive", outcome="granted"}'
        values: "0+100x80"
      - series: 'ticketlock_losses_total{job="ticketlock", instance="a", reason="expired"}'
        values: "0+15x80"
      - series: 'ticketlock_handoff_seconds_bucket{job="ticketlock", instance="a", le="0.1"}'
        values: "0+1x80"
      - series: 'ticketlock_handoff_seconds_bucket{job="ticketlock", instance="a", le="0.5"}'
        values: "0+100x80"
      - series: 'ticketlock_handoff_seconds_bucket{job="ticketlock", instance="a", le="+Inf"}'
        values: "0+100x80"
      - series: 'ticketlock_connections_refused_total{job="ticketlock", instance="a"}'
        values: "0+3x80"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TicketlockDown"}', value: 1}
          - {labels: '{alertname="TicketlockDiskFull"}', value: 1}
          - {labels: '{alertname="TicketlockDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="TicketlockRefusals"}', value: 1}
          - {labels: '{alertname="TicketlockFileDescriptors"}', value: 1}
          - {labels: '{alertname="TicketlockLogLinesDropped"}', value: 1}
          - {labels: '{alertname="TicketlockNotReady"}', value: 1}
          - {labels: '{alertname="TicketlockBrokenInvariant"}', value: 1}
          - {labels: '{alertname="TicketlockStoreFailures"}', value: 1}
          - {labels: '{alertname="TicketlockSlowDatabase"}', value: 1}
          - {labels: '{alertname="TicketlockFrequentTakeovers"}', value: 1}
          - {labels: '{alertname="TicketlockLosses"}', value: 1}
          - {labels: '{alertname="TicketlockSlowHandoff"}', value: 1}
          - {labels: '{alertname="TicketlockConnectionsRefused"}', value: 1}
  - name: a full store fires one text for a disk and a database, unless it has space again within a minute
    interval: 1m
    input_series:
      - series: 'ticketlock_accepts_new_locks{job="file", instance="a"}'
        values: "1 0x3 1x5"
      - series: 'ticketlock_active{job="file", instance="a"}'
        values: "1x10"
      # A full database makes its server step down.
      - series: 'ticketlock_accepts_new_locks{job="postgres", instance="a"}'
        values: "1 0x3 1x5"
      - series: 'ticketlock_active{job="postgres", instance="a"}'
        values: "1 0x3 1x5"
      - series: 'ticketlock_accepts_new_locks{job="brief", instance="a"}'
        values: "1x2 0 1x6"
    alert_rule_test:
      - eval_time: 3m
        alertname: TicketlockDiskFull
        exp_alerts:
          - exp_labels: {job: file, instance: a, severity: critical}
            exp_annotations: &full_store
              summary: The disk or database that a stores its locks in is full
              description: >-
                New locks are rejected. With the file store, free up space on the server's disk; holders can still renew and release. With
                PostgreSQL or etcd, free up space in the database now: while it rejects writes, holders cannot renew and lose their locks.
          - exp_labels: {job: postgres, instance: a, severity: critical}
            exp_annotations: *full_store
      - {eval_time: 5m, alertname: TicketlockDiskFull}
  - name: a lock that is held for hours, and a client that waits for it
    interval: 15s
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "1x1300"
      - series: 'ticketlock_oldest_hold_seconds{job="ticketlock", instance="a"}'
        values: "0+15x1300"
      - series: 'ticketlock_oldest_wait_seconds{job="ticketlock", instance="a"}'
        values: "0x600 0+15x700"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5h
        exp_samples:
          - {labels: '{alertname="TicketlockHeldTooLong"}', value: 1}
          - {labels: '{alertname="TicketlockWaitingTooLong"}', value: 1}
  - name: a crash loop fires its alert, also while the server is down, and for 30 minutes
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="locks", instance="a"}'
        values: "0x4 300 360 420 stale 540x40"
      - series: 'ticketlock_active{job="locks", instance="a"}'
        values: "1x7 stale 1x40"
    alert_rule_test:
      - {eval_time: 6m, alertname: TicketlockCrashLoop}
      - eval_time: 8m
        alertname: TicketlockCrashLoop
        exp_alerts:
          - exp_labels: {job: locks, instance: a, severity: warning}
            exp_annotations:
              summary: a has restarted at least 3 times in 30 minutes
              description: >-
                Each restart of the active server interrupts locking, and holders with short leases can lose their locks. Check the server's
                log and exit status, and look for OOM kills or a failing liveness probe.
      - {eval_time: 37m, alertname: TicketlockCrashLoop}
  - name: planned restarts and other programs are no crash loop
    interval: 1m
    input_series:
      # A rolling upgrade, which is then rolled back.
      - series: 'process_start_time_seconds{job="ticketlock", instance="a"}'
        values: "0x4 stale 360x4 660x49"
      - series: 'ticketlock_active{job="ticketlock", instance="a"}'
        values: "1x4 stale 0x54"
      - series: 'process_start_time_seconds{job="ticketlock", instance="b"}'
        values: "0x3 240x7 720x48"
      - series: 'ticketlock_active{job="ticketlock", instance="b"}'
        values: "0x4 1x55"
      # Other programs keep crashing: one in the servers' job, and one with a server's instance label.
      - series: 'process_start_time_seconds{job="ticketlock", instance="web"}'
        values: "0+60x60"
      - series: 'process_start_time_seconds{job="node", instance="a"}'
        values: "0+60x60"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="TicketlockCrashLoop"}[1h])
        eval_time: 1h
  - name: all servers are standbys
    interval: 15s
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_active{job="ticketlock", instance="a"}'
        values: "0x80"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TicketlockNoActiveServer"}', value: 1}
  - name: two servers are active with the same store ID, until one is stopped
    interval: 15s
    input_series:
      - series: 'ticketlock_store_id_info{job="ticketlock", instance="a", store="01"}'
        values: "1x20"
      - series: 'ticketlock_active{job="ticketlock", instance="a"}'
        values: "1x20"
      - series: 'ticketlock_store_id_info{job="ticketlock", instance="b", store="01"}'
        values: "1x15 stale"
      - series: 'ticketlock_active{job="ticketlock", instance="b"}'
        values: "0x3 1x11 stale"
    alert_rule_test:
      - {eval_time: 1m, alertname: TicketlockSplitBrain}
      - eval_time: 2m
        alertname: TicketlockSplitBrain
        exp_alerts:
          - exp_labels: {job: ticketlock, store: "01", severity: critical}
            exp_annotations:
              summary: ticketlock has 2 active servers for one store
              description: >-
                They use separate copies of the store, so a lock can have two holders. Stop all but one of them, and check their store
                settings and the database's primary.
      - {eval_time: 4m, alertname: TicketlockSplitBrain}
  - name: other sets of active servers are no split-brain
    interval: 15s
    input_series:
      # The scrapes around a failover show both servers as active.
      - series: 'ticketlock_store_id_info{job="failover", instance="a", store="01"}'
        values: "1x20"
      - series: 'ticketlock_active{job="failover", instance="a"}'
        values: "1x9 0x10"
      - series: 'ticketlock_store_id_info{job="failover", instance="b", store="01"}'
        values: "1x20"
      - series: 'ticketlock_active{job="failover", instance="b"}'
        values: "0x6 1x13"
      # The active server crashes, and its standby takes over.
      - series: 'ticketlock_store_id_info{job="crash", instance="a", store="02"}'
        values: "1x8 stale"
      - series: 'ticketlock_active{job="crash", instance="a"}'
        values: "1x8 stale"
      - series: 'ticketlock_store_id_info{job="crash", instance="b", store="02"}'
        values: "1x20"
      - series: 'ticketlock_active{job="crash", instance="b"}'
        values: "0x7 1x12"
      # Keyspace partitions, or independent servers.
      - series: 'ticketlock_store_id_info{job="partitions", instance="a", store="03"}'
        values: "1x20"
      - series: 'ticketlock_active{job="partitions", instance="a"}'
        values: "1x20"
      - series: 'ticketlock_store_id_info{job="partitions", instance="b", store="04"}'
        values: "1x20"
      - series: 'ticketlock_active{job="partitions", instance="b"}'
        values: "1x20"
      # A staging deployment that runs on a copy of the production database.
      - series: 'ticketlock_store_id_info{job="production", instance="a", store="05"}'
        values: "1x20"
      - series: 'ticketlock_active{job="production", instance="a"}'
        values: "1x20"
      - series: 'ticketlock_store_id_info{job="staging", instance="b", store="05"}'
        values: "1x20"
      - series: 'ticketlock_active{job="staging", instance="b"}'
        values: "1x20"
      # One server, scraped by two Prometheus replicas.
      - series: 'ticketlock_store_id_info{job="replicas", instance="a", store="06", replica="1"}'
        values: "1x20"
      - series: 'ticketlock_active{job="replicas", instance="a", replica="1"}'
        values: "1x20"
      - series: 'ticketlock_store_id_info{job="replicas", instance="a", store="06", replica="2"}'
        values: "1x20"
      - series: 'ticketlock_active{job="replicas", instance="a", replica="2"}'
        values: "1x20"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="TicketlockSplitBrain", alertstate="firing"}[5m])
        eval_time: 5m
  - name: a standby is lost, and only that raises its alert
    interval: 1m
    input_series:
      # The standby disappears after 20 minutes, and is back after an hour.
      - series: 'ticketlock_active{job="lost", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_active{job="lost", instance="b"}'
        values: "0x20 stale _x39 0x20"
      - series: 'ticketlock_active{job="took-over", instance="a"}'
        values: "1x20 stale"
      - series: 'ticketlock_active{job="took-over", instance="b"}'
        values: "0x20 1x60"
      - series: 'ticketlock_active{job="updated", instance="a"}'
        values: "1x20 stale _x4 0x55"
      - series: 'ticketlock_active{job="updated", instance="b"}'
        values: "0x20 1x60"
      # This server has never had a standby, but was without its database for some time.
      - series: 'ticketlock_active{job="single", instance="a"}'
        values: "1x5 0x10 1x65"
    promql_expr_test:
      - expr: ALERTS{alertname="TicketlockStandbyLost"}
        eval_time: 19m
      - expr: count by (job) (ALERTS{alertname="TicketlockStandbyLost", alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{job="lost"}', value: 1}
          - {labels: '{job="took-over"}', value: 1}
      - expr: count by (job) (ALERTS{alertname="TicketlockStandbyLost"})
        eval_time: 70m
        exp_samples:
          - {labels: '{job="took-over"}', value: 1}
  - name: a known standby raises an alert if it stays missing or not ready, but not while it restarts or is unknown
    interval: 1m
    input_series:
      - series: 'ticketlock_standby_ready{job="pair", instance="a", standby="missing:8476"}'
        values: "1x4 0x15 stale"
      - series: 'ticketlock_standby_ready{job="pair", instance="a", standby="restarted:8476"}'
        values: "1x10 0x3 1x15"
      - series: 'ticketlock_standby_ready{job="pair", instance="a", standby="unknown:8476"}'
        values: "1x4 stale"
    promql_expr_test:
      - expr: count by (standby) (ALERTS{alertname="TicketlockStandbyNotReady", alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{standby="missing:8476"}', value: 1}
      - expr: ALERTS{alertname="TicketlockStandbyNotReady"}
        eval_time: 25m
  - name: a partition disappears, while another installation has one with the same name
    interval: 15s
    input_series:
      - series: 'ticketlock_partition_info{job="a-default", instance="default", partition="default"}'
        values: "1x80"
      - series: 'ticketlock_partition_prefixes{job="a-default", instance="default", partition="default", server="a-default"}'
        values: "1x80"
      - series: 'ticketlock_partition_prefixes{job="a-default", instance="default", partition="orders", server="a-orders"}'
        values: "1x80"
      - series: 'ticketlock_partition_info{job="a-orders", instance="orders", partition="orders"}'
        values: "1x20 stale"
      - series: 'ticketlock_partition_prefixes{job="a-orders", instance="orders", partition="default", server="a-default"}'
        values: "1x20 stale"
      - series: 'ticketlock_partition_prefixes{job="a-orders", instance="orders", partition="orders", server="a-orders"}'
        values: "1x20 stale"
      - series: 'ticketlock_partition_info{job="b", instance="default", partition="default"}'
        values: "1x80"
      - series: 'ticketlock_partition_prefixes{job="b", instance="default", partition="default", server="b-default"}'
        values: "1x80"
      - series: 'ticketlock_partition_prefixes{job="b", instance="default", partition="orders", server="b-orders"}'
        values: "1x80"
      - series: 'ticketlock_partition_info{job="b", instance="orders", partition="orders"}'
        values: "1x80"
      - series: 'ticketlock_partition_prefixes{job="b", instance="orders", partition="default", server="b-default"}'
        values: "1x80"
      - series: 'ticketlock_partition_prefixes{job="b", instance="orders", partition="orders", server="b-orders"}'
        values: "1x80"
      # A standby does not serve its partition.
      - series: 'ticketlock_partition_info{job="a-orders", instance="standby", partition="orders"}'
        values: "1x80"
    promql_expr_test:
      - expr: ALERTS{alertname="TicketlockPartitionDown"}
        eval_time: 4m
      - expr: count by (job, partition, server) (ALERTS{alertname="TicketlockPartitionDown", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{job="a-default", partition="orders", server="a-orders"}', value: 1}
  - name: a deadlock
    interval: 15s
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_acquisitions_total{job="ticketlock", instance="a", mode="exclusive", outcome="deadlock"}'
        values: "0x40 1x40"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TicketlockDeadlocks"}', value: 1}
  - name: one cycle has to last for five minutes
    interval: 1m
    input_series:
      - series: 'ticketlock_oldest_deadlock_seconds{job="ticketlock", instance="stuck"}'
        values: "0+60x10"
      - series: 'ticketlock_oldest_deadlock_seconds{job="ticketlock", instance="timeouts"}'
        values: "20x10"
    promql_expr_test:
      - expr: ALERTS{alertname="TicketlockDeadlocks"}
        eval_time: 4m
      - expr: count by (instance) (ALERTS{alertname="TicketlockDeadlocks", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{instance="stuck"}', value: 1}
  - name: a job has failed, and a key and a recent ID were forgotten
    interval: 15s
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_runs_total{job="ticketlock", instance="a", outcome="success"}'
        values: "0+1x80"
      - series: 'ticketlock_runs_total{job="ticketlock", instance="a", outcome="failure"}'
        values: "0x40 1x40"
      - series: 'ticketlock_forgotten_job_keys_total{job="ticketlock", instance="a"}'
        values: "0x40 1x40"
      - series: 'ticketlock_protected_job_ids_ratio{job="ticketlock", instance="a"}'
        values: "0.79x40 0.8x40"
      - series: 'ticketlock_forgotten_recent_job_ids_total{job="ticketlock", instance="a"}'
        values: "0x40 1x40"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TicketlockJobFailed"}', value: 1}
          - {labels: '{alertname="TicketlockJobIdsNearlyFull"}', value: 1}
          - {labels: '{alertname="TicketlockJobsForgotten"}', value: 1}
          - {labels: '{alertname="TicketlockRecentJobIdsForgotten"}', value: 1}
  - name: skipped jobs, forgotten ids and freezes are no faults
    interval: 15s
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "1x80"
      - series: 'ticketlock_acquisitions_total{job="ticketlock", instance="a", mode="exclusive", outcome="already_done"}'
        values: "0+100x80"
      - series: 'ticketlock_last_stopped_run_timestamp_seconds{job="ticketlock", instance="a"}'
        values: "0x80"
      - series: 'ticketlock_last_failed_run_timestamp_seconds{job="ticketlock", instance="a"}'
        values: "0x80"
      - series: 'ticketlock_forgotten_job_ids_total{job="ticketlock", instance="a"}'
        values: "0+1x80"
      - series: 'ticketlock_frozen_waiters{job="ticketlock", instance="a"}'
        values: "3x80"
    promql_expr_test:
      - expr: ALERTS
        eval_time: 10m
  # The clock of a test starts at 0. All servers have had a failure at second 60, and restart or take over after 30 minutes.
  - name: a failure fires one alert for 15 minutes, also around a restart
    interval: 1m
    input_series:
      # The counter has the same value before and after the restart.
      - series: 'ticketlock_runs_total{job="ticketlock", instance="during", outcome="failure"}'
        values: "1x29 stale 1x30"
      - series: 'ticketlock_last_failed_run_timestamp_seconds{job="ticketlock", instance="during"}'
        values: "60x29 stale 1850x30"
      # The server has stopped before the next scrape.
      - series: 'ticketlock_runs_total{job="ticketlock", instance="before", outcome="failure"}'
        values: "1x29 stale 0x30"
      - series: 'ticketlock_last_failed_run_timestamp_seconds{job="ticketlock", instance="before"}'
        values: "60x29 stale 1790x30"
      # Both metrics show the failure.
      - series: 'ticketlock_runs_total{job="ticketlock", instance="after", outcome="failure"}'
        values: "1x29 stale 0 1x29"
      - series: 'ticketlock_last_failed_run_timestamp_seconds{job="ticketlock", instance="after"}'
        values: "60x29 stale 60 1900x29"
      # A second restart does not interrupt the alert.
      - series: 'ticketlock_runs_total{job="ticketlock", instance="twice", outcome="failure"}'
        values: "1x29 stale 1 stale _x5 0x22"
      - series: 'ticketlock_last_failed_run_timestamp_seconds{job="ticketlock", instance="twice"}'
        values: "60x29 stale 1850 stale _x5 1850x22"
      # These only have the old failure. A server reports 0 until it has read its store.
      - series: 'ticketlock_runs_total{job="ticketlock", instance="old", outcome="failure"}'
        values: "1x29 stale 0x30"
      - series: 'ticketlock_last_failed_run_timestamp_seconds{job="ticketlock", instance="old"}'
        values: "60x29 stale 0 60x29"
      - series: 'ticketlock_last_failed_run_timestamp_seconds{job="ticketlock", instance="standby"}'
        values: "0x30 60x30"
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TicketlockJobFailed"})
        eval_time: 29m
      - expr: count by (instance) (ALERTS{alertname="TicketlockJobFailed"})
        eval_time: 35m
        exp_samples:
          - {labels: '{instance="during"}', value: 1}
          - {labels: '{instance="before"}', value: 1}
          - {labels: '{instance="after"}', value: 1}
          - {labels: '{instance="twice"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname="TicketlockJobFailed"})
        eval_time: 44m
        exp_samples:
          - {labels: '{instance="during"}', value: 1}
          - {labels: '{instance="before"}', value: 1}
          - {labels: '{instance="after"}', value: 1}
          - {labels: '{instance="twice"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname="TicketlockJobFailed"})
        eval_time: 48m
  - name: failed jobs and lost locks alert once, with the prefix of the team that has them
    interval: 1m
    input_series:
      - series: 'ticketlock_prefix_failed_runs_total{job="ticketlock", instance="a", prefix="ads/"}'
        values: "0x9 1x20"
      - series: 'ticketlock_prefix_failed_runs_total{job="ticketlock", instance="a", prefix="other"}'
        values: "0x30"
      - series: 'ticketlock_runs_total{job="ticketlock", instance="a", outcome="failure"}'
        values: "0x9 1x20"
      # This team's first job fails before its series are scraped.
      - series: 'ticketlock_prefix_failed_runs_total{job="ticketlock", instance="a", prefix="new/"}'
        values: "_x10 1x20"
      - series: 'ticketlock_prefix_last_failed_run_timestamp_seconds{job="ticketlock", instance="a", prefix="new/"}'
        values: "_x10 590x20"
      - series: 'ticketlock_prefix_losses_total{job="ticketlock", instance="a", prefix="ml/", reason="expired"}'
        values: "0+50x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", instance="a", prefix="ml/"}'
        values: "0+100x30"
      - series: 'ticketlock_prefix_losses_total{job="ticketlock", instance="a", prefix="ads/", reason="expired"}'
        values: "0+1x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", instance="a", prefix="ads/"}'
        values: "0+100x30"
      - series: 'ticketlock_losses_total{job="ticketlock", instance="a", reason="expired"}'
        values: "0+51x30"
      - series: 'ticketlock_acquisitions_total{job="ticketlock", instance="a", mode="exclusive", outcome="granted"}'
        values: "0+200x30"
    promql_expr_test:
      - expr: count by (alertname, prefix) (ALERTS{alertname=~"TicketlockJobFailed|TicketlockLosses", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TicketlockJobFailed", prefix="ads/"}', value: 1}
          - {labels: '{alertname="TicketlockJobFailed", prefix="new/"}', value: 1}
          - {labels: '{alertname="TicketlockLosses", prefix="ml/"}', value: 1}
  - name: an overdue job fires one alert, also through a take-over, until it succeeds or is removed
    interval: 1m
    input_series:
      - series: 'ticketlock_job_overdue{job="ticketlock", instance="a", job_key="punctual"}'
        values: "0x10 stale _ 0x20"
      - series: 'ticketlock_job_overdue{job="ticketlock", instance="a", job_key="missed"}'
        values: "1x10 stale"
      - series: 'ticketlock_job_overdue{job="ticketlock", instance="b", job_key="missed"}'
        values: "_x13 1x20"
      - series: 'ticketlock_job_overdue{job="ticketlock", instance="a", job_key="late"}'
        values: "1x10 0x20"
      - series: 'ticketlock_job_overdue{job="ticketlock", instance="a", job_key="removed"}'
        values: "1x10 stale"
    promql_expr_test:
      - expr: count by (job_key) (ALERTS{alertname="TicketlockJobOverdue", alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{job_key="missed"}', value: 1}
          - {labels: '{job_key="late"}', value: 1}
          - {labels: '{job_key="removed"}', value: 1}
      - expr: count by (job_key) (ALERTS{alertname="TicketlockJobOverdue", alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{job_key="missed"}', value: 1}
          - {labels: '{job_key="removed"}', value: 1}
      - expr: count by (job_key) (ALERTS{alertname="TicketlockJobOverdue", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{job_key="missed"}', value: 1}
  - name: each lasting warning has its alert, and a short one has none
    interval: 15s
    input_series:
      - series: 'ticketlock_warning{job="ticketlock", instance="hanging_commit", kind="hanging_commit"}'
        values: "0x20 1x60"
      - series: 'ticketlock_warning{job="ticketlock", instance="slow_commits", kind="slow_commits"}'
        values: "0x20 1x60"
      - series: 'ticketlock_warning{job="ticketlock", instance="cannot_take_over", kind="cannot_take_over"}'
        values: "0x20 1x60"
      - series: 'ticketlock_warning{job="ticketlock", instance="certificate_expiring", kind="certificate_expiring"}'
        values: "0x20 1x60"
      - series: 'ticketlock_warning{job="ticketlock", instance="certificate_expired", kind="certificate_expired"}'
        values: "0x20 1x60"
      - series: 'ticketlock_warning{job="ticketlock", instance="reload_failed", kind="reload_failed"}'
        values: "0x20 1x60"
      - series: 'ticketlock_warning{job="ticketlock", instance="maintenance_failed", kind="maintenance_failed"}'
        values: "0x20 1x60"
      - series: 'ticketlock_warning{job="ticketlock", instance="short", kind="slow_commits"}'
        values: "0x54 1x5 0x20"
      - series: 'ticketlock_warning{job="ticketlock", instance="short", kind="cannot_take_over"}'
        values: "0x54 1x5 0x20"
      - series: 'ticketlock_grants_paused_seconds{job="ticketlock", instance="paused"}'
        values: "0x59 20 5 0x20"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", instance!=""})
        eval_time: 4m
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", instance!=""})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TicketlockHangingCommit", instance="hanging_commit"}', value: 1}
          - {labels: '{alertname="TicketlockSlowCommits", instance="slow_commits"}', value: 1}
          - {labels: '{alertname="TicketlockStandbyCannotTakeOver", instance="cannot_take_over"}', value: 1}
          - {labels: '{alertname="TicketlockCertificateExpiring", instance="certificate_expiring"}', value: 1}
          - {labels: '{alertname="TicketlockCertificateExpired", instance="certificate_expired"}', value: 1}
          - {labels: '{alertname="TicketlockReloadFailed", instance="reload_failed"}', value: 1}
          - {labels: '{alertname="TicketlockMaintenanceFailed", instance="maintenance_failed"}', value: 1}
          - {labels: '{alertname="TicketlockGrantsPaused", instance="paused"}', value: 1}
  - name: expiring credentials have their own warning-level alerts, and a prompt renewal has none
    interval: 1m
    input_series:
      - series: 'ticketlock_warning{job="certificate", instance="a", kind="database_certificate_expiring"}'
        values: "0x4 1x9 0x10"
      - series: 'ticketlock_warning{job="certificate", instance="b", kind="database_certificate_expiring"}'
        values: "0x25"
      - series: 'ticketlock_warning{job="token", instance="c", kind="access_token_expiring"}'
        values: "0x4 1x9 0x10"
      - series: 'ticketlock_warning{job="token", instance="d", kind="access_token_expiring"}'
        values: "0x4 1x9 0x10"
      - series: 'ticketlock_warning{job="renewed", instance="e", kind="database_certificate_expiring"}'
        values: "0x9 1x3 0x10"
      - series: 'ticketlock_warning{job="renewed", instance="e", kind="access_token_expiring"}'
        values: "0x9 1x3 0x10"
    promql_expr_test:
      - expr: ALERTS{alertname=~".*Expir.*"}
        eval_time: 4m
      - expr: count by (alertname, job, instance, severity) (ALERTS{alertname=~".*Expir.*", alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="TicketlockDatabaseCertificateExpiring", job="certificate", instance="a", severity="warning"}', value: 1}
          - {labels: '{alertname="TicketlockAccessTokenExpiring", job="token", severity="warning"}', value: 1}
      - expr: ALERTS{alertname=~".*Expir.*"}
        eval_time: 17m
  - name: an access file that differs alerts, unless it is copied within minutes
    interval: 1m
    input_series:
      - series: 'ticketlock_warning{job="ticketlock", instance="forgotten", kind="access_differs"}'
        values: "0x4 1x15"
      - series: 'ticketlock_warning{job="ticketlock", instance="copied", kind="access_differs"}'
        values: "0x9 1x3 0x10"
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TicketlockAccessDiffers", alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - {labels: '{instance="forgotten"}', value: 1}
  - name: a transaction pooler raises its alert at once, and a restart with a direct connection ends it
    interval: 1m
    input_series:
      - series: 'ticketlock_warning{job="ticketlock", instance="pooled", kind="transaction_pooler"}'
        values: "0x4 1x4 0x10"
      - series: 'ticketlock_warning{job="ticketlock", instance="direct", kind="transaction_pooler"}'
        values: "0x20"
      - series: 'ticketlock_warning{job="ticketlock", instance="direct", kind="maintenance_failed"}'
        values: "1x20"
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TicketlockTransactionPooler"})
        eval_time: 4m
      - expr: count by (instance) (ALERTS{alertname="TicketlockTransactionPooler", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{instance="pooled"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname="TicketlockTransactionPooler"})
        eval_time: 12m
  - name: only a lasting share of many timeouts raises an alert
    interval: 1m
    input_series:
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="timeouts", reason="wait_timeout"}'
        values: "0+8x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="timeouts"}'
        values: "0+2x30"
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="deadlines", reason="cancelled"}'
        values: "0+8x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="deadlines"}'
        values: "0x30"
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="small share", reason="wait_timeout"}'
        values: "0+19x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="small share"}'
        values: "0+81x30"
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="few", reason="wait_timeout"}'
        values: "0+1x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="few"}'
        values: "0x30"
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="burst", reason="wait_timeout"}'
        values: "0x8 500 1000x20"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="burst"}'
        values: "0+2x30"
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="tries", reason="would_wait"}'
        values: "0+8x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="tries"}'
        values: "0x30"
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="frozen", reason="frozen"}'
        values: "0+8x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="frozen"}'
        values: "0x30"
      - series: 'ticketlock_prefix_refusals_total{job="ticketlock", prefix="leaders", reason="permanent"}'
        values: "0+8x30"
      - series: 'ticketlock_prefix_grants_total{job="ticketlock", prefix="leaders"}'
        values: "0x30"
    promql_expr_test:
      - expr: count by (prefix) (last_over_time(ALERTS{alertname="TicketlockTimeouts", alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{prefix="timeouts"}', value: 1}
          - {labels: '{prefix="deadlines"}', value: 1}
  - name: no server is monitored
    interval: 15s
    input_series:
      - series: 'up{job="another"}'
        values: "1x80"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TicketlockMissing"}', value: 1}
  - name: servers are recognized in any scrape job, and other programs are ignored
    interval: 1m
    input_series:
      # This server has never responded, so only the name of its job identifies it.
      - series: 'up{job="ticketlock", instance="new"}'
        values: "0x120"
      - series: 'up{job="ticketlock-eu", instance="dead"}'
        values: "1x5 0x115"
      - series: 'ticketlock_active{job="ticketlock-eu", instance="dead"}'
        values: "1x5 stale"
      - series: 'up{job="pods", instance="busy"}'
        values: "1x120"
      - series: 'ticketlock_active{job="pods", instance="busy"}'
        values: "1x120"
      - series: 'process_open_fds{job="pods", instance="busy"}'
        values: "900x120"
      - series: 'process_max_fds{job="pods", instance="busy"}'
        values: "1024x120"
      # Other programs, in a job with a similar name and in the job of a server.
      - series: 'up{job="ticketlock-postgres", instance="dead"}'
        values: "1x5 0x115"
      - series: 'process_open_fds{job="ticketlock-postgres", instance="busy"}'
        values: "900x120"
      - series: 'process_max_fds{job="ticketlock-postgres", instance="busy"}'
        values: "1024x120"
      - series: 'up{job="pods", instance="mail"}'
        values: "1x5 0x115"
      - series: 'process_open_fds{job="pods", instance="web"}'
        values: "900x120"
      - series: 'process_max_fds{job="pods", instance="web"}'
        values: "1024x120"
    promql_expr_test:
      - expr: count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="TicketlockDown", job="ticketlock", instance="new"}', value: 1}
          - {labels: '{alertname="TicketlockDown", job="ticketlock-eu", instance="dead"}', value: 1}
          - {labels: '{alertname="TicketlockFileDescriptors", job="pods", instance="busy"}', value: 1}
  - name: no scrape job has to be named ticketlock
    interval: 1m
    input_series:
      - series: 'up{job="locks", instance="a"}'
        values: "1x20"
      - series: 'ticketlock_active{job="locks", instance="a"}'
        values: "1x20"
    promql_expr_test:
      - expr: ALERTS
        eval_time: 15m
  - name: a healthy installation does not hide one whose targets have disappeared
    interval: 1m
    input_series:
      - series: 'up{job="ticketlock", instance="a"}'
        values: "1x20"
      - series: 'ticketlock_active{job="ticketlock", instance="a"}'
        values: "1x20"
      - series: 'up{job="gone", instance="a"}'
        values: "1x5 stale"
      - series: 'ticketlock_active{job="gone", instance="a"}'
        values: "1x5 stale"
      # Two servers are replaced at a new address, but only one replacement starts.
      - series: 'up{job="moved", instance="a"}'
        values: "1x5 stale"
      - series: 'ticketlock_active{job="moved", instance="a"}'
        values: "1x5 stale"
      - series: 'up{job="moved", instance="b"}'
        values: "_x7 1x13"
      - series: 'ticketlock_active{job="moved", instance="b"}'
        values: "_x7 1x13"
      - series: 'up{job="crashing", instance="a"}'
        values: "1x5 stale"
      - series: 'ticketlock_active{job="crashing", instance="a"}'
        values: "1x5 stale"
      - series: 'up{job="crashing", instance="b"}'
        values: "_x7 0x13"
      - series: 'up{job="node", instance="a"}'
        values: "1x5 stale"
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TicketlockMissing", job="gone"}', value: 1}
          - {labels: '{alertname="TicketlockMissing", job="crashing"}', value: 1}
