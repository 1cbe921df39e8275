//! `Run`, which spawns the callback's task and forwards the caller's cancellation to it.

use std::fmt;
use std::future::pending;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tracing::Instrument as _;

use super::attempt::attempt_one;
use super::error::RunError;
use super::signal::RaiseOnDrop;
use super::stop::{Caller, Stop};
use crate::Error;
use crate::client::state::ClientState;
use crate::lock::LockBuilder;
use crate::lock::enclosing::Enclosing;
use crate::lock::guard::Guard;
use crate::types::refusal::RefusedReason;

type RunFuture<T, E> = Pin<Box<dyn Future<Output = Result<T, RunError<E, T>>> + Send>>;

/// A pending `run`, `run_many` or `lead` call. Await it, or use [`until`](Self::until) to add a cancellation signal.
///
/// The callback runs as a task on the caller's tokio runtime, in the caller's tracing span. Dropping the future removes
/// the request from the queue. A callback that has already started is cancelled through [`Stop`], and keeps its locks
/// until it exits.
///
/// If a callback starts a nested run and drops it, as `select!` or `try_join!` may do, the outer locks stay held until
/// the nested run exits, for at most one additional lease period. Tasks that the callback spawns are independent of it.
///
/// # Runtime shutdown
///
/// If the runtime shuts down first, for example because `main` returns, tokio drops the callback's future. The client
/// then logs a warning and keeps the locks for one more lease, because a `spawn_blocking` step may still be running. A
/// longer step overlaps the next holder, and after a shorter one, the key stays blocked needlessly. To avoid both,
/// await the call with [`until`](Self::until), or await [`close`](crate::Client::close) before `main` returns.
#[must_use = "the lock request is not sent until you `.await` it"]
pub struct Run<T, E> {
    client: Arc<ClientState>,
    task: Box<dyn FnOnce(Caller) -> RunFuture<T, E> + Send>,
}

impl LockBuilder {
    /// Acquires the lock, runs the `work` callback, and releases the lock when the callback returns or panics.
    ///
    /// `Ok` is reported to the server as success and `Err` as failure, which is what job options such as
    /// [`once`](Self::once) rely on. A job that returns `Ok` after it was cancelled records no success, unless it has
    /// called [`Guard::mark_finished`]. The callback runs as its own task, so it cannot borrow: use `async move` and
    /// clone your state into it.
    ///
    /// Cancellation is cooperative, and the callback's future is never dropped. Its [`Stop`] signal fires on lock loss,
    /// cancellation or [`timeout`](Self::timeout). It also fires one margin before the lock would end: at
    /// [`max_hold`](Self::max_hold), at the deadline of a `ticketlock revoke`, or with a lease that no server renews.
    /// The margin is one sixth of that limit, and at most 5 s. The end of a lease under 3 s has no margin.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use ticketlock_client::SplitErrors as _;
    ///
    /// # async fn ship(_token: u64) -> std::io::Result<()> { Ok(()) }
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let request = client.lock("orders/7").timeout(Duration::from_secs(5));
    /// let run = request.run(async move |lock, _stop| ship(lock.fencing_token()).await);
    /// run.await.split_errors()??; // The first `?` is for the lock, and the second for the callback.
    /// # Ok(()) }
    /// ```
    pub fn run<T, E, F>(self, work: impl FnOnce(Arc<Guard>, Stop) -> F + Send + 'static) -> Run<T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Send + 'static,
        E: Send + 'static,
    {
        let client = Arc::clone(&self.inner);
        Run::new(client, |caller| async move {
            attempt_one(&caller, self, work).await.conclude()
        })
    }
}

impl<T: Send + 'static, E: Send + 'static> Run<T, E> {
    pub(super) fn new<F>(client: Arc<ClientState>, task: impl FnOnce(Caller) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, RunError<E, T>>> + Send + 'static,
    {
        Self {
            client,
            task: Box::new(|caller| Box::pin(task(caller))),
        }
    }

    /// Awaits the run, and cancels it when `end` completes, for example on a shutdown signal.
    ///
    /// A call that is still waiting for its lock fails immediately with the reason `CANCELLED`, even during an outage.
    /// A running callback is cancelled through [`Stop`] and awaited.
    ///
    /// For a deadline, use [`LockBuilder::timeout`], whose error also says why the lock was not acquired.
    ///
    /// # Errors
    /// A [`RunError`], unless the callback returned `Ok` while the lock was held.
    ///
    /// # Panics
    /// If the callback panics, or if the runtime in which the run has started is shut down.
    pub async fn until(self, end: impl IntoFuture) -> Result<T, RunError<E, T>> {
        let Ok(runtime) = Handle::try_current() else {
            let problem = "cannot spawn the callback outside a Tokio runtime; await the call inside one";
            return Err(RunError::NotBegun(Error::Argument(problem.to_owned())));
        };
        let mut end = pin!(end.into_future().map(drop));
        if end.as_mut().now_or_never().is_some() {
            return Err(RunError::NotBegun(Error::NotAcquired {
                reason: RefusedReason::Cancelled,
                obstacle: None,
            }));
        }

        let caller = Caller::current(self.client);
        let cancels_on_drop = RaiseOnDrop(Arc::clone(&caller.cancellation));
        let task = Enclosing::current().around((self.task)(caller));
        let mut task = runtime.spawn(task.in_current_span());

        let joined = tokio::select! {
            biased;
            joined = &mut task => joined,
            () = end => {
                drop(cancels_on_drop);
                task.await
            }
        };
        match joined {
            Ok(result) => result,
            Err(error) => resume_unwind(error.try_into_panic().unwrap_or_else(|shut_down| Box::new(shut_down))),
        }
    }
}

impl<T: Send + 'static, E: Send + 'static> IntoFuture for Run<T, E> {
    type Output = Result<T, RunError<E, T>>;
    type IntoFuture = RunFuture<T, E>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.until(pending::<()>()))
    }
}

impl<T, E> fmt::Debug for Run<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Run").finish_non_exhaustive()
    }
}
