//! Leader election: runs a callback under a lock, and requeues whenever the lock is lost.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use super::attempt::attempt_one;
use super::error::RunError;
use super::run::Run;
use super::stop::{Caller, Stop};
use crate::Error;
use crate::lock::LockBuilder;
use crate::lock::guard::{Guard, GuardEvent};
use crate::log::Log;
use crate::platform::{Clock, random_fraction};

/// The backoff before requeuing starts at `BACKOFF_MIN` and doubles up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// A leadership term that lasts at least this long resets the backoff.
const STABLE_TERM: Duration = Duration::from_secs(10);

impl LockBuilder {
    /// Campaigns in a leader election, and runs the `work` callback each time this client becomes the leader.
    ///
    /// The callback runs as in [`run`](Self::run). If the lock is lost or about to reach `max_hold`, or an operator
    /// runs `ticketlock revoke`, the client cancels the callback, waits for it, logs its error and requeues. The call
    /// returns when the callback exits for any other reason, or on a non-retryable error such as an invalid key.
    ///
    /// The call waits through outages of any length. To start during one, use
    /// [`connect_lazy`](crate::ClientBuilder::connect_lazy). If the callback takes other locks, it must handle errors
    /// for which [`is_unavailable`](Error::is_unavailable) is true, or an outage will end the call. The `timeout`,
    /// `wait` and `request_id` options are rejected.
    ///
    /// Other replicas can discover the leader and its [`metadata`](Self::metadata) with
    /// [`follow`](crate::Client::follow).
    ///
    /// ```no_run
    /// use ticketlock_client::{RunError, SplitErrors as _};
    ///
    /// # async fn send_mail(_token: u64) -> std::io::Result<()> { Ok(()) }
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let leader = client.lock("jobs/leader/mailer").lead(|lock, stop| async move {
    ///     while !stop.is_requested() {
    ///         send_mail(lock.fencing_token()).await?;
    ///     }
    ///     std::io::Result::Ok(())
    /// });
    /// match leader.until(tokio::signal::ctrl_c()).await {
    ///     Err(RunError::NotBegun(error)) if error.reason() == "CANCELLED" => {} // Ctrl-C has ended the wait.
    ///     result => result.split_errors()??,
    /// }
    /// # Ok(()) }
    /// ```
    pub fn lead<T, E, F>(self, work: impl FnMut(Arc<Guard>, Stop) -> F + Send + 'static) -> Run<T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Send + 'static,
        E: Display + Send + 'static,
    {
        Run::new(Arc::clone(&self.inner), |caller| lead(caller, self, work))
    }
}

async fn lead<T, E: Display, F: Future<Output = Result<T, E>>>(
    caller: Caller,
    request: LockBuilder,
    mut work: impl FnMut(Arc<Guard>, Stop) -> F,
) -> Result<T, RunError<E, T>> {
    check_options(&request).map_err(RunError::NotBegun)?;
    let mut backoff = BACKOFF_MIN;
    let mut is_failing = false;
    loop {
        let mut term = Duration::ZERO;
        let attempt = attempt_one(&caller, request.with_new_id(), |guard, stop| {
            let log = Arc::clone(&caller.client.transport.log);
            let watching = stop_if_revoked(Arc::clone(&guard), stop.clone(), log);
            caller.client.background.spawn(watching);
            measure(&*caller.client.clock, &mut term, work(guard, stop))
        });
        let ending = attempt.await;
        // Check again, because the call may have been cancelled during the unlock.
        let should_requeue = ending.should_requeue() && caller.interruption().is_none();
        let result = ending.conclude();
        if !should_requeue {
            return result;
        }

        let was_failing = is_failing;
        is_failing = matches!(result, Err(RunError::NotBegun(_)));
        if let Err(error) = &result
            && !(was_failing && is_failing)
        {
            tracing::warn!(
                key = request.options.key,
                %error,
                "leader election for {}: requeuing after an error",
                request.options.key
            );
        }

        if term >= STABLE_TERM {
            backoff = BACKOFF_MIN;
        }
        // Add jitter, so that the candidates do not all requeue at the same moment.
        let mut delay = backoff.mul_f64(1.0 - random_fraction(&*caller.client.random) / 4.0);
        if let Err(RunError::NotBegun(error)) = result {
            delay = delay.max(error.retry_after().unwrap_or_default());
        }
        let linked_stop = caller.new_stop();
        tokio::select! {
            biased;
            () = linked_stop.stop.requested() => return Err(RunError::NotBegun(caller.refusal())),
            () = caller.client.background.timer(delay) => backoff = BACKOFF_MAX.min(backoff * 2),
        }
    }
}

fn check_options(request: &LockBuilder) -> Result<(), Error> {
    let problem = if request.options.wait.is_some() {
        "wait: leader election waits indefinitely; remove the option, and use `until` to stop waiting"
    } else if request.options.timeout.is_some() {
        "timeout: leader election runs indefinitely; remove the option, and use `until` to stop the election"
    } else if request.options.has_chosen_id {
        "request_id: leader election needs a new ID for each request; remove the option"
    } else {
        return Ok(());
    };
    Err(Error::Argument(problem.to_owned()))
}

/// Awaits the callback, and stores its running time in `length`.
async fn measure<T>(clock: &dyn Clock, length: &mut Duration, work: impl Future<Output = T>) -> T {
    let began = clock.now();
    let result = work.await;
    *length = clock.now().saturating_sub(began);
    result
}

async fn stop_if_revoked(guard: Arc<Guard>, stop: Stop, log: Log) {
    tokio::select! {
        biased;
        () = stop.requested() => {}
        () = until_revoked(&guard, &log) => stop.request(),
    }
}

/// Waits until an operator requests the lock's release, or the lock ends.
async fn until_revoked(guard: &Guard, log: &Log) {
    let mut events = guard.events();
    while let Some(event) = events.next().await {
        if let GuardEvent::ReleaseRequested(request) = event {
            let key = guard.key().to_owned();
            log.write(move || tracing::warn!(key, by = request.by, reason = request.message, "leader revoked"));
            return;
        }
    }
}
