//! `Client` and its methods for acquiring locks.
//!
//! [`builder`] creates a client. The client, its clones and its guards share one [`state`].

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
use crate::work::borrowing::while_held;

/// An async Ticketlock client. Clones are cheap and share one connection.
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
    /// `http://HOST:PORT` or `https://HOST[:PORT]`, and `SERVER_TOO_OLD` if the server is older than 0.12.0.
    pub async fn connect(endpoint: impl Into<String>) -> Result<Self, Error> {
        Self::builder().endpoint(endpoint).connect().await
    }

    /// The owner name that the client sends with its requests.
    #[must_use]
    pub fn owner(&self) -> &str {
        &self.inner.owner
    }

    /// Reads the monotonic clock that the client uses to time leases. Subtract two readings to get the elapsed time,
    /// including any time during which the machine was suspended.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.inner.clock.now()
    }

    /// The runtime on which the client renews leases. `ticketlock-recipes` also runs its own renewals on it.
    #[doc(hidden)]
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        self.inner.background.handle()
    }

    /// Builds a request for the lock on `key`, which waits in the key's FIFO queue until it is granted.
    ///
    /// Most applications pass a callback to [`run`](LockBuilder::run) or [`lead`](LockBuilder::lead). See
    /// [`wait`](LockBuilder::wait) for timeouts and retries. To manage the lock manually, await the builder to get a
    /// [`Guard`]:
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

    /// Acquires the lock on `key` only if it is available and has no waiters. Never queues.
    ///
    /// The lock survives disconnects until its lease expires, and the guard renews the lease automatically. Keep the
    /// [`Guard`] in a variable: `let _ =` and `.is_ok()` release the lock immediately.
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

    /// Changes the server addresses of a running client. They are tried in the given order.
    ///
    /// If the current endpoint is not in the new list, the client reconnects. It keeps its locks, as after any
    /// disconnect, if the new server uses the same store (data directory or database). Otherwise, the guards report
    /// their locks as lost.
    ///
    /// The client keeps its access token and CAs, also if they came from an invitation.
    ///
    /// # Errors
    /// [`Error::Argument`] if the list is empty, or an endpoint is not of the form `http://HOST:PORT` or
    /// `https://HOST[:PORT]`.
    pub fn set_endpoints<S: Into<String>>(&self, endpoints: impl IntoIterator<Item = S>) -> Result<(), Error> {
        let urls: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        // Creating a channel spawns a task on the current runtime, so enter the client's runtime first.
        let _entered = self.runtime().enter();
        self.inner.connections.set_urls(&urls)
    }

    /// Returns a client that takes locks under a different owner name, for example for one user of your service. It
    /// shares this client's connections.
    ///
    /// Each of its locks has its own stream, as with [`ClientBuilder::plain_streams`], so it suits many owners with few
    /// locks each. Calling [`close`](Self::close) or [`flush`](Self::flush) on one client does not affect the other.
    #[must_use]
    pub fn on_behalf_of(&self, owner: impl Into<String>) -> Self {
        let connections = Arc::clone(&self.inner.connections);
        let plain_streams = true;
        let inner = Arc::new(self.inner.sibling(connections, owner.into(), plain_streams));
        Self { inner }
    }

    /// Waits until the client has finished its background cleanup: releasing the locks of dropped guards and futures,
    /// and cancelling failed requests.
    ///
    /// Call this before your process exits, or those locks may block other clients until their grace period or lease
    /// expires. Only locks with [`OnDisconnect::Release`](crate::OnDisconnect::Release) are released as soon as the
    /// connection closes.
    pub async fn flush(&self) {
        self.inner.unfinished_unlocks.all_finished().await;
    }

    /// Locks several keys and returns their guards in key order, each with its own fencing token.
    ///
    /// Keys are deduplicated and acquired in byte order, so calls to this method cannot deadlock each other.
    /// Acquisition is not atomic: earlier keys stay held while the call waits for a later one. If a request fails or
    /// you drop the future, the locks acquired so far are released. An empty list returns no guards. The keys and the
    /// client's other locks count toward the server's per-session limit, 10,000 locks by default.
    ///
    /// `options` configures each key's request, and timeouts apply per key. It is called for every key before the first
    /// request is sent. After a wait in a queue or any delay above 100 ms, it is called again to update the timeouts of
    /// the remaining keys. To share one deadline across all keys, have `options` set the timeout to the time left.
    ///
    /// Uncontended keys in the same keyspace partition are batched, as many as fit in one message and at most 100. Ten
    /// keys typically take one round trip, but 100 keys that contain UUIDs take 5 to 19, and 500 take 45 or more. Each
    /// key takes its own round trip with `once`, `sequence`, `record_run`, `newest`, `min_hold`, `lock_delay`,
    /// `request_id`, [`SameOwner::Reenter`](crate::SameOwner::Reenter) or `plain_streams`.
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
        let acquired = group.acquire(update_limit).await;
        acquired.inspect_err(|error| group.set_error(error))?;
        Ok(group.guards)
    }

    /// Runs the `work` callback while holding `lock`, and releases the lock when the callback returns or panics.
    ///
    /// If the lock is lost, the callback's future is dropped the next time it yields. Check [`Guard::is_held`] between
    /// blocking operations.
    ///
    /// Dropping the returned future drops the callback and releases the lock, even if a `spawn_blocking` task is still
    /// running. In request handlers, use [`LockBuilder::run`] instead.
    ///
    /// ```no_run
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), ticketlock_client::Error> {
    /// let rows = client.with_lock(client.lock("report"), async |guard| guard.fencing_token()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The reason the lock was not granted, or [`Error::Lost`] if it was lost before `work` finished, even if the
    /// client only finds out afterwards. [`Error::Argument`] if the request sets `timeout`, `once` or `sequence`. Use
    /// [`LockBuilder::run`] for those options.
    pub async fn with_lock<T>(&self, lock: LockBuilder, work: impl AsyncFnOnce(&Guard) -> T) -> Result<T, Error> {
        if lock.options.depends_on_runs() {
            let problem = "the once and sequence options cannot be used with `with_lock`, which reports no outcome; \
                           use `run`, or await the lock and call `guard.unlock(Outcome::success())`";
            return Err(Error::Argument(problem.to_owned()));
        }
        if lock.options.timeout.is_some() {
            let problem = "timeout: not supported by `with_lock`; \
                           use `run`, or set the `wait` option to limit only the wait for the lock";
            return Err(Error::Argument(problem.to_owned()));
        }

        let client = Arc::clone(&lock.inner);
        let guard = lock.await?;
        // The process may have stalled since the grant was delivered, and `lost` may not have noticed yet.
        guard.confirmed().await.map_err(Error::Lost)?;

        let mut enclosing = Enclosing::current();
        enclosing.push(Arc::clone(&client), &guard);
        let working = while_held(&guard, &client.closing, async { work(&guard).await });
        let done = tokio::select! {
            biased;
            reason = guard.lost() => return Err(Error::Lost(reason)),
            done = AssertUnwindSafe(enclosing.around(working)).catch_unwind() => done,
        };

        let was_held = guard.is_held();
        // Await the unlock before resuming a panic. The panic could terminate the process before a dropped guard is
        // unlocked in the background.
        let unlocked = guard.unlock(Outcome::default()).await;
        let done = done.unwrap_or_else(|panic| resume_unwind(panic));
        match unlocked {
            Ok(Unlocked::Unlocked) => Ok(done),
            Ok(Unlocked::AlreadyLost(reason)) => Err(Error::Lost(reason)),
            // The callback completed under the lock. Returning the unlock's error would suggest that it never started,
            // and invite a retry.
            Err(_) if was_held => Ok(done),
            Err(_) => Err(Error::Lost(LostReason::Unconfirmed)),
        }
    }

    /// Closes this client and its clones, releasing all their locks and rejecting new requests.
    ///
    /// Returns when the server has acknowledged every unlock, or after `timeout`. Remaining guards then report
    /// [`LockState::Closed`](crate::LockState::Closed).
    ///
    /// Running [`Run`](crate::Run) callbacks are cancelled through their [`Stop`](crate::Stop) signal and awaited. Each
    /// keeps its locks until it exits. A [`with_lock`](Self::with_lock) callback keeps its lock until it next yields. A
    /// slow `tracing` subscriber gets up to a second for the client's last events.
    ///
    /// # Errors
    /// [`Error::Closed`] if the server did not respond in time or a callback is still running. If the process then
    /// exits, the remaining locks stay held until their grace period or lease expires.
    pub async fn close(&self, timeout: Duration) -> Result<(), Error> {
        self.inner.closing.raise();
        self.inner.unlock_all();
        let client = Self {
            inner: Arc::clone(&self.inner),
        };
        // Run the timeout on the client's runtime, because the caller's may not have timers enabled.
        let flushing = async move {
            let mut result = Err(Error::Closed);
            let ended = async {
                client.inner.closing.followers_gone().await;
                client.flush().await;
                result = Ok(());
                client.inner.transport.log.flush().await;
            };
            let _ = tokio::time::timeout(timeout, ended).await;
            result
        };
        self.inner.background.run(flushing).await
    }
}
