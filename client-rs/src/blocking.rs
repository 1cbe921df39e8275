//! The client for programs without an async runtime. It offers the same locks, but its methods block the thread.
//!
//! ```no_run
//! # fn f() -> Result<(), ticketlock_client::Error> {
//! use std::time::Duration;
//! use ticketlock_client::{Outcome, blocking::Client};
//!
//! let client = Client::build(ticketlock_client::Client::builder().use_environment())?;
//! let guard = client.lock("jobs/nightly", |lock| lock.wait(Duration::from_secs(60)))?;
//! println!("held with token {}", guard.fencing_token());
//! guard.unlock(Outcome::success())?;
//! # Ok(()) }
//! ```

use std::future::IntoFuture as _;
use std::ops::Deref;
use std::sync::Arc;

use tokio::runtime::{Builder, Runtime};

use crate::{ClientBuilder, Error, LockBuilder, LostReason, Outcome, TryLockBuilder, Unlocked};

/// A connection to a lock server. It is cheap to clone, and all clones share the connection. Do not use it within an
/// async runtime, because blocking calls panic there.
#[derive(Clone, Debug)]
pub struct Client {
    client: crate::Client,
    runtime: Arc<Runtime>,
}

/// A lock that is held, like [`crate::Guard`]. Dropping the guard unlocks in the background.
#[derive(Debug)]
#[must_use = "dropping the guard gives the lock back"]
pub struct Guard {
    guard: crate::Guard,
    runtime: Arc<Runtime>,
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
        let failed = |error: std::io::Error| Error::Argument(format!("cannot start the client's runtime: {error}"));
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let client = runtime.block_on(builder.connect())?;
        let runtime = Arc::new(runtime);
        Ok(Self { client, runtime })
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
        let request = options(self.client.lock(key));
        let guard = self.runtime.block_on(request.into_future())?;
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
        let request = options(self.client.try_lock(key));
        let guard = self.runtime.block_on(request.into_future())?;
        Ok(self.guard(guard))
    }

    /// Waits until all locks whose guards were dropped are unlocked.
    pub fn flush(&self) {
        self.runtime.block_on(self.client.flush());
    }

    fn guard(&self, guard: crate::Guard) -> Guard {
        let runtime = Arc::clone(&self.runtime);
        Guard { guard, runtime }
    }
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
        self.runtime.block_on(self.guard.lost())
    }

    /// Unlocks, and passes `outcome` to the next holder.
    ///
    /// # Errors
    /// The same errors as [`crate::Guard::unlock`].
    pub fn unlock(self, outcome: Outcome) -> Result<Unlocked, Error> {
        self.runtime.block_on(self.guard.unlock(outcome))
    }
}
