//! `Stop`, the callback's cancellation signal, and `Caller`, which links it to the caller's cancellation.

use std::fmt;
use std::sync::Arc;

use super::error::Interruption;
use super::signal::{Link, Signal};
use crate::Error;
use crate::client::state::ClientState;
use crate::types::refusal::{Obstacle, RefusedReason};

tokio::task_local! {
    /// The `Stop` of the callback that the current task is running.
    static CURRENT: Stop;
}

/// The cancellation signal passed to your callback. It fires when the lock is lost or about to end, the caller cancels,
/// the timeout expires or the client is closed.
///
/// A callback that returns `Ok` after the signal is [interrupted](crate::RunError::Interrupted) if the signal was about
/// the lock, or if it runs a `once` or `sequence` job. Any other callback that aborts early must return an error,
/// because its `Ok` counts as success. A `lead` callback has no job to complete, so it can return `Ok`.
///
/// Once the signal has fired, nested `run` calls fail. To take a lock during cleanup, acquire a [`Guard`](crate::Guard)
/// instead.
#[derive(Clone)]
pub struct Stop(pub(super) Arc<Signal>);

impl Stop {
    /// Creates a standalone signal and a function that fires it, for unit testing a callback.
    ///
    /// If your code takes the fencing token instead of the [`Guard`](crate::Guard), the test needs no server. This
    /// signal does not propagate to nested `run` calls.
    ///
    /// ```
    /// use ticketlock_client::Stop;
    ///
    /// async fn work(token: u64, stop: Stop) -> u64 {
    ///     stop.requested().await;
    ///     token
    /// }
    ///
    /// # #[tokio::main] async fn main() {
    /// let (stop, request_stop) = Stop::manual();
    /// let task = tokio::spawn(work(7, stop));
    /// request_stop();
    /// assert_eq!(task.await.unwrap(), 7);
    /// # }
    /// ```
    pub fn manual() -> (Self, impl Fn() + Clone + Send + Sync + 'static) {
        let stop = Self(Arc::default());
        (stop.clone(), move || stop.request())
    }

    /// Returns true if the callback has been cancelled. Check this between operations.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.0.is_raised()
    }

    /// Waits until the callback is cancelled. This method is cancel-safe.
    pub async fn requested(&self) {
        self.0.raised().await;
    }

    pub(super) fn request(&self) {
        self.0.raise();
    }

    /// Waits until all runs nested in the callback have ended. Call `request` first.
    pub(super) async fn nested_runs_ended(&self) {
        self.0.followers_gone().await;
    }

    /// Runs `work` with this signal as the task's current `Stop`, so that cancellation propagates to nested runs.
    pub(super) fn around<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Like [`around`](Self::around), for a blocking callback.
    pub(super) fn around_blocking<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }
}

impl fmt::Debug for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stop").field(&self.is_requested()).finish()
    }
}

/// Links a run to the code that started it, for cancellation.
pub(super) struct Caller {
    pub client: Arc<ClientState>,
    /// Raised when the caller cancels, the call times out or the enclosing callback is cancelled.
    pub cancellation: Arc<Signal>,
    /// For a nested run, the link to the enclosing callback's `Stop`. That callback's locks stay held until the link is
    /// dropped, for at most one more lease period.
    enclosing_work: Option<Link>,
}

/// A [`Stop`] that fires when the call is cancelled or the client is closed. [`Client::close`](crate::Client::close)
/// waits until it is dropped.
pub(super) struct LinkedStop {
    pub stop: Stop,
    _links: [Link; 2],
}

impl Caller {
    /// Creates a caller for the current task. If the task is itself running a callback, cancelling that callback also
    /// cancels this caller.
    pub(super) fn current(client: Arc<ClientState>) -> Self {
        let cancellation = Arc::<Signal>::default();
        let enclosing_work = CURRENT.try_with(|Stop(outer)| cancellation.follow(Arc::clone(outer)));
        Self {
            client,
            enclosing_work: enclosing_work.ok(),
            cancellation,
        }
    }

    pub(super) fn new_stop(&self) -> LinkedStop {
        let signal = Arc::<Signal>::default();
        let sources = [&self.cancellation, &self.client.closing];
        LinkedStop {
            _links: sources.map(|source| signal.follow(Arc::clone(source))),
            stop: Stop(signal),
        }
    }

    /// Returns `Closed` if the client is closing, or `Cancelled` if the call was cancelled or has timed out.
    pub(super) fn interruption(&self) -> Option<Interruption> {
        if self.client.closing.is_raised() {
            return Some(Interruption::Closed);
        }
        self.cancellation.is_raised().then_some(Interruption::Cancelled)
    }

    /// Returns the error for a run that was cancelled, or whose client was closed, before its callback started.
    pub(super) fn refusal(&self) -> Error {
        if self.client.closing.is_raised() {
            return Error::Closed;
        }

        let is_enclosing_cancelled = self.enclosing_work.as_ref().is_some_and(|link| link.source.is_raised());
        let obstacle = is_enclosing_cancelled.then(|| Obstacle::Operator {
            by: String::new(),
            message: "the enclosing callback was cancelled".to_owned(),
        });
        Error::NotAcquired {
            reason: RefusedReason::Cancelled,
            obstacle,
        }
    }
}
