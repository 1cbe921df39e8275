//! Loads a shard from the store at startup and after a failure, and closes it at shutdown.
//!
//! If a commit fails or its outcome is unknown, the server discards the shard's in-memory state and reacquires the
//! shard from the store, which fences off all earlier writers. It then rebuilds the state from the persisted records.
//! Open lock streams are reattached to their tickets transparently.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Shard;
use ticketlock_core::command::Reply;
use ticketlock_core::recovery::{GrantPause, Loss};
use ticketlock_core::types::{LockSpec, StreamId, Time, Token};
use ticketlock_core::{Config, Recovery};

use super::commit_queue::{AfterCommit, CommitQueue};
use super::state::{HighestSeen, OpenShard, ShardFailure, ShardPhase, ShardRunner, ShardState, panic_message};
use super::subscriber::Subscriber;
use super::watcher::HistoryPosition;
use crate::status::ApiError;
use crate::store::{AcquiredShard, Role, StoreError};
use crate::system::clock::{ManualEnd, unix_time};

/// How far the ticket and token counter jumps ahead if the store has lost committed changes.
const MARK_JUMP: u64 = 1 << 20;
/// How many times startup tries to acquire a shard while the outcome is unknown. A retry can succeed if, for example, a
/// full disk has free space again.
const START_ATTEMPTS: usize = 3;

impl ShardRunner {
    /// Acquires and opens the shard when the server starts.
    pub(in crate::service) async fn open_at_start(self: &Arc<Self>) -> Result<(), StoreError> {
        let mut result = self.acquire_and_open().await;
        for _ in 1..START_ATTEMPTS {
            if !matches!(result, Err(StoreError::Unknown(_))) {
                break;
            }
            result = self.acquire_and_open().await;
        }
        result
    }

    async fn acquire_and_open(self: &Arc<Self>) -> Result<(), StoreError> {
        let acquired = self.context.store.acquire(self.number).await?;
        let Some(failover) = &self.context.failover else {
            return self.open(acquired);
        };

        // Opening the shards of a large store occupies every worker, which stops the regular heartbeats. On a slow host,
        // the journal would then be silent for long enough to cause another failover.
        let _opening = failover.open_shard();
        self.context.store.heartbeat();
        self.open(acquired)
    }

    /// Reacquires and opens the shard after a failure. Retries with backoff until it succeeds or the service shuts
    /// down.
    pub(in crate::service) async fn reopen(self: Arc<Self>, mut failures: u32) {
        loop {
            self.context.clock.sleep(self.retry_delay(failures)).await;
            if self.context.is_closed() {
                return;
            }
            let Err(error) = self.acquire_and_open().await else {
                return self.context.hold_may_end.notify_one();
            };

            failures = failures.saturating_add(1);
            let mut state = self.state.lock();
            state.failures = failures;
            if let ShardPhase::Recovering { error: reply, .. } = &mut state.phase {
                // On a standby, the next attempt blocks until this server becomes active. Until then, redirect clients
                // to the active server.
                *reply = match self.context.store.info().role().map(|role| role.borrow().clone()) {
                    Some(Role::Standby { active_address }) => self.context.standby_error(active_address),
                    _ => ApiError::from(&error),
                };
            }
            drop(state);
            self.context.hold_may_end.notify_one();

            // A standby that shuts down closes its store while its shards are still waiting to be acquired. Do not
            // report that as a failure.
            if !self.context.is_draining() {
                self.context.observer.store_failed(self.number, &error);
            }
        }
    }

    /// Returns the delay before the next attempt: none after the first failure, then exponential backoff with jitter.
    fn retry_delay(&self, failures: u32) -> Duration {
        if failures < 2 {
            return Duration::ZERO;
        }
        let config = &self.context.config;
        let doublings = (failures - 2).min(16);
        let delay = config.shard_retry_min.saturating_mul(1 << doublings);
        self.context.ids.jitter(delay.min(config.shard_retry_max))
    }

    /// Opens the shard with the records from the store.
    fn open(self: &Arc<Self>, mut acquired: AcquiredShard) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let ShardPhase::Recovering { since, .. } = state.phase else {
            return Ok(());
        };
        self.check_records(&mut state, &mut acquired)?;

        let now = self.context.clock.now();
        let config = self.rules_config();
        let recovery = Recovery {
            now,
            unix_time: unix_time(),
            manual_time_left: time_left_by_wall_clock,
            on_conflict: log_conflicting_holder,
            pause: self.grant_pause(),
        };
        let recovered = catch_unwind(AssertUnwindSafe(|| Shard::recover(config, acquired.records, recovery)));
        let rules = recovered.map_err(|panic| {
            let message = panic_message(&*panic);
            self.context.observer.panicked(self.number, &message);
            StoreError::Unknown(format!("panic during shard recovery: {message}"))
        })?;

        for runs in rules.jobs().runs_below("") {
            let failure = runs.iter().rfind(|run| run.is_failure);
            let stop = runs.iter().rfind(|run| run.is_stopped);
            for run in failure.into_iter().chain(stop) {
                self.context.note_run(&run.unpack());
            }
        }
        if rules.pending_revokes().next().is_some() {
            self.context.revoke_added.notify_one();
        }
        if rules.freezes().len() > 0 {
            self.context.freezes_changed.notify_one();
        }
        // All shards have the same freezes, so only the first one logs them.
        if self.number == 0 {
            for ended in rules.freezes().filter(|active| active.end <= now) {
                let prefix = &*ended.freeze.scope.prefix;
                tracing::warn!(
                    prefix,
                    "freeze expired during recovery because its end time has passed on the system clock"
                );
            }
        }

        state.phase = ShardPhase::Open(Box::new(OpenShard {
            rules,
            position: HistoryPosition {
                epoch: acquired.epoch,
                revision: 0,
            },
            queue: CommitQueue::new(),
            timer_deadline: Time::NEVER,
        }));
        self.reattach_streams(&mut state);
        for watcher in state.watchers.iter() {
            watcher.shard_opened(self.number);
        }

        self.context
            .observer
            .opened(self.number, acquired.epoch, now.since(since));
        self.advance(state);
        self.timer_wakeup.notify_one();
        Ok(())
    }

    /// Returns the configuration of this shard's state machine.
    fn rules_config(&self) -> Config {
        let server = &self.context.config;
        let limits = self.context.limits.load();
        let mut history = server.history.for_one_of(server.shards.get() as usize);
        history.has_identities = server.access.is_some();
        Config {
            hash_seed: self.context.ids.draw(),
            waiters_max: limits.waiters_per_key_max,
            claims_max: limits.claims_per_hold_max,
            history,
            // Persisting grants as already acked (G8) gains nothing with a shared store, where an ack waits for a
            // commit anyway (J1).
            presumes_acks: !self.context.is_shared,
            unsynced_lease_max: self.context.unsynced_lease_max,
            ..server.core.clone()
        }
    }

    /// Returns the pause with which the shard opens if the store may have lost steps (S2, S3).
    fn grant_pause(&self) -> Option<GrantPause> {
        let after_crash = self.context.pause.lock().map(|pause| GrantPause {
            end: pause.end,
            loss: Loss::Unsynced { lease_max: pause.bound },
        });
        let Some(stored) = self.context.store.pause() else {
            return after_crash;
        };

        // A restored file store can also crash, and must then wait for the later of both ends.
        let end = self.context.clock.now().after(stored.left);
        let end = after_crash.map_or(end, |pause| pause.end.max(end));
        let loss = if stored.is_after_restore {
            after_crash.map_or(Loss::Restore, |pause| pause.loss)
        } else {
            Loss::Rollback
        };
        Some(GrantPause { end, loss })
    }

    /// Checks whether the store has lost changes that this server committed, which could cause fencing tokens to be
    /// reused. Fails if the epoch did not increase. If the mark went backward, moves it past the highest one committed.
    fn check_records(&self, state: &mut ShardState, acquired: &mut AcquiredShard) -> Result<(), StoreError> {
        let HighestSeen { epoch, mark } = state.seen;
        if acquired.epoch <= epoch {
            return Err(StoreError::Corrupt(format!(
                "the store may have lost committed changes: a counter that increases each time the shard is loaded is \
                 now {}, but had already reached {epoch}",
                acquired.epoch
            )));
        }
        state.seen.epoch = acquired.epoch;
        if acquired.records.mark < mark {
            let shard = self.number;
            tracing::warn!(
                shard,
                mark = acquired.records.mark,
                seen = mark,
                "data loss: the store lost committed changes, so locks may have been lost; fencing tokens continue \
                 above the highest one issued"
            );
            acquired.records.mark = mark + MARK_JUMP;
        }
        Ok(())
    }

    /// Reattaches all open streams to their tickets, and detaches those that disconnected in the meantime. A stream
    /// whose ticket no longer exists ends with an error.
    fn reattach_streams(self: &Arc<Self>, state: &mut ShardState) {
        let mut streams: Vec<StreamId> = state.subscribers.keys().copied().collect();
        streams.sort_unstable();
        for stream in streams {
            let Some(subscriber) = state.subscribers.get(&stream) else {
                continue;
            };
            let Some(ticket) = subscriber.ticket else {
                continue;
            };
            let detach = subscriber.detached.map(|cause| subscriber.detach(ticket, cause));
            let command = subscriber.reattach(ticket);
            let Some(reply) = self.apply(state, command, AfterCommit::Nothing) else {
                return;
            };
            let has_ticket = *reply == Reply::Reattach(true);
            if let Some(detach) = detach {
                self.apply(state, detach, AfterCommit::RemoveSubscriber(stream));
            } else if !has_ticket && let Some(subscriber) = state.subscribers.remove(&stream) {
                subscriber.fail(ApiError::StoreUnavailable);
            }
        }
    }

    /// Discards the state machine and fails all queued steps. Then starts reacquiring the shard, unless it is closing.
    pub(super) fn fail(self: &Arc<Self>, state: &mut ShardState, failure: &ShardFailure) {
        let observer = &self.context.observer;
        let error = match failure {
            ShardFailure::Store(error) => {
                observer.store_failed(self.number, error);
                ApiError::from(error)
            }
            ShardFailure::NotActive(error) => error.clone(),
            ShardFailure::Panic(message) => {
                observer.panicked(self.number, message);
                ApiError::StoreUnavailable
            }
            // Not `Draining`, which tells the client that nothing changed: an in-flight commit may still succeed.
            ShardFailure::Closing => ApiError::StoreUnavailable,
        };

        let recovering = ShardPhase::Recovering {
            since: self.context.clock.now(),
            error: error.clone(),
        };
        let ShardPhase::Open(open) = std::mem::replace(&mut state.phase, recovering) else {
            return;
        };
        state.failures = state.failures.saturating_add(1);

        for watcher in state.watchers.iter() {
            watcher.shard_closed(self.number);
        }
        state
            .subscribers
            .retain(|_, subscriber| !subscriber.abandon_uncommitted());
        // The outcome is unknown: the store may have committed these steps, even if this server stepped down before it
        // got the result.
        for step in open.queue.steps {
            step.then.fail(error.clone().with_unknown_outcome());
        }

        if matches!(failure, ShardFailure::Closing) {
            state.phase = ShardPhase::Closed;
        } else {
            self.context.spawn(Arc::clone(self).reopen(state.failures));
        }
    }

    /// Starts a shutdown by ending all streams that do not hold a lock. If `keeps_tickets` is set, streams that end
    /// from now on are not detached, so their tickets stay in the store.
    pub(in crate::service) fn drain(&self, keeps_tickets: bool) {
        let mut state = self.state.lock();
        state.keeps_tickets = keeps_tickets;
        self.end_streams(&mut state, &ApiError::Draining, |subscriber| !subscriber.is_holding());
    }

    /// Ends every stream that matches the `ends` predicate with `error`. The outcome is reported as unknown: the
    /// tickets are not detached, so they may have been granted or may still be.
    fn end_streams(&self, state: &mut ShardState, error: &ApiError, ends: impl Fn(&Subscriber) -> bool) {
        let found = state.subscribers.iter().filter(|(_, subscriber)| ends(subscriber));
        let mut streams: Vec<StreamId> = found.map(|(stream, _)| *stream).collect();
        streams.sort_unstable();
        for stream in streams {
            if let Some(subscriber) = state.subscribers.remove(&stream) {
                subscriber.fail(error.clone().with_unknown_outcome());
            }
        }
    }

    /// Ends all streams and watches with `error`, including the streams of holders. The caller must then end all
    /// sessions, because they no longer answer heartbeats.
    fn end_all_streams(&self, state: &mut ShardState, error: &ApiError) {
        for subscriber in state.subscribers.values() {
            subscriber.stop_heartbeats();
        }
        self.end_streams(state, error, |_| true);
        for watcher in state.watchers.iter() {
            watcher.end(error.clone());
        }
    }

    /// Discards the shard's state and ends all streams, because this server is a standby. The shard reopens when the
    /// server becomes active. Tickets are not detached, so clients can resume their requests on the active server.
    pub(in crate::service) fn suspend(self: &Arc<Self>, error: &ApiError) {
        let mut state = self.state.lock();
        self.fail(&mut state, &ShardFailure::NotActive(error.clone()));
        if let ShardPhase::Recovering { error: reply, .. } = &mut state.phase {
            *reply = error.clone();
        }
        self.end_all_streams(&mut state, error);
    }

    /// A liveness check: acquires and releases the shard's mutex, so the caller blocks for as long as the shard is
    /// stuck.
    pub(in crate::service) fn check_responsive(&self) {
        drop(self.state.lock());
    }

    /// Ends all streams and watches.
    pub(in crate::service) fn stop_streams(&self) {
        self.end_all_streams(&mut self.state.lock(), &ApiError::Draining);
    }

    /// Waits until no commit is in flight.
    pub(in crate::service) async fn until_committed(&self) {
        loop {
            let committed = self.committed.notified();
            let is_committing = match &self.state.lock().phase {
                ShardPhase::Open(open) => open.queue.is_committing(),
                ShardPhase::Recovering { .. } | ShardPhase::Closed => false,
            };
            if !is_committing {
                return;
            }
            committed.await;
        }
    }

    /// Closes the shard permanently.
    pub(in crate::service) fn close(self: &Arc<Self>) {
        let mut state = self.state.lock();
        self.fail(&mut state, &ShardFailure::Closing);
        state.phase = ShardPhase::Closed;
        self.timer_wakeup.notify_one();
    }
}

/// Returns the time left on a manual hold according to the wall clock. Logs the result, because that clock may be
/// wrong.
fn time_left_by_wall_clock(spec: &LockSpec) -> Option<Duration> {
    let left = ManualEnd::time_left(&spec.metadata)?;
    let key = &*spec.key;
    let owner = &*spec.owner;
    if left.is_zero() {
        tracing::warn!(
            key,
            owner,
            "manual hold expired during recovery because its end time has passed on the system clock"
        );
    } else {
        let seconds = left.as_secs();
        tracing::info!(
            key,
            owner,
            seconds,
            "manual hold recovered; it will expire no later than its end time, as measured by the system clock"
        );
    }
    Some(left)
}

fn log_conflicting_holder(spec: &LockSpec, token: Token) {
    tracing::error!(
        key = &*spec.key,
        owner = &*spec.owner,
        token = token.0,
        "the store has conflicting holders of a key, so they may have run at the same time; they lose their locks, and \
         the key is blocked until their leases have expired"
    );
}
