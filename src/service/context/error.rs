//! The errors of the service. `crate::status` maps them to gRPC statuses.

use std::sync::Arc;

use ticketlock_core::command::Refusal;

use crate::store::StoreError;

/// The reason of [`ServiceError::LimitReached`] while a key gets no new tickets, because it is moved to another
/// partition.
pub(crate) const PREFIX_MOVING: &str = "PREFIX_MOVING";
/// The same while the server cannot tell if a lock was released before a crash.
pub(crate) const LOCK_IN_DOUBT: &str = "LOCK_IN_DOUBT";

/// The error of a call to the service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The lock rules refuse the request. Nothing was changed.
    #[error("the request was refused: {0:?}")]
    Refused(Refusal),
    /// The server is shutting down. Nothing was changed. The request can be repeated later, or on another server.
    #[error("the server is shutting down")]
    Draining,
    /// Another server is active. Nothing was changed. The request can be repeated there.
    #[error("this server is a standby; the active server is {}", if .0.is_empty() { "unknown" } else { &**.0 })]
    NotActive(Arc<str>),
    /// The store is unavailable, or the result of a commit is unknown. The request may have been carried out. It can be
    /// repeated safely with the same request id.
    #[error("the store is unavailable")]
    StoreUnavailable,
    /// The store has no space for new locks. Nothing was changed.
    #[error("the store of the server is full, so it accepts no new locks; existing locks can be renewed and released")]
    StoreFull,
    /// The server has a bug: an invariant was violated.
    #[error("internal error: the server has a bug, see its log")]
    Bug,
    /// The stored records of the shard cannot be read.
    #[error("the stored records of the shard cannot be read")]
    Corrupt,
    /// A limit of the service is reached. Nothing was changed.
    #[error("{reason}: the limit of {limit} is reached")]
    LimitReached {
        /// The reason in the `ErrorInfo` of the gRPC status.
        reason: &'static str,
        /// Zero if the limit is not a fixed number.
        limit: u64,
    },
}

impl ServiceError {
    pub(in crate::service) fn limit(reason: &'static str, limit: usize) -> Self {
        let limit = u64::try_from(limit).unwrap_or(u64::MAX);
        Self::LimitReached { reason, limit }
    }
}

impl From<&StoreError> for ServiceError {
    fn from(error: &StoreError) -> Self {
        match error {
            StoreError::NotActive => Self::NotActive("".into()),
            StoreError::Corrupt(_) => Self::Corrupt,
            StoreError::Fenced | StoreError::Unavailable(_) | StoreError::Unknown(_) => Self::StoreUnavailable,
        }
    }
}
