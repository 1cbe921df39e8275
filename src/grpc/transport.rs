//! Accepts connections, serves them over HTTP/2 or HTTP/1.1, and closes them gracefully when their clients should use
//! another server.
//!
//! All relevant HTTP settings are explicit. With the library's defaults, one client could harm others, or one unread
//! stream could terminate a whole connection. We do not use tonic's server, because it can neither close a single
//! connection gracefully nor keep an idle HTTP/1.1 connection for more than 30 s.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONNECTION, HeaderValue};
use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use ticketlock_proto::task_group::{TaskGroup, is_guest_thread, only_in_task};
use ticketlock_proto::v1::lock_service_server::LockServiceServer;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;

use super::locks::api::LockApi;
use super::middleware::ObservedService;
use super::net::connection::{Connection, Connections, Listen, RequestConnection, TrackedIo};
use super::net::tls::{ClientIo, Tls};
use crate::config::ServerConfig;
use crate::service::Service;
use crate::status::{ErrorReason, REASON_TRAILER};
use crate::store::{BoxFuture, Role};
use crate::sync::watch;

/// The HTTP/2 flow control window of a connection. The number of small unread frames that the library accepts grows
/// with it.
const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;
/// The HTTP/2 flow control window of a stream. It bounds the request bytes that pile up for a session whose client is
/// not reading its responses.
const STREAM_WINDOW: u32 = 64 * 1024;
/// A connection is closed if the client has cancelled too many streams that the server has not accepted yet. The limit
/// is that of its streams, so that a client can cancel all of them at once, but at least this number.
const PENDING_RESETS_MIN: u32 = 200;
/// A connection is closed after this many stream errors that the server has detected. The library counts them from the
/// beginning of the connection, so the limit must be high enough for long-lived connections.
const LOCAL_ERROR_RESETS_MAX: usize = 1_000_000;
/// The pause after a connection could not be accepted, for example because there are no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The idle timeout of HTTP/1.1 connections. It exceeds those of load balancers (60 to 600 s), because a request fails
/// if the server closes the connection just as the load balancer reuses it.
const HTTP1_IDLE_MAX: Duration = Duration::from_secs(620);
/// How far an HTTP/1.1 connection's buffer exceeds `header-list-bytes-max`. It is also the library's minimum size.
const HTTP1_SPARE_BYTES: usize = 8 * 1024;

const LOCK_CALLS: &str = "/ticketlock.v1.LockService/";
/// The calls that neither block nor take long. Others can return large pages, or write to the audit log.
const QUICK_CALLS: [&str; 5] = ["Session", "Lock", "TryLock", "Unlock", "Renew"];

type Responding = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// The parts that the connections of one listener share.
pub(super) struct Transport {
    pub service: Service,
    pub routes: ObservedService<Routes>,
    /// A fast path for `LockService` calls, because dispatching through `routes` costs more than the locking logic.
    pub locks: Option<ObservedService<LockServiceServer<LockApi>>>,
    pub tls: Option<Arc<Tls>>,
    /// Becomes true when all connections have to be closed.
    pub stopped: watch::Receiver<bool>,
}

impl Transport {
    /// Starts a task for each connection until the server stops.
    pub(super) async fn accept(self, mut listener: Box<dyn Listen>, connections: &Arc<Connections>) {
        let this = Arc::new(self);
        loop {
            let accepted = tokio::select! {
                biased;
                () = this.until_stopped() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(accepted) => {
                    if let Some(io) = connections.admit(accepted) {
                        let task = TaskGroup::default();
                        task.spawn(Arc::clone(&this).serve(io, task.clone()));
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    this.service.clock().sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Serves one connection until it ends. Asks the client to close it if the server stops, becomes a standby or has
    /// too many connections.
    async fn serve(self: Arc<Self>, io: TrackedIo, task: TaskGroup) {
        let connection = io.connect_info();
        let io = match self.tls.clone() {
            // Boxed, because the task would otherwise reserve the handshake future's memory for its whole lifetime.
            Some(tls) => match Box::pin(tls.accept(io, self.service.clock())).await {
                Some(stream) => ClientIo::Encrypted(Box::new(stream)),
                None => return,
            },
            None => ClientIo::Plain(io),
        };

        let RequestConnection(connection) = connection;
        let respond = |request| Box::pin(self.respond(request, Arc::clone(&connection)));
        let http = http_settings(self.service.config(), task);
        let mut serving = std::pin::pin!(http.serve_connection(TokioIo::new(io), hyper::service::service_fn(respond)));
        // Errors only concern this client.
        tokio::select! {
            biased;
            _ = in_turns(serving.as_mut(), &connection) => return,
            () = connection.until_asked_to_reconnect() => {}
            () = self.until_replaced() => {}
            () = self.until_stopped() => {}
        }

        // A graceful shutdown lets open streams finish, so their locks see no disconnect. The client's next connection
        // lets a load balancer choose another server.
        serving.as_mut().graceful_shutdown();
        let _ = in_turns(serving, &connection).await;
    }

    /// Answers a request. Asks the client to reconnect if it needs another connection.
    fn respond(
        &self,
        mut request: Request<Incoming>,
        connection: Arc<Connection>,
    ) -> impl Future<Output = Result<Response<Body>, Infallible>> + use<> {
        let version = request.version();
        let is_over_limit = connection.refusal().is_some();
        request
            .extensions_mut()
            .insert(RequestConnection(Arc::clone(&connection)));

        let lock_call = request.uri().path().strip_prefix(LOCK_CALLS);
        let is_quick = lock_call.is_some_and(|call| QUICK_CALLS.contains(&call));
        let responding: Responding = match &self.locks {
            _ if has_oversized_headers(&request, self.service.config()) => Box::pin(async { Ok(headers_too_large()) }),
            Some(locks) if lock_call.is_some() => start_call(locks.clone(), request, is_quick),
            _ => start_call(self.routes.clone(), request, false),
        };

        async move {
            let mut response = responding.await?;
            let reason = response.headers().get(REASON_TRAILER);
            let is_standby = reason.is_some_and(|reason| reason == ErrorReason::NotActive.name());
            if is_over_limit || is_standby {
                if version < Version::HTTP_2 {
                    response
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                connection.ask_to_reconnect();
            }
            Ok(response)
        }
    }

    async fn until_stopped(&self) {
        // An error means that the sender was dropped with the server.
        let _ = self.stopped.clone().wait_for(|stopped| *stopped).await;
    }

    /// Waits until this server steps down from active to standby.
    async fn until_replaced(&self) {
        if let Some(mut role) = self.service.store().info().role() {
            let was_active = role.wait_for(|role| *role == Role::Active).await.is_ok();
            if was_active && role.wait_for(|role| *role != Role::Active).await.is_ok() {
                return;
            }
        }
        std::future::pending().await
    }
}

/// Starts a call on a service that is always ready. The journal writer's thread polls connections too, but it must not
/// authenticate a new call, or continue one that is not quick.
fn start_call<S>(mut service: S, request: Request<Incoming>, is_quick: bool) -> Responding
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Responding>,
    S: Send + 'static,
{
    let request = request.map(Body::new);
    if is_guest_thread() {
        Box::pin(only_in_task(Box::pin(async move { service.call(request).await })))
    } else if is_quick {
        service.call(request)
    } else {
        Box::pin(only_in_task(service.call(request)))
    }
}

/// Serves a connection, which reads a limited number of bytes in each poll.
fn in_turns<F: Future>(mut serving: Pin<&mut F>, connection: &Connection) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        connection.start_turn();
        serving.as_mut().poll(context)
    })
}

/// Applies `header-list-bytes-max` to HTTP/1.1, where the library only limits its buffer, and only approximately.
fn has_oversized_headers(request: &Request<Incoming>, config: &ServerConfig) -> bool {
    if request.version() >= Version::HTTP_2 {
        return false;
    }
    let path_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    let headers = request.headers().iter();
    let header_bytes: usize = headers.map(|(name, value)| name.as_str().len() + value.len()).sum();
    path_bytes + header_bytes > config.limits.header_list_bytes_max as usize
}

fn headers_too_large() -> Response<Body> {
    let text = "the request's URL and headers exceed the server's header-list-bytes-max setting\n";
    let mut response = Response::new(Body::new(axum::body::Body::from(text)));
    *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
    response
}

fn http_settings(config: &ServerConfig, task: TaskGroup) -> Builder<TaskGroup> {
    let streams_max = config.limits.streams_per_connection_max;
    let mut http = Builder::new(task);
    http.http1()
        .timer(TokioTimer::new())
        .max_buf_size(config.limits.header_list_bytes_max as usize + HTTP1_SPARE_BYTES)
        .header_read_timeout(HTTP1_IDLE_MAX);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(config.keepalive_interval)
        .keep_alive_timeout(config.keepalive_timeout)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .initial_stream_window_size(STREAM_WINDOW)
        .max_concurrent_streams(streams_max)
        .max_header_list_size(config.limits.header_list_bytes_max)
        .max_pending_accept_reset_streams(streams_max.max(PENDING_RESETS_MIN) as usize)
        .max_local_error_reset_streams(LOCAL_ERROR_RESETS_MAX);
    http
}
