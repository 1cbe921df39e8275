//! Converts errors to gRPC statuses. No other file of the server does this.
//!
//! Each error status contains a `google.rpc.ErrorInfo` with the domain `ticketlock` and a reason, which clients should use to
//! handle the error. If the request can be repeated unchanged, the status also contains a `google.rpc.RetryInfo`.

use std::time::Duration;

use ticketlock_core::command::Refusal;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::service::{PREFIX_MOVING, ServiceError};

/// The domain in the `ErrorInfo` of all errors.
pub const DOMAIN: &str = "ticketlock";
/// The name of the trailer that contains the reason as plain text.
pub const REASON_TRAILER: &str = "ticketlock-reason";

/// The reasons that are newer than [`ErrorReason`], to which no variants can be added. Such an error has the nearest older reason, and
/// its own in this entry of its metadata.
const LATER_REASON: &str = "reason";
pub(crate) const LATER_REASONS: [(&str, Code); 2] = [
    ("WRONG_PARTITION", Code::FailedPrecondition),
    ("PREFIX_MOVING", Code::ResourceExhausted),
];

/// Declares [`ErrorReason`]. Each line contains the variant, the name in `ErrorInfo`, the gRPC code, and the description.
macro_rules! reasons {
    ($($variant:ident, $name:literal, $code:ident, $doc:literal;)+) => {
        /// The reason of an error status.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum ErrorReason {
            $(#[doc = $doc] $variant,)+
        }

        impl ErrorReason {
            /// All reasons, in the order of their declaration.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)+];

            /// The name of the reason in `ErrorInfo`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// A sentence that explains the reason.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $doc,)+ }
            }

            /// The gRPC code of all errors with this reason.
            #[must_use]
            pub const fn code(self) -> Code {
                match self { $(Self::$variant => Code::$code,)+ }
            }
        }
    };
}

reasons! {
    InvalidKey, "INVALID_KEY", InvalidArgument, "The key is missing or too long, is not valid UTF-8, or contains control characters.";
    InvalidOwner, "INVALID_OWNER", InvalidArgument, "The owner is missing or too long, or contains control characters.";
    InvalidRequestId, "INVALID_REQUEST_ID", InvalidArgument, "The request id is neither empty nor 16 bytes long.";
    InvalidAttach, "INVALID_ATTACH", InvalidArgument, "The attach mode is unknown, or the attach number is too large.";
    InvalidMode, "INVALID_MODE", InvalidArgument, "The lock mode is unknown.";
    InvalidPermits, "INVALID_PERMITS", InvalidArgument, "The permits or the capacity are out of range, or were set without the mode PERMITS.";
    InvalidTtl, "INVALID_TTL", InvalidArgument, "The TTL is out of range.";
    InvalidWaitTimeout, "INVALID_WAIT_TIMEOUT", InvalidArgument, "The wait timeout is negative, or is not a valid duration.";
    InvalidOnDisconnect, "INVALID_ON_DISCONNECT", InvalidArgument, "The `on_disconnect` policy is unknown.";
    InvalidGrace, "INVALID_GRACE", InvalidArgument, "The grace period is out of range, or was set without the policy GRACE.";
    InvalidSameOwner, "INVALID_SAME_OWNER", InvalidArgument, "The `same_owner` policy is unknown.";
    InvalidLockDelay, "INVALID_LOCK_DELAY", InvalidArgument, "The `lock_delay` is out of range.";
    InvalidMaxHold, "INVALID_MAX_HOLD", InvalidArgument, "The `max_hold` is out of range.";
    InvalidMinHold, "INVALID_MIN_HOLD", InvalidArgument, "The `min_hold` is out of range.";
    InvalidMetadata, "INVALID_METADATA", InvalidArgument, "The metadata is too large.";
    InvalidToken, "INVALID_TOKEN", InvalidArgument, "The fencing token is missing or too large.";
    InvalidOutcome, "INVALID_OUTCOME", InvalidArgument, "The status of the outcome is unknown or LOST, or its note is too long.";
    InvalidItems, "INVALID_ITEMS", InvalidArgument, "The request contains no items, or too many.";
    InvalidPage, "INVALID_PAGE", InvalidArgument, "The page size, the limit of waiters or the page token is out of range.";
    InvalidPrefix, "INVALID_PREFIX", InvalidArgument, "The prefix is longer than a key may be, or contains control characters.";
    InvalidSession, "INVALID_SESSION", InvalidArgument, "A message of a session is invalid: its number, its `Hello`, or the id or content of a call.";
    InvalidReason, "INVALID_REASON", InvalidArgument, "The name or the reason of the operator is missing or too long.";
    MalformedRequest, "MALFORMED_REQUEST", InvalidArgument, "The request is not a valid Protocol Buffers message of this call.";
    LockBySelf, "LOCK_BY_SELF", AlreadyExists, "The owner already holds the key, and `same_owner` is REFUSE.";
    RequestIdReused, "REQUEST_ID_REUSED", AlreadyExists, "The request id was already used for a different request.";
    CapacityMismatch, "CAPACITY_MISMATCH", FailedPrecondition, "The key is in use with another capacity.";
    ModeMismatch, "MODE_MISMATCH", FailedPrecondition, "The owner already holds the key with another mode or number of permits.";
    RequestIdRequired, "REQUEST_ID_REQUIRED", FailedPrecondition, "The lock has several claims, and the unlock does not contain the request id of one.";
    QueueFull, "QUEUE_FULL", ResourceExhausted, "Too many requests are waiting for the key.";
    TooManyClaims, "TOO_MANY_CLAIMS", ResourceExhausted, "The lock has too many claims.";
    TooManyLocks, "TOO_MANY_LOCKS", ResourceExhausted, "The connection holds too many locks, or the clients with the same address have too many locks and waiters.";
    TooManyWaiters, "TOO_MANY_WAITERS", ResourceExhausted, "Too many requests of the connection are waiting.";
    TooManyStreams, "TOO_MANY_STREAMS", ResourceExhausted, "The connection has too many long-lived streams.";
    MessageTooLarge, "MESSAGE_TOO_LARGE", ResourceExhausted, "The request message is too large.";
    OutboxFull, "OUTBOX_FULL", ResourceExhausted, "The client does not read its events.";
    ShardBusy, "SHARD_BUSY", ResourceExhausted, "The server gets more requests than its store can take. Existing locks can be renewed and released.";
    Overloaded, "OVERLOADED", ResourceExhausted, "The server is overloaded.";
    Unauthenticated, "UNAUTHENTICATED", Unauthenticated, "The credentials are missing or invalid.";
    PermissionDenied, "PERMISSION_DENIED", PermissionDenied, "The client is not allowed to do this.";
    Draining, "DRAINING", Unavailable, "The server is shutting down.";
    NotActive, "NOT_ACTIVE", Unavailable, "This server is a standby. The metadata contains the address of the active server.";
    StoreUnavailable, "STORE_UNAVAILABLE", Unavailable, "The store is unavailable. The request can be repeated safely with the same request id.";
    StoreFull, "STORE_FULL", Unavailable, "The store of the server is full, so it accepts no new locks. Existing locks can be renewed and released.";
    Superseded, "SUPERSEDED", Aborted, "A newer stream of the same request has replaced this one.";
    DeadlineExceeded, "DEADLINE_EXCEEDED", DeadlineExceeded, "The deadline of the call has passed.";
    Unimplemented, "UNIMPLEMENTED", Unimplemented, "This server does not support the field or the call.";
    Bug, "BUG", Internal, "The server has a bug: an invariant was violated.";
    Corrupt, "CORRUPT", DataLoss, "The stored records of the shard cannot be read.";
}

impl ErrorReason {
    /// The delay after which the request can be repeated unchanged, or `None` if there is no recommended delay.
    #[must_use]
    pub const fn retry_after(self) -> Option<Duration> {
        match self {
            Self::Draining => Some(Duration::from_secs(1)),
            Self::NotActive => Some(Duration::from_millis(400)),
            Self::StoreUnavailable => Some(Duration::from_millis(250)),
            Self::ShardBusy => Some(Duration::from_millis(500)),
            Self::StoreFull => Some(Duration::from_secs(5)),
            _ => None,
        }
    }

    /// Returns the reason with this name, or `None` if there is none.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.name() == name)
    }
}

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

    /// Creates the error for a key of another partition, which has servers at these addresses.
    pub(crate) fn wrong_partition(key: &str, partition: &str, addresses: &[String]) -> Self {
        let endpoints = addresses.join(",");
        let message = match endpoints.as_str() {
            "" => format!(
                "{key:?} belongs to the partition {partition}, but no server has partition={partition} in --store"
            ),
            _ => format!("{key:?} belongs to the partition {partition}; use its servers: {endpoints}"),
        };
        let failure = Self::new(ErrorReason::InvalidKey, message).with(LATER_REASON, "WRONG_PARTITION");
        failure.with("partition", partition).with("endpoints", endpoints)
    }

    /// The reason in `ErrorInfo` and the gRPC code, as clients receive them.
    pub(crate) fn name_and_code(&self) -> (&'static str, Code) {
        let later = self.metadata.iter().find(|(name, _)| *name == LATER_REASON);
        let later = later.and_then(|(_, reason)| LATER_REASONS.into_iter().find(|(name, _)| name == reason));
        later.unwrap_or((self.reason.name(), self.reason.code()))
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let (mut details, (name, code)) = (ErrorDetails::new(), failure.name_and_code());
        let metadata: Vec<(String, String)> = failure
            .metadata
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect();
        details.set_error_info(
            name,
            DOMAIN,
            metadata.into_iter().collect::<std::collections::HashMap<_, _>>(),
        );
        if let Some(delay) = failure.reason.retry_after() {
            details.set_retry_info(Some(delay));
        }
        let mut status = Self::with_error_details(code, failure.message, details);
        // Some languages have no library to decode the details.
        let reason = MetadataValue::from_static(name);
        status.metadata_mut().insert(REASON_TRAILER, reason);
        status
    }
}

impl From<ServiceError> for Failure {
    fn from(error: ServiceError) -> Self {
        let message = error.to_string();
        match error {
            ServiceError::Refused(refusal) => refusal.into(),
            ServiceError::Draining => Self::new(ErrorReason::Draining, message),
            ServiceError::NotActive(address) => {
                Self::new(ErrorReason::NotActive, message).with("active_server", address)
            }
            ServiceError::StoreUnavailable => Self::new(ErrorReason::StoreUnavailable, message),
            ServiceError::StoreFull => Self::new(ErrorReason::StoreFull, message),
            ServiceError::Bug => Self::new(ErrorReason::Bug, message),
            ServiceError::Corrupt => Self::new(ErrorReason::Corrupt, message),
            ServiceError::LimitReached {
                reason: "SHARD_BUSY",
                limit: 0,
            } => Self::new(ErrorReason::ShardBusy, ErrorReason::ShardBusy.description()),
            ServiceError::LimitReached {
                reason: PREFIX_MOVING, ..
            } => {
                let message = "the key is being moved to another partition, and takes no new locks until its holders have finished";
                Self::new(ErrorReason::ShardBusy, message).with(LATER_REASON, PREFIX_MOVING)
            }
            ServiceError::LimitReached { reason, limit } => {
                let reason = ErrorReason::from_name(reason).unwrap_or(ErrorReason::Overloaded);
                let message = format!("{} The limit is {limit}.", reason.description());
                Self::new(reason, message)
                    .with("limit", limit)
                    .with("limit_name", reason.name())
            }
        }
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
            Refusal::CapacityMismatch { capacity } => Self::new(
                ErrorReason::CapacityMismatch,
                format!("capacity: the key is in use with another capacity, so it must be {capacity}. It can change when nobody holds the key or waits for it; \
                     during a deployment, give the new version a new key, such as KEY/v2 (both capacities apply until the old jobs end)"),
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ticketlock_core::command::Refusal;
    use tonic::{Code, Status};
    use tonic_types::StatusExt;

    use super::{DOMAIN, ErrorReason, Failure, REASON_TRAILER};
    use crate::service::ServiceError;

    /// Goal: each reason is converted to a status with its code, name and domain. Only UNAVAILABLE and overload have a retry delay.
    #[test]
    fn all_reasons_are_converted() {
        let mut names = BTreeSet::new();
        for &reason in ErrorReason::ALL {
            assert!(
                names.insert(reason.name()),
                "{reason:?}: another reason has the same name"
            );
            assert_eq!(ErrorReason::from_name(reason.name()), Some(reason));
            let status = Status::from(Failure::new(reason, "text").with("limit", 5));
            assert_eq!(status.code(), reason.code(), "{reason:?}");
            assert_ne!(status.code(), Code::Ok, "{reason:?}");
            let details = status.get_error_details();
            let info = details.error_info().expect("ErrorInfo");
            assert_eq!((info.reason.as_str(), info.domain.as_str()), (reason.name(), DOMAIN));
            assert_eq!(info.metadata.get("limit").map(String::as_str), Some("5"));
            let trailer = status
                .metadata()
                .get(REASON_TRAILER)
                .and_then(|value| value.to_str().ok());
            assert_eq!(trailer, Some(reason.name()));
            assert_eq!(
                details.retry_info().is_some(),
                reason.code() == Code::Unavailable || reason == ErrorReason::ShardBusy,
                "{reason:?}"
            );
        }
    }

    /// Goal: the codes of published reasons do not change.
    #[test]
    fn published_codes_are_stable() {
        for (name, code) in [
            ("INVALID_KEY", Code::InvalidArgument),
            ("INVALID_TTL", Code::InvalidArgument),
            ("LOCK_BY_SELF", Code::AlreadyExists),
            ("CAPACITY_MISMATCH", Code::FailedPrecondition),
            ("MODE_MISMATCH", Code::FailedPrecondition),
            ("REQUEST_ID_REUSED", Code::AlreadyExists),
            ("QUEUE_FULL", Code::ResourceExhausted),
            ("TOO_MANY_LOCKS", Code::ResourceExhausted),
            ("TOO_MANY_STREAMS", Code::ResourceExhausted),
            ("UNAUTHENTICATED", Code::Unauthenticated),
            ("PERMISSION_DENIED", Code::PermissionDenied),
            ("DRAINING", Code::Unavailable),
            ("STORE_UNAVAILABLE", Code::Unavailable),
            ("STORE_FULL", Code::Unavailable),
            ("SUPERSEDED", Code::Aborted),
            ("BUG", Code::Internal),
            ("CORRUPT", Code::DataLoss),
        ] {
            assert_eq!(
                ErrorReason::from_name(name).map(ErrorReason::code),
                Some(code),
                "{name}"
            );
        }
    }

    /// Goal: each refusal of the rules and each error of the service has a different reason.
    #[test]
    fn reasons_of_errors_are_distinct() {
        let refusals = [
            Refusal::LockBySelf {
                token: ticketlock_core::types::Token(7),
            },
            Refusal::CapacityMismatch { capacity: 3 },
            Refusal::ModeMismatch,
            Refusal::RequestIdReused,
            Refusal::RequestIdRequired,
            Refusal::QueueFull { limit: 1 },
            Refusal::TooManyClaims { limit: 1 },
            Refusal::Superseded,
        ];
        let failures = [
            ServiceError::Draining,
            ServiceError::NotActive("http://10.0.0.2:8476".into()),
            ServiceError::StoreUnavailable,
            ServiceError::StoreFull,
            ServiceError::Bug,
            ServiceError::Corrupt,
            ServiceError::LimitReached {
                reason: "OVERLOADED",
                limit: 1,
            },
        ];
        let errors = refusals.into_iter().map(ServiceError::Refused).chain(failures);
        let reasons: Vec<ErrorReason> = errors.map(|error| Failure::from(error).reason).collect();
        assert_eq!(
            reasons.iter().collect::<BTreeSet<_>>().len(),
            reasons.len(),
            "{reasons:?}"
        );
    }
}
