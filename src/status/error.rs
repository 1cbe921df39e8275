//! `ApiError`, the internal error type that carries a failure from its origin to the gRPC status.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::Refusal;
use ticketlock_core::control::{POOL_TEXT_BYTES_MAX, PoolRefusal};

use super::failure::Failure;
use super::reason::{ErrorReason, Reason};
use crate::store::StoreError;

/// The metadata key that preserves a reason for which [`ErrorReason`] has no variant. It is added when the error is
/// converted to a status or a [`Failure`].
const REASON_METADATA: &str = "reason";

/// Why a call has failed. Its text is the message for users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApiError {
    /// The lock rules refuse the request.
    #[error("{}", Failure::from(*.0).message)]
    Refused(Refusal),
    /// The lock rules refuse the change of a pool.
    #[error("{}", describe_pool_refusal(*.0))]
    Pool(PoolRefusal),
    #[error("the server is shutting down")]
    Draining,
    #[error("{}", describe_standby(.active_address, *.full_reason))]
    NotActive {
        /// Empty if the active server is unknown.
        active_address: Arc<str>,
        /// Set if no server can be active, because the database is full.
        full_reason: Option<&'static str>,
    },
    /// `Draining` or `NotActive`, for a request that the server had already accepted.
    #[error("{0}; the request may have taken effect, so retry it with the same request ID")]
    OutcomeUnknown(Box<ApiError>),
    /// The request may still have taken effect, because a failed commit can have an unknown outcome.
    #[error("the store is unavailable")]
    StoreUnavailable,
    #[error(
        "the server's store is full, so new lock requests are rejected; existing locks can still be renewed and \
         released"
    )]
    StoreFull,
    /// So many changes are waiting to be committed that accepting more would delay renewals.
    #[error("{}", ErrorReason::ShardBusy.description())]
    StoreOverloaded,
    #[error(
        "the key is being moved to another partition; new lock requests are rejected until the current holders have \
         finished"
    )]
    PrefixMoving,
    #[error(
        "after possible data loss, the server cannot tell whether this lock was released; retry after the holder \
         renews the lock or the lease expires"
    )]
    LockInDoubt,
    #[error("internal server error; this is a bug, see the server log for details")]
    Bug,
    #[error("cannot read the shard's data from the store")]
    Corrupt,
    #[error("{} The limit is {limit}.", .reason.description())]
    LimitReached { reason: ErrorReason, limit: u64 },
    /// An error whose message is supplied by the code that raises it, such as a validation error.
    #[error("{message}")]
    Described {
        reason: Reason,
        message: String,
        metadata: Vec<(&'static str, String)>,
    },
}

impl ApiError {
    /// Creates an error without metadata.
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self::Described {
            reason,
            message: message.into(),
            metadata: Vec::new(),
        }
    }

    /// Adds an entry to the metadata.
    pub(crate) fn with(self, name: &'static str, value: impl ToString) -> Self {
        let mut metadata = self.metadata();
        metadata.push((name, value.to_string()));
        Self::Described {
            reason: self.reason(),
            message: self.to_string(),
            metadata,
        }
    }

    pub(crate) fn not_active(active_address: Arc<str>) -> Self {
        Self::NotActive {
            active_address,
            full_reason: None,
        }
    }

    /// Flags the error of a request that may have been committed. Without this flag, `DRAINING` and `NOT_ACTIVE`
    /// promise that the request had no effect. The reason stays the same, because clients use it to trigger failover.
    pub(crate) fn with_unknown_outcome(self) -> Self {
        match self {
            Self::Draining | Self::NotActive { .. } => Self::OutcomeUnknown(Box::new(self)),
            other => other,
        }
    }

    pub(crate) fn limit(reason: ErrorReason, limit: usize) -> Self {
        let limit = u64::try_from(limit).unwrap_or(u64::MAX);
        Self::LimitReached { reason, limit }
    }

    /// Creates an error for a field with an invalid value.
    pub(crate) fn field(reason: Reason, field: &'static str, problem: impl std::fmt::Display) -> Self {
        Self::new(reason, format!("{field}: {problem}")).with("field", field)
    }

    /// Creates the error for a key whose prefix belongs to another partition, which has servers at these addresses.
    pub(crate) fn wrong_partition(key: &str, prefix: &str, partition: &str, addresses: &[String]) -> Self {
        let endpoints = addresses.join(",");
        let message = match endpoints.as_str() {
            "" => {
                format!(
                    "{key:?} belongs to partition {partition}, but no server has partition={partition} in its \
                     --store URL"
                )
            }
            _ => format!("{key:?} belongs to partition {partition}; use its servers: {endpoints}"),
        };
        Self::new(Reason::WrongPartition, message)
            .with("partition", partition)
            .with("endpoints", endpoints)
            .with("prefix", prefix)
    }

    /// Creates the error that ends a session whose client has lost a permission. The client then resumes its locks on a
    /// new session, and so learns which of them are still allowed.
    pub(crate) fn rules_changed(denied: &Failure) -> Self {
        let message = format!(
            "the session was closed because the access rules changed: {}",
            denied.message
        );
        Self::new(Reason::RulesChanged, message)
    }

    pub(crate) fn reason(&self) -> Reason {
        match self {
            Self::Refused(Refusal::TooManyJobIds { .. }) => Reason::TooManyJobIds,
            Self::Refused(refusal) => Failure::from(*refusal).reason.into(),
            Self::Pool(PoolRefusal::InUse) => Reason::PoolInUse,
            Self::Pool(_) => Reason::InvalidPool,
            Self::Draining => ErrorReason::Draining.into(),
            Self::NotActive { .. } => ErrorReason::NotActive.into(),
            Self::OutcomeUnknown(error) => error.reason(),
            Self::StoreUnavailable => ErrorReason::StoreUnavailable.into(),
            Self::StoreFull => ErrorReason::StoreFull.into(),
            Self::StoreOverloaded => ErrorReason::ShardBusy.into(),
            Self::PrefixMoving => Reason::PrefixMoving,
            Self::LockInDoubt => Reason::LockInDoubt,
            Self::Bug => ErrorReason::Bug.into(),
            Self::Corrupt => ErrorReason::Corrupt.into(),
            Self::LimitReached { reason, .. } => Reason::Released(*reason),
            Self::Described { reason, .. } => *reason,
        }
    }

    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.reason().released().retry_after()
    }

    /// Returns the metadata that clients receive.
    pub(crate) fn sent_metadata(&self) -> HashMap<String, String> {
        let entries = self.metadata_with_reason().into_iter();
        entries.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// Converts the error for a public function that must return a [`Failure`]. A reason that [`ErrorReason`] lacks
    /// becomes the closest one that it has. This is deliberately not a `From` conversion, so that `?` cannot change a
    /// reason by accident.
    pub(crate) fn into_released(self) -> Failure {
        Failure {
            reason: self.reason().released(),
            message: self.to_string(),
            metadata: self.metadata_with_reason(),
        }
    }

    pub(crate) fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Refused(refusal) => Failure::from(*refusal).metadata,
            Self::NotActive { active_address, .. } => vec![("active_server", active_address.to_string())],
            Self::OutcomeUnknown(error) => [error.metadata(), vec![("outcome", "unknown".to_owned())]].concat(),
            Self::LimitReached { reason, limit } => {
                vec![("limit", limit.to_string()), ("limit_name", reason.name().to_owned())]
            }
            Self::Described { metadata, .. } => metadata.clone(),
            _ => Vec::new(),
        }
    }

    fn metadata_with_reason(&self) -> Vec<(&'static str, String)> {
        let mut metadata = self.metadata();
        let reason = self.reason();
        if reason.is_later() {
            metadata.insert(0, (REASON_METADATA, reason.name().to_owned()));
        }
        metadata
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        // Restore the original reason. An application can pass a result of `into_released` back in, and its clients
        // must get the same status that the server would have sent.
        let entry = failure.metadata.iter().find(|(name, _)| *name == REASON_METADATA);
        let original_reason = entry.and_then(|(_, name)| Reason::from_name(name));
        Self::Described {
            reason: original_reason.unwrap_or(failure.reason.into()),
            message: failure.message,
            metadata: failure.metadata,
        }
    }
}

impl From<&StoreError> for ApiError {
    fn from(error: &StoreError) -> Self {
        match error {
            StoreError::NotActive => Self::not_active("".into()),
            StoreError::Corrupt(_) => Self::Corrupt,
            StoreError::Fenced | StoreError::Unavailable(_) | StoreError::Unknown(_) => Self::StoreUnavailable,
        }
    }
}

fn describe_standby(active_address: &str, full_reason: Option<&str>) -> String {
    match (full_reason, active_address) {
        (Some(reason), _) => format!("this server is a standby, and no server can become active because {reason}"),
        (None, "") => "this server is a standby; the active server is unknown".to_owned(),
        (None, address) => format!("this server is a standby; the active server is {address}"),
    }
}

fn describe_pool_refusal(refusal: PoolRefusal) -> String {
    match refusal {
        PoolRefusal::InUse => String::from(
            "the pool is in use, so it cannot be removed or converted between named members and a numeric capacity; \
             retry when it has no holders or waiters",
        ),
        _ => format!(
            "the pool's member names and out-of-service reasons would exceed {POOL_TEXT_BYTES_MAX} bytes in total; use \
             shorter names or reasons"
        ),
    }
}
