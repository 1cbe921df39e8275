//! The builders for lock requests, and the futures that wait for the grant.
//!
//! A request passes its [`options`] to the session. The session writes a [`status`], which the [`guard`] reads.

mod chain;
pub(crate) mod enclosing;
pub(crate) mod group;
pub(crate) mod guard;
pub(crate) mod options;
pub(crate) mod status;

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::Error;
use crate::client::state::ClientState;
use crate::lock::enclosing::Enclosing;
use crate::lock::guard::Guard;
use crate::lock::options::LockOptions;
use crate::lock::status::Grant;
use crate::session::handle::{LockHandle, request_lock};
use crate::types::control::WaitDetails;
use crate::types::job_record::JobSummary;
use crate::types::refusal::RefusedReason;
use crate::types::{Mode, OnDisconnect, Queued, SameOwner};

/// A working server responds to a request within this time after the wait timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// The same for a call with a `timeout`, whose caller does not expect a further delay.
pub(crate) const LAST_ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

fn new_options(inner: &ClientState, key: String) -> LockOptions {
    LockOptions {
        key,
        request_id: inner.request_id(),
        ..LockOptions::default()
    }
}

fn check_options(inner: &ClientState, options: &LockOptions) -> Result<(), Error> {
    if options.newest {
        inner.check_server_knows("newest")?;
    } else if !options.min_hold.is_zero() {
        inner.check_server_knows("min_hold")?;
    }
    if options.depends_on_runs() && options.mode != Mode::Exclusive {
        let problem =
            "once and sequence: only allowed for an exclusive lock, because others would run at the same time";
        return Err(Error::Argument(problem.to_owned()));
    }
    options.check_size(&inner.owner)
}

/// A request for a lock that waits in the queue. Pass your work to [`run`](Self::run) or [`lead`](Self::lead), or await
/// the request to get a [`Guard`]. Dropping the future leaves the queue.
#[must_use = "nothing is asked for until it is awaited"]
pub struct LockBuilder {
    pub(crate) inner: Arc<ClientState>,
    pub(crate) options: Arc<LockOptions>,
}

/// A request for a lock that never waits in the queue. Await it to get the guard.
#[must_use = "nothing is asked for until it is awaited"]
pub struct TryLockBuilder {
    inner: Arc<ClientState>,
    options: Arc<LockOptions>,
}

/// The options of both builders.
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

            /// Sets the duration of the lease, from 100 ms to 24 h. Default: 30 s, set by the server.
            pub fn ttl(mut self, ttl: Duration) -> Self {
                self.options().ttl = Some(ttl);
                self
            }

            /// Allows other shared holds of the lock at the same time.
            pub fn shared(mut self) -> Self {
                self.options().mode = Mode::Shared;
                self
            }

            /// Takes `permits` of the `of` permits that the key has. If `of` is 0, the pool of the key defines their
            /// number.
            pub fn permits(mut self, permits: u32, of: u32) -> Self {
                self.options().mode = Mode::Permits {
                    permits,
                    capacity: of,
                };
                self
            }

            /// Takes one member of the pool that an operator has defined for the key. [`Guard::member`] returns its
            /// name.
            pub fn member(self) -> Self {
                self.permits(1, 0)
            }

            /// Sets the behavior if another request of the same owner holds the key. Default: wait.
            pub fn same_owner(mut self, same_owner: SameOwner) -> Self {
                self.options().same_owner = same_owner;
                self
            }

            /// Keeps the key closed for this time if the hold is lost abnormally, up to 60 s. Default: no delay.
            pub fn lock_delay(mut self, delay: Duration) -> Self {
                self.options().lock_delay = delay;
                self
            }

            /// Limits the total duration of the hold, no matter how often it is renewed.
            pub fn max_hold(mut self, longest: Duration) -> Self {
                self.options().max_hold = Some(longest);
                self
            }

            /// Keeps the lock from others until this time has passed since the grant, even if it is unlocked or lost
            /// earlier. Use this for a job that several hosts start at almost the same time. Default: no minimum.
            pub fn min_hold(mut self, least: Duration) -> Self {
                self.options().min_hold = least;
                self
            }

            /// Names the job, for example by its date. If a holder of the key with the same id has unlocked with
            /// [`Outcome::success`](crate::Outcome::success), the request ends with [`RefusedReason::AlreadyDone`],
            /// also while it waits. A job that dies between its work and its unlock runs again. Only for exclusive
            /// locks.
            pub fn once(mut self, id: impl Into<String>) -> Self {
                self.options().once = Some(id.into());
                self
            }

            /// Keeps the end of this lock in the [history](crate::Client::history), where other locks cannot push it
            /// out.
            pub fn record_run(mut self) -> Self {
                self.options().record_run = true;
                self
            }

            /// Adds metadata that everybody who may read the key can see, so it must not be secret. Up to 1 KiB in
            /// total.
            pub fn metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
                self.options().metadata.insert(name.into(), value.into());
                self
            }

            /// Identifies the request, so that another process can repeat it and get the same lock. Default: a random
            /// id.
            pub fn request_id(mut self, id: [u8; 16]) -> Self {
                self.options().request_id = id;
                self.options().has_chosen_id = true;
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

    /// Returns another request with the same options.
    pub(crate) fn with_new_id(&self) -> Self {
        let mut options = LockOptions::clone(&self.options);
        options.request_id = self.inner.request_id();
        Self {
            inner: Arc::clone(&self.inner),
            options: Arc::new(options),
        }
    }

    /// Limits the whole call of [`run`](Self::run): the wait for the lock, and the work. Default: no limit.
    ///
    /// The request waits through a restart of the server. If there is no lock by the limit, the call fails up to 0.2 s
    /// later with [`RunError::NotBegun`](crate::RunError::NotBegun). Its error has the reason `WAIT_TIMEOUT` if the key
    /// was busy, and otherwise names the server that did not respond. Work that has begun is told to
    /// [`Stop`](crate::Stop), and awaited; only [`max_hold`](Self::max_hold) takes the lock from work that hangs.
    ///
    /// For a guard, this only limits the wait.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.options().timeout = Some(limit);
        self
    }

    /// Limits only the time until the grant: the wait in the queue, and the wait for a server that does not respond or
    /// is overloaded. The work may then take any time, unlike with [`timeout`](Self::timeout). Default: no limit.
    pub fn wait(mut self, longest: Duration) -> Self {
        self.options().wait = Some(longest);
        self
    }

    /// Refuses the request with `WOULD_WAIT` if the lock is not available immediately.
    pub fn no_wait(self) -> Self {
        self.wait(Duration::ZERO)
    }

    /// Lets a newer request for the same key replace this one while it waits, if both set this option. Use this for
    /// deployments, because only the latest one matters.
    ///
    /// If this request misses its grant or loses its place, it ends with [`RefusedReason::NotAcked`] or
    /// [`RefusedReason::Disconnected`], because it would count as the newest one again. A request with
    /// [`sequence`](Self::sequence) joins the queue again instead.
    pub fn newest(mut self) -> Self {
        self.options().newest = true;
        self
    }

    /// As [`newest`](Self::newest), but the higher number counts as newer, such as that of a pipeline. The request ends
    /// with [`RefusedReason::Replaced`] if a higher one waits, holds the key, or has unlocked with
    /// [`Outcome::success`](crate::Outcome::success).
    pub fn sequence(mut self, number: u64) -> Self {
        self.options().sequence = Some(number);
        self.newest()
    }

    /// Refuses this request instead of waiting forever, if the holder of the lock waits for this owner, directly or
    /// through others. Use this for owners that do one thing at a time, with a [`Client`](crate::Client) for each of
    /// them, and in all of their requests.
    pub fn detect_deadlock(mut self) -> Self {
        self.options().detect_deadlock = true;
        self
    }

    /// Names the locks that cannot be released until this request has ended, the innermost last. An empty list is a
    /// statement, too. If all requests within this lock use this option, [`explain_wait`](crate::Client::explain_wait)
    /// need not guess by their owners. Only the last 100 keys are sent, with at most 6 KiB.
    ///
    /// Default: within the work of [`run`](Self::run) or [`with_lock`](crate::Client::with_lock), the locks of that
    /// work.
    pub fn enclosing<K: Into<String>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        self.options().set_enclosing(keys.into_iter().map(Into::into).collect());
        self
    }

    /// Sets the policy for a ticket or a hold if this process ends or its connection is lost. By default, a ticket is
    /// kept for 10 s, and a hold until its lease ends. If the server has removed the ticket, the client joins the queue
    /// again, at its end, except with [`newest`](Self::newest).
    pub fn on_disconnect(mut self, policy: OnDisconnect) -> Self {
        self.options().on_disconnect = Some(policy);
        self
    }

    /// Reports the number of waiting tickets in the guard's [`events`](Guard::events), at most once a second.
    pub fn report_contention(mut self) -> Self {
        self.options().report_contention = true;
        self
    }

    /// Calls `callback` with each update of the queue position. The callback must not block.
    pub fn on_queued(self, callback: impl Fn(Queued) + Send + Sync + 'static) -> Self {
        self.on_queued_with_details(move |queued, _| callback(queued))
    }

    /// As [`on_queued`](Self::on_queued), which it replaces, with the freeze or the promotion that affects the wait.
    pub fn on_queued_with_details(mut self, callback: impl Fn(Queued, WaitDetails) + Send + Sync + 'static) -> Self {
        let runtime = Handle::try_current().ok();
        self.options().on_queued = Some(Arc::new(move |queued, details| {
            // The tasks that the callback spawns must stay off the thread that renews the locks.
            let _entered = runtime.as_ref().map(Handle::enter);
            callback(queued, details);
        }));
        self
    }

    /// Calls `callback` each time the connection to the server is lost during the wait. The client reconnects by
    /// itself, and the request keeps its position for as long as [`on_disconnect`](Self::on_disconnect) allows. Others
    /// may overtake the first request in the queue if it is disconnected for more than a second in total. The callback
    /// must not block.
    pub fn on_suspended(mut self, callback: impl Fn() + Send + Sync + 'static) -> Self {
        let runtime = Handle::try_current().ok();
        self.options().on_suspended = Some(Arc::new(move || {
            let _entered = runtime.as_ref().map(Handle::enter);
            callback();
        }));
        self
    }

    /// Calls `callback` with the request or the run that has won, before this request ends with
    /// [`RefusedReason::AlreadyDone`] or [`RefusedReason::Replaced`]. An older server does not name it. The callback
    /// must not block.
    pub fn on_skipped(mut self, callback: impl Fn(JobSummary) + Send + Sync + 'static) -> Self {
        self.options().on_skipped = Some(Arc::new(callback));
        self
    }
}

impl TryLockBuilder {
    pub(crate) fn new(inner: Arc<ClientState>, key: String) -> Self {
        let mut options = new_options(&inner, key);
        // There is no stream that could end, so this is the only possible policy.
        options.on_disconnect = Some(OnDisconnect::Lease);
        options.wait = Some(Duration::ZERO);
        let options = Arc::new(options);
        Self { inner, options }
    }
}

/// The future of a lock request.
pub type LockFuture = Pin<Box<dyn Future<Output = Result<Guard, Error>> + Send>>;

impl IntoFuture for LockBuilder {
    type Output = Result<Guard, Error>;
    type IntoFuture = LockFuture;

    fn into_future(mut self) -> LockFuture {
        let enclosing = Enclosing::current();
        enclosing.warn_of_own_lock(&self.options, &self.inner);
        enclosing.name_in(&mut self.options, &self.inner);
        start(self.inner, self.options, |inner, mut options| async move {
            check_options(&inner, &options)?;
            if options.wait_limit().is_some() {
                let now = inner.clock.now();
                Arc::make_mut(&mut options).count_wait_from(now, now);
            }

            let mut handle = request_lock(inner, options);
            loop {
                match wait_for_grant(&handle, Duration::ZERO).await {
                    // The server has removed the request, because this process was paused when it was granted the lock,
                    // or did not reach the server. The caller still waits, so join the queue again.
                    Err(Error::NotAcquired {
                        reason: RefusedReason::NotAcked | RefusedReason::Disconnected,
                        ..
                    }) if !handle.options.has_chosen_id && !handle.options.depends_on_arrival() => {
                        handle = request_again(handle)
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
}

/// Returns the future of `acquire` in the partition of the key. Each further partition gets what is left of the time to
/// wait.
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

/// Calls the callback of [`LockBuilder::on_skipped`] if the server has named a winner.
fn report_winner(handle: &LockHandle) {
    let winner = handle.status.read().winner.clone();
    if let (Some(callback), Some(winner)) = (&handle.options.on_skipped, winner) {
        callback(Arc::unwrap_or_clone(winner));
    }
}

/// Repeats a request with a new id.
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
        start(self.inner, self.options, |inner, options| async move {
            check_options(&inner, &options)?;
            let handle = request_lock(inner, options);
            let grant = wait_for_grant(&handle, Duration::ZERO).await?;
            Ok(Guard::new(handle, grant))
        })
    }
}

/// Waits for the response, but not longer than the caller wants to. If this future is dropped or fails, dropping
/// `handle` unlocks, even if the grant is already on its way. `waited` is the time since the request.
async fn wait_for_grant(handle: &LockHandle, waited: Duration) -> Result<Grant, Error> {
    let Some(wait) = handle.options.wait else {
        return handle.status.grant().await;
    };
    let inner = &handle.inner;
    // A request that must not wait still needs time to find a server.
    let limit = if wait.is_zero() {
        inner.transport.connect_timeout
    } else {
        wait
    };
    let (limit, answer_timeout) = match handle.options.timeout {
        Some(timeout) => (limit.min(timeout), LAST_ANSWER_TIMEOUT),
        None => (limit, ANSWER_TIMEOUT),
    };
    // Boxed, because the future of each lock would otherwise have room for it.
    let timeout = Box::pin(async {
        let left = limit.saturating_add(answer_timeout).saturating_sub(waited);
        inner.background.timer(left).await;
        // A slow lookup does not count against the default time to find a server.
        if wait.is_zero() && inner.connections.was_delayed() {
            let stated = handle.options.timeout.unwrap_or(Duration::MAX);
            let extended = inner.transport.lookup_timeout.min(stated);
            inner.background.timer(extended.saturating_sub(limit)).await;
        }
    });
    tokio::select! {
        biased;
        answer = handle.status.grant() => answer,
        () = timeout => Err(timeout_error(handle, limit)),
    }
}

/// Returns the error that best explains why a request got no response within `limit`.
fn timeout_error(handle: &LockHandle, limit: Duration) -> Error {
    let connections = &handle.inner.connections;
    // With a `timeout`, even a working server may be too slow to end the wait itself.
    let was_busy = handle.options.timeout.is_some() && handle.has_had_ticket();
    match connections.last_error() {
        // The server has responded, for example with a limit.
        Some(error) if !error.is_unavailable() => error,
        Some(error) => Error::no_answer(error.to_string()),
        None if was_busy || handle.status.read().was_disconnected => Error::NotAcquired {
            reason: RefusedReason::WaitTimeout,
            obstacle: None,
        },
        None => match connections.unfinished_lookup() {
            Some(lookup) => Error::no_answer(lookup.to_string()),
            None => Error::no_answer(format!("{} did not respond within {limit:.1?}", connections.url())),
        },
    }
}
