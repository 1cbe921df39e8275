//! Renewals and heartbeats. If failover is impossible, most of them are answered without queueing a step, so they do
//! not wait for the commits of other locks (T10).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ticketlock_core::Shard;
use ticketlock_core::command::{Command, Renew, Reply};
use ticketlock_core::output::Step;
use ticketlock_core::types::{StreamId, Time};

use super::admission::Priority;
use super::commit_queue::{AfterCommit, CommittedReply};
use super::event_queue::PendingHeartbeat;
use super::state::{OpenShard, ShardFailure, ShardRunner, ShardState, panic_message};
use crate::status::ApiError;
use crate::sync::Mutex;

/// How long a heartbeat waits for the renewals that need a commit, if the store is not shared. A heartbeat has a single
/// response, so these renewals delay it for all of the session's other locks too.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_millis(100);

impl ShardRunner {
    /// Renews a lease. `reply` is called as in [`call`](Self::call), but possibly before earlier steps are released.
    pub(in crate::service) fn renew(
        self: &Arc<Self>,
        renew: Renew,
        reply: impl FnOnce(Result<Reply, ApiError>) + Send + 'static,
    ) {
        // These cases need a commit: to verify that no other server has taken over (J1), or to persist the detach.
        if self.context.is_shared || renew.detaches {
            return self.call(Command::Renew(renew), reply);
        }

        let mut state = self.state.lock();
        let now = self.catch_up_with_timers(&mut state);
        let left = self.without_step(&mut state, |rules, pending| rules.renew_at_once(&renew, now, pending));
        if left.is_some() {
            reply(Ok(Reply::Renew(left)));
        } else if let Err(error) = self.admit(&mut state, Priority::High) {
            reply(Err(error));
        } else {
            let then = AfterCommit::reply(|result| reply(result.map(|(value, _position)| value)));
            self.apply(&mut state, Command::Renew(renew), then);
        }
        self.advance(state);
    }

    /// Renews those of a session's lock requests that hold a lock, and adds the results to `heartbeat`. `requests` has
    /// the stream and the call ID of each.
    ///
    /// Invariant: clients count an unlisted lock as renewed, so every request that the shard no longer serves is listed.
    pub(in crate::service) fn heartbeat(
        self: &Arc<Self>,
        requests: impl Iterator<Item = (StreamId, u64)>,
        heartbeat: &Arc<PendingHeartbeat>,
    ) {
        let mut state = self.state.lock();
        let now = self.catch_up_with_timers(&mut state);
        let mut calls = Vec::new();
        let mut renewals = Vec::new();
        for (stream, call) in requests {
            let Some(subscriber) = state.subscribers.get(&stream) else {
                heartbeat.add_result(call, Duration::ZERO, None);
                continue;
            };
            let Some((hold, spec)) = subscriber.renewable() else {
                // Report an unsent grant as not renewed. Its `as_of` will predate this heartbeat, so the client would
                // otherwise assume that the heartbeat renewed the lock (J4).
                if subscriber.has_unsent_grant() {
                    heartbeat.add_result(call, Duration::ZERO, None);
                }
                continue;
            };
            let renew = Renew {
                key: Arc::clone(&spec.key),
                owner: Arc::clone(&spec.owner),
                token: hold.token,
                ttl: None,
                detaches: false,
            };

            if !self.context.is_shared
                && let Some(left) = self.without_step(&mut state, |rules, pending| {
                    rules.heartbeat_at_once(&renew, now, pending)
                })
            {
                heartbeat.add_result(call, hold.ttl, Some(left));
            } else {
                calls.push((call, hold.ttl));
                renewals.push(renew);
            }
        }
        if renewals.is_empty() {
            return self.advance(state);
        }

        let waiting = Arc::new(WaitingLocks {
            calls,
            heartbeat: Mutex::new(Some(Arc::clone(heartbeat))),
        });
        let unreleased = Arc::downgrade(&waiting);
        let then = AfterCommit::reply(move |result: CommittedReply<Reply>| match result {
            Ok((Reply::Heartbeat(leases), _)) => waiting.report(&leases),
            _ => waiting.report(&[]),
        });
        self.apply(&mut state, Command::Heartbeat(renewals), then);
        self.advance(state);
        if !self.context.is_shared && unreleased.strong_count() > 0 {
            self.limit_wait(unreleased);
        }
    }

    /// Reports locks as not renewed if their step is not released within [`HEARTBEAT_WAIT_MAX`].
    fn limit_wait(&self, unreleased: Weak<WaitingLocks>) {
        let clock = self.context.clock;
        self.context.spawn(async move {
            clock.sleep(HEARTBEAT_WAIT_MAX).await;
            if let Some(waiting) = unreleased.upgrade() {
                waiting.report(&[]);
            }
        });
    }

    /// Fires the timers that are due, as every step does first. Returns the current time afterwards.
    fn catch_up_with_timers(self: &Arc<Self>, state: &mut ShardState) -> Time {
        let now = self.context.clock.now();
        let deadline = state.open().ok().and_then(|open| open.rules.next_deadline());
        if deadline.is_none_or(|deadline| deadline > now) {
            return now;
        }
        self.add_timer_step(state);
        self.context.clock.now()
    }

    /// Tries a renewal without queueing a step, by calling `renew` with the state machine and the pending steps.
    /// Returns `None` if `renew` does, or if the shard is not open or the state machine panics.
    fn without_step(
        self: &Arc<Self>,
        state: &mut ShardState,
        renew: impl FnOnce(&mut Shard, &Step) -> Option<Duration>,
    ) -> Option<Duration> {
        let OpenShard { rules, queue, .. } = state.open().ok()?;
        match catch_unwind(AssertUnwindSafe(|| renew(rules, &queue.output))) {
            Ok(left) => left,
            Err(panic) => {
                self.fail(state, &ShardFailure::Panic(panic_message(&*panic)));
                None
            }
        }
    }
}

/// The locks in a heartbeat whose renewals are waiting for their shard to commit a step.
struct WaitingLocks {
    /// Each lock's call ID, and the lease that the client assumes for it.
    calls: Vec<(u64, Duration)>,
    /// Taken by the first `report`, so that only the commit or the timeout counts, whichever comes first.
    heartbeat: Mutex<Option<Arc<PendingHeartbeat>>>,
}

impl WaitingLocks {
    /// Adds the new leases to the heartbeat's result. `leases` is in the same order as `calls`, and a lock without a
    /// lease counts as not renewed.
    fn report(&self, leases: &[Option<Duration>]) {
        let Some(heartbeat) = self.heartbeat.lock().take() else {
            return;
        };
        for (index, &(call, known_ttl)) in self.calls.iter().enumerate() {
            heartbeat.add_result(call, known_ttl, leases.get(index).copied().flatten());
        }
    }
}
