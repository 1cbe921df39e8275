//! The table of all metrics of the server. A test compares it with `docs/reference/metrics.md`.
//!
//! Values are in base units, and the names of counters end in `_total`. Each label may only have few, fixed values. So
//! owners are never labels, and keys only if a setting names them.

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

/// Buckets from 125 microseconds to a week, for the work of clients. Each bound is at most twice the one before, which
/// limits the error of a quantile to that factor.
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
        "Lock requests by mode and result: granted, would_wait, wait_timeout, cancelled, not_held, disconnected, \
         revoked, replaced, already_done, deadlock.";
    CONTENDED_ACQUISITIONS = Counter, "ticketlock_contended_acquisitions_total", ["mode"],
        "Grants after a wait in the queue.";
    WAIT = Histogram(SLOW_SECONDS), "ticketlock_wait_seconds", ["mode"],
        "Time that requests spent in the queue before they were granted. Grants without a wait are not included.";
    HOLD = Histogram(SLOW_SECONDS), "ticketlock_hold_seconds", ["mode"],
        "Time for which locks were held, however they ended.";
    HANDOFF = Histogram(FAST_SECONDS), "ticketlock_handoff_seconds", [],
        "Time from the arrival of an unlock, or from a loss, until the next grant is committed and sent.";
    HOLDERS = Gauge, "ticketlock_holders", [],
        "Tickets that hold a lock now.";
    WAITERS = Gauge, "ticketlock_waiters", [],
        "Tickets that wait in a queue now.";
    OLDEST_HOLD = Gauge, "ticketlock_oldest_hold_seconds", [],
        "Time for which the oldest lock has been held, except those taken by hand or below permanent-prefixes. 0 if no lock is held.";
    OLDEST_WAIT = Gauge, "ticketlock_oldest_wait_seconds", [],
        "Time for which the oldest waiter has been waiting, except for frozen keys and below permanent-prefixes. \
         0 if nobody waits.";
    PREFIX_GRANTS = Counter, "ticketlock_prefix_grants_total", ["prefix"],
        "Grants for each of the monitored-prefixes. All remaining keys count as other.";
    PREFIX_REFUSALS = Counter, "ticketlock_prefix_refusals_total", ["prefix", "reason"],
        "Requests that ended without a grant, except for errors and skipped jobs, by prefix and reason: wait_timeout, \
         cancelled, disconnected, would_wait, revoked, deadlock, frozen, permanent.";
    PREFIX_WAIT = Histogram(SLOW_SECONDS), "ticketlock_prefix_wait_seconds", ["prefix"],
        "Time in the queue before a grant, by prefix. Grants without a wait are not included.";
    PREFIX_HOLD = Histogram(SLOW_SECONDS), "ticketlock_prefix_hold_seconds", ["prefix"],
        "Time for which locks were held, by prefix.";
    PREFIX_HOLDERS = Gauge, "ticketlock_prefix_holders", ["prefix"],
        "Tickets that hold a lock now, by prefix.";
    PREFIX_WAITERS = Gauge, "ticketlock_prefix_waiters", ["prefix"],
        "Tickets that wait in a queue now, by prefix.";
    PREFIX_FROZEN_WAITERS = Gauge, "ticketlock_prefix_frozen_waiters", ["prefix"],
        "Tickets that wait for a frozen key, and are not promoted, by prefix.";
    PREFIX_OLDEST_HOLD = Gauge, "ticketlock_prefix_oldest_hold_seconds", ["prefix"],
        "Age of the oldest lock of each prefix, except those taken by hand or below permanent-prefixes, or 0.";
    PREFIX_BLOCKING_HOLD = Gauge, "ticketlock_prefix_blocking_hold_seconds", ["prefix"],
        "Age of the oldest lock of each prefix for which somebody waits, or 0. Locks taken by hand count, but frozen \
         waiters and keys below permanent-prefixes do not.";
    PREFIX_OLDEST_WAIT = Gauge, "ticketlock_prefix_oldest_wait_seconds", ["prefix"],
        "Age of the oldest wait of each prefix, except for frozen keys and below permanent-prefixes, or 0.";
    KEYS = Gauge, "ticketlock_keys", [],
        "Keys that somebody holds or waits for, or that are blocked by a lock_delay or min_hold.";
    SHARD_TICKETS = Gauge, "ticketlock_shard_tickets", ["shard", "state"],
        "Tickets of each shard by state: holding, waiting.";
    LOSSES = Counter, "ticketlock_losses_total", ["reason"],
        "Locks that ended without an unlock, by reason: expired, disconnected, revoked, max_hold, not_acked.";
    RUNS = Counter, "ticketlock_runs_total", ["outcome"],
        "Recorded runs of jobs, such as those of `ticketlock lock`, by result: success, failure, lost, stopped, unspecified. \
         Keys below permanent-prefixes do not count.";
    FORGOTTEN_JOB_KEYS = Counter, "ticketlock_forgotten_job_keys_total", [],
        "Keys whose successes with once or sequence were forgotten because of job-keys-max, so that these jobs can run again.";
    FORGOTTEN_JOB_IDS = Counter, "ticketlock_forgotten_job_ids_total", [],
        "Successful ids of once that were forgotten because of ids-per-key-max or job-ids-max, so that they can run again.";
    LAST_FAILED_RUN = Gauge, "ticketlock_last_failed_run_timestamp_seconds", [],
        "Time of the latest recorded run that has failed or lost its lock, for all keys together, also before a restart. 0 if there is none. \
         Keys below permanent-prefixes do not count.";
    LAST_STOPPED_RUN = Gauge, "ticketlock_last_stopped_run_timestamp_seconds", [],
        "Time of the latest recorded run that was stopped, for all keys together, also before a restart. 0 if there \
         is none. Keys below permanent-prefixes do not count.";
    JOB_SUCCESS = Gauge, "ticketlock_job_last_success_timestamp_seconds", ["job_key"],
        "Time of the last success of each monitored job, or 0. Missing on a standby, and for keys of other partitions.";
    JOB_FAILURE = Gauge, "ticketlock_job_last_failure_timestamp_seconds", ["job_key"],
        "For each monitored job, the time of the last remembered run that has failed or lost its lock, or 0.";
    JOB_OVERDUE = Gauge, "ticketlock_job_overdue", ["job_key"],
        "1 if a monitored job has had no success for longer than its time, otherwise 0. Missing on a standby, \
         and for keys of other partitions.";
    OLDEST_DEADLOCK = Gauge, "ticketlock_oldest_deadlock_seconds", [],
        "Age of the oldest cycle of nested requests that have waited for each other for at least 5 s, or 0. \
         Cycles that are only guessed from owners do not count.";
    FREEZES = Gauge, "ticketlock_freezes", [],
        "Freezes that apply now.";
    FROZEN_WAITERS = Gauge, "ticketlock_frozen_waiters", [],
        "Tickets that wait for a frozen key, and are not promoted.";
    GRANTS_PAUSED = Gauge, "ticketlock_grants_paused_seconds", [],
        "Time for which the server still grants nothing, because a crash may have made it forget locks; otherwise 0.";
    RENEWALS = Counter, "ticketlock_renewals_total", ["outcome"],
        "Renewals requested by clients, by result: renewed, not_held, invalid_ttl.";
    UNLOCKS = Counter, "ticketlock_unlocks_total", ["outcome"],
        "Unlocks requested by clients, by result: released, cancelled, already_released, not_found, lock_by_other.";
    LIVE_STREAMS = Gauge, "ticketlock_live_streams", ["rpc"],
        "Open long-lived streams by call: Lock, Session, WatchLocks.";
    CONNECTIONS = Gauge, "ticketlock_connections", [],
        "Open gRPC connections.";
    CONNECTIONS_REFUSED = Counter, "ticketlock_connections_refused_total", [],
        "Connections that were closed at once because too many were open.";
    COMMIT = Histogram(FAST_SECONDS), "ticketlock_commit_seconds", [],
        "Time that the store needed for a commit.";
    COMMIT_CHANGES = Histogram(SIZES), "ticketlock_commit_changes", [],
        "Number of changes in a commit.";
    STORE_FAILURES = Counter, "ticketlock_store_failures_total", ["kind"],
        "Failed commits and failed attempts to acquire a shard, by reason: fenced, unavailable, unknown, corrupt.";
    RECOVERY = Histogram(FAST_SECONDS), "ticketlock_recovery_seconds", [],
        "Time from when a shard stopped responding, or the server started, until the shard responded again.";
    PANICS = Counter, "ticketlock_panics_total", [],
        "Violated invariants in the locking rules, after which the shard was recovered. Each one is a bug.";
    REQUEST = Histogram(FAST_SECONDS), "ticketlock_request_seconds", ["rpc", "code"],
        "Time from a request to its response, by call and status code. For streams, until the request is accepted.";
    SESSION_CALL = Histogram(FAST_SECONDS), "ticketlock_session_call_seconds", ["call"],
        "Time from a call on a session to its first response, by call: Lock, Unlock, Renew, Read. Only one call at a \
         time is measured per session, so not all calls are counted.";
    ERRORS = Counter, "ticketlock_errors_total", ["reason"],
        "Failed requests and failed calls on sessions, by the reason of the error.";
    READY = Gauge, "ticketlock_ready", [],
        "1 if all shards respond and the server accepts requests, otherwise 0.";
    WARNING = Gauge, "ticketlock_warning", ["kind"],
        "1 while a warning applies, otherwise 0, by kind: hanging_commit, slow_commits, cannot_take_over, \
         certificate_expired, certificate_expiring, grants_paused, reload_failed.";
    CERTIFICATE_EXPIRY = Gauge, "ticketlock_certificate_expiry_timestamp_seconds", [],
        "Earliest time at which a certificate in tls-cert expires. Missing without TLS.";
    ACTIVE = Gauge, "ticketlock_active", [],
        "1 if this server is the active one, 0 if it is a standby. Always 1 if the store is not shared.";
    TAKEOVERS = Counter, "ticketlock_takeovers_total", [],
        "How often this server has become the active one of several servers with the same store.";
    ACCEPTS_NEW_LOCKS = Gauge, "ticketlock_accepts_new_locks", [],
        "1 if the store accepts new locks, 0 if it is full.";
    STORE_FREE = Gauge, "ticketlock_store_free_bytes", [],
        "Free disk space for the file store. Missing for other stores.";
    STORE_USED = Gauge, "ticketlock_store_used_bytes", [],
        "Size of the entries that the store needs for the current locks and their history. 0 on a standby.";
    STORE_REPEATED_WRITES = Counter, "ticketlock_store_repeated_writes_total", [],
        "Writes that were repeated because the database did not confirm them in time, or the connection was lost.";
    STORE_LOSSES = Counter, "ticketlock_store_losses_total", [],
        "Times that this server has found that its database has lost confirmed entries.";
    LOG_LINES_DROPPED = Counter, "ticketlock_log_lines_dropped_total", [],
        "Log lines that were dropped because standard error was not read quickly enough.";
    BUILD_INFO = Gauge, "ticketlock_build_info", ["version"],
        "Always 1. The label contains the release of the server.";
    STORE_INFO = Gauge, "ticketlock_store_info", ["store", "durability"],
        "Always 1. The labels contain the name of the store and what it guarantees for acknowledged changes.";
    PAGE_INFO = Gauge, "ticketlock_page_info", ["url"],
        "Always 1. The label contains the address of the web page, from the setting advertise. Missing on a standby.";
    PARTITION_INFO = Gauge, "ticketlock_partition_info", ["partition"],
        "Always 1. The label contains the partition of this server. Missing if the store has no partitions.";
    PARTITION_PREFIXES = Gauge, "ticketlock_partition_prefixes", ["partition", "server"],
        "Prefixes that each partition owns, with the address of its latest active server. Each active server reports \
         all partitions. Missing on a standby, and if the store has no partitions.";
    MOVING_PREFIXES = Gauge, "ticketlock_moving_prefixes", [],
        "Prefixes that are being moved from this partition to another one. 0 on a standby.";
}

#[cfg(test)]
mod tests {
    use super::{ALL, MetricKind, SLOW_SECONDS};

    /// Goal: quantiles of holds and waits are within a factor of two, and queries that name a released bound work.
    #[test]
    fn buckets_of_holds_are_narrow_and_keep_their_bounds() {
        for (lower, upper) in SLOW_SECONDS.iter().zip(SLOW_SECONDS.iter().skip(1)) {
            assert!(*upper <= lower * 2.0, "{lower} to {upper}");
        }
        let released = [
            0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 600.0, 1_800.0, 3_600.0,
            14_400.0, 86_400.0,
        ];
        for bound in released {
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
