//! Renewals and heartbeats. Unless another server can take over, most of them are answered without a step, so that they
//! do not wait for the commits of other locks (T10).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ticketlock_core::command::{Command, Renew, Reply};
use ticketlock_core::options::WithOptions;
use ticketlock_core::output::Step;
use ticketlock_core::types::{StreamId, Time};

use super::admission::Priority;
use super::commit_queue::{AfterCommit, CommittedReply};
use super::event_queue::PendingHeartbeat;
use super::state::{OpenShard, Rules, Shard, ShardFailure, ShardState, panic_message};
use crate::status::ApiError;
use crate::sync::Mutex;

/// The time for which a heartbeat waits for the locks that need a commit. It has only one answer, so all other locks of
/// the session wait, too.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_millis(100);

impl Shard {
    /// Renews a lease. `reply` is called as in [`call`](Self::call), but possibly before earlier steps are released.
    pub(in crate::service) fn renew(
        self: &Arc<Self>,
        renew: WithOptions<Renew>,
        reply: impl FnOnce(Result<Reply, ApiError>) + Send + 'static,
    ) {
        // The store has to confirm that no other server has taken over (J1), or to record the detach.
        if self.context.is_shared || renew.options.detaches {
            return self.call(renew.map(Command::Renew), reply);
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
            self.apply(&mut state, renew.map(Command::Renew), then);
        }
        self.advance(state);
    }

    /// Renews the locks of a session that these streams hold.
    pub(in crate::service) fn heartbeat(
        self: &Arc<Self>,
        streams: impl Iterator<Item = StreamId>,
        heartbeat: &Arc<PendingHeartbeat>,
    ) {
        let mut state = self.state.lock();
        let now = self.catch_up_with_timers(&mut state);
        let mut calls = Vec::new();
        let mut renewals = Vec::new();
        for stream in streams {
            let Some(subscriber) = state.subscribers.get(&stream) else {
                continue;
            };
            let Some((hold, spec)) = subscriber.renewable() else {
                // The grant will name an earlier message, so the client would take this heartbeat for a renewal (J4).
                if subscriber.has_unsent_grant() {
                    heartbeat.add_result(subscriber.call, Duration::ZERO, None);
                }
                continue;
            };
            let call = subscriber.call;
            let renew = Renew {
                key: Arc::clone(&spec.key),
                owner: Arc::clone(&spec.owner),
                token: hold.token,
                ttl: None,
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
        self.apply(&mut state, Command::Heartbeat(renewals).into(), then);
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

    /// Handles the timers that are due, as the start of each step does. Returns the time after that.
    fn catch_up_with_timers(self: &Arc<Self>, state: &mut ShardState) -> Time {
        let now = self.context.clock.now();
        let deadline = state.open().ok().and_then(|open| open.rules.next_deadline());
        if deadline.is_none_or(|deadline| deadline > now) {
            return now;
        }
        self.add_timer_step(state);
        self.context.clock.now()
    }

    /// Calls `renew` with the rules and the pending steps. Returns `None` if the shard is not open or the rules panic.
    fn without_step(
        self: &Arc<Self>,
        state: &mut ShardState,
        renew: impl FnOnce(&mut Rules, &Step) -> Option<Duration>,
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

/// The locks of a heartbeat that wait for a step of their shard.
struct WaitingLocks {
    /// The call of each lock, and the lease that its client assumes.
    calls: Vec<(u64, Duration)>,
    /// `None` after the first report.
    heartbeat: Mutex<Option<Arc<PendingHeartbeat>>>,
}

impl WaitingLocks {
    /// Adds the new leases to the heartbeat, in the order of the calls. Locks without one count as not renewed.
    fn report(&self, leases: &[Option<Duration>]) {
        let Some(heartbeat) = self.heartbeat.lock().take() else {
            return;
        };
        for (index, &(call, known_ttl)) in self.calls.iter().enumerate() {
            heartbeat.add_result(call, known_ttl, leases.get(index).copied().flatten());
        }
    }
}
