//! The error of the public functions that validate requests and check permissions.

use ticketlock_core::command::Refusal;

use super::reason::ErrorReason;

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
                "unknown pool: compare the key with `ticketlock pool ls`, or define the pool with \
                 `ticketlock pool set`. Permits of a key that has no pool need a capacity of at least 1",
            )
            .with("field", "capacity"),
            Refusal::CapacityMismatch { capacity } => Self::new(
                ErrorReason::CapacityMismatch,
                format!("capacity: the key has the capacity {capacity}, but this request asks for more permits, or states another capacity. \
                     `ticketlock pool set` changes it while the key is in use; the requests can then leave the capacity out"),
            )
            .with("capacity", capacity),
            Refusal::ModeMismatch => Self::new(
                ErrorReason::ModeMismatch,
                "mode: the owner already holds the key with another mode or number of permits",
            ),
            Refusal::RequestIdReused => Self::new(
                ErrorReason::RequestIdReused,
                "request_id: was already used for a request with another mode, permits, capacity or same_owner",
            ),
            Refusal::RequestIdRequired => Self::new(
                ErrorReason::RequestIdRequired,
                "request_id: missing; this owner has acquired the lock several times, so specify which of its requests to unlock",
            ),
            Refusal::QueueFull { limit } => Self::new(
                ErrorReason::QueueFull,
                format!("the limit of {limit} waiting requests per key is reached"),
            )
            .with("limit", limit),
            Refusal::TooManyClaims { limit } => Self::new(
                ErrorReason::TooManyClaims,
                format!("the limit of {limit} claims per lock is reached"),
            )
            .with("limit", limit),
            Refusal::Superseded => Self::new(
                ErrorReason::Superseded,
                "a newer stream of the same request has replaced this one",
            ),
        }
    }
}
