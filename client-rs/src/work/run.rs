//! Starts the task of a run, and passes on the cancellation of its caller.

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

/// Work together with the request for its locks. Await it, or call [`until`](Self::until).
///
/// The work runs as a task of the caller's tokio runtime, in the caller's tracing span. If the caller is dropped, the
/// request leaves the queue. Work that has already begun is told to [`Stop`], and keeps its locks until it ends.
///
/// If work starts another run and drops it, as `select!` or `try_join!` may do, its own locks last until that run has
/// ended, for at most one more lease. A task that the work has spawned is independent of it.
#[must_use = "nothing is asked for until it is awaited"]
pub struct Run<T, E> {
    client: Arc<ClientState>,
    task: Box<dyn FnOnce(Caller) -> RunFuture<T, E> + Send>,
}

impl LockBuilder {
    /// Waits for the lock, runs `work`, and releases the lock when the work has ended, also after a panic. `Ok` is
    /// reported as a success and `Err` as a failure, so this also serves jobs.
    ///
    /// The work is never dropped. It learns of a loss, a cancellation or its [`timeout`](Self::timeout) from its
    /// [`Stop`]. If no server confirms its lease, it is told a sixth of the lease before its end, at most 5 s. The work
    /// is a task of its own, so it cannot borrow: write `async move`, and give it clones of your state.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use ticketlock_client::SplitErrors as _;
    ///
    /// # async fn ship(_token: u64) -> std::io::Result<()> { Ok(()) }
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let request = client.lock("orders/7").timeout(Duration::from_secs(5));
    /// let run = request.run(async move |lock, _stop| ship(lock.fencing_token()).await);
    /// run.await.split_errors()??; // The first `?` is for the lock, and the second for the work.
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

    /// Awaits the run, and cancels it when `end` completes, such as a signal for a shutdown. That ends a wait at once
    /// with the reason `CANCELLED`, also during an outage. Work that has begun is told to stop, and awaited.
    ///
    /// For a time limit, use [`LockBuilder::timeout`], whose error also tells why there was no lock.
    ///
    /// # Errors
    /// A [`RunError`], unless the work has returned `Ok` under its lock.
    ///
    /// # Panics
    /// If the work panics, or if the runtime in which the run has started is shut down.
    pub async fn until(self, end: impl IntoFuture) -> Result<T, RunError<E, T>> {
        let Ok(runtime) = Handle::try_current() else {
            let problem = "the work needs a task of its own: await it within a tokio runtime";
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
