//! The error of the public functions that validate requests and check permissions.

use ticketlock_core::command::Refusal;

use super::reason::{ErrorReason, Reason};

/// An error that is returned to the client as a gRPC status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub reason: ErrorReason,
    /// A text for users, which contains the field, the problem and the limit.
    pub message: String,
    /// Additional values for programs, for example the limit.
    pub metadata: Vec<(&'static str, String)>,
}

impl Failure {
    /// Creates an error without metadata.
    #[must_use]
    pub fn new(reason: ErrorReason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            metadata: Vec::new(),
        }
    }

    /// Adds an entry to the metadata.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        self.metadata.push((name, value.to_string()));
        self
    }

    /// Creates an error for a field with an invalid value.
    #[must_use]
    pub fn field(reason: ErrorReason, field: &'static str, problem: impl std::fmt::Display) -> Self {
        Self::new(reason, format!("{field}: {problem}")).with("field", field)
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::LockBySelf { token } => Self::new(
                ErrorReason::LockBySelf,
                "the owner already holds the key, and same_owner is REFUSE",
            )
            .with("fencing_token", token),
            Refusal::CapacityMismatch { capacity: 0 } => Self::new(
                ErrorReason::InvalidPermits,
                "unknown pool: check the key with `ticketlock pool ls`, or define the pool with `ticketlock pool set`. \
                 For a semaphore without a pool, set a capacity of at least 1",
            )
            .with("field", "capacity"),
            Refusal::CapacityMismatch { capacity } => Self::new(
                ErrorReason::CapacityMismatch,
                format!(
                    "capacity: the key has capacity {capacity}, but this request specifies a different capacity or \
                     asks for more permits. To resize a key that is in use, run `ticketlock pool set`; requests can \
                     then omit the capacity"
                ),
            )
            .with("capacity", capacity),
            Refusal::ModeMismatch => Self::new(
                ErrorReason::ModeMismatch,
                "mode: the owner already holds the key with a different mode or number of permits",
            ),
            Refusal::RequestIdReused => Self::new(
                ErrorReason::RequestIdReused,
                "request_id: already used for a request with a different mode, permits, capacity or same_owner",
            ),
            Refusal::RequestIdRequired => Self::new(
                ErrorReason::RequestIdRequired,
                "request_id: missing; this owner has multiple claims on the lock, so specify which request to unlock",
            ),
            Refusal::QueueFull { limit } => Self::new(
                ErrorReason::QueueFull,
                format!("the queue is full: the limit is {limit} waiters per key (--waiters-per-key-max)"),
            )
            .with("limit", limit),
            Refusal::TooManyClaims { limit } => Self::new(
                ErrorReason::TooManyClaims,
                format!("too many reentrant claims: the limit is {limit} per lock (--claims-per-hold-max)"),
            )
            .with("limit", limit),
            Refusal::TooManyJobIds { pinned, is_key_full } => {
                let setting = if is_key_full {
                    "protected-ids-per-key-max"
                } else {
                    "protected-ids-max"
                };
                let message = format!(
                    "once: the job did not run because the server has no room for its ID: jobs still request {pinned} \
                     earlier IDs of this key. Raise the server's --{setting}, or stop requesting IDs that are done"
                );
                Self::new(Reason::TooManyJobIds.released(), message).with("setting", setting)
            }
            Refusal::Superseded => Self::new(
                ErrorReason::Superseded,
                "this stream was superseded by a newer stream for the same request",
            ),
        }
    }
}
