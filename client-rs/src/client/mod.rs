//! The client, and its methods that request locks.
//!
//! [`builder`] creates a client. Its clones and its guards share one [`state`].

pub(crate) mod builder;
mod partitions;
mod routes;
pub(crate) mod runtime;
pub(crate) mod state;

use std::collections::BTreeSet;
use std::fmt;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;

use crate::Error;
use crate::client::builder::ClientBuilder;
use crate::client::state::ClientState;
use crate::lock::enclosing::Enclosing;
use crate::lock::group::{LockGroup, WaitStart};
use crate::lock::guard::Guard;
use crate::lock::{LockBuilder, TryLockBuilder};
use crate::types::{LostReason, Outcome, Unlocked};

/// A connection to a lock server. It is cheap to clone, and all clones share the connection.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientState>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("owner", &self.inner.owner)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a builder that configures a client.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Connects to one endpoint with the default settings.
    ///
    /// # Errors
    /// [`Error::Connect`] if no server responds, [`Error::Argument`] if the endpoint is not of the form
    /// `http://HOST:PORT`.
    pub async fn connect(endpoint: impl Into<String>) -> Result<Self, Error> {
        Self::builder().endpoint(endpoint).connect().await
    }

    /// The owner name that the client sends with its requests.
    #[must_use]
    pub fn owner(&self) -> &str {
        &self.inner.owner
    }

    /// The current time on the clock that the client uses for leases. It includes the time during which the machine was
    /// suspended.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.inner.clock.now()
    }

    /// The runtime that renews the locks. `ticketlock-recipes` runs its own renewals there, too.
    #[doc(hidden)]
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        self.inner.background.handle()
    }

    /// Requests the lock of `key`, and waits in the queue until it is granted. Most programs pass their work to
    /// [`run`](LockBuilder::run) or [`lead`](LockBuilder::lead). To keep the lock beyond one block, await the builder,
    /// which returns a guard:
    ///
    /// ```no_run
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), ticketlock_client::Error> {
    /// use std::time::Duration;
    /// let guard = client.lock("jobs/nightly").ttl(Duration::from_secs(10)).wait(Duration::from_secs(60)).await?;
    /// println!("held with token {}", guard.fencing_token());
    /// guard.unlock(ticketlock_client::Outcome::success()).await?;
    /// # Ok(()) }
    /// ```
    pub fn lock(&self, key: impl Into<String>) -> LockBuilder {
        LockBuilder::new(Arc::clone(&self.inner), key.into())
    }

    /// Acquires the lock of `key` if it is free and nobody waits for it. Never waits in the queue. The lock does not
    /// depend on a connection: it is held until its lease ends, and the guard renews the lease.
    ///
    /// ```no_run
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), ticketlock_client::Error> {
    /// match client.try_lock("jobs/nightly").await {
    ///     Ok(guard) => println!("held with token {}", guard.fencing_token()),
    ///     Err(error) if error.reason() == "WOULD_WAIT" => println!("{error}"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn try_lock(&self, key: impl Into<String>) -> TryLockBuilder {
        TryLockBuilder::new(Arc::clone(&self.inner), key.into())
    }

    /// The endpoints of the server, in the order in which they are tried.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.inner.connections.urls()
    }

    /// Replaces the endpoints, which are tried in this order. If the current endpoint is not among the new ones, the
    /// client reconnects to one of them, and resumes its locks as after a lost connection. If that server uses another
    /// store, the locks are lost, and the guards report this.
    ///
    /// # Errors
    /// [`Error::Argument`] if there is no endpoint, or one is not of the form `http://HOST:PORT`.
    pub fn set_endpoints<S: Into<String>>(&self, endpoints: impl IntoIterator<Item = S>) -> Result<(), Error> {
        let urls: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        // A new channel starts its task in the current runtime.
        let _entered = self.runtime().enter();
        self.inner.connections.set_urls(&urls)
    }

    /// Returns a client for another owner that uses the same connections. Each of its locks has its own stream, as with
    /// [`ClientBuilder::plain_streams`], so this is intended for many owners with few locks each.
    /// [`close`](Self::close) and [`flush`](Self::flush) of one client do not affect the other.
    #[must_use]
    pub fn on_behalf_of(&self, owner: impl Into<String>) -> Self {
        let connections = Arc::clone(&self.inner.connections);
        let plain_streams = true;
        let inner = Arc::new(self.inner.sibling(connections, owner.into(), plain_streams));
        Self { inner }
    }

    /// Waits until all locks whose guard or future was dropped are unlocked, and all failed requests are cancelled.
    /// Call this before the program ends. Otherwise, locks with [`OnDisconnect::Release`](crate::OnDisconnect::Release)
    /// end with the connection, and all others only with their grace period or lease.
    pub async fn flush(&self) {
        let mut unfinished_unlocks = self.inner.unfinished_unlocks.subscribe();
        // This cannot fail, because `self` keeps the sender alive.
        let _ = unfinished_unlocks.wait_for(|count| *count == 0).await;
    }

    /// Acquires the locks of several keys in byte order. Callers that all use this method cannot deadlock each other.
    /// The acquired locks stay held while the method waits for the next one. Each lock has its own fencing token. If a
    /// key is given twice, it is locked once. `options` configures the request for each key, before the first is sent.
    /// A time limit counts for each key. After a wait, `options` is asked again for the limits of the remaining keys,
    /// so it can compute them from a deadline.
    ///
    /// Free keys of one partition take one round trip together, as far as they fit into a message. Each key takes its
    /// own with `once`, `sequence`, `record_run`, `newest`, `min_hold`, `lock_delay`, `request_id`,
    /// [`SameOwner::Reenter`](crate::SameOwner::Reenter), plain streams, or an older server.
    ///
    /// If a request fails or the future is dropped, the locks that were already acquired are unlocked.
    ///
    /// ```no_run
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), ticketlock_client::Error> {
    /// use std::time::Duration;
    /// let accounts = client.lock_many(["accounts/7", "accounts/3"], |lock| lock.ttl(Duration::from_secs(10))).await?;
    /// assert_eq!(accounts[0].key(), "accounts/3");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The error of the first key that could not be locked, or [`Error::Lost`] if an earlier one was lost meanwhile.
    pub async fn lock_many<K: Into<String>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: impl Fn(LockBuilder) -> LockBuilder,
    ) -> Result<Vec<Guard>, Error> {
        let keys: BTreeSet<String> = keys.into_iter().map(Into::into).collect();
        let requests = Vec::from_iter(keys.into_iter().map(|key| options(self.lock(key))));
        let mut group = LockGroup::new(&self.inner, requests, WaitStart::PreviousGrant);
        let update_limit = move |request: &mut LockBuilder| {
            if request.options.wait_limit().is_some() {
                let latest = options(self.lock(request.options.key.clone())).options;
                request.options().wait = latest.wait;
                request.options().timeout = latest.timeout;
            }
        };
        group.acquire(update_limit).await?;
        Ok(group.guards)
    }

    /// Runs `work` while it holds `lock`, and then unlocks, even if `work` panics. If the lock is lost, `work` is
    /// cancelled at its next await point that has to wait. Between steps that block, check [`Guard::is_held`].
    ///
    /// Dropping the future drops the work and unlocks, even if a step in `spawn_blocking` still runs. So use
    /// [`LockBuilder::run`] in a request handler.
    ///
    /// ```no_run
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), ticketlock_client::Error> {
    /// let rows = client.with_lock(client.lock("report"), async |guard| guard.fencing_token()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The reason that the lock was not granted, or [`Error::Lost`] if the lock was lost before `work` ended, even if
    /// the client only learns this afterwards. [`Error::Argument`] for a lock with `once` or `sequence`, because this
    /// method cannot know whether the work has succeeded, and for one with a `timeout`.
    pub async fn with_lock<T>(&self, lock: LockBuilder, work: impl AsyncFnOnce(&Guard) -> T) -> Result<T, Error> {
        if lock.options.depends_on_runs() {
            let problem = "once and sequence need the outcome of the work: \
                           use `run`, or await the lock and call `guard.unlock(Outcome::success())`";
            return Err(Error::Argument(problem.to_owned()));
        }
        if lock.options.timeout.is_some() {
            let problem = "timeout: only `run` can tell its work to stop; use that, or limit the wait with `wait`";
            return Err(Error::Argument(problem.to_owned()));
        }

        let client = Arc::clone(&lock.inner);
        let guard = lock.await?;
        let mut enclosing = Enclosing::current();
        enclosing.push(client, &guard);
        let done = tokio::select! {
            biased;
            reason = guard.lost() => return Err(Error::Lost(reason)),
            done = AssertUnwindSafe(enclosing.around(work(&guard))).catch_unwind() => done,
        };

        let was_held = guard.is_held();
        // A panic can end the process before a dropped guard is unlocked in the background.
        let unlocked = guard.unlock(Outcome::default()).await;
        let done = done.unwrap_or_else(|panic| resume_unwind(panic));
        match unlocked {
            Ok(Unlocked::Unlocked) => Ok(done),
            Ok(Unlocked::AlreadyLost(reason)) => Err(Error::Lost(reason)),
            // The error of the unlock would look like that of work that never began, and invite a retry.
            Err(_) if was_held => Ok(done),
            Err(_) => Err(Error::Lost(LostReason::Unconfirmed)),
        }
    }

    /// Unlocks all locks of this client and of its clones, and rejects new requests. Returns when the server has
    /// responded to all unlocks, or after `timeout`. Guards that still exist are then in the state
    /// [`LockState::Closed`](crate::LockState::Closed).
    ///
    /// The work of each [`Run`](crate::Run) is told to stop, and awaited. It keeps its locks until it ends.
    ///
    /// # Errors
    /// [`Error::Closed`] if the server did not respond in time, or such work still runs. If the program exits then, the
    /// remaining locks end with their grace period or lease.
    pub async fn close(&self, timeout: Duration) -> Result<(), Error> {
        self.inner.closing.raise();
        self.inner.unlock_all();
        let client = Self {
            inner: Arc::clone(&self.inner),
        };
        // The caller's runtime may not have timers.
        let flushing = async move {
            let ended = async {
                client.inner.closing.followers_gone().await;
                client.flush().await;
            };
            tokio::time::timeout(timeout, ended).await.map_err(|_| Error::Closed)
        };
        self.inner.background.run(flushing).await
    }
}
