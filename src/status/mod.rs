//! Converts errors to gRPC statuses. No other module of the server does this.
//!
//! Each error status contains a `google.rpc.ErrorInfo` with the domain `ticketlock` and a reason, which clients should
//! use to handle the error. If the request can be repeated unchanged, the status also contains a
//! `google.rpc.RetryInfo`.

mod error;

mod reason;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

pub use error::ApiError;
pub use reason::ErrorReason;

/// The domain in the `ErrorInfo` of all errors.
pub const DOMAIN: &str = "ticketlock";
/// The name of the trailer that contains the reason as plain text.
pub const REASON_TRAILER: &str = "ticketlock-reason";

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let reason = error.reason().name();
        let mut details = ErrorDetails::new();
        details.set_error_info(reason, DOMAIN, error.sent_metadata());
        if let Some(delay) = error.retry_after() {
            details.set_retry_info(Some(delay));
        }
        let mut status = Self::with_error_details(error.reason().code(), error.to_string(), details);
        // Also send the reason as a plain trailer, because some languages have no library to decode the details.
        status
            .metadata_mut()
            .insert(REASON_TRAILER, MetadataValue::from_static(reason));
        status
    }
}

/// Overrides the usual code of a status's reason.
pub(crate) fn with_code(status: &Status, code: Code) -> Status {
    let details = status.details().to_vec().into();
    Status::with_details_and_metadata(code, status.message(), details, status.metadata().clone())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ticketlock_core::command::CommandError;
    use tonic::{Code, Status};
    use tonic_types::StatusExt;

    use super::{ApiError, DOMAIN, ErrorReason, REASON_TRAILER};

    /// Goal: each reason is converted to a status with its code, name and domain. Only UNAVAILABLE, overload and
    /// temporary refusals of a key have a retry delay.
    #[test]
    fn all_reasons_are_converted() {
        let mut names = BTreeSet::new();
        for &reason in ErrorReason::ALL {
            assert!(
                names.insert(reason.name()),
                "{reason:?}: another reason has the same name"
            );
            assert_eq!(ErrorReason::from_name(reason.name()), Some(reason));

            let status = Status::from(ApiError::new(reason, "text").with("limit", 5));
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
                reason.code() == Code::Unavailable
                    || matches!(
                        reason,
                        ErrorReason::ShardBusy | ErrorReason::PrefixMoving | ErrorReason::LockInDoubt
                    ),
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
            CommandError::LockBySelf {
                token: ticketlock_core::types::Token(7),
            },
            CommandError::CapacityMismatch { capacity: 3 },
            CommandError::ModeMismatch,
            CommandError::RequestIdReused,
            CommandError::RequestIdRequired,
            CommandError::QueueFull { limit: 1 },
            CommandError::TooManyClaims { limit: 1 },
            CommandError::Superseded,
        ];
        let failures = [
            ApiError::Draining,
            ApiError::not_active("http://10.0.0.2:8476".into()),
            ApiError::StoreUnavailable,
            ApiError::StoreFull,
            ApiError::Bug,
            ApiError::Corrupt,
            ApiError::limit(ErrorReason::Overloaded, 1),
        ];

        let errors = refusals.into_iter().map(ApiError::Command).chain(failures);
        let reasons: Vec<ErrorReason> = errors.map(|error| error.reason()).collect();
        assert_eq!(
            reasons.iter().collect::<BTreeSet<_>>().len(),
            reasons.len(),
            "{reasons:?}"
        );
    }
}
