//! The HTTP server: `/metrics` for Prometheus, `/healthz` and `/readyz` for orchestrators such as Kubernetes.
//!
//! `/healthz` always succeeds while the process responds, and `/healthz?loaded` once the server has loaded its store.
//! `/readyz` succeeds if all shards respond, and otherwise returns the reasons. Other requests are redirected to the port
//! for clients, which has the HTTP API. The server has its own thread, so it responds even if the clients of the API keep
//! all others busy.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Redirect};
use axum::routing::get;
use bytes::Bytes;
use futures_util::future::select_all;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use ticketlock_core::types::Time;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::AbortHandle;

use crate::service::{Clock, Service};
use crate::sync::oneshot;
use crate::telemetry::Telemetry;

/// Bound: open connections. At the limit, a new connection evicts the oldest, so that idle clients cannot lock others
/// out.
const CONNECTIONS_MAX: usize = 64;
/// A connection without a request is closed after this time.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// The pause after a connection could not be accepted, for example because there are no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// After rendering `/metrics`, wait this multiple of the rendering time before rendering again. This leaves the thread
/// time for other requests.
const PAUSE_FACTOR: u32 = 9;

#[derive(Clone)]
struct HttpState {
    service: Service,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    rendered: Arc<Mutex<Option<RenderedMetrics>>>,
}

/// The latest `/metrics` response. It is reused for all requests that arrived before `started`.
struct RenderedMetrics {
    started: Time,
    /// The earliest time at which the metrics may be rendered again.
    next: Time,
    text: Bytes,
}

/// A running HTTP server. It stops when this is dropped.
pub struct HttpServer {
    _stop: oneshot::Sender<()>,
}

impl HttpServer {
    /// Starts the thread of the server. Requests for the HTTP API are redirected to its port; `has_tls` tells if that
    /// is encrypted.
    pub(crate) fn start(
        listeners: Vec<TcpListener>,
        service: Service,
        telemetry: Arc<Telemetry>,
        (has_tls, api_port): (bool, u16),
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listeners: Vec<_> = listeners
            .into_iter()
            .map(TcpListener::into_std)
            .collect::<io::Result<_>>()?;

        let state = HttpState {
            service,
            telemetry,
            clock: Clock::new(),
            rendered: Arc::default(),
        };
        let clock = state.clock;
        let router = Router::new()
            .route("/metrics", get(metrics))
            .route("/healthz", get(liveness))
            .route("/readyz", get(readiness))
            .fallback(move |request| async move { redirect(&request, has_tls, api_port) })
            .with_state(state);

        let (stop, stopped) = oneshot::channel::<()>();
        let serve = async move {
            let listeners = listeners
                .into_iter()
                .map(TcpListener::from_std)
                .collect::<io::Result<_>>()?;
            tokio::select! {
                biased;
                // An error means that the sender was dropped.
                _ = stopped => Ok(()),
                () = accept(listeners, router, clock) => Ok(()),
            }
        };

        let run = move || {
            let result: io::Result<()> = runtime.block_on(serve);
            if let Err(error) = result {
                tracing::error!(%error, "the HTTP server failed; metrics and health checks are unavailable");
            }
        };
        std::thread::Builder::new().name("http".to_owned()).spawn(run)?;
        Ok(Self { _stop: stop })
    }
}

/// Serves each connection in a task of its own. Never ends.
async fn accept(listeners: Vec<TcpListener>, router: Router, clock: Clock) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX);
    let mut connections: VecDeque<AbortHandle> = VecDeque::new();

    loop {
        let accepting = listeners.iter().map(|listener| Box::pin(listener.accept()));
        let (accepted, ..) = select_all(accepting).await;
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept an HTTP connection");
                clock.sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }

        let connection = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.clone()));
        // Errors only concern this client.
        let connection = tokio::spawn(async move { drop(connection.await) });
        connections.push_back(connection.abort_handle());
    }
}

/// Redirects requests for the HTTP API and the web UI to the client port.
fn redirect(request: &Request, has_tls: bool, port: u16) -> Redirect {
    let scheme = if has_tls { "https" } else { "http" };
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = host.and_then(|host| host.parse::<Authority>().ok());
    let host = host.as_ref().map_or("localhost", Authority::host);
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    Redirect::temporary(&format!("{scheme}://{host}:{port}{path}"))
}

/// Returns all metrics in the text format of Prometheus. They are never older than the request.
async fn metrics(State(state): State<HttpState>) -> impl IntoResponse {
    let headers = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let arrived = state.clock.now();
    let mut rendered = state.rendered.lock().await;
    if let Some(last) = &*rendered {
        if last.started >= arrived {
            return (headers, last.text.clone());
        }
        state.clock.sleep_until(last.next).await;
    }
    let started = state.clock.now();
    let text = Bytes::from(state.telemetry.render(&state.service));
    let ended = state.clock.now();
    *rendered = Some(RenderedMetrics {
        started,
        next: ended.after(ended.since(started) * PAUSE_FACTOR),
        text: text.clone(),
    });
    (headers, text)
}

/// With the query `loaded`, fails until the server has caught up as a standby or become active, and never again.
async fn liveness(State(state): State<HttpState>, RawQuery(query): RawQuery) -> (StatusCode, &'static str) {
    if query.as_deref() == Some("loaded") && !state.service.has_loaded() {
        (StatusCode::SERVICE_UNAVAILABLE, "loading\n")
    } else {
        (StatusCode::OK, "ok\n")
    }
}

/// Returns `ready`, or the reasons why the server is not ready, one per line. Then come the partition if there is one,
/// the store with its durability, and warnings about failing background tasks or a transaction pooler, which do not
/// affect the status.
async fn readiness(State(state): State<HttpState>) -> impl IntoResponse {
    let store = state.service.store();
    let partition = store
        .info()
        .partition()
        .map(|partition| format!("partition {}\n", partition.name()));
    let partition = partition.unwrap_or_default();
    let mut details = format!(
        "{partition}store {}: {}\n",
        store.info().name,
        store.status().durability
    );
    let mut warnings = state.service.maintenance_warnings();
    warnings.extend(state.service.pooler_warning());
    for warning in warnings {
        let reason = warning.reason.unwrap_or_default();
        details += &format!("warning: {} Cause: {reason}\n", warning.message);
    }
    match state.service.ready() {
        Ok(()) => (StatusCode::OK, format!("ready\n{details}")),
        Err(reasons) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("not ready\n{}\n{details}", reasons.join("\n")),
        ),
    }
}
