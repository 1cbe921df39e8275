//! The application's observer, and the events that it receives. [`lock::observed`](crate::lock::observed) decides when.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::types::key_state::Holder;

/// One step in the life of a lock request, as passed to [`ClientBuilder::observer`](crate::ClientBuilder::observer).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Observation {
    /// What has happened.
    pub kind: ObservationKind,
    /// The key of the lock.
    pub key: String,
    /// The lock's fencing token, from `Granted` on.
    pub fencing_token: Option<u64>,
    /// The time from the start of the call until the grant or refusal. Zero on `Waiting`.
    pub waited: Duration,
    /// The time from the grant until the unlock call or the loss. Zero before `Released` and `Lost`.
    pub held: Duration,
    /// A short constant that is suitable as a metric label, or empty on `Waiting` and `Granted`.
    ///
    /// - `Refused`: the error's [`reason`](crate::Error::reason), `UNAVAILABLE` for a network error, or `CANCELLED` if
    ///   the future was dropped.
    /// - `Released`: `SUCCESS`, `FAILURE`, or `UNSPECIFIED` for an unlock without an outcome, such as a dropped guard.
    /// - `Lost`: the name of the [`LostReason`](crate::LostReason).
    pub result: String,
    /// On `Granted` and `Refused`, the holder that the request waited for, if there was one.
    pub blocker: Option<Holder>,
    /// On `Waiting`, entries that you insert are added to the request's [`metadata`](crate::LockBuilder::metadata),
    /// unless it already has that name. If the total would exceed the server's limit, none are added. The map starts
    /// empty, and is ignored on other events.
    pub metadata: HashMap<String, String>,
}

/// The kind of an [`Observation`].
///
/// Each `Waiting` is followed by exactly one `Granted` or `Refused`, and each `Granted` by at most one `Released` or
/// `Lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ObservationKind {
    /// The request is about to be sent. This is also reported if the key is free.
    Waiting,
    /// The lock was acquired.
    Granted,
    /// The call has ended without the lock, for any reason.
    Refused,
    /// The lock was unlocked, or its guard was dropped.
    Released,
    /// The same as `Released`, for a lock that had been lost. It comes after the loss signal, once the callback has
    /// exited or the guard is unlocked or dropped.
    Lost,
}

pub(crate) struct Observer {
    callback: Box<dyn Fn(&mut Observation) + Send + Sync>,
    has_panicked: AtomicBool,
}

impl Observer {
    pub(crate) fn new(callback: impl Fn(&mut Observation) + Send + Sync + 'static) -> Self {
        Self {
            callback: Box::new(callback),
            has_panicked: AtomicBool::new(false),
        }
    }

    /// Calls the application's function, and catches its panic.
    pub(crate) fn notify(&self, observation: &mut Observation) {
        let result = catch_unwind(AssertUnwindSafe(|| (self.callback)(observation)));
        if result.is_err() && !self.has_panicked.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                key = observation.key,
                "the observer panicked; locks are not affected, and further panics are not logged"
            );
        }
    }
}
