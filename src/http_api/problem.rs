//! Errors of the HTTP API, as problem details (RFC 9457) with the same reasons as in gRPC.

use std::time::Duration;

use axum::Extension;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodFilter;
use serde_json::{Value, json};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::ROUTES;
use crate::status::{ErrorReason, REASON_TRAILER};
use crate::text::printable_json;

/// Response extension that asks the middleware to log this rejected request.
#[derive(Clone)]
pub(crate) struct HttpRefusal {
    pub reason: String,
    pub message: String,
}

/// An error of the HTTP API.
pub(super) struct Problem {
    status: StatusCode,
    reason: String,
    /// The message for people.
    pub detail: String,
    metadata: Value,
    /// The delay for the `Retry-After` header, which rounds it up to seconds.
    retry_after: Option<Duration>,
    /// True if the error ended a gRPC stream, which has already logged it.
    is_logged: bool,
}

impl Problem {
    pub(super) fn not_found(path: &str) -> Self {
        let hint = if ["/metrics", "/healthz", "/readyz"].contains(&path) {
            "it is served on the monitoring port (`serve --http`, 8477 by default)"
        } else {
            "/openapi.json describes the API"
        };
        Self {
            status: StatusCode::NOT_FOUND,
            reason: ErrorReason::Unimplemented.name().to_owned(),
            detail: format!("path {path} was not found on this port; {hint}"),
            metadata: Value::Null,
            retry_after: None,
            is_logged: false,
        }
    }

    pub(super) fn wrong_method(path: &str) -> Self {
        let is_post = ["/lock", "/unlock"].contains(&path)
            || ROUTES
                .iter()
                .any(|route| route.path == path && route.method == MethodFilter::POST);
        let method = if is_post { "POST" } else { "GET" };
        Self {
            status: StatusCode::METHOD_NOT_ALLOWED,
            reason: ErrorReason::Unimplemented.name().to_owned(),
            detail: format!("{path} only supports {method}; /openapi.json describes the API"),
            metadata: Value::Null,
            retry_after: None,
            is_logged: false,
        }
    }

    pub(super) fn not_grpc(path: &str) -> Self {
        Self {
            status: StatusCode::UNSUPPORTED_MEDIA_TYPE,
            reason: ErrorReason::MalformedRequest.name().to_owned(),
            detail: format!(
                "{path} is a gRPC method, which needs the content type application/grpc; to send JSON, use a path \
                 under /v1/, as described in /openapi.json"
            ),
            metadata: Value::Null,
            retry_after: None,
            is_logged: false,
        }
    }

    pub(super) fn too_large(limit: usize) -> Self {
        Self {
            status: StatusCode::PAYLOAD_TOO_LARGE,
            reason: ErrorReason::MessageTooLarge.name().to_owned(),
            detail: format!("the request body is too large: the limit is {limit} bytes"),
            metadata: json!({ "limit": limit.to_string() }),
            retry_after: None,
            is_logged: false,
        }
    }

    /// Converts the error with which a stream of responses has ended.
    pub(super) fn of_stream(status: Status) -> Self {
        Self {
            is_logged: true,
            ..status.into()
        }
    }

    /// Returns a response with this error's status and headers, and the given body. The reason header lets clients
    /// distinguish our errors from a proxy's.
    pub(super) fn with_body(&self, body: impl IntoResponse) -> Response {
        let challenge = (self.status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Bearer realm=\"ticketlock\"")]);
        let retry = self
            .retry_after
            .map(|delay| [(header::RETRY_AFTER, delay.as_millis().div_ceil(1_000).to_string())]);
        let reason = [(REASON_TRAILER, self.reason.as_str())];
        let refusal = (!self.is_logged).then(|| {
            Extension(HttpRefusal {
                reason: self.reason.clone(),
                message: self.detail.clone(),
            })
        });
        (self.status, reason, challenge, retry, refusal, body).into_response()
    }

    pub(super) fn to_json(&self) -> Value {
        json!({
            "status": self.status.as_u16(), "title": self.reason, "detail": self.detail, "metadata": self.metadata,
        })
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let details = status.get_details_error_info();
        let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
        let reason = details
            .as_ref()
            .map_or(ErrorReason::MalformedRequest.name(), |info| &info.reason);
        let status_code = if reason == ErrorReason::WrongPartition.name() {
            StatusCode::MISDIRECTED_REQUEST
        } else {
            http_status(status.code())
        };
        Self {
            status: status_code,
            reason: reason.to_owned(),
            detail: status.message().to_owned(),
            metadata: json!(details.as_ref().map(|info| &info.metadata)),
            retry_after: delay,
            is_logged: false,
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let content_type = [(header::CONTENT_TYPE, "application/problem+json")];
        self.with_body((content_type, printable_json(&self.to_json().to_string())))
    }
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
