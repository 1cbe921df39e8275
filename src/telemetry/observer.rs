//! Counts and logs the events of the service.
//!
//! The service calls this observer with a shard's mutex held, so it must return quickly. Frequent events are logged at
//! `debug`, and events that matter to operators at `info` or above.

use std::time::Duration;

use ticketlock_core::cause::Cause;
use ticketlock_core::job::{DAY_SECONDS, ForgottenId, Run};
use ticketlock_core::output::{KeyEvent, KeyEventKind};
use ticketlock_core::types::{LockSpec, LostReason, OutcomeStatus, RefusedReason, TicketId, Time};
use tracing::{debug, error, info, warn};

use super::histograms::gauge_value_of_size;
use super::labels::{mode_label, refused_label};
use super::{Telemetry, names};
use crate::service::Observer;
use crate::store::StoreError;
use crate::sync::{AtomicU64, DashMap, Ordering};
use crate::system::clock::rfc3339;

impl Observer for Telemetry {
    fn key_changed(&self, shard: u32, key_event: &KeyEvent, arrived: Time) {
        if self.is_enabled {
            self.count_key_event(shard, key_event, arrived);
        }
        self.statistics.key_changed(key_event);
        self.slow_log.key_changed(key_event);

        let is_logged = match &key_event.kind {
            KeyEventKind::Lost { reason, .. } => {
                matches!(reason, LostReason::Revoked { .. }) || self.losses_log.admits(self.clock.now())
            }
            KeyEventKind::Withdrawn => self.losses_log.admits(self.clock.now()),
            _ => tracing::enabled!(tracing::Level::DEBUG),
        };
        if is_logged {
            log_key_event(key_event);
        }
    }

    fn would_wait(&self, key: &str, cause: Option<&Cause>) {
        self.count_refused_try(key, RefusedReason::WouldWait, cause);
    }

    fn run_ended(&self, run: &Run) {
        let outcome = match run.end.outcome.status {
            _ if run.end.reason.is_some() => "lost",
            _ if run.is_stopped => "stopped",
            OutcomeStatus::Success => "success",
            OutcomeStatus::Failure => "failure",
            OutcomeStatus::Unspecified | OutcomeStatus::Lost => "unspecified",
        };
        self.recorder.counter(&names::RUNS, &[outcome]).increment(1);
        if run.is_failure() {
            self.prefixes.current().series_of(&run.spec.key).count_failed_run();
        }

        let message = match outcome {
            "failure" => "job failed",
            "stopped" => "job stopped",
            _ => return,
        };
        if self.losses_log.admits(self.clock.now()) {
            let key = &*run.spec.key;
            let owner = &*run.spec.owner;
            let note = &*run.end.outcome.note;
            let (client, metadata) = client_and_metadata(&run.spec);
            info!(
                key,
                owner,
                client,
                metadata,
                once = run.job.once.as_deref(),
                note,
                "{message}"
            );
        }
    }

    /// Only an ID that lost its protection early causes a warning, because recurring jobs eventually fill any limit.
    fn id_forgotten(&self, id: &ForgottenId) {
        self.recorder.counter(&names::FORGOTTEN_JOB_IDS, &[]).increment(1);
        let head = id.run.head();
        let Some(idle_seconds) = id.idle_seconds else {
            if self.forgetting_log.admits(self.clock.now()) {
                info!(
                    key = head.key,
                    once = head.id,
                    succeeded = rfc3339(id.run.unix_seconds),
                    "--remembered-ids-max reached; evicted an unprotected job ID, so the job can run again"
                );
            }
            return;
        };

        self.recorder.counter(&names::FORGOTTEN_JOB_KEYS, &[]).increment(1);
        if idle_seconds < DAY_SECONDS {
            self.recorder
                .counter(&names::FORGOTTEN_RECENT_JOB_IDS, &[])
                .increment(1);
        }
        if self.recent_ids_log.admits(self.clock.now()) {
            warn!(
                key = head.key,
                once = head.id,
                succeeded = rfc3339(id.run.unix_seconds),
                "--remembered-ids-max reached with too many one-off keys; evicted this key's only job ID early, so the \
                 job can run again"
            );
        }
    }

    fn failure_recorded(&self, run: &Run) {
        self.prefixes
            .current()
            .series_of(&run.spec.key)
            .note_failure_at(run.unix_seconds);
    }

    fn committed(&self, _shard: u32, took: Duration, changes: usize) {
        if !self.is_enabled {
            return;
        }
        if took.is_zero()
            && let Some(count) = self.instant_commits.get(changes)
        {
            count.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.commit.record(took);
        self.commit_changes.record(gauge_value_of_size(changes));
    }

    fn store_failed(&self, shard: u32, failure: &StoreError) {
        let kind = match failure {
            // Another server has taken over, which is no failure of the store.
            StoreError::NotActive => return,
            StoreError::Fenced => "fenced",
            StoreError::Unavailable(_) => "unavailable",
            StoreError::Unknown(_) => "unknown",
            StoreError::Corrupt(_) => "corrupt",
        };
        self.recorder.counter(&names::STORE_FAILURES, &[kind]).increment(1);
        if self.shard_outage.add_failure(shard, failure, self.clock.now()) {
            warn!(shard, kind, error = %failure, "store operation failed; the affected shards are unavailable");
        }
    }

    fn became_active(&self) {
        self.recorder.counter(&names::TAKEOVERS, &[]).increment(1);
        self.shard_outage.clear();
        // Log the pending `NOT_ACTIVE` summary now. Logged later, it would suggest that this server is a standby again.
        self.flush_log();
    }

    fn panicked(&self, shard: u32, message: &str) {
        self.panics.increment(1);
        error!(
            shard,
            message, "internal error; reloading the shard from the store. Please report this bug"
        );
    }

    fn opened(&self, shard: u32, epoch: u64, took: Duration) {
        self.recovery.record(took);
        debug!(shard, epoch, took_ms = millis(took), "shard opened");
        if let Some(duration) = self.shard_outage.add_recovery(shard, self.clock.now()) {
            info!(?duration, "store recovered; all shards are available again");
        }
    }
}

/// Bound: log lines per second for one type of event, because thousands of locks can be lost at once.
#[derive(Default)]
pub(super) struct LogLimit {
    /// The current second of the server's clock.
    second: AtomicU64,
    /// The number of lines in this second, including those that were left out.
    lines: AtomicU64,
}

impl LogLimit {
    const LINES_PER_SECOND: u64 = 50;

    /// Returns true if another line may be written now. At the start of a second, concurrent threads may admit a few
    /// lines too many.
    pub(super) fn admits(&self, now: Time) -> bool {
        let second = now.0 / 1_000_000_000;
        if self.second.swap(second, Ordering::Relaxed) != second {
            let before = self.lines.swap(0, Ordering::Relaxed);
            if before > Self::LINES_PER_SECOND {
                let left_out = before - Self::LINES_PER_SECOND;
                warn!(
                    left_out,
                    "log rate limit reached; omitted lines about lost locks, rejected requests or jobs"
                );
            }
        }
        self.lines.fetch_add(1, Ordering::Relaxed) < Self::LINES_PER_SECOND
    }
}

/// Handoffs in progress: grants that were made possible by the end of another hold and have not been sent yet. Each has
/// the time at which that hold ended.
#[derive(Default)]
pub(super) struct Handoffs {
    times: DashMap<(u32, TicketId), Time>,
    /// The number of entries in `times`, so that uncontended locks can skip the map lookup.
    count: AtomicU64,
}

impl Handoffs {
    fn insert(&self, shard: u32, ticket: TicketId, time: Time) {
        self.count.fetch_add(1, Ordering::Relaxed);
        if self.times.insert((shard, ticket), time).is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Removes a ticket's entry and returns its start time. Call it only after the observer has seen the ticket's
    /// grant.
    pub(super) fn remove(&self, shard: u32, ticket: TicketId) -> Option<Time> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let (_, time) = self.times.remove(&(shard, ticket))?;
        self.count.fetch_sub(1, Ordering::Relaxed);
        Some(time)
    }
}

impl Telemetry {
    fn count_key_event(&self, shard: u32, key_event: &KeyEvent, arrived: Time) {
        let series = self.mode_series(key_event.spec.mode);
        let prefixes = self.prefixes.current();
        let prefix = prefixes.series_of(&key_event.spec.key);
        match &key_event.kind {
            KeyEventKind::Queued => {}
            KeyEventKind::Granted { waited, handoff } => {
                series.granted.fetch_add(1, Ordering::Relaxed);
                prefix.count_grant();
                if let Some(waited) = waited {
                    series.wait.record(*waited);
                    series.contended.increment(1);
                    prefix.wait.record(*waited);
                }
                if *handoff {
                    // Bound: the entry is removed when the grant is sent, or when the lock ends.
                    self.handoffs.insert(shard, key_event.ticket, arrived);
                }
            }
            KeyEventKind::Released { held, .. } => {
                series.hold.record(*held);
                prefix.hold.record(*held);
                self.handoffs.remove(shard, key_event.ticket);
            }
            KeyEventKind::Lost { reason, held } => {
                series.hold.record(*held);
                prefix.hold.record(*held);
                prefix.count_loss(lost_label(reason));
                self.recorder
                    .counter(&names::LOSSES, &[lost_label(reason)])
                    .increment(1);
                self.handoffs.remove(shard, key_event.ticket);
            }
            KeyEventKind::Left {
                refused, was_frozen, ..
            } => {
                self.count_refusal(key_event.spec.mode, refused);
                self.prefixes
                    .count_refusal(&key_event.spec.key, refused.reason, *was_frozen);
            }
            KeyEventKind::Withdrawn => {
                self.handoffs.remove(shard, key_event.ticket);
            }
        }
    }
}

fn log_key_event(key_event: &KeyEvent) {
    let key = &*key_event.spec.key;
    let owner = &*key_event.spec.owner;
    let waiters = key_event.waiters;
    let ticket = key_event.ticket.0;
    let mode = mode_label(key_event.spec.mode);
    let token = key_event.token.unwrap_or_default().0;

    match &key_event.kind {
        KeyEventKind::Queued => debug!(key, owner, mode, ticket, waiters, "lock queued"),
        KeyEventKind::Granted { waited, .. } => {
            let waited_ms = millis(waited.unwrap_or_default());
            debug!(key, owner, mode, ticket, token, waited_ms, waiters, "lock acquired");
        }
        KeyEventKind::Released { held, .. } => {
            debug!(
                key,
                owner,
                mode,
                ticket,
                token,
                held_ms = millis(*held),
                waiters,
                "lock released"
            );
        }
        KeyEventKind::Lost { reason, held } => log_loss(key_event, reason, millis(*held)),
        KeyEventKind::Left { refused, .. } => {
            debug!(
                key,
                owner,
                mode,
                ticket,
                reason = refused_label(refused),
                waiters,
                "waiter left"
            );
        }
        KeyEventKind::Withdrawn => {
            let (client, metadata) = client_and_metadata(&key_event.spec);
            info!(
                key,
                owner, client, metadata, mode, ticket, token, waiters, "grant withdrawn"
            );
        }
    }
}

/// Logs a lost lock. A revocation is logged at `warn` with the operator and reason, and other losses at `info`.
fn log_loss(key_event: &KeyEvent, reason: &LostReason, held_ms: u64) {
    let key = &*key_event.spec.key;
    let owner = &*key_event.spec.owner;
    let waiters = key_event.waiters;
    let (client, metadata) = client_and_metadata(&key_event.spec);
    let mode = mode_label(key_event.spec.mode);
    let ticket = key_event.ticket.0;
    let token = key_event.token.unwrap_or_default().0;
    if let LostReason::Revoked { by, message } = reason {
        let by: &str = by;
        let reason: &str = message;
        warn!(
            key,
            owner, client, metadata, mode, ticket, token, by, reason, held_ms, waiters, "lock revoked"
        );
    } else {
        let reason = lost_label(reason);
        info!(
            key,
            owner, client, metadata, mode, ticket, token, reason, held_ms, waiters, "lock lost"
        );
    }
}

/// Returns the address of a client and its metadata, which by default is host, process id and command.
fn client_and_metadata(spec: &LockSpec) -> (&str, String) {
    let pairs = spec.metadata.iter().map(|(name, value)| format!("{name}={value}"));
    let metadata = pairs.collect::<Vec<_>>().join(" ");
    let fallback = if spec.is_manual { "operator" } else { "unknown" };
    (spec.client.as_deref().unwrap_or(fallback), metadata)
}

fn lost_label(reason: &LostReason) -> &'static str {
    match reason {
        LostReason::Expired => "expired",
        LostReason::Disconnected => "disconnected",
        LostReason::Revoked { .. } => "revoked",
        LostReason::MaxHold => "max_hold",
        LostReason::NotAcked => "not_acked",
    }
}

pub(super) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
