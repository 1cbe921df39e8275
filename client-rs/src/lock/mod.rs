//! The builders for lock requests, and their futures, which [`wait`] for the grant and requeue if necessary.
//!
//! A request passes its [`options`] to the session. The session writes a [`status`], which the [`guard`] reads.
//! [`observed`] reports waits and holds.

mod chain;
pub(crate) mod enclosing;
pub(crate) mod group;
pub(crate) mod guard;
pub(crate) mod notes;
pub(crate) mod observed;
pub(crate) mod options;
pub(crate) mod status;
pub(crate) mod wait;

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::Error;
use crate::client::state::ClientState;
use crate::lock::enclosing::Enclosing;
use crate::lock::guard::Guard;
use crate::lock::observed::{ObservedWait, is_observed};
use crate::lock::options::LockOptions;
use crate::lock::wait::{has_lost_place, wait_for_grant, wait_timeout};
use crate::session::handle::{LockHandle, request_lock};
use crate::types::job_record::JobSummary;
use crate::types::key_state::Queued;
#[cfg(doc)]
use crate::types::refusal::RefusedReason;
use crate::types::{Mode, OnDisconnect, SameOwner};

fn new_options(inner: &ClientState, key: String) -> LockOptions {
    LockOptions {
        key,
        request_id: inner.request_id(),
        ..LockOptions::default()
    }
}

fn check_options(inner: &ClientState, options: &LockOptions) -> Result<(), Error> {
    if options.depends_on_runs() && options.mode != Mode::Exclusive {
        let problem = "once or sequence: requires an exclusive lock; remove shared or permits";
        return Err(Error::Argument(problem.to_owned()));
    }
    options.check_job_id()?;
    options.check_size(&inner.owner)
}

/// A lock request that waits in the key's FIFO queue. Pass a callback to [`run`](Self::run) or [`lead`](Self::lead), or
/// await the builder to get a [`Guard`]. Dropping the future cancels the request.
#[must_use = "the lock request is not sent until you `.await` it"]
pub struct LockBuilder {
    pub(crate) inner: Arc<ClientState>,
    pub(crate) options: Arc<LockOptions>,
}

/// A lock request that fails instead of queuing. Await it to get a [`Guard`].
#[must_use = "the lock request is not sent until you `.await` it"]
pub struct TryLockBuilder {
    inner: Arc<ClientState>,
    options: Arc<LockOptions>,
}

/// Implements the options that `LockBuilder` and `TryLockBuilder` have in common.
macro_rules! shared_options {
    ($builder:ident) => {
        impl fmt::Debug for $builder {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($builder))
                    .field("key", &self.options.key)
                    .finish_non_exhaustive()
            }
        }

        impl $builder {
            pub(crate) fn options(&mut self) -> &mut LockOptions {
                Arc::make_mut(&mut self.options)
            }

            /// Sets the lease TTL, from 100 ms to 24 h. Default: 30 s, set by the server.
            pub fn ttl(mut self, ttl: Duration) -> Self {
                self.options().ttl = Some(ttl);
                self
            }

            /// Requests a shared (read) lock, which other shared holders can hold at the same time.
            pub fn shared(mut self) -> Self {
                self.options().mode = Mode::Shared;
                self
            }

            /// Uses the key as a semaphore with `of` permits in total, and acquires `permits` of them. For example,
            /// `permits(1, 5)` allows five holders at a time.
            ///
            /// All concurrent holders and waiters must pass the same `of`. A request with a different value fails with
            /// `CAPACITY_MISMATCH`.
            ///
            /// That rule does not apply if you define the capacity on the server as a [pool](crate::Pool), which can be
            /// resized while in use. Pass 0 for `of` to use the pool's capacity.
            pub fn permits(mut self, permits: u32, of: u32) -> Self {
                self.options().mode = Mode::Permits {
                    permits,
                    capacity: of,
                };
                self
            }

            /// Acquires one member of the key's pool, an operator-defined semaphore with named permits.
            /// [`Guard::member`] returns the member's name.
            pub fn member(self) -> Self {
                self.permits(1, 0)
            }

            /// Sets what happens if this owner already holds the key: wait, reenter or fail. Default: wait.
            pub fn same_owner(mut self, same_owner: SameOwner) -> Self {
                self.options().same_owner = same_owner;
                self
            }

            /// Keeps the key blocked for this long, up to 60 s, if the lock is lost rather than unlocked. This gives
            /// in-flight operations time to finish. Default: no delay.
            pub fn lock_delay(mut self, delay: Duration) -> Self {
                self.options().lock_delay = delay;
                self
            }

            /// Limits how long the lock can be held in total, regardless of renewals. A callback is cancelled one sixth
            /// of this time, and at most 5 s, before the limit.
            pub fn max_hold(mut self, longest: Duration) -> Self {
                self.options().max_hold = Some(longest);
                self
            }

            /// Keeps the key blocked for at least this long after the grant, even if the lock is released or lost
            /// earlier. Default: no minimum.
            ///
            /// Use this when several hosts try to start the same short job, so that a host that is slightly late still
            /// finds the key taken.
            pub fn min_hold(mut self, least: Duration) -> Self {
                self.options().min_hold = least;
                self
            }

            /// Skips this job if one with the same key and `id`, such as a date, has already succeeded. Requires an
            /// exclusive lock.
            ///
            /// Once a holder with this ID unlocks with [`Outcome::success`](crate::Outcome::success), new and queued
            /// requests fail with [`RefusedReason::AlreadyDone`]. A job that crashes after doing its work but before
            /// unlocking runs again.
            ///
            /// An ID that is an unexpanded template, such as `%F` or `{date}`, fails with [`Error::Argument`].
            pub fn once(mut self, id: impl Into<String>) -> Self {
                self.options().once = Some(id.into());
                self
            }

            /// Records this lock's outcome as a job run, so that you can check later in the key's
            /// [history](crate::Client::history) whether the job succeeded.
            ///
            /// The history keeps job runs separately, so heavy traffic from ordinary locks does not push them out.
            pub fn record_run(mut self) -> Self {
                self.options().record_run = true;
                self
            }

            /// Attaches a metadata entry to the request, up to 1 KiB in total. Anyone who can inspect the key can read
            /// it, so do not include secrets.
            pub fn metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
                self.options().metadata.insert(name.into(), value.into());
                self
            }

            /// Sets the request ID, so that another process can retry the request and get the same lock. Default: a
            /// random ID.
            ///
            /// Acquiring a free key then takes a second round trip, because the client has to acknowledge the grant.
            /// If the server withdraws the grant first, the request fails with [`RefusedReason::NotAcked`].
            pub fn request_id(mut self, id: [u8; 16]) -> Self {
                self.options().request_id = id;
                self.options().has_chosen_id = true;
                self.options().is_id_fresh = false;
                self
            }
        }
    };
}

shared_options!(LockBuilder);
shared_options!(TryLockBuilder);

impl LockBuilder {
    pub(crate) fn new(inner: Arc<ClientState>, key: String) -> Self {
        let options = Arc::new(new_options(&inner, key));
        Self { inner, options }
    }

    /// Returns a copy of this request with a new request ID.
    pub(crate) fn with_new_id(&self) -> Self {
        let mut options = LockOptions::clone(&self.options);
        options.request_id = self.inner.request_id();
        Self {
            inner: Arc::clone(&self.inner),
            options: Arc::new(options),
        }
    }

    /// Sends the request of a group, which reports the waits of all its keys itself.
    pub(crate) fn send_unobserved(mut self) -> LockFuture {
        self.apply_enclosing_locks();
        queue_for_lock(self.inner, self.options)
    }

    #[inline]
    fn apply_enclosing_locks(&mut self) {
        let enclosing = Enclosing::current();
        enclosing.warn_of_own_lock(&self.options, &self.inner);
        enclosing.add_to_request(&mut self.options, &self.inner);
    }

    /// Like [`request_id`](Self::request_id), for an ID that no request has used yet, so a free key takes only one
    /// round trip. Only for the `ticketlock` CLI and Ticketlock's own crates.
    #[doc(hidden)]
    pub fn fresh_request_id(self, id: [u8; 16]) -> Self {
        let mut request = self.request_id(id);
        request.options().is_id_fresh = true;
        request
    }

    /// Like [`once`](Self::once), but accepts an ID that looks like a template. Only for the `ticketlock` CLI, which has
    /// its own check.
    #[doc(hidden)]
    pub fn once_literal(self, id: impl Into<String>) -> Self {
        let mut request = self.once(id);
        request.options().is_once_literal = true;
        request
    }

    /// Sets a timeout for the whole [`run`](Self::run) call, covering both acquisition and the callback. Default: no
    /// timeout.
    ///
    /// If the timeout expires before the lock is acquired, the call fails within 0.2 s with
    /// [`RunError::NotBegun`](crate::RunError::NotBegun). The error has the reason `WAIT_TIMEOUT` if the key was
    /// contended, and otherwise names the unresponsive server. A server restart does not end the wait early.
    ///
    /// If it expires while the callback is running, the client fires the [`Stop`](crate::Stop) signal and waits for the
    /// callback to exit. To take the lock away from a hung callback, also set [`max_hold`](Self::max_hold).
    ///
    /// If you await the builder to get a guard, the timeout covers only acquisition. Like [`wait`](Self::wait), it can
    /// then be overrun while the client acknowledges a grant.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.options().timeout = Some(limit);
        self
    }

    /// Sets a timeout for acquiring the lock. Default: no timeout.
    ///
    /// It covers the time spent in the queue and waiting for an unresponsive or overloaded server. Unlike
    /// [`timeout`](Self::timeout), it does not limit the callback. With either option, the client retries for that long
    /// if the server is unreachable, shutting down or overloaded. With neither, a new request fails if the server is
    /// unreachable. Queued requests and held locks always reconnect automatically.
    ///
    /// The call can overrun this timeout by 0.5 s while it waits for the server's response. If the grant has arrived by
    /// then, the call can also keep waiting until the server confirms the client's acknowledgment. That takes one round
    /// trip or, in an outage, up to one lease from the grant's last arrival. For a job that had to queue, the limit is
    /// one [`connect_timeout`](crate::ClientBuilder::connect_timeout) instead, except on plain streams. If the server
    /// withdraws the grant meanwhile, the call fails with `WAIT_TIMEOUT` instead of requeuing.
    ///
    /// It also limits retries when the server cannot write to its store (`STORE_UNAVAILABLE`). The first matching rule
    /// applies:
    ///
    /// - Try-locks and [`no_wait`](Self::no_wait) requests are not retried.
    /// - If `wait` or `timeout` is set, the client retries until it expires.
    /// - If the request was resumed after a reconnect before the error, or was sent in a batch of keys, the retries
    ///   have no time limit.
    /// - Otherwise, the client retries for 5 s.
    ///
    /// Retries reuse the request ID. When time runs out, the client cancels the request and returns
    /// `STORE_UNAVAILABLE`. `STORE_FULL` errors are not retried.
    pub fn wait(mut self, longest: Duration) -> Self {
        self.options().wait = Some(longest);
        self
    }

    /// Fails with `WOULD_WAIT` instead of queuing if the lock is not immediately available.
    pub fn no_wait(self) -> Self {
        self.wait(Duration::ZERO)
    }

    /// Drops this request from the queue when a newer one arrives for the same key, if both set this option. Use this
    /// for deployments, where only the latest one matters.
    ///
    /// The dropped request fails with [`RefusedReason::Replaced`].
    ///
    /// The request also fails if it loses its place in the queue, because rejoining could replace a newer deployment.
    /// This happens if the client stays disconnected for too long ([`RefusedReason::Disconnected`]) or does not
    /// acknowledge the grant in time ([`RefusedReason::NotAcked`]). Set a [`sequence`](Self::sequence) to have it
    /// rejoin instead.
    pub fn newest(mut self) -> Self {
        self.options().newest = true;
        self
    }

    /// Prevents an older deployment from overwriting a newer one. `number` is the version being deployed, such as a CI
    /// pipeline number.
    ///
    /// This works like [`newest`](Self::newest), but compares numbers instead of arrival order.
    ///
    /// The request fails with [`RefusedReason::Replaced`] if one with a higher number is waiting, holds the key, or has
    /// unlocked with [`Outcome::success`](crate::Outcome::success). An older deployment can still run after a newer one
    /// that failed.
    pub fn sequence(mut self, number: u64) -> Self {
        self.options().sequence = Some(number);
        self.newest()
    }

    /// Fails the request if waiting would deadlock, because the holder is directly or indirectly waiting for this
    /// owner.
    ///
    /// Use this for owners that run one task at a time. Give each its own [`Client`](crate::Client), and set the option
    /// on all of their requests. The `DEADLOCK` error lists the owners and keys involved. To recover, release your
    /// locks and retry.
    ///
    /// Detection misses cycles of more than 32 owners, and keys with more than 64 holders.
    pub fn detect_deadlock(mut self) -> Self {
        self.options().detect_deadlock = true;
        self
    }

    /// Tells the server which other locks you hold during this request, so that it can report deadlocks accurately.
    /// List their keys with the innermost lock last, or pass an empty list if you hold none.
    ///
    /// Inside a [`run`](Self::run) or [`with_lock`](crate::Client::with_lock) callback, this defaults to the callback's
    /// locks.
    ///
    /// If you set this option, also set it on every request that you make while holding this lock. Without it,
    /// [`explain_wait`](crate::Client::explain_wait) guesses the nesting from owner names. Only the last 100 keys are
    /// sent, up to 6 KiB.
    pub fn enclosing<K: Into<String>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        self.options().set_enclosing(keys.into_iter().map(Into::into).collect());
        self
    }

    /// Sets what happens to the queued request or held lock if this process exits or disconnects.
    ///
    /// By default, a held lock is kept until its lease expires, and a queued request keeps its place for the server's
    /// default grace period of 10 s.
    ///
    /// A request that loses its place rejoins the queue at the back automatically. It fails instead in two cases:
    ///
    /// - You set [`newest`](Self::newest) without a `sequence`.
    /// - You set a [`request_id`](Self::request_id), and the client did not acknowledge the grant in time.
    pub fn on_disconnect(mut self, policy: OnDisconnect) -> Self {
        self.options().on_disconnect = Some(policy);
        self
    }

    /// Notifies you when others are waiting for your lock, so that you can release it early. The guard's
    /// [`events`](Guard::events) report the number of waiters, at most once per second.
    pub fn report_contention(mut self) -> Self {
        self.options().report_contention = true;
        self
    }

    /// Calls `callback` with each update of the queue position, and when an operator freezes the key or promotes a
    /// request. The callback must not block.
    pub fn on_queued(mut self, callback: impl Fn(Queued) + Send + Sync + 'static) -> Self {
        let runtime = Handle::try_current().ok();
        self.options().on_queued = Some(Arc::new(move |queued| {
            // Enter the application's runtime, so that tasks spawned by the callback stay off the lease renewal thread.
            let _entered = runtime.as_ref().map(Handle::enter);
            callback(queued);
        }));
        self
    }

    /// Calls `callback` whenever the connection is lost while the request is waiting. The callback must not block.
    ///
    /// The client reconnects automatically, and the request stays queued for as long as
    /// [`on_disconnect`](Self::on_disconnect) allows. At the head of the queue, the server waits at most 1 s in total
    /// for it to reconnect before other waiters can go first.
    pub fn on_suspended(mut self, callback: impl Fn() + Send + Sync + 'static) -> Self {
        let runtime = Handle::try_current().ok();
        self.options().on_suspended = Some(Arc::new(move || {
            let _entered = runtime.as_ref().map(Handle::enter);
            callback();
        }));
        self
    }

    /// Tells you which other job made this one unnecessary, by calling `callback` if the server skips this request as a
    /// duplicate or as outdated. The callback must not block.
    ///
    /// It runs before the request fails with [`RefusedReason::AlreadyDone`] or [`RefusedReason::Replaced`].
    pub fn on_skipped(mut self, callback: impl Fn(JobSummary) + Send + Sync + 'static) -> Self {
        self.options().on_skipped = Some(Arc::new(callback));
        self
    }
}

impl TryLockBuilder {
    pub(crate) fn new(inner: Arc<ClientState>, key: String) -> Self {
        let mut options = new_options(&inner, key);
        // A try-lock is not tied to the lifetime of a stream, so this is the only possible policy.
        options.on_disconnect = Some(OnDisconnect::Lease);
        options.wait = Some(Duration::ZERO);
        let options = Arc::new(options);
        Self { inner, options }
    }
}

/// A pending lock request, which resolves to a [`Guard`].
pub type LockFuture = Pin<Box<dyn Future<Output = Result<Guard, Error>> + Send>>;

impl IntoFuture for LockBuilder {
    type Output = Result<Guard, Error>;
    type IntoFuture = LockFuture;

    fn into_future(mut self) -> LockFuture {
        self.apply_enclosing_locks();
        if is_observed(&self.inner) {
            return observe(self.inner, self.options, queue_for_lock);
        }
        queue_for_lock(self.inner, self.options)
    }
}

/// Returns the future of a [`LockBuilder`].
fn queue_for_lock(inner: Arc<ClientState>, options: Arc<LockOptions>) -> LockFuture {
    start(inner, options, |inner, mut options| async move {
        check_options(&inner, &options)?;
        if options.wait_limit().is_some() {
            let now = inner.clock.now();
            Arc::make_mut(&mut options).count_wait_from(now, now);
        }

        let mut handle = request_lock(inner, options);
        let mut is_last_attempt = false;
        loop {
            match wait_for_grant(&handle, Duration::ZERO).await {
                // The server dropped the request because this process was stalled at the time of the grant, or
                // could not reach the server. The caller is still waiting, so requeue.
                Err(error) if has_lost_place(&error) && handle.options.can_requeue() => {
                    // Bound: requeue only once after the deadline, even if every lease expires in transit.
                    if is_last_attempt {
                        return Err(wait_timeout(&handle));
                    }
                    let now = handle.inner.clock.now();
                    is_last_attempt = handle.options.deadline.is_some_and(|deadline| deadline <= now);
                    handle = request_again(handle);
                }
                Err(error) => {
                    report_winner(&handle);
                    return Err(error);
                }
                Ok(grant) => return Ok(Guard::new(handle, grant)),
            }
        }
    })
}

/// Wraps the future that `acquire` returns, and reports its wait and hold.
#[inline(never)]
fn observe(
    inner: Arc<ClientState>,
    mut options: Arc<LockOptions>,
    acquire: fn(Arc<ClientState>, Arc<LockOptions>) -> LockFuture,
) -> LockFuture {
    Box::pin(async move {
        let began = inner.clock.now();
        let mut wait = ObservedWait::new(Arc::clone(&inner), began);
        let request = Arc::make_mut(&mut options);
        wait.add(&inner, request);
        // The observer's time counts against the wait timeout.
        request.count_wait_from(began, inner.clock.now());

        let result = acquire(inner, options).await;
        let mut guard = result.inspect_err(|error| wait.set_error(error))?;
        Guard::report_grants(slice::from_mut(&mut guard), wait);
        Ok(guard)
    })
}

/// Returns a future that runs `acquire` in the key's keyspace partition. After a redirect to another partition, the
/// request gets only the remainder of its wait timeout.
fn start<F>(
    inner: Arc<ClientState>,
    options: Arc<LockOptions>,
    acquire: impl Fn(Arc<ClientState>, Arc<LockOptions>) -> F + Send + Sync + 'static,
) -> LockFuture
where
    F: Future<Output = Result<Guard, Error>> + Send + 'static,
{
    if inner.routes.is_none() {
        return Box::pin(acquire(inner, options));
    }

    Box::pin(async move {
        let began = inner.clock.now();
        let attempt = |client: Arc<ClientState>| {
            let mut options = LockOptions::clone(&options);
            options.count_wait_from(began, client.clock.now());
            acquire(client, Arc::new(options))
        };
        inner.in_partition(&options.key, attempt).await
    })
}

/// Calls the [`LockBuilder::on_skipped`] callback if the server has reported which job caused the skip.
fn report_winner(handle: &LockHandle) {
    let winner = handle.status.read().winner.clone();
    if let (Some(callback), Some(winner)) = (&handle.options.on_skipped, winner) {
        callback(Arc::unwrap_or_clone(winner));
    }
}

/// Requeues a request under a new request ID.
fn request_again(handle: LockHandle) -> LockHandle {
    let inner = Arc::clone(&handle.inner);
    let mut options = LockOptions::clone(&handle.options);
    drop(handle);
    options.request_id = inner.request_id();
    options.has_queued_again = true;
    options.set_wait_from(inner.clock.now());
    request_lock(inner, Arc::new(options))
}

impl IntoFuture for TryLockBuilder {
    type Output = Result<Guard, Error>;
    type IntoFuture = LockFuture;

    fn into_future(self) -> LockFuture {
        if is_observed(&self.inner) {
            return observe(self.inner, self.options, try_for_lock);
        }
        try_for_lock(self.inner, self.options)
    }
}

/// Returns the future of a [`TryLockBuilder`].
fn try_for_lock(inner: Arc<ClientState>, options: Arc<LockOptions>) -> LockFuture {
    start(inner, options, |inner, options| async move {
        check_options(&inner, &options)?;
        let handle = request_lock(inner, options);
        let grant = wait_for_grant(&handle, Duration::ZERO).await?;
        Ok(Guard::new(handle, grant))
    })
}
