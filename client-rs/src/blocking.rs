//! A blocking client for applications without an async runtime. It supports the same lock types as the async client.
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
//!     result.split_errors()??; // The first `?` is for the lock, and the second for the callback.
//!     Ok(())
//! }
//! ```
//!
//! The blocking client does not support leader election, multi-key locking or `close`.

use std::future::IntoFuture as _;
use std::ops::Deref;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::client::runtime::is_client_thread;
use crate::work::attempt::run_blocking;
use crate::{ClientBuilder, Error, LockBuilder, LostReason, Outcome, RunError, Stop, TryLockBuilder, Unlocked};

/// How long a drop blocks for pending unlocks when the process may be about to exit: during a panic, or when the last
/// reference to the client is dropped.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A blocking Ticketlock client. Clones are cheap and share one connection. Its blocking methods panic if called from
/// async code.
///
/// You can drop the client and its guards anywhere, including in async code. Once all clones and guards are dropped,
/// the final drop blocks for up to 1 s to finish pending unlocks. If that drop happens on the client's background
/// thread, for example inside an `on_queued` callback, it returns without waiting.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<SharedClient>,
}

/// A held lock: the blocking equivalent of [`crate::Guard`].
///
/// Dropping the guard releases the lock in the background. If it is dropped during a panic, it reports a failure
/// outcome and waits up to 1 s for the release.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct Guard {
    // Order: `guard` is dropped before `shared`, so that dropping the client can wait for this guard's unlock.
    guard: crate::Guard,
    shared: Arc<SharedClient>,
}

#[derive(Debug)]
struct SharedClient {
    client: crate::Client,
    /// Drives the blocking calls. `None` only during `drop`.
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

    /// Connects using the configuration in `builder`.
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

    /// Creates a client that connects on first use. Unlike with [`build`](Self::build), the server can be down at
    /// startup: a lock request with a timeout waits for it to come back.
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

    /// Runs the `work` callback on this thread while holding the lock on `key`. `options` configures the request.
    ///
    /// The lock is released when the callback returns or panics. `Ok` is reported to the server as success and `Err` as
    /// failure, which is what job options such as [`once`](LockBuilder::once) rely on.
    ///
    /// The callback can borrow from its caller and lock other keys. It should poll [`Stop::is_requested`] to detect
    /// lock loss or an expired [`timeout`](LockBuilder::timeout). See the [module documentation](self) for an example.
    ///
    /// # Errors
    /// A [`RunError`], unless the callback returned `Ok` while the lock was held.
    ///
    /// # Panics
    /// If the callback panics.
    pub fn run<T, E>(
        &self,
        key: impl Into<String>,
        options: impl FnOnce(LockBuilder) -> LockBuilder,
        work: impl FnOnce(&crate::Guard, &Stop) -> Result<T, E>,
    ) -> Result<T, RunError<E, T>> {
        run_blocking(self.shared.runtime(), options(self.shared.client.lock(key)), work)
    }

    /// Acquires the lock on `key`, blocking in its FIFO queue until it is granted. `options` configures the request.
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

    /// Acquires the lock on `key` only if it is available and has no waiters. Never queues.
    ///
    /// # Errors
    /// The reason the lock was not granted, including the holder or whatever else blocked it.
    pub fn try_lock(
        &self,
        key: impl Into<String>,
        options: impl FnOnce(TryLockBuilder) -> TryLockBuilder,
    ) -> Result<Guard, Error> {
        let request = options(self.shared.client.try_lock(key));
        let guard = self.shared.runtime().block_on(request.into_future())?;
        Ok(self.guard(guard))
    }

    /// Blocks until the locks of all dropped guards have been released. Call this before your process exits, because
    /// dropping a guard only starts the release.
    pub fn flush(&self) {
        self.shared.runtime().block_on(self.shared.client.flush());
    }

    fn guard(&self, guard: crate::Guard) -> Guard {
        let shared = Arc::clone(&self.shared);
        Guard { guard, shared }
    }
}

fn new_runtime() -> Result<Runtime, Error> {
    let failed = |error: std::io::Error| Error::Argument(format!("failed to start the client's runtime: {error}"));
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

    /// Releases the lock and passes `outcome` to the next holder.
    ///
    /// # Errors
    /// The same errors as [`crate::Guard::unlock`].
    pub fn unlock(self, outcome: Outcome) -> Result<Unlocked, Error> {
        self.shared.runtime().block_on(self.guard.unlock_shared(outcome))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        let failure = Outcome::failure("");
        let _reports_end = self.guard.end_observation(failure.status);
        if self.guard.start_unlock(failure) {
            let status = self.guard.status().clone();
            self.shared
                .wait_before_exit(async move { drop(status.unlock_result().await) });
        }
    }
}

impl SharedClient {
    fn runtime(&self) -> &Runtime {
        let Some(runtime) = &self.runtime else {
            unreachable!("internal error: the client's runtime was used after it was dropped");
        };
        runtime
    }

    /// Blocks until `unlocked` completes, for at most `EXIT_TIMEOUT`. Avoids `block_on`, which would panic if this
    /// thread is inside an async runtime.
    fn wait_before_exit(&self, unlocked: impl Future<Output = ()> + Send + 'static) {
        // Never block a client's background thread. It has to renew and release locks, and a drop there does not mean
        // that the process is exiting.
        if is_client_thread() {
            return;
        }

        let (sender, finished) = mpsc::channel::<()>();
        self.client.inner.background.spawn(async move {
            unlocked.await;
            drop(sender);
        });
        // If the wait times out, the lock expires with its lease at the latest.
        let _ = finished.recv_timeout(EXIT_TIMEOUT);
    }
}

impl Drop for SharedClient {
    fn drop(&mut self) {
        // During a panic, each dropped guard has already waited for its own unlock.
        if !thread::panicking() {
            let client = self.client.clone();
            self.wait_before_exit(async move { client.flush().await });
        }
        // Shut down without blocking, because simply dropping a runtime panics in async code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
