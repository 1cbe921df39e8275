# Alert rules for Prometheus. alerts_test.yml contains their unit tests. docs/reference/alerts.md explains how to handle each alert.
groups:
  - name: ticketlock
    rules:
      # A target counts as a Ticketlock server if it exported ticketlock_active in the last 7 days, or if its job is named `ticketlock`.
      - alert: TicketlockDown
        expr: >-
          up{job=~".+"} == 0
          and on (job, instance) (up{job="ticketlock"} or last_over_time(ticketlock_active[7d]))
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: "Unless another server is active or takes over, clients cannot acquire, renew or release locks, and their leases will expire."
      # Fires for each job that had a server in the last 7 days but has no such target now. The last line covers a Prometheus that has not
      # seen any server.
      - alert: TicketlockMissing
        expr: >-
          group by (job) (last_over_time(ticketlock_active[7d]))
          unless on (job) (up{job="ticketlock"} or (up{job=~".+"} and on (job, instance) last_over_time(ticketlock_active[7d])))
          or (absent(up{job="ticketlock"}) unless on () last_over_time(ticketlock_active[7d]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Scrape job {{ $labels.job }} has no Ticketlock server"
          description: "Check its targets in Prometheus. If you removed or renamed the job on purpose, silence this alert for 7 days."
      # A server that restarts quickly is never down for long enough to fire TicketlockDown. Many programs export their start time, so
      # the last line selects Ticketlock servers, including one that is down at the moment.
      - alert: TicketlockCrashLoop
        expr: >-
          max by (job, instance) (changes(process_start_time_seconds{job=~".+"}[30m])) >= 3
          and on (job, instance) last_over_time(ticketlock_active[30m])
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has restarted at least {{ $value }} times in 30 minutes"
          description: >-
            Each restart of the active server interrupts locking, and holders with short leases can lose their locks. Check the server's
            log and exit status, and look for OOM kills or a failing liveness probe.
      - alert: TicketlockNoActiveServer
        expr: max by (job) (ticketlock_active) < 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no active server"
          description: >-
            Clients cannot acquire, renew or release locks. The database is probably unreachable, full or slow. With PostgreSQL or
            etcd, the active server steps down when no commit completes for 2 s.
      # Keyspace partitions and independent servers have different store IDs. The inner aggregation counts a server once if several
      # Prometheus replicas scrape it.
      - alert: TicketlockSplitBrain
        expr: >-
          count by (job, store) (
            group by (job, instance, store) (ticketlock_store_id_info and on (job, instance) ticketlock_active == 1)
          ) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} active servers for one store"
          description: >-
            They use separate copies of the store, so a lock can have two holders. Stop all but one of them, and check their store
            settings and the database's primary.
      # A single server is a standby, too, while it starts or lacks its database. So a standby only counts beside an active server.
      - alert: TicketlockStandbyLost
        expr: >-
          min by (job) (ticketlock_active) == 1
          and on (job) max_over_time((max by (job) (ticketlock_active) - min by (job) (ticketlock_active))[7d:5m]) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has lost its standby"
          description: "Failover is not possible if the active server fails. Run `ticketlock health` to see each server's role."
      - alert: TicketlockStandbyNotReady
        expr: max by (job, standby) (ticketlock_standby_ready) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Standby {{ $labels.standby }} is missing or not ready"
          description: >-
            A failover to it would be slow or impossible. Run `ticketlock health` to see its state, and
            `ticketlock forget-server` if you have retired it.
      - alert: TicketlockStandbyCannotTakeOver
        expr: max by (job, instance) (ticketlock_warning{kind="cannot_take_over"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Standby {{ $labels.instance }} is not ready for failover"
          description: "It cannot connect, authenticate or write to its database. Check its log or `ticketlock health` for the cause."
      # Each active server reports all partitions that own keys. A partition is served if a server in any job reports itself. The label
      # `server` distinguishes partitions with the same name in different installations.
      - alert: TicketlockPartitionDown
        expr: >-
          max by (job, partition, server) (ticketlock_partition_prefixes) > 0
          unless on (partition, server)
          (ticketlock_partition_prefixes{job=~".+"} and on (job, instance, partition) ticketlock_partition_info{job=~".+"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Keyspace partition {{ $labels.partition }} has no active server"
          description: "Clients cannot acquire, renew or release locks on its keys. The `server` label identifies its last active server."
      - alert: TicketlockCertificateExpiring
        expr: max by (job, instance) (ticketlock_warning{kind="certificate_expiring"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "TLS certificate on {{ $labels.instance }} expires within two weeks"
          description: "Renew it, or clients will be unable to connect. Run `ticketlock health` to see the expiry time."
      - alert: TicketlockCertificateExpired
        expr: max by (job, instance) (ticketlock_warning{kind="certificate_expired"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "TLS certificate on {{ $labels.instance }} has expired"
          description: "Clients cannot open new connections. Replace the certificate files; the server reloads them within seconds."
      - alert: TicketlockDatabaseCertificateExpiring
        expr: max by (job, instance) (ticketlock_warning{kind="database_certificate_expiring"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The database client certificate on {{ $labels.instance }} is about to expire, or has expired"
          description: "Replace it, or all locks are lost when the server has to reconnect. Run `ticketlock health` to see the expiry time."
      # The servers of a job normally have the same access tokens, so they share one alert.
      - alert: TicketlockAccessTokenExpiring
        expr: max by (job) (ticketlock_warning{kind="access_token_expiring"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "An access token for {{ $labels.job }} expires within two weeks"
          description: "Its clients will lose their locks. Find the identity in the server log, and issue a new invitation."
      # The delay leaves time to copy a file, or for Kubernetes to update a Secret in every pod.
      - alert: TicketlockAccessDiffers
        expr: max by (job, instance) (ticketlock_warning{kind="access_differs"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} admits different clients than the other servers"
          description: "A failover can let a removed team back in, or cost a team its locks. Use the same access file on all servers."
      - alert: TicketlockReloadFailed
        expr: max by (job, instance) (ticketlock_warning{kind="reload_failed"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} failed to reload its access file, TLS certificate or database credentials"
          description: "Removed access tokens may still work, or the server may fail to reconnect to its database. Check the log for the file and the error."
      - alert: TicketlockMaintenanceFailed
        expr: max by (job, instance) (ticketlock_warning{kind="maintenance_failed"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A background task keeps failing on {{ $labels.instance }}"
          description: >-
            Left alone, this can cause an outage: if etcd is not compacted, for example, it fills up and all locking stops. Check /readyz
            or `ticketlock health` for the task and the fix.
      - alert: TicketlockTransactionPooler
        expr: max by (job, instance) (ticketlock_warning{kind="transaction_pooler"}) == 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reaches PostgreSQL through a pooler in transaction mode"
          description: >-
            Commits may be asynchronous although the server reports `synchronous`, so a database crash can lose locks. Connect directly or
            in session mode, then restart the server.
      - alert: TicketlockGrantsPaused
        expr: max by (job, instance) (ticketlock_grants_paused_seconds) > 0
        labels:
          severity: warning
        annotations:
          summary: "Grants on {{ $labels.instance }} are paused for another {{ $value | humanizeDuration }}"
          description: "The store may have lost locks in a crash, so the server is waiting for their leases to expire."
      - alert: TicketlockHangingCommit
        expr: max by (job, instance) (ticketlock_warning{kind="hanging_commit"}) == 1
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "A commit is stuck on {{ $labels.instance }}"
          description: "The store's disk is unresponsive, so the server cannot grant locks."
      - alert: TicketlockSlowCommits
        expr: max by (job, instance) (ticketlock_warning{kind="slow_commits"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Commits are slow on {{ $labels.instance }}"
          description: >-
            Writes repeatedly take 250 ms or more, which delays locks. Check for slow storage on the server or its database. With PostgreSQL
            or etcd, the active server steps down when no commit completes for 2 s.
      - alert: TicketlockDiskFull
        expr: min by (job, instance) (ticketlock_accepts_new_locks) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk or database that {{ $labels.instance }} stores its locks in is full"
          description: >-
            New locks are rejected. With the file store, free up space on the server's disk; holders can still renew and release. With
            PostgreSQL or etcd, free up space in the database now: while it rejects writes, holders cannot renew and lose their locks.
      - alert: TicketlockDiskNearlyFull
        expr: min by (job, instance) (ticketlock_store_free_bytes) < 256 * 1024 * 1024
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value | humanize1024 }}B of disk space is left on {{ $labels.instance }}"
          description: "The server will reject new locks once the disk is full."
      # While the same lock is the oldest one, its age increases by 120 seconds in two minutes.
      - alert: TicketlockHeldTooLong
        expr: max by (job, instance) (delta(ticketlock_oldest_hold_seconds[2m])) > 110
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: "A lock on {{ $labels.instance }} has been held for more than 4 hours"
          description: "Run `ticketlock ls` to find the holder."
      - alert: TicketlockWaitingTooLong
        expr: max by (job, instance) (delta(ticketlock_oldest_wait_seconds[2m])) > 110
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "A client of {{ $labels.instance }} has been waiting for a lock for more than an hour"
          description: "Run `ticketlock ls` to find the contended locks and their holders."
      # A client whose own deadline ends cancels or disconnects. Try-locks, frozen keys and permanent-prefixes have other reasons.
      # One timeout for four grants is a share of 20 %.
      - alert: TicketlockTimeouts
        expr: >-
          sum by (job, prefix) (increase(ticketlock_prefix_refusals_total{reason=~"wait_timeout|cancelled|disconnected"}[5m])) >= 10
          > sum by (job, prefix) (increase(ticketlock_prefix_grants_total[5m])) / 4
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 20% of lock requests for prefix {{ $labels.prefix }} are timing out"
          description: "Clients are giving up while still in the queue. Run `ticketlock ls` to find the contended locks and their holders."
      - alert: TicketlockNotReady
        expr: min by (job, instance) (ticketlock_ready and ticketlock_active == 1) < 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: "A shard is unavailable, the store is full, or the server is shutting down. Check /readyz on its HTTP port for the cause."
      - alert: TicketlockBrokenInvariant
        expr: sum by (job, instance) (increase(ticketlock_panics_total[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} detected an invariant violation"
          description: "The server reloaded the affected shard from the store. This is a bug: please report it and attach the log."
      - alert: TicketlockStoreFailures
        expr: sum by (job, instance, kind) (rate(ticketlock_store_failures_total[5m])) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Store operations are failing on {{ $labels.instance }}: {{ $labels.kind }}"
          description: >-
            Shards are unavailable until the store recovers; holders keep their locks until their leases expire. Check the log for the
            cause, which may be slow storage. With PostgreSQL or etcd, the active server steps down when no commit completes for 2 s.
      - alert: TicketlockSlowDatabase
        expr: sum by (job, instance) (rate(ticketlock_store_repeated_writes_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is retrying database writes"
          description: >-
            Writes are timing out or losing their connection, which delays locks. Check the database for slow storage. With PostgreSQL or
            etcd, the active server steps down when no commit completes for 2 s.
      - alert: TicketlockFrequentTakeovers
        expr: sum by (job) (increase(ticketlock_takeovers_total[1h])) > 5
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is failing over frequently"
          description: >-
            Each failover interrupts service for about 2 s. Check for slow database storage, CPU starvation or network problems. With
            PostgreSQL or etcd, the active server steps down when no commit completes for 2 s.
      # The `prefix` label routes this alert and the next to a team. Their second halves cover servers that lack the per-prefix series.
      - alert: TicketlockLosses
        expr: >-
          sum by (job, instance, prefix) (rate(ticketlock_prefix_losses_total{reason=~"expired|not_acked|max_hold"}[5m]))
          > 0.05 * sum by (job, instance, prefix) (rate(ticketlock_prefix_grants_total[5m]))
          or (
            sum by (job, instance) (rate(ticketlock_losses_total{reason=~"expired|not_acked|max_hold"}[5m]))
            > 0.05 * sum by (job, instance) (rate(ticketlock_acquisitions_total{outcome="granted"}[5m]))
            unless on (job, instance) last_over_time(ticketlock_prefix_failed_runs_total[5m])
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "More than 5% of locks{{ with $labels.prefix }} for prefix {{ . }}{{ end }} on {{ $labels.instance }} are being lost"
          description: "Clients are not renewing their leases in time, or are exceeding max_hold. They may have kept running without their locks."
      # The counter misses a failure between a restart and the first scrape, but the stored time does not. The counter still covers servers
      # that lack the other metric, or whose clock is behind.
      - alert: TicketlockJobFailed
        expr: >-
          sum by (job, instance, prefix) (increase(ticketlock_prefix_failed_runs_total[15m])) > 0
          or max by (job, instance, prefix) (max_over_time(ticketlock_prefix_last_failed_run_timestamp_seconds[15m]) > 0) > time() - 15 * 60
          or (
            sum by (job, instance) (increase(ticketlock_runs_total{outcome=~"failure|lost"}[15m])) > 0
            or max by (job, instance) (max_over_time(ticketlock_last_failed_run_timestamp_seconds[15m]) > 0) > time() - 15 * 60
          ) unless on (job, instance) last_over_time(ticketlock_prefix_failed_runs_total[15m])
        labels:
          severity: warning
        annotations:
          summary: "A job{{ with $labels.prefix }} with prefix {{ . }}{{ end }} failed or lost its lock on {{ $labels.instance }}"
          description: "Run `ticketlock history --runs --failed` to find the job."
      - alert: TicketlockJobStopped
        expr: >-
          sum by (job, instance) (increase(ticketlock_runs_total{outcome="stopped"}[15m])) > 0
          or max by (job, instance) (max_over_time(ticketlock_last_stopped_run_timestamp_seconds[15m]) > 0) > time() - 15 * 60
        labels:
          severity: warning
        annotations:
          summary: "A job holding a lock on {{ $labels.instance }} was stopped, for example by a timeout"
          description: "Find the job in the web UI or with `ticketlock history --runs`. Add leader election keys to permanent-prefixes."
      # The last value bridges a restart or a take-over, in which no server reports the job.
      - alert: TicketlockJobOverdue
        expr: max by (job, job_key) (last_over_time(ticketlock_job_overdue[5m])) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.job_key }} is overdue"
          description: "Run `ticketlock history {{ $labels.job_key }}` to see whether it failed, was skipped or never started."
      - alert: TicketlockJobIdsNearlyFull
        expr: max by (job, instance) (ticketlock_protected_job_ids_ratio) >= 0.8
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is running out of room for job IDs"
          description: "It will soon reject jobs with new IDs. Raise remembered-ids-max or lower protect-idle-ids-for."
      # Unprotected IDs raise no alert, because recurring jobs eventually fill any limit.
      - alert: TicketlockRecentJobIdsForgotten
        expr: sum by (job, instance) (increase(ticketlock_forgotten_recent_job_ids_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is evicting job IDs that are less than a day old"
          description: "Those jobs can run again. The server log names the key. Raise remembered-ids-max."
      - alert: TicketlockJobsForgotten
        expr: sum by (job, instance) (increase(ticketlock_forgotten_job_keys_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is evicting records of successful jobs"
          description: "Jobs that already succeeded can run again. Raise remembered-ids-max or use fewer keys."
      - alert: TicketlockDeadlocks
        expr: >-
          max by (job, instance) (ticketlock_oldest_deadlock_seconds) >= 300
          or sum by (job, instance) (increase(ticketlock_acquisitions_total{outcome="deadlock"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Deadlock between clients of {{ $labels.instance }}"
          description: >-
            Clients are acquiring the same locks in different orders. The web UI shows the keys, unless the server prevented the deadlock by
            rejecting a request.
      - alert: TicketlockSlowHandoff
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(ticketlock_handoff_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "p99 lock handoff latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "The server or its store is overloaded. Check the commit latency on the dashboard."
      - alert: TicketlockConnectionsRefused
        expr: sum by (job, instance) (rate(ticketlock_connections_refused_total[5m])) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is rejecting connections"
          description: "A connection limit has been reached. Each client process should use a single connection."
      # A waiter on generated stubs repeats its call after each deadline, so that is no refusal.
      # A healthy standby redirects HTTP clients with NOT_ACTIVE.
      - alert: TicketlockRefusals
        expr: >-
          sum by (job, instance, reason) (
            rate(ticketlock_errors_total{reason!~"INVALID_.*|LOCK_BY_SELF|SUPERSEDED|DRAINING|DEADLINE_EXCEEDED|NOT_ACTIVE"}[5m])
          ) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests: {{ $labels.reason }}"
          description: "More than one request per second is failing. Look up the reason in docs/reference/errors.md."
      - alert: TicketlockFileDescriptors
        expr: >-
          max by (job, instance) (process_open_fds{job=~".+"} / process_max_fds{job=~".+"}) > 0.8
          and on (job, instance) ticketlock_active
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors"
          description: "Once it reaches the limit, the server cannot accept new connections."
      - alert: TicketlockLogLinesDropped
        expr: sum by (job, instance) (increase(ticketlock_log_lines_dropped_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines"
          description: "The log collector is not reading stderr fast enough, or writing to stderr fails. Locks are not affected."
