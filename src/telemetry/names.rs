//! Defines every metric that the server exports. A test checks that `docs/reference/metrics.md` matches.
//!
//! Values use base units, and counter names end in `_total`. Labels must have low, bounded cardinality: owners are
//! never label values, and keys only if the configuration lists them.

/// The type of a metric, as in Prometheus.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MetricKind {
    Counter,
    Gauge,
    /// With the upper bounds of its buckets. Prometheus appends `_bucket`, `_sum` and `_count` to the name.
    Histogram(&'static [f64]),
}

use MetricKind::{Counter, Gauge, Histogram};

/// The description of a metric.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    /// The names of the labels. Their values are given in the same order.
    pub labels: &'static [&'static str],
    /// The description for users, the same as in `docs/reference/metrics.md`.
    pub help: &'static str,
}

/// Buckets from 25 microseconds to 10 seconds, for requests and other work of the server.
const FAST_SECONDS: &[f64] = &[
    0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0,
    2.0, 5.0, 10.0,
];

/// Buckets from 125 microseconds to a week, for hold and wait times. Each bound is at most twice the previous one,
/// which limits a quantile's error to that factor.
const SLOW_SECONDS: &[f64] = &[
    0.000_125, 0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2, 0.3, 0.5, 1.0, 1.5,
    2.5, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 180.0, 300.0, 600.0, 1_200.0, 1_800.0, 3_600.0, 7_200.0, 14_400.0,
    28_800.0, 43_200.0, 86_400.0, 172_800.0, 345_600.0, 604_800.0,
];

/// Buckets for the number of changes in a commit.
const SIZES: &[f64] = &[
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 1_024.0, 4_096.0, 16_384.0,
];

/// Defines a constant for each metric, and the list `ALL`.
macro_rules! metrics {
    ($($constant:ident = $kind:expr, $name:literal, $labels:expr, $help:literal;)+) => {
        $(pub const $constant: Metric = Metric {
            name: $name,
            kind: $kind,
            labels: &$labels,
            help: $help,
        };)+

        /// All metrics of this module.
        pub const ALL: &[Metric] = &[$($constant),+];
    };
}

metrics! {
    ACQUISITIONS = Counter, "ticketlock_acquisitions_total", ["mode", "outcome"],
        "Lock requests by mode and outcome: granted, would_wait, wait_timeout, cancelled, not_held, disconnected, \
         revoked, replaced, already_done, deadlock.";
    CONTENDED_ACQUISITIONS = Counter, "ticketlock_contended_acquisitions_total", ["mode"],
        "Lock requests that were granted after waiting in the queue.";
    WAIT = Histogram(SLOW_SECONDS), "ticketlock_wait_seconds", ["mode"],
        "Time that requests spent in the queue before being granted. Excludes immediate grants.";
    HOLD = Histogram(SLOW_SECONDS), "ticketlock_hold_seconds", ["mode"],
        "Lock hold time, from the grant until the lock was released or lost.";
    HANDOFF = Histogram(FAST_SECONDS), "ticketlock_handoff_seconds", [],
        "Handoff latency: time from receiving an unlock, or from a lock loss, until the next grant is committed and \
         sent.";
    HOLDERS = Gauge, "ticketlock_holders", [],
        "Current number of lock holders.";
    WAITERS = Gauge, "ticketlock_waiters", [],
        "Current number of queued lock requests.";
    OLDEST_HOLD = Gauge, "ticketlock_oldest_hold_seconds", [],
        "Age of the oldest held lock, or 0 if there is none. Excludes manual holds and keys under permanent-prefixes.";
    OLDEST_WAIT = Gauge, "ticketlock_oldest_wait_seconds", [],
        "Age of the oldest queued request, or 0 if there is none. Excludes frozen keys and keys under \
         permanent-prefixes.";
    PREFIX_GRANTS = Counter, "ticketlock_prefix_grants_total", ["prefix"],
        "Locks granted for each monitored prefix. All remaining keys are reported as `other`.";
    PREFIX_REFUSALS = Counter, "ticketlock_prefix_refusals_total", ["prefix", "reason"],
        "Lock requests that were never granted, by prefix and reason: wait_timeout, cancelled, disconnected, \
         would_wait, revoked, deadlock, frozen, permanent. Excludes errors and skipped jobs.";
    PREFIX_LOSSES = Counter, "ticketlock_prefix_losses_total", ["prefix", "reason"],
        "Locks that were lost instead of unlocked, by prefix and reason: expired, disconnected, revoked, max_hold, \
         not_acked.";
    PREFIX_FAILED_RUNS = Counter, "ticketlock_prefix_failed_runs_total", ["prefix"],
        "Recorded job runs that failed or lost their lock, by prefix. Excludes keys under permanent-prefixes.";
    PREFIX_LAST_FAILED_RUN = Gauge, "ticketlock_prefix_last_failed_run_timestamp_seconds", ["prefix"],
        "Unix time of the latest recorded job run that failed or lost its lock, by prefix, or 0 if there is none. \
         Includes runs from before a restart. Excludes keys under permanent-prefixes.";
    PREFIX_WAIT = Histogram(SLOW_SECONDS), "ticketlock_prefix_wait_seconds", ["prefix"],
        "Time that requests spent in the queue before being granted, by prefix. Excludes immediate grants.";
    PREFIX_HOLD = Histogram(SLOW_SECONDS), "ticketlock_prefix_hold_seconds", ["prefix"],
        "Lock hold time, by prefix.";
    PREFIX_HOLDERS = Gauge, "ticketlock_prefix_holders", ["prefix"],
        "Current number of lock holders, by prefix.";
    PREFIX_WAITERS = Gauge, "ticketlock_prefix_waiters", ["prefix"],
        "Current number of queued lock requests, by prefix.";
    PREFIX_FROZEN_WAITERS = Gauge, "ticketlock_prefix_frozen_waiters", ["prefix"],
        "Current number of requests queued on frozen keys, by prefix. Excludes promoted requests.";
    PREFIX_OLDEST_HOLD = Gauge, "ticketlock_prefix_oldest_hold_seconds", ["prefix"],
        "Age of the oldest held lock per prefix, or 0 if there is none. Excludes manual holds and keys under \
         permanent-prefixes.";
    PREFIX_BLOCKING_HOLD = Gauge, "ticketlock_prefix_blocking_hold_seconds", ["prefix"],
        "Age of the oldest held lock that has waiters, per prefix, or 0 if there is none. Includes manual holds. \
         Excludes keys under permanent-prefixes, and ignores waiters that are blocked by a freeze.";
    PREFIX_OLDEST_WAIT = Gauge, "ticketlock_prefix_oldest_wait_seconds", ["prefix"],
        "Age of the oldest queued request per prefix, or 0 if there is none. Excludes frozen keys and keys under \
         permanent-prefixes.";
    KEYS = Gauge, "ticketlock_keys", [],
        "Current number of keys that have a holder or waiter, or are blocked by lock_delay or min_hold.";
    SHARD_TICKETS = Gauge, "ticketlock_shard_tickets", ["shard", "state"],
        "Current number of lock requests per shard, by state: holding, waiting.";
    LOSSES = Counter, "ticketlock_losses_total", ["reason"],
        "Locks that were lost instead of unlocked, by reason: expired, disconnected, revoked, max_hold, not_acked.";
    RUNS = Counter, "ticketlock_runs_total", ["outcome"],
        "Recorded job runs, such as `ticketlock lock` commands, by outcome: success, failure, lost, stopped, \
         unspecified. Excludes keys under permanent-prefixes.";
    JOB_IDS = Gauge, "ticketlock_job_ids", [],
        "IDs and highest sequences of successful jobs that the active server remembers.";
    PROTECTED_JOB_IDS = Gauge, "ticketlock_protected_job_ids_ratio", [],
        "Protected job IDs as a fraction of remembered-ids-max. Above 0.9, the server starts to reject new IDs.";
    FORGOTTEN_JOB_IDS = Counter, "ticketlock_forgotten_job_ids_total", [],
        "IDs and highest sequences that were evicted because of remembered-ids-max. Those jobs can run again.";
    FORGOTTEN_JOB_KEYS = Counter, "ticketlock_forgotten_job_keys_total", [],
        "Keys with a single job ID that were evicted early, because the server is full and has too many such keys.";
    FORGOTTEN_RECENT_JOB_IDS = Counter, "ticketlock_forgotten_recent_job_ids_total", [],
        "Keys with a single job ID that were evicted within a day of their last use.";
    LAST_FAILED_RUN = Gauge, "ticketlock_last_failed_run_timestamp_seconds", [],
        "Unix time of the latest recorded job run that failed or lost its lock, or 0 if there is none. Includes runs \
         from before a restart. Excludes keys under permanent-prefixes.";
    LAST_STOPPED_RUN = Gauge, "ticketlock_last_stopped_run_timestamp_seconds", [],
        "Unix time of the latest recorded job run that was stopped, or 0 if there is none. Includes runs from before a \
         restart. Excludes keys under permanent-prefixes.";
    JOB_SUCCESS = Gauge, "ticketlock_job_last_success_timestamp_seconds", ["job_key"],
        "Unix time of each monitored job's last success, or 0 if there is none. Absent on a standby and for keys in \
         other partitions.";
    JOB_FAILURE = Gauge, "ticketlock_job_last_failure_timestamp_seconds", ["job_key"],
        "Unix time of each monitored job's last run that failed or lost its lock, or 0 if no such run is retained.";
    JOB_OVERDUE = Gauge, "ticketlock_job_overdue", ["job_key"],
        "1 if a monitored job has not succeeded within its allowed interval (see overdue-after), otherwise 0. Absent \
         on a standby and for keys in other partitions.";
    OLDEST_DEADLOCK = Gauge, "ticketlock_oldest_deadlock_seconds", [],
        "Age of the oldest deadlock between nested lock requests, or 0 if none has lasted 5 s. Excludes cycles \
         inferred only from owner names.";
    FREEZES = Gauge, "ticketlock_freezes", [],
        "Current number of active freezes. A freeze suspends grants for a key or prefix.";
    FROZEN_WAITERS = Gauge, "ticketlock_frozen_waiters", [],
        "Current number of requests queued on frozen keys. Excludes promoted requests.";
    GRANTS_PAUSED = Gauge, "ticketlock_grants_paused_seconds", [],
        "Time until the server resumes granting locks after possible data loss, or 0 if grants are not paused.";
    RENEWALS = Counter, "ticketlock_renewals_total", ["outcome"],
        "Lease renewals requested by clients, by outcome: renewed, not_held, invalid_ttl.";
    UNLOCKS = Counter, "ticketlock_unlocks_total", ["outcome"],
        "Unlocks requested by clients, by outcome: released, cancelled, already_released, not_found, lock_by_other.";
    LIVE_STREAMS = Gauge, "ticketlock_live_streams", ["rpc"],
        "Open long-lived streams, by RPC: Lock, Session, WatchLocks.";
    CONNECTIONS = Gauge, "ticketlock_connections", [],
        "Open gRPC connections.";
    CONNECTIONS_REFUSED = Counter, "ticketlock_connections_refused_total", [],
        "Connections rejected because a connection limit was reached.";
    COMMIT = Histogram(FAST_SECONDS), "ticketlock_commit_seconds", [],
        "Store commit latency.";
    COMMIT_CHANGES = Histogram(SIZES), "ticketlock_commit_changes", [],
        "Number of changes per commit.";
    STORE_FAILURES = Counter, "ticketlock_store_failures_total", ["kind"],
        "Failed commits and failed attempts to load a shard from the store, by kind: fenced, unavailable, unknown, \
         corrupt.";
    RECOVERY = Histogram(FAST_SECONDS), "ticketlock_recovery_seconds", [],
        "Time that a shard took to become available after a failure or server startup.";
    PANICS = Counter, "ticketlock_panics_total", [],
        "Invariant violations in the locking logic that forced a shard to reload from the store. Each one is a bug.";
    REQUEST = Histogram(FAST_SECONDS), "ticketlock_request_seconds", ["rpc", "code"],
        "Request latency, by RPC and status code. Streaming RPCs are measured until the request is accepted.";
    SESSION_CALL = Histogram(FAST_SECONDS), "ticketlock_session_call_seconds", ["call"],
        "Time to first response for calls on a Session stream, by call: Lock, Unlock, Renew, Read. Sampled: each \
         session measures only one call at a time.";
    ERRORS = Counter, "ticketlock_errors_total", ["reason"],
        "Failed requests, including calls on Session streams, by error reason.";
    READY = Gauge, "ticketlock_ready", [],
        "1 if all shards are available and the server is accepting requests, otherwise 0.";
    WARNING = Gauge, "ticketlock_warning", ["kind"],
        "1 while a health warning is active, otherwise 0, by kind: hanging_commit, slow_commits, cannot_take_over, \
         certificate_expired, certificate_expiring, database_certificate_expiring, access_token_expiring, \
         access_differs, grants_paused, reload_failed, maintenance_failed, transaction_pooler.";
    CERTIFICATE_EXPIRY = Gauge, "ticketlock_certificate_expiry_timestamp_seconds", [],
        "Unix time of the earliest expiry among the certificates in tls-cert. Absent without TLS.";
    ISSUER_KEYS_AGE = Gauge, "ticketlock_issuer_keys_age_seconds", ["issuer"],
        "Time since the signing keys of this JWT issuer were fetched, normally at most 10 minutes. Absent until the \
         server has keys for it.";
    ACTIVE = Gauge, "ticketlock_active", [],
        "1 if this server is active, 0 if it is a standby. Always 1 if the store is not shared.";
    STANDBY_READY = Gauge, "ticketlock_standby_ready", ["standby"],
        "1 if the standby with this hostname and port can take over now, 0 if it is loading, not ready, stopped or \
         missing. Only the active server reports it. Absent while the standby's state is unknown.";
    TAKEOVERS = Counter, "ticketlock_takeovers_total", [],
        "Number of times this server became the active server for a shared store.";
    ACCEPTS_NEW_LOCKS = Gauge, "ticketlock_accepts_new_locks", [],
        "1 if the store accepts new locks, 0 if it is full.";
    STORE_FREE = Gauge, "ticketlock_store_free_bytes", [],
        "Free disk space for the file store. Absent for other stores.";
    STORE_USED = Gauge, "ticketlock_store_used_bytes", [],
        "Size of the journal entries still needed for current locks and their history. Always 0 on a standby.";
    STORE_REPEATED_WRITES = Counter, "ticketlock_store_repeated_writes_total", [],
        "Database writes retried after a timeout or a lost connection.";
    STORE_LOSSES = Counter, "ticketlock_store_losses_total", [],
        "Number of times this server detected that its database had lost acknowledged writes.";
    LOG_LINES_DROPPED = Counter, "ticketlock_log_lines_dropped_total", [],
        "Log lines dropped because stderr was not read fast enough.";
    BUILD_INFO = Gauge, "ticketlock_build_info", ["version"],
        "Server version, as a label. Always 1.";
    STORE_INFO = Gauge, "ticketlock_store_info", ["store", "durability"],
        "Store type and its durability guarantee for acknowledged changes, as labels. Always 1.";
    STORE_ID_INFO = Gauge, "ticketlock_store_id_info", ["store"],
        "Store ID in hexadecimal, as a label. Always 1. An active server and its standbys have the same ID, as does a \
         copy of their database. Each keyspace partition has its own.";
    PAGE_INFO = Gauge, "ticketlock_page_info", ["url"],
        "URL of the web UI, derived from the advertise setting, as a label. Always 1. Absent on a standby.";
    PARTITION_INFO = Gauge, "ticketlock_partition_info", ["partition"],
        "This server's keyspace partition, as a label. Always 1. Absent if the store has no partitions.";
    PARTITION_PREFIXES = Gauge, "ticketlock_partition_prefixes", ["partition", "server"],
        "Number of prefixes that each keyspace partition owns, labeled with the address of that partition's last \
         active server. Every active server reports all partitions. Absent on a standby or if the store has no \
         partitions.";
    MOVING_PREFIXES = Gauge, "ticketlock_moving_prefixes", [],
        "Number of prefixes being moved from this partition to another. Always 0 on a standby.";
}

#[cfg(test)]
mod tests {
    use super::{ALL, MetricKind, SLOW_SECONDS};

    /// Goal: hold and wait quantiles are accurate to a factor of two, and the round bucket bounds that queries
    /// select by their `le` label exist.
    #[test]
    fn buckets_of_holds_are_narrow_and_keep_their_bounds() {
        for (lower, upper) in SLOW_SECONDS.iter().zip(SLOW_SECONDS.iter().skip(1)) {
            assert!(*upper <= lower * 2.0, "{lower} to {upper}");
        }
        let round = [
            0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 600.0, 1_800.0, 3_600.0,
            14_400.0, 86_400.0,
        ];
        for bound in round {
            assert!(SLOW_SECONDS.contains(&bound), "{bound}");
        }
    }

    /// Goal: all metrics follow the conventions for prefixes, suffixes, labels, help texts and buckets, and no name is
    /// used twice.
    #[test]
    fn names_follow_the_rules() {
        let mut seen = std::collections::BTreeSet::new();
        for metric in ALL {
            assert!(seen.insert(metric.name), "{} is used twice", metric.name);
            assert!(metric.name.starts_with(concat!("ticketlock", "_")), "{}", metric.name);
            assert_eq!(
                metric.name.ends_with("_total"),
                metric.kind == MetricKind::Counter,
                "{}",
                metric.name
            );
            assert!(
                metric.help.ends_with('.') && !metric.help.contains("  "),
                "{}",
                metric.name
            );
            assert!(
                !metric.labels.contains(&"key") && !metric.labels.contains(&"owner"),
                "{}",
                metric.name
            );
            if let MetricKind::Histogram(buckets) = metric.kind {
                assert!(buckets.is_sorted(), "{}", metric.name);
            }
        }
    }
}
