//! The client for programs without an async runtime. It offers the same locks, but its methods block the thread.
//!
//! ```no_run
//! use std::time::Duration;
//! use ticketlock_client::{SplitErrors as _, blocking};
//!
//! # fn write_page(_page: u32, _token: u64) -> std::io::Result<()> { Ok(()) }
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = blocking::Client::build_lazy(ticketlock_client::Client::builder().use_environment())?;
//!     let result = client.run("jobs/nightly", |lock| lock.wait(Duration::from_secs(60)), |lock, stop| {
//!         for page in 0..100 {
//!             if stop.is_requested() {
//!                 return Err(std::io::Error::other("the report is incomplete"));
//!             }
//!             write_page(page, lock.fencing_token())?;
//!         }
//!         Ok(())
//!     });
//!     result.split_errors()??; // The first `?` is for the lock, and the second for the work.
//!     Ok(())
//! }
//! ```
//!
//! This client has no call for a leader or for several keys, and no `close`.

use std::future::IntoFuture as _;
use std::ops::Deref;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::client::runtime::is_client_thread;
use crate::work::attempt::run_blocking;
use crate::{ClientBuilder, Error, LockBuilder, LostReason, Outcome, RunError, Stop, TryLockBuilder, Unlocked};

/// A drop after which the program may exit waits at most this long for its unlocks.
const EXIT_PATIENCE: Duration = Duration::from_secs(1);

/// A connection to a lock server. It is cheap to clone, and all clones share the connection. Do not call it in async
/// code, because blocking calls panic there.
///
/// The client and its guards can be dropped anywhere, also in async code. Dropping the last of them waits up to 1 s for
/// the unlocks that are still in progress, except on the thread that runs a client's callbacks.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<SharedClient>,
}

/// A lock that is held, like [`crate::Guard`]. Dropping the guard unlocks in the background. If a panic drops it, it
/// reports a failure, and waits up to 1 s for the release.
#[derive(Debug)]
#[must_use = "dropping the guard gives the lock back"]
pub struct Guard {
    // Order: this is dropped first, so that the client can wait for its unlock.
    guard: crate::Guard,
    shared: Arc<SharedClient>,
}

#[derive(Debug)]
struct SharedClient {
    client: crate::Client,
    /// Runs the blocking calls. It is only `None` during the drop.
    runtime: Option<Runtime>,
}

impl Client {
    /// Connects to one endpoint with the default settings.
    ///
    /// # Errors
    /// The same errors as [`crate::Client::connect`].
    pub fn connect(endpoint: impl Into<String>) -> Result<Self, Error> {
        Self::build(crate::Client::builder().endpoint(endpoint))
    }

    /// Connects with the settings of `builder`.
    ///
    /// # Errors
    /// The same errors as [`ClientBuilder::connect`].
    pub fn build(builder: ClientBuilder) -> Result<Self, Error> {
        let runtime = new_runtime()?;
        let client = runtime.block_on(builder.connect())?;
        let shared = Arc::new(SharedClient {
            client,
            runtime: Some(runtime),
        });
        Ok(Self { shared })
    }

    /// As [`build`](Self::build), but it only connects with the first call. So a request with a time limit also waits
    /// for a server that is away when the program starts.
    ///
    /// # Errors
    /// The same errors as [`ClientBuilder::connect_lazy`].
    pub fn build_lazy(builder: ClientBuilder) -> Result<Self, Error> {
        let shared = Arc::new(SharedClient {
            client: builder.connect_lazy()?,
            runtime: Some(new_runtime()?),
        });
        Ok(Self { shared })
    }

    /// Waits for the lock of `key`, calls `work` on this thread, and releases the lock when the work has ended, also
    /// after a panic. `options` configures the request. `Ok` is reported as a success and `Err` as a failure, so this
    /// also serves jobs.
    ///
    /// The work may borrow, and lock further keys. It learns of a loss or of its [`timeout`](LockBuilder::timeout)
    /// from [`Stop::is_requested`]. [The module](self) has an example.
    ///
    /// # Errors
    /// A [`RunError`], unless the work has returned `Ok` under its lock.
    ///
    /// # Panics
    /// If the work panics.
    pub fn run<T, E>(
        &self,
        key: impl Into<String>,
        options: impl FnOnce(LockBuilder) -> LockBuilder,
        work: impl FnOnce(&crate::Guard, &Stop) -> Result<T, E>,
    ) -> Result<T, RunError<E, T>> {
        run_blocking(self.shared.runtime(), options(self.shared.client.lock(key)), work)
    }

    /// Requests the lock of `key`, and waits in the queue until it is granted. `options` configures the request.
    ///
    /// # Errors
    /// The reason that the lock was not granted.
    pub fn lock(
        &self,
        key: impl Into<String>,
        options: impl FnOnce(LockBuilder) -> LockBuilder,
    ) -> Result<Guard, Error> {
        let request = options(self.shared.client.lock(key));
        let guard = self.shared.runtime().block_on(request.into_future())?;
        Ok(self.guard(guard))
    }

    /// Acquires the lock of `key` if it is free and nobody waits for it. Never waits in the queue.
    ///
    /// # Errors
    /// The reason that the lock was not granted, with its current holder or another obstacle.
    pub fn try_lock(
        &self,
        key: impl Into<String>,
        options: impl FnOnce(TryLockBuilder) -> TryLockBuilder,
    ) -> Result<Guard, Error> {
        let request = options(self.shared.client.try_lock(key));
        let guard = self.shared.runtime().block_on(request.into_future())?;
        Ok(self.guard(guard))
    }

    /// Waits until all locks whose guards were dropped are unlocked.
    pub fn flush(&self) {
        self.shared.runtime().block_on(self.shared.client.flush());
    }

    fn guard(&self, guard: crate::Guard) -> Guard {
        let shared = Arc::clone(&self.shared);
        Guard { guard, shared }
    }
}

fn new_runtime() -> Result<Runtime, Error> {
    let failed = |error: std::io::Error| Error::Argument(format!("cannot start the client's runtime: {error}"));
    Builder::new_current_thread().enable_all().build().map_err(failed)
}

impl Deref for Guard {
    type Target = crate::Guard;

    fn deref(&self) -> &crate::Guard {
        &self.guard
    }
}

impl Guard {
    /// Waits until the lock is lost, and returns the reason.
    #[must_use]
    pub fn wait_lost(&self) -> LostReason {
        self.shared.runtime().block_on(self.guard.lost())
    }

    /// Unlocks, and passes `outcome` to the next holder.
    ///
    /// # Errors
    /// The same errors as [`crate::Guard::unlock`].
    pub fn unlock(self, outcome: Outcome) -> Result<Unlocked, Error> {
        self.shared.runtime().block_on(self.guard.unlock_shared(outcome))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if thread::panicking() && self.guard.start_unlock(Outcome::failure("")) {
            let status = self.guard.status().clone();
            self.shared
                .wait_before_exit(async move { drop(status.unlock_result().await) });
        }
    }
}

impl SharedClient {
    fn runtime(&self) -> &Runtime {
        let Some(runtime) = &self.runtime else {
            unreachable!("only the drop takes the runtime");
        };
        runtime
    }

    /// Waits without `block_on`, which would panic if this thread is within a runtime.
    fn wait_before_exit(&self, unlocked: impl Future<Output = ()> + Send + 'static) {
        // This thread has to renew and release locks, and the program does not exit with it.
        if is_client_thread() {
            return;
        }

        let (sender, finished) = mpsc::channel::<()>();
        self.client.inner.background.spawn(async move {
            unlocked.await;
            drop(sender);
        });
        // After the timeout, the lock ends with its lease at the latest.
        let _ = finished.recv_timeout(EXIT_PATIENCE);
    }
}

impl Drop for SharedClient {
    fn drop(&mut self) {
        // The guards that a panic has dropped have waited already.
        if !thread::panicking() {
            let client = self.client.clone();
            self.wait_before_exit(async move { client.flush().await });
        }
        // An ordinary drop of a runtime panics in async code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
