//! The interface between the recipes and a store of locks.
//!
//! A [`LockStore`] decides who holds a key, according to its own clock. The recipes implement everything else (retries,
//! renewal, timeouts, cancelled calls) in the same way for all stores.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::request::AcquireRequest;

/// Stores leased locks.
///
/// The recipes run each call to completion, even if its caller stops waiting, so an implementation does not need to be
/// cancel-safe. A call that does not wait in a queue should return within a few seconds, even if the store does not respond.
#[async_trait]
pub trait LockStore: Send + Sync + fmt::Debug {
    /// Describes the store in errors, for example `redis at 10.0.0.5:6379`.
    fn name(&self) -> &str;

    /// Acquires a lock for [`AcquireRequest::owner`].
    ///
    /// If this owner already holds the lock, the store extends the lease and returns the same token, so that a request can
    /// be repeated after a lost response. Tokens increase with each new holder of a key.
    ///
    /// A store with a queue waits for up to [`AcquireRequest::wait`]. Other stores respond immediately, and the recipes retry.
    async fn acquire(&self, request: &AcquireRequest) -> Result<Acquired, StoreError>;

    /// Extends the lease of a lock to `ttl` from now. Returns the time at which the lease ends, on the clock of
    /// [`now`](Self::now), or `None` if the token does not hold the lock any more.
    async fn renew(&self, hold: &Hold, ttl: Duration) -> Result<Option<Duration>, StoreError>;

    /// Releases a lock. Returns false, and changes nothing, if the token does not hold it any more.
    async fn release(&self, hold: &Hold) -> Result<bool, StoreError>;

    /// Returns the current holder of a key.
    async fn inspect(&self, key: &str) -> Result<Option<Holder>, StoreError>;

    /// Subscribes to changes of a key. A notification wakes a waiting caller before its next retry. Notifications may be lost,
    /// and may arrive without a change. The default implementation returns `None`: the store sends no notifications.
    async fn changes(&self, _key: &str) -> Option<watch::Receiver<()>> {
        None
    }

    /// True if the store is a Ticketlock server, which supports shared locks, permits and queue positions.
    fn is_server(&self) -> bool {
        false
    }

    /// The runtime in which the recipes call this store and renew its locks. To keep them while the application blocks
    /// its threads, return a separate runtime, and open the store's connections there. With the default, `None`, each
    /// recipe uses the runtime in which it was created.
    fn runtime(&self) -> Option<Handle> {
        None
    }

    /// Returns the current time on the clock that measures leases. It must include the time that the machine is suspended.
    fn now(&self) -> Duration {
        crate::clock::now()
    }
}

/// The result of [`LockStore::acquire`].
#[derive(Debug)]
pub enum Acquired {
    /// The request holds the lock.
    Granted(Grant),
    /// Another owner holds the lock. Contains `None` if the store does not know the holder, for example because the lock was
    /// released in the meantime.
    Held(Option<Holder>),
}

/// A lock that the store has granted.
pub struct Grant {
    /// The fencing token, which is greater than the token of every earlier holder of the key.
    pub token: u64,
    /// The time at which the lease ends, on the clock of [`LockStore::now`]. Calculate it from the time *before* the successful
    /// request was sent.
    pub until: Duration,
    /// Completes with the reason if the store reports that the lock was lost. If this is `None`, the next renewal detects the
    /// loss.
    pub lost: Option<Pin<Box<dyn Future<Output = String> + Send>>>,
    /// A value that is dropped after the lock was released, or if the runtime has stopped and cannot release it.
    pub attachment: Option<Arc<dyn Any + Send + Sync>>,
}

impl Grant {
    /// Creates a grant without the optional fields.
    #[must_use]
    pub fn new(token: u64, until: Duration) -> Self {
        Self {
            token,
            until,
            lost: None,
            attachment: None,
        }
    }
}

impl fmt::Debug for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Grant")
            .field("token", &self.token)
            .field("until", &self.until)
            .finish_non_exhaustive()
    }
}

/// Identifies a lock that is held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The key of the lock.
    pub key: String,
    /// The owner that acquired the lock.
    pub owner: String,
    /// The fencing token of the lock.
    pub token: u64,
}

/// The current holder of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The owner that acquired the lock.
    pub owner: String,
    /// The fencing token of the lock.
    pub token: u64,
    /// The time until the lease ends, unless it is renewed.
    pub left: Duration,
}

/// The error of a failed request to a store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The store cannot be reached, did not respond, or cannot serve requests at the moment. A retry may succeed.
    #[error("{store} is unavailable: {problem}")]
    Unavailable {
        /// The name of the store.
        store: String,
        /// Describes the problem to the user.
        problem: String,
        /// True if the request may have been executed although no response arrived.
        outcome_unknown: bool,
    },
    /// The store refused the request, and a retry would fail, too. Examples: a wrong password, missing privileges.
    #[error("request to {store} failed: {problem}")]
    Refused {
        /// The name of the store.
        store: String,
        /// Describes the problem to the user.
        problem: String,
    },
    /// A value of the request is invalid.
    #[error("{field}: {problem}")]
    Invalid {
        /// The name of the value, for example `key`.
        field: &'static str,
        /// The invalid value and the limit.
        problem: String,
    },
    /// The store does not have this feature.
    #[error("{store} does not support {feature}; use a Ticketlock server as the backend")]
    Unsupported {
        /// The name of the store.
        store: String,
        /// The missing feature, for example `shared locks`.
        feature: &'static str,
    },
    /// Another client or an operator cancelled the request while it waited in the queue of a server.
    #[error("the request was cancelled")]
    Cancelled,
}

impl StoreError {
    /// Creates an [`Unavailable`](Self::Unavailable) error. `outcome_unknown` is true if the request may have been executed.
    #[must_use]
    pub fn unavailable(store: &str, problem: impl Into<String>, outcome_unknown: bool) -> Self {
        Self::Unavailable {
            store: store.to_owned(),
            problem: problem.into(),
            outcome_unknown,
        }
    }

    /// Creates an [`Unavailable`](Self::Unavailable) error for a request that may have been executed.
    pub(crate) fn outcome_unknown(store: &str, problem: impl Into<String>) -> Self {
        Self::unavailable(store, problem, true)
    }

    /// Creates an [`Unavailable`](Self::Unavailable) error for a request that has certainly had no effect.
    #[cfg(any(
        feature = "server",
        feature = "etcd",
        feature = "mysql",
        feature = "postgres",
        feature = "redis"
    ))]
    pub(crate) fn not_executed(store: &str, problem: impl Into<String>) -> Self {
        Self::unavailable(store, problem, false)
    }

    /// Creates a [`Refused`](Self::Refused) error, for a problem that a retry does not solve.
    #[must_use]
    pub fn refused(store: &str, problem: impl Into<String>) -> Self {
        Self::Refused {
            store: store.to_owned(),
            problem: problem.into(),
        }
    }

    /// Returns true if a retry of the same call may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    /// Returns true if the failed request may have been executed.
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        matches!(self, Self::Unavailable { outcome_unknown, .. } if *outcome_unknown)
    }
}
