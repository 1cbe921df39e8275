//! The client's error type. Its methods tell the caller whether an error is retryable, whether the call may have had
//! side effects, and the machine-readable reason. This is the only file that decodes gRPC error details.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use tonic::{Code, Status, TimeoutExpired};

use crate::types::LostReason;
use crate::types::refusal::{Obstacle, RefusedReason};

pub(crate) const NO_RESPONSE: &str = "the server did not respond in time";

/// The metadata entry `outcome=unknown` marks a `DRAINING` or `NOT_ACTIVE` error whose request may have taken effect.
const OUTCOME: &str = "outcome";
const UNKNOWN: &str = "unknown";

/// An error returned by the client.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server declined to grant the lock, for example because the key was busy or the wait timed out. This happens
    /// in normal operation, and does not indicate a fault.
    ///
    /// If another client blocked the request, the message names the key and that client. For a holder, it also has the
    /// hold time and the metadata, except for the `command` entry.
    #[error("{}", describe_refusal(*reason, obstacle.as_ref()))]
    NotAcquired {
        /// Why the lock was not granted.
        reason: RefusedReason,
        /// What blocked the request, such as a holder, a waiter or an operator, if known.
        obstacle: Option<Obstacle>,
    },
    /// The server returned an error, or the connection failed.
    #[error("{0}")]
    Failed(Box<Failure>),
    /// No server could be reached, so nothing was sent.
    #[error("cannot connect to any server: {}", join_failures(.0))]
    Connect(Vec<ConnectFailure>),
    /// An argument is invalid, and was not sent to the server.
    #[error("{0}")]
    Argument(String),
    /// The lock was lost while it was in use.
    #[error("the lock was lost: {0}")]
    Lost(LostReason),
    /// The client is closed, or its runtime has shut down.
    #[error("the client is closed")]
    Closed,
}

/// Why connecting to one endpoint failed.
#[derive(Clone, Debug)]
pub struct ConnectFailure {
    /// The endpoint, as it was configured.
    pub endpoint: String,
    /// A human-readable description of the problem.
    pub message: String,
    /// False if retrying cannot help, for example because the server rejects the access token.
    pub is_retryable: bool,
}

fn describe_refusal(reason: RefusedReason, obstacle: Option<&Obstacle>) -> String {
    let Some(obstacle) = obstacle else {
        return format!("not acquired: {reason}");
    };
    match obstacle.key() {
        Some(key) => format!("lock {key} was not acquired: {reason} ({obstacle})"),
        None => format!("not acquired: {reason} ({obstacle})"),
    }
}

fn join_failures(failures: &[ConnectFailure]) -> String {
    let mut texts = Vec::new();
    let mut previous = None;
    for failure in failures {
        // Do not repeat a non-retryable error. It comes with a long hint that is the same for all of a server's
        // addresses.
        let is_repeated = !failure.is_retryable && previous == Some(&failure.message);
        let message = if is_repeated { "same error" } else { &failure.message };
        texts.push(format!("{}: {message}", failure.endpoint));
        previous = Some(&failure.message);
    }
    texts.join("; ")
}

/// How the session handles an error in response to a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// Resend the request with the same ID to the next reachable server.
    RetryElsewhere,
    /// If the server may already have the request, resend it with the same ID after a delay. Otherwise, report the
    /// error.
    RetryLater,
    /// Resend the request with the same ID after the delay that the server asks for, unless its wait timeout expires
    /// first.
    BackOff,
    /// Another stream has taken over the request. Report the lock as lost, and do not unlock it.
    GiveUp,
    /// Report the error. If the lock is already held, keep retrying until the lease expires instead.
    Report,
}

/// The details of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The kind of failure.
    pub kind: FailureKind,
    /// The `reason` of google.rpc.ErrorInfo, such as `QUEUE_FULL`. Empty if the server did not send one.
    pub reason: String,
    /// A human-readable description of the failure.
    pub message: String,
    /// Additional values, such as the limit that was reached.
    pub metadata: BTreeMap<String, String>,
    /// How long the server asks the client to back off before retrying.
    pub retry_after: Option<Duration>,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.reason.is_empty(), self.message.is_empty()) {
            (true, true) => write!(f, "gRPC status {:?}", self.kind),
            (true, false) => f.write_str(&self.message),
            (false, true) => f.write_str(&self.reason),
            (false, false) => write!(f, "{}: {}", self.reason, self.message),
        }?;
        if let Some(remedy) = self.token_remedy() {
            write!(f, ". {remedy}")?;
        }
        Ok(())
    }
}

/// The broad category of a failure, similar to a gRPC status code. [`Failure::reason`] is more specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// A field of the request is malformed or out of range.
    InvalidArgument,
    /// The resource already exists, for example because this owner already holds the lock.
    AlreadyExists,
    /// The request conflicts with the current state of the key.
    FailedPrecondition,
    /// A resource limit was reached.
    Exhausted,
    /// The request has no valid credentials.
    Unauthenticated,
    /// The client does not have the necessary permission.
    PermissionDenied,
    /// The server cannot be reached, or cannot process requests at the moment.
    Unavailable,
    /// The same lock request was sent again on a newer stream, so the server ended this call in favor of that one.
    Aborted,
    /// The server does not support the call.
    Unimplemented,
    /// The call timed out.
    TimedOut,
    /// An internal error of the server, or of a component between client and server.
    Internal,
    /// The stored data of the server cannot be read.
    DataLoss,
    /// Any other kind of failure.
    Unknown,
}

impl Error {
    /// Returns true if retrying the same call later may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotAcquired { reason, .. } => matches!(
                reason,
                RefusedReason::WouldWait
                    | RefusedReason::WaitTimeout
                    | RefusedReason::Disconnected
                    | RefusedReason::Deadlock
            ),
            Self::Failed(failure) => {
                failure.is_transport()
                    || matches!(failure.kind, FailureKind::Unavailable | FailureKind::TimedOut)
                    // Retrying an oversized message would fail again.
                    || (failure.kind == FailureKind::Exhausted && failure.reason != "MESSAGE_TOO_LARGE")
            }
            Self::Connect(failures) => failures.iter().any(|failure| failure.is_retryable),
            Self::Argument(_) | Self::Closed | Self::Lost(_) => false,
        }
    }

    /// Returns true if the failed call is guaranteed to have had no side effects.
    #[must_use]
    pub fn has_no_side_effects(&self) -> bool {
        match self {
            Self::NotAcquired { .. } | Self::Connect(_) | Self::Argument(_) => true,
            Self::Failed(failure) if failure.is_transport() => false,
            Self::Failed(failure) => match failure.kind {
                FailureKind::InvalidArgument
                | FailureKind::AlreadyExists
                | FailureKind::FailedPrecondition
                | FailureKind::Exhausted
                | FailureKind::Unauthenticated
                | FailureKind::PermissionDenied
                | FailureKind::Unimplemented => true,
                // The server returns these reasons before it applies any change, unless the metadata marks the outcome
                // as unknown. After `STORE_UNAVAILABLE`, the change may have been committed whatever the metadata says.
                FailureKind::Unavailable => {
                    let is_outcome_unknown = failure.metadata.get(OUTCOME).is_some_and(|it| it == UNKNOWN);
                    !is_outcome_unknown && matches!(failure.reason.as_str(), "DRAINING" | "NOT_ACTIVE" | "STORE_FULL")
                }
                _ => false,
            },
            Self::Closed | Self::Lost(_) => false,
        }
    }

    /// The machine-readable reason, such as `WAIT_TIMEOUT` or `QUEUE_FULL`. Empty if there is none.
    #[must_use]
    pub fn reason(&self) -> &str {
        match self {
            Self::NotAcquired { reason, .. } => reason.as_str(),
            Self::Failed(failure) => &failure.reason,
            Self::Connect(_) => "UNREACHABLE",
            Self::Argument(_) => "INVALID_ARGUMENT",
            Self::Lost(_) => "LOST",
            Self::Closed => "CLOSED",
        }
    }

    /// Returns how long the server asks the client to back off before retrying.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Failed(failure) => failure.retry_after,
            _ => None,
        }
    }

    /// Returns a metadata value that the server attached to the error, such as `partition` or `endpoints` for
    /// `WRONG_PARTITION`.
    #[must_use]
    pub fn metadata(&self, name: &str) -> Option<&str> {
        match self {
            Self::Failed(failure) => failure.metadata.get(name).map(String::as_str),
            _ => None,
        }
    }

    /// Returns true if the server could not be reached, or could not process the request.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Closed => true,
            Self::Failed(failure) => {
                failure.is_transport() || matches!(failure.kind, FailureKind::Unavailable | FailureKind::TimedOut)
            }
            Self::NotAcquired { .. } | Self::Argument(_) | Self::Lost(_) => false,
        }
    }

    /// Returns how to handle this error when sending or resuming a lock request.
    pub(crate) fn recovery(&self) -> Recovery {
        match self {
            Self::Failed(failure) if failure.kind == FailureKind::Aborted && !failure.is_transport() => {
                Recovery::GiveUp
            }
            Self::Failed(failure) if failure.kind == FailureKind::Exhausted && failure.retry_after.is_some() => {
                Recovery::BackOff
            }
            error if error.is_draining_or_inactive() => Recovery::RetryElsewhere,
            error if error.is_retryable() => Recovery::RetryLater,
            _ => Recovery::Report,
        }
    }

    /// Returns true if the connection failed or the server is shutting down or not active, so that reconnecting or
    /// failing over may help.
    pub(crate) fn is_transport(&self) -> bool {
        match self {
            Self::Connect(_) => true,
            Self::Failed(failure) => failure.is_transport() || self.is_draining_or_inactive(),
            _ => false,
        }
    }

    /// Returns true if the server is shutting down or is not the active server.
    pub(crate) fn is_draining_or_inactive(&self) -> bool {
        matches!(self, Self::Failed(failure) if matches!(failure.reason.as_str(), "DRAINING" | "NOT_ACTIVE"))
    }

    /// Adds `outcome=unknown` to a `DRAINING` or `NOT_ACTIVE` error, as the server does itself. Used when a retry is
    /// rejected but an earlier attempt may have taken effect.
    pub(crate) fn with_unknown_outcome(mut self) -> Self {
        if self.is_draining_or_inactive()
            && let Self::Failed(failure) = &mut self
        {
            failure.metadata.insert(OUTCOME.to_owned(), UNKNOWN.to_owned());
        }
        self
    }

    /// The error for a stream that the server closed when it should have stayed open.
    pub(crate) fn stream_ended() -> Self {
        Self::from_client(
            FailureKind::Unavailable,
            "",
            "the stream ended without a result".to_owned(),
        )
    }

    /// The error for a request that the server did not answer in time. The client has abandoned the request, so its ID
    /// must not be reused.
    pub(crate) fn no_answer(message: String) -> Self {
        Self::from_client(FailureKind::TimedOut, "NO_ANSWER", message)
    }

    /// The error for a server whose `version` is older than `oldest`, the first that this client supports.
    pub(crate) fn server_too_old(endpoint: &str, version: &str, oldest: &str) -> Self {
        let message = format!(
            "the server at {endpoint} runs version {version}, but this client needs {oldest} or later; upgrade the \
             server"
        );
        Self::from_client(FailureKind::FailedPrecondition, "SERVER_TOO_OLD", message)
    }

    /// The error for two endpoints whose servers are independent of each other.
    pub(crate) fn different_stores(first: &str, second: &str) -> Self {
        let message = format!(
            "the servers at {first} and {second} use different stores, so both could grant the same lock; configure \
             only one of these endpoints, or give the servers a shared PostgreSQL or etcd store"
        );
        Self::from_client(FailureKind::FailedPrecondition, "DIFFERENT_STORES", message)
    }

    fn from_client(kind: FailureKind, reason: &str, message: String) -> Self {
        Self::Failed(Box::new(Failure {
            kind,
            reason: reason.to_owned(),
            message,
            metadata: BTreeMap::new(),
            retry_after: None,
        }))
    }
}

impl Failure {
    /// Returns a hint for the error message if the access token is missing or was rejected.
    fn token_remedy(&self) -> Option<&'static str> {
        match self.reason.as_str() {
            // The server's message about a JWT already says what to check.
            "UNAUTHENTICATED" if !self.message.starts_with("the JWT") => {
                Some("Check the access token, or get a new one with `ticketlock invite` and `ticketlock join`")
            }
            // Only this suffix of the server's message shows that the call had no access token.
            "PERMISSION_DENIED" if self.message.ends_with("clients without a token are anonymous") => Some(
                "Set TICKETLOCK_TOKEN_FILE to an access token file, or run `ticketlock join` and load the resulting \
                 client.env; in code, you can also use `token_file`. If you use TICKETLOCK_INVITATION, check that \
                 it lists this endpoint",
            ),
            _ => None,
        }
    }

    /// Returns true if the error came from the network or a proxy. Their status codes are not meaningful, so this
    /// checks for a missing reason, which only the server sends.
    fn is_transport(&self) -> bool {
        self.reason.is_empty()
    }
}

/// The part of google.rpc.Status that the client reads.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// The part of google.rpc.ErrorInfo that the client reads.
#[derive(Clone, PartialEq, prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(btree_map = "string, string", tag = "3")]
    metadata: BTreeMap<String, String>,
}

/// The part of google.rpc.RetryInfo that the client reads.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let mut failure = Failure {
            kind: failure_kind(status.code()),
            reason: String::new(),
            message: status_text(&status),
            metadata: BTreeMap::new(),
            retry_after: None,
        };

        // Ignore details that cannot be decoded, because the status code still describes the error.
        let details = RpcStatus::decode(status.details())
            .map(|decoded| decoded.details)
            .unwrap_or_default();
        for detail in details {
            if detail.type_url.ends_with("/google.rpc.ErrorInfo") {
                if let Ok(info) = ErrorInfo::decode(detail.value.as_slice()) {
                    failure.reason = info.reason;
                    failure.metadata = info.metadata;
                }
            } else if detail.type_url.ends_with("/google.rpc.RetryInfo")
                && let Ok(info) = RetryInfo::decode(detail.value.as_slice())
            {
                failure.retry_after = info.retry_delay.and_then(|delay| delay.try_into().ok());
            }
        }

        Self::Failed(Box::new(failure))
    }
}

impl From<ticketlock_proto::v1::SessionError> for Error {
    fn from(wire: ticketlock_proto::v1::SessionError) -> Self {
        Self::Failed(Box::new(Failure {
            kind: failure_kind(Code::from_i32(wire.code)),
            reason: wire.reason,
            message: wire.message,
            metadata: wire.metadata.into_iter().collect(),
            retry_after: wire.retry_after.and_then(|delay| delay.try_into().ok()),
        }))
    }
}

/// Returns the status message followed by its source errors. The HTTP/2 stack's own message is often just "transport
/// error".
fn status_text(status: &Status) -> String {
    // For a timeout, the source error would blame the transport, although a hung disk on the server is just as likely.
    if status.message() == TimeoutExpired(()).to_string() {
        return NO_RESPONSE.to_owned();
    }

    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&more);
        }
        cause = error.source();
    }
    text
}

fn failure_kind(code: Code) -> FailureKind {
    match code {
        Code::InvalidArgument | Code::OutOfRange => FailureKind::InvalidArgument,
        Code::AlreadyExists => FailureKind::AlreadyExists,
        Code::FailedPrecondition => FailureKind::FailedPrecondition,
        Code::ResourceExhausted => FailureKind::Exhausted,
        Code::Unauthenticated => FailureKind::Unauthenticated,
        Code::PermissionDenied => FailureKind::PermissionDenied,
        Code::Unavailable => FailureKind::Unavailable,
        Code::Aborted => FailureKind::Aborted,
        Code::Unimplemented => FailureKind::Unimplemented,
        Code::DeadlineExceeded => FailureKind::TimedOut,
        Code::Internal => FailureKind::Internal,
        Code::DataLoss => FailureKind::DataLoss,
        Code::Ok | Code::Cancelled | Code::Unknown | Code::NotFound => FailureKind::Unknown,
    }
}
