//! `ApiError`, which carries a failure from its origin to the gRPC status.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::CommandError;
use ticketlock_core::control::{POOL_TEXT_BYTES_MAX, PoolRefusal};

use super::reason::ErrorReason;
use crate::store::StoreError;
use crate::text::quoted_name;

/// Why a call has failed. Its text is the message for users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The lock rules refuse the request.
    #[error("{}", describe_command_error(*.0))]
    Command(CommandError),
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
        reason: ErrorReason,
        message: String,
        metadata: Vec<(&'static str, String)>,
    },
}

impl ApiError {
    /// Creates an error without metadata.
    pub fn new(reason: ErrorReason, message: impl Into<String>) -> Self {
        Self::Described {
            reason,
            message: message.into(),
            metadata: Vec::new(),
        }
    }

    /// Adds an entry to the metadata.
    pub fn with(self, name: &'static str, value: impl ToString) -> Self {
        let mut metadata = self.metadata();
        metadata.push((name, value.to_string()));
        Self::Described {
            reason: self.reason(),
            message: self.to_string(),
            metadata,
        }
    }

    pub fn not_active(active_address: Arc<str>) -> Self {
        Self::NotActive {
            active_address,
            full_reason: None,
        }
    }

    /// Flags the error of a request that may have been committed. Without this flag, `DRAINING` and `NOT_ACTIVE`
    /// promise that the request had no effect. The reason stays the same, because clients use it to trigger failover.
    pub fn with_unknown_outcome(self) -> Self {
        match self {
            Self::Draining | Self::NotActive { .. } => Self::OutcomeUnknown(Box::new(self)),
            other => other,
        }
    }

    pub fn limit(reason: ErrorReason, limit: usize) -> Self {
        let limit = u64::try_from(limit).unwrap_or(u64::MAX);
        Self::LimitReached { reason, limit }
    }

    /// Creates an error for a field with an invalid value.
    pub fn field(reason: ErrorReason, field: &'static str, problem: impl std::fmt::Display) -> Self {
        Self::new(reason, format!("{field}: {problem}")).with("field", field)
    }

    /// Creates the error for a key whose prefix belongs to another partition, which has servers at these addresses.
    pub fn wrong_partition(key: &str, prefix: &str, partition: &str, addresses: &[String]) -> Self {
        let endpoints = addresses.join(",");
        let key = quoted_name(key);
        let message = match endpoints.as_str() {
            "" => {
                format!(
                    "{key} belongs to partition {partition}, but no server has partition={partition} in its \
                     --store URL"
                )
            }
            _ => format!("{key} belongs to partition {partition}; use its servers: {endpoints}"),
        };
        Self::new(ErrorReason::WrongPartition, message)
            .with("partition", partition)
            .with("endpoints", endpoints)
            .with("prefix", prefix)
    }

    /// Creates the error that ends a session whose client has lost a permission. The client then resumes its locks on a
    /// new session, and so learns which of them are still allowed.
    pub fn rules_changed(denied: &Self) -> Self {
        let message = format!("the session was closed because the access rules changed: {denied}");
        Self::new(ErrorReason::RulesChanged, message)
    }

    pub fn reason(&self) -> ErrorReason {
        match self {
            Self::Command(error) => describe_command_error(*error).reason(),
            Self::Pool(PoolRefusal::InUse) => ErrorReason::PoolInUse,
            Self::Pool(_) => ErrorReason::InvalidPool,
            Self::Draining => ErrorReason::Draining,
            Self::NotActive { .. } => ErrorReason::NotActive,
            Self::OutcomeUnknown(error) => error.reason(),
            Self::StoreUnavailable => ErrorReason::StoreUnavailable,
            Self::StoreFull => ErrorReason::StoreFull,
            Self::StoreOverloaded => ErrorReason::ShardBusy,
            Self::PrefixMoving => ErrorReason::PrefixMoving,
            Self::LockInDoubt => ErrorReason::LockInDoubt,
            Self::Bug => ErrorReason::Bug,
            Self::Corrupt => ErrorReason::Corrupt,
            Self::LimitReached { reason, .. } | Self::Described { reason, .. } => *reason,
        }
    }

    pub fn retry_after(&self) -> Option<Duration> {
        self.reason().retry_after()
    }

    /// Returns the metadata that clients receive.
    pub fn sent_metadata(&self) -> HashMap<String, String> {
        let entries = self.metadata().into_iter();
        entries.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Command(error) => describe_command_error(*error).metadata(),
            Self::NotActive { active_address, .. } => vec![("active_server", active_address.to_string())],
            Self::OutcomeUnknown(error) => [error.metadata(), vec![("outcome", "unknown".to_owned())]].concat(),
            Self::LimitReached { reason, limit } => {
                vec![("limit", limit.to_string()), ("limit_name", reason.name().to_owned())]
            }
            Self::Described { metadata, .. } => metadata.clone(),
            _ => Vec::new(),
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

/// Returns the reason, message and metadata of a refusal.
fn describe_command_error(error: CommandError) -> ApiError {
    match error {
        CommandError::LockBySelf { token } => ApiError::new(
            ErrorReason::LockBySelf,
            "the owner already holds the key, and same_owner is REFUSE",
        )
        .with("fencing_token", token),
        CommandError::CapacityMismatch { capacity: 0 } => ApiError::new(
            ErrorReason::InvalidPermits,
            "unknown pool: check the key with `ticketlock pool ls`, or define the pool with `ticketlock pool set`. \
                 For a semaphore without a pool, set a capacity of at least 1",
        )
        .with("field", "capacity"),
        CommandError::CapacityMismatch { capacity } => ApiError::new(
            ErrorReason::CapacityMismatch,
            format!(
                "capacity: the key has capacity {capacity}, but this request specifies a different capacity or \
                     asks for more permits. To resize a key that is in use, run `ticketlock pool set`; requests can \
                     then omit the capacity"
            ),
        )
        .with("capacity", capacity),
        CommandError::ModeMismatch => ApiError::new(
            ErrorReason::ModeMismatch,
            "mode: the owner already holds the key with a different mode or number of permits",
        ),
        CommandError::RequestIdReused => ApiError::new(
            ErrorReason::RequestIdReused,
            "request_id: already used for a request with a different mode, permits, capacity or same_owner",
        ),
        CommandError::RequestIdRequired => ApiError::new(
            ErrorReason::RequestIdRequired,
            "request_id: missing; this owner has multiple claims on the lock, so specify which request to unlock",
        ),
        CommandError::QueueFull { limit } => ApiError::new(
            ErrorReason::QueueFull,
            format!("the queue is full: the limit is {limit} waiters per key (--waiters-per-key-max)"),
        )
        .with("limit", limit),
        CommandError::TooManyClaims { limit } => ApiError::new(
            ErrorReason::TooManyClaims,
            format!("too many reentrant claims: the limit is {limit} per lock (--claims-per-hold-max)"),
        )
        .with("limit", limit),
        CommandError::TooManyJobIds {
            of_key,
            of_server,
            limit,
        } => {
            let message = format!(
                "once: the job did not run because the server has no room for its ID: {of_server} of {limit} IDs are \
                 protected, {of_key} of them for this key, and keys with many are rejected from 90% on. Raise the \
                 server's --remembered-ids-max, lower its --protect-idle-ids-for, or stop requesting IDs that are done"
            );
            ApiError::new(ErrorReason::TooManyJobIds, message).with("setting", "remembered-ids-max")
        }
        CommandError::TooManyIdsOfKey { limit } => {
            let message = format!(
                "once: the job did not run because jobs still request {limit} earlier IDs of this key. Remove the \
                 server's --protected-ids-per-key-max, or stop requesting IDs that are done"
            );
            ApiError::new(ErrorReason::TooManyJobIds, message).with("setting", "protected-ids-per-key-max")
        }
        CommandError::Superseded => ApiError::new(
            ErrorReason::Superseded,
            "this stream was superseded by a newer stream for the same request",
        ),
    }
}

fn describe_pool_refusal(error: PoolRefusal) -> String {
    match error {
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
