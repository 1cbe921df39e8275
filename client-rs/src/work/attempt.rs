//! Acquires locks, runs the callback under them, and releases them.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::runtime::Runtime;

use super::ending::{AtEnd, Ending, Release, judge_release};
use super::error::{Interruption, RunError};
use super::loss::LossWatch;
use super::run_timeout::RunTimeout;
use super::stop::{Caller, LinkedStop, Stop};
use crate::Error;
use crate::lock::LockBuilder;
use crate::lock::enclosing::Enclosing;
use crate::lock::group::{LockGroup, WaitStart};
use crate::lock::guard::Guard;
use crate::types::Outcome;
use crate::types::refusal::RefusedReason;

/// How long a cancelled call waits for the unlock's response. The unlock then continues in the background.
const CANCELLED_UNLOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// Acquires the locks in the order given, runs `work` with one guard per request, and releases the locks.
pub(super) async fn attempt<T, E, F: Future<Output = Result<T, E>>>(
    caller: &Caller,
    requests: Vec<LockBuilder>,
    work: impl FnOnce(Vec<Arc<Guard>>, Stop) -> F,
) -> Ending<T, E> {
    let (locks, enclosing) = match WorkLocks::acquire(caller, requests).await {
        Ok(acquired) => acquired,
        Err(refusal) => return Ending::refused(refusal, caller.interruption()),
    };

    let working = async { work(locks.guards.clone(), locks.stop()).await };
    let working = AssertUnwindSafe(working).catch_unwind();
    let ended = enclosing.around(locks.stop().around(working)).await;

    locks.release(ended).await
}

/// Like [`attempt`], for a single lock.
pub(super) fn attempt_one<T, E, F: Future<Output = Result<T, E>>>(
    caller: &Caller,
    request: LockBuilder,
    work: impl FnOnce(Arc<Guard>, Stop) -> F,
) -> impl Future<Output = Ending<T, E>> {
    attempt(caller, vec![request], |mut guards, stop| work(guards.remove(0), stop))
}

/// Like [`attempt_one`], for a blocking callback. The callback runs outside `runtime.block_on`, so it can block on
/// `runtime` itself.
pub(crate) fn run_blocking<T, E>(
    runtime: &Runtime,
    request: LockBuilder,
    work: impl FnOnce(&Guard, &Stop) -> Result<T, E>,
) -> Result<T, RunError<E, T>> {
    let caller = Caller::current(Arc::clone(&request.inner));
    let acquiring = WorkLocks::acquire(&caller, vec![request]);
    let (locks, enclosing) = runtime.block_on(acquiring).map_err(RunError::NotBegun)?;

    let guard = locks.guards.clone().remove(0);
    let working = AssertUnwindSafe(|| work(&guard, &locks.stop()));
    let ended = enclosing.around_blocking(|| locks.stop().around_blocking(|| catch_unwind(working)));

    runtime.block_on(locks.release(ended)).conclude()
}

/// The locks of a running callback, and the sources that can cancel it.
struct WorkLocks<'a> {
    caller: &'a Caller,
    /// Emptied by `release` once the callback has exited.
    guards: Vec<Arc<Guard>>,
    linked_stop: LinkedStop,
    limit: RunTimeout,
    loss_watch: Option<LossWatch>,
}

impl<'a> WorkLocks<'a> {
    /// Waits for the locks, unless the call is cancelled or times out first. Also returns the callback's enclosing
    /// locks: the new ones and those of any outer callbacks.
    async fn acquire(caller: &'a Caller, mut requests: Vec<LockBuilder>) -> Result<(Self, Enclosing), Error> {
        let client = &*caller.client;
        let linked_stop = caller.new_stop();
        let timeouts = requests.iter().filter_map(|request| request.options.timeout);
        let mut limit = RunTimeout::start(client, timeouts.min());

        for request in &mut requests {
            let options = request.options();
            options.is_released_by_work = true;
        }
        let mut group = LockGroup::new(client, requests, WaitStart::Call);
        let acquired = tokio::select! {
            biased;
            () = linked_stop.stop.requested() => Err(caller.refusal()),
            acquired = group.acquire(|_| {}) => acquired,
            error = limit.acquisition_timed_out(client) => Err(error),
        };
        acquired.inspect_err(|error| group.set_error(error))?;
        if !limit.raise_on_expiry(&caller.cancellation) {
            let blocker = |guard: &Guard| guard.status().last_blocker(guard.key());
            return Err(Error::NotAcquired {
                reason: RefusedReason::WaitTimeout,
                obstacle: group.guards.iter().rev().find_map(blocker),
            });
        }

        let guards = Vec::from_iter(group.guards.into_iter().map(Arc::new));
        let locks = Self {
            caller,
            loss_watch: Some(LossWatch::start(client, &guards, &linked_stop.stop)),
            guards,
            linked_stop,
            limit,
        };
        Ok((locks, group.enclosing))
    }

    fn stop(&self) -> Stop {
        self.linked_stop.stop.clone()
    }

    /// Releases the locks after the callback has exited with the result `ended`. If the callback panicked, resumes the
    /// panic after the release.
    async fn release<T, E>(mut self, ended: thread::Result<Result<T, E>>) -> Ending<T, E> {
        // Order: read the signal before its possible causes, each of which is recorded before the signal is raised.
        let is_marked_finished =
            matches!(ended, Ok(Ok(_))) && self.guards.iter().any(|guard| guard.is_marked_finished());
        let may_have_aborted = self.linked_stop.stop.is_requested() && !is_marked_finished;
        let is_stopped_job = may_have_aborted && self.guards.iter().any(|guard| guard.options().depends_on_runs());
        let stop = match self.caller.interruption() {
            Some(Interruption::Cancelled) if self.limit.has_passed() => Some(Interruption::TimedOut),
            interruption => interruption,
        };
        let revoke = self.guards.iter().find_map(|guard| requested_revoke(guard));
        let coming_end = if may_have_aborted {
            report_coming_ends(&self.guards)
        } else {
            None
        };
        self.end_nested_runs().await;

        self.loss_watch = None;
        let guards = std::mem::take(&mut self.guards);
        let is_interrupted =
            is_stopped_job || coming_end.is_some() || guards.iter().any(|guard| guard.lost_reason().is_some());
        let outcome = match ended {
            Ok(Ok(_)) if !is_interrupted => Outcome::success(),
            _ => Outcome::failure(""),
        };
        // Order: report the holds after all unlocks, so that a slow observer delays none of them.
        let holds = Vec::from_iter(guards.iter().filter_map(|guard| guard.end_observation(outcome.status)));
        let releases = join_all(guards.iter().map(|guard| release(self.caller, guard, outcome.clone()))).await;
        drop(holds);

        Ending {
            work: Ok(ended.unwrap_or_else(|panic| resume_unwind(panic))),
            stop,
            revoke,
            coming_end,
            is_stopped_job,
            releases,
        }
    }

    /// Cancels any nested runs that the callback dropped, and waits for them to exit for at most one lease period.
    async fn end_nested_runs(&self) {
        let stop = &self.linked_stop.stop;
        stop.request();
        let Some(guard) = self.guards.iter().min_by_key(|guard| guard.ttl()) else {
            return;
        };

        let lease = async { self.caller.client.background.timer(guard.ttl()).await };
        tokio::select! {
            biased;
            () = stop.nested_runs_ended() => {}
            () = lease => {
                tracing::warn!(key = guard.key(), "releasing the lock while a nested callback is still running");
            }
        }
    }
}

impl Drop for WorkLocks<'_> {
    /// Keeps the locks for one more lease period if the application's runtime shuts down while the callback is running.
    /// The shutdown drops the callback's future, but code that it passed to `spawn_blocking` keeps running.
    fn drop(&mut self) {
        self.linked_stop.stop.request();
        for guard in self.guards.drain(..) {
            tracing::warn!(
                key = guard.key(),
                "runtime shut down while a callback was running; keeping its lock for one more lease. \
                 Await the call with `until`, or await `close`, before the runtime shuts down"
            );
            guard.forget_observation();
            self.caller.client.background.spawn(async move {
                tokio::time::sleep(guard.ttl()).await;
                drop(guard);
            });
        }
    }
}

/// Returns the interruption for an operator's request to release the lock, if there is one.
fn requested_revoke(guard: &Guard) -> Option<Interruption> {
    let reason = guard.status().read().release_request.as_ref()?.lost_reason();
    Some(Interruption::ending(guard.key(), reason))
}

/// Makes the unlock of each lock that is about to end tell the server why. Returns the first of these ends.
fn report_coming_ends(guards: &[Arc<Guard>]) -> Option<Interruption> {
    let mut first = None;
    for guard in guards {
        let coming_end = guard.status().read().coming_end.clone();
        if let Some(reason) = coming_end {
            guard.set_stopped_for(&reason);
            first.get_or_insert_with(|| Interruption::ending(guard.key(), *reason));
        }
    }
    first
}

async fn release(caller: &Caller, guard: &Guard, outcome: Outcome) -> Release {
    let at_end = if guard.is_held() {
        AtEnd::Held
    } else {
        AtEnd::NotHeld {
            stalled_for: guard.stalled_for(),
        }
    };
    let unlock_timeout = async {
        caller.cancellation.raised().await;
        caller.client.background.timer(CANCELLED_UNLOCK_TIMEOUT).await;
    };
    let answer = tokio::select! {
        biased;
        answer = guard.unlock_shared(outcome) => answer.ok(),
        () = unlock_timeout => None,
    };
    judge_release(guard.options(), &guard.status().read(), at_end, answer)
}
