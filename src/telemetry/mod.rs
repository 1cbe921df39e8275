//! Metrics and logs of the server.
//!
//! [`names`] is the table of all metrics. Each server has its own [`Telemetry`], so that several servers in one process
//! do not mix their metrics. Metrics contain no owners, and only monitored jobs and prefixes; logs contain all.

pub(crate) mod activity;
mod histograms;
mod labels;
#[cfg(feature = "cli")]
pub mod logging;
pub mod names;
mod observer;
mod outage_log;
mod prefix_tree;
mod prefixes;
mod recorder;
mod slow_log;
pub(crate) mod statistics;
pub(crate) mod warning_log;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use ticketlock_core::cause::Cause;
use ticketlock_core::command::{Released, UnlockReply};
use ticketlock_core::output::Refused;
use ticketlock_core::types::{Mode, RefusedReason, TicketId, Time};
use tonic::{Code, Status};

use crate::access::Access;
use crate::config::ServerConfig;
use crate::service::census::Census;
use crate::service::warnings::WarningKind;
use crate::service::{Clock, Service};
use crate::status::{ApiError, ErrorReason};
use crate::store::roster::ServerState;
use crate::sync::{AtomicU64, DashMap, Mutex, Ordering};
use crate::system::clock::unix_seconds;
use activity::{Activity, Counts};
use histograms::{gauge_value, gauge_value_of_bytes, gauge_value_of_size};
pub use labels::{Renewal, Rpc, SessionCall};
use labels::{UNLOCK_LABELS, code_label, mode_label, refused_label};
use observer::{Handoffs, LogLimit};
use outage_log::{Logging, RefusalSummary, ShardOutage};
use prefixes::PrefixMetrics;
use recorder::Recorder;
use slow_log::SlowLog;
use statistics::Statistics;

/// A zero-duration commit with fewer changes than this only increments a counter, which is added to the histograms when
/// the metrics are rendered. This covers almost all commits of the memory store.
const INSTANT_COMMIT_CHANGES: usize = 16;

/// The metrics that have one series per lock mode.
struct ModeSeries {
    /// The number of grants. The web UI's charts need to read it, which the exporter's counters do not allow, so it is
    /// only copied into one when the metrics are rendered.
    granted: AtomicU64,
    /// Grants after a wait.
    contended: Counter,
    wait: Histogram,
    hold: Histogram,
}

/// Bound: characters of client-supplied text per log field.
const LOGGED_CHARACTERS_MAX: usize = 1_024;

/// Identifies a rejected call in the log.
pub(crate) struct RefusedCall<'a> {
    /// The client's address or, on the admin socket, its user ID.
    pub client: &'a str,
    /// The identity of the client's access token, if it sent a valid one.
    pub identity: Option<&'a str>,
    /// The name of a gRPC call, or a path.
    pub name: Option<&'a str>,
}

/// The metrics of one server, and the limits of its log.
pub struct Telemetry {
    recorder: Recorder,
    /// False if metrics are disabled. Events are still logged.
    is_enabled: bool,
    clock: Clock,
    exclusive: ModeSeries,
    shared: ModeSeries,
    permits: ModeSeries,
    prefixes: PrefixMetrics,
    handoff: Histogram,
    handoffs: Handoffs,
    /// Maintained even if metrics are disabled.
    pub(crate) statistics: Statistics,
    activity: Mutex<Activity>,
    /// In the order of [`UNLOCK_LABELS`].
    unlocks: [Counter; UNLOCK_LABELS.len()],
    /// In the order of [`Renewal`].
    renewals: [Counter; 3],
    lock_streams: Gauge,
    session_streams: Gauge,
    watch_streams: Gauge,
    connections: Gauge,
    connections_refused: Counter,
    /// The number of zero-duration commits since the metrics were last rendered, indexed by their number of changes.
    instant_commits: [AtomicU64; INSTANT_COMMIT_CHANGES],
    commit: Histogram,
    commit_changes: Histogram,
    recovery: Histogram,
    panics: Counter,
    /// Latencies by call and status code. Created when the first request with this code ends.
    requests: DashMap<(Rpc, i32), Histogram>,
    /// In the order of [`SessionCall::ALL`].
    session_calls: [Histogram; SessionCall::ALL.len()],
    /// Bound: the rate of log lines about lost locks, withdrawn grants, and failed or stopped jobs.
    losses_log: LogLimit,
    /// Bound: the rate of log lines about evicted records of successful jobs. They have their own limit, so that they
    /// cannot crowd out the lines about lost locks.
    forgetting_log: LogLimit,
    /// Bound: the rate of warnings about evicted recent IDs, which routine evictions must not crowd out.
    recent_ids_log: LogLimit,
    /// Bound: the rate of log lines about rejected requests.
    refusals_log: LogLimit,
    /// Bound: the rate of log lines about authentication and authorization failures. They have their own limit, so that
    /// rejections during an overload cannot crowd them out.
    denials_log: LogLimit,
    slow_log: SlowLog,
    refusal_summary: RefusalSummary,
    shard_outage: ShardOutage,
    /// When the keys of each JWT issuer were fetched, as a Unix time in seconds.
    key_fetch_times: Mutex<BTreeMap<String, u64>>,
}

impl Telemetry {
    /// Creates all series whose labels are known in advance, including those for each monitored prefix. If metrics are
    /// disabled, events are still logged.
    pub(crate) fn new(clock: Clock, config: &ServerConfig) -> Arc<Self> {
        let is_enabled = config.metrics;
        let recorder = Recorder::new(is_enabled);
        recorder.create_known_series();
        let mode = |mode: &'static str| ModeSeries {
            granted: AtomicU64::new(0),
            contended: recorder.counter(&names::CONTENDED_ACQUISITIONS, &[mode]),
            wait: recorder.histogram(&names::WAIT, &[mode]),
            hold: recorder.histogram(&names::HOLD, &[mode]),
        };
        recorder
            .gauge(&names::BUILD_INFO, &[env!("CARGO_PKG_VERSION")])
            .set(1.0);

        Arc::new(Self {
            is_enabled,
            clock,
            exclusive: mode("exclusive"),
            shared: mode("shared"),
            permits: mode("permits"),
            prefixes: PrefixMetrics::new(&recorder, config),
            handoff: recorder.histogram(&names::HANDOFF, &[]),
            handoffs: Handoffs::default(),
            statistics: Statistics::new(),
            activity: Mutex::default(),
            unlocks: UNLOCK_LABELS.map(|label| recorder.counter(&names::UNLOCKS, &[label])),
            renewals: [Renewal::Renewed, Renewal::NotHeld, Renewal::InvalidTtl]
                .map(|outcome| recorder.counter(&names::RENEWALS, &[outcome.label()])),
            lock_streams: recorder.gauge(&names::LIVE_STREAMS, &[Rpc::Lock.label()]),
            session_streams: recorder.gauge(&names::LIVE_STREAMS, &[Rpc::Session.label()]),
            watch_streams: recorder.gauge(&names::LIVE_STREAMS, &[Rpc::WatchLocks.label()]),
            connections: recorder.gauge(&names::CONNECTIONS, &[]),
            connections_refused: recorder.counter(&names::CONNECTIONS_REFUSED, &[]),
            instant_commits: [const { AtomicU64::new(0) }; INSTANT_COMMIT_CHANGES],
            commit: recorder.histogram(&names::COMMIT, &[]),
            commit_changes: recorder.histogram(&names::COMMIT_CHANGES, &[]),
            recovery: recorder.histogram(&names::RECOVERY, &[]),
            panics: recorder.counter(&names::PANICS, &[]),
            requests: DashMap::default(),
            session_calls: SessionCall::ALL.map(|call| recorder.histogram(&names::SESSION_CALL, &[call.label()])),
            losses_log: LogLimit::default(),
            forgetting_log: LogLimit::default(),
            recent_ids_log: LogLimit::default(),
            refusals_log: LogLimit::default(),
            denials_log: LogLimit::default(),
            slow_log: SlowLog::new(clock, config),
            refusal_summary: RefusalSummary::default(),
            key_fetch_times: Mutex::default(),
            shard_outage: ShardOutage::default(),
            recorder,
        })
    }

    /// Applies the settings that select the monitored prefixes.
    pub(crate) fn configure_prefixes(&self, config: &ServerConfig) {
        self.prefixes.configure(&self.recorder, config);
    }

    /// Monitors the prefixes of the current access rules, if that is enabled, and the age of the issuers' keys. Call
    /// this after they may have changed.
    pub(crate) fn follow_access(&self, access: &Access) {
        self.prefixes.follow_access(&self.recorder, access);
        *self.key_fetch_times.lock() = access.key_fetch_times();
    }

    /// Returns the current time, as the start for [`record_request`](Self::record_request) and
    /// [`record_session_call`](Self::record_session_call).
    #[must_use]
    pub fn now(&self) -> Time {
        self.clock.now()
    }

    /// Records the latency of a call.
    pub fn record_request(&self, rpc: Rpc, code: Code, started: Time) {
        let took = self.clock.now().since(started);
        let series = (rpc, i32::from(code));
        if let Some(latency) = self.requests.get(&series) {
            latency.record(took);
            return;
        }
        let latency = self
            .recorder
            .histogram(&names::REQUEST, &[rpc.label(), code_label(code)]);
        latency.record(took);
        self.requests.insert(series, latency);
    }

    /// Records the time from a call on a session to its first response.
    pub fn record_session_call(&self, call: SessionCall, started: Time) {
        let latency = SessionCall::ALL
            .iter()
            .zip(&self.session_calls)
            .find(|(kind, _)| **kind == call);
        if let Some((_, latency)) = latency {
            latency.record(self.clock.now().since(started));
        }
    }

    /// Logs a rejected request, unless it is counted in an outage summary or the rate limit is reached.
    pub(crate) fn log_refused_call(&self, call: &RefusedCall<'_>, reason: &str, message: &str) {
        let now = self.clock.now();
        let denials = [ErrorReason::Unauthenticated, ErrorReason::PermissionDenied];
        let limit = if denials.iter().any(|denial| denial.name() == reason) {
            &self.denials_log
        } else {
            &self.refusals_log
        };
        let count = match self.refusal_summary.add(reason, message, now) {
            Logging::AsFirst => Some(1),
            Logging::Individually if limit.admits(now) => None,
            Logging::Individually | Logging::InSummary => return,
        };

        let shorten = |text: &str| text.chars().take(LOGGED_CHARACTERS_MAX).collect::<String>();
        let RefusedCall { client, identity, .. } = *call;
        let problem = shorten(message);
        let call = call.name.map(shorten);
        tracing::info!(client, identity, call, reason, count, problem, "request refused");
    }

    /// Logs the pending summaries of rejected requests now, instead of at the end of their interval.
    pub(crate) fn flush_log(&self) {
        self.refusal_summary.flush(self.clock.now(), true);
    }

    /// Counts the error of a call, and converts it into a gRPC status.
    pub(crate) fn error_status(&self, error: ApiError) -> Status {
        self.count_error(error.reason());
        error.into()
    }

    /// Counts an error by its reason.
    pub(crate) fn count_error(&self, reason: ErrorReason) {
        self.recorder.counter(&names::ERRORS, &[reason.name()]).increment(1);
    }

    /// Counts a lock request that ended without a grant.
    pub(crate) fn count_refusal(&self, mode: Mode, refused: &Refused) {
        self.recorder
            .counter(&names::ACQUISITIONS, &[mode_label(mode), refused_label(refused)])
            .increment(1);
    }

    /// Counts a refused try-lock request in the per-prefix metrics.
    pub(crate) fn count_refused_try(&self, key: &str, reason: RefusedReason, cause: Option<&Cause>) {
        let is_frozen = matches!(cause, Some(Cause::Frozen(_)));
        self.prefixes.count_refusal(key, reason, is_frozen);
    }

    pub fn count_unlock(&self, reply: &UnlockReply) {
        let [released, cancelled, already_released, not_found, lock_by_other] = &self.unlocks;
        let counter = match reply {
            // The first attempt of a repeated unlock was already counted as `released`.
            UnlockReply::Released(Released {
                is_repetition: true, ..
            }) => already_released,
            UnlockReply::Released(_) => released,
            UnlockReply::Cancelled => cancelled,
            UnlockReply::AlreadyReleased { .. } => already_released,
            UnlockReply::NotFound => not_found,
            UnlockReply::LockByOther => lock_by_other,
        };
        counter.increment(1);
    }

    pub fn count_renewal(&self, outcome: Renewal) {
        let [renewed, not_held, invalid_ttl] = &self.renewals;
        let counter = match outcome {
            Renewal::Renewed => renewed,
            Renewal::NotHeld => not_held,
            Renewal::InvalidTtl => invalid_ttl,
        };
        counter.increment(1);
    }

    /// Call this when a grant is sent to its client. If the end of another lock made the grant possible, it records the
    /// time since that unlock arrived, or that lock was lost.
    pub fn record_handoff(&self, shard: u32, ticket: TicketId) {
        if let Some(since) = self.handoffs.remove(shard, ticket) {
            self.handoff.record(self.clock.now().since(since));
        }
    }

    pub fn stream_opened(&self, rpc: Rpc) {
        if let Some(gauge) = self.stream_gauge(rpc) {
            gauge.increment(1.0);
        }
    }

    pub fn stream_closed(&self, rpc: Rpc) {
        if let Some(gauge) = self.stream_gauge(rpc) {
            gauge.decrement(1.0);
        }
    }

    /// Sets the number of open connections.
    pub fn set_connections(&self, count: usize) {
        self.connections.set(gauge_value_of_size(count));
    }

    /// Counts a connection that was closed because too many are open.
    pub fn count_refused_connection(&self) {
        self.connections_refused.increment(1);
    }

    /// Logs any rejection summaries that are due, refills the statistics' sampling budgets, and samples the activity
    /// for the web UI's charts if due. Call this twice a second.
    pub(crate) fn tick(&self) {
        self.refusal_summary.flush(self.clock.now(), false);
        self.statistics.refill();
        if self.is_enabled {
            self.activity.lock().sample(self.clock.now(), || self.counts());
        }
    }

    /// Returns the activity in each interval of the last hour. The list is empty if metrics are disabled.
    pub(crate) fn activity(&self) -> Vec<(Duration, Counts)> {
        self.activity.lock().intervals(self.clock.now(), self.counts())
    }

    fn counts(&self) -> Counts {
        let holds = self.recorder.histogram_total(&names::HOLD);
        let grants_by_mode = self.modes().map(|(_, series)| series.granted.load(Ordering::Relaxed));
        let waits = self.recorder.histogram_total(&names::WAIT);
        Counts {
            grants: grants_by_mode.iter().sum(),
            contended: waits.count,
            holds: holds.count,
            held_seconds: holds.sum,
        }
    }

    fn modes(&self) -> [(&'static str, &ModeSeries); 3] {
        [
            ("exclusive", &self.exclusive),
            ("shared", &self.shared),
            ("permits", &self.permits),
        ]
    }

    /// Returns all metrics in the text format of Prometheus.
    #[must_use]
    pub fn render(&self, service: &Service) -> String {
        let of_prefixes = Recorder::new(self.is_enabled);
        let census = self.prefixes.report(service, &of_prefixes);
        self.recorder.remove_unused_histograms(&names::PREFIX_WAIT);
        self.recorder.remove_unused_histograms(&names::PREFIX_HOLD);

        self.update_gauges(service, &census);
        self.recorder.render() + &of_prefixes.render() + &self.render_descriptions(service)
    }

    /// Renders the series whose label values can change at runtime. Each call uses a new recorder, because a recorder
    /// never drops a series and would keep reporting stale ones.
    fn render_descriptions(&self, service: &Service) -> String {
        let recorder = Recorder::new(self.is_enabled);
        let store = service.store();
        recorder
            .gauge(&names::STORE_INFO, &[store.info().name, store.status().durability])
            .set(1.0);
        let store_id = format!("{:032x}", u128::from_be_bytes(store.info().id));
        recorder.gauge(&names::STORE_ID_INFO, &[&store_id]).set(1.0);

        for job in service.monitored_jobs() {
            let labels = [&*job.key];
            let success = gauge_value(job.last_success.unwrap_or_default());
            let failure = gauge_value(job.last_failure.unwrap_or_default());
            recorder.gauge(&names::JOB_SUCCESS, &labels).set(success);
            recorder.gauge(&names::JOB_FAILURE, &labels).set(failure);
            recorder
                .gauge(&names::JOB_OVERDUE, &labels)
                .set(f64::from(job.is_overdue));
        }

        let warnings = service.warnings();
        for kind in WarningKind::ALL {
            let applies = warnings.iter().any(|warning| warning.kind == kind);
            recorder.gauge(&names::WARNING, &[kind.name()]).set(f64::from(applies));
        }
        if let Some(expiry) = service.certificate_expiry() {
            recorder.gauge(&names::CERTIFICATE_EXPIRY, &[]).set(expiry as f64);
        }
        for (issuer, fetched) in &*self.key_fetch_times.lock() {
            let age = unix_seconds().saturating_sub(*fetched);
            recorder.gauge(&names::ISSUER_KEYS_AGE, &[issuer]).set(gauge_value(age));
        }

        if service.active_for().is_some() {
            let standbys = service.other_servers().into_iter();
            for standby in standbys.filter(|standby| standby.state != ServerState::Unknown) {
                let is_ready = standby.state == ServerState::Standby;
                recorder
                    .gauge(&names::STANDBY_READY, &[&standby.host])
                    .set(f64::from(is_ready));
            }
        }
        if let Some(url) = &service.config().page_url
            && service.active_for().is_some()
        {
            recorder.gauge(&names::PAGE_INFO, &[url]).set(1.0);
        }

        let moving = recorder.gauge(&names::MOVING_PREFIXES, &[]);
        let Some(partition) = store.info().partition() else {
            return recorder.render();
        };
        recorder.gauge(&names::PARTITION_INFO, &[partition.name()]).set(1.0);
        // Skip this on a standby, whose copy of the assignment may be stale.
        if service.active_for().is_some() {
            let assignment = &partition.known().assignment;
            let prefixes_of = |name: &str| {
                let server = assignment.addresses.get(name).and_then(|addresses| addresses.first());
                recorder.gauge(&names::PARTITION_PREFIXES, &[name, server.map_or("", String::as_str)])
            };
            prefixes_of(partition.name()).set(0.0);
            for owner in assignment.prefixes.values() {
                prefixes_of(&owner.partition).increment(1.0);
                if owner.moving_to.is_some() && owner.partition == partition.name() {
                    moving.increment(1.0);
                }
            }
        }
        recorder.render()
    }

    /// Updates the gauges that depend on the current state of the service.
    fn update_gauges(&self, service: &Service, census: &Census) {
        self.record_instant_commits();
        for (mode, series) in self.modes() {
            let counter = self.recorder.counter(&names::ACQUISITIONS, &[mode, "granted"]);
            counter.absolute(series.granted.load(Ordering::Relaxed));
        }

        let mut keys = 0;
        let mut holders = 0;
        let mut waiters = 0;
        for (shard, totals) in service.totals().into_iter().enumerate() {
            let shard = shard.to_string();
            self.recorder
                .gauge(&names::SHARD_TICKETS, &[&shard, "holding"])
                .set(gauge_value(totals.holders));
            self.recorder
                .gauge(&names::SHARD_TICKETS, &[&shard, "waiting"])
                .set(gauge_value(totals.waiters));
            keys += totals.keys;
            holders += totals.holders;
            waiters += totals.waiters;
        }
        self.recorder.gauge(&names::KEYS, &[]).set(gauge_value(keys));
        self.recorder.gauge(&names::HOLDERS, &[]).set(gauge_value(holders));
        self.recorder.gauge(&names::WAITERS, &[]).set(gauge_value(waiters));

        let limits = service.config().history;
        let ids = service.job_census().map(|census| census.ids()).unwrap_or_default();
        self.recorder.gauge(&names::JOB_IDS, &[]).set(ids.total as f64);
        let protected = limits.protected(ids) as f64 / limits.ids_max as f64;
        self.recorder.gauge(&names::PROTECTED_JOB_IDS, &[]).set(protected);

        self.recorder
            .gauge(&names::READY, &[])
            .set(if service.ready().is_ok() { 1.0 } else { 0.0 });
        let is_active = service.active_for().is_some();
        self.recorder
            .gauge(&names::ACTIVE, &[])
            .set(if is_active { 1.0 } else { 0.0 });

        self.recorder.gauge(&names::OLDEST_HOLD, &[]).set(census.oldest_hold);
        self.recorder.gauge(&names::OLDEST_WAIT, &[]).set(census.oldest_wait);
        self.recorder
            .gauge(&names::OLDEST_DEADLOCK, &[])
            .set(service.oldest_deadlock());
        let last_failure = gauge_value(service.last_job_failure());
        self.recorder.gauge(&names::LAST_FAILED_RUN, &[]).set(last_failure);
        let last_stop = gauge_value(service.last_job_stop());
        self.recorder.gauge(&names::LAST_STOPPED_RUN, &[]).set(last_stop);
        let freezes = service.freeze_count();
        self.recorder
            .gauge(&names::FREEZES, &[])
            .set(gauge_value_of_size(freezes));
        self.recorder
            .gauge(&names::FROZEN_WAITERS, &[])
            .set(gauge_value(census.frozen_waiters));
        let paused_for = service.paused_for().unwrap_or_default();
        self.recorder
            .gauge(&names::GRANTS_PAUSED, &[])
            .set(paused_for.as_secs_f64());

        #[cfg(feature = "cli")]
        self.recorder
            .counter(&names::LOG_LINES_DROPPED, &[])
            .absolute(logging::dropped_lines());
        self.recorder.collect_process();

        let store = service.store();
        let status = store.status();
        let accepts = if status.is_full { 0.0 } else { 1.0 };
        self.recorder.gauge(&names::ACCEPTS_NEW_LOCKS, &[]).set(accepts);
        if let Some(free) = store.free_bytes() {
            self.recorder
                .gauge(&names::STORE_FREE, &[])
                .set(gauge_value_of_bytes(free));
        }
        self.recorder
            .gauge(&names::STORE_USED, &[])
            .set(gauge_value_of_bytes(status.used_bytes));
        self.recorder
            .counter(&names::STORE_REPEATED_WRITES, &[])
            .absolute(status.repeated_writes);
        self.recorder
            .counter(&names::STORE_LOSSES, &[])
            .absolute(status.rollbacks);
    }

    /// Moves the commits counted in `instant_commits` into the commit histograms.
    fn record_instant_commits(&self) {
        for (commits, changes) in self.instant_commits.iter().zip(0_u32..) {
            let count = usize::try_from(commits.swap(0, Ordering::Relaxed)).unwrap_or(usize::MAX);
            if count > 0 {
                self.commit.record_many(0.0, count);
                self.commit_changes.record_many(f64::from(changes), count);
            }
        }
    }

    fn stream_gauge(&self, rpc: Rpc) -> Option<&Gauge> {
        match rpc {
            Rpc::Lock => Some(&self.lock_streams),
            Rpc::WatchLocks => Some(&self.watch_streams),
            Rpc::Session => Some(&self.session_streams),
            _ => None,
        }
    }

    fn mode_series(&self, mode: Mode) -> &ModeSeries {
        match mode {
            Mode::Exclusive => &self.exclusive,
            Mode::Shared => &self.shared,
            Mode::Permits { .. } => &self.permits,
        }
    }
}
