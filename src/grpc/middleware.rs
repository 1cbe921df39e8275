//! Middleware for all calls: measures their latency, limits buffers and time, logs refused requests, and adds missing
//! error reasons.
//!
//! The gRPC library rejects some requests itself, for example if they are too large, cannot be decoded, or belong to an
//! unknown call. Its statuses contain no details, but clients need a reason to decide by.

use std::convert::Infallible;
use std::future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::Either;
use http::{StatusCode, header};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};

use super::net::body_limits::{LimitedBody, LimitedRequest};
use super::net::connection::{Connection, RequestConnection};
use super::net::deadline::Deadline;
use super::net::local_hosts::LocalHosts;
use super::net::proxy_headers::is_from_other_site;
use super::net::session_body_limit::limit_session;
use super::net::stream_quota::CallPermit;
use crate::access::{Access, Caller};
use crate::http_api::{HttpRefusal, error_response, is_grpc, is_http_api, read_rest, wrong_content_type};
use crate::service::Service as LockService;
use crate::status::{ApiError, ErrorReason, REASON_TRAILER, with_code};
use crate::store::BoxFuture;
use crate::telemetry::{RefusedCall, Rpc, Telemetry};

/// What the paths of all gRPC services begin with.
const GRPC_PACKAGES: [&str; 2] = ["/ticketlock.", "/grpc."];
const HEALTH_CALLS: &str = "/grpc.health.v1.Health/";
const REFLECTION_CALLS: [&str; 2] = [
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

const UNKNOWN_CALL: &str = "this server does not support this RPC";
const ACCEPTED_ENCODINGS: &str = "grpc-accept-encoding";
const OPERATOR_CALLS: [&str; 3] = [
    "/ticketlock.v1.OperatorService/",
    "/ticketlock.v1.ControlService/",
    "/ticketlock.v1.ConsoleService/",
];

/// How long a standby delays a request with an unknown token. It normally reads the journal twice in that time.
const CATCH_UP_TIME: Duration = Duration::from_millis(500);

/// Request extension: the request has already waited for [`CATCH_UP_TIME`].
#[derive(Clone)]
struct HasWaited;

/// Wraps services in an [`ObservedService`].
#[derive(Clone)]
pub struct ObserveLayer {
    telemetry: Arc<Telemetry>,
    locks: LockService,
    access: Option<Arc<Access>>,
    local_hosts: Option<Arc<LocalHosts>>,
}

/// A service whose calls are measured and logged.
#[derive(Clone)]
pub struct ObservedService<S> {
    inner: S,
    telemetry: Arc<Telemetry>,
    locks: LockService,
    access: Option<Arc<Access>>,
    local_hosts: Option<Arc<LocalHosts>>,
}

impl ObserveLayer {
    /// Creates a layer that records to `telemetry`. Unread bytes are limited as in `locks`. With `access`, it
    /// identifies clients.
    #[must_use]
    pub fn new(locks: LockService, telemetry: Arc<Telemetry>, access: Option<Arc<Access>>) -> Self {
        Self {
            telemetry,
            locks,
            access,
            local_hosts: None,
        }
    }

    /// Restricts the `Host` header of local clients.
    pub(super) fn with_local_hosts(mut self, hosts: Option<LocalHosts>) -> Self {
        self.local_hosts = hosts.map(Arc::new);
        self
    }
}

impl<S> Layer<S> for ObserveLayer {
    type Service = ObservedService<S>;

    fn layer(&self, inner: S) -> ObservedService<S> {
        ObservedService {
            inner,
            telemetry: Arc::clone(&self.telemetry),
            locks: self.locks.clone(),
            access: self.access.clone(),
            local_hosts: self.local_hosts.clone(),
        }
    }
}

impl<S> Service<http::Request<Body>> for ObservedService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let rpc = Rpc::of_path(request.uri().path());
        let connection = request.extensions().get::<RequestConnection>().cloned();
        let started = self.telemetry.now();
        let telemetry = Arc::clone(&self.telemetry);
        let unread_max = self.locks.limits().unread_bytes_per_address_max;

        let client = connection.as_ref().map(|RequestConnection(connection)| &**connection);
        let admitted = client.map(|client| CallPermit::new(client, &request, rpc, &self.locks.limits()));
        let permit = match admitted.transpose() {
            Ok(permit) => permit.unwrap_or_default(),
            Err(failure) => return Box::pin(future::ready(Ok(self.refuse_uncounted(&request, failure)))),
        };
        if let Some(failure) = client.and_then(Connection::refusal) {
            // Override the reason's usual code, because clients only try another connection after `UNAVAILABLE`.
            return self.refuse(request, permit, failure, Code::Unavailable);
        }

        if let Some(hosts) = &self.local_hosts
            && let Some(failure) = hosts.check(&request)
            && client.is_none_or(Connection::is_local)
        {
            // Answer with 403 even for gRPC's content type, whose errors have the status 200.
            request.headers_mut().remove(header::CONTENT_TYPE);
            return self.refuse(request, permit, failure, Code::PermissionDenied);
        }

        let caller = match identify(self.access.as_ref(), &request, rpc) {
            Ok(caller) => caller,
            Err(failure) if self.may_lack_token(&failure, &request) => {
                return Box::pin(self.clone().call_after_catching_up(request, permit));
            }
            Err(failure) => {
                let code = failure.reason().code();
                return self.refuse(request, permit, failure, code);
            }
        };
        request.extensions_mut().insert(caller.clone());

        if let Some(RequestConnection(connection)) = &connection {
            request = request.map(|body| match rpc {
                Rpc::Session => limit_session(body, connection, &self.locks.limits()),
                _ => Body::new(LimitedRequest::new(body, Arc::clone(connection), unread_max)),
            });
        }

        // Calls that have no `Rpc` label of their own are logged by path.
        let other_call = match rpc {
            Rpc::Other => Some(request.uri().clone()),
            _ => None,
        };
        let deadline = Deadline::start(&mut request, self.locks.clock(), &telemetry);
        let responding = if lacks_grpc_content_type(&request) {
            Either::Left(wrong_content_type(request).map(Ok))
        } else {
            Either::Right(self.inner.call(request))
        };

        Box::pin(async move {
            let response = match deadline {
                Some(deadline) => deadline.limit(responding).await?,
                None => responding.await?,
            };

            let log_refusal = |reason: &str, message: &str| {
                let client = match &connection {
                    Some(RequestConnection(connection)) => connection.address(),
                    None => "unknown",
                };
                let call = RefusedCall {
                    client,
                    identity: caller.identity(),
                    name: Some(other_call.as_ref().map_or(rpc.label(), http::Uri::path)),
                };
                telemetry.log_refused_call(&call, reason, message);
            };
            if let Some(HttpRefusal { reason, message }) = response.extensions().get::<HttpRefusal>() {
                log_refusal(reason, message);
            }

            let error = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok);
            let Some(status) = error else {
                telemetry.record_request(rpc, Code::Ok, started);
                let Some(RequestConnection(connection)) = connection else {
                    return Ok(response);
                };
                let permit = permit.for_response();
                let limit = |body| {
                    Body::new(LimitedBody::new(
                        body, connection, permit, telemetry, unread_max, caller,
                    ))
                };
                return Ok(response.map(limit));
            };

            let (code, response) = add_missing_reason(&telemetry, rpc, &status, response);
            telemetry.record_request(rpc, code, started);
            let reason = response
                .headers()
                .get(REASON_TRAILER)
                .and_then(|value| value.to_str().ok());
            log_refusal(reason.unwrap_or(rpc.label()), status.message());
            Ok(response)
        })
    }
}

impl<S> ObservedService<S> {
    /// Returns true if the request's token may be in an invitation that this server had not read from the store yet.
    fn may_lack_token(&self, failure: &ApiError, request: &http::Request<Body>) -> bool {
        failure.reason() == ErrorReason::Unauthenticated
            && self.locks.store().info().shares_access()
            && self.locks.active_for().is_none_or(|time| time < CATCH_UP_TIME)
            && request.extensions().get::<HasWaited>().is_none()
    }

    /// Repeats a request with an unknown token once this standby has read the latest invitations. If it cannot, it
    /// redirects the client, which would take a rejection as final.
    async fn call_after_catching_up(
        mut self,
        mut request: http::Request<Body>,
        permit: CallPermit,
    ) -> Result<http::Response<Body>, Infallible>
    where
        Self: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    {
        let settings = Arc::clone(&self.locks.store().info().settings);
        let earlier_reads = settings.access_reads();
        self.locks.clock().sleep(CATCH_UP_TIME).await;
        request.extensions_mut().insert(HasWaited);

        // The first read may have started before the request arrived.
        let is_behind = settings.access_reads() < earlier_reads + 2;
        let path = request.uri().path();
        let rpc = Rpc::of_path(path);
        if is_behind
            && let Err(redirect) = self.locks.require_active()
            && identify(self.access.as_ref(), &request, rpc).is_err()
        {
            // These calls need no token, and `ticketlock health` must still show the state of this standby.
            if rpc != Rpc::GetServerInfo && !path.starts_with(HEALTH_CALLS) {
                return self.refuse(request, permit, redirect, Code::Unavailable).await;
            }
            request.headers_mut().remove(header::AUTHORIZATION);
        }
        drop(permit);
        self.call(request).await
    }

    /// Rejects a request without passing it to the inner service.
    fn refuse(
        &self,
        request: http::Request<Body>,
        permit: CallPermit,
        failure: ApiError,
        code: Code,
    ) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
        let status = self.record_refusal(&request, failure, code);
        let connection = request.extensions().get::<RequestConnection>().cloned();
        let telemetry = Arc::clone(&self.telemetry);
        let unread_max = self.locks.limits().unread_bytes_per_address_max;

        Box::pin(async move {
            if is_grpc(request.headers()) {
                return Ok(status.into_http());
            }
            read_rest(axum::body::Body::new(request.into_body())).await;
            let response = error_response(status);
            let Some(RequestConnection(connection)) = connection else {
                return Ok(response);
            };
            let limit = |body| LimitedBody::new(body, connection, permit, telemetry, unread_max, Caller::default());
            Ok(response.map(limit).map(Body::new))
        })
    }

    /// Rejects a request that exceeds a quota of its address. Nothing counts this call, so it must end at once:
    /// the server neither reads the request's body nor sends one. The code makes clients try another connection.
    fn refuse_uncounted(&self, request: &http::Request<Body>, failure: ApiError) -> http::Response<Body> {
        let status = self.record_refusal(request, failure, Code::Unavailable);
        if is_grpc(request.headers()) {
            return status.into_http();
        }
        let mut response = http::Response::new(Body::empty());
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response
    }

    /// Logs and counts a rejection, and returns its status.
    fn record_refusal(&self, request: &http::Request<Body>, failure: ApiError, code: Code) -> Status {
        let telemetry = &self.telemetry;
        let path = request.uri().path();
        let rpc = Rpc::of_path(path);
        let connection = request.extensions().get::<RequestConnection>();
        let call = RefusedCall {
            client: connection.map_or("unknown", |RequestConnection(connection)| connection.address()),
            identity: None,
            name: Some(if rpc == Rpc::Other { path } else { rpc.label() }),
        };
        telemetry.log_refused_call(&call, failure.reason().name(), &failure.to_string());
        telemetry.record_request(rpc, code, telemetry.now());
        with_code(&telemetry.error_status(failure), code)
    }
}

/// Returns true for a plain HTTP request to a gRPC path. gRPC reports errors with the HTTP status 200, which such a
/// client would take for a success.
fn lacks_grpc_content_type(request: &http::Request<Body>) -> bool {
    !is_grpc(request.headers()) && is_grpc_path(request.uri().path())
}

fn is_grpc_path(path: &str) -> bool {
    GRPC_PACKAGES.iter().any(|package| path.starts_with(package))
}

/// Authenticates the caller. With an access file, also treats every gRPC call as unknown, except these:
///
/// - The lock, operator and HTTP APIs, whose handlers check permissions themselves.
/// - `AdminService`, which checks no permissions, but is only served on listeners whose clients are all admins.
/// - Health checks, and reflection with a valid token.
fn identify(access: Option<&Arc<Access>>, request: &http::Request<Body>, rpc: Rpc) -> Result<Caller, ApiError> {
    // Reject cross-origin browser requests. Otherwise, any website could use a server that is only reachable from the
    // visitor's machine.
    if is_from_other_site(request) && !is_grpc(request.headers()) {
        let text = "cross-origin requests are not allowed; if you use a reverse proxy, forward the public hostname in \
                    Host or X-Forwarded-Host";
        return Err(ApiError::new(ErrorReason::PermissionDenied, text));
    }
    let Some(access) = access else {
        return Ok(Caller::default());
    };
    let authorization = request.headers().get(header::AUTHORIZATION);
    let authorization = authorization.map(|value| str::from_utf8(value.as_bytes()).unwrap_or_default());
    let caller = access.authenticate(authorization)?;
    let path = request.uri().path();
    if rpc == Rpc::Other && REFLECTION_CALLS.contains(&path) {
        if caller.identity().is_none() {
            let text = "gRPC reflection requires an access token on this server; send the `authorization: Bearer \
                        TOKEN` header";
            return Err(ApiError::new(ErrorReason::PermissionDenied, text));
        }
        return Ok(caller);
    }

    let is_for_operators = || OPERATOR_CALLS.iter().any(|service| path.starts_with(service));
    let is_known = rpc != Rpc::Other || is_for_operators() || path.starts_with(HEALTH_CALLS) || is_http_api(path);
    if !is_known && is_grpc(request.headers()) {
        return Err(ApiError::new(ErrorReason::Unimplemented, UNKNOWN_CALL));
    }
    Ok(caller)
}

/// Adds an error reason to a response whose `status` lacks one. Returns the final code and response.
fn add_missing_reason(
    telemetry: &Telemetry,
    rpc: Rpc,
    status: &Status,
    response: http::Response<Body>,
) -> (Code, http::Response<Body>) {
    if status.details().is_empty()
        && let Some(failure) = missing_reason(rpc, status)
    {
        let code = failure.reason().code();
        return (code, replace_status(&response, telemetry.error_status(failure)));
    }
    (status.code(), response)
}

/// Builds a response with a different status. Keeps `grpc-accept-encoding`, which tells a client whose compression was
/// rejected which encodings it can use.
fn replace_status(earlier: &http::Response<Body>, status: Status) -> http::Response<Body> {
    let mut response = status.into_http();
    if let Some(encodings) = earlier.headers().get(ACCEPTED_ENCODINGS) {
        response.headers_mut().insert(ACCEPTED_ENCODINGS, encodings.clone());
    }
    response
}

/// Chooses the error reason for a status that has no details. Returns `None` if the status should stay as it is, such
/// as one from the health or reflection service.
fn missing_reason(rpc: Rpc, status: &Status) -> Option<ApiError> {
    let reason = match status.code() {
        Code::Unimplemented => ErrorReason::Unimplemented,
        _ if rpc == Rpc::Other => return None,
        Code::OutOfRange | Code::ResourceExhausted => ErrorReason::MessageTooLarge,
        Code::InvalidArgument if status.message().contains(".key: ") => ErrorReason::InvalidKey,
        // The gRPC library reports a truncated, missing or wrongly framed message as an internal error.
        Code::InvalidArgument | Code::Internal | Code::Unknown => ErrorReason::MalformedRequest,
        Code::DeadlineExceeded | Code::Cancelled => ErrorReason::DeadlineExceeded,
        _ => return None,
    };
    let message = match (reason, status.message()) {
        (ErrorReason::Unimplemented, "") if rpc.is_for_operators() => {
            "this operation requires the active server's admin socket; run the command on that server's host as the \
             server's user. To run force-unlock, revoke or cancel from another host, use an access token with the \
             corresponding permission"
        }
        (ErrorReason::Unimplemented, "") => UNKNOWN_CALL,
        (_, message) => message,
    };
    Some(ApiError::new(reason, message))
}
