//! Acquires locks, awaits the work under them, releases them, and decides how the run has ended.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;

use super::error::{Interruption, RunError};
use super::stop::{Caller, Stop};
use crate::Error;
use crate::lock::LockBuilder;
use crate::lock::group::LockGroup;
use crate::lock::guard::Guard;
use crate::types::{LostReason, Outcome, Unlocked};

/// A caller that has cancelled only waits this long for the unlock, which then continues in the background.
const UNLOCK_PATIENCE: Duration = Duration::from_millis(250);

/// As [`attempt`], with a single lock.
pub(super) async fn attempt_one<T, E, F: Future<Output = Result<T, E>>>(
    caller: &Caller,
    request: LockBuilder,
    work: impl FnOnce(Arc<Guard>, Stop) -> F,
) -> Result<T, RunError<E, T>> {
    attempt(caller, vec![request], |mut guards, stop| work(guards.remove(0), stop)).await
}

/// Acquires the locks in this order, and runs `work` with one guard for each request.
pub(super) async fn attempt<T, E, F: Future<Output = Result<T, E>>>(
    caller: &Caller,
    requests: Vec<LockBuilder>,
    work: impl FnOnce(Vec<Arc<Guard>>, Stop) -> F,
) -> Result<T, RunError<E, T>> {
    let LockGroup {
        guards,
        mut losses,
        enclosing,
    } = tokio::select! {
        biased;
        cause = caller.gives_up() => return Err(cause.before_work()),
        acquired = acquire(caller, requests) => acquired.map_err(RunError::NotBegun)?,
    };
    let guards = Vec::from_iter(guards.into_iter().map(Arc::new));

    let stop = caller.new_stop();
    let gives_up = caller.gives_up();
    stop.request_after(caller, async move {
        tokio::select! {
            biased;
            _ = losses.first() => {}
            _ = gives_up => {}
        }
    });

    let unfinished = UnfinishedWork {
        caller,
        guards: guards.clone(),
    };
    let working = AssertUnwindSafe(async { work(guards.clone(), stop.clone()).await }).catch_unwind();
    let ended = enclosing.around(stop.apply_to(working)).await;
    // This also ends the tasks that watch for the causes.
    stop.request();
    unfinished.finish();

    let interruption = caller.interruption();
    let outcome = match ended {
        Ok(Ok(_)) if guards.iter().all(|guard| guard.lost_reason().is_none()) => Outcome::success(),
        _ => Outcome::failure(""),
    };
    let releases = join_all(guards.iter().map(|guard| release(caller, guard, outcome.clone()))).await;
    let result = ended.unwrap_or_else(|panic| resume_unwind(panic));
    conclude(result, interruption, releases)
}

/// The time limit of each request counts from the start of the first one.
async fn acquire(caller: &Caller, requests: Vec<LockBuilder>) -> Result<LockGroup, Error> {
    let clock = &caller.client.clock;
    let began = clock.now();
    let mut group = LockGroup::new();
    for mut request in requests {
        let options = request.options();
        options.is_released_by_work = true;
        options.count_wait_from(began, clock.now());
        group.add(request).await?;
    }
    group.confirm().await?;
    Ok(group)
}

/// How a lock has ended after its work.
enum Release {
    /// The lock was held throughout the work.
    Held,
    /// The same for the lock of a job whose outcome no server has confirmed.
    Unconfirmed,
    Lost(Interruption),
}

async fn release(caller: &Caller, guard: &Guard, outcome: Outcome) -> Release {
    let was_held = guard.is_held();
    let patience = async {
        caller.cancellation.cancelled().await;
        caller.client.background.timer(UNLOCK_PATIENCE).await;
    };
    let answer = tokio::select! {
        biased;
        answer = guard.unlock_shared(outcome) => answer.ok(),
        () = patience => None,
    };
    let reason = match answer {
        Some(Unlocked::Unlocked) => return Release::Held,
        Some(Unlocked::AlreadyLost(reason)) => reason,
        None => LostReason::Unconfirmed,
    };

    // Time cannot end a lock within its lease, so that has happened after the work. An operator may have been earlier.
    let is_timeout = match reason {
        LostReason::Expired | LostReason::MaxHold | LostReason::Unconfirmed => true,
        LostReason::Disconnected => guard.options().on_disconnect.is_none(),
        _ => false,
    };
    if !was_held || !is_timeout {
        return Release::Lost(Interruption::Lost {
            key: guard.key().to_owned(),
            reason,
            stalled_for: guard.stalled_for(),
        });
    }
    if guard.options().is_job() {
        Release::Unconfirmed
    } else {
        Release::Held
    }
}

/// `interruption` is set if the caller had given up when the work ended.
fn conclude<T, E>(
    result: Result<T, E>,
    interruption: Option<Interruption>,
    releases: Vec<Release>,
) -> Result<T, RunError<E, T>> {
    let mut is_confirmed = true;
    for release in releases {
        match release {
            Release::Held => {}
            Release::Unconfirmed => is_confirmed = false,
            Release::Lost(cause) => return Err(RunError::Interrupted { cause, result }),
        }
    }

    match (result, interruption) {
        (Ok(value), _) if is_confirmed => Ok(value),
        (Ok(value), _) => Err(RunError::Unconfirmed(value)),
        (Err(error), None) => Err(RunError::Failed(error)),
        (result, Some(cause)) => Err(RunError::Interrupted { cause, result }),
    }
}

/// Keeps the locks for one more lease if the application's runtime is shut down during the work. That drops the work,
/// but not a step that it has passed to `spawn_blocking`.
struct UnfinishedWork<'a> {
    caller: &'a Caller,
    guards: Vec<Arc<Guard>>,
}

impl UnfinishedWork<'_> {
    fn finish(mut self) {
        self.guards.clear();
    }
}

impl Drop for UnfinishedWork<'_> {
    fn drop(&mut self) {
        for guard in self.guards.drain(..) {
            self.caller.client.background.spawn(async move {
                tokio::time::sleep(guard.ttl()).await;
                drop(guard);
            });
        }
    }
}
