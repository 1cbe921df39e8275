//! Converts errors to gRPC statuses. No other module of the server does this.
//!
//! Each error status contains a `google.rpc.ErrorInfo` with the domain `ticketlock` and a reason, which clients should
//! use to handle the error. If the request can be repeated unchanged, the status also contains a
//! `google.rpc.RetryInfo`.
//!
//! The server sends each error as an `ApiError`, which can have any reason. The public [`Failure`] only has the
//! released reasons. Code that can fail for a later reason must therefore return an `ApiError`.

mod reason;

use std::collections::HashMap;
use std::time::Duration;

use ticketlock_core::command::Refusal;
use ticketlock_core::control::{MEMBERS_MAX, POOL_TEXT_BYTES_MAX, PoolRefusal};
use tonic::Status;
use tonic::metadata::MetadataValue;
use tonic_types::{ErrorDetails, StatusExt};

use crate::service::ServiceError;
use crate::service::control::{ControlError, DEFINITIONS_ASSURED, FREEZES_MAX, MEMBERS_TOTAL_MAX, POOLS_MAX};
use crate::system::clock::rfc3339;

pub use reason::ErrorReason;
pub(crate) use reason::Reason;

/// The domain in the `ErrorInfo` of all errors.
pub const DOMAIN: &str = "ticketlock";
/// The name of the trailer that contains the reason as plain text.
pub const REASON_TRAILER: &str = "ticketlock-reason";
/// An error with a later reason repeats it in this entry of its metadata when it leaves the crate, as a status or as a
/// [`Failure`].
const REASON_METADATA: &str = "reason";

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

/// An error with any reason. [`Failure`] is its released form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub reason: Reason,
    pub message: String,
    pub metadata: Vec<(&'static str, String)>,
}

impl ApiError {
    /// Creates an error without metadata.
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            metadata: Vec::new(),
        }
    }

    /// Adds an entry to the metadata.
    pub(crate) fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        self.metadata.push((name, value.to_string()));
        self
    }

    /// Creates an error for a field with an invalid value.
    pub(crate) fn field(reason: Reason, field: &'static str, problem: impl std::fmt::Display) -> Self {
        Self::new(reason, format!("{field}: {problem}")).with("field", field)
    }

    /// Creates the error for a key whose prefix belongs to another partition, which has servers at these addresses.
    pub(crate) fn wrong_partition(key: &str, prefix: &str, partition: &str, addresses: &[String]) -> Self {
        let endpoints = addresses.join(",");
        let message = match endpoints.as_str() {
            "" => format!(
                "{key:?} belongs to the partition {partition}, but no server has partition={partition} in --store"
            ),
            _ => format!("{key:?} belongs to the partition {partition}; use its servers: {endpoints}"),
        };
        Self::new(Reason::WrongPartition, message)
            .with("partition", partition)
            .with("endpoints", endpoints)
            .with("prefix", prefix)
    }

    /// Creates the error that ends a session whose client has lost a permission. Clients resume their locks after it,
    /// and so learn which of them are still allowed.
    pub(crate) fn rules_changed(denied: &Failure) -> Self {
        let message = format!("the rules have changed, so the session ends: {}", denied.message);
        Self::new(Reason::RulesChanged, message)
    }

    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.reason.released().retry_after()
    }

    /// Returns the metadata that clients receive.
    pub(crate) fn sent_metadata(&self) -> HashMap<String, String> {
        let mut sent = HashMap::new();
        if self.reason.is_later() {
            sent.insert(REASON_METADATA.to_owned(), self.reason.name().to_owned());
        }
        for (name, value) in &self.metadata {
            sent.insert((*name).to_owned(), value.clone());
        }
        sent
    }

    /// Converts the error for a public function that has to return a [`Failure`]. A later reason becomes the nearest
    /// released one. This is not a `From` conversion, so that `?` cannot replace a reason by accident.
    pub(crate) fn into_released(mut self) -> Failure {
        if self.reason.is_later() {
            self.metadata
                .insert(0, (REASON_METADATA, self.reason.name().to_owned()));
        }
        Failure {
            reason: self.reason.released(),
            message: self.message,
            metadata: self.metadata,
        }
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        // An application can hand back a result of `into_released`, and its clients must get the same status as those
        // of the server.
        let entry = failure.metadata.iter().find(|(name, _)| *name == REASON_METADATA);
        let original_reason = entry.and_then(|(_, name)| Reason::from_name(name));
        Self {
            reason: original_reason.unwrap_or(failure.reason.into()),
            message: failure.message,
            metadata: failure.metadata,
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let reason = error.reason.name();
        let mut details = ErrorDetails::new();
        details.set_error_info(reason, DOMAIN, error.sent_metadata());
        if let Some(delay) = error.retry_after() {
            details.set_retry_info(Some(delay));
        }
        let mut status = Self::with_error_details(error.reason.code(), error.message, details);
        // Some languages have no library to decode the details.
        status
            .metadata_mut()
            .insert(REASON_TRAILER, MetadataValue::from_static(reason));
        status
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        ApiError::from(failure).into()
    }
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        let message = error.to_string();
        let failure = match error {
            ServiceError::Refused(refusal) => refusal.into(),
            ServiceError::Draining => Failure::new(ErrorReason::Draining, message),
            ServiceError::NotActive(address) => {
                Failure::new(ErrorReason::NotActive, message).with("active_server", address)
            }
            ServiceError::StoreUnavailable => Failure::new(ErrorReason::StoreUnavailable, message),
            ServiceError::StoreFull => Failure::new(ErrorReason::StoreFull, message),
            ServiceError::Bug => Failure::new(ErrorReason::Bug, message),
            ServiceError::Corrupt => Failure::new(ErrorReason::Corrupt, message),
            ServiceError::LimitReached { reason, limit } => return limit_reached(reason, limit),
        };
        failure.into()
    }
}

impl From<ServiceError> for Failure {
    fn from(error: ServiceError) -> Self {
        ApiError::from(error).into_released()
    }
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Service(error) => error.into(),
            ControlError::Pool(PoolRefusal::InUse) => Self::new(
                Reason::PoolInUse,
                "the pool is in use, so it can neither be removed nor change between names and a capacity. Try again when nobody \
                 holds or waits for its permits",
            ),
            ControlError::Pool(_) => Self::new(
                Reason::InvalidPool,
                format!(
                    "the names of the members, and the reasons of those that are out, would exceed {POOL_TEXT_BYTES_MAX} bytes; use \
                     shorter ones"
                ),
            ),
            ControlError::AlreadyFrozen(freeze) => Self::new(
                Reason::AlreadyFrozen,
                format!(
                    "{} has already frozen these keys until {}: {}. Nothing was changed; to replace that freeze, leave out no_replace \
                     (--no-replace)",
                    freeze.notice.by,
                    rfc3339((freeze.unix_time + freeze.duration).as_secs()),
                    freeze.notice.reason
                ),
            ),
            ControlError::TooManyFreezes => Self::new(
                Reason::TooManyDefinitions,
                format!(
                    "the limit of {FREEZES_MAX} freezes is reached, and {DEFINITIONS_ASSURED} or more are yours; thaw some, or freeze \
                     their common prefix"
                ),
            ),
            ControlError::TooManyPools => Self::new(
                Reason::TooManyDefinitions,
                format!(
                    "the limit of {POOLS_MAX} pools with {MEMBERS_TOTAL_MAX} members in all is reached, and you would have more \
                     than {DEFINITIONS_ASSURED} pools or {MEMBERS_MAX} members; remove or shrink some"
                ),
            ),
        }
    }
}

/// Converts a [`ServiceError::LimitReached`], which contains the name of its reason. An unknown name counts as
/// `OVERLOADED`.
fn limit_reached(name: &str, limit: u64) -> ApiError {
    match Reason::from_name(name).unwrap_or(ErrorReason::Overloaded.into()) {
        Reason::PrefixMoving => {
            let message =
                "the key is being moved to another partition, and takes no new locks until its holders have finished";
            ApiError::new(Reason::PrefixMoving, message)
        }
        Reason::LockInDoubt => {
            let message = "after a crash, the server cannot tell if this lock was released; try again when its holder has renewed \
                           it, or its lease has ended";
            ApiError::new(Reason::LockInDoubt, message)
        }
        Reason::Released(reason @ ErrorReason::ShardBusy) if limit == 0 => {
            Failure::new(reason, reason.description()).into()
        }
        reason => {
            let reason = reason.released();
            let failure = Failure::new(reason, format!("{} The limit is {limit}.", reason.description()));
            failure.with("limit", limit).with("limit_name", reason.name()).into()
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
            Refusal::CapacityMismatch { capacity: 0 } => Self::field(
                ErrorReason::InvalidPermits,
                "capacity",
                "0 or missing, and the key has no pool. State a capacity of at least 1, or define one with `ticketlock pool set`",
            ),
            Refusal::CapacityMismatch { capacity } => Self::new(
                ErrorReason::CapacityMismatch,
                format!("capacity: the key has the capacity {capacity}, but this request states another one, or needs more permits. \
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ticketlock_core::command::Refusal;
    use tonic::{Code, Status};
    use tonic_types::StatusExt;

    use super::{ApiError, DOMAIN, ErrorReason, Failure, REASON_TRAILER, Reason};
    use crate::service::ServiceError;

    /// Goal: each reason is converted to a status with its code, name and domain. Only UNAVAILABLE and overload have a
    /// retry delay.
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

    /// Goal: an error with a later reason is sent in the same way after it has had the released form.
    #[test]
    fn later_reasons_survive_the_released_form() {
        let moving = ServiceError::LimitReached {
            reason: "PREFIX_MOVING",
            limit: 0,
        };
        for (error, nearest, code) in [
            (
                ApiError::wrong_partition("k", "", "p", &[]),
                ErrorReason::InvalidKey,
                Code::FailedPrecondition,
            ),
            (moving.into(), ErrorReason::ShardBusy, Code::ResourceExhausted),
        ] {
            let released = error.clone().into_released();
            assert_eq!(released.reason, nearest);
            let restored = ApiError::from(released.clone());
            assert_eq!(restored.reason, error.reason);
            assert_eq!(restored.sent_metadata(), error.sent_metadata());
            assert_eq!(Status::from(released).code(), code);
        }
    }

    /// Goal: the metadata of a status repeats a later reason, and no other.
    #[test]
    fn later_reasons_are_repeated_in_the_sent_metadata() {
        for &reason in Reason::ALL {
            let status = Status::from(ApiError::new(reason, "text"));
            let info = status.get_details_error_info().expect("ErrorInfo");
            assert_eq!(info.reason, reason.name());
            let is_later = ErrorReason::from_name(reason.name()).is_none();
            assert_eq!(info.metadata.get("reason"), is_later.then_some(&info.reason));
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
