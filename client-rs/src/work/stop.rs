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

/// Tells work to stop, because its lock is lost, its caller has given up, its time limit has passed, or the client is
/// being closed. Work that stops early has to return an error, because `Ok` counts as a success. The work of
/// a leader has no end to reach, so it can return `Ok`.
///
/// After this signal, each `run` within the work is refused, so a clean-up that needs a lock awaits a
/// [`Guard`](crate::Guard) instead.
#[derive(Clone)]
pub struct Stop(pub(super) Arc<Signal>);

impl Stop {
    /// Returns a signal that belongs to no run, and a function that requests it, so that a test can call your work.
    /// Work that takes the fencing token instead of the [`Guard`](crate::Guard) then needs no server. The signal does
    /// not reach the runs within the work.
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

    /// Returns true if the work should stop. Check this between steps.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.0.is_raised()
    }

    /// Waits until the work should stop. Cancel-safe.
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
            message: "the enclosing work was told to stop".to_owned(),
        });
        Error::NotAcquired {
            reason: RefusedReason::Cancelled,
            obstacle,
        }
    }
}
