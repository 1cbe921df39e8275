//! The signal that tells work to stop, and the causes that come from its caller.

use std::fmt;
use std::sync::Arc;

use super::error::Interruption;
use super::signal::{Link, Signal};
use crate::Error;
use crate::client::state::ClientState;
use crate::types::refusal::{Obstacle, RefusedReason};

tokio::task_local! {
    /// The signal of the work that the current task runs.
    static CURRENT: Stop;
}

/// The cancellation signal passed to your callback. It fires when the lock is lost, the caller cancels, the timeout
/// expires or the client is closed.
///
/// A callback that aborts early must return an error, because `Ok` counts as success. A `lead` callback has no job to
/// complete, so it can return `Ok`.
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

    /// Waits until the runs within the work have ended, after the stop was requested.
    pub(super) async fn nested_runs_ended(&self) {
        self.0.followers_gone().await;
    }

    /// Runs `work` so that this signal also reaches the runs that it starts.
    pub(super) fn around<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// As [`around`](Self::around), for work that blocks its thread.
    pub(super) fn around_blocking<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }
}

impl fmt::Debug for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stop").field(&self.is_requested()).finish()
    }
}

/// Connects a run to the code that has started it.
pub(super) struct Caller {
    pub client: Arc<ClientState>,
    /// Raised by the caller, by its time limit, or by the stop of the enclosing work.
    pub cancellation: Arc<Signal>,
    /// The enclosing work keeps its locks until this is dropped.
    enclosing_work: Option<Link>,
}

/// A [`Stop`] that is requested when the caller gives up. [`Client::close`](crate::Client::close) waits until this is
/// dropped.
pub(super) struct LinkedStop {
    pub stop: Stop,
    _links: [Link; 2],
}

impl Caller {
    /// Stands for the current task. If that runs work itself, it counts as cancelled when its work is told to stop.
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

    /// Returns why the caller has given up, if it has.
    pub(super) fn interruption(&self) -> Option<Interruption> {
        if self.client.closing.is_raised() {
            return Some(Interruption::Closed);
        }
        self.cancellation.is_raised().then_some(Interruption::Cancelled)
    }

    /// Returns the error for a run whose caller has given up before the work.
    pub(super) fn refusal(&self) -> Error {
        if self.client.closing.is_raised() {
            return Error::Closed;
        }

        let is_told = self.enclosing_work.as_ref().is_some_and(|link| link.source.is_raised());
        let obstacle = is_told.then(|| Obstacle::Operator {
            by: String::new(),
            message: "the enclosing callback was cancelled".to_owned(),
        });
        Error::NotAcquired {
            reason: RefusedReason::Cancelled,
            obstacle,
        }
    }
}
