# Unit tests for alerts.yml, which `promtool test rules` runs. Each alert must fire for its fault, and not otherwise.
rule_files:
  - alerts.yml
evaluation_interval: 15s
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
  - name: a job has failed, and a key was forgotten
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
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TicketlockJobFailed"}', value: 1}
          - {labels: '{alertname="TicketlockJobsForgotten"}', value: 1}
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
